//! Coordinates quorum writes: assigns a version, sends the row to all replicas, responds after W
//! acknowledgments, and stores hints for replicas that miss the write.
//!
//! A write stays pending until all replicas have replied, but after the response it does not count
//! against `--max-requests-in-flight`. Beyond four times that limit, the oldest stop waiting early,
//! so that one slow replica cannot exhaust the node's memory. After an attempt that failed because
//! the ring changed, and that some replica may have stored, the version stays the same.

mod chunks;
mod fan_out;
mod fill;
mod full_rows;
mod range_deletes;
mod stamps;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::request::resolve_ttl;
use coterie_core::kv::{Outcome, Receipt, Reply, RequestError, RequestOptions};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::write_control::NeededReplicas;
use coterie_core::message::{
    FanOutWrite, Message, ReplicaRejection, RequestId, VersionRank, Write, WriteAck,
};
use coterie_core::plant;
use coterie_core::quorum::fan_out::{FanOut, Route, resend_delay};
use coterie_core::quorum::owners::{OwnerRole, ReplicaSet};
use coterie_core::quorum::selection::{CONTENDED_PUTS, Timeliness, WorkKind};
use coterie_core::quorum::timeout_error;
use coterie_core::quorum::write::{
    Fallback, MAX_VOUCHED_ATTEMPT, WriteEffect, WriteError, WriteParams, WriteQuorum, WriteSuccess,
};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{
    Epoch, Key, KeyspaceId, Moment, NodeId, PartitionId, ReplicaList, RowData, Timestamp, Version,
    WriteRows,
};
use coterie_core::version::dvv::Context;
use coterie_net::transport::SendError;
use tokio::sync::oneshot;

use crate::quorum::key_request::KeyRequest;
use crate::quorum::rule::QuorumSummary;
use crate::quorum::{Coordinator, RequestKind};
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::WriteRoute;
use crate::topology::{AccessKind, Topology, WriteRings};

/// For how long after a replica has missed a write the coordinator expects it to miss others. This
/// is longer than the default request timeout, which is how long it takes to notice a missed write.
const MISSED_WRITE_RETENTION: Duration = Duration::from_secs(5);

/// The result of a write, with the concurrent versions that replicas reported.
type WriteResult = Result<(WriteSuccess, Vec<Version>), WriteError>;

type WriteActions = ReplicaList<WriteAction>;

/// The replicas that a write is sent to, and the ring epoch they were taken from.
pub(super) struct WritePlan {
    pub(super) setup: WriteParams,
    pub(super) partition: PartitionId,
    pub(super) epoch: Epoch,
    pub(super) summary: QuorumSummary,
}

/// Where the rows of a write come from, which determines how the write is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOrigin {
    /// A client's put or delete in a last-write-wins keyspace. Only its version may still change.
    Client,
    /// A put or delete whose version the client has chosen. Only the client may change it.
    Stamped { is_fetched: bool },
    /// A client's atomic batch in a last-write-wins keyspace.
    Batch,
    /// Independent puts or deletes in a last-write-wins keyspace, whose keys have the same owners.
    Chunk,
    /// One row of a chunk that was sent in this ring epoch when the request started, and that replicas
    /// may have stored.
    Resent(Epoch),
    /// A range delete, which does not promise atomicity.
    RangeDelete,
    /// An owner has applied and stored the updates, in this ring epoch or a later one.
    Owner(Epoch),
    /// A value with a new TTL, which was read in this ring epoch or a later one.
    TtlChange(Epoch),
    /// A batch of rows for a keyspace that is being filled.
    Fill,
}

/// A quorum write in flight.
pub(crate) struct WriteOperation {
    /// The state machine of the write, which performs no I/O.
    core: WriteQuorum,
    /// The progress toward the replicas in other regions, if there are any.
    fan_out: Option<FanOut>,
    /// The kind that is encoded in the request IDs sent to replicas. It distinguishes the writes
    /// of clients from those of fills.
    kind: RequestKind,
    /// The template of the write message for the replicas. Two fields are filled in for each
    /// replica: the remaining time, and `hint_for` (set if the replica is a fallback for an
    /// unavailable primary).
    write: Write,
    /// The versions of concurrent writes to the key: versions that replicas had stored and that the
    /// client had not seen.
    conflicts: BTreeSet<Version>,
    partition: PartitionId,
    /// When this attempt was sent. Replica latencies count from here, because the request may
    /// already have spent a round trip to a distant replica on a version fetch.
    started: Moment,
    deadline: Moment,
    /// The channel that delivers the result to the client's task. `None` once the client has its
    /// result.
    client: Option<oneshot::Sender<WriteResult>>,
    /// The primaries for which no hint could be stored. The write's receipt must not list them as
    /// hinted.
    rejected_hints: Vec<NodeId>,
    /// The nodes that need the full row in place of a delta.
    full_row_recipients: Vec<FullRowRecipient>,
}

/// An effect of the state machine, with the data needed to execute it outside the lock.
enum WriteAction {
    Send { to: NodeId, write: Write, partition: PartitionId },
    FanOut { to: NodeId, fan_out: Box<FanOutWrite> },
    Hint { target: NodeId, rows: WriteRows, waited: Duration },
    FetchFullRow { rows: WriteRows, deadline: Moment },
}

impl Coordinator {
    /// Writes a value, or a tombstone if `value` is `None`, and waits for the write quorum.
    pub(super) async fn write(
        &self,
        key_request: &KeyRequest<'_>,
        value: Option<&Bytes>,
        ttl: Ttl,
    ) -> Result<Reply, RequestError> {
        let seen = key_request.options.last_seen_version()?.map(|context| context.timestamp);
        // Compute the expiry once on the coordinator, so that all replicas agree on it.
        let expires_at = match ttl {
            Ttl::Never => None,
            _ => resolve_ttl(ttl, self.ownership.replica.clock.ttl_start_ms())?,
        };
        self.verify_context(key_request, seen, None).await?;
        let stamp = key_request.options.guarantee.stamp();
        // The new version must be higher than the one that the client has seen.
        let version = match stamp {
            Some(stamp) => self.check_stamp(key_request.keyspace, stamp, seen)?,
            None => self.new_version_after(seen),
        };
        let origin = stamp
            .map_or(WriteOrigin::Client, |it| WriteOrigin::Stamped { is_fetched: it.is_fetched });
        let record = RowData::new(version, value.cloned()).with_expiry(expires_at);
        let mut rows = key_request.rows_with(record);
        if origin != WriteOrigin::Client && self.is_stamp_unusual(&rows.first.record) {
            Box::pin(self.verify_stamped_row(key_request, &mut rows.first.record)).await?;
        }
        let mut receipt = self.replicate(key_request, &mut rows, origin).await?;
        receipt.expires_at = rows.first.record.expires_at;
        if origin != WriteOrigin::Client {
            receipt.node_time_ms = self.time_for_stamps();
        }
        Ok(Reply { receipt, ..Reply::default() })
    }

    /// Sends rows to all their owners and waits for the write quorum. Every client write ends here.
    ///
    /// Retries if the ring changes. A client's put or delete is also retried with a new version if
    /// replicas have a newer one and no quorum read can return the first. If it has a stamp, that is
    /// left to the client. A TTL change is abandoned if its value is no longer current, and the
    /// receipt then has the current version.
    pub(super) async fn replicate(
        &self,
        key_request: &KeyRequest<'_>,
        rows: &mut WriteRows,
        mut origin: WriteOrigin,
    ) -> Result<Receipt, RequestError> {
        let KeyRequest { started, deadline, .. } = *key_request;
        let adjust_outcome = |error, may_exist| match may_exist {
            true => with_unknown_outcome(error, self.ownership.local_id),
            false => error,
        };
        let mut may_exist = matches!(origin, WriteOrigin::Owner(_) | WriteOrigin::Resent(_));
        // Whether the row's current version may still be replaced. It may not once an attempt has
        // left it on replicas from which a quorum read could return it.
        let mut may_change_version = matches!(
            origin,
            WriteOrigin::Client | WriteOrigin::Stamped { .. } | WriteOrigin::Resent(_)
        );
        // These writes follow a read, so any newer version belongs to a concurrent write.
        let mut is_version_fetched = matches!(
            origin,
            WriteOrigin::Batch
                | WriteOrigin::RangeDelete
                | WriteOrigin::TtlChange(_)
                | WriteOrigin::Stamped { is_fetched: true }
        );
        plant!(StampAssumedFetched, is_version_fetched |= origin != WriteOrigin::Client);
        loop {
            // Plan each attempt with the latest ring.
            let topology = self.ownership.topology.load();
            let mut plan = self
                .plan_write(&topology, key_request)
                .map_err(|error| adjust_outcome(error, may_exist))?;
            if let WriteOrigin::Resent(sent_in) = origin {
                // Only the owners that received the chunk can show that no read has returned the row.
                may_change_version &= plan.epoch == sent_in;
            } else if may_change_version
                && !is_version_fetched
                && self.needs_version_fetch(&topology, &plan.setup)
            {
                let version = &mut rows.first.record.version;
                let fetch = self.fetch_and_raise_version(&topology, key_request, version, origin);
                is_version_fetched = Box::pin(fetch).await?;
            }
            plan.setup.is_version_fetched = is_version_fetched;
            // If the reap floor has risen since the value was read, its tombstone may have been
            // purged. The epoch of the read makes the replicas reject the value in that case.
            if let WriteOrigin::TtlChange(read_in) = origin {
                plan.epoch = read_in;
            }
            let WritePlan { summary, epoch, .. } = plan;
            let is_atomic = origin == WriteOrigin::Batch && !rows.rest.is_empty();
            let first =
                is_atomic.then(|| plan.setup.first_write_of_batch()).flatten().map(|setup| {
                    let plan = WritePlan { setup, ..plan };
                    Box::pin(self.start_attempt(&topology, plan, key_request, rows.clone(), origin))
                });
            let sent = match origin {
                WriteOrigin::Resent(_) => started,
                _ => self.ownership.env.now(),
            };
            let result = 'attempt: {
                if let Some(first) = first {
                    if let Err(error) = first.await {
                        break 'attempt Err(error);
                    }
                    may_exist = true;
                }
                self.start_attempt(&topology, plan, key_request, rows.clone(), origin).await
            };
            let (error, newer) = match result {
                Ok((success, unseen)) => {
                    let version = rows.first.record.version;
                    let receipt = self.build_write_receipt(&topology, summary, version, success);
                    return Ok(Receipt { unseen, ..receipt });
                }
                Err(error) => error,
            };
            // Once an attempt may have been applied, no later attempt can report a definite
            // failure.
            may_exist |= error.outcome() == Outcome::Unknown;
            // Replicas have a newer version, for example from a node whose clock is ahead. Retry
            // with a timestamp above it.
            let now = self.ownership.env.now();
            plant!(LateVouchTrusted, let sent = now);
            if let Some(newer) = newer.filter(|_| may_change_version)
                && now < deadline
                && now.since(sent) <= MAX_VOUCHED_ATTEMPT
            {
                self.ownership.replica.metrics.writes_superseded.inc();
                rows.first.record.version = self.version_in_place_of_superseded(origin, newer)?;
                // A stamped write has failed by now, and no replica has seen the new version.
                origin = WriteOrigin::Client;
                continue;
            }
            // The replies to the next attempt, which may go to other owners, cannot show what reads
            // have returned from this one.
            may_change_version &= error.outcome() != Outcome::Unknown;
            let error = adjust_outcome(error, may_exist);
            Box::pin(self.wait_for_newer_ring(error, epoch, started, deadline)).await?;
            if let WriteOrigin::TtlChange(read_in) = &mut origin {
                *read_in = self.ownership.topology.load().epoch;
                let read = Box::pin(self.read_before_expire(key_request)).await;
                let (_, receipt) = read.map_err(|error| adjust_outcome(error, may_exist))?;
                if receipt.version != Some(rows.first.record.version) {
                    // An older version does not show that the value was replaced or deleted.
                    let is_stale = receipt.version.is_some_and(|it| it < rows.first.record.version);
                    let error = timeout_error(receipt.required, 0, Outcome::Failed);
                    return match may_exist || is_stale {
                        true => Err(adjust_outcome(error, may_exist)),
                        false => Ok(receipt),
                    };
                }
            }
        }
    }

    fn build_write_receipt(
        &self,
        topology: &Topology,
        summary: QuorumSummary,
        version: Version,
        success: WriteSuccess,
    ) -> Receipt {
        // The receipt counts the partition's current replicas, so it lists only those.
        let WriteSuccess { acknowledged, hinted, fallbacks, .. } = success.for_current_owners();
        let receipt = summary.to_receipt(topology, self.ownership.local_id);
        Receipt { version: Some(version), acknowledged, hinted, fallbacks, ..receipt }
    }

    /// Returns whether so many replicas are expected to miss a write that the others may be unable
    /// to decide its outcome.
    ///
    /// A replica that is merely late counts only while puts are contended. Under saturation, some
    /// replica is always late, and an uncontended put does not need its reply.
    fn needs_version_fetch(&self, topology: &Topology, setup: &WriteParams) -> bool {
        let mut late: ReplicaList<NodeId> = ReplicaList::new();
        // A write that needs all of its replicas waits for a late one in any case.
        if self.take_contended_put()
            && setup.quorums.iter().any(|quorum| quorum.required < quorum.members.len())
        {
            let now = self.ownership.env.now();
            let mut selector = self.selector.lock();
            let nodes = setup.primaries.iter().map(|primary| primary.node);
            let is_late =
                |node: &NodeId| selector.write_timeliness(*node, now) != Timeliness::OnTime;
            late.extend(nodes.filter(is_late));
        }
        let mut missed_writes = self.missed_writes.lock();
        if !missed_writes.is_empty() {
            let now = self.ownership.env.now();
            missed_writes.retain(|_, missed_at| now.since(*missed_at) < MISSED_WRITE_RETENTION);
        }
        setup.needs_version_fetch(|node| {
            !topology.stalled.contains(&node)
                && !missed_writes.contains_key(&node)
                && !late.contains(&node)
        })
    }

    /// Counts a put, and returns whether it is expected to meet a concurrent write of its key.
    fn take_contended_put(&self) -> bool {
        let left = self.contended_puts.load(Ordering::Relaxed);
        if left == 0 {
            return false;
        }
        // After a race, this put is not counted, which only prolongs the expectation.
        let _may_fail = self.contended_puts.compare_exchange(
            left,
            left - 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        true
    }

    /// Raises `version` above the newest version of the key on a quorum of replicas. Returns false,
    /// and leaves `version` unchanged, if too few replicas respond.
    async fn fetch_and_raise_version(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
        version: &mut Version,
        origin: WriteOrigin,
    ) -> Result<bool, RequestError> {
        let fetched = self.try_fetch_newest_version(topology, key_request).await;
        let Some(newest) = fetched else { return Ok(false) };
        plant!(FetchedVersionIgnored, return Ok(true));
        // An equal version is an earlier attempt of this write.
        if let Some(newest) = newest.filter(|newest| *newest > *version) {
            *version = self.version_in_place_of_superseded(origin, newest)?;
        }
        Ok(true)
    }

    /// Fetches the newest version of the key for a write. Returns `None` if too few replicas respond.
    ///
    /// The fetch gets half of the remaining time, because the write can still succeed without it.
    async fn try_fetch_newest_version(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
    ) -> Option<Option<Version>> {
        self.ownership.replica.metrics.write_version_fetches.inc();
        let now = self.ownership.env.now();
        let deadline = now + key_request.deadline.since(now) / 2;
        self.fetch_newest_version(topology, key_request, deadline).await.ok()
    }

    /// Returns a version above `newer`, for a write whose version no quorum read can return as a
    /// result of this request. Fails if the write has a stamp, because it may have other attempts.
    fn version_in_place_of_superseded(
        &self,
        origin: WriteOrigin,
        newer: Version,
    ) -> Result<Version, RequestError> {
        plant!(StampReplaced, let origin = WriteOrigin::Client);
        match origin {
            WriteOrigin::Stamped { .. } => Err(RequestError::Superseded),
            _ => Ok(self.new_version_after(Some(newer.timestamp))),
        }
    }

    /// Records that `node` did not store a write, or could not compare it with its own version.
    fn record_missed_write(&self, node: NodeId) {
        self.missed_writes.lock().insert(node, self.ownership.env.now());
    }

    /// Returns the quorums that a write to `key` must reach, each with its reachable members. The
    /// result is empty if the write is invalid.
    pub(crate) fn replicas_needed_for_write(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
        options: &RequestOptions,
    ) -> Vec<NeededReplicas> {
        let topology = self.ownership.topology.load();
        let key_request = self.new_key_request(keyspace, key, options, Duration::ZERO);
        let Ok(plan) = self.plan_write(&topology, &key_request) else { return Vec::new() };
        let needed = plan.setup.quorums.iter().map(|quorum| {
            let members = quorum.members.positions().map(|index| &plan.setup.primaries[index]);
            let nodes = members.filter(|member| member.reachable).map(|member| member.node);
            NeededReplicas { nodes: nodes.collect(), count: quorum.required as usize }
        });
        needed.collect()
    }

    /// Selects the replicas and quorum sizes for a write under `topology`.
    pub(super) fn plan_write(
        &self,
        topology: &Topology,
        key_request: &KeyRequest<'_>,
    ) -> Result<WritePlan, RequestError> {
        let KeyRequest { keyspace, key, options, deadline, .. } = *key_request;
        let rule = self.quorum_rule(topology, keyspace, AccessKind::Write, options)?;
        let partition = rule.placement.ring.partition_of(key);
        let WriteRings { current, next } = rule.placement.rings_for_writes(partition);
        plant!(WritesToOldOwnersOnly, let next = None);
        // While the partition is being transferred, its future owners also receive the write and
        // must reach their own quorum.
        let mut primaries = ReplicaList::new();
        for ring in std::iter::once(current).chain(next) {
            self.append_missing_owners(&mut primaries, topology, ring.primaries(partition));
        }
        // At a local level, both sets need an owner in this region. Without a current one, readers
        // of the current owners could miss the write. Without a future one, the write could be
        // deleted with the only replicas that acknowledged it.
        let mut quorums = rule.quorums(current, partition, &primaries, OwnerRole::Authoritative)?;
        if let Some(ring) = next {
            quorums.extend(rule.quorums(ring, partition, &primaries, OwnerRole::Secondary)?);
        }
        // The fallbacks of a sloppy quorum are the reachable nodes in the preference list that are
        // neither current nor future owners. Each substitutes only within its own region.
        let sloppy = options.guarantee.sloppy_override().unwrap_or(self.sloppy);
        let mut fallbacks = Vec::new();
        if sloppy && current.members().len() > current.primaries(partition).len() {
            let available = current.fallback_nodes(partition).filter(|node| {
                self.is_reachable(topology, *node)
                    && primaries.iter().all(|primary| primary.node != *node)
            });
            let regions: ReplicaList<&str> =
                primaries.iter().map(|primary| topology.region_of(primary.node)).collect();
            fallbacks.extend(available.map(|node| {
                let region = topology.region_of(node);
                let substitutes_for = ReplicaSet::matching(&regions, |other| *other == region);
                Fallback { node, substitutes_for }
            }));
        }
        let setup = WriteParams {
            primaries,
            fallbacks,
            quorums,
            awaited: ReplicaSet::default(),
            sloppy,
            is_version_fetched: false,
            deadline,
        };
        let summary = rule.summarize(current, partition)?;
        Ok(WritePlan { setup, partition, epoch: topology.epoch, summary })
    }

    /// Starts one attempt of a write, and returns a future for its result.
    fn start_attempt(
        &self,
        topology: &Topology,
        plan: WritePlan,
        key_request: &KeyRequest<'_>,
        rows: WriteRows,
        origin: WriteOrigin,
    ) -> impl Future<Output = WriteResult> + use<> {
        let KeyRequest { options, started, deadline, .. } = *key_request;
        let WritePlan { setup, partition, epoch, summary } = plan;
        debug_assert_eq!(partition, topology.ring.partition_of(&rows.first.key));
        let required = summary.required;
        let kind = match origin {
            WriteOrigin::Fill => RequestKind::Fill,
            _ => RequestKind::Write,
        };
        let unverified = match origin {
            WriteOrigin::Owner(read_in) | WriteOrigin::TtlChange(read_in) => {
                self.ownership.unverified_sender(read_in)
            }
            _ => None,
        };
        let write = Write {
            request: RequestId(0),
            rows,
            epoch,
            hint_for: None,
            seen: options.last_seen_version().unwrap_or_default(),
            class: TrafficClass::Client,
            time_left: Duration::ZERO,
            unverified,
        };
        let fan_out = self.plan_fan_out(topology, &setup.primaries);
        let now = self.ownership.env.now();
        let timer = match fan_out.as_ref().is_some_and(FanOut::has_targets) {
            true => now + resend_delay(deadline.since(now)),
            false => deadline,
        };
        let (client, result) = oneshot::channel();
        let operation = Box::new(WriteOperation {
            core: WriteQuorum::new(setup, started),
            fan_out,
            kind,
            write,
            conflicts: BTreeSet::new(),
            partition,
            started: now,
            deadline,
            client: Some(client),
            rejected_hints: Vec::new(),
            full_row_recipients: Vec::new(),
        });
        let op_id = self.writes.insert_with_timer(operation, Some(timer));
        self.deadlines.schedule(timer);
        // Poll the write's state machine once, with no event, so that it sends the initial
        // requests. The operation is already registered, so replies can find it.
        self.apply_write_event(op_id, now, |_| {});
        async move {
            // The sender is dropped without a result only if the node shuts down.
            let lost = |_| Err((timeout_error(required, 0, Outcome::Unknown), None));
            result.await.unwrap_or_else(lost)
        }
    }

    /// Handles a replica's acknowledgment or rejection of a write, which arrived at `now`.
    pub(super) fn on_replica_write_result(
        &self,
        from: NodeId,
        op_id: u64,
        outcome: Result<WriteAck, ReplicaRejection>,
        now: Moment,
    ) {
        if outcome == Err(ReplicaRejection::ContextNotReached) {
            self.selector.lock().stop_waiting(WorkKind::Write, from);
            self.update_write(op_id, now, |operation, actions| {
                operation.send_full_row(from, None, now, actions);
            });
            return;
        }
        if let Ok(WriteAck { conflict: Some(conflict), .. }) = outcome {
            // This write conflicts with a concurrent write, and last-write-wins discards one of the
            // two. Count each conflicting version once. Record the conflict before processing the
            // acknowledgment, which may complete the write.
            let is_new = self
                .writes
                .with_operation(op_id, |write| (write.conflicts.insert(conflict), false));
            if is_new == Some(true) {
                self.ownership.replica.metrics.concurrent_writes_discarded.inc();
            }
        }
        if matches!(outcome, Err(_) | Ok(WriteAck { rank: VersionRank::Unknown, .. })) {
            self.record_missed_write(from);
        }
        let is_superseded =
            matches!(outcome, Ok(WriteAck { rank: VersionRank::SupersededBy(_), .. }));
        let started = self.update_write(op_id, now, |operation, _| {
            // After the response, a newer version only shows that the replica lags.
            if is_superseded && operation.client.is_some() {
                self.contended_puts.store(CONTENDED_PUTS, Ordering::Relaxed);
            }
            operation.on_response(from, outcome, now);
        });
        let latency = started.filter(|_| outcome.is_ok()).map(|started| now.since(started));
        self.selector.lock().on_response(WorkKind::Write, from, latency, now);
    }

    /// Applies an event that happened at `now` to a write, and executes the resulting effects.
    /// Returns the write's start time, or `None` if the write no longer exists.
    pub(super) fn apply_write_event(
        &self,
        op_id: u64,
        now: Moment,
        event: impl FnOnce(&mut WriteQuorum),
    ) -> Option<Moment> {
        self.update_write(op_id, now, |operation, _| event(&mut operation.core))
    }

    /// Like [`Coordinator::apply_write_event`], for an event that may add actions of its own.
    fn update_write(
        &self,
        op_id: u64,
        now: Moment,
        event: impl FnOnce(&mut WriteOperation, &mut WriteActions),
    ) -> Option<Moment> {
        let mut actions = WriteActions::new();
        let (awaits_replicas, started) = self.writes.with_operation(op_id, |operation| {
            // The ID is assigned only when the operation is registered.
            operation.write.request = operation.kind.request_id(op_id);
            let was_waiting = operation.client.is_some();
            event(operation, &mut actions);
            operation.drain_effects(now, &mut actions);
            let done = operation.core.is_done();
            let awaits_replicas = was_waiting && operation.client.is_none() && !done;
            ((awaits_replicas, operation.started), done)
        })?;
        self.record_write_requests(&actions, now);
        // Execute the effects after releasing the lock, because an effect may call
        // `apply_write_event` for this same write, which would deadlock.
        for action in actions.drain(..) {
            self.execute_write_action(op_id, action, now);
        }
        if awaits_replicas {
            self.track_request_awaiting_replicas(RequestKind::Write.request_id(op_id), now);
        }
        Some(started)
    }

    /// Reports the requests among `actions` to the selector, whose lock is acquired at most once.
    fn record_write_requests(&self, actions: &[WriteAction], now: Moment) {
        if actions.is_empty() {
            return;
        }
        let mut selector = self.selector.lock();
        for action in actions {
            if let WriteAction::Send { to, .. } | WriteAction::FanOut { to, .. } = action {
                selector.on_request(WorkKind::Write, *to, now);
            }
        }
    }

    fn execute_write_action(&self, op_id: u64, action: WriteAction, now: Moment) {
        match action {
            WriteAction::Send { to, write, partition } if to == self.ownership.local_id => {
                let tracer = self.ownership.replica.tracer.as_ref();
                let request = write.request;
                tracer.inspect(|tracer| tracer.on_local_write(&write));
                if let Err(rejection) = self.write_local(write, partition) {
                    tracer.inspect(|tracer| tracer.on_local_write_done(request, Some(rejection)));
                    self.record_missed_write(to);
                    self.selector.lock().stop_waiting(WorkKind::Write, to);
                    self.apply_write_event(op_id, now, |core| {
                        core.on_rejection(to, rejection, now)
                    });
                }
            }
            WriteAction::Send { to, write, .. } => {
                // The batches of a fill must not fill the send queue of client requests.
                let class = match RequestKind::split_request_id(write.request) {
                    Some((RequestKind::Fill, _)) => TrafficClass::Transfer,
                    _ => TrafficClass::Client,
                };
                let sent = self.calls.transport.send(to, class, Message::Write(write));
                if let Err(error) = sent {
                    self.on_write_send_error(op_id, to, error, now);
                }
            }
            WriteAction::FanOut { to, fan_out } => self.send_fan_out(op_id, to, fan_out, now),
            WriteAction::FetchFullRow { rows, deadline } => {
                self.start_full_row_fetch(op_id, rows, deadline);
            }
            WriteAction::Hint { target, rows, waited } => {
                if self.calls.transport.is_connected(target) {
                    // The target is connected but has not acknowledged the write, so record the
                    // wait as a latency sample.
                    self.record_missed_write(target);
                    self.selector.lock().on_no_response(WorkKind::Write, target, waited, now);
                }
                // A hint for the local node could never be delivered, because a node has no
                // connection to itself. Read repair fixes the local replica instead.
                if target == self.ownership.local_id || !self.try_store_hints(target, rows) {
                    self.writes
                        .with_operation(op_id, |write| (write.rejected_hints.push(target), false));
                }
            }
        }
    }

    /// Stores a hint for each partition of a write, and returns whether all were accepted.
    fn try_store_hints(&self, target: NodeId, rows: WriteRows) -> bool {
        let topology = self.ownership.topology.load();
        let mut are_stored = true;
        for hint in rows.split_by_partition(|key| topology.ring.partition_of(key)) {
            are_stored &= self.handoff.try_store_hint(target, hint);
        }
        are_stored
    }

    /// Handles a write that was definitely not sent to `to`.
    fn on_write_send_error(&self, op_id: u64, to: NodeId, error: SendError, now: Moment) {
        self.record_missed_write(to);
        // A full send queue does not end the wait, because it holds earlier requests.
        if matches!(error, SendError::NotConnected { .. }) {
            self.selector.lock().stop_waiting(WorkKind::Write, to);
        }
        self.update_write(op_id, now, |operation, _| match error {
            SendError::NotConnected { .. } => {
                operation.fan_out.iter_mut().for_each(|fan_out| fan_out.on_send_failed(to));
                operation.core.on_send_failed(to, now);
            }
            // Report a full send queue as an overloaded replica.
            SendError::QueueFull { .. } => {
                operation.on_response(to, Err(ReplicaRejection::Overloaded), now);
            }
        });
    }

    /// Applies a write on this node. If this node is a fallback for an unavailable primary, the
    /// write is stored as a hint, because a row in the fallback's own store would never reach the
    /// primary.
    fn write_local(&self, write: Write, partition: PartitionId) -> Result<(), ReplicaRejection> {
        let Write { request, rows, epoch, hint_for, seen, class, time_left, .. } = write;
        let origin =
            RequestKind::origin_of_write(request, class).ok_or(ReplicaRejection::NotServing)?;
        let route = WriteRoute::local(origin, partition, epoch, class, time_left);
        let reply_to = ReplyTo::Local(request, seen);
        match hint_for {
            Some(target) => self.handoff.store_hint_durably(target, rows, route, reply_to),
            None => self.ownership.write(rows, route, reply_to),
        }
    }

    /// Returns a new version. If `above` is set, the version's timestamp is later than that
    /// timestamp.
    pub(super) fn new_version_after(&self, above: Option<Timestamp>) -> Version {
        Version {
            timestamp: self.ownership.replica.clock.timestamp_for_client_write(above),
            incarnation: self.incarnation,
        }
    }

    /// Verifies a client's causal context if the context's latest timestamp is too far ahead of the
    /// cluster's clocks.
    ///
    /// Such a context is accepted only if an owner of the key has the version named in the context.
    /// Without this check, a forged context would give the write a far-future timestamp. That write
    /// would remain the newest version until the clocks caught up.
    pub(super) async fn verify_context(
        &self,
        key_request: &KeyRequest<'_>,
        latest: Option<Timestamp>,
        seen: Option<Context>,
    ) -> Result<(), RequestError> {
        if latest.is_none_or(|latest| !self.ownership.replica.clock.is_too_far_ahead(latest)) {
            return Ok(());
        }
        let options = RequestOptions {
            causal_token: key_request.options.causal_token.clone(),
            ..self.preparatory_read_options(key_request)?
        };
        match Box::pin(self.read_row(&KeyRequest { options: &options, ..*key_request }, seen)).await
        {
            Ok(_) => Ok(()),
            Err(RequestError::ContextNotReached { .. }) => Err(RequestError::invalid_context(
                "the causal context is ahead of the cluster's clocks and unknown to every \
                 replica of the key; read the key again",
            )),
            Err(error) => Err(error.marked_as_having_no_effect()),
        }
    }
}

impl WriteOperation {
    /// Polls all effects. Sends the response to the client, and appends the other effects to
    /// `actions`, to be executed outside the lock.
    fn drain_effects(&mut self, now: Moment, actions: &mut WriteActions) {
        while let Some(effect) = self.core.poll() {
            match effect {
                // A fallback's acknowledgment must not depend on a row that only other disks have.
                WriteEffect::Send { to, hint_for: Some(primary) } if self.has_delta() => {
                    self.send_full_row(to, Some(primary), now, actions);
                }
                WriteEffect::Send { to, hint_for } => {
                    match self.fan_out.as_mut().map_or(Route::Direct, |it| it.start_delivery(to)) {
                        Route::Direct => actions.push(self.send_action(to, hint_for, now)),
                        Route::Forwarder(targets) => {
                            let write = self.write_message(hint_for, now);
                            let fan_out = Box::new(FanOutWrite { write, targets });
                            actions.push(WriteAction::FanOut { to, fan_out });
                        }
                        Route::Forwarded => {}
                    }
                }
                WriteEffect::Hint { target } => {
                    let rows = self.write.rows.clone();
                    let waited = now.since(self.started);
                    actions.push(WriteAction::Hint { target, rows, waited });
                }
                WriteEffect::Respond(result) => self.respond_to_client(result),
            }
        }
    }

    /// Returns the message for a replica, or for a fallback that substitutes for `hint_for`.
    fn write_message(&self, hint_for: Option<NodeId>, now: Moment) -> Write {
        Write { hint_for, time_left: self.deadline.since(now), ..self.write.clone() }
    }

    /// Returns the action that sends the write directly to `to`.
    fn send_action(&self, to: NodeId, hint_for: Option<NodeId>, now: Moment) -> WriteAction {
        let write = self.write_message(hint_for, now);
        WriteAction::Send { to, write, partition: self.partition }
    }

    fn respond_to_client(&mut self, result: Result<WriteSuccess, WriteError>) {
        let result = result.map(|mut success| {
            success.hinted.retain(|target| !self.rejected_hints.contains(target));
            (success, self.conflicts.iter().copied().collect())
        });
        if let Some(client) = self.client.take() {
            // The write continues even if the client has disconnected.
            let _client_gone = client.send(result);
        }
    }
}

/// Converts an error into one with an unknown outcome, for a write that an earlier attempt may have
/// applied. A change of the access level becomes a rejection by the `coordinator`.
fn with_unknown_outcome(mut error: RequestError, coordinator: NodeId) -> RequestError {
    if let RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } =
        &mut error
    {
        *outcome = Outcome::Unknown;
        return error;
    }
    let (required, rejection) = match error {
        RequestError::QuorumUnavailable { required, .. } => (required, None),
        RequestError::ReadOnly { .. } => (1, Some(ReplicaRejection::ReadOnly)),
        RequestError::KeyspaceRestoring { .. } => (1, Some(ReplicaRejection::Sealed)),
        _ => (1, None),
    };
    let rejections = Vec::from_iter(rejection.map(|it| (coordinator, it)));
    RequestError::quorum_failed(required, 0, rejections, Outcome::Unknown)
}

/// A node that needs the full row.
struct FullRowRecipient {
    node: NodeId,
    hint_for: Option<NodeId>,
    /// Whether the node waits for a fetch that is in progress.
    is_waiting: bool,
}
