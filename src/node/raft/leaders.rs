//! Spreads leaders over nodes: they go to the first node of each preference list that has been up
//! for a while, and away from replicas that lack rows, and from nodes that are drained. Groups that
//! were handed to this node stay here for a while, longest where somebody ordered it.

use std::collections::BTreeSet;

use crate::node::raft::driver::Driver;
use crate::node::raft::group::Group;
use crate::node::raft::housekeeping::is_close;
use crate::node::raft::timers::TRIED;
use crate::protocol::kv::RequestError;
use crate::protocol::system::SystemState;
use crate::protocol::system::placement::Placement;
use crate::types::{GroupId, NodeId, ReplicaId};

/// Leaders that a node hands on in one round: each costs its group a moment without one.
const TRANSFERS_MAX: usize = 4;

/// Leaders that a drained node hands on at once: few enough for their elections to be quick.
const DRAINED_AT_ONCE: usize = 32;

/// How long a node that is preferred must have been up before it is handed leaders, in rounds.
const SETTLED_ROUNDS: u32 = 6;

impl Driver {
    pub(super) fn balance_leaders(&mut self, state: &SystemState) {
        let topology = self.seams.topology.load();
        self.settled.retain(|node, _| topology.up.contains(node));
        for node in &topology.up {
            let rounds = self.settled.entry(*node).or_insert(0);
            *rounds = rounds.saturating_add(1);
        }
        if topology.drained.contains(&self.seams.own) {
            // It may have won an election, or been handed leaders by those who had not heard yet.
            self.drain();
            return;
        }
        let movable = |group: &&Group| {
            group.raft.is_leader() && !self.handed_over.holds(group.id, self.host.now)
        };
        let preferred = |group: &Group| {
            let node = self.preferred_leader(group, state.groups().get(&group.id)?)?;
            (node != self.seams.own).then_some((group.id, node))
        };
        let moves = self.host.groups.values().filter(movable).filter_map(preferred);
        for (group, node) in moves.take(self.share(TRANSFERS_MAX)).collect::<Vec<_>>() {
            // If it comes to nothing the group is served meanwhile: each attempt holds it up.
            self.handed_over.hold(group, self.host.now, TRIED);
            self.hand_on_to(group, node);
        }
    }

    /// A replica whose table is of no single moment can lead, but serves nothing: whoever has most
    /// of the log takes its place, and sends it a snapshot.
    pub(super) fn hand_on_what_cannot_serve(&mut self) {
        for group in self.host.groups_where(|group| group.raft.is_leader() && group.installing) {
            if self.hand_on(group) {
                tracing::info!(%group, "hands the lead on: rows are missing here");
            }
        }
    }

    /// Hands on leaders of this node, which is drained, some at once. Says how many it had that
    /// other nodes can take, if only once they have caught up.
    pub(super) fn drain(&mut self) -> usize {
        let takers = self.takers();
        let can_go =
            |group: &Group| group.raft.is_leader() && !voting_nodes(group).is_disjoint(&takers);
        let led = self.host.groups_where(can_go);
        let at_once = self.share(DRAINED_AT_ONCE);
        let _begun = led.iter().filter(|id| self.hand_on(**id)).take(at_once).count();
        led.len()
    }

    /// The other nodes that can be handed leaders.
    fn takers(&self) -> BTreeSet<NodeId> {
        let own = self.seams.own;
        let topology = self.seams.topology.load();
        let mut takers: BTreeSet<NodeId> = &topology.up - &topology.drained;
        takers.retain(|node| *node != own && self.seams.transport.is_connected(*node));
        takers
    }

    /// Hands the lead of a group to one of those that have about all of its log and do not wait
    /// for a snapshot from here; says whether it has begun to. The preferred one is tried first.
    /// Then it is left to chance, as that one may lack rows, too.
    pub(super) fn hand_on(&mut self, id: GroupId) -> bool {
        let takers = self.takers();
        let Some(group) = self.host.group(id) else { return false };
        let mut heirs = in_turn(id, voting_nodes(group));
        heirs.retain(|node| {
            let replica = voter_on(group, *node);
            takers.contains(node) && replica.is_some_and(|replica| self.has_all(group, replica))
        });
        let drawn = self.seams.local.env.random().checked_rem(heirs.len() as u64);
        let Some(drawn) = drawn else { return false };
        let is_tried = self.handed_over.holds(id, self.host.now);
        self.handed_over.hold(id, self.host.now, TRIED);
        self.hand_on_to(id, heirs[if is_tried { drawn as usize } else { 0 }])
    }

    fn hand_on_to(&mut self, group: GroupId, node: NodeId) -> bool {
        let begun = self.transfer(group, node, false);
        if let Err(RequestError::NoLeader { reason, .. } | RequestError::Rejected { reason }) =
            &begun
        {
            tracing::debug!(%group, %node, error = %reason, "a leader is not handed on");
        }
        begun.is_ok()
    }

    fn preferred_leader(&self, group: &Group, placement: &Placement) -> Option<NodeId> {
        let own = self.seams.own;
        let topology = self.seams.topology.load();
        let nodes = in_turn(group.id, placement.nodes()).into_iter();
        nodes.filter(|node| !topology.drained.contains(node)).find(|node| {
            let log = group.raft.log();
            let replica = placement.replica_on(*node);
            let votes = |replica: &ReplicaId| log.membership().voters.contains(replica);
            let Some(replica) = replica.filter(votes) else { return false };
            let settled = self.settled.get(node).is_some_and(|rounds| *rounds >= SETTLED_ROUNDS);
            // One whose disk is full has taken nothing since this leader began.
            let term = group.matched(replica).and_then(|matched| log.term_at(matched));
            let follows = term == Some(group.raft.term()) && self.has_all(group, replica);
            *node == own || (settled && follows)
        })
    }

    /// Whether a replica has about all of the log, and does not wait for a snapshot from here.
    fn has_all(&self, group: &Group, replica: ReplicaId) -> bool {
        is_close(group, Some(replica)) && !self.outgoing.contains_key(&(group.id, replica))
    }

    /// Hands a group on, and says whether somebody ordered it.
    pub(super) fn transfer(
        &mut self,
        id: GroupId,
        to: NodeId,
        ordered: bool,
    ) -> Result<(), RequestError> {
        let rejected = |reason: String| Err(RequestError::Rejected { reason });
        let known = self.gateway.leader(id);
        let group = self.host.group_mut(id);
        let leader = group.as_ref().map_or(known, |group| group.leader_node());
        let Some(group) = group.filter(|group| group.raft.is_leader()) else {
            return rejected(match leader {
                Some(node) => format!("this node does not lead the group; node {node} does"),
                None => "this node does not lead the group; nobody leads it now".to_owned(),
            });
        };
        let Some(target) = voter_on(group, to) else {
            return rejected(format!("node {to} has no voting replica of the group"));
        };
        // Another transfer is under way: it may work later.
        let begun = group.raft.transfer_leader(target, ordered);
        begun.map_err(|error| RequestError::NoLeader { group: id, reason: error.to_string() })
    }
}

fn voter_on(group: &Group, node: NodeId) -> Option<ReplicaId> {
    let membership = group.raft.log().membership();
    membership.voters.iter().copied().find(|replica| membership.node(*replica) == Some(node))
}

fn voting_nodes(group: &Group) -> BTreeSet<NodeId> {
    let membership = group.raft.log().membership();
    membership.voters.iter().filter_map(|replica| membership.node(*replica)).collect()
}

/// The nodes of a group, the preferred leader first: groups prefer theirs in turn, so that leaders
/// spread.
fn in_turn(group: GroupId, nodes: BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
    let first = usize::from(group.0) % nodes.len().max(1);
    nodes.rotate_left(first);
    nodes
}
