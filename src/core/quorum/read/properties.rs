//! Property tests that check the invariants of a read under random event orders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::quorum::script::{DEADLINE, any_quorums};
use crate::types::{Incarnation, MergeStrategy, Timestamp};

/// A random test event. The first number selects the kind of event, and the second selects the
/// in-flight message or node that it affects.
type ReadModelEvent = (u8, usize);

/// A request to a node.
#[derive(Clone, Debug)]
enum ModelRequest {
    Read(ReadMode),
    Repair(RowData),
}

/// A reply in flight.
#[derive(Clone, Debug)]
enum ModelReply {
    Found(ReplicaReadResult),
    Repaired(VersionRank),
}

/// A simulated replica. It holds what the replica really stores, which the read under test learns
/// only from responses.
struct ModelReplica {
    record: Option<RowData>,
    complete: bool,
    /// Whether the replica is refilling (copying lost data from other replicas), or has ever
    /// rejected or missed a request. The test does not count such a replica when it decides whether
    /// the read should have succeeded.
    faulty: bool,
}

/// A model of the replicas, the network and the client of one read.
struct ReadModel {
    setup: ReadParams,
    read: ReadQuorum,
    now: Moment,
    nodes: BTreeMap<NodeId, ModelReplica>,
    requests: Vec<(NodeId, ModelRequest)>,
    replies: Vec<(NodeId, ModelReply)>,
    /// The replicas with a read request in flight.
    pending: BTreeSet<NodeId>,
    /// The replicas whose response was delivered and counts toward R. Responses from refilling
    /// replicas do not count.
    counted: BTreeSet<NodeId>,
    /// The newest version that each replica has reported.
    reported: BTreeMap<NodeId, Option<Version>>,
    newest: Option<Version>,
    /// The versions for which a replica has returned the full record, and not only the version.
    records: BTreeSet<Version>,
    last_timestamp: u64,
    /// Whether a concurrent write has changed any replica's record during the read.
    overwritten: bool,
    response: Option<Result<ReadSuccess, RequestError>>,
}

/// Returns a record with this timestamp. It is a tombstone if the timestamp is a multiple of 3.
fn record_at_timestamp(timestamp: u64) -> RowData {
    let version = Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
    let value =
        (!timestamp.is_multiple_of(3)).then(|| Bytes::copy_from_slice(&timestamp.to_be_bytes()));
    RowData::new(version, value)
}

fn version_of(record: &Option<RowData>) -> Option<Version> {
    record.as_ref().map(|record| record.version)
}

impl ReadModel {
    /// Creates the model. `timestamps` gives the timestamp of each primary's initial record.
    /// Timestamp 0 means that the replica has no record, and timestamp 4 marks it as refilling.
    fn new(setup: ReadParams, timestamps: &[u64]) -> Self {
        let node = |timestamp: u64| ModelReplica {
            record: (timestamp > 0).then(|| record_at_timestamp(timestamp)),
            complete: timestamp % 5 != 4,
            faulty: timestamp % 5 == 4,
        };
        let nodes =
            setup.primaries.iter().zip(timestamps).map(|(p, timestamp)| (p.node, node(*timestamp)));
        let mut model = ReadModel {
            read: ReadQuorum::new(setup.clone(), Moment(0)),
            nodes: nodes.collect(),
            setup,
            now: Moment(0),
            requests: Vec::new(),
            replies: Vec::new(),
            pending: BTreeSet::new(),
            counted: BTreeSet::new(),
            reported: BTreeMap::new(),
            newest: None,
            records: BTreeSet::new(),
            last_timestamp: 100,
            overwritten: false,
            response: None,
        };
        model.drain_effects();
        model
    }

    fn drain_effects(&mut self) {
        while let Some(effect) = self.read.poll() {
            match effect {
                ReadEffect::SendRequest { to, want } => self.send_request(to, want),
                ReadEffect::Repair { to, record, blocking } => {
                    self.check_and_send_repair(to, record, blocking)
                }
                ReadEffect::Respond(response) => self.on_client_response(response),
            }
        }
    }

    fn send_request(&mut self, to: NodeId, want: ReadMode) {
        let reachable = |primary: &PrimaryReplica| primary.node == to && primary.reachable;
        assert!(
            self.setup.primaries.iter().any(reachable),
            "request sent to unreachable node {to}"
        );
        assert!(self.setup.is_in_quorum(&to), "request sent to {to}, which is in no quorum");
        assert!(self.pending.insert(to), "second request sent to {to} while one is in flight");
        self.requests.push((to, ModelRequest::Read(want)));
    }

    fn check_and_send_repair(&mut self, to: NodeId, record: RowData, blocking: bool) {
        assert_eq!(blocking, self.response.is_none());
        assert!(!blocking || self.setup.blocking_repair);
        assert!(
            self.records.contains(&record.version),
            "repair contains a record that no replica returned"
        );
        assert!(self.reported.get(&to).is_some_and(|reported| *reported < Some(record.version)));
        self.requests.push((to, ModelRequest::Repair(record)));
    }

    fn on_client_response(&mut self, result: Result<ReadSuccess, RequestError>) {
        assert!(self.response.is_none(), "the read responded twice");
        match &result {
            Ok(success) => self.check_success(success),
            Err(RequestError::QuorumUnavailable { .. }) => assert!(self.requests.is_empty()),
            Err(RequestError::QuorumFailed { outcome, .. }) => self.check_failure(*outcome),
            Err(RequestError::Timeout { .. }) => assert!(self.now >= DEADLINE),
            Err(RequestError::ContextNotReached { required_version, newest, .. }) => {
                assert_eq!(Some(*required_version), self.setup.at_least);
                assert_eq!(*newest, self.reported.values().copied().max().flatten());
                assert!(
                    *newest < Some(*required_version),
                    "the read failed although the required version was found"
                );
                assert!(self.pending.is_empty(), "the read failed with a request still in flight");
            }
            Err(other) => panic!("unexpected error from a quorum read: {other:?}"),
        }
        self.response = Some(result);
    }

    /// Checks that a successful read is consistent with the responses that the replicas sent.
    fn check_success(&self, success: &ReadSuccess) {
        let responded: BTreeSet<NodeId> = success.responded.iter().copied().collect();
        assert_eq!(responded.len(), success.responded.len());
        assert!(responded.is_subset(&self.counted));
        let responders = ReplicaSet::of_nodes(&self.setup.primaries, &success.responded);
        let authoritative = || self.setup.quorums.iter().filter(|quorum| quorum.is_authoritative());
        assert!(authoritative().all(|quorum| quorum.is_met_by(responders)));
        assert_eq!(responders & ReplicaSet::members_of(authoritative()), responders);
        assert_eq!(
            version_of(&success.record),
            self.newest,
            "the result is not the newest reported version"
        );
        assert!(
            version_of(&success.record) >= self.setup.at_least,
            "the result is older than the client has seen"
        );
        let Some(returned) = &success.record else { return };
        assert_eq!(
            *returned,
            record_at_timestamp(returned.version.timestamp.0),
            "the result has a value that was never written"
        );
        let holds =
            |node: &&NodeId| version_of(&self.nodes[*node].record) >= Some(returned.version);
        let enough = |(nodes, required): (Vec<NodeId>, usize)| {
            nodes.iter().filter(holds).count() >= required
        };
        assert!(
            !self.setup.blocking_repair
                || self.setup.owner_sets_with_quorum_sizes().into_iter().all(enough)
        );
    }

    /// Checks that the read failed only because too few replicas were healthy or none returned the
    /// newest value.
    fn check_failure(&self, outcome: Outcome) {
        let healthy = |node: &&NodeId| !self.nodes[*node].faulty && self.setup.is_reachable(node);
        let enough = self
            .setup
            .owner_sets_with_quorum_sizes()
            .into_iter()
            .all(|(nodes, required)| nodes.iter().filter(healthy).count() >= required);
        let required_version = self.newest.max(self.setup.at_least);
        let has_value = required_version.is_none_or(|required_version| {
            self.records.iter().any(|version| *version >= required_version)
        });
        assert!(!enough || !has_value, "the read failed although it could have succeeded");
        assert!(outcome == Outcome::Unknown || self.counted.is_empty());
    }

    fn apply_event(&mut self, step: ReadModelEvent) {
        let (kind, index) = step;
        match kind {
            0..=3 => self.deliver_request(index),
            4..=7 => self.deliver_reply(index, false),
            8 => self.deliver_reply(index, true),
            9 => self.now = self.now + Duration::from_millis(index as u64 % 8),
            10 => self.apply_concurrent_write(index),
            _ => self.inject_fault(kind, index),
        }
        self.read.on_tick(self.now);
        self.drain_effects();
    }

    /// Delivers a request to its node.
    fn deliver_request(&mut self, index: usize) {
        if self.requests.is_empty() {
            return;
        }
        let (to, request) = self.requests.swap_remove(index % self.requests.len());
        let node = self.nodes.get_mut(&to).expect("node exists");
        let reply = match request {
            ModelRequest::Read(want) => ModelReply::Found(node.read(want)),
            ModelRequest::Repair(record) => {
                let rank = match version_of(&node.record) {
                    Some(stored) if stored > record.version => VersionRank::SupersededBy(stored),
                    _ => {
                        node.record = Some(record);
                        VersionRank::Newest
                    }
                };
                ModelReply::Repaired(rank)
            }
        };
        self.replies.push((to, reply));
    }

    /// Delivers a reply. If `twice` is set, a duplicate stays in flight.
    fn deliver_reply(&mut self, index: usize, twice: bool) {
        if self.replies.is_empty() {
            return;
        }
        let (from, reply) = self.replies.swap_remove(index % self.replies.len());
        match reply {
            ModelReply::Repaired(rank) => {
                if let VersionRank::SupersededBy(newer) = rank {
                    // A newer version that is discovered after the client's response does not
                    // change the read's result. The writer of that version is responsible for
                    // replicating it.
                    let accepted = self.response.is_none().then_some(newer);
                    self.newest = self.newest.max(accepted);
                    let reported = self.reported.entry(from).or_default();
                    *reported = (*reported).max(Some(newer));
                }
                self.read.on_repair_ack(from, rank, self.now);
            }
            ModelReply::Found(found) => {
                self.record_response(from, &found);
                if twice {
                    self.replies.push((from, ModelReply::Found(found.clone())));
                }
                self.read.on_response(from, found, self.now);
            }
        }
    }

    fn record_response(&mut self, from: NodeId, found: &ReplicaReadResult) {
        self.pending.remove(&from);
        let version = found.record.as_ref().map(|record| record.version().version);
        if let Some(DataOrVersion::Data(record)) = &found.record {
            self.records.insert(record.version);
        }
        let reported = self.reported.entry(from).or_default();
        *reported = version.max(*reported);
        self.newest = self.newest.max(version);
        if found.complete {
            self.counted.insert(from);
        }
    }

    /// Applies a concurrent write from another client to one node.
    fn apply_concurrent_write(&mut self, index: usize) {
        self.last_timestamp += 1;
        self.overwritten = true;
        let position = index % self.nodes.len();
        let node = self.nodes.values_mut().nth(position).expect("index is in bounds");
        node.record = Some(record_at_timestamp(self.last_timestamp));
    }

    /// Fails a request in flight: it is rejected, not sent, or lost with its connection.
    fn inject_fault(&mut self, kind: u8, index: usize) {
        if self.requests.is_empty() {
            return;
        }
        let (to, request) = self.requests.swap_remove(index % self.requests.len());
        self.nodes.get_mut(&to).expect("node exists").faulty = true;
        let rejection = ReplicaRejection::ALL[index % ReplicaRejection::ALL.len()];
        match (kind, request) {
            (11, ModelRequest::Read(_)) if rejection == ReplicaRejection::Corrupt => {
                self.mark_record_corrupt(to)
            }
            (11, ModelRequest::Read(_)) => self.read.on_rejection(to, rejection, self.now),
            (11, ModelRequest::Repair(_)) => self.read.on_repair_rejected(to, rejection, self.now),
            (12, _) => self.read.on_send_failed(to, self.now),
            _ => self.disconnect_node(to),
        }
        self.pending.remove(&to);
    }

    /// Makes the node detect that its record is corrupt, which invalidates its earlier responses.
    fn mark_record_corrupt(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).expect("node exists").record = None;
        self.replies.retain(|(from, _)| *from != node);
        self.counted.remove(&node);
        self.reported.insert(node, None);
        self.read.on_rejection(node, ReplicaRejection::Corrupt, self.now);
    }

    /// Drops the connection to `node`. Read responses that the node has already sent may still be
    /// delivered.
    fn disconnect_node(&mut self, node: NodeId) {
        self.requests.retain(|(to, _)| *to != node);
        self.replies.retain(|(from, reply)| *from != node || matches!(reply, ModelReply::Found(_)));
        self.read.on_connection_lost(node, self.now);
    }

    /// Delivers all messages in flight.
    fn deliver_all_messages(&mut self) {
        while !self.requests.is_empty() || !self.replies.is_empty() {
            self.apply_event((0, 0));
            self.apply_event((4, 0));
        }
    }

    fn advance_to_deadline(&mut self) {
        self.now = DEADLINE;
        self.read.on_tick(self.now);
        self.drain_effects();
        assert!(self.response.is_some(), "every read must respond by its deadline");
        assert!(self.read.is_done() && self.read.next_deadline().is_none());
    }
}

impl ReadParams {
    fn is_in_quorum(&self, node: &NodeId) -> bool {
        self.owner_sets_with_quorum_sizes().iter().any(|(nodes, _)| nodes.contains(node))
    }

    fn is_reachable(&self, node: &NodeId) -> bool {
        self.primaries.iter().any(|primary| primary.node == *node && primary.reachable)
    }

    /// Returns each owner set with its quorum size.
    fn owner_sets_with_quorum_sizes(&self) -> Vec<(Vec<NodeId>, usize)> {
        let describe = |quorum: &OwnerQuorum| {
            let nodes = quorum.members.positions().map(|position| self.primaries[position].node);
            (nodes.collect(), quorum.required as usize)
        };
        self.quorums.iter().map(describe).collect()
    }
}

impl ModelReplica {
    fn read(&self, want: ReadMode) -> ReplicaReadResult {
        let holding = self.record.clone().map(|record| match want {
            ReadMode::Value | ReadMode::Fields(_) => DataOrVersion::Data(record),
            ReadMode::Version | ReadMode::Clock => DataOrVersion::Version(record.row_version()),
        });
        ReplicaReadResult { record: holding, complete: self.complete }
    }
}

prop_compose! {
    fn any_read_params()(len in 1usize..8)(
        reachable in prop::collection::vec(prop::bool::weighted(0.85), len),
        (quorums, _) in any_quorums(len),
        (blocking_repair, hedge, seen) in any::<(bool, bool, bool)>(),
        at_least in 1u64..7,
    ) -> ReadParams {
        let primary = |(at, reachable): (usize, &bool)| {
            PrimaryReplica { node: NodeId(at as u64 + 1), reachable: *reachable }
        };
        let quorums = quorums.into_iter();
        ReadParams {
            primaries: reachable.iter().enumerate().map(primary).collect(),
            quorums: quorums.filter(|quorum| blocking_repair || quorum.is_authoritative()).collect(),
            merge: MergeStrategy::Lww,
            seen: None,
            at_least: seen.then(|| record_at_timestamp(at_least).version),
            blocking_repair,
            version_only: false,
            fields: None,
            hedge_after: hedge.then(|| Duration::from_millis(10)),
            deadline: DEADLINE,
        }
    }
}

/// Generates the initial timestamp of each primary. The range is small, so that replicas often
/// agree.
fn any_initial_timestamps(choices: std::ops::Range<u64>) -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(choices, 7)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn invariants_hold_for_any_event_order(
        setup in any_read_params(),
        timestamps in any_initial_timestamps(0..6),
        steps in prop::collection::vec((0u8..14, any::<usize>()), 0..60),
    ) {
        let mut model = ReadModel::new(setup, &timestamps);
        steps.into_iter().for_each(|step| model.apply_event(step));
        model.advance_to_deadline();
        model.deliver_all_messages();
    }

    #[test]
    fn fault_free_read_succeeds_and_repairs_responding_replicas(
        setup in any_read_params(),
        timestamps in any_initial_timestamps(0..4),
        steps in prop::collection::vec((0u8..11, any::<usize>()), 0..60),
    ) {
        let enough = setup.owner_sets_with_quorum_sizes().into_iter().all(|(nodes, required)| {
            nodes.iter().filter(|node| setup.is_reachable(node)).count() >= required
        });
        let mut model = ReadModel::new(setup.clone(), &timestamps);
        steps.into_iter().for_each(|step| model.apply_event(step));
        model.deliver_all_messages();
        let is_behind = matches!(model.response, Some(Err(RequestError::ContextNotReached { .. })));
        prop_assert_eq!(matches!(model.response, Some(Ok(_))), enough && !is_behind);
        let reached = model.nodes.iter().filter(|(node, _)| setup.is_reachable(node) && setup.is_in_quorum(node));
        let newest = reached.filter_map(|(_, node)| version_of(&node.record)).max();
        prop_assert!(!is_behind || newest < setup.at_least || model.overwritten);
        prop_assert!(model.read.is_done());
        for node in &model.counted {
            let stored = version_of(&model.nodes[node].record);
            // Every responding replica must have been repaired, unless the read failed because no
            // replica had the client's minimum version (`is_behind`). Such a read has no record to
            // send as a repair.
            prop_assert!(is_behind || stored >= model.newest, "{} was not repaired", node);
        }
    }
}
