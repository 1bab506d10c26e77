//! Applies system commands to the state, with one method per command.
//!
//! This file contains the dispatch, and the commands that add, update and remove members.

mod backups;
mod groups;
mod keyspaces;
mod lifecycle;
mod outages;
mod reshape;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::cluster::access::AccessCommand;
use crate::cluster::membership::Member;
use crate::cluster::system::command::{ApplyResult, SystemCommand, SystemReply, SystemRequest};
use crate::cluster::system::keyspace::SystemLogEntryRef;
use crate::cluster::system::member_validation::validate_member_metadata;
use crate::cluster::system::placement::allocate_replica_id;
use crate::cluster::system::rejection::SystemRejection;
use crate::cluster::system::shortage::reject_shortages;
use crate::cluster::system::state::{RingState, SystemMember, SystemState};
use crate::types::{Epoch, Incarnation, LogIndex, NodeId};

impl SystemState {
    /// Applies one committed entry of the system group's Raft log, and returns the new state and
    /// the reply.
    ///
    /// Entries must be applied in order and exactly once. The caller must persist the index of the
    /// last applied entry atomically with the state.
    ///
    /// # Errors
    /// Returns a [`SystemRejection`] if the command is rejected. The state is then unchanged.
    pub fn apply(
        &self,
        index: LogIndex,
        request: &SystemRequest,
    ) -> Result<(SystemState, SystemReply), SystemRejection> {
        let mut changed = self.clone();
        let reply = changed.apply_in_place(index, request.request_id, &request.command)?;
        // Checking the result here, in log order, means that concurrent commands cannot each rely
        // on the same spare node.
        if request.command.needs_force_for_shortage() {
            reject_shortages(&changed.shortages_added_since(self))?;
        }
        changed.finish_forming_if_complete();
        if changed != *self {
            changed.revision += 1;
        }
        Ok((changed, reply))
    }

    /// Returns the state that would result from forcing `commands` in order.
    pub(super) fn preview(&self, commands: &[SystemCommand]) -> Result<Self, SystemRejection> {
        commands.iter().try_fold(self.clone(), |state, command| {
            let request = SystemRequest { request_id: 0, command: command.clone().forced_if(true) };
            state.apply(LogIndex(0), &request).map(|(next, _)| next)
        })
    }

    /// Applies a request in place. After an error the state may be partially modified and must be
    /// discarded.
    fn apply_in_place(&mut self, index: LogIndex, id: u64, command: &SystemCommand) -> ApplyResult {
        match command {
            SystemCommand::RegisterMember { node, member, auto_join } => {
                self.register_member(index, *node, member, *auto_join)
            }
            SystemCommand::ChangeRing { join, leave, replace, expected_epoch } => {
                self.change_ring(join, leave, replace, *expected_epoch)
            }
            SystemCommand::AdvanceMoves { prepare, settle, expected_epoch } => {
                self.advance_partition_moves(prepare, settle, *expected_epoch)
            }
            SystemCommand::SetUnreachableRegions { regions } => {
                Ok(self.set_unreachable_regions(regions.clone()))
            }
            SystemCommand::BypassRegions { regions } => Ok(self.bypass_regions(regions)),
            SystemCommand::ReportCopied { node, incarnation, partitions } => {
                self.record_copied_partitions(*node, *incarnation, partitions)
            }
            SystemCommand::ReportSyncMarks { node, incarnation, partitions } => {
                self.record_sync_marks(*node, *incarnation, partitions)
            }
            SystemCommand::DiscardSyncReports { node } => {
                self.members.get(node).ok_or(SystemRejection::UnknownMember { node: *node })?;
                self.invalidate_sync_marks();
                Ok(SystemReply::RingChanged { epoch: self.epoch })
            }
            SystemCommand::Retire { node } => self.retire_member(index, *node),
            SystemCommand::Remove { node, expected_epoch, abandon_shards } => {
                self.remove_member(index, *node, *expected_epoch, *abandon_shards)
            }
            SystemCommand::CreateKeyspace { name, mode, merge, shards, options } => {
                let created = SystemLogEntryRef { index, request_id: id };
                self.create_keyspace(created, name, *mode, *merge, *shards, options)
            }
            SystemCommand::AlterKeyspace { name, options } => {
                self.alter_keyspace(id, name, options)
            }
            SystemCommand::DropKeyspace { name } => self.drop_keyspace(index, id, name),
            SystemCommand::ReportConverged { groups } => {
                Ok(self.record_group_moves_finished(groups))
            }
            SystemCommand::PlaceGroups { moves } => Ok(self.start_group_moves(index, moves)),
            SystemCommand::RecoverGroups { node, groups } => {
                self.start_forced_group_recovery(index, *node, groups)
            }
            SystemCommand::Activate { version } => {
                self.version = self.version.max(*version);
                if self.unsettled_restores().next().is_none() {
                    self.backups.missed.clear();
                }
                Ok(SystemReply::Activated { version: self.version })
            }
            SystemCommand::Access(command) => {
                self.check_granted_keyspaces_exist(command)?;
                let revision = self.access.apply(id, command)?;
                // An operator requests a CA rotation when secrets may have leaked, so also revoke
                // all join tokens in that case.
                let rotation_requested = matches!(command, AccessCommand::SetCaState(_))
                    && self.access.ca_state().is_rotation_requested();
                self.revoke_join_tokens(rotation_requested);
                Ok(SystemReply::AccessChanged { revision })
            }
            SystemCommand::Backup(command) => self.apply_backup_command(index, id, command),
            SystemCommand::Lifecycle(command) => {
                self.apply_lifecycle_command(SystemLogEntryRef { index, request_id: id }, command)
            }
            SystemCommand::Forced(command) => self.apply_in_place(index, id, command),
        }
    }

    /// Adds a member or updates its metadata. Registering again with unchanged metadata succeeds,
    /// because the request may be a retry.
    fn register_member(
        &mut self,
        index: LogIndex,
        node: NodeId,
        member: &Member,
        auto_join: bool,
    ) -> ApplyResult {
        if self.removed.contains(&node) || self.access.is_node_revoked(node) {
            return Err(SystemRejection::NodeRemoved { node });
        }
        validate_member_metadata(member)?;
        let existing = self.members.get(&node).map(|existing| existing.member.clone());
        match existing {
            None => self.add_member(node, member.clone(), auto_join),
            Some(existing) if existing == *member => {}
            Some(existing) if existing.revision >= member.revision => {
                let requested = member.revision;
                let current = existing.revision;
                return Err(SystemRejection::StaleMetadata { node, requested, current });
            }
            Some(_) => self.update_member(index, node, member.clone())?,
        }
        let system_replica = self.members[&node].system_replica;
        Ok(SystemReply::MemberRegistered { system_replica, epoch: self.epoch })
    }

    fn add_member(&mut self, node: NodeId, member: Member, auto_join: bool) {
        let system_replica = allocate_replica_id(&mut self.next_replica);
        let ring_state = if auto_join { RingState::Active } else { RingState::Waiting };
        let entry = SystemMember::new(member, system_replica, ring_state);
        self.members_mut().insert(node, entry);
        self.update_target_layout();
    }

    fn update_member(
        &mut self,
        index: LogIndex,
        node: NodeId,
        member: Member,
    ) -> Result<(), SystemRejection> {
        self.set_incarnation(index, node, member.incarnation);
        // The node has restarted, and may have found that it lost rows.
        self.reap_state_mut().discard_sync_reports_of(node);
        let entry = self.members_mut().get_mut(&node);
        entry.expect("invariant: only existing members are updated").member = member;
        self.check_keyspaces_keep_a_node(None)?;
        self.update_target_layout();
        Ok(())
    }

    /// Records the incarnation of a member, in the log entry at `index`.
    ///
    /// A new incarnation ID means that the node has lost data. That includes its Raft state, any
    /// partially received partitions, and the rows that it had reported as in sync with other
    /// replicas. This resets what the cluster has recorded about each of the three.
    pub fn set_incarnation(&mut self, index: LogIndex, node: NodeId, incarnation: Incarnation) {
        let Some(entry) = self.members_mut().get_mut(&node) else { return };
        if std::mem::replace(&mut entry.member.incarnation, incarnation) != incarnation {
            self.assign_new_replica_ids(index, node);
            let rings = self.build_rings();
            self.partition_map.restart_copies_to(node, &rings);
            self.invalidate_sync_marks();
        }
    }

    /// Assigns the node a new replica ID in every Raft group. The node has lost its votes and logs,
    /// so it must not act as the same replica again.
    fn assign_new_replica_ids(&mut self, index: LogIndex, node: NodeId) {
        if let Some(existing) = Arc::make_mut(&mut self.members).get_mut(&node) {
            existing.system_replica = allocate_replica_id(&mut self.next_replica);
            existing.first_valid_replica = Some(existing.system_replica);
        }
        for placement in self.groups.values_mut() {
            placement.renew_replica_id(node, index, &mut self.next_replica);
        }
    }

    /// Removes a member permanently. Removing it again succeeds, because the request may be a
    /// retry.
    fn remove_member(
        &mut self,
        index: LogIndex,
        node: NodeId,
        expected_epoch: Option<Epoch>,
        abandon_shards: bool,
    ) -> ApplyResult {
        if !self.removed.contains(&node) {
            self.check_member_can_be_removed(node, expected_epoch)?;
            if !abandon_shards && let Some(group) = self.group_with_sole_replica_on(node) {
                return Err(SystemRejection::SoleReplica { node, shard: self.group_name(group) });
            }
            self.delete_member(index, node);
            let unplaced = self.groups.iter().find(|(_, placement)| placement.replicas.is_empty());
            if let Some((group, _)) = unplaced {
                let shard = self.group_name(*group);
                return Err(SystemRejection::NoNodeForShard { node, shard });
            }
            // Revoke all join tokens, because the removed node may have seen any of them and could
            // use one to enroll again.
            self.revoke_join_tokens(true);
        }
        Ok(SystemReply::Removed { epoch: self.epoch })
    }

    /// Deletes a member and reassigns its partitions and replicas. The node can never rejoin.
    fn delete_member(&mut self, index: LogIndex, node: NodeId) {
        self.members_mut().remove(&node);
        self.removed.insert(node);
        self.access.remove_node(node);
        self.revoke_join_tokens(false);
        self.partition_map.abort_copies_to(node);
        self.remove_from_outages(node);
        self.set_target_layout_to_active_members();
        self.finish_ring_change(true);
        self.reassign_replicas_of_removed_node(index, node);
    }

    /// Checks that `node` is a member and that the epoch matches. Also rejects removing the last
    /// member or the last node on the ring or in the regions of a keyspace.
    fn check_member_can_be_removed(
        &self,
        node: NodeId,
        expected_epoch: Option<Epoch>,
    ) -> Result<(), SystemRejection> {
        if !self.members.contains_key(&node) {
            return Err(SystemRejection::UnknownMember { node });
        }
        self.check_epoch(expected_epoch)?;
        if self.members.len() == 1 {
            return Err(SystemRejection::LastMember { node });
        }
        if self.active_layout().iter().all(|member| member.node == node) {
            return Err(SystemRejection::RingEmpty);
        }
        self.check_keyspaces_keep_a_node(Some(node))
    }

    /// Revokes each join token whose creator is no longer allowed to create join tokens. If `all`
    /// is set, revokes every join token.
    fn revoke_join_tokens(&mut self, all: bool) {
        self.access.revoke_join_tokens(all, |node| self.members.contains_key(node));
    }

    fn increment_epoch(&mut self) {
        self.epoch = Epoch(self.epoch.0 + 1);
    }
}
