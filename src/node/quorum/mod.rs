//! Quorum keyspaces: drives the state machines in [`coterie_core::quorum`].
//!
//! * Requests: the [`Coordinator`] serves reads and writes, and [`lists`] serves listings.
//! * Watches: [`feed`] serves the journal.
//! * Repair: [`hints`] and [`anti_entropy`] deliver the writes that a replica has missed.
//! * Moving partitions: [`transfers`] and [`refill`] receive them by [`copying`] the rows that
//!   [`scans`] serves. [`rebalance`] drives the moves, and [`cleanup`] drops the old copies.
//! * [`tombstone_gc`] removes the tombstones that all owners have received. Until then, listings
//!   skip the runs that [`list_warmup`] finds.
//!
//! # The coordinator
//!
//! Each operation is stored in a [`PendingOperations`] table under the ID that its messages carry.
//! The task that receives an event (a reply, a commit, a disconnect or a deadline) steps the state
//! machine under a short lock, and executes the effects after releasing the lock. The task that
//! serves the client only waits for the result. The operation may keep running after the client has
//! its result, to receive late replies, store hints and repair replicas.
//!
//! A request that meets no failure allocates twice: for its entry in the table, and for the channel
//! that delivers its result. The futures are kept small, because the frontends move them. The state
//! machines are therefore never held across an `await`, and rarely taken branches are boxed.

pub(crate) mod anti_entropy;
mod batch;
pub(crate) mod cleanup;
mod copy_window;
pub(crate) mod copying;
mod crdt_read;
mod crdt_request;
mod crdt_write;
pub(crate) mod deadlines;
mod due_sweep;
mod expire;
pub(crate) mod feed;
pub(crate) mod hints;
mod key_request;
pub(crate) mod list_stats;
pub(crate) mod list_warmup;
pub(crate) mod lists;
mod old_rows;
mod read;
pub(crate) mod rebalance;
pub(crate) mod refill;
pub(crate) mod rule;
pub(crate) mod scans;
pub(crate) mod tombstone_gc;
pub(crate) mod transfers;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::kv::error::ReplicaOutage;
use coterie_core::kv::{
    Guarantee, Operation, QuorumSize, Reply, Request, RequestError, RequestOptions,
};
use coterie_core::message::{ReplicaRejection, RequestId, WriteAck};
use coterie_core::quorum::fan_out::SuspectForwarders;
use coterie_core::quorum::gate::check_access_level;
use coterie_core::quorum::selection::{ReplicaSelector, WorkKind};
use coterie_core::quorum::{PrimaryReplica, has_rejection};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{
    Epoch, Incarnation, Key, KeyspaceId, Moment, NodeId, PartitionId, ReplicaList,
};
use parking_lot::Mutex;

use self::read::ReadOperation;
use self::rule::{QuorumRule, level_for_preparatory_read, regions_below_level};
use self::write::WriteOperation;
use crate::context::tasks::StopSignal;
use crate::peers::calls::PeerCalls;
use crate::peers::pending::{PendingOperations, RequestKind};
use crate::quorum::deadlines::DeadlineTimer;
use crate::quorum::hints::HintedHandoff;
use crate::quorum::key_request::KeyRequest;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::{AccessKind, Topology};

/// Limits how many requests may keep waiting for slow replicas after the client has received its
/// response. The limit is this factor times `max_requests_in_flight`.
///
/// Each such request keeps its row and its entry in the table of pending operations until the last
/// replica replies. If one replica is unresponsive, every request waits until it times out, which
/// takes two seconds by default. With the default settings, the limit is then reached at about
/// 8,000 requests per second.
const AWAITING_REPLICAS_FACTOR: usize = 4;

/// Coordinates reads and writes of quorum keyspaces.
pub(crate) struct Coordinator {
    /// A weak reference to this coordinator, for callbacks.
    pub(crate) weak_self: Weak<Coordinator>,
    pub(crate) incarnation: Incarnation,
    pub(crate) max_request_timeout: Duration,
    /// Whether writes use a sloppy quorum if the request does not specify it.
    pub(crate) sloppy: bool,
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    pub(crate) handoff: Arc<HintedHandoff>,
    /// Ranks the replicas. No other lock is acquired while this one is held.
    pub(crate) selector: Mutex<ReplicaSelector>,
    /// The number of further puts that are expected to meet a concurrent write of their key.
    pub(crate) contended_puts: AtomicU32,
    /// The replicas that have recently missed a write from this node, and when they last did.
    pub(crate) missed_writes: Mutex<BTreeMap<NodeId, Moment>>,
    /// The replicas for which fills do not wait, and until when.
    pub(crate) skipped_by_fills: Mutex<BTreeMap<NodeId, Moment>>,
    /// The replicas in other regions that should not forward this node's writes.
    pub(crate) suspect_forwarders: Mutex<SuspectForwarders>,
    /// Fires at the earliest timer in `writes` and `reads`.
    pub(crate) deadlines: DeadlineTimer,
    /// The writes in flight. Operations are boxed, so that the tables stay compact: they are
    /// scanned for timers, and keep their capacity after a burst of requests.
    pub(crate) writes: PendingOperations<Box<WriteOperation>>,
    pub(crate) reads: PendingOperations<Box<ReadOperation>>,
    pub(crate) calls: Arc<PeerCalls>,
    /// The IDs of requests that were still waiting for some replicas when their client got its
    /// response, oldest first. Entries are not removed when a request finishes, so most of them
    /// refer to finished requests.
    pub(crate) awaiting_replicas: Mutex<VecDeque<RequestId>>,
}

impl Coordinator {
    /// Executes a request for a key in a quorum keyspace. `timeout` overrides the request's
    /// timeout.
    ///
    /// # Errors
    /// Returns a [`RequestError`], whose outcome reports whether the request may have taken effect.
    pub(crate) async fn serve_request(
        &self,
        keyspace: KeyspaceId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let key_request = &self.new_key_request(keyspace, &request.key, &request.options, timeout);
        let operation = &request.operation;
        let is_crdt = keyspace.merge_strategy().is_crdt();
        let result = match operation {
            Operation::Get { one } => self.read(key_request, *one).await,
            Operation::Exists => self.read(key_request, false).await,
            Operation::GetFields(names) => {
                crdt_request::check_selected_fields(key_request, names)?;
                Box::pin(self.read_fields(key_request, names)).await
            }
            Operation::Put { value, ttl } if !is_crdt => {
                let ttl = ttl.or_else(|| self.default_ttl(key_request.keyspace).map(Ttl::After));
                self.write(key_request, Some(value), ttl.unwrap_or(Ttl::Never)).await
            }
            Operation::Delete if !is_crdt => self.write(key_request, None, Ttl::Never).await,
            Operation::PrepareWrite { above } => {
                Box::pin(self.prepare_write(key_request, *above)).await
            }
            Operation::Expire(ttl) if !is_crdt => {
                Box::pin(self.expire_value(key_request, *ttl)).await
            }
            Operation::WriteBatch(writes) => self.write_batch(key_request, writes).await,
            // This also rejects the operations that the keyspace does not support.
            _ => self.write_crdt(key_request, operation).await,
        };
        result.map_err(|error| {
            let partition = self.ownership.topology.load().ring.partition_of(&request.key);
            let (_, writes) = request.required_read_write_access();
            let access = if writes { AccessKind::Write } else { AccessKind::Read };
            self.with_unreachable_replicas(error, keyspace, partition, access, &request.options)
        })
    }

    /// Returns the TTL for the writes to `keyspace` that create or replace a key and specify none.
    fn default_ttl(&self, keyspace: KeyspaceId) -> Option<Duration> {
        self.ownership.topology.with_current(|topology| {
            topology.state.keyspace(keyspace).and_then(|keyspace| keyspace.default_ttl())
        })
    }

    /// Creates a [`KeyRequest`] that starts now.
    fn new_key_request<'r>(
        &self,
        keyspace: KeyspaceId,
        key: &'r Key,
        options: &'r RequestOptions,
        timeout: Duration,
    ) -> KeyRequest<'r> {
        let started = self.ownership.env.now();
        KeyRequest { keyspace, key, options, started, deadline: started + timeout }
    }

    /// Returns the rule that determines the quorums of a request, or an error if the keyspace does
    /// not exist or its access level forbids the request. The request must carry the epoch of
    /// `topology` or an older one, because replicas that lag rely on this check.
    fn quorum_rule<'t>(
        &self,
        topology: &'t Topology,
        keyspace: KeyspaceId,
        access: AccessKind,
        options: &RequestOptions,
    ) -> Result<QuorumRule<'t>, RequestError> {
        let name = || options.keyspace_name().to_owned();
        let unknown = || RequestError::UnknownKeyspace { name: name() };
        let placement = topology.placement(keyspace).ok_or_else(unknown)?;
        check_access_level(placement.access, access).map_err(|rejection| match rejection {
            ReplicaRejection::ReadOnly => RequestError::ReadOnly { name: name() },
            _ => RequestError::KeyspaceRestoring { name: name() },
        })?;
        let requested = options.guarantee.quorum_size();
        Ok(QuorumRule::new(topology, placement, access, requested, self.ownership.local_id))
    }

    /// Returns the options for a read that prepares the write `key_request`.
    fn preparatory_read_options(
        &self,
        key_request: &KeyRequest<'_>,
    ) -> Result<RequestOptions, RequestError> {
        let KeyRequest { keyspace, options, .. } = *key_request;
        let topology = self.ownership.topology.load();
        let write = self.quorum_rule(&topology, keyspace, AccessKind::Write, options)?;
        let default_read = write.placement.default_level(AccessKind::Read);
        let level = level_for_preparatory_read(write.level(), default_read);
        Ok(RequestOptions {
            keyspace: options.keyspace.clone(),
            guarantee: Guarantee::for_quorum(level.map(QuorumSize::Level), None),
            ..RequestOptions::default()
        })
    }

    /// Routes a replica's reply to the write, read repair or hint that it belongs to.
    pub(crate) fn on_write_reply(
        &self,
        from: NodeId,
        request: RequestId,
        outcome: Result<WriteAck, ReplicaRejection>,
        now: Moment,
    ) {
        match RequestKind::split_request_id(request) {
            Some((RequestKind::Write | RequestKind::Fill, op_id)) => {
                self.on_replica_write_result(from, op_id, outcome, now);
            }
            Some((RequestKind::Read, op_id)) => {
                self.on_read_repair_reply(from, op_id, outcome, now)
            }
            Some((RequestKind::Hint, op_id)) => {
                self.handoff.on_delivery_reply(from, op_id, outcome.map(drop))
            }
            Some((RequestKind::Call | RequestKind::Restored, _)) | None => {}
        }
    }

    /// Notifies all operations in flight that the connection to `peer` was lost.
    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        let now = self.ownership.env.now();
        for kind in [WorkKind::Read, WorkKind::Write] {
            self.selector.lock().stop_waiting(kind, peer);
        }
        for op_id in self.writes.op_ids() {
            self.on_write_connection_lost(op_id, peer, now);
        }
        for op_id in self.reads.op_ids() {
            self.apply_read_event(op_id, now, |core| core.on_connection_lost(peer, now));
        }
    }

    /// Fires the timers of reads and writes until shutdown.
    pub(crate) async fn run_deadline_timers(self: Arc<Self>, stop: StopSignal) {
        let fire_timers = |now| {
            let next_write =
                self.writes.fire_expired_timers(now, |op_id| self.on_write_timer(op_id, now));
            let next_read =
                self.reads.fire_expired_timers(now, |op_id| self.on_read_deadline(op_id, now));
            for next in [next_write, next_read].into_iter().flatten() {
                self.deadlines.schedule(next);
            }
        };
        self.deadlines.run(&*self.ownership.env, stop, fire_timers).await;
    }

    /// Returns the number of operations in flight, including those that only wait for late
    /// replicas.
    pub(crate) fn operations_in_flight(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    /// Returns the latency of the replica on `node`, as measured by this node.
    pub(crate) fn latency_summary(&self, node: NodeId, now: Moment) -> LatencySummary {
        let selector = self.selector.lock();
        let reads = selector.latencies(WorkKind::Read);
        let writes = selector.latencies(WorkKind::Write);
        LatencySummary {
            read: reads.mean_latency(node, now),
            write: writes.mean_latency(node, now),
            baseline: reads.baseline(node),
            slow: reads.is_slow(node, now) || writes.is_slow(node, now),
        }
    }

    /// Tracks a request that has responded to its client but still waits for replicas.
    ///
    /// If too many such requests are tracked, the oldest one stops waiting. Without this limit, a
    /// slow replica would make requests pile up until their deadlines.
    fn track_request_awaiting_replicas(&self, request: RequestId, now: Moment) {
        let max = self.ownership.replica.live.max_requests_in_flight.get();
        let max = max.saturating_mul(AWAITING_REPLICAS_FACTOR);
        let mut awaiting_replicas = self.awaiting_replicas.lock();
        awaiting_replicas.push_back(request);
        let oldest =
            if awaiting_replicas.len() > max { awaiting_replicas.pop_front() } else { None };
        drop(awaiting_replicas);
        // The request that was just evicted from the queue has usually finished already. If it has
        // not, end it as if its deadline had passed.
        let end_of_time = Moment(u64::MAX);
        let abandoned = match oldest.and_then(RequestKind::split_request_id) {
            Some((RequestKind::Write, op_id)) => {
                self.apply_write_event(op_id, now, |core| core.on_tick(end_of_time)).is_some()
            }
            Some((RequestKind::Read, op_id)) => {
                self.apply_read_event(op_id, now, |core| core.on_tick(end_of_time)).is_some()
            }
            _ => false,
        };
        if abandoned {
            self.ownership.replica.metrics.replica_waits_abandoned.inc();
        }
    }

    /// Appends each of `owners` that is not yet in `primaries`, and records whether it is currently
    /// reachable. The order of `owners` is preserved.
    fn append_missing_owners(
        &self,
        primaries: &mut ReplicaList<PrimaryReplica>,
        topology: &Topology,
        owners: &[NodeId],
    ) {
        for node in owners.iter().copied() {
            if primaries.iter().all(|primary| primary.node != node) {
                let reachable = self.is_reachable(topology, node);
                primaries.push(PrimaryReplica { node, reachable });
            }
        }
    }

    /// Waits for a ring newer than ring epoch `epoch`, if `error` shows that the request was routed
    /// with an outdated ring.
    ///
    /// Returns `Ok` once such a ring arrives, so that the caller can retry. Returns `error` for any
    /// other failure, or if no newer ring arrives before the deadline.
    async fn wait_for_newer_ring(
        &self,
        error: RequestError,
        epoch: Epoch,
        started: Moment,
        deadline: Moment,
    ) -> Result<(), RequestError> {
        let is_stale = has_rejection(&error, ReplicaRejection::StaleRing);
        let OwnershipCheckedReplica { topology, env, .. } = &*self.ownership;
        match is_stale && topology.wait_for_newer_epoch(epoch, &**env, deadline).await {
            true => Ok(()),
            false => Err(self.record_error(error, started)),
        }
    }

    /// Returns whether `node` is this node or a connected member.
    ///
    /// Gossip is not consulted, because partitions can start moving to a new member before gossip
    /// reports it. A removed node may stay connected, but its messages are dropped.
    fn is_reachable(&self, topology: &Topology, node: NodeId) -> bool {
        node == self.ownership.local_id
            || (topology.members.contains(&node) && self.calls.transport.is_connected(node))
    }

    /// Returns the requested or the default timeout, capped at `max_request_timeout`.
    pub(crate) fn request_timeout(&self, requested: Option<Duration>) -> Duration {
        let default = || self.ownership.replica.live.request_timeout.get();
        requested.unwrap_or_else(default).min(self.max_request_timeout)
    }

    /// If `error` is [`RequestError::QuorumUnavailable`], adds the names of the partition's
    /// unreachable replicas to it. At a local level, it names only replicas in this node's region.
    /// At a level that counts replicas by region, it also names the regions that have too few.
    /// Other errors are returned unchanged.
    fn with_unreachable_replicas(
        &self,
        mut error: RequestError,
        keyspace: KeyspaceId,
        partition: PartitionId,
        access: AccessKind,
        options: &RequestOptions,
    ) -> RequestError {
        let RequestError::QuorumUnavailable { outage, .. } = &mut error else { return error };
        let topology = self.ownership.topology.load();
        let Ok(rule) = self.quorum_rule(&topology, keyspace, access, options) else { return error };
        let placement = rule.placement;
        let mut owners = ReplicaList::new();
        let read_ring = placement.ring_for_reads(partition);
        for ring in std::iter::once(read_ring).chain(placement.write_only_ring(partition)) {
            self.append_missing_owners(&mut owners, &topology, ring.primaries(partition));
        }
        if let Some(region) = rule.confining_region() {
            owners.retain(|owner| topology.region_of(owner.node) == region);
        }
        let down = owners.iter().filter(|owner| !owner.reachable);
        let names = down.map(|owner| topology.state.node_name(owner.node));
        *outage = ReplicaOutage::new(owners.len(), names);
        if let Some(level) = rule.level() {
            let regions = regions_below_level(level, &owners, |node| topology.region_of(node));
            *outage = outage.take().map(|outage| outage.with_unmet_level(level.name(), regions));
        }
        error
    }

    /// Counts `error` in the metrics, and returns it with details filled in: the elapsed time if it
    /// is a timeout, and the names of any nodes that rejected the request.
    fn record_error(&self, mut error: RequestError, started: Moment) -> RequestError {
        if let RequestError::Timeout { waited_ms, .. } = &mut error {
            self.ownership.replica.metrics.quorum_timeouts.inc();
            let waited = self.ownership.env.now().since(started).as_millis();
            *waited_ms = u64::try_from(waited).unwrap_or(u64::MAX);
        } else if let RequestError::ContextNotReached { .. } = error {
            self.ownership.replica.metrics.context_read_failures.inc();
        }
        error.with_node_names(|node| self.ownership.topology.load().state.node_name(node))
    }
}

/// The latency of one replica, as measured by this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LatencySummary {
    /// The replica's mean read latency, or `None` if there are no recent samples.
    pub(crate) read: Option<Duration>,
    /// The mean time that the replica takes to acknowledge a write.
    pub(crate) write: Option<Duration>,
    /// The part of both latencies that is due to the replica's distance.
    pub(crate) baseline: Duration,
    /// Whether this replica serves reads or writes much more slowly than another replica.
    pub(crate) slow: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_size<F>(_: impl FnOnce(&'static Coordinator, &'static Request) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn request_future_stays_within_size_limit() {
        // Every request copies this future. If this assertion fails, box rarely used branches.
        let bytes = future_size(|coordinator, request| {
            coordinator.serve_request(KeyspaceId::DEFAULT, request, Duration::ZERO)
        });
        assert!(bytes <= 1_000, "{bytes}");
    }
}
