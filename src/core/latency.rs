//! Per-replica latency estimates, used to order replicas, decide when to send hedged reads, and
//! detect slow replicas.
//!
//! The estimator is the one that TCP uses for its retransmission timeout (RFC 6298): a smoothed
//! mean and mean deviation. The time that an outstanding request has already waited also counts, as
//! a lower bound on the latency. Otherwise a replica that hangs would look as good as one that has
//! not been measured. Replicas are ranked by the base-2 logarithm of their mean latency, rounded
//! down, so that noise rarely reorders them.
//!
//! Estimates expire, so that a replica that was slow is eventually tried again. Only one request at
//! a time probes such a replica, and all other requests continue to avoid it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quorum::level::ReplicaList;
use crate::types::{Moment, NodeId};

/// A latency estimate that has not been updated for this long is stale, and the replica is probed
/// again.
const MAX_ESTIMATE_AGE: Duration = Duration::from_secs(5);

/// How long a replica is still reported as slow after its last latency measurement. This is longer
/// than `MAX_ESTIMATE_AGE`, so that the replica is measured again before it stops being reported.
const MAX_SLOW_AGE: Duration = Duration::from_secs(15);

/// Lower bound of the hedge delay, which is how long a read waits before it is also sent to another
/// replica. A shorter delay would only add load to a busy machine.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(10);
/// Upper bound of the hedge delay. With a longer delay, the hedged request would not help within
/// the default request timeout.
const MAX_HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The delay before a read is also sent to another replica, if none of the replicas has a recent
/// latency estimate.
const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// A replica is reported as slow if its mean latency is at least `SLOW_FACTOR` times that of the
/// fastest other replica, and is also at least `MIN_SLOW_LATENCY`.
const SLOW_FACTOR: u64 = 8;
/// The lowest mean latency at which a replica can be reported as slow. Clients notice a latency
/// this high even with hedged reads.
const MIN_SLOW_LATENCY: Duration = Duration::from_millis(50);

/// The smoothed mean and deviation of one replica's response latency.
#[derive(Clone, Copy, Debug)]
struct LatencyEstimate {
    mean_us: u64,
    deviation_us: u64,
    measured_at: Moment,
    /// When the replica's latency was last measured, or when a request was last sent to it to
    /// refresh a stale estimate.
    probed_at: Moment,
}

impl LatencyEstimate {
    fn from_first_sample(latency_us: u64, now: Moment) -> LatencyEstimate {
        LatencyEstimate {
            mean_us: latency_us,
            deviation_us: latency_us / 2,
            measured_at: now,
            probed_at: now,
        }
    }

    fn is_fresh(&self, now: Moment) -> bool {
        now.since(self.measured_at) <= MAX_ESTIMATE_AGE
    }

    /// Returns a coarse rank for ordering replicas, which grows with the logarithm of the mean
    /// latency. All replicas faster than 4 ms have the same rank.
    fn latency_rank(&self) -> u32 {
        const RANK_UNIT_US: u64 = 4_096;
        (self.mean_us / RANK_UNIT_US + 1).ilog2()
    }
}

/// The latency estimates of all replicas, for one kind of request.
#[derive(Clone, Debug, Default)]
pub struct LatencyTracker {
    estimates: BTreeMap<NodeId, LatencyEstimate>,
}

impl LatencyTracker {
    /// Records the latency of a response. It is averaged into the replica's estimate, or replaces
    /// the estimate if that is stale.
    pub fn on_response(&mut self, node: NodeId, latency: Duration, now: Moment) {
        let latency_us = saturating_micros(latency);
        let first = LatencyEstimate::from_first_sample(latency_us, now);
        let estimate = self.estimates.entry(node).or_insert(first);
        *estimate = if estimate.is_fresh(now) {
            let error_us = estimate.mean_us.abs_diff(latency_us);
            LatencyEstimate {
                mean_us: (estimate.mean_us.saturating_mul(7).saturating_add(latency_us)) / 8,
                deviation_us: (estimate.deviation_us.saturating_mul(3).saturating_add(error_us))
                    / 4,
                measured_at: now,
                probed_at: now,
            }
        } else {
            first
        };
    }

    /// Records that a request has been outstanding for `elapsed`, which is a lower bound on the
    /// replica's latency.
    pub fn on_no_response(&mut self, node: NodeId, elapsed: Duration, now: Moment) {
        let elapsed_us = saturating_micros(elapsed);
        let current = self.estimates.get(&node).filter(|estimate| estimate.is_fresh(now));
        if current.is_none_or(|estimate| estimate.mean_us < elapsed_us) {
            self.estimates.insert(node, LatencyEstimate::from_first_sample(elapsed_us, now));
        }
    }

    /// Sorts replicas by estimated latency, fastest first. The sort is stable.
    ///
    /// The first call after a replica's estimate has become stale gives that replica the best rank,
    /// so that one request measures its latency again. Until that measurement arrives, later calls
    /// keep using the stale estimate.
    pub fn sort_by_latency<T>(
        &mut self,
        replicas: &mut [T],
        node: impl Fn(&T) -> NodeId,
        now: Moment,
    ) {
        // Rank each replica exactly once, because ranking may start a probe.
        let mut ranks: ReplicaList<u32> =
            replicas.iter().map(|replica| self.rank_replica(node(replica), now)).collect();
        // An insertion sort. Unlike `sort_by_cached_key`, it does not allocate.
        for next in 1..replicas.len() {
            let position = ranks[..next].partition_point(|rank| *rank <= ranks[next]);
            ranks[position..=next].rotate_right(1);
            replicas[position..=next].rotate_right(1);
        }
    }

    fn rank_replica(&mut self, node: NodeId, now: Moment) -> u32 {
        let Some(estimate) = self.estimates.get_mut(&node) else { return 0 };
        if !estimate.is_fresh(now) && now.since(estimate.probed_at) > MAX_ESTIMATE_AGE {
            estimate.probed_at = now;
            return 0;
        }
        estimate.latency_rank()
    }

    /// Returns how long to wait for these replicas before sending a hedged request. The delay is a
    /// latency that the fastest of them rarely exceeds: its mean plus four times its mean
    /// deviation.
    pub fn hedge_delay(&self, replicas: impl Iterator<Item = NodeId>, now: Moment) -> Duration {
        let fresh = |node| self.estimates.get(&node).filter(|estimate| estimate.is_fresh(now));
        let upper_bound = |estimate: &LatencyEstimate| {
            estimate.mean_us.saturating_add(estimate.deviation_us.saturating_mul(4))
        };
        let fastest = replicas.filter_map(fresh).map(upper_bound).min();
        fastest
            .map_or(DEFAULT_HEDGE_DELAY, Duration::from_micros)
            .clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }

    /// Returns the mean latency of a replica, if it was measured recently.
    pub fn mean_latency(&self, node: NodeId, now: Moment) -> Option<Duration> {
        let estimate = self.recent_estimate(node, now)?;
        Some(Duration::from_micros(estimate.mean_us))
    }

    /// Returns whether a replica is slow compared with the others.
    pub fn is_slow(&self, node: NodeId, now: Moment) -> bool {
        let Some(estimate) = self.recent_estimate(node, now) else { return false };
        let others = self.estimates.keys().filter(|other| **other != node);
        let fastest = others
            .filter_map(|other| self.recent_estimate(*other, now))
            .map(|other| other.mean_us)
            .min();
        fastest.is_some_and(|fastest_us| {
            estimate.mean_us >= fastest_us.saturating_mul(SLOW_FACTOR)
                && estimate.mean_us >= saturating_micros(MIN_SLOW_LATENCY)
        })
    }

    fn recent_estimate(&self, node: NodeId, now: Moment) -> Option<&LatencyEstimate> {
        self.estimates.get(&node).filter(|estimate| now.since(estimate.measured_at) <= MAX_SLOW_AGE)
    }
}

fn saturating_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FAST: NodeId = NodeId(2);
    const SLOW: NodeId = NodeId(1);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn moment_at_ms(ms: u64) -> Moment {
        Moment(ms * 1000)
    }

    fn tracker_with_slow_replica(slow: Duration) -> LatencyTracker {
        let mut latencies = LatencyTracker::default();
        for _ in 0..20 {
            latencies.on_response(FAST, ms(2), moment_at_ms(0));
            latencies.on_response(SLOW, slow, moment_at_ms(0));
        }
        latencies
    }

    fn sorted_replicas(latencies: &mut LatencyTracker, now: Moment) -> [NodeId; 2] {
        let mut replicas = [SLOW, FAST];
        latencies.sort_by_latency(&mut replicas, |node| *node, now);
        replicas
    }

    #[test]
    fn slow_replica_sorts_last_until_estimate_is_stale() {
        let mut latencies = tracker_with_slow_replica(ms(80));
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(1)), [FAST, SLOW]);
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(6_000)), [SLOW, FAST]);
    }

    #[test]
    fn replicas_of_equal_rank_keep_their_order() {
        let mut latencies = LatencyTracker::default();
        for (node, latency_ms) in [(1, 80), (2, 1), (3, 20), (4, 80), (5, 2)] {
            latencies.on_response(NodeId(node), ms(latency_ms), moment_at_ms(0));
        }
        let mut replicas = [1, 2, 3, 4, 5].map(NodeId);
        latencies.sort_by_latency(&mut replicas, |node| *node, moment_at_ms(1));
        assert_eq!(replicas, [2, 5, 3, 1, 4].map(NodeId));
    }

    #[test]
    fn only_one_request_remeasures_a_slow_replica() {
        let mut latencies = tracker_with_slow_replica(ms(80));
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(6_000)), [SLOW, FAST]);
        latencies.on_response(FAST, ms(2), moment_at_ms(6_000));
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(6_001)), [FAST, SLOW]);
        assert_eq!(
            sorted_replicas(&mut latencies, moment_at_ms(11_500)),
            [SLOW, FAST],
            "the previous probe was lost"
        );
        latencies.on_response(SLOW, ms(2), moment_at_ms(11_501));
        assert_eq!(
            sorted_replicas(&mut latencies, moment_at_ms(11_502)),
            [SLOW, FAST],
            "the replica has recovered"
        );
    }

    #[test]
    fn unanswered_request_raises_latency_estimate() {
        let mut latencies = LatencyTracker::default();
        latencies.on_response(FAST, ms(2), moment_at_ms(0));
        latencies.on_response(SLOW, ms(1), moment_at_ms(0));
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(1)), [SLOW, FAST]);
        latencies.on_no_response(SLOW, ms(60), moment_at_ms(60));
        assert_eq!(sorted_replicas(&mut latencies, moment_at_ms(60)), [FAST, SLOW]);
        assert!(
            latencies.is_slow(SLOW, moment_at_ms(60)) && !latencies.is_slow(FAST, moment_at_ms(60))
        );
        latencies.on_no_response(SLOW, ms(50), moment_at_ms(70));
        assert_eq!(
            latencies.mean_latency(SLOW, moment_at_ms(70)),
            Some(ms(60)),
            "a shorter wait does not lower the estimate"
        );
    }

    #[test]
    fn hedge_delay_follows_fastest_replica_within_bounds() {
        let latencies = tracker_with_slow_replica(ms(80));
        assert_eq!(
            latencies.hedge_delay([SLOW, FAST].into_iter(), moment_at_ms(1)),
            MIN_HEDGE_DELAY
        );
        let slow = latencies.hedge_delay([SLOW].into_iter(), moment_at_ms(1));
        assert!(slow >= ms(80) && slow <= MAX_HEDGE_DELAY, "{slow:?}");
        let unknown = latencies.hedge_delay([NodeId(9)].into_iter(), moment_at_ms(1));
        assert_eq!(unknown, DEFAULT_HEDGE_DELAY);
    }

    #[test]
    fn replica_is_slow_only_above_both_relative_and_absolute_thresholds() {
        let cases = [(10, false), (49, false), (50, true), (500, true)];
        for (slow_ms, slow) in cases {
            let latencies = tracker_with_slow_replica(ms(slow_ms));
            assert_eq!(latencies.is_slow(SLOW, moment_at_ms(1)), slow, "{slow_ms}");
            assert!(!latencies.is_slow(FAST, moment_at_ms(1)));
            assert!(!latencies.is_slow(SLOW, moment_at_ms(16_000)), "the estimate has expired");
        }
        let mut alone = LatencyTracker::default();
        alone.on_response(SLOW, ms(900), moment_at_ms(0));
        assert!(
            !alone.is_slow(SLOW, moment_at_ms(0)),
            "there is no faster replica to compare with"
        );
    }

    proptest! {
        /// For any sequence of latency samples, sorting neither adds nor drops a replica, and at
        /// least one replica is not reported as slow.
        #[test]
        fn sorting_by_latency_keeps_every_replica(
            events in proptest::collection::vec((1_u64..4, 0_u64..900, any::<bool>()), 0..60),
            step_ms in 0_u64..2_000,
        ) {
            let mut latencies = LatencyTracker::default();
            for (count, (node, latency_ms, responded)) in events.into_iter().enumerate() {
                let now = moment_at_ms(count as u64 * step_ms);
                match responded {
                    true => latencies.on_response(NodeId(node), ms(latency_ms), now),
                    false => latencies.on_no_response(NodeId(node), ms(latency_ms), now),
                }
                let mut replicas = [NodeId(3), NodeId(1), NodeId(2)];
                latencies.sort_by_latency(&mut replicas, |node| *node, now);
                replicas.sort_unstable();
                prop_assert_eq!(replicas, [NodeId(1), NodeId(2), NodeId(3)]);
                let slow = replicas.iter().filter(|node| latencies.is_slow(**node, now)).count();
                prop_assert!(slow < 3);
            }
        }
    }
}
