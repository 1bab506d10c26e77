use super::*;
use crate::clock::now;

const READ: LatencyClass = LatencyClass::QuorumRead;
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
    health.on_response(false, start + ms(1));
    health.on_overdue(THRESHOLD, start + THRESHOLD);
    assert!(health.is_suspended());
}

#[test]
fn responding_node_is_suspended_only_by_a_streak() {
    let now = now();
    let mut health = NodeHealth::default();
    for _ in 0..10 {
        health.on_response(false, now);
        health.on_overdue(THRESHOLD, now);
        assert!(!health.is_suspended());
    }
    for _ in 1..MAX_OVERDUE_STREAK {
        health.on_response(true, now);
        health.on_overdue(THRESHOLD, now);
    }
    assert!(health.is_suspended());
    health.on_response(true, now);
    assert!(health.is_suspended(), "a late response does not end a suspension");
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
    health.on_response(false, start);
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
        health.on_response(false, start + ms(100));
        let failed_at = start + ms(100) + healthy_for;
        health.suspend(failed_at);
        assert_eq!(firing_times(failed_at, 250, |now| health.take_probe(now)), [expected_delay]);
    }
}

#[test]
fn hedges_are_limited_to_a_burst_and_a_share_of_the_requests() {
    let mut budget = HedgeBudget::default();
    (0..10_000).for_each(|_| budget.on_request());
    assert_eq!((0..100).filter(|_| budget.try_spend()).count(), 10);
    let hedges = (0..10_000).filter(|_| {
        budget.on_request();
        budget.try_spend()
    });
    assert_eq!(hedges.count(), 200);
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
