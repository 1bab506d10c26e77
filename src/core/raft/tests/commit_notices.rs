//! Tests of the appends that only report a commit.

use super::group::TestGroup;
use super::*;

#[test]
fn only_a_follower_that_asks_applies_an_entry_before_the_next_heartbeat() {
    let mut group = TestGroup::with_voters(&[1, 2, 3]);
    let leader = group.run_until_leader_is_elected();
    // One follower's acknowledgment commits the entry, and the other's arrives after the commit.
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    for [watched, other] in [followers, [followers[1], followers[0]]] {
        let until = group.now + 1;
        group.raft(watched).request_commit_notices(until);
        for _ in 0..2 {
            let index = group.raft(leader).propose(Bytes::from("a")).unwrap().index;
            group.run_until_idle();
            assert_eq!(group.members[&watched].applied, index);
            assert!(group.members[&other].applied < index);
        }
        group.tick();
        group.run_until_idle();
    }
}

#[test]
fn commit_notice_is_sent_once_and_only_if_no_entries_carry_the_commit() {
    let mut raft = replica_with_log_terms(&[1]);
    let term = Term(elect_as_leader(&mut raft));
    let acknowledge = |raft: &mut Raft, index| {
        let outcome = AppendOutcome::Matches(LogIndex(index));
        let body = Body::AppendReply(AppendReply { round: 1, outcome, wants_commit_notices: true });
        raft.step(Message { from: id(2), to: id(1), term, body });
    };
    // Returns the number of entries and the commit index of each message to replica 2.
    let appends = |raft: &mut Raft| -> Vec<(usize, u64)> {
        let messages = run_until_idle(raft).into_iter().filter(|message| message.to == id(2));
        let describe = |message: Message| match message.body {
            Body::Append(append) => (append.entries.len(), append.commit.0),
            other => panic!("{other:?}"),
        };
        messages.map(describe).collect()
    };
    acknowledge(&mut raft, 2);
    raft.propose(Bytes::from("a")).unwrap();
    assert_eq!(appends(&mut raft), [(1, 2)]);
    acknowledge(&mut raft, 3);
    assert_eq!(appends(&mut raft), [(0, 3)]);
    acknowledge(&mut raft, 3);
    assert_eq!(appends(&mut raft), []);
}
