//! Tests of log replication, commitment and check-quorum on a leader (Ongaro 2014, sections 3.5,
//! 3.6.2 and 6.2).

use super::*;
use crate::raft::LeaderRequestError;
use crate::raft::progress::ProgressState;

fn propose(raft: &mut Raft, command: &'static str) -> LogPosition {
    raft.propose(Bytes::from_static(command.as_bytes())).unwrap()
}

/// Returns the recipient, previous index and entry count of each append.
fn summarize_appends(messages: &[Message]) -> Vec<(u64, u64, usize)> {
    let appends = messages.iter().filter_map(|message| match &message.body {
        Body::Append(append) => Some((message.to.0, append.previous.index.0, append.entries.len())),
        _ => None,
    });
    appends.collect()
}

fn heartbeat_commit_indexes(messages: &[Message]) -> Vec<(u64, u64)> {
    let heartbeats = messages.iter().filter_map(|message| match &message.body {
        Body::Heartbeat(heartbeat) => Some((message.to.0, heartbeat.commit.0)),
        _ => None,
    });
    heartbeats.collect()
}

/// Returns a leader that has committed its no-op entry, and its term.
fn established_leader(terms: &[u64]) -> (Raft, u64) {
    let mut raft = replica_with_log_terms(terms);
    let term = elect_as_leader(&mut raft);
    let last = raft.log().last_index().0;
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(last));
    assert_eq!(raft.commit_index(), LogIndex(last));
    (raft, term)
}

#[test]
fn new_leader_appends_no_op_entry_and_probes_followers() {
    let mut raft = replica_with_log_terms(&[1, 1]);
    raft.tick(raft.next_timer_deadline());
    deliver_and_collect_replies(&mut raft, 2, 2, Body::VoteReply { pre_vote: true, granted: true });
    let sent = deliver_and_collect_replies(
        &mut raft,
        2,
        2,
        Body::VoteReply { pre_vote: false, granted: true },
    );
    let last = raft.log().entry(LogIndex(3)).unwrap();
    assert_eq!((last.term, &last.payload), (Term(2), &Payload::Empty));
    assert_eq!(summarize_appends(&sent), [(2, 2, 1), (3, 2, 1)]);
}

#[test]
fn learner_ack_does_not_commit() {
    let state = restored_state(membership(&[1, 2, 3], &[4]), &[1]);
    let mut raft = Raft::new(id(1), test_raft_options(), state, 7, 0);
    let term = elect_as_leader(&mut raft);
    let last = raft.log().last_index();
    deliver_and_collect_replies(&mut raft, 4, term, accepted_append_reply(last.0));
    deliver_and_collect_replies(&mut raft, 9, term, accepted_append_reply(last.0));
    assert_eq!(raft.commit_index(), LogIndex(0));
    deliver_and_collect_replies(&mut raft, 3, term, accepted_append_reply(last.0));
    assert_eq!(raft.commit_index(), last);
}

/// An entry from a previous term can still be replaced after it reaches a majority (Ongaro 2014,
/// figure 3.7). The leader must therefore commit it only along with an entry from the current term.
#[test]
fn previous_term_entry_is_not_committed_by_counting_replicas() {
    let mut raft = replica_with_log_terms(&[1, 2]);
    let term = elect_as_leader(&mut raft);
    assert_eq!((term, raft.log().last_index()), (3, LogIndex(3)));
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(2));
    deliver_and_collect_replies(&mut raft, 3, term, accepted_append_reply(2));
    assert_eq!(raft.commit_index(), LogIndex(0));
    deliver_and_collect_replies(&mut raft, 3, term, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(3));
}

#[test]
fn duplicate_and_reordered_replies_are_harmless() {
    let (mut raft, term) = established_leader(&[1]);
    for n in 3..=5 {
        assert_eq!(propose(&mut raft, "x").index, LogIndex(n));
        run_until_idle(&mut raft);
    }
    for (body, commit) in [
        (accepted_append_reply(4), 4),
        (accepted_append_reply(3), 4),
        (accepted_append_reply(4), 4),
        // Stale rejections do not lower the match index.
        (rejected_append_reply(1, log_position(0, 0)), 4),
        (rejected_append_reply(4, log_position(2, 1)), 4),
        (accepted_append_reply(5), 5),
        // An acknowledgment beyond the end of the log is capped at the last index.
        (accepted_append_reply(99), 5),
    ] {
        deliver_and_collect_replies(&mut raft, 2, term, body);
        assert_eq!(raft.commit_index(), LogIndex(commit));
        let view = progress_of_follower(&raft, 2);
        assert!(view.matched >= LogIndex(4) && view.next > view.matched);
    }
}

#[test]
fn proposals_are_batched_up_to_size_limit() {
    let (mut raft, term) = established_leader(&[1]);
    for command in ["a", "b", "c", "d", "e", "f", "g"] {
        propose(&mut raft, command);
    }
    // Each entry is 33 bytes and an append holds at most 200 bytes, so replica 2 gets the seven
    // entries in two appends. Replica 3 gets none, because it has not responded to its probe.
    assert_eq!(summarize_appends(&run_until_idle(&mut raft)), [(2, 2, 6), (2, 8, 1)]);
    assert_eq!(progress_of_follower(&raft, 2).in_flight.len(), 2);
    let caught_up = deliver_and_collect_replies(
        &mut raft,
        3,
        term,
        rejected_append_reply(1, log_position(0, 0)),
    );
    assert_eq!(summarize_appends(&caught_up), [(3, 0, 6)]);
    let more = deliver_and_collect_replies(&mut raft, 3, term, accepted_append_reply(6));
    assert_eq!(summarize_appends(&more), [(3, 6, 3)]);
}

#[test]
fn in_flight_appends_are_limited() {
    let (mut raft, term) = established_leader(&[1]);
    for n in 0..6 {
        propose(&mut raft, "x");
        let sent = summarize_appends(&run_until_idle(&mut raft)).len();
        assert_eq!(sent, usize::from(n < 4), "{n}");
    }
    // Once one in-flight append is acknowledged, the leader may send another, which carries both
    // pending entries.
    assert_eq!(
        summarize_appends(&deliver_and_collect_replies(
            &mut raft,
            2,
            term,
            accepted_append_reply(3)
        )),
        [(2, 6, 2)]
    );
}

#[test]
fn probing_skips_conflicting_terms() {
    let mut raft = replica_with_log_terms(&[1, 1, 4, 4, 5, 5]);
    let term = elect_as_leader(&mut raft);
    // The follower's log has entries with the terms 1, 1, 2, 2, 2, 2. The leader has no entry of
    // term 2, so its next probe should skip all four of them.
    let probe = deliver_and_collect_replies(
        &mut raft,
        2,
        term,
        rejected_append_reply(6, log_position(6, 2)),
    );
    assert_eq!(summarize_appends(&probe), [(2, 2, 5)]);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(7));
    assert_eq!(progress_of_follower(&raft, 2).state, ProgressState::Replicate);
}

#[test]
fn heartbeat_commit_is_capped_at_match_index() {
    let (mut raft, _) = established_leader(&[1]);
    raft.tick(raft.next_timer_deadline());
    let sent = run_until_idle(&mut raft);
    assert_eq!(heartbeat_commit_indexes(&sent), [(2, 2), (3, 0)]);
}

#[test]
fn lost_appends_and_probes_are_resent() {
    let (mut raft, term) = established_leader(&[1]);
    propose(&mut raft, "lost");
    assert_eq!(summarize_appends(&run_until_idle(&mut raft)), [(2, 2, 1)]);
    let mut sent = Vec::new();
    for _ in 0..2 {
        raft.tick(raft.next_timer_deadline());
        let round = run_until_idle(&mut raft).iter().find_map(|message| match message.body {
            Body::Heartbeat(heartbeat) => Some(heartbeat.round),
            _ => None,
        });
        for from in [2, 3] {
            let last = LogIndex(if from == 2 { 2 } else { 1 });
            let body = Body::HeartbeatReply { round: round.unwrap(), last };
            sent.push(summarize_appends(&deliver_and_collect_replies(&mut raft, from, term, body)));
        }
    }
    // The probe to replica 3 is retried after each of its heartbeat responses. The lost append to
    // replica 2 is resent only after replica 2's second heartbeat response.
    assert_eq!(sent, [vec![], vec![(3, 1, 2)], vec![(2, 2, 1)], vec![(3, 1, 2)]]);
}

#[test]
fn unreachable_follower_is_probed_from_match_index() {
    let (mut raft, term) = established_leader(&[1]);
    propose(&mut raft, "lost");
    run_until_idle(&mut raft);
    raft.on_unreachable(id(2));
    raft.on_unreachable(id(9));
    propose(&mut raft, "next");
    assert_eq!(summarize_appends(&run_until_idle(&mut raft)), [(2, 2, 2)]);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(4));
    assert_eq!(raft.commit_index(), LogIndex(4));
}

#[test]
fn leader_without_quorum_steps_down() {
    let (mut raft, term) = established_leader(&[1]);
    raft.request_read_index(5).unwrap();
    while raft.is_leader() {
        assert!(raft.now <= 3 * ELECTION_TICKS, "the leader did not step down without a quorum");
        raft.tick(raft.next_timer_deadline());
        let ready = raft.ready();
        assert!(raft.is_leader() || ready.reads_lost == [5]);
    }
    assert_eq!((raft.term(), raft.leader()), (Term(term), None));
    assert!(raft.next_timer_deadline() >= raft.now + ELECTION_TICKS);
}

#[test]
fn leader_with_quorum_does_not_step_down() {
    let (mut raft, term) = established_leader(&[1]);
    for _ in 0..5 * ELECTION_TICKS {
        raft.tick(raft.next_timer_deadline());
        run_until_idle(&mut raft);
        deliver_and_collect_replies(
            &mut raft,
            3,
            term,
            Body::HeartbeatReply { round: 0, last: LogIndex(0) },
        );
    }
    assert!(raft.is_leader());
}

/// Regression test: a follower whose round trip exceeded the heartbeat interval was never probed
/// again after a lost probe, and so never caught up.
#[test]
fn lost_probe_is_retried_after_a_late_heartbeat_response() {
    let (mut raft, term) = established_leader(&[1]);
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    let mut respond_to_earlier_round = || {
        let body = Body::HeartbeatReply { round: 1, last: LogIndex(1) };
        summarize_appends(&deliver_and_collect_replies(&mut raft, 3, term, body))
    };
    assert_eq!(respond_to_earlier_round(), [(3, 1, 1)]);
    assert_eq!(respond_to_earlier_round(), [], "one retry per heartbeat interval");
}

/// Regression test: appends to a follower whose round trip exceeded the heartbeat interval were
/// never checked for loss, because none of its responses was to the latest heartbeat.
#[test]
fn lost_append_is_resent_although_heartbeat_responses_are_late() {
    let (mut raft, term) = established_leader(&[1]);
    propose(&mut raft, "lost");
    run_until_idle(&mut raft);
    let mut sent = Vec::new();
    for previous_round in 1..=3 {
        raft.tick(raft.next_timer_deadline());
        run_until_idle(&mut raft);
        let body = Body::HeartbeatReply { round: previous_round, last: LogIndex(2) };
        sent.push(summarize_appends(&deliver_and_collect_replies(&mut raft, 2, term, body)));
    }
    // The second response is to a heartbeat that was sent before the first check, so the append
    // could still be in flight.
    assert_eq!(sent, [vec![], vec![], vec![(2, 2, 1)]]);
}

#[test]
fn proposal_is_rejected_by_non_leader_or_when_too_much_is_uncommitted() {
    let mut raft = replica_with_log_terms(&[1]);
    let command = Bytes::from(vec![0; 6_000]);
    let expected_error = LeaderRequestError::NotLeader { leader: None };
    assert_eq!(raft.propose(command.clone()), Err(expected_error));
    deliver_and_collect_replies(&mut raft, 3, 1, heartbeat_body(1, 0));
    let expected_error = LeaderRequestError::NotLeader { leader: Some(id(3)) };
    assert_eq!(raft.propose(command.clone()), Err(expected_error));

    raft.now = 100;
    let (mut raft, term) = established_leader(&[1]);
    assert!(raft.propose(command.clone()).is_ok());
    let bytes = 6_032;
    let max_bytes = 10_000;
    let expected_error = LeaderRequestError::TooMuchUncommitted { bytes, max_bytes };
    assert_eq!(raft.propose(command.clone()), Err(expected_error));
    run_until_idle(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(3));
    assert!(raft.propose(command).is_ok());
}

#[test]
fn oversized_command_is_accepted_when_nothing_is_pending() {
    let (mut raft, _) = established_leader(&[1]);
    assert!(raft.propose(Bytes::from(vec![0; 20_000])).is_ok());
    assert!(raft.propose(Bytes::new()).is_err());
}

#[test]
fn leader_commits_before_its_own_write_completes() {
    let (mut raft, term) = established_leader(&[1]);
    propose(&mut raft, "x");
    let ready = raft.ready();
    assert_eq!(
        (summarize_appends(&ready.messages), ready.write.is_some()),
        (vec![(2, 2, 1)], true)
    );
    // The two followers form a quorum, but the leader only applies entries that are locally
    // durable.
    for from in [2, 3] {
        raft.step(Message {
            from: id(from),
            to: id(1),
            term: Term(term),
            body: accepted_append_reply(3),
        });
    }
    assert_eq!((raft.commit_index(), raft.ready().committed), (LogIndex(3), vec![]));
    raft.advance();
    let committed = raft.ready().committed;
    assert_eq!(committed.iter().map(|entry| entry.index.0).collect::<Vec<_>>(), [3]);
}
