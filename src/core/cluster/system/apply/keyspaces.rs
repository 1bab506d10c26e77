//! Applies commands that create, alter and drop keyspaces.

use std::collections::BTreeSet;

use crate::cluster::access::AccessCommand;
use crate::cluster::system::command::{ApplyResult, SystemReply};
use crate::cluster::system::keyspace::{
    DEFAULT_KEYSPACE_NAME, Keyspace, KeyspaceOptions, MAX_DROPPED_KEYSPACES, MAX_KEYSPACES,
    MAX_TOTAL_SHARDS, Mode, PreviousReplication, RESERVED_KEYSPACE_NAMES, ReplicationOptions,
    SystemLogEntryRef, check_default_ttl, check_quota_policy, check_replication,
    check_replication_factor, check_shard_count,
};
use crate::cluster::system::planner::PlanScope;
use crate::cluster::system::regions::{RegionOptions, RegionSettings};
use crate::cluster::system::rejection::{SystemRejection, check_name, ensure};
use crate::cluster::system::replication::Replication;
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::types::level::majority_size;
use crate::types::{KeyspaceId, LogIndex, MergeStrategy};

impl SystemState {
    /// Creates a keyspace. A retry returns the original reply, even if the keyspace has been
    /// dropped since.
    pub(super) fn create_keyspace(
        &mut self,
        created: SystemLogEntryRef,
        name: &str,
        mode: Mode,
        merge: MergeStrategy,
        shards: Option<u32>,
        options: &KeyspaceOptions,
    ) -> ApplyResult {
        let SystemLogEntryRef { index, request_id } = created;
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
        let mut keyspace = self.define_keyspace(created, name, mode, shards, options)?;
        keyspace.id = self.allocate_keyspace_id(merge);
        Ok(SystemReply::Created { keyspace: self.add_keyspace(index, keyspace)? })
    }

    /// Validates and completes the settings of a new keyspace, whose ID the caller must set.
    pub(super) fn define_keyspace(
        &self,
        created: SystemLogEntryRef,
        name: &str,
        mode: Mode,
        shards: Option<u32>,
        options: &KeyspaceOptions,
    ) -> Result<Keyspace, SystemRejection> {
        let (replication, regions) =
            self.settings_for_new_keyspace(mode, options.replication, &options.regions)?;
        let shards = self.shard_count_for_new_keyspace(mode, shards)?;
        let mut keyspace =
            Keyspace::new(self.next_keyspace, name.to_owned(), mode, replication, created);
        apply_limits_and_retention(&mut keyspace, options)?;
        Ok(Keyspace { shards, regions, ..keyspace })
    }

    pub(super) fn allocate_keyspace_id(&mut self, merge: MergeStrategy) -> KeyspaceId {
        let id = KeyspaceId::from_parts(self.next_keyspace.number(), merge);
        self.next_keyspace = KeyspaceId(id.number() + 1);
        id
    }

    /// Stores a new keyspace, and places its replicas.
    pub(super) fn add_keyspace(
        &mut self,
        index: LogIndex,
        keyspace: Keyspace,
    ) -> Result<KeyspaceId, SystemRejection> {
        let Keyspace { id, mode, .. } = keyspace;
        if mode == Mode::Quorum {
            self.extend_layouts_for_new_keyspace(&keyspace)?;
            let epoch = self.epoch;
            self.reap_state_mut().add_keyspace(id, epoch);
        }
        self.keyspaces.insert(id, keyspace);
        if mode == Mode::Strong {
            self.create_groups(index, id);
        }
        Ok(id)
    }

    /// Validates the requested replication and region settings, and completes them with those of
    /// the default keyspace.
    fn settings_for_new_keyspace(
        &self,
        mode: Mode,
        requested: ReplicationOptions,
        options: &RegionOptions,
    ) -> Result<(Replication, RegionSettings), SystemRejection> {
        options.validate(mode == Mode::Strong, requested, &self.regions_on_ring())?;
        let default = self.default_keyspace();
        let mut regions = options.apply_to(&default.regions, requested);
        regions.check_leader_region_has_replicas()?;
        let factor = options.total_replicas().or(requested.factor);
        let requested = ReplicationOptions { factor, ..requested };
        let replication = match mode {
            Mode::Quorum => requested.for_new_keyspace(default.replication),
            Mode::Strong => {
                regions.read_level = None;
                regions.write_level = None;
                strong_replication(requested, default.replication)?
            }
        };
        let replication = with_majorities_under_levels(replication, &regions);
        check_replication(replication)?;
        Ok((replication, regions))
    }

    /// Gives a new quorum keyspace its owners in every layout that partitions still use.
    fn extend_layouts_for_new_keyspace(
        &mut self,
        keyspace: &Keyspace,
    ) -> Result<(), SystemRejection> {
        let factor = keyspace.factor();
        if !self.partition_map.has_owners_in_all_layouts(&factor) {
            let action = format!("create a keyspace with replicas {}", keyspace.regions.replicas);
            return Err(SystemRejection::PartitionsMoving { action });
        }
        self.partition_map.extend_layouts_for(&factor);
        Ok(())
    }

    /// Checks that the name is valid and unused, and that the keyspace limit has not been reached.
    pub(super) fn check_can_create_keyspace(&self, name: &str) -> Result<(), SystemRejection> {
        check_name(name, "_-")?;
        let is_unreserved = !RESERVED_KEYSPACE_NAMES.contains(&name);
        ensure(is_unreserved, "name", name, "the name is reserved for internal use")?;
        if let Some(existing) = self.keyspace_named(name) {
            return Err(SystemRejection::KeyspaceExists {
                name: name.to_owned(),
                keyspace: existing.id,
            });
        }
        let reason = "a keyspace with this name is being restored; wait for the restore or run it \
                      again, or discard it with `coterie restore --abort`";
        ensure(!self.is_being_restored(name), "name", name, reason)?;
        let filled = self.fills().filter(|(it, _)| self.keyspace_named(it.public_name()).is_none());
        let count = self.visible_keyspaces().count() + filled.count();
        if count >= MAX_KEYSPACES {
            return Err(SystemRejection::TooManyKeyspaces { count, max_keyspaces: MAX_KEYSPACES });
        }
        Ok(())
    }

    /// Validates the requested shard count and applies the default. A quorum keyspace has none.
    pub(super) fn shard_count_for_new_keyspace(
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
        options: &KeyspaceOptions,
    ) -> ApplyResult {
        if let Some(existing) = self.keyspace_changed_by(request_id) {
            return Ok(SystemReply::Altered { keyspace: existing });
        }
        let id = self.keyspace_id_by_name(name)?;
        let before = self.keyspaces[&id].clone();
        let mode = before.mode;
        options.regions.validate(
            mode == Mode::Strong,
            options.replication,
            &self.regions_on_ring(),
        )?;
        let mut keyspace =
            with_altered_replication(&before, options.replication, &options.regions)?;
        apply_limits_and_retention(&mut keyspace, options)?;
        keyspace.record_change(request_id);
        let is_being_swapped =
            self.takeovers().any(|(hidden, it)| hidden.id == id || it.replaces == Some(id));
        let keeps_replicas =
            keyspace.replication == before.replication && keyspace.regions == before.regions;
        let reason = "its replicas and quorums cannot change while it is being replaced; wait for \
                      the restore, or end it with `coterie restore --abort`";
        ensure(keeps_replicas || !is_being_swapped, "keyspace", name, reason)?;
        let factor_changes = keyspace.factor() != before.factor();
        if mode == Mode::Quorum && keyspace.may_require_more_writes_than(&before) {
            // Each partition's next reap floor then shows that all owners have the earlier writes.
            self.invalidate_sync_marks();
            keyspace.record_former_write_defaults(&before, self.epoch);
        }
        if mode == Mode::Quorum && factor_changes {
            self.start_factor_change(keyspace, before)?;
            return Ok(SystemReply::Altered { keyspace: id });
        }
        let leader_region_changes = keyspace.regions.leader_region != before.regions.leader_region;
        self.keyspaces.insert(id, keyspace);
        if factor_changes || leader_region_changes {
            plant!(FactorChangeIgnored, return Ok(SystemReply::Altered { keyspace: id }));
            self.update_group_targets(PlanScope::Keyspace(id));
        }
        Ok(SystemReply::Altered { keyspace: id })
    }

    /// Stores a quorum keyspace whose N or replicas per region differ from those of `before`, and
    /// sets a new target layout, to which all partitions then move.
    fn start_factor_change(
        &mut self,
        mut keyspace: Keyspace,
        before: Keyspace,
    ) -> Result<(), SystemRejection> {
        if !self.partition_map.is_settled() {
            let action = String::from("change the replication factor");
            return Err(SystemRejection::PartitionsMoving { action });
        }
        self.partition_map.extend_layouts_for(&keyspace.factor());
        // Remember the old replication factor. Each partition keeps using the old factor until the
        // transfer to its new owners is complete. This way, the new owners never serve reads before
        // they have the data.
        let needs_transfer = true;
        plant!(AddedOwnersServeImmediately, let needs_transfer = false);
        if needs_transfer {
            let layout = self.partition_map.mark_layouts_outdated();
            let replicas = before.regions.replicas;
            keyspace.previous =
                Some(PreviousReplication { layout, replication: before.replication, replicas });
        }
        self.keyspaces.insert(keyspace.id, keyspace);
        self.set_target_layout_to_active_members();
        self.prune_partition_map();
        self.invalidate_sync_marks();
        Ok(())
    }

    /// Purges a keyspace and its Raft groups. The groups of other keyspaces do not move. A retry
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
        if name == DEFAULT_KEYSPACE_NAME {
            return Err(SystemRejection::DefaultKeyspace { name: name.to_owned() });
        }
        let entry = SystemLogEntryRef { index, request_id };
        let discarded = self.end_takeovers_for(entry, name);
        let id = match (self.keyspace_id_by_name(name), discarded) {
            (Err(_), Some(discarded)) => discarded,
            (id, _) => id.inspect(|id| self.purge_keyspace(entry, *id))?,
        };
        self.update_access_levels();
        Ok(SystemReply::Dropped { keyspace: id })
    }

    /// Deletes a keyspace with its rows, and stops the run that was about to name it.
    pub(super) fn purge_keyspace(&mut self, entry: SystemLogEntryRef, id: KeyspaceId) {
        if let Some(takeover) = self.keyspace_mut(id).takeover.take() {
            self.stop_run(takeover.runner.run);
        }
        self.suspend_grants(id);
        self.keyspace_mut(id).dropped = Some(entry);
        self.groups.retain(|group, _| group.keyspace != id);
        self.reap_state_mut().remove_keyspace(id);
        self.partition_map.outages.forget_keyspace(id);
        self.backups.finish_restore(id);
        self.backups.restored.remove(&id);
        self.backups.missed.remove(&id);
        self.prune_dropped_keyspaces();
    }

    /// Takes away the grants on a keyspace, until it is undropped or restored under its name.
    pub(super) fn suspend_grants(&mut self, id: KeyspaceId) {
        let trash = self.trash().map(|(keyspace, _)| (keyspace.id, keyspace.name.clone()));
        let trash = trash.filter(|(other, _)| *other != id).collect();
        self.access.suspend_keyspace_grants(&self.keyspaces[&id].name, id, &trash);
    }

    pub(super) fn keyspace_mut(&mut self, id: KeyspaceId) -> &mut Keyspace {
        self.keyspaces.get_mut(&id).expect("invariant: the keyspace was found in this state")
    }

    /// Returns the keyspace that remembers a change by this request.
    pub(in crate::cluster::system) fn keyspace_changed_by(
        &self,
        request_id: u64,
    ) -> Option<KeyspaceId> {
        self.find_keyspace_id(|keyspace| keyspace.altered_by.contains(&request_id))
    }

    /// Rejects grants on keyspaces that do not exist.
    pub(super) fn check_granted_keyspaces_exist(
        &self,
        command: &AccessCommand,
    ) -> Result<(), SystemRejection> {
        let AccessCommand::ChangeRole { grant, .. } = command else { return Ok(()) };
        let reason = "the keyspace does not exist; it may have been dropped";
        let mut ids = grant.iter().filter_map(|grant| grant.keyspace);
        ids.try_for_each(|id| {
            ensure(self.visible_keyspace(id).is_some(), "keyspace ID", id.number(), reason)
        })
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

/// Returns `current` with the requested replication and region settings, if they are valid together.
fn with_altered_replication(
    current: &Keyspace,
    requested: ReplicationOptions,
    options: &RegionOptions,
) -> Result<Keyspace, SystemRejection> {
    let regions = options.apply_to(&current.regions, requested);
    regions.check_leader_region_has_replicas()?;
    let factor = options.total_replicas().or(requested.factor);
    let requested = ReplicationOptions { factor, ..requested };
    let is_region_aware = !regions.replicas.is_empty() || !current.regions.replicas.is_empty();
    let replication = match current.mode {
        Mode::Strong => strong_replication(requested, current.replication)?,
        // Adding a region changes N as a side effect, which must not weaken majority quorums.
        Mode::Quorum if is_region_aware => {
            requested.keeping_majorities_of(current.replication).apply_to(current.replication)
        }
        Mode::Quorum => requested.apply_to(current.replication),
    };
    let replication = with_majorities_under_levels(replication, &regions);
    check_replication(replication)?;
    Ok(Keyspace { replication, regions, ..current.clone() })
}

/// Sets R and W to a majority where a default level replaces them, so that a value that is not in
/// effect cannot make a change of N invalid.
fn with_majorities_under_levels(replication: Replication, regions: &RegionSettings) -> Replication {
    let Replication { factor, read_quorum, write_quorum } = replication;
    Replication {
        factor,
        read_quorum: regions.read_level.map_or(read_quorum, |_| majority_size(factor)),
        write_quorum: regions.write_level.map_or(write_quorum, |_| majority_size(factor)),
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

/// Validates and applies the requested limits, change feed and default TTL.
fn apply_limits_and_retention(
    keyspace: &mut Keyspace,
    options: &KeyspaceOptions,
) -> Result<(), SystemRejection> {
    let KeyspaceOptions { limits, feed, default_ttl_ms, .. } = *options;
    feed.validate()?;
    check_default_ttl(default_ttl_ms)?;
    check_quota_policy(keyspace.mode, limits)?;
    keyspace.limits = limits.apply_to(keyspace.limits);
    keyspace.feed = feed.apply_to(keyspace.feed);
    keyspace.default_ttl_ms = keyspace.default_ttl_ms_after(default_ttl_ms);
    Ok(())
}
