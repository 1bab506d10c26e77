//! Performs a rolling upgrade, a rolling downgrade and a second upgrade under load.

use std::path::PathBuf;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_proto::v1::Level;
use coterie_test_support::binary::coterie_binary;
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use coterie_test_support::rng::SimRng;

use crate::compose::{ComposeProject, NODES};
use crate::image::ContainerImage;
use crate::workers::{NodeExpectation, WriterPool};

/// Number of writes that must succeed after each rolling upgrade or downgrade.
const WRITES: u64 = 300;

/// The environment variable that holds the path of the older binary to upgrade from. If it is not
/// set, the binary under test is used instead, limited to the oldest protocol version.
const PREVIOUS_BINARY_VAR: &str = "COTERIE_PREVIOUS_BINARY";

#[test]
#[ignore = "needs Docker; run by cargo xtask extended"]
fn rolling_upgrade_and_downgrade_lose_no_writes() {
    let binary = std::env::var_os(PREVIOUS_BINARY_VAR).map(PathBuf::from);
    let binary = binary.unwrap_or_else(|| coterie_binary().to_owned());
    eprintln!("previous binary: {}", binary.display());
    let tag = format!("coterie-test-{}-earlier", std::process::id());
    let directory = tempfile::tempdir().expect("a temporary directory");
    let image = ContainerImage::build_with_binary(&binary, &tag, directory.path());
    let protocol = ProtocolVersion::OLDEST.to_string();
    let previous = (image.tag.as_str(), protocol.as_str());
    let mut compose = ComposeProject::start_with_version(&image.tag, &protocol);
    let created = compose.exec_coterie(0, &["keyspace", "create", "firm", "--mode", "strong"]);
    assert!(created.status.success(), "{created:?}");
    let mut workers = WriterPool::new(&compose, &SimRng::new(7));
    workers.start();
    workers.wait_for_acknowledged_writes(WRITES, "by the previous version");
    // Upgrade, downgrade, and upgrade again. `None` selects the binary under test.
    for (round, version) in [None, Some(previous), None].into_iter().enumerate() {
        for node in 0..NODES {
            workers.set_expectation(node, NodeExpectation::Faulty);
            compose.restart_with_version(node, version);
            compose.cluster.wait_until_formed();
            workers.reconnect_to(node);
            workers.set_expectation(node, NodeExpectation::Healthy);
            append_exactly_once(&compose, node, round);
        }
        workers.wait_for_acknowledged_writes(WRITES, "after the rollout");
        workers.assert_no_violations("after the rollout");
    }
    let finalized = compose.exec_coterie(2, &["cluster", "finalize"]);
    assert!(finalized.status.success(), "{finalized:?}");
    workers.wait_for_acknowledged_writes(WRITES, "with the newest protocol");
    workers.stop();
    workers.assert_no_violations("at the end");
    workers.read_and_check_all_keys(0, Level::All, "at the end");
    for node in &compose.cluster.nodes {
        let response = node.get("/v1/kv/firm/log").expect_status(200).json();
        let written =
            (0..3).flat_map(|round| (0..NODES).map(move |index| format!("{round}{index},")));
        assert_eq!(response["value"], written.collect::<String>(), "{}", node.spec.name);
    }
}

/// Appends to a key in a strong keyspace exactly once. The session header makes retries idempotent.
fn append_exactly_once(compose: &ComposeProject, node: usize, round: usize) {
    let session = format!("00000000000000ab@1/{}", round * NODES + node + 1);
    let headers = [("content-type", "application/octet-stream"), ("coterie-session", &session)];
    let suffix = format!("{round}{node},");
    wait_until("a strong keyspace accepts a write", WAIT_TIMEOUT, || {
        let node = &compose.cluster.nodes[node];
        let path = "/v1/kv/firm/log?op=append";
        let reply = node.try_http_request("POST", path, &headers, suffix.as_bytes());
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
    });
}
