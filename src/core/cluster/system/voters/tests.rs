//! Table-driven and property tests of voter selection.

use proptest::prelude::*;

use super::*;
use crate::cluster::system::SystemCommand;
use crate::cluster::system::fixtures::{
    ClusterFixture, node_id_set, register_node_command, remove_node_command,
};
use crate::types::Incarnation;

/// Returns the membership in which the given nodes vote, using their current replica IDs.
fn membership_with_voters(
    cluster: &ClusterFixture,
    voters: impl IntoIterator<Item = u64>,
) -> Membership {
    let all = cluster.state.members().iter();
    let all = all.map(|(node, entry)| (entry.system_replica, *node)).collect::<BTreeMap<_, _>>();
    let chosen = node_id_set(voters);
    let voters = all.iter().filter(|(_, node)| chosen.contains(node)).map(|(replica, _)| *replica);
    Membership { voters: voters.collect(), nodes: all, ..Membership::default() }
}

/// Returns the membership after `target` has been reached.
fn membership_from_target(target: &TargetMembership) -> Membership {
    let all = target.voters.iter().chain(&target.learners);
    Membership {
        voters: target.voters.keys().copied().collect(),
        outgoing: BTreeSet::new(),
        learners: target.learners.keys().copied().collect(),
        nodes: all.map(|(replica, node)| (*replica, *node)).collect(),
    }
}

fn voting_nodes(target: &TargetMembership) -> BTreeSet<NodeId> {
    target.voters.values().copied().collect()
}

/// A test case for voter selection. It holds the zone of each node, the nodes that are up, the
/// current voters, and the expected voters.
type VoterSelectionCase = (&'static [&'static str], &'static [u64], &'static [u64], &'static [u64]);

#[test]
fn voter_selection_depends_on_zones_liveness_and_current_voters() {
    let cases: [VoterSelectionCase; 16] = [
        // The number of voters grows with the number of live members.
        (&[""], &[1], &[1], &[1]),
        (&["", ""], &[1, 2], &[1], &[1]),
        (&["", "", ""], &[1, 2, 3], &[1], &[1, 2, 3]),
        (&["", "", ""], &[1, 2], &[1], &[1]),
        (&["", "", "", ""], &[1, 2, 3, 4], &[2, 3, 4], &[2, 3, 4]),
        (&["", "", "", "", ""], &[1, 2, 3, 4, 5], &[2, 3, 4], &[1, 2, 3, 4, 5]),
        (&["", "", "", "", ""], &[1, 2, 3, 4], &[2, 3, 4], &[2, 3, 4]),
        (&["", "", "", "", "", "", ""], &[1, 2, 3, 4, 5, 6, 7], &[3, 4, 5, 6, 7], &[3, 4, 5, 6, 7]),
        // Dead voters are replaced, but only by live members.
        (&["", "", "", ""], &[1, 2, 4], &[1, 2, 3], &[1, 2, 4]),
        (&["", "", ""], &[1, 2], &[1, 2, 3], &[1, 2, 3]),
        (&["", "", "", "", ""], &[1, 2, 3], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]),
        // Without a live majority, nothing changes.
        (&["", "", "", ""], &[1, 4], &[1, 2, 3], &[1, 2, 3]),
        // One voter per zone if there are enough zones, otherwise as even as possible.
        (&["a", "a", "b", "c"], &[1, 2, 3, 4], &[1, 2, 3], &[1, 3, 4]),
        (&["a", "a", "b", "b"], &[1, 2, 3, 4], &[2, 4, 1], &[1, 2, 4]),
        (&["a", "a", "a", "b", "b", "c"], &[1, 2, 3, 4, 5, 6], &[3, 4, 6], &[1, 3, 4, 5, 6]),
        (&["a", "b", "c", "a"], &[1, 3, 4], &[1, 2, 3], &[1, 3, 4]),
    ];
    for (zones, up, voters, expected) in cases {
        let cluster = ClusterFixture::with_zones(zones);
        let current = membership_with_voters(&cluster, voters.iter().copied());
        let target = choose_voters(&cluster.state, &node_id_set(up.iter().copied()), &current);
        let expected = node_id_set(expected.iter().copied());
        assert_eq!(voting_nodes(&target), expected, "{zones:?} up {up:?} voters {voters:?}");
        assert_eq!(target.learners.len(), zones.len() - expected.len());
    }
}

#[test]
fn voters_span_regions_and_then_their_zones() {
    let cases: [VoterSelectionCase; 4] = [
        // Five voters would give `eu` a majority.
        (&["eu/a", "eu/b", "eu/c", "us/a", "ap/a"], &[1, 2, 3, 4, 5], &[1, 2, 3], &[1, 4, 5]),
        // Zones with the same name in different regions are different zones.
        (
            &["eu/a", "eu/a", "eu/b", "us/a", "us/b", "us/c", "ap/a"],
            &[1, 2, 3, 4, 5, 6, 7],
            &[1, 2, 3],
            &[1, 3, 4, 5, 7],
        ),
        // The voters of a region that is down are replaced.
        (
            &["eu/a", "eu/b", "eu/c", "us/a", "us/b", "ap/a"],
            &[1, 2, 3, 4, 5],
            &[1, 2, 4, 5, 6],
            &[1, 2, 3, 4, 5],
        ),
        (&["eu/a", "eu/b", "eu/c", "us/a"], &[1, 2, 3, 4], &[1, 2, 3], &[1, 2, 4]),
    ];
    for (locations, up, voters, expected) in cases {
        let cluster = ClusterFixture::with_locations(locations);
        let current = membership_with_voters(&cluster, voters.iter().copied());
        let target = choose_voters(&cluster.state, &node_id_set(up.iter().copied()), &current);
        assert_eq!(voting_nodes(&target), node_id_set(expected.iter().copied()), "{locations:?}");
    }
}

#[test]
fn removing_a_voter_shrinks_the_voter_set() {
    let mut cluster = ClusterFixture::with_nodes(3);
    let current = membership_with_voters(&cluster, 1..=3);
    cluster.apply(remove_node_command(1)).unwrap();
    let target = choose_voters(&cluster.state, &node_id_set([2, 3]), &current);
    assert_eq!(voting_nodes(&target), node_id_set([2]));
    assert_eq!(target.learners.values().copied().collect::<BTreeSet<_>>(), node_id_set([3]));
    let target = choose_voters(&cluster.state, &node_id_set([3]), &current);
    assert_eq!(target.voters, current_voters(&current), "one live voter is not a majority");
    let target = choose_voters(&cluster.state, &node_id_set([1, 3]), &current);
    assert_eq!(
        voting_nodes(&target),
        node_id_set([3]),
        "the removed voter can still vote for its removal"
    );
}

#[test]
fn leaving_node_is_demoted_once_it_holds_no_data() {
    let mut cluster = ClusterFixture::with_nodes(6);
    cluster.complete_all_moves();
    let current = membership_with_voters(&cluster, 2..=6);
    let up = node_id_set(1..=6);
    let leave = SystemCommand::ChangeRing {
        join: BTreeSet::new(),
        leave: node_id_set(4..=6),
        replace: BTreeMap::new(),
        expected_epoch: None,
    };
    cluster.apply(leave).unwrap();
    let target = choose_voters(&cluster.state, &up, &current);
    assert_eq!(voting_nodes(&target), node_id_set(2..=6), "the leaving nodes still own partitions");
    cluster.complete_all_moves();
    assert_eq!(cluster.state.reason_cannot_retire(NodeId(4)), None);
    let target = choose_voters(&cluster.state, &up, &current);
    assert_eq!(voting_nodes(&target), node_id_set(1..=3));
    assert_eq!(target.learners.len(), 3, "demoted nodes remain learners");
    let target = choose_voters(&cluster.state, &node_id_set(4..=6), &current);
    assert_eq!(voting_nodes(&target), node_id_set(2..=6), "no remaining node is up");
}

#[test]
fn voter_is_replaced_by_its_new_incarnation() {
    let mut cluster = ClusterFixture::with_nodes(3);
    let current = membership_with_voters(&cluster, 1..=3);
    cluster
        .apply(register_node_command(2, 2, |member| member.incarnation = Incarnation(8)))
        .unwrap();
    let target = choose_voters(&cluster.state, &node_id_set(1..=3), &current);
    assert_eq!(membership_from_target(&target), membership_with_voters(&cluster, 1..=3));
    assert!(!current.voters.contains(&cluster.state.members()[&NodeId(2)].system_replica));
    let target = choose_voters(&cluster.state, &node_id_set(1..=2), &current);
    assert_eq!(
        target.voters,
        current_voters(&current),
        "the previous incarnation's vote does not count"
    );
}

/// Returns the cost of a set of voters, to be compared lexicographically. The components are the
/// number of chosen nodes that are down, the imbalance across zones, and the number of chosen nodes
/// that are not currently voters.
fn voter_set_cost(chosen: &[&VoterCandidate]) -> (usize, usize, usize) {
    let mut zones: BTreeMap<_, usize> = BTreeMap::new();
    for candidate in chosen {
        *zones.entry(&candidate.zone).or_default() += 1;
    }
    let dead = chosen.iter().filter(|candidate| !candidate.is_up).count();
    let new = chosen.iter().filter(|candidate| !candidate.is_voter).count();
    (dead, zones.values().map(|count| count * count).sum(), new)
}

/// Returns the minimum cost over all subsets of `count` candidates.
fn min_voter_set_cost(candidates: &[VoterCandidate], count: usize) -> (usize, usize, usize) {
    let subsets = (0_u32..1 << candidates.len()).filter(|set| set.count_ones() as usize == count);
    let costs = subsets.map(|set| {
        let all = candidates.iter().enumerate();
        let chosen: Vec<&VoterCandidate> = all
            .filter(|(index, _)| set & (1 << index) != 0)
            .map(|(_, candidate)| candidate)
            .collect();
        voter_set_cost(&chosen)
    });
    costs.min().unwrap()
}

/// Generates up to eight nodes, each with its zone, whether it is up, and whether it votes.
fn arbitrary_voter_scenario() -> impl Strategy<Value = Vec<(&'static str, bool, bool)>> {
    let zone = prop::sample::select(vec!["", "a", "b", "c"]);
    prop::collection::vec((zone, prop::bool::weighted(0.75), any::<bool>()), 1..=8)
}

fn node_numbers_where_true(flags: impl Iterator<Item = bool>) -> Vec<u64> {
    (1..).zip(flags).filter(|(_, flag)| *flag).map(|(number, _)| number).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn chosen_voter_set_has_minimum_cost(scenario in arbitrary_voter_scenario()) {
        let zones: Vec<&str> = scenario.iter().map(|(zone, _, _)| *zone).collect();
        let cluster = ClusterFixture::with_zones(&zones);
        let up = node_id_set(node_numbers_where_true(scenario.iter().map(|(_, up, _)| *up)));
        let current = membership_with_voters(&cluster, node_numbers_where_true(scenario.iter().map(|(_, _, votes)| *votes)));
        let target = choose_voters(&cluster.state, &up, &current);

        let all = target.voters.iter().chain(&target.learners);
        let members = cluster.state.members().iter();
        let expected = members.map(|(node, entry)| (entry.system_replica, *node));
        let expected: BTreeMap<ReplicaId, NodeId> = expected.collect();
        prop_assert_eq!(all.map(|(r, n)| (*r, *n)).collect::<BTreeMap<_, _>>(), expected);

        if !has_live_majority(&cluster.state, &up, &current) {
            prop_assert_eq!(target.voters, current_voters(&current));
            return Ok(());
        }
        let count = target.voters.len();
        prop_assert!(count % 2 == 1 && count <= zones.len().min(MAX_VOTERS));
        let live = target.voters.values().filter(|node| up.contains(node)).count();
        prop_assert!(2 * live > count, "{live} of {count} are up");

        let candidates = voter_candidates(&cluster.state, &up, &current);
        let chosen: Vec<&VoterCandidate> = candidates
            .iter()
            .filter(|candidate| target.voters.contains_key(&candidate.replica))
            .collect();
        prop_assert_eq!(chosen.len(), count, "a node that is down must not become a voter");
        prop_assert_eq!(voter_set_cost(&chosen), min_voter_set_cost(&candidates, count));
        let more = count + 2;
        prop_assert!(
            more > candidates.len().min(MAX_VOTERS) || more > 2 * up.len() - 1,
            "{count} voters are too few for {candidates:?}"
        );

        let again = choose_voters(&cluster.state, &up, &membership_from_target(&target));
        prop_assert_eq!(again, target);
    }

    #[test]
    fn no_one_of_three_regions_has_a_majority(
        scenario in prop::collection::vec(("(eu|us|ap|sa)/[ab]?", prop::bool::weighted(0.8)), 3..=8),
    ) {
        let locations: Vec<&str> = scenario.iter().map(|(location, _)| location.as_str()).collect();
        let cluster = ClusterFixture::with_locations(&locations);
        let state = &cluster.state;
        let mut up = node_id_set(node_numbers_where_true(scenario.iter().map(|(_, up)| *up)));
        up.insert(NodeId(1));
        let target = choose_voters(state, &up, &membership_with_voters(&cluster, [1]));
        let regions: BTreeSet<&str> = up.iter().map(|node| state.region_of(*node)).collect();
        for region in regions.iter().filter(|_| regions.len() >= 3) {
            let voters = target.voters.values().filter(|node| state.region_of(**node) == *region);
            prop_assert!(2 * voters.count() < target.voters.len(), "{:?}", target.voters);
        }
        prop_assert_eq!(choose_voters(state, &up, &membership_from_target(&target)), target);
    }

    #[test]
    fn flapping_node_changes_at_most_one_voter(
        scenario in arbitrary_voter_scenario(),
        flapping in 1_u64..=8,
    ) {
        // Another node replaces the flapping node as a voter. The cluster has no zones, so the
        // replacement should stay a voter when the flapping node returns.
        let cluster = ClusterFixture::with_nodes(scenario.len());
        let flapping = NodeId(flapping.min(scenario.len() as u64));
        let all = node_id_set(1..=scenario.len() as u64);
        let first = choose_voters(&cluster.state, &all, &membership_with_voters(&cluster, [1]));
        let without = all.iter().copied().filter(|node| *node != flapping).collect();
        let second = choose_voters(&cluster.state, &without, &membership_from_target(&first));
        let third = choose_voters(&cluster.state, &all, &membership_from_target(&second));
        prop_assert_eq!(voting_nodes(&third), voting_nodes(&second));
        let changed = voting_nodes(&first).difference(&voting_nodes(&second)).count();
        prop_assert!(changed <= 1);
    }
}
