//! Corrupt rows during partition transfers and in Raft replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::partition_map::MovePhase;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, KeyspaceId, NodeId, PartitionId};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_local_rows_of_group;
use crate::directed::moves::{assert_detects_planted_bug, predict_keys_that_move};
use crate::directed::system_group_voter_machines;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

/// Three nodes that each replicate every key, and a fourth that joins later.
const SPEC: ClusterSpec =
    ClusterSpec { machines: 4, late_joiners: 1, partitions: 32, ..crate::directed::SPEC };

/// The machine whose node joins.
const JOINER: usize = 3;

/// How long a test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of attempts for an operation that the tests retry once per second.
const MAX_ATTEMPTS: usize = 20;

/// Runs a scenario in which a partition moves to a new owner. Only two of the three old owners have
/// stored a certain write. One of those two is down, and the other's copy is corrupt.
///
/// Returns `true` if the new owner waits for the node that is down to come back, and ends up with
/// the write. Returns `false` if the transfer completes without the write.
async fn transfer_waits_for_an_intact_copy() -> bool {
    let mut moves = predict_keys_that_move(SPEC, JOINER).await.into_iter();
    let (key, partition, corrupt) = moves.next().expect("some key moves");
    let mut others = (0..JOINER).filter(|machine| *machine != corrupt);
    let intact = others.next().expect("three initial nodes");
    let stale = others.next().expect("three initial nodes");
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
    start_initial_nodes(&cluster).await;
    while system_group_voter_machines(&cluster).await.len() < JOINER {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    write_with_node_isolated(&cluster, stale, intact, &key).await;
    let keyspace_partition = (KeyspaceId::DEFAULT, partition);
    let is_stored = || cluster.engine_disk(corrupt).contains(keyspace_partition, &key);
    assert!(
        wait_until(&cluster, STEP_TIMEOUT, is_stored).await,
        "row was not flushed to the engine"
    );
    // Crash the node with the intact copy. That node coordinated the write, so the crash also keeps
    // it from delivering its hint to the owner that missed the write.
    cluster.crash(intact, UnsyncedDataSurvival::Everything);
    cluster.crash(corrupt, UnsyncedDataSurvival::Everything);
    cluster.engine_disk(corrupt).corrupt_row(keyspace_partition, &key);
    set_isolated(&cluster, stale, false);
    cluster.start_node(corrupt);
    cluster.start_node(JOINER);
    let copies = || is_partition_being_copied(&cluster, stale, partition);
    assert!(wait_until(&cluster, STEP_TIMEOUT, copies).await, "move did not start");
    // The transfer must not finish while the only intact copy is unavailable.
    if wait_until(&cluster, STEP_TIMEOUT, || !copies()).await {
        cluster.shut_down();
        return false;
    }
    cluster.start_node(intact);
    assert!(
        wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await,
        "move did not finish"
    );
    // Crash the node with the intact copy again, so that the read below succeeds only if the
    // transfer copied the value to the new owner.
    cluster.crash(intact, UnsyncedDataSurvival::Everything);
    let node = cluster.session(JOINER).expect("node is running").node;
    let read = node.get(key, RequestOptions::default()).await.map(|read| read.value);
    cluster.shut_down();
    read.ok().flatten() == Some(Bytes::from_static(b"value"))
}

#[test]
fn corrupt_row_is_transferred_from_another_owner() {
    assert_detects_planted_bug(PlantedBug::CorruptSourceCounted, transfer_waits_for_an_intact_copy);
}

/// Isolates the machine `stale` from the network and writes a key at quorum, so that `stale` misses
/// the write.
async fn write_with_node_isolated(
    cluster: &SimCluster,
    stale: usize,
    coordinator: usize,
    key: &Key,
) {
    set_isolated(cluster, stale, true);
    let node = cluster.session(coordinator).expect("node is running").node;
    for _ in 0..MAX_ATTEMPTS {
        let value = Bytes::from_static(b"value");
        let timeout = Some(Duration::from_secs(1));
        let options = RequestOptions { timeout, ..RequestOptions::default() };
        if node.put(key.clone(), value, options).await.is_ok() {
            return;
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    panic!("write failed although two of three replicas are reachable");
}

fn set_isolated(cluster: &SimCluster, machine: usize, blocked: bool) {
    for other in (0..JOINER).filter(|other| *other != machine) {
        cluster.network.set_link_blocked(machine, other, blocked);
        cluster.network.set_link_blocked(other, machine, blocked);
    }
}

/// Returns whether, in the system state of `machine`, the partition is being copied to a new owner.
fn is_partition_being_copied(cluster: &SimCluster, machine: usize, partition: PartitionId) -> bool {
    let state = cluster.session(machine).expect("node is running").node.cluster.system_state();
    state.is_some_and(|state| {
        let mut moving = state.partition_map().active_moves();
        moving.any(|(item, _, moving)| {
            item == partition && matches!(moving.phase, MovePhase::Copying { .. })
        })
    })
}

/// Runs a scenario in which the leader of a three-replica Raft group has a corrupt row. The leader
/// must give up its leadership and install a snapshot from another replica.
///
/// Returns `true` if the group can then read and overwrite the row, and the formerly corrupt
/// replica applies the new value.
async fn corrupt_replica_is_restored() -> bool {
    let spec = ClusterSpec { machines: 3, late_joiners: 0, ..SPEC };
    let rng = SimRng::new(1);
    let corrupt = 1;
    let key = Key::from("key");
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    assert!(write_strong(&cluster, &key, "old").await);
    let group = strong::group_of(&cluster, &key);
    let keyspace_partition = group.data_location();
    let is_stored = || cluster.engine_disk(corrupt).contains(keyspace_partition, &key);
    assert!(
        wait_until(&cluster, STEP_TIMEOUT, is_stored).await,
        "row was not flushed to the engine"
    );
    let to = Some(cluster.node_ids()[&corrupt]);
    cluster.crash(corrupt, UnsyncedDataSurvival::Everything);
    cluster.engine_disk(corrupt).corrupt_row(keyspace_partition, &key);
    cluster.start_node(corrupt);
    assert!(
        wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await,
        "cluster did not settle after the restart"
    );
    request_leadership(&cluster, group, corrupt).await;
    // Retry until the formerly corrupt replica leads the group and can read the row. The snapshot
    // that repairs this replica contains the row at the same version as the corrupt copy in the
    // replica's storage engine. A successful read shows that the snapshot's row replaced the
    // corrupt copy even though it is not newer.
    let mut tries = 0;
    while !strong_read_returns_old_value(&cluster, &key).await
        || leader_seen_by(&cluster, group, corrupt).await != to
    {
        // The replica gives its leadership up again, and needs some time as a follower to request
        // and install the snapshot.
        cluster.scheduler.sleep(Duration::from_secs(3)).await;
        request_leadership(&cluster, group, corrupt).await;
        tries += 1;
        if tries == MAX_ATTEMPTS {
            cluster.shut_down();
            return false;
        }
    }
    let local = || read_local_value(&cluster, corrupt, &key, group);
    let new = Some(Bytes::from_static(b"new"));
    let converged = write_strong(&cluster, &key, "new").await
        && wait_until(&cluster, STEP_TIMEOUT, || local() == new).await;
    cluster.shut_down();
    converged
}

#[test]
fn raft_replica_with_corrupt_row_installs_a_snapshot() {
    assert_detects_planted_bug(PlantedBug::CorruptReplicaKept, corrupt_replica_is_restored);
}

/// Returns the leader of `group` according to `machine`.
pub(super) async fn leader_seen_by(
    cluster: &SimCluster,
    group: GroupId,
    machine: usize,
) -> Option<NodeId> {
    let statuses = node_group_statuses(cluster.session(machine).expect("node is running")).await;
    statuses.iter().find(|item| item.group == group).and_then(|item| item.leader)
}

/// Transfers the leadership of `group` to `machine`, retrying until it succeeds.
pub(super) async fn make_leader(cluster: &SimCluster, group: GroupId, machine: usize) {
    let to = cluster.node_ids()[&machine];
    for _ in 0..MAX_ATTEMPTS {
        send_transfer_requests(cluster, group, to).await;
        if leader_seen_by(cluster, group, machine).await == Some(to) {
            return;
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    panic!("{to} did not become the leader of {group}");
}

/// Starts one transfer of the leadership of `group` to `machine`, and allows time for the election.
async fn request_leadership(cluster: &SimCluster, group: GroupId, machine: usize) {
    send_transfer_requests(cluster, group, cluster.node_ids()[&machine]).await;
    cluster.scheduler.sleep(Duration::from_millis(100)).await;
}

async fn send_transfer_requests(cluster: &SimCluster, group: GroupId, to: NodeId) {
    for node in cluster.running_nodes() {
        // Ignore the result: every node is asked, and all but the current leader reject the
        // request.
        let _rejected = node.raft.transfer_leader(group, to).await;
    }
}

/// Returns whether reading `key` from the strong keyspace yields the value "old". If not, sleeps
/// for a second before returning, so that the caller can retry in a loop.
async fn strong_read_returns_old_value(cluster: &SimCluster, key: &Key) -> bool {
    let node = cluster.session(0).expect("node is running").node;
    let read = node.get(key.clone(), strong_options()).await;
    let found = read.is_ok_and(|read| read.value == Some(Bytes::from_static(b"old")));
    if !found {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    found
}

pub(super) fn strong_options() -> RequestOptions {
    let keyspace = Some(strong::KEYSPACE.into());
    let timeout = Some(Duration::from_secs(2));
    RequestOptions { keyspace, timeout, ..RequestOptions::default() }
}

/// Writes to the strong keyspace with retries, and returns whether it succeeded.
async fn write_strong(cluster: &SimCluster, key: &Key, value: &'static str) -> bool {
    for _ in 0..MAX_ATTEMPTS {
        let action = Action::Put(Bytes::from_static(value.as_bytes()));
        let operations = vec![(key.clone(), action)];
        let node = cluster.session(0).expect("node is running").node;
        if node.transact(operations, strong_options()).await.is_ok() {
            return true;
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    false
}

/// Returns the value of `key` in a replica's local rows.
fn read_local_value(
    cluster: &SimCluster,
    machine: usize,
    key: &Key,
    group: GroupId,
) -> Option<Bytes> {
    let rows = read_local_rows_of_group(&cluster.session(machine)?.node, group).ok()?;
    let row = rows.into_iter().find(|row| row.key == *key)?;
    StoredValue::from_record(&row.record).ok()?.value
}
