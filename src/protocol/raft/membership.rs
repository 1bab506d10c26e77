//! The replicas of a group, and the sets of them that decide for it.
//!
//! A quorum of a simple membership is a majority of its voters; one of a joint membership is a
//! majority of the new voters and a majority of the outgoing ones (Ongaro 2014, section 4.3).
//! Learners never count. A membership without voters has no quorum at all.
//!
//! Invariant: any two quorums of one membership have a replica in common. So do a quorum of a
//! membership and one of the membership that [`Membership::begin_change`] or
//! [`Membership::leave_joint`] makes of it. Safety across changes rests on this (section 4.1).

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::planted::{Planted, planted};
use crate::types::{NodeId, ReplicaId};

/// The replicas of a group: simple, or joint while it changes (Ongaro 2014, section 4.3).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Those whose majority decides.
    pub voters: BTreeSet<ReplicaId>,
    /// In a joint membership, the voters of before, whose majority must agree as well; else empty.
    pub outgoing: BTreeSet<ReplicaId>,
    /// Those that are sent everything and decide nothing. In a joint membership an outgoing voter
    /// among them still decides, and becomes a learner when the joint membership is left.
    pub learners: BTreeSet<ReplicaId>,
    /// Where each of them runs.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

/// The state of an election, judged by the votes that are known so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// A quorum granted its vote.
    Won,
    /// No quorum can grant its vote any more.
    Lost,
    /// The missing votes decide.
    Open,
}

/// The replicas that a group is to have after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The voters, and where they run.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// The learners, and where they run.
    pub learners: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// The simple membership of these voters, without learners.
    pub fn founding(voters: BTreeMap<ReplicaId, NodeId>) -> Membership {
        let ids = voters.keys().copied().collect();
        Membership { voters: ids, nodes: voters, ..Membership::default() }
    }

    /// Whether a change is half done, so that two majorities must agree.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the replica belongs to the group in any role.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) || self.learners.contains(&replica)
    }

    /// Whether the replica's vote counts: it is a new or an outgoing voter.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.outgoing.contains(&replica)
    }

    /// All replicas, in any role.
    pub fn replicas(&self) -> BTreeSet<ReplicaId> {
        let sets = [&self.voters, &self.outgoing, &self.learners];
        sets.into_iter().flatten().copied().collect()
    }

    /// Where a replica runs.
    pub fn node(&self, replica: ReplicaId) -> Option<NodeId> {
        self.nodes.get(&replica).copied()
    }

    /// The latest value that some quorum has reached, given how far each voter is; the default
    /// value without voters.
    pub fn quorum_latest<T: Ord + Copy + Default>(&self, at: impl Fn(ReplicaId) -> T) -> T {
        let incoming = if planted(Planted::LearnerCounts) {
            majority_latest(&self.voters.union(&self.learners).copied().collect(), &at)
        } else {
            majority_latest(&self.voters, &at)
        };
        if self.is_joint() && !planted(Planted::SingleQuorumInJoint) {
            incoming.min(majority_latest(&self.outgoing, &at))
        } else {
            incoming
        }
    }

    /// Whether those that agree hold a quorum.
    pub fn has_quorum(&self, agrees: impl Fn(ReplicaId) -> bool) -> bool {
        self.quorum_latest(agrees)
    }

    /// Counts an election's votes (section 3.4): true is granted, false is refused, and a replica
    /// without an entry has not answered. Votes of replicas that are no voters do not count.
    pub fn tally(&self, votes: &BTreeMap<ReplicaId, bool>) -> Tally {
        if self.has_quorum(|voter| votes.get(&voter) == Some(&true)) {
            Tally::Won
        } else if self.has_quorum(|voter| votes.get(&voter) != Some(&false)) {
            Tally::Open
        } else {
            Tally::Lost
        }
    }

    /// The membership to append once this joint one is committed, or `None` when it is simple.
    /// Outgoing voters leave the group, except those that the target kept as learners.
    pub fn leave_joint(&self) -> Option<Membership> {
        if !self.is_joint() {
            return None;
        }
        let mut left = Membership { outgoing: BTreeSet::new(), ..self.clone() };
        let staying = left.replicas();
        left.nodes.retain(|replica, _| staying.contains(replica));
        Some(left)
    }
}

/// The latest value that a majority of `set` has reached; the default when the set is empty.
fn majority_latest<T: Ord + Copy + Default>(
    set: &BTreeSet<ReplicaId>,
    at: &impl Fn(ReplicaId) -> T,
) -> T {
    // Asked with every acknowledgement, so it allocates for large sets alone.
    let mut few = [T::default(); 8];
    let mut many = Vec::new();
    let values = if let Some(values) = few.get_mut(..set.len()) {
        values
    } else {
        many.resize(set.len(), T::default());
        &mut many[..]
    };
    values.iter_mut().zip(set).for_each(|(value, &replica)| *value = at(replica));
    values.sort_unstable_by(|one, other| other.cmp(one));
    values.get(set.len() / 2).copied().unwrap_or_default()
}
