//! Batches the rows that result from applying Raft log entries.
//!
//! An [`ApplyBatch`] combines the rows of several entries into one WAL record and keeps only the
//! last row of each key. Every command from a client session rewrites that session's row, so
//! keeping every row would fill most of the record with session rows.

use smallvec::SmallVec;

use crate::types::Row;

/// The rows that one log entry changed. A typical entry changes one key and one client session,
/// which needs no allocation.
pub type EntryRows = SmallVec<Row, 2>;

/// The rows changed by consecutive log entries, to be written as one WAL record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyBatch {
    /// The rows in log order, including those that a later entry has replaced.
    rows: Vec<Row>,
}

impl ApplyBatch {
    /// Creates an empty batch with capacity for the rows of `entries` typical log entries, and for
    /// the applied state.
    pub fn with_capacity(entries: usize) -> ApplyBatch {
        let rows = if entries == 0 { 0 } else { 2 * entries + 1 };
        ApplyBatch { rows: Vec::with_capacity(rows) }
    }

    /// Adds the rows that the next log entry writes. They supersede earlier rows with the same key.
    pub fn add_rows(&mut self, rows: impl IntoIterator<Item = Row>) {
        self.rows.extend(rows);
    }

    /// Adds the rows of `next`, a batch of later log entries. They supersede earlier rows with the
    /// same key.
    pub fn append(&mut self, mut next: ApplyBatch) {
        self.rows.append(&mut next.rows);
    }

    /// Returns the rows to write: one per changed key, followed by `applied_row`, the row that
    /// records the last applied log entry.
    pub fn into_rows(self, applied_row: Row) -> Vec<Row> {
        let mut rows = self.rows;
        // The sort is stable, so this puts the last row of each key first.
        rows.reverse();
        rows.sort_by(|a, b| (a.keyspace, &a.key).cmp(&(b.keyspace, &b.key)));
        rows.dedup_by(|a, b| a.keyspace == b.keyspace && a.key == b.key);
        rows.push(applied_row);
        rows
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::shard::applied_state::AppliedState;
    use crate::types::{Key, KeyspaceId, Revision, RowData, Version};

    fn row(keyspace: u32, key: &str, revision: u64) -> Row {
        let value = Some(Bytes::from(revision.to_string()));
        let record = RowData::new(Version::from(Revision(revision)), value);
        Row { keyspace: KeyspaceId(keyspace), key: Key::from(key), record }
    }

    #[test]
    fn batch_keeps_last_row_per_key() {
        let mut batch = ApplyBatch::default();
        batch.add_rows([row(1, "a", 4), row(1, "b", 4)]);
        batch.add_rows([]);
        batch.add_rows([row(2, "a", 6), row(1, "a", 6)]);
        assert_ne!(batch, ApplyBatch::default());
        let applied = AppliedState { revision: Revision(7), ..AppliedState::default() }.to_row();
        let expected = [row(1, "a", 6), row(1, "b", 4), row(2, "a", 6), applied.clone()];
        assert_eq!(batch.into_rows(applied), expected);
    }

    #[test]
    fn empty_batch_writes_only_applied_state() {
        let mut batch = ApplyBatch::default();
        batch.add_rows([]);
        assert_eq!(batch, ApplyBatch::default());
        let applied = AppliedState::default().to_row();
        assert_eq!(batch.into_rows(applied.clone()), [applied]);
    }
}
