//! Decides which writes a node accepts as its disk fills up.
//!
//! Every write needs space before it frees any. The disk reserve is therefore divided into tiers,
//! and the writes of one tier stop before they can use the space of the next. Moves cannot keep
//! deletes from running, and deletes cannot keep a keyspace from being dropped.

/// The minimum space that rewrites leave for deletes, in addition to half of the reserve. The last
/// rewrites may add a segment to both the WAL and the engine.
const MIN_REWRITE_MARGIN_BYTES: u64 = 16 << 20;

/// The maximum space that rewrites leave for deletes, in addition to half of the reserve.
const MAX_REWRITE_MARGIN_BYTES: u64 = 32 << 20;

/// The ratio of the disk space that a flush needs to the size of its rows. With values of 400 kB,
/// sled's file grows by about 2.8 times the size of the rows.
const FLUSH_SPACE_FACTOR: u64 = 3;

/// The writes for which a disk has space. Each variant allows fewer writes than the previous one.
///
/// A write is described by the last variant that still allows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// All writes are allowed.
    #[default]
    Available,
    /// Only the reserve is left. Writes may remove data, move it or change its expiry.
    ReserveOnly,
    /// Writes must remove more data than they write.
    DeletesOnly,
    /// No key may be written. Keyspaces can still be dropped.
    Exhausted,
}

impl DiskSpace {
    /// Classifies a disk. All arguments are in bytes.
    ///
    /// `free` is the free disk space, `reusable` is the unused space inside the engine's files, and
    /// `unflushed` is the size of the memtables.
    ///
    /// Reusable space lowers the thresholds, because the engine's files then barely grow. They
    /// never drop to zero, because the engine cannot reuse all the space that it reports.
    pub fn classify(free: u64, reusable: u64, unflushed: u64, reserve: u64) -> DiskSpace {
        let flushed_size = FLUSH_SPACE_FACTOR * unflushed;
        let has_some = reusable > flushed_size;
        let has_much = reusable >= reserve.saturating_add(flushed_size);
        let for_flush = if has_much { unflushed } else { flushed_size };
        let for_deletes = if has_some { unflushed.max(reserve / 8) } else { reserve / 2 };
        let margin = (reserve / 4).clamp(MIN_REWRITE_MARGIN_BYTES, MAX_REWRITE_MARGIN_BYTES);
        let for_rewrites = reserve.min(reserve / 2 + margin);
        let for_rewrites = (reserve / 16 * 3).max(for_rewrites.saturating_sub(reusable));
        let for_writes = (reserve / 4).max(reserve.saturating_sub(reusable));
        match free {
            _ if free < for_deletes => DiskSpace::Exhausted,
            _ if free >= for_writes.saturating_add(for_flush) => DiskSpace::Available,
            _ if free >= for_rewrites + for_flush => DiskSpace::ReserveOnly,
            _ => DiskSpace::DeletesOnly,
        }
    }

    /// Returns whether this much space allows a write that requires `required`.
    pub fn allows(self, required: DiskSpace) -> bool {
        self <= required
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_write_leaves_space_for_the_next() {
        // Each case gives the free disk space, the reusable space inside the engine's files and the
        // unflushed memtable size, in MiB. The disk reserve is 100 MiB.
        let cases = [
            ((100, 0, 0), DiskSpace::Available),
            ((99, 0, 0), DiskSpace::ReserveOnly),
            ((129, 0, 10), DiskSpace::ReserveOnly),
            ((75, 0, 0), DiskSpace::ReserveOnly),
            ((74, 0, 0), DiskSpace::DeletesOnly),
            ((104, 0, 10), DiskSpace::DeletesOnly),
            ((49, 0, 0), DiskSpace::Exhausted),
            ((49, 25, 10), DiskSpace::Exhausted),
            ((49, 35, 10), DiskSpace::DeletesOnly),
            ((60, 50, 0), DiskSpace::Available),
            ((30, 70, 0), DiskSpace::Available),
            ((30, 200, 5), DiskSpace::Available),
            ((29, 200, 5), DiskSpace::ReserveOnly),
            ((20, 200, 5), DiskSpace::DeletesOnly),
            ((19, 200, 20), DiskSpace::Exhausted),
        ];
        for ((free, reusable, unflushed), expected) in cases {
            let space = DiskSpace::classify(free << 20, reusable << 20, unflushed << 20, 100 << 20);
            assert_eq!(space, expected, "{free} {reusable} {unflushed}");
        }
    }

    #[test]
    fn small_reserve_is_kept_for_deletes() {
        assert_eq!(DiskSpace::classify(32 << 20, 0, 0, 32 << 20), DiskSpace::Available);
        assert_eq!(DiskSpace::classify(31 << 20, 0, 0, 32 << 20), DiskSpace::DeletesOnly);
    }

    #[test]
    fn huge_reserve_does_not_overflow() {
        assert_eq!(DiskSpace::classify(100, 0, 10, u64::MAX), DiskSpace::Exhausted);
    }
}
