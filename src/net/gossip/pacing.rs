//! Slows gossip down in a large cluster, except while there is a change to spread.
//!
//! Chitchat starts about three exchanges per round, and the size of an exchange is proportional to
//! the number of nodes. To keep idle traffic nearly constant, only one in every *stride* exchanges
//! takes place, and the stride grows with the cluster.
//!
//! A node that learns of a change uses a small stride for about a second, and so does each node
//! that it informs. A change therefore spreads within a few seconds in a cluster of any size. The
//! idea comes from the Trickle algorithm (RFC 6206).

use coterie_primitives::rng::SplitMix64;
use parking_lot::Mutex;

/// The stride grows by one for this many nodes. Clusters of up to 15 nodes are not paced.
const NODES_PER_STRIDE: usize = 8;

/// The largest stride, which is reached at 160 nodes. Failure detection slows down in proportion to
/// the stride, so beyond that size, traffic grows instead.
const MAX_STRIDE: usize = 20;

/// The largest stride after a change. During a rebalance, all nodes change their metadata
/// continuously, so this also bounds the sustained cost of gossip.
const MAX_STRIDE_AFTER_CHANGE: usize = 3;

/// The number of exchanges, including skipped ones, for which a change lowers the stride.
const EXCHANGES_PER_CHANGE: usize = 24;

/// Returns the stride in a cluster of this many nodes.
///
/// Callers count dead nodes too. Otherwise overloaded nodes, which appear dead to each other, would
/// gossip faster and add to the overload.
pub(super) fn stride_for(nodes: usize) -> usize {
    (nodes / NODES_PER_STRIDE).clamp(1, MAX_STRIDE)
}

/// Decides which of the exchanges that chitchat starts take place. Responses are never paced.
#[derive(Debug)]
pub(super) struct GossipPacer(Mutex<PacerState>);

#[derive(Debug)]
struct PacerState {
    stride: usize,
    /// The number of exchanges to skip before the next one.
    to_skip: usize,
    /// The number of exchanges that take place regardless of the stride.
    unpaced: usize,
    /// The number of exchanges for which the latest change still lowers the stride.
    accelerated: usize,
    rng: SplitMix64,
}

impl GossipPacer {
    pub(super) fn new(seed: u64) -> GossipPacer {
        GossipPacer(Mutex::new(PacerState {
            stride: 1,
            to_skip: 0,
            unpaced: 0,
            accelerated: 0,
            rng: SplitMix64(seed),
        }))
    }

    pub(super) fn set_node_count(&self, nodes: usize) {
        self.0.lock().stride = stride_for(nodes);
    }

    /// Speeds gossip up for about a second, to spread a change.
    pub(super) fn on_change(&self) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.accelerated, EXCHANGES_PER_CHANGE) == 0 {
            state.to_skip = 0;
        }
    }

    /// Exempts at least the next `exchanges` exchanges from pacing.
    pub(super) fn exempt_next(&self, exchanges: usize) {
        let mut state = self.0.lock();
        state.unpaced = state.unpaced.max(exchanges);
    }

    /// Returns whether the exchange that chitchat is starting should take place.
    pub(super) fn admit_exchange(&self) -> bool {
        let mut state = self.0.lock();
        if state.unpaced > 0 {
            state.unpaced -= 1;
            return true;
        }
        let stride = match state.accelerated {
            0 => state.stride,
            _ => state.stride.min(MAX_STRIDE_AFTER_CHANGE),
        };
        state.accelerated = state.accelerated.saturating_sub(1);
        if state.to_skip > 0 {
            state.to_skip -= 1;
            return false;
        }
        // Vary the gap. The exchanges with a dead node and with a seed come last in each round, so
        // a fixed gap could skip them forever, and a network partition would never heal.
        let spread = stride / 2;
        let jitter = state.rng.random_below(2 * spread as u64 + 1) as usize;
        state.to_skip = stride - spread + jitter - 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the numbers of the exchanges that are admitted, out of the next `count`.
    fn admitted(pacer: &GossipPacer, count: usize) -> Vec<usize> {
        (0..count).filter(|_| pacer.admit_exchange()).collect()
    }

    #[test]
    fn idle_rate_falls_as_the_cluster_grows() {
        for (nodes, expected) in
            [(3, 6000..6001), (15, 6000..6001), (50, 950..1050), (300, 280..320)]
        {
            let pacer = GossipPacer::new(1);
            pacer.set_node_count(nodes);
            let count = admitted(&pacer, 6000).len();
            assert!(expected.contains(&count), "{count} exchanges with {nodes} nodes");
        }
    }

    #[test]
    fn change_speeds_gossip_up_briefly() {
        let pacer = GossipPacer::new(1);
        pacer.set_node_count(300);
        assert!(pacer.admit_exchange());
        pacer.on_change();
        let exchanges = admitted(&pacer, EXCHANGES_PER_CHANGE);
        assert!(exchanges[0] == 0 && exchanges.len() >= 6, "{exchanges:?}");
        assert!(admitted(&pacer, EXCHANGES_PER_CHANGE).len() <= 3);
    }

    #[test]
    fn continuous_changes_do_not_lift_pacing() {
        let pacer = GossipPacer::new(1);
        pacer.set_node_count(300);
        let exchanges = (0..3000).inspect(|_| pacer.on_change()).filter(|_| pacer.admit_exchange());
        assert!((950..1050).contains(&exchanges.count()));
    }

    #[test]
    fn exempt_exchanges_are_never_skipped() {
        let pacer = GossipPacer::new(1);
        pacer.set_node_count(300);
        assert!(pacer.admit_exchange());
        pacer.exempt_next(3);
        assert_eq!(admitted(&pacer, 5), [0, 1, 2]);
    }

    #[test]
    fn every_position_in_a_round_gets_its_turn() {
        let pacer = GossipPacer::new(1);
        pacer.set_node_count(300);
        let positions: BTreeSet<_> = admitted(&pacer, 1000).iter().map(|it| it % 4).collect();
        assert_eq!(positions.len(), 4);
    }
}
