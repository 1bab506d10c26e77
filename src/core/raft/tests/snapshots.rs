//! Tests of log compaction and snapshots (Ongaro 2014, chapter 5).

use super::*;
use crate::raft::ArchiveRead;
use crate::raft::entry::LogSlice;
use crate::raft::progress::ProgressState;

fn log_start_at(index: u64, term: u64) -> LogStart {
    LogStart {
        position: log_position(index, term),
        membership: membership(&[1, 2, 3], &[]),
        membership_index: LogIndex(0),
    }
}

/// Returns a leader in term 2 whose log is compacted through index 3 and ends with its no-op at
/// index 4.
fn leader_with_compacted_log() -> Raft {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    let term = elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(4));
    raft.compact(LogIndex(3));
    assert_eq!(raft.log().start_position(), log_position(3, 1));
    raft
}

fn progress_state(raft: &Raft, replica: u64) -> ProgressState {
    progress_of_follower(raft, replica).state
}

/// Takes one `Ready` and returns its snapshot requests and message count.
fn take_snapshot_requests(raft: &mut Raft) -> (Vec<(ReplicaId, LogIndex)>, usize) {
    let ready = raft.ready();
    (ready.snapshot_requests, ready.messages.len())
}

#[test]
fn compaction_stops_at_applied_index() {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    raft.compact(LogIndex(3));
    assert_eq!(raft.log().start_position(), log_position(0, 0));
    raft.step(Message { from: id(2), to: id(1), term: Term(1), body: heartbeat_body(1, 2) });
    raft.compact(LogIndex(2));
    assert_eq!(raft.log().start_position(), log_position(0, 0), "committed but not applied yet");
    run_until_idle(&mut raft);
    raft.compact(LogIndex(3));
    assert_eq!(
        (raft.log().start_position(), raft.log().last_position()),
        (log_position(2, 1), log_position(3, 1))
    );
}

#[test]
fn snapshot_is_requested_once_for_compacted_entries() {
    let mut raft = leader_with_compacted_log();
    let reject = Message {
        from: id(3),
        to: id(1),
        term: Term(2),
        body: rejected_append_reply(3, log_position(1, 1)),
    };
    raft.step(reject.clone());
    assert_eq!(take_snapshot_requests(&mut raft), (vec![(id(3), LogIndex(3))], 0));
    assert_eq!(progress_state(&raft, 3), ProgressState::Snapshot { through: LogIndex(3) });
    raft.step(reject);
    raft.propose(Bytes::new()).unwrap();
    let (requests, messages) = take_snapshot_requests(&mut raft);
    assert_eq!((requests, messages), (vec![], 1), "only replica 2 is sent an append");
}

/// Returns a leader in term 3 that has compacted the entries 1 to 6, and the read that it requests
/// when replica 3 rejects its probe with `hint`.
fn leader_reading_archive(hint: LogPosition) -> (Raft, Vec<ArchiveRead>) {
    let mut raft = replica_with_log_terms(&[1, 1, 2, 2, 2, 2]);
    raft.enable_archive();
    let term = elect_as_leader(&mut raft);
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(7));
    raft.compact(LogIndex(6));
    let body = rejected_append_reply(6, hint);
    raft.step(Message { from: id(3), to: id(1), term: Term(term), body });
    let reads = raft.ready().archive_reads;
    (raft, reads)
}

/// Completes `read` with the entries after `previous` through `last`. Returns the previous index of
/// each append that results, and the next reads.
fn complete_read(
    raft: &mut Raft,
    read: ArchiveRead,
    previous: usize,
    last: usize,
) -> (Vec<u64>, Vec<ArchiveRead>) {
    let log = entries_with_terms(&[1, 1, 2, 2, 2, 2]);
    let entries = log[previous..last].to_vec();
    raft.on_archive_read(read, Some(LogSlice { previous: log[previous - 1].position(), entries }));
    let ready = raft.ready();
    let previous = ready.messages.iter().filter_map(|message| match &message.body {
        Body::Append(append) => Some(append.previous.index.0),
        _ => None,
    });
    (previous.collect(), ready.archive_reads)
}

#[test]
fn follower_with_conflicting_entries_catches_up_from_the_archive() {
    let (mut raft, reads) = leader_reading_archive(log_position(5, 1));
    assert_eq!(reads, [ArchiveRead { to: id(3), next: LogIndex(6), through: log_position(6, 2) }]);
    let respond = |raft: &mut Raft, body| {
        raft.step(Message { from: id(3), to: id(1), term: Term(3), body });
        raft.ready().archive_reads
    };
    // Each rejection moves the probe back by a whole slice.
    assert_eq!(complete_read(&mut raft, reads[0], 4, 6), (vec![4], vec![]));
    let reads = respond(&mut raft, rejected_append_reply(4, log_position(4, 1)));
    assert_eq!(complete_read(&mut raft, reads[0], 2, 4), (vec![2], vec![]));
    // Acknowledged entries are not sent again, and the log in memory follows without a round trip.
    let reads = respond(&mut raft, accepted_append_reply(4));
    assert_eq!(complete_read(&mut raft, reads[0], 2, 6), (vec![4, 6], vec![]));
    assert!(!progress_of_follower(&raft, 3).needs_snapshot);
}

#[test]
fn snapshot_is_sent_if_the_archive_lacks_entries_or_the_follower_is_empty() {
    let (mut raft, reads) = leader_reading_archive(log_position(2, 1));
    raft.on_archive_read(reads[0], None);
    assert_eq!(take_snapshot_requests(&mut raft), (vec![(id(3), LogIndex(6))], 0));
    let (raft, reads) = leader_reading_archive(log_position(0, 0));
    assert!(reads.is_empty() && progress_of_follower(&raft, 3).needs_snapshot);
}

#[test]
fn replication_resumes_after_snapshot() {
    let mut raft = leader_with_compacted_log();
    deliver_and_collect_replies(&mut raft, 3, 2, rejected_append_reply(3, log_position(1, 1)));
    raft.on_snapshot_transfer_finished(id(3), Some(LogIndex(3)));
    let sent = run_until_idle(&mut raft);
    assert!(matches!(&sent[0].body, Body::Append(append) if append.previous == log_position(3, 1)));
    deliver_and_collect_replies(&mut raft, 3, 2, accepted_append_reply(4));
    assert_eq!(progress_state(&raft, 3), ProgressState::Replicate);
}

/// Returns a leader whose snapshot transfer to replica 3 failed. The leader has since received a
/// heartbeat response and probed replica 3 again.
fn leader_after_failed_snapshot() -> Raft {
    let mut raft = leader_with_compacted_log();
    deliver_and_collect_replies(&mut raft, 3, 2, rejected_append_reply(3, log_position(1, 1)));
    raft.on_snapshot_transfer_finished(id(3), None);
    assert_eq!(take_snapshot_requests(&mut raft).0, []);
    raft.tick(raft.next_timer_deadline());
    raft.ready();
    let body = Body::HeartbeatReply { round: 2, last: LogIndex(1) };
    let probes = deliver_and_collect_replies(&mut raft, 3, 2, body);
    assert!(
        matches!(&probes[0].body, Body::Append(append) if append.previous == log_position(3, 1))
    );
    raft
}

#[test]
fn probe_after_a_failed_snapshot_has_one_entry() {
    let mut raft = leader_after_failed_snapshot();
    for command in ["a", "b"] {
        raft.propose(Bytes::from(command)).unwrap();
    }
    raft.tick(raft.next_timer_deadline());
    run_until_idle(&mut raft);
    let body = Body::HeartbeatReply { round: 3, last: LogIndex(1) };
    let probes = deliver_and_collect_replies(&mut raft, 3, 2, body);
    assert!(matches!(&probes[0].body, Body::Append(append) if append.entries.len() == 1));
}

#[test]
fn failed_snapshot_is_retried_if_still_needed() {
    let mut raft = leader_after_failed_snapshot();
    raft.step(Message {
        from: id(3),
        to: id(1),
        term: Term(2),
        body: rejected_append_reply(3, log_position(1, 1)),
    });
    assert_eq!(take_snapshot_requests(&mut raft).0, [(id(3), LogIndex(3))]);
}

/// A follower rejects a snapshot that it no longer needs. If the follower's log then matches the
/// leader's, the leader must resume appends. Otherwise the leader would keep sending snapshots that
/// the follower keeps rejecting.
#[test]
fn rejected_snapshot_is_not_retried_if_log_matches() {
    let mut raft = leader_after_failed_snapshot();
    raft.step(Message { from: id(3), to: id(1), term: Term(2), body: accepted_append_reply(4) });
    assert_eq!(take_snapshot_requests(&mut raft).0, []);
    assert_eq!(progress_state(&raft, 3), ProgressState::Replicate);
}

#[test]
fn snapshot_replaces_non_matching_log() {
    for terms in [&[][..], &[1, 1], &[1, 1, 1, 1, 1, 1]] {
        let mut raft = replica_with_log_terms(terms);
        assert!(raft.restore_from_snapshot(log_start_at(5, 3)));
        assert_eq!(
            (raft.log().start_position(), raft.log().last_position()),
            (log_position(5, 3), log_position(5, 3))
        );
        assert_eq!((raft.commit_index(), raft.applied_index()), (LogIndex(5), LogIndex(5)));
        let replies = deliver_and_collect_replies(
            &mut raft,
            2,
            4,
            append_request_body(log_position(5, 3), vec![entry(6, 4)], 6),
        );
        assert_eq!(message_bodies(&replies), [&accepted_append_reply(6)]);
        assert_eq!(raft.applied_index(), LogIndex(6));
    }
}

/// Entries after a snapshot may have been acknowledged, so a delayed snapshot must not remove them.
#[test]
fn matching_snapshot_keeps_later_entries() {
    let mut raft = replica_with_log_terms(&[1, 1, 2, 2]);
    assert!(raft.restore_from_snapshot(log_start_at(2, 1)));
    assert_eq!(
        (raft.log().start_position(), raft.log().last_position()),
        (log_position(2, 1), log_position(4, 2))
    );
    assert_eq!((raft.applied_index(), raft.log().last_durable_index()), (LogIndex(2), LogIndex(4)));
}

/// A snapshot whose entries were all applied already must still move the start of the in-memory
/// log. Installing the snapshot has moved the start of the log on disk, and the two must agree.
/// Otherwise, a later compaction could try to move the start on disk backward.
#[test]
fn stale_snapshot_only_compacts_log() {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(1, 2));
    for index in [1, 2, 1] {
        assert!(!raft.restore_from_snapshot(log_start_at(index, 1)));
    }
    assert_eq!(
        (raft.log().start_position(), raft.applied_index()),
        (log_position(2, 1), LogIndex(2))
    );
    assert!(raft.restore_from_snapshot(log_start_at(3, 1)));
}

#[test]
fn conflicting_snapshot_discards_in_flight_write() {
    let mut raft = replica_with_log_terms(&[1]);
    let body = append_request_body(log_position(1, 1), vec![entry(2, 1), entry(3, 1)], 0);
    raft.step(Message { from: id(2), to: id(1), term: Term(1), body });
    assert!(raft.ready().write.is_some());
    assert!(raft.restore_from_snapshot(log_start_at(2, 2)));
    raft.advance();
    // The discarded entries are neither acknowledged nor marked as durable.
    assert_eq!(raft.ready(), Default::default());
    assert_eq!(
        (raft.log().last_position(), raft.log().last_durable_index()),
        (log_position(2, 2), LogIndex(2))
    );
    let replies = deliver_and_collect_replies(
        &mut raft,
        3,
        3,
        append_request_body(log_position(2, 2), vec![entry(3, 3)], 0),
    );
    assert_eq!(message_bodies(&replies), [&accepted_append_reply(3)]);
}

#[test]
fn matching_snapshot_keeps_in_flight_write() {
    let mut raft = replica_with_log_terms(&[1]);
    let body = append_request_body(log_position(1, 1), vec![entry(2, 1), entry(3, 1)], 0);
    raft.step(Message { from: id(2), to: id(1), term: Term(1), body });
    assert!(raft.ready().write.is_some());
    assert!(raft.restore_from_snapshot(log_start_at(2, 1)));
    assert_eq!(
        (raft.log().last_position(), raft.log().last_durable_index()),
        (log_position(3, 1), LogIndex(2))
    );
    raft.advance();
    assert_eq!(raft.log().last_durable_index(), LogIndex(3));
    assert_eq!(message_bodies(&raft.ready().messages), [&accepted_append_reply(3)]);
}

#[test]
fn leader_steps_down_on_non_matching_snapshot() {
    let mut raft = replica_with_log_terms(&[1]);
    elect_as_leader(&mut raft);
    raft.request_read_index(4).unwrap();
    assert!(raft.restore_from_snapshot(log_start_at(7, 5)));
    assert!(!raft.is_leader());
    assert_eq!(raft.ready().reads_lost, [4]);
}

#[test]
fn leader_keeps_leading_on_matching_snapshot() {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    let term = elect_as_leader(&mut raft);
    raft.propose(Bytes::from_static(b"x")).unwrap();
    run_until_idle(&mut raft);
    assert!(raft.restore_from_snapshot(log_start_at(3, 1)));
    assert_eq!((raft.is_leader(), raft.commit_index()), (true, LogIndex(3)));
    deliver_and_collect_replies(&mut raft, 2, term, accepted_append_reply(5));
    assert_eq!(raft.applied_index(), LogIndex(5));
}

#[test]
fn snapshot_restores_membership() {
    let mut raft = replica_with_log_terms(&[1]);
    let membership = membership(&[1, 2, 4], &[3]);
    let membership_index = LogIndex(4);
    let snapshot = LogStart { position: log_position(5, 3), membership, membership_index };
    assert!(raft.restore_from_snapshot(snapshot.clone()));
    assert_eq!(raft.log().membership(), &snapshot.membership);
    assert_eq!(raft.log().log_start_at(LogIndex(5)), Some(snapshot));
}

#[test]
fn offline_replica_catches_up_from_snapshot() {
    let mut group = group::TestGroup::with_voters(&[1, 2, 3]);
    let leader = group.run_until_leader_is_elected();
    let offline = group.replica_ids().into_iter().find(|&number| number != leader).unwrap();
    group.members.get_mut(&offline).unwrap().is_up = false;
    for _ in 0..30 {
        group.raft(leader).propose(Bytes::from_static(b"x")).unwrap();
        group.run_until_idle();
    }
    group.compact_log(leader);
    group.members.get_mut(&offline).unwrap().is_up = true;
    while group.snapshots.is_empty() {
        assert!(group.now < 1000, "the leader never requested a snapshot");
        group.tick();
        group.run_until_idle();
    }
    let (from, to, through) = group.snapshots.remove(0);
    let snapshot = group.snapshot_of(from).unwrap();
    assert_eq!((from, to.0), (leader, offline));
    assert!(snapshot.position.index >= through);
    group.install_snapshot(offline, snapshot.clone());
    group.raft(leader).on_snapshot_transfer_finished(to, Some(snapshot.position.index));
    group.raft(leader).propose(Bytes::from_static(b"y")).unwrap();
    group.run_until_idle();
    group.tick();
    group.tick();
    group.run_until_idle();
    group.assert_all_replicas_converged();
}
