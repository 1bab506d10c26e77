use super::*;
use crate::clock::now;

const READ: LatencyClass = LatencyClass::QuorumRead;
const WRITE: LatencyClass = LatencyClass::QuorumWrite;
const THRESHOLD: Duration = MIN_OVERDUE_THRESHOLD;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn record_many(latencies: &mut Latencies, latency: Duration) {
    (0..200).for_each(|_| latencies.record(READ, latency));
}

/// Returns the milliseconds up to `end` at which `fires` returns `true`.
fn firing_times(start: Instant, end: u64, mut fires: impl FnMut(Instant) -> bool) -> Vec<u64> {
    (0..=end).filter(|elapsed| fires(start + ms(*elapsed))).collect()
}

#[test]
fn threshold_follows_the_latency_of_its_class() {
    let mut latencies = Latencies::default();
    record_many(&mut latencies, ms(1));
    assert_eq!(latencies.overdue_threshold(READ), MIN_OVERDUE_THRESHOLD);
    assert_eq!(latencies.overdue_threshold(LatencyClass::StrongWrite), INITIAL_OVERDUE_THRESHOLD);
    record_many(&mut latencies, ms(300));
    let threshold = latencies.overdue_threshold(READ);
    assert!((ms(590)..ms(610)).contains(&threshold), "{threshold:?}");
}

#[test]
fn outlier_does_not_raise_the_threshold() {
    let mut latencies = Latencies::default();
    record_many(&mut latencies, ms(1));
    latencies.record(READ, Duration::from_secs(60));
    assert_eq!(latencies.overdue_threshold(READ), MIN_OVERDUE_THRESHOLD);
}

#[test]
fn silent_node_is_suspended_by_its_first_overdue_attempt() {
    let start = now();
    let mut health = NodeHealth::default();
    health.on_response(Some(READ), start, start + ms(1));
    health.on_overdue(READ, THRESHOLD, start + THRESHOLD);
    assert!(health.is_suspended());
}

#[test]
fn responding_node_is_suspended_only_by_a_streak() {
    let now = now();
    let mut health = NodeHealth::default();
    for _ in 0..10 {
        health.on_response(Some(WRITE), now, now);
        health.on_overdue(WRITE, THRESHOLD, now);
        assert!(!health.is_suspended());
    }
    for _ in 1..MAX_OVERDUE_STREAK {
        health.on_response(Some(READ), now, now);
        health.on_overdue(WRITE, THRESHOLD, now);
    }
    assert!(health.is_suspended(), "timely reads do not hide slow writes");
}

#[test]
fn suspension_ends_only_with_a_timely_response_to_a_later_request() {
    let start = now();
    let mut health = NodeHealth::default();
    health.suspend(start + ms(1));
    health.on_response(Some(READ), start, start + ms(2));
    health.on_late_response(start + ms(100));
    assert!(health.is_suspended());
    health.on_response(None, start + ms(101), start + ms(102));
    assert!(!health.is_suspended());
}

#[test]
fn probes_back_off_regardless_of_concurrent_failures() {
    let start = now();
    let mut health = NodeHealth::default();
    let probes = firing_times(start, 15_000, |now| {
        health.suspend(now);
        health.take_probe(now)
    });
    assert_eq!(probes, [100, 300, 700, 1500, 3100, 6300, 10_300, 14_300]);
}

#[test]
fn share_of_resumed_node_grows_in_steps() {
    let start = now();
    let mut health = NodeHealth::default();
    health.suspend(start);
    health.on_response(None, start, start);
    let turns = |elapsed: Duration| {
        (0..8).filter(|turn| !health.skips_turn(*turn, start + elapsed)).count()
    };
    assert_eq!([ms(0), ms(125), ms(500), RECOVERY_TIME].map(turns), [1, 2, 5, 8]);
}

#[test]
fn probe_backoff_is_reset_only_by_a_full_recovery() {
    for (healthy_for, expected_delay) in [(ms(10), 200), (RECOVERY_TIME, 100)] {
        let start = now();
        let mut health = NodeHealth::default();
        health.suspend(start);
        assert!(health.take_probe(start + ms(100)));
        health.on_response(None, start + ms(100), start + ms(100));
        let failed_at = start + ms(100) + healthy_for;
        health.suspend(failed_at);
        assert_eq!(firing_times(failed_at, 250, |now| health.take_probe(now)), [expected_delay]);
    }
}

#[test]
fn hedges_are_delayed_once_the_saved_ones_are_spent() {
    let mut budget = HedgeBudget::default();
    (0..10_000).for_each(|_| budget.on_request());
    for _ in 0..MAX_SAVED_HEDGES {
        assert_eq!(budget.thresholds_before_hedge(), 1);
        budget.on_hedge();
    }
    assert_eq!(budget.thresholds_before_hedge(), 2);
    (0..REQUESTS_PER_HEDGE).for_each(|_| budget.on_request());
    assert_eq!(budget.thresholds_before_hedge(), 1);
}

#[test]
fn hedges_stay_below_three_percent_however_many_requests_are_slow() {
    for latency_in_thresholds in [1, 5, 50] {
        let mut budget = HedgeBudget::default();
        let mut hedges = 0;
        for _ in 0..10_000 {
            budget.on_request();
            if budget.thresholds_before_hedge() <= latency_in_thresholds {
                budget.on_hedge();
                hedges += 1;
            }
        }
        assert!((200..300).contains(&hedges), "{hedges}");
    }
}

#[test]
fn failing_connection_is_replaced_with_backoff() {
    let start = now();
    let mut timer = ReconnectTimer::default();
    let reconnects = firing_times(start, 12_000, |now| timer.on_failure(now));
    assert_eq!(reconnects, [500, 1501, 3502, 7503, 11_504]);
    let later = start + ms(12_000) + FAILURE_MEMORY;
    assert_eq!(firing_times(later, 600, |now| timer.on_failure(now)), [500]);
}

#[test]
fn rare_failures_do_not_replace_a_connection() {
    let start = now();
    let mut timer = ReconnectTimer::default();
    assert!((0..10).all(|count| !timer.on_failure(start + FAILURE_MEMORY * count)));
}

#[test]
fn fast_lists_do_not_lower_the_threshold_of_lists() {
    let mut latencies = Latencies::default();
    latencies.record(LatencyClass::List, Duration::from_millis(1));
    assert_eq!(latencies.overdue_threshold(LatencyClass::List), INITIAL_OVERDUE_THRESHOLD);
}
