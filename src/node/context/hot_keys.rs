//! Finds the most frequently requested keys by sampling client requests.
//!
//! The status lists up to ten keys from the last complete ten-second window. With one request in 64
//! sampled, a key appears from about 25 requests per second.

use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::load::hot_keys::{HotKeyTracker, WINDOW};
use coterie_core::rng::SplitMix64;
use coterie_core::types::{Key, KeyspaceId, Moment};
use parking_lot::Mutex;

/// One request in this many is sampled. Recording a sample costs about 64 key comparisons. Averaged
/// over all requests, that adds well under 1% to the cost of a request.
const SAMPLE_ONE_IN: u64 = 64;

/// Maximum number of hot keys in a report.
const MAX_REPORTED_KEYS: usize = 10;

/// Samples requests to estimate the request rates of the hottest keys.
pub(crate) struct HotKeySampler {
    requests: AtomicU64,
    keys: Mutex<HotKeyTracker>,
}

impl HotKeySampler {
    pub(crate) fn new(now: Moment) -> HotKeySampler {
        HotKeySampler { requests: AtomicU64::new(0), keys: Mutex::new(HotKeyTracker::new(now)) }
    }

    /// Counts a request, and records its key if it is sampled. `now` is called only for sampled
    /// requests.
    pub(crate) fn record_request(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
        now: impl FnOnce() -> Moment,
    ) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if !should_sample_request(number) {
            return;
        }
        // Skip the sample if the lock is contended. One missing sample has little effect on the
        // estimate.
        if let Some(mut keys) = self.keys.try_lock() {
            keys.record_request(keyspace, key, now());
        }
    }

    /// Returns the most requested keys of the last measurement window. Each entry contains the
    /// keyspace, the key, its estimated requests per second, and its fraction of all requests.
    pub(crate) fn hottest_keys(&self, now: Moment) -> Vec<(KeyspaceId, Key, u64, f64)> {
        let (hot, total) = self.keys.lock().last_window_report(now);
        let entries = hot.into_iter().take(MAX_REPORTED_KEYS).map(|counted| {
            let share = counted.count as f64 / total.max(1) as f64;
            (counted.keyspace, counted.key, estimate_requests_per_second(counted.count), share)
        });
        entries.collect()
    }

    /// Returns the estimated requests per second of the most requested key, or 0 if there is none.
    pub(crate) fn hottest_key_request_rate(&self, now: Moment) -> u64 {
        self.hottest_keys(now).first().map_or(0, |(_, _, per_second, _)| *per_second)
    }
}

/// Decides whether to sample the request with this sequence number. The choice is deterministic but
/// pseudorandom. Sampling at a fixed interval would give a biased result for periodic access
/// patterns.
fn should_sample_request(number: u64) -> bool {
    SplitMix64(number).random_below(SAMPLE_ONE_IN) == 0
}

fn estimate_requests_per_second(samples: u64) -> u64 {
    const WINDOW_S: u64 = WINDOW.as_secs();
    samples.saturating_mul(SAMPLE_ONE_IN).div_ceil(WINDOW_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Moment = Moment(1);

    #[test]
    fn requests_are_sampled_at_the_configured_rate() {
        let sampled = (0..640_000).filter(|number| should_sample_request(*number)).count();
        assert!((9_500..10_500).contains(&sampled), "{sampled}");
        let periodic =
            (0..10_000).filter(|step| should_sample_request(step * SAMPLE_ONE_IN)).count();
        assert!(
            (100..220).contains(&periodic),
            "a pattern with period 64 should be sampled at the normal rate: {periodic}"
        );
    }

    #[test]
    fn reported_rates_are_scaled_to_all_requests() {
        let sampler = HotKeySampler::new(NOW);
        let hot = Key::from("hot");
        let cold = Key::from("cold");
        for number in 0..100_000 {
            let key = if number % 4 == 0 { &cold } else { &hot };
            sampler.record_request(KeyspaceId::DEFAULT, key, || NOW);
        }
        let report = sampler.hottest_keys(NOW + WINDOW);
        let (_, key, per_second, share) = &report[0];
        assert_eq!(*key, hot);
        assert!((6_500..8_500).contains(per_second), "{per_second}");
        assert!((0.7..0.8).contains(share), "{share}");
        assert_eq!(sampler.hottest_key_request_rate(NOW + WINDOW), *per_second);
        assert_eq!(sampler.hottest_key_request_rate(NOW + WINDOW * 3), 0);
    }
}
