//! Hot key detection in constant memory, with the Space-Saving algorithm (Metwally, Agrawal and El
//! Abbadi, "Efficient Computation of Frequent and Top-k Elements in Data Streams", 2005).
//!
//! A sketch tracks a fixed number of keys. When the sketch is full, a newly requested key replaces
//! the key with the lowest count. It inherits that count, and also records it as its error bound. A
//! count is therefore never too low, and is too high by at most its error bound. Every key with
//! more than 1 / `MAX_TRACKED` of all requests is tracked.
//!
//! Requests are counted in fixed time windows, and reports cover the last complete window.

use std::time::Duration;

use crate::types::{Key, KeyspaceId, Moment};

/// The number of keys that a sketch tracks. This is enough to detect any key that gets more than
/// 1.6% of all requests, and small enough for a linear search.
const MAX_TRACKED: usize = 64;

/// The length of the time window that a report covers.
pub const WINDOW: Duration = Duration::from_secs(10);

/// A key is reported as hot only if it is certain to have received at least this many requests,
/// that is, if its count minus its error bound reaches this value. Other keys are treated as noise.
const MIN_GUARANTEED_COUNT: u64 = 4;

/// A key and its estimated request count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCount {
    /// The keyspace that contains `key`. Equal keys in different keyspaces are counted separately.
    pub keyspace: KeyspaceId,
    /// The requested key, copied so that it does not keep the request's buffer alive.
    pub key: Key,
    /// An upper bound on the true count.
    pub count: u64,
    /// The maximum amount by which `count` overestimates.
    pub(crate) error: u64,
}

/// A Space-Saving sketch of the most frequent keys.
#[derive(Clone, Debug, Default)]
struct SpaceSavingSketch {
    tracked: Vec<KeyCount>,
    total: u64,
}

impl SpaceSavingSketch {
    fn record_request(&mut self, keyspace: KeyspaceId, key: &Key) {
        self.total += 1;
        let is_match = |entry: &&mut KeyCount| entry.key == *key && entry.keyspace == keyspace;
        if let Some(entry) = self.tracked.iter_mut().find(is_match) {
            entry.count += 1;
            return;
        }
        let key = key.clone();
        if self.tracked.len() < MAX_TRACKED {
            self.tracked.push(KeyCount { keyspace, key, count: 1, error: 0 });
        } else if let Some(coldest) = self.tracked.iter_mut().min_by_key(|entry| entry.count) {
            let error = coldest.count;
            *coldest = KeyCount { keyspace, key, count: error + 1, error };
        }
    }
}

/// Tracks the most frequently requested keys of a node per time window.
#[derive(Clone, Debug, Default)]
pub struct HotKeyTracker {
    current: SpaceSavingSketch,
    last: SpaceSavingSketch,
    window_start: Moment,
}

impl HotKeyTracker {
    /// Creates a tracker whose first window starts at `now`. Reports are empty until that window
    /// ends.
    pub fn new(now: Moment) -> HotKeyTracker {
        HotKeyTracker { window_start: now, ..HotKeyTracker::default() }
    }

    /// Counts one request for `key`, after starting a new window if the current one has ended.
    pub fn record_request(&mut self, keyspace: KeyspaceId, key: &Key, now: Moment) {
        self.rotate_window(now);
        self.current.record_request(keyspace, key);
    }

    /// Returns the hot keys of the last complete window, hottest first, and the total number of
    /// requests in that window.
    pub fn last_window_report(&mut self, now: Moment) -> (Vec<KeyCount>, u64) {
        self.rotate_window(now);
        let is_significant = |entry: &&KeyCount| entry.count - entry.error >= MIN_GUARANTEED_COUNT;
        let mut hot: Vec<KeyCount> =
            self.last.tracked.iter().filter(is_significant).cloned().collect();
        hot.sort_by(|one, other| other.count.cmp(&one.count).then_with(|| one.key.cmp(&other.key)));
        (hot, self.last.total)
    }

    /// Starts a new counting window if the current one has ended, and keeps the ended window's
    /// counts for reports. If a whole further window has passed without requests, the counts kept
    /// for reports are empty instead.
    fn rotate_window(&mut self, now: Moment) {
        let elapsed = now.since(self.window_start);
        if elapsed < WINDOW {
            return;
        }
        let current = std::mem::take(&mut self.current);
        self.last = if elapsed < WINDOW * 2 { current } else { SpaceSavingSketch::default() };
        self.window_start = now;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    fn numbered_key(number: usize) -> Key {
        Key::from(format!("key-{number}"))
    }

    fn moment_at_seconds(seconds: u64) -> Moment {
        Moment(seconds * 1_000_000)
    }

    #[test]
    fn report_lists_hottest_key_first_and_omits_rare_keys() {
        let mut keys = HotKeyTracker::new(moment_at_seconds(0));
        for number in 0..500 {
            keys.record_request(KEYSPACE, &numbered_key(number), moment_at_seconds(1));
            keys.record_request(KEYSPACE, &Key::from("hottest"), moment_at_seconds(1));
            if number % 2 == 0 {
                keys.record_request(KEYSPACE, &Key::from("hot"), moment_at_seconds(1));
            }
        }
        assert_eq!(
            keys.last_window_report(moment_at_seconds(9)),
            (vec![], 0),
            "the first window is not complete"
        );
        let (hot, total) = keys.last_window_report(moment_at_seconds(10));
        let names: Vec<String> = hot.iter().map(|entry| entry.key.to_string()).collect();
        assert_eq!((names, total), (vec!["hottest".to_owned(), "hot".to_owned()], 1250));
        assert!(hot[0].count >= 500 && hot[0].count - hot[0].error <= 500);
    }

    #[test]
    fn keyspaces_are_counted_separately() {
        let mut keys = HotKeyTracker::new(moment_at_seconds(0));
        for count in 0..10 {
            keys.record_request(KeyspaceId(count % 2), &numbered_key(1), moment_at_seconds(0));
        }
        assert_eq!(keys.last_window_report(moment_at_seconds(10)).0.len(), 2);
    }

    #[test]
    fn keys_that_are_no_longer_requested_leave_the_report() {
        let mut keys = HotKeyTracker::new(moment_at_seconds(0));
        let warm = |keys: &mut HotKeyTracker, at| {
            (0..9).for_each(|_| keys.record_request(KEYSPACE, &numbered_key(1), at))
        };
        warm(&mut keys, moment_at_seconds(1));
        assert_eq!(keys.last_window_report(moment_at_seconds(12)).0.len(), 1);
        assert_eq!(
            keys.last_window_report(moment_at_seconds(23)).0.len(),
            0,
            "the second window had no requests"
        );
        warm(&mut keys, moment_at_seconds(24));
        assert_eq!(
            keys.last_window_report(moment_at_seconds(60)).0.len(),
            0,
            "the last window had no requests"
        );
    }

    proptest! {
        #[test]
        fn counts_are_within_error_bounds(
            requests in proptest::collection::vec((0_usize..12, 0_usize..400, any::<bool>()), 0..3_000),
        ) {
            let mut sketch = SpaceSavingSketch::default();
            let mut exact: BTreeMap<usize, u64> = BTreeMap::new();
            for (hot, cold, is_hot) in requests {
                let number = if is_hot { hot } else { cold };
                sketch.record_request(KEYSPACE, &numbered_key(number));
                *exact.entry(number).or_default() += 1;
            }
            prop_assert!(sketch.tracked.len() <= MAX_TRACKED);
            let sum: u64 = sketch.tracked.iter().map(|entry| entry.count).sum();
            prop_assert_eq!(sum, sketch.total);
            for (number, exact) in exact {
                let found = sketch.tracked.iter().find(|entry| entry.key == numbered_key(number));
                if let Some(KeyCount { count, error, .. }) = found {
                    prop_assert!(count - error <= exact && exact <= *count);
                } else {
                    prop_assert!(exact <= sketch.total / MAX_TRACKED as u64);
                }
            }
        }
    }
}
