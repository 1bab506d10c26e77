//! The replication settings of a keyspace: N, R and W.
//!
//! The settings are tracked for each layout (the member list from which a ring is built). After N
//! is changed, partitions move to a new layout one at a time, so the old and the new N are both in
//! use for a while.

use serde::{Deserialize, Serialize};

use crate::quorum::level::majority_size;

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

/// The replication settings of a keyspace before a change of N. Kept while partitions still use
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousReplication {
    /// The ID of the first ring layout that uses the new N. Layouts with lower IDs use the old N.
    pub layout: LayoutId,
    /// N, R and W for the partitions that are still on an older ring layout.
    pub replication: Replication,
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

/// A keyspace's N, R and W for each ring layout (member list).
pub type ReplicationByLayout = ByLayout<Replication>;

/// A keyspace's replication factor (N) for each ring layout (member list).
pub type FactorByLayout = ByLayout<u32>;

impl<T: Copy> ByLayout<T> {
    /// Returns the value that applies to partitions on the given ring layout.
    pub(crate) fn for_layout(&self, layout: LayoutId) -> T {
        match self.previous {
            Some((first, previous)) if layout < first => previous,
            _ => self.current,
        }
    }
}

impl ReplicationByLayout {
    /// Returns only the replication factors.
    pub fn factors(&self) -> FactorByLayout {
        let previous = self.previous.map(|(first, previous)| (first, previous.factor));
        FactorByLayout { current: self.current.factor, previous }
    }
}

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
/// Identifies a ring layout, which is the member list from which a ring is built.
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
            assert_eq!(replication.for_layout(LayoutId(layout)), expected);
            assert_eq!(replication.factors().for_layout(LayoutId(layout)), expected.factor);
        }
        let uniform = ReplicationByLayout { current: old, previous: None };
        assert_eq!(
            (uniform.for_layout(LayoutId(0)), uniform.factors().for_layout(LayoutId(9))),
            (old, 3)
        );
    }
}
