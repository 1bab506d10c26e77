//! A lock-free latency histogram. The histogram is exported to Prometheus, and the node itself can
//! also read its bucket counts.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// Upper bounds of the buckets in seconds, from 100 µs to 10 s. An extra bucket counts longer
/// durations. From 1 ms on, no bound is more than 1.7 times the previous one, which limits the
/// error of a percentile.
pub(crate) const LATENCY_BUCKETS_S: [f64; 31] = [
    0.0001, 0.0002, 0.0003, 0.0005, 0.0007, 0.001, 0.0015, 0.002, 0.003, 0.005, 0.007, 0.01, 0.015,
    0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.7, 1.0, 1.5, 2.0, 3.0, 5.0, 7.0, 10.0,
];

const BUCKETS: usize = LATENCY_BUCKETS_S.len() + 1;

/// A histogram of durations with the buckets of [`LATENCY_BUCKETS_S`]. Clones share their counts.
#[derive(Clone, Debug, Default)]
pub struct Histogram(Arc<HistogramCounts>);

#[derive(Debug, Default)]
struct HistogramCounts {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
    /// The longest duration since [`Histogram::take_max_us`] was last called.
    max_us: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub(crate) fn observe(&self, duration: Duration) {
        self.observe_many(duration, 1);
    }

    /// Records the same duration `count` times.
    pub(super) fn observe_many(&self, duration: Duration, count: u64) {
        let seconds = duration.as_secs_f64();
        let bucket = LATENCY_BUCKETS_S.partition_point(|bound| *bound < seconds);
        let micros = duration.as_micros() as u64;
        // A new maximum is rare, and a load is cheaper than an atomic update.
        if micros > self.0.max_us.load(Relaxed) {
            self.0.max_us.fetch_max(micros, Relaxed);
        }
        self.0.buckets[bucket].fetch_add(count, Relaxed);
        self.0.sum_us.fetch_add(micros.saturating_mul(count), Relaxed);
    }

    /// Returns the longest duration since the previous call, in microseconds.
    pub(super) fn take_max_us(&self) -> u64 {
        self.0.max_us.swap(0, Relaxed)
    }

    /// Returns the count of each bucket (not cumulative).
    pub(super) fn bucket_counts(&self) -> [u64; BUCKETS] {
        self.0.buckets.each_ref().map(|count| count.load(Relaxed))
    }

    /// Returns the total count and the sum of all durations in seconds.
    pub(crate) fn count_and_sum_seconds(&self) -> (u64, f64) {
        (self.bucket_counts().iter().sum(), self.0.sum_us.load(Relaxed) as f64 / 1e6)
    }
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let counts = self.bucket_counts();
        let bounds = LATENCY_BUCKETS_S.into_iter().chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        encoder.encode_histogram::<NoLabelSet>(
            self.count_and_sum_seconds().1,
            counts.iter().sum(),
            &buckets,
            None,
        )
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
