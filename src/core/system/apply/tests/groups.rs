//! Tests of creating, moving and recovering partition Raft groups.

use std::collections::BTreeSet;

use crate::system::fixtures::{
    ClusterFixture, create_strong_keyspace_command, drop_keyspace_command, node_id_set,
    remove_node_command,
};
use crate::system::{SystemCommand, SystemReply, SystemState};
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};

fn place_group_command(
    group: u16,
    expected_generation: u64,
    nodes: BTreeSet<NodeId>,
) -> SystemCommand {
    SystemCommand::PlaceGroup { group: GroupId(group), expected_generation, nodes }
}

/// Returns the nodes that the ring assigns to a group.
fn nodes_assigned_by_ring(state: &SystemState, group: GroupId, factor: u32) -> BTreeSet<NodeId> {
    let ring = state.build_target_ring(factor);
    ring.primaries(group.partition()).iter().copied().collect()
}

fn all_replica_ids(state: &SystemState) -> BTreeSet<ReplicaId> {
    state.groups().values().flat_map(|group| group.replicas.keys().copied()).collect()
}

#[test]
fn first_strong_keyspace_creates_one_raft_group_per_partition() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let state = &cluster.state;
    let expected: Vec<GroupId> =
        (0..8).map(|number| GroupId::from_partition(PartitionId(number))).collect();
    assert_eq!(state.groups().keys().copied().collect::<Vec<_>>(), expected);
    for (group, placement) in state.groups() {
        assert_eq!(placement.nodes(), nodes_assigned_by_ring(state, *group, 3));
        assert_eq!(placement.initial_replicas, placement.replicas);
        assert_eq!(placement.generation, cluster.index.0);
    }
    // Replica IDs 1 to 5 belong to the system group. The next 24 belong to the eight partition
    // groups, which have three replicas each.
    assert_eq!(all_replica_ids(state), (6..30).map(ReplicaId).collect());
    assert_eq!(state.next_replica, ReplicaId(30));
}

#[test]
fn replica_count_is_capped_by_member_count() {
    let mut cluster = ClusterFixture::with_nodes(2);
    cluster.apply(create_strong_keyspace_command("orders", 5)).unwrap();
    assert!(cluster.state.groups().values().all(|group| group.nodes() == node_id_set([1, 2])));
}

#[test]
fn unmoved_replicas_keep_their_ids() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.groups()[&GroupId(4)].clone();
    let mut to = before.nodes();
    let leaves = to.pop_first().unwrap();
    let joins = (1..=5).map(NodeId).find(|node| !before.nodes().contains(node)).unwrap();
    to.insert(joins);
    let next_id = cluster.state.next_replica;
    let command = place_group_command(4, before.generation, to.clone());
    let reply = Ok(SystemReply::Placed { generation: cluster.index.0 + 1 });
    assert_eq!(cluster.apply(command.clone()), reply);
    let after = cluster.state.groups()[&GroupId(4)].clone();
    assert_eq!(after.nodes(), to);
    assert_eq!(after.replica_on(joins), Some(next_id));
    assert_eq!(after.replica_on(leaves), None);
    for node in to.iter().filter(|node| **node != joins) {
        assert_eq!(after.replica_on(*node), before.replica_on(*node));
    }
    assert_eq!(after.initial_replicas, before.initial_replicas);
    assert_eq!(cluster.apply(command), reply, "a retry succeeds");
    // If the group moves back to the node that it left, that node gets a new replica ID.
    cluster.apply(place_group_command(4, after.generation, before.nodes())).unwrap();
    let back = cluster.state.groups()[&GroupId(4)].replica_on(leaves).unwrap();
    assert!(back > next_id);
}

#[test]
fn invalid_raft_group_placement_is_rejected() {
    let mut cluster = ClusterFixture::with_nodes(5);
    let error = cluster.expect_rejected(place_group_command(4, 0, node_id_set([1, 2, 3])));
    assert_eq!(error, "group 4 does not exist");
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let group = &cluster.state.groups()[&GroupId(4)];
    let generation = group.generation;
    let current = group.nodes();
    let other = *node_id_set(1..=5).difference(&current).next().unwrap();
    let moved: BTreeSet<NodeId> = current.iter().skip(1).copied().chain([other]).collect();
    let too_few: BTreeSet<NodeId> = current.iter().take(2).copied().collect();
    let with_non_member: BTreeSet<NodeId> = too_few.iter().copied().chain([NodeId(9)]).collect();
    let cases = [
        (place_group_command(8, generation, moved.clone()), "group 8 does not exist"),
        (place_group_command(u16::MAX, generation, moved.clone()), "group system does not exist"),
        (
            place_group_command(4, generation - 1, moved),
            "placement of group 4 has changed: expected generation 5",
        ),
        (
            place_group_command(4, generation, with_non_member),
            "node 0000000000000009 is not a member",
        ),
        (
            place_group_command(4, generation, too_few),
            "invalid number of nodes (2): group 4 must have exactly 3 replicas",
        ),
        (place_group_command(4, generation, node_id_set(1..=4)), "invalid number of nodes (4)"),
        (place_group_command(4, generation, node_id_set([])), "invalid number of nodes (0)"),
    ];
    for (command, expected) in cases {
        let error = cluster.expect_rejected(command);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn removing_node_moves_its_replicas_to_next_node_in_preference_list() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.clone();
    cluster.apply(remove_node_command(3)).unwrap();
    let mut moved = 0;
    for (group, placement) in cluster.state.groups() {
        let previous = &before.groups()[group];
        if previous.replica_on(NodeId(3)).is_none() {
            assert_eq!(placement, previous);
            continue;
        }
        moved += 1;
        assert_eq!(placement.nodes(), nodes_assigned_by_ring(&cluster.state, *group, 3));
        assert_eq!(placement.generation, cluster.index.0);
        let retained = previous.nodes().intersection(&placement.nodes()).count();
        assert_eq!(retained, 2, "the other replicas stay in place");
    }
    assert!(moved > 0, "the node had replicas");
}

#[test]
fn removing_node_from_small_cluster_shrinks_raft_groups() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    cluster.apply(remove_node_command(3)).unwrap();
    assert!(cluster.state.groups().values().all(|group| group.nodes() == node_id_set([1, 2])));
    cluster.apply(remove_node_command(2)).unwrap();
    assert!(cluster.state.groups().values().all(|group| group.nodes() == node_id_set([1])));
}

#[test]
fn groups_are_reused_after_strong_keyspaces_are_dropped() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let created = cluster.state.groups().clone();
    cluster.apply(drop_keyspace_command("orders")).unwrap();
    assert_eq!(*cluster.state.groups(), created);
    // The Raft groups still move their replicas when the ring changes, even though no strong
    // keyspace uses them.
    cluster.apply(remove_node_command(3)).unwrap();
    let moved = cluster.state.groups().clone();
    assert_ne!(moved, created);
    assert!(moved.values().all(|group| group.replica_on(NodeId(3)).is_none()));
    cluster.apply(create_strong_keyspace_command("carts", 3)).unwrap();
    assert_eq!(*cluster.state.groups(), moved);
}

#[test]
fn recovered_group_gets_new_replica_ids() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.groups()[&GroupId(4)].clone();
    // Recover from a node outside the group's placement. This models a group that was moving away
    // from a node, and that node now holds the only surviving data.
    let survivor = (1..=5).map(NodeId).find(|node| before.replica_on(*node).is_none()).unwrap();
    let recover = |node: NodeId, group: u16, generation: u64| SystemCommand::RecoverGroups {
        node,
        groups: [(GroupId(group), generation)].into(),
    };
    let next_id = cluster.state.next_replica;
    let command = recover(survivor, 4, before.generation);
    cluster.apply(command.clone()).unwrap();
    let after = cluster.state.groups()[&GroupId(4)].clone();
    assert!(after.replicas.len() == 4 && after.replicas.keys().all(|replica| *replica >= next_id));
    assert!(after.is_recovered_from(survivor) && !after.is_converged());
    let after_first = cluster.state.clone();
    cluster.apply(command).expect("a retry succeeds");
    assert_eq!(cluster.state, after_first);
    let other = *before.nodes().first().unwrap();
    let error = cluster.expect_rejected(recover(other, 4, before.generation));
    assert!(
        error.contains("expected generation"),
        "the group was already recovered from another node: {error}"
    );
    assert!(cluster.expect_rejected(recover(other, 8, 1)).contains("group 8 does not exist"));
    assert!(
        cluster.expect_rejected(recover(NodeId(9), 4, after.generation)).contains("not a member")
    );
}

#[test]
fn system_group_recovery_does_not_reuse_replica_ids() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.clone();
    let (after, replica) = before.state_for_forced_recovery(NodeId(2)).unwrap();
    assert_eq!(after.members()[&NodeId(2)].system_replica, replica);
    // Apply more entries to the original state. They represent entries that only the lost nodes had
    // applied. The recovered state must not reuse the IDs that these entries assign.
    cluster.apply(create_strong_keyspace_command("lost", 3)).unwrap();
    cluster.apply(remove_node_command(3)).unwrap();
    assert!(replica > cluster.state.next_replica && after.epoch() > cluster.state.epoch());
    let [lost, retained] =
        ["lost", "orders"].map(|name| cluster.state.keyspace_named(name).unwrap().id);
    assert!(after.is_keyspace_dropped(lost) && !after.is_keyspace_dropped(retained));
    assert_eq!(before.state_for_forced_recovery(NodeId(9)), None);
}
