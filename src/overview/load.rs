//! A node's load and the pace of its disk over the last minutes, made from samples of its counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::proto::v1::Load;
use crate::telemetry::{LATENCY_BUCKETS_S, RequestTotals};
use crate::types::Moment;

/// The time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Samples of the load that are kept: five minutes.
const HISTORY_MAX: usize = 150;

/// Samples over which syncs are averaged: twenty seconds.
const SYNC_SAMPLES: usize = 10;

/// Syncs that make an average. A single long one, as when a file is made, says little.
const SYNCS_LEAST: u64 = 3;

/// A node's counters at one moment.
#[derive(Clone, Default)]
pub(crate) struct Counters {
    pub(crate) at: Moment,
    pub(crate) requests: BTreeMap<String, RequestTotals>,
    /// The syncs of the log that have ended, and their seconds in all.
    pub(crate) syncs: (u64, f64),
    /// Whether a sync is under way.
    pub(crate) is_syncing: bool,
}

/// The differences between successive samples.
#[derive(Default)]
pub(crate) struct History {
    last: Option<Counters>,
    /// The load between the last two samples, by keyspace.
    pub(crate) by_keyspace: BTreeMap<String, Load>,
    /// The load of all keyspaces, the newest last.
    pub(crate) loads: VecDeque<Load>,
    syncs: VecDeque<(u64, f64)>,
    /// For how long one sync has been under way, at least.
    stalled: Duration,
}

impl History {
    pub(crate) fn note(&mut self, now: Counters) {
        push(&mut self.syncs, now.syncs, SYNC_SAMPLES + 1);
        let Some(before) = self.last.replace(now.clone()) else { return };
        let span = now.at.since(before.at);
        let stalls = before.is_syncing && now.is_syncing && before.syncs.0 == now.syncs.0;
        self.stalled = if stalls { self.stalled + span } else { Duration::ZERO };
        let mut all = Load::default();
        self.by_keyspace.clear();
        for (name, totals) in now.requests {
            let load =
                between(&before.requests.get(&name).cloned().unwrap_or_default(), &totals, span);
            all.add(Some(&load));
            self.by_keyspace.insert(name, load);
        }
        push(&mut self.loads, all, HISTORY_MAX);
    }

    /// The time that a sync lately took on average, or that one has taken so far which does not
    /// end; 0 where there were too few.
    pub(crate) fn sync_us(&self) -> u64 {
        let (Some(first), Some(last)) = (self.syncs.front(), self.syncs.back()) else { return 0 };
        let count = last.0 - first.0;
        let seconds = last.1 - first.1;
        let mean_s = if count >= SYNCS_LEAST { seconds / count as f64 } else { 0.0 };
        (mean_s.max(self.stalled.as_secs_f64()) * 1e6) as u64
    }
}

/// Appends to a queue, which forgets its oldest item when it is full.
pub(super) fn push<T>(queue: &mut VecDeque<T>, item: T, items_max: usize) {
    if queue.len() == items_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

fn between(before: &RequestTotals, now: &RequestTotals, span: Duration) -> Load {
    // A keyspace that was dropped and made again counts from 0.
    let rate = |before: u64, now: u64| {
        now.checked_sub(before).unwrap_or(now) as f64 / span.as_secs_f64().max(0.001)
    };
    let buckets = before.latency_buckets.iter().zip(&now.latency_buckets);
    Load {
        reads_per_second: rate(before.reads, now.reads),
        writes_per_second: rate(before.writes, now.writes),
        errors_per_second: rate(before.errors, now.errors),
        buckets_per_second: buckets.map(|(before, now)| rate(*before, *now)).collect(),
        ..Load::default()
    }
}

/// Adds a node's history to that of others. Both end now.
pub(super) fn add_history(sum: &mut Vec<Load>, own: &[Load]) {
    let lacking = own.len().min(HISTORY_MAX).saturating_sub(sum.len());
    sum.splice(..0, vec![Load::default(); lacking]);
    sum.iter_mut().rev().zip(own.iter().rev()).for_each(|(sum, own)| sum.add(Some(own)));
}

impl Load {
    pub(super) fn add(&mut self, other: Option<&Load>) {
        let Some(other) = other else { return };
        self.reads_per_second += other.reads_per_second;
        self.writes_per_second += other.writes_per_second;
        self.errors_per_second += other.errors_per_second;
        self.buckets_per_second.resize(LATENCY_BUCKETS_S.len() + 1, 0.0);
        for (sum, more) in self.buckets_per_second.iter_mut().zip(&other.buckets_per_second) {
            *sum += more;
        }
    }

    /// Replaces the histogram by its percentiles, and rounds the rates.
    pub(super) fn finish(&mut self) {
        (self.p50_us, self.p99_us) = (self.quantile_us(0.5), self.quantile_us(0.99));
        self.buckets_per_second.clear();
        let Load { reads_per_second, writes_per_second, errors_per_second, .. } = self;
        for rate in [reads_per_second, writes_per_second, errors_per_second] {
            *rate = (*rate * 10.0).round() / 10.0;
        }
    }

    /// Interpolates within a bucket, as Prometheus' `histogram_quantile` does.
    fn quantile_us(&self, quantile: f64) -> u64 {
        let mut rank = quantile * self.buckets_per_second.iter().sum::<f64>();
        if rank <= 0.0 {
            return 0;
        }
        let mut low_s = 0.0;
        for (count, high_s) in self.buckets_per_second.iter().zip(LATENCY_BUCKETS_S) {
            if rank <= *count {
                low_s += (high_s - low_s) * rank / count;
                break;
            }
            (rank, low_s) = (rank - count, high_s);
        }
        (low_s * 1e6).round() as u64
    }
}
