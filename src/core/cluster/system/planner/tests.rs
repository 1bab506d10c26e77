//! Tests of the placement planner: balance, zones, movement and scale.

mod regions;

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::cluster::system::SystemCommand;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_sharded_keyspace_command, drop_keyspace_command, node_id_set,
    register_node_command, set_replication_factor_command,
};
use crate::cluster::system::group_moves::pending_group_moves;
use crate::cluster::system::keyspace::MAX_TOTAL_SHARDS;
use crate::cluster::system::placement::GroupPlacement;
use crate::ring::RingMember;
use crate::types::KeyspaceId;

/// Creates a keyspace for each pair of a shard count and N. They are named `k0`, `k1` and so on.
fn create_keyspaces(cluster: &mut ClusterFixture, keyspaces: &[(u32, u32)]) {
    for (number, (shards, factor)) in keyspaces.iter().enumerate() {
        let name = format!("k{number}");
        cluster.apply(create_sharded_keyspace_command(&name, *shards, *factor)).unwrap();
    }
}

fn join(cluster: &mut ClusterFixture, node: u64, zone: &str, vnodes: u32) {
    let command = register_node_command(node, 1, |member| {
        member.zone = zone.to_owned();
        member.vnodes = vnodes;
    });
    cluster.apply(command).unwrap();
}

fn leave_command(node: u64) -> SystemCommand {
    SystemCommand::ChangeRing {
        join: BTreeSet::new(),
        leave: node_id_set([node]),
        replace: BTreeMap::new(),
        expected_epoch: None,
    }
}

/// Counts, for each node on the ring, the groups for which `has` is true.
fn count_per_node(
    state: &SystemState,
    has: impl Fn(GroupId, &GroupPlacement, NodeId) -> bool,
) -> Vec<usize> {
    let count = |member: &RingMember| {
        state.groups().iter().filter(|(id, placement)| has(**id, placement, member.node)).count()
    };
    state.active_layout().iter().map(count).collect()
}

fn replica_counts(state: &SystemState) -> Vec<usize> {
    count_per_node(state, |_, placement, node| placement.target_nodes().contains(&node))
}

fn leader_counts(state: &SystemState) -> Vec<usize> {
    count_per_node(state, |_, placement, node| placement.preferred_leader == node)
}

fn spread(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

/// Returns the number of replicas that the pending moves create.
fn replicas_to_copy(state: &SystemState) -> usize {
    let copies = |placement: &GroupPlacement| {
        placement.target_nodes().difference(&placement.nodes()).count()
    };
    state.groups().values().map(copies).sum()
}

/// Checks that every group has N target nodes on the ring, spread evenly over the zones, and that
/// one of them is the preferred leader.
fn check_targets(state: &SystemState) {
    let layout = state.active_layout();
    for (group, placement) in state.groups() {
        let nodes = placement.target_nodes();
        let factor = state.keyspace(group.keyspace).unwrap().replication.factor as usize;
        let (used, unused): (Vec<_>, Vec<_>) =
            layout.iter().partition(|member| nodes.contains(&member.node));
        assert_eq!((nodes.len(), used.len()), (factor.min(layout.len()), nodes.len()), "{group}");
        assert!(nodes.contains(&placement.preferred_leader), "{group}: {placement:?}");
        let in_zone = |member: &&RingMember| {
            let is_same = |other: &&&RingMember| {
                other.node == member.node || (other.zone == member.zone && !other.zone.is_empty())
            };
            used.iter().filter(is_same).count()
        };
        let most = used.iter().map(in_zone).max().unwrap();
        assert!(unused.iter().all(|member| in_zone(member) + 1 >= most), "{group}: {used:?}");
    }
}

fn arbitrary_keyspaces() -> impl Strategy<Value = Vec<(u32, u32)>> {
    let shards = prop::sample::select(vec![1_u32, 1, 2, 4, 16, 32]);
    prop::collection::vec((shards, prop::sample::select(vec![1_u32, 2, 3, 3, 5])), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 100,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn new_keyspaces_are_balanced_without_moves(
        nodes in 1_usize..10,
        keyspaces in arbitrary_keyspaces(),
    ) {
        let mut cluster = ClusterFixture::with_nodes(nodes);
        create_keyspaces(&mut cluster, &keyspaces);
        let state = &cluster.state;
        check_targets(state);
        prop_assert!(state.groups().values().all(|placement| !placement.is_moving()));
        prop_assert!(spread(&replica_counts(state)) <= 1, "{:?}", replica_counts(state));
        prop_assert!(spread(&leader_counts(state)) <= 3, "{:?}", leader_counts(state));
    }

    #[test]
    fn join_moves_only_the_share_of_the_new_node(
        nodes in 5_usize..10,
        keyspaces in arbitrary_keyspaces(),
    ) {
        let mut cluster = ClusterFixture::with_nodes(nodes);
        create_keyspaces(&mut cluster, &keyspaces);
        join(&mut cluster, 20, "", 8);
        let state = &cluster.state;
        check_targets(state);
        let counts = replica_counts(state);
        prop_assert!(spread(&counts) <= 1, "{counts:?}");
        prop_assert_eq!(replicas_to_copy(state), counts[nodes]);
        prop_assert!(spread(&leader_counts(state)) <= 3, "{:?}", leader_counts(state));
    }

    #[test]
    fn leave_moves_little_more_than_the_replicas_of_the_node(
        nodes in 6_usize..10,
        keyspaces in arbitrary_keyspaces(),
    ) {
        let mut cluster = ClusterFixture::with_nodes(nodes);
        create_keyspaces(&mut cluster, &keyspaces);
        let held = replica_counts(&cluster.state)[1];
        cluster.apply(leave_command(2)).unwrap();
        let state = &cluster.state;
        check_targets(state);
        prop_assert!(spread(&replica_counts(state)) <= 1, "{:?}", replica_counts(state));
        let copies = replicas_to_copy(state);
        prop_assert!(copies <= held + held / 2 + 2, "{copies} copies for {held} replicas");
        prop_assert!(spread(&leader_counts(state)) <= 3, "{:?}", leader_counts(state));
    }

    /// Applies random joins, leaves and changes of N, some of them while moves are pending.
    #[test]
    fn targets_respect_zones_and_are_stable(
        keyspaces in arbitrary_keyspaces(),
        steps in prop::collection::vec(
            (0_u8..4, 1_u64..10, "[abc]?", 1_u32..6, any::<bool>()),
            1..12,
        ),
    ) {
        let mut cluster = ClusterFixture::with_zones(&["a", "a", "b"]);
        create_keyspaces(&mut cluster, &keyspaces);
        for (kind, node, zone, number, finish) in steps {
            let command = match kind {
                0 => leave_command(node),
                1 => set_replication_factor_command("k0", number),
                _ => register_node_command(node, cluster.index.0 + 2, |member| {
                    member.zone = zone;
                    member.vnodes = number * 4;
                }),
            };
            let _may_be_rejected = cluster.apply(command);
            check_targets(&cluster.state);
            if finish {
                cluster.complete_group_moves();
                prop_assert_eq!(pending_group_moves(&cluster.state), []);
            }
        }
        // Planning again after the moves of a cluster-wide plan changes nothing.
        join(&mut cluster, 20, "c", 8);
        cluster.complete_group_moves();
        let mut replanned = cluster.state.clone();
        for (group, target) in plan_targets(&cluster.state, PlanScope::Cluster) {
            replanned.groups.get_mut(&group).unwrap().set_target(target);
        }
        prop_assert_eq!(replanned, cluster.state);
    }
}

#[test]
fn many_single_shard_keyspaces_are_spread_over_all_nodes() {
    let mut cluster = ClusterFixture::with_zones(&["a", "b", "c", "a", "b", "c"]);
    create_keyspaces(&mut cluster, &[(1, 3); 500]);
    check_targets(&cluster.state);
    assert_eq!(replica_counts(&cluster.state), [250; 6]);
    assert!(spread(&leader_counts(&cluster.state)) <= 2, "{:?}", leader_counts(&cluster.state));
}

#[test]
fn load_is_proportional_to_vnodes() {
    let mut cluster = ClusterFixture::with_nodes(6);
    create_keyspaces(&mut cluster, &[(16, 3); 10]);
    join(&mut cluster, 7, "", 16);
    assert_eq!(replica_counts(&cluster.state), [60, 60, 60, 60, 60, 60, 120]);
    assert_eq!(leader_counts(&cluster.state), [20, 20, 20, 20, 20, 20, 40]);
}

#[test]
fn each_keyspace_stays_spread_after_a_join() {
    let mut cluster = ClusterFixture::with_nodes(3);
    create_keyspaces(&mut cluster, &[(16, 3); 8]);
    join(&mut cluster, 4, "", 8);
    for keyspace in (1..=8).map(KeyspaceId) {
        let replicas = count_per_node(&cluster.state, |group, placement, node| {
            group.keyspace == keyspace && placement.target_nodes().contains(&node)
        });
        let leaders = count_per_node(&cluster.state, |group, placement, node| {
            group.keyspace == keyspace && placement.preferred_leader == node
        });
        assert!(spread(&replicas) <= 2 && spread(&leaders) <= 2, "{replicas:?} {leaders:?}");
    }
}

#[test]
fn drop_moves_nothing_and_next_keyspace_is_not_concentrated() {
    let mut cluster = ClusterFixture::with_nodes(4);
    create_keyspaces(&mut cluster, &[(1, 1); 40]);
    for (group, placement) in cluster.state.groups().clone() {
        if placement.preferred_leader == NodeId(1) {
            let name = cluster.state.keyspace(group.keyspace).unwrap().name.clone();
            cluster.apply(drop_keyspace_command(&name)).unwrap();
        }
    }
    assert_eq!(replica_counts(&cluster.state), [0, 10, 10, 10]);
    cluster.apply(create_sharded_keyspace_command("wide", 8, 1)).unwrap();
    cluster.apply(create_sharded_keyspace_command("narrow", 1, 1)).unwrap();
    assert_eq!(replica_counts(&cluster.state), [3, 12, 12, 12]);
    assert_eq!(pending_group_moves(&cluster.state), []);
}

#[test]
fn replacement_node_takes_over_the_replicas_of_the_old_node() {
    let mut cluster = ClusterFixture::with_zones(&["a", "b", "c", "a", "b", "c"]);
    create_keyspaces(&mut cluster, &[(16, 3), (4, 1)]);
    let held = replica_counts(&cluster.state)[1];
    let member = cluster.state.members()[&NodeId(2)].member.clone();
    let node = NodeId(7);
    cluster.apply(SystemCommand::RegisterMember { node, member, auto_join: false }).unwrap();
    let command = SystemCommand::ChangeRing {
        join: BTreeSet::new(),
        leave: BTreeSet::new(),
        replace: BTreeMap::from([(NodeId(2), node)]),
        expected_epoch: None,
    };
    cluster.apply(command).unwrap();
    assert_eq!(replicas_to_copy(&cluster.state), held);
    assert!(spread(&replica_counts(&cluster.state)) <= 1, "{:?}", replica_counts(&cluster.state));
}

#[test]
fn largest_cluster_state_is_small_and_balanced() {
    let mut cluster = ClusterFixture::with_nodes(4);
    create_keyspaces(&mut cluster, &[(1024, 3); MAX_TOTAL_SHARDS / 1024]);
    let error = cluster.expect_rejected(create_sharded_keyspace_command("more", 1, 3));
    assert!(
        error.contains("16384 exist, 1 more were requested, and the limit is 16384"),
        "{error}"
    );
    let bytes = cluster.state.encode().len();
    assert!(bytes < 60 * MAX_TOTAL_SHARDS, "{bytes}");
    join(&mut cluster, 5, "", 8);
    assert!(spread(&replica_counts(&cluster.state)) <= 1);
    assert!(spread(&leader_counts(&cluster.state)) <= 1);
    assert_eq!(SystemState::decode(&cluster.state.encode()).unwrap(), cluster.state);
}

#[test]
fn leaderships_of_a_failed_node_are_spread_over_the_others() {
    let mut cluster = ClusterFixture::with_nodes(3);
    create_keyspaces(&mut cluster, &[(32, 3)]);
    let state = &cluster.state;
    let led = state.groups().iter().filter(|(_, placement)| placement.preferred_leader.0 == 2);
    let order =
        |(group, _): (&GroupId, _)| leader_preference_order(state, *group, node_id_set(1..=3));
    let orders: BTreeSet<Vec<NodeId>> = led.map(order).collect();
    assert_eq!(orders, [[2, 1, 3], [2, 3, 1]].map(|nodes| nodes.map(NodeId).to_vec()).into());
}
