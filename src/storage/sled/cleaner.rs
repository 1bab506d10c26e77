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

/// Adds steps of sled's cleaner while the file is larger than its rows have ever required.
#[derive(Default)]
pub(super) struct Cleaner {
    /// The file rarely shrinks after deletes, so comparing it with the current size of the rows
    /// would keep the cleaner running in vain.
    peak_stored_bytes: u64,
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
        self.peak_stored_bytes = self.peak_stored_bytes.max(stored_bytes);
        let half_full_bytes = self.peak_stored_bytes.saturating_mul(2);
        let excess_bytes = disk_bytes.saturating_sub(half_full_bytes).saturating_sub(SLACK_BYTES);
        let excess_percent = excess_bytes * 100 / disk_bytes.max(1);
        let steps = (changed_entries as u64 * excess_percent).div_ceil(100);
        for write in 0..steps * WRITES_PER_STEP {
            // sled ignores a write that does not change the value.
            let value = [u8::from(write.is_multiple_of(2))];
            db.insert(b"", &value[..]).with_operation_context("cleaning segments")?;
        }
        Ok(())
    }
}
