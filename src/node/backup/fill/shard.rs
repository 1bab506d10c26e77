//! The steps of a fill in a strong keyspace: confirms access levels, loads rows, and opens the shards.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::collection::ValueKind;
use coterie_core::collection::store::rows::{Table, Value};
use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::ring::Partitioning;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::load::{LoadBatch, LoadedElements};
use coterie_core::shard::session_watermarks::MAX_START_LEAD_MS;
use coterie_core::shard::stored::StoredValue;
use coterie_core::types::{GroupId, Key, PartitionId, Revision, RowData, cost_bytes};
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::backup::fill::RowSource;
use crate::backup::fill::collections::CollectionRound;
use crate::backup::{BackupJobError, BackupWorker, REQUEST_TIMEOUT, RETRY_TIMEOUT};
use crate::shard::coordinator::{CountedCommit, commit_and_count};

/// The size of one load, unless it has a single row. Other Raft groups wait while it is applied.
const MAX_BATCH_BYTES: u32 = 256 << 10;

/// The lower bound on that size, which shrinks when background work is throttled.
const MIN_BATCH_BYTES: u32 = 32 << 10;

/// The maximum size of the incomplete batches of all shards, and also of the batches in flight.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

/// How often a shard is polled while it has prepared transactions.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Makes every shard commit the keyspace's access level, and waits for the prepared transactions that
/// could still write despite it. Returns the highest revision, which is at least every shard's time.
pub(crate) async fn confirm_access(
    worker: &BackupWorker,
    keyspace: &Keyspace,
) -> Result<Revision, BackupJobError> {
    let command = Command::new(Operation::SetAccess(keyspace.access));
    let shards = keyspace.groups().map(|group| confirm_shard_access(worker, group, &command));
    let shards: Vec<_> = shards.collect();
    Ok(try_join_all(shards).await?.into_iter().max().unwrap_or_default())
}

async fn confirm_shard_access(
    worker: &BackupWorker,
    group: GroupId,
    command: &Command,
) -> Result<Revision, BackupJobError> {
    let env = &worker.ownership.env;
    let deadline = env.now() + RETRY_TIMEOUT;
    loop {
        let CountedCommit { revision, count } = commit(worker, group, command).await?;
        if count == 0 {
            return Ok(revision);
        }
        if env.now() >= deadline {
            let reason = format!(
                "shard {} has {count} unfinished transactions; see `coterie status`",
                worker.groups.gateway.group_name(group)
            );
            return Err(RequestError::Rejected { reason }.into());
        }
        env.sleep_until(env.now() + POLL_INTERVAL).await;
    }
}

/// Opens every shard above the revision `floor`, and returns the Unix millisecond from which new
/// sessions are accepted.
///
/// This includes shards without rows, because the fencing tokens of released locks must keep
/// increasing too.
pub(crate) async fn finish_loading(
    worker: &BackupWorker,
    keyspace: &Keyspace,
    floor: Revision,
) -> Result<u64, BackupJobError> {
    // The idempotency keys that were used since the backup are lost too, so the session watermarks
    // must reach the current time.
    let reached_ms = worker.ownership.replica.clock.confirmed_reached_ms();
    let last_write_ms = reached_ms.saturating_sub(MAX_START_LEAD_MS);
    let command = Command::new(Operation::Open { floor, last_write_ms });
    let shards: Vec<_> = keyspace.groups().map(|group| commit(worker, group, &command)).collect();
    try_join_all(shards).await?;
    let version_floor = Revision(floor.0.saturating_add(1));
    Ok(last_write_ms.max(version_floor.wall_ms()) + MAX_START_LEAD_MS + 1)
}

/// Writes the keys of `source` that are absent in the hidden keyspace `into`. Returns the number of
/// keys that `source` had when the fill started, whether or not this call wrote them.
///
/// The call is safe to repeat. `is_preferred` must differ between the two sources of a fill.
pub(crate) async fn load_rows(
    worker: &BackupWorker,
    source: &dyn RowSource,
    into: &Keyspace,
    is_preferred: bool,
) -> Result<u64, BackupJobError> {
    let mut loader = ShardLoader {
        worker,
        source,
        into,
        partitioning: worker.ownership.topology.load().state.partitioning_of(into),
        buffered: BTreeMap::new(),
        buffered_bytes: 0,
        batch_bytes: MIN_BATCH_BYTES as usize,
        in_flight: FuturesUnordered::new(),
        in_flight_bytes: 0,
        keys: 0,
    };
    let mut next_round = Some(Key::default());
    while let Some(start) = next_round {
        let mut round = CollectionRound::new(worker.config.memory, is_preferred);
        next_round = loader.load_values(&start, &mut round).await?;
        // A shard accepts elements only after their header.
        loader.flush().await?;
        if !round.is_empty() {
            loader.load_elements(&round).await?;
            loader.flush().await?;
        }
    }
    Ok(loader.keys)
}

/// Commits an idempotent command of a fill, and retries transient failures.
async fn commit(
    worker: &BackupWorker,
    group: GroupId,
    command: &Command,
) -> Result<CountedCommit, BackupJobError> {
    let attempt = || async move {
        worker.groups.gateway.check_protocol_version(Operation::ACCESS_VERSION)?;
        let deadline = worker.ownership.env.now() + REQUEST_TIMEOUT;
        commit_and_count(&worker.groups.client, group, command, deadline).await
    };
    worker.with_retries(attempt).await
}

/// The rows for a shard that have not been sent yet.
#[derive(Default)]
struct BufferedBatch {
    batch: LoadBatch,
    bytes: usize,
}

/// Divides the rows of a source among the shards, and keeps several batches in flight.
struct ShardLoader<'a> {
    worker: &'a BackupWorker,
    source: &'a dyn RowSource,
    into: &'a Keyspace,
    partitioning: Partitioning,
    buffered: BTreeMap<PartitionId, BufferedBatch>,
    buffered_bytes: usize,
    /// The size at which a batch is sent.
    batch_bytes: usize,
    /// The batches that were sent. Each returns its size once it is applied.
    in_flight: FuturesUnordered<BoxFuture<'a, Result<usize, BackupJobError>>>,
    in_flight_bytes: usize,
    /// The number of unexpired keys that were read.
    keys: u64,
}

impl ShardLoader<'_> {
    /// Loads the strings and headers from the key `start` on, until `round` is full. Returns the next
    /// key in that case.
    async fn load_values(
        &mut self,
        start: &Key,
        round: &mut CollectionRound,
    ) -> Result<Option<Key>, BackupJobError> {
        let source = self.source;
        let started_ms = self.into.fill().map_or(0, |fill| fill.started_ms);
        let mut batches = source.rows(Table::Keys);
        while let Some(rows) = self.while_sending(batches.next()).await? {
            for (key, record) in rows? {
                if key < *start {
                    continue;
                }
                if round.is_full() {
                    return Ok(Some(key));
                }
                let Some(mut value) = self.decode(&key, &record)? else { continue };
                self.keys += u64::from(value.expires_at.is_none_or(|expiry| expiry.0 > started_ms));
                let shard = self.partitioning.partition_for_key(&key);
                if value.kind == ValueKind::Collection {
                    value = round.add_header(&key, shard, value)?;
                }
                self.batch_for(shard, cost_bytes(&key, &record)).await?.values.push((key, value));
            }
        }
        Ok(None)
    }

    /// Loads the elements of the collections in `round`.
    async fn load_elements(&mut self, round: &CollectionRound) -> Result<(), BackupJobError> {
        let source = self.source;
        let mut batches = source.rows(Table::Elements);
        while let Some(rows) = self.while_sending(batches.next()).await? {
            for (key, record) in rows? {
                let Some((target, suffix)) = round.locate_element(&key) else { continue };
                let Some(value) = self.decode(&key, &record)? else { continue };
                let bytes = cost_bytes(&key, &record) + target.key.as_bytes().len();
                let batch = self.batch_for(target.shard, bytes).await?;
                let new_elements = || LoadedElements { key: target.key.clone(), rows: Vec::new() };
                let elements = batch.collections.entry(target.id).or_insert_with(new_elements);
                elements.rows.push((suffix, value.bytes));
            }
        }
        Ok(())
    }

    /// Returns the value in a row of the source, or `None` for a tombstone.
    fn decode(&self, key: &Key, record: &RowData) -> Result<Option<Value>, BackupJobError> {
        let StoredValue { value, kind, expires_at, .. } =
            StoredValue::from_record(record).map_err(|error| {
                BackupJobError::UndecodableRecord { key: key.clone(), cause: error.into() }
            })?;
        if kind == ValueKind::InlineSet {
            let keyspace = self.into.public_name().to_owned();
            return Err(BackupJobError::IncompatibleRow { key: key.clone(), keyspace });
        }
        Ok(value.map(|bytes| Value { bytes, kind, expires_at }))
    }

    /// Returns the batch to which a row of `shard` with this size must be added.
    async fn batch_for(
        &mut self,
        shard: PartitionId,
        bytes: usize,
    ) -> Result<&mut LoadBatch, BackupJobError> {
        if self.buffered.get(&shard).is_some_and(|it| it.bytes + bytes > self.batch_bytes) {
            self.send(shard).await?;
        }
        while self.buffered_bytes + bytes > MAX_BUFFERED_BYTES
            && let Some(largest) = self.largest_buffered_shard()
        {
            self.send(largest).await?;
        }
        self.buffered_bytes += bytes;
        let buffered = self.buffered.entry(shard).or_default();
        buffered.bytes += bytes;
        Ok(&mut buffered.batch)
    }

    fn largest_buffered_shard(&self) -> Option<PartitionId> {
        self.buffered.iter().max_by_key(|(_, buffered)| buffered.bytes).map(|(shard, _)| *shard)
    }

    /// Sends all buffered rows, and waits until they are applied.
    async fn flush(&mut self) -> Result<(), BackupJobError> {
        while let Some(shard) = self.largest_buffered_shard() {
            self.send(shard).await?;
        }
        self.wait_until_in_flight_at_most(0).await
    }

    /// Starts to send the buffered rows of a shard, once there is capacity for them.
    async fn send(&mut self, shard: PartitionId) -> Result<(), BackupJobError> {
        let BufferedBatch { batch, bytes } = self.buffered.remove(&shard).unwrap_or_default();
        self.buffered_bytes -= bytes;
        self.wait_until_in_flight_at_most(MAX_BUFFERED_BYTES.saturating_sub(bytes)).await?;
        let worker = self.worker;
        let group = GroupId::new(self.into.id, shard);
        self.while_sending(wait_for_shard_capacity(worker, group, bytes)).await?;
        self.batch_bytes =
            worker.rate.scale_batch_size(MAX_BATCH_BYTES).max(MIN_BATCH_BYTES) as usize;
        self.in_flight_bytes += bytes;
        self.in_flight.push(Box::pin(async move {
            let command = Command::new(Operation::Load(Box::new(batch)));
            commit(worker, group, &command).await.map(|_| bytes)
        }));
        Ok(())
    }

    async fn wait_until_in_flight_at_most(&mut self, bytes: usize) -> Result<(), BackupJobError> {
        while self.in_flight_bytes > bytes
            && let Some(applied) = self.in_flight.next().await
        {
            self.in_flight_bytes -= applied?;
        }
        Ok(())
    }

    /// Waits for `future`, and lets the batches in flight make progress meanwhile.
    async fn while_sending<F: Future>(&mut self, future: F) -> Result<F::Output, BackupJobError> {
        let mut future = pin!(future);
        loop {
            tokio::select! { biased;
                Some(applied) = self.in_flight.next() => self.in_flight_bytes -= applied?,
                output = &mut future => return Ok(output),
            }
        }
    }
}

/// Waits until this node's load, its rate limit and the storage engines of the replicas allow a
/// restore to write `bytes` to a shard.
async fn wait_for_shard_capacity(worker: &BackupWorker, group: GroupId, bytes: usize) {
    worker.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
    worker.rate.wait_until_ready().await;
    worker.rate.charge(bytes as u64);
    let needs = Vec::from(worker.groups.client.replicas_needed_for_write(group));
    worker.write_pacer.pace_background_write(group.keyspace, bytes as u64, needs).await;
}
