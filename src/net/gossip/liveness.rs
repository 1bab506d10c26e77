//! Decides from gossip state which nodes are alive. Performs no I/O.
//!
//! Gossip can hold state from several runs (generations) of a node. Only the latest run counts.
//!
//! Chitchat's failure detector shortens its timeout as heartbeats become more frequent. After a
//! period of fast gossip, it may flag a node after only half a second of silence, which is too
//! soon to declare the node dead. A flagged node is therefore only suspected at first, and is
//! declared dead if it stays silent for [`suspicion_ticks`] more timer ticks.

use std::collections::BTreeMap;

use coterie_core::types::NodeId;

use crate::gossip::pacing::stride_for;
use crate::transport::{DiscoveredNode, NodeMetadata};

/// Returns the number of timer ticks for which a silent node stays suspected before it is declared
/// dead. The gossip driver ticks every 200 ms, so this is one second in a small cluster. It grows
/// with the stride, because heartbeats spread that much more slowly.
fn suspicion_ticks(nodes: usize) -> usize {
    1 + 4 * stride_for(nodes)
}

/// The metadata and liveness of one generation of a node, that is, of one run of its gossip server.
#[derive(Clone, Debug)]
pub(crate) struct NodeGossipState {
    pub(crate) generation: u64,
    /// The latest heartbeat number that has arrived.
    pub(crate) heartbeat: u64,
    pub(crate) metadata: NodeMetadata,
    pub(crate) liveness: Liveness,
}

/// A node's liveness according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// Heartbeats are arriving.
    Alive,
    /// The failure detector has not seen a heartbeat from the node for too long.
    Silent,
    /// The node announced that it is shutting down.
    Leaving,
}

/// The suspected nodes: flagged by the failure detector, but not yet declared dead.
#[derive(Debug, Default)]
pub(crate) struct SuspectedNodes {
    silent: BTreeMap<NodeId, Suspicion>,
}

#[derive(Debug)]
struct Suspicion {
    /// The node's latest heartbeat number.
    heartbeat: u64,
    /// The number of timer ticks since the node was flagged, or since that heartbeat arrived.
    ticks: usize,
}

impl SuspectedNodes {
    pub(crate) fn is_empty(&self) -> bool {
        self.silent.is_empty()
    }

    /// Adds one tick to the time for which each suspected node has been silent.
    pub(crate) fn tick(&mut self) {
        self.silent.values_mut().for_each(|suspicion| suspicion.ticks += 1);
    }

    /// Decides from the gossip `states` which nodes are alive, and returns one entry per node,
    /// sorted by ID. `previous` is the result of the previous call.
    ///
    /// After a node restarts quickly, gossip briefly reports both its old and its new run as alive.
    /// Only the run with the higher generation number counts.
    pub(crate) fn evaluate_liveness(
        &mut self,
        states: impl IntoIterator<Item = NodeGossipState>,
        previous: &[DiscoveredNode],
    ) -> Vec<DiscoveredNode> {
        let mut latest: BTreeMap<NodeId, NodeGossipState> = BTreeMap::new();
        // A restarted gossip server knows no nodes, so `states` may lack nodes that were alive in
        // the previous result. Treat such a node as silent, so that it is first suspected instead
        // of being declared dead at once. Generation 0 ensures that any entry for the node in
        // `states` takes precedence.
        let known = previous.iter().filter(|node| node.alive).map(|node| NodeGossipState {
            generation: 0,
            heartbeat: 0,
            metadata: node.metadata.clone(),
            liveness: Liveness::Silent,
        });
        for state in known.chain(states) {
            let known = latest.get(&state.metadata.node_id);
            if known.is_none_or(|known| known.generation < state.generation) {
                latest.insert(state.metadata.node_id, state);
            }
        }
        self.silent.retain(|node, _| latest.contains_key(node));
        let max_ticks = suspicion_ticks(previous.len());
        let states = latest.into_values();
        states.map(|state| self.evaluate_node_liveness(state, previous, max_ticks)).collect()
    }

    /// Decides whether one node is alive. A silent node that was alive in `previous` is still
    /// reported as alive for `max_ticks` ticks.
    fn evaluate_node_liveness(
        &mut self,
        state: NodeGossipState,
        previous: &[DiscoveredNode],
        max_ticks: usize,
    ) -> DiscoveredNode {
        let node = state.metadata.node_id;
        let position = previous.binary_search_by_key(&node, |entry| entry.metadata.node_id);
        let was_alive = position.is_ok_and(|position| previous[position].alive);
        let alive = match state.liveness {
            Liveness::Alive => true,
            Liveness::Leaving => false,
            Liveness::Silent if was_alive => {
                // The failure detector clears its flag only after two heartbeats in quick
                // succession, but a single one already shows that the node is alive.
                let heartbeat = state.heartbeat;
                let suspicion =
                    self.silent.entry(node).or_insert(Suspicion { heartbeat, ticks: 0 });
                if suspicion.heartbeat != heartbeat {
                    *suspicion = Suspicion { heartbeat, ticks: 0 };
                }
                suspicion.ticks < max_ticks
            }
            Liveness::Silent => false,
        };
        if !alive || state.liveness == Liveness::Alive {
            self.silent.remove(&node);
        }
        DiscoveredNode { metadata: state.metadata, alive }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::testing::test_node_metadata;

    /// The number of ticks for which a node is suspected in a small cluster.
    const SUSPICION_TICKS: usize = 5;

    fn node_gossip_state(node: u64, generation: u64, liveness: Liveness) -> NodeGossipState {
        let metadata = NodeMetadata { load_per_second: generation, ..test_node_metadata(node) };
        NodeGossipState { generation, heartbeat: 1, metadata, liveness }
    }

    fn id_load_and_liveness_of_nodes(nodes: &[DiscoveredNode]) -> Vec<(u64, u64, bool)> {
        let summarize = |entry: &DiscoveredNode| {
            (entry.metadata.node_id.0, entry.metadata.load_per_second, entry.alive)
        };
        nodes.iter().map(summarize).collect()
    }

    #[test]
    fn latest_run_of_a_restarted_node_wins_regardless_of_order_and_liveness() {
        let mut states = vec![
            node_gossip_state(2, 1, Liveness::Alive),
            node_gossip_state(1, 5, Liveness::Alive),
            node_gossip_state(2, 3, Liveness::Silent),
        ];
        let expected = [(1, 5, true), (2, 3, false)];
        assert_eq!(
            id_load_and_liveness_of_nodes(
                &SuspectedNodes::default().evaluate_liveness(states.clone(), &[])
            ),
            expected
        );
        states.reverse();
        assert_eq!(
            id_load_and_liveness_of_nodes(
                &SuspectedNodes::default().evaluate_liveness(states, &[])
            ),
            expected
        );
    }

    #[test]
    fn flagged_node_stays_alive_while_occasional_heartbeats_arrive() {
        let mut suspicions = SuspectedNodes::default();
        let mut seen =
            suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Alive)], &[]);
        for tick in 0..4 * SUSPICION_TICKS {
            let heartbeat = (tick / SUSPICION_TICKS) as u64;
            let state = NodeGossipState { heartbeat, ..node_gossip_state(1, 1, Liveness::Silent) };
            seen = suspicions.evaluate_liveness([state], &seen);
            assert!(seen[0].alive, "dead after {tick} ticks");
            suspicions.tick();
        }
    }

    #[test]
    fn silent_node_is_suspected_before_it_is_dead() {
        let mut suspicions = SuspectedNodes::default();
        let mut seen =
            suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Alive)], &[]);
        for tick in 0..SUSPICION_TICKS {
            seen = suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Silent)], &seen);
            assert!(seen[0].alive, "dead after {tick} steps");
            suspicions.tick();
        }
        seen = suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Silent)], &seen);
        assert!(!seen[0].alive);
        assert!(suspicions.is_empty(), "no node should remain suspected");
        assert!(
            !suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Silent)], &seen)[0]
                .alive
        );
    }

    #[test]
    fn suspicion_lasts_longer_in_a_paced_cluster() {
        let states = |first| {
            let liveness = move |node| if node == 1 { first } else { Liveness::Alive };
            (1..=50).map(move |node| node_gossip_state(node, 1, liveness(node)))
        };
        let mut suspicions = SuspectedNodes::default();
        let mut seen = suspicions.evaluate_liveness(states(Liveness::Alive), &[]);
        let ticks_until_dead = (0..100).position(|_| {
            seen = suspicions.evaluate_liveness(states(Liveness::Silent), &seen);
            suspicions.tick();
            !seen[0].alive
        });
        assert_eq!(ticks_until_dead, Some(25));
    }

    #[test]
    fn heartbeat_clears_suspicion_and_clean_shutdown_marks_node_dead_immediately() {
        let mut suspicions = SuspectedNodes::default();
        let mut seen =
            suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Alive)], &[]);
        seen = suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Silent)], &seen);
        (0..SUSPICION_TICKS - 1).for_each(|_| suspicions.tick());
        seen = suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Alive)], &seen);
        assert!(suspicions.is_empty());
        assert!(
            !suspicions.evaluate_liveness([node_gossip_state(1, 1, Liveness::Leaving)], &seen)[0]
                .alive
        );
    }
}
