use super::*;
use DeliveryEffect::{Acknowledge, Fetch, Send};

const CONFIG: DeliveryConfig = DeliveryConfig {
    bytes_per_second: 1 << 30,
    max_in_flight: 4,
    max_window_bytes: 10_000,
    resend_after: Duration::from_secs(5),
    min_backoff: Duration::from_millis(100),
    max_backoff: Duration::from_secs(10),
};

const START: Moment = Moment(0);

impl HintDelivery {
    /// Simulates a connection that drops and may reconnect immediately. Hints in flight are
    /// requeued.
    pub(super) fn on_connection_lost(&mut self, now: Moment) {
        self.now = now;
        if !self.window.in_flight.is_empty() {
            self.window.requeue_all_in_flight();
            self.start_backoff();
        }
    }
}

fn moment_at_ms(ms: u64) -> Moment {
    Moment(ms * 1_000)
}

fn sample_hint(id: u64) -> FetchedHint {
    FetchedHint { id, bytes: 100, time_left: Some(Duration::from_secs(3_600)) }
}

fn drain_effects(delivery: &mut HintDelivery) -> Vec<DeliveryEffect> {
    std::iter::from_fn(|| delivery.poll()).collect()
}

/// Creates a delivery state machine that has fetched `hints` for a reachable target. Returns it
/// together with the effects that it produced in response to that fetch.
fn start_delivery(
    config: DeliveryConfig,
    hints: &[FetchedHint],
) -> (HintDelivery, Vec<DeliveryEffect>) {
    let mut delivery = HintDelivery::new(config, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    assert!(matches!(drain_effects(&mut delivery)[..], [Fetch { after: 0, .. }]));
    delivery.on_hints_fetched(hints, true, START);
    let effects = drain_effects(&mut delivery);
    (delivery, effects)
}

fn expected_send_effects(ids: &[u64]) -> Vec<DeliveryEffect> {
    ids.iter().map(|&id| Send { id }).collect()
}

#[test]
fn no_fetch_if_target_is_down_or_log_is_empty() {
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    assert!(delivery.is_idle());
    delivery.on_hint_queued(START);
    assert_eq!((drain_effects(&mut delivery), delivery.next_deadline()), (vec![], None));
    assert!(!delivery.is_idle());
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    delivery.on_target_up(START);
    assert_eq!((drain_effects(&mut delivery), delivery.next_deadline()), (vec![], None));
}

/// Regression test: after a failed read of the hint log, delivery used to stall until a new hint
/// was stored or the node restarted.
#[test]
fn failed_fetch_is_retried() {
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    assert!(matches!(drain_effects(&mut delivery)[..], [Fetch { after: 0, .. }]));
    delivery.on_fetch_failed(moment_at_ms(1));
    assert_eq!(drain_effects(&mut delivery), []);
    let retry_at = delivery.next_deadline().expect("retry is scheduled");
    assert!(retry_at > moment_at_ms(1), "the retry must back off");
    delivery.on_tick(retry_at);
    assert!(matches!(drain_effects(&mut delivery)[..], [Fetch { after: 0, .. }]));
}

#[test]
fn fetch_size_is_limited_by_delivery_window() {
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    assert_eq!(delivery.next_deadline(), Some(START));
    let fetch = Fetch { after: 0, max_hints: 4, max_bytes: 10_000 };
    assert_eq!(drain_effects(&mut delivery), [fetch]);
    delivery.on_hint_queued(START);
    assert_eq!(drain_effects(&mut delivery), [], "one fetch at a time");
}

#[test]
fn hints_are_sent_in_log_order_and_acknowledged_as_a_prefix() {
    let (mut delivery, effects) =
        start_delivery(CONFIG, &[sample_hint(3), sample_hint(5), sample_hint(6)]);
    assert_eq!(effects, expected_send_effects(&[3, 5, 6]));
    delivery.on_ack(6, START);
    delivery.on_ack(5, START);
    assert_eq!(drain_effects(&mut delivery), [], "the first hint is still unacknowledged");
    delivery.on_ack(3, START);
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 6 }]);
    assert!(delivery.is_idle());
}

#[test]
fn log_is_truncated_once_half_window_of_hints_is_delivered() {
    let (mut delivery, _) =
        start_delivery(CONFIG, &[sample_hint(1), sample_hint(2), sample_hint(3)]);
    delivery.on_ack(1, START);
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_ack(2, START);
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 2 }]);
}

#[test]
fn delivered_hints_are_truncated_from_log_when_target_goes_down() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1), sample_hint(2)]);
    delivery.on_ack(1, START);
    delivery.on_target_down(START);
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 1 }]);
    assert_eq!(delivery.next_deadline(), None);
}

#[test]
fn next_fetch_starts_when_half_window_is_free() {
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    drain_effects(&mut delivery);
    delivery.on_hints_fetched(
        &[sample_hint(1), sample_hint(2), sample_hint(3), sample_hint(4)],
        false,
        START,
    );
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1, 2, 3, 4]));
    delivery.on_ack(4, START);
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_ack(2, START);
    assert_eq!(drain_effects(&mut delivery), [Fetch { after: 4, max_hints: 2, max_bytes: 9_800 }]);
    delivery.on_hints_fetched(&[sample_hint(4), sample_hint(7)], true, START);
    assert_eq!(
        drain_effects(&mut delivery),
        expected_send_effects(&[7]),
        "a hint that was already fetched must be ignored"
    );
}

#[test]
fn window_is_bounded_in_bytes() {
    let large = FetchedHint { bytes: 9_000, ..sample_hint(1) };
    let (mut delivery, effects) = start_delivery(CONFIG, &[large]);
    assert_eq!(effects, expected_send_effects(&[1]));
    delivery.on_hint_queued(START);
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_ack(1, START);
    let fetch = Fetch { after: 1, max_hints: 4, max_bytes: 10_000 };
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 1 }, fetch]);
}

#[test]
fn empty_log_is_not_refetched_until_hint_is_queued() {
    let mut delivery = HintDelivery::new(CONFIG, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    drain_effects(&mut delivery);
    delivery.on_hints_fetched(&[], false, START);
    assert_eq!(drain_effects(&mut delivery), []);
    assert!(delivery.is_idle());
    delivery.on_hint_queued(START);
    assert!(matches!(drain_effects(&mut delivery)[..], [Fetch { .. }]));
}

#[test]
fn hints_are_sent_no_faster_than_byte_rate_limit() {
    let slow = DeliveryConfig { bytes_per_second: 1_000, ..CONFIG };
    let (mut delivery, effects) =
        start_delivery(slow, &[sample_hint(1), sample_hint(2), sample_hint(3)]);
    assert_eq!(effects, expected_send_effects(&[1]), "the first hint exceeds the 50-byte burst");
    assert_eq!(delivery.next_deadline(), Some(moment_at_ms(50)));
    delivery.on_tick(moment_at_ms(49));
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_tick(moment_at_ms(50));
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[2]));
    assert_eq!(delivery.next_deadline(), Some(moment_at_ms(150)));
}

#[test]
fn half_throttle_factor_doubles_delay_between_hints() {
    let slow = DeliveryConfig { bytes_per_second: 1_000, ..CONFIG };
    let mut delivery = HintDelivery::new(slow, 1, START);
    delivery.on_hint_queued(START);
    delivery.on_target_up(START);
    assert!(matches!(drain_effects(&mut delivery)[..], [Fetch { .. }]));
    delivery.set_throttle_factor(ThrottleFactor::from_ratio(1, 2));
    delivery.on_hints_fetched(&[sample_hint(1), sample_hint(2)], true, START);
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1]));
    assert_eq!(delivery.next_deadline(), Some(moment_at_ms(150)));
}

#[test]
fn backoff_grows_once_per_burst_of_rejections() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1), sample_hint(2)]);
    let mut now = START;
    for backoff_ms in [100, 200, 400] {
        delivery.on_send_failed(1, now);
        delivery.on_send_failed(2, now);
        assert_eq!(drain_effects(&mut delivery), []);
        let retry_at = delivery.next_deadline().expect("retry is scheduled");
        let pause = retry_at.since(now);
        assert!(pause >= Duration::from_millis(backoff_ms / 2), "{pause:?}");
        assert!(pause <= Duration::from_millis(backoff_ms), "{pause:?}");
        now = retry_at;
        delivery.on_tick(now);
        assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1, 2]));
    }
}

#[test]
fn ack_resets_backoff() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1), sample_hint(2)]);
    delivery.on_send_failed(1, START);
    delivery.on_ack(2, START);
    let retry_at = delivery.next_deadline().expect("retry is scheduled");
    delivery.on_tick(retry_at);
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1]));
    delivery.on_send_failed(1, retry_at);
    let pause = delivery.next_deadline().expect("retry is scheduled").since(retry_at);
    assert!(pause <= CONFIG.min_backoff);
}

#[test]
fn in_flight_hints_are_resent_after_disconnect() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1), sample_hint(2)]);
    delivery.on_ack(2, START);
    delivery.on_connection_lost(START);
    delivery.on_target_down(START);
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_target_up(moment_at_ms(1));
    assert_eq!(
        drain_effects(&mut delivery),
        expected_send_effects(&[1]),
        "reconnecting must end the backoff"
    );
}

#[test]
fn unsent_hint_is_retried_after_backoff() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1)]);
    delivery.on_send_failed(1, START);
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_tick(delivery.next_deadline().expect("retry is scheduled"));
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1]));
}

#[test]
fn unacknowledged_hint_is_resent() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1)]);
    assert_eq!(delivery.next_deadline(), Some(moment_at_ms(5_000)));
    delivery.on_tick(moment_at_ms(4_999));
    assert_eq!(drain_effects(&mut delivery), []);
    delivery.on_tick(moment_at_ms(5_000));
    assert_eq!(drain_effects(&mut delivery), expected_send_effects(&[1]));
}

#[test]
fn late_ack_marks_requeued_hint_as_delivered() {
    let (mut delivery, _) = start_delivery(CONFIG, &[sample_hint(1)]);
    delivery.on_connection_lost(START);
    delivery.on_ack(1, START);
    delivery.on_ack(1, START);
    delivery.on_ack(77, START);
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 1 }]);
    assert!(delivery.is_idle(), "duplicate and unknown acks must be ignored");
}

#[test]
fn expired_hints_are_dropped() {
    let expired = FetchedHint { time_left: None, ..sample_hint(1) };
    let (mut delivery, effects) = start_delivery(CONFIG, &[expired, sample_hint(2)]);
    assert_eq!(effects, expected_send_effects(&[2]));
    delivery.on_ack(2, START);
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 2 }]);
    assert!(delivery.is_idle());
}

#[test]
fn hint_can_expire_while_queued() {
    let brief = FetchedHint { time_left: Some(Duration::from_secs(1)), ..sample_hint(1) };
    let (mut delivery, _) = start_delivery(CONFIG, &[brief]);
    delivery.on_target_down(START);
    delivery.on_target_up(moment_at_ms(1_001));
    assert_eq!(drain_effects(&mut delivery), [Acknowledge { up_to: 1 }]);
    assert!(delivery.is_idle());
}
