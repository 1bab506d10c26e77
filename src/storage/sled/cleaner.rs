//! Drives sled's segment cleaner, without which the file can grow without limit.
//!
//! When a segment is half empty, sled queues its remaining pages to be moved. It takes one entry
//! from the queue whenever it rewrites any page, even if that entry's page has moved already.
//! Ordinary writes can fill the queue faster than that. Because the lowest file offset goes first,
//! a few pages that never change then keep each later segment from being reused.
//!
//! The cleaner has no public interface. [`Cleaner`] therefore changes a one-byte value, which makes
//! sled rewrite a tiny page.

use ::sled::Db;

use super::layout::SEGMENT_BYTES;
use crate::engine::EngineError;
use crate::engine::guard::ErrorContext;

/// The name of the tree behind [`Db`] itself. It holds only the value that [`Cleaner`] changes.
pub(super) const DEFAULT_TREE: &str = "__sled__default";

/// sled rewrites a page after this many changes.
const WRITES_PER_STEP: u64 = 10;

/// The space for segments that are being written, or are empty but not reusable yet.
const SLACK_BYTES: u64 = 8 * SEGMENT_BYTES as u64;

/// How many steps may go into the space of deleted rows after the file has grown. Even with small
/// rows, they empty dozens of segments.
const STEPS_PER_GROWTH: u64 = 1 << 18;

/// Deleting this many bytes of dropped entries adds a step. A larger entry also adds only one,
/// because a step moves a whole page of any size.
const RECLAIMED_BYTES_PER_STEP: usize = 512;

/// Adds steps of sled's cleaner while the file is larger than its rows require.
#[derive(Default)]
pub(super) struct Cleaner {
    /// The file rarely shrinks after deletes, so always comparing it with the current size of the
    /// rows would keep the cleaner running in vain.
    peak_stored_bytes: u64,
    last_disk_bytes: u64,
    /// The remaining steps for which the file is compared with the current size of the rows. A
    /// growing file shows that the space of deleted rows is not reusable yet.
    steps_for_deleted_rows: u64,
}

impl Cleaner {
    /// Runs up to one step for each of the changed rows and chunks, in proportion to the share of
    /// the file that is excessive. The file thus stops growing once the cleaner keeps up.
    pub(super) fn run_after_batch(
        &mut self,
        db: &Db,
        changed_entries: usize,
        disk_bytes: u64,
        stored_bytes: u64,
    ) -> Result<(), EngineError> {
        let steps = self.take_steps(changed_entries as u64, disk_bytes, stored_bytes);
        run_steps(db, steps)
    }

    fn take_steps(&mut self, changed_entries: u64, disk_bytes: u64, stored_bytes: u64) -> u64 {
        self.peak_stored_bytes = self.peak_stored_bytes.max(stored_bytes);
        let excess_bytes = |row_bytes: u64| {
            disk_bytes.saturating_sub(row_bytes.saturating_mul(2)).saturating_sub(SLACK_BYTES)
        };
        if disk_bytes > self.last_disk_bytes && excess_bytes(stored_bytes) > 0 {
            self.steps_for_deleted_rows = STEPS_PER_GROWTH;
        }
        self.last_disk_bytes = disk_bytes;
        let row_bytes =
            if self.steps_for_deleted_rows > 0 { stored_bytes } else { self.peak_stored_bytes };
        let excess_percent = excess_bytes(row_bytes) * 100 / disk_bytes.max(1);
        let steps = (changed_entries * excess_percent).div_ceil(100);
        self.steps_for_deleted_rows = self.steps_for_deleted_rows.saturating_sub(steps);
        steps
    }
}

/// Empties the segments from which dropped entries with the given sizes were just deleted. Without
/// this, the deletion would grow the file, and most of the freed space would not be reusable.
pub(super) fn run_after_reclaim(db: &Db, sizes: &[usize]) -> Result<(), EngineError> {
    let bytes: usize = sizes.iter().map(|size| RECLAIMED_BYTES_PER_STEP.min(*size)).sum();
    for _ in 0..bytes.div_ceil(RECLAIMED_BYTES_PER_STEP) {
        run_steps(db, 1)?;
        // Free the old copy of the moved page.
        ::sled::pin().flush();
    }
    Ok(())
}

fn run_steps(db: &Db, steps: u64) -> Result<(), EngineError> {
    for write in 0..steps * WRITES_PER_STEP {
        // sled ignores a write that does not change the value.
        let value = [u8::from(write.is_multiple_of(2))];
        db.insert(b"", &value[..]).with_operation_context("cleaning segments")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_of_deleted_rows_is_cleaned_until_the_file_stops_growing() {
        let mut cleaner = Cleaner::default();
        assert_eq!(cleaner.take_steps(1000, 600 << 20, 300 << 20), 0);
        for disk_bytes in [608 << 20, 616 << 20] {
            let mut take_steps = || cleaner.take_steps(1000, disk_bytes, 150 << 20);
            assert!(take_steps() > 0);
            assert!((0..1000).any(|_| take_steps() == 0));
        }
    }
}
