//! Handles the Raft replicas that freeze after a rollback.
//!
//! A frozen replica keeps its log and its rows, but neither votes nor accepts entries (see
//! [`coterie_core::raft::Raft::freeze`]). It is replaced only once its group has continued without
//! it: either a leader contacts the replica that the system group has assigned in its place, or a
//! forced recovery starts from it.
//!
//! A frozen replica's successor inherits the applied state, and catches up as a learner.

use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::raft::RollbackEvidence;
use coterie_core::types::GroupId;

use crate::context::env::run_blocking;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// Returns whether the local replica of a group is frozen.
pub(crate) fn is_frozen(host: &GroupHost, group: GroupId) -> bool {
    host.group(group).is_some_and(|group| group.raft.is_frozen())
}

/// Returns whether a group has moved to other nodes that still have it, so that a frozen
/// replica on this node is not needed. Those nodes may have been rolled back too, to a time
/// before the move.
pub(crate) fn is_held_by_other_nodes(
    deps: &RaftDriverDependencies,
    state: &SystemState,
    group: GroupId,
) -> bool {
    let topology = deps.topology.load();
    state.groups().get(&group).is_some_and(|placement| {
        placement.is_converged()
            && placement.replica_on(deps.local_id).is_none()
            && placement.replicas.values().all(|node| topology.is_up_with_its_data(*node))
    })
}

/// Returns the groups whose local replica is frozen although this node was not rolled back.
pub(crate) fn diverged_groups(deps: &RaftDriverDependencies, host: &GroupHost) -> Vec<GroupId> {
    let Some(state) = host.system.latest(&deps.gateway) else { return Vec::new() };
    host.group_ids_matching(|group: &GroupReplica| {
        group.raft.is_frozen() && deps.assigned_replica(&state, group.id) == Some(group.replica)
    })
}

/// Returns whether this node's history of the system state has diverged from that of the other
/// members. Their states then lack changes that this node has, even if their revisions are
/// higher.
pub(crate) fn has_system_state_diverged(deps: &RaftDriverDependencies, host: &GroupHost) -> bool {
    is_frozen(host, GroupId::SYSTEM) && diverged_groups(deps, host).contains(&GroupId::SYSTEM)
}

/// Handles evidence of a rollback that the local replica of a group has found.
pub(crate) fn on_rollback_evidence(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    group: GroupId,
    evidence: RollbackEvidence,
) {
    let local = &deps.local;
    let name = deps.topology.load().state.group_name(group);
    if let RollbackEvidence::LostEntry(index) = evidence {
        let evidence =
            format!("its log of Raft group {name} lacks entry {index}, which it acknowledged");
        return local.on_rollback_detected(&deps.tasks, evidence);
    }
    tracing::error!(group = %name,
        "the leader of a Raft group lacks entries that this node has committed, so another \
         node was rolled back; keep this node's data directory, and see `coterie status`");
    // Stay frozen after a restart. By then the leader may have compacted the entries that
    // reveal the conflict, and would replace this replica's rows with a snapshot.
    let Some(replica) = host.replica_id(group) else { return };
    let identity = Arc::clone(&local.identity);
    let persist =
        move || identity.update(|stored| _ = stored.rollback.frozen_replicas.insert(replica));
    let env = Arc::clone(&local.env);
    deps.tasks.spawn(async move {
        if let Err(error) = run_blocking(&*env, persist).await {
            tracing::error!(%error, "cannot record that a Raft replica is frozen");
        }
    });
}
