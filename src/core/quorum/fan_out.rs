//! Sends a write to each remote region once, instead of once per replica.
//!
//! The coordinator sends the write to one replica in the region, the *forwarder*, which passes it
//! on to the region's other replicas, its *targets*. Every replica responds directly to the
//! coordinator. The forwarder therefore keeps no state, and
//! [`WriteQuorum`](super::write::WriteQuorum) counts the responses as if it had sent the write to
//! each replica itself.
//!
//! # Failures
//!
//! The coordinator resends the write directly to a target that has not responded when:
//!
//! * the forwarder reports that it cannot reach the target, or cannot be reached itself,
//! * the connection to the forwarder is lost, or
//! * the [`resend_delay`] has passed and the client is still waiting. If the client already has its
//!   response, the target gets a hint at the deadline instead. Resending every late write would
//!   multiply the traffic on a link that may be late because it is congested.
//!
//! In the last two cases the target may receive the write twice. A rejection of one copy then does
//! not rule out that the other is applied, so the write can no longer fail with a definite outcome.
//!
//! A replica remembers the versions that were the newest when they arrived, and reports the same
//! rank for a second copy. A restart erases that memory, and a forwarded copy, unlike a direct one,
//! can arrive after a restart. See [`FanOut::on_response`].

use std::collections::BTreeMap;
use std::time::Duration;

use crate::message::{ReplicaRejection, VersionRank, WriteAck};
use crate::types::{Moment, NodeId};

/// Upper bound of the [`resend_delay`]. It exceeds the round-trip time between any two continents.
const MAX_RESEND_DELAY: Duration = Duration::from_millis(500);

/// For how long a node is avoided as a forwarder after it has failed to forward or to respond.
const SUSPICION_PERIOD: Duration = Duration::from_secs(5);

/// Returns how long to wait for the targets of a write that times out after `time_left`. At least
/// half of the time remains for the direct attempt.
pub fn resend_delay(time_left: Duration) -> Duration {
    (time_left / 2).min(MAX_RESEND_DELAY)
}

/// A reachable replica outside the coordinator's region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteReplica<'a> {
    /// The replica's node.
    pub node: NodeId,
    /// The node's region.
    pub region: &'a str,
    /// Whether the node should be a forwarder only if its region has no better one.
    pub is_suspect: bool,
}

/// How a write reaches a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// The coordinator sends the write to the replica.
    Direct,
    /// The coordinator sends the write to the replica, which forwards it to these targets.
    Forwarder(Vec<NodeId>),
    /// The replica receives the write from a forwarder, and the coordinator sends nothing.
    Forwarded,
}

/// Tracks the delivery of one write to the replicas in remote regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FanOut {
    deliveries: Vec<Delivery>,
}

/// The progress of a write toward one remote replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Delivery {
    replica: NodeId,
    /// The node that is expected to forward the write, or `None` if it is sent directly.
    forwarder: Option<NodeId>,
    state: DeliveryState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryState {
    /// The write has not been sent, and never will be if the quorum is unavailable.
    Planned,
    InFlight,
    Responded,
    /// The connection to the replica was lost, or did not exist when the write was sent.
    Disconnected,
}

impl FanOut {
    /// Chooses the forwarder of each region: its first replica that is not suspect, or else its
    /// first replica. Passing `replicas` in preference order spreads the work over the nodes.
    pub fn new(replicas: &[RemoteReplica<'_>]) -> FanOut {
        let plan = |replica: &RemoteReplica<'_>| {
            let neighbors = replicas.iter().filter(|other| other.region == replica.region);
            let forwarder = neighbors.min_by_key(|other| other.is_suspect).map(|other| other.node);
            Delivery {
                replica: replica.node,
                forwarder: forwarder.filter(|forwarder| *forwarder != replica.node),
                state: DeliveryState::Planned,
            }
        };
        FanOut { deliveries: replicas.iter().map(plan).collect() }
    }

    /// Returns whether any replica depends on a forwarder.
    pub fn has_targets(&self) -> bool {
        self.deliveries.iter().any(|delivery| delivery.forwarder.is_some())
    }

    /// Records that the write is being sent to `replica`, and returns its route. The caller must
    /// start all deliveries before it reports any other event.
    pub fn start_delivery(&mut self, replica: NodeId) -> Route {
        let Some(delivery) = self.delivery_mut(replica) else { return Route::Direct };
        delivery.state = DeliveryState::InFlight;
        if delivery.forwarder.is_some() {
            return Route::Forwarded;
        }
        let targets = self.deliveries.iter().filter(|other| other.forwarder == Some(replica));
        let targets: Vec<NodeId> = targets.map(|target| target.replica).collect();
        if targets.is_empty() { Route::Direct } else { Route::Forwarder(targets) }
    }

    /// Records a replica's response, and returns the outcome that the quorum must count.
    ///
    /// A replica that has reconnected may have restarted, and forgotten that this version was once
    /// its newest. Its report of a newer version does not prove that no read has returned this one,
    /// so the rank becomes unknown, which never causes a retry with a new timestamp.
    pub fn on_response(
        &mut self,
        replica: NodeId,
        outcome: Result<WriteAck, ReplicaRejection>,
    ) -> Result<WriteAck, ReplicaRejection> {
        let Some(delivery) = self.delivery_mut(replica) else { return outcome };
        match (delivery.state, outcome) {
            (DeliveryState::InFlight, _) => delivery.state = DeliveryState::Responded,
            (DeliveryState::Disconnected, Ok(ack)) if ack.rank != VersionRank::Newest => {
                return Ok(WriteAck { rank: VersionRank::Unknown, ..ack });
            }
            _ => {}
        }
        outcome
    }

    /// Records that the write could not be sent to `replica`, because it is not connected.
    pub fn on_send_failed(&mut self, replica: NodeId) {
        if let Some(delivery) = self.delivery_mut(replica) {
            delivery.state = DeliveryState::Disconnected;
        }
    }

    /// Records that `forwarder` definitely did not send the write to `targets`. Returns the
    /// replicas to which the write must be sent directly.
    pub fn on_forwarding_failed(&mut self, forwarder: NodeId, targets: &[NodeId]) -> Vec<NodeId> {
        self.bypass_forwarders(|delivery| {
            delivery.forwarder == Some(forwarder) && targets.contains(&delivery.replica)
        })
    }

    /// Records that the connection to `peer` was lost. Returns the replicas to which the write must
    /// be sent directly. They may receive it twice.
    pub fn on_connection_lost(&mut self, peer: NodeId) -> Vec<NodeId> {
        if let Some(delivery) = self.delivery_mut(peer)
            && delivery.state != DeliveryState::Planned
        {
            delivery.state = DeliveryState::Disconnected;
        }
        self.bypass_forwarders(|delivery| delivery.forwarder == Some(peer))
    }

    /// Stops waiting for all forwarders. Returns the replicas to which the write must be sent
    /// directly. They may receive it twice.
    pub fn on_resend_delay_passed(&mut self) -> Vec<NodeId> {
        self.bypass_forwarders(|delivery| delivery.forwarder.is_some())
    }

    /// Returns the replicas whose responses are outstanding.
    fn awaited_replicas(&self) -> impl Iterator<Item = NodeId> {
        self.in_flight().map(|delivery| delivery.replica)
    }

    /// Returns the replicas whose responses are outstanding, except for the targets of a forwarder
    /// that has not responded either. Those may never have received the write.
    pub fn silent_replicas(&self) -> impl Iterator<Item = NodeId> {
        let is_awaited = |node| self.awaited_replicas().any(|awaited| awaited == node);
        let silent = self.in_flight().filter(move |it| !it.forwarder.is_some_and(is_awaited));
        silent.map(|delivery| delivery.replica)
    }

    fn in_flight(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter().filter(|delivery| delivery.state == DeliveryState::InFlight)
    }

    fn delivery_mut(&mut self, replica: NodeId) -> Option<&mut Delivery> {
        self.deliveries.iter_mut().find(|delivery| delivery.replica == replica)
    }

    /// Makes the matching deliveries that are in flight direct, and returns their replicas.
    fn bypass_forwarders(&mut self, matches: impl Fn(&Delivery) -> bool) -> Vec<NodeId> {
        let mut replicas = Vec::new();
        for delivery in &mut self.deliveries {
            if delivery.state == DeliveryState::InFlight && matches(delivery) {
                delivery.forwarder = None;
                replicas.push(delivery.replica);
            }
        }
        replicas
    }
}

/// The nodes that have recently failed to forward a write, or to respond to one in time.
#[derive(Clone, Debug, Default)]
pub struct SuspectForwarders {
    failed_at: BTreeMap<NodeId, Moment>,
}

impl SuspectForwarders {
    /// Records a failure of `node`.
    pub fn insert(&mut self, node: NodeId, now: Moment) {
        self.failed_at.retain(|_, failed_at| now.since(*failed_at) < SUSPICION_PERIOD);
        self.failed_at.insert(node, now);
    }

    /// Returns whether `node` has failed recently.
    pub fn contains(&self, node: NodeId, now: Moment) -> bool {
        self.failed_at.get(&node).is_some_and(|failed_at| now.since(*failed_at) < SUSPICION_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, Timestamp, Version};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const ALONE: NodeId = NodeId(4);
    const LOCAL: NodeId = NodeId(5);

    /// Plans a write to `A`, `B` and `C` in one remote region, and to `ALONE` in another.
    fn plan(suspects: &[NodeId]) -> FanOut {
        let replicas = [(A, "us"), (ALONE, "ap"), (B, "us"), (C, "us")].map(|(node, region)| {
            RemoteReplica { node, region, is_suspect: suspects.contains(&node) }
        });
        FanOut::new(&replicas)
    }

    fn started() -> FanOut {
        let mut fan_out = plan(&[]);
        for replica in [A, B, C, ALONE] {
            fan_out.start_delivery(replica);
        }
        fan_out
    }

    fn respond(fan_out: &mut FanOut, replica: NodeId, rank: VersionRank) -> VersionRank {
        fan_out.on_response(replica, Ok(WriteAck { conflict: None, rank })).unwrap().rank
    }

    #[test]
    fn each_remote_region_gets_one_message() {
        let mut fan_out = plan(&[]);
        assert_eq!(
            [LOCAL, B, A, C, ALONE].map(|replica| fan_out.start_delivery(replica)),
            [
                Route::Direct,
                Route::Forwarded,
                Route::Forwarder(vec![B, C]),
                Route::Forwarded,
                Route::Direct
            ]
        );
    }

    #[test]
    fn suspect_forwards_only_if_its_whole_region_is_suspect() {
        assert_eq!(plan(&[A]).start_delivery(B), Route::Forwarder(vec![A, C]));
        assert_eq!(plan(&[A, B, C]).start_delivery(A), Route::Forwarder(vec![B, C]));
    }

    #[test]
    fn write_that_was_never_sent_is_not_resent() {
        let mut fan_out = plan(&[]);
        assert_eq!(fan_out.on_connection_lost(A), []);
        assert_eq!(fan_out.on_resend_delay_passed(), []);
        assert_eq!(fan_out.awaited_replicas().count(), 0);
    }

    #[test]
    fn only_the_forwarder_can_report_a_target_as_unreachable() {
        let mut fan_out = started();
        assert_eq!(fan_out.on_forwarding_failed(ALONE, &[B]), []);
        assert_eq!(fan_out.on_forwarding_failed(A, &[C, LOCAL]), [C]);
        assert_eq!(fan_out.on_forwarding_failed(A, &[C]), []);
    }

    #[test]
    fn targets_without_a_response_are_resent_once() {
        let mut fan_out = started();
        respond(&mut fan_out, A, VersionRank::Newest);
        respond(&mut fan_out, B, VersionRank::Newest);
        assert_eq!(fan_out.on_connection_lost(A), [C]);
        assert_eq!(fan_out.on_resend_delay_passed(), []);

        let mut fan_out = started();
        assert_eq!(fan_out.on_connection_lost(B), []);
        assert_eq!(fan_out.on_resend_delay_passed(), [C]);
        assert_eq!(fan_out.on_connection_lost(A), []);
    }

    #[test]
    fn targets_of_a_silent_forwarder_are_not_blamed() {
        let mut fan_out = started();
        respond(&mut fan_out, ALONE, VersionRank::Newest);
        assert_eq!(Vec::from_iter(fan_out.silent_replicas()), [A]);
        respond(&mut fan_out, A, VersionRank::Newest);
        assert_eq!(Vec::from_iter(fan_out.silent_replicas()), [B, C]);
    }

    #[test]
    fn superseded_report_is_not_trusted_after_a_reconnect() {
        let newer = Version { timestamp: Timestamp(9), incarnation: Incarnation(1) };
        let superseded = VersionRank::SupersededBy(newer);
        let mut fan_out = started();
        assert_eq!(respond(&mut fan_out, C, superseded), superseded);
        fan_out.on_connection_lost(B);
        assert_eq!(respond(&mut fan_out, B, superseded), VersionRank::Unknown);
        assert_eq!(respond(&mut fan_out, B, VersionRank::Newest), VersionRank::Newest);
    }

    #[test]
    fn resend_leaves_half_of_a_short_timeout() {
        assert_eq!(resend_delay(Duration::from_millis(300)), Duration::from_millis(150));
        assert_eq!(resend_delay(Duration::from_secs(30)), MAX_RESEND_DELAY);
    }

    #[test]
    fn suspicion_expires() {
        let mut suspects = SuspectForwarders::default();
        suspects.insert(A, Moment(0));
        assert!(suspects.contains(A, Moment(1)) && !suspects.contains(B, Moment(1)));
        assert!(!suspects.contains(A, Moment(0) + SUSPICION_PERIOD));
    }
}
