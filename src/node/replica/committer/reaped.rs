//! Ensures that a reaped row supersedes nothing.
//!
//! A reaped row is only hidden at first, and a crash or a salvage can undo its removal. That is
//! harmless unless a restore by version 0.1.0 has brought back an older row of the same key, which
//! repairs and transfers still copy. A commit that stores a row at or below the reap floor therefore
//! first logs a [`WalRecord::DropKey`] if the key is absent.
//!
//! A replica whose ring is older than the sender's may not know the floor yet. It rejects a row
//! instead of superseding it with one that may have been reaped.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::message::ReplicaRejection;
use coterie_core::types::{RowData, Timestamp};
use coterie_core::version::lww::supersedes;
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;

use crate::replica::committer::queue::{QueueEntry, QueuedRow, ReplyTo, RowStatus};

/// The rows of a partition that had been reaped when a write was accepted. The default is none.
///
/// A later floor does not apply to the write, which may be a delayed copy of a deleted value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReapedRows {
    pub(crate) floor: Timestamp,
    /// The upper bound on a floor that only the sender knows, or zero if its ring is not newer.
    pub(crate) max_unknown_floor: Timestamp,
}

impl ReapedRows {
    pub(crate) fn up_to(floor: Timestamp) -> ReapedRows {
        ReapedRows { floor, ..ReapedRows::default() }
    }

    pub(crate) fn contains(self, record: &RowData) -> bool {
        let floor = ReapFloor { at: self.floor, ..ReapFloor::default() };
        // A row without a version only names the key of an update.
        floor.can_purge_record(record) && record.latest_timestamp() > Timestamp(0)
    }

    /// Returns whether the sender may know that `record` has been reaped.
    pub(super) fn may_contain(self, record: &RowData) -> bool {
        ReapedRows { floor: self.max_unknown_floor, ..self }.contains(record)
    }
}

/// Returns whether the row is so old that a reaped row could supersede it.
pub(super) fn is_below_floor(queued: &QueuedRow) -> bool {
    let floor = queued.reaped.floor.max(queued.reaped.max_unknown_floor);
    queued.is_accepted() && floor > Timestamp(0) && queued.row.record.version.timestamp <= floor
}

/// Adds a drop to the start of `batch` for each absent key that gets a row at or below the floor.
/// If there is such a row, all earlier commits must be visible. Blocks on the disk.
pub(super) fn prepend_key_drops(store: &Store, batch: &mut Vec<QueueEntry>) {
    let mut stored_rows = BTreeMap::new();
    for queued in
        batch.iter_mut().filter_map(QueueEntry::as_row_mut).filter(|it| is_below_floor(it))
    {
        match store.read_including_reaped(queued.location(), &queued.row.key) {
            // The checkpoint that makes an unlogged row durable also covers any earlier removal.
            Ok(None) if !queued.is_logged => {}
            Ok(stored) if stored.as_ref().is_none_or(|it| queued.reaped.contains(it)) => {
                let key = (queued.location(), queued.row.key.clone());
                stored_rows.insert(key, (stored, queued.reaped.floor));
            }
            Ok(Some(stored))
                if queued.reaped.may_contain(&stored)
                    && supersedes(&stored, &queued.row.record) =>
            {
                queued.status = RowStatus::Rejected(ReplicaRejection::NotServing);
            }
            _ => {}
        }
    }
    if stored_rows.is_empty() {
        return;
    }
    for queued in batch.iter_mut().filter_map(QueueEntry::as_row_mut).filter(|it| it.is_accepted())
    {
        let key = (queued.location(), queued.row.key.clone());
        match stored_rows.get(&key) {
            // This row was accepted under an earlier floor, so the tombstone still applies to it.
            Some((Some(stored), _)) if !queued.reaped.contains(stored) => {
                stored_rows.remove(&key);
            }
            // A replay of the drop must be followed by the row.
            Some(_) => queued.is_logged = true,
            None => {}
        }
    }
    let drops = stored_rows.into_iter().map(|(((keyspace, partition), key), (_, floor))| {
        WalRecord::DropKey { keyspace, partition, key, floor }
    });
    let drops = Vec::from_iter(drops);
    if !drops.is_empty() {
        batch.insert(0, QueueEntry::Groups(Arc::new(drops), ReplyTo::Discard));
    }
}
