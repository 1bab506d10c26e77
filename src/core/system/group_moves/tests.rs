//! Tests of the initial placement of partition groups and of their moves.

use std::collections::BTreeMap;

use super::*;
use crate::raft::membership::TargetMembership;
use crate::system::SystemCommand;
use crate::system::fixtures::{
    ClusterFixture, create_strong_keyspace_command, register_node_command, remove_node_command,
};
use crate::types::ReplicaId;

/// Returns the target membership of a partition group, in which all replicas vote. Returns `None`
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
    let group = GroupId(2);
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

#[test]
fn applying_pending_moves_places_groups_on_nodes_assigned_by_ring() {
    let mut cluster = ClusterFixture::with_nodes(2);
    assert_eq!(pending_group_moves(&cluster.state), []);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    assert_eq!(pending_group_moves(&cluster.state), []);
    for node in 3..=6 {
        cluster.apply(register_node_command(node, 1, |_| {})).unwrap();
    }
    let mut steps = 0;
    loop {
        let mut pending = pending_group_moves(&cluster.state);
        pending.truncate(3);
        if pending.is_empty() {
            break;
        }
        for GroupMove { group, expected_generation, nodes } in pending {
            let command = SystemCommand::PlaceGroup { group, expected_generation, nodes };
            cluster.apply(command).unwrap();
        }
        steps += 1;
        assert!(steps <= 3, "eight groups take at most three steps");
    }
    let ring = cluster.state.build_target_ring(3);
    for (group, placement) in cluster.state.groups() {
        let expected: BTreeSet<NodeId> =
            ring.primaries(group.partition()).iter().copied().collect();
        assert_eq!(placement.nodes(), expected);
    }
}

#[test]
fn under_replicated_groups_move_first() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    cluster.apply(remove_node_command(3)).unwrap();
    for node in 4..=7 {
        cluster.apply(register_node_command(node, 1, |_| {})).unwrap();
    }
    let group = GroupId(7);
    let GroupMove { expected_generation, .. } = pending_group_moves(&cluster.state).remove(0);
    let nodes = [1, 2, 4].map(NodeId).into_iter().collect();
    cluster.apply(SystemCommand::PlaceGroup { group, expected_generation, nodes }).unwrap();
    let pending: Vec<usize> = pending_group_moves(&cluster.state)
        .iter()
        .map(|pending| cluster.state.groups()[&pending.group].replicas.len())
        .collect();
    assert!(pending.len() > 1 && pending.is_sorted(), "{pending:?}");
}
