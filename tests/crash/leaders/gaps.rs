//! Measures the periods during which a shard acknowledged no writes.

use std::fmt;

/// The durations, in nanoseconds, of periods during which a shard acknowledged no writes.
#[derive(Debug, Default)]
pub(crate) struct WriteGaps(Vec<u64>);

impl WriteGaps {
    pub(crate) fn record(&mut self, gap: u64) {
        self.0.push(gap);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for WriteGaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let percentile = |percent: usize| {
            let rank = (sorted.len() * percent).div_ceil(100).max(1);
            sorted.get(rank - 1).copied().unwrap_or_default() / 1_000_000
        };
        write!(f, "p50 {} ms, p99 {} ms ({} samples)", percentile(50), percentile(99), sorted.len())
    }
}
