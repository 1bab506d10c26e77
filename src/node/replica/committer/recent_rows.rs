//! Remembers the versions of the quorum rows that this node has recently stored.
//!
//! Nearly every entry of a peer's journal names a row that this node has just stored too. Without
//! this table, anti-entropy would look up each written key once for every other owner, and in the
//! engine as soon as the memtable has been flushed. For a record or for siblings, a lookup would not
//! even be conclusive: under continuous updates, the entry nearly always differs from the current
//! local row, and the whole row would be fetched in every round.

use coterie_core::types::digest::Digest;
use coterie_core::types::{Key, KeyspaceId, RowVersion};

/// The table has a slot of 8 bytes for each such part of the memtable's size limit. That is about
/// one slot for each small row that a memtable can hold.
const MEMTABLE_BYTES_PER_SLOT: usize = 128;

/// The bounds on the number of slots, which take between 512 KiB and 8 MiB.
const MIN_SLOTS: usize = 64 << 10;
const MAX_SLOTS: usize = 1 << 20;

/// Identifies a version of a row.
type RowId<'k> = (KeyspaceId, &'k Key, RowVersion);

/// The hashes of recently stored rows. A newer hash replaces an older one in the same slot.
#[derive(Default)]
pub(crate) struct RecentRows {
    /// Empty until the first row is added.
    slots: Vec<u64>,
    /// The store's count of corrupt rows when the slots were last cleared.
    loss_count: u64,
}

impl RecentRows {
    /// Adds rows that are visible. `loss_count` is the store's count of corrupt rows.
    pub(super) fn extend<'k>(
        &mut self,
        rows: impl Iterator<Item = RowId<'k>>,
        loss_count: u64,
        max_memtable_bytes: usize,
    ) {
        if std::mem::replace(&mut self.loss_count, loss_count) != loss_count {
            self.clear();
        }
        let slot_count = (max_memtable_bytes / MEMTABLE_BYTES_PER_SLOT).clamp(MIN_SLOTS, MAX_SLOTS);
        for hash in rows.map(hash_row) {
            if self.slots.len() != slot_count {
                self.slots = vec![0; slot_count];
            }
            self.slots[hash as usize % slot_count] = hash;
        }
    }

    /// Returns whether the row was stored, and no row has been lost or dropped since.
    pub(crate) fn contains(&self, row: RowId<'_>, loss_count: u64) -> bool {
        let hash = hash_row(row);
        let slot = (hash as usize).checked_rem(self.slots.len());
        self.loss_count == loss_count && slot.is_some_and(|slot| self.slots[slot] == hash)
    }

    /// Forgets all rows, because some have been dropped.
    pub(super) fn clear(&mut self) {
        self.slots.clear();
    }
}

fn hash_row((keyspace, key, version): RowId<'_>) -> u64 {
    let mut digest = Digest::default();
    digest.toggle_row(key, version);
    digest.value() ^ u64::from(keyspace.0)
}

#[cfg(test)]
mod tests {
    use coterie_core::types::Version;

    use super::*;

    #[test]
    fn row_is_forgotten_after_a_loss_or_a_drop() {
        let key = Key::from("k");
        let row = (KeyspaceId(1), &key, RowVersion::from(Version::NONE));
        let mut recent = RecentRows::default();
        assert!(!recent.contains(row, 0));
        recent.extend([row].into_iter(), 0, 1 << 20);
        assert!(recent.contains(row, 0));
        assert!(!recent.contains((KeyspaceId(2), row.1, row.2), 0));
        assert!(!recent.contains(row, 1));
        recent.clear();
        assert!(!recent.contains(row, 0));
    }
}
