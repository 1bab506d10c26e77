//! Remembers the versions of the records and siblings that this node has recently stored.
//!
//! The version of such a row does not show which writes it contains. Under continuous updates, a
//! peer's journal entry nearly always differs from the current local row, and anti-entropy would
//! fetch the whole row in every round. Usually this node has stored that very version just before.

use coterie_core::types::digest::Digest;
use coterie_core::types::{Key, KeyspaceId, RowVersion};

/// The number of versions that are remembered. They take 512 KiB.
const SLOTS: usize = 64 << 10;

/// The hashes of recently stored rows. A newer hash replaces an older one in the same slot.
#[derive(Default)]
pub(crate) struct RecentRows {
    /// Empty until the first row is added.
    slots: Vec<u64>,
    /// The store's count of corrupt rows when the slots were last cleared.
    loss_count: u64,
}

impl RecentRows {
    /// Adds a row that is visible. `loss_count` is the store's count of corrupt rows.
    pub(super) fn insert(&mut self, row: (KeyspaceId, &Key, RowVersion), loss_count: u64) {
        if std::mem::replace(&mut self.loss_count, loss_count) != loss_count {
            self.clear();
        }
        self.slots.resize(SLOTS, 0);
        let hash = hash_row(row);
        self.slots[hash as usize % SLOTS] = hash;
    }

    /// Returns whether the row was stored, and no row has been lost or dropped since.
    pub(crate) fn contains(&self, row: (KeyspaceId, &Key, RowVersion), loss_count: u64) -> bool {
        let hash = hash_row(row);
        self.loss_count == loss_count && self.slots.get(hash as usize % SLOTS) == Some(&hash)
    }

    /// Forgets all rows, because some have been dropped.
    pub(super) fn clear(&mut self) {
        self.slots.clear();
    }
}

fn hash_row((keyspace, key, version): (KeyspaceId, &Key, RowVersion)) -> u64 {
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
        recent.insert(row, 0);
        assert!(recent.contains(row, 0));
        assert!(!recent.contains((KeyspaceId(2), row.1, row.2), 0));
        assert!(!recent.contains(row, 1));
        recent.clear();
        assert!(!recent.contains(row, 0));
    }
}
