//! Applies commands that create, alter and drop keyspaces.

use std::collections::BTreeSet;

use crate::access::AccessCommand;
use crate::plant;
use crate::system::command::{ApplyResult, SystemReply};
use crate::system::feed::FeedOptions;
use crate::system::keyspace::{
    Keyspace, MAX_DROPPED_KEYSPACES, MAX_KEYSPACES, MAX_TOTAL_SHARDS, Mode,
    RESERVED_KEYSPACE_NAMES, ReplicationOptions, SystemLogEntryRef, check_replication,
    check_replication_factor, check_shard_count,
};
use crate::system::limits::LimitOptions;
use crate::system::planner::PlanScope;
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
    pub(super) shards: Option<u32>,
    pub(super) replication: ReplicationOptions,
    pub(super) limits: LimitOptions,
    pub(super) feed: FeedOptions,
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
        let KeyspaceOptions { mode, merge, shards, replication: requested, limits, feed } = options;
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
            Mode::Strong => strong_replication(requested, self.default_replication())?,
        };
        check_replication(replication)?;
        feed.validate(mode == Mode::Strong)?;
        let shards = self.shard_count_for_new_keyspace(mode, shards)?;
        let id = KeyspaceId::from_parts(self.next_keyspace.number(), merge);
        self.next_keyspace = KeyspaceId(id.number() + 1);
        let created = SystemLogEntryRef { index, request_id };
        let mut keyspace = Keyspace::new(id, name.to_owned(), mode, replication, created);
        keyspace.limits = limits.apply_to(keyspace.limits);
        keyspace.feed = feed.apply_to(keyspace.feed);
        keyspace.shards = shards;
        self.keyspaces.insert(id, keyspace);
        if mode == Mode::Strong {
            self.create_groups(index, id);
        }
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

    /// Validates the requested shard count and applies the default. A quorum keyspace has none.
    fn shard_count_for_new_keyspace(
        &self,
        mode: Mode,
        requested: Option<u32>,
    ) -> Result<Option<u32>, SystemRejection> {
        if mode == Mode::Quorum {
            let reason = "only strong keyspaces have shards; omit it, or use mode strong";
            ensure(requested.is_none(), "shards", requested.unwrap_or(0), reason)?;
            return Ok(None);
        }
        let requested = requested.unwrap_or_else(|| self.default_shard_count());
        check_shard_count(requested)?;
        let count = self.groups.len();
        if count + requested as usize > MAX_TOTAL_SHARDS {
            let max_shards = MAX_TOTAL_SHARDS;
            return Err(SystemRejection::TooManyShards { count, requested, max_shards });
        }
        Ok(Some(requested))
    }

    /// Changes the settings of a keyspace. A retry has no effect.
    pub(super) fn alter_keyspace(
        &mut self,
        request_id: u64,
        name: &str,
        requested: ReplicationOptions,
        limits: LimitOptions,
        feed: FeedOptions,
    ) -> ApplyResult {
        if let Some(existing) =
            self.find_keyspace_id(|candidate| candidate.altered_by.contains(&request_id))
        {
            return Ok(SystemReply::Altered { keyspace: existing });
        }
        let id = self.keyspace_id_by_name(name)?;
        let settled = self.partition_map.is_settled();
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            let mode = keyspace.mode;
            let replication = match mode {
                Mode::Quorum => requested.apply_to(keyspace.replication),
                Mode::Strong => strong_replication(requested, keyspace.replication)?,
            };
            check_replication(replication)?;
            feed.validate(mode == Mode::Strong)?;
            let factor_changes = replication.factor != keyspace.replication.factor;
            let moves_partitions = factor_changes && mode == Mode::Quorum;
            if moves_partitions && !settled {
                return Err(SystemRejection::PartitionsMoving {
                    action: String::from("change the replication factor"),
                });
            }
            // Remember the old replication factor. Each partition keeps using the old factor until
            // the transfer to its new owners is complete. This way, the new owners never serve
            // reads before they have the data.
            let needs_transfer = moves_partitions;
            plant!(AddedOwnersServeImmediately, let needs_transfer = false);
            if needs_transfer {
                let layout = self.partition_map.mark_layouts_outdated();
                keyspace.previous =
                    Some(PreviousReplication { layout, replication: keyspace.replication });
            }
            keyspace.replication = replication;
            keyspace.limits = limits.apply_to(keyspace.limits);
            keyspace.feed = feed.apply_to(keyspace.feed);
            keyspace.altered_by.push(request_id);
            let excess = keyspace.altered_by.len().saturating_sub(MAX_RECENT_ALTERS);
            keyspace.altered_by.drain(..excess);
            if moves_partitions {
                self.set_target_layout_to_active_members();
                self.prune_partition_map();
                self.invalidate_sync_marks();
            } else if factor_changes {
                plant!(FactorChangeIgnored, return Ok(SystemReply::Altered { keyspace: id }));
                self.update_group_targets(PlanScope::Keyspace(id));
            }
        }
        Ok(SystemReply::Altered { keyspace: id })
    }

    /// Drops a keyspace and its Raft groups. The groups of other keyspaces do not move. A retry
    /// returns the original reply, even if the name has been reused.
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
        self.groups.retain(|group, _| group.keyspace != id);
        self.access.suspend_keyspace_grants(name, id);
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

/// Returns N, R and W of a strong keyspace. An unspecified N is taken from `default`.
fn strong_replication(
    requested: ReplicationOptions,
    default: Replication,
) -> Result<Replication, SystemRejection> {
    let factor = requested.factor.unwrap_or(default.factor);
    check_replication_factor(factor)?;
    requested.check_quorums_are_majorities(factor)?;
    Ok(Replication::with_majority_quorums(factor))
}
