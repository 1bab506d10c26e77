//! Tests of voting and leader election (Ongaro 2014, sections 3.4, 3.6.1, 4.2 and 9.6).

use super::*;
use crate::raft::Role;

fn vote_request(pre_vote: bool, transfer: bool) -> Body {
    Body::Vote(Vote { last: log_position(9, 9), pre_vote, transfer })
}

fn replica_with_membership_and_log(membership: Membership, terms: &[u64]) -> Raft {
    Raft::new(id(1), test_raft_options(), restored_state(membership, terms), 7, 0)
}

#[test]
fn vote_is_granted_once_per_term_to_up_to_date_log() {
    // Each case lists the terms in the voter's log, the voter's existing vote in term 5, the
    // candidate's term, the candidate's last entry, and whether the vote should be granted.
    type VoteCase<'a> = (&'a [u64], Option<u64>, u64, LogPosition, bool);
    let cases: [VoteCase<'_>; 12] = [
        (&[], None, 5, log_position(0, 0), true),
        (&[1, 2], None, 5, log_position(2, 2), true),
        (&[1, 2], None, 5, log_position(3, 2), true),
        (&[1, 2], None, 5, log_position(1, 3), true),
        (&[1, 2], None, 5, log_position(1, 2), false),
        (&[1, 2], None, 5, log_position(9, 1), false),
        (&[1, 2], Some(2), 5, log_position(2, 2), true),
        (&[1, 2], Some(3), 5, log_position(9, 9), false),
        (&[1, 2], Some(3), 6, log_position(9, 9), true),
        (&[1, 2], Some(3), 6, log_position(9, 1), false),
        (&[1, 2], None, 4, log_position(9, 9), false),
        (&[1, 2], Some(2), 4, log_position(9, 9), false),
    ];
    for (terms, voted, term, last, expected) in cases {
        let mut state = restored_state(membership(&[1, 2, 3], &[]), terms);
        state.hard_state.term = Term(5);
        state.hard_state.voted_for = voted.map(id);
        let mut raft = Raft::new(id(1), test_raft_options(), state, 7, 0);
        let replies = deliver_and_collect_replies(&mut raft, 2, term, vote_request_body(last));
        let case = format!("{terms:?} {voted:?} {term} {last:?}");
        assert_eq!(was_vote_granted(&replies), Some(expected), "{case}");
        assert_eq!(raft.term(), Term(term.max(5)), "{case}");
        assert_eq!(replies[0].term, raft.term(), "{case}");
    }
}

#[test]
fn first_election_is_retried_on_every_tick_for_a_limited_time() {
    let mut raft = replica_with_membership_and_log(membership(&[1, 2, 3], &[]), &[]);
    raft.start_first_election();
    let limit = 2 * test_raft_options().election_ticks;
    for tick in 0..=limit {
        raft.tick(tick);
        assert_eq!(run_until_idle(&mut raft).len(), 2, "a pre-vote for each peer at tick {tick}");
    }
    assert!(raft.next_timer_deadline() > limit + 1);

    let mut raft = replica_with_membership_and_log(membership(&[1, 2, 3], &[]), &[1]);
    raft.start_first_election();
    assert_eq!(run_until_idle(&mut raft), [], "the group has had a leader before");
}

/// A message with an implausibly high term must be ignored, because adopting a term close to
/// `u64::MAX` would prevent all future elections.
#[test]
fn implausible_term_is_ignored() {
    let bodies = [
        heartbeat_body(1, 0),
        append_request_body(log_position(1, 1), vec![], 0),
        vote_request_body(log_position(9, 9)),
        pre_vote_request_body(log_position(9, 9)),
        Body::HeartbeatReply { round: 0, last: LogIndex(0) },
        Body::VoteReply { pre_vote: true, granted: false },
    ];
    for body in bodies {
        for term in [u64::MAX, u64::MAX - 1, 1 << 40] {
            let mut raft = replica_with_log_terms(&[1]);
            assert!(
                deliver_and_collect_replies(&mut raft, 2, term, body.clone()).is_empty(),
                "{term} {body:?}"
            );
            assert_eq!(raft.term(), Term(1), "{body:?}");
            elect_as_leader(&mut raft);
        }
    }
    // A replica that is restored at the maximum term neither campaigns nor overflows.
    let mut state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
    state.hard_state.term = Term(u64::MAX);
    let mut raft = Raft::new(id(1), test_raft_options(), state, 7, 0);
    raft.tick(100);
    assert!(run_until_idle(&mut raft).is_empty());
}

#[test]
fn second_candidate_in_same_term_is_rejected() {
    let mut raft = replica_with_log_terms(&[1]);
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            vote_request_body(log_position(1, 1))
        )),
        Some(true)
    );
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            3,
            2,
            vote_request_body(log_position(1, 1))
        )),
        Some(false)
    );
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            vote_request_body(log_position(1, 1))
        )),
        Some(true)
    );
}

#[test]
fn pre_vote_does_not_change_state() {
    // Each case lists the term in the pre-vote request, the candidate's last entry, whether the
    // pre-vote should be granted, and the expected term of the response.
    let cases = [
        (3, log_position(2, 2), true, 3),
        (9, log_position(2, 2), true, 9),
        (3, log_position(9, 1), false, 2),
        (2, log_position(9, 9), false, 2),
    ];
    for (term, last, expected, response_term) in cases {
        let mut raft = replica_with_log_terms(&[1, 2]);
        let before = raft.term();
        let deadline = raft.next_timer_deadline();
        let replies = deliver_and_collect_replies(&mut raft, 2, term, pre_vote_request_body(last));
        assert_eq!(
            (was_vote_granted(&replies), replies[0].term),
            (Some(expected), Term(response_term))
        );
        assert_eq!((raft.term(), raft.next_timer_deadline()), (before, deadline));
        // Granting a pre-vote is not binding, so a second candidate gets one too.
        let other =
            deliver_and_collect_replies(&mut raft, 3, 9, pre_vote_request_body(log_position(2, 2)));
        assert_eq!(was_vote_granted(&other), Some(true));
    }
}

#[test]
fn recent_leader_contact_blocks_votes_except_for_leadership_transfer() {
    for (ticks, is_pre_vote, transfer, responds) in [
        (ELECTION_TICKS - 1, true, false, false),
        (ELECTION_TICKS - 1, false, false, false),
        (ELECTION_TICKS - 1, false, true, true),
        (ELECTION_TICKS, true, false, true),
        (ELECTION_TICKS, false, false, true),
    ] {
        let mut raft = replica_with_log_terms(&[1]);
        deliver_and_collect_replies(&mut raft, 3, 1, heartbeat_body(1, 0));
        raft.now = ticks;
        let replies =
            deliver_and_collect_replies(&mut raft, 2, 2, vote_request(is_pre_vote, transfer));
        assert_eq!(
            was_vote_granted(&replies),
            responds.then_some(true),
            "{ticks} {is_pre_vote} {transfer}"
        );
        let voted = responds && !is_pre_vote;
        assert_eq!(
            raft.term(),
            Term(if voted { 2 } else { 1 }),
            "{ticks} {is_pre_vote} {transfer}"
        );
    }
}

#[test]
fn active_leader_ignores_candidates() {
    let mut raft = replica_with_log_terms(&[1]);
    let term = elect_as_leader(&mut raft);
    for body in [vote_request(true, false), vote_request(false, false)] {
        assert!(deliver_and_collect_replies(&mut raft, 3, term + 5, body).is_empty());
    }
    assert!(raft.is_leader());
    // An election for a leadership transfer does depose the leader.
    assert_eq!(
        was_vote_granted(&deliver_and_collect_replies(
            &mut raft,
            3,
            term + 1,
            vote_request(false, true)
        )),
        Some(true)
    );
    assert!(!raft.is_leader());
}

#[test]
fn restarted_replica_withholds_votes_when_leases_are_enabled() {
    for (lease_reads, ticks, expected) in [
        (true, ELECTION_TICKS - 1, None),
        (true, ELECTION_TICKS, Some(true)),
        (false, 0, Some(true)),
    ] {
        let state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
        let mut raft =
            Raft::new(id(1), RaftOptions { lease_reads, ..test_raft_options() }, state, 7, 100);
        raft.now += ticks;
        assert_eq!(
            was_vote_granted(&deliver_and_collect_replies(
                &mut raft,
                2,
                2,
                vote_request(false, false)
            )),
            expected
        );
    }
    // After a restart, even the only voter of a group delays its own election by one timeout,
    // because a previous leader may still hold a lease after being removed from the group.
    let state = restored_state(membership(&[1], &[]), &[1]);
    let raft =
        Raft::new(id(1), RaftOptions { lease_reads: true, ..test_raft_options() }, state, 7, 100);
    assert_eq!(raft.next_timer_deadline(), 100 + ELECTION_TICKS);
}

#[test]
fn election_timeout_is_randomized() {
    let mut timeouts = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let state = restored_state(membership(&[1, 2, 3], &[]), &[]);
        let raft = Raft::new(id(1), test_raft_options(), state, seed, 1000);
        timeouts.insert(raft.next_timer_deadline() - 1000);
    }
    assert_eq!(timeouts, (ELECTION_TICKS..2 * ELECTION_TICKS).collect());
}

#[test]
fn election_starts_with_pre_vote() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.tick(raft.next_timer_deadline() - 1);
    assert!(run_until_idle(&mut raft).is_empty());
    raft.tick(raft.next_timer_deadline());
    let requests = run_until_idle(&mut raft);
    assert_eq!(message_bodies(&requests), vec![&pre_vote_request_body(log_position(1, 1)); 2]);
    assert!(requests.iter().all(|message| message.term == Term(2)));
    assert_eq!((raft.role(), raft.term()), (Role::PreCandidate, Term(1)));

    let yes = |pre_vote| Body::VoteReply { pre_vote, granted: true };
    let requests = deliver_and_collect_replies(&mut raft, 2, 2, yes(true));
    assert_eq!(message_bodies(&requests), vec![&vote_request_body(log_position(1, 1)); 2]);
    assert_eq!((raft.role(), raft.term()), (Role::Candidate, Term(2)));

    // A late pre-vote response does not count as a vote.
    deliver_and_collect_replies(&mut raft, 3, 2, yes(true));
    assert_eq!(raft.role(), Role::Candidate);
    deliver_and_collect_replies(&mut raft, 3, 2, yes(false));
    assert_eq!((raft.role(), raft.leader()), (Role::Leader, Some(id(1))));
}

#[test]
fn rejected_pre_vote_changes_term_only_if_higher() {
    let no = Body::VoteReply { pre_vote: true, granted: false };
    let mut raft = replica_with_log_terms(&[1]);
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, 1, no.clone());
    assert_eq!(raft.role(), Role::PreCandidate);
    deliver_and_collect_replies(&mut raft, 3, 1, no.clone());
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(1)));

    raft.tick(raft.next_timer_deadline());
    deliver_and_collect_replies(&mut raft, 2, 7, no);
    assert_eq!((raft.role(), raft.term()), (Role::Follower, Term(7)));
}

#[test]
fn granted_vote_is_final_and_counted_once() {
    let mut raft = replica_with_membership_and_log(membership(&[1, 2, 3, 4, 5], &[]), &[1]);
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    let reply = |pre_vote, granted| Body::VoteReply { pre_vote, granted };
    deliver_and_collect_replies(&mut raft, 2, 2, reply(true, true));
    deliver_and_collect_replies(&mut raft, 2, 2, reply(true, true));
    assert_eq!(raft.role(), Role::PreCandidate);
    deliver_and_collect_replies(&mut raft, 3, 2, reply(true, true));
    for (from, granted) in [(2, true), (2, true), (2, false), (4, false), (9, true)] {
        deliver_and_collect_replies(&mut raft, from, 2, reply(false, granted));
        assert_eq!(raft.role(), Role::Candidate);
    }
    deliver_and_collect_replies(&mut raft, 5, 2, reply(false, true));
    assert_eq!(raft.role(), Role::Leader);
}

#[test]
fn candidate_follows_leader_of_same_term() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.tick(raft.next_timer_deadline());
    deliver_and_collect_replies(&mut raft, 2, 2, Body::VoteReply { pre_vote: true, granted: true });
    assert_eq!(raft.role(), Role::Candidate);
    deliver_and_collect_replies(&mut raft, 3, 2, heartbeat_body(1, 0));
    assert_eq!((raft.role(), raft.leader()), (Role::Follower, Some(id(3))));
}

#[test]
fn timed_out_election_restarts_with_pre_vote() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.tick(raft.next_timer_deadline());
    deliver_and_collect_replies(&mut raft, 2, 2, Body::VoteReply { pre_vote: true, granted: true });
    raft.tick(raft.next_timer_deadline());
    assert_eq!((raft.role(), raft.term()), (Role::PreCandidate, Term(2)));
}

#[test]
fn single_voter_wins_once_its_vote_is_durable() {
    let mut raft = replica_with_membership_and_log(membership(&[1], &[2]), &[1]);
    assert_eq!(raft.next_timer_deadline(), 1);
    raft.tick(1);
    let ready = raft.ready();
    let hard_state = ready.write.and_then(|write| write.hard_state).unwrap();
    assert_eq!((hard_state.term, hard_state.voted_for), (Term(2), Some(id(1))));
    assert_eq!((raft.role(), ready.messages), (Role::Candidate, vec![]));
    raft.advance();
    assert_eq!(raft.role(), Role::Leader);
    run_until_idle(&mut raft);
    assert_eq!(raft.commit_index(), LogIndex(2));
}

#[test]
fn non_voters_do_not_campaign() {
    for others in [membership(&[2, 3], &[1]), membership(&[2, 3], &[])] {
        let mut raft = replica_with_membership_and_log(others, &[1]);
        assert_eq!(raft.next_timer_deadline(), u64::MAX);
        raft.tick(1000);
        assert!(run_until_idle(&mut raft).is_empty());
        // A non-voter also ignores `TimeoutNow`, and forgets a leader that has gone silent.
        deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(1, 0));
        assert!(deliver_and_collect_replies(&mut raft, 2, 1, TIMEOUT_NOW).is_empty());
        raft.tick(raft.next_timer_deadline());
        assert_eq!((raft.role(), raft.leader()), (Role::Follower, None));
    }
}

/// A voter whose removal is not yet committed must still campaign. It may have the longest log, in
/// which case it denies its vote to every other replica and none of them can be elected.
#[test]
fn voter_campaigns_until_its_removal_is_committed() {
    let removal = Entry {
        term: Term(1),
        index: LogIndex(2),
        payload: Payload::Membership(membership(&[2, 3], &[])),
    };
    let mut state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
    state.entries.push(removal);
    let mut raft = Raft::new(id(1), test_raft_options(), state.clone(), 7, 0);
    raft.tick(raft.next_timer_deadline());
    for pre_vote in [true, false] {
        for from in [2, 3] {
            // The removed replica's own vote does not count, so it needs the votes of both other
            // replicas.
            assert!(!raft.is_leader());
            deliver_and_collect_replies(
                &mut raft,
                from,
                2,
                Body::VoteReply { pre_vote, granted: true },
            );
        }
    }
    // Replica 1 is now the leader, but its own log does not count toward the commit quorum, because
    // it is being removed. Once both other replicas acknowledge the removal, the removal is
    // committed and the leader steps down.
    let term = 2;
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(3));
    assert_eq!((raft.commit_index(), raft.is_leader()), (LogIndex(0), true));
    deliver_and_collect_replies(&mut raft, 3, term, accepted_append_reply(3));
    assert_eq!((raft.commit_index(), raft.is_leader()), (LogIndex(3), false));
    assert_eq!(raft.next_timer_deadline(), u64::MAX);

    state.hard_state.commit = LogIndex(2);
    let raft = Raft::new(id(1), test_raft_options(), state, 7, 0);
    assert_eq!(raft.next_timer_deadline(), u64::MAX);
}

#[test]
fn joint_election_requires_both_majorities() {
    let mut joint = membership(&[1, 2, 3], &[]);
    joint.outgoing = [1, 4, 5].map(id).into();
    for (voters, elected) in
        [(&[2, 3][..], false), (&[4, 5], false), (&[2, 4], true), (&[3, 5], true)]
    {
        let mut raft = replica_with_membership_and_log(joint.clone(), &[1]);
        raft.tick(raft.next_timer_deadline());
        run_until_idle(&mut raft);
        for &voter in voters {
            deliver_and_collect_replies(
                &mut raft,
                voter,
                2,
                Body::VoteReply { pre_vote: true, granted: true },
            );
        }
        assert_eq!(raft.role() == Role::Candidate, elected, "{voters:?}");
        for &voter in voters {
            deliver_and_collect_replies(
                &mut raft,
                voter,
                2,
                Body::VoteReply { pre_vote: false, granted: true },
            );
        }
        assert_eq!(raft.is_leader(), elected, "{voters:?}");
    }
}

#[test]
fn healthy_group_keeps_one_leader() {
    let mut group = group::TestGroup::with_voters(&[1, 2, 3, 4, 5]);
    let leader = group.run_until_leader_is_elected();
    let term = group.raft(leader).term();
    for _ in 0..20 * ELECTION_TICKS {
        group.tick();
        group.run_until_idle();
    }
    assert_eq!((group.current_leaders(), group.raft(leader).term()), (vec![leader], term));
}
