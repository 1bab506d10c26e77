//! Tests of leadership transfer (Ongaro 2014, section 3.10).

use super::group::TestGroup;
use super::*;
use crate::raft::LeaderRequestError;

/// Returns the leader, in term 2, of three voters and one learner (replica 4). Replica 2 has
/// acknowledged the leader's entire log, and replica 3 has acknowledged nothing.
fn established_leader() -> Raft {
    let state = restored_state(membership(&[1, 2, 3], &[4]), &[1]);
    let options = RaftOptions { lease_reads: true, ..test_raft_options() };
    let mut raft = Raft::new(id(1), options, state, 7, 0);
    elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(2));
    raft
}

fn recipients_of_timeout_now_message(messages: &[Message]) -> Vec<u64> {
    let sent = messages.iter().filter(|message| message.body == TIMEOUT_NOW);
    sent.map(|message| message.to.0).collect()
}

#[test]
fn invalid_and_concurrent_transfers_are_rejected() {
    let mut raft = replica_with_log_terms(&[1]);
    let expected_error = Err(LeaderRequestError::NotLeader { leader: None });
    assert_eq!(raft.transfer_leader(id(2), false), expected_error);
    let mut raft = established_leader();
    for to in [4, 9] {
        let expected_error = Err(LeaderRequestError::NotVoter { to: id(to) });
        assert_eq!(raft.transfer_leader(id(to), false), expected_error);
    }
    raft.transfer_leader(id(1), false).unwrap();
    assert_eq!(leadership_transfer_target(&raft), None);
    raft.transfer_leader(id(3), false).unwrap();
    let expected_error = Err(LeaderRequestError::TransferringTo { to: id(3) });
    assert_eq!(raft.transfer_leader(id(2), false), expected_error);
    assert_eq!(raft.transfer_leader(id(3), false), Ok(()));
    assert_eq!(leadership_transfer_target(&raft), Some(id(3)));
}

#[test]
fn leadership_transfer_waits_for_target_to_catch_up() {
    let mut raft = established_leader();
    raft.transfer_leader(id(2), false).unwrap();
    assert_eq!(recipients_of_timeout_now_message(&run_until_idle(&mut raft)), [2]);

    let mut raft = established_leader();
    raft.propose(Bytes::from_static(b"x")).unwrap();
    raft.transfer_leader(id(3), false).unwrap();
    assert!(recipients_of_timeout_now_message(&run_until_idle(&mut raft)).is_empty());
    assert!(
        recipients_of_timeout_now_message(&deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            accepted_append_reply(3)
        ))
        .is_empty()
    );
    assert!(
        recipients_of_timeout_now_message(&deliver_and_collect_replies(
            &mut raft,
            3,
            2,
            accepted_append_reply(2)
        ))
        .is_empty()
    );
    assert_eq!(
        recipients_of_timeout_now_message(&deliver_and_collect_replies(
            &mut raft,
            3,
            2,
            accepted_append_reply(3)
        )),
        [3]
    );
}

#[test]
fn leadership_transfer_waits_for_log_to_commit() {
    let mut raft = established_leader();
    raft.propose(Bytes::from_static(b"x")).unwrap();
    raft.transfer_leader(id(2), false).unwrap();
    assert!(raft.ready().write.is_some());
    raft.step(Message { from: id(2), to: id(1), term: Term(2), body: accepted_append_reply(3) });
    assert!(
        recipients_of_timeout_now_message(&raft.ready().messages).is_empty(),
        "the leader's write is still in flight"
    );
    raft.advance();
    assert_eq!(recipients_of_timeout_now_message(&run_until_idle(&mut raft)), [2]);
}

#[test]
fn timeout_now_message_says_whether_transfer_is_manual() {
    let sent_bodies = |raft: &mut Raft| {
        message_bodies(&run_until_idle(raft)).into_iter().cloned().collect::<Vec<_>>()
    };
    let mut raft = established_leader();
    raft.transfer_leader(id(2), true).unwrap();
    assert_eq!(sent_bodies(&mut raft), [Body::TimeoutNow { manual: true }]);

    let mut raft = established_leader();
    raft.transfer_leader(id(3), false).unwrap();
    raft.transfer_leader(id(3), true).unwrap();
    raft.transfer_leader(id(3), false).unwrap();
    let sent = deliver_and_collect_replies(&mut raft, 3, 2, accepted_append_reply(2));
    assert!(sent.iter().any(|message| message.body == Body::TimeoutNow { manual: true }));
}

#[test]
fn transfer_blocks_proposals_until_it_times_out() {
    let mut raft = established_leader();
    raft.transfer_leader(id(3), false).unwrap();
    let started_at = raft.now;
    while leadership_transfer_target(&raft).is_some() {
        assert_eq!(raft.propose(Bytes::new()), Err(LeaderRequestError::Transferring));
        // Reads are still accepted during the leadership transfer.
        raft.request_read_index(1).unwrap();
        raft.tick(raft.next_timer_deadline());
        run_until_idle(&mut raft);
        deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            Body::HeartbeatReply { round: 0, last: LogIndex(2) },
        );
    }
    assert_eq!(raft.now, started_at + ELECTION_TICKS);
    assert!(raft.propose(Bytes::new()).is_ok());
}

#[test]
fn transfer_revokes_lease_for_rest_of_term() {
    let mut raft = established_leader();
    deliver_and_collect_replies(
        &mut raft,
        2,
        2,
        Body::HeartbeatReply { round: 1, last: LogIndex(2) },
    );
    assert!(raft.has_lease(raft.now));
    raft.transfer_leader(id(2), false).unwrap();
    assert!(!raft.has_lease(raft.now));
    // The target may receive `TimeoutNow` arbitrarily late and then win an election immediately.
    // The leader must therefore not use its lease again in this term, even after it aborts the
    // transfer.
    for round in 2..20 {
        raft.tick(raft.next_timer_deadline());
        run_until_idle(&mut raft);
        deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            Body::HeartbeatReply { round, last: LogIndex(2) },
        );
    }
    assert_eq!(leadership_transfer_target(&raft), None);
    assert!(raft.is_leader() && !raft.has_lease(raft.now));
}

#[test]
fn timeout_now_message_starts_election_without_pre_vote() {
    let mut raft = replica_with_log_terms(&[1]);
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(1, 0));
    let sent = deliver_and_collect_replies(&mut raft, 2, 1, TIMEOUT_NOW);
    let expected = Body::Vote(Vote { last: log_position(1, 1), pre_vote: false, transfer: true });
    assert_eq!(message_bodies(&sent), [&expected, &expected]);
    assert_eq!(raft.term(), Term(2));
    // The replica has moved to term 2, so a duplicate of the `TimeoutNow` from term 1 is ignored.
    assert!(deliver_and_collect_replies(&mut raft, 2, 1, TIMEOUT_NOW).is_empty());
    assert_eq!(raft.term(), Term(2));
}

#[test]
fn transfer_completes_without_election_timeout() {
    let mut group = TestGroup::with_voters(&[1, 2, 3]);
    let leader = group.run_until_leader_is_elected();
    group.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
    let to = group.replica_ids().into_iter().find(|&number| number != leader).unwrap();
    group.raft(leader).transfer_leader(id(to), false).unwrap();
    let before = group.now;
    group.run_until_idle();
    assert_eq!((group.current_leaders(), group.now), (vec![to], before));
    assert_eq!(group.committed_commands(), ["x"]);
}
