//! Tombstones on a node whose engine has no space to compact.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::corruption::strong_options;
use super::retry;
use super::write_pacing::metric;
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const SPEC: ClusterSpec = ClusterSpec {
    machines: 3,
    partitions: 4,
    repair_mode: RepairMode::Reaping,
    ..crate::directed::SPEC
};

const STALLED: usize = 0;
const HEALTHY: usize = 1;

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Regression test: each batch of removals caused a checkpoint, and added a run to level 0 of an LSM
/// tree. Once that level was full, not even a drop could free the disk.
async fn check_removal_waits_for_compaction(options: RequestOptions) {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.engine_disk(STALLED).set_compaction_stalled(true);
    let node = cluster.session(HEALTHY).expect("the node is running").node;
    for key in (0..100).map(|number| Key::from(number.to_string())) {
        let put = || node.put(key.clone(), Bytes::from(vec![7; 1000]), options.clone());
        retry(&cluster, put).await.expect("all nodes are up");
        let delete = || node.delete(key.clone(), options.clone());
        retry(&cluster, delete).await.expect("all nodes are up");
    }

    let has_reaped = |machine| metric(&cluster, machine, "coterie_rows_reaped_total ") > 0.0;
    assert!(wait_until(&cluster, TIMEOUT, || has_reaped(HEALTHY)).await);
    assert!(!wait_until(&cluster, TIMEOUT, || has_reaped(STALLED)).await);
    cluster.engine_disk(STALLED).set_compaction_stalled(false);
    assert!(wait_until(&cluster, TIMEOUT, || has_reaped(STALLED)).await);
    cluster.shut_down();
}

#[test]
fn tombstones_of_a_quorum_keyspace_wait_for_a_stalled_compaction() {
    run_in_virtual_time(check_removal_waits_for_compaction(RequestOptions::default()));
}

#[test]
fn tombstones_of_a_strong_keyspace_wait_for_a_stalled_compaction() {
    run_in_virtual_time(check_removal_waits_for_compaction(strong_options()));
}
