//! Every quorum of a Raft group's membership overlaps every quorum of its next membership. A change
//! of the replication factor or of the placement can therefore never produce two leaders.
//!
//! This holds because a change either adds or removes a single voter, or passes through a joint
//! membership (Ongaro 2014, sections 4.1 and 4.3).

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::raft::entry::Payload;
use coterie_core::raft::membership::Membership;
use coterie_core::types::{GroupId, LogIndex, ReplicaId};

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "consecutive_quorums_overlap";

/// Returns a violation for each applied membership whose quorums may miss those of the one before.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut previous: BTreeMap<GroupId, (LogIndex, &Membership)> = BTreeMap::new();
    let mut violations = Vec::new();
    for ((group, index), observed) in &run.strong.applied {
        // A gap in the observed log may hide a membership, so do not compare across it.
        let before = previous.remove(group).filter(|(last, _)| last.next() == *index);
        let before = before.map(|(_, membership)| membership);
        let current = match &observed.entry.payload {
            Payload::Membership(next) => {
                if before.is_some_and(|before| !quorums_overlap(before, next)) {
                    violations
                        .push(format!("group {group}, entry {index}: {before:?} to {next:?}"));
                }
                Some(next)
            }
            _ => before,
        };
        previous.extend(current.map(|membership| (*group, (*index, membership))));
    }
    violations
}

/// Returns whether each membership requires a majority of a voter set, such that the two sets
/// differ by at most one voter.
fn quorums_overlap(one: &Membership, other: &Membership) -> bool {
    let are_close = |a: &BTreeSet<ReplicaId>, b: &BTreeSet<ReplicaId>| {
        !a.is_empty() && !b.is_empty() && a.symmetric_difference(b).count() <= 1
    };
    [&one.voters, &one.outgoing]
        .into_iter()
        .any(|voters| are_close(voters, &other.voters) || are_close(voters, &other.outgoing))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(voters: &[u64], outgoing: &[u64]) -> Membership {
        let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
        Membership { voters: ids(voters), outgoing: ids(outgoing), ..Membership::default() }
    }

    #[test]
    fn change_of_several_voters_needs_a_joint_membership() {
        let three = membership(&[1, 2, 3], &[]);
        let joint = membership(&[1], &[1, 2, 3]);
        let one = membership(&[1], &[]);
        assert!(quorums_overlap(&three, &membership(&[1, 2], &[])));
        assert!(quorums_overlap(&three, &joint) && quorums_overlap(&joint, &one));
        assert!(!quorums_overlap(&three, &one));
    }
}
