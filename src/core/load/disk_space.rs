//! Decides which writes a node accepts as its disk fills up.
//!
//! Even a delete consumes disk space before it frees any. The disk reserve is therefore divided
//! into tiers, and each kind of write is rejected before it can use the next tier. *Rewrites*,
//! which move data or change its expiry, leave space for deletes. Deletes leave space for dropping
//! a keyspace.
//!
//! Rows that are not flushed yet raise the thresholds for adding and rewriting data by three times
//! their size. Writes resume once the free space on the disk and within those files together is as
//! large as the reserve.

/// The space that rewrites leave for deletes, in addition to half of the reserve. It allows for the
/// flush of the last accepted rewrites taking more space than estimated.
const REWRITE_MARGIN_BYTES: u64 = 32 << 20;

/// The ratio of the disk space that a flush needs to the size of its rows. With values of 400 kB,
/// sled's file grows by about 2.8 times the size of the rows.
pub const FLUSH_SPACE_FACTOR: u64 = 3;

/// The level of free disk space, which determines the writes that a node accepts.
///
/// Each variant allows fewer writes than the previous one. The type also expresses the space that a
/// write requires, as the last variant that allows the write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// All writes are allowed.
    #[default]
    Available,
    /// Only the reserve is left. Writes may remove data, move it or change its expiry.
    ReserveOnly,
    /// Only writes that remove more data than they write are allowed.
    DeletesOnly,
    /// No key may be written. Keyspaces can still be dropped.
    Exhausted,
}

impl DiskSpace {
    /// Computes the level of free disk space. All arguments are in bytes.
    ///
    /// `free` is the free disk space, `reusable` is the unused space inside the engine's files,
    /// `unflushed` is the size of the memtables, and `reserve` is the size of the disk reserve.
    ///
    /// Reusable space lowers the thresholds, because the engine fills that space before it grows
    /// its files. The thresholds never drop to zero, because the engine cannot reuse all the space
    /// that it reports.
    pub fn classify(free: u64, reusable: u64, unflushed: u64, reserve: u64) -> DiskSpace {
        let flushed_size = FLUSH_SPACE_FACTOR * unflushed;
        let has_some = reusable > flushed_size;
        let has_much = reusable >= reserve.saturating_add(flushed_size);
        let for_flush = if has_much { unflushed } else { flushed_size };
        let for_deletes = if has_some { unflushed.max(reserve / 8) } else { reserve / 2 };
        let for_rewrites = reserve.min(reserve / 2 + REWRITE_MARGIN_BYTES);
        let for_rewrites = (reserve / 16 * 3).max(for_rewrites.saturating_sub(reusable));
        let for_writes = DiskSpace::min_free_for_writes(reusable, reserve);
        match free {
            _ if free < for_deletes => DiskSpace::Exhausted,
            _ if free >= for_writes.saturating_add(for_flush) => DiskSpace::Available,
            _ if free >= for_rewrites + for_flush => DiskSpace::ReserveOnly,
            _ => DiskSpace::DeletesOnly,
        }
    }

    /// Returns the free space below which no data may be added, even if the memtables are empty.
    pub fn min_free_for_writes(reusable: u64, reserve: u64) -> u64 {
        (reserve / 4).max(reserve.saturating_sub(reusable))
    }

    /// Returns whether this level allows a write that needs the level `required`.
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
            ((82, 0, 0), DiskSpace::ReserveOnly),
            ((81, 0, 0), DiskSpace::DeletesOnly),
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
