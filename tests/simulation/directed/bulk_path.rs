//! A node that has reported its copy as complete has the rows, although they bypassed its WAL.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::moves::assert_detects_planted_bug;
use super::retry;
use crate::cluster::{ClusterSpec, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{start_initial_nodes, wait_until};

/// No anti-entropy hides a loss, and the WAL is never truncated.
const SPEC: ClusterSpec = ClusterSpec {
    machines: 4,
    late_joiners: 1,
    partitions: 8,
    wal_segment_bytes: 1 << 20,
    ..super::SPEC
};

const JOINER: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Cuts the power of a node that has just joined. Returns whether it serves every key afterward.
async fn joiner_serves_all_keys(loses_engine: bool) -> bool {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
    *cluster.max_memtable_bytes.lock() = 8 << 20;
    start_initial_nodes(&cluster).await;
    let at = |level| RequestOptions { level: Some(level), ..RequestOptions::default() };
    let keys = Vec::from_iter((0..40).map(|number| Key::from(format!("k{number}"))));
    let node = cluster.session(0).expect("the node is running").node;
    for key in &keys {
        let written = retry(&cluster, || node.put(key.clone(), Bytes::from("v"), at(Level::All)));
        written.await.expect("all nodes are up");
    }
    cluster.start_node(JOINER);
    let has_joined = || cluster.is_settled() && cluster.node_ids().len() == SPEC.machines;
    assert!(wait_until(&cluster, TIMEOUT, has_joined).await);
    cluster.crash(JOINER, UnsyncedDataSurvival::Pages(0));
    if loses_engine {
        cluster.wipe_storage_engine(JOINER);
    }
    cluster.start_node(JOINER);
    assert!(wait_until(&cluster, TIMEOUT, || cluster.is_settled()).await);
    let node = cluster.session(JOINER).expect("the node is running").node;
    let mut has_all = true;
    for key in keys {
        has_all &= node.get(key, at(Level::One)).await.is_ok_and(|read| read.value.is_some());
    }
    cluster.shut_down();
    has_all
}

#[test]
fn copied_rows_survive_a_power_loss() {
    let scenario = async || joiner_serves_all_keys(false).await;
    assert_detects_planted_bug(PlantedBug::CopyCompletesBeforeSync, scenario);
}

#[test]
fn copied_rows_are_fetched_again_if_the_engine_is_lost() {
    let scenario = async || joiner_serves_all_keys(true).await;
    assert_detects_planted_bug(PlantedBug::WalReplacesUnloggedRows, scenario);
}
