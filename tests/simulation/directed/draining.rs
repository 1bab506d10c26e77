//! Leadership transfer when a node is drained.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::raft::Role;
use coterie_core::types::{Key, Moment};
use coterie_proto::v1::DrainNodeResponse;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use tokio::task::JoinSet;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

/// How long to wait for the cluster to rebalance Raft leaderships among its nodes. Balancing
/// finishes well within this time.
const BALANCE_TIME: Duration = Duration::from_secs(30);

/// Returns whether a machine's node leads any group within [`BALANCE_TIME`].
async fn becomes_leader_of_any_group(cluster: &SimCluster, machine: usize) -> bool {
    let until = cluster.scheduler.now() + BALANCE_TIME;
    while cluster.scheduler.now() < until {
        let groups = node_group_statuses(cluster.session(machine).expect("node is running")).await;
        if groups.iter().any(|group| group.role == Role::Leader) {
            return true;
        }
        cluster.scheduler.sleep(Duration::from_millis(100)).await;
    }
    false
}

#[test]
fn drained_node_leads_no_groups_until_resumed() {
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        // Run several Raft driver tasks per node, to check that a drain transfers the leaderships
        // of the groups on every driver.
        cluster.multi_driver.store(true, SeqCst);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        cluster.scheduler.sleep(BALANCE_TIME).await;
        assert!(becomes_leader_of_any_group(&cluster, 0).await, "node should lead some groups");
        let node = cluster.session(0).expect("node is running").node;
        assert_eq!(node.draining.drain().await, DrainNodeResponse::default());
        assert!(!node.reports.status().is_ready());
        assert!(
            !becomes_leader_of_any_group(&cluster, 0).await,
            "drained node should not lead any group"
        );
        node.draining.resume();
        assert!(
            becomes_leader_of_any_group(&cluster, 0).await,
            "resumed node should lead groups again"
        );
        cluster.shut_down();
    });
}

/// Writes a key repeatedly until `until`, and returns the highest latency.
async fn max_write_latency_until(
    cluster: Arc<SimCluster>,
    machine: usize,
    key: Key,
    until: Moment,
) -> Duration {
    let node = cluster.session(machine).expect("node is running").node;
    let mut longest = Duration::ZERO;
    while cluster.scheduler.now() < until {
        let started = cluster.scheduler.now();
        let written = node.put(key.clone(), Bytes::from_static(b"v"), strong_options()).await;
        written.expect("two of three replicas are serving");
        longest = longest.max(cluster.scheduler.now().since(started));
    }
    longest
}

#[test]
fn write_latency_stays_low_during_drain() {
    const WRITERS: usize = 32;
    const MAX_LATENCY: Duration = Duration::from_millis(100);
    run_in_virtual_time(async {
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
        start_initial_nodes(&cluster).await;
        strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
        cluster.scheduler.sleep(BALANCE_TIME).await;
        assert!(becomes_leader_of_any_group(&cluster, 0).await, "node should lead some groups");
        let until = cluster.scheduler.now() + Duration::from_secs(1);
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            let key = Key::from(format!("k{number}"));
            writers.spawn(max_write_latency_until(
                Arc::clone(&cluster),
                1 + number % 2,
                key,
                until,
            ));
        }
        let node = cluster.session(0).expect("node is running").node;
        assert_eq!(node.draining.drain().await, DrainNodeResponse::default());
        let longest = writers.join_all().await.into_iter().max();
        assert!(longest < Some(MAX_LATENCY), "a write took {longest:?}");
        cluster.shut_down();
    });
}
