//! Tests of replicas whose group has a rolled-back disk.

use super::*;
use crate::raft::RollbackEvidence;

/// Returns a replica with the terms 1, 2, 2 and 2 in its log, which is committed through index 3.
fn replica_with_committed_entries() -> Raft {
    let mut raft = replica_with_log_terms(&[1, 2, 2, 2]);
    deliver_and_collect_replies(&mut raft, 2, 2, heartbeat_body(1, 3));
    raft
}

#[test]
fn append_that_contradicts_committed_entries_freezes_the_replica() {
    let other_command = Entry { payload: Payload::Empty, ..entry(3, 2) };
    // Each case has the index through which the log is compacted, and the append.
    let cases = [
        (0, log_position(1, 1), vec![entry(2, 3)]),
        (0, log_position(3, 3), vec![]),
        (0, log_position(5, 1), vec![]),
        (0, log_position(2, 2), vec![other_command]),
        (3, log_position(1, 1), vec![entry(2, 3)]),
        (3, log_position(2, 1), vec![entry(3, 1), entry(4, 1)]),
    ];
    for (compacted, previous, entries) in cases {
        let mut raft = replica_with_committed_entries();
        raft.compact(LogIndex(compacted));
        let append = append_request_body(previous, entries, 0);
        assert_eq!(deliver_and_collect_replies(&mut raft, 3, 3, append), [], "{previous:?}");
        assert_eq!(raft.take_rollback_evidence(), Some(RollbackEvidence::LeaderDiverged));
        assert!(raft.is_frozen() && raft.leader().is_none());
        assert_eq!(raft.log().last_position(), log_position(4, 2));
    }
}

#[test]
fn uncommitted_entries_are_replaced_as_usual() {
    let mut raft = replica_with_committed_entries();
    let append = append_request_body(log_position(2, 2), vec![entry(3, 2), entry(4, 3)], 4);
    deliver_and_collect_replies(&mut raft, 3, 3, append);
    assert_eq!(raft.log().last_position(), log_position(4, 3));
    assert_eq!(raft.take_rollback_evidence(), None);
}

#[test]
fn heartbeat_that_commits_a_missing_entry_reveals_its_loss() {
    let mut raft = replica_with_committed_entries();
    deliver_and_collect_replies(&mut raft, 2, 2, heartbeat_body(2, 5));
    assert_eq!(raft.take_rollback_evidence(), Some(RollbackEvidence::LostEntry(LogIndex(5))));
    assert_eq!(raft.commit_index(), LogIndex(3));
}

#[test]
fn frozen_replica_neither_votes_nor_campaigns() {
    let mut raft = replica_with_log_terms(&[1]);
    raft.freeze();
    raft.tick(10 * ELECTION_TICKS);
    for body in [vote_request_body(log_position(9, 2)), TIMEOUT_NOW, heartbeat_body(1, 1)] {
        assert_eq!(deliver_and_collect_replies(&mut raft, 2, 3, body), []);
    }
    assert_eq!((raft.term(), raft.next_timer_deadline()), (Term(1), u64::MAX));
}
