//! Counts the bytes that an on-disk engine returns to its callers.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coterie_core::listing::Page;
use coterie_core::types::{GroupId, Key, KeyspacePartition};

/// The size of the keys and values that point reads and scans have returned, cached or not.
///
/// Compactions and the verification of files do not go through those calls, and are not included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadBytes {
    /// The bytes from all locations.
    pub total: u64,
    /// The part of `total` that came from journals and change feeds.
    pub journal: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ReadCounter {
    total: AtomicU64,
    journal: AtomicU64,
}

impl ReadCounter {
    /// Counts a point read. The key counts even if it has no row, so that no lookup is free.
    pub(crate) fn record_row(&self, location: KeyspacePartition, key: &Key, value: Option<&Bytes>) {
        self.record(location, key.as_bytes().len() + value.map_or(0, Bytes::len));
    }

    pub(crate) fn record_page(&self, location: KeyspacePartition, page: &Page<Bytes>) {
        let sizes = page.rows.iter().map(|(key, value)| key.as_bytes().len() + value.len());
        self.record(location, sizes.sum());
    }

    fn record(&self, location: KeyspacePartition, bytes: usize) {
        self.total.fetch_add(bytes as u64, Ordering::Relaxed);
        if GroupId::is_feed_location(location) {
            self.journal.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self) -> ReadBytes {
        ReadBytes {
            total: self.total.load(Ordering::Relaxed),
            journal: self.journal.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::quorum::feed::log::log_location;
    use coterie_core::types::{KeyspaceId, PartitionId};

    use super::*;

    #[test]
    fn journal_reads_are_also_counted_separately() {
        let counter = ReadCounter::default();
        let partition = (KeyspaceId::DEFAULT, PartitionId(0));
        let key = Key::from("key");
        let value = Bytes::from("value");
        counter.record_row(partition, &key, Some(&value));
        counter.record_row(partition, &key, None);
        let page = Page { rows: vec![(key, value)], reached: None };
        counter.record_page(log_location(KeyspaceId::DEFAULT), &page);
        assert_eq!(counter.get(), ReadBytes { total: 19, journal: 8 });
    }
}
