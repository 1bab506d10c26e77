use super::*;

const NOW: u64 = 10;

fn log_index(index: u64) -> LogIndex {
    LogIndex(index)
}

/// Returns the progress of a follower in the `Replicate` state, with match index `matched` and a
/// limit of two appends in flight.
fn replicating_follower(matched: u64) -> FollowerProgress {
    let mut progress = FollowerProgress::new(log_index(matched + 1), 2, NOW);
    progress.on_append_accepted(log_index(matched), 0);
    assert_eq!(progress.state, ProgressState::Replicate);
    progress
}

/// Returns the progress of a follower in the `Replicate` state, with one unacknowledged append per
/// element of `sent`. Each element is the last log index of its append.
fn follower_with_appends_in_flight(matched: u64, sent: &[u64]) -> FollowerProgress {
    let mut progress = replicating_follower(matched);
    sent.iter().for_each(|&last| progress.on_append_sent(log_index(last)));
    progress
}

fn follower_in_probe_state(matched: u64, next: u64) -> FollowerProgress {
    let mut progress = replicating_follower(matched);
    progress.on_unreachable();
    progress.next = log_index(next);
    progress.on_append_sent(log_index(next - 1));
    progress
}

const PROBE_SENT: ProgressState = ProgressState::Probe { sent: true };
const PROBE_UNSENT: ProgressState = ProgressState::Probe { sent: false };

fn progress_summary(progress: &FollowerProgress) -> (u64, u64, ProgressState, usize) {
    let FollowerProgress { matched, next, state, .. } = progress;
    (matched.0, next.0, *state, progress.in_flight.len())
}

#[test]
fn new_follower_is_probed_one_append_at_a_time() {
    // The leader does not know a new follower's log, so it must wait for the response to each
    // append (Ongaro 2014, section 3.5).
    let mut progress = FollowerProgress::new(log_index(8), 2, NOW);
    assert_eq!(progress_summary(&progress), (0, 8, PROBE_UNSENT, 0));
    assert!(progress.can_send_append());
    progress.on_append_sent(log_index(9));
    assert_eq!(progress_summary(&progress), (0, 8, PROBE_SENT, 0));
    assert!(!progress.can_send_append());
    assert_eq!(
        FollowerProgress::new(log_index(0), 2, NOW).next,
        log_index(1),
        "the next index is at least 1"
    );
}

#[test]
fn successful_probe_starts_pipelining() {
    let mut progress = follower_in_probe_state(0, 8);
    assert!(progress.on_append_accepted(log_index(9), 0));
    assert_eq!(progress_summary(&progress), (9, 10, ProgressState::Replicate, 0));
    let mut fresh = follower_in_probe_state(0, 1);
    assert!(!fresh.on_append_accepted(log_index(0), 0), "an empty log matches at index 0");
    assert_eq!(progress_summary(&fresh), (0, 1, ProgressState::Replicate, 0));
}

#[test]
fn stale_ack_does_not_end_probing() {
    let mut progress = follower_in_probe_state(5, 6);
    assert!(!progress.on_append_accepted(log_index(4), 0));
    assert_eq!(progress_summary(&progress), (5, 6, PROBE_SENT, 0));
    assert!(!progress.on_append_accepted(log_index(5), 0));
    assert_eq!(progress_summary(&progress), (5, 6, ProgressState::Replicate, 0));
}

#[test]
fn pipelining_stops_at_in_flight_limit() {
    // Appends are pipelined only up to the in-flight limit, which is two here (Ongaro 2014, section
    // 10.2.2).
    let mut progress = replicating_follower(5);
    progress.on_append_sent(log_index(7));
    assert_eq!(progress_summary(&progress), (5, 8, ProgressState::Replicate, 1));
    assert!(progress.can_send_append());
    progress.on_append_sent(log_index(9));
    assert_eq!(progress_summary(&progress), (5, 10, ProgressState::Replicate, 2));
    assert!(!progress.can_send_append());
    assert!(progress.on_append_accepted(log_index(7), 0));
    assert_eq!(progress_summary(&progress), (7, 10, ProgressState::Replicate, 1));
    assert!(progress.can_send_append());
}

#[test]
fn empty_append_does_not_count_as_in_flight() {
    assert_eq!(
        progress_summary(&follower_with_appends_in_flight(5, &[5])),
        (5, 6, ProgressState::Replicate, 0)
    );
}

#[test]
fn duplicate_reordered_and_partial_acks_are_handled() {
    let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
    assert!(
        progress.on_append_accepted(log_index(8), 0),
        "index 8 acknowledges the entire first append"
    );
    assert_eq!(progress_summary(&progress), (8, 10, ProgressState::Replicate, 1));
    assert!(!progress.on_append_accepted(log_index(7), 0));
    assert!(!progress.on_append_accepted(log_index(8), 0));
    assert_eq!(progress_summary(&progress), (8, 10, ProgressState::Replicate, 1));
    assert!(progress.on_append_accepted(log_index(9), 0));
    assert_eq!(progress_summary(&progress), (9, 10, ProgressState::Replicate, 0));
}

#[test]
fn rejected_probe_is_retried_at_suggested_index() {
    // Each case is `((match index, next index), (rejected append's previous index, suggested next
    // index), expected next index)`. An expected value of `None` means that the rejection is stale
    // and must be ignored.
    let cases = [
        ((0, 8), (7, 4), Some(4)),
        ((0, 8), (7, 9), Some(7)),
        ((0, 8), (7, 0), Some(1)),
        ((5, 8), (7, 2), Some(6)),
        ((0, 8), (6, 3), None),
        ((0, 8), (8, 3), None),
        ((5, 6), (5, 3), None),
    ];
    for ((matched, next), (previous, guess), expected) in cases {
        let mut progress = follower_in_probe_state(matched, next);
        assert_eq!(
            progress.on_append_rejected(log_index(previous), log_index(guess)),
            expected.is_some()
        );
        let (next, state) = expected.map_or((next, PROBE_SENT), |next| (next, PROBE_UNSENT));
        assert_eq!(progress_summary(&progress), (matched, next, state, 0), "{previous} {guess}");
    }
}

#[test]
fn rejection_stops_pipelining_unless_stale() {
    let cases = [
        ((7, 7), Some(7)),
        ((9, 7), Some(7)),
        ((7, 3), Some(6)),
        ((5, 3), None),
        ((4, 3), None),
        ((10, 7), None),
    ];
    for ((previous, guess), expected) in cases {
        let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
        assert_eq!(
            progress.on_append_rejected(log_index(previous), log_index(guess)),
            expected.is_some()
        );
        let expected = match expected {
            Some(next) => (5, next, PROBE_UNSENT, 0),
            None => (5, 10, ProgressState::Replicate, 2),
        };
        assert_eq!(progress_summary(&progress), expected, "{previous} {guess}");
    }
}

#[test]
fn only_first_rejection_of_pipelined_appends_is_acted_on() {
    let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
    assert!(progress.on_append_rejected(log_index(7), log_index(6)));
    progress.on_append_sent(log_index(9));
    assert!(!progress.on_append_rejected(log_index(9), log_index(6)));
    assert_eq!(progress_summary(&progress), (5, 6, PROBE_SENT, 0));
}

#[test]
fn heartbeat_response_retries_probe() {
    let mut progress = follower_in_probe_state(5, 8);
    progress.on_heartbeat_reply(0, log_index(9));
    assert_eq!(progress_summary(&progress), (5, 8, PROBE_UNSENT, 0));
}

#[test]
fn append_is_considered_lost_after_two_heartbeat_responses() {
    // Each case gives the last log index that the follower reports, and the leader's expected next
    // index. The leader should resume after the reported index, clamped to the range from the match
    // index (5) to the last sent entry (9).
    for (last, next) in [(5, 6), (7, 8), (20, 10), (3, 6)] {
        let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
        progress.on_heartbeat_reply(0, log_index(last));
        assert_eq!(progress_summary(&progress), (5, 10, ProgressState::Replicate, 2));
        progress.on_heartbeat_reply(0, log_index(last));
        assert_eq!(
            progress_summary(&progress),
            (5, next, PROBE_UNSENT, 0),
            "the log ends at {last}"
        );
    }
}

#[test]
fn appends_are_not_considered_lost_while_acks_advance() {
    let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
    progress.on_heartbeat_reply(0, log_index(7));
    progress.on_append_accepted(log_index(7), 0);
    progress.on_heartbeat_reply(0, log_index(9));
    progress.on_append_accepted(log_index(9), 0);
    progress.on_heartbeat_reply(0, log_index(9));
    progress.on_heartbeat_reply(0, log_index(9));
    assert_eq!(progress_summary(&progress), (9, 10, ProgressState::Replicate, 0));
}

#[test]
fn resent_append_restarts_loss_detection() {
    let mut progress = follower_with_appends_in_flight(5, &[7]);
    progress.on_heartbeat_reply(0, log_index(5));
    progress.on_unreachable();
    progress.on_append_accepted(log_index(5), 0);
    progress.on_append_sent(log_index(7));
    progress.on_heartbeat_reply(0, log_index(5));
    assert_eq!(progress_summary(&progress), (5, 8, ProgressState::Replicate, 1));
}

#[test]
fn unreachable_follower_returns_to_probing() {
    let mut progress = follower_with_appends_in_flight(5, &[7, 9]);
    progress.on_unreachable();
    assert_eq!(progress_summary(&progress), (5, 6, PROBE_UNSENT, 0));
    let mut probed = follower_in_probe_state(5, 8);
    probed.on_unreachable();
    assert_eq!(
        progress_summary(&probed),
        (5, 8, PROBE_SENT, 0),
        "only a heartbeat response retries the probe"
    );
}

#[test]
fn appends_pause_during_snapshot() {
    // No appends may be sent while a snapshot is in flight, because the follower could not accept
    // them yet (Ongaro 2014, section 5.1).
    let mut progress = follower_with_appends_in_flight(5, &[7]);
    let snapshot = ProgressState::Snapshot { through: log_index(20) };
    progress.start_snapshot(log_index(20));
    assert_eq!(progress_summary(&progress), (5, 6, snapshot, 0));
    assert!(!progress.can_send_append());
    progress.on_append_sent(log_index(9));
    progress.on_heartbeat_reply(0, log_index(5));
    progress.on_unreachable();
    assert!(!progress.on_append_rejected(log_index(7), log_index(6)));
    assert_eq!(progress_summary(&progress), (5, 6, snapshot, 0));
    assert!(
        progress.on_append_accepted(log_index(7), 0),
        "an append that was already in flight still counts"
    );
    assert_eq!(progress_summary(&progress), (7, 8, snapshot, 0));
    assert!(progress.on_append_accepted(log_index(20), 0), "the snapshot is no longer needed");
    assert_eq!(progress_summary(&progress), (20, 21, ProgressState::Replicate, 0));
}

#[test]
fn probing_resumes_after_snapshot() {
    for (through, next, state) in
        [(Some(20), 21, PROBE_UNSENT), (Some(3), 6, PROBE_UNSENT), (None, 21, PROBE_SENT)]
    {
        let mut progress = replicating_follower(5);
        progress.start_snapshot(log_index(20));
        progress.finish_snapshot(through.map(log_index));
        assert_eq!(progress_summary(&progress), (5, next, state, 0), "{through:?}");
    }
    let mut other = follower_with_appends_in_flight(5, &[7]);
    other.finish_snapshot(Some(log_index(20)));
    assert_eq!(
        progress_summary(&other),
        (5, 8, ProgressState::Replicate, 1),
        "the outcome of an earlier snapshot is ignored"
    );
}

#[test]
fn failed_snapshot_pauses_until_heartbeat_response() {
    let mut progress = replicating_follower(5);
    progress.start_snapshot(log_index(20));
    progress.finish_snapshot(None);
    assert!(!progress.can_send_append());
    progress.on_heartbeat_reply(0, log_index(5));
    assert!(progress.can_send_append());
}

#[test]
fn follower_last_active_tick_and_heartbeat_round_never_decrease() {
    let mut progress = FollowerProgress::new(log_index(1), 2, NOW);
    assert_eq!((progress.last_active_tick, progress.round, progress.round_tick), (NOW, 0, None));
    let mut rounds = HeartbeatRoundHistory::default();
    rounds.record_round(6, NOW + 2);
    rounds.record_round(7, NOW + 4);
    progress.on_response(7, &rounds, NOW + 5);
    progress.on_response(6, &rounds, NOW + 3);
    assert_eq!(progress.last_active_tick, NOW + 5);
    assert_eq!((progress.round, progress.round_tick), (7, Some(NOW + 4)));
}

/// The follower's disk was rolled back: it acknowledged index 7, but reports last index 4 in a
/// later round.
#[test]
fn rolled_back_follower_resets_match_index() {
    let mut progress = replicating_follower(5);
    assert!(progress.on_append_accepted(log_index(7), 3));
    progress.on_heartbeat_reply(3, log_index(4));
    assert_eq!(progress.matched, log_index(7), "this response may predate the acknowledgment of 7");
    progress.on_heartbeat_reply(4, log_index(4));
    assert_eq!((progress.matched, progress.next), (log_index(0), log_index(5)));
    assert!(progress.can_send_append());
    assert!(progress.on_append_accepted(log_index(9), 4));
    assert_eq!(progress.matched, log_index(9));
}
