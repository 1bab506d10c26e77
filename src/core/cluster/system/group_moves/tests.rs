//! Tests of the initial placement of shards and of their moves.

use std::collections::BTreeMap;

use super::*;
use crate::cluster::system::SystemCommand;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_strong_keyspace_command, node_id_set, register_node_command,
    remove_node_command, set_replication_factor_command,
};
use crate::raft::membership::TargetMembership;
use crate::types::ReplicaId;

/// Returns the target membership of a shard's group, in which all replicas vote. Returns `None`
/// if the group does not exist.
fn group_target_membership(state: &SystemState, group: GroupId) -> Option<TargetMembership> {
    let placement = state.groups().get(&group)?;
    Some(TargetMembership { voters: placement.replicas.clone(), learners: BTreeMap::new() })
}

/// Returns the voters that `replica` starts with if it is one of the group's initial replicas, and
/// `None` otherwise.
fn initial_voters(
    state: &SystemState,
    group: GroupId,
    replica: ReplicaId,
) -> Option<&BTreeMap<ReplicaId, NodeId>> {
    let initial_replicas = &state.groups().get(&group)?.initial_replicas;
    initial_replicas.contains_key(&replica).then_some(initial_replicas)
}

#[test]
fn only_initial_replicas_start_with_a_membership() {
    let mut cluster = ClusterFixture::with_nodes(4);
    let group = GroupId::for_test(2);
    assert_eq!(group_target_membership(&cluster.state, group), None);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let target = group_target_membership(&cluster.state, group).unwrap();
    let (initial_replica, node) = target.voters.first_key_value().map(|(r, n)| (*r, *n)).unwrap();
    assert!(target.learners.is_empty());
    assert_eq!(initial_voters(&cluster.state, group, initial_replica), Some(&target.voters));
    cluster.apply(remove_node_command(node.0)).unwrap();
    let moved = group_target_membership(&cluster.state, group).unwrap();
    let newcomer = *moved.voters.last_key_value().unwrap().0;
    assert!(!target.voters.contains_key(&newcomer));
    assert_eq!(initial_voters(&cluster.state, group, newcomer), None);
    // An initial replica still starts with the group's original membership, even if its node learns
    // about the group only after the move.
    let stays = *target.voters.last_key_value().unwrap().0;
    assert_eq!(initial_voters(&cluster.state, group, stays), Some(&target.voters));
}

/// Returns the groups that start moving if one node leads all of them.
fn groups_to_start(state: &SystemState, up: &BTreeSet<NodeId>, limit: usize) -> Vec<GroupId> {
    let moves = group_moves_to_start(state, |_| true, up, limit);
    moves.into_iter().map(|group_move| group_move.group).collect()
}

#[test]
fn moves_in_progress_are_limited() {
    let mut cluster = ClusterFixture::with_nodes(2);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    assert_eq!(pending_group_moves(&cluster.state), []);
    cluster.apply(register_node_command(3, 1, |_| {})).unwrap();
    let up = node_id_set(1..=3);
    for expected in [3, 3, 2, 0] {
        let moves = group_moves_to_start(&cluster.state, |_| true, &up, 3);
        assert_eq!(moves.len(), expected);
        cluster.apply(SystemCommand::PlaceGroups { moves }).unwrap();
        assert_eq!(groups_to_start(&cluster.state, &up, 3), []);
        cluster.converge_groups();
    }
    assert!(cluster.state.groups().values().all(|placement| placement.nodes() == up));
}

#[test]
fn moves_that_wait_for_a_node_do_not_block_other_moves() {
    let mut cluster = ClusterFixture::with_nodes(4);
    cluster.apply(create_strong_keyspace_command("orders", 1)).unwrap();
    cluster.apply(set_replication_factor_command("orders", 2)).unwrap();
    let (moves, others): (Vec<GroupMove>, Vec<GroupMove>) = pending_group_moves(&cluster.state)
        .into_iter()
        .partition(|group_move| group_move.nodes.contains(&NodeId(4)));
    let others: Vec<GroupId> = others.iter().map(|group_move| group_move.group).collect();
    let up = node_id_set(1..=3);
    assert!(!moves.is_empty() && !others.is_empty());
    assert_eq!(groups_to_start(&cluster.state, &up, others.len()), others);
    // The same holds if the moves started before the node failed.
    cluster.apply(SystemCommand::PlaceGroups { moves }).unwrap();
    assert_eq!(groups_to_start(&cluster.state, &up, others.len()), others);
}

#[test]
fn group_does_not_shrink_onto_a_node_that_is_down() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    cluster.apply(set_replication_factor_command("orders", 1)).unwrap();
    let moves = group_moves_to_start(&cluster.state, |_| true, &node_id_set([1, 2]), 8);
    assert!((5..8).contains(&moves.len()), "{moves:?}");
    assert!(moves.iter().all(|group_move| !group_move.nodes.contains(&NodeId(3))), "{moves:?}");
}

#[test]
fn under_replicated_groups_move_first() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    cluster.apply(create_strong_keyspace_command("carts", 1)).unwrap();
    cluster.apply(set_replication_factor_command("carts", 3)).unwrap();
    cluster.apply(register_node_command(4, 1, |_| {})).unwrap();
    let pending: Vec<usize> = pending_group_moves(&cluster.state)
        .iter()
        .map(|pending| cluster.state.groups()[&pending.group].replicas.len())
        .collect();
    assert!(pending.len() > 1 && pending.is_sorted(), "{pending:?}");
}
