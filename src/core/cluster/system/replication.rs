//! The replication settings of a keyspace: N, R and W.
//!
//! The settings are tracked for each layout (an assignment of partitions to members). After N or
//! the replicas per region are changed, partitions move to a new layout one at a time, so the old and the new N are both in
//! use for a while.

use serde::{Deserialize, Serialize};

use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::ring::ReplicationFactor;
use crate::types::level::majority_size;

/// N, R and W of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replication {
    /// The replication factor (N): the number of replicas of each key.
    pub factor: u32,
    /// The default read quorum (R).
    pub read_quorum: u32,
    /// The default write quorum (W).
    pub write_quorum: u32,
}

impl Replication {
    /// The maximum N. More replicas make writes more expensive without a useful gain in
    /// availability.
    pub const MAX_FACTOR: u32 = 15;

    /// Returns settings with the given N and majority quorums for reads and writes.
    pub fn with_majority_quorums(factor: u32) -> Self {
        let majority = majority_size(factor);
        Replication { factor, read_quorum: majority, write_quorum: majority }
    }

    /// Returns whether a read may miss the latest acknowledged write, that is, whether R + W <= N.
    pub(crate) fn allows_stale_reads(&self) -> bool {
        self.read_quorum + self.write_quorum <= self.factor
    }
}

impl Default for Replication {
    fn default() -> Self {
        Replication { factor: 3, read_quorum: 2, write_quorum: 2 }
    }
}

/// The replication settings in a request. Each of them is optional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicationOptions {
    /// The replication factor (N).
    pub factor: Option<u32>,
    /// The read quorum (R).
    pub read_quorum: Option<u32>,
    /// The write quorum (W).
    pub write_quorum: Option<u32>,
}

impl From<Replication> for ReplicationOptions {
    fn from(replication: Replication) -> Self {
        ReplicationOptions {
            factor: Some(replication.factor),
            read_quorum: Some(replication.read_quorum),
            write_quorum: Some(replication.write_quorum),
        }
    }
}

impl ReplicationOptions {
    /// Returns the replication settings for a new keyspace. An unspecified N is taken from
    /// `default`. An unspecified R or W is also taken from `default` if the new keyspace has the
    /// same N as `default`. Otherwise it is a majority of N.
    pub fn for_new_keyspace(self, default: Replication) -> Replication {
        let factor = self.factor.unwrap_or(default.factor);
        let same_factor = factor == default.factor;
        self.apply_to(if same_factor {
            default
        } else {
            Replication::with_majority_quorums(factor)
        })
    }

    /// Returns `current` with the requested values applied. Absent values are left unchanged.
    pub(super) fn apply_to(self, current: Replication) -> Replication {
        Replication {
            factor: self.factor.unwrap_or(current.factor),
            read_quorum: self.read_quorum.unwrap_or(current.read_quorum),
            write_quorum: self.write_quorum.unwrap_or(current.write_quorum),
        }
    }

    /// Returns these options with a majority of the requested N as R and W, where they are absent
    /// and a majority in `current`.
    pub(super) fn keeping_majorities_of(self, current: Replication) -> ReplicationOptions {
        let keep = |requested: Option<u32>, quorum: u32| {
            let was_majority = quorum == majority_size(current.factor);
            requested.or(self.factor.filter(|_| was_majority).map(majority_size))
        };
        ReplicationOptions {
            factor: self.factor,
            read_quorum: keep(self.read_quorum, current.read_quorum),
            write_quorum: keep(self.write_quorum, current.write_quorum),
        }
    }

    /// Rejects an R or W other than a majority, because a strong keyspace always uses a majority.
    pub(super) fn check_quorums_are_majorities(self, factor: u32) -> Result<(), SystemRejection> {
        let majority = majority_size(factor);
        let reason = format!(
            "a strong keyspace with n = {factor} always uses a majority of {majority}; omit it"
        );
        for (field, requested) in
            [("read_quorum", self.read_quorum), ("write_quorum", self.write_quorum)]
        {
            let requested = requested.unwrap_or(majority);
            ensure(requested == majority, field, requested, &reason)?;
        }
        Ok(())
    }
}

/// A keyspace setting that has an old and a new value while a change is being rolled out. Which
/// value applies to a partition depends on the ring layout that the partition uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByLayout<T> {
    /// The value that will eventually apply to all partitions.
    pub current: T,
    /// Set during the rollout of a change. Holds the ID of the first ring layout that uses
    /// `current`, and the old value. The old value applies to all earlier layouts.
    pub previous: Option<(LayoutId, T)>,
}

/// A keyspace's N, R and W for each ring layout.
pub type ReplicationByLayout = ByLayout<Replication>;

/// A keyspace's replication factor (N, or the replicas per region) for each ring layout.
pub type FactorByLayout = ByLayout<ReplicationFactor>;

impl<T> ByLayout<T> {
    /// Returns the value that applies to partitions on the given ring layout.
    pub(crate) fn for_layout(&self, layout: LayoutId) -> &T {
        match &self.previous {
            Some((first, previous)) if layout < *first => previous,
            _ => &self.current,
        }
    }
}

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
/// Identifies a ring layout, which is an assignment of partitions to members.
pub struct LayoutId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_ring_layouts_keep_previous_replication_settings() {
        let old = Replication::with_majority_quorums(3);
        let new = Replication::with_majority_quorums(5);
        let previous = Some((LayoutId(4), old));
        let replication = ReplicationByLayout { current: new, previous };
        for (layout, expected) in [(1, old), (3, old), (4, new), (5, new)] {
            assert_eq!(*replication.for_layout(LayoutId(layout)), expected);
        }
        let uniform = ReplicationByLayout { current: old, previous: None };
        assert_eq!(*uniform.for_layout(LayoutId(0)), old);
    }
}
