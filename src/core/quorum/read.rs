//! State machine for a quorum read: queries a read quorum (R) of replicas, merges their records and
//! repairs stale replicas.
//!
//! A record is a key's value or tombstone, with its version. The first replica returns its full
//! record and the others return only versions. The result is always the newest record that any
//! replica reported. If only the version of that record is known, the value is fetched from a
//! replica that has it. If a replica rejects the request, disconnects, or does not respond within
//! `hedge_after`, the next replica in the list is contacted.
//!
//! # Read repair
//!
//! With `blocking_repair`, the response waits until R replicas have stored the record as
//! the newest version of its key. A later quorum read then cannot return an older record. If a
//! replica has a newer version by the time the repair arrives, the replica reports that version,
//! and the read returns the newer record instead.
//!
//! Blocking repair also prevents a write from taking effect twice. If a majority of replicas report
//! a write as superseded, the writer retries it with a higher version. Had a read already returned
//! the first attempt, the value would then appear a second time. With blocking repair, a read
//! returns a write only after a quorum has stored it as the newest version, so a majority can no
//! longer report it as superseded.
//!
//! Without `blocking_repair`, stale replicas are repaired after the response. In both modes the
//! state machine keeps running until every contacted replica has replied or the deadline passes, so
//! that replicas that reply late are repaired too.
//!
//! If a read still waits for a blocking repair 500 ms after the hedge delay, it contacts another
//! replica too.
//!
//! # Partition transfers
//!
//! While the key's partition is being transferred, it has an old and a new set of owners, and only
//! one of the two sets serves reads. A majority read also makes sure that a quorum of the other set
//! stores the result ([`OwnerRole::Secondary`]). Otherwise one read could return an
//! unacknowledged write that reached only one set, and a later read from the other set could miss
//! that write.
//!
//! [`OwnerRole::Secondary`]: super::owners::OwnerRole::Secondary
//!
//! # Regions
//!
//! A read may have one [quorum](super::owners) for each region, and then needs the responses and the
//! blocking repair in each. It never contacts a primary that belongs to no quorum, so a read at a
//! local level stays in its region.
//!
//! # Minimum version
//!
//! A read with [`ReadParams::at_least`] starts as if a replica had already reported that version.
//! More replicas are contacted, even at level `one`, until a replica has that version or a newer
//! one. If none does, the read fails with [`RequestError::ContextNotReached`] instead of returning
//! an older record.
//!
//! At a local level, a read with a context queries only local owners. With another key's context, a
//! read may wait for a version that never existed.
//!
//! # Selected fields
//!
//! A replica with a large record answers a read of [`ReadParams::fields`] with an
//! [excerpt](crate::version::dvv::excerpt_of). Equal versions imply equal rows, so one excerpt is
//! the result if all replicas report its version. Excerpts can neither be merged nor repair a replica.
//! Any difference therefore ends the read with [`ReadSuccess::needs_whole_rows`].
//!
//! # Refilling replicas
//!
//! A replica is *refilling* if it has lost its data and is still copying it from other replicas
//! (`ReplicaReadResult::complete` is false). Its response never counts toward R, but its record is
//! still merged into the result. Because that record is durable, the replica does count toward the
//! quorum of a blocking repair.

#[cfg(test)]
mod properties;
mod replica;
mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::replica::{ReadReplicaState, RepairState, RequestState, ResponseState};
use crate::kv::{Outcome, RequestError};
use crate::message::{
    DataOrVersion, ReadMode, ReplicaReadResult, ReplicaRejection, SelectedFields, VersionRank,
};
use crate::quorum::owners::{OwnerQuorum, OwnerQuorums, ReplicaSet};
use crate::quorum::{PrimaryReplica, timeout_error};
use crate::types::{MergeStrategy, Moment, NodeId, ReplicaList, RowData, RowVersion, Version};
use crate::version::dvv::Context;

/// How much longer than the hedge delay a read relies on its blocking repairs. Unlike read
/// requests, they wait for the replica's disk.
const REPAIR_HEDGE_MARGIN: Duration = Duration::from_millis(500);

/// The parameters of one read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadParams {
    /// The first N distinct nodes of the preference list, in the order to contact them (nearest
    /// first). During a partition transfer, the other set of owners comes after them.
    pub primaries: ReplicaList<PrimaryReplica>,
    /// The quorums of the read. The authoritative ones, of which there is at least one, must
    /// respond, and come first. Secondary ones are allowed only with `blocking_repair`.
    pub quorums: OwnerQuorums,
    /// The keyspace's merge strategy. In a siblings keyspace, the result is the merge of all
    /// responses, and any replica whose row differs from it is stale.
    pub merge: MergeStrategy,
    /// The version that the client has already seen. The result is never older.
    pub at_least: Option<Version>,
    /// The causal context that the client has already seen. The result covers every write in it.
    pub seen: Option<Context>,
    /// Whether read repair is blocking: the response to the client waits until every quorum stores
    /// the record that is returned.
    pub blocking_repair: bool,
    /// Whether only the newest version is needed, and no value. In a CRDT keyspace, such a read also
    /// merges the clocks. It cannot repair replicas, so `blocking_repair` must not be set.
    pub version_only: bool,
    /// The fields of a record that the client needs, unless it needs all.
    pub fields: Option<SelectedFields>,
    /// How long to wait for a replica before contacting another one as well. `None` disables
    /// hedging.
    pub hedge_after: Option<Duration>,
    /// The deadline of the client request.
    pub deadline: Moment,
}

/// The next action that the coordinator must take for a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadEffect {
    /// Send a read request to a replica. Each replica has at most one read request in flight.
    SendRequest {
        /// The destination replica.
        to: NodeId,
        /// Whether to request the full record or only its version.
        want: ReadMode,
    },
    /// Send a stale replica the newest record.
    Repair {
        /// The destination replica.
        to: NodeId,
        /// The newest record.
        record: RowData,
        /// Whether the response to the client waits for this repair. Each replica has at most one
        /// blocking repair in flight. The coordinator need not pass replies to non-blocking repairs
        /// to the state machine.
        blocking: bool,
    },
    /// Respond to the client. Emitted exactly once.
    Respond(Result<ReadSuccess, RequestError>),
}

/// The result of a successful read, with the replicas to list in its receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSuccess {
    /// The newest record, which may be a tombstone. `None` if no contacted replica has a record.
    pub record: Option<RowData>,
    /// The newest version. Unlike `record`, it is also set by a `version_only` read.
    pub version: Option<Version>,
    /// The merged clocks, if this is a `version_only` read of a CRDT row that some replica has.
    pub clock: Option<Box<Context>>,
    /// The replicas whose responses counted toward the quorum.
    pub responded: ReplicaList<NodeId>,
    /// The replicas that acknowledged a repair before the response.
    pub repaired: Vec<NodeId>,
    /// Whether a read of selected fields has no result, and must be repeated without the selection.
    /// Otherwise its `record` may be an excerpt.
    pub needs_whole_rows: bool,
}

/// The state machine for one quorum read.
#[derive(Clone, Debug, Default)]
pub struct ReadQuorum {
    /// The parameters of the read. The client's causal context in `setup.seen` is cleared once the
    /// merged record covers every write in it.
    setup: ReadParams,
    replicas: ReplicaList<ReadReplicaState>,
    /// The newest version that any replica reported or that the client requires. Never decreases.
    newest: Option<RowVersion>,
    /// The newest record whose value has been received. It can be older than `newest` if a replica
    /// has reported a newer version whose value has not been fetched yet.
    record: Option<RowData>,
    /// Whether a replica has returned an excerpt. `record` may then be one too.
    has_excerpt: bool,
    /// The merge of the clocks that replicas have returned in place of records.
    clock: Option<Box<Context>>,
    /// Whether a replica that counts toward the quorum has returned a full record.
    value_counted: bool,
    rejections: Vec<(NodeId, ReplicaRejection)>,
    /// Whether a replica disconnected with a request in flight.
    any_lost: bool,
    /// When blocking repairs become overdue. `None` if they already are, or are not hedged.
    hedge_repairs_at: Option<Moment>,
    /// Whether the read contacts more replicas instead of relying on unacknowledged repairs.
    repairs_overdue: bool,
    /// Whether the result of the read has been determined.
    decided: bool,
    /// The result of the read, held until the coordinator polls it.
    response: Option<Result<ReadSuccess, RequestError>>,
    /// Whether the read has stopped, normally because its deadline has passed.
    expired: bool,
}

impl ReadQuorum {
    /// Starts a read. The caller must poll immediately.
    ///
    /// If too few replicas are reachable, the only effect is a `QuorumUnavailable` response.
    pub fn new(setup: ReadParams, now: Moment) -> Self {
        debug_assert!(setup.quorums.first().is_some_and(OwnerQuorum::is_authoritative));
        let hedge_after = setup.hedge_after.filter(|_| setup.blocking_repair);
        let mut read = ReadQuorum {
            hedge_repairs_at: hedge_after.map(|after| now + after + REPAIR_HEDGE_MARGIN),
            replicas: setup.primaries.iter().map(ReadReplicaState::new).collect(),
            newest: setup.at_least.map(RowVersion::from),
            setup,
            ..ReadQuorum::default()
        };
        // Fail before sending anything if any quorum has too few reachable replicas.
        let reachable = read.replicas_where(ReadReplicaState::is_uncontacted);
        let unavailable = read.setup.quorums.iter().find(|quorum| !quorum.is_met_by(reachable));
        if let Some(quorum) = unavailable {
            let error = RequestError::quorum_unavailable(quorum.required, quorum.count(reachable));
            read.expired = true;
            read.set_result(Err(error));
        }
        read.reevaluate(now);
        read
    }

    /// Handles a replica's response to a read request.
    pub fn on_response(&mut self, from: NodeId, found: ReplicaReadResult, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from && r.accepts_responses());
        if let Some(replica) = replica {
            replica.record_response(&found);
            if let Some(holding) = found.record {
                self.value_counted |= found.complete && matches!(holding, DataOrVersion::Data(_));
                self.merge_response(holding);
            }
        }
        self.reevaluate(now);
    }

    /// Handles a replica's rejection of a read request.
    pub fn on_rejection(&mut self, from: NodeId, rejection: ReplicaRejection, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from && r.has_pending_request());
        if let Some(replica) = replica {
            replica.fail_request();
            if rejection == ReplicaRejection::Corrupt {
                replica.mark_corrupt();
            }
            self.rejections.push((from, rejection));
        }
        self.reevaluate(now);
    }

    /// Handles a read request or repair that the transport definitely did not send.
    pub fn on_send_failed(&mut self, to: NodeId, now: Moment) {
        self.stop_waiting_for_replica(to);
        self.reevaluate(now);
    }

    /// Handles the loss of the connection to a replica. Messages in flight may have arrived.
    pub fn on_connection_lost(&mut self, peer: NodeId, now: Moment) {
        self.any_lost |= self.stop_waiting_for_replica(peer);
        self.reevaluate(now);
    }

    /// Handles a replica's acknowledgment that it has durably stored a blocking repair.
    ///
    /// `rank` reports whether the replica has a newer version. If the replica was sent several
    /// repairs, the caller must report only the reply to the latest one.
    pub fn on_repair_ack(&mut self, from: NodeId, rank: VersionRank, now: Moment) {
        if let Some(replica) = self.replicas.iter_mut().find(|r| r.node == from)
            && let Some(stored) = replica.record_repair_ack(rank)
            && !self.decided
        {
            // The replica may have a newer version than the one in the repair. The read must then
            // return that newer version.
            self.newest = self.newest.max(Some(stored));
        }
        self.reevaluate(now);
    }

    /// Handles a replica's rejection of a blocking repair. If the replica was sent several repairs,
    /// the caller must report only the reply to the latest one.
    pub fn on_repair_rejected(&mut self, from: NodeId, rejection: ReplicaRejection, now: Moment) {
        let replica = self.replicas.iter_mut().find(|r| r.node == from);
        if replica.is_some_and(ReadReplicaState::fail_repair) {
            self.rejections.push((from, rejection));
        }
        self.reevaluate(now);
    }

    /// Advances time, which may trigger a hedged request or the timeout.
    pub fn on_tick(&mut self, now: Moment) {
        self.reevaluate(now);
    }

    /// Returns the next effect. After `new` and after each event, call this method until it returns
    /// `None`.
    pub fn poll(&mut self) -> Option<ReadEffect> {
        if let Some((to, want)) = self.replicas.iter_mut().find_map(ReadReplicaState::poll_request)
        {
            // The local replica responds inline, so its excerpt can precede the other requests.
            let want = match (want, &self.setup.fields) {
                (ReadMode::Value, Some(_)) if self.has_excerpt => ReadMode::Version,
                (ReadMode::Value, Some(names)) => ReadMode::Fields(names.clone()),
                (want, _) => want,
            };
            return Some(ReadEffect::SendRequest { to, want });
        }
        // Until the read's result is decided, send repairs as blocking repairs. Once it is decided,
        // emit the response to the client before any repairs, so that the repairs do not delay the
        // response.
        if !self.decided
            && let Some(repair) = self.poll_repair(true)
        {
            return Some(repair);
        }
        if let Some(response) = self.response.take() {
            return Some(ReadEffect::Respond(response));
        }
        if self.decided { self.poll_repair(false) } else { None }
    }

    /// Returns the time at which `on_tick` must next be called: when the next hedged request is
    /// due, or at the deadline of the read.
    pub fn next_deadline(&self) -> Option<Moment> {
        if self.expired || self.is_done() {
            return None;
        }
        let hedge_after = self.setup.hedge_after.filter(|_| !self.decided);
        let oldest = self.replicas.iter().filter_map(ReadReplicaState::sent_at_unless_slow).min();
        let hedge = hedge_after.zip(oldest).map(|(after, since)| since + after);
        let repair_hedge = self.hedge_repairs_at.filter(|_| !self.decided);
        [hedge, repair_hedge, Some(self.setup.deadline)].into_iter().flatten().min()
    }

    /// Returns the replicas with a read request in flight, and the time each request was sent.
    pub fn in_flight_requests(&self) -> impl Iterator<Item = (NodeId, Moment)> {
        self.replicas.iter().filter_map(|replica| Some((replica.node, replica.sent_at()?)))
    }

    /// Returns true once no further event can have an effect, so the state machine can be dropped.
    pub fn is_done(&self) -> bool {
        self.decided
            && self.response.is_none()
            && !self
                .replicas
                .iter()
                .any(|r| r.is_request_queued() || r.repair == RepairState::Queued)
            && (self.expired || !self.replicas.iter().any(ReadReplicaState::has_pending_request))
    }
}

impl ReadQuorum {
    /// Re-evaluates the read after an event.
    fn reevaluate(&mut self, now: Moment) {
        if self.expired {
            return;
        }
        if self.needs_whole_rows() {
            self.stop();
            if !self.decided {
                self.set_result(Ok(ReadSuccess { needs_whole_rows: true, ..Default::default() }));
            }
            return;
        }
        // First, mark requests as slow if they have exceeded the hedge delay. The following steps
        // then do not expect a prompt response to those requests.
        if let Some(hedge_after) = self.setup.hedge_after.filter(|_| !self.decided) {
            self.replicas
                .iter_mut()
                .for_each(|replica| replica.mark_slow_if_overdue(now, hedge_after));
            self.repairs_overdue |= self.hedge_repairs_at.take_if(|at| now >= *at).is_some();
        }
        // If the newest version's value is missing, request it from a replica that reported that
        // version. Do this before considering replicas that have not been contacted yet.
        self.request_newest_value(now);
        if !self.decided {
            // Contact more replicas until the expected responses would be enough to complete the
            // read, or until no replica is left. Do this before `set_result_if_known`, so that the
            // read fails only if no other replica could help.
            while self.contact_replica(self.candidates_to_contact(), now) {}
            self.set_result_if_known();
        }
        self.plan_repairs();
        // Check the deadline last, so that a response that arrives at the deadline still counts.
        if now >= self.setup.deadline {
            self.finish_at_deadline();
        }
    }

    /// Requests the value of the newest version from a replica that reported that version. Does
    /// nothing if an in-flight request may already return the value. After the client has its
    /// response, the value is fetched only if a stale replica needs a repair.
    fn request_newest_value(&mut self, now: Moment) {
        let is_needed = !self.decided || self.replicas.iter().any(|replica| self.is_stale(replica));
        // In CRDT keyspaces every response already contains the full row.
        let is_needed = is_needed && !self.setup.merge.is_crdt();
        if !self.needs_full_record() || !is_needed || self.may_still_receive_value() {
            return;
        }
        let newest = self.newest;
        let holders = self.replicas.iter_mut();
        let holders = holders.filter(|r| r.can_fetch_value() && r.version == newest);
        // A replica may return an older version than it is known to store, for example if its
        // response predates a repair. Prefer the replica that has done so least often.
        if let Some(holder) = holders.min_by_key(|holder| holder.outdated_responses) {
            holder.request = RequestState::Queued { want: ReadMode::Value, since: now };
        }
    }

    /// Returns the replicas that could supply what the read still lacks. The set is empty if the
    /// requests in flight will complete the read when they succeed. Requests that have exceeded the
    /// hedge delay are not relied on.
    fn candidates_to_contact(&self) -> ReplicaSet {
        let expected = self.replicas_where(|r| {
            r.response == ResponseState::None && r.pending_read_mode_unless_slow().is_some()
        });
        // First, R replicas must respond.
        let responses = self.counted_responses() | expected;
        let lacking = self.authoritative_quorums().filter(|quorum| !quorum.is_met_by(responses));
        let candidates = ReplicaSet::members_of(lacking);
        if !candidates.is_empty() {
            return candidates;
        }
        // Second, the value of the newest version must be available.
        let quorums = &self.setup.quorums;
        if self.needs_full_record() {
            return match self.may_still_receive_value() {
                true => ReplicaSet::default(),
                false => ReplicaSet::members_of(quorums),
            };
        }
        if !self.setup.blocking_repair {
            return ReplicaSet::default();
        }
        // Third, a blocking repair needs every quorum. Count the replicas that already have the
        // newest record or can still be repaired in time. A replica with a stalled disk responds to
        // reads, but does not acknowledge repairs.
        let is_holder = |replica: &ReadReplicaState| match self.repairs_overdue {
            true => self.has_newest_version(replica),
            false => self.has_or_may_receive_newest_version(replica),
        };
        let holders = self.replicas_where(is_holder) | expected;
        ReplicaSet::members_of(quorums.iter().filter(|quorum| !quorum.is_met_by(holders)))
    }

    /// Returns whether the quorums of a blocking repair would be met if the replicas that match
    /// `is_holder` stored the newest record. Always true if this read does not use blocking repair.
    fn would_meet_repair_quorums(&self, is_holder: impl Fn(&ReadReplicaState) -> bool) -> bool {
        if !self.setup.blocking_repair || self.newest.is_none() {
            return true;
        }
        let holders = self.replicas_where(is_holder);
        self.setup.quorums.iter().all(|quorum| quorum.is_met_by(holders))
    }

    /// Returns whether the newest record is stored on enough replicas to be returned to the client.
    /// Always true if this read does not use blocking repair.
    fn is_newest_record_sufficiently_replicated(&self) -> bool {
        self.would_meet_repair_quorums(|replica| self.has_newest_version(replica))
    }

    /// Queues a request to the first uncontacted replica among `candidates`. Returns false if there
    /// is none.
    fn contact_replica(&mut self, candidates: ReplicaSet, now: Moment) -> bool {
        let next = candidates.positions().find(|index| self.replicas[*index].is_uncontacted());
        let Some(index) = next else { return false };
        // Request only the version if a value has arrived or is expected. CRDT rows are always
        // needed in full, because they are merged.
        let has_value = self.value_counted && !self.needs_full_record();
        let version_only = self.setup.version_only
            || (!self.setup.merge.is_crdt() && (has_value || self.may_still_receive_value()));
        let want = match version_only {
            true if self.setup.merge.is_crdt() => ReadMode::Clock,
            true => ReadMode::Version,
            false => ReadMode::Value,
        };
        self.replicas[index].request = RequestState::Queued { want, since: now };
        true
    }

    /// Decides the result if the read has succeeded or can no longer succeed.
    fn set_result_if_known(&mut self) {
        let is_pending =
            |r: &ReadReplicaState| r.response == ResponseState::None && r.has_pending_request();
        if !self.has_read_quorum() {
            // Fewer than R replicas have responded so far. Fail if there would be fewer than R
            // responses even if all requests in flight succeeded.
            let possible = self.counted_responses() | self.replicas_where(is_pending);
            if !self.authoritative_quorums().all(|quorum| quorum.is_met_by(possible)) {
                self.fail_read();
            }
        } else if self.needs_full_record() {
            // The value of the newest version has not been received. Fail once no request is left
            // that could return it.
            if !self.replicas.iter().any(ReadReplicaState::has_pending_request) {
                match self.context_not_reached_error() {
                    Some(error) => self.set_result(Err(error)),
                    None => self.fail_read(),
                }
            }
        } else if self.is_newest_record_sufficiently_replicated() {
            self.set_result(Ok(self.build_success()));
        } else if !self.would_meet_repair_quorums(|r| {
            self.has_or_may_receive_newest_version(r) || is_pending(r)
        }) {
            // Blocking repair can no longer reach enough replicas.
            self.fail_read();
        }
    }

    fn set_result(&mut self, response: Result<ReadSuccess, RequestError>) {
        self.decided = true;
        self.response = Some(response);
    }

    fn build_success(&self) -> ReadSuccess {
        let responded =
            self.counted_responses() & ReplicaSet::members_of(self.authoritative_quorums());
        let repaired = self.replicas_where(|replica| replica.repair == RepairState::Done);
        let node_at = |index: usize| self.replicas[index].node;
        ReadSuccess {
            record: self.newest_record().cloned(),
            version: self.newest.map(|newest| newest.version),
            clock: self.clock.clone(),
            responded: responded.positions().map(node_at).collect(),
            repaired: repaired.positions().map(node_at).collect(),
            needs_whole_rows: false,
        }
    }

    /// Sets the result to an error, because the read can no longer succeed.
    fn fail_read(&mut self) {
        let responded_or_pending =
            |r: &ReadReplicaState| r.response != ResponseState::None || r.has_pending_request();
        let any_effect = self.any_lost || self.replicas.iter().any(responded_or_pending);
        let (required, received) = self.required_and_received_counts();
        let error = RequestError::quorum_failed(
            required,
            received,
            self.rejections.clone(),
            if any_effect { Outcome::Unknown } else { Outcome::Failed },
        );
        self.replicas.iter_mut().for_each(ReadReplicaState::cancel_unsent_messages);
        self.set_result(Err(error));
    }

    /// Returns the required and received counts for an error message.
    ///
    /// The counts describe the first unmet requirement: R responses, then R replicas that store the
    /// result, then the quorum of the second owner set.
    fn required_and_received_counts(&self) -> (u32, u32) {
        let responses = self.counted_responses();
        // Of several quorums that lack responses, report one that can no longer get them.
        let possible = responses | self.replicas_where(ReadReplicaState::has_pending_request);
        let lacking = self.authoritative_quorums().filter(|quorum| !quorum.is_met_by(responses));
        if let Some(quorum) = lacking.min_by_key(|quorum| quorum.is_met_by(possible)) {
            return (quorum.required, quorum.count(responses));
        }
        let holders = self.replicas_where(|replica| self.has_newest_version(replica));
        let quorums = &self.setup.quorums;
        let quorum =
            quorums.iter().find(|quorum| !quorum.is_met_by(holders)).unwrap_or(&quorums[0]);
        let received = match quorum.is_authoritative() {
            true => quorum.count(holders).min(quorum.count(responses)),
            false => quorum.count(holders),
        };
        (quorum.required, received)
    }

    /// Schedules a repair for every stale replica. Before the read's result is decided, repairs are
    /// scheduled only if a blocking repair is needed, that is, if too few replicas store the newest
    /// record.
    fn plan_repairs(&mut self) {
        let needs_blocking_repair =
            self.has_read_quorum() && !self.is_newest_record_sufficiently_replicated();
        if self.newest_record().is_none() || !(self.decided || needs_blocking_repair) {
            return;
        }
        let newest = self.newest;
        let decided = self.decided;
        for replica in &mut self.replicas {
            if replica.is_version_known() && replica.version < newest {
                replica.plan_repair(newest, decided);
            }
        }
    }

    /// Returns the effect that sends the next queued repair, if there is one.
    fn poll_repair(&mut self, blocking: bool) -> Option<ReadEffect> {
        let record = self.record.as_ref()?;
        let to = self.replicas.iter_mut().find_map(|r| r.poll_repair(record.row_version()))?;
        Some(ReadEffect::Repair { to, record: record.clone(), blocking })
    }

    /// Stops waiting for a replica. Returns false if it had no request or repair in flight.
    fn stop_waiting_for_replica(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.replicas.iter_mut().find(|r| r.node == node) else {
            return false;
        };
        let was_pending = replica.has_pending_request();
        replica.fail_request();
        replica.fail_repair() || was_pending
    }

    /// Sends no more messages, and waits for no more replies.
    fn stop(&mut self) {
        self.expired = true;
        self.replicas.iter_mut().for_each(ReadReplicaState::cancel_unsent_messages);
    }

    /// Ends the read at its deadline, with a timeout if the result is still undecided.
    fn finish_at_deadline(&mut self) {
        self.stop();
        if !self.decided {
            let (required, received) = self.required_and_received_counts();
            self.set_result(Err(timeout_error(required, received, Outcome::Unknown)));
        }
    }
}
