//! Detects conflicts in last-write-wins keyspaces. A write has a conflict if the key has a stored
//! version that the writing client had not read.
//!
//! A write is checked only if its client supplied the version that the client had read. The check
//! runs before any row of the commit is visible, and after all earlier commits are, so each write is
//! compared with exactly the state that results from the preceding writes. A stored row that cannot
//! be read counts as absent.
//!
//! Any unseen version counts as a conflict, even a delete or a value that has since expired. A
//! replica reports only its latest version. A version is counted once for each write that
//! encounters it, so two concurrent writes that reach two replicas in different orders are both
//! counted. The receipt lists only the versions that were known when the response was sent; later
//! ones are only counted in the metric and in `coterie status -v`. Hints, repairs and copied rows
//! carry no context, and a fallback does not look up the key.

use std::collections::BTreeMap;

use coterie_core::types::{Key, KeyspaceId, Version};
use coterie_core::version::lww::find_conflicting_version;
use coterie_storage::store::Store;

use crate::replica::committer::queue::{QueueEntry, QueuedRow};

/// Returns whether the entry is a write that is checked for conflicts.
pub(super) fn is_checked(entry: &QueueEntry) -> bool {
    entry.as_row().and_then(QueuedRow::version_seen_by_client).is_some()
}

/// Finds the conflicting writes in a commit. A write conflicts with an existing version of its key
/// if the client had not seen that version. Records that version in the write's acknowledgment.
pub(super) fn find_conflicts(store: &Store, batch: &mut [QueueEntry]) {
    // A row is checked only if its client supplied a previously read version, and a row is compared
    // only with earlier rows. The rows after the last checked row are therefore irrelevant, so skip
    // them.
    let Some(last_checked) = batch.iter().rposition(is_checked) else { return };
    // The highest version of each key among the earlier rows of this commit.
    let mut earlier_versions: BTreeMap<(KeyspaceId, Key), Version> = BTreeMap::new();
    let rows = batch[..=last_checked].iter_mut().filter_map(QueueEntry::as_row_mut);
    for queued in rows.filter(|queued| queued.is_accepted()) {
        let key = (queued.row.keyspace, queued.row.key.clone());
        let version = queued.row.record.version;
        if let Some(seen) = queued.version_seen_by_client() {
            let stored = store.read(queued.location(), &queued.row.key).ok().flatten();
            let current =
                stored.map(|record| record.version).max(earlier_versions.get(&key).copied());
            queued.ack.conflict = find_conflicting_version(version, seen, current);
        }
        let known = earlier_versions.entry(key).or_insert(version);
        *known = version.max(*known);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use coterie_core::types::{Incarnation, Lsn, Moment, PartitionId, Row, RowData, Timestamp};
    use coterie_storage::memory::{MemoryDisk, MemoryEngine};

    use super::*;

    const PARTITION: PartitionId = PartitionId(0);

    fn version_at(timestamp: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
    }

    fn row_at_timestamp(key: &str, timestamp: u64) -> Row {
        let record = RowData::new(version_at(timestamp), Some(Bytes::from_static(b"v")));
        Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record }
    }

    fn store_with_rows(rows: Vec<Row>) -> Store {
        let engine = MemoryEngine::open(MemoryDisk::new());
        let store = Store::new(Arc::new(engine)).expect("store opens");
        store.create_keyspace(KeyspaceId::DEFAULT).expect("keyspace is created");
        store.publish_rows(Lsn(1), rows.into_iter().map(|row| (PARTITION, row)), Moment(0));
        store
    }

    /// Returns the conflicts of a commit, each with the index of its row. Each row is a key, a
    /// timestamp, and the timestamp that its client had seen, if any.
    fn conflicts_in_commit(
        store: &Store,
        commit: &[(&str, u64, Option<u64>)],
    ) -> Vec<(usize, Version)> {
        let entries = commit.iter().map(|(key, timestamp, seen)| {
            let row = row_at_timestamp(key, *timestamp);
            QueueEntry::Row(QueuedRow::for_test(PARTITION, row, seen.map(version_at)))
        });
        let mut batch: Vec<QueueEntry> = entries.collect();
        find_conflicts(store, &mut batch);
        let conflicts = batch.iter().map(|entry| entry.as_row()?.ack.conflict).enumerate();
        conflicts.filter_map(|(index, conflict)| Some((index, conflict?))).collect()
    }

    #[test]
    fn write_conflicts_with_stored_version_that_its_client_has_not_seen() {
        let store = store_with_rows(vec![row_at_timestamp("a", 5)]);
        assert_eq!(conflicts_in_commit(&store, &[("a", 9, Some(5))]), []);
        assert_eq!(conflicts_in_commit(&store, &[("a", 9, Some(4))]), [(0, version_at(5))]);
        assert_eq!(conflicts_in_commit(&store, &[("a", 3, Some(2))]), [(0, version_at(5))]);
        assert_eq!(conflicts_in_commit(&store, &[("b", 9, Some(4))]), []);
        assert_eq!(
            conflicts_in_commit(&store, &[("a", 5, Some(4))]),
            [],
            "a retry does not conflict with itself"
        );
        assert_eq!(
            conflicts_in_commit(&store, &[("a", 9, None)]),
            [],
            "a write without a context has no conflicts"
        );
    }

    #[test]
    fn within_one_commit_write_conflicts_only_with_earlier_writes() {
        let store = store_with_rows(vec![row_at_timestamp("a", 5)]);
        let both = [("a", 8, Some(5)), ("b", 1, None), ("a", 9, Some(5))];
        assert_eq!(conflicts_in_commit(&store, &both), [(2, version_at(8))]);
        let without_context = [("a", 8, None), ("a", 7, Some(5))];
        assert_eq!(conflicts_in_commit(&store, &without_context), [(1, version_at(8))]);
    }
}
