//! Tests of membership changes (Ongaro 2014, chapter 4).

use super::group::TestGroup;
use super::*;
use crate::raft::LeaderRequestError;

fn propose_membership_change(raft: &mut Raft, to: TargetMembership) -> Option<LogPosition> {
    let expected = raft.log().membership_index();
    raft.propose_membership(&to, expected).unwrap()
}

/// Returns the leader of three voters in term 2, with its no-op entry committed.
fn established_leader() -> Raft {
    let mut raft = replica_with_log_terms(&[1]);
    elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(2));
    raft
}

/// Runs the group long enough for heartbeats to propagate the commit index.
fn propagate_commit(group: &mut TestGroup) {
    for _ in 0..2 * ELECTION_TICKS {
        group.tick();
        group.run_until_idle();
    }
}

#[test]
fn membership_change_requires_commit_in_current_term_and_no_leadership_transfer() {
    let to = target_membership(&[1, 2, 3, 4], &[]);
    let mut raft = replica_with_log_terms(&[1]);
    let initial_index = LogIndex(0);
    let expected_error = Err(LeaderRequestError::NotLeader { leader: None });
    assert_eq!(raft.propose_membership(&to, initial_index), expected_error);
    let term = elect_as_leader(&mut raft);
    let expected_error = Err(LeaderRequestError::NoCommitInTerm);
    assert_eq!(raft.propose_membership(&to, initial_index), expected_error);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(2));
    raft.transfer_leader(id(3), false).unwrap();
    let expected_error = Err(LeaderRequestError::Transferring);
    assert_eq!(raft.propose_membership(&to, initial_index), expected_error);
}

#[test]
fn concurrent_and_stale_membership_changes_are_rejected() {
    let mut raft = established_leader();
    let to = target_membership(&[1, 2, 3], &[4]);
    let expected = LogIndex(1);
    let current = LogIndex(0);
    let expected_error = Err(LeaderRequestError::StaleMembership { expected, current });
    assert_eq!(raft.propose_membership(&to, expected), expected_error);
    assert_eq!(
        propose_membership_change(&mut raft, target_membership(&[1, 2, 3], &[])),
        None,
        "nothing to change"
    );

    assert_eq!(propose_membership_change(&mut raft, to.clone()), Some(log_position(3, 2)));
    assert_eq!(raft.log().membership(), &membership(&[1, 2, 3], &[4]));
    let expected = LogIndex(0);
    let current = LogIndex(3);
    let expected_error = Err(LeaderRequestError::StaleMembership { expected, current });
    assert_eq!(raft.propose_membership(&to, expected), expected_error);
    let expected_error = Err(LeaderRequestError::ChangeUncommitted { index: current });
    assert_eq!(raft.propose_membership(&to, current), expected_error);
    run_until_idle(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(3));
    assert_eq!(
        propose_membership_change(&mut raft, target_membership(&[1, 2, 3, 4], &[])),
        Some(log_position(4, 2))
    );
}

#[test]
fn invalid_target_membership_is_rejected() {
    let mut raft = established_leader();
    let expected_error = Err(LeaderRequestError::NoVoters);
    assert_eq!(raft.propose_membership(&target_membership(&[], &[1]), LogIndex(0)), expected_error);
}

#[test]
fn added_voter_counts_toward_quorum_immediately_and_receives_log() {
    let mut raft = established_leader();
    propose_membership_change(&mut raft, target_membership(&[1, 2, 3, 4], &[]));
    run_until_idle(&mut raft);
    // The group now has four voters, so a quorum is three. The leader and replica 2 alone cannot
    // commit entry 3.
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(2));
    let sent =
        deliver_and_collect_replies(&mut raft, 4, 2, rejected_append_reply(3, log_position(0, 0)));
    assert!(matches!(&sent[0].body, Body::Append(append) if append.previous == log_position(0, 0)));
    deliver_and_collect_replies(&mut raft, 4, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(3));
}

#[test]
fn joint_consensus_needs_both_majorities_and_ends_automatically() {
    let mut raft = established_leader();
    propose_membership_change(&mut raft, target_membership(&[1, 4, 5], &[]));
    assert!(raft.log().membership().is_joint());
    run_until_idle(&mut raft);
    deliver_and_collect_replies(&mut raft, 4, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(2), "only a majority of the new voters has the entry");
    deliver_and_collect_replies(&mut raft, 5, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(2), "only the new voters have the entry");
    let expected = raft.log().membership_index();
    let expected_error = Err(LeaderRequestError::ChangeUncommitted { index: expected });
    assert_eq!(raft.propose_membership(&target_membership(&[1], &[]), expected), expected_error);

    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(3));
    assert_eq!(raft.log().membership(), &membership(&[1, 4, 5], &[]));
    assert_eq!((raft.log().membership_index(), raft.commit_index()), (LogIndex(4), LogIndex(3)));
    // The group has left joint consensus, so acknowledgments from the removed voters no longer
    // count.
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(4));
    assert_eq!(raft.commit_index(), LogIndex(3));
    deliver_and_collect_replies(&mut raft, 5, 2, accepted_append_reply(4));
    assert_eq!(raft.commit_index(), LogIndex(4));
}

#[test]
fn old_majority_cannot_commit_joint_membership() {
    let mut raft = established_leader();
    propose_membership_change(&mut raft, target_membership(&[4, 5, 6], &[]));
    run_until_idle(&mut raft);
    for from in [2, 3, 4] {
        deliver_and_collect_replies(&mut raft, from, 2, accepted_append_reply(3));
        assert_eq!(raft.commit_index(), LogIndex(2));
    }
    deliver_and_collect_replies(&mut raft, 6, 2, accepted_append_reply(3));
    assert_eq!(raft.commit_index(), LogIndex(3));
    // The leader is no longer a voter, but keeps leading until its removal is committed.
    assert!(raft.is_leader());
    for (from, leads) in [(4, true), (2, true), (5, false)] {
        deliver_and_collect_replies(&mut raft, from, 2, accepted_append_reply(4));
        assert_eq!(raft.is_leader(), leads, "{from}");
    }
    assert_eq!(raft.commit_index(), LogIndex(4));
}

#[test]
fn new_leader_completes_inherited_joint_consensus() {
    let mut joint = membership(&[1, 4, 5], &[]);
    joint.outgoing = [1, 2, 3].map(id).into();
    let mut state = restored_state(membership(&[1, 2, 3], &[]), &[1]);
    let payload = Payload::Membership(joint);
    state.entries.push(Entry { term: Term(1), index: LogIndex(2), payload });
    let mut raft = Raft::new(id(1), test_raft_options(), state, 7, 0);
    raft.tick(raft.next_timer_deadline());
    for pre_vote in [true, false] {
        for from in [2, 4] {
            deliver_and_collect_replies(
                &mut raft,
                from,
                2,
                Body::VoteReply { pre_vote, granted: true },
            );
        }
    }
    deliver_and_collect_replies(&mut raft, 2, 2, accepted_append_reply(3));
    assert!(raft.log().membership().is_joint());
    deliver_and_collect_replies(&mut raft, 4, 2, accepted_append_reply(3));
    assert_eq!(raft.log().membership(), &membership(&[1, 4, 5], &[]));
}

#[test]
fn group_stays_available_after_replacing_all_voters() {
    let mut group = TestGroup::new(&[1, 2, 3], &[4, 5, 6], test_raft_options(), 1);
    let leader = group.run_until_leader_is_elected();
    group.raft(leader).propose(Bytes::from_static(b"before")).unwrap();
    group.run_until_idle();
    propose_membership_change(group.raft(leader), target_membership(&[4, 5, 6], &[]));
    group.run_until_idle();
    // The old leader has stepped down, and none of the old voters starts an election.
    propagate_commit(&mut group);
    propagate_commit(&mut group);
    let leader = group.run_until_leader_is_elected();
    assert!(leader > 3);
    group.raft(leader).propose(Bytes::from_static(b"after")).unwrap();
    group.run_until_idle();
    propagate_commit(&mut group);
    assert_eq!(group.committed_commands(), ["before", "after"]);
    group.assert_all_replicas_converged();
}

#[test]
fn removed_replica_does_not_disrupt_group() {
    let mut group = TestGroup::with_voters(&[1, 2, 3]);
    let leader = group.run_until_leader_is_elected();
    let removed = group.replica_ids().into_iter().find(|&number| number != leader).unwrap();
    let remaining: Vec<u64> = group.replica_ids().into_iter().filter(|&n| n != removed).collect();
    // Partition the replica so that it never learns of its removal.
    group.blocked_links.extend(remaining.iter().map(|&number| (number, removed)));
    propose_membership_change(group.raft(leader), target_membership(&remaining, &[]));
    group.run_until_idle();
    group.blocked_links.clear();
    let term = group.raft(leader).term();
    for _ in 0..10 {
        propagate_commit(&mut group);
    }
    assert_eq!((group.current_leaders(), group.raft(leader).term()), (vec![leader], term));
}
