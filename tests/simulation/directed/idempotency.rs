//! Concurrent duplicates, reuse and late retries of writes with idempotency keys.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::types::{Key, Version};
use futures_util::future::join_all;

use crate::cluster::SimCluster;
use crate::directed::corruption::make_leader;
use crate::directed::failover::options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::sessions::start_cluster;
use crate::disk::UnsyncedDataSurvival;
use crate::invariants::idempotency_keys_apply_once;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, wait_until};
use crate::strong::group_of;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The machine that is down during the first attempts.
const LAGGING: usize = 2;

/// The requests that share an idempotency key. Each of them appends `marker` to a value.
struct KeyedAppend {
    key: IdempotencyKey,
    marker: u8,
    acknowledged: Vec<Version>,
}

impl KeyedAppend {
    fn new(created_ms: u64, marker: u8) -> KeyedAppend {
        let text =
            format!("{:08x}-{:04x}-7000-8000-{marker:012x}", created_ms >> 16, created_ms & 0xffff);
        KeyedAppend { key: text.parse().expect("a UUIDv7"), marker, acknowledged: Vec::new() }
    }

    /// Appends to all `targets` through all running nodes at once. Returns the number of successes.
    async fn send(&mut self, cluster: &SimCluster, targets: &[Key]) -> usize {
        let nodes = cluster.running_nodes();
        let mut attempts = Vec::new();
        for node in &nodes {
            for target in targets {
                let append = Action::Append(Bytes::from(vec![self.marker]));
                let keyed = RequestOptions { idempotency_key: Some(self.key), ..options() };
                attempts.push(node.transact(vec![(target.clone(), append)], keyed));
            }
        }
        let replies = join_all(attempts).await.into_iter().flatten();
        let versions: Vec<Version> = replies.filter_map(|reply| reply.receipt.version).collect();
        self.acknowledged.extend_from_slice(&versions);
        versions.len()
    }
}

/// Uses each key for two shards at once. Repeats all requests after a restart of all nodes, with a
/// leader that has caught up from snapshots. Returns whether the invariant held.
async fn keys_apply_once(policy: SessionPolicy) -> bool {
    let cluster = start_cluster(policy).await;
    let first = Key::from("key");
    let mut others = (0..100).map(|number| Key::from(format!("other{number}")));
    let second = others.find(|key| group_of(&cluster, key) != group_of(&cluster, &first));
    let targets = [first, second.expect("the keyspace has several shards")];

    cluster.crash(LAGGING, UnsyncedDataSurvival::Everything);
    let mut writes = Vec::new();
    for marker in 0..16 {
        let mut write = KeyedAppend::new(cluster.machine(0).wall_ms(), marker);
        write.send(&cluster, &targets).await;
        writes.push(write);
        cluster.scheduler.sleep(Duration::from_millis(500)).await;
    }
    (0..LAGGING).for_each(|machine| cluster.crash(machine, UnsyncedDataSurvival::Everything));
    (0..3).for_each(|machine| cluster.start_node(machine));
    assert!(wait_until(&cluster, WAIT_TIMEOUT, || cluster.is_settled()).await);
    for target in &targets {
        make_leader(&cluster, group_of(&cluster, target), LAGGING).await;
    }
    for write in &mut writes {
        let successes = write.send(&cluster, &targets).await;
        assert!(successes >= 3 || policy != SessionPolicy::DEFAULT, "a valid retry has failed");
    }

    let node = cluster.session(0).expect("node is running").node;
    let mut markers: Vec<u8> = Vec::new();
    for target in targets {
        let reply = node.get(target, options()).await.expect("read should succeed");
        markers.extend_from_slice(&reply.value.unwrap_or_default());
    }
    assert!(!markers.is_empty(), "no write was applied");
    cluster.shut_down();
    writes.iter().all(|write| {
        let effects = markers.iter().filter(|marker| **marker == write.marker).count();
        let checked = idempotency_keys_apply_once::check(effects, &write.acknowledged);
        checked.inspect_err(|violation| cluster.log(format_args!("{violation:?}"))).is_ok()
    })
}

#[test]
fn key_is_not_reused_in_another_shard() {
    let scenario = async || keys_apply_once(SessionPolicy::DEFAULT).await;
    assert_detects_planted_bug(PlantedBug::IdempotencyKeyNotClaimed, scenario);
}

#[test]
fn evicted_key_is_not_executed_again() {
    const TINY: SessionPolicy = SessionPolicy { max_bytes: 2000, ..SessionPolicy::DEFAULT };
    let scenario = async || keys_apply_once(TINY).await;
    assert_detects_planted_bug(PlantedBug::SessionWatermarkIgnored, scenario);
}

/// The key is within the limit on future keys for two nodes, but not for the third.
#[test]
fn nodes_with_different_clocks_agree_on_a_future_key() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SessionPolicy::DEFAULT).await;
        cluster.machine(2).set_skew_ms(-450);
        cluster.scheduler.sleep(Duration::from_secs(10)).await;
        let mut write = KeyedAppend::new(cluster.machine(0).wall_ms() + 1700, 0);
        assert_eq!(write.send(&cluster, &[Key::from("key")]).await, 3);
        cluster.shut_down();
    });
}
