//! The coordinator's part in sending a write to each remote region once.
//!
//! [`coterie_core::quorum::fan_out`] chooses the forwarders, and decides when to bypass them.
//! `src/node/dispatcher/forwarding.rs` is the part that runs in the remote region.

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{FanOutFailure, FanOutWrite, Message, ReplicaRejection, WriteAck};
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::fan_out::{FanOut, RemoteReplica};
use coterie_core::quorum::selection::Timeliness;
use coterie_core::types::{Moment, NodeId, ReplicaList};

use super::{WriteActions, WriteOperation};
use crate::quorum::{Coordinator, RequestKind};
use crate::topology::Topology;

impl Coordinator {
    /// Plans how a write reaches those of `primaries` that are reachable and in other regions.
    /// Returns `None` if there are none.
    pub(super) fn plan_fan_out(
        &self,
        topology: &Topology,
        primaries: &[PrimaryReplica],
    ) -> Option<FanOut> {
        if !topology.ring.has_regions() {
            return None;
        }
        let local_region = topology.region_of(self.ownership.local_id);
        let now = self.ownership.env.now();
        let suspects = self.suspect_forwarders.lock();
        let mut selector = self.selector.lock();
        // A late response does not count, because it may be the fault of the replica's forwarder.
        let mut is_unresponsive =
            |node| selector.write_timeliness(node, now) == Timeliness::Unresponsive;
        let reachable = primaries.iter().filter(|primary| primary.reachable);
        let replicas = reachable.map(|&PrimaryReplica { node, .. }| RemoteReplica {
            node,
            region: topology.region_of(node),
            // A drained node is about to stop.
            is_suspect: suspects.contains(node, now)
                || topology.drained.contains(&node)
                || is_unresponsive(node),
        });
        let remote: ReplicaList<_> = replicas.filter(|it| it.region != local_region).collect();
        (!remote.is_empty()).then(|| FanOut::new(&remote))
    }

    /// Sends a write to the forwarder of a region. If that fails, sends it to the targets directly.
    pub(super) fn send_fan_out(
        &self,
        op_id: u64,
        forwarder: NodeId,
        fan_out: Box<FanOutWrite>,
        now: Moment,
    ) {
        let FanOutWrite { write, targets } = &*fan_out;
        if let Some(tracer) = &self.ownership.replica.tracer {
            targets.iter().for_each(|target| tracer.on_forwarded_write(*target, write));
        }
        let failure = FanOutFailure { request: write.request, targets: targets.clone() };
        let message = Message::FanOutWrite(fan_out);
        if let Err(error) = self.calls.transport.send(forwarder, TrafficClass::Client, message) {
            self.on_fan_out_failure(forwarder, &failure, now);
            self.on_write_send_error(op_id, forwarder, error, now);
        }
    }

    /// Sends a write directly to the targets to which `forwarder` definitely did not send it.
    pub(crate) fn on_fan_out_failure(
        &self,
        forwarder: NodeId,
        failure: &FanOutFailure,
        now: Moment,
    ) {
        let Some((RequestKind::Write | RequestKind::Fill, op_id)) =
            RequestKind::split_request_id(failure.request)
        else {
            return;
        };
        self.suspect_forwarders.lock().insert(forwarder, now);
        self.update_write(op_id, now, |operation, actions| {
            let Some(fan_out) = &mut operation.fan_out else { return };
            let targets = fan_out.on_forwarding_failed(forwarder, &failure.targets);
            self.send_directly(operation, &targets, now, actions);
        });
    }

    /// Notifies a write that the connection to `peer` was lost.
    pub(in crate::quorum) fn on_write_connection_lost(
        &self,
        op_id: u64,
        peer: NodeId,
        now: Moment,
    ) {
        self.update_write(op_id, now, |operation, actions| {
            let targets = operation.fan_out.as_mut().map(|it| it.on_connection_lost(peer));
            self.send_duplicates(operation, &targets.unwrap_or_default(), now, actions);
            operation.core.on_connection_lost(peer, now);
        });
    }

    /// Handles the timer of a write. It fires at the deadline and, if the write depends on
    /// forwarders, also after the resend delay.
    pub(in crate::quorum) fn on_write_timer(&self, op_id: u64, now: Moment) {
        let mut silent = Vec::new();
        let mut next_timer = None;
        self.update_write(op_id, now, |operation, actions| {
            operation.core.on_tick(now);
            if now >= operation.deadline {
                return;
            }
            next_timer = Some(operation.deadline);
            let Some(fan_out) = &mut operation.fan_out else { return };
            silent.extend(fan_out.silent_replicas());
            if operation.client.is_some() {
                let targets = fan_out.on_resend_delay_passed();
                self.send_duplicates(operation, &targets, now, actions);
            }
        });
        for node in silent {
            self.suspect_forwarders.lock().insert(node, now);
        }
        if let Some(deadline) = next_timer {
            self.writes.set_timer(op_id, deadline);
            self.deadlines.schedule(deadline);
        }
    }

    /// Sends the write directly to `targets`, which may also receive it from their forwarder.
    fn send_duplicates(
        &self,
        operation: &mut WriteOperation,
        targets: &[NodeId],
        now: Moment,
        actions: &mut WriteActions,
    ) {
        if !targets.is_empty() {
            operation.core.on_duplicate_sent();
            self.send_directly(operation, targets, now, actions);
        }
    }

    fn send_directly(
        &self,
        operation: &WriteOperation,
        targets: &[NodeId],
        now: Moment,
        actions: &mut WriteActions,
    ) {
        for &to in targets {
            self.ownership.replica.metrics.forwarded_writes_resent.inc();
            actions.push(operation.send_action(to, None, now));
        }
    }
}

impl WriteOperation {
    /// Handles a replica's acknowledgment or rejection.
    pub(super) fn on_response(
        &mut self,
        from: NodeId,
        mut outcome: Result<WriteAck, ReplicaRejection>,
        now: Moment,
    ) {
        if let Some(fan_out) = &mut self.fan_out {
            outcome = fan_out.on_response(from, outcome);
        }
        match outcome {
            Ok(WriteAck { rank, .. }) => self.core.on_ack(from, rank, now),
            Err(rejection) => self.core.on_rejection(from, rejection, now),
        }
    }
}
