//! Tracks which partitions have rows to reap, so that the others are not scanned.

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

/// Tracks, for each partition, the earliest timestamp at which one of the partition's engine rows
/// can be reaped (purged). The partition is not scanned until its reap floor reaches that
/// timestamp. The reap floor is the timestamp up to which rows may be purged.
#[derive(Debug)]
pub(super) struct ReapSchedule {
    pub(super) deadlines: BTreeMap<KeyspacePartition, ReapDeadline>,
    /// Whether the engine was empty at startup. If so, the schedule has seen every row in the
    /// engine, and no partition needs an initial scan.
    pub(super) started_empty: bool,
}

impl ReapSchedule {
    pub(super) fn new(started_empty: bool) -> Self {
        ReapSchedule { deadlines: BTreeMap::new(), started_empty }
    }

    pub(super) fn deadline_mut(&mut self, location: KeyspacePartition) -> &mut ReapDeadline {
        self.deadlines.entry(location).or_insert(ReapDeadline::new(self.started_empty))
    }

    /// Updates the partition's earliest reap (purge) time if `record` can be reaped before that
    /// time. Call this whenever a row is written to the engine or kept by a reap scan.
    pub(super) fn track_row(&mut self, location: KeyspacePartition, record: &RowData) {
        // The reap floor is the timestamp up to which tombstones and expired values may be purged.
        // A tombstone can be purged once the floor passes its timestamp. For a value with a TTL,
        // the floor must pass its timestamps and its expiry. Other values are never purged.
        let expiry_ms =
            if record.value.is_none() { Some(0) } else { record.expires_at.map(|expiry| expiry.0) };
        if let Some(expiry_ms) = expiry_ms {
            let deadline = self.deadline_mut(location);
            deadline.at_ms = deadline.at_ms.min(expiry_ms.max(record.latest_timestamp().wall_ms()));
            if record.value.is_none() {
                let TombstoneSummary { count, oldest } = &mut deadline.tombstones;
                let timestamp = record.version.timestamp;
                *count += 1;
                *oldest = Some(oldest.map_or(timestamp, |oldest| oldest.min(timestamp)));
            }
        }
    }

    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.deadlines.retain(|(id, _), _| *id != keyspace);
    }
}

/// The earliest time at which a tombstone or expired value of one partition can be purged.
#[derive(Debug)]
pub(super) struct ReapDeadline {
    /// The earliest time at which a row of the partition can be reaped, in Unix milliseconds.
    pub(super) at_ms: u64,
    pub(super) tombstones: TombstoneSummary,
    /// Whether the other fields account for all rows of the partition.
    pub(super) is_complete: bool,
}

impl ReapDeadline {
    pub(super) fn new(is_complete: bool) -> ReapDeadline {
        ReapDeadline { at_ms: u64::MAX, tombstones: TombstoneSummary::default(), is_complete }
    }
}
