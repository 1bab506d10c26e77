//! Nodes that leave the cluster or are destroyed.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::types::NodeId;

use super::{Host, SimCluster};
use crate::disk::UnsyncedDataSurvival;

/// A node's progress in leaving the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LeaveState {
    #[default]
    Staying,
    /// The node was asked to leave.
    Requested,
    /// The node has left, and its machine is off.
    Left,
    /// The machine was destroyed without warning.
    Destroyed,
}

impl SimCluster {
    /// Destroys a machine. Data that was only on its disk is lost.
    pub(crate) fn destroy_machine(&self, machine: usize) {
        *self.hosts[machine].leaving.lock() = LeaveState::Destroyed;
        self.crash(machine, UnsyncedDataSurvival::Everything);
    }

    /// Returns the nodes whose machine was destroyed or whose storage engine was lost.
    pub(crate) fn destroyed_nodes(&self) -> BTreeSet<NodeId> {
        let is_lost = |host: &&Host| {
            *host.leaving.lock() == LeaveState::Destroyed || *host.engine_lost.lock()
        };
        let destroyed = self.hosts.iter().filter(is_lost);
        destroyed.filter_map(|host| *host.node_id.lock()).collect()
    }

    /// Records that the cluster has accepted a node's request to leave.
    pub(crate) fn mark_as_leaving(&self, machine: usize) {
        *self.hosts[machine].leaving.lock() = LeaveState::Requested;
    }

    /// Turns off the machines whose nodes have left.
    pub(crate) fn stop_departed_nodes(&self) {
        for (machine, host) in self.hosts.iter().enumerate() {
            if *host.leaving.lock() == LeaveState::Requested && self.is_removed(machine) {
                *host.leaving.lock() = LeaveState::Left;
                self.crash(machine, UnsyncedDataSurvival::Everything);
            }
        }
    }

    /// Returns whether any other running node knows that the node on `machine` is no longer a
    /// member.
    pub(crate) fn is_removed(&self, machine: usize) -> bool {
        let Some(node_id) = *self.hosts[machine].node_id.lock() else { return false };
        let others = (0..self.hosts.len()).filter(|other| *other != machine);
        let mut others = others.filter_map(|other| self.session(other));
        others.any(|session| session.node.cluster.members().is_removed(node_id))
    }

    /// Marks a ring change as pending. The cluster does not count as settled until the returned
    /// guard is dropped.
    pub(crate) fn pending_change_guard(&self) -> Arc<()> {
        Arc::clone(&self.pending_changes)
    }
}
