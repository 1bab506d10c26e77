use super::*;
use crate::raft::LeaderRequestError;
use crate::types::LogIndex;

/// Maps each replica `n` to the node `100 + n`.
fn nodes_by_replica(replicas: &[u64]) -> BTreeMap<ReplicaId, NodeId> {
    replicas.iter().map(|&n| (ReplicaId(n), NodeId(100 + n))).collect()
}

fn replica_id_set(replicas: &[u64]) -> BTreeSet<ReplicaId> {
    replicas.iter().map(|&n| ReplicaId(n)).collect()
}

fn membership(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> Membership {
    Membership {
        voters: replica_id_set(voters),
        outgoing: replica_id_set(outgoing),
        learners: replica_id_set(learners),
        nodes: nodes_by_replica(&[voters, outgoing, learners].concat()),
    }
}

fn target_membership(voters: &[u64], learners: &[u64]) -> TargetMembership {
    TargetMembership { voters: nodes_by_replica(voters), learners: nodes_by_replica(learners) }
}

/// Returns the highest log index that a quorum of `membership` has stored. `matched` lists the
/// match index of each replica, starting with replica 1.
fn quorum_commit_index(membership: &Membership, matched: &[u64]) -> u64 {
    membership
        .highest_value_reached_by_quorum(|replica| LogIndex(matched[replica.0 as usize - 1]))
        .0
}

#[test]
fn commit_requires_majority_of_voters() {
    // An entry is committed once a majority of the voters store it (Ongaro 2014, section 3.5).
    let cases: [(&[u64], &[u64], u64); 9] = [
        (&[1], &[7], 7),
        (&[1, 2], &[7, 3], 3),
        (&[1, 2, 3], &[7, 3, 5], 5),
        (&[1, 2, 3], &[7, 0, 0], 0),
        (&[1, 2, 3], &[4, 4, 0], 4),
        (&[1, 2, 3, 4], &[9, 8, 7, 6], 7),
        (&[1, 2, 3, 4], &[9, 9, 0, 0], 0),
        (&[1, 2, 3, 4, 5], &[1, 5, 3, 2, 4], 3),
        (&[1, 3, 5], &[1, 9, 3, 9, 2], 2),
    ];
    for (voters, matched, expected) in cases {
        let membership = membership(voters, &[], &[]);
        assert_eq!(
            quorum_commit_index(&membership, matched),
            expected,
            "{voters:?} at {matched:?}"
        );
    }
}

#[test]
fn joint_commit_requires_both_majorities() {
    // In joint consensus, committing an entry needs a majority of both the new and the outgoing
    // voters (Ongaro 2014, section 4.3). Each case lists the new voters, the outgoing voters, the
    // match index of each replica, and the expected commit index.
    type ElectionCase<'a> = (&'a [u64], &'a [u64], &'a [u64], u64);
    let cases: [ElectionCase; 5] = [
        (&[1, 2, 3], &[4, 5, 6], &[9, 9, 9, 0, 0, 0], 0),
        (&[1, 2, 3], &[4, 5, 6], &[0, 0, 0, 9, 9, 9], 0),
        (&[1, 2, 3], &[4, 5, 6], &[9, 8, 0, 7, 6, 0], 6),
        (&[1, 2, 3], &[1, 2, 4], &[5, 4, 9, 0], 4),
        (&[1], &[1, 2, 3], &[9, 4, 2], 4),
    ];
    for (voters, outgoing, matched, expected) in cases {
        let membership = membership(voters, outgoing, &[]);
        assert_eq!(
            quorum_commit_index(&membership, matched),
            expected,
            "{voters:?}, {outgoing:?}: {matched:?}"
        );
    }
}

#[test]
fn learners_do_not_count_toward_quorums() {
    // Learners receive the log, but count toward neither commits nor elections (Ongaro 2014,
    // section 4.2.1).
    let membership = membership(&[1, 2, 3], &[], &[4, 5]);
    assert_eq!(quorum_commit_index(&membership, &[9, 1, 1, 9, 9]), 1);
    assert_eq!(tally_votes(&membership, &[(1, true), (4, true), (5, true)]), VoteResult::Pending);
    assert_eq!(
        tally_votes(&membership, &[(4, false), (5, false), (6, false)]),
        VoteResult::Pending
    );
    assert!(!membership.has_quorum(|replica| [1, 4, 5].contains(&replica.0)));
}

#[test]
fn membership_without_voters_has_no_quorum() {
    let empty = Membership::default();
    assert_eq!(empty.highest_value_reached_by_quorum(|_| LogIndex(7)), LogIndex(0));
    assert!(!empty.has_quorum(|_| true));
    assert_eq!(empty.tally_votes(&BTreeMap::new()), VoteResult::Lost);
    assert_eq!(empty.highest_value_reached_by_quorum(|_| Some(3)), None);
}

fn tally_votes(membership: &Membership, votes: &[(u64, bool)]) -> VoteResult {
    membership.tally_votes(&votes.iter().map(|&(n, granted)| (ReplicaId(n), granted)).collect())
}

#[test]
fn election_is_won_by_majority_and_lost_once_majority_is_impossible() {
    // A candidate wins with a majority of the votes, and loses once a majority is out of reach
    // (Ongaro 2014, section 3.4).
    let yes = true;
    let no = false;
    type ElectionCase<'a> = (&'a [u64], &'a [(u64, bool)], VoteResult);
    let cases: [ElectionCase; 10] = [
        (&[1], &[], VoteResult::Pending),
        (&[1], &[(1, yes)], VoteResult::Won),
        (&[1, 2], &[(1, yes)], VoteResult::Pending),
        (&[1, 2], &[(1, yes), (2, no)], VoteResult::Lost),
        (&[1, 2, 3], &[(1, yes)], VoteResult::Pending),
        (&[1, 2, 3], &[(1, yes), (3, yes)], VoteResult::Won),
        (&[1, 2, 3], &[(1, yes), (2, no)], VoteResult::Pending),
        (&[1, 2, 3], &[(1, yes), (2, no), (3, no)], VoteResult::Lost),
        (&[1, 2, 3, 4], &[(1, yes), (2, no), (3, no)], VoteResult::Lost),
        (&[1, 2, 3, 4, 5], &[(1, yes), (2, no), (3, no)], VoteResult::Pending),
    ];
    for (voters, votes, expected) in cases {
        assert_eq!(
            tally_votes(&membership(voters, &[], &[]), votes),
            expected,
            "{voters:?}: {votes:?}"
        );
    }
}

#[test]
fn joint_election_requires_both_majorities() {
    // In joint consensus, a candidate needs a majority of both the new and the outgoing voters
    // (Ongaro 2014, section 4.3).
    let joint = membership(&[1, 4, 5], &[1, 2, 3], &[]);
    let yes = true;
    let no = false;
    let cases: [(&[(u64, bool)], VoteResult); 5] = [
        (&[(1, yes), (2, yes), (3, yes)], VoteResult::Pending),
        (&[(1, yes), (4, yes), (5, yes)], VoteResult::Pending),
        (&[(1, yes), (2, yes), (4, yes)], VoteResult::Won),
        (&[(1, yes), (2, yes), (4, no), (5, no)], VoteResult::Lost),
        (&[(1, yes), (4, yes), (2, no), (3, no)], VoteResult::Lost),
    ];
    for (votes, expected) in cases {
        assert_eq!(tally_votes(&joint, votes), expected, "{votes:?}");
    }
}

#[test]
fn joint_membership_reports_roles_and_nodes() {
    let joint = membership(&[1, 2], &[2, 3], &[4]);
    assert!(joint.is_joint() && !membership(&[1, 2], &[], &[4]).is_joint());
    assert_eq!(joint.replicas(), replica_id_set(&[1, 2, 3, 4]));
    let voters: Vec<u64> = (0..6).filter(|&n| joint.is_voter(ReplicaId(n))).collect();
    let contained: Vec<u64> = (0..6).filter(|&n| joint.contains(ReplicaId(n))).collect();
    assert_eq!((voters, contained), (vec![1, 2, 3], vec![1, 2, 3, 4]));
    assert_eq!(joint.node_hosting(ReplicaId(4)), Some(NodeId(104)));
    assert_eq!(joint.node_hosting(ReplicaId(5)), None);
}

#[test]
fn initial_membership_has_only_voters() {
    assert_eq!(Membership::initial(nodes_by_replica(&[1, 2, 3])), membership(&[1, 2, 3], &[], &[]));
}

#[test]
fn single_voter_change_skips_joint_consensus() {
    // Adding or removing one voter keeps the old and new majorities overlapping, so no joint
    // membership is needed (Ongaro 2014, section 4.1).
    let start = membership(&[1, 2, 3], &[], &[4]);
    let cases: [(&[u64], &[u64]); 7] = [
        (&[1, 2, 3, 5], &[4]),
        (&[1, 2], &[4]),
        (&[1, 2, 3, 4], &[]),
        (&[1, 2], &[3, 4]),
        (&[1, 2, 3], &[]),
        (&[1, 2, 3], &[5, 6]),
        (&[1, 2, 3, 4], &[5]),
    ];
    for (voters, learners) in cases {
        let next = start.next_membership_toward(&target_membership(voters, learners));
        assert_eq!(next, Ok(Some(membership(voters, &[], learners))), "{voters:?} {learners:?}");
    }
}

#[test]
fn multi_voter_change_uses_joint_consensus() {
    // Changing more than one voter requires joint consensus (Ongaro 2014, section 4.3). Replacing a
    // voter counts as two changes: an addition and a removal.
    let start = membership(&[1, 2, 3], &[], &[4]);
    let cases: [(&[u64], &[u64]); 6] = [
        (&[1, 2, 4], &[]),
        (&[1, 2, 5], &[4]),
        (&[1], &[]),
        (&[1, 2, 3, 5, 6], &[4]),
        (&[5, 6, 7], &[]),
        (&[4], &[1, 2, 3]),
    ];
    for (voters, learners) in cases {
        let joint = start.next_membership_toward(&target_membership(voters, learners));
        let joint = joint.expect("the target is valid").expect("the membership changes");
        assert_eq!(joint, membership(voters, &[1, 2, 3], learners), "{voters:?} {learners:?}");
        assert_eq!(
            joint.membership_after_joint_consensus(),
            Some(membership(voters, &[], learners))
        );
    }
}

#[test]
fn change_to_current_membership_is_a_no_op() {
    let start = membership(&[1, 2, 3], &[], &[4]);
    assert_eq!(start.next_membership_toward(&target_membership(&[1, 2, 3], &[4])), Ok(None));
    assert_eq!(start.membership_after_joint_consensus(), None);
}

#[test]
fn demoted_voter_votes_until_joint_consensus_ends() {
    let start = membership(&[1, 2, 3], &[], &[]);
    let joint = start
        .next_membership_toward(&target_membership(&[1, 4], &[3]))
        .expect("the target is valid")
        .expect("the membership changes");
    assert!(joint.is_voter(ReplicaId(3)) && joint.learners.contains(&ReplicaId(3)));
    assert_eq!(tally_votes(&joint, &[(1, true), (4, true)]), VoteResult::Pending);
    assert_eq!(tally_votes(&joint, &[(1, true), (4, true), (3, true)]), VoteResult::Won);
    let final_membership = joint.membership_after_joint_consensus().expect("joint");
    assert!(final_membership.contains(ReplicaId(3)) && !final_membership.is_voter(ReplicaId(3)));
    assert!(
        !final_membership.contains(ReplicaId(2))
            && final_membership.node_hosting(ReplicaId(2)).is_none()
    );
}

#[test]
fn invalid_target_membership_is_rejected() {
    let simple = membership(&[1, 2, 3], &[], &[4]);
    let joint = membership(&[1], &[1, 2, 3], &[]);
    let moved = |replica: u64| LeaderRequestError::NodeChanged {
        replica: ReplicaId(replica),
        from: NodeId(100 + replica),
        to: NodeId(9),
    };
    let elsewhere = |replica: u64| [(ReplicaId(replica), NodeId(9))].into();
    let cases: [(&Membership, TargetMembership, LeaderRequestError); 6] = [
        (&joint, target_membership(&[1], &[]), LeaderRequestError::InJointConsensus),
        (&simple, target_membership(&[], &[1]), LeaderRequestError::NoVoters),
        (
            &simple,
            target_membership(&[1, 2], &[2]),
            LeaderRequestError::VoterAndLearner { replica: ReplicaId(2) },
        ),
        (
            &simple,
            TargetMembership { voters: elsewhere(2), learners: nodes_by_replica(&[]) },
            moved(2),
        ),
        (
            &simple,
            TargetMembership { voters: elsewhere(4), learners: nodes_by_replica(&[]) },
            moved(4),
        ),
        (
            &simple,
            TargetMembership { voters: nodes_by_replica(&[1]), learners: elsewhere(4) },
            moved(4),
        ),
    ];
    for (membership, target, expected) in cases {
        assert_eq!(membership.next_membership_toward(&target), Err(expected), "{target:?}");
    }
}
