//! The settings of a keyspace that a restore creates.

use serde::{Deserialize, Serialize};

use crate::cluster::system::keyspace::{Keyspace, KeyspaceOptions, Mode, ReplicationOptions};
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::cluster::system::replication::Replication;
use crate::load::limits::{KeyspaceLimits, LimitOptions};
use crate::types::{MergeStrategy, is_default};

/// A keyspace to restore from a backup. It is created if it does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTarget {
    /// The name of the keyspace to restore into.
    pub name: String,
    pub(crate) mode: Mode,
    pub(crate) merge: MergeStrategy,
    /// The shard count of a strong keyspace, used if the keyspace is created. If absent, the
    /// cluster's default is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u32>,
    /// Used if the keyspace is created. The default TTL does not apply to the restored keys.
    pub(crate) options: KeyspaceOptions,
    /// Only in logs of version 0.1.0: whether the keyspace may exist.
    pub overwrite: bool,
    /// Whether the backup was taken in this cluster from a keyspace with this name. If so, and the
    /// keyspace has to be created, roles regain the grants that they lost when it was dropped.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reinstate_grants: bool,
    /// Only in logs of version 0.1.0: the run that must still be restoring the keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_run: Option<u64>,
}

impl RestoreTarget {
    /// Returns a target with the settings of the backed-up keyspace.
    pub fn new(keyspace: Keyspace) -> RestoreTarget {
        let Keyspace { id, name, mode, shards, regions, default_ttl_ms, .. } = keyspace;
        let Replication { factor, read_quorum, write_quorum } = keyspace.replication;
        let replication = ReplicationOptions {
            factor: Some(factor),
            read_quorum: regions.read_level.is_none().then_some(read_quorum),
            write_quorum: regions.write_level.is_none().then_some(write_quorum),
        };
        let KeyspaceLimits { operations_per_second, bytes_per_second, quota_bytes, quota_policy } =
            keyspace.limits;
        let quota_policy = Some(quota_policy).filter(|policy| !policy.is_default());
        let limits =
            LimitOptions { operations_per_second, bytes_per_second, quota_bytes, quota_policy };
        let merge = id.merge_strategy();
        let regions = regions.into_options();
        let feed = keyspace.feed.to_options();
        let options = KeyspaceOptions { replication, regions, limits, feed, default_ttl_ms };
        RestoreTarget {
            name,
            mode,
            merge,
            shards,
            options,
            overwrite: false,
            reinstate_grants: false,
            replaced_run: None,
        }
    }

    /// Rejects restoring into an `existing` keyspace of another kind, or into a smaller cache.
    pub(super) fn check_fits_into(&self, existing: &Keyspace) -> Result<(), SystemRejection> {
        let RestoreTarget { name, mode, merge, options, .. } = self;
        let is_compatible = existing.mode == *mode && existing.id.merge_strategy() == *merge;
        let merge_type = match mode {
            Mode::Quorum => format!(" and merge type {}", merge.name()),
            Mode::Strong => String::new(),
        };
        let reason = format!(
            "the existing keyspace does not match the backup, which has mode {}{merge_type}; \
             restore into another keyspace (--into NAME)",
            mode.name()
        );
        ensure(is_compatible, "name", name, reason)?;
        let threshold = |limits: KeyspaceLimits| limits.eviction_threshold().unwrap_or(u64::MAX);
        let fits = threshold(options.limits.apply_to(KeyspaceLimits::default()))
            <= threshold(existing.limits);
        let reason = "the existing keyspace is a cache that may be smaller than the backup, and would \
             evict restored keys; run `coterie keyspace alter --quota-policy reject` first";
        ensure(fits, "name", name, reason)
    }
}
