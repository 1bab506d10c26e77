//! Copies the rows that anti-entropy has found to differ.
//!
//! A batch exceeds the window if its rows are much larger than the previous ones, and can then
//! briefly fill the peer's send queue for client requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    DataOrVersion, Message, Read, ReadMode, ReplicaReadResult, ReplicaRejection,
};
use coterie_core::quorum::gate::Origin;
use coterie_core::types::{Key, KeyspaceId, NodeId, PartitionId, Row, RowData};
use coterie_core::version::merging::is_valid_record;
use futures_util::stream::{self, StreamExt};

use super::outcome::AntiEntropyError;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::copy_window::{CopyPermit, CopyRoute, CopyWindow};
use crate::replica::KeyLookup;
use crate::replica::ownership_check::{OwnershipCheckedReplica, WriteRoute};
use crate::topology::Topology;

/// The maximum size of the window that all copies share.
const MAX_WINDOW_BYTES: usize = 2 << 20;

/// The number of keys in a *lane*, whose batches are copied one after another.
const LANE_KEYS: usize = 112;

/// The maximum number of lanes of one copy that have a batch in flight.
const MAX_CONCURRENT_LANES: usize = 8;

/// The target size of a batch.
const BATCH_BYTES: usize = 256 << 10;

/// The number of rows from which batches double, for as long as their rows fit in [`BATCH_BYTES`].
const INITIAL_BATCH_ROWS: usize = 16;

/// The least that a row counts toward the window. Each row is a message, and the send queues also
/// limit the number of messages.
const MIN_ROW_BYTES: usize = 4 << 10;

/// The timeout for copying one row.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

const CLASS: TrafficClass = TrafficClass::AntiEntropy;

/// The direction in which rows are copied.
#[derive(Clone, Copy)]
pub(super) enum CopyDirection {
    Send,
    Fetch,
}

/// The result of a copy.
#[derive(Default)]
pub(super) struct CopiedRows {
    /// The number of rows that were sent or received.
    pub(super) rows: u64,
    /// The partitions with a row that a retry would not copy either.
    pub(super) failures: BTreeMap<PartitionId, ReplicaRejection>,
}

impl CopiedRows {
    /// Returns the value of a successful step. Records a rejection that concerns only one row, and
    /// fails on any other.
    fn check<T>(
        &mut self,
        partition: PartitionId,
        outcome: Result<T, ReplicaRejection>,
    ) -> Result<Option<T>, ReplicaRejection> {
        match outcome {
            Err(rejection) if AntiEntropyError::Rejected(rejection).is_row_failure() => {
                self.failures.insert(partition, rejection);
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }
}

/// The rows that a lane has in flight.
struct RowBatch<'b> {
    peer: NodeId,
    keyspace: KeyspaceId,
    /// The topology under which the difference was found. The copies carry its epoch.
    topology: &'b Topology,
    permit: CopyPermit<'b>,
    copied: &'b mut CopiedRows,
    bytes: usize,
    largest_row_bytes: usize,
}

/// Sends and fetches rows, within one window and rate limit for all peers.
pub(super) struct RowCopier {
    ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    window: CopyWindow,
}

impl RowCopier {
    pub(super) fn new(calls: &Arc<PeerCalls>, ownership: &Arc<OwnershipCheckedReplica>) -> Self {
        let replica = &ownership.replica;
        let rate = &replica.live.anti_entropy_bytes_per_second;
        let rate = PacedRateLimiter::new(&replica.admission.pacing, rate);
        RowCopier {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            window: CopyWindow::new(replica, CLASS, rate, MAX_WINDOW_BYTES),
        }
    }

    /// Copies the current rows of `keys` to or from `peer`, and waits until they are durable.
    pub(super) async fn copy(
        &self,
        peer: NodeId,
        keyspace: KeyspaceId,
        topology: &Topology,
        direction: CopyDirection,
        keys: &[Key],
    ) -> Result<CopiedRows, AntiEntropyError> {
        let mut lanes = Vec::new();
        for keys in keys.chunks(LANE_KEYS) {
            lanes.push(self.copy_lane(peer, keyspace, topology, direction, keys));
        }
        let mut lanes = stream::iter(lanes).buffer_unordered(MAX_CONCURRENT_LANES);
        let mut all = CopiedRows::default();
        while let Some(copied) = lanes.next().await.transpose()? {
            all.rows += copied.rows;
            all.failures.extend(copied.failures);
        }
        Ok(all)
    }

    /// Copies rows in batches. Each batch assumes that its rows are as large as the largest row of
    /// the previous one.
    async fn copy_lane(
        &self,
        peer: NodeId,
        keyspace: KeyspaceId,
        topology: &Topology,
        direction: CopyDirection,
        mut keys: &[Key],
    ) -> Result<CopiedRows, AntiEntropyError> {
        let mut result = CopiedRows::default();
        let mut row_bytes = MIN_ROW_BYTES;
        let mut batch_rows = match direction {
            CopyDirection::Send => INITIAL_BATCH_ROWS,
            // A fetch cannot end early, and its responses share the peer's queue for clients. It
            // therefore starts with one row, to learn the size of the rows.
            CopyDirection::Fetch => 1,
        };
        let route = match direction {
            CopyDirection::Send => CopyRoute::To(peer),
            CopyDirection::Fetch => CopyRoute::From(peer),
        };
        while !keys.is_empty() {
            let next = &keys[..batch_rows.min(keys.len())];
            let permit = self.window.acquire(Some(route), next.len() * row_bytes).await;
            let copied = &mut result;
            let mut batch = RowBatch {
                peer,
                keyspace,
                topology,
                permit,
                copied,
                bytes: 0,
                largest_row_bytes: 0,
            };
            let started = self.ownership.env.now();
            let outcome = match direction {
                CopyDirection::Send => self.send_rows(next, &mut batch).await,
                CopyDirection::Fetch => self.fetch_rows(next, &mut batch).await,
            };
            if outcome == Err(AntiEntropyError::Rejected(ReplicaRejection::Expired)) {
                batch.permit.on_timeout();
            }
            let finished = outcome?;
            batch.permit.on_response(peer, started, batch.bytes);
            row_bytes = batch.largest_row_bytes.max(MIN_ROW_BYTES);
            let max_rows = (2 * batch_rows).max(INITIAL_BATCH_ROWS);
            batch_rows = BATCH_BYTES.div_ceil(row_bytes).min(max_rows);
            keys = &keys[finished..];
        }
        Ok(result)
    }

    /// Sends the local rows for `keys` to the peer, and waits until the peer has made them durable.
    /// Stops early if the batch is full. Returns the number of keys that are finished.
    ///
    /// Each row is sent as soon as it has been read. Its timeout starts only when the previous row
    /// is acknowledged, because large rows may queue behind each other on a slow connection.
    async fn send_rows(
        &self,
        keys: &[Key],
        batch: &mut RowBatch<'_>,
    ) -> Result<usize, AntiEntropyError> {
        let RowBatch { peer, keyspace, topology, .. } = *batch;
        let epoch = topology.epoch;
        let mut calls = Vec::with_capacity(keys.len());
        let mut finished = 0;
        while batch.bytes < BATCH_BYTES
            && let Some(key) = keys.get(finished)
        {
            finished += 1;
            let partition = topology.ring.partition_of(key);
            let lookup = KeyLookup {
                keyspace,
                partition,
                key: key.clone(),
                want: ReadMode::Value,
                origin: Origin::AntiEntropy,
                epoch,
                floor: topology.agreed_floor((keyspace, partition)).at,
                deadline: self.ownership.env.now() + COPY_TIMEOUT,
            };
            let found = self.ownership.read_on_blocking_pool(lookup).await;
            let Some(record) = batch.copied.check(partition, found)?.and_then(into_record) else {
                continue;
            };
            let row = Row { keyspace, key: key.clone(), record };
            self.charge_row(&row, batch);
            let call = self.calls.send(peer, CLASS, |request| {
                let unverified = self.ownership.unverified_sender(epoch);
                Message::write_of_copy(request, row.into(), epoch, CLASS, COPY_TIMEOUT, unverified)
            })?;
            calls.push((partition, call));
        }
        for (partition, call) in calls {
            let Message::WriteReply(reply) = self.calls.wait_for_reply(call, COPY_TIMEOUT).await?
            else {
                return Err(AntiEntropyError::InvalidResponse);
            };
            if batch.copied.check(partition, reply.outcome)?.is_some() {
                self.ownership.replica.metrics.anti_entropy_rows_sent.inc();
            }
        }
        Ok(finished)
    }

    /// Fetches the rows that the peer has for `keys`, and waits until they are durable locally.
    /// Returns the number of keys that are finished, which is all of them.
    async fn fetch_rows(
        &self,
        keys: &[Key],
        batch: &mut RowBatch<'_>,
    ) -> Result<usize, AntiEntropyError> {
        let RowBatch { peer, keyspace, topology, .. } = *batch;
        let epoch = topology.epoch;
        let time_left = COPY_TIMEOUT;
        let mut calls = Vec::with_capacity(keys.len());
        for key in keys {
            let partition = topology.ring.partition_of(key);
            let floor = topology.floor_agreed_by(peer, (keyspace, partition));
            let call = self.calls.send(peer, CLASS, |request| {
                let key = key.clone();
                let mode = ReadMode::Value;
                Message::Read(Read { request, keyspace, key, mode, epoch, time_left, floor })
            })?;
            calls.push((key, partition, call));
        }
        let mut copies = Vec::with_capacity(calls.len());
        for (key, partition, call) in calls {
            let Message::ReadReply(reply) = self.calls.wait_for_reply(call, COPY_TIMEOUT).await?
            else {
                return Err(AntiEntropyError::InvalidResponse);
            };
            let Some(found) = batch.copied.check(partition, reply.outcome)? else { continue };
            if !found.complete {
                return Err(AntiEntropyError::Incomplete);
            }
            // Skip a record from the peer that is invalid for this keyspace. Read repair can fix
            // such a record later, because it is not limited to two replicas.
            let is_valid = |record: &RowData| is_valid_record(keyspace.merge_strategy(), record);
            let Some(record) = into_record(found).filter(is_valid) else { continue };
            let row = Row { keyspace, key: key.clone(), record };
            self.charge_row(&row, batch);
            let route = WriteRoute::local(Origin::AntiEntropy, partition, epoch, CLASS, time_left);
            let queued = self.ownership.write_with_ack(row, route);
            copies.extend(batch.copied.check(partition, queued)?.map(|it| (partition, it)));
        }
        for (partition, durable) in copies {
            let outcome = durable.await.unwrap_or(Err(ReplicaRejection::NotServing));
            if batch.copied.check(partition, outcome)?.is_some() {
                self.ownership.replica.metrics.anti_entropy_rows_fetched.inc();
            }
        }
        Ok(keys.len())
    }

    /// Counts a row toward its batch, the rate limit and the metrics.
    fn charge_row(&self, row: &Row, batch: &mut RowBatch<'_>) {
        batch.copied.rows += 1;
        batch.bytes += row.cost_bytes();
        batch.largest_row_bytes = batch.largest_row_bytes.max(row.cost_bytes());
        batch.permit.grow_to(batch.bytes);
        self.window.rate.charge(row.cost_bytes() as u64);
        self.ownership.replica.metrics.anti_entropy_row_bytes.inc_by(row.cost_bytes() as u64);
    }
}

/// Returns the full record of a read result, or `None` if the result has only a version or no row.
fn into_record(found: ReplicaReadResult) -> Option<RowData> {
    match found.record {
        Some(DataOrVersion::Data(record)) => Some(record),
        _ => None,
    }
}
