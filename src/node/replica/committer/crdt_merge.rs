//! Merges incoming CRDT rows with the stored rows before the result is written to the WAL, and
//! applies clients' CRDT updates.
//!
//! The [commit queue](super::queue) starts a partition's next merge only when the previous one is
//! visible or has failed. If a merge leaves the stored row unchanged, nothing is written. If a
//! commit changes a key several times, only the final row and the rows of atomic batches are
//! written. The rows of a batch are accepted or rejected together, and its updates share one dot.
//!
//! Each write is identified by a dot, which consists of a timestamp and an incarnation. The
//! incarnation is a random ID that identifies the writing node. Dotted version vectors
//! ([`coterie_core::version::dvv`]) assume that a node's stored row includes all of that node's
//! earlier writes to the key. If this node may have lost one of its own writes, the assumption no
//! longer holds, so the [`DotGenerator`] switches to a new incarnation. The switch happens when a
//! row is corrupt, and when an incoming row contains one of this node's writes that is missing from
//! the stored row. Dropping or reaping a row needs no switch, because the first update of a missing
//! row starts a new writer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coterie_core::kv::batch::MAX_BATCH_ROW_BYTES;
use coterie_core::message::{ReplicaRejection, UpdatedRow};
use coterie_core::plant;
use coterie_core::types::{
    Incarnation, Key, KeyspacePartition, MergeStrategy, RowData, Timestamp, Version,
};
use coterie_core::version::delta::replication::{
    DeltaError, delta_record, is_delta, is_new_delta, is_valid_row_or_delta, merge_delta,
};
use coterie_core::version::dvv::CrdtRow;
use coterie_core::version::merging::{MergedRow, lacks_updates_of, merge_incoming};
use coterie_core::version::update::{CrdtChange, OwnerState, RowUpdate, UpdateError};
use coterie_storage::memtable::keeps_buffer_of;
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;

use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::replica::committer::atomic::split_into_writes;
use crate::replica::committer::hot_rows::{HotRows, MAX_SMALL_ROW_BYTES, shares_value};
use crate::replica::committer::queue::{
    ClientCrdtUpdate, QueueEntry, QueuedRow, RowStatus, row_bytes,
};

/// The limit on the total size of the large rows that updates and deltas rewrite in one merge.
///
/// The commit queue counts only the size of an update or a delta, but each copies its whole row,
/// and all other writes may have to wait for the WAL to store it.
pub(super) const MAX_REWRITTEN_BYTES: usize = 16 << 20;

/// Assigns dots to the CRDT updates that this node applies. A dot is the unique ID of a write: a
/// timestamp and the writer's incarnation.
pub(crate) struct DotGenerator {
    env: Arc<dyn Env>,
    clock: Arc<Clock>,
    /// The maximum size of a merged row, including its key.
    max_row_bytes: usize,
    /// This node's current writer ID, which is part of every dot that it generates.
    incarnation: AtomicU64,
}

impl DotGenerator {
    pub(crate) fn new(env: Arc<dyn Env>, clock: Arc<Clock>, max_row_bytes: usize) -> DotGenerator {
        let incarnation = AtomicU64::new(env.random());
        DotGenerator { env, clock, max_row_bytes, incarnation }
    }

    fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation.load(Ordering::Relaxed))
    }

    /// Returns a new dot (unique write ID) under this node's current writer ID, with a timestamp
    /// later than `above`.
    fn next_dot(&self, above: Option<Timestamp>) -> Version {
        Version { timestamp: self.clock.next_timestamp(above), incarnation: self.incarnation() }
    }

    /// Returns the node's corrected wall clock time in Unix milliseconds.
    pub(super) fn time_ms(&self) -> u64 {
        self.clock.corrected_wall_ms()
    }

    /// Switches to a new writer ID, so that later writes do not appear to supersede writes that
    /// this replica has lost.
    fn start_new_incarnation(&self) {
        plant!(IncarnationReused, return);
        self.incarnation.store(self.env.random(), Ordering::Relaxed);
    }
}

/// The row that has last changed a key in the current commit.
struct LatestRow<'s> {
    queued: &'s mut QueuedRow,
    /// Whether the row belongs to an atomic batch, whose WAL record must stay complete.
    is_in_batch: bool,
}

/// The working state while the rows of one commit are merged.
struct BatchMerger<'s> {
    store: &'s Store,
    dot_generator: &'s DotGenerator,
    hot_rows: &'s HotRows,
    /// The latest row of each CRDT key that this commit changes. It holds the merged record.
    rows: BTreeMap<(KeyspacePartition, Key), LatestRow<'s>>,
    /// The stored records that need not be read again.
    prefetched: StoredRecords,
    /// Partitions that this commit has dropped.
    dropped: BTreeSet<KeyspacePartition>,
    /// The total size of the large rows that updates and deltas have rewritten.
    rewritten_bytes: usize,
    /// Set when the storage engine failed.
    engine_error: Option<StoreError>,
}

/// The stored record of each key, or `None` if it has none.
pub(super) type StoredRecords = BTreeMap<(KeyspacePartition, Key), Option<RowData>>;

/// Returns all stored records that the merge of `batch` needs, unless one is in the engine or
/// the merge is large enough to justify another thread.
pub(super) fn prefetch_small_merge(store: &Store, batch: &[QueueEntry]) -> Option<StoredRecords> {
    let mut spare_bytes = MAX_SMALL_ROW_BYTES.checked_sub(row_bytes(batch))?;
    let mut records = StoredRecords::new();
    for queued in batch.iter().filter_map(QueueEntry::as_row) {
        let stored = store.read_without_engine(queued.location(), &queued.row.key)?;
        spare_bytes = spare_bytes.checked_sub(stored.as_ref().map_or(0, RowData::value_len))?;
        records.insert((queued.location(), queued.row.key.clone()), stored);
    }
    Some(records)
}

/// Merges the CRDT rows of a commit with the stored rows and with each other. Replaces the record
/// of each such row with the key's record after its merge, and sets the row's status.
///
/// Returns the error if the storage engine failed. The affected rows are rejected.
pub(super) fn merge_batch(
    store: &Store,
    dot_generator: &DotGenerator,
    hot_rows: &HotRows,
    batch: &mut [QueueEntry],
    prefetched: StoredRecords,
) -> Option<StoreError> {
    let rows = BTreeMap::new();
    let dropped = BTreeSet::new();
    let mut merger = BatchMerger {
        store,
        dot_generator,
        hot_rows,
        rows,
        prefetched,
        dropped,
        rewritten_bytes: 0,
        engine_error: None,
    };
    for write in split_into_writes(batch) {
        write[0].raft_records().iter().for_each(|record| merger.track_partition_drop(record));
        if write[0].as_row().is_some_and(|it| it.is_crdt() && it.is_accepted()) {
            merger.add_write(write.iter_mut().filter_map(QueueEntry::as_row_mut).collect());
        }
    }
    merger.engine_error
}

/// The record of a key after a merge or an update.
struct NewRow {
    record: RowData,
    /// Whether it has a value, element or increment that the stored record lacks.
    adds_content: bool,
}

impl<'s> BatchMerger<'s> {
    /// Tracks partition drops, so that later rows of the commit do not merge with dropped data.
    fn track_partition_drop(&mut self, record: &WalRecord) {
        if let WalRecord::DropPartition(keyspace, partition) = record {
            let partition_key = (*keyspace, *partition);
            self.rows.retain(|(row_partition, _), _| *row_partition != partition_key);
            self.dropped.insert(partition_key);
        }
    }

    /// Merges the rows of one write and sets their statuses. A row that changes its key is written
    /// to the WAL in place of an earlier single row of that key in this commit.
    fn add_write(&mut self, mut rows: Vec<&'s mut QueuedRow>) {
        if let Err(rejection) = self.merge_rows(&mut rows) {
            rows.into_iter().for_each(|queued| queued.status = RowStatus::Rejected(rejection));
            return;
        }
        let is_in_batch = rows.len() > 1;
        for queued in rows.into_iter().filter(|queued| queued.is_accepted()) {
            let key = (queued.location(), queued.row.key.clone());
            let earlier = self.rows.insert(key, LatestRow { queued, is_in_batch });
            if let Some(earlier) = earlier.filter(|earlier| !earlier.is_in_batch) {
                earlier.queued.status = RowStatus::Skipped;
            }
        }
    }

    /// Merges the incoming rows of one write with the stored rows, or applies its updates to them,
    /// and puts the resulting records into `rows`. A row that equals the stored one is
    /// [`RowStatus::Skipped`]. After an error, no record has changed, so the write can be retried.
    fn merge_rows(&mut self, rows: &mut [&mut QueuedRow]) -> Result<(), ReplicaRejection> {
        let is_update = rows.iter().any(|queued| queued.update.is_some());
        // The rows of other replicas may be larger than those of the owner that applies a batch.
        let max_bytes = match rows.len() {
            1 => usize::MAX,
            _ if is_update => MAX_BATCH_ROW_BYTES,
            _ => self.dot_generator.max_row_bytes,
        };
        let mut stored_records = Vec::new();
        let mut stored_bytes = 0;
        // The dot must be later than every write in the stored rows and in the updates' contexts.
        let mut latest = None;
        for queued in &*rows {
            let stored = self.read_stored_record(queued)?.filter(|it| !queued.reaped.contains(it));
            stored_bytes += stored.as_ref().map_or(0, RowData::value_len);
            if stored_bytes > max_bytes {
                return Err(ReplicaRejection::BatchTooLarge);
            }
            let stored_at = stored.as_ref().map(|record| record.version.timestamp);
            let seen_at = queued.update.as_ref().and_then(|it| it.update.latest_timestamp());
            latest = stored_at.max(seen_at).max(latest);
            stored_records.push(stored);
        }
        let has_new_delta = || {
            rows.iter().zip(&stored_records).any(|(queued, stored)| {
                let row = &queued.row;
                is_new_delta(row.keyspace.merge_strategy(), stored.as_ref(), &row.record)
            })
        };
        let rewrites_large_rows =
            stored_bytes > MAX_SMALL_ROW_BYTES && (is_update || has_new_delta());
        if rewrites_large_rows && self.rewritten_bytes >= MAX_REWRITTEN_BYTES {
            // Losing a delta would leave a gap. Like one that has a gap, it waits for a later
            // commit, and is replaced by the full row if that takes too long.
            return Err(match is_update {
                true => ReplicaRejection::Overloaded,
                false => ReplicaRejection::ContextNotReached,
            });
        }
        let dot = is_update.then(|| self.dot_generator.next_dot(latest));
        let mut records = Vec::new();
        for (queued, stored) in rows.iter_mut().zip(&stored_records) {
            let mut merged = self.merge_row(queued, stored.as_ref(), dot);
            if let Err(ReplicaRejection::WrongType { update_index, .. }) = &mut merged {
                *update_index = u16::try_from(records.len()).unwrap_or(u16::MAX);
            }
            #[cfg(any(test, feature = "testing"))]
            plant!(BatchPartlyRejected
                if !records.is_empty() && planted::reject(queued, &merged), break);
            records.push(merged?);
        }
        if records.iter().map(RowData::value_len).sum::<usize>() > max_bytes {
            return Err(ReplicaRejection::BatchTooLarge);
        }
        if rewrites_large_rows {
            self.rewritten_bytes += stored_bytes;
        }
        for ((queued, stored), record) in rows.iter_mut().zip(stored_records).zip(records) {
            let is_unchanged = stored.as_ref() == Some(&record);
            queued.status = if is_unchanged { RowStatus::Skipped } else { RowStatus::Accepted };
            let is_incoming = shares_value(&record, &queued.row.record);
            queued.row.record = record;
            // The memtable must not keep the peer's frame alive.
            if is_incoming && !is_unchanged && keeps_buffer_of(&queued.row) {
                let value = &mut queued.row.record.value;
                *value = value.as_deref().map(Bytes::copy_from_slice);
            }
        }
        Ok(())
    }

    /// Returns the record with which `queued` must be merged.
    fn read_stored_record(
        &mut self,
        queued: &QueuedRow,
    ) -> Result<Option<RowData>, ReplicaRejection> {
        match self.read_current_record(queued.location(), &queued.row.key) {
            // The stored row is corrupt, and the incoming row repairs it.
            //
            // The corrupt row may have contained writes by this node that are now lost, so switch
            // to a new writer ID (incarnation).
            //
            // An earlier repair of this key may already be in the memtable while the engine still
            // has the corrupt row. Merge the incoming row with the memtable's version, so that the
            // earlier repair is kept.
            Err(StoreError::Corrupt { .. }) if queued.update.is_none() => {
                self.dot_generator.start_new_incarnation();
                Ok(self.store.read_from_memtables(queued.location(), &queued.row.key))
            }
            Err(StoreError::Corrupt { .. }) => Err(ReplicaRejection::Corrupt),
            Err(error) => {
                self.engine_error = Some(error);
                Err(ReplicaRejection::Storage)
            }
            Ok(stored) => Ok(stored),
        }
    }

    /// Returns the record of a key after merging `queued`, or after applying its update under `dot`.
    fn merge_row(
        &self,
        queued: &mut QueuedRow,
        stored: Option<&RowData>,
        dot: Option<Version>,
    ) -> Result<RowData, ReplicaRejection> {
        let location = queued.location();
        let row = &queued.row;
        let merge = row.keyspace.merge_strategy();
        // A reaped delete or expiry must not apply to the fields that version 0.1.0 has restored.
        if let Some(stored) = stored.filter(|it| queued.reaped.may_contain(it)) {
            if is_delta(merge, &row.record) {
                return Err(ReplicaRejection::ContextNotReached);
            } else if lacks_updates_of(&row.record, stored) {
                return Err(ReplicaRejection::NotServing);
            }
        }
        let NewRow { record, adds_content } = match queued.update.as_deref_mut().zip(dot) {
            Some((client, dot)) => self.apply_update(location, stored, client, dot)?,
            None => self.merge_with_stored_record(location, stored, &row.record)?,
        };
        if stored == Some(&record) {
            return Ok(record);
        }
        if adds_content && !queued.may_add_values {
            return Err(ReplicaRejection::DiskFull);
        }
        if record.value_len() + row.key.0.len() > self.dot_generator.max_row_bytes {
            return Err(match merge {
                MergeStrategy::Record => ReplicaRejection::RecordTooLarge,
                MergeStrategy::Lww | MergeStrategy::Siblings => ReplicaRejection::TooManySiblings,
            });
        }
        Ok(record)
    }

    /// Returns the current record of a key, including the changes of this commit.
    fn read_current_record(
        &self,
        partition_key: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<RowData>, StoreError> {
        let located_key = (partition_key, key.clone());
        match self.rows.get(&located_key) {
            Some(latest) => Ok(Some(latest.queued.row.record.clone())),
            None if self.dropped.contains(&partition_key) => Ok(None),
            None => match self.prefetched.get(&located_key) {
                Some(stored) => Ok(stored.clone()),
                None => self.store.read(partition_key, key),
            },
        }
    }

    /// Validates an incoming row or delta, and merges it with the stored one.
    fn merge_with_stored_record(
        &self,
        location: KeyspacePartition,
        stored: Option<&RowData>,
        incoming: &RowData,
    ) -> Result<NewRow, ReplicaRejection> {
        let merge = location.0.merge_strategy();
        let local = self.dot_generator.incarnation();
        let merged = match is_delta(merge, incoming) {
            true => self.apply_delta(location, stored, incoming, local)?,
            false => {
                merge_incoming(merge, stored, incoming, local).ok_or(ReplicaRejection::Corrupt)?
            }
        };
        // The incoming row may contain one of this node's own writes. If the stored row lacks that
        // write, this node has lost it. A later write under the same writer ID (incarnation) would
        // wrongly supersede the lost one, so switch to a new ID.
        if merged.has_lost_writes {
            self.dot_generator.start_new_incarnation();
        }
        let record = merged.record;
        plant!(RowsReplacedWithoutMerge, let record = incoming.clone());
        Ok(NewRow { record, adds_content: merged.adds_content })
    }

    fn apply_delta(
        &self,
        location: KeyspacePartition,
        stored: Option<&RowData>,
        delta: &RowData,
        local: Incarnation,
    ) -> Result<MergedRow, ReplicaRejection> {
        let mut decoded = stored.and_then(|record| self.hot_rows.take(location, record));
        // A hot row must not keep the peer's frame alive.
        let delta = RowData { value: delta.value.as_deref().map(Bytes::copy_from_slice), ..*delta };
        let merged = match &mut decoded {
            Some(decoded) => merge_delta(&mut decoded.row, stored, &delta, local),
            None => merge_delta(&mut CrdtRow::default(), None, &delta, local),
        };
        if let (Some(decoded), Ok(Some(merged))) = (&mut decoded, &merged) {
            decoded.set_record(&merged.record, delta.value_len());
        }
        self.hot_rows.put_back(decoded);
        match merged {
            Err(DeltaError::Malformed) => Err(ReplicaRejection::Corrupt),
            Err(DeltaError::Gap) => Err(ReplicaRejection::ContextNotReached),
            Ok(None) => Ok(MergedRow {
                record: stored.cloned().ok_or(ReplicaRejection::ContextNotReached)?,
                adds_content: false,
                has_lost_writes: false,
            }),
            Ok(Some(merged)) => Ok(merged),
        }
    }

    /// Applies a client's update to the stored record under `dot`, and saves the update's
    /// results in `client`.
    fn apply_update(
        &self,
        location: KeyspacePartition,
        stored: Option<&RowData>,
        client: &mut ClientCrdtUpdate,
        dot: Version,
    ) -> Result<NewRow, ReplicaRejection> {
        plant!(CrdtUpdateIgnoresContext, client.update.context = None);
        let now_ms = self.dot_generator.clock.expiry_check_ms().max(client.fence.wall_ms());
        let merge = location.0.merge_strategy();
        let owner = OwnerState { merge, dot, now_ms, floor: client.floor };
        let decoded = stored.map(|record| self.hot_rows.take(location, record));
        let mut decoded = decoded.map(|it| it.ok_or(ReplicaRejection::Corrupt)).transpose()?;
        let mut added_bytes = 0;
        if stored.is_some_and(|record| record.value_len() > MAX_SMALL_ROW_BYTES) {
            // Copy the change, because a hot row must not keep the request's buffer alive.
            let copy = RowUpdate::new(client.update.change.clone()).encode();
            added_bytes = copy.len();
            client.update.change =
                RowUpdate::decode(copy).map_err(|_| ReplicaRejection::Corrupt)?.change;
        }
        let mut missing = CrdtRow::default();
        let row = decoded.as_mut().map_or(&mut missing, |it| &mut it.row);
        let applied = match client.update.apply_to_row(row, stored, owner) {
            Ok(applied) => applied,
            Err(error) => {
                self.hot_rows.put_back(decoded);
                return Err(to_rejection(error));
            }
        };
        if client.update.change == CrdtChange::Expire && !applied.existed {
            return Err(ReplicaRejection::KeyNotFound);
        }
        let delta = applied.delta.as_ref().and_then(|it| delta_record(merge, it, &applied.record));
        // A forged context must not leave a row that cannot be decoded. A delta has all that is new.
        let is_decodable = match &delta {
            Some(delta) => is_valid_row_or_delta(merge, delta),
            None => CrdtRow::from_record(&applied.record).is_ok(),
        };
        if !is_decodable {
            return Err(ReplicaRejection::Corrupt);
        }
        // The subtotals of all counters could be much larger than the delta.
        let context = match (&delta, &client.update.change) {
            (Some(_), CrdtChange::Fields(operations)) => {
                row.context_for(&operations.iter().map(|it| it.field.clone()).collect())
            }
            _ => row.context(),
        };
        client.result = Some(UpdatedRow {
            record: delta.unwrap_or_else(|| applied.record.clone()),
            context,
            is_empty: applied.is_empty,
            existed: applied.existed,
            results: applied.results,
        });
        if let Some(decoded) = &mut decoded {
            decoded.set_record(&applied.record, added_bytes);
        }
        self.hot_rows.put_back(decoded);
        Ok(NewRow { record: applied.record, adds_content: applied.adds_content })
    }
}

fn to_rejection(error: UpdateError) -> ReplicaRejection {
    match error {
        UpdateError::Corrupt => ReplicaRejection::Corrupt,
        UpdateError::ContextNotReached => ReplicaRejection::ContextNotReached,
        UpdateError::PriorReadRequired => ReplicaRejection::PriorReadRequired,
        UpdateError::TooManySiblings => ReplicaRejection::TooManySiblings,
        UpdateError::RecordTooLarge => ReplicaRejection::RecordTooLarge,
        UpdateError::Overflow => ReplicaRejection::OutOfRange,
        UpdateError::WrongType { mismatch, operation_index } => {
            ReplicaRejection::WrongType { mismatch, update_index: 0, operation_index }
        }
        UpdateError::StaleContext => ReplicaRejection::StaleContext,
    }
}

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    /// Rejects only `queued` if its merge has failed, and returns whether it has.
    pub(super) fn reject(
        queued: &mut QueuedRow,
        merged: &Result<RowData, ReplicaRejection>,
    ) -> bool {
        let Err(rejection) = merged else { return false };
        queued.status = RowStatus::Rejected(*rejection);
        true
    }
}
