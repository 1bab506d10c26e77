//! This node's view of which members are alive.
//!
//! `LivenessView` tracks liveness as reported by gossip. It is only advisory: it determines which
//! node to contact first, which nodes get background work, and what to report. Data ownership is
//! always decided by the system group, the Raft group that stores cluster metadata.
//!
//! Invariants: the local node is always up in its own view, and a removed node has no status even
//! if gossip still reports it.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::membership::MemberSet;
use crate::types::{Incarnation, Moment, NodeId};

/// The liveness of a node, as seen by the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// Gossip reports the node as alive, or it is the local node.
    Up,
    /// The node was up, and gossip now reports it as dead or no longer reports it.
    Down,
    /// The node is known, but has not been seen alive since the local node started.
    Unseen,
}

names!(Liveness: Up = "up", Down = "down", Unseen = "unseen");

/// The liveness of one node, as reported by gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GossipEntry {
    /// The node that this entry describes. It is not necessarily a cluster member.
    pub node: NodeId,
    /// The identity of the node's data directory. If it changes, the node may have lost its data.
    pub incarnation: Incarnation,
    /// Whether the failure detector considers the node alive.
    pub alive: bool,
}

/// A change in the liveness of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessChange {
    /// The node was down, unseen or unknown, and is now up.
    CameUp(NodeId),
    /// The node was up, and gossip now reports it as dead or no longer reports it.
    WentDown(NodeId),
    /// The node is still up, but its incarnation (the identity of its data directory) has changed,
    /// so its data may be lost.
    Restarted(NodeId),
}

/// The liveness of all nodes that have not been removed.
#[derive(Clone, Debug)]
pub struct LivenessView {
    local_id: NodeId,
    peers: BTreeMap<NodeId, PeerState>,
    /// The cluster membership last passed to `on_members_changed`. Empty until the first call.
    pub members: MemberSet,
}

impl LivenessView {
    /// Creates a view that contains only the local node.
    pub fn new(local_id: NodeId) -> Self {
        LivenessView { local_id, peers: BTreeMap::new(), members: MemberSet::default() }
    }

    /// Updates the membership: adds new members with the status `Unseen`, and drops removed nodes.
    /// A node that gossip reported before it became a member keeps its status.
    pub fn on_members_changed(&mut self, members: &MemberSet, now: Moment) {
        self.members = members.clone();
        self.peers.retain(|node, _| !members.is_removed(*node));
        for (node, _) in members.iter().filter(|(node, _)| *node != self.local_id) {
            self.peers.entry(node).or_insert(PeerState::Unseen { known_since: now });
        }
    }

    /// Applies a complete snapshot of the gossip state, and returns the changes in order of node
    /// ID.
    ///
    /// A node that was up and is missing from the snapshot is now down. If a node has several
    /// entries, the first live one is used.
    pub fn on_gossip(&mut self, entries: &[GossipEntry], now: Moment) -> Vec<LivenessChange> {
        let mut alive = BTreeMap::new();
        for entry in entries.iter().filter(|entry| entry.alive && self.is_tracked(entry.node)) {
            alive.entry(entry.node).or_insert(entry.incarnation);
        }
        let known = self.peers.keys().copied();
        let nodes: BTreeSet<NodeId> = known.chain(alive.keys().copied()).collect();
        let change = |node: NodeId| match alive.get(&node) {
            Some(incarnation) => self.on_reported_alive(node, *incarnation),
            None => self.on_missing_or_dead(node, now),
        };
        let changes = nodes.into_iter().filter_map(change).collect();
        // Drop non-members that are no longer alive. Anyone can gossip made-up node IDs, so keeping
        // them would leak memory.
        let members = &self.members;
        self.peers.retain(|node, _| alive.contains_key(node) || members.get(*node).is_some());
        changes
    }

    /// Returns the liveness of a node. An unknown node is reported as `Liveness::Unseen`.
    pub fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.local_id {
            return Liveness::Up;
        }
        match self.peers.get(&node) {
            Some(PeerState::Up { .. }) => Liveness::Up,
            Some(PeerState::Down { .. }) => Liveness::Down,
            Some(PeerState::Unseen { .. }) | None => Liveness::Unseen,
        }
    }

    /// Returns whether gossip reports the node as alive. Always true for the local node, and false
    /// for an unknown or removed node.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) == Liveness::Up
    }

    /// Returns the time at which the node went down. For a node that has never been seen alive,
    /// returns the time at which it became known. Returns `None` if the node is up or unknown.
    pub fn down_since(&self, node: NodeId) -> Option<Moment> {
        match self.peers.get(&node)? {
            PeerState::Up { .. } => None,
            PeerState::Down { since: moment } | PeerState::Unseen { known_since: moment } => {
                Some(*moment)
            }
        }
    }

    fn is_tracked(&self, node: NodeId) -> bool {
        node != self.local_id && !self.members.is_removed(node)
    }

    fn on_reported_alive(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Option<LivenessChange> {
        match self.peers.insert(node, PeerState::Up { incarnation }) {
            Some(PeerState::Up { incarnation: before }) if before == incarnation => None,
            Some(PeerState::Up { .. }) => Some(LivenessChange::Restarted(node)),
            _ => Some(LivenessChange::CameUp(node)),
        }
    }

    fn on_missing_or_dead(&mut self, node: NodeId, now: Moment) -> Option<LivenessChange> {
        let peer = self.peers.get_mut(&node).filter(|peer| matches!(peer, PeerState::Up { .. }))?;
        *peer = PeerState::Down { since: now };
        Some(LivenessChange::WentDown(node))
    }
}

/// The last known liveness of one peer.
#[derive(Clone, Copy, Debug)]
enum PeerState {
    Up { incarnation: Incarnation },
    Down { since: Moment },
    Unseen { known_since: Moment },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::tests::sample_member;

    const LOCAL: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);

    fn gossip_entry(node: NodeId, incarnation: u64, alive: bool) -> GossipEntry {
        GossipEntry { node, incarnation: Incarnation(incarnation), alive }
    }

    /// Returns the number of nodes that are up, including the local node.
    fn up_count(view: &LivenessView) -> usize {
        1 + view.peers.keys().filter(|node| view.is_up(**node)).count()
    }

    fn member_set(nodes: &[NodeId]) -> MemberSet {
        let members = nodes.iter().map(|node| (*node, sample_member(1))).collect();
        MemberSet { members, removed: BTreeSet::new() }
    }

    fn view_with_members(nodes: &[NodeId]) -> LivenessView {
        let mut view = LivenessView::new(LOCAL);
        view.on_members_changed(&member_set(nodes), Moment(10));
        view
    }

    #[test]
    fn local_node_is_always_up() {
        let mut view = view_with_members(&[LOCAL]);
        assert_eq!(view.on_gossip(&[gossip_entry(LOCAL, 1, false)], Moment(20)), []);
        assert_eq!((view.liveness(LOCAL), up_count(&view)), (Liveness::Up, 1));
        assert_eq!(view.down_since(LOCAL), None);
    }

    #[test]
    fn member_is_unseen_until_reported_alive() {
        let mut view = view_with_members(&[LOCAL, PEER]);
        assert_eq!(view.on_gossip(&[gossip_entry(PEER, 1, false)], Moment(20)), []);
        assert_eq!(
            (view.liveness(PEER), view.down_since(PEER)),
            (Liveness::Unseen, Some(Moment(10)))
        );
        view.on_members_changed(&member_set(&[LOCAL, PEER]), Moment(25));
        assert_eq!(view.down_since(PEER), Some(Moment(10)));
        assert_eq!(
            view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(30)),
            [LivenessChange::CameUp(PEER)]
        );
        assert_eq!((view.is_up(PEER), view.down_since(PEER), up_count(&view)), (true, None, 2));
    }

    #[test]
    fn missing_or_dead_node_is_reported_down_only_once() {
        for snapshot in [vec![], vec![gossip_entry(PEER, 1, false)]] {
            let mut view = view_with_members(&[LOCAL, PEER]);
            view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(20));
            assert_eq!(view.on_gossip(&snapshot, Moment(30)), [LivenessChange::WentDown(PEER)]);
            assert_eq!(view.on_gossip(&snapshot, Moment(40)), []);
            assert_eq!(view.liveness(PEER), Liveness::Down);
            assert_eq!(view.down_since(PEER), Some(Moment(30)));
        }
    }

    #[test]
    fn new_incarnation_is_reported_as_restart_only_if_node_was_up() {
        let mut view = view_with_members(&[LOCAL, PEER]);
        view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(20));
        assert_eq!(view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(25)), []);
        assert_eq!(
            view.on_gossip(&[gossip_entry(PEER, 2, true)], Moment(30)),
            [LivenessChange::Restarted(PEER)]
        );
        view.on_gossip(&[], Moment(40));
        assert_eq!(
            view.on_gossip(&[gossip_entry(PEER, 3, true)], Moment(50)),
            [LivenessChange::CameUp(PEER)]
        );
    }

    #[test]
    fn first_live_entry_of_a_node_is_used() {
        let mut view = view_with_members(&[LOCAL, PEER]);
        let snapshot = [
            gossip_entry(PEER, 1, false),
            gossip_entry(PEER, 2, true),
            gossip_entry(PEER, 3, true),
        ];
        assert_eq!(view.on_gossip(&snapshot, Moment(20)), [LivenessChange::CameUp(PEER)]);
        assert_eq!(view.on_gossip(&snapshot, Moment(30)), []);
    }

    #[test]
    fn node_can_be_up_before_it_is_a_member() {
        let mut view = view_with_members(&[LOCAL]);
        assert_eq!((view.liveness(PEER), view.down_since(PEER)), (Liveness::Unseen, None));
        assert_eq!(
            view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(20)),
            [LivenessChange::CameUp(PEER)]
        );
        view.on_members_changed(&member_set(&[LOCAL, PEER]), Moment(30));
        assert!(view.is_up(PEER));
    }

    #[test]
    fn departed_non_members_are_dropped() {
        let mut view = view_with_members(&[LOCAL, PEER]);
        let non_members: Vec<GossipEntry> =
            (100..200).map(|id| gossip_entry(NodeId(id), 1, true)).collect();
        assert_eq!(view.on_gossip(&non_members, Moment(20)).len(), 100);
        assert_eq!(view.on_gossip(&[], Moment(30)).len(), 100);
        assert_eq!(view.peers.len(), 1, "only the member is tracked");
    }

    #[test]
    fn gossip_about_removed_node_is_ignored() {
        let mut view = view_with_members(&[LOCAL, PEER]);
        view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(20));
        let members = MemberSet { removed: [PEER].into(), ..member_set(&[LOCAL]) };
        view.on_members_changed(&members, Moment(30));
        assert_eq!(view.on_gossip(&[gossip_entry(PEER, 1, true)], Moment(40)), []);
        assert_eq!((view.is_up(PEER), up_count(&view), view.down_since(PEER)), (false, 1, None));
    }

    #[test]
    fn liveness_names_are_stable() {
        let states = [Liveness::Up, Liveness::Down, Liveness::Unseen];
        assert_eq!(states.map(Liveness::name), ["up", "down", "unseen"]);
    }
}
