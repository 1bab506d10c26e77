//! Forced recovery of Raft groups from one node, after the permanent loss of a majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key};
use coterie_node::raft::report::GroupStatus;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_local_rows_of_group;
use crate::directed::corruption::strong_options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{retry, system_group_voter_machines};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::monitor::node_group_statuses;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

/// How long the test waits for each condition that it expects, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of attempts at a forced recovery, one second apart. Many are needed, because
/// recovery is rejected until the lost nodes are detected as down.
const MAX_ATTEMPTS: usize = 60;

const KEYS: usize = 12;

/// Keys with their expected values.
type ExpectedValues = Vec<(Key, Option<&'static str>)>;

/// Runs a forced recovery. Two of three nodes accept writes that the third never receives, and then
/// crash. All Raft groups, including the system group, are recovered from the third node. The two
/// crashed nodes then restart at the same time.
///
/// Returns `true` if all three nodes end up with only the third node's data and the writes made
/// after the recovery.
async fn lost_writes_do_not_return(seed: u64) -> bool {
    let rng = SimRng::new(seed);
    let survivor = rng.fork("survivor").random_index(SPEC.machines);
    let lost: Vec<usize> = (0..SPEC.machines).filter(|item| *item != survivor).collect();
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    cluster.multi_driver.store(seed.is_multiple_of(2), SeqCst);
    start_initial_nodes(&cluster).await;
    while system_group_voter_machines(&cluster).await.len() < SPEC.machines {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    let keys: Vec<Key> = (0..KEYS).map(|number| Key::from(format!("k{number}"))).collect();
    let (old, unwritten) = keys.split_at(KEYS / 2);
    let mut expected: ExpectedValues = old.iter().map(|key| (key.clone(), Some("kept"))).collect();
    expected.extend(unwritten.iter().map(|key| (key.clone(), None)));
    write_strong_keys(&cluster, survivor, old, "kept").await;
    let has_all = || stores_expected_values(&cluster, survivor, &expected);
    assert!(
        wait_until(&cluster, STEP_TIMEOUT, has_all).await,
        "survivor did not receive the writes"
    );

    // Isolate the node that will survive, write to the other two nodes, and then crash those two.
    for other in &lost {
        cluster.network.set_link_blocked(survivor, *other, true);
        cluster.network.set_link_blocked(*other, survivor, true);
    }
    write_strong_keys(&cluster, lost[0], &keys, "lost").await;
    lost.iter().for_each(|machine| cluster.crash(*machine, UnsyncedDataSurvival::Everything));
    assert!(has_all(), "survivor should not have the later writes");
    for other in &lost {
        cluster.network.set_link_blocked(survivor, *other, false);
        cluster.network.set_link_blocked(*other, survivor, false);
    }

    // Recover the system group first, then the data groups.
    force_recovery(&cluster, survivor, BTreeSet::from([GroupId::SYSTEM])).await;
    let groups = strong::keyspace(&cluster, strong::KEYSPACE).groups().collect();
    force_recovery(&cluster, survivor, groups).await;
    let node = cluster.session(survivor).expect("node is running").node;
    for (key, value) in &expected {
        let read = node.get(key.clone(), strong_options()).await.expect("read should succeed");
        assert_eq!(read.value, value.map(Bytes::from), "{key}");
    }
    write_strong_keys(&cluster, survivor, &keys[..1], "new").await;
    expected[0].1 = Some("new");

    // The lost nodes return, and must discard their diverging data.
    lost.iter().for_each(|machine| cluster.start_node(*machine));
    let agree =
        || (0..SPEC.machines).all(|machine| stores_expected_values(&cluster, machine, &expected));
    let converged = wait_until(&cluster, STEP_TIMEOUT, || cluster.is_settled()).await
        && wait_until(&cluster, STEP_TIMEOUT, agree).await;
    if converged {
        wait_until_all_machines_are_voters(&cluster, survivor).await;
        // Crash the node from which the groups were recovered. The two restarted nodes must be able
        // to accept writes on their own.
        cluster.crash(survivor, UnsyncedDataSurvival::Everything);
        write_strong_keys(&cluster, lost[1], &keys, "whole").await;
    }
    cluster.shut_down();
    converged
}

#[test]
fn forced_recovery_keeps_only_the_survivors_data() {
    assert_detects_planted_bug(PlantedBug::SnapshotMerged, async || {
        lost_writes_do_not_return(1).await
    });
    for seed in 2..5 {
        assert!(run_in_virtual_time(lost_writes_do_not_return(seed)), "seed {seed}");
    }
}

async fn write_strong_keys(
    cluster: &SimCluster,
    machine: usize,
    keys: &[Key],
    value: &'static str,
) {
    let node = cluster.session(machine).expect("node is running").node;
    for key in keys {
        let operations = vec![(key.clone(), Action::Put(Bytes::from(value)))];
        let written = retry(cluster, || node.transact(operations.clone(), strong_options())).await;
        assert!(written.is_ok(), "{value}: {written:?}");
    }
}

/// Forces the recovery of the groups from their replicas on `machine`, retrying until that machine
/// leads them all.
pub(super) async fn force_recovery(
    cluster: &SimCluster,
    machine: usize,
    group_ids: BTreeSet<GroupId>,
) {
    let local_id = cluster.node_ids()[&machine];
    for _ in 0..MAX_ATTEMPTS {
        let session = cluster.session(machine).expect("node is running");
        // Ignore rejections. A forced recovery is rejected while a majority of the replicas may
        // still be up, and also after the group has a leader again.
        let _rejected = session.node.raft.recover_groups(&group_ids).await;
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let all = node_group_statuses(session).await;
        let mut recovering = all.iter().filter(|item| group_ids.contains(&item.group));
        if recovering.all(|item| item.leader == Some(local_id)) {
            return;
        }
    }
    panic!("groups {group_ids:?} did not recover");
}

/// Waits until all machines are voters in every group that `machine` hosts.
async fn wait_until_all_machines_are_voters(cluster: &SimCluster, machine: usize) {
    for _ in 0..MAX_ATTEMPTS {
        let all = node_group_statuses(cluster.session(machine).expect("node is running")).await;
        let votes = |item: &GroupStatus| item.replicas.iter().filter(|(.., votes)| *votes).count();
        if all.iter().all(|item| votes(item) == SPEC.machines) {
            return;
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    panic!("replicas were not promoted to voters");
}

/// Returns whether a machine's local rows have exactly the expected values.
fn stores_expected_values(cluster: &SimCluster, machine: usize, expected: &ExpectedValues) -> bool {
    let Some(session) = cluster.session(machine) else { return false };
    expected.iter().all(|(key, value)| {
        let group = strong::group_of(cluster, key);
        let rows = read_local_rows_of_group(&session.node, group).unwrap_or_default();
        let row = rows.iter().find(|row| row.key == *key);
        let actual = row.and_then(|row| StoredValue::from_record(&row.record).ok()?.value);
        actual == value.map(Bytes::from)
    })
}
