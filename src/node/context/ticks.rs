//! The unit of time of the Raft groups.

use std::time::Duration;

/// The length of a tick in microseconds (50 ms).
pub(crate) const TICK_US: u64 = 50_000;

pub(crate) fn duration_to_ticks(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX) / TICK_US
}
