//! Forwards a write from another region to the other replicas in this region, and receives such
//! forwarded writes. See [`coterie_core::quorum::fan_out`].

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    FanOutFailure, FanOutWrite, ForwardedWrite, Message, ReplicaRejection,
};
use coterie_core::types::NodeId;

use crate::dispatcher::{Arrival, ClusterComponents};

/// The maximum number of targets of one write. A key has far fewer replicas, even while it moves.
/// The limit keeps a faulty peer from multiplying one message without bound.
const MAX_TARGETS: usize = 64;

impl ClusterComponents {
    /// Forwards a write to its targets, and then handles it like any other write. The targets thus
    /// receive it even if this node rejects it, or is waiting for its disk or for a newer ring.
    pub(super) fn on_fan_out_write(&self, from: NodeId, fan_out: FanOutWrite, arrival: &Arrival) {
        let FanOutWrite { write, mut targets } = fan_out;
        if targets.len() > MAX_TARGETS {
            let description = format!("a write with {} targets", targets.len());
            return self.ownership.replica.health.record_protocol_violation(from, &description);
        }
        let forward = |target: NodeId| {
            let forwarded = ForwardedWrite { coordinator: from, write: write.clone() };
            let message = Message::ForwardedWrite(Box::new(forwarded));
            arrival.topology.members.contains(&target)
                && !self.is_non_member(target)
                && self.transport.send(target, TrafficClass::Client, message).is_ok()
        };
        let requested = targets.len();
        targets.retain(|target| !forward(*target));
        self.ownership.replica.metrics.writes_forwarded.inc_by((requested - targets.len()) as u64);
        if !targets.is_empty() {
            let failure = FanOutFailure { request: write.request, targets };
            self.send_reply(from, Message::FanOutFailure(failure));
        }
        self.on_replica_request(from, Message::Write(write), arrival);
    }

    /// Handles a forwarded write as if its coordinator had sent it, with the same checks on the
    /// sender.
    pub(super) fn on_forwarded_write(&self, forwarded: ForwardedWrite, arrival: &Arrival) {
        let ForwardedWrite { coordinator, write } = forwarded;
        // A node on the deny list has no connection, and must not get around that through a
        // forwarder. Any other coordinator without a connection stores a hint for this node.
        if !self.transport.is_connected(coordinator) || self.members.is_removed(coordinator) {
            return;
        }
        if self.is_non_member(coordinator) {
            return self.on_non_member_message(coordinator, Message::Write(write), arrival);
        }
        self.on_replica_request(coordinator, Message::Write(write), arrival);
    }

    /// Rejects a write without forwarding it, so that the coordinator contacts the targets itself.
    pub(super) fn reject_fan_out_write(
        &self,
        from: NodeId,
        FanOutWrite { write, targets }: &FanOutWrite,
        rejection: ReplicaRejection,
    ) {
        let targets = targets.iter().copied().take(MAX_TARGETS).collect();
        let failure = FanOutFailure { request: write.request, targets };
        self.send_reply(from, Message::FanOutFailure(failure));
        self.send_write_reply(from, write.request, Err(rejection));
    }
}
