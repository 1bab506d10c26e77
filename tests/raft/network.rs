//! A simulated network that loses, duplicates, delays and reorders packets. Links can be blocked in
//! one direction.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::raft::entry::LogStart;
use coterie_core::raft::liveness::NodeHeartbeat;
use coterie_core::raft::message::Message;
use coterie_core::types::{LogIndex, ReplicaId};
use coterie_test_support::rng::SimRng;

/// The content of a packet.
#[derive(Clone, Debug)]
pub(crate) enum PacketPayload {
    Message(Message),
    NodeHeartbeat(NodeHeartbeat),
    /// A snapshot. `incarnation` is the number of times that its sender has started.
    Snapshot {
        start: LogStart,
        incarnation: u64,
    },
    /// The result of installing a snapshot, sent back to the snapshot's sender. `incarnation` is
    /// copied from the snapshot, so that the snapshot's sender can ignore the result if it has
    /// restarted in the meantime.
    SnapshotResult {
        through: Option<LogIndex>,
        incarnation: u64,
    },
}

/// A packet in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) from: ReplicaId,
    pub(crate) to: ReplicaId,
    pub(crate) payload: PacketPayload,
}

/// The fault rates and latency of the network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NetworkConditions {
    pub(crate) lost_per_mille: u64,
    pub(crate) duplicated_per_mille: u64,
    pub(crate) max_delay: u64,
    /// How many packets per thousand arrive late. A late packet's normal delay is multiplied by a
    /// factor that is chosen at random to be either 10 or 40. Snapshots are always late.
    pub(crate) late_per_mille: u64,
}

impl NetworkConditions {
    pub(crate) const RELIABLE: NetworkConditions = NetworkConditions {
        lost_per_mille: 0,
        duplicated_per_mille: 0,
        max_delay: 2,
        late_per_mille: 0,
    };
}

/// The packets in flight, ordered by arrival time.
pub(crate) struct Network {
    rng: SimRng,
    pub(crate) conditions: NetworkConditions,
    in_flight: BTreeMap<(u64, u64), Packet>,
    sent: u64,
    blocked_links: BTreeSet<(ReplicaId, ReplicaId)>,
}

impl Network {
    pub(crate) fn new(rng: SimRng, conditions: NetworkConditions) -> Network {
        let (in_flight, blocked_links) = Default::default();
        Network { rng, conditions, in_flight, sent: 0, blocked_links }
    }

    /// Sends a packet at `now`. Returns false if it is dropped immediately.
    pub(crate) fn send(&mut self, now: u64, packet: Packet) -> bool {
        let lost = self.rng.chance(self.conditions.lost_per_mille);
        if lost || self.blocked_links.contains(&(packet.from, packet.to)) {
            return false;
        }
        if self.rng.chance(self.conditions.duplicated_per_mille) {
            self.enqueue(now, packet.clone());
        }
        self.enqueue(now, packet);
        true
    }

    fn enqueue(&mut self, now: u64, packet: Packet) {
        let late = self.rng.chance(self.conditions.late_per_mille);
        let is_snapshot = matches!(packet.payload, PacketPayload::Snapshot { .. });
        let delay_factor = if late || is_snapshot { self.rng.pick(&[10, 40]) } else { 1 };
        let arrival = now + delay_factor * self.rng.between(1, self.conditions.max_delay);
        self.sent += 1;
        self.in_flight.insert((arrival, self.sent), packet);
    }

    /// Returns the next packet that has arrived by `now`. Drops packets whose link was blocked
    /// while they were in flight.
    pub(crate) fn next_arrival(&mut self, now: u64) -> Option<Packet> {
        loop {
            let entry = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now)?;
            let packet = entry.remove();
            if !self.blocked_links.contains(&(packet.from, packet.to)) {
                return Some(packet);
            }
        }
    }

    /// Requeues a packet that its recipient cannot process yet.
    pub(crate) fn defer(&mut self, until: u64, packet: Packet) {
        self.sent += 1;
        self.in_flight.insert((until, self.sent), packet);
    }

    /// Blocks the link in one direction.
    pub(crate) fn block(&mut self, from: ReplicaId, to: ReplicaId) {
        self.blocked_links.insert((from, to));
    }

    /// Partitions `side` from all other replicas, in both directions.
    pub(crate) fn partition(&mut self, side: &BTreeSet<ReplicaId>, all: &BTreeSet<ReplicaId>) {
        for inside in side {
            for outside in all.difference(side) {
                self.blocked_links.insert((*inside, *outside));
                self.blocked_links.insert((*outside, *inside));
            }
        }
    }

    /// Unblocks all links.
    pub(crate) fn heal(&mut self) {
        self.blocked_links.clear();
    }
}
