//! The next life of a group that has lost most of its voters for good.

use super::*;

/// Replica 4, which goes on alone with all that replica 1 of three voters had: these terms.
fn survivor(terms: &[u64]) -> Raft {
    let mut former = replica(terms);
    former.commit_all();
    settle(&mut former);
    assert_eq!((former.applied(), former.is_leader()), (former.log().last_index(), false));
    let position = former.log().last().next_life();
    let membership = membership(&[4], &[]);
    let start = LogStart { position, membership, membership_index: position.index };
    let hard_state = HardState::default();
    let entries = Vec::new();
    let restored = Restored { hard_state, start, entries, applied: position.index };
    let mut raft = Raft::new(id(4), options(), restored, 7, 0);
    raft.tick(raft.deadline());
    settle(&mut raft);
    assert!(raft.is_leader() && raft.commit() == position.index.next(), "{raft:?}");
    raft
}

#[test]
fn whoever_comes_to_the_next_life_begins_with_a_snapshot() {
    // The first lacks entries of the survivor; the second has some that nobody else had.
    for last in [at(1, 1), at(9, 2)] {
        let mut raft = survivor(&[1, 1, 1]);
        let start = raft.log().start();
        let joined = raft.propose_membership(&target(&[4], &[2]), raft.log().membership_index());
        assert!(joined.unwrap().is_some());
        let sent = settle(&mut raft);
        let probe = sent.iter().find_map(|message| match &message.body {
            Body::Append(append) if message.to == id(2) => Some(append.previous.index.0),
            _ => None,
        });
        let term = raft.term();
        let body = rejected(probe.expect("a probe"), last);
        raft.step(Message { from: id(2), to: id(4), term, body });
        assert_eq!(raft.ready().snapshots_wanted, [(id(2), start.index)], "{last:?}");
    }
}

#[test]
fn a_leader_of_the_former_life_gives_up_when_it_hears_of_the_next() {
    let next = survivor(&[1, 1, 1]);
    let mut former = replica(&[1, 1, 1, 1]);
    lead(&mut former);
    tell(&mut former, 4, next.term().0, heartbeat(1, 0));
    assert_eq!((former.is_leader(), former.leader()), (false, Some(id(4))));
}

#[test]
fn positions_of_one_life_are_told_from_those_of_the_next() {
    let next = at(450, 2).next_life();
    let cases = [
        // A log that is compacted, in the first life and in the next.
        (at(0, 0), LogIndex(90_000), false),
        (next, LogIndex(next.index.0 + 90_000), false),
        // Replicas that had nothing, less than the survivor, and more.
        (at(0, 0), next.index, true),
        (at(300, 2), next.index, true),
        (at(90_000, 3), next.index, true),
        (next, next.next_life().index, true),
    ];
    for (position, start, expected) in cases {
        assert_eq!(position.is_outlived_by(start), expected, "{position:?} {start}");
    }
}
