//! Computes a node's recent request rates and disk sync latency from periodic samples of its
//! counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coterie_core::types::Moment;
use coterie_proto::v1::Load;

use crate::telemetry::{LATENCY_BUCKETS_S, RequestTotals};

/// The interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Number of load samples to keep (five minutes).
const MAX_HISTORY: usize = 150;

/// Number of sample intervals over which the WAL sync latency is averaged (20 seconds).
const SYNC_SAMPLES: usize = 10;

/// Minimum number of WAL syncs needed to report a mean sync latency. This keeps a single slow sync,
/// such as the one after creating a file, from marking the disk as slow.
const MIN_SYNCS: u64 = 3;

/// A sample of a node's cumulative counters.
#[derive(Clone, Default)]
pub(crate) struct CounterSample {
    pub(crate) sampled_at: Moment,
    pub(crate) requests: BTreeMap<String, RequestTotals>,
    /// The number of completed WAL syncs and their total duration in seconds.
    pub(crate) syncs: (u64, f64),
    /// Whether a WAL sync was in progress when the sample was taken.
    pub(crate) is_syncing: bool,
}

/// A node's recent request rates and WAL sync latency, computed from consecutive samples of its
/// counters.
#[derive(Default)]
pub(crate) struct LoadHistory {
    last: Option<CounterSample>,
    /// The load between the last two samples, by keyspace.
    pub(crate) by_keyspace: BTreeMap<String, Load>,
    /// The load in each recent sample interval, summed over all keyspaces, oldest first.
    pub(crate) loads: VecDeque<Load>,
    /// The cumulative WAL sync counters (count and total seconds) of the most recent samples,
    /// oldest first.
    syncs: VecDeque<(u64, f64)>,
    /// A lower bound on how long the current WAL sync has been running. Zero unless the same sync
    /// was in progress at both of the last two samples.
    stalled: Duration,
}

impl LoadHistory {
    /// Records a sample and computes the load since the previous one.
    pub(crate) fn record_sample(&mut self, now: CounterSample) {
        push_bounded(&mut self.syncs, now.syncs, SYNC_SAMPLES + 1);
        let Some(before) = self.last.replace(now.clone()) else { return };
        let span = now.sampled_at.since(before.sampled_at);
        // A sync is stalled if one was running at both samples and none completed in between.
        let is_stalled = before.is_syncing && now.is_syncing && before.syncs.0 == now.syncs.0;
        self.stalled = if is_stalled { self.stalled + span } else { Duration::ZERO };
        let mut total = Load::default();
        self.by_keyspace.clear();
        for (name, totals) in now.requests {
            let load = load_between_samples(
                &before.requests.get(&name).cloned().unwrap_or_default(),
                &totals,
                span,
            );
            add_load(&mut total, Some(&load));
            self.by_keyspace.insert(name, load);
        }
        push_bounded(&mut self.loads, total, MAX_HISTORY);
    }

    /// Returns the recent mean WAL sync latency, or the duration of a stalled sync if that is
    /// longer. The mean counts as 0 if fewer than `MIN_SYNCS` syncs completed recently.
    pub(crate) fn sync_latency_us(&self) -> u64 {
        let (Some(first), Some(last)) = (self.syncs.front(), self.syncs.back()) else { return 0 };
        let count = last.0 - first.0;
        let seconds = last.1 - first.1;
        let mean_s = if count >= MIN_SYNCS { seconds / count as f64 } else { 0.0 };
        (mean_s.max(self.stalled.as_secs_f64()) * 1e6) as u64
    }
}

/// Appends to a bounded queue, evicting the oldest item if it is full.
pub(super) fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max_items: usize) {
    if queue.len() == max_items {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Computes the load between two samples that are `span` apart.
fn load_between_samples(before: &RequestTotals, now: &RequestTotals, span: Duration) -> Load {
    // The counters restart at 0 if a keyspace is dropped and recreated. If a counter has decreased,
    // its whole current value is therefore the increase since the previous sample.
    let rate = |before: u64, now: u64| {
        now.checked_sub(before).unwrap_or(now) as f64 / span.as_secs_f64().max(0.001)
    };
    let buckets = before.latency_buckets.iter().zip(&now.latency_buckets);
    Load {
        reads_per_second: rate(before.reads, now.reads),
        writes_per_second: rate(before.writes, now.writes),
        errors_per_second: rate(before.errors, now.errors),
        buckets_per_second: buckets.map(|(before, now)| rate(*before, *now)).collect(),
        max_us: now.max_latency_us,
        ..Load::default()
    }
}

/// Adds one node's load history to the cluster-wide history in `sum`, sample by sample. The
/// histories may differ in length, so they are aligned at their most recent sample.
pub(super) fn add_node_history(sum: &mut Vec<Load>, node: &[Load]) {
    let missing = node.len().min(MAX_HISTORY).saturating_sub(sum.len());
    sum.splice(..0, vec![Load::default(); missing]);
    sum.iter_mut().rev().zip(node.iter().rev()).for_each(|(sum, node)| add_load(sum, Some(node)));
}

pub(super) fn add_load(load: &mut Load, other: Option<&Load>) {
    let Some(other) = other else { return };
    load.reads_per_second += other.reads_per_second;
    load.writes_per_second += other.writes_per_second;
    load.errors_per_second += other.errors_per_second;
    load.max_us = load.max_us.max(other.max_us);
    load.buckets_per_second.resize(LATENCY_BUCKETS_S.len() + 1, 0.0);
    for (sum, rate) in load.buckets_per_second.iter_mut().zip(&other.buckets_per_second) {
        *sum += rate;
    }
}

/// Prepares the load for display: computes the p50 and p99 latencies, discards the latency
/// histogram, and rounds the request rates.
pub(super) fn finalize_for_display(load: &mut Load) {
    load.p50_us = quantile_us(load, 0.5);
    load.p99_us = quantile_us(load, 0.99);
    load.buckets_per_second.clear();
    let Load { reads_per_second, writes_per_second, errors_per_second, .. } = load;
    for rate in [reads_per_second, writes_per_second, errors_per_second] {
        *rate = (*rate * 10.0).round() / 10.0;
    }
}

/// Estimates a quantile by linear interpolation within a bucket, like Prometheus's
/// `histogram_quantile`. Unlike that function, it uses the maximum latency as the upper bound of
/// the highest non-empty bucket.
fn quantile_us(load: &Load, quantile: f64) -> u64 {
    let mut rank = quantile * load.buckets_per_second.iter().sum::<f64>();
    if rank <= 0.0 {
        return 0;
    }
    // The maximum is unknown if a request that was completing during the sample is the only one.
    let max_s = if load.max_us > 0 { load.max_us as f64 / 1e6 } else { f64::INFINITY };
    let overflow_s = (load.max_us > 0).then_some(max_s);
    let bounds_s = LATENCY_BUCKETS_S.into_iter().chain(overflow_s).map(|bound| bound.min(max_s));
    let mut low_s = 0.0;
    for (count, high_s) in load.buckets_per_second.iter().zip(bounds_s) {
        if rank <= *count {
            low_s += (high_s - low_s) * rank / count;
            break;
        }
        rank -= count;
        low_s = high_s;
    }
    (low_s * 1e6).round() as u64
}
