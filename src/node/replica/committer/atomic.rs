//! Makes the rows of an atomic batch or a chunk durable together, and acknowledges them together.
//!
//! The rows of a batch are consecutive entries of the commit queue, and take the same steps as any
//! other rows. A commit may span several WAL frames, of which a crash can leave a prefix, so the
//! rows of a batch share one WAL record.

use coterie_core::message::VersionRank;
use coterie_core::plant;
use coterie_storage::wal::WalRecord;

use crate::replica::committer::queue::QueueEntry;

/// Splits the entries of a commit into writes. Each is one entry, or all rows of an atomic batch.
pub(super) fn split_into_writes(
    entries: &mut [QueueEntry],
) -> impl Iterator<Item = &mut [QueueEntry]> {
    entries.chunk_by_mut(|entry, _| entry.has_next_row())
}

/// Gives each atomic batch one WAL record for its accepted rows.
pub(super) fn build_batch_records(entries: &mut [QueueEntry]) {
    for write in split_into_writes(entries).filter(|write| write.len() > 1) {
        let accepted = write.iter().filter_map(QueueEntry::as_row).filter(|it| it.is_accepted());
        let rows: Vec<_> = accepted.map(|queued| (queued.partition, queued.row.clone())).collect();
        if let Some(last) = write.last_mut().and_then(QueueEntry::as_row_mut) {
            last.batch_record = (!rows.is_empty()).then(|| Box::new(WalRecord::Rows(rows)));
        }
    }
}

/// Gives the last row of each write, which acknowledges it, the worst rank among the write's rows.
pub(super) fn combine_ranks(entries: &mut [QueueEntry]) {
    plant!(ChunkRankedByLastRow, return);
    for write in split_into_writes(entries).filter(|write| write.len() > 1) {
        let ranks = write.iter().filter_map(QueueEntry::as_row).map(|queued| queued.ack.rank);
        let worst = ranks.max_by_key(|rank| match rank {
            VersionRank::Newest => 0,
            VersionRank::SupersededBy(_) => 1,
            VersionRank::Unknown => 2,
        });
        if let Some(last) = write.last_mut().and_then(QueueEntry::as_row_mut) {
            last.ack.rank = worst.unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, KeyspaceId, PartitionId, Row, RowData, Version};
    use coterie_storage::wal::WalRecordRef;

    use super::*;
    use crate::replica::committer::queue::{QueuedRow, ReplyTo, RowStatus};

    #[test]
    fn accepted_rows_of_a_batch_share_one_wal_record() {
        let entry = |key: &str, status, reply_to| {
            let record = RowData::new(Version::NONE, None);
            let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record };
            let queued = QueuedRow::for_test(PartitionId(0), row, None);
            QueueEntry::Row(QueuedRow { status, reply_to, ..queued })
        };
        let mut entries = [
            entry("a", RowStatus::Accepted, ReplyTo::Discard),
            entry("b", RowStatus::Accepted, ReplyTo::NextRow),
            entry("c", RowStatus::Accepted, ReplyTo::NextRow),
            entry("d", RowStatus::Skipped, ReplyTo::Discard),
            entry("e", RowStatus::Accepted, ReplyTo::Discard),
        ];
        build_batch_records(&mut entries);
        let keys = entries.iter().flat_map(QueueEntry::wal_records).map(|record| match record {
            WalRecordRef::Row(row) => row.key.to_string(),
            WalRecordRef::Record(WalRecord::Rows(rows)) => {
                rows.iter().map(|(_, row)| row.key.to_string()).collect()
            }
            other => panic!("{other:?}"),
        });
        assert_eq!(keys.collect::<Vec<_>>(), ["a", "bc", "e"]);
    }
}
