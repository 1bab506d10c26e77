//! Indexes into lists and sorted sets. A negative index counts from the end.

use std::ops::Range;

/// Converts an index to an offset from the start, or returns `None` if it is out of range.
pub fn resolve_index(index: i64, len: u64) -> Option<u64> {
    let offset = u64::try_from(index).ok().or_else(|| len.checked_add_signed(index));
    offset.filter(|offset| *offset < len)
}

/// Converts the inclusive range from `start` to `stop` to offsets from the start. The parts outside
/// the collection are ignored, and an empty range is `0..0`.
pub fn resolve_range(start: i64, stop: i64, len: u64) -> Range<u64> {
    let offset = |index: i64| i128::from(index) + if index < 0 { i128::from(len) } else { 0 };
    let start = offset(start).max(0);
    let end = (offset(stop) + 1).min(i128::from(len));
    if start < end { start as u64..end as u64 } else { 0..0 }
}
