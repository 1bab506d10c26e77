//! Heartbeats to the learners of a large group.

use super::group::TestGroup;
use super::*;

const VOTERS: [u64; 3] = [1, 2, 3];
const LEARNER: u64 = 4;

/// Returns an idle group with three voters and `replicas` replicas in total, and its leader.
fn idle_group(replicas: u64) -> (TestGroup, u64) {
    let learners: Vec<u64> = (LEARNER..=replicas).collect();
    let mut group = TestGroup::new(&VOTERS, &learners, test_raft_options(), 1);
    let leader = group.run_until_leader_is_elected();
    run_ticks(&mut group, ELECTION_TICKS);
    let current = group.raft(leader).log.membership_index();
    group.raft(leader).propose_membership(&target_membership(&VOTERS, &learners), current).unwrap();
    run_ticks(&mut group, 2 * ELECTION_TICKS);
    (group, leader)
}

fn run_ticks(group: &mut TestGroup, ticks: u64) {
    for _ in 0..ticks {
        group.tick();
        group.run_until_idle();
    }
}

#[test]
fn only_the_learners_of_a_large_group_receive_fewer_heartbeats() {
    for (replicas, expected) in [(15, 30), (16, 15), (60, 5)] {
        let (mut group, leader) = idle_group(replicas);
        let voter = leader % 3 + 1;
        let mut recipients = Vec::new();
        for _ in 0..60 {
            group.tick();
            assert_eq!(group.raft(LEARNER).leader(), Some(id(leader)));
            group.process_one_ready_batch(leader);
            recipients.extend(group.network.iter().map(|message| message.to));
            group.run_until_idle();
        }
        let count = |replica| recipients.iter().filter(|to| **to == id(replica)).count();
        assert_eq!((count(voter), count(LEARNER)), (30, expected), "{replicas} replicas");
    }
}

#[test]
fn learner_of_a_large_group_learns_of_a_commit_with_the_next_round() {
    let (mut group, leader) = idle_group(48);
    for _ in 0..3 {
        let position = group.raft(leader).propose(Bytes::from_static(b"command")).unwrap();
        group.run_until_idle();
        run_ticks(&mut group, test_raft_options().heartbeat_ticks);
        assert_eq!(group.raft(LEARNER).commit_index(), position.index);
    }
}
