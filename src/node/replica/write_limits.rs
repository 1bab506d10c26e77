//! Slows writers down on a nearly full disk, so that no write is rejected for lack of space that a
//! flush or a compaction is about to free.
//!
//! A node that was full accepts writes again only when the pressure from its disk is 0.

use coterie_core::load::admission::Utilization;
use coterie_core::load::disk_space::FLUSH_SPACE_FACTOR;
use coterie_core::load::write_control::WritePressure;
use coterie_storage::StorageOptions;
use coterie_storage::engine::EngineStats;

use crate::config::memory::MAX_BACKLOG_MEMTABLES;

/// The disk space that a full backlog needs in the engine and the WAL, in memtables.
const BACKLOG_SPACE_FACTOR: usize = MAX_BACKLOG_MEMTABLES * (FLUSH_SPACE_FACTOR as usize + 1);

/// The size to which a lack of disk space can shrink the memtables.
const MIN_MEMTABLE_BYTES: usize = 4 << 20;

/// Writers wait for garbage within this many WAL segments of the point where they must stop.
/// The free space is measured at least once per segment.
const PACED_SEGMENTS: u64 = 2;

/// A large engine frees space in rare, large steps, so writers slow down within at least this
/// fraction of its size.
const PACED_ENGINE_DIVISOR: u64 = 64;

/// The limits on writes that follow from the free disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteLimits {
    /// The size at which the memtable is flushed. The limits on the backlog are multiples of it.
    pub(super) max_memtable_bytes: usize,
    /// The pressure that makes writers wait for the engine to reclaim space.
    pub(super) garbage_pressure: WritePressure,
}

impl WriteLimits {
    /// Returns the limits that apply regardless of the free space.
    pub(super) fn configured(options: &StorageOptions) -> WriteLimits {
        WriteLimits {
            max_memtable_bytes: options.max_memtable_bytes,
            garbage_pressure: WritePressure::NONE,
        }
    }

    /// Returns the limits for a disk with `writable` bytes above its reserve.
    pub(super) fn new(
        options: &StorageOptions,
        writable: u64,
        engine: &EngineStats,
    ) -> WriteLimits {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        // The WAL can grow by a whole segment at any time.
        let budget = to_usize(writable.saturating_sub(options.wal_segment_bytes));
        let min_memtable_bytes = MIN_MEMTABLE_BYTES.min(options.max_memtable_bytes);
        let remaining = budget.saturating_sub(BACKLOG_SPACE_FACTOR * min_memtable_bytes);
        let paced_bytes = (PACED_SEGMENTS * options.wal_segment_bytes)
            .max(engine.disk_bytes / PACED_ENGINE_DIVISOR);
        let garbage = to_usize(engine.reclaimable_bytes.min(paced_bytes));
        // The pressure starts when the garbage exceeds the remaining space.
        let space = Utilization { used: garbage, max: garbage.saturating_add(remaining) };
        WriteLimits {
            max_memtable_bytes: (budget / BACKLOG_SPACE_FACTOR)
                .clamp(min_memtable_bytes, options.max_memtable_bytes),
            garbage_pressure: WritePressure::new(space),
        }
    }

    /// Returns whether no data may be added until the engine has reclaimed space.
    pub(super) fn are_writes_paused(self) -> bool {
        self.garbage_pressure.ratio() >= 1.0
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::load::disk_space::DiskSpace;

    use super::*;

    fn limits(writable_mib: u64, reclaimable_mib: u64) -> WriteLimits {
        let bytes = reclaimable_mib << 20;
        let engine =
            EngineStats { disk_bytes: 4 * bytes, reclaimable_bytes: bytes, ..Default::default() };
        WriteLimits::new(&StorageOptions::default(), writable_mib << 20, &engine)
    }

    #[test]
    fn writers_wait_only_for_garbage_on_a_nearly_full_disk() {
        assert!(limits(2000, 100_000).garbage_pressure > WritePressure::NONE);
        assert_eq!(limits(600, 1000), WriteLimits::configured(&StorageOptions::default()));
        assert_eq!(limits(0, 0).garbage_pressure, WritePressure::NONE);
        assert!(limits(130, 500).garbage_pressure > WritePressure::NONE);
        assert!(!limits(130, 500).are_writes_paused());
        assert!(limits(90, 1).are_writes_paused());
    }

    #[test]
    fn writes_pause_before_a_full_backlog_reaches_the_reserve() {
        let StorageOptions { disk_reserve_bytes, wal_segment_bytes, .. } = Default::default();
        for writable in (0..1000).filter(|writable| !limits(*writable, 500).are_writes_paused()) {
            let backlog = (MAX_BACKLOG_MEMTABLES * limits(writable, 500).max_memtable_bytes) as u64;
            let free = disk_reserve_bytes + (writable << 20) - backlog - wal_segment_bytes;
            let space = DiskSpace::classify(free, 0, backlog, disk_reserve_bytes);
            assert_eq!(space, DiskSpace::Available, "{writable} MiB");
        }
    }
}
