//! The storage quotas of the keyspaces, and this node's view of their usage.
//!
//! `service::report::usage` collects the usage of each partition and shard from the nodes that
//! store it. A shard's leader combines the exact usage of its own shard with that of the others.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::cluster::system::SystemState;
use coterie_core::codec::codec_structs;
use coterie_core::load::quota::{Quota, QuotaPolicy, QuotaSpace};
use coterie_core::load::recent_reads::RecentReads;
use coterie_core::types::{GroupId, KeyspaceId, PartitionId};
use parking_lot::RwLock;

/// The quota of a keyspace, and its cluster-wide usage as this node last collected it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The limit and the policy.
    pub quota: Quota,
    /// The usage. It is 0 until it has been measured.
    pub used_bytes: u64,
    /// Whether the nodes have reported their usage since this node started.
    pub is_measured: bool,
    /// The number of keys that the running nodes have evicted.
    pub evicted_keys: u64,
}

impl QuotaUsage {
    /// Returns whether the keyspace rejects writes that add data.
    pub(crate) fn is_full(self) -> bool {
        self.quota.policy == QuotaPolicy::Reject && self.used_bytes >= self.quota.max_bytes
    }
}

/// What one or more nodes have measured of a keyspace.
#[derive(Clone, Debug, Default)]
pub(crate) struct MeasuredUsage {
    /// The usage of each partition or shard, in bytes.
    pub(crate) partitions: BTreeMap<PartitionId, u64>,
    pub(crate) evicted_keys: u64,
}

codec_structs! { MeasuredUsage { partitions, evicted_keys } }

impl MeasuredUsage {
    /// Adds the measurements of another node. The largest copy of a partition counts, because a
    /// replica may still be receiving or counting its rows.
    pub(crate) fn merge(&mut self, other: MeasuredUsage) {
        for (partition, bytes) in other.partitions {
            let largest = self.partitions.entry(partition).or_default();
            *largest = bytes.max(*largest);
        }
        self.evicted_keys = self.evicted_keys.saturating_add(other.evicted_keys);
    }
}

/// Tracks the keyspaces that have a quota.
#[derive(Default)]
pub struct KeyspaceQuotas {
    by_keyspace: RwLock<BTreeMap<KeyspaceId, TrackedKeyspace>>,
    /// Allocated when this node first serves a cache.
    recent_reads: OnceLock<Arc<RecentReads>>,
}

struct TrackedKeyspace {
    quota: Quota,
    shards: u32,
    /// A restore is exempt from the quota, so that it neither fails nor evicts what it has written.
    is_restoring: bool,
    counters: UsageCounters,
}

#[derive(Default)]
struct UsageCounters {
    cluster: MeasuredUsage,
    /// The sum of the partitions in `cluster`.
    used_bytes: u64,
    is_measured: bool,
    locally_evicted_keys: AtomicU64,
}

impl KeyspaceQuotas {
    /// Applies the quotas in `state`, and keeps the usage of the keyspaces that already had one.
    pub(crate) fn update_limits(&self, state: &SystemState) {
        let mut by_keyspace = self.by_keyspace.write();
        let mut previous = std::mem::take(&mut *by_keyspace);
        for keyspace in state.keyspaces() {
            let Some(quota) = keyspace.limits.quota() else { continue };
            let tracked = TrackedKeyspace {
                quota,
                shards: keyspace.shards.unwrap_or(0),
                is_restoring: !keyspace.is_visible() || state.backups().is_restoring(keyspace.id),
                counters: previous.remove(&keyspace.id).map(|it| it.counters).unwrap_or_default(),
            };
            by_keyspace.insert(keyspace.id, tracked);
        }
    }

    /// Returns whether no keyspace has a quota.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_keyspace.read().is_empty()
    }

    /// Returns the quota and the usage of a keyspace, or `None` if it has no quota.
    pub fn usage(&self, keyspace: KeyspaceId) -> Option<QuotaUsage> {
        self.by_keyspace.read().get(&keyspace).map(|tracked| QuotaUsage {
            quota: tracked.quota,
            used_bytes: tracked.counters.used_bytes,
            is_measured: tracked.counters.is_measured,
            evicted_keys: tracked.counters.cluster.evicted_keys,
        })
    }

    /// Stores the merged measurements of all nodes that responded. A partition that none of them
    /// reported keeps its previous usage.
    pub(crate) fn set_usage(&self, keyspace: KeyspaceId, measured: MeasuredUsage) {
        let mut by_keyspace = self.by_keyspace.write();
        let Some(TrackedKeyspace { counters, .. }) = by_keyspace.get_mut(&keyspace) else { return };
        counters.is_measured = true;
        counters.cluster.evicted_keys = measured.evicted_keys;
        counters.cluster.partitions.extend(measured.partitions);
        let partitions = counters.cluster.partitions.values().copied();
        counters.used_bytes = partitions.fold(0, u64::saturating_add);
    }

    /// Returns the part of its keyspace's quota that a shard may currently use.
    fn shard_quota(&self, group: GroupId) -> Option<Quota> {
        let by_keyspace = self.by_keyspace.read();
        let tracked = by_keyspace.get(&group.keyspace).filter(|tracked| !tracked.is_restoring)?;
        let own_bytes = tracked.counters.cluster.partitions.get(&group.shard).unwrap_or(&0);
        Some(tracked.quota.for_shard(tracked.shards, tracked.counters.used_bytes - own_bytes))
    }

    /// Returns the writes that a shard accepts if it uses `used_bytes` itself.
    pub(crate) fn shard_space(&self, group: GroupId, used_bytes: u64) -> QuotaSpace {
        self.shard_quota(group).map(|quota| quota.space(used_bytes)).unwrap_or_default()
    }

    /// Returns the usage above which a shard evicts keys, or `None` if it never does.
    pub(crate) fn eviction_threshold(&self, group: GroupId) -> Option<u64> {
        let quota = self.shard_quota(group)?;
        (quota.policy == QuotaPolicy::Evict).then_some(quota.max_bytes)
    }

    /// Returns the table in which reads are recorded, if the shard evicts keys.
    pub(crate) fn recent_reads(&self, group: GroupId) -> Option<&Arc<RecentReads>> {
        self.eviction_threshold(group).map(|_| self.recent_reads.get_or_init(Arc::default))
    }

    pub(crate) fn record_evictions(&self, keyspace: KeyspaceId, keys: u64) {
        if let Some(tracked) = self.by_keyspace.read().get(&keyspace) {
            tracked.counters.locally_evicted_keys.fetch_add(keys, Ordering::Relaxed);
        }
    }

    /// Returns the number of keys that this node has evicted from each keyspace with a quota.
    pub(crate) fn locally_evicted_keys(&self) -> BTreeMap<KeyspaceId, u64> {
        let count = |it: &TrackedKeyspace| it.counters.locally_evicted_keys.load(Ordering::Relaxed);
        self.by_keyspace.read().iter().map(|(id, tracked)| (*id, count(tracked))).collect()
    }
}
