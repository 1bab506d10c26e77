//! Tracks which partitions of strong keyspaces have tombstones, so that the others are not scanned.

use std::collections::BTreeMap;

use coterie_core::types::{KeyspaceId, KeyspacePartition, RowData, Timestamp};

/// The known tombstones that the engine holds for a partition. See `Store::tombstone_summary`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TombstoneSummary {
    /// An upper bound on their number. It includes those overwritten since the last reap scan.
    pub count: u64,
    /// A lower bound on their timestamps, or `None` if there are no tombstones.
    pub oldest: Option<Timestamp>,
}

/// The tombstones that flushes and scans have seen in each partition since the store was opened.
#[derive(Debug)]
pub(super) struct ReapSchedule {
    pub(super) partitions: BTreeMap<KeyspacePartition, TrackedTombstones>,
    /// Whether the engine was empty at startup. If so, the schedule has seen every row in the
    /// engine, and no partition needs an initial scan.
    pub(super) started_empty: bool,
}

/// What the schedule knows about one partition.
#[derive(Debug, Default)]
pub(super) struct TrackedTombstones {
    pub(super) summary: TombstoneSummary,
    /// Whether the summary accounts for all rows of the partition.
    pub(super) is_complete: bool,
}

impl ReapSchedule {
    pub(super) fn new(started_empty: bool) -> Self {
        ReapSchedule { partitions: BTreeMap::new(), started_empty }
    }

    pub(super) fn partition_mut(&mut self, location: KeyspacePartition) -> &mut TrackedTombstones {
        let summary = TombstoneSummary::default();
        let new = TrackedTombstones { summary, is_complete: self.started_empty };
        self.partitions.entry(location).or_insert(new)
    }

    /// Counts `record` if it is a tombstone. Call this whenever a row is written to the engine or
    /// kept by a reap scan.
    pub(super) fn track_row(&mut self, location: KeyspacePartition, record: &RowData) {
        if record.value.is_none() {
            let TombstoneSummary { count, oldest } = &mut self.partition_mut(location).summary;
            let timestamp = record.version.timestamp;
            *count += 1;
            *oldest = Some(oldest.map_or(timestamp, |oldest| oldest.min(timestamp)));
        }
    }

    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.partitions.retain(|(id, _), _| *id != keyspace);
    }
}
