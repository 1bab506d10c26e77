//! Reads of single rows that wait for no merge.
//!
//! The library's own reads take a lock, which a merge holds while it syncs its last table. They
//! would stand still for tenths of a second. So they go through a copy of the list of tables.

use std::sync::Arc;

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, Memtable, Slice, Table};

use super::NEWEST;

/// The tables of a tree at one moment. Their files stay as long as this does.
pub(super) struct View {
    /// The table in memory that is written to.
    active: Arc<Memtable>,
    /// The one before it, while it is flushed.
    pub(super) sealed: Option<Arc<Memtable>>,
    /// The newest run first. The tables of a run are in key order, and do not overlap.
    runs: Vec<Vec<Table>>,
    /// Bytes of the tables' files.
    pub(super) disk_bytes: u64,
}

impl View {
    pub(super) fn of(lsm: &AnyTree, sealed: Option<Arc<Memtable>>) -> View {
        let version = lsm.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs: Vec<Vec<Table>> = runs.map(|run| run.iter().cloned().collect()).collect();
        let disk_bytes = runs.iter().flatten().map(|table| table.metadata.file_size).sum();
        View { active: lsm.active_memtable(), sealed, runs, disk_bytes }
    }

    /// The newest value of a key, unless it was removed.
    pub(super) fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<Slice>> {
        let mut in_memory = [&self.active].into_iter().chain(&self.sealed);
        let mut found = in_memory.find_map(|table| table.get(key, NEWEST));
        let hash = Builder::get_hash(key);
        let mut runs = self.runs.iter();
        while found.is_none()
            && let Some(run) = runs.next()
        {
            let at = run.partition_point(|table| &table.metadata.key_range.max()[..] < key);
            let table = run.get(at).filter(|table| table.metadata.key_range.contains_key(key));
            found = table.map(|table| table.get(key, NEWEST, hash)).transpose()?.flatten();
        }
        Ok(found.filter(|row| !row.is_tombstone()).map(|row| row.value))
    }
}
