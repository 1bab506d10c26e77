//! The replication settings of a cluster, and the behavior that follows from them.

use std::collections::BTreeSet;
use std::fmt;

/// The zone of each node in the Compose file.
pub(crate) const ZONES: [&str; 5] = ["a", "b", "c", "a", "b"];

/// N, R and W of the keyspace `default`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quorums {
    pub(crate) replicas: usize,
    pub(crate) read: usize,
    pub(crate) write: usize,
}

impl Quorums {
    pub(crate) const DEFAULT: Quorums = Quorums { replicas: 3, read: 2, write: 2 };

    /// Returns whether R + W > N, which rules out stale reads.
    pub(crate) fn overlap(self) -> bool {
        self.read + self.write > self.replicas
    }

    /// Returns whether R and W are majorities, which makes each key a linearizable register.
    pub(crate) fn are_majorities(self) -> bool {
        2 * self.read.min(self.write) > self.replicas
    }

    /// Returns whether every key keeps both quorums while the nodes in `victims` are down.
    pub(crate) fn survive_loss_of(self, victims: &[usize]) -> bool {
        let has_one_replica_per_zone = self.replicas <= BTreeSet::from(ZONES).len();
        let zones: BTreeSet<&str> = victims.iter().map(|&victim| ZONES[victim]).collect();
        let lost = if has_one_replica_per_zone { zones.len() } else { victims.len() };
        lost + self.read.max(self.write) <= self.replicas
    }
}

impl fmt::Display for Quorums {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "N={} R={} W={}", self.replicas, self.read, self.write)
    }
}

#[test]
fn tolerated_failures_depend_on_zones_and_larger_quorum() {
    assert!(Quorums::DEFAULT.survive_loss_of(&[0, 3]));
    assert!(!Quorums::DEFAULT.survive_loss_of(&[0, 1]));
    assert!(Quorums { replicas: 3, read: 1, write: 1 }.survive_loss_of(&[0, 1]));
    assert!(!Quorums { replicas: 3, read: 1, write: 3 }.survive_loss_of(&[0]));
    assert!(!Quorums { replicas: 4, read: 2, write: 3 }.survive_loss_of(&[0, 3]));
}
