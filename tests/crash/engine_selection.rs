//! Checks that the crash tests run on the intended storage engine.

use coterie_test_support::harness::{Cluster, engine_under_test};

/// Regression test: the harness dropped the variable that selects the engine, so the tests of the
/// LSM engine passed on sled.
#[test]
fn nodes_use_the_engine_under_test() {
    let cluster = Cluster::start_with(1, &["--replication-factor=1"]);
    let status = cluster.nodes[0].status().expect("a status");
    assert_eq!(status["engine"]["name"], engine_under_test().as_deref().unwrap_or("sled"));
}
