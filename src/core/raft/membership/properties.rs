//! Property tests that check quorum calculations against their definition, over all subsets of six
//! replicas.

use proptest::prelude::*;

use super::*;
use crate::types::LogIndex;

/// A set of replicas as a bitmask, in which bit `n` represents replica `n`.
type ReplicaBitmask = u8;

/// The number of replicas from which memberships are drawn.
const UNIVERSE: u64 = 6;
const ALL: ReplicaBitmask = (1 << UNIVERSE) - 1;

fn replicas_in_bitmask(set: ReplicaBitmask) -> impl Iterator<Item = ReplicaId> {
    (0..UNIVERSE).filter(move |n| set & (1 << n) != 0).map(ReplicaId)
}

fn contains_replica(set: ReplicaBitmask, replica: ReplicaId) -> bool {
    set & (1 << replica.0) != 0
}

fn target_membership(voters: ReplicaBitmask, learners: ReplicaBitmask) -> TargetMembership {
    let nodes =
        |set| replicas_in_bitmask(set).map(|replica| (replica, NodeId(replica.0))).collect();
    TargetMembership { voters: nodes(voters), learners: nodes(learners & !voters) }
}

/// Returns whether `set` contains more than half of each of the membership's voter sets. This is
/// the reference definition of a quorum, written independently of the code under test.
fn is_quorum(membership: &Membership, set: ReplicaBitmask) -> bool {
    let majority = |voters: &BTreeSet<ReplicaId>| {
        2 * voters.iter().filter(|replica| contains_replica(set, **replica)).count() > voters.len()
    };
    majority(&membership.voters)
        && (membership.outgoing.is_empty() || majority(&membership.outgoing))
}

fn all_quorums_of(membership: &Membership) -> Vec<ReplicaBitmask> {
    (0..=ALL).filter(|&set| is_quorum(membership, set)).collect()
}

fn quorums_intersect(one: &Membership, other: &Membership) -> bool {
    let others = all_quorums_of(other);
    all_quorums_of(one).iter().all(|one| others.iter().all(|other| one & other != 0))
}

prop_compose! {
    fn target_membership_strategy()(voters in 1..=ALL, learners in 0..=ALL) -> TargetMembership {
        target_membership(voters, learners)
    }
}

prop_compose! {
    fn non_joint_membership_strategy()(target in target_membership_strategy()) -> Membership {
        let initial = Membership::initial(target.voters.clone());
        initial.next_membership_toward(&target).expect("the target is valid").unwrap_or(initial)
    }
}

prop_compose! {
    /// Generates simple and joint memberships.
    fn any_membership_strategy()(before in non_joint_membership_strategy(), target in target_membership_strategy()) -> Membership {
        before.next_membership_toward(&target).expect("the target is valid").unwrap_or(before)
    }
}

proptest! {
    #[test]
    fn quorums_of_one_membership_intersect(membership in any_membership_strategy()) {
        prop_assert!(quorums_intersect(&membership, &membership));
    }

    #[test]
    fn quorums_intersect_across_each_step_of_a_change(before in non_joint_membership_strategy(), target in target_membership_strategy()) {
        let Some(next) = before.next_membership_toward(&target).expect("the target is valid") else {
            return Ok(());
        };
        prop_assert!(quorums_intersect(&before, &next));
        let Some(after) = next.membership_after_joint_consensus() else { return Ok(()) };
        prop_assert!(quorums_intersect(&next, &after));
    }

    #[test]
    fn membership_change_ends_at_the_target_membership(before in non_joint_membership_strategy(), target in target_membership_strategy()) {
        let next = before.next_membership_toward(&target).expect("the target is valid").unwrap_or(before);
        let after = next.membership_after_joint_consensus().unwrap_or_else(|| next.clone());
        prop_assert_eq!(after.next_membership_toward(&target), Ok(None));
        for membership in [next, after] {
            let located: BTreeSet<ReplicaId> = membership.nodes.keys().copied().collect();
            prop_assert_eq!(located, membership.replicas());
        }
    }

    #[test]
    fn quorum_index_is_the_highest_index_stored_by_a_quorum(
        membership in any_membership_strategy(),
        matched in prop::collection::vec(0u64..8, UNIVERSE as usize),
    ) {
        let holders = |index: u64| (0..UNIVERSE)
            .filter(|n| matched[*n as usize] >= index)
            .fold(0, |set, n| set | (1 << n));
        let expected = (0..8).filter(|&index| is_quorum(&membership, holders(index))).max();
        let index = membership.highest_value_reached_by_quorum(|replica| LogIndex(matched[replica.0 as usize]));
        prop_assert_eq!(Some(index.0), expected);
    }

    #[test]
    fn vote_tally_matches_quorum_definition(
        membership in any_membership_strategy(),
        granted in 0..=ALL,
        rejected in 0..=ALL,
    ) {
        let rejected = rejected & !granted;
        let votes = |set: ReplicaBitmask, vote: bool| replicas_in_bitmask(set).map(move |replica| (replica, vote));
        let known = votes(granted, true).chain(votes(rejected, false)).collect();
        let expected = match (is_quorum(&membership, granted), is_quorum(&membership, !rejected)) {
            (true, _) => VoteResult::Won,
            (false, true) => VoteResult::Pending,
            (false, false) => VoteResult::Lost,
        };
        prop_assert_eq!(membership.tally_votes(&known), expected);
        prop_assert_eq!(
            membership.has_quorum(|replica| contains_replica(granted, replica)),
            expected == VoteResult::Won
        );
    }
}
