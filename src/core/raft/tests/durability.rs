//! Tests that each message waits only for the writes that it depends on (Ongaro 2014, section 3.8).

use super::*;

/// Passes a message to replica 1 without completing any disk write.
fn step_with_message(raft: &mut Raft, from: u64, term: u64, body: Body) {
    raft.step(Message { from: id(from), to: id(1), term: Term(term), body });
}

/// Returns replica 1 as a follower in term 1, with replica 2 as its leader and the disk write of
/// entry 2 in flight.
fn follower_with_write_in_flight() -> Raft {
    let mut raft = replica_with_log_terms(&[1]);
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(1, 1), vec![entry(2, 1)], 0),
    );
    let ready = raft.ready();
    assert_eq!(ready.write.unwrap().entries, [entry(2, 1)]);
    assert_eq!(ready.messages, []);
    raft
}

#[test]
fn vote_reply_waits_for_disk_write_but_pre_vote_reply_does_not() {
    let mut raft = replica_with_log_terms(&[1]);
    step_with_message(&mut raft, 2, 3, pre_vote_request_body(log_position(1, 1)));
    let ready = raft.ready();
    assert_eq!((was_vote_granted(&ready.messages), ready.write), (Some(true), None));

    step_with_message(&mut raft, 2, 3, vote_request_body(log_position(1, 1)));
    let ready = raft.ready();
    let hard_state = ready.write.unwrap().hard_state.unwrap();
    assert_eq!((hard_state.term, hard_state.voted_for), (Term(3), Some(id(2))));
    assert_eq!(ready.messages, []);
    assert!(!raft.has_ready());
    raft.advance();
    assert_eq!(was_vote_granted(&raft.ready().messages), Some(true));
    // The vote is already durable, so a duplicate request is granted immediately.
    step_with_message(&mut raft, 2, 3, vote_request_body(log_position(1, 1)));
    let ready = raft.ready();
    assert_eq!((was_vote_granted(&ready.messages), ready.write), (Some(true), None));
}

#[test]
fn vote_requests_wait_for_own_vote_to_be_durable() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.tick(raft.next_timer_deadline());
    raft.ready();
    step_with_message(&mut raft, 2, 2, Body::VoteReply { pre_vote: true, granted: true });
    let ready = raft.ready();
    assert_eq!((ready.messages.len(), ready.write.is_some()), (0, true));
    raft.advance();
    assert_eq!(
        message_bodies(&raft.ready().messages),
        vec![&vote_request_body(log_position(1, 1)); 2]
    );
}

#[test]
fn append_ack_waits_for_disk_write() {
    let mut raft = follower_with_write_in_flight();
    assert!(!raft.has_ready());
    raft.advance();
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(2)]);
}

#[test]
fn messages_that_wait_for_a_stalled_write_are_bounded() {
    let mut raft = follower_with_write_in_flight();
    for round in 1..=10_000 {
        step_with_message(&mut raft, 3, 2, heartbeat_body(round, 0));
    }
    let waiting = &raft.outbox.after_next_write;
    assert_eq!(waiting.len(), 256);
    let newest = Body::HeartbeatReply { round: 10_000, last: LogIndex(2) };
    assert_eq!(waiting.last().map(|message| &message.body), Some(&newest));
}

#[test]
fn replies_unrelated_to_in_flight_write_are_sent_immediately() {
    let mut raft = follower_with_write_in_flight();
    step_with_message(&mut raft, 2, 1, heartbeat_body(3, 0));
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(0, 0), vec![entry(1, 1)], 0),
    );
    step_with_message(&mut raft, 2, 1, append_request_body(log_position(9, 1), vec![], 0));
    let heartbeat_reply = Body::HeartbeatReply { round: 3, last: LogIndex(2) };
    let expected = [
        &heartbeat_reply,
        &accepted_append_reply(1),
        &rejected_append_reply(9, log_position(2, 1)),
    ];
    assert_eq!(message_bodies(&raft.ready().messages), expected);
    // The entry is still being written, so a duplicate append must not be acknowledged until that
    // write completes.
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(1, 1), vec![entry(2, 1)], 0),
    );
    assert_eq!(raft.ready().messages, []);
    raft.advance();
    assert_eq!(
        message_bodies(&raft.ready().messages),
        [&accepted_append_reply(2), &accepted_append_reply(2)]
    );
}

#[test]
fn entries_received_during_a_disk_write_are_persisted_by_the_next() {
    let mut raft = follower_with_write_in_flight();
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(2, 1), vec![entry(3, 1)], 0),
    );
    assert_eq!(raft.ready(), Default::default());
    raft.advance();
    let ready = raft.ready();
    assert_eq!(message_bodies(&ready.messages), [&accepted_append_reply(2)]);
    assert_eq!(ready.write.unwrap().entries, [entry(3, 1)]);
    raft.advance();
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(3)]);
}

#[test]
fn appends_that_share_a_disk_write_are_acknowledged_once() {
    let mut raft = follower_with_write_in_flight();
    for index in 3..=5 {
        let append = append_request_body(log_position(index - 1, 1), vec![entry(index, 1)], 0);
        step_with_message(&mut raft, 2, 1, append);
    }
    raft.advance();
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(2)]);
    raft.advance();
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(5)]);
}

#[test]
fn entries_replaced_during_a_disk_write_are_not_marked_durable() {
    let mut raft = follower_with_write_in_flight();
    step_with_message(
        &mut raft,
        3,
        2,
        append_request_body(log_position(1, 1), vec![entry(2, 2)], 2),
    );
    raft.advance();
    let ready = raft.ready();
    // The old leader's entry did become durable when the write completed, so the acknowledgment to
    // the old leader is truthful and may be sent.
    assert_eq!(message_bodies(&ready.messages), [&accepted_append_reply(2)]);
    assert_eq!(ready.messages[0].term, Term(1));
    // Index 2 is committed, but the entry on disk at that index is still the old leader's. Only
    // entry 1 may be applied until the replacement has been written.
    let write = ready.write.unwrap();
    assert_eq!((write.entries, ready.committed), (vec![entry(2, 2)], vec![entry(1, 1)]));
    assert_eq!(write.hard_state.unwrap().commit, LogIndex(1));
    raft.advance();
    let ready = raft.ready();
    assert_eq!(message_bodies(&ready.messages), [&accepted_append_reply(2)]);
    assert_eq!((ready.messages[0].term, ready.committed), (Term(2), vec![entry(2, 2)]));
}

#[test]
fn unwritten_entries_are_never_acknowledged() {
    let mut raft = follower_with_write_in_flight();
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(2, 1), vec![entry(3, 1)], 0),
    );
    step_with_message(
        &mut raft,
        3,
        2,
        append_request_body(log_position(2, 1), vec![entry(3, 2)], 0),
    );
    raft.advance();
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(2)]);
    raft.advance();
    let replies = raft.ready().messages;
    assert_eq!(
        (message_bodies(&replies), replies[0].term),
        (vec![&accepted_append_reply(3)], Term(2))
    );
}

#[test]
fn term_is_durable_before_it_is_sent() {
    let mut raft = follower_with_write_in_flight();
    step_with_message(&mut raft, 3, 5, heartbeat_body(1, 0));
    step_with_message(&mut raft, 2, 1, heartbeat_body(9, 0));
    step_with_message(&mut raft, 2, 4, pre_vote_request_body(log_position(9, 9)));
    assert_eq!(raft.ready().messages, []);
    raft.advance();
    let ready = raft.ready();
    assert_eq!(message_bodies(&ready.messages), [&accepted_append_reply(2)]);
    assert_eq!(ready.write.unwrap().hard_state.unwrap().term, Term(5));
    // The new term is still being written, so a response created now must also wait for that write.
    step_with_message(&mut raft, 3, 5, heartbeat_body(2, 0));
    assert_eq!(raft.ready().messages, []);
    raft.advance();
    let replies = raft.ready().messages;
    assert_eq!(replies.iter().map(|reply| reply.term).collect::<Vec<_>>(), [Term(5); 4]);
}

#[test]
fn commit_index_alone_does_not_trigger_write() {
    let mut raft = replica_with_log_terms(&[1, 1]);
    step_with_message(&mut raft, 2, 1, heartbeat_body(1, 2));
    let ready = raft.ready();
    assert_eq!((ready.write, ready.committed.len()), (None, 2));
    // The commit index is persisted with the next entries.
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(2, 1), vec![entry(3, 1)], 3),
    );
    let write = raft.ready().write.unwrap();
    assert_eq!(write.hard_state.unwrap().commit, LogIndex(2));
}

#[test]
fn leader_replicates_in_parallel_with_its_own_disk_write() {
    let mut raft = replica_with_log_terms(&[1]);
    let term = elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(2));
    raft.propose(Bytes::from_static(b"x")).unwrap();
    let ready = raft.ready();
    assert!(ready.write.is_some());
    assert!(matches!(&ready.messages[0].body, Body::Append(append) if append.entries.len() == 1));
    assert_eq!(progress_of_follower(&raft, 2).next, LogIndex(4));
    // The leader's own copy of the entry counts toward the quorum only once it is durable.
    step_with_message(&mut raft, 2, term, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(2));
    raft.advance();
    assert_eq!(raft.commit_index(), LogIndex(3));
}

#[test]
fn restart_restores_durable_state() {
    let mut state = restored_state(membership(&[1, 2, 3], &[]), &[1, 1, 2]);
    state.hard_state = HardState { term: Term(4), voted_for: Some(id(3)), commit: LogIndex(1) };
    state.applied = LogIndex(2);
    let mut raft = Raft::new(id(1), test_raft_options(), state, 7, 50);
    let term = raft.term();
    let commit = raft.commit_index();
    let applied = raft.applied_index();
    assert_eq!((term, commit, applied), (Term(4), LogIndex(2), LogIndex(2)));
    assert_eq!((raft.log().last_position(), raft.has_ready()), (log_position(3, 2), false));
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            2,
            4,
            vote_request_body(log_position(9, 9))
        )),
        Some(false)
    );
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            3,
            4,
            vote_request_body(log_position(9, 9))
        )),
        Some(true)
    );
    // Entries after the commit index may be replaced.
    deliver_and_collect_replies(
        &mut raft,
        2,
        5,
        append_request_body(log_position(2, 1), vec![entry(3, 5)], 3),
    );
    assert_eq!(
        (raft.log().last_position(), raft.commit_index()),
        (log_position(3, 5), LogIndex(3))
    );
}

#[test]
fn calling_advance_without_a_write_in_flight_does_nothing() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.advance();
    step_with_message(
        &mut raft,
        2,
        1,
        append_request_body(log_position(1, 1), vec![entry(2, 1)], 0),
    );
    raft.advance();
    let ready = raft.ready();
    assert_eq!((ready.messages.len(), ready.write.is_some()), (0, true));
}
