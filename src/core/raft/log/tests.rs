use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use crate::types::ReplicaId;

fn position(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

fn command_entry(index: u64, term: u64) -> Entry {
    let command = Bytes::from(format!("{index} of {term}"));
    Entry { term: Term(term), index: LogIndex(index), payload: Payload::Command(command) }
}

/// Returns entries with the given terms, starting at index `first`.
fn entries_with_terms(first: u64, terms: &[u64]) -> Vec<Entry> {
    terms.iter().zip(first..).map(|(&term, index)| command_entry(index, term)).collect()
}

fn membership_with_voters(replicas: &[u64]) -> Membership {
    let voters: BTreeSet<ReplicaId> = replicas.iter().map(|&n| ReplicaId(n)).collect();
    Membership { voters, ..Membership::default() }
}

fn log_start(index: u64, term: u64) -> LogStart {
    LogStart {
        position: position(index, term),
        membership: membership_with_voters(&[1]),
        membership_index: LogIndex(0),
    }
}

fn log_with_terms(terms: &[u64]) -> RaftLog {
    RaftLog::new(log_start(0, 0), entries_with_terms(1, terms))
}

fn entry_terms(log: &RaftLog) -> Vec<u64> {
    log.entries_from(LogIndex(0)).iter().map(|entry| entry.term.0).collect()
}

fn membership_entry(index: u64, term: u64, replicas: &[u64]) -> Entry {
    Entry {
        payload: Payload::Membership(membership_with_voters(replicas)),
        ..command_entry(index, term)
    }
}

#[test]
fn log_reports_first_and_last_positions_even_when_empty() {
    let empty = RaftLog::new(log_start(4, 2), Vec::new());
    assert_eq!((empty.start_position(), empty.last_position()), (position(4, 2), position(4, 2)));
    assert_eq!((empty.first_index(), empty.last_index()), (LogIndex(5), LogIndex(4)));
    let log = RaftLog::new(log_start(4, 2), entries_with_terms(5, &[2, 3]));
    assert_eq!((log.last_position(), log.first_index()), (position(6, 3), LogIndex(5)));
    let terms: Vec<Option<u64>> =
        (3..8).map(|index| log.term_at(LogIndex(index)).map(|term| term.0)).collect();
    assert_eq!(terms, [None, Some(2), Some(2), Some(3), None]);
    assert!(log.contains_position(position(4, 2)) && log.contains_position(position(6, 3)));
    assert!(!log.contains_position(position(6, 2)) && !log.contains_position(position(3, 2)));
    assert_eq!(log.entry(LogIndex(6)), Some(&command_entry(6, 3)));
    assert_eq!((log.entry(LogIndex(4)), log.entry(LogIndex(7))), (None, None));
}

#[test]
fn log_up_to_date_check_compares_term_then_index() {
    // The election restriction (Ongaro 2014, section 3.6.1): the log with the higher last term is
    // more up to date. If the last terms are equal, the longer log is more up to date.
    let local = log_with_terms(&[1, 1, 3]);
    let cases = [(3, 3, true), (4, 3, true), (1, 4, true), (2, 3, false), (9, 2, false)];
    for (index, term, expected) in cases {
        assert_eq!(
            local.is_other_log_up_to_date(position(index, term)),
            expected,
            "{index} of term {term}"
        );
    }
}

#[test]
fn append_adds_unstable_entry() {
    let mut log = log_with_terms(&[1]);
    log.append(command_entry(2, 3));
    assert_eq!(entry_terms(&log), [1, 3]);
    assert_eq!(log.unstable_entries(), entries_with_terms(2, &[3]));
}

#[test]
#[should_panic(expected = "does not follow")]
fn append_panics_on_gap() {
    log_with_terms(&[1, 2]).append(command_entry(4, 2));
}

#[test]
#[should_panic(expected = "does not follow")]
fn append_panics_on_lower_term() {
    log_with_terms(&[1, 2]).append(command_entry(3, 1));
}

#[test]
fn try_append_requires_matching_previous_entry() {
    // Tests the log consistency check (Ongaro 2014, section 3.5). Each case lists the terms in the
    // initial log, the append's previous position, the terms of the sent entries, the expected
    // result, the terms in the final log, and a description.
    type CompactedLogAppendCase<'a> =
        (&'a [u64], (u64, u64), &'a [u64], Result<u64, (u64, u64)>, &'a [u64], &'a str);
    let cases: [CompactedLogAppendCase; 12] = [
        (&[], (0, 0), &[1, 1], Ok(2), &[1, 1], "first entries"),
        (&[1, 1], (2, 1), &[2], Ok(3), &[1, 1, 2], "append at the end"),
        (&[1, 1], (2, 1), &[], Ok(2), &[1, 1], "a probe"),
        (&[1, 1, 1], (1, 1), &[], Ok(1), &[1, 1, 1], "a probe in the middle drops nothing"),
        (&[1, 1, 1], (0, 0), &[1], Ok(1), &[1, 1, 1], "a stale append drops nothing"),
        (&[1, 1, 1], (1, 1), &[1, 1, 2], Ok(4), &[1, 1, 1, 2], "an overlap"),
        (&[1, 1, 1], (1, 1), &[2], Ok(2), &[1, 2], "a conflict truncates the log"),
        (&[1, 1, 2, 2], (1, 1), &[1, 3, 3], Ok(4), &[1, 1, 3, 3], "an overlap, then a conflict"),
        (&[1, 2], (0, 0), &[3, 3], Ok(2), &[3, 3], "a conflict at the first entry"),
        (&[1], (3, 1), &[1], Err((1, 1)), &[1], "a gap"),
        (&[1, 2, 2], (3, 3), &[3], Err((3, 2)), &[1, 2, 2], "term mismatch at the previous index"),
        (&[1, 4, 4], (3, 3), &[3], Err((1, 1)), &[1, 4, 4], "a higher term is skipped entirely"),
    ];
    for (before, previous, sent, result, after, description) in cases {
        let mut log = log_with_terms(before);
        let outcome = log.try_append(
            position(previous.0, previous.1),
            &entries_with_terms(previous.0 + 1, sent),
        );
        let expected = result.map(LogIndex).map_err(|(index, term)| position(index, term));
        assert_eq!((outcome, entry_terms(&log)), (expected, after.to_vec()), "{description}");
    }
}

#[test]
fn compacted_entries_count_as_matching() {
    // Each case lists the append's previous position, the terms of the sent entries, the expected
    // match index, and the terms of the uncompacted entries in the final log.
    type CompactedLogAppendCase<'a> = ((u64, u64), &'a [u64], u64, &'a [u64]);
    let cases: [CompactedLogAppendCase; 5] = [
        ((1, 1), &[1], 2, &[2, 2]),
        ((0, 0), &[1, 1, 2], 3, &[2, 2]),
        ((1, 1), &[1, 2, 2, 2, 3], 6, &[2, 2, 3]),
        ((2, 1), &[2, 3], 4, &[3]),
        ((3, 2), &[], 3, &[2, 2]),
    ];
    for (previous, sent, matching, after) in cases {
        let mut log = RaftLog::new(log_start(3, 2), entries_with_terms(4, &[2, 2]));
        let entries = entries_with_terms(previous.0 + 1, sent);
        let outcome = log.try_append(position(previous.0, previous.1), &entries);
        assert_eq!(outcome, Ok(LogIndex(matching)), "{previous:?} {sent:?}");
        assert_eq!(entry_terms(&log), after, "{previous:?} {sent:?}");
    }
}

#[test]
#[should_panic(expected = "is committed")]
fn conflict_with_committed_entry_panics() {
    // A committed entry must never be replaced (Ongaro 2014, section 3.6.3).
    let mut log = log_with_terms(&[1, 1, 1]);
    log.commit_to(LogIndex(2));
    let _ = log.try_append(position(1, 1), &entries_with_terms(2, &[2]));
}

#[test]
fn conflicting_uncommitted_entry_is_replaced() {
    let mut log = log_with_terms(&[1, 1, 1]);
    log.commit_to(LogIndex(2));
    assert_eq!(log.try_append(position(2, 1), &entries_with_terms(3, &[2])), Ok(LogIndex(3)));
    assert_eq!(entry_terms(&log), [1, 1, 2]);
}

#[test]
fn conflict_hints_skip_entire_terms() {
    // Each case lists the terms in the leader's log, the terms in the follower's log, and the
    // indexes that the leader probes until the two logs match (Ongaro 2014, section 3.5).
    let cases: [(&[u64], &[u64], &[u64]); 7] = [
        (&[1, 1, 1], &[1, 1, 1], &[3]),
        (&[1, 1, 4, 4, 5, 5, 6], &[1, 1, 4, 4, 5, 5], &[7, 6]),
        (&[1, 1, 4, 4, 5, 5, 6], &[1, 1, 4, 4], &[7, 4]),
        (&[1, 1, 4, 4, 5, 5, 6], &[1, 1, 2, 2, 3, 3], &[7, 2]),
        (&[1, 1, 2, 2, 3, 3], &[1, 1, 4, 4, 4, 4], &[6, 2]),
        (&[1, 2, 2, 2, 5], &[1, 3, 3, 3, 4, 4], &[5, 4, 1]),
        (&[3, 3], &[1, 1, 1], &[2, 0]),
    ];
    for (leader, follower, expected) in cases {
        let leader = log_with_terms(leader);
        let follower = log_with_terms(follower);
        let mut at = leader.last_index();
        let mut probed = vec![at.0];
        while let Some(term) = leader
            .term_at(at)
            .filter(|&term| !follower.contains_position(LogPosition { index: at, term }))
        {
            let result = follower.clone().try_append(LogPosition { index: at, term }, &[]);
            at = leader.highest_possible_match_index(result.expect_err("the logs conflict"));
            probed.push(at.0);
        }
        assert_eq!(probed, expected, "{leader:?} {follower:?}");
    }
}

#[test]
fn conflict_in_compacted_range_requires_snapshot() {
    let leader = RaftLog::new(log_start(5, 3), entries_with_terms(6, &[3, 4]));
    let cases = [(2, 1, 2), (5, 2, 4), (5, 3, 5), (7, 2, 4), (6, 3, 6), (9, 9, 7)];
    for (index, term, expected) in cases {
        let at = leader.highest_possible_match_index(position(index, term));
        assert_eq!(at, LogIndex(expected), "{index} of term {term}");
    }
    assert_eq!(leader.entries_up_to_size(LogIndex(5), 1000), None);
}

#[test]
fn truncation_reverts_membership() {
    // A membership takes effect when it is appended, so truncating its entry must restore the
    // previous membership (Ongaro 2014, section 4.1).
    let mut log = log_with_terms(&[1]);
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[1]), LogIndex(0))
    );
    log.append(membership_entry(2, 1, &[1, 2]));
    log.append(membership_entry(3, 1, &[1, 2, 3]));
    log.append(command_entry(4, 1));
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[1, 2, 3]), LogIndex(3))
    );
    let at: Vec<_> = (0..6).map(|index| log.membership_at(LogIndex(index)).cloned()).collect();
    let expected: [&[u64]; 6] = [&[1], &[1], &[1, 2], &[1, 2, 3], &[1, 2, 3], &[1, 2, 3]];
    assert_eq!(at, expected.map(|replicas| Some(membership_with_voters(replicas))));
    log.try_append(position(2, 1), &entries_with_terms(3, &[2]))
        .expect("the previous entry matches");
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[1, 2]), LogIndex(2))
    );
    log.try_append(position(1, 1), &[membership_entry(2, 3, &[4])])
        .expect("the previous entry matches");
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[4]), LogIndex(2))
    );
    log.try_append(position(0, 0), &entries_with_terms(1, &[4]))
        .expect("the previous entry matches");
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[1]), LogIndex(0))
    );
}

#[test]
fn membership_survives_compaction() {
    let mut log = log_with_terms(&[1]);
    log.append(membership_entry(2, 1, &[1, 2]));
    log.append(command_entry(3, 1));
    log.append(membership_entry(4, 1, &[1, 2, 3]));
    let start_before = log.log_start_at(LogIndex(3)).expect("not compacted");
    log.mark_durable_through(position(4, 1));
    log.commit_to(LogIndex(4));
    log.compact(LogIndex(3));
    let expected = LogStart {
        position: position(3, 1),
        membership: membership_with_voters(&[1, 2]),
        membership_index: LogIndex(2),
    };
    assert_eq!((start_before, log.log_start_at(LogIndex(3))), (expected.clone(), Some(expected)));
    assert_eq!((log.membership_at(LogIndex(2)), log.log_start_at(LogIndex(2))), (None, None));
    assert_eq!(log.membership_at(LogIndex(3)), Some(&membership_with_voters(&[1, 2])));
    assert_eq!(
        (log.membership(), log.membership_index()),
        (&membership_with_voters(&[1, 2, 3]), LogIndex(4))
    );
}

#[test]
fn compaction_drops_superseded_memberships() {
    let memberships = (1..7).map(|index| match index % 2 {
        0 => membership_entry(index, 1, &[index]),
        _ => command_entry(index, 1),
    });
    let mut log = RaftLog::new(log_start(0, 0), memberships.collect());
    log.commit_to(LogIndex(6));
    log.compact(LogIndex(4));
    assert_eq!((log.memberships[0].0, log.memberships.len()), (LogIndex(4), 2));
    assert_eq!(
        log.log_start_at(LogIndex(5)).map(|start| start.membership_index),
        Some(LogIndex(4))
    );
}

#[test]
fn compaction_index_retains_newest_entries_that_fit() {
    let log = log_with_terms(&[1; 6]);
    let entry_size = command_entry(1, 1).size_bytes();
    let cuts = [0, entry_size - 1, entry_size, 3 * entry_size, 9 * entry_size]
        .map(|retained| log.compaction_index(LogIndex(5), retained));
    assert_eq!(cuts, [5, 5, 4, 2, 0].map(LogIndex));
}

#[test]
fn replaced_entries_are_not_marked_durable() {
    let mut log = log_with_terms(&[1]);
    for index in 2..5 {
        log.append(command_entry(index, 1));
    }
    log.mark_durable_through(position(3, 1));
    assert_eq!(
        (log.last_durable_index(), log.unstable_entries()),
        (LogIndex(3), &entries_with_terms(4, &[1])[..])
    );
    log.mark_durable_through(position(2, 1));
    assert_eq!(
        log.last_durable_index(),
        LogIndex(3),
        "an older write must not lower the stable index"
    );
    log.try_append(position(1, 1), &entries_with_terms(2, &[2, 2, 2]))
        .expect("the previous entry matches");
    assert_eq!(
        (log.last_durable_index(), log.unstable_entries()),
        (LogIndex(1), &entries_with_terms(2, &[2, 2, 2])[..])
    );
    log.mark_durable_through(position(4, 1));
    assert_eq!(log.last_durable_index(), LogIndex(1), "the written entries were replaced");
    log.mark_durable_through(position(9, 2));
    assert_eq!(log.last_durable_index(), LogIndex(1), "there is no entry at that index");
    log.mark_durable_through(position(4, 2));
    assert_eq!((log.last_durable_index(), log.unstable_entries().len()), (LogIndex(4), 0));
}

#[test]
fn commit_index_is_monotonic_and_bounded_by_log() {
    let mut log = log_with_terms(&[1, 1, 1]);
    assert_eq!(log.commit_index(), LogIndex(0));
    assert!(log.commit_to(LogIndex(2)) && !log.commit_to(LogIndex(1)));
    assert_eq!(log.commit_index(), LogIndex(2));
    assert!(log.commit_to(LogIndex(9)) && !log.commit_to(LogIndex(3)));
    assert_eq!(log.commit_index(), LogIndex(3));
}

#[test]
fn size_limited_read_respects_limit_but_returns_at_least_one_entry() {
    let log = RaftLog::new(log_start(2, 1), entries_with_terms(3, &[1, 1, 1]));
    let entry_size = command_entry(3, 1).size_bytes();
    let count =
        |from, bytes| log.entries_up_to_size(LogIndex(from), bytes).map(|entries| entries.len());
    assert_eq!(
        (count(3, 2 * entry_size), count(3, 2 * entry_size - 1), count(3, 0)),
        (Some(2), Some(1), Some(1))
    );
    assert_eq!((count(4, usize::MAX), count(6, 100), count(9, 100)), (Some(2), Some(0), Some(0)));
    assert_eq!((count(2, 100), count(0, 100)), (None, None));
    assert_eq!(log.entries_up_to_size(LogIndex(4), entry_size), Some(entries_with_terms(4, &[1])));
}

#[test]
fn entry_ranges_are_clamped_to_log() {
    let log = RaftLog::new(log_start(2, 1), entries_with_terms(3, &[1, 1, 1]));
    let between = |from, through| log.entries_between(LogIndex(from), LogIndex(through));
    assert_eq!(between(3, 4), entries_with_terms(3, &[1, 1]));
    assert_eq!(between(5, 9), entries_with_terms(5, &[1]));
    assert_eq!((between(4, 3), between(7, 9)), (&[][..], &[][..]));
    assert_eq!(log.entries_from(LogIndex(1)).len(), 3);
}

#[test]
fn compaction_keeps_uncommitted_and_unstable_entries() {
    // Only entries that are both committed and durable may be compacted (Ongaro 2014, section 5.1).
    let mut log = log_with_terms(&[1, 1, 1, 2]);
    log.append(command_entry(5, 2));
    log.compact(LogIndex(9));
    assert_eq!(log.start_position(), position(0, 0), "nothing is committed");
    log.commit_to(LogIndex(3));
    log.compact(LogIndex(2));
    assert_eq!((log.start_position(), entry_terms(&log)), (position(2, 1), vec![1, 2, 2]));
    log.compact(LogIndex(1));
    assert_eq!(log.start_position(), position(2, 1), "already compacted");
    log.compact(LogIndex(9));
    assert_eq!((log.start_position(), entry_terms(&log)), (position(3, 1), vec![2, 2]));
    log.commit_to(LogIndex(5));
    log.compact(LogIndex(9));
    assert_eq!(
        (log.start_position(), entry_terms(&log)),
        (position(4, 2), vec![2]),
        "5 is not durable"
    );
}

#[test]
fn reset_discards_log_that_does_not_match_snapshot() {
    // A snapshot that is beyond the end of the log, or conflicts with it, replaces the whole log
    // (Ongaro 2014, section 5.1).
    for (index, term) in [(9, 4), (3, 4)] {
        let mut log = log_with_terms(&[1, 1, 1, 2]);
        log.append(membership_entry(5, 2, &[1, 2]));
        log.reset_to_snapshot(log_start(index, term));
        assert_eq!(
            (log.start_position(), log.last_position()),
            (position(index, term), position(index, term))
        );
        assert_eq!(
            (log.last_durable_index(), log.commit_index()),
            (LogIndex(index), LogIndex(index))
        );
        assert_eq!(log.membership(), &membership_with_voters(&[1]));
        log.append(command_entry(index + 1, term));
        assert_eq!(log.unstable_entries(), entries_with_terms(index + 1, &[term]));
    }
}

#[test]
fn reset_keeps_entries_after_matching_snapshot() {
    // If a snapshot matches the log, the entries after it must be kept. The follower may have
    // acknowledged them before the delayed snapshot arrived (Ongaro 2014, section 5.1).
    let mut log = log_with_terms(&[1, 1]);
    (3..6).for_each(|index| log.append(command_entry(index, 1)));
    log.reset_to_snapshot(log_start(3, 1));
    assert_eq!((log.start_position(), entry_terms(&log)), (position(3, 1), vec![1, 1]));
    assert_eq!((log.last_durable_index(), log.commit_index()), (LogIndex(3), LogIndex(3)));
    log.reset_to_snapshot(log_start(2, 1));
    assert_eq!(log.start_position(), position(3, 1), "an older snapshot changes nothing");
}
