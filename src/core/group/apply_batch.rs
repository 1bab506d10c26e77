//! Batches the rows that result from applying Raft log entries.
//!
//! An [`ApplyBatch`] combines the rows of several entries into one WAL record and keeps only the
//! last row of each key. Every command from a client session rewrites that session's row, so
//! keeping every row would fill most of the record with session rows.

use std::collections::BTreeMap;

use crate::types::{Key, KeyspaceId, Record, Row};

/// The rows changed by consecutive log entries, to be written as one WAL record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyBatch {
    records: BTreeMap<(KeyspaceId, Key), Record>,
}

impl ApplyBatch {
    /// Adds the rows that the next log entry writes, replacing earlier rows with the same key.
    pub fn add_rows(&mut self, rows: impl IntoIterator<Item = Row>) {
        let records = rows.into_iter().map(|row| ((row.keyspace, row.key), row.record));
        self.records.extend(records);
    }

    /// Adds the rows of `next`, a batch of later log entries, replacing earlier rows with the same
    /// key.
    pub fn append(&mut self, next: ApplyBatch) {
        self.records.extend(next.records);
    }

    /// Returns the rows to write: one per changed key, followed by `applied_row`, the row that
    /// records the last applied log entry.
    pub fn into_rows(self, applied_row: Row) -> Vec<Row> {
        let records = self.records.into_iter();
        let rows = records.map(|((keyspace, key), record)| Row { keyspace, key, record });
        rows.chain([applied_row]).collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::group::applied_state::AppliedState;
    use crate::types::{Revision, Version};

    fn row(keyspace: u32, key: &str, revision: u64) -> Row {
        let value = Some(Bytes::from(revision.to_string()));
        let record = Record::new(Version::from(Revision(revision)), value);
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
