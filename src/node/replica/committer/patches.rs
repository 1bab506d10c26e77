//! Offers the WAL a [patch](RowPatch) in place of each large record that a merge has changed.
//!
//! Only the WAL knows whether it has the base of a patch, so any earlier row of the key is a safe
//! choice. The row in the memtables is nearly always the one that was logged last.

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_storage::store::Store;
use coterie_storage::wal::RowPatch;

use crate::replica::committer::atomic::split_into_writes;
use crate::replica::committer::queue::QueueEntry;

/// The protocol version from which on no binary that cannot read patches may open the WAL.
pub(super) const PATCH_VERSION: ProtocolVersion = ProtocolVersion(2);

/// Adds patches to the merged rows of `batch`, except for those of atomic batches.
pub(super) fn add_patches(store: &Store, batch: &mut [QueueEntry]) {
    for write in split_into_writes(batch) {
        if let [QueueEntry::Row(queued)] = write
            && queued.is_accepted()
            && RowPatch::is_possible_for(&queued.row)
        {
            let base = store.read_from_memtables(queued.location(), &queued.row.key);
            let patch = base.and_then(|base| RowPatch::between(&base, &queued.row));
            queued.patch = patch.map(Box::new);
        }
    }
}
