//! Coordinates quorum reads: selects replicas, sends the read requests and read repairs, and sends
//! a hedged request to another replica if one is slow.

mod chunks;

use std::collections::BTreeSet;
use std::sync::Weak;

use bytes::Bytes;
use coterie_core::kv::{
    Guarantee, Outcome, QuorumSize, Receipt, Reply, RequestError, RequestOptions,
};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    DataOrVersion, Message, Read, ReadMode, ReadReply, ReplicaReadResult, ReplicaRejection,
    WriteAck,
};
use coterie_core::plant;
use coterie_core::quorum::gate::Origin;
use coterie_core::quorum::owners::{OwnerQuorums, OwnerRole, ReplicaSet};
use coterie_core::quorum::read::{ReadEffect, ReadParams, ReadQuorum, ReadSuccess};
use coterie_core::quorum::selection::WorkKind;
use coterie_core::quorum::{PrimaryReplica, timeout_error};
use coterie_core::types::level::Level;
use coterie_core::types::{
    Key, KeyspaceId, MergeStrategy, Moment, NodeId, PartitionId, ReplicaList, Row, RowData, Version,
};
use coterie_core::version::content::CrdtContent;
use coterie_core::version::dvv::{Context, CrdtRow};
use coterie_net::transport::SendError;
use futures_util::FutureExt;
use futures_util::future::{Either, ready};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::context::traces::{READ_SPAN, Span};
use crate::quorum::key_request::KeyRequest;
use crate::quorum::rule::QuorumRule;
use crate::quorum::{Coordinator, RequestKind};
use crate::replica::KeyLookup;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::WriteRoute;
use crate::topology::{AccessKind, Topology};

/// The maximum number of concurrent version or clock reads for the keys of a batch.
pub(super) const MAX_CONCURRENT_READS: usize = 256;

/// The result of one attempt of a quorum read.
type ReadResult = Result<ReadSuccess, RequestError>;

/// One replica's response to a read.
type ReplicaResponse = Result<ReplicaReadResult, ReplicaRejection>;

/// The effects of one event, which are executed after the read's lock is released. The inline
/// capacity covers the requests of a majority read of three replicas.
type ReadEffects = SmallVec<ReadEffect, 2>;

/// A quorum read in flight.
pub(crate) struct ReadOperation {
    /// The state machine of the read, which performs no I/O.
    core: ReadQuorum,
    /// The key lookup to send to replicas. Its `want` field, which selects what a replica returns,
    /// is set separately for each request.
    lookup: KeyLookup,
    /// The channel that delivers the result to the client's task. `None` once the client has its
    /// result.
    client: Option<oneshot::Sender<ReadResult>>,
}

impl Coordinator {
    /// Reads a key at a read quorum. If `one` is true, the client expects a single value, so a key
    /// with several siblings is an error.
    pub(super) async fn read(
        &self,
        key_request: &KeyRequest<'_>,
        one: bool,
    ) -> Result<Reply, RequestError> {
        // Validate the client's causal context. Only a CRDT keyspace needs the parsed context here.
        // In a last-write-wins keyspace the context is a single version, which `plan_read` later
        // uses as the minimum version to return.
        let seen = match key_request.keyspace.merge_strategy().is_crdt() {
            false => key_request.options.last_seen_version().map(|_| None)?,
            true => key_request.options.causal_context(key_request.keyspace, key_request.key)?,
        };
        let (record, receipt) = self.read_row(key_request, seen).await?;
        let wall_ms = || self.ownership.replica.clock.expiry_check_ms();
        let KeyRequest { keyspace, key, .. } = *key_request;
        let reply = build_reply(record, receipt, keyspace, key, &BTreeSet::new(), wall_ms);
        match reply.siblings.len() {
            siblings if one && siblings > 1 => Err(RequestError::SeveralSiblings { siblings }),
            _ => Ok(reply),
        }
    }

    /// Reads the record of a key at a read quorum, and retries if the ring changes. `seen` is the
    /// client's causal context in a CRDT keyspace: the writes that the result must include.
    pub(super) async fn read_row(
        &self,
        key_request: &KeyRequest<'_>,
        seen: Option<Context>,
    ) -> Result<(Option<RowData>, Receipt), RequestError> {
        let (read, receipt) =
            self.read_at_quorum(key_request, ReadMode::Value, seen.as_ref()).await?;
        Ok(into_record_and_receipt(read, receipt))
    }

    /// Returns the merged clocks of a read quorum, or `None` if none of its replicas has the key.
    /// The result covers `seen`. Retries if the ring changes, and repairs no replica.
    pub(super) async fn read_clock(
        &self,
        key_request: &KeyRequest<'_>,
        seen: Option<&Context>,
    ) -> Result<(Option<Context>, Receipt), RequestError> {
        let (read, receipt) = self.read_at_quorum(key_request, ReadMode::Clock, seen).await?;
        let receipt = Receipt { version: read.version, acknowledged: read.responded, ..receipt };
        Ok((read.clock.map(|clock| *clock), receipt))
    }

    /// Reads the owners of a key, nearest first, until their merged row covers the writes in `seen`
    /// that are above the reap floor. Returns `None` if that fails, or if the key has no row.
    pub(super) async fn read_row_covering(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
        seen: Context,
        deadline: Moment,
    ) -> Option<RowData> {
        let guarantee = Guarantee::for_quorum(Some(QuorumSize::Level(Level::One)), None);
        let options = RequestOptions { guarantee, ..RequestOptions::default() };
        let started = self.ownership.env.now();
        let key_request = KeyRequest { keyspace, key, options: &options, started, deadline };
        let (record, _) = self.read_row(&key_request, Some(seen)).await.ok()?;
        record
    }

    /// Reads a key at a read quorum, and retries if the ring changes. The receipt describes only
    /// the quorum. The caller adds the version and the replicas from the result.
    pub(super) async fn read_at_quorum(
        &self,
        key_request: &KeyRequest<'_>,
        want: ReadMode,
        seen: Option<&Context>,
    ) -> Result<(ReadSuccess, Receipt), RequestError> {
        let KeyRequest { keyspace, options, started, deadline, .. } = *key_request;
        loop {
            let topology = self.ownership.topology.load();
            let rule = self.quorum_rule(&topology, keyspace, AccessKind::Read, options)?;
            let partition = rule.placement.ring.partition_of(key_request.key);
            let summary = rule.summarize(rule.placement.ring_for_reads(partition), partition)?;
            let lookup = client_lookup(key_request, &topology, partition, want.clone());
            let mut setup = self.plan_read(&topology, &rule, partition, key_request, seen)?;
            if want == ReadMode::Clock {
                // The other quorums would only receive repairs.
                setup.quorums.retain(|quorum| quorum.is_authoritative());
                setup.version_only = true;
                setup.blocking_repair = false;
            } else if let ReadMode::Fields(names) = &want
                && topology.state.version() >= ReadMode::FIELDS_VERSION
            {
                setup.fields = Some(names.clone());
            }
            let error = match self.start_read_attempt(setup, lookup, started).await {
                Ok(read) => {
                    return Ok((read, summary.to_receipt(&topology, self.ownership.local_id)));
                }
                Err(error) => error,
            };
            Box::pin(self.wait_for_newer_ring(error, topology.epoch, started, deadline)).await?;
        }
    }

    /// Returns the newest version of a key on each of a write's quorums: on W replicas, or on a
    /// majority if that is fewer. Does not read the value or repair replicas.
    pub(super) async fn fetch_newest_version(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
        deadline: Moment,
    ) -> Result<Option<Version>, RequestError> {
        let KeyRequest { keyspace, key, options, .. } = *key_request;
        let now = self.ownership.env.now();
        let rule = self.quorum_rule(topology, keyspace, AccessKind::Write, options)?;
        let partition = rule.placement.ring.partition_of(key);
        let ring = rule.placement.ring_for_reads(partition);
        let setup = self.select_replicas(topology, ring.primaries(partition), now, |primaries| {
            let mut quorums = rule.quorums(ring, partition, primaries, OwnerRole::Authoritative)?;
            for quorum in &mut quorums {
                quorum.required = quorum.required.min(quorum.majority());
            }
            Ok(quorums)
        });
        let setup = ReadParams { version_only: true, deadline, ..setup? };
        let key_request = KeyRequest { deadline, ..*key_request };
        let lookup = client_lookup(&key_request, topology, partition, ReadMode::Version);
        Ok(self.start_read_attempt(setup, lookup, now).await?.version)
    }

    /// Selects the replicas and the repair mode for a read.
    fn plan_read(
        &self,
        topology: &Topology,
        rule: &QuorumRule<'_>,
        partition: PartitionId,
        key_request: &KeyRequest<'_>,
        seen: Option<&Context>,
    ) -> Result<ReadParams, RequestError> {
        let KeyRequest { keyspace, options, started, deadline, .. } = *key_request;
        let ring = rule.placement.ring_for_reads(partition);
        let ReadParams { mut primaries, mut quorums, hedge_after, .. } =
            self.select_replicas(topology, ring.primaries(partition), started, |primaries| {
                rule.quorums(ring, partition, primaries, OwnerRole::Authoritative)
            })?;
        // During a transfer, the partition has an old and a new set of owners. This read queries
        // one set, but a later read may query the other. A majority read must therefore also make
        // sure that its result is stored on a quorum of the other set. Otherwise a later majority
        // read could return an older value than this one. At a local level, the read therefore fails
        // like a write if the other set has no owner in this region.
        let is_majority = quorums.iter().all(|quorum| quorum.required >= quorum.majority());
        if let Some(other) = rule.placement.write_only_ring(partition)
            && is_majority
        {
            self.append_missing_owners(&mut primaries, topology, other.primaries(partition));
            quorums.extend(rule.quorums(other, partition, &primaries, OwnerRole::Secondary)?);
        }
        let blocking_repair = quorums.len() > 1 || quorums[0].required > 1;
        let version_seen = options.last_seen_version().unwrap_or_default();
        // Do not wait for a version at or below the reap floor. All owners have already received
        // that version, and if its row was purged, the wait would never succeed.
        let floor = topology.agreed_floor((keyspace, partition)).at;
        let at_least = version_seen.filter(|seen| seen.timestamp > floor);
        plant!(ContextIgnored, let at_least = None);
        // The read also waits until replicas have the writes named in the client's causal context,
        // again except for those at or below the reap floor.
        let seen = seen.cloned().map(|seen| seen.retain_entries_later_than(floor));
        let seen = seen.filter(|context| !context.is_empty());
        plant!(ContextIgnored, let seen = None);
        Ok(ReadParams {
            primaries,
            quorums,
            merge: keyspace.merge_strategy(),
            at_least,
            seen,
            blocking_repair,
            version_only: false,
            fields: None,
            hedge_after,
            deadline,
        })
    }

    /// Returns read parameters in which the primaries, the quorums and the hedge delay are set. The
    /// primaries are those of `owners` that belong to a quorum, in the order in which to contact
    /// them. `quorums_among` returns the quorums for a list of primaries.
    fn select_replicas(
        &self,
        topology: &Topology,
        owners: &[NodeId],
        now: Moment,
        quorums_among: impl Fn(&[PrimaryReplica]) -> Result<OwnerQuorums, RequestError>,
    ) -> Result<ReadParams, RequestError> {
        let mut primaries = ReplicaList::new();
        self.append_missing_owners(&mut primaries, topology, owners);
        let mut quorums = quorums_among(&primaries)?;
        let is_by_region = quorums.len() > 1 || quorums[0].members.len() as usize != owners.len();
        if is_by_region {
            let members = ReplicaSet::members_of(&quorums);
            primaries = members.positions().map(|position| primaries[position]).collect();
        }
        let required = quorums.iter().map(|quorum| quorum.required).sum();
        let mut hedge_after = self.selector.lock().order_for_read(&mut primaries, required, now);
        if quorums.len() > 1 {
            // The read waits for every region, not only for the nearest replicas.
            let nodes = primaries.iter().map(|primary| primary.node);
            let network_delay = self.selector.lock().latencies(WorkKind::Read).network_delay(nodes);
            hedge_after = hedge_after.map(|after| after.max(network_delay));
        }
        if is_by_region {
            // Quorums refer to the primaries by position, and the positions have changed.
            quorums = quorums_among(&primaries)?;
        }
        Ok(ReadParams { primaries, quorums, hedge_after, ..ReadParams::default() })
    }

    /// Starts one attempt of a read, and returns a future for its result.
    ///
    /// The local replica is read inline, before the read is registered as pending and before any
    /// message is sent. If this node is a replica, a read at consistency level `one` therefore
    /// normally completes without either step.
    fn start_read_attempt(
        &self,
        setup: ReadParams,
        lookup: KeyLookup,
        started: Moment,
    ) -> impl Future<Output = ReadResult> + use<> {
        let required = setup.quorums[0].required;
        let mut core = ReadQuorum::new(setup, started);
        let mut effects = ReadEffects::new();
        let mut decided = None;
        while let Some(effect) = core.poll() {
            match effect {
                ReadEffect::SendRequest { to, ref want } if to == self.ownership.local_id => {
                    match self.read_local(&lookup, want.clone()) {
                        // `read_local` returns `None` if the read may block on the disk. In that
                        // case, postpone the local read until the operation is registered.
                        Some(outcome) => apply_replica_response(&mut core, to, outcome, started),
                        None => effects.push(effect),
                    }
                }
                ReadEffect::Respond(result) => decided = Some(result),
                effect => effects.push(effect),
            }
        }
        match decided {
            // Fast path: the local replica completed the read, so it never has to be registered in
            // the table of pending reads.
            Some(result) if core.is_done() && effects.is_empty() => Either::Left(ready(result)),
            // The client's result is ready, but requests to replicas or read repairs are still
            // outstanding. Register the read so that they can finish in the background.
            Some(result) => {
                let operation = Box::new(ReadOperation { core, lookup, client: None });
                let request = RequestKind::Read.request_id(self.register_read(operation, effects));
                self.track_request_awaiting_replicas(request, self.ownership.env.now());
                Either::Left(ready(result))
            }
            None => {
                let (client, result) = oneshot::channel();
                let operation = Box::new(ReadOperation { core, lookup, client: Some(client) });
                self.register_read(operation, effects);
                // The sender is dropped without a result only if the node shuts down.
                let lost = move |_| Err(timeout_error(required, 0, Outcome::Unknown));
                Either::Right(result.map(move |result| result.unwrap_or_else(lost)))
            }
        }
    }

    /// Registers a read and executes its initial effects. Returns the operation ID.
    fn register_read(&self, operation: Box<ReadOperation>, mut effects: ReadEffects) -> u64 {
        let timer = operation.core.next_deadline();
        let lookup = operation.lookup.clone();
        // Register the read before sending, so that replies can find it.
        let op_id = self.reads.insert_with_timer(operation, timer);
        if let Some(timer) = timer {
            self.deadlines.schedule(timer);
        }
        let now = self.ownership.env.now();
        for effect in effects.drain(..) {
            self.execute_read_effect(op_id, &lookup, effect, now);
        }
        op_id
    }

    /// Handles a replica's reply to a read request, which arrived at `now`.
    pub(crate) fn on_read_reply(&self, from: NodeId, reply: ReadReply, now: Moment) {
        let ReadReply { request, mut outcome } = reply;
        let Some((RequestKind::Read, op_id)) = RequestKind::split_request_id(request) else {
            return;
        };
        if let Ok(found) = &mut outcome
            && let Some(DataOrVersion::Data(record) | DataOrVersion::Excerpt(record)) =
                &mut found.record
            && self.ownership.replica.admission.memory.track_peer_record(record).is_err()
        {
            outcome = Err(ReplicaRejection::Overloaded);
        }
        let mut sent_at = None;
        self.apply_read_event(op_id, now, |core| {
            sent_at = core.in_flight_requests().find(|(node, _)| *node == from).map(|(_, at)| at);
            apply_replica_response(core, from, outcome, now);
        });
        let latency = sent_at.map(|sent_at| now.since(sent_at));
        self.selector.lock().on_response(WorkKind::Read, from, latency, now);
    }

    pub(super) fn on_read_repair_reply(
        &self,
        from: NodeId,
        op_id: u64,
        outcome: Result<WriteAck, ReplicaRejection>,
        now: Moment,
    ) {
        self.selector.lock().on_response(WorkKind::Write, from, None, now);
        self.apply_read_event(op_id, now, |core| match outcome {
            Ok(WriteAck { rank, .. }) => core.on_repair_ack(from, rank, now),
            Err(rejection) => core.on_repair_rejected(from, rejection, now),
        });
    }

    /// Handles an expired timer of a read, and schedules the read's next timer. The timer is either
    /// the read's deadline, or the time to send a hedged request to another replica.
    pub(super) fn on_read_deadline(&self, op_id: u64, now: Moment) {
        let next = self.reads.with_operation(op_id, |operation| {
            // The responses that the timer was set for may have arrived in the meantime.
            let due = operation.core.next_deadline().filter(|at| *at <= now);
            (due.is_some_and(|at| at < operation.lookup.deadline), false)
        });
        if next == Some(true) {
            self.ownership.replica.metrics.reads_hedged.inc();
            self.selector.lock().on_hedge();
        }
        let mut unresponsive = ReplicaList::new();
        self.apply_read_event(op_id, now, |core| {
            unresponsive.extend(core.in_flight_requests());
            core.on_tick(now);
        });
        self.record_unresponsive_replicas(&unresponsive, now);
        let next =
            self.reads.with_operation(op_id, |operation| (operation.core.next_deadline(), false));
        if let Some(Some(timer)) = next {
            self.reads.set_timer(op_id, timer);
            self.deadlines.schedule(timer);
        }
    }

    /// Records a latency sample for each unresponsive replica, so that later reads prefer faster
    /// replicas. The sample is the time that this read has waited for the replica so far.
    fn record_unresponsive_replicas(&self, unresponsive: &[(NodeId, Moment)], now: Moment) {
        let mut selector = self.selector.lock();
        // Local reads are usually inline, so their latency is not tracked.
        let others = unresponsive.iter().filter(|(node, _)| *node != self.ownership.local_id);
        for (node, sent_at) in others {
            selector.on_no_response(WorkKind::Read, *node, now.since(*sent_at), now);
        }
    }

    /// Applies an event that happened at `now` to a read, and executes the resulting effects.
    /// Returns `None` if the read no longer exists.
    pub(super) fn apply_read_event(
        &self,
        op_id: u64,
        now: Moment,
        event: impl FnOnce(&mut ReadQuorum),
    ) -> Option<()> {
        let mut effects = ReadEffects::new();
        let mut lookup = None;
        let awaits_replicas = self.reads.with_operation(op_id, |operation| {
            let was_waiting = operation.client.is_some();
            event(&mut operation.core);
            operation.drain_effects(&mut effects);
            lookup = (!effects.is_empty()).then(|| operation.lookup.clone());
            let done = operation.core.is_done();
            (was_waiting && operation.client.is_none() && !done, done)
        })?;
        // Execute the effects after releasing the lock, because an effect may call
        // `apply_read_event` for this same read, which would deadlock.
        if let Some(lookup) = &lookup {
            for effect in effects.drain(..) {
                self.execute_read_effect(op_id, lookup, effect, now);
            }
        }
        if awaits_replicas {
            self.track_request_awaiting_replicas(RequestKind::Read.request_id(op_id), now);
        }
        Some(())
    }

    fn execute_read_effect(&self, op_id: u64, lookup: &KeyLookup, effect: ReadEffect, now: Moment) {
        match effect {
            ReadEffect::SendRequest { to, want } if to == self.ownership.local_id => {
                match self.read_local(lookup, want.clone()) {
                    Some(outcome) => self.on_local_read_result(op_id, outcome),
                    None => self.read_local_on_blocking_pool(op_id, lookup, want),
                }
            }
            ReadEffect::SendRequest { to, want } => self.send_read(op_id, lookup, to, want, now),
            ReadEffect::Repair { to, record, blocking } => {
                self.send_read_repair(op_id, lookup, to, record, blocking);
            }
            // Nothing to do: the code that polled the state machine has already delivered this
            // response to the client.
            ReadEffect::Respond(_) => {}
        }
    }

    /// Reads the local replica. Returns `None` without a result if the read could block on the
    /// disk.
    fn read_local(&self, lookup: &KeyLookup, want: ReadMode) -> Option<ReplicaResponse> {
        let lookup = KeyLookup { want, ..lookup.clone() };
        let span = Span::start_for_local_replica(READ_SPAN);
        let found = self.ownership.read(&lookup).transpose();
        match (span, &found) {
            (span, Some(outcome)) => Span::end_with_result(span, outcome),
            (Some(span), None) => span.discard(),
            (None, None) => {}
        }
        found
    }

    /// Reads the local replica on the blocking thread pool, and passes the result to the pending
    /// quorum read `op_id`.
    fn read_local_on_blocking_pool(&self, op_id: u64, lookup: &KeyLookup, want: ReadMode) {
        let coordinator = Weak::clone(&self.weak_self);
        let span = Span::start_for_local_replica(READ_SPAN);
        if let Some(tracer) = &self.ownership.replica.tracer {
            // Record the read's parent trace span now. If the disk is slow, the first request to a
            // peer is sent from another task, which does not know the current span.
            tracer.trace_parent_for_request(RequestKind::Read.request_id(op_id), lookup.deadline);
        }
        self.ownership.queue_read(KeyLookup { want, ..lookup.clone() }, move |outcome| {
            Span::end_with_result(span, &outcome);
            if let Some(coordinator) = coordinator.upgrade() {
                coordinator.on_local_read_result(op_id, outcome);
            }
        });
    }

    fn on_local_read_result(&self, op_id: u64, outcome: ReplicaResponse) {
        let now = self.ownership.env.now();
        self.apply_read_event(op_id, now, |core| {
            apply_replica_response(core, self.ownership.local_id, outcome, now)
        });
    }

    fn send_read(&self, op_id: u64, lookup: &KeyLookup, to: NodeId, mode: ReadMode, now: Moment) {
        let read = Read {
            request: RequestKind::Read.request_id(op_id),
            keyspace: lookup.keyspace,
            key: lookup.key.clone(),
            mode,
            epoch: lookup.epoch,
            time_left: lookup.deadline.since(now),
            floor: lookup.floor,
        };
        self.selector.lock().on_request(WorkKind::Read, to, now);
        let sent = self.calls.transport.send(to, TrafficClass::Client, Message::Read(read));
        if let Err(error) = sent {
            if matches!(error, SendError::NotConnected { .. }) {
                self.selector.lock().stop_waiting(WorkKind::Read, to);
            }
            self.apply_read_event(op_id, now, |core| match error {
                SendError::NotConnected { .. } => core.on_send_failed(to, now),
                SendError::QueueFull { .. } => {
                    core.on_rejection(to, ReplicaRejection::Overloaded, now)
                }
            });
        }
    }

    /// Sends a read repair. If `blocking` is set, the client's read waits for the repair, so the
    /// repair has the same priority as client traffic.
    fn send_read_repair(
        &self,
        op_id: u64,
        lookup: &KeyLookup,
        to: NodeId,
        record: RowData,
        blocking: bool,
    ) {
        self.ownership.replica.metrics.read_repairs.inc();
        let request = RequestKind::Read.request_id(op_id);
        let row = Row { keyspace: lookup.keyspace, key: lookup.key.clone(), record };
        let epoch = lookup.epoch;
        let now = self.ownership.env.now();
        let time_left = lookup.deadline.since(now);
        let class = if blocking { TrafficClass::Client } else { TrafficClass::Repair };
        if blocking {
            self.selector.lock().on_request(WorkKind::Write, to, now);
        }
        let rejected = if to == self.ownership.local_id {
            let route =
                WriteRoute::local(Origin::ReadRepair, lookup.partition, epoch, class, time_left);
            self.ownership.write(row, route, ReplyTo::Local(request, None)).err()
        } else if !self.ownership.replica.admission.may_start_work(class) {
            Some(ReplicaRejection::Overloaded)
        } else {
            let unverified = self.ownership.unverified_sender(epoch);
            let write =
                Message::write_of_copy(request, row.into(), epoch, class, time_left, unverified);
            // Treat a failed send as a rejection, since the repair had no effect.
            self.calls.transport.send(to, class, write).err().map(|_| ReplicaRejection::NotServing)
        };
        if let Some(rejection) = rejected {
            if blocking {
                self.selector.lock().stop_waiting(WorkKind::Write, to);
            }
            self.apply_read_event(op_id, now, |core| core.on_repair_rejected(to, rejection, now));
        }
    }
}

impl ReadOperation {
    /// Polls all effects. Sends the response to the client, and appends the other effects to
    /// `effects`, to be executed outside the lock.
    fn drain_effects(&mut self, effects: &mut ReadEffects) {
        while let Some(effect) = self.core.poll() {
            let ReadEffect::Respond(result) = effect else {
                effects.push(effect);
                continue;
            };
            if let Some(client) = self.client.take() {
                // Repairs continue even if the client has disconnected.
                let _client_gone = client.send(result);
            }
        }
    }
}

/// Returns the record of a read, and adds its version and replicas to the `receipt` of its quorum.
pub(super) fn into_record_and_receipt(
    read: ReadSuccess,
    receipt: Receipt,
) -> (Option<RowData>, Receipt) {
    let version = read.record.as_ref().map(|record| record.version);
    let ReadSuccess { record, responded, repaired, .. } = read;
    (record, Receipt { version, acknowledged: responded, repaired, ..receipt })
}

/// Describes the read that each replica performs for a client's request.
fn client_lookup(
    key_request: &KeyRequest<'_>,
    topology: &Topology,
    partition: PartitionId,
    want: ReadMode,
) -> KeyLookup {
    let KeyRequest { keyspace, key, deadline, .. } = *key_request;
    let origin = Origin::Client;
    let epoch = topology.epoch;
    let floor = topology.agreed_floor((keyspace, partition)).at;
    KeyLookup { keyspace, partition, key: key.clone(), want, origin, epoch, floor, deadline }
}

/// Passes a replica's response to the state machine. An invalid record is treated as corruption.
fn apply_replica_response(
    core: &mut ReadQuorum,
    from: NodeId,
    outcome: ReplicaResponse,
    now: Moment,
) {
    match outcome {
        Ok(found) if !core.is_valid_response(&found) => {
            core.on_rejection(from, ReplicaRejection::Corrupt, now)
        }
        Ok(found) => core.on_response(from, found, now),
        Err(rejection) => core.on_rejection(from, rejection, now),
    }
}

/// Builds the client's reply. An expired record is returned like a tombstone, with a version and no
/// value. `selected` names the fields to return, and is empty to return all. `wall_ms` returns the
/// current time. In a last-write-wins keyspace, it is called only if the record has a TTL.
pub(super) fn build_reply(
    record: Option<RowData>,
    receipt: Receipt,
    keyspace: KeyspaceId,
    key: &Key,
    selected: &BTreeSet<Bytes>,
    wall_ms: impl FnOnce() -> u64,
) -> Reply {
    let merge = keyspace.merge_strategy();
    let crdt_row = record.as_ref().filter(|_| merge.is_crdt()).map(CrdtRow::from_record);
    // If a CRDT row cannot be decoded, skip this branch and return the row as a plain value. No
    // node is expected to write such a row.
    if let Some(Ok(row)) = crdt_row {
        let CrdtContent { value, kind, mut siblings, expires_at } = match selected.is_empty() {
            true => CrdtContent::from_row(&row, merge, wall_ms()),
            false => CrdtContent::from_selected_fields(&row, selected, wall_ms()),
        };
        let context = row.context_for(selected);
        let context = Some(context.to_text(keyspace, key));
        let count = (merge == MergeStrategy::Siblings).then_some(siblings.len() as u32);
        let receipt = Receipt { siblings: count, context, expires_at, ..receipt };
        // A single sibling is already returned in `value`.
        if siblings.len() == 1 {
            siblings.clear();
        }
        return Reply { value, siblings, kind: kind.into(), receipt, ..Reply::default() };
    }
    let expires_at = record.as_ref().and_then(|record| record.expires_at);
    let unexpired = record.filter(|record| expires_at.is_none() || !record.is_expired(wall_ms()));
    let value = unexpired.and_then(|record| record.value);
    Reply { value, receipt: Receipt { expires_at, ..receipt }, ..Reply::default() }
}
