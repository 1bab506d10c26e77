//! Operator actions during the workload: leadership transfers and replica moves.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::group_moves::GroupMove;
use coterie_core::raft::Role;
use coterie_core::types::NodeId;
use coterie_test_support::rng::SimRng;

use super::final_checks::{find_group_problem, replica_statuses};
use super::monitor::node_group_statuses;
use crate::cluster::SimCluster;

/// Makes the node on `machine` transfer the leadership of some of its groups.
pub(crate) async fn transfer_leaders(cluster: Arc<SimCluster>, machine: usize, seed: u64) {
    let Some(session) = cluster.session(machine) else { return };
    let mut rng = SimRng::new(seed);
    for status in node_group_statuses(session.clone()).await {
        let voters: Vec<NodeId> = status
            .replicas
            .iter()
            .filter(|(_, _, is_voter)| *is_voter)
            .filter_map(|replica| replica.1)
            .collect();
        if status.role != Role::Leader || voters.is_empty() || !rng.chance(500) {
            continue;
        }
        let to = rng.pick(&voters);
        let mut node = session.clone();
        let result = tokio::select! {
            biased;
            () = node.wait_for_crash() => return,
            result = session.node.raft.transfer_leader(status.group, to) => result,
        };
        cluster.log(format_args!(
            "{machine} transfers leadership of {} to {to}: {result:?}",
            status.group
        ));
    }
}

/// Moves the replicas of some randomly chosen Raft groups to random nodes, by proposing new
/// placements through the node on `machine`.
pub(crate) async fn move_replicas(cluster: Arc<SimCluster>, machine: usize, seed: u64) {
    let Some(mut session) = cluster.session(machine) else { return };
    let Some(state) = session.node.cluster.system_state() else { return };
    let mut rng = SimRng::new(seed);
    let members: Vec<NodeId> = state.members().keys().copied().collect();
    let statuses = replica_statuses(&cluster).await;
    for (group, placement) in state.groups() {
        // Move a group only if it is healthy, as a careful operator would. A healthy group has also
        // finished its previous move.
        let replicas = statuses.get(group).map(Vec::as_slice).unwrap_or_default();
        if !rng.chance(250) || find_group_problem(*group, &placement.replicas, replicas).is_some() {
            continue;
        }
        let mut nodes = BTreeSet::new();
        while nodes.len() < placement.replicas.len() {
            nodes.insert(rng.pick(&members));
        }
        let expected_generation = placement.generation;
        let node = session.node.clone();
        let moves = vec![GroupMove { group: *group, expected_generation, nodes }];
        let command = SystemCommand::PlaceGroups { moves };
        let description = format!("{command:?}");
        let result = tokio::select! {
            biased;
            () = session.wait_for_crash() => return,
            result = node.cluster.propose(command) => result,
        };
        cluster.log(format_args!("{machine} {description}: {result:?}"));
    }
}
