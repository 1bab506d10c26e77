//! The housekeeping round that replaces most full rounds while a driver's groups are quiet.
//! [`super::idle_rounds`] decides when a full round is due.

use std::collections::BTreeSet;

use coterie_core::types::GroupId;

use crate::raft::driver::RaftDriver;
use crate::raft::group::GroupReplica;
use crate::raft::idle_rounds::{ClusterInputs, GROUPS_PER_SKIPPED_ROUND};

impl RaftDriver {
    /// Runs a reduced housekeeping round. Returns false, without doing so, if a full one is due.
    pub(super) fn run_reduced_housekeeping(&mut self) -> bool {
        let drivers = self.gateway.driver_count();
        if self.host.groups.len() * drivers < GROUPS_PER_SKIPPED_ROUND {
            return false;
        }
        let topology = self.deps.topology.load();
        let system = self.host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let inputs = ClusterInputs {
            system_group: system.map(|raft| (raft.leader(), raft.log().last_index())),
            nodes: [&topology.up, &topology.nodes_with_disk_faults(), &topology.drained]
                .map(BTreeSet::clone),
        };
        drop(topology);
        let mut is_active = inputs != self.idle_rounds.inputs
            || !self.outgoing_snapshots.is_empty()
            || !self.copies.is_empty();
        self.idle_rounds.inputs = inputs;
        let now_ms = self.deps.local.clock.confirmed_reached_ms();
        let mut quiet = 0;
        let mut expiring = Vec::new();
        for group in self.host.groups.values().filter(|group| group.id != GroupId::SYSTEM) {
            quiet += usize::from(group.raft.is_quiet());
            is_active |= group.raft.leader().is_none() || group.needs_snapshot_to_apply();
            if group.raft.is_leader() {
                let time_ms = group.time_after_advancing_to(now_ms);
                is_active |= group.machine.pending_transactions().is_some();
                is_active |= group.garbage_count() > 0;
                is_active |= group.expiry_index.needs_scan(time_ms) || is_moving(group);
                expiring
                    .extend(group.expiry_index.has_expired_entries(time_ms).then_some(group.id));
            }
        }
        if is_active {
            self.idle_rounds.reset();
        }
        if !self.idle_rounds.count_round(quiet * drivers) {
            return false;
        }
        for id in expiring {
            if let Some(group) = self.host.group_mut(id) {
                group.propose_removal_of_expired_values(now_ms);
            }
        }
        true
    }
}

/// Returns whether a learner of the group is catching up.
fn is_moving(group: &GroupReplica) -> bool {
    !group.raft.is_quiet() && !group.raft.log().membership().learners.is_empty()
}
