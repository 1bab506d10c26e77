//! Finds the empty partitions of a keyspace without reading each of them.

use std::ops::Range;

use coterie_core::listing::{Direction, KeyRange};
use coterie_core::types::{KeyspaceId, KeyspacePartition};

use super::Store;

impl Store {
    /// Returns those of `locations` in which a scan finds a row or fails. Blocks on disk I/O.
    pub fn partitions_with_rows(
        &self,
        locations: impl IntoIterator<Item = KeyspacePartition>,
    ) -> Vec<KeyspacePartition> {
        let mut occupied = self.occupied_partitions(locations);
        occupied.retain(|location| {
            let first = self.scan(*location, None, 1);
            !first.is_ok_and(|page| page.rows.is_empty() && page.corrupt_keys.is_empty())
        });
        occupied
    }

    /// Returns those of `locations` that may have rows, which includes tombstones, corrupt rows and
    /// any partition that cannot be read. Blocks on disk I/O.
    ///
    /// If `locations` is sorted, one seek in the engine skips all empty partitions that precede an
    /// occupied one.
    pub fn occupied_partitions(
        &self,
        locations: impl IntoIterator<Item = KeyspacePartition>,
    ) -> Vec<KeyspacePartition> {
        // This precedes the seeks, so that a row that is flushed in the meantime is not missed.
        let tables = self.tables.read();
        let memtables = [Some(tables.active.clone()), tables.frozen.clone()];
        drop(tables);
        let all_keys = KeyRange::above(None);
        let mut gap: (KeyspaceId, Range<u32>) = (KeyspaceId::DEFAULT, 0..0);
        let is_occupied = |location @ &(keyspace, partition): &KeyspacePartition| {
            let is_in_memory = memtables.iter().flatten().any(|table| {
                !table.scan_page(*location, &all_keys, Direction::Forward, 1).rows.is_empty()
            });
            if is_in_memory {
                return true;
            }
            let number = u32::from(partition.0);
            // The partition that ends a gap is known to be occupied.
            if gap.0 != keyspace || gap.1.is_empty() || number < gap.1.start || number > gap.1.end {
                let next = self.engine.seek_partition(*location).unwrap_or(Some(partition));
                gap = (keyspace, number..next.map_or(u32::MAX, |next| next.0.into()));
            }
            !gap.1.contains(&number)
        };
        locations.into_iter().filter(is_occupied).collect()
    }
}
