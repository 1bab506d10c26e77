//! The steps of a fill in a quorum keyspace: confirming an access level, reading a partition of the
//! current keyspace, and loading rows.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::lifecycle::{Access, Hidden};
use coterie_core::collection::store::rows::Table;
use coterie_core::kv::RequestError;
use coterie_core::listing::{KeyRange, ListMode, ListRange};
use coterie_core::plant;
use coterie_core::quorum::listing::MergedPage;
use coterie_core::ring::Partitioning;
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, NodeId, PartitionId, Revision, Row, Timestamp, WriteRows,
    cost_bytes,
};
use coterie_core::version::restamp::Stamp;
use coterie_storage::hint_log::{Hint, HintQueueId};
use futures_util::stream::{self, BoxStream, FuturesUnordered, StreamExt};

use crate::backup::fill::{RowBatch, RowSource};
use crate::backup::{BackupJobError, BackupWorker, REQUEST_TIMEOUT, RETRY_BACKOFF, RETRY_TIMEOUT};
use crate::context::env::run_blocking;
use crate::topology::Topology;

/// The size at which a write takes no further rows.
const WRITE_BYTES: usize = 256 << 10;

/// The maximum number of writes that one task has in flight.
const MAX_WRITES_IN_FLIGHT: usize = 8;

/// The maximum number of rows in a page of the current keyspace.
const PAGE_ROWS: u32 = 2000;

/// How many bytes of the hint log are read at a time.
const HINT_READ_BYTES: usize = 1 << 20;

/// Waits until this node enforces the access level `generation` of a keyspace, and has passed on
/// the writes that it accepted earlier, except to the `unreachable` nodes. Returns a timestamp above
/// those writes.
pub(crate) async fn confirm_access(
    worker: &BackupWorker,
    keyspace: KeyspaceId,
    generation: u64,
    unreachable: &BTreeSet<NodeId>,
) -> Result<Timestamp, BackupJobError> {
    let ownership = &worker.ownership;
    // The topology is derived from the durable system state, so the level survives a restart.
    let is_known = |topology: &Topology| match topology.state.keyspace(keyspace) {
        Some(keyspace) => keyspace.access.generation >= generation,
        None => topology.is_keyspace_dropped(keyspace),
    };
    tokio::select! { biased;
        () = ownership.topology.wait_until(is_known) => {}
        () = ownership.env.sleep_until(ownership.env.now() + RETRY_TIMEOUT) => {
            let reason = "it has not caught up with the system group";
            return Err(RequestError::not_serving(reason).into());
        }
    }
    let level = ownership.topology.load().placement(keyspace).map(|placement| placement.access);
    // The shards of a strong keyspace enforce its level, so this node only has to know it.
    if level.is_none() && ownership.topology.load().state.keyspace(keyspace).is_some() {
        return Ok(Timestamp::default());
    }
    let level = level.ok_or(BackupJobError::TargetDropped)?;
    ownership.replica.wait_for_queued_commits().await.map_err(RequestError::not_serving)?;
    if level != Access::Open {
        drain_hints(worker, keyspace, unreachable).await?;
    }
    Ok(ownership.replica.clock.next_timestamp(None))
}

/// Waits until this node has no hint of a keyspace that accepts no writes, except for `unreachable`.
async fn drain_hints(
    worker: &BackupWorker,
    keyspace: KeyspaceId,
    unreachable: &BTreeSet<NodeId>,
) -> Result<(), BackupJobError> {
    plant!(HintsNotDrained, return Ok(()));
    // A hint can be redirected to a queue that a pass has already read, so it takes two in a row.
    let mut empty_passes = 0;
    while empty_passes < 2 {
        empty_passes += 1;
        for queue in worker.ownership.replica.hint_log.pending_queues() {
            if !unreachable.contains(&queue.target)
                && let Some(last) = find_last_hint(worker, queue, keyspace).await?
            {
                wait_for_delivery(worker, queue, last).await?;
                empty_passes = 0;
            }
        }
    }
    Ok(())
}

/// Returns the sequence number of the last hint of `keyspace` in a queue.
async fn find_last_hint(
    worker: &BackupWorker,
    queue: HintQueueId,
    keyspace: KeyspaceId,
) -> Result<Option<u64>, BackupJobError> {
    let mut found = None;
    let mut after = 0;
    loop {
        let hints = read_hints(worker, queue, after, HINT_READ_BYTES).await?;
        let Some(last) = hints.last() else { return Ok(found) };
        after = last.sequence;
        let own = hints.iter().rfind(|hint| hint.rows.first.keyspace == keyspace);
        found = own.map(|hint| hint.sequence).or(found);
    }
}

/// Waits until a queue is delivered through the hint `last`. Fails if it stops making progress.
async fn wait_for_delivery(
    worker: &BackupWorker,
    queue: HintQueueId,
    last: u64,
) -> Result<(), BackupJobError> {
    let env = &worker.ownership.env;
    let mut previous = 0;
    let mut deadline = env.now() + RETRY_TIMEOUT;
    loop {
        let oldest = read_hints(worker, queue, 0, 1).await?.first().map(|hint| hint.sequence);
        let Some(oldest) = oldest.filter(|oldest| *oldest <= last) else { return Ok(()) };
        if oldest > previous {
            previous = oldest;
            deadline = env.now() + RETRY_TIMEOUT;
        } else if env.now() >= deadline {
            let target = worker.ownership.topology.load().state.node_name(queue.target);
            let reason = format!("it cannot deliver the keyspace's hints to {target}");
            return Err(RequestError::not_serving(reason).into());
        }
        env.sleep_until(env.now() + RETRY_BACKOFF).await;
    }
}

async fn read_hints(
    worker: &BackupWorker,
    queue: HintQueueId,
    after: u64,
    max_bytes: usize,
) -> Result<Vec<Hint>, BackupJobError> {
    let log = Arc::clone(&worker.ownership.replica.hint_log);
    let hints = run_blocking(&*worker.ownership.env, move || log.read(queue, after, max_bytes));
    hints.await.map_err(|error| BackupJobError::Store(error.into()))
}

/// Writes the rows of `source` to the hidden keyspace `into`, and returns their number. Every call
/// with the same source and stamp writes the same rows.
pub(crate) async fn load_rows(
    worker: &BackupWorker,
    source: &dyn RowSource,
    into: &Keyspace,
    stamp: Stamp,
) -> Result<u64, BackupJobError> {
    plant!(FillWriterPerAttempt, let stamp = planted::with_random_writer(worker, stamp));
    let Some(Hidden::Filling(fill)) = &into.hidden else { return Err(BackupJobError::Superseded) };
    let rewriter = RowRewriter {
        keyspace: into.id,
        partitioning: worker.ownership.topology.load().ring.partitioning(),
        stamp,
        expired_by_ms: fill.started_ms,
    };
    let mut batches = source.rows(Table::Keys);
    let mut in_flight = FuturesUnordered::new();
    let mut count = 0;
    while let Some(batch) = while_writing(&mut in_flight, batches.next()).await? {
        let batch = batch?;
        let rewrite = run_blocking(&*worker.ownership.env, move || rewriter.to_writes(batch));
        let writes = while_writing(&mut in_flight, rewrite).await?.map_err(|key| {
            BackupJobError::IncompatibleRow { key, keyspace: into.public_name().to_owned() }
        })?;
        for rows in writes {
            if in_flight.len() >= MAX_WRITES_IN_FLIGHT {
                in_flight.next().await.transpose()?;
            }
            while_writing(&mut in_flight, wait_for_capacity(worker, &rows)).await?;
            count += 1 + rows.rest.len() as u64;
            in_flight.push(write_rows(worker, rows));
        }
    }
    while in_flight.next().await.transpose()?.is_some() {}
    Ok(count)
}

/// Runs `step` while the writes in flight continue. Fails as soon as one of those does.
async fn while_writing<T>(
    in_flight: &mut FuturesUnordered<impl Future<Output = Result<(), BackupJobError>>>,
    step: impl Future<Output = T>,
) -> Result<T, BackupJobError> {
    let mut step = pin!(step);
    loop {
        tokio::select! { biased;
            Some(written) = in_flight.next() => written?,
            output = &mut step => return Ok(output),
        }
    }
}

/// Waits until this node's load, its rate limit and the owners' storage engines allow a write.
async fn wait_for_capacity(worker: &BackupWorker, rows: &WriteRows) {
    let Row { keyspace, key, .. } = &rows.first;
    let bytes = rows.cost_bytes() as u64;
    worker.wait_for_page_budget().await;
    worker.rate.charge(bytes);
    let options = worker.coordinator.fill_options(*keyspace);
    let needs = worker.coordinator.replicas_needed_for_write(*keyspace, key, &options);
    worker.write_pacer.pace_background_write(*keyspace, bytes, needs).await;
}

/// Writes one batch, and retries until the keyspace is no longer being filled.
async fn write_rows(worker: &BackupWorker, rows: WriteRows) -> Result<(), BackupJobError> {
    let env = &worker.ownership.env;
    let id = rows.first.keyspace;
    let deadline = env.now() + RETRY_TIMEOUT;
    loop {
        let Err(error) = worker.coordinator.write_fill_batch(&rows, REQUEST_TIMEOUT).await else {
            return Ok(());
        };
        let topology = worker.ownership.topology.load();
        let is_filling = |keyspace: &Keyspace| matches!(keyspace.hidden, Some(Hidden::Filling(_)));
        if topology.knows_keyspace(id) && !topology.state.keyspace(id).is_some_and(is_filling) {
            return Err(BackupJobError::Superseded);
        }
        if env.now() >= deadline {
            return Err(error.into());
        }
        env.sleep_until(env.now() + RETRY_BACKOFF).await;
    }
}

/// Turns the rows of a source into writes.
#[derive(Clone, Copy)]
struct RowRewriter {
    keyspace: KeyspaceId,
    partitioning: Partitioning,
    stamp: Stamp,
    /// Rows that had expired by this Unix millisecond are left out. It is the same in all attempts.
    expired_by_ms: u64,
}

impl RowRewriter {
    /// Gives sorted rows their new versions, and splits them by partition and size. Fails with the
    /// key of a row that does not match the keyspace's mode or merge strategy.
    fn to_writes(self, batch: RowBatch) -> Result<Vec<WriteRows>, Key> {
        let RowRewriter { keyspace, partitioning, stamp, expired_by_ms } = self;
        let mut writes = Vec::new();
        let mut open = BTreeMap::<PartitionId, OpenWrite>::new();
        for (key, record) in batch {
            if Revision::from_version(record.version).is_some() {
                return Err(key);
            }
            if record.is_dead(expired_by_ms) {
                continue;
            }
            let Ok(record) = stamp.rewrite(keyspace.merge_strategy(), record) else {
                return Err(key);
            };
            let Some(record) = record else { continue };
            let write = open.entry(partitioning.partition_for_key(&key)).or_default();
            let bytes = cost_bytes(&key, &record);
            if write.bytes + bytes > WRITE_BYTES {
                writes.extend(WriteRows::from_rows(std::mem::take(write).rows));
            }
            write.bytes += bytes;
            write.rows.push(Row { keyspace, key, record });
        }
        writes.extend(open.into_values().filter_map(|write| WriteRows::from_rows(write.rows)));
        Ok(writes)
    }
}

/// A write that may take further rows.
#[derive(Default)]
struct OpenWrite {
    rows: Vec<Row>,
    bytes: usize,
}

/// A partition of a read-only keyspace. Its rows are merged from all owners that are not skipped,
/// because a single one may be the only holder of an acknowledged write.
pub(crate) struct LivePartition<'w> {
    worker: &'w BackupWorker,
    location: KeyspacePartition,
    unreachable: BTreeSet<NodeId>,
}

impl<'w> LivePartition<'w> {
    pub(crate) fn new(
        worker: &'w BackupWorker,
        location: KeyspacePartition,
        unreachable: BTreeSet<NodeId>,
    ) -> LivePartition<'w> {
        LivePartition { worker, location, unreachable }
    }

    /// Returns the first rows of `keys`, and the range that remains unless the partition has ended.
    async fn next_batch(
        &self,
        keys: Option<KeyRange>,
    ) -> Result<Option<(RowBatch, Option<KeyRange>)>, BackupJobError> {
        let Some(keys) = keys else { return Ok(None) };
        let max_bytes = self.worker.wait_for_page_budget().await;
        let range = ListRange { keys, max_rows: PAGE_ROWS, max_bytes, ..ListRange::default() };
        let MergedPage { mut rows, complete_up_to, .. } =
            self.worker.with_retries(|| self.read_page(range.clone())).await?;
        let bytes: usize = rows.iter().map(|(key, record)| cost_bytes(key, record)).sum();
        self.worker.rate.charge(bytes as u64);
        rows.retain(|(_, record)| record.value.is_some());
        Ok(Some((rows, complete_up_to.map(|last| KeyRange::above(Some(&last))))))
    }

    async fn read_page(&self, range: ListRange) -> Result<MergedPage, RequestError> {
        let (keyspace, partition) = self.location;
        let topology = self.worker.ownership.topology.load();
        let ring = topology.placement(keyspace).map(|it| it.ring_for_reads(partition));
        let mut owners = ring.map_or_else(Vec::new, |ring| ring.primaries(partition).to_vec());
        owners.retain(|owner| {
            !self.unreachable.contains(owner) && !topology.state.removed_nodes().contains(owner)
        });
        if owners.is_empty() {
            return Err(RequestError::quorum_unavailable(1, 0));
        }
        let lists = &self.worker.lists;
        let page =
            lists.read_page_from(&owners, self.location, range, ListMode::AllRows, REQUEST_TIMEOUT);
        page.await.map_err(|error| error.with_node_names(|node| topology.state.node_name(node)))
    }
}

impl RowSource for LivePartition<'_> {
    fn rows(&self, table: Table) -> BoxStream<'_, Result<RowBatch, BackupJobError>> {
        // A quorum keyspace has no elements.
        let keys = (table == Table::Keys).then(|| KeyRange::above(None));
        stream::try_unfold(keys, move |keys| self.next_batch(keys)).boxed()
    }
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use coterie_core::types::Incarnation;

    use super::*;

    pub(super) fn with_random_writer(worker: &BackupWorker, stamp: Stamp) -> Stamp {
        Stamp { writer: Incarnation(worker.ownership.env.random()), ..stamp }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Expiry, Incarnation, RowData, Version};

    use super::*;

    #[test]
    fn live_rows_are_split_by_partition_and_size() {
        let stamp = Stamp { writer: Incarnation(7), first: Timestamp(8), at: Timestamp(9) };
        let partitioning = Partitioning::new(2).unwrap();
        let rewriter =
            RowRewriter { keyspace: KeyspaceId::DEFAULT, partitioning, stamp, expired_by_ms: 5 };
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let row = |number: u64| {
            let record = RowData::new(version, Some(vec![0; WRITE_BYTES / 4].into()));
            (Key::from(format!("k{number:02}")), record.with_expiry(Some(Expiry(number))))
        };
        let writes = rewriter.to_writes((0..30).map(row).collect()).unwrap();
        assert!(
            writes.iter().all(|it| it.has_valid_keys(|key| partitioning.partition_for_key(key)))
        );
        assert!(writes.iter().all(|it| it.cost_bytes() <= WRITE_BYTES) && writes.len() <= 9);
        let rows = Vec::from_iter(writes.iter().flat_map(WriteRows::iter));
        assert!(rows.iter().all(|row| row.record.version.timestamp == stamp.at));
        let keys = BTreeSet::from_iter(rows.iter().map(|row| row.key.clone()));
        assert_eq!(keys, (6..30).map(|number| row(number).0).collect());
    }
}
