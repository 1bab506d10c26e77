//! Per-replica latency estimates, used to rank replicas, decide when to send hedged reads, and
//! detect slow replicas.
//!
//! The estimator is the one that TCP uses for its retransmission timeout (RFC 6298): a smoothed
//! mean and mean deviation. The time that an outstanding request has already waited also counts, as
//! a lower bound on the latency. Otherwise a replica that hangs would look as good as one that has
//! not been measured. Estimates expire, so that a replica that was slow is eventually tried again.
//!
//! A replica cannot respond faster than the baseline round-trip time to its location (see
//! [`Distances`]). That time is assumed for a replica without a current estimate, so a distant
//! replica is not probed while a nearer one is healthy. It is also subtracted before a replica is
//! compared with others to decide whether it is slow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::load::distance::{Distances, Proximity};
use crate::types::{Moment, NodeId};

/// A latency estimate that has not been updated for this long is stale.
pub(crate) const MAX_ESTIMATE_AGE: Duration = Duration::from_secs(5);

/// How long a replica is still reported as slow after its last latency measurement. This is longer
/// than `MAX_ESTIMATE_AGE`, so that the replica is measured again before it stops being reported.
const MAX_SLOW_AGE: Duration = Duration::from_secs(15);

/// Lower bound of the hedge delay, which is how long a read waits before it is also sent to another
/// replica. A shorter delay would only add load to a busy machine.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(10);
/// Upper bound of the hedge delay. With a longer delay, the hedged request would not help within
/// the default request timeout.
pub(crate) const MAX_HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The delay before a read is also sent to another replica, if none of the replicas has a recent
/// latency estimate.
const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// A replica is reported as slow if its mean latency, without the baseline round-trip time, is at
/// least `SLOW_FACTOR` times that of the fastest other replica, and also at least
/// `MIN_SLOW_LATENCY`.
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
}

impl LatencyEstimate {
    fn from_first_sample(latency_us: u64, now: Moment) -> LatencyEstimate {
        LatencyEstimate { mean_us: latency_us, deviation_us: latency_us / 2, measured_at: now }
    }

    fn is_fresh(&self, now: Moment) -> bool {
        now.since(self.measured_at) <= MAX_ESTIMATE_AGE
    }
}

/// The latency estimates of all replicas, for one kind of request.
#[derive(Clone, Debug, Default)]
pub struct LatencyTracker {
    estimates: BTreeMap<NodeId, LatencyEstimate>,
    distances: Arc<Distances>,
}

impl LatencyTracker {
    /// Replaces the distances to the replicas, which are zero until the first call.
    pub fn set_distances(&mut self, distances: Arc<Distances>) {
        self.distances = distances;
    }

    /// Returns the baseline round-trip time to a replica, or zero if it has not been measured.
    pub fn baseline(&self, node: NodeId) -> Duration {
        self.distances.round_trip_to(node)
    }

    /// Returns how much of its location a replica shares with this node.
    pub fn proximity(&self, node: NodeId) -> Proximity {
        self.distances.to(node).proximity
    }

    fn baseline_us(&self, node: NodeId) -> u64 {
        saturating_micros(self.baseline(node))
    }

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
            }
        } else {
            first
        };
    }

    /// Records that a request has been outstanding for `elapsed`, which is a lower bound on the
    /// replica's latency.
    pub fn on_no_response(&mut self, node: NodeId, elapsed: Duration, now: Moment) {
        let elapsed_us = saturating_micros(elapsed);
        if elapsed_us < self.baseline_us(node) {
            // Even a healthy replica could not have responded yet.
            return;
        }
        let current = self.estimates.get(&node).filter(|estimate| estimate.is_fresh(now));
        if current.is_none_or(|estimate| estimate.mean_us < elapsed_us) {
            self.estimates.insert(node, LatencyEstimate::from_first_sample(elapsed_us, now));
        }
    }

    /// Discards the estimate of a replica.
    pub fn reset(&mut self, node: NodeId) {
        self.estimates.remove(&node);
    }

    /// Returns the mean latency of a replica or, without a current estimate, its baseline.
    pub fn expected_latency(&self, node: NodeId, now: Moment) -> Duration {
        let estimate = self.estimates.get(&node).filter(|estimate| estimate.is_fresh(now));
        estimate.map_or_else(|| self.baseline(node), |it| Duration::from_micros(it.mean_us))
    }

    /// Returns a latency that the replicas other than `node` rarely exceed, without their baseline
    /// round-trip times.
    ///
    /// This is the median of their bounds, or the higher of the two middle ones. A single fast
    /// replica, such as the local one, therefore does not make all others look slow.
    pub fn latency_bound_of_others(&self, node: NodeId, now: Moment) -> Duration {
        let others = self.estimates.keys().filter(|other| **other != node);
        let mut bounds: SmallVec<u64, 16> =
            others.filter_map(|other| self.latency_bound_us(*other, now)).collect();
        bounds.sort_unstable();
        bounds.get(bounds.len() / 2).copied().map_or(DEFAULT_HEDGE_DELAY, Duration::from_micros)
    }

    /// Returns a replica's mean latency plus four times its mean deviation, without its baseline
    /// round-trip time.
    fn latency_bound_us(&self, node: NodeId, now: Moment) -> Option<u64> {
        let estimate = self.estimates.get(&node).filter(|estimate| estimate.is_fresh(now))?;
        let bound = estimate.mean_us.saturating_add(estimate.deviation_us.saturating_mul(4));
        Some(bound.saturating_sub(self.baseline_us(node)))
    }

    /// Returns how long to wait for these replicas before sending a hedged request. The delay is a
    /// latency that the fastest of them rarely exceeds: its mean plus four times its mean
    /// deviation.
    ///
    /// The delay excludes the baseline round-trip time. The caller adds
    /// [`LatencyTracker::network_delay`] for the replicas that it contacts first.
    pub fn hedge_delay(&self, replicas: impl Iterator<Item = NodeId>, now: Moment) -> Duration {
        let fastest = replicas.filter_map(|node| self.latency_bound_us(node, now)).min();
        fastest
            .map_or(DEFAULT_HEDGE_DELAY, Duration::from_micros)
            .clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY)
    }

    /// Returns how long the network alone may take to deliver a response from each of these
    /// replicas: the baseline round-trip time to the most distant one, plus a quarter for jitter.
    pub fn network_delay(&self, replicas: impl Iterator<Item = NodeId>) -> Duration {
        let round_trip = replicas.map(|node| self.baseline(node)).max();
        round_trip.map_or(Duration::ZERO, |round_trip| round_trip + round_trip / 4)
    }

    /// Returns the mean latency of a replica, if it was measured recently.
    pub fn mean_latency(&self, node: NodeId, now: Moment) -> Option<Duration> {
        let estimate = self.recent_estimate(node, now)?;
        Some(Duration::from_micros(estimate.mean_us))
    }

    /// Returns whether a replica is slow compared with the others, apart from its distance.
    ///
    /// Jitter and retransmissions grow with the distance, so a slow replica must also take at least
    /// twice its baseline round-trip time.
    pub fn is_slow(&self, node: NodeId, now: Moment) -> bool {
        let Some(excess_us) = self.excess_latency_us(node, now) else { return false };
        if excess_us < saturating_micros(MIN_SLOW_LATENCY).max(self.baseline_us(node)) {
            return false;
        }
        let others = self.estimates.keys().filter(|other| **other != node);
        let fastest = others.filter_map(|other| self.excess_latency_us(*other, now)).min();
        fastest.is_some_and(|fastest_us| excess_us >= fastest_us.saturating_mul(SLOW_FACTOR))
    }

    /// Returns how much a replica's recent mean latency exceeds its baseline round-trip time, if
    /// both are known.
    fn excess_latency_us(&self, node: NodeId, now: Moment) -> Option<u64> {
        let baseline_us = saturating_micros(self.distances.to(node).round_trip?);
        Some(self.recent_estimate(node, now)?.mean_us.saturating_sub(baseline_us))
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

    #[test]
    fn stale_estimate_is_replaced_by_the_baseline() {
        let latencies = tracker_with_slow_replica(ms(80));
        assert_eq!(latencies.expected_latency(SLOW, moment_at_ms(1)), ms(80));
        assert_eq!(latencies.expected_latency(SLOW, moment_at_ms(6_000)), Duration::ZERO);
    }

    #[test]
    fn unanswered_request_raises_latency_estimate() {
        let mut latencies = LatencyTracker::default();
        latencies.on_response(FAST, ms(2), moment_at_ms(0));
        latencies.on_response(SLOW, ms(1), moment_at_ms(0));
        latencies.on_no_response(SLOW, ms(60), moment_at_ms(60));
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

    /// Returns a tracker without estimates. Nodes 1 and 2 are 80 ms away, node 3 is in another zone
    /// of this region, node 4 is in this zone, and the distance to node 5 is unknown.
    fn tracker_with_distant_replicas() -> LatencyTracker {
        let mut latencies = LatencyTracker::default();
        latencies.set_distances(Arc::new(Distances::for_test(&[
            ("us", "a", Some(80)),
            ("us", "a", Some(300)),
            ("eu", "b", Some(1)),
            ("eu", "a", Some(1)),
            ("ap", "a", None),
        ])));
        latencies
    }

    #[test]
    fn distant_replica_is_slow_only_compared_with_its_location() {
        let mut latencies = tracker_with_distant_replicas();
        for (node, latency_ms) in [(1, 140), (2, 302), (3, 60), (4, 2), (5, 300)] {
            latencies.on_response(NodeId(node), ms(latency_ms), moment_at_ms(0));
        }
        let slow = (1..=5).filter(|node| latencies.is_slow(NodeId(*node), moment_at_ms(1)));
        assert_eq!(slow.collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn hedging_waits_for_the_round_trip_to_distant_replicas() {
        let mut latencies = tracker_with_distant_replicas();
        assert_eq!(latencies.network_delay([4, 1].map(NodeId).into_iter()), ms(100));
        assert_eq!(latencies.network_delay([NodeId(4)].into_iter()), Duration::ZERO);
        latencies.on_no_response(NodeId(1), ms(10), moment_at_ms(0));
        assert_eq!(latencies.mean_latency(NodeId(1), moment_at_ms(0)), None);
        (0..40).for_each(|_| latencies.on_response(NodeId(1), ms(82), moment_at_ms(0)));
        assert_eq!(
            latencies.hedge_delay([NodeId(1)].into_iter(), moment_at_ms(1)),
            MIN_HEDGE_DELAY
        );
    }

    proptest! {
        /// For any sequence of latency samples, at least one replica is not reported as slow.
        #[test]
        fn some_replica_is_never_slow(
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
                let replicas = [NodeId(1), NodeId(2), NodeId(3)];
                let slow = replicas.iter().filter(|node| latencies.is_slow(**node, now)).count();
                prop_assert!(slow < 3);
            }
        }
    }
}
