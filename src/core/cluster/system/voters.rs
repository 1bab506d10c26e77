//! Chooses the voters of the system group.
//!
//! The system group has 1, 3 or 5 voters, spread across regions and then across zones. All other
//! members are learners. Five voters tolerate two failures. More voters would make every commit wait
//! for more disks for little gain, and an even number tolerates no more failures than the odd number
//! below it.
//!
//! # Invariants
//!
//! * The number of voters is odd and at most the number of members.
//! * If the current voters have a live majority, so do the chosen voters.
//! * If members are up in three or more regions, no region has a majority of the chosen voters.
//! * Repeating the selection gives the same voters, as long as the same members are up.
//!
//! # Caveats
//!
//! The caller decides which nodes count as up. A non-voter must count as up only once it has caught
//! up as a learner. A voter should count as down only after a long delay, because a voter that is
//! down gets replaced. When the replaced node comes back, it takes over from another voter only if
//! that improves the spread across regions or zones.
//!
//! # Edge cases
//!
//! Within seconds of a region's failure, its voters are replaced. With three regions, one of the
//! other two then has a majority of the voters, so its loss stops administrative changes until it
//! returns or the group is recovered.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::state::{RingState, SystemState};
use crate::plant;
use crate::raft::membership::{Membership, TargetMembership};
use crate::types::{NodeId, ReplicaId};

/// The maximum number of voters in the system group.
pub const MAX_VOTERS: usize = 5;

/// A member that is eligible to be a voter.
#[derive(Clone, Debug)]
struct VoterCandidate {
    node: NodeId,
    replica: ReplicaId,
    region: String,
    /// The failure domain within the region: the node's zone, or the node itself if it has no zone.
    zone: Result<String, NodeId>,
    is_up: bool,
    is_voter: bool,
    /// Whether the node is leaving and no longer holds any needed data.
    is_retiring: bool,
}

/// Returns the target voters and learners of the system group, given the live nodes and the current
/// membership.
///
/// * The voters are spread evenly across regions and then across zones, with as few changes to the
///   current voters as possible.
/// * Only live members replace dead voters, and the number of voters grows only if there are enough
///   live learners.
/// * Without a live majority, no change can commit, so the current voters are returned.
/// * If `current` is a joint configuration, its new voter set counts as the current voters. The
///   caller must let the joint change finish before it starts another.
/// * A leaving member that holds no needed data is demoted to learner, so that its removal does not
///   remove a voter. Such members are chosen as voters only if no other member is up.
pub fn choose_voters(
    state: &SystemState,
    up: &BTreeSet<NodeId>,
    current: &Membership,
) -> TargetMembership {
    let all = voter_candidates(state, up, current);
    let staying: Vec<VoterCandidate> =
        all.iter().filter(|candidate| !candidate.is_retiring).cloned().collect();
    let candidates = if target_voter_count(&staying).is_some() { staying } else { all };
    let voters = match target_voter_count(&candidates) {
        Some(count) if has_live_majority(state, up, current) => pick_voters(candidates, count),
        _ => current_voters(current),
    };
    let members = state.members().iter().map(|(node, entry)| (entry.system_replica, *node));
    let learners = members.filter(|(replica, _)| !voters.contains_key(replica)).collect();
    TargetMembership { voters, learners }
}

/// Returns the members that may vote in the system group: those that are up or are already voters.
fn voter_candidates(
    state: &SystemState,
    up: &BTreeSet<NodeId>,
    current: &Membership,
) -> Vec<VoterCandidate> {
    let is_retiring = |node: NodeId, ring_state: RingState| {
        plant!(LeavesAsVoter, return false);
        ring_state == RingState::Leaving && state.reason_cannot_retire(node).is_none()
    };
    let members = state.members().iter();
    let all = members.map(|(node, entry)| VoterCandidate {
        node: *node,
        replica: entry.system_replica,
        region: entry.member.region.clone(),
        zone: match entry.member.zone.as_str() {
            "" => Err(*node),
            zone => Ok(zone.to_owned()),
        },
        is_up: up.contains(node),
        is_voter: current.voters.contains(&entry.system_replica),
        is_retiring: is_retiring(*node, entry.ring_state),
    });
    // A node that is down can remain a voter, but cannot become one.
    all.filter(|candidate| candidate.is_up || candidate.is_voter).collect()
}

/// Returns how many voters the system group should have. This is the largest odd number n, up to
/// `MAX_VOTERS`, such that there are at least n candidates and enough of them are up to form a
/// majority of n. Returns `None` if no candidate is up.
///
/// Fewer voters are used if one of three or more regions would otherwise have a majority. For
/// example, regions with three, one and one nodes get one voter each.
fn target_voter_count(candidates: &[VoterCandidate]) -> Option<usize> {
    let up = candidates.iter().filter(|candidate| candidate.is_up).count();
    let max_count = candidates.len().min(MAX_VOTERS).min((2 * up).checked_sub(1)?);
    let max_count = if max_count % 2 == 1 { max_count } else { max_count - 1 };
    let mut up_per_region: BTreeMap<&str, usize> = BTreeMap::new();
    for candidate in candidates.iter().filter(|candidate| candidate.is_up) {
        *up_per_region.entry(&candidate.region).or_default() += 1;
    }
    let survives_region_loss = |count: &usize| {
        up_per_region.values().map(|up| (*up).min(count / 2)).sum::<usize>() >= *count
    };
    Some((1..=max_count).rev().step_by(2).find(survives_region_loss).unwrap_or(max_count))
}

/// Returns whether a majority of the current voters is available to commit a change.
///
/// A voter is unavailable if its node is down or has lost its Raft state (the node has a new
/// incarnation). A voter on a node that was removed from the cluster still counts as available as
/// long as that node is up.
fn has_live_majority(state: &SystemState, up: &BTreeSet<NodeId>, current: &Membership) -> bool {
    let is_live = |replica: &&ReplicaId| {
        let node = current.nodes.get(replica);
        node.is_some_and(|node| {
            let entry = state.members().get(node);
            up.contains(node) && entry.is_none_or(|entry| entry.system_replica == **replica)
        })
    };
    2 * current.voters.iter().filter(is_live).count() > current.voters.len()
}

fn current_voters(current: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    let nodes = current.nodes.iter().filter(|(replica, _)| current.voters.contains(replica));
    nodes.map(|(replica, node)| (*replica, *node)).collect()
}

/// Greedily picks `count` voters, spread as evenly as possible across regions and zones.
///
/// Each pick comes from a region with the fewest voters so far, then from a zone with the fewest,
/// and prefers a node that is already a voter. Nodes that are down are picked only when no others
/// remain.
///
/// Among all equally even choices, the result retains as many existing voters as possible. Each
/// full pass over the zones picks one voter from every zone, so only the last, partial pass has a
/// choice of zones. That pass prefers zones that still have an unpicked existing voter.
fn pick_voters(candidates: Vec<VoterCandidate>, count: usize) -> BTreeMap<ReplicaId, NodeId> {
    let mut remaining = candidates;
    let mut voters: Vec<VoterCandidate> = Vec::new();
    while voters.len() < count {
        let rank = |candidate: &VoterCandidate| {
            let in_region = voters.iter().filter(|voter| voter.region == candidate.region);
            let in_zone = in_region.clone().filter(|voter| voter.zone == candidate.zone).count();
            (!candidate.is_up, in_region.count(), in_zone, !candidate.is_voter, candidate.node)
        };
        let Some(best) = (0..remaining.len()).min_by_key(|index| rank(&remaining[*index])) else {
            break;
        };
        voters.push(remaining.swap_remove(best));
    }
    voters.into_iter().map(|voter| (voter.replica, voter.node)).collect()
}
