//! Anti-entropy: compares local partitions with other replicas and copies the newer rows in both
//! directions.
//!
//! The unit of work is an exchange, which compares one pair: a local partition and one other
//! replica of it. [`coterie_core::quorum::anti_entropy`] decides which queries to send and which
//! rows to copy, and [`coterie_core::quorum::anti_entropy::schedule`] decides which pairs to
//! compare.
//!
//! Several exchanges run concurrently, because an exchange may pause to confirm a difference. In
//! each pair, the replica with the lower node ID starts an exchange once per interval. Either
//! replica can start an exchange on demand, or after it has lost a hint for the other replica.
//!
//! Partitions that are being transferred are skipped, and so are replicas that are refilling
//! (copying their partitions back after data loss). Transfers and refills copy all rows anyway.

mod missed_writes;
mod outcome;
mod runs;
pub(crate) mod serving;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::SyncMark;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    DataOrVersion, Message, Read, ReadMode, ReplicaReadResult, ReplicaRejection, TreeQuery,
    TreeReply, TreeRequest, TreeResult,
};
use coterie_core::quorum::anti_entropy::schedule::AntiEntropySchedule;
use coterie_core::quorum::anti_entropy::{
    AntiEntropyEffect, AntiEntropyExchange, CONFIRM_DELAY, UnexpectedResponse,
};
use coterie_core::types::{Epoch, Key, NodeId, ReplicaPair, Row, RowData, Timestamp};
use coterie_core::version::merging::is_valid_record;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

pub use self::runs::RepairProgress;
use self::runs::RepairRunTracker;
pub(crate) use self::runs::RepairScope;
use self::serving::{MAX_CONCURRENT_LISTINGS, PeerQueries, RefreshTimes, ScrubSchedule};
use self::status::ComparisonResults;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::{PeerCall, PeerCalls};
use crate::quorum::anti_entropy::outcome::{AntiEntropyError, AntiEntropyStats};
use crate::quorum::copy_window::{CopyPermit, CopyWindow};
use crate::quorum::hints::HintedHandoff;
use crate::replica::KeyLookup;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::Topology;

/// The maximum number of concurrent anti-entropy exchanges. When an exchange finds a difference, it
/// waits to rule out an in-flight write as the cause. Exchanges spend most of their time in that
/// wait, so several run at once.
const MAX_CONCURRENT_EXCHANGES: usize = 16;

/// How long a hash tree query waits for its response before it is sent again, in case the query or
/// the response was lost. The peer ignores the duplicate of a query that is still in progress.
const QUERY_RESEND_INTERVAL: Duration = Duration::from_secs(30);

/// How often a query is resent before it fails, which takes ten minutes. A healthy peer may need
/// minutes, because it may first scan a whole partition for each root query that arrived earlier.
const MAX_QUERY_RESENDS: usize = 19;

/// The maximum size of the window that all exchanges share.
const MAX_WINDOW_BYTES: usize = 2 << 20;

/// The target size of the rows that one exchange has in flight.
const BATCH_BYTES: usize = 256 << 10;

/// The number of rows from which batches double, for as long as their rows fit in [`BATCH_BYTES`].
const INITIAL_BATCH_ROWS: usize = 16;

/// The least that a row counts toward the window. Each row is a message, and the send queues also
/// limit the number of messages.
const MIN_ROW_BYTES: usize = 4 << 10;

/// The timeout for copying one row.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the schedule is checked if nothing else wakes the task.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The direction in which an exchange copies rows.
#[derive(Clone, Copy)]
enum CopyDirection {
    Send,
    Fetch,
}

/// The rows that an exchange has in flight.
struct RowBatch<'w> {
    permit: CopyPermit<'w>,
    rows: u64,
    bytes: usize,
    largest_row_bytes: usize,
}

/// Runs anti-entropy exchanges and serves the queries of peers.
pub(crate) struct AntiEntropy {
    /// The local replica, wrapped so that each access is checked for partition ownership.
    ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    peer_queries: Mutex<PeerQueries>,
    /// Admits one query for hashes at a time. The store serializes them, so each further one would
    /// only occupy a blocking thread.
    hashing_permit: Semaphore,
    /// Limits the concurrent queries for row versions.
    listing_permits: Semaphore,
    handoff: Arc<HintedHandoff>,
    scrubs: ScrubSchedule,
    refreshes: Mutex<RefreshTimes>,
    window: CopyWindow,
    /// For each replica pair, the timestamp confirmed by its last successful exchange: at the end
    /// of that exchange, both replicas had the same rows up to this timestamp. Tombstone GC reports
    /// these timestamps to the system group, which uses them to decide which tombstones can be
    /// purged.
    pub(super) sync_marks: Mutex<BTreeMap<ReplicaPair, SyncMark>>,
    schedule: Mutex<AntiEntropySchedule>,
    comparisons: Mutex<ComparisonResults>,
    runs: Mutex<RepairRunTracker>,
    wakeup: Notify,
}

impl AntiEntropy {
    pub(crate) fn new(
        calls: &Arc<PeerCalls>,
        ownership: &Arc<OwnershipCheckedReplica>,
        handoff: &Arc<HintedHandoff>,
        scrub_interval: Duration,
    ) -> Arc<AntiEntropy> {
        let live = &ownership.replica.live;
        let rate = PacedRateLimiter::new(
            &ownership.replica.admission.pacing,
            &live.anti_entropy_bytes_per_second,
        );
        Arc::new(AntiEntropy {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            peer_queries: Mutex::default(),
            hashing_permit: Semaphore::new(1),
            listing_permits: Semaphore::new(MAX_CONCURRENT_LISTINGS),
            handoff: Arc::clone(handoff),
            scrubs: ScrubSchedule::new(scrub_interval),
            refreshes: Mutex::default(),
            window: CopyWindow::new(
                &ownership.replica,
                TrafficClass::AntiEntropy,
                rate,
                MAX_WINDOW_BYTES,
            ),
            sync_marks: Mutex::default(),
            schedule: Mutex::new(AntiEntropySchedule::new(
                ownership.local_id,
                anti_entropy_interval(ownership),
            )),
            comparisons: Mutex::default(),
            runs: Mutex::default(),
            wakeup: Notify::new(),
        })
    }

    /// Runs each exchange when it becomes due according to the schedule.
    pub(crate) async fn run(self: Arc<Self>) {
        let env = &self.ownership.env;
        self.restore_missed_writes();
        let mut last_topology = None;
        let mut check_missed_writes_at = env.now();
        loop {
            self.schedule.lock().set_interval(anti_entropy_interval(&self.ownership), env.now());
            self.refresh_replica_pairs(&mut last_topology);
            // If a hint for a peer was lost, that peer has missed a write. Compare the affected
            // partitions with it now instead of waiting for their regular turn.
            if env.now() >= check_missed_writes_at {
                check_missed_writes_at = env.now() + POLL_INTERVAL;
                self.schedule_missed_writes();
                self.persist_missed_writes().await;
            }
            let due = match self.ownership.replica.has_all_data() {
                true => self.schedule.lock().ready_pairs(MAX_CONCURRENT_EXCHANGES, env.now()),
                false => Vec::new(),
            };
            if !due.is_empty() {
                self.compare_replica_pairs(due).await;
                continue;
            }
            // Ignore a deadline that has passed. During a refill, exchanges stay overdue but cannot
            // run, so waking for them would busy-loop.
            let deadline = self.schedule.lock().next_deadline().filter(|at| *at > env.now());
            let wake_at = deadline.unwrap_or(check_missed_writes_at).min(check_missed_writes_at);
            tokio::select! { biased;
                () = self.wakeup.notified() => {}
                () = env.sleep_until(wake_at) => {}
            }
        }
    }

    /// Starts an on-demand repair, whose replica pairs are compared before all others. Returns the
    /// repair's initial progress.
    pub(crate) fn start_repair(&self, scope: &RepairScope) -> RepairProgress {
        let now = self.ownership.env.now();
        let mut schedule = self.schedule.lock();
        let topology = self.ownership.topology.load();
        schedule.set_pairs(&replica_pairs(&topology, self.ownership.local_id, false), now);
        let stable = schedule.mark_urgent(|pair| scope.contains(pair), now);
        let moving = replica_pairs(&topology, self.ownership.local_id, true);
        let moving = moving.into_iter().filter(|pair| scope.contains(pair)).collect();
        let progress = self.runs.lock().start(stable, moving);
        drop(schedule);
        self.wakeup.notify_one();
        progress
    }

    /// Returns the progress of a repair, or `None` if the run is no longer tracked.
    pub(crate) fn repair_progress(&self, run: u64) -> Option<RepairProgress> {
        self.runs.lock().progress(run)
    }

    /// Returns the remaining and the total number of comparisons of the repairs in progress.
    pub(crate) fn repair_comparisons_left(&self) -> (u64, u64) {
        self.runs.lock().remaining_and_total_pairs()
    }

    /// Updates the set of pairs to compare if the topology has changed.
    fn refresh_replica_pairs(&self, last_topology: &mut Option<Arc<Topology>>) {
        let mut schedule = self.schedule.lock();
        let topology = self.ownership.topology.load();
        if last_topology.as_ref().is_some_and(|last_topology| Arc::ptr_eq(last_topology, &topology))
        {
            return;
        }
        let pairs = replica_pairs(&topology, self.ownership.local_id, false);
        *last_topology = Some(topology);
        schedule.set_pairs(&pairs, self.ownership.env.now());
        self.runs.lock().fail_pairs_not_in(&pairs);
        drop(schedule);
        self.comparisons.lock().retain(&pairs);
    }

    /// Runs an exchange for each of `pairs` concurrently. Afterward, the bytes read from storage
    /// are charged to the anti-entropy read rate limit.
    async fn compare_replica_pairs(&self, pairs: Vec<ReplicaPair>) {
        let replica = &self.ownership.replica;
        let started = self.ownership.env.now();
        let before = replica.store.anti_entropy_bytes_read();
        join_all(pairs.iter().map(|pair| self.compare_replica_pair(*pair))).await;
        let cost = self.cost_of_reads_since(before);
        self.schedule.lock().on_batch_read(pairs.len(), started, cost);
    }

    /// Returns the time that the rate limit allots to the reads since the store's count of
    /// anti-entropy bytes was `before`.
    fn cost_of_reads_since(&self, before: u64) -> Duration {
        let replica = &self.ownership.replica;
        let read = replica.store.anti_entropy_bytes_read() - before;
        let rate = replica.live.anti_entropy_read_bytes_per_second.get().max(1);
        Duration::from_millis(read.saturating_mul(1000) / rate)
    }

    /// Runs an exchange for a pair and records its outcome.
    async fn compare_replica_pair(&self, pair: ReplicaPair) {
        let outcome = self.run_exchange(pair).await;
        let metrics = &self.ownership.replica.metrics;
        let now = self.ownership.env.now();
        let keyspace = pair.keyspace.0;
        let partition = pair.partition.0;
        self.runs.lock().on_exchange_finished(pair, outcome);
        match outcome {
            Ok(AntiEntropyStats { differing, sent, fetched }) => {
                metrics.anti_entropy_exchanges.inc();
                self.schedule.lock().on_exchange_completed(pair, now);
                let partition_total = self.comparisons.lock().record(pair, differing, now);
                metrics.record_divergence(pair.partition, partition_total);
                if differing > 0 {
                    tracing::info!(keyspace, partition, peer = %pair.peer, differing, sent, fetched,
                        "repaired differences between replicas");
                }
            }
            Err(error) => {
                metrics.anti_entropy_failures.inc();
                self.schedule.lock().on_exchange_failed(pair, now);
                tracing::debug!(keyspace, partition, peer = %pair.peer, %error, "anti-entropy exchange failed");
            }
        }
    }

    /// Runs one exchange: compares the hash trees of a pair and copies the rows that differ.
    async fn run_exchange(&self, pair: ReplicaPair) -> Result<AntiEntropyStats, AntiEntropyError> {
        if !self.calls.transport.is_connected(pair.peer) {
            return Err(AntiEntropyError::NotConnected);
        }
        // Use the same ring epoch for the whole exchange. The reap floor (the timestamp up to which
        // tombstones may be purged) can rise during the exchange. If a row was read before the
        // floor rose, the tombstone that supersedes it may since have been purged, so copying the
        // row could resurrect a deleted value. Raising the floor also advances the ring epoch, so
        // such a copy carries an outdated epoch and is rejected.
        let epoch = self.ownership.topology.load().epoch;
        let time_ms = self.ownership.replica.clock.corrected_wall_ms();
        // Writes with a timestamp after `delivered_before` may still be in flight to one of the
        // replicas, so a difference in them may be temporary.
        let delivered_before =
            Timestamp::from_wall_ms(time_ms.saturating_sub(CONFIRM_DELAY.as_millis() as u64));
        let mut exchange =
            AntiEntropyExchange::new(pair.keyspace.merge_strategy(), delivered_before);
        let mut outcome = AntiEntropyStats::default();
        let mut fence = Timestamp::default();
        self.handoff.missed_writes.lock().on_exchange_started(pair);
        loop {
            match exchange.poll(self.ownership.env.now()) {
                AntiEntropyEffect::Request(query) => {
                    let admission = &self.ownership.replica.admission;
                    admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
                    let (local, remote, fences) =
                        self.query_local_and_peer_trees(pair, epoch, query).await?;
                    // Each replica reports its reap fence (the timestamp at or below which it
                    // rejects new writes) only in response to the first query. Later queries return
                    // zero, so keep the maximum.
                    fence = fence.max(fences);
                    exchange.on_responses(local, remote, self.ownership.env.now())?;
                }
                AntiEntropyEffect::Wait(until) => self.ownership.env.sleep_until(until).await,
                // If a copy fails, the next exchange finds the remaining differences.
                AntiEntropyEffect::Repair(repairs) => {
                    outcome.sent +=
                        self.copy_rows(pair, epoch, CopyDirection::Send, &repairs.send).await?;
                    outcome.fetched +=
                        self.copy_rows(pair, epoch, CopyDirection::Fetch, &repairs.fetch).await?;
                    exchange.on_repaired();
                }
                AntiEntropyEffect::Done(summary) => {
                    // If every difference was resolved, both replicas now have the same rows up to
                    // the timestamp `fence`, and neither accepts new writes at or below it. Record
                    // that, so that tombstones up to this timestamp can eventually be purged.
                    if summary.unconfirmed == 0 {
                        self.sync_marks.lock().insert(pair, SyncMark { at: fence, epoch });
                        self.handoff.missed_writes.lock().on_exchange_completed(pair);
                    }
                    return Ok(AntiEntropyStats { differing: summary.differing, ..outcome });
                }
            }
        }
    }

    /// Runs a hash tree query on the local replica and on the peer.
    ///
    /// Returns the local response, the peer's response, and the lower of the two replicas' reap
    /// fences. A reap fence is the timestamp at or below which a replica rejects new writes. The
    /// returned fence is zero unless `query` is the root query.
    async fn query_local_and_peer_trees(
        &self,
        pair: ReplicaPair,
        epoch: Epoch,
        query: TreeQuery,
    ) -> Result<(TreeResult, TreeResult, Timestamp), AntiEntropyError> {
        let ReplicaPair { keyspace, partition, peer } = pair;
        // Raise the reap fence before reading the hash tree. Writes at or below the fence are
        // rejected from then on, so the tree reflects a fixed set of writes up to that timestamp.
        let local_fence =
            self.raise_reap_fence_if_root_query((keyspace, partition), &query).await?;
        // Send the query to the peer before running it locally, so that both replicas compute their
        // responses in parallel.
        let (request, call) = self.calls.register_call(peer);
        let send = || {
            // A node that has left may stay connected, but its responses are discarded.
            if self.ownership.topology.load().state.removed_nodes().contains(&peer) {
                return Err(ReplicaRejection::NotServing);
            }
            let query = query.clone();
            let message =
                Message::TreeRequest(TreeRequest { request, keyspace, partition, epoch, query });
            let sent = self.calls.transport.send(peer, TrafficClass::AntiEntropy, message);
            sent.map_err(|_| ReplicaRejection::NotServing)
        };
        send()?;
        let local = self.query_local_tree((keyspace, partition), query.clone()).await?;
        let (remote, remote_fence) = match self.wait_for_tree_reply(call, send).await? {
            Message::TreeReply(TreeReply { complete: false, outcome: Ok(_), .. }) => {
                return Err(AntiEntropyError::Incomplete);
            }
            Message::TreeReply(TreeReply { outcome, fence, .. }) => (outcome?, fence),
            _ => return Err(AntiEntropyError::InvalidResponse(UnexpectedResponse)),
        };
        let bytes = approximate_response_bytes(&local) + approximate_response_bytes(&remote);
        self.ownership.replica.metrics.anti_entropy_tree_bytes.inc_by(bytes);
        Ok((local, remote, local_fence.min(remote_fence)))
    }

    /// Waits for the response to a query, and calls `resend` periodically until it arrives. Fails
    /// immediately if the connection is lost.
    async fn wait_for_tree_reply(
        &self,
        mut call: PeerCall<'_>,
        resend: impl Fn() -> Result<(), ReplicaRejection>,
    ) -> Result<Message, ReplicaRejection> {
        let env = &self.ownership.env;
        for _ in 0..MAX_QUERY_RESENDS {
            tokio::select! { biased;
                reply = call.recv_reply() => return reply.ok_or(ReplicaRejection::NotServing),
                () = env.sleep_until(env.now() + QUERY_RESEND_INTERVAL) => resend()?,
            }
        }
        self.calls.wait_for_reply(call, QUERY_RESEND_INTERVAL).await
    }

    /// Copies the rows of `keys` in batches, and returns their number. Each batch assumes that its
    /// rows are as large as the largest row of the previous one.
    async fn copy_rows(
        &self,
        pair: ReplicaPair,
        epoch: Epoch,
        direction: CopyDirection,
        mut keys: &[Key],
    ) -> Result<u64, AntiEntropyError> {
        let mut count = 0;
        let mut row_bytes = MIN_ROW_BYTES;
        let mut batch_rows = match direction {
            CopyDirection::Send => INITIAL_BATCH_ROWS,
            // A fetch cannot end early, and its responses share the peer's queue for clients. It
            // therefore starts with one row, to learn the size of the rows.
            CopyDirection::Fetch => 1,
        };
        while !keys.is_empty() {
            let next = &keys[..batch_rows.min(keys.len())];
            let permit = self.window.acquire(next.len() * row_bytes).await;
            let mut batch = RowBatch { permit, rows: 0, bytes: 0, largest_row_bytes: 0 };
            let started = self.ownership.env.now();
            let finished = match direction {
                CopyDirection::Send => self.send_rows(pair, epoch, next, &mut batch).await?,
                CopyDirection::Fetch => self.fetch_rows(pair, epoch, next, &mut batch).await?,
            };
            batch.permit.on_response(pair.peer, started, batch.bytes);
            count += batch.rows;
            row_bytes = batch.largest_row_bytes.max(MIN_ROW_BYTES);
            let max_rows = (2 * batch_rows).max(INITIAL_BATCH_ROWS);
            batch_rows = BATCH_BYTES.div_ceil(row_bytes).min(max_rows);
            keys = &keys[finished..];
        }
        Ok(count)
    }

    /// Reads the local row for `key` on the blocking thread pool. Returns `None` if there is no
    /// such row.
    async fn read_local_row(
        &self,
        pair: ReplicaPair,
        epoch: Epoch,
        key: &Key,
    ) -> Result<Option<Row>, ReplicaRejection> {
        let ReplicaPair { keyspace, partition, .. } = pair;
        let want = ReadMode::Value;
        let deadline = self.ownership.env.now() + COPY_TIMEOUT;
        // The peer of an exchange knows no higher reap floor than this node.
        let floor = Timestamp::default();
        let lookup =
            KeyLookup { keyspace, partition, key: key.clone(), want, epoch, floor, deadline };
        let found = self.ownership.read_on_blocking_pool(lookup).await?;
        Ok(into_record(found).map(|record| Row { keyspace, key: key.clone(), record }))
    }

    /// Sends the local rows for `keys` to the peer, and waits until the peer has made them durable.
    /// Stops early if the batch is full. Returns the number of keys that are finished.
    ///
    /// Each row is sent as soon as it has been read. Its timeout starts only when the previous row
    /// is acknowledged, because large rows may queue behind each other on a slow connection.
    async fn send_rows(
        &self,
        pair: ReplicaPair,
        epoch: Epoch,
        keys: &[Key],
        batch: &mut RowBatch<'_>,
    ) -> Result<usize, AntiEntropyError> {
        let class = TrafficClass::AntiEntropy;
        let mut calls = Vec::with_capacity(keys.len());
        let mut finished = 0;
        while batch.bytes < BATCH_BYTES
            && let Some(key) = keys.get(finished)
        {
            finished += 1;
            let Some(row) = self.read_local_row(pair, epoch, key).await? else { continue };
            self.charge_row(&row, batch);
            let call = self.calls.send(pair.peer, class, |request| {
                let unverified = self.ownership.unverified_sender(epoch);
                Message::write_of_copy(request, row.into(), epoch, class, COPY_TIMEOUT, unverified)
            })?;
            calls.push(call);
        }
        for call in calls {
            let Message::WriteReply(reply) = self.calls.wait_for_reply(call, COPY_TIMEOUT).await?
            else {
                return Err(AntiEntropyError::InvalidResponse(UnexpectedResponse));
            };
            reply.outcome?;
            self.ownership.replica.metrics.anti_entropy_rows_sent.inc();
        }
        Ok(finished)
    }

    /// Counts a row toward its batch, the rate limit and the metrics.
    fn charge_row(&self, row: &Row, batch: &mut RowBatch<'_>) {
        batch.rows += 1;
        batch.bytes += row.cost_bytes();
        batch.largest_row_bytes = batch.largest_row_bytes.max(row.cost_bytes());
        batch.permit.grow_to(batch.bytes);
        self.window.rate.charge(row.cost_bytes() as u64);
        self.ownership.replica.metrics.anti_entropy_row_bytes.inc_by(row.cost_bytes() as u64);
    }

    /// Fetches the rows that the peer has for `keys`, and waits until they are durable locally.
    /// Returns the number of keys that are finished, which is all of them.
    async fn fetch_rows(
        &self,
        pair: ReplicaPair,
        epoch: Epoch,
        keys: &[Key],
        batch: &mut RowBatch<'_>,
    ) -> Result<usize, AntiEntropyError> {
        let ReplicaPair { keyspace, partition, peer } = pair;
        let class = TrafficClass::AntiEntropy;
        let mode = ReadMode::Value;
        let floor = self.ownership.topology.load().floor_agreed_by(peer, (keyspace, partition));
        let time_left = COPY_TIMEOUT;
        let mut calls = Vec::with_capacity(keys.len());
        for key in keys {
            let call = self.calls.send(peer, class, |request| {
                let key = key.clone();
                Message::Read(Read { request, keyspace, key, mode, epoch, time_left, floor })
            })?;
            calls.push((key, call));
        }
        let mut copies = Vec::with_capacity(calls.len());
        for (key, call) in calls {
            let Message::ReadReply(reply) = self.calls.wait_for_reply(call, COPY_TIMEOUT).await?
            else {
                return Err(AntiEntropyError::InvalidResponse(UnexpectedResponse));
            };
            // Skip a record from the peer that is invalid for this keyspace. Read repair can fix
            // such a record later because, unlike an exchange, it is not limited to two replicas.
            let is_valid = |record: &RowData| is_valid_record(keyspace.merge_strategy(), record);
            let Some(record) = into_record(reply.outcome?).filter(is_valid) else { continue };
            let row = Row { keyspace, key: key.clone(), record };
            self.charge_row(&row, batch);
            copies.push(self.ownership.write_with_ack(row, partition, epoch, class, time_left)?);
        }
        for durable in copies {
            durable.await.unwrap_or(Err(ReplicaRejection::NotServing))?;
            self.ownership.replica.metrics.anti_entropy_rows_fetched.inc();
        }
        Ok(keys.len())
    }
}

/// Returns the anti-entropy interval, or `None` if it runs only on demand.
fn anti_entropy_interval(ownership: &OwnershipCheckedReplica) -> Option<Duration> {
    Some(ownership.replica.live.anti_entropy_interval.get()).filter(|interval| !interval.is_zero())
}

/// Returns the replica pairs of the partitions that this node owns: one `ReplicaPair` for each
/// other owner of each partition. If `moving` is true, only partitions that are being transferred
/// are included. If it is false, only the remaining partitions are included.
pub(super) fn replica_pairs(
    topology: &Topology,
    local_id: NodeId,
    moving: bool,
) -> BTreeSet<ReplicaPair> {
    let partitions = topology.partitions_owned_by(local_id).filter(|(.., moves)| *moves == moving);
    let pairs = partitions.flat_map(|((keyspace, partition), owners, _)| {
        let peers = owners.iter().copied().filter(move |node| *node != local_id);
        peers.map(move |peer| ReplicaPair { keyspace, partition, peer })
    });
    pairs.collect()
}

/// Returns the approximate wire size of a response in bytes.
fn approximate_response_bytes(response: &TreeResult) -> u64 {
    const VERSION_BYTES: usize = 24;
    match response {
        TreeResult::Hashes(hashes) => 8 * hashes.len() as u64,
        TreeResult::Rows(list) => {
            list.rows.iter().map(|(key, _)| (key.0.len() + VERSION_BYTES) as u64).sum()
        }
    }
}

/// Returns the full record of a read result, or `None` if the result has only a version or no row.
fn into_record(found: ReplicaReadResult) -> Option<RowData> {
    match found.record {
        Some(DataOrVersion::Data(record)) => Some(record),
        _ => None,
    }
}
