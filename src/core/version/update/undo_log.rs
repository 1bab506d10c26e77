//! Records what an update changes in a row, so that no copy of the row is needed to undo the update
//! or to find its delta.

use std::collections::BTreeSet;

use crate::types::RowData;
use crate::version::delta::Delta;
use crate::version::dvv::splice::record_after_change;
use crate::version::dvv::{CrdtRow, Entry, VersionVector};

/// The difference between a row and its state before the update.
pub(super) struct UndoLog {
    clock_before: VersionVector,
    height_before: u16,
    added: BTreeSet<Entry>,
    removed: BTreeSet<Entry>,
}

impl UndoLog {
    pub(super) fn new(row: &CrdtRow) -> UndoLog {
        UndoLog {
            clock_before: row.clock.clone(),
            height_before: row.height,
            added: BTreeSet::new(),
            removed: BTreeSet::new(),
        }
    }

    /// Adds an entry to `row`. It must have the update's dot, so the row did not have it before.
    pub(super) fn insert(&mut self, row: &mut CrdtRow, entry: Entry) {
        if row.entries.insert(entry.clone()) {
            self.added.insert(entry);
        }
    }

    /// Removes an entry from `row`, and returns whether it was there.
    pub(super) fn remove(&mut self, row: &mut CrdtRow, entry: &Entry) -> bool {
        let Some(entry) = row.entries.remove(entry) else { return false };
        if !self.added.remove(&entry) {
            self.removed.insert(entry);
        }
        true
    }

    pub(super) fn adds_content(&self) -> bool {
        self.added.iter().any(Entry::is_content)
    }

    /// Returns the entries that `row` had before the update, in order.
    pub(super) fn entries_before<'a>(&'a self, row: &'a CrdtRow) -> BTreeSet<&'a Entry> {
        row.entries.difference(&self.added).chain(&self.removed).collect()
    }

    /// Encodes `row`, whose record before the update was `previous`.
    pub(super) fn encode(&self, row: &CrdtRow, previous: Option<&RowData>) -> Option<RowData> {
        record_after_change(row, previous, &self.added, &self.removed)
    }

    pub(super) fn undo(self, row: &mut CrdtRow) {
        for entry in &self.added {
            row.entries.remove(entry);
        }
        row.entries.extend(self.removed);
        row.clock = self.clock_before;
        row.height = self.height_before;
    }

    pub(super) fn into_delta(self, row: &CrdtRow) -> Option<Delta> {
        Delta::new(self.clock_before, &row.clock, self.added, self.removed.iter())
    }
}
