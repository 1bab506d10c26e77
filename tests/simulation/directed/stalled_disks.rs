//! Nodes that stay reachable while their disk stalls or is persistently slow.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::raft::Role;
use coterie_core::types::{GroupId, Key};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::machine::Machine;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

/// The time within which a node with a stalled disk must give up its leaderships.
const HANDOVER_TIME: Duration = Duration::from_secs(5);

/// Long enough for the cluster to balance leaderships, and for transfer cooldowns to end.
const BALANCE_TIME: Duration = Duration::from_secs(30);

/// Enough keys to cover most of the 16 shards.
const KEYS: usize = 48;

/// Starts a cluster with balanced leaders, and a client that keeps all disks busy with quorum
/// writes.
async fn start_busy_cluster() -> Arc<SimCluster> {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    cluster.multi_driver.store(true, SeqCst);
    start_initial_nodes(&cluster).await;
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(BALANCE_TIME).await;
    let node = node_on(&cluster, 0);
    let scheduler = Arc::clone(&cluster.scheduler);
    // The task is dropped with the run's Tokio runtime.
    tokio::spawn(async move {
        loop {
            let value = Bytes::from_static(b"v");
            let _may_fail = node.put(Key::from("load"), value, RequestOptions::default()).await;
            scheduler.sleep(Duration::from_millis(100)).await;
        }
    });
    cluster
}

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("node is running").node
}

fn keys() -> impl Iterator<Item = Key> {
    (0..KEYS).map(|number| Key::from(format!("k{number}")))
}

async fn led_groups(cluster: &SimCluster, machine: usize) -> Vec<GroupId> {
    let groups = node_group_statuses(cluster.session(machine).expect("node is running")).await;
    groups.iter().filter(|group| group.role == Role::Leader).map(|group| group.group).collect()
}

async fn system_leader(cluster: &SimCluster) -> usize {
    for machine in 0..SPEC.machines {
        if led_groups(cluster, machine).await.contains(&GroupId::SYSTEM) {
            return machine;
        }
    }
    panic!("the system group has no leader");
}

/// Applies a disk fault to the leader of the system group. Returns whether that node gives up all
/// leaderships in time, and checks that it takes them back only after the fault.
async fn faulty_node_gives_up_leadership(set_fault: fn(&Machine, bool)) -> bool {
    let cluster = start_busy_cluster().await;
    let faulty = system_leader(&cluster).await;
    let node = node_on(&cluster, faulty);
    let healthy = node_on(&cluster, (faulty + 1) % SPEC.machines);
    assert!(led_groups(&cluster, faulty).await.len() > 1, "node should lead shards too");
    set_fault(cluster.machine(faulty), true);
    cluster.scheduler.sleep(HANDOVER_TIME).await;
    if !led_groups(&cluster, faulty).await.is_empty() {
        cluster.shut_down();
        return false;
    }
    let until = cluster.scheduler.now() + BALANCE_TIME;
    for key in keys().collect::<Vec<_>>().into_iter().cycle() {
        let written = healthy.put(key, Bytes::from_static(b"v"), strong_options()).await;
        written.expect("two of three disks are healthy");
        assert_eq!(led_groups(&cluster, faulty).await, []);
        assert!(!node.cluster.readiness().ready);
        if cluster.scheduler.now() >= until {
            break;
        }
        cluster.scheduler.sleep(Duration::from_millis(200)).await;
    }
    let name = node.reports.status().name;
    let series = format!(r#"coterie_condition{{condition="disk_stalled",member="{name}"}} 1"#);
    assert!(node.reports.metrics_text().contains(&series));
    assert!(healthy.cluster.readiness().ready);

    set_fault(cluster.machine(faulty), false);
    cluster.scheduler.sleep(BALANCE_TIME).await;
    assert!(node.cluster.readiness().ready);
    assert_ne!(led_groups(&cluster, faulty).await, [], "node should lead groups again");
    cluster.shut_down();
    true
}

#[test]
fn node_with_stalled_disk_gives_up_leadership() {
    assert_detects_planted_bug(PlantedBug::StalledLeaderKept, async || {
        faulty_node_gives_up_leadership(Machine::set_disk_stalled).await
    });
}

#[test]
fn node_with_persistently_slow_disk_gives_up_leadership() {
    let set_slow =
        |machine: &Machine, slow: bool| machine.set_max_disk_job_ms(slow.then_some(4000));
    assert!(run_in_virtual_time(faulty_node_gives_up_leadership(set_slow)));
}

/// Stalls the disks of the first `stalled` machines at once. Returns whether linearizable reads
/// keep working, and checks which nodes report that they are ready.
async fn reads_survive_stalls(stalled: usize, expected_ready: [bool; 3]) -> bool {
    let cluster = start_busy_cluster().await;
    // A stalled leader waits at least a second to learn of other stalls. That is enough for real
    // gossip on a healthy network, but not for the longest simulated delays.
    cluster.gossip.set_max_propagation_ms(400);
    (0..stalled).for_each(|machine| cluster.machine(machine).set_disk_stalled(true));
    cluster.scheduler.sleep(2 * HANDOVER_TIME).await;
    let ready = [0, 1, 2].map(|machine| node_on(&cluster, machine).cluster.readiness().ready);
    assert_eq!(ready, expected_ready);
    let node = node_on(&cluster, 2);
    let mut all_succeeded = true;
    for key in keys() {
        all_succeeded = all_succeeded && node.get(key, strong_options()).await.is_ok();
    }
    cluster.shut_down();
    all_succeeded
}

#[test]
fn leaders_stay_when_a_majority_of_disks_stall() {
    assert_detects_planted_bug(PlantedBug::StalledLeaderLeavesWithoutQuorum, async || {
        reads_survive_stalls(2, [false, false, true]).await
    });
}

#[test]
fn nodes_stay_ready_and_serve_reads_when_all_disks_stall() {
    assert!(run_in_virtual_time(reads_survive_stalls(3, [true; 3])));
}
