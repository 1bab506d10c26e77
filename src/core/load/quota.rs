//! Decides which writes a keyspace accepts as it reaches its storage quota.
//!
//! See `docs/internals/overload.md`.
//!
//! *Usage* is the size of one copy of the live rows, with a fixed overhead for each row. It does not
//! depend on the replication factor or the storage engine, and excludes tombstones.
//!
//! A one-shard keyspace can exceed its quota only by the writes in flight, and resumes at once. In
//! a full quorum keyspace, any change, expiry or restart causes a scan (about 32 MiB/s, or 2 MiB/s
//! after expiry alone), and writes resume once every running replica has scanned.
//!
//! A backup includes the quota, and a restore writes all of its data even beyond it. A worker that
//! enqueues a job in a separate request is rejected like any producer.

use serde::{Deserialize, Serialize};

/// Consumers may exceed a quota by this fraction of it, and by at least
/// [`MIN_CONSUMER_RESERVE_BYTES`].
const CONSUMER_RESERVE_DIVISOR: u64 = 4;

/// Exceeds what producers can have in flight when a shard reaches its quota.
const MIN_CONSUMER_RESERVE_BYTES: u64 = 16 << 20;

/// Writers wait for eviction once a cache exceeds its quota by this fraction of it, and by at least
/// [`MIN_EVICTION_BACKLOG_BYTES`].
const EVICTION_BACKLOG_DIVISOR: u64 = 8;

/// Keeps a small cache from delaying a writer after every pipeline.
const MIN_EVICTION_BACKLOG_BYTES: u64 = 256 << 10;

/// What a keyspace does at its quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuotaPolicy {
    /// Writes that add data fail.
    #[default]
    Reject,
    /// The keyspace is a cache, and deletes keys that have not been used recently. Strong keyspaces
    /// only.
    Evict,
}

names!(QuotaPolicy: Reject = "reject", Evict = "evict");

impl QuotaPolicy {
    /// Returns whether this is the default policy.
    pub fn is_default(&self) -> bool {
        *self == QuotaPolicy::default()
    }
}

/// A limit on the usage of a keyspace, or of one of its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The limit.
    pub max_bytes: u64,
    /// What happens at the limit.
    pub policy: QuotaPolicy,
}

/// How a quota restricts the writes that add data. It never restricts other writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuotaSpace {
    /// All writes are accepted.
    #[default]
    Available,
    /// Only the requests of job workers may add data. A worker has to record itself and the jobs
    /// that it takes, so a full queue could otherwise never be drained.
    ConsumersOnly,
    /// No request may add data.
    Exhausted,
    /// Requests that add data wait until eviction has caught up.
    EvictionBehind,
}

impl Quota {
    /// Returns the part of a keyspace's quota that one of its `shards` may use, if the other shards
    /// use `other_bytes`.
    ///
    /// The shard of a cache may always use an equal share. The larger shards then evict keys, and a
    /// small one does not lose all of its keys because of them.
    #[must_use]
    pub fn for_shard(self, shards: u32, other_bytes: u64) -> Quota {
        let guaranteed_bytes = match self.policy {
            QuotaPolicy::Reject => 0,
            QuotaPolicy::Evict => self.max_bytes / u64::from(shards.max(1)),
        };
        Quota {
            max_bytes: self.max_bytes.saturating_sub(other_bytes).max(guaranteed_bytes),
            ..self
        }
    }

    /// Returns the writes that are accepted at a usage of `used_bytes`.
    pub fn space(self, used_bytes: u64) -> QuotaSpace {
        let Some(excess) = used_bytes.checked_sub(self.max_bytes) else {
            return QuotaSpace::Available;
        };
        let reserve = (self.max_bytes / CONSUMER_RESERVE_DIVISOR).max(MIN_CONSUMER_RESERVE_BYTES);
        let backlog = (self.max_bytes / EVICTION_BACKLOG_DIVISOR).max(MIN_EVICTION_BACKLOG_BYTES);
        match self.policy {
            QuotaPolicy::Reject if excess < reserve => QuotaSpace::ConsumersOnly,
            QuotaPolicy::Reject => QuotaSpace::Exhausted,
            QuotaPolicy::Evict if excess < backlog => QuotaSpace::Available,
            QuotaPolicy::Evict => QuotaSpace::EvictionBehind,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_depends_on_the_policy_and_the_excess() {
        for (policy, used_mib, expected) in [
            (QuotaPolicy::Reject, 79, QuotaSpace::Available),
            (QuotaPolicy::Reject, 80, QuotaSpace::ConsumersOnly),
            (QuotaPolicy::Reject, 99, QuotaSpace::ConsumersOnly),
            (QuotaPolicy::Reject, 100, QuotaSpace::Exhausted),
            (QuotaPolicy::Evict, 89, QuotaSpace::Available),
            (QuotaPolicy::Evict, 90, QuotaSpace::EvictionBehind),
        ] {
            let quota = Quota { max_bytes: 80 << 20, policy };
            assert_eq!(quota.space(used_mib << 20), expected, "{policy} {used_mib}");
        }
    }

    #[test]
    fn shard_may_use_what_the_others_leave() {
        let limits = |policy| {
            let quota = Quota { max_bytes: 100, policy };
            [0, 90, 200].map(|other_bytes| quota.for_shard(4, other_bytes).max_bytes)
        };
        assert_eq!(limits(QuotaPolicy::Reject), [100, 10, 0]);
        assert_eq!(limits(QuotaPolicy::Evict), [100, 25, 25]);
    }
}
