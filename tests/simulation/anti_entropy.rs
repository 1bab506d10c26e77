//! Tests that anti-entropy alone repairs a replica that missed writes during a network partition.
//! Also tests that planted (deliberately injected) anti-entropy bugs are detected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::config::GroupOptions;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::convergence::{read_local_record, wait_for_convergence};
use crate::history::RecordedRun;
use crate::invariants::replicas_converge_without_reads;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};

/// The number of keys in each of the three categories: changed, deleted and new.
const KEYS: usize = 6;

/// The index of the machine that is cut off from the others by a network partition.
const PARTITIONED: usize = 2;

/// Planted bugs in anti-entropy, each of which should leave the replicas diverged.
const BUGS: [PlantedBug; 3] =
    [PlantedBug::RoundEndsEarly, PlantedBug::RepairsBackwards, PlantedBug::MissingRowsIgnored];

#[test]
fn anti_entropy_repairs_replica_without_reads_or_hints() {
    assert_eq!(keys_still_diverged_after_anti_entropy(None), Vec::<String>::new());
}

#[test]
fn restarted_nodes_repair_each_other_without_the_system_group() {
    run_in_virtual_time(async {
        let spec = ClusterSpec {
            machines: 3,
            repair_mode: RepairMode::AntiEntropy,
            ..crate::directed::SPEC
        };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let key = Key::from("missed");
        set_partitioned(&cluster, true);
        let node = cluster.session(0).expect("the node is running").node;
        write_with_retries(&cluster, &node, &key, Some("value"), Level::Quorum).await;
        drop(node);
        cluster.shut_down();
        for machine in 0..3 {
            cluster.network.set_raft_blocked(machine, true);
            cluster.start_node(machine);
        }
        set_partitioned(&cluster, false);
        let has_row = || {
            let session = cluster.session(PARTITIONED);
            session.is_some_and(|it| matches!(read_local_record(&it.node, None, &key), Ok(Some(_))))
        };
        assert!(wait_until(&cluster, Duration::from_secs(120), has_row).await);
        cluster.shut_down();
    });
}

#[test]
fn planted_anti_entropy_bugs_are_caught() {
    for bug in BUGS {
        let diverged = keys_still_diverged_after_anti_entropy(Some(bug));
        assert!(!diverged.is_empty(), "{bug:?} was not caught");
        println!("{bug:?} left {} keys diverged", diverged.len());
    }
}

#[test]
fn node_without_peers_keeps_scrubbing_its_rows() {
    run_in_virtual_time(async {
        let spec = ClusterSpec {
            machines: 1,
            replication: Replication { factor: 1, read_quorum: 1, write_quorum: 1 },
            repair_mode: RepairMode::Everything,
            ..crate::directed::SPEC
        };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        let node = cluster.session(0).expect("the node is running").node;
        write_with_retries(&cluster, &node, &Key::from("cold"), Some("value"), Level::One).await;
        let is_read_twice = || node.local.metrics.anti_entropy_rows_hashed.get() >= 2;
        assert!(wait_until(&cluster, Duration::from_secs(200), is_read_twice).await);
        cluster.shut_down();
    });
}

/// Cuts one of three replicas off from the network, so that it misses inserts, updates and deletes.
/// Returns the keys on which the replicas still differ after the network has healed and
/// anti-entropy has run.
fn keys_still_diverged_after_anti_entropy(bug: Option<PlantedBug>) -> Vec<String> {
    run_in_virtual_time(async {
        let shape = ClusterSpec {
            machines: 3,
            late_joiners: 0,
            replication: Replication { factor: 3, read_quorum: 2, write_quorum: 2 },
            partitions: 16,
            groups: GroupOptions::default(),
            wal_segment_bytes: 64 << 10,
            repair_mode: RepairMode::AntiEntropy,
            ..crate::directed::SPEC
        };
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), shape, &SimRng::new(1));
        start_initial_nodes(&cluster).await;
        PlantedBug::set(bug);
        let node = cluster.session(0).expect("the node is running").node;
        for key in keys_with_prefix("changed").into_iter().chain(keys_with_prefix("deleted")) {
            write_with_retries(&cluster, &node, &key, Some("before"), Level::All).await;
        }
        // Wait until the cursors cover every partition, so that only rounds repair the next writes.
        cluster.scheduler.sleep(Duration::from_secs(20)).await;
        set_partitioned(&cluster, true);
        for key in keys_with_prefix("changed").into_iter().chain(keys_with_prefix("new")) {
            write_with_retries(&cluster, &node, &key, Some("after"), Level::Quorum).await;
        }
        for key in keys_with_prefix("deleted") {
            write_with_retries(&cluster, &node, &key, None, Level::Quorum).await;
        }
        set_partitioned(&cluster, false);
        let settled = wait_until(&cluster, Duration::from_secs(120), || cluster.is_settled());
        assert!(settled.await, "the cluster did not recover from the partition");
        let all =
            [keys_with_prefix("changed"), keys_with_prefix("deleted"), keys_with_prefix("new")]
                .concat();
        let replicas_before_reads = wait_for_convergence(&cluster, &all).await;
        assert!(
            replicas_before_reads.iter().all(|(_, replicas)| replicas.len() == 3),
            "{replicas_before_reads:?}"
        );
        cluster.shut_down();
        PlantedBug::set(None);
        replicas_converge_without_reads::check(&RecordedRun {
            replicas_before_reads,
            ..RecordedRun::default()
        })
    })
}

fn keys_with_prefix(kind: &str) -> Vec<Key> {
    (0..KEYS).map(|number| Key::from(format!("{kind}-{number}"))).collect()
}

fn set_partitioned(cluster: &SimCluster, blocked: bool) {
    for other in 0..PARTITIONED {
        cluster.network.set_link_blocked(PARTITIONED, other, blocked);
        cluster.network.set_link_blocked(other, PARTITIONED, blocked);
    }
}

/// Writes or deletes a key. Failed attempts are retried, because they can fail until the failure
/// detector has noticed a network partition.
async fn write_with_retries(
    cluster: &SimCluster,
    node: &Arc<Node>,
    key: &Key,
    value: Option<&'static str>,
    level: Level,
) {
    const MAX_ATTEMPTS: usize = 20;
    for _ in 0..MAX_ATTEMPTS {
        let options = RequestOptions { level: Some(level), ..RequestOptions::default() };
        let written = match value {
            Some(value) => {
                node.put(key.clone(), Bytes::from_static(value.as_bytes()), options).await
            }
            None => node.delete(key.clone(), options).await,
        };
        if written.is_ok() {
            return;
        }
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    panic!("cannot write {key}");
}
