//! Tests of placement across regions, and of large clusters.

use super::*;
use crate::cluster::system::fixtures::{alter_regions_command, remove_node_command};
use crate::cluster::system::regions::RegionOptions;

/// Three regions of three nodes, each in its own zone.
const NINE_NODES: [&str; 9] =
    ["eu/a", "eu/b", "eu/c", "us/a", "us/b", "us/c", "ap/a", "ap/b", "ap/c"];

fn region_options(replicas: &str, leader_region: &str) -> RegionOptions {
    RegionOptions {
        replicas: Some(replicas.parse().unwrap()),
        leader_region: Some(leader_region.to_owned()),
        ..RegionOptions::default()
    }
}

/// Returns a cluster with the keyspace `k0`, whose shards have moved to the given regions.
fn cluster_with_keyspace(
    locations: &[&str],
    factor: u32,
    options: RegionOptions,
) -> ClusterFixture {
    let mut cluster = ClusterFixture::with_locations(locations);
    create_keyspaces(&mut cluster, &[(32, factor)]);
    cluster.apply(alter_regions_command("k0", options)).unwrap();
    cluster.complete_group_moves();
    cluster
}

/// Returns the distinct distributions of the shards' target nodes over regions, such as `eu=2,us=1`.
fn distributions(state: &SystemState) -> Vec<String> {
    let describe = |placement: &GroupPlacement| {
        let mut counts = BTreeMap::<&str, u32>::new();
        for node in placement.target_nodes() {
            *counts.entry(state.region_of(node)).or_default() += 1;
        }
        Vec::from_iter(counts.iter().map(|(region, count)| format!("{region}={count}"))).join(",")
    };
    state.groups().values().map(describe).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Checks that no shard has two replicas in a zone while another zone of that region has two fewer
/// and an unused node.
fn check_zones_within_regions(state: &SystemState) {
    let layout = state.active_layout();
    for placement in state.groups().values() {
        let nodes = placement.target_nodes();
        let (used, unused): (Vec<_>, Vec<_>) =
            layout.iter().partition(|member| nodes.contains(&member.node));
        let in_zone = |member: &RingMember| {
            used.iter().filter(|it| it.region == member.region && it.zone == member.zone).count()
        };
        for member in &used {
            let mut alternatives = unused.iter().filter(|other| other.region == member.region);
            assert!(alternatives.all(|other| in_zone(other) + 1 >= in_zone(member)), "{used:?}");
        }
    }
}

#[test]
fn replicas_follow_the_keyspace_and_change_online() {
    let mut cluster = cluster_with_keyspace(&NINE_NODES, 3, region_options("eu=2,us=1", "eu"));
    assert_eq!(distributions(&cluster.state), ["eu=2,us=1"]);
    for (replicas, leader_region, copies_per_shard) in
        [("ap=1,eu=2,us=2", "us", 2), ("ap=3", "ap", 2), ("eu=1,us=2", "us", 3)]
    {
        let options = region_options(replicas, leader_region);
        cluster.apply(alter_regions_command("k0", options)).unwrap();
        assert_eq!(distributions(&cluster.state), [replicas]);
        assert_eq!(replicas_to_copy(&cluster.state), 32 * copies_per_shard, "{replicas}");
        let first = NINE_NODES.iter().position(|it| it.starts_with(leader_region)).unwrap();
        let leaders = &leader_counts(&cluster.state)[first..first + 3];
        assert!(leaders.iter().sum::<usize>() == 32 && spread(leaders) <= 1, "{leaders:?}");
        cluster.complete_group_moves();
    }
}

#[test]
fn replicas_are_spread_over_regions_and_the_leader_region_gets_the_remainder() {
    let uneven = ["eu/a", "eu/b", "eu/c", "eu/d", "eu/e", "us/a", "us/b", "ap/a"];
    let cases = [
        (3, "", "ap=1,eu=1,us=1"),
        (1, "us", "us=1"),
        (4, "us", "ap=1,eu=1,us=2"),
        (7, "ap", "ap=1,eu=4,us=2"),
    ];
    for (factor, leader_region, expected) in cases {
        let cluster = cluster_with_keyspace(&uneven, factor, region_options("", leader_region));
        assert_eq!(distributions(&cluster.state), [expected]);
    }
}

#[test]
fn region_with_too_few_nodes_gets_its_replicas_when_a_node_joins() {
    let locations = ["eu/a", "eu/b", "us/a"];
    let mut cluster = cluster_with_keyspace(&locations, 3, region_options("eu=3", "eu"));
    assert_eq!(distributions(&cluster.state), ["eu=2"], "a confined keyspace stays confined");
    cluster.apply(register_node_command(4, 1, |member| member.region = "eu".to_owned())).unwrap();
    assert_eq!(distributions(&cluster.state), ["eu=3"]);
}

#[test]
fn leaders_move_to_other_regions_if_the_leader_region_is_removed() {
    let locations = ["eu/a", "us/a", "us/b"];
    let mut cluster = cluster_with_keyspace(&locations, 3, region_options("", "eu"));
    assert_eq!(leader_counts(&cluster.state), [32, 0, 0]);
    cluster.apply(remove_node_command(1)).unwrap();
    assert_eq!(leader_counts(&cluster.state), [16, 16]);
}

#[test]
fn leader_region_comes_first_in_the_preference_order() {
    let cluster = cluster_with_keyspace(&NINE_NODES, 3, region_options("ap=1,eu=2,us=2", "us"));
    let state = &cluster.state;
    for (group, placement) in state.groups() {
        let order = leader_preference_order(state, *group, placement.nodes());
        assert_eq!((order[0], order.len()), (placement.preferred_leader, 5));
        assert!(order[..2].iter().all(|node| state.region_of(*node) == "us"), "{order:?}");
    }
}

#[test]
fn leaders_stay_even_while_a_cluster_grows_to_fifty_nodes() {
    let mut cluster = ClusterFixture::with_zones(&["z1", "z2", "z0"]);
    create_keyspaces(&mut cluster, &[(32, 3), (32, 3), (32, 3)]);
    for node in 4..=50 {
        join(&mut cluster, node, &format!("z{}", node % 3), 8);
        cluster.complete_group_moves();
        let leaders = leader_counts(&cluster.state);
        assert!(spread(&leaders) <= 1, "{leaders:?}");
    }
}

#[test]
fn three_hundred_nodes_are_balanced_within_each_region() {
    let mut cluster = ClusterFixture::with_locations(&NINE_NODES);
    create_keyspaces(&mut cluster, &[(256, 3)]);
    cluster.apply(alter_regions_command("k0", region_options("eu=2,us=1", "eu"))).unwrap();
    // Add the members directly, because this test needs no ring.
    let state = &mut cluster.state;
    for node in 9..297 {
        let entry = state.members[&NodeId(node % 9 + 1)].clone();
        state.members_mut().insert(NodeId(node + 1), entry);
    }
    for (group, target) in plan_targets(state, PlanScope::Cluster) {
        state.groups.get_mut(&group).unwrap().set_target(target);
    }
    let in_eu = |counts: Vec<usize>| -> Vec<usize> {
        counts.chunks(9).flat_map(|nine| &nine[..3]).copied().collect()
    };
    assert_eq!(spread(&in_eu(replica_counts(state))), 1);
    assert_eq!(spread(&in_eu(leader_counts(state))), 1);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 50,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn regional_targets_hold_through_joins_and_are_stable(
        counts in (1_usize..4, 1_usize..4),
        joins in prop::collection::vec(("eu|us|ap", "[abc]", any::<bool>()), 1..10),
    ) {
        let options = region_options(&format!("eu={},us={}", counts.0, counts.1), "us");
        let mut cluster = cluster_with_keyspace(&["eu/a", "eu/a", "us/a"], 3, options);
        for (node, (region, zone, finish)) in (4..).zip(joins) {
            let command = register_node_command(node, 1, |member| {
                member.region = region;
                member.zone = zone;
            });
            cluster.apply(command).unwrap();
            let state = &cluster.state;
            let size = |name| state.active_layout().iter().filter(|it| it.region == name).count();
            let expected = format!("eu={},us={}", counts.0.min(size("eu")), counts.1.min(size("us")));
            prop_assert_eq!(distributions(state), [expected]);
            check_zones_within_regions(state);
            let mut leaders = state.groups().values().map(|it| it.preferred_leader);
            prop_assert!(leaders.all(|leader| state.region_of(leader) == "us"));
            if finish {
                cluster.complete_group_moves();
            }
        }
        cluster.complete_group_moves();
        let mut replanned = cluster.state.clone();
        for (group, target) in plan_targets(&cluster.state, PlanScope::Cluster) {
            replanned.groups.get_mut(&group).unwrap().set_target(target);
        }
        prop_assert_eq!(replanned, cluster.state);
    }
}
