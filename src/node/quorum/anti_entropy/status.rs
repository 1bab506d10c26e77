//! Reports how far this node is behind its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::quorum::anti_entropy::cursor::RoundStart;
use coterie_core::ring::partition_ids;
use coterie_core::types::{Epoch, KeyspaceId, Moment, NodeId};
use coterie_proto::v1::Activity;

use crate::quorum::anti_entropy::AntiEntropy;
use crate::topology::{Topology, WriteRings};

/// The ages of this node's last complete rounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyncAges {
    /// The epoch of the ring that determines the peers.
    pub(crate) epoch: Epoch,
    /// For each quorum keyspace and each other current or next owner of a local partition: this node
    /// has every row that the peer had committed this long ago. `None` if no such time is known.
    pub(crate) ages: BTreeMap<(KeyspaceId, NodeId), Option<Duration>>,
}

impl AntiEntropy {
    /// Returns how long ago this node was last known to have the rows of each peer.
    pub(crate) fn sync_ages(&self) -> SyncAges {
        let age_of = |round: RoundStart| self.time_since(round.at, round.wall_ms);
        let has_all_data = self.ownership.replica.has_all_data();
        let connected_at = BTreeMap::from_iter(
            self.peers.lock().iter().map(|(peer, signals)| (*peer, *signals.connected_at.lock())),
        );
        let state = self.cursors.lock();
        // Before the cursors are loaded, the ring is unknown.
        let Some(topology) = &state.topology else {
            return SyncAges { epoch: Epoch(0), ages: BTreeMap::new() };
        };
        let mut ages = BTreeMap::new();
        for (keyspace, cursors) in &state.keyspaces {
            for peer in cursors.peers() {
                // A node that returns from a pause or a network partition must catch up once.
                let is_current = |round: &RoundStart| {
                    has_all_data && connected_at.get(&peer).is_none_or(|at| round.at >= *at)
                };
                let round = cursors.synced_round(peer).filter(is_current);
                ages.insert((*keyspace, peer), round.map(age_of));
            }
        }
        for pair in pairs_with_a_next_owner(topology, self.ownership.local_id) {
            ages.insert(pair, None);
        }
        SyncAges { epoch: topology.epoch, ages }
    }

    /// Returns keyspace numbers, each with a time since which this node has learned of that keyspace
    /// and all later ones, if it has. It has stored none of their rows before then.
    pub(crate) fn new_keyspaces(&self) -> Vec<(u32, Duration)> {
        let mut state = self.cursors.lock();
        self.cursors.load_topology(&mut state);
        let numbers = state.next_keyspaces.iter();
        numbers.map(|(number, (at, wall_ms))| (*number, self.time_since(*at, *wall_ms))).collect()
    }

    /// Uses both clocks, because the monotonic one stops while the machine is suspended.
    fn time_since(&self, at: Moment, wall_ms: u64) -> Duration {
        let env = &self.ownership.env;
        env.now().since(at).max(Duration::from_millis(env.wall_ms().saturating_sub(wall_ms)))
    }

    pub(crate) fn activity_status(&self) -> Activity {
        let keyspaces = &self.cursors.lock().keyspaces;
        let uncovered =
            keyspaces.values().flat_map(|it| it.peers().flat_map(|peer| it.uncovered(peer)));
        let uncovered = uncovered.count();
        let scrubbed = keyspaces.values().filter(|it| it.scrub().next.is_some()).count();
        let metrics = &self.ownership.replica.metrics;
        let sent = metrics.anti_entropy_rows_sent.get();
        let fetched = metrics.anti_entropy_rows_fetched.get();
        let detail = format!(
            "{uncovered} replica pairs await a full comparison; {scrubbed} keyspaces are being \
             scrubbed; {sent} rows sent, {fetched} fetched"
        );
        let state = match uncovered + scrubbed {
            _ if !self.is_enabled() => "off",
            0 => "idle",
            _ => "busy",
        };
        Activity::new("anti-entropy", state, detail)
    }
}

/// Returns the keyspaces and peers that share a moving partition with `local_id`, if one of the two
/// nodes is still receiving it. No cursor covers that partition.
fn pairs_with_a_next_owner(topology: &Topology, local_id: NodeId) -> Vec<(KeyspaceId, NodeId)> {
    let default = topology.default_placement();
    let partitions = partition_ids(topology.ring.partition_count());
    let mut pairs = Vec::new();
    for partition in partitions.filter(|it| default.rings_for_writes(*it).next.is_some()) {
        for (keyspace, placement) in topology.placements() {
            let WriteRings { current, next } = placement.rings_for_writes(partition);
            let current = current.primaries(partition);
            let all = || current.iter().chain(next.map_or(&[][..], |it| it.primaries(partition)));
            if all().any(|owner| *owner == local_id) {
                let is_unknown = |peer: &&NodeId| {
                    **peer != local_id && !(current.contains(peer) && current.contains(&local_id))
                };
                pairs.extend(all().filter(is_unknown).map(|peer| (keyspace, *peer)));
            }
        }
    }
    pairs
}
