//! Point reads that do not block on compaction.
//!
//! Reads through the `lsm-tree` crate take a lock. A compaction holds the same lock while it syncs
//! its last output table to disk, which can stall those reads for hundreds of milliseconds. Point
//! reads therefore use their own snapshot of the table list.

use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, Memtable, SeqNo, Slice, Table};

/// The sequence number for all reads and compactions. Reads see the newest version of a key, and
/// compactions keep only that version.
pub(super) const LATEST_SEQNO: SeqNo = SeqNo::MAX;

/// A snapshot of the tree's memtables and tables. It keeps the table files from being deleted.
pub(super) struct ReadView {
    /// The memtable that receives writes.
    pub(super) active: Arc<Memtable>,
    /// The previous memtable, while it is being flushed.
    pub(super) sealed: Option<Arc<Memtable>>,
    /// The sorted runs, newest first. The tables within a run are in key order and do not overlap.
    runs: Vec<Vec<Table>>,
    /// The size of the table files in each level.
    pub(super) level_bytes: Vec<u64>,
    pub(super) l0_runs: usize,
}

impl ReadView {
    pub(super) fn new(lsm: &AnyTree, sealed: Option<Arc<Memtable>>) -> ReadView {
        let version = lsm.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs: Vec<Vec<Table>> = runs.map(|run| run.iter().cloned().collect()).collect();
        let level_bytes = version
            .iter_levels()
            .map(|level| level.iter().flat_map(|run| run.iter()).map(file_bytes).sum())
            .collect();
        let l0_runs = version.l0().run_count();
        ReadView { active: lsm.active_memtable(), sealed, runs, level_bytes, l0_runs }
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    /// Returns the newest value of `key`, or `None` if it is absent or deleted.
    pub(super) fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<Slice>> {
        // Search from newest to oldest and stop at the first match, even if it is a delete marker.
        let mut memtables = [&self.active].into_iter().chain(&self.sealed);
        let mut found = memtables.find_map(|table| table.get(key, LATEST_SEQNO));
        let hash = Builder::get_hash(key);
        let mut runs = self.runs.iter();
        while found.is_none()
            && let Some(run) = runs.next()
        {
            // At most one table in a run can contain the key.
            let index = run.partition_point(|table| &table.metadata.key_range.max()[..] < key);
            let table = run.get(index).filter(|table| table.metadata.key_range.contains_key(key));
            found = table.map(|table| table.get(key, LATEST_SEQNO, hash)).transpose()?.flatten();
        }
        Ok(found.filter(|row| !row.is_tombstone()).map(|row| row.value))
    }
}

/// Returns the size of a table including its index and filter, which precede its metadata.
pub(super) fn file_bytes(table: &Table) -> u64 {
    table.regions.metadata.offset().0
}
