//! Tests of how a follower handles appends and heartbeats (Ongaro 2014, sections 3.3 and 3.5).

use super::*;

fn expect_single_reply(messages: &[Message]) -> &Body {
    assert_eq!(messages.len(), 1, "{messages:?}");
    &messages[0].body
}

fn log_entry_terms(raft: &Raft) -> Vec<u64> {
    raft.log().entries_from(LogIndex(1)).iter().map(|entry| entry.term.0).collect()
}

#[test]
fn append_requires_matching_previous_entry() {
    // Each case lists the terms in the follower's log, the append's previous position, the entries
    // sent, the expected reply, and the expected terms in the log afterward.
    type AppendCase<'a> = (&'a [u64], LogPosition, Vec<Entry>, Body, &'a [u64]);
    let cases: [AppendCase<'_>; 11] = [
        (&[], log_position(0, 0), vec![entry(1, 3)], accepted_append_reply(1), &[3]),
        (&[1, 1], log_position(2, 1), vec![entry(3, 3)], accepted_append_reply(3), &[1, 1, 3]),
        (&[1, 1], log_position(2, 1), vec![], accepted_append_reply(2), &[1, 1]),
        // These appends are rejected. The first leaves a gap in the log, and the second has the
        // wrong previous term. In the third, the rejection's hint skips an entire conflicting term.
        (
            &[1, 1],
            log_position(3, 1),
            vec![entry(4, 3)],
            rejected_append_reply(3, log_position(2, 1)),
            &[1, 1],
        ),
        (
            &[1, 1],
            log_position(2, 2),
            vec![entry(3, 3)],
            rejected_append_reply(2, log_position(2, 1)),
            &[1, 1],
        ),
        (
            &[1, 2, 2, 2],
            log_position(4, 1),
            vec![],
            rejected_append_reply(4, log_position(1, 1)),
            &[1, 2, 2, 2],
        ),
        // A conflict truncates the log from the conflicting entry onward.
        (&[1, 2, 2], log_position(1, 1), vec![entry(2, 3)], accepted_append_reply(2), &[1, 3]),
        (
            &[1, 2, 2],
            log_position(1, 1),
            vec![entry(2, 2), entry(3, 3)],
            accepted_append_reply(3),
            &[1, 2, 3],
        ),
        // Duplicate entries never truncate the log.
        (&[1, 2, 2], log_position(1, 1), vec![entry(2, 2)], accepted_append_reply(2), &[1, 2, 2]),
        (&[1, 2, 2], log_position(0, 0), vec![entry(1, 1)], accepted_append_reply(1), &[1, 2, 2]),
        (&[1, 2, 2], log_position(1, 1), vec![], accepted_append_reply(1), &[1, 2, 2]),
    ];
    for (local_terms, previous, entries, reply, after) in cases {
        let mut raft = replica_with_log_terms(local_terms);
        let case = format!("{local_terms:?} {previous:?} {entries:?}");
        let body = append_request_body(previous, entries, 0);
        for _ in 0..2 {
            // A duplicate append gets the same reply.
            let replies = deliver_and_collect_replies(&mut raft, 2, 3, body.clone());
            assert_eq!(expect_single_reply(&replies), &reply, "{case}");
            assert_eq!(log_entry_terms(&raft), after, "{case}");
        }
        assert_eq!((raft.leader(), raft.term()), (Some(id(2)), Term(3)), "{case}");
    }
}

#[test]
fn delayed_append_does_not_truncate_log() {
    let mut raft = replica_with_log_terms(&[1]);
    let newer = append_request_body(log_position(1, 1), vec![entry(2, 1), entry(3, 1)], 0);
    let older = append_request_body(log_position(1, 1), vec![entry(2, 1)], 0);
    assert_eq!(
        expect_single_reply(&deliver_and_collect_replies(&mut raft, 2, 1, newer)),
        &accepted_append_reply(3)
    );
    assert_eq!(
        expect_single_reply(&deliver_and_collect_replies(&mut raft, 2, 1, older)),
        &accepted_append_reply(2)
    );
    assert_eq!(log_entry_terms(&raft), [1, 1, 1]);
}

#[test]
fn follower_commits_only_matched_entries() {
    // Each case lists the terms in the follower's log, the entries sent after index 1 (term 1), the
    // leader's commit index, and the follower's expected commit index.
    let cases: [(&[u64], Vec<Entry>, u64, u64); 4] = [
        (&[1], vec![entry(2, 2)], 1, 1),
        (&[1], vec![entry(2, 2)], 9, 2),
        (&[1, 1, 1], vec![], 3, 1),
        (&[1, 1, 1], vec![entry(2, 1)], 3, 2),
    ];
    for (local_terms, entries, commit, expected) in cases {
        let mut raft = replica_with_log_terms(local_terms);
        deliver_and_collect_replies(
            &mut raft,
            2,
            2,
            append_request_body(log_position(1, 1), entries, commit),
        );
        assert_eq!(raft.commit_index(), LogIndex(expected), "{local_terms:?} {commit}");
    }
}

#[test]
fn heartbeat_advances_commit_index_monotonically() {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    for (commit, expected) in [(2, 2), (1, 2), (3, 3), (9, 3)] {
        let replies = deliver_and_collect_replies(&mut raft, 2, 1, heartbeat_body(4, commit));
        assert_eq!(raft.commit_index(), LogIndex(expected));
        let expected = Body::HeartbeatReply { round: 4, last: LogIndex(3) };
        assert_eq!(expect_single_reply(&replies), &expected);
    }
}

#[test]
fn stale_leader_is_rejected_with_current_term() {
    for body in
        [append_request_body(log_position(1, 1), vec![entry(2, 1)], 1), heartbeat_body(8, 1)]
    {
        let mut raft = replica_with_log_terms(&[1]);
        deliver_and_collect_replies(&mut raft, 3, 5, vote_request_body(log_position(9, 9)));
        let replies = deliver_and_collect_replies(&mut raft, 2, 4, body);
        assert_eq!(replies[0].term, Term(5));
        // The reply must carry heartbeat round 0, which confirms nothing. If the stale leader were
        // later elected in term 5, a delayed reply with a real round number would wrongly confirm
        // that new leadership.
        assert_eq!(
            expect_single_reply(&replies),
            &Body::HeartbeatReply { round: 0, last: LogIndex(1) }
        );
        assert_eq!(
            (raft.commit_index(), raft.leader(), log_entry_terms(&raft)),
            (LogIndex(0), None, vec![1])
        );
    }
    let mut raft = replica_with_log_terms(&[1, 5]);
    for body in
        [accepted_append_reply(2), TIMEOUT_NOW, rejected_append_reply(1, log_position(0, 0))]
    {
        assert!(deliver_and_collect_replies(&mut raft, 2, 4, body).is_empty());
    }
}

#[test]
fn higher_term_is_adopted_from_any_message() {
    let replies = [accepted_append_reply(1), Body::HeartbeatReply { round: 0, last: LogIndex(0) }];
    for body in replies
        .into_iter()
        .chain([append_request_body(log_position(0, 0), vec![], 0), heartbeat_body(1, 0)])
    {
        let mut raft = replica_with_log_terms(&[1]);
        let term = elect_as_leader(&mut raft);
        deliver_and_collect_replies(&mut raft, 9, term + 3, body);
        assert_eq!((raft.term(), raft.is_leader()), (Term(term + 3), false));
    }
}

#[test]
fn malformed_append_is_ignored() {
    let malformed = [
        vec![entry(4, 1)],
        vec![entry(2, 1), entry(4, 1)],
        vec![entry(2, 1), entry(2, 1)],
        vec![entry(2, 0)],
        vec![entry(2, 2), entry(3, 1)],
        vec![entry(2, 9)],
        vec![entry(u64::MAX, 1)],
        vec![entry(0, 1)],
    ];
    for entries in malformed {
        let mut raft = replica_with_log_terms(&[1]);
        let case = format!("{entries:?}");
        assert!(
            deliver_and_collect_replies(
                &mut raft,
                2,
                3,
                append_request_body(log_position(1, 1), entries, 9)
            )
            .is_empty(),
            "{case}"
        );
        assert_eq!(
            (log_entry_terms(&raft), raft.term(), raft.leader()),
            (vec![1], Term(1), None),
            "{case}"
        );
    }
}

#[test]
fn misaddressed_message_is_ignored() {
    let mut raft = replica_with_log_terms(&[1]);
    let body = append_request_body(log_position(1, 1), vec![entry(2, 9)], 0);
    raft.step(Message { from: id(2), to: id(9), term: Term(9), body });
    assert!(!raft.has_ready());
    assert_eq!(raft.term(), Term(1));
}

#[test]
fn committed_entries_are_returned_once_in_order() {
    let mut raft = replica_with_log_terms(&[1, 1, 1]);
    let mut applied = Vec::new();
    for commit in [1, 1, 3, 2] {
        raft.step(Message {
            from: id(2),
            to: id(1),
            term: Term(1),
            body: heartbeat_body(1, commit),
        });
        applied.extend(raft.ready().committed.iter().map(|entry| entry.index.0));
    }
    assert_eq!((applied, raft.applied_index()), (vec![1, 2, 3], LogIndex(3)));
}

#[test]
fn membership_applies_on_append_and_reverts_on_truncation() {
    let mut raft = replica_with_log_terms(&[1]);
    let payload = Payload::Membership(membership(&[1, 2, 3, 4], &[]));
    let change = Entry { term: Term(1), index: LogIndex(2), payload };
    deliver_and_collect_replies(
        &mut raft,
        2,
        1,
        append_request_body(log_position(1, 1), vec![change], 0),
    );
    assert_eq!(raft.log().membership(), &membership(&[1, 2, 3, 4], &[]));
    deliver_and_collect_replies(
        &mut raft,
        3,
        2,
        append_request_body(log_position(1, 1), vec![entry(2, 2)], 0),
    );
    assert_eq!(raft.log().membership(), &membership(&[1, 2, 3], &[]));
}
