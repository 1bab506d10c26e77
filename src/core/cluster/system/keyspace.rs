//! Keyspace metadata (name, mode and replication settings) and its validation.
//!
//! During a change of N in a quorum keyspace, a partition that has not finished moving serves reads
//! from the old replicas with the old R, needs both the old and the new W for writes, treats a
//! request for more than the old N as one for all replicas, and ignores a change of R or W.
//!
//! After W is raised, transfers, refills and the data loss check use the earlier default until the
//! reap floor has advanced, which never happens with `--reap-after 0s`. A region with fewer nodes
//! than replicas stores one per node. A node that does not know a keyspace queries the system
//! group; after a drop, a lagging node may resolve the old name for a few milliseconds.

use std::time::Duration;

pub use coterie_primitives::DEFAULT_KEYSPACE_NAME;
use serde::{Deserialize, Serialize};

use crate::cluster::system::feed::{FeedOptions, FeedSettings};
use crate::cluster::system::lifecycle::{AccessSetting, Hidden, Takeover};
use crate::cluster::system::regions::{RegionOptions, RegionReplicas, RegionSettings};
use crate::cluster::system::rejection::{SystemRejection, ensure};
pub use crate::cluster::system::replication::ReplicationOptions;
use crate::cluster::system::replication::{
    FactorByLayout, LayoutId, Replication, ReplicationByLayout,
};
use crate::load::limits::{KeyspaceLimits, LimitOptions};
use crate::load::quota::QuotaPolicy;
use crate::plant;
use crate::ring::{Partitioning, ReplicationFactor, partition_ids};
use crate::time::ttl::{MAX_TTL, ttl_to_ms};
use crate::types::level::Level;
use crate::types::{Epoch, GroupId, Key, KeyspaceId, LogIndex, MAX_SHARDS, is_default};

/// The maximum number of visible keyspaces, and of hidden ones. The number is limited because each
/// keyspace needs its own log and anti-entropy cursors.
pub const MAX_KEYSPACES: usize = 1024;

/// The maximum number of shards of all strong keyspaces together. The number is limited because
/// every node stores the placement of every shard.
pub const MAX_TOTAL_SHARDS: usize = 16_384;

/// The default shard count on a small cluster. With more shards, fewer writes share a batch.
const MIN_DEFAULT_SHARDS: u32 = 16;

/// The default shard count on a large cluster. 500 such keyspaces fit in [`MAX_TOTAL_SHARDS`].
const MAX_DEFAULT_SHARDS: u32 = 32;

/// The maximum number of dropped keyspaces to keep metadata for. The metadata is needed to
/// recognize a retried create or drop request. The oldest keyspaces are pruned first.
pub(crate) const MAX_DROPPED_KEYSPACES: usize = 1024;

/// The number of recent alter request IDs that each keyspace remembers in order to deduplicate
/// retries.
const MAX_RECENT_ALTERS: usize = 16;

/// Keyspace names reserved for internal use.
pub(crate) const RESERVED_KEYSPACE_NAMES: [&str; 3] = ["admin", "cluster", "system"];

/// The consistency model of a keyspace. It is fixed when the keyspace is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Leaderless replication with tunable N, R and W.
    Quorum,
    /// Linearizable: each shard is a Raft group.
    Strong,
}

names!(Mode: Quorum = "quorum", Strong = "strong");

/// Identifies the entry in the system group's Raft log that created or dropped a keyspace, and the
/// request that the entry contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemLogEntryRef {
    /// The index of the entry, or 0 for a keyspace that was created at bootstrap.
    pub index: LogIndex,
    /// The ID of the request.
    pub request_id: u64,
}

impl SystemLogEntryRef {
    /// Returns whether this log entry came from the request with ID `request_id`.
    pub(super) fn is_from_request(&self, request_id: u64) -> bool {
        self.index > LogIndex(0) && self.request_id == request_id
    }
}

/// The changeable settings of a keyspace in a request. An absent value is left unchanged, or gets
/// its default if the keyspace is new.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyspaceOptions {
    /// N, R and W. A new keyspace takes absent values from the default keyspace.
    pub replication: ReplicationOptions,
    /// The replicas per region, the leader region and the default levels.
    #[serde(default, skip_serializing_if = "RegionOptions::is_empty")]
    pub regions: RegionOptions,
    /// The rate limits and the storage quota.
    pub limits: LimitOptions,
    /// The retention of the change feed.
    #[serde(default, skip_serializing_if = "FeedOptions::is_empty")]
    pub feed: FeedOptions,
    /// The default TTL in milliseconds, or 0 for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl_ms: Option<u64>,
}

/// A named set of keys with its own replication and consistency.
///
/// The JSON encoding is part of the backup format, which is why one key differs from its field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspace {
    /// The ID, which is never reused.
    pub id: KeyspaceId,
    /// The name, which is unique among live keyspaces.
    pub name: String,
    /// The consistency model.
    pub mode: Mode,
    /// The number of shards of a strong keyspace: a power of two up to [`MAX_SHARDS`], fixed at
    /// creation. `None` for a quorum keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u32>,
    /// N, R and W. In a strong keyspace, R and W are a majority of N.
    pub replication: Replication,
    /// The replicas per region, the leader region and the default levels.
    #[serde(default, skip_serializing_if = "RegionSettings::is_unset")]
    pub regions: RegionSettings,
    /// The replication settings from before the replication factor was last changed. They are kept
    /// until all partitions have moved to the owners for the new factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "before")]
    pub previous: Option<PreviousReplication>,
    /// The distinct earlier write defaults that may be weaker than the current one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_write_defaults: Vec<FormerWriteDefault>,
    /// The system log entry that created the keyspace.
    pub created: SystemLogEntryRef,
    /// The system log entry that purged the keyspace, if any.
    pub dropped: Option<SystemLogEntryRef>,
    /// The IDs of the most recent requests that altered the keyspace. A retry of one of them is
    /// ignored, so that it cannot undo a later change.
    pub altered_by: Vec<u64>,
    /// The rate limits and the storage quota.
    #[serde(default, skip_serializing_if = "KeyspaceLimits::is_none")]
    pub limits: KeyspaceLimits,
    /// The settings of the change feed.
    #[serde(default, skip_serializing_if = "FeedSettings::is_unset")]
    pub feed: FeedSettings,
    /// The [default TTL](Keyspace::default_ttl) in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl_ms: Option<u64>,
    /// Whether an operator has made the keyspace read-only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// What the replicas do for clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: AccessSetting,
    /// Why clients cannot name the keyspace, if they cannot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden: Option<Hidden>,
    /// The running command that is about to name this hidden keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<Takeover>,
    /// The system log entry of the last swap that named the keyspace. No watch resumes across it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swapped_in: Option<LogIndex>,
    /// The Unix time of that swap in milliseconds. No watch starts before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swapped_at_ms: Option<u64>,
}

impl Keyspace {
    /// Creates the metadata of a new keyspace without shards, rate limits or a change feed.
    pub(super) fn new(
        id: KeyspaceId,
        name: String,
        mode: Mode,
        replication: Replication,
        created: SystemLogEntryRef,
    ) -> Keyspace {
        Keyspace {
            id,
            name,
            mode,
            shards: None,
            replication,
            regions: RegionSettings::default(),
            previous: None,
            former_write_defaults: Vec::new(),
            created,
            dropped: None,
            altered_by: Vec::new(),
            limits: KeyspaceLimits::default(),
            feed: FeedSettings::default(),
            default_ttl_ms: None,
            read_only: false,
            access: AccessSetting::default(),
            hidden: None,
            takeover: None,
            swapped_in: None,
            swapped_at_ms: None,
        }
    }

    /// Remembers a request that has changed the keyspace, so that its retries are ignored.
    pub(super) fn record_change(&mut self, request_id: u64) {
        self.altered_by.push(request_id);
        let excess = self.altered_by.len().saturating_sub(MAX_RECENT_ALTERS);
        self.altered_by.drain(..excess);
    }

    /// Returns the TTL that a key gets if a write without a TTL replaces or creates it.
    pub fn default_ttl(&self) -> Option<Duration> {
        self.default_ttl_ms.map(Duration::from_millis)
    }

    /// Returns the default TTL that results from a request. `None` keeps it, and 0 removes it.
    pub fn default_ttl_ms_after(&self, requested_ms: Option<u64>) -> Option<u64> {
        requested_ms.or(self.default_ttl_ms).filter(|ttl_ms| *ttl_ms > 0)
    }

    /// Returns the division of the token space into shards, or `None` for a quorum keyspace.
    pub fn shard_partitioning(&self) -> Option<Partitioning> {
        Partitioning::new(self.shards?).ok()
    }

    /// Returns the Raft group that stores a key, taking its hash tag into account. Returns `None`
    /// for a quorum keyspace.
    pub fn group_for_key(&self, key: &Key) -> Option<GroupId> {
        let shards = self.shard_partitioning()?;
        plant!(RoutedByWrongShardCount, let shards =
            Partitioning::new(self.shards?.div_ceil(2)).ok()?);
        Some(GroupId::new(self.id, shards.partition_for_key(key)))
    }

    /// Returns the keyspace's Raft groups in shard order. A quorum keyspace has none.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let id = self.id;
        partition_ids(self.shards.unwrap_or(0)).map(move |shard| GroupId::new(id, shard))
    }

    /// Returns whether the keyspace has not been purged.
    pub(crate) fn is_live(&self) -> bool {
        self.dropped.is_none()
    }

    /// Returns the keyspace's N, R and W for each ring layout. The values differ between layouts
    /// only while a change of the replication factor is being rolled out.
    pub fn replication_by_layout(&self) -> ReplicationByLayout {
        let previous =
            self.previous.as_ref().map(|previous| (previous.layout, previous.replication));
        ReplicationByLayout { current: self.replication, previous }
    }

    /// Returns the keyspace's replicas per region, or its plain N if it has none.
    pub fn factor(&self) -> ReplicationFactor {
        self.regions.replicas.to_factor(self.replication.factor)
    }

    /// Returns the keyspace's replication factor for each ring layout.
    pub fn factor_by_layout(&self) -> FactorByLayout {
        let previous = self.previous.as_ref().map(|previous| {
            (previous.layout, previous.replicas.to_factor(previous.replication.factor))
        });
        FactorByLayout { current: self.factor(), previous }
    }

    /// Returns whether writes that were acknowledged with the default of `before` may stay on fewer
    /// replicas than the current default requires.
    ///
    /// A W that changes together with N is no such case. It applies to a partition only after all
    /// of the new owners have copied the rows. A level applies to all partitions immediately.
    pub(super) fn may_require_more_writes_than(&self, before: &Keyspace) -> bool {
        let raises_quorum = self.replication.write_quorum > before.replication.write_quorum;
        self.regions.write_level != before.regions.write_level
            || (raises_quorum && self.factor() == before.factor())
    }

    /// Records that the write defaults of `before` were replaced in the ring epoch `until`.
    pub(super) fn record_former_write_defaults(&mut self, before: &Keyspace, until: Epoch) {
        let level = before.regions.write_level;
        let previous = before.previous.as_ref().map(|previous| previous.replication);
        for replication in previous.into_iter().chain([before.replication]) {
            let quorum = replication.write_quorum;
            self.former_write_defaults.retain(|it| it.level != level || it.quorum != quorum);
            self.former_write_defaults.push(FormerWriteDefault { level, quorum, until });
        }
    }

    /// Returns whether a read may miss the latest acknowledged write. Always false for a strong
    /// keyspace.
    pub fn allows_stale_reads(&self) -> bool {
        self.mode == Mode::Quorum && self.regions.allows_stale_reads(self.replication)
    }
}

/// The replication settings of a keyspace before a change of N. Kept while partitions still use
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousReplication {
    /// The ID of the first ring layout that uses the new N. Layouts with lower IDs use the old N.
    pub layout: LayoutId,
    /// N, R and W for the partitions that are still on an older ring layout.
    pub replication: Replication,
    /// The replicas per region for those partitions.
    #[serde(default, skip_serializing_if = "RegionReplicas::is_empty")]
    pub replicas: RegionReplicas,
}

/// A default for writes that a quorum keyspace had before it was altered.
///
/// The writes that it acknowledged may be on fewer replicas than the current default requires, until
/// anti-entropy has compared all owners of their partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerWriteDefault {
    /// The default level, which took precedence over `quorum`.
    pub level: Option<Level>,
    /// The default write quorum (W).
    pub quorum: u32,
    /// The ring epoch in which the default was replaced. A reap floor from a later epoch is based
    /// only on anti-entropy exchanges that started after the change.
    pub until: Epoch,
}

impl FormerWriteDefault {
    /// Returns whether all owners of a partition have the writes that this default acknowledged,
    /// given the epoch of the partition's reap floor.
    pub fn is_synced(&self, floor_epoch: Epoch) -> bool {
        floor_epoch > self.until
    }
}

/// Validates the replication factor (N) and the read and write quorums (R and W).
pub fn check_replication(replication: Replication) -> Result<(), SystemRejection> {
    let Replication { factor, read_quorum, write_quorum } = replication;
    check_replication_factor(factor)?;
    let reason = format!("must be between 1 and n ({factor})");
    ensure((1..=factor).contains(&read_quorum), "read_quorum", read_quorum, &reason)?;
    ensure((1..=factor).contains(&write_quorum), "write_quorum", write_quorum, &reason)
}

pub(super) fn check_replication_factor(factor: u32) -> Result<(), SystemRejection> {
    let reason = format!("must be between 1 and {}", Replication::MAX_FACTOR);
    ensure((1..=Replication::MAX_FACTOR).contains(&factor), "n", factor, reason)
}

/// Validates a requested default TTL.
pub(super) fn check_default_ttl(requested_ms: Option<u64>) -> Result<(), SystemRejection> {
    let ttl_ms = requested_ms.unwrap_or(0);
    let is_valid = ttl_ms == 0 || ttl_to_ms(Duration::from_millis(ttl_ms)).is_ok();
    let reason = format!("must be at most {} (ten years), or 0 for none", MAX_TTL.as_millis());
    ensure(is_valid, "default_ttl_ms", ttl_ms, reason)
}

/// Validates a requested quota policy.
pub(super) fn check_quota_policy(mode: Mode, limits: LimitOptions) -> Result<(), SystemRejection> {
    let is_valid = mode == Mode::Strong || limits.quota_policy != Some(QuotaPolicy::Evict);
    let reason = "only strong keyspaces evict keys; use mode strong, or a default TTL";
    ensure(is_valid, "quota_policy", QuotaPolicy::Evict.name(), reason)
}

/// Validates the shard count of a strong keyspace.
pub fn check_shard_count(shards: u32) -> Result<(), SystemRejection> {
    let reason = format!("must be a power of two between 1 and {MAX_SHARDS}");
    ensure(shards.is_power_of_two() && shards <= MAX_SHARDS, "shards", shards, reason)
}

/// Returns the default shard count for a cluster with the given numbers of nodes and partitions.
pub(super) fn default_shard_count(nodes: u32, partitions: u32) -> u32 {
    let shards = nodes.saturating_mul(2).clamp(MIN_DEFAULT_SHARDS, MAX_DEFAULT_SHARDS);
    shards.next_power_of_two().min(partitions)
}
