//! Freezes Raft replicas after a rollback, and replaces them.
//!
//! A frozen replica keeps its log and its rows, but neither votes nor accepts entries (see
//! [`coterie_core::raft::Raft::freeze`]). It is replaced only once its group has continued without
//! it: either a leader contacts the replica that the system group has assigned in its place, or a
//! forced recovery starts from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::message::GroupMessage;
use coterie_core::raft::RollbackEvidence;
use coterie_core::types::{GroupId, ReplicaId};

use crate::context::env::run_blocking;
use crate::raft::driver::RaftDriver;
use crate::raft::group::GroupReplica;

impl RaftDriver {
    /// Returns whether the local replica of a group is frozen.
    pub(super) fn is_frozen(&self, group: GroupId) -> bool {
        self.host.group(group).is_some_and(|group| group.raft.is_frozen())
    }

    /// Replaces a frozen replica if `message` is addressed to its successor. Only a leader contacts
    /// a replica that is not a voter yet, and a leader has all committed entries.
    pub(super) fn replace_frozen_replica(&mut self, message: &GroupMessage) {
        if !self.is_frozen(message.group) {
            return;
        }
        let state = self.latest_system_state();
        let assigned = state.and_then(|state| self.assigned_replica(&state, message.group));
        if assigned == Some(message.message.to) {
            self.start_replica(message.group, message.message.to, &BTreeMap::new());
        }
    }

    fn assigned_replica(&self, state: &SystemState, group: GroupId) -> Option<ReplicaId> {
        state.local_replica(group, self.deps.local_id, self.deps.incarnation)
    }

    /// Returns whether a group has moved to other nodes that still have it, so that a frozen
    /// replica on this node is not needed. Those nodes may have been rolled back too, to a time
    /// before the move.
    pub(super) fn is_held_by_other_nodes(&self, state: &SystemState, group: GroupId) -> bool {
        let topology = self.deps.topology.load();
        state.groups().get(&group).is_some_and(|placement| {
            placement.is_converged()
                && placement.replica_on(self.deps.local_id).is_none()
                && placement.replicas.values().all(|node| topology.is_up_with_its_data(*node))
        })
    }

    /// Returns the groups whose local replica is frozen although this node was not rolled back.
    pub(super) fn diverged_groups(&self) -> Vec<GroupId> {
        let Some(state) = self.latest_system_state() else { return Vec::new() };
        self.host.group_ids_matching(|group: &GroupReplica| {
            group.raft.is_frozen() && self.assigned_replica(&state, group.id) == Some(group.replica)
        })
    }

    /// Returns whether this node's history of the system state has diverged from that of the other
    /// members. Their states then lack changes that this node has, even if their revisions are
    /// higher.
    pub(super) fn has_system_state_diverged(&self) -> bool {
        self.is_frozen(GroupId::SYSTEM) && self.diverged_groups().contains(&GroupId::SYSTEM)
    }

    /// Handles evidence of a rollback that the local replica of a group has found.
    pub(super) fn on_rollback_evidence(&self, group: GroupId, evidence: RollbackEvidence) {
        let local = &self.deps.local;
        let name = self.deps.topology.load().state.group_name(group);
        if let RollbackEvidence::LostEntry(index) = evidence {
            let evidence =
                format!("its log of Raft group {name} lacks entry {index}, which it acknowledged");
            return local.on_rollback_detected(&self.deps.tasks, evidence);
        }
        tracing::error!(group = %name,
            "the leader of a Raft group lacks entries that this node has committed, so another \
             node was rolled back; keep this node's data directory, and see `coterie status`");
        // Stay frozen after a restart. By then the leader may have compacted the entries that
        // reveal the conflict, and would replace this replica's rows with a snapshot.
        let Some(replica) = self.host.replica_id(group) else { return };
        let identity = Arc::clone(&local.identity);
        let persist =
            move || identity.update(|stored| _ = stored.rollback.frozen_replicas.insert(replica));
        let env = Arc::clone(&local.env);
        self.deps.tasks.spawn(async move {
            if let Err(error) = run_blocking(&*env, persist).await {
                tracing::error!(%error, "cannot record that a Raft replica is frozen");
            }
        });
    }
}
