//! Quorum writes that find a newer version on some replicas. They must take effect at most once,
//! still supersede acknowledged writes, and rarely have an unknown outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::SPEC;
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, Outcome, Receipt, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};

/// Long enough for the other nodes to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// The value of the key. `None` is a deleted key.
type Value = Option<&'static str>;

fn key() -> Key {
    Key::from("k")
}

async fn start_cluster(machines: usize) -> Arc<SimCluster> {
    let spec = ClusterSpec { machines, ..SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    cluster
}

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("node is running").node
}

async fn write(node: &Node, value: Value) -> Result<Receipt, RequestError> {
    match value {
        Some(value) => node.put(key(), Bytes::from(value), RequestOptions::default()).await,
        None => node.delete(key(), RequestOptions::default()).await,
    }
}

async fn reads_as(node: &Node, value: Value) -> bool {
    let read = node.get(key(), RequestOptions::default()).await;
    read.expect("a quorum of replicas is reachable").value == value.map(Bytes::from)
}

/// Writes `first` while the coordinator's messages to two replicas are delayed by `delays_ms`. In
/// the meantime, another client reads `first` and replaces it with `second`. Returns whether the
/// key still holds `second` after the delayed messages have arrived.
async fn overwrite_survives(first: Value, second: Value, delays_ms: [u64; 2]) -> bool {
    let cluster = start_cluster(4).await;
    let replicas = cluster.primary_machines_of(&key());
    let coordinator = (0..4).find(|machine| !replicas.contains(machine)).expect("N is 3");
    let other = node_on(&cluster, replicas[0]);
    write(&other, Some("initial")).await.expect("all replicas are up");
    cluster.scheduler.sleep(Duration::from_millis(100)).await;
    for (replica, delay_ms) in replicas[1..].iter().zip(delays_ms) {
        cluster.network.set_link_delay(coordinator, *replica, Duration::from_millis(delay_ms));
    }
    let overwrite = async {
        cluster.scheduler.sleep(Duration::from_millis(30)).await;
        assert!(reads_as(&other, first).await, "the first write should be readable");
        write(&other, second).await.expect("all replicas are up");
        assert!(reads_as(&other, second).await, "the second write should be readable");
    };
    let coordinator = node_on(&cluster, coordinator);
    let (delayed, ()) = tokio::join!(write(&coordinator, first), overwrite);
    if let Err(error) = delayed {
        assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    }
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    let survived = reads_as(&other, second).await;
    cluster.shut_down();
    survived
}

fn assert_delayed_write_takes_effect_once(first: Value, second: Value) {
    assert_detects_planted_bug(PlantedBug::ReadableWriteRetried, async || {
        // Either delayed replica may be the one that the read repairs, so try both orders. The
        // longest delay exceeds the request timeout.
        for delays_ms in [[200, 600], [600, 200], [200, 2500], [2500, 200]] {
            if !overwrite_survives(first, second, delays_ms).await {
                return false;
            }
        }
        true
    });
}

#[test]
fn delayed_put_does_not_undo_a_later_put() {
    assert_delayed_write_takes_effect_once(Some("a"), Some("b"));
}

#[test]
fn delayed_put_does_not_undo_a_later_delete() {
    assert_delayed_write_takes_effect_once(Some("a"), None);
}

#[test]
fn delayed_delete_does_not_undo_a_later_put() {
    assert_delayed_write_takes_effect_once(None, Some("b"));
}

/// Sends 2,000 writes of one key from eight concurrent clients, each of which also reads the key.
/// Returns the number of writes with an unknown outcome.
async fn count_unknown_hot_key_writes(cluster: &SimCluster) -> usize {
    let client = async |number: usize| {
        let node = node_on(cluster, number % 2);
        let mut unknown = 0;
        for _ in 0..250 {
            if let Err(error) = write(&node, Some("v")).await {
                assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
                unknown += 1;
            }
            node.get(key(), RequestOptions::default()).await.expect("two replicas are up");
        }
        unknown
    };
    join_all((0..8).map(client)).await.into_iter().sum()
}

#[test]
fn hot_key_has_unknown_outcomes_only_until_a_failure_is_noticed() {
    run_in_virtual_time(async {
        let cluster = start_cluster(3).await;
        cluster.crash(2, UnsyncedDataSurvival::Everything);
        let after_crash = count_unknown_hot_key_writes(&cluster).await;
        cluster.scheduler.sleep(DETECTION_TIME).await;
        let while_down = count_unknown_hot_key_writes(&cluster).await;
        println!("unknown of 2000 writes: {after_crash} from the crash on, {while_down} later");
        // Only the write that each client sent before its coordinator noticed the crash is at risk.
        assert!(after_crash <= 8, "{after_crash} unknown outcomes");
        assert_eq!(while_down, 0);
        cluster.shut_down();
    });
}

/// Sends 1,200 writes of one key, alternating between two nodes whose clocks disagree, while the
/// third replica is down. Returns whether each got a higher version than the one before.
async fn skewed_writes_supersede_each_other() -> bool {
    let cluster = start_cluster(3).await;
    cluster.crash(2, UnsyncedDataSurvival::Everything);
    let mut versions = Vec::new();
    for skew_ms in [-400, -700, -3_600_000, 30_000] {
        // Restart the node, so that it cannot correct its clock with old readings of the third.
        cluster.crash(1, UnsyncedDataSurvival::Everything);
        cluster.machine(1).set_skew_ms(skew_ms);
        cluster.start_node(1);
        cluster.scheduler.sleep(DETECTION_TIME).await;
        for round in 0..300 {
            let written = write(&node_on(&cluster, round % 2), Some("v")).await;
            versions.push(written.expect("no outcome should be unknown").version);
        }
    }
    cluster.shut_down();
    versions.is_sorted_by(|earlier, later| earlier < later)
}

#[test]
fn skewed_clock_causes_no_unknown_outcome_while_a_replica_is_down() {
    assert_detects_planted_bug(
        PlantedBug::FetchedVersionIgnored,
        skewed_writes_supersede_each_other,
    );
}
