//! Strong keyspaces with their own shards: changes of the replication factor, and nodes that learn
//! late that a keyspace was created or dropped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::planted::PlantedBug;
use coterie_core::types::{GroupId, Key};
use coterie_node::config::GroupOptions;
use coterie_node::raft::report::GroupStatus;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::{leader_seen_by, make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{SPEC, retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::keyspaces::{KeyspaceSpec, change_factor, create_keyspaces};
use crate::strong::leftovers::wait_until_removed;
use crate::strong::monitor::node_group_statuses;
use crate::strong::{self, KEYSPACE, wait_until_groups_healthy};

const THREE_NODES: ClusterSpec = ClusterSpec { machines: 3, ..SPEC };

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster and waits until all nodes are voters of the system group.
async fn start_cluster(spec: ClusterSpec) -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    while system_group_voter_machines(&cluster).await.len() < spec.machines {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    cluster
}

fn keyspace_spec(shards: u32, factor: u32) -> KeyspaceSpec {
    KeyspaceSpec { name: KEYSPACE, shards: Some(shards), factor: Some(factor) }
}

async fn create_keyspace(cluster: &SimCluster, shards: u32, factor: u32) {
    create_keyspaces(cluster, &[keyspace_spec(shards, factor)], &mut SimRng::new(1)).await;
}

fn keys() -> impl Iterator<Item = Key> {
    (0..16).map(|number| Key::from(format!("k{number}")))
}

/// Writes every key through `machine`, and returns whether all writes succeeded.
async fn write_all(cluster: &SimCluster, machine: usize, value: &str) -> bool {
    let node = cluster.session(machine).expect("node is running").node;
    for key in keys() {
        let put = || node.put(key.clone(), Bytes::from(value.to_owned()), strong_options());
        if retry(cluster, put).await.is_err() {
            return false;
        }
    }
    true
}

async fn assert_all_keys_have(cluster: &SimCluster, machine: usize, value: Option<&str>) {
    let node = cluster.session(machine).expect("node is running").node;
    for key in keys() {
        let read = retry(cluster, || node.get(key.clone(), strong_options())).await;
        let read = read.expect("a majority is up").value;
        assert_eq!(read.as_deref(), value.map(str::as_bytes), "{key}");
    }
}

/// Waits until every group has the voters of its placement, and no node has removed replicas.
async fn assert_converges(cluster: &SimCluster) {
    assert_eq!(wait_until_groups_healthy(cluster).await, Vec::<String>::new());
    assert_eq!(wait_until_removed(cluster).await, Vec::<String>::new());
}

/// Returns the machines on which `group` is placed, according to the node on machine 0.
fn machines_of(cluster: &SimCluster, group: GroupId) -> BTreeSet<usize> {
    let node = cluster.session(0).expect("node is running").node;
    let state = node.cluster.system_state().expect("node has the system state");
    let nodes = state.groups()[&group].nodes();
    let ids = cluster.node_ids().into_iter();
    ids.filter(|(_, id)| nodes.contains(id)).map(|(machine, _)| machine).collect()
}

#[test]
fn replication_factor_rises_and_falls_without_losing_writes() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC).await;
        create_keyspace(&cluster, 4, 1).await;
        for factor in [5, 2, 3, 1] {
            let value = format!("during the change to {factor}");
            let change = change_factor(Arc::clone(&cluster), KEYSPACE, factor);
            assert_eq!(tokio::join!(change, write_all(&cluster, 0, &value)), (true, true));
            assert_converges(&cluster).await;
            for group in strong::keyspace(&cluster, KEYSPACE).groups() {
                assert_eq!(machines_of(&cluster, group).len(), factor as usize, "{group}");
            }
            assert_all_keys_have(&cluster, 1, Some(&value)).await;
        }
        let violations = cluster.steps.violations();
        assert!(violations.is_empty(), "{violations:?}");
        cluster.shut_down();
    });
}

/// Raises N from 1 to 2 while the new replica cannot catch up, because the disk of its node has
/// stalled. Returns whether the shard keeps accepting writes.
async fn shard_stays_writable_while_new_replica_lags() -> bool {
    let cluster = start_cluster(SPEC).await;
    create_keyspace(&cluster, 1, 1).await;
    let group = strong::group_of(&cluster, &Key::from("k"));
    let holder = *machines_of(&cluster, group).first().expect("the shard has a replica");
    // Any node may receive the new replica, so stall all other disks. The system group then cannot
    // commit either, so stall them only once the holder knows the new placement.
    let node = cluster.session(holder).expect("node is running").node;
    let placed = || node.cluster.system_state().map(|state| state.groups()[&group].nodes().len());
    tokio::spawn(change_factor(Arc::clone(&cluster), KEYSPACE, 2));
    let deadline = cluster.scheduler.now() + STEP_TIMEOUT;
    while placed() != Some(2) {
        assert!(cluster.scheduler.now() < deadline, "the shard got no second replica");
        cluster.scheduler.sleep(Duration::from_millis(1)).await;
    }
    let others = (0..SPEC.machines).filter(|machine| *machine != holder);
    others.for_each(|machine| cluster.machine(machine).set_disk_stalled(true));
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let is_writable = write_all(&cluster, holder, "v").await;
    cluster.shut_down();
    is_writable
}

#[test]
fn added_replica_votes_only_after_catching_up() {
    assert_detects_planted_bug(
        PlantedBug::ShardVotersPromotedEarly,
        shard_stays_writable_while_new_replica_lags,
    );
}

/// Lowers N from 3 to 1 while the node that will keep the shard is down. Returns whether the shard
/// keeps accepting writes. It must shrink once the node is back.
async fn shard_stays_writable_while_remaining_node_is_down() -> bool {
    let cluster = start_cluster(THREE_NODES).await;
    create_keyspace(&cluster, 1, 3).await;
    assert_converges(&cluster).await;
    let group = strong::group_of(&cluster, &Key::from("k"));
    let state = cluster.session(0).expect("node is running").node.cluster.system_state();
    let preferred = state.expect("node has the system state").groups()[&group].preferred_leader;
    let ids = cluster.node_ids();
    let remaining = (0..3).find(|machine| ids[machine] == preferred).expect("a member");
    cluster.crash(remaining, UnsyncedDataSurvival::Everything);
    cluster.scheduler.sleep(Duration::from_secs(20)).await;
    assert!(change_factor(Arc::clone(&cluster), KEYSPACE, 1).await);
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    let is_writable = write_all(&cluster, (remaining + 1) % 3, "v").await;
    if is_writable {
        cluster.start_node(remaining);
        assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);
        assert_converges(&cluster).await;
        assert_eq!(machines_of(&cluster, group), BTreeSet::from([remaining]));
        assert_all_keys_have(&cluster, 0, Some("v")).await;
    }
    cluster.shut_down();
    is_writable
}

#[test]
fn shard_does_not_shrink_onto_a_node_that_is_down() {
    assert_detects_planted_bug(
        PlantedBug::GroupShrinksOntoDownNodes,
        shard_stays_writable_while_remaining_node_is_down,
    );
}

/// A keyspace is dropped and created again while a replica's node is down. The node must discard
/// the old groups when it returns, and must not mix them up with the new ones.
#[test]
fn node_that_missed_a_drop_removes_the_keyspace() {
    const ABSENT: usize = 2;
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_NODES).await;
        create_keyspace(&cluster, 4, 3).await;
        assert!(write_all(&cluster, 0, "old").await);
        assert_converges(&cluster).await;
        cluster.crash(ABSENT, UnsyncedDataSurvival::Everything);
        let node = cluster.session(0).expect("node is running").node;
        let drop = SystemCommand::DropKeyspace { name: KEYSPACE.to_owned() };
        for command in [drop, keyspace_spec(2, 3).create_command()] {
            let propose = || node.cluster.propose(command.clone());
            retry(&cluster, propose).await.expect("a majority is up");
        }
        cluster.start_node(ABSENT);
        assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);
        assert_converges(&cluster).await;
        assert_all_keys_have(&cluster, ABSENT, None).await;
        cluster.shut_down();
    });
}

/// One replica's node does not learn of a new keyspace until the other two have accepted writes. It
/// must then catch up, and replace a replica that fails.
#[test]
fn node_that_learns_of_a_keyspace_late_catches_up() {
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_NODES).await;
        let system_leader = leader_seen_by(&cluster, GroupId::SYSTEM, 0).await;
        let ids = cluster.node_ids();
        let informed = (0..3).find(|machine| system_leader == Some(ids[machine]));
        let informed = informed.expect("the system group has a leader");
        let late = (informed + 1) % 3;
        cluster.network.set_system_group_blocked(late, true);
        let node = cluster.session(informed).expect("node is running").node;
        let create = keyspace_spec(4, 3).create_command();
        node.cluster.propose(create).await.expect("two of three voters are reachable");
        assert!(write_all(&cluster, informed, "kept").await);
        cluster.network.set_system_group_blocked(late, false);
        assert_converges(&cluster).await;
        cluster.crash(informed, UnsyncedDataSurvival::Everything);
        assert_all_keys_have(&cluster, late, Some("kept")).await;
        cluster.shut_down();
    });
}

/// A node loses power while it deletes a replica that has moved away. It must finish the deletion
/// after the restart, and a replica that returns to the node must not serve the old values.
#[test]
fn crash_during_replica_removal_leaves_no_stale_rows() {
    run_in_virtual_time(async {
        let cluster = start_cluster(THREE_NODES).await;
        create_keyspace(&cluster, 1, 3).await;
        let group = strong::group_of(&cluster, &Key::from("k"));
        for delay_us in [0, 500, 2000, 8000] {
            assert!(write_all(&cluster, 0, "old").await);
            assert!(change_factor(Arc::clone(&cluster), KEYSPACE, 1).await);
            let is_placed = || machines_of(&cluster, group).len() == 1;
            assert!(wait_until(&cluster, STEP_TIMEOUT, is_placed).await);
            let holder = *machines_of(&cluster, group).first().expect("the shard has a replica");
            let removed = (holder + 1) % 3;
            let deadline = cluster.scheduler.now() + STEP_TIMEOUT;
            while replica_status(&cluster, group, removed).await.is_some() {
                assert!(cluster.scheduler.now() < deadline, "the replica was not removed");
                cluster.scheduler.sleep(Duration::from_millis(1)).await;
            }
            cluster.scheduler.sleep(Duration::from_micros(delay_us)).await;
            cluster.crash(removed, UnsyncedDataSurvival::Pages(500));
            assert!(write_all(&cluster, holder, "new").await);
            cluster.start_node(removed);
            assert!(wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await);
            assert_converges(&cluster).await;
            assert!(change_factor(Arc::clone(&cluster), KEYSPACE, 3).await);
            assert_converges(&cluster).await;
            make_leader(&cluster, group, removed).await;
            assert_all_keys_have(&cluster, removed, Some("new")).await;
        }
        cluster.shut_down();
    });
}

async fn replica_status(
    cluster: &SimCluster,
    group: GroupId,
    machine: usize,
) -> Option<GroupStatus> {
    let statuses = node_group_statuses(cluster.session(machine)?).await;
    statuses.into_iter().find(|status| status.group == group)
}

#[test]
fn leader_keeps_log_for_paused_follower_and_compacts_it_afterward() {
    const LEADER: usize = 0;
    const PAUSED: usize = 2;
    run_in_virtual_time(async {
        let groups = GroupOptions {
            max_log_entries: 8,
            retained_log_entries: 2,
            max_catch_up_bytes: 1 << 20,
            ..THREE_NODES.groups
        };
        let cluster = start_cluster(ClusterSpec { groups, ..THREE_NODES }).await;
        create_keyspace(&cluster, 1, 3).await;
        let group = strong::group_of(&cluster, &Key::from("k"));
        make_leader(&cluster, group, LEADER).await;
        let retained_entries = async || {
            let status = replica_status(&cluster, group, LEADER).await.expect("a replica");
            status.log.1.0 + 1 - status.log.0.0
        };
        cluster.set_paused(PAUSED, true);
        assert!(write_all(&cluster, LEADER, "a").await && write_all(&cluster, LEADER, "b").await);
        assert!(retained_entries().await >= 32);
        cluster.set_paused(PAUSED, false);
        cluster.scheduler.sleep(Duration::from_secs(2)).await;
        assert!(write_all(&cluster, LEADER, "c").await);
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        assert!(retained_entries().await < 16);
        cluster.shut_down();
    });
}
