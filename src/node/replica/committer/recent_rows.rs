//! Remembers the versions of the quorum rows that this node has recently stored.
//!
//! Nearly every entry of a peer's journal names a row that this node has just stored too. Without
//! this table, anti-entropy would look up each written key once for every other owner, and in the
//! engine as soon as the memtable has been flushed. For a record or for siblings, a lookup would not
//! even be conclusive: under continuous updates, the entry nearly always differs from the current
//! local row, and the whole row would be fetched in every round.

use coterie_core::types::{Key, KeyspaceId, RowData};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The table has a slot of 8 bytes for each such part of the memtable's size limit. It then covers
/// the small rows of about two memtables, by which anti-entropy may lag on a saturated node.
const MEMTABLE_BYTES_PER_SLOT: usize = 64;

/// The bounds on the number of slots, which take between 512 KiB and 8 MiB.
const MIN_SLOTS: usize = 64 << 10;
const MAX_SLOTS: usize = 1 << 20;

/// The number of slots that share a cache line.
const BUCKET_SLOTS: usize = 8;

/// Identifies a version of a row.
///
/// Callers hash all rows of a batch first. The table is then locked only briefly, and the cache
/// misses of its slots overlap.
#[derive(Clone, Copy)]
pub(crate) struct RowHash(u64);

impl RowHash {
    pub(crate) fn new(keyspace: KeyspaceId, key: &Key, record: &RowData) -> Self {
        let words = [
            u64::from(keyspace.0),
            record.version.timestamp.0,
            record.version.incarnation.0,
            record.expiry_version.0,
            record.expires_at.map_or(u64::MAX, |expiry| expiry.0),
        ];
        let seed = xxh3_64(words.map(u64::to_le_bytes).as_flattened());
        RowHash(xxh3_64_with_seed(key.as_bytes(), seed))
    }
}

/// Hashes with the same remainder, newest first.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Bucket([u64; BUCKET_SLOTS]);

/// The hashes of recently stored rows. A new hash replaces the oldest one in its bucket, so hardly
/// any row is forgotten before half as many newer rows as there are slots have been stored.
pub(crate) struct RecentRows {
    /// Empty until the first row is added.
    buckets: Vec<Bucket>,
    bucket_count: usize,
    /// The store's count of corrupt rows when the slots were last cleared.
    loss_count: u64,
}

impl RecentRows {
    pub(super) fn new(max_memtable_bytes: usize) -> Self {
        let slot_count = (max_memtable_bytes / MEMTABLE_BYTES_PER_SLOT).clamp(MIN_SLOTS, MAX_SLOTS);
        RecentRows { buckets: Vec::new(), bucket_count: slot_count / BUCKET_SLOTS, loss_count: 0 }
    }

    /// Adds rows that are visible. `loss_count` is the store's count of corrupt rows.
    pub(super) fn extend(&mut self, rows: &[RowHash], loss_count: u64) {
        if std::mem::replace(&mut self.loss_count, loss_count) != loss_count {
            self.clear();
        }
        for &RowHash(hash) in rows {
            self.buckets.resize(self.bucket_count, Bucket::default());
            let Bucket(slots) = &mut self.buckets[hash as usize % self.bucket_count];
            slots.copy_within(..BUCKET_SLOTS - 1, 1);
            slots[0] = hash;
        }
    }

    /// Returns whether the row was stored, and no row has been lost or dropped since.
    pub(crate) fn contains(&self, RowHash(hash): RowHash, loss_count: u64) -> bool {
        let bucket = self.buckets.get(hash as usize % self.bucket_count);
        self.loss_count == loss_count && bucket.is_some_and(|Bucket(slots)| slots.contains(&hash))
    }

    /// Forgets all rows, because some have been dropped.
    pub(super) fn clear(&mut self) {
        self.buckets.clear();
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::Version;

    use super::*;

    #[test]
    fn nearly_all_rows_of_a_full_memtable_are_remembered() {
        const MEMTABLE_BYTES: usize = 8 << 20;
        const ROW_BYTES: usize = 256;
        let record = RowData::new(Version::NONE, None);
        let hash =
            |number: usize| RowHash::new(KeyspaceId(1), &Key::new(&number.to_be_bytes()), &record);
        let rows = Vec::from_iter((0..MEMTABLE_BYTES / ROW_BYTES).map(hash));
        let mut recent = RecentRows::new(MEMTABLE_BYTES);
        recent.extend(&rows, 0);
        let forgotten = rows.iter().filter(|row| !recent.contains(**row, 0)).count();
        assert!(forgotten < rows.len() / 1000, "{forgotten} of {} rows", rows.len());
    }

    #[test]
    fn row_is_forgotten_after_a_loss_or_a_drop() {
        let key = Key::from("k");
        let record = RowData::new(Version::NONE, None);
        let row = RowHash::new(KeyspaceId(1), &key, &record);
        let mut recent = RecentRows::new(1 << 20);
        assert!(!recent.contains(row, 0));
        recent.extend(&[row], 0);
        assert!(recent.contains(row, 0));
        assert!(!recent.contains(RowHash::new(KeyspaceId(2), &key, &record), 0));
        assert!(!recent.contains(row, 1));
        recent.clear();
        assert!(!recent.contains(row, 0));
    }
}
