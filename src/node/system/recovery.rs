//! Forced recovery of Raft groups that have permanently lost their majority.
//!
//! The group is restarted from one surviving replica. That replica first applies its entire log,
//! because any entry in the log may have been acknowledged to a client. The survivor is then
//! replaced by a new replica on the same node, and the new replica is the group's only voter. This
//! starts a new generation of the group (see [`coterie_core::raft`], module `recovery`). Other
//! replicas then join the recovered group in the usual way.
//!
//! For a shard's group, the system group (the Raft group that stores cluster metadata) records
//! which node has the surviving replica. When the system group itself has lost its majority, it
//! cannot record anything, so the operator sends the recovery request directly to the surviving
//! node.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::raft::membership::Membership;
use coterie_core::shard::access::AccessState;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::expiry::ExpiryIndex;
use coterie_core::types::{GroupId, ReplicaId, Timestamp};
use coterie_storage::wal::WalRecord;

use crate::machine::overlay::RowOverlay;
use crate::machine::state::{GroupStateMachine, ShardTables};
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::frozen::has_system_state_diverged;
use crate::raft::group::{ReplicaInitialState, raft_state_from_applied};
use crate::raft::host::GroupHost;
use crate::raft::open;
use crate::raft::snapshot::incoming::wal_records_to_drop_rows;
use crate::replica::group_rows::{RowsMarker, read_applied_state};
use crate::system::lifecycle::ReplicaLifecycle;

/// Performs the forced recoveries of one driver's groups.
pub(crate) struct ForcedRecovery {
    deps: Arc<RaftDriverDependencies>,
    /// Whether an operator has requested forced recovery of the system group from this node.
    system_recovery_requested: bool,
}

impl ForcedRecovery {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> ForcedRecovery {
        ForcedRecovery { deps: Arc::clone(deps), system_recovery_requested: false }
    }

    /// Makes the next housekeeping rounds recover the system group from this node's replica.
    pub(crate) fn request_system_recovery(&mut self) {
        self.system_recovery_requested = true;
    }

    /// Advances the forced recovery of each group that is being restarted from this node's
    /// surviving replica.
    pub(crate) fn advance_forced_recoveries(
        &mut self,
        host: &mut GroupHost,
        lifecycle: &mut ReplicaLifecycle,
        state: &SystemState,
    ) {
        for (group, placement) in state.groups() {
            if placement.is_recovered_from(self.deps.local_id)
                && let Some(replica) = self.deps.assigned_replica(state, *group)
                && self.deps.owns_group(*group)
                && host.replica_id(*group) != Some(replica)
                && self.apply_entire_log(host, *group)
            {
                self.start_next_generation(host, lifecycle, *group, replica, None);
            }
        }
        if self.system_recovery_requested && self.apply_entire_log(host, GroupId::SYSTEM) {
            self.system_recovery_requested = false;
            if let Some(state) = self.recovered_system_state(host, state)
                && let Some(replica) = self.deps.assigned_replica(&state, GroupId::SYSTEM)
            {
                self.start_next_generation(host, lifecycle, GroupId::SYSTEM, replica, Some(state));
            }
        }
    }

    /// Returns the state with which the system group continues after a forced recovery.
    fn recovered_system_state(
        &self,
        host: &GroupHost,
        latest: &SystemState,
    ) -> Option<SystemState> {
        let local_id = self.deps.local_id;
        // A state that was fetched from another member may be newer than the replica's. If it is
        // from another history, the gaps in the recovered state supersede its revision and its IDs.
        let newest = match host.system_state() {
            Some(applied) if has_system_state_diverged(&self.deps, host) => &**applied,
            Some(applied) if applied.revision() >= latest.revision() => &**applied,
            _ => latest,
        };
        let (mut state, _) = newest.state_for_forced_recovery(local_id)?;
        // After a rollback, this node has a new incarnation. If it registered that only afterward,
        // the group's only voter would be replaced.
        let index = host.group(GroupId::SYSTEM)?.raft.log().last_index().next();
        state.set_incarnation(index, local_id, self.deps.incarnation);
        Some(state)
    }

    /// Commits the local replica's entire log. Returns `true` once all of it is applied.
    fn apply_entire_log(&self, host: &mut GroupHost, id: GroupId) -> bool {
        if host.is_group_stopped(id) {
            return false;
        }
        // If this node has no running replica of the group, there is no log to apply. Recovery then
        // starts from the rows that a previous replica left in the store.
        let Some(group) = host.group_mut(id) else { return true };
        group.raft.force_commit_entire_log();
        group.is_being_recovered = true;
        group.machine.applied_state().position.index == group.raft.log().last_index()
    }

    /// Performs the final step of a forced recovery: replaces the local replica with a new one that
    /// is the group's only voter.
    fn start_next_generation(
        &self,
        host: &mut GroupHost,
        lifecycle: &mut ReplicaLifecycle,
        id: GroupId,
        replica: ReplicaId,
        state: Option<SystemState>,
    ) {
        let insert_at = host.next_batch.records.len();
        let previous = host.replica_id(id);
        let Some(mut init) =
            lifecycle.prepare_replica_initial_state(host, id, replica, &BTreeMap::new())
        else {
            return;
        };
        let mut records = self.drop_leftover_rows(&mut init, previous);
        let voters = BTreeMap::from([(replica, self.deps.local_id)]);
        let now = Timestamp::from_wall_ms(self.deps.local.clock.ttl_start_ms());
        init.machine.start_next_generation(voters, now, state);
        init.restored = raft_state_from_applied(init.machine.applied_state());
        let rows = init.machine.metadata_rows();
        // Add the recovered group's metadata rows to the in-memory overlay right away. Until their
        // WAL write completes, the store still has the rows from before the recovery, and a read
        // must not return those. Skip the last row (the applied state), which is only ever read
        // from the store.
        init.overlay.insert_rows(&rows[..rows.len() - 1]);
        records.push(WalRecord::Rows(rows.into_iter().map(|row| id.to_stored_row(row)).collect()));
        // The order of the WAL records matters, because a crash may persist only a prefix of them.
        // Insert the metadata rows before the records that remove the previous replica and start
        // the new one.
        //
        // The metadata rows must come first because they store the applied index. After the
        // previous replica's log is removed, they are the only copy of that index. The new
        // replica's log starts at that index, and a log that starts beyond the stored applied index
        // would be discarded on restart.
        drop(host.next_batch.records.splice(insert_at..insert_at, records));
        host.queue_wal_records(vec![open::first_wal_record_of_replica(&init)]);
        host.add_group(init);
        self.deps.local.metrics.groups_recovered.inc();
        tracing::warn!(group = %id, "the group lost its majority and was forcibly recovered from this node's replica");
    }

    /// Discards stale rows when a group is forcibly recovered on a node that was no longer one of
    /// the group's members.
    ///
    /// The rows on such a node are left over from the time when it was a member. This method
    /// removes them from `init` and returns the WAL records that delete them from the store. It
    /// returns no records if the node was still a member, or for the system group.
    ///
    /// The applied log position is kept, so that the recovered group can be distinguished from any
    /// older state left on other nodes.
    fn drop_leftover_rows(
        &self,
        init: &mut ReplicaInitialState,
        previous: Option<ReplicaId>,
    ) -> Vec<WalRecord> {
        let id = init.id;
        let applied = init.machine.applied_state().clone();
        // The node counts as a member if the stored membership contains either its previous replica
        // or its new one. The membership may already contain the new replica if an earlier recovery
        // attempt crashed.
        let mut local_replicas = previous.into_iter().chain([init.replica]);
        if id == GroupId::SYSTEM
            || local_replicas.any(|replica| applied.membership.contains(replica))
        {
            return Vec::new();
        }
        init.overlay = RowOverlay::new(applied.revision);
        init.expiry_index = ExpiryIndex::default();
        // The digest covers the access state too.
        let access = AccessState::default();
        let applied = AppliedState { digest: StateDigest::default(), access, ..applied };
        init.machine = GroupStateMachine::new_strong(id, applied, ShardTables::default());
        wal_records_to_drop_rows(id)
    }

    /// Completes a forced recovery of the system group if a crash interrupted the recovery.
    ///
    /// The node may have crashed after writing the recovered group's rows but before writing the
    /// group's Raft log. The stored membership then lists this node's new replica as the only
    /// voter. No other node would ever ask this node to start that replica, so it is started here.
    /// Does nothing if the rows cannot be read.
    pub(crate) fn resume_system_group_recovery(
        &self,
        host: &mut GroupHost,
        lifecycle: &mut ReplicaLifecycle,
    ) {
        let id = GroupId::SYSTEM;
        let store = &self.deps.local.store;
        let local_id = self.deps.local_id;
        let state = open::load_system_state(store).ok().flatten();
        let replica = state.and_then(|state| self.deps.assigned_replica(&state, id));
        let applied = read_applied_state(id, store).ok().flatten();
        let is_complete = matches!(RowsMarker::read(id, store), Ok(RowsMarker::Usable));
        if let Some((replica, applied)) = replica.zip(applied).filter(|_| is_complete)
            && applied.membership == Membership::initial(BTreeMap::from([(replica, local_id)]))
        {
            lifecycle.start_replica(host, id, replica, &BTreeMap::new());
        }
    }
}
