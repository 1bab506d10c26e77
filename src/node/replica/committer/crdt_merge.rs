//! Merges incoming CRDT rows with the stored rows before the result is written to the WAL, and
//! applies clients' CRDT updates.
//!
//! Commits are sequential and each is visible before the next starts, so merges of a key are
//! serialized without a lock. If a merge leaves the stored row unchanged, nothing is written. If a
//! commit changes a key several times, only the final row is written.
//!
//! Each write is identified by a dot, which consists of a timestamp and an incarnation. The
//! incarnation is a random ID that identifies the writing node. Dotted version vectors
//! ([`coterie_core::version::dvv`]) assume that a node's stored row includes all of that node's
//! earlier writes to the key. If this node may have lost one of its own writes, the assumption no
//! longer holds, so the [`DotGenerator`] switches to a new incarnation. The switch happens when
//! rows are dropped or corrupt, and when an incoming row contains one of this node's writes that is
//! missing from the stored row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::types::{Incarnation, Key, KeyspacePartition, Record, Row, Timestamp, Version};
use coterie_core::version::dvv::{Context, MAX_INCARNATIONS, Siblings};
use coterie_core::version::merging::{CrdtChange, is_valid_record, merge_records};
use coterie_core::version::{counter, set};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;

use crate::context::clock::Clock;
use crate::context::env::Env;
use crate::replica::committer::queue::{
    ClientCrdtUpdate, QueueEntry, QueuedRow, RowOrigin, RowStatus,
};

/// The limit on the total size of the large rows that client updates rewrite in one commit.
///
/// The commit queue counts only the size of an update, but each update copies its whole row, and
/// all other writes wait for the commit.
const MAX_REWRITTEN_BYTES: usize = 16 << 20;

/// Updates of rows up to this size are exempt from [`MAX_REWRITTEN_BYTES`].
const MAX_SMALL_ROW_BYTES: usize = 4 << 10;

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

/// The working state while the rows of one commit are merged.
struct BatchMerger<'s> {
    store: &'s Store,
    dot_generator: &'s DotGenerator,
    /// The latest row of each CRDT key that this commit changes. It holds the merged record.
    rows: BTreeMap<(KeyspacePartition, Key), &'s mut QueuedRow>,
    /// Partitions that this commit has dropped.
    dropped: BTreeSet<KeyspacePartition>,
    /// The total size of the large rows that client updates have rewritten.
    rewritten_bytes: usize,
    /// Set when the storage engine failed.
    engine_error: Option<StoreError>,
}

/// Merges the CRDT rows of a commit with the stored rows and with each other. Replaces the record
/// of each such row with the key's record after its merge, and sets the row's status.
///
/// Returns the error if the storage engine failed. The affected rows are rejected.
pub(super) fn merge_batch(
    store: &Store,
    dot_generator: &DotGenerator,
    batch: &mut [QueueEntry],
) -> Option<StoreError> {
    let rows = BTreeMap::new();
    let dropped = BTreeSet::new();
    let mut merger =
        BatchMerger { store, dot_generator, rows, dropped, rewritten_bytes: 0, engine_error: None };
    for entry in batch {
        match entry {
            QueueEntry::Row(queued) => {
                if queued.origin == RowOrigin::Crdt {
                    merger.add_row(queued);
                }
            }
            QueueEntry::Groups(records, _) => {
                records.iter().for_each(|record| merger.track_partition_drop(record));
            }
        }
    }
    merger.engine_error
}

/// Returns whether the record `merged` has a value that `stored` does not.
fn has_new_values(merged: &Record, stored: Option<&Record>) -> bool {
    let decode = |record: &Record| Siblings::from_record(record).unwrap_or_default();
    let merged = decode(merged);
    let stored = stored.map(decode).unwrap_or_default();
    let known: BTreeSet<_> = stored.values().collect();
    merged.values().any(|value| !known.contains(&value))
}

impl<'s> BatchMerger<'s> {
    /// Tracks partition drops, so that later rows of the commit do not merge with dropped data.
    fn track_partition_drop(&mut self, record: &WalRecord) {
        if let WalRecord::DropPartition(keyspace, partition) = record {
            let partition_key = (*keyspace, *partition);
            self.rows.retain(|(row_partition, _), _| *row_partition != partition_key);
            self.dropped.insert(partition_key);
            // The dropped rows may contain writes by this node. On other replicas, a later write
            // under the same writer ID (incarnation) would wrongly supersede those writes, so
            // switch to a new ID.
            if keyspace.merge_strategy().is_crdt() {
                self.dot_generator.start_new_incarnation();
            }
        }
    }

    /// Merges a row and sets its status. If the row changes its key, it is written to the WAL in
    /// place of any earlier row of that key in this commit.
    fn add_row(&mut self, queued: &'s mut QueuedRow) {
        queued.status = self.merge_row(queued).unwrap_or_else(RowStatus::Rejected);
        if queued.is_accepted()
            && let Some(earlier) =
                self.rows.insert((queued.location(), queued.row.key.clone()), queued)
        {
            earlier.status = RowStatus::Skipped;
        }
    }

    /// Merges an incoming row with the stored row, or applies a client's update to the stored row,
    /// and puts the resulting record into `queued`. Returns [`RowStatus::Skipped`] if the result
    /// equals the stored record.
    fn merge_row(&mut self, queued: &mut QueuedRow) -> Result<RowStatus, ReplicaRejection> {
        let partition_key = queued.location();
        let update = queued.update.take();
        let row = &mut queued.row;
        if update.is_none() && !is_valid_record(row.keyspace.merge_strategy(), &row.record) {
            return Err(ReplicaRejection::Corrupt);
        }
        let stored = match self.read_current_record(partition_key, &row.key) {
            // The stored row is corrupt, and the incoming row repairs it.
            //
            // The corrupt row may have contained writes by this node that are now lost, so switch
            // to a new writer ID (incarnation).
            //
            // An earlier repair of this key may already be in the memtable while the engine still
            // has the corrupt row. Merge the incoming row with the memtable's version, so that the
            // earlier repair is kept.
            Err(StoreError::Corrupt { .. }) if update.is_none() => {
                self.dot_generator.start_new_incarnation();
                self.store.read_from_memtables(partition_key, &row.key)
            }
            Err(StoreError::Corrupt { .. }) => return Err(ReplicaRejection::Corrupt),
            Err(error) => {
                self.engine_error = Some(error);
                return Err(ReplicaRejection::Storage);
            }
            Ok(stored) => stored,
        };
        let stored_bytes = stored.as_ref().map_or(0, Record::value_len);
        if update.is_some() && stored_bytes > MAX_SMALL_ROW_BYTES {
            if self.rewritten_bytes >= MAX_REWRITTEN_BYTES {
                return Err(ReplicaRejection::Overloaded);
            }
            self.rewritten_bytes += stored_bytes;
        }
        let after = match update {
            Some(update) => apply_update(self.dot_generator, stored.as_ref(), *update)?,
            None => self.merge_with_stored_record(stored.clone(), row),
        };
        row.record = after;
        if stored.as_ref() == Some(&row.record) {
            return Ok(RowStatus::Skipped);
        }
        if !queued.may_add_values && has_new_values(&row.record, stored.as_ref()) {
            return Err(ReplicaRejection::DiskFull);
        }
        if row.record.value_len() + row.key.0.len() > self.dot_generator.max_row_bytes {
            return Err(ReplicaRejection::TooManySiblings);
        }
        Ok(RowStatus::Accepted)
    }

    /// Returns the current record of a key, including the changes of this commit.
    fn read_current_record(
        &self,
        partition_key: KeyspacePartition,
        key: &Key,
    ) -> Result<Option<Record>, StoreError> {
        match self.rows.get(&(partition_key, key.clone())) {
            Some(queued) => Ok(Some(queued.row.record.clone())),
            None if self.dropped.contains(&partition_key) => Ok(None),
            None => self.store.read(partition_key, key),
        }
    }

    /// Merges an incoming row with the stored record.
    fn merge_with_stored_record(&self, stored: Option<Record>, row: &Row) -> Record {
        let incarnation = self.dot_generator.incarnation();
        let latest_local = |record: &Record| {
            Siblings::from_record(record).ok()?.latest_timestamp_from(incarnation)
        };
        // The incoming row may contain one of this node's own writes. If the stored row lacks that
        // write, this node has lost it. A later write under the same writer ID (incarnation) would
        // wrongly supersede the lost one, so switch to a new ID.
        if latest_local(&row.record) > stored.as_ref().and_then(latest_local) {
            self.dot_generator.start_new_incarnation();
        }
        let incoming = row.record.clone();
        plant!(RowsReplacedWithoutMerge, return incoming);
        match stored {
            Some(stored) => merge_records(row.keyspace.merge_strategy(), stored, incoming),
            None => incoming,
        }
    }
}

/// Applies a client's CRDT update to the stored record and returns the new record. The update is
/// identified by a newly generated dot.
fn apply_update(
    dot_generator: &DotGenerator,
    stored: Option<&Record>,
    update: ClientCrdtUpdate,
) -> Result<Record, ReplicaRejection> {
    let row =
        stored.map(Siblings::from_record).transpose().map_err(|_| ReplicaRejection::Corrupt)?;
    let row = row.unwrap_or_default();
    let ClientCrdtUpdate { change, context } = update;
    plant!(CrdtUpdateIgnoresContext, let context = None);
    let latest = context.as_ref().and_then(Context::latest_timestamp);
    // The new write's dot (unique write ID) must have a later timestamp than every write in the
    // stored row and in the client's causal context.
    let above = latest.max(stored.map(|record| record.version.timestamp));
    let dot = dot_generator.next_dot(above);
    let seen = context.unwrap_or_default();
    let write =
        |value| row.with_write(dot, value, &seen).map_err(|_| ReplicaRejection::TooManySiblings);
    let after = match change {
        CrdtChange::Put(value) => write(Some(value))?,
        CrdtChange::Delete => write(None)?,
        CrdtChange::Add(by) => {
            counter::apply_increment(&row, dot, by).map_err(|_| ReplicaRejection::OutOfRange)?
        }
        CrdtChange::Elements { added, removed } => {
            if !removed.is_empty() && !seen.is_seen_by(&row) {
                // The client's context includes additions that this replica has not received yet,
                // so the replica cannot remove them. Reject the update.
                return Err(ReplicaRejection::ContextNotReached);
            }
            // Generate the dots (unique write IDs) for this set update: one for the removals,
            // followed by one for each added element.
            let mut dots = vec![dot];
            for index in 0..added.len() {
                dots.push(dot_generator.next_dot(Some(dots[index].timestamp)));
            }
            let after = set::apply_set_update(&row, dots, &added, &removed, &seen);
            match set::update_exceeds_set_limits(&after, &row) {
                true => return Err(ReplicaRejection::TooManySiblings),
                false => after,
            }
        }
    };
    // `to_record` only fails for a row without any write. This row contains the write that was just
    // applied, so the error cannot occur.
    after
        .with_pruned_version_vector(&row, MAX_INCARNATIONS)
        .to_record()
        .ok_or(ReplicaRejection::Corrupt)
}

#[cfg(test)]
mod tests;
