//! The counts and rates of commands that `INFO` reports.
//!
//! Counts start when the node starts, and cover all databases. They include queued commands, but
//! not those that scripts call, except in `keyspace_hits` and `keyspace_misses`. `usec` is the time
//! until the reply was ready, including replication but not blocking, and pipelined commands share
//! it equally. Network bytes exclude TLS overhead. Instantaneous rates average over about a second.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_node::telemetry::Metrics;

/// The minimum time over which rates are averaged.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The totals of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandTotals {
    pub(crate) calls: u64,
    /// The time until the replies were ready, excluding the time for which the command was blocked.
    pub(crate) time: Duration,
}

/// The rate at which a counter grew between its last two samples.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rate {
    sampled_total: u64,
    pub(crate) per_second: f64,
}

impl Rate {
    fn sample(&mut self, total: u64, elapsed: Duration) {
        self.per_second = total.saturating_sub(self.sampled_total) as f64 / elapsed.as_secs_f64();
        self.sampled_total = total;
    }
}

/// The statistics of all Redis connections of a node since it started.
#[derive(Default)]
pub(crate) struct Statistics {
    /// The totals by name. The names come from the command table, which bounds their number.
    pub(crate) commands: BTreeMap<&'static str, CommandTotals>,
    pub(crate) command_rate: Rate,
    pub(crate) received_byte_rate: Rate,
    pub(crate) sent_byte_rate: Rate,
    sampled_at: Moment,
}

impl Statistics {
    pub(crate) fn new(now: Moment) -> Statistics {
        Statistics { sampled_at: now, ..Statistics::default() }
    }

    /// Counts commands that were executed together. Each gets an equal share of the time.
    pub(crate) fn record(&mut self, names: &[&'static str], elapsed: Duration) {
        let share = elapsed.checked_div(names.len() as u32).unwrap_or_default();
        for run in names.chunk_by(|left, right| left == right) {
            let totals = self.commands.entry(run[0]).or_default();
            totals.calls += run.len() as u64;
            totals.time += share * run.len() as u32;
        }
    }

    pub(crate) fn total_calls(&self) -> u64 {
        self.commands.values().map(|totals| totals.calls).sum()
    }

    /// Updates the rates if a sample is due. Commands trigger this, so an idle node needs no timer.
    pub(crate) fn update_rates(&mut self, now: Moment, metrics: &Metrics) {
        let elapsed = now.since(self.sampled_at);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        self.sampled_at = now;
        self.command_rate.sample(self.total_calls(), elapsed);
        self.received_byte_rate.sample(metrics.redis_received_bytes.get(), elapsed);
        self.sent_byte_rate.sample(metrics.redis_sent_bytes.get(), elapsed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipelined_commands_share_their_time() {
        let mut statistics = Statistics::default();
        statistics.record(&[], Duration::from_millis(1));
        statistics.record(&["get", "get", "set", "get"], Duration::from_millis(8));
        let expected = CommandTotals { calls: 3, time: Duration::from_millis(6) };
        assert_eq!(statistics.commands["get"], expected);
    }

    #[test]
    fn rate_covers_the_time_between_the_last_two_samples() {
        let metrics = Metrics::default();
        let mut statistics = Statistics::default();
        statistics.record(&["get"; 10], Duration::ZERO);
        let rates = [2000, 2500, 3000].map(|time_ms| {
            statistics.update_rates(Moment::default() + Duration::from_millis(time_ms), &metrics);
            statistics.command_rate.per_second as u64
        });
        assert_eq!(rates, [5, 5, 0]);
    }
}
