//! A histogram of durations that takes no lock, and whose buckets the node itself can read.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

/// Upper bounds of the buckets, in seconds: 100 µs to 10 s. One more bucket takes what is longer.
pub const LATENCY_BUCKETS_S: [f64; 12] =
    [0.0001, 0.000_3, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 2.0, 10.0];

const BUCKETS: usize = LATENCY_BUCKETS_S.len() + 1;

/// Durations, counted in [`LATENCY_BUCKETS_S`]. Clones count together.
#[derive(Clone, Debug, Default)]
pub struct Histogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Counts one duration.
    pub fn observe(&self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = LATENCY_BUCKETS_S.partition_point(|bound| *bound < seconds);
        self.0.buckets[bucket].fetch_add(1, Relaxed);
        self.0.sum_us.fetch_add(took.as_micros() as u64, Relaxed);
    }

    /// The number of durations in each bucket.
    pub(super) fn buckets(&self) -> [u64; BUCKETS] {
        self.0.buckets.each_ref().map(|count| count.load(Relaxed))
    }

    /// The number of all durations, and their sum in seconds.
    pub(super) fn totals(&self) -> (u64, f64) {
        (self.buckets().iter().sum(), self.0.sum_us.load(Relaxed) as f64 / 1e6)
    }
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let counts = self.buckets();
        let bounds = LATENCY_BUCKETS_S.into_iter().chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        encoder.encode_histogram::<NoLabelSet>(self.totals().1, counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
