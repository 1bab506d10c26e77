//! TTL expiry in strong keyspaces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Expiry, Key, KeyspaceId, Revision, Row};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_local_rows_of_group;
use crate::directed::corruption::{make_leader, strong_options};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::{self, group_of};

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

const TTL: Duration = Duration::from_secs(2);

/// How long an expired value may remain stored when the Raft leader has it in its in-memory index
/// of upcoming expiries.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(2);

/// How long to wait for the cluster to restart, or for Raft leaders to find expired values by
/// scanning their shards.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster and writes a key with a TTL. The third node's clock is skewed by `skew_ms`.
async fn start_cluster_with_expiring_key(skew_ms: i64) -> (Arc<SimCluster>, Key) {
    let rng = SimRng::new(1);
    let key = Key::from("key");
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    start_initial_nodes(&cluster).await;
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    cluster.machine(2).set_skew_ms(skew_ms);
    let put = Operation::Put { value: Bytes::from_static(b"v"), ttl: Some(Ttl::After(TTL)) };
    let node = cluster.session(0).expect("node is running").node;
    let written =
        node.request(key.clone(), put, strong_options()).await.expect("write should succeed");
    assert!(written.receipt.expires_at.is_some());
    (cluster, key)
}

async fn key_exists(cluster: &SimCluster, machine: usize, key: &Key) -> bool {
    let node = cluster.session(machine).expect("node is running").node;
    node.get(key.clone(), strong_options()).await.expect("read should succeed").value.is_some()
}

#[test]
fn expired_value_stays_expired_on_a_node_with_a_slow_clock() {
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(-400).await;
        cluster.scheduler.sleep(TTL / 2).await;
        assert!(key_exists(&cluster, 0, &key).await && key_exists(&cluster, 2, &key).await);
        // Wait until just after the expiry. The third node's clock is 400 ms behind and has not
        // reached the expiry yet, but that node must also report the value as absent.
        cluster.scheduler.sleep(TTL / 2 + Duration::from_millis(100)).await;
        assert!(!key_exists(&cluster, 0, &key).await);
        assert!(!key_exists(&cluster, 2, &key).await);
        cluster.shut_down();
    });
}

/// Nodes repeatedly try to acquire a lock by writing a value with a TTL, on condition that the key
/// is absent. No write may succeed before the previous holder's value has expired, even though one
/// node's clock is behind.
#[test]
fn lock_is_reacquired_only_after_expiry_despite_skew() {
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(-400).await;
        let options = || RequestOptions {
            expect: Some(Precondition::Absent),
            ttl: Some(TTL),
            ..strong_options()
        };
        let node = |machine| cluster.session(machine).expect("node is running").node;
        let first = node(0).get(key.clone(), strong_options()).await.expect("read should succeed");
        let mut expiry = first.receipt.expires_at.expect("value has an expiry");
        let mut holders = 1;
        for machine in [0, 1, 2].into_iter().cycle() {
            match node(machine).put(key.clone(), Bytes::from_static(b"next"), options()).await {
                Ok(acquired) => {
                    let revision = acquired
                        .version
                        .and_then(Revision::from_version)
                        .expect("version is a revision");
                    assert!(revision.wall_ms() >= expiry.0, "{revision:?} is before {expiry:?}");
                    expiry = acquired.expires_at.expect("value has an expiry");
                    holders += 1;
                }
                Err(RequestError::ConditionFailed { .. }) if holders < 5 => {
                    cluster.scheduler.sleep(Duration::from_millis(30)).await;
                }
                Err(RequestError::ConditionFailed { .. }) => break,
                Err(error) => panic!("{error}"),
            }
        }
        cluster.shut_down();
    });
}

const HOUR_MS: i64 = 3_600_000;

/// The TTL of the locks in the tests with wrong clocks. It outlasts every wait in those tests.
const LOCK_TTL: Duration = Duration::from_secs(40);

/// Tries to acquire the lock `key` through `machine`, and returns the fencing token.
async fn acquire_lock(
    cluster: &SimCluster,
    machine: usize,
    key: &Key,
    ttl: Duration,
) -> Result<Revision, RequestError> {
    let node = cluster.session(machine).expect("node is running").node;
    let expect = Some(Precondition::Absent);
    let options = RequestOptions { expect, ttl: Some(ttl), ..strong_options() };
    let receipt = node.put(key.clone(), Bytes::from_static(b"holder"), options).await?;
    Ok(receipt.version.and_then(Revision::from_version).expect("version is a revision"))
}

/// Returns whether every node refuses to hand out the lock `key`.
async fn is_locked_on_all_nodes(cluster: &SimCluster, key: &Key) -> bool {
    for machine in 0..SPEC.machines {
        let attempt = acquire_lock(cluster, machine, key, LOCK_TTL).await;
        if !matches!(attempt, Err(RequestError::ConditionFailed { .. })) {
            return false;
        }
    }
    true
}

/// Restarts the third node with a wrong clock while it is cut off, and then makes it the leader.
/// Returns whether locks from before, during and after the fault last exactly as long as their TTL.
async fn locks_survive_wrong_clock(skew_ms: i64) -> bool {
    const WRONG: usize = 2;
    let (cluster, key) = start_cluster_with_expiring_key(0).await;
    let locks = ["{key}before", "{key}during", "{key}after"].map(Key::from);
    let started = cluster.scheduler.now();
    let set_isolated = |isolated| {
        for other in 0..WRONG {
            cluster.network.set_link_blocked(WRONG, other, isolated);
            cluster.network.set_link_blocked(other, WRONG, isolated);
        }
    };
    acquire_lock(&cluster, 0, &locks[0], LOCK_TTL).await.expect("the lock is free");
    cluster.crash(WRONG, UnsyncedDataSurvival::Everything);
    cluster.machine(WRONG).set_skew_ms(skew_ms);
    set_isolated(true);
    cluster.start_node(WRONG);
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    acquire_lock(&cluster, WRONG, &key, TTL).await.expect_err("the node is cut off");
    set_isolated(false);
    assert!(wait_until(&cluster, SCAN_TIMEOUT, || cluster.is_settled()).await);
    make_leader(&cluster, group_of(&cluster, &key), WRONG).await;
    let healed = cluster.scheduler.now();
    let mut holds = acquire_lock(&cluster, WRONG, &locks[1], LOCK_TTL).await.is_ok();
    cluster.machine(WRONG).set_skew_ms(0);
    holds &= acquire_lock(&cluster, WRONG, &locks[2], LOCK_TTL).await.is_ok();
    let acquired = cluster.scheduler.now();
    for (lock, requested) in locks.iter().zip([started, healed, healed]) {
        let just_before_expiry = requested + (LOCK_TTL - TTL);
        cluster.scheduler.sleep(just_before_expiry.since(cluster.scheduler.now())).await;
        holds &= is_locked_on_all_nodes(&cluster, lock).await;
    }
    cluster.scheduler.sleep((acquired + LOCK_TTL + TTL).since(cluster.scheduler.now())).await;
    for lock in &locks {
        holds &= acquire_lock(&cluster, 0, lock, TTL).await.is_ok();
    }
    cluster.shut_down();
    holds
}

#[test]
fn minority_of_wrong_clocks_never_shortens_a_lock() {
    for skew_ms in [HOUR_MS, -HOUR_MS] {
        assert_detects_planted_bug(PlantedBug::OwnClockTrusted, async || {
            locks_survive_wrong_clock(skew_ms).await
        });
    }
}

#[test]
fn future_group_time_is_reported_and_reset_without_lowering_versions() {
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(0).await;
        let set_all_clocks = async |skew_ms| {
            (0..SPEC.machines).for_each(|machine| cluster.machine(machine).set_skew_ms(skew_ms));
            // Wait until the nodes have discarded their earlier readings of each other's clocks.
            cluster.scheduler.sleep(Duration::from_secs(10)).await;
        };
        let is_reported = || {
            let warnings = |node: Arc<Node>| node.reports.status().warnings;
            let mut all = cluster.running_nodes().into_iter().flat_map(warnings);
            all.any(|warning| warning.text.contains("coterie raft reset-time"))
        };
        set_all_clocks(HOUR_MS).await;
        let future_token = acquire_lock(&cluster, 0, &key, TTL).await.expect("the lock is free");
        set_all_clocks(0).await;
        assert!(is_reported());
        let held = Key::from("{key}held");
        acquire_lock(&cluster, 1, &held, TTL).await.expect("the lock is free");
        assert!(is_locked_on_all_nodes(&cluster, &held).await, "a TTL starts at the group's time");

        let node = cluster.session(2).expect("node is running").node;
        assert_eq!(node.raft.reset_time().await, Ok(vec![group_of(&cluster, &key)]));
        assert_eq!(node.raft.reset_time().await, Ok(Vec::new()));
        assert!(wait_until(&cluster, TTL, || !is_reported()).await, "the warning did not clear");
        (0..3).for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
        (0..3).for_each(|machine| cluster.start_node(machine));
        assert!(wait_until(&cluster, SCAN_TIMEOUT, || cluster.is_settled()).await);
        make_leader(&cluster, group_of(&cluster, &key), 0).await;

        let lock = Key::from("{key}new");
        let token = acquire_lock(&cluster, 0, &lock, TTL).await.expect("the lock is free");
        assert!(token > future_token, "{token} is not above {future_token}");
        assert!(is_locked_on_all_nodes(&cluster, &lock).await);
        cluster.scheduler.sleep(TTL).await;
        let next_token = acquire_lock(&cluster, 1, &lock, TTL).await.expect("the lock has expired");
        assert!(next_token > token && !is_reported());
        cluster.shut_down();
    });
}

/// Returns the number of values that each replica has in the shard of `key`.
fn value_count_per_replica(cluster: &SimCluster, key: &Key) -> [usize; 3] {
    [0, 1, 2].map(|machine| {
        let node = cluster.session(machine).expect("node is running").node;
        let group = group_of(cluster, key);
        let rows = read_local_rows_of_group(&node, group).expect("read local rows");
        let is_value = |row: &&Row| row.keyspace != KeyspaceId::SESSIONS;
        rows.iter().filter(is_value).filter(|row| row.record.value.is_some()).count()
    })
}

#[test]
fn expired_value_is_removed_without_reads() {
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(0).await;
        let all_hold = || value_count_per_replica(&cluster, &key) == [1; 3];
        assert!(wait_until(&cluster, TTL, all_hold).await, "not all replicas have the data");
        let none_holds = || value_count_per_replica(&cluster, &key) == [0; 3];
        assert!(
            wait_until(&cluster, TTL + MAX_EXPIRY_DELAY, none_holds).await,
            "expired value was not removed"
        );
        cluster.shut_down();
    });
}

#[test]
fn value_expires_after_full_restart() {
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(0).await;
        let all_hold = || value_count_per_replica(&cluster, &key) == [1; 3];
        assert!(wait_until(&cluster, TTL, all_hold).await, "not all replicas have the data");
        (0..3).for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
        (0..3).for_each(|machine| cluster.start_node(machine));
        assert!(
            wait_until(&cluster, SCAN_TIMEOUT, || cluster.is_settled()).await,
            "cluster did not settle after the restart"
        );
        let none_holds = || value_count_per_replica(&cluster, &key) == [0; 3];
        assert!(
            wait_until(&cluster, SCAN_TIMEOUT, none_holds).await,
            "expired value was not removed"
        );
        cluster.shut_down();
    });
}

/// Reading an expired value must cause it to be deleted within 100 ms. Even without a read, the
/// leader deletes expired values within half a second, so a single check could pass by chance. The
/// test therefore repeats the check at several different times.
#[test]
fn read_of_expired_value_writes_a_tombstone() {
    const SOON: Duration = Duration::from_millis(100);
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(0).await;
        let node = cluster.session(0).expect("node is running").node;
        let other = Key::from("{key}other");
        let value = Bytes::from_static(b"v");
        node.put(other.clone(), value.clone(), strong_options())
            .await
            .expect("write should succeed");
        for _ in 0..5 {
            cluster.scheduler.sleep(SOON).await;
            let options = RequestOptions { ttl: Some(TTL), ..strong_options() };
            node.put(key.clone(), value.clone(), options).await.expect("write should succeed");
            cluster.scheduler.sleep(TTL + Duration::from_millis(1)).await;
            // Write another key in the same shard. This advances the Raft group's time past the
            // expiry without touching the expired value.
            node.put(other.clone(), value.clone(), strong_options())
                .await
                .expect("write should succeed");
            assert!(!key_exists(&cluster, 0, &key).await);
            let is_removed = || value_count_per_replica(&cluster, &key).contains(&1);
            assert!(wait_until(&cluster, SOON, is_removed).await, "expired value was not removed");
        }
        cluster.shut_down();
    });
}

/// Writes 2,000 values with a TTL to one shard, and checks that all of them expire. The Raft
/// leader tracks only about 1,300 expiry times in memory, so it must find the rest by scanning.
#[test]
fn values_that_do_not_fit_in_the_expiry_index_also_expire() {
    const VALUES: usize = 2000;
    run_in_virtual_time(async {
        let (cluster, key) = start_cluster_with_expiring_key(0).await;
        let node = cluster.session(0).expect("node is running").node;
        let first = node.get(key, strong_options()).await.expect("read should succeed");
        let first_ms = first.receipt.expires_at.expect("value has an expiry").0;
        let expiring_put = |number: usize| {
            let key = Key::from(format!("{{many}}{number}"));
            let expiry = Action::SetExpiry(Some(Expiry(first_ms + 3000 + number as u64)));
            [(key.clone(), Action::Put(Bytes::from_static(b"v"))), (key, expiry)]
        };
        let operations = (0..VALUES).flat_map(expiring_put).collect();
        node.transact(operations, strong_options()).await.expect("transaction should succeed");
        let shard_key = Key::from("many");
        let all_hold = || value_count_per_replica(&cluster, &shard_key) == [VALUES; 3];
        assert!(
            wait_until(&cluster, TTL + MAX_EXPIRY_DELAY, all_hold).await,
            "not all replicas have the values"
        );
        let none_holds = || value_count_per_replica(&cluster, &shard_key) == [0; 3];
        assert!(
            wait_until(&cluster, SCAN_TIMEOUT, none_holds).await,
            "some expired values were not removed"
        );
        cluster.shut_down();
    });
}
