//! The voters of the system group: 1, 3 or 5 members, spread over zones; the others are learners.
//!
//! Five voters survive two failures. More voters would make every change wait for more disks and
//! gain little. An even number survives no more failures than the odd number below it.
//!
//! Invariants:
//! * The number of voters is odd and at most that of the members.
//! * As long as the present voters have a live majority, so have the chosen ones.
//! * Choosing again, with the same members up, changes nothing.
//!
//! Caveat: the caller judges which nodes are up. Of members that do not vote yet, it must count
//! only those that have caught up as learners. It should take a node for down only after a good
//! while, because the node's place then goes to another voter. The node gets its place back only if
//! that spreads the voters better over the zones.
//!
//! The replicas of the partitions' groups: those that the system group has decided on, and the
//! moves that it still has to decide on to bring the groups to where the ring wants them.

#[cfg(test)]
mod orders_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::membership::{Membership, Target};
use crate::protocol::system::placement::Placement;
use crate::protocol::system::state::{Standing, SystemState};
use crate::types::{GroupId, NodeId, ReplicaId};

/// The most voters.
pub const VOTERS_MAX: usize = 5;

/// A member that may be chosen.
#[derive(Clone, Debug)]
struct Candidate {
    node: NodeId,
    replica: ReplicaId,
    /// Its failure domain. A node without one is a domain of its own.
    zone: Result<String, NodeId>,
    is_up: bool,
    is_voter: bool,
    /// Whether it leaves, and nothing keeps it.
    goes: bool,
}

/// The voters and learners that the system group is to have, given who is up and who votes now.
///
/// As few voters change as the zones allow. Only living members replace dead voters, and the number
/// of voters grows only if living learners can fill it. While the present voters have no live
/// majority, nothing can change, and the present voters are returned. A joint membership counts as
/// the one that it changes to; that change must be over before another one is ordered.
///
/// A member that leaves and has nothing that others need votes no more, so that it can go without
/// taking a vote along. Such members vote only if no other member is up.
pub(crate) fn choose_voters(
    state: &SystemState,
    up: &BTreeSet<NodeId>,
    current: &Membership,
) -> Target {
    let all = candidates(state, up, current);
    let staying: Vec<Candidate> = all.iter().filter(|it| !it.goes).cloned().collect();
    let candidates = if count(&staying).is_some() { staying } else { all };
    let voters = match count(&candidates) {
        Some(count) if can_decide(state, up, current) => choose(candidates, count),
        _ => present_voters(current),
    };
    let members = state.members().iter().map(|(node, known)| (known.system_replica, *node));
    let learners = members.filter(|(replica, _)| !voters.contains_key(replica)).collect();
    Target { voters, learners }
}

fn candidates(state: &SystemState, up: &BTreeSet<NodeId>, current: &Membership) -> Vec<Candidate> {
    let members = state.members().iter();
    let all = members.map(|(node, known)| Candidate {
        node: *node,
        replica: known.system_replica,
        zone: match known.member.zone.as_str() {
            "" => Err(*node),
            zone => Ok(zone.to_owned()),
        },
        is_up: up.contains(node),
        is_voter: current.voters.contains(&known.system_replica),
        goes: known.standing == Standing::Leaving
            && state.needs(*node).is_none()
            && !planted(Planted::LeavesVoting),
    });
    // Nobody becomes a voter while down.
    all.filter(|candidate| candidate.is_up || candidate.is_voter).collect()
}

/// The largest odd number of voters that can be filled and has a live majority; `None` if nobody
/// is up.
fn count(candidates: &[Candidate]) -> Option<usize> {
    let up = candidates.iter().filter(|candidate| candidate.is_up).count();
    let most = candidates.len().min(VOTERS_MAX).min((2 * up).checked_sub(1)?);
    Some(if most % 2 == 1 { most } else { most - 1 })
}

/// Whether a majority of the present voters is there to agree to a change. A voter whose node has
/// begun a new life is not; one that was removed from the cluster still is, if it is up.
fn can_decide(state: &SystemState, up: &BTreeSet<NodeId>, current: &Membership) -> bool {
    let is_live = |replica: &&ReplicaId| {
        let node = current.nodes.get(replica);
        node.is_some_and(|node| {
            let known = state.members().get(node);
            up.contains(node) && known.is_none_or(|known| known.system_replica == **replica)
        })
    };
    2 * current.voters.iter().filter(is_live).count() > current.voters.len()
}

fn present_voters(current: &Membership) -> BTreeMap<ReplicaId, NodeId> {
    let nodes = current.nodes.iter().filter(|(replica, _)| current.voters.contains(replica));
    nodes.map(|(replica, node)| (*replica, *node)).collect()
}

/// Takes `count` of the candidates, one by one: always from a zone that has fewest so far; there,
/// one that votes already if possible. Those that are down are taken only when no others are left.
///
/// That makes the zones as even as can be, and among all even choices keeps the most voters: up
/// to the last round every zone gives its next one anyway, and the last round prefers zones that
/// still have a voter to give.
fn choose(candidates: Vec<Candidate>, count: usize) -> BTreeMap<ReplicaId, NodeId> {
    let mut left = candidates;
    let mut taken: BTreeMap<Result<String, NodeId>, usize> = BTreeMap::new();
    let mut voters = BTreeMap::new();
    while voters.len() < count {
        let rank = |candidate: &Candidate| {
            let in_zone = taken.get(&candidate.zone).copied().unwrap_or(0);
            (!candidate.is_up, in_zone, !candidate.is_voter, candidate.node)
        };
        let Some(best) = (0..left.len()).min_by_key(|at| rank(&left[*at])) else { break };
        let best = left.swap_remove(best);
        *taken.entry(best.zone).or_default() += 1;
        voters.insert(best.replica, best.node);
    }
    voters
}

/// A group that is not where the ring wants it: what to send as
/// [`PlaceGroup`](crate::protocol::system::SystemCommand::PlaceGroup).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) group: GroupId,
    /// The generation that this was decided on.
    pub(crate) expected_generation: u64,
    /// All nodes that are to have a replica.
    pub(crate) nodes: BTreeSet<NodeId>,
}

/// Groups that are not where the ring of the present epoch wants them, those that lack a replica
/// first.
pub(crate) fn moves_due(state: &SystemState) -> Vec<Move> {
    let Some(ring) = state.strong_factor().map(|factor| state.ring(factor)) else {
        return Vec::new();
    };
    let wanted = state.groups().iter().map(|(group, placement)| {
        let nodes = ring.owners(group.partition());
        let expected_generation = placement.generation;
        (placement, Move { group: *group, expected_generation, nodes })
    });
    let mut due: Vec<(&Placement, Move)> =
        wanted.filter(|(placement, wanted)| wanted.nodes != placement.nodes()).collect();
    due.sort_by_key(|(placement, _)| placement.replicas.len());
    due.into_iter().map(|(_, due_move)| due_move).collect()
}
