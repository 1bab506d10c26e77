//! Tests of forced recovery after a group permanently loses a majority of its voters.

use super::*;

/// Runs a forced recovery on replica 1 of three voters, whose log has entries with the given terms.
/// Returns the recovered replica, which has the new ID 4 and is the leader and only voter.
fn replica_after_forced_recovery(terms: &[u64]) -> Raft {
    let mut previous = replica_with_log_terms(terms);
    previous.force_commit_entire_log();
    run_until_idle(&mut previous);
    assert_eq!(
        (previous.applied_index(), previous.is_leader()),
        (previous.log().last_index(), false)
    );
    let position = previous.log().last_position().after_forced_recovery();
    let membership = membership(&[4], &[]);
    let start = LogStart { position, membership, membership_index: position.index };
    let hard_state = HardState::default();
    let entries = Vec::new();
    let restored = RestoredState { hard_state, start, entries, applied: position.index };
    let mut raft = Raft::new(id(4), test_raft_options(), restored, 7, 0);
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    assert!(raft.is_leader() && raft.commit_index() == position.index.next(), "{raft:?}");
    raft
}

#[test]
fn replica_joining_after_forced_recovery_needs_snapshot() {
    // Try two joining replicas. The first lacks some of the recovered replica's entries. The second
    // has entries that no other replica had. Both must be sent a snapshot.
    for last in [log_position(1, 1), log_position(9, 2)] {
        let mut raft = replica_after_forced_recovery(&[1, 1, 1]);
        let start = raft.log().start_position();
        let joined =
            raft.propose_membership(&target_membership(&[4], &[2]), raft.log().membership_index());
        assert!(joined.unwrap().is_some());
        let sent = run_until_idle(&mut raft);
        let probe = sent.iter().find_map(|message| match &message.body {
            Body::Append(append) if message.to == id(2) => Some(append.previous.index.0),
            _ => None,
        });
        let term = raft.term();
        let body = rejected_append_reply(probe.expect("a probe"), last);
        raft.step(Message { from: id(2), to: id(4), term, body });
        assert_eq!(raft.ready().snapshot_requests, [(id(2), start.index)], "{last:?}");
    }
}

#[test]
fn old_leader_steps_down_after_forced_recovery() {
    let next = replica_after_forced_recovery(&[1, 1, 1]);
    let mut previous = replica_with_log_terms(&[1, 1, 1, 1]);
    elect_as_leader(&mut previous);
    deliver_and_collect_replies(&mut previous, 4, next.term().0, heartbeat_body(1, 0));
    assert_eq!((previous.is_leader(), previous.leader()), (false, Some(id(4))));
}
