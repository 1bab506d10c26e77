//! Group membership and quorum calculation. Section numbers in this file refer to Ongaro's
//! dissertation (2014).
//!
//! In a simple membership, a quorum is a majority of the voters. In a joint membership, a quorum
//! needs both a majority of the new voters and a majority of the outgoing voters (section 4.3).
//! Learners never count, and a membership without voters has no quorum.
//!
//! Any two quorums of the same membership intersect. Every quorum of a membership also intersects
//! every quorum of the next membership, as returned by `Membership::next_membership_toward` or
//! `Membership::membership_after_joint_consensus`. The safety of membership changes depends on
//! this invariant (section 4.1).

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::plant;
use crate::types::{NodeId, ReplicaId};

/// The configuration of a Raft group. During a change of several voters, the membership is *joint*:
/// it contains both the old and the new voters (Ongaro 2014, section 4.3). Otherwise it is
/// *simple*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The voters. In a joint membership, these are the new voters.
    pub voters: BTreeSet<ReplicaId>,
    /// The previous voters in a joint membership. Empty in a simple membership.
    pub outgoing: BTreeSet<ReplicaId>,
    /// Replicas that receive the log but do not vote.
    ///
    /// An outgoing voter that is being demoted to a learner is also listed here. It keeps voting
    /// until the group leaves the joint membership.
    pub learners: BTreeSet<ReplicaId>,
    /// The node that hosts each replica.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

/// The outcome of an election, based on the votes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// A quorum granted its vote.
    Won,
    /// Too many voters rejected the candidate for it to reach a quorum.
    Lost,
    /// The outcome depends on votes that have not arrived yet.
    Pending,
}

/// The desired result of a membership change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetMembership {
    /// The voters and their nodes.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// The learners and their nodes.
    pub learners: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// Creates the initial membership of a group, with the given voters and no learners.
    pub fn initial(voters: BTreeMap<ReplicaId, NodeId>) -> Membership {
        let ids = voters.keys().copied().collect();
        Membership { voters: ids, nodes: voters, ..Membership::default() }
    }

    /// Returns whether the group is in joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether the replica belongs to the group in any role.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) || self.learners.contains(&replica)
    }

    /// Returns whether the replica is a new or an outgoing voter.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.outgoing.contains(&replica)
    }

    /// Returns all voters and learners.
    pub fn replicas(&self) -> BTreeSet<ReplicaId> {
        let sets = [&self.voters, &self.outgoing, &self.learners];
        sets.into_iter().flatten().copied().collect()
    }

    /// Returns the node that hosts the replica.
    pub fn node_hosting(&self, replica: ReplicaId) -> Option<NodeId> {
        self.nodes.get(&replica).copied()
    }

    /// Returns the highest value that a quorum of voters has reached or exceeded. For example, if
    /// `value_of` returns each voter's match index, the result is the highest index stored on a
    /// quorum.
    ///
    /// Returns the default value if there are no voters.
    pub(crate) fn highest_value_reached_by_quorum<T: Ord + Copy + Default>(
        &self,
        value_of: impl Fn(ReplicaId) -> T,
    ) -> T {
        let incoming = highest_value_reached_by_majority(&self.voters, &value_of);
        plant!(LearnerCounts, let incoming =
            highest_value_reached_by_majority(&(&self.voters | &self.learners), &value_of));
        plant!(SingleQuorumInJoint, return incoming);
        // Joint consensus needs a majority of both the new and the outgoing voters, so take the
        // lower of the two values.
        if self.is_joint() {
            incoming.min(highest_value_reached_by_majority(&self.outgoing, &value_of))
        } else {
            incoming
        }
    }

    /// Returns whether the voters that satisfy `agrees` form a quorum.
    pub fn has_quorum(&self, agrees: impl Fn(ReplicaId) -> bool) -> bool {
        self.highest_value_reached_by_quorum(agrees)
    }

    /// Tallies an election (section 3.4).
    ///
    /// `votes` maps each replica that has responded to whether it granted its vote. Votes from
    /// non-voters are ignored.
    pub(crate) fn tally_votes(&self, votes: &BTreeMap<ReplicaId, bool>) -> VoteResult {
        if self.has_quorum(|voter| votes.get(&voter) == Some(&true)) {
            VoteResult::Won
        } else if self.has_quorum(|voter| votes.get(&voter) != Some(&false)) {
            // The candidate can still win if the voters that have not responded grant their votes.
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }

    /// Returns the final membership to append once this joint membership is committed, or `None` if
    /// it is not joint.
    ///
    /// The outgoing voters are removed from the group, unless they are also listed as new voters or
    /// as learners.
    pub(crate) fn membership_after_joint_consensus(&self) -> Option<Membership> {
        if !self.is_joint() {
            return None;
        }
        let mut next = Membership { outgoing: BTreeSet::new(), ..self.clone() };
        let remaining = next.replicas();
        next.nodes.retain(|replica, _| remaining.contains(replica));
        Some(next)
    }
}

/// Returns the highest value that a majority of `set` has reached, or the default value if `set` is
/// empty.
fn highest_value_reached_by_majority<T: Ord + Copy + Default>(
    set: &BTreeSet<ReplicaId>,
    value_of: &impl Fn(ReplicaId) -> T,
) -> T {
    // This runs for every acknowledgment, so avoid allocating for typical group sizes.
    let mut stack_buffer = [T::default(); 8];
    let mut heap_buffer = Vec::new();
    let values = if let Some(values) = stack_buffer.get_mut(..set.len()) {
        values
    } else {
        heap_buffer.resize(set.len(), T::default());
        &mut heap_buffer[..]
    };
    values.iter_mut().zip(set).for_each(|(value, &replica)| *value = value_of(replica));
    highest_value_of_majority(values)
}

/// Returns the highest value that more than half of `values` have reached. This is a separate
/// function so that the sort is compiled once for each `T`, not once for each caller.
fn highest_value_of_majority<T: Ord + Copy + Default>(values: &mut [T]) -> T {
    // After sorting in descending order, the first `len / 2 + 1` replicas are a majority, and all
    // of them have reached at least the value at `len / 2`.
    values.sort_unstable_by(|one, other| other.cmp(one));
    let reached = values.get(values.len() / 2).copied().unwrap_or_default();
    debug_assert!(
        values.is_empty() || 2 * values.partition_point(|value| *value >= reached) > values.len(),
        "invariant: more than half of the replicas have reached the value"
    );
    reached
}
