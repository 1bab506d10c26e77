//! The page that a replica of a quorum keyspace returns, in which runs can replace dead rows.
//!
//! A row is *dead* if it is a tombstone or has expired. A run omits only the dead rows that cannot
//! merge into a live one. See `docs/internals/reads.md`.
//!
//! At the start of a page, the dead rows of all partitions count together toward a run.

use crate::codec::{codec_enum, codec_structs};
use crate::listing::{KeyRange, Page};
use crate::types::{Key, PartitionId, RowData};

/// The maximum length of the bounds of a [`SkippedRun`], so that long keys cannot inflate a page.
const MAX_BOUND_BYTES: usize = 128;

/// Selects the rows of a range that a replica returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListMode {
    /// All rows, including tombstones.
    AllRows,
    /// All rows, except for long runs of dead rows.
    SkipRuns {
        /// The time at which expiry is evaluated, in Unix milliseconds.
        now_ms: u64,
    },
    /// The rows of these keys, which are in the order of the listing.
    Keys(Vec<(PartitionId, Key)>),
}

/// A range in which a replica has omitted the dead rows of one partition.
///
/// If the page lacks a key of the range, the replica has either a dead row for it or none. A run is
/// therefore no evidence that a key was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedRun {
    /// The partition whose rows were omitted.
    pub partition: PartitionId,
    /// A range that contains all of the omitted rows.
    pub keys: KeyRange,
}

impl SkippedRun {
    /// Creates a run that contains `keys`. Long bounds are shortened, which widens the run.
    pub fn new(partition: PartitionId, mut keys: KeyRange) -> SkippedRun {
        if let Some(prefix) = keys.start.as_bytes().get(..MAX_BOUND_BYTES) {
            keys.start = Key::new(prefix);
        }
        let end = keys.end.as_ref();
        if let Some(prefix) = end.and_then(|end| end.as_bytes().get(..MAX_BOUND_BYTES)) {
            keys.end = KeyRange::with_prefix(prefix).end;
        }
        SkippedRun { partition, keys }
    }
}

/// A replica's response to a list request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaPage {
    /// The rows that were not omitted. It can be empty although the listing has advanced.
    pub page: Page<RowData>,
    /// The ranges in which dead rows were omitted.
    pub runs: Vec<SkippedRun>,
    /// The number of dead rows that the replica read. Counted only for [`ListMode::SkipRuns`].
    pub dead_rows: u32,
}

impl From<Page<RowData>> for ReplicaPage {
    fn from(page: Page<RowData>) -> ReplicaPage {
        ReplicaPage { page, runs: Vec::new(), dead_rows: 0 }
    }
}

codec_enum! { ListMode {
    0 => (ListMode::AllRows);
    1 => (ListMode::SkipRuns { now_ms }) now_ms;
    2 => (ListMode::Keys(keys)) keys;
} }

codec_structs! {
    SkippedRun { partition, keys }
    ReplicaPage { page, runs, dead_rows }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_with_long_bounds_is_widened() {
        let key = |byte| Key::new(&[byte; 1000]);
        let keys = KeyRange { start: key(1), end: Some(key(2)) };
        let run = SkippedRun::new(PartitionId(0), keys.clone());
        assert_eq!(run.keys.intersection(&keys), keys);
        assert_eq!(run.keys.start.as_bytes().len(), MAX_BOUND_BYTES);
        assert_eq!(run.keys.end.map(|end| end.as_bytes().len()), Some(MAX_BOUND_BYTES));
    }
}
