//! Reduces most housekeeping rounds to a single pass on a driver that has many quiet groups.
//!
//! A full round examines every group many times. That is wasted on thousands of quiet groups,
//! because the outcome changes only with the cluster's state or with time. A reduced round only
//! removes expired values, and detects the conditions that need full rounds, such as a missing
//! leader. Other periodic work, such as raising tombstone watermarks and updating gauges, is
//! delayed by at most [`MAX_SKIPPED_ROUNDS`] rounds.

use std::collections::BTreeSet;

use coterie_core::types::{LogIndex, NodeId, ReplicaId};

/// Between two full rounds, a driver skips one for this many quiet groups on the node.
pub(super) const GROUPS_PER_SKIPPED_ROUND: usize = 512;

const MAX_SKIPPED_ROUNDS: usize = 9;

/// The number of rounds that run in full after any activity. Some decisions count rounds, such as
/// whether a node has been up for long enough to become a leader.
const ROUNDS_AFTER_ACTIVITY: usize = 10;

/// Tracks for how many housekeeping rounds a driver has had no urgent work.
#[derive(Debug, Default)]
pub(super) struct IdleRounds {
    pub(super) inputs: ClusterInputs,
    count: usize,
}

/// The state outside the quiet groups on which housekeeping depends.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterInputs {
    /// The leader and the last index of the system group, if this driver runs it.
    pub(super) system_group: Option<(Option<ReplicaId>, LogIndex)>,
    /// The nodes that are up, stalled and drained.
    pub(super) nodes: [BTreeSet<NodeId>; 3],
}

impl IdleRounds {
    /// Makes the next rounds run in full.
    pub(super) fn reset(&mut self) {
        self.count = 0;
    }

    /// Counts a round without activity on a node with `groups` quiet groups. Returns whether a
    /// reduced round is enough.
    pub(super) fn count_round(&mut self, groups: usize) -> bool {
        self.count += 1;
        let skipped = (groups / GROUPS_PER_SKIPPED_ROUND).min(MAX_SKIPPED_ROUNDS);
        self.count > ROUNDS_AFTER_ACTIVITY && !self.count.is_multiple_of(skipped + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_skipped_only_with_many_groups_and_not_right_after_activity() {
        let full_rounds = |rounds: &mut IdleRounds, groups, count| {
            (0..count).filter(|_| !rounds.count_round(groups)).count()
        };
        let mut rounds = IdleRounds::default();
        assert_eq!(full_rounds(&mut rounds, 8000, ROUNDS_AFTER_ACTIVITY), ROUNDS_AFTER_ACTIVITY);
        assert_eq!(full_rounds(&mut rounds, 8000, 100), 10);
        assert_eq!(full_rounds(&mut rounds, 600, 100), 50);
        assert_eq!(full_rounds(&mut rounds, 500, 100), 100);
        rounds.reset();
        assert_eq!(full_rounds(&mut rounds, 8000, 5), 5);
    }
}
