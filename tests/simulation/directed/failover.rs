//! Tests request latency when a leader or a link fails without closing any connection.
//!
//! A simulated connection to an unresponsive peer closes after a random time of up to four seconds.
//! Each test uses several seeds, so that it fails if requests wait for the connection to close.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::kv::{Outcome, RequestError};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, Precondition, SessionTag};
use coterie_core::types::{ClientId, GroupId, Key};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::{leader_seen_by, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::system_group_voter_machines;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};

/// The time after which the leaders have settled and idle groups are quiet.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The longest time that a request may take after a new leader has been elected.
const MAX_DELAY_AFTER_ELECTION: Duration = Duration::from_millis(300);

pub(super) async fn start_cluster(seed: u64, machines: usize, shards: u32) -> Arc<SimCluster> {
    let rng = SimRng::new(seed);
    let spec = ClusterSpec { machines, ..crate::directed::SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(shards), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    cluster.scheduler.sleep(SETTLE_TIME).await;
    cluster
}

pub(super) fn options() -> RequestOptions {
    RequestOptions { timeout: Some(Duration::from_secs(10)), ..strong_options() }
}

/// Returns the options for the first write in the session of `client`.
pub(super) fn session_options(cluster: &SimCluster, client: usize) -> RequestOptions {
    let session = SessionTag {
        client: ClientId(client as u64 + 1),
        started_ms: cluster.machine(0).wall_ms(),
        sequence: 1,
        acknowledged: 0,
        request: None,
    };
    RequestOptions { session: Some(session), ..options() }
}

pub(super) fn append(key: &Key) -> (Key, Action) {
    (key.clone(), Action::Append(Bytes::from_static(b"x")))
}

/// Returns how many appends to `key` have been applied.
pub(super) async fn count_appends(cluster: &SimCluster, machine: usize, key: &Key) -> usize {
    let node = cluster.session(machine).expect("node is running").node;
    let read = node.get(key.clone(), options()).await.expect("the shard has a leader");
    read.value.map_or(0, |value| value.len())
}

/// Returns the one of `machines` that considers itself the leader of `group`.
pub(super) async fn find_leader(
    cluster: &SimCluster,
    group: GroupId,
    machines: &[usize],
) -> Option<usize> {
    for machine in machines {
        if leader_seen_by(cluster, group, *machine).await == Some(cluster.node_ids()[machine]) {
            return Some(*machine);
        }
    }
    None
}

pub(super) fn cut_link(cluster: &SimCluster, a: usize, b: usize) {
    cluster.network.set_link_blocked(a, b, true);
    cluster.network.set_link_blocked(b, a, true);
}

#[derive(Clone, Copy, Debug)]
enum LeaderFault {
    Hang,
    Isolation,
}

/// Fails the leader of a shard, and sends a write and a read through each other node. One of those
/// nodes has no replica of the shard. Returns the time until the last response.
async fn measure_failover(seed: u64, fault: LeaderFault, is_quiet: bool) -> Duration {
    let cluster = &start_cluster(seed, 4, 1).await;
    let key = &Key::from("key");
    let group = group_of(cluster, key);
    let mut others = cluster.running_machines();
    let leader = find_leader(cluster, group, &others).await.expect("the shard has a leader");
    others.retain(|machine| *machine != leader);
    for machine in &others {
        let node = cluster.session(*machine).expect("node is running").node;
        node.transact(vec![append(key)], options()).await.expect("there are no faults");
    }
    if is_quiet {
        cluster.scheduler.sleep(SETTLE_TIME).await;
    }

    let set_fault = |is_active| match fault {
        LeaderFault::Hang => cluster.set_paused(leader, is_active),
        LeaderFault::Isolation => {
            cluster.network.set_partitioned(&BTreeSet::from([leader]), is_active);
        }
    };
    set_fault(true);
    let started = cluster.scheduler.now();
    let send_requests = |machine: usize| async move {
        let node = cluster.session(machine).expect("node is running").node;
        let write = node.transact(vec![append(key)], session_options(cluster, machine));
        let (written, _) = tokio::join!(write, count_appends(cluster, machine, key));
        written.expect("the write is resent to the new leader");
    };
    let requests = async {
        join_all(others.iter().copied().map(send_requests)).await;
        cluster.scheduler.now().since(started)
    };
    let election = async {
        while find_leader(cluster, group, &others).await.is_none() {
            cluster.scheduler.sleep(Duration::from_millis(10)).await;
        }
        cluster.scheduler.now().since(started)
    };
    let (failover, election) = tokio::join!(requests, election);
    assert!(
        failover <= election + MAX_DELAY_AFTER_ELECTION,
        "seed {seed}, {fault:?}: the election took {election:?}, but requests took {failover:?}"
    );

    // A leader that was hung now receives the first attempts, which must have no effect.
    set_fault(false);
    cluster.scheduler.sleep(Duration::from_secs(3)).await;
    assert_eq!(count_appends(cluster, others[0], key).await, 2 * others.len());
    cluster.shut_down();
    failover
}

fn check_failover(is_quiet: bool) {
    let faults = [LeaderFault::Hang, LeaderFault::Isolation].into_iter().cycle();
    let measure = |(seed, fault)| run_in_virtual_time(measure_failover(seed, fault, is_quiet));
    let mut times: Vec<Duration> = (1..=5).zip(faults).map(measure).collect();
    // A split vote can make a single election take longer.
    times.sort();
    assert!(times[times.len() / 2] < Duration::from_secs(2), "{times:?}");
}

#[test]
fn requests_to_an_active_group_complete_right_after_the_election() {
    check_failover(false);
}

#[test]
fn requests_to_a_quiet_group_complete_right_after_the_election() {
    check_failover(true);
}

/// Every node runs transactions without a session, starting when a link breaks.
#[test]
fn transactions_across_shards_are_routed_around_a_broken_link() {
    const SHARDS: u32 = 4;
    const TRANSACTIONS: usize = 24;
    const MAX_DURATION: Duration = Duration::from_millis(1500);
    for seed in 1..=3 {
        run_in_virtual_time(async {
            let cluster = &start_cluster(seed, 3, SHARDS).await;
            let run_client = |machine: usize| async move {
                let node = cluster.session(machine).expect("node is running").node;
                for number in 0..TRANSACTIONS {
                    let key = |part: usize| Key::from(format!("key-{machine}-{number}-{part}"));
                    let keys: Vec<Key> = (0..4).map(key).collect();
                    let started = cluster.scheduler.now();
                    let result = node.transact(keys.iter().map(append).collect(), options()).await;
                    let took = cluster.scheduler.now().since(started);
                    assert!(result.is_ok(), "seed {seed}, {keys:?}: {result:?}");
                    assert!(took < MAX_DURATION, "seed {seed}, {keys:?}: took {took:?}");
                    for key in &keys {
                        assert_eq!(count_appends(cluster, machine, key).await, 1);
                    }
                    cluster.scheduler.sleep(Duration::from_millis(200)).await;
                }
            };
            cut_link(cluster, 0, 1);
            join_all((0..3).map(run_client)).await;
            cluster.shut_down();
        });
    }
}

/// Regression test: pings waited behind each attempt of a large write, so the peer became silent and
/// the attempt was abandoned. No attempt ever completed.
#[test]
fn large_writes_complete_over_slow_links() {
    const VALUE_BYTES: usize = 64 << 10;
    const TRANSMIT_TIME: Duration = Duration::from_secs(1);
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let key = Key::from("key");
        let group = group_of(cluster, &key);
        let leader = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
        let coordinator = (leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        let bytes_per_second = VALUE_BYTES as u64 / TRANSMIT_TIME.as_secs();
        for peer in [leader, (leader + 2) % 3] {
            cluster.network.set_link_bandwidth(coordinator, peer, bytes_per_second);
        }
        for client in 0..12 {
            let value = Bytes::from(vec![b'x'; VALUE_BYTES]);
            let started = cluster.scheduler.now();
            let written = node.put(key.clone(), value, session_options(cluster, client)).await;
            assert!(written.is_ok(), "write {client}: {written:?}");
            // Only the first write is resent, while the coordinator learns the delay of its links.
            let took = cluster.scheduler.now().since(started);
            assert!(client == 0 || took < 2 * TRANSMIT_TIME, "write {client} took {took:?}");
        }
        cluster.shut_down();
    });
}

/// Regression test: the first large write on a slow link made the leader appear silent, and was
/// abandoned because a relay was available. Without a session, its outcome was unknown.
#[test]
fn large_write_without_a_session_completes_over_a_slow_link() {
    const VALUE_BYTES: usize = 64 << 10;
    const TRANSMIT_SECONDS: u64 = 2;
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let key = Key::from("key");
        let group = group_of(cluster, &key);
        let leader = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
        let coordinator = (leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        let bytes_per_second = VALUE_BYTES as u64 / TRANSMIT_SECONDS;
        for peer in [leader, (leader + 2) % 3] {
            cluster.network.set_link_bandwidth(coordinator, peer, bytes_per_second);
        }
        let started = cluster.scheduler.now();
        let written = node.put(key, Bytes::from(vec![b'x'; VALUE_BYTES]), options()).await;
        assert!(written.is_ok(), "{written:?}");
        let took = cluster.scheduler.now().since(started);
        assert!(took < Duration::from_millis(TRANSMIT_SECONDS * 1000 + 200), "it took {took:?}");
        cluster.shut_down();
    });
}

/// The leader applies a write, but its responses do not arrive. It is resent through another
/// replica, in its client's session or in one of the coordinator.
#[test]
fn write_whose_response_is_lost_is_resent_and_applied_once() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let [unprotected, protected] = ["unprotected", "protected"].map(Key::from);
        let group = group_of(cluster, &protected);
        let leader = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
        let coordinator = (leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        // Unlike a blocked link, a delay never closes the connection.
        cluster.network.set_link_delay(leader, coordinator, Duration::from_secs(60));
        let started = cluster.scheduler.now();
        let (without_session, with_session) = tokio::join!(
            node.transact(vec![append(&unprotected)], options()),
            node.transact(vec![append(&protected)], session_options(cluster, coordinator)),
        );
        let took = cluster.scheduler.now().since(started);
        assert!(took < Duration::from_secs(2), "the writes took {took:?}");
        without_session.expect("the coordinator's session has cached the result");
        with_session.expect("the session has cached the result");
        for key in [&unprotected, &protected] {
            assert_eq!(count_appends(cluster, coordinator, key).await, 1);
        }
        cluster.shut_down();
    });
}

/// A pooled session caches no large value. A failed condition still reports it, because that write
/// can be repeated.
#[test]
fn resent_write_without_a_session_never_reports_an_empty_value() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let [kept, taken] = ["kept", "taken"].map(Key::from);
        let group = group_of(cluster, &kept);
        let leader = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
        let coordinator = (leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        let value = Bytes::from(vec![b'x'; 16 << 10]);
        for key in [&kept, &taken] {
            node.put(key.clone(), value.clone(), options()).await.expect("there are no faults");
        }
        cluster.network.set_link_delay(leader, coordinator, Duration::from_secs(60));
        let if_absent = RequestOptions { expect: Some(Precondition::Absent), ..options() };
        let (rejected, deleted) = tokio::join!(
            node.put(kept, Bytes::from_static(b"new"), if_absent),
            node.transact(vec![(taken, Action::GetAndDelete)], options()),
        );
        let Err(RequestError::ConditionFailed { current: Some(current), .. }) = rejected else {
            panic!("the condition should fail: {rejected:?}");
        };
        assert_eq!(current.value, Some(value));
        assert_eq!(deleted.err().map(|error| error.outcome()), Some(Outcome::Unknown));
        cluster.shut_down();
    });
}

/// Returns two keys whose shards have different leaders, each with its leader's machine.
async fn find_keys_with_different_leaders(cluster: &SimCluster) -> [(usize, Key); 2] {
    let mut keys_by_leader = BTreeMap::new();
    for key in (0..32).map(|number| Key::from(format!("key-{number}"))) {
        let leader = find_leader(cluster, group_of(cluster, &key), &[0, 1, 2]).await;
        keys_by_leader.insert(leader.expect("the shard has a leader"), key);
    }
    std::array::from_fn(|_| keys_by_leader.pop_first().expect("the leaders are balanced"))
}

/// Returns whether a transaction that appends to both `keys` has been applied exactly once.
async fn is_applied_once(cluster: &SimCluster, machine: usize, keys: [&Key; 2]) -> bool {
    count_appends(cluster, machine, keys[0]).await == 1
        && count_appends(cluster, machine, keys[1]).await == 1
}

/// The home shard commits a transaction without a session, but its response does not arrive. The
/// commit is resent through a relay, and must not lead to a second attempt.
#[test]
fn commit_whose_response_is_lost_is_applied_once() {
    assert_detects_planted_bug(PlantedBug::ResentCommitReportedAsCancelled, async || {
        let cluster = &start_cluster(1, 3, 4).await;
        let [(home_leader, home_key), (_, other_key)] =
            find_keys_with_different_leaders(cluster).await;
        let coordinator = (home_leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        cluster.network.set_link_delay(home_leader, coordinator, Duration::from_secs(60));
        let started = cluster.scheduler.now();
        let result = node.transact(vec![append(&home_key), append(&other_key)], options()).await;
        let took = cluster.scheduler.now().since(started);
        let reader = (home_leader + 2) % 3;
        let is_correct = is_applied_once(cluster, reader, [&home_key, &other_key]).await;
        cluster.shut_down();
        if is_correct {
            assert!(took < Duration::from_secs(2), "the transaction took {took:?}");
            result.expect("the coordinator's session has cached the results");
        }
        is_correct
    });
}

/// The response to a commit is lost, and the coordinator hangs until the home shard has removed its
/// decision. The fence then rejects the resent commit, which does not prove that the first failed.
#[test]
fn commit_that_is_resent_after_its_decision_was_removed_is_applied_once() {
    let scenario = async || {
        let cluster = &start_cluster(1, 3, 4).await;
        let [(home_leader, home_key), (other_leader, other_key)] =
            find_keys_with_different_leaders(cluster).await;
        let coordinator = (0..3).find(|machine| ![home_leader, other_leader].contains(machine));
        let coordinator = coordinator.expect("there are three machines");
        let node = cluster.session(coordinator).expect("node is running").node;
        cluster.network.set_link_blocked(home_leader, coordinator, true);
        let hang = async {
            // The commit has been applied by then, but the home shard's leader is not silent yet.
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            cluster.set_paused(coordinator, true);
            cluster.network.set_link_blocked(home_leader, coordinator, false);
            // The connection closes within four seconds, and the decision is removed within three.
            cluster.scheduler.sleep(Duration::from_secs(8)).await;
            cluster.set_paused(coordinator, false);
        };
        // A new attempt can start only in the first half of the timeout.
        let long_timeout = RequestOptions { timeout: Some(Duration::from_secs(30)), ..options() };
        let transaction = node.transact(vec![append(&home_key), append(&other_key)], long_timeout);
        let (result, ()) = tokio::join!(transaction, hang);
        let is_correct = is_applied_once(cluster, home_leader, [&home_key, &other_key]).await;
        cluster.shut_down();
        if is_correct {
            result.expect("the coordinator's session has cached the results");
        }
        is_correct
    };
    assert_detects_planted_bug(PlantedBug::TransactionRetryExecuted, scenario);
}

/// A commit is delayed, and its coordinator hangs, until the participant has been cancelled.
#[test]
fn commit_that_arrives_after_the_cancellation_has_no_effect() {
    assert_detects_planted_bug(PlantedBug::TransactionFenceIgnored, async || {
        const DELAY: Duration = Duration::from_secs(20);
        let cluster = &start_cluster(1, 3, 4).await;
        let [(home_leader, home_key), (other_leader, other_key)] =
            find_keys_with_different_leaders(cluster).await;
        let coordinator = (0..3).find(|machine| ![home_leader, other_leader].contains(machine));
        let coordinator = coordinator.expect("there are three machines");
        let node = cluster.session(coordinator).expect("node is running").node;
        cluster.network.set_keep_alive_timeout(2 * DELAY);
        cluster.network.set_link_delay(coordinator, home_leader, DELAY);
        let hang = async {
            // The commit has been sent by then, but has not been resent through a relay.
            cluster.scheduler.sleep(Duration::from_millis(100)).await;
            cluster.set_paused(coordinator, true);
            cluster.scheduler.sleep(DELAY + Duration::from_secs(1)).await;
        };
        tokio::select! { biased;
            () = hang => {}
            result = node.transact(vec![append(&home_key), append(&other_key)], options()) => {
                panic!("the coordinator hangs, but returned {result:?}");
            }
        }
        let applied = count_appends(cluster, home_leader, &home_key).await
            + count_appends(cluster, home_leader, &other_key).await;
        cluster.shut_down();
        applied == 0
    });
}

/// The leader of the system group appends a proposal, loses its leadership and is removed from the
/// cluster. Its connections stay open, and its replies arrive until the removal.
#[test]
fn proposal_to_a_leader_that_is_removed_is_resent() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 5, 1).await;
        while system_group_voter_machines(cluster).await.len() < 3 {
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        let mut others = cluster.running_machines();
        let leader = find_leader(cluster, GroupId::SYSTEM, &others).await;
        let leader = leader.expect("the system group has a leader");
        others.retain(|machine| *machine != leader);
        let propose = |machine: usize, command: SystemCommand| async move {
            let node = cluster.session(machine).expect("node is running").node;
            node.cluster.propose(command).await
        };

        // The leader receives no acknowledgements, so it never learns the proposal's outcome.
        cluster.network.set_system_group_blocked(leader, true);
        let no_op = SystemCommand::ReportConverged { groups: BTreeMap::new() };
        let mut proposal = pin!(propose(others[0], no_op));
        let removal = async {
            let successor = loop {
                if let Some(machine) = find_leader(cluster, GroupId::SYSTEM, &others).await {
                    break machine;
                }
                cluster.scheduler.sleep(Duration::from_millis(10)).await;
            };
            let node = cluster.node_ids()[&leader];
            let remove =
                SystemCommand::Remove { node, expected_epoch: None, abandon_shards: false };
            propose(successor, remove).await.expect("four nodes remain");
        };
        tokio::select! { biased;
            () = removal => {}
            result = &mut proposal => panic!("the proposal ended before the removal: {result:?}"),
        }

        let removed_at = cluster.scheduler.now();
        proposal.await.expect("the proposal is resent to the new leader");
        let took = cluster.scheduler.now().since(removed_at);
        assert!(took < Duration::from_secs(2), "the proposal took {took:?} after the removal");
        cluster.shut_down();
    });
}

/// The leader resumes just after it has been replaced, and finds the first attempt of a write.
#[test]
fn brief_stall_of_the_leader_fails_no_write() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(1, 3, 1).await;
        let key = Key::from("key");
        let group = group_of(cluster, &key);
        let leader = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
        let coordinator = (leader + 1) % 3;
        let node = cluster.session(coordinator).expect("node is running").node;
        node.transact(vec![append(&key)], options()).await.expect("there are no faults");
        // With the timeout of a real node, the stall closes no connection.
        cluster.network.set_keep_alive_timeout(Duration::from_secs(3));
        cluster.set_paused(leader, true);
        let resume = async {
            cluster.scheduler.sleep(Duration::from_millis(700)).await;
            cluster.set_paused(leader, false);
        };
        let (written, ()) = tokio::join!(node.transact(vec![append(&key)], options()), resume);
        written.expect("the write is resent");
        assert_eq!(count_appends(cluster, coordinator, &key).await, 2);
        cluster.shut_down();
    });
}

/// The link of a preferred leader is down for 4 seconds in every 15, which gossip may not notice.
async fn flapping_leader_is_avoided(is_quiet: bool) -> bool {
    let cluster = &start_cluster(1, 3, 4).await;
    let key = &Key::from("key");
    let group = group_of(cluster, key);
    let flapping = find_leader(cluster, group, &[0, 1, 2]).await.expect("the shard has a leader");
    let node = cluster.session((flapping + 1) % 3).expect("node is running").node;
    for outage in 1..=8 {
        let is_damped = outage > 3;
        let leads = find_leader(cluster, group, &[flapping]).await.is_some();
        if is_damped && leads {
            cluster.shut_down();
            return false;
        }
        for (is_down, seconds) in [(true, 4), (false, 11)] {
            cluster.network.set_partitioned(&BTreeSet::from([flapping]), is_down);
            let until = cluster.scheduler.now() + Duration::from_secs(seconds);
            while cluster.scheduler.now() < until {
                if !is_quiet {
                    let written = node.transact(vec![append(key)], options()).await;
                    assert!(written.is_ok() || !is_damped, "outage {outage}: {written:?}");
                }
                cluster.scheduler.sleep(Duration::from_millis(250)).await;
            }
        }
    }
    cluster.scheduler.sleep(Duration::from_secs(60) + SETTLE_TIME).await;
    assert_eq!(find_leader(cluster, group, &[0, 1, 2]).await, Some(flapping));
    cluster.shut_down();
    true
}

#[test]
fn node_with_a_flapping_link_leads_again_only_when_it_is_stable() {
    assert_detects_planted_bug(PlantedBug::FlappingNodeLeads, async || {
        flapping_leader_is_avoided(false).await
    });
    assert!(run_in_virtual_time(flapping_leader_is_avoided(true)));
}
