//! Applies commands that create, alter and drop keyspaces.

use std::collections::BTreeSet;

use crate::access::AccessCommand;
use crate::plant;
use crate::system::command::{ApplyResult, SystemReply};
use crate::system::keyspace::{
    Keyspace, MAX_DROPPED_KEYSPACES, MAX_KEYSPACES, Mode, RESERVED_KEYSPACE_NAMES,
    ReplicationOptions, SystemLogEntryRef, check_replication, check_replication_factor,
};
use crate::system::limits::LimitOptions;
use crate::system::rejection::{SystemRejection, check_name, ensure};
use crate::system::replication::{PreviousReplication, Replication};
use crate::system::state::SystemState;
use crate::types::{KeyspaceId, LogIndex, MergeStrategy};

/// The number of recent alter request IDs that each keyspace remembers in order to deduplicate
/// retries.
const MAX_RECENT_ALTERS: usize = 16;

/// The requested settings of a new keyspace.
pub(super) struct KeyspaceOptions {
    pub(super) mode: Mode,
    pub(super) merge: MergeStrategy,
    pub(super) replication: ReplicationOptions,
    pub(super) limits: LimitOptions,
}

impl SystemState {
    /// Creates a keyspace. A retry returns the original reply, even if the keyspace has been
    /// dropped since.
    pub(super) fn create_keyspace(
        &mut self,
        index: LogIndex,
        request_id: u64,
        name: &str,
        options: KeyspaceOptions,
    ) -> ApplyResult {
        let KeyspaceOptions { mode, merge, replication: requested, limits } = options;
        if let Some(existing) =
            self.find_keyspace_id(|keyspace| keyspace.created.is_from_request(request_id))
        {
            return Ok(SystemReply::Created { keyspace: existing });
        }
        self.check_can_create_keyspace(name)?;
        let is_merge_allowed = mode == Mode::Quorum || !merge.is_crdt();
        let reason =
            "strong keyspaces have no conflicts to merge; omit the merge type, or use mode quorum";
        ensure(is_merge_allowed, "merge type", merge.name(), reason)?;
        let replication = match mode {
            Mode::Quorum => requested.for_new_keyspace(self.default_replication()),
            Mode::Strong => self.replication_for_strong_keyspace(requested)?,
        };
        check_replication(replication)?;
        if mode == Mode::Strong {
            self.create_partition_raft_groups(index, replication.factor);
        }
        let id = KeyspaceId::from_parts(self.next_keyspace.number(), merge);
        self.next_keyspace = KeyspaceId(id.number() + 1);
        let created = SystemLogEntryRef { index, request_id };
        let mut keyspace = Keyspace::new(id, name.to_owned(), mode, replication, created);
        keyspace.limits = limits.apply_to(keyspace.limits);
        self.keyspaces.insert(id, keyspace);
        Ok(SystemReply::Created { keyspace: id })
    }

    /// Checks that the name is valid and unused, and that the keyspace limit has not been reached.
    fn check_can_create_keyspace(&self, name: &str) -> Result<(), SystemRejection> {
        check_name(name, "_-")?;
        let is_unreserved = !RESERVED_KEYSPACE_NAMES.contains(&name);
        ensure(is_unreserved, "name", name, "the name is reserved for internal use")?;
        if let Some(existing) = self.keyspace_named(name) {
            return Err(SystemRejection::KeyspaceExists {
                name: name.to_owned(),
                keyspace: existing.id,
            });
        }
        let count = self.keyspaces().count();
        if count >= MAX_KEYSPACES {
            return Err(SystemRejection::TooManyKeyspaces { count, max_keyspaces: MAX_KEYSPACES });
        }
        Ok(())
    }

    /// Returns the replication factor (N) and the quorums (R and W) for a new strong keyspace.
    ///
    /// All strong keyspaces share the same Raft groups. The first one therefore determines N, and
    /// later ones must use the same value.
    fn replication_for_strong_keyspace(
        &self,
        requested: ReplicationOptions,
    ) -> Result<Replication, SystemRejection> {
        let fixed = self.strong_factor;
        let default_factor = fixed.unwrap_or(self.default_replication().factor);
        let factor = requested.factor.unwrap_or(default_factor);
        check_replication_factor(factor)?;
        if let Some(fixed) = fixed {
            check_replication_factor_matches(factor, fixed)?;
        }
        requested.check_quorums_are_majorities(factor)?;
        Ok(Replication::with_majority_quorums(factor))
    }

    /// Changes the replication settings or rate limits of a keyspace. A retry has no effect.
    pub(super) fn alter_keyspace(
        &mut self,
        request_id: u64,
        name: &str,
        requested: ReplicationOptions,
        limits: LimitOptions,
    ) -> ApplyResult {
        if let Some(existing) =
            self.find_keyspace_id(|candidate| candidate.altered_by.contains(&request_id))
        {
            return Ok(SystemReply::Altered { keyspace: existing });
        }
        let id = self.keyspace_id_by_name(name)?;
        let settled = self.partition_map.is_settled();
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            let replication = requested.apply_to(keyspace.replication);
            if keyspace.mode == Mode::Strong {
                check_replication_factor_matches(replication.factor, keyspace.replication.factor)?;
                requested.check_quorums_are_majorities(replication.factor)?;
            }
            check_replication(replication)?;
            let factor_changes = replication.factor != keyspace.replication.factor;
            if factor_changes && !settled {
                return Err(SystemRejection::PartitionsMoving {
                    action: String::from("change the replication factor"),
                });
            }
            // Remember the old replication factor. Each partition keeps using the old factor until
            // the transfer to its new owners is complete. This way, the new owners never serve
            // reads before they have the data.
            let needs_transfer = factor_changes && keyspace.mode == Mode::Quorum;
            plant!(AddedOwnersServeImmediately, let needs_transfer = false);
            if needs_transfer {
                let layout = self.partition_map.mark_layouts_outdated();
                keyspace.previous =
                    Some(PreviousReplication { layout, replication: keyspace.replication });
            }
            keyspace.replication = replication;
            keyspace.limits = limits.apply_to(keyspace.limits);
            keyspace.altered_by.push(request_id);
            let excess = keyspace.altered_by.len().saturating_sub(MAX_RECENT_ALTERS);
            keyspace.altered_by.drain(..excess);
            if factor_changes {
                self.set_target_layout_to_active_members();
                self.prune_partition_map();
                self.invalidate_sync_marks();
            }
        }
        Ok(SystemReply::Altered { keyspace: id })
    }

    /// Drops a keyspace. A retry returns the original reply, even if the name has been reused. The
    /// partitions' Raft groups are kept, even if no strong keyspace uses them anymore.
    pub(super) fn drop_keyspace(
        &mut self,
        index: LogIndex,
        request_id: u64,
        name: &str,
    ) -> ApplyResult {
        let dropped_by_request =
            |keyspace: &Keyspace| keyspace.dropped.is_some_and(|d| d.is_from_request(request_id));
        if let Some(existing) = self.find_keyspace_id(dropped_by_request) {
            return Ok(SystemReply::Dropped { keyspace: existing });
        }
        let id = self.keyspace_id_by_name(name)?;
        if id == KeyspaceId::DEFAULT {
            return Err(SystemRejection::DefaultKeyspace { name: name.to_owned() });
        }
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            keyspace.dropped = Some(SystemLogEntryRef { index, request_id });
        }
        self.access.remove_keyspace_grants(id);
        self.backups.finish_restore(id);
        self.backups.restored.remove(&id);
        self.prune_dropped_keyspaces();
        Ok(SystemReply::Dropped { keyspace: id })
    }

    /// Rejects grants on keyspaces that do not exist.
    pub(super) fn check_granted_keyspaces_exist(
        &self,
        command: &AccessCommand,
    ) -> Result<(), SystemRejection> {
        let AccessCommand::ChangeRole { grant, .. } = command else { return Ok(()) };
        let unknown = grant
            .iter()
            .find_map(|candidate| candidate.keyspace.filter(|id| self.keyspace(*id).is_none()));
        let all_exist = unknown.is_none();
        ensure(
            all_exist,
            "keyspace ID",
            unknown.map_or(0, |id| id.number()),
            "the keyspace does not exist; it may have been dropped",
        )
    }

    /// Removes the oldest dropped keyspace once more than `MAX_DROPPED_KEYSPACES` are retained.
    fn prune_dropped_keyspaces(&mut self) {
        let drop = |keyspace: &Keyspace| Some((keyspace.dropped?.index, keyspace.id));
        let drops: BTreeSet<(LogIndex, KeyspaceId)> =
            self.keyspaces.values().filter_map(drop).collect();
        if let Some((_, oldest)) = drops.first().filter(|_| drops.len() > MAX_DROPPED_KEYSPACES) {
            self.keyspaces.remove(oldest);
        }
    }

    pub(super) fn keyspace_id_by_name(&self, name: &str) -> Result<KeyspaceId, SystemRejection> {
        let unknown = || SystemRejection::UnknownKeyspace { name: name.to_owned() };
        self.keyspace_named(name).map(|keyspace| keyspace.id).ok_or_else(unknown)
    }

    fn find_keyspace_id(&self, predicate: impl Fn(&Keyspace) -> bool) -> Option<KeyspaceId> {
        self.keyspaces.values().find(|keyspace| predicate(keyspace)).map(|keyspace| keyspace.id)
    }
}

fn check_replication_factor_matches(requested: u32, fixed: u32) -> Result<(), SystemRejection> {
    if requested == fixed {
        Ok(())
    } else {
        Err(SystemRejection::FactorFixed { requested, current: fixed })
    }
}
