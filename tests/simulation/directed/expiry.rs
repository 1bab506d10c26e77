//! TTL expiry in strong keyspaces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::group::command::{Action, Precondition};
use coterie_core::kv::Operation;
use coterie_core::types::{Expiry, GroupId, Key, KeyspaceId, Revision, Row};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{Cluster, ClusterSpec};
use crate::convergence::read_local_rows_of_group;
use crate::directed::corruption::strong_options;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;

const SPEC: ClusterSpec = ClusterSpec { machines: 3, ..crate::directed::SPEC };

const TTL: Duration = Duration::from_secs(2);

/// How long an expired value may remain stored when the Raft leader has it in its in-memory index
/// of upcoming expiries.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(2);

/// How long to wait for the cluster to restart, or for Raft leaders to find expired values by
/// scanning their partitions.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a cluster and writes a key with a TTL. The third node's clock is skewed by `skew_ms`.
async fn start_cluster_with_expiring_key(skew_ms: i64) -> (Arc<Cluster>, Key) {
    let rng = SimRng::new(1);
    let key = Key::from("key");
    let cluster = Cluster::new(Arc::new(Trace::new(false)), SPEC, &rng);
    start_initial_nodes(&cluster).await;
    strong::create_strong_keyspace(&cluster, &mut rng.fork("keyspace")).await;
    cluster.machine(2).set_skew_ms(skew_ms);
    let put = Operation::Put { value: Bytes::from_static(b"v"), ttl: Some(TTL) };
    let node = cluster.session(0).expect("node is running").node;
    let written =
        node.request(key.clone(), put, strong_options()).await.expect("write should succeed");
    assert!(written.receipt.expires_at.is_some());
    (cluster, key)
}

async fn key_exists(cluster: &Cluster, machine: usize, key: &Key) -> bool {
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

/// Returns the number of values that each replica has in the partition of `key`.
fn value_count_per_replica(cluster: &Cluster, key: &Key) -> [usize; 3] {
    [0, 1, 2].map(|machine| {
        let node = cluster.session(machine).expect("node is running").node;
        let group = GroupId(node.inspection().owners(key).partition.0);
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
            // Write another key in the same partition. This advances the Raft group's time past the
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

/// Writes 2,000 values with a TTL to one partition, and checks that all of them expire. The Raft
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
        let partition_key = Key::from("many");
        let all_hold = || value_count_per_replica(&cluster, &partition_key) == [VALUES; 3];
        assert!(
            wait_until(&cluster, TTL + MAX_EXPIRY_DELAY, all_hold).await,
            "not all replicas have the values"
        );
        let none_holds = || value_count_per_replica(&cluster, &partition_key) == [0; 3];
        assert!(
            wait_until(&cluster, SCAN_TIMEOUT, none_holds).await,
            "some expired values were not removed"
        );
        cluster.shut_down();
    });
}
