//! Counts the rows that were stored in each partition, so that the size estimator knows which of
//! its estimates are outdated.

use std::collections::BTreeMap;

use coterie_core::quorum::feed::log::log_location;
use coterie_core::types::{KeyspacePartition, PartitionId, Row};

/// The key in a keyspace's [`log_location`] under which its size estimates are saved. It sorts
/// before the rows of the log.
pub(super) const ESTIMATES_KEY: &[u8] = &[0, 0];

/// The changes to one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PartitionChanges {
    pub(super) rows: u64,
    /// How many of the rows have a value.
    pub(super) values: u64,
    pub(super) bytes: u64,
    pub(super) is_dropped: bool,
}

/// The changes that the size estimator has not taken yet.
#[derive(Default)]
pub(super) struct ChangedRows {
    pub(super) by_partition: BTreeMap<KeyspacePartition, PartitionChanges>,
}

impl ChangedRows {
    /// Counts a stored row, unless it belongs to a log.
    pub(super) fn record_row(&mut self, partition: PartitionId, row: &Row) {
        let location = (row.keyspace, partition);
        if location != log_location(row.keyspace) {
            let changes = self.by_partition.entry(location).or_default();
            changes.rows += 1;
            changes.values += u64::from(row.record.value.is_some());
            changes.bytes += row.cost_bytes() as u64;
        }
    }

    /// Counts a row that is replayed from the WAL. Saved estimates cover the rows before them.
    pub(super) fn record_replayed_row(&mut self, partition: PartitionId, row: &Row) {
        if row.key.as_bytes() == ESTIMATES_KEY && partition == log_location(row.keyspace).1 {
            self.by_partition.retain(|location, _| location.0 != row.keyspace);
        }
        self.record_row(partition, row);
    }

    pub(super) fn record_drop(&mut self, location: KeyspacePartition) {
        self.by_partition.entry(location).or_default().is_dropped = true;
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, KeyspaceId, RowData, Version};

    use super::*;

    #[test]
    fn log_rows_and_rows_before_saved_estimates_are_not_counted() {
        let keyspace = KeyspaceId::DEFAULT;
        let log = log_location(keyspace).1;
        let row = |key: &[u8]| Row {
            keyspace,
            key: Key::new(key),
            record: RowData::new(Version::NONE, None),
        };
        let mut changed = ChangedRows::default();
        changed.record_replayed_row(PartitionId(1), &row(b"a"));
        changed.record_replayed_row(log, &row(ESTIMATES_KEY));
        changed.record_replayed_row(PartitionId(2), &row(b"b"));
        changed.record_replayed_row(log, &row(&[1; 16]));
        let locations: Vec<_> = changed.by_partition.into_keys().collect();
        assert_eq!(locations, [(keyspace, PartitionId(2))]);
    }
}
