//! Property tests that check the invariants of a write under random event orders.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::quorum::script::{DEADLINE, any_quorums};

/// A random test event. The first number selects the kind of event, and the second selects the
/// in-flight message that it affects.
type WriteModelEvent = (u8, usize);

/// A model of the nodes, the network and the client of one write.
struct WriteModel {
    setup: WriteParams,
    write: WriteQuorum,
    now: Moment,
    in_flight: Vec<(NodeId, Option<NodeId>)>,
    /// Nodes that were sent the write.
    sent: BTreeSet<NodeId>,
    /// Nodes that actually applied the write.
    applied: BTreeSet<NodeId>,
    /// The acknowledgments delivered to the state machine. Each holds the acknowledging node and,
    /// if that node is a fallback, the primary that it substitutes for.
    acked: BTreeSet<(NodeId, Option<NodeId>)>,
    /// Nodes that acknowledged the write but reported that they have a newer version, or that they
    /// might have one.
    superseded: BTreeSet<NodeId>,
    /// Primaries that rejected the write and must not get a hint, for example because they are
    /// overloaded.
    overloaded: BTreeSet<NodeId>,
    /// Whether the state machine has received an event that shows that some node may have applied
    /// the write, such as an acknowledgment or a lost connection.
    may_exist: bool,
    hints: BTreeSet<NodeId>,
    response: Option<Result<WriteSuccess, WriteError>>,
}

impl WriteModel {
    fn new(setup: WriteParams) -> Self {
        let mut model = WriteModel {
            write: WriteQuorum::new(setup.clone(), Moment(0)),
            setup,
            now: Moment(0),
            in_flight: Vec::new(),
            sent: BTreeSet::new(),
            applied: BTreeSet::new(),
            acked: BTreeSet::new(),
            superseded: BTreeSet::new(),
            overloaded: BTreeSet::new(),
            may_exist: false,
            hints: BTreeSet::new(),
            response: None,
        };
        model.drain_effects();
        model
    }

    fn drain_effects(&mut self) {
        let was_done = self.write.is_done();
        while let Some(effect) = self.write.poll() {
            assert!(!was_done, "{effect:?} was emitted after the write was done");
            match effect {
                WriteEffect::Send { to, hint_for } => self.check_send_effect(to, hint_for),
                WriteEffect::Hint { target } => self.check_hint_effect(target),
                WriteEffect::Respond(response) => self.check_response(response),
            }
        }
        assert!(self.response.is_some() || !self.has_reached_asynchronous_replica());
    }

    fn find_primary(&self, node: NodeId) -> Option<&PrimaryReplica> {
        self.setup.primaries.iter().find(|primary| primary.node == node)
    }

    fn nodes(&self, primaries: ReplicaSet) -> BTreeSet<NodeId> {
        primaries.positions().map(|position| self.setup.primaries[position].node).collect()
    }

    fn is_synchronous(&self, node: NodeId) -> bool {
        self.nodes(ReplicaSet::members_of(&self.setup.quorums)).contains(&node)
    }

    /// Returns whether an asynchronous replica was sent the write or has a hint.
    fn has_reached_asynchronous_replica(&self) -> bool {
        let mut targets = self.sent.union(&self.hints);
        targets.any(|node| self.find_primary(*node).is_some() && !self.is_synchronous(*node))
    }

    fn check_send_effect(&mut self, to: NodeId, hint_for: Option<NodeId>) {
        assert!(self.response.is_none(), "nothing may be sent after the response");
        assert!(self.sent.insert(to), "the write was sent to {to} twice");
        match hint_for {
            None => assert!(self.find_primary(to).is_some_and(|primary| primary.reachable)),
            Some(target) => {
                let fallback = self.setup.fallbacks.iter().find(|fallback| fallback.node == to);
                let eligible = fallback.expect("a fallback").substitutes_for;
                assert!(self.setup.sloppy && self.nodes(eligible).contains(&target));
                assert!(self.is_synchronous(target));
            }
        }
        self.in_flight.push((to, hint_for));
    }

    fn check_hint_effect(&mut self, target: NodeId) {
        assert!(self.may_exist, "hint for a write that no node can have applied");
        assert!(self.find_primary(target).is_some());
        assert!(!self.acked.contains(&(target, None)), "hint for {target}, which has the write");
        assert!(!self.overloaded.contains(&target), "hint for overloaded node {target}");
        assert!(self.hints.insert(target), "second hint for {target}");
    }

    fn check_response(&mut self, response: Result<WriteSuccess, WriteError>) {
        assert!(self.response.is_none(), "the write responded twice");
        if let Err((_, Some(_))) = &response {
            for quorum in &self.setup.quorums {
                let owners = self.nodes(quorum.members);
                assert!(
                    2 * owners.difference(&self.superseded).count() <= owners.len(),
                    "a retry is allowed although a majority may have served the write"
                );
            }
        }
        match &response {
            Ok(success) => self.check_success(success),
            Err((RequestError::QuorumUnavailable { .. }, _)) => assert!(self.sent.is_empty()),
            Err((error, _)) if error.outcome() == Outcome::Failed => {
                assert!(
                    !self.may_exist && self.in_flight.is_empty(),
                    "{error:?} reports a definite failure, but the write may exist"
                );
            }
            Err(_) => {}
        }
        self.response = Some(response);
    }

    fn check_success(&self, success: &WriteSuccess) {
        let distinct: BTreeSet<NodeId> = success.acknowledged.iter().copied().collect();
        assert_eq!(distinct.len(), success.acknowledged.len());
        let primary_of = |node: &NodeId| {
            let hint = self.acked.iter().find(|(acked, target)| acked == node && target.is_some());
            hint.and_then(|(_, target)| *target).unwrap_or(*node)
        };
        let stored: BTreeSet<NodeId> = distinct.iter().map(primary_of).collect();
        assert!(stored.iter().all(|node| self.is_synchronous(*node)));
        for quorum in &self.setup.quorums {
            let owners = self.nodes(quorum.members);
            let stored = &owners & &stored;
            assert!(stored.len() >= quorum.required as usize, "too few owners acknowledged");
            // The write must have been the newest version on min(W, majority) replicas.
            let required_newest = (quorum.required as usize).min(owners.len() / 2 + 1);
            assert!(
                !quorum.is_authoritative()
                    || stored.difference(&self.superseded).count() >= required_newest,
                "the write was the newest on too few replicas"
            );
        }
        for node in &distinct {
            assert!(self.acked.iter().any(|(acked, _)| acked == node), "{node} never acked");
            assert_eq!(success.fallbacks.contains(node), self.find_primary(*node).is_none());
        }
        for target in &success.hinted {
            let hint = self.acked.iter().any(|(_, hint_target)| *hint_target == Some(*target));
            assert!(hint || self.hints.contains(target), "no hint is stored for {target}");
        }
    }

    fn apply_event(&mut self, event: WriteModelEvent) {
        let (kind, index) = event;
        self.now = Moment(self.now.0 + 1);
        if kind == 0 {
            self.write.on_ack(NodeId(999), VersionRank::Newest, self.now);
        } else if kind == 1 {
            self.write.on_tick(self.now);
        } else if !self.in_flight.is_empty() {
            let (node, hint_for) = self.in_flight.swap_remove(index % self.in_flight.len());
            self.complete_request(kind, index, node, hint_for);
        }
        self.drain_effects();
    }

    /// Completes the request to `node` with an acknowledgment, a rejection or a transport failure.
    fn complete_request(&mut self, kind: u8, index: usize, node: NodeId, hint_for: Option<NodeId>) {
        match kind {
            2..=4 => {
                self.may_exist = true;
                self.applied.insert(node);
                self.acked.insert((node, hint_for));
                // A fallback stores the write as a hint without comparing versions, so it always
                // reports `Newest`.
                let rank = match index % 7 {
                    0 if hint_for.is_none() => VersionRank::SupersededBy(Version::NONE),
                    1 if hint_for.is_none() => VersionRank::Unknown,
                    _ => VersionRank::Newest,
                };
                if rank != VersionRank::Newest {
                    self.superseded.insert(node);
                }
                (2..=kind).for_each(|_| self.write.on_ack(node, rank, self.now));
            }
            5 | 6 => {
                let rejection = ReplicaRejection::ALL[index % ReplicaRejection::ALL.len()];
                if hint_for.is_none()
                    && rejection_prevents_hint(rejection, self.is_synchronous(node))
                {
                    self.overloaded.insert(node);
                }
                self.may_exist |= rejection.is_in_doubt();
                self.write.on_rejection(node, rejection, self.now);
            }
            7 => self.write.on_send_failed(node, self.now),
            _ => {
                self.may_exist = true;
                if kind == 8 {
                    self.applied.insert(node);
                }
                self.write.on_connection_lost(node, self.now);
            }
        }
    }

    /// Advances time to the write's deadline, and then delivers late acknowledgments for the
    /// requests that are still in flight.
    fn advance_to_deadline_and_deliver_late_acks(&mut self) {
        self.may_exist |= !self.in_flight.is_empty();
        self.applied.extend(self.in_flight.iter().map(|(node, _)| *node).filter(|n| n.0 % 2 == 0));
        self.write.on_tick(DEADLINE);
        self.drain_effects();
        assert!(self.write.is_done() && self.write.next_deadline().is_none());
        for (node, _) in std::mem::take(&mut self.in_flight) {
            self.write.on_ack(node, VersionRank::Newest, DEADLINE);
        }
        self.drain_effects();
    }

    fn check_final_state(&self) {
        let response = self.response.as_ref().expect("every write must respond by its deadline");
        let outcome = response.as_ref().err().map(|(error, _)| error.outcome());
        if matches!(outcome, Some(Outcome::NotAttempted | Outcome::Failed)) {
            assert!(self.applied.is_empty() && self.hints.is_empty(), "{response:?}");
            return;
        }
        let is_retried = matches!(response, Err((_, Some(_))));
        assert!(!(is_retried && self.has_reached_asynchronous_replica()));
        for PrimaryReplica { node, .. } in self.setup.primaries.iter().filter(|_| self.may_exist) {
            let covered = self.acked.iter().any(|(_, hint_target)| *hint_target == Some(*node))
                || self.acked.contains(&(*node, None))
                || self.hints.contains(node)
                || self.overloaded.contains(node)
                || (is_retried && !self.is_synchronous(*node));
            assert!(
                covered,
                "{node} has neither the write nor a hint, although the write may exist"
            );
        }
    }
}

prop_compose! {
    fn any_write_params()(len in 1usize..8)(
        reachable in prop::collection::vec(prop::bool::weighted(0.8), len),
        (quorums, regions) in any_quorums(len),
        fallback_regions in prop::collection::vec(prop::sample::select(&["0", "1"][..]), 0..4),
        sloppy in any::<bool>(),
    ) -> WriteParams {
        let primary = |(at, reachable): (usize, &bool)| {
            PrimaryReplica { node: NodeId(at as u64 + 1), reachable: *reachable }
        };
        let fallback = |(at, region): (usize, &&str)| Fallback {
            node: NodeId(100 + at as u64),
            substitutes_for: ReplicaSet::matching(&regions, |other| other == region),
        };
        WriteParams {
            primaries: reachable.iter().enumerate().map(primary).collect(),
            fallbacks: fallback_regions.iter().enumerate().map(fallback).collect(),
            quorums,
            awaited: ReplicaSet::default(),
            sloppy,
            is_version_fetched: false,
            deadline: DEADLINE,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn invariants_hold_for_any_event_order(
        setup in any_write_params(),
        steps in prop::collection::vec((0u8..10, any::<usize>()), 0..40),
    ) {
        let mut model = WriteModel::new(setup);
        steps.into_iter().for_each(|step| model.apply_event(step));
        model.advance_to_deadline_and_deliver_late_acks();
        model.check_final_state();
    }

    #[test]
    fn fault_free_write_succeeds(
        setup in any_write_params(),
        order in prop::collection::vec(any::<usize>(), 20),
    ) {
        let mut setup = setup;
        setup.quorums.retain(|quorum| quorum.is_authoritative());
        let up = setup.reachable_primaries();
        let is_available = |quorum: &OwnerQuorum| {
            // Fallbacks with the same set of primaries are in the same region.
            let substitutes = setup.fallbacks.iter().enumerate().filter(|(at, fallback)| {
                let region = fallback.substitutes_for;
                let earlier = setup.fallbacks[..*at].iter().filter(|f| f.substitutes_for == region);
                (earlier.count() as u32) < quorum.count(region) - quorum.count(region & up)
            });
            let substitutes = if setup.sloppy { substitutes.count() as u32 } else { 0 };
            quorum.count(up) + substitutes >= quorum.required
        };
        let mut model = WriteModel::new(setup.clone());
        order.into_iter().for_each(|index| model.apply_event((2, index - index % 7 + 2)));
        prop_assert_eq!(
            matches!(model.response, Some(Ok(_))),
            setup.quorums.iter().all(is_available)
        );
        prop_assert!(model.write.is_done(), "all contacted nodes have replied");
    }
}
