//! Tests of creating, moving and recovering the Raft groups of strong keyspaces.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::system::fixtures::{
    ClusterFixture, create_sharded_keyspace_command, create_strong_keyspace_command,
    drop_keyspace_command, member_in_zone, node_id_set, remove_node_command,
    set_replication_factor_command,
};
use crate::cluster::system::group_moves::{GroupMove, pending_group_moves};
use crate::cluster::system::ring_change_plan::plan_ring_change;
use crate::cluster::system::{SystemCommand, SystemReply, SystemState};
use crate::types::{GroupId, KeyspaceId, NodeId, ReplicaId};

fn place_group_command(
    shard: u16,
    expected_generation: u64,
    nodes: BTreeSet<NodeId>,
) -> SystemCommand {
    let group = GroupId::for_test(shard);
    SystemCommand::PlaceGroups { moves: vec![GroupMove { group, expected_generation, nodes }] }
}

fn all_replica_ids(state: &SystemState) -> BTreeSet<ReplicaId> {
    state.groups().values().flat_map(|group| group.replicas.keys().copied()).collect()
}

#[test]
fn cluster_forms_only_when_groups_have_committed_all_of_their_replicas() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.state = cluster.state.with_expected_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    for node in [2, 3] {
        let member = member_in_zone("");
        let node = NodeId(node);
        cluster.apply(SystemCommand::RegisterMember { node, member, auto_join: true }).unwrap();
    }
    let is_forming = |cluster: &ClusterFixture| cluster.state.formation_progress().is_some();
    for (group, placement) in cluster.state.groups().clone() {
        let command = place_group_command(group.shard.0, placement.generation, node_id_set(1..=3));
        cluster.apply(command).unwrap();
        assert_eq!(cluster.state.groups()[&group].guaranteed_voters(), 1);
    }
    assert!(is_forming(&cluster));
    let groups = cluster.state.groups().iter();
    let groups = groups.map(|(group, placement)| (*group, placement.generation)).collect();
    cluster.apply(SystemCommand::ReportConverged { groups }).unwrap();
    assert!(cluster.state.groups().values().all(|group| group.guaranteed_voters() == 3));
    assert!(is_forming(&cluster), "the partitions of quorum keyspaces have not moved yet");
    cluster.complete_all_moves();
    assert!(!is_forming(&cluster));
    cluster.apply(remove_node_command(3)).unwrap();
    assert!(!is_forming(&cluster));
}

#[test]
fn strong_keyspace_creates_one_raft_group_per_shard() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let state = &cluster.state;
    let expected: Vec<GroupId> = (0..8).map(GroupId::for_test).collect();
    assert_eq!(state.groups().keys().copied().collect::<Vec<_>>(), expected);
    for placement in state.groups().values() {
        assert_eq!(placement.initial_replicas, placement.replicas);
        assert_eq!(placement.generation, cluster.index.0);
    }
    // Replica IDs 1 to 5 belong to the system group. The next 24 belong to the eight shards, which
    // have three replicas each.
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
    let before = cluster.state.groups()[&GroupId::for_test(4)].clone();
    let mut to = before.nodes();
    let leaves = to.pop_first().unwrap();
    let joins = (1..=5).map(NodeId).find(|node| !before.nodes().contains(node)).unwrap();
    to.insert(joins);
    let next_id = cluster.state.next_replica;
    let command = place_group_command(4, before.generation, to.clone());
    let reply = Ok(SystemReply::Placed { generation: cluster.index.0 + 1 });
    assert_eq!(cluster.apply(command.clone()), reply);
    let after = cluster.state.groups()[&GroupId::for_test(4)].clone();
    assert_eq!(after.nodes(), to);
    assert_eq!(after.replica_on(joins), Some(next_id));
    assert_eq!(after.replica_on(leaves), None);
    for node in to.iter().filter(|node| **node != joins) {
        assert_eq!(after.replica_on(*node), before.replica_on(*node));
    }
    assert_eq!(after.initial_replicas, before.initial_replicas);
    assert_eq!(after.target_nodes(), before.nodes(), "a move does not change the target");
    cluster.apply(command).expect("a retry succeeds");
    assert_eq!(cluster.state.groups()[&GroupId::for_test(4)], after);
    // If the group moves back to the node that it left, that node gets a new replica ID.
    cluster.apply(place_group_command(4, after.generation, before.nodes())).unwrap();
    let back = cluster.state.groups()[&GroupId::for_test(4)].replica_on(leaves).unwrap();
    assert!(back > next_id);
}

#[test]
fn invalid_group_moves_are_ignored() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let group = &cluster.state.groups()[&GroupId::for_test(4)];
    let generation = group.generation;
    let current = group.nodes();
    let other = *node_id_set(1..=5).difference(&current).next().unwrap();
    let moved: BTreeSet<NodeId> = current.iter().skip(1).copied().chain([other]).collect();
    let too_few: BTreeSet<NodeId> = current.iter().take(2).copied().collect();
    let with_non_member: BTreeSet<NodeId> = too_few.iter().copied().chain([NodeId(9)]).collect();
    let commands = [
        place_group_command(8, generation, moved.clone()),
        place_group_command(4, generation - 1, moved),
        place_group_command(4, generation, with_non_member),
        place_group_command(4, generation, too_few),
        place_group_command(4, generation, node_id_set(1..=4)),
        place_group_command(4, generation, node_id_set([])),
    ];
    let before = cluster.state.clone();
    for command in commands {
        cluster.apply(command.clone()).unwrap();
        assert_eq!(cluster.state, before, "{command:?}");
    }
}

#[test]
fn removing_node_replaces_only_its_replicas() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.clone();
    cluster.apply(remove_node_command(3)).unwrap();
    let mut moved = 0;
    for (group, placement) in cluster.state.groups() {
        let previous = &before.groups()[group];
        if previous.replica_on(NodeId(3)).is_none() {
            assert_eq!(placement.replicas, previous.replicas);
            continue;
        }
        moved += 1;
        assert_eq!((placement.replicas.len(), placement.replica_on(NodeId(3))), (3, None));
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
fn dropping_keyspace_removes_only_its_groups() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_sharded_keyspace_command("orders", 2, 5)).unwrap();
    let before = cluster.state.groups().clone();
    cluster.apply(create_sharded_keyspace_command("carts", 16, 1)).unwrap();
    assert_eq!(cluster.state.groups().len(), 18);
    cluster.apply(drop_keyspace_command("carts")).unwrap();
    assert_eq!(*cluster.state.groups(), before);
}

#[test]
fn changing_replication_factor_only_adds_or_removes_replicas_of_that_keyspace() {
    let mut cluster = ClusterFixture::with_nodes(6);
    cluster.apply(create_strong_keyspace_command("orders", 1)).unwrap();
    cluster.apply(create_strong_keyspace_command("carts", 3)).unwrap();
    for factor in [3, 5, 3, 1] {
        let before = cluster.state.clone();
        cluster.apply(set_replication_factor_command("orders", factor)).unwrap();
        cluster.complete_group_moves();
        for (group, placement) in cluster.state.groups() {
            let previous = &before.groups()[group];
            if group.keyspace != KeyspaceId(1) {
                assert_eq!(placement, previous);
                continue;
            }
            assert_eq!(placement.replicas.len(), factor as usize);
            let replicas = placement.replicas.keys();
            let kept = replicas.filter(|replica| previous.replicas.contains_key(replica)).count();
            assert_eq!(kept, previous.replicas.len().min(factor as usize));
        }
    }
}

#[test]
fn only_source_of_moving_or_growing_group_cannot_be_removed() {
    for factor in [1, 3] {
        let mut cluster = ClusterFixture::with_nodes(4);
        cluster.apply(create_sharded_keyspace_command("orders", 1, 1)).unwrap();
        let before = cluster.state.groups()[&GroupId::for_test(0)].clone();
        let source = before.preferred_leader;
        let command = if factor == 1 {
            let other = (1..=4).map(NodeId).find(|node| *node != source).unwrap();
            place_group_command(0, before.generation, [other].into())
        } else {
            cluster.apply(set_replication_factor_command("orders", factor)).unwrap();
            SystemCommand::PlaceGroups { moves: pending_group_moves(&cluster.state) }
        };
        cluster.apply(command).unwrap();
        let error = cluster.expect_rejected(remove_node_command(source.0));
        assert!(error.contains("only replica of shard orders/0"), "{error}");
        cluster.converge_groups();
        cluster.apply(remove_node_command(source.0)).unwrap();
    }
}

#[test]
fn abandoned_shard_is_reassigned_to_remaining_nodes() {
    for factor in [1, 3] {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.apply(create_sharded_keyspace_command("orders", 1, 1)).unwrap();
        let node = cluster.state.groups()[&GroupId::for_test(0)].preferred_leader;
        if factor > 1 {
            cluster.apply(set_replication_factor_command("orders", factor)).unwrap();
        }
        let remove = SystemCommand::Remove { node, expected_epoch: None, abandon_shards: true };
        cluster.apply(remove).unwrap();
        let nodes = cluster.state.groups()[&GroupId::for_test(0)].nodes();
        assert!(!nodes.is_empty() && !nodes.contains(&node), "{nodes:?}");
    }
}

#[test]
fn removing_needed_voter_of_growing_group_is_reported_as_unsafe() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_sharded_keyspace_command("orders", 1, 2)).unwrap();
    let voter = cluster.state.groups()[&GroupId::for_test(0)].preferred_leader;
    cluster.apply(set_replication_factor_command("orders", 3)).unwrap();
    let moves = pending_group_moves(&cluster.state);
    cluster.apply(SystemCommand::PlaceGroups { moves }).unwrap();
    let leaderless = |state: &SystemState| {
        let plan = plan_ring_change(state, &[remove_node_command(voter.0)], &node_id_set(1..=3));
        plan.unwrap().at_risk.iter().map(|risk| risk.leaderless).sum::<usize>()
    };
    assert_eq!(leaderless(&cluster.state), 1);
    cluster.converge_groups();
    assert_eq!(leaderless(&cluster.state), 0);
}

#[test]
fn node_that_fails_while_receiving_a_sole_replica_can_be_removed() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_sharded_keyspace_command("orders", 1, 1)).unwrap();
    let before = cluster.state.groups()[&GroupId::for_test(0)].clone();
    let mut others = &node_id_set(1..=3) - &before.nodes();
    let failed = others.pop_first().unwrap();
    cluster.apply(place_group_command(0, before.generation, [failed].into())).unwrap();
    cluster.apply(remove_node_command(failed.0)).unwrap();
    // A new replica ID on the former node would replace the group's only voter.
    assert_eq!(cluster.state.groups()[&GroupId::for_test(0)].nodes(), others);
}

#[test]
fn leaving_node_waits_only_for_groups_that_it_was_part_of() {
    let mut cluster = ClusterFixture::with_nodes(4);
    cluster.apply(create_strong_keyspace_command("orders", 1)).unwrap();
    let command = SystemCommand::ChangeRing {
        join: BTreeSet::new(),
        leave: node_id_set([4]),
        replace: BTreeMap::new(),
        expected_epoch: None,
    };
    cluster.apply(command).unwrap();
    cluster.complete_all_moves();
    let moves = pending_group_moves(&cluster.state);
    cluster.apply(SystemCommand::PlaceGroups { moves }).unwrap();
    let reason = cluster.state.reason_cannot_retire(NodeId(4)).unwrap();
    assert!(reason.starts_with("2 Raft groups are still moving"), "{reason}");
    cluster.converge_groups();
    cluster.apply(set_replication_factor_command("orders", 3)).unwrap();
    let moves = pending_group_moves(&cluster.state);
    cluster.apply(SystemCommand::PlaceGroups { moves }).unwrap();
    assert_eq!(cluster.state.reason_cannot_retire(NodeId(4)), None);
}

#[test]
fn recovered_group_gets_new_replica_ids() {
    let mut cluster = ClusterFixture::with_nodes(5);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let before = cluster.state.groups()[&GroupId::for_test(4)].clone();
    // Recover from a node outside the group's placement. This models a group that was moving away
    // from a node, and that node now holds the only surviving data.
    let survivor = (1..=5).map(NodeId).find(|node| before.replica_on(*node).is_none()).unwrap();
    let recover = |node: NodeId, group: u16, generation: u64| SystemCommand::RecoverGroups {
        node,
        groups: [(GroupId::for_test(group), generation)].into(),
    };
    let next_id = cluster.state.next_replica;
    let command = recover(survivor, 4, before.generation);
    cluster.apply(command.clone()).unwrap();
    let after = cluster.state.groups()[&GroupId::for_test(4)].clone();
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
    assert!(cluster.expect_rejected(recover(other, 8, 1)).contains("group 1/8 does not exist"));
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
