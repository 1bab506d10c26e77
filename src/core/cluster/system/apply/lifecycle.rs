//! Applies the commands that fill, swap, trash and restrict keyspaces.

use std::collections::BTreeSet;

use crate::cluster::system::backups::RestoreTarget;
use crate::cluster::system::command::{ApplyResult, SystemReply};
use crate::cluster::system::feed::{FeedOptions, FeedSettings};
use crate::cluster::system::keyspace::{
    DEFAULT_KEYSPACE_NAME, Keyspace, MAX_KEYSPACES, Mode, SystemLogEntryRef,
};
use crate::cluster::system::lifecycle::{
    Access, AccessSetting, Fill, FillTarget, Hidden, LifecycleCommand, Runner, Takeover, Trashed,
};
use crate::cluster::system::rejection::{SystemRejection, ensure};
use crate::cluster::system::state::SystemState;
use crate::plant;
use crate::types::KeyspaceId;

const RUN_ENDED: &str = "the command was aborted or taken over, its keyspace was dropped, or its node seemed to be down";

impl SystemState {
    /// Applies a command. A retry has no effect, and returns the original reply.
    pub(super) fn apply_lifecycle_command(
        &mut self,
        entry: SystemLogEntryRef,
        command: &LifecycleCommand,
    ) -> ApplyResult {
        let changed = match self.keyspace_changed_by(entry.request_id) {
            Some(earlier) => Some(earlier),
            None => {
                let changed = self.change_lifecycle(entry, command)?;
                changed.inspect(|id| self.keyspace_mut(*id).record_change(entry.request_id))
            }
        };
        self.update_access_levels();
        Ok(match (command, changed) {
            (LifecycleCommand::Trash { .. }, Some(keyspace)) => SystemReply::Dropped { keyspace },
            (_, Some(keyspace)) => SystemReply::Altered { keyspace },
            (_, None) => SystemReply::BackupsChanged {},
        })
    }

    /// Returns the keyspace that must remember the request, unless a repetition is harmless.
    fn change_lifecycle(
        &mut self,
        entry: SystemLogEntryRef,
        command: &LifecycleCommand,
    ) -> Result<Option<KeyspaceId>, SystemRejection> {
        match command {
            LifecycleCommand::Trash { name, now_ms } => self.trash_keyspace(entry, name, *now_ms),
            LifecycleCommand::Undrop { keyspace, name } => {
                self.check_is_in_trash(*keyspace)?;
                self.check_can_create_keyspace(name)?;
                self.give_name(*keyspace, name);
                self.access.reinstate_own_grants(*keyspace);
                Ok(Some(*keyspace))
            }
            LifecycleCommand::Purge { keyspace, since_ms } => {
                let is_due = self.keyspace(*keyspace).is_some_and(|it| {
                    it.trashed() == Some(&Trashed { since_ms: *since_ms }) && it.takeover.is_none()
                });
                if is_due {
                    self.purge_keyspace(entry, *keyspace);
                }
                Ok(None)
            }
            LifecycleCommand::SetReadOnly { name, read_only } => {
                let id = self.visible_keyspace_id(name)?;
                self.keyspace_mut(id).read_only = *read_only;
                Ok(Some(id))
            }
            LifecycleCommand::BeginFill { runner, backup, started_ms, targets, previous_run } => {
                let mut first = None;
                for target in targets {
                    let RestoreTarget { name, reinstate_grants, .. } = &target.settings;
                    let is_own = |(keyspace, fill): (&Keyspace, &Fill)| {
                        keyspace.public_name() == name && Some(fill.run) == *previous_run
                    };
                    let may_begin = previous_run.is_none() || self.fills().any(is_own);
                    ensure(may_begin, "keyspace", name, RUN_ENDED)?;
                    self.end_takeovers_for(entry, name);
                    let fill = Fill {
                        backup: backup.clone(),
                        started_ms: *started_ms,
                        reinstate_grants: *reinstate_grants,
                        run: runner.run,
                    };
                    first = first.or(Some(self.begin_fill(entry, target, fill, *runner)?));
                }
                Ok(first)
            }
            LifecycleCommand::BeginUndrop { runner, keyspace, replaces } => {
                self.begin_undrop(entry, *runner, *keyspace, *replaces)?;
                Ok(Some(*keyspace))
            }
            LifecycleCommand::Seal { run } => {
                for id in self.keyspaces_of_run(*run)? {
                    if let Some(takeover) = &mut self.keyspace_mut(id).takeover {
                        takeover.restriction = Access::Sealed;
                    }
                }
                Ok(None)
            }
            LifecycleCommand::Swap { run, request_id, now_ms } => {
                // The coordinator repeats this in new requests until it knows the outcome.
                if !self.has_swapped(*request_id) {
                    for id in self.keyspaces_of_run(*run)? {
                        self.swap(id, *now_ms)?;
                        self.keyspace_mut(id).record_change(*request_id);
                        self.keyspace_mut(id).swapped_in = Some(entry.index);
                        self.keyspace_mut(id).swapped_at_ms = Some(*now_ms);
                    }
                }
                Ok(None)
            }
            LifecycleCommand::Stop { run } => {
                self.stop_run(*run);
                Ok(None)
            }
            LifecycleCommand::AbortFill { names } => {
                let mut first = None;
                for name in names {
                    first = first.or(self.end_takeovers_for(entry, name));
                }
                Ok(first)
            }
        }
    }

    fn trash_keyspace(
        &mut self,
        entry: SystemLogEntryRef,
        name: &str,
        now_ms: u64,
    ) -> Result<Option<KeyspaceId>, SystemRejection> {
        if name == DEFAULT_KEYSPACE_NAME {
            return Err(SystemRejection::DefaultKeyspace { name: name.to_owned() });
        }
        let discarded = self.end_takeovers_for(entry, name);
        if discarded.is_some() && self.keyspace_named(name).is_none() {
            return Ok(discarded);
        }
        let id = self.visible_keyspace_id(name)?;
        self.check_can_hide_keyspace(name)?;
        self.suspend_grants(id);
        self.keyspace_mut(id).hide(Hidden::Trash(Trashed { since_ms: now_ms }));
        Ok(Some(id))
    }

    /// Creates the hidden keyspace for `target`.
    fn begin_fill(
        &mut self,
        entry: SystemLogEntryRef,
        target: &FillTarget,
        fill: Fill,
        runner: Runner,
    ) -> Result<KeyspaceId, SystemRejection> {
        let FillTarget { settings, replaces, reads_current } = target;
        let RestoreTarget { name, mode, merge, shards, options, .. } = settings;
        self.check_can_hide_keyspace(name)?;
        let current = self.keyspace_named(name);
        let reason = "it was created, dropped or replaced meanwhile; run the command again";
        let is_expected = current.filter(|it| it.is_visible()).map(|it| it.id) == *replaces;
        ensure(is_expected, "keyspace", name, reason)?;
        let mut keyspace = match current {
            Some(current) => {
                settings.check_fits_into(current)?;
                Keyspace {
                    shards: self.shard_count_for_new_keyspace(*mode, shards.or(current.shards))?,
                    regions: current.regions.clone(),
                    feed: current.feed.to_options().apply_to(FeedSettings::default()),
                    ..Keyspace::new(current.id, name.clone(), *mode, current.replication, entry)
                }
            }
            None => {
                self.check_can_create_keyspace(name)?;
                self.check_restored_regions_exist(settings)?;
                self.define_keyspace(entry, name, *mode, *shards, options)?
            }
        };
        keyspace.id = self.allocate_keyspace_id(*merge);
        keyspace.hide(Hidden::Filling(fill));
        let restriction = if *reads_current { Access::ReadOnly } else { Access::Open };
        plant!(FillSourceWritable, let restriction = Access::Open);
        keyspace.takeover =
            Some(Takeover { runner, name: name.clone(), replaces: *replaces, restriction });
        self.add_keyspace(entry.index, keyspace)
    }

    fn begin_undrop(
        &mut self,
        entry: SystemLogEntryRef,
        runner: Runner,
        id: KeyspaceId,
        replaces: KeyspaceId,
    ) -> Result<(), SystemRejection> {
        let unknown = || SystemRejection::UnknownKeyspace { name: replaces.number().to_string() };
        let current = self.visible_keyspace(replaces).ok_or_else(unknown)?;
        let name = current.name.clone();
        let kind = (current.mode, replaces.merge_strategy());
        self.end_takeovers_for(entry, &name);
        self.check_is_in_trash(id)?;
        let keyspace = self.keyspace_mut(id);
        let reason = "it has another mode or merge type; choose another name with --as";
        ensure((keyspace.mode, id.merge_strategy()) == kind, "keyspace", &name, reason)?;
        keyspace.takeover =
            Some(Takeover { runner, name, replaces: Some(replaces), restriction: Access::Open });
        Ok(())
    }

    /// Completes the takeover of the keyspace `id`.
    fn swap(&mut self, id: KeyspaceId, now_ms: u64) -> Result<(), SystemRejection> {
        let keyspace = self.keyspace_mut(id);
        let fill = keyspace.fill().cloned();
        let Some(Takeover { name, replaces, restriction, .. }) = keyspace.takeover.take() else {
            return Ok(());
        };
        if let Some(replaced) = replaces {
            ensure(restriction == Access::Sealed, "keyspace", &name, "it is not sealed")?;
            let old = self.keyspace_mut(replaced);
            old.hide(Hidden::Trash(Trashed { since_ms: now_ms }));
            let old = old.clone();
            self.access.move_keyspace_grants(replaced, id);
            // A keyspace from the trash has its own settings.
            if fill.is_some() {
                inherit_settings(self.keyspace_mut(id), &old);
            }
        } else if fill.is_some_and(|fill| fill.reinstate_grants) {
            self.access.reinstate_keyspace_grants(&name, id);
        }
        self.give_name(id, &name);
        Ok(())
    }

    fn give_name(&mut self, id: KeyspaceId, name: &str) {
        let keyspace = self.keyspace_mut(id);
        keyspace.name = name.to_owned();
        keyspace.hidden = None;
    }

    /// Stops the run that is about to take `name`, and purges the fill for that name, which it returns.
    pub(super) fn end_takeovers_for(
        &mut self,
        entry: SystemLogEntryRef,
        name: &str,
    ) -> Option<KeyspaceId> {
        let running = self.takeovers().find(|(_, takeover)| takeover.name == name);
        if let Some(run) = running.map(|(_, takeover)| takeover.runner.run) {
            self.stop_run(run);
        }
        let id = self.fills().find(|(keyspace, _)| keyspace.public_name() == name)?.0.id;
        self.purge_keyspace(entry, id);
        Some(id)
    }

    pub(super) fn stop_run(&mut self, run: u64) {
        for keyspace in self.keyspaces.values_mut() {
            keyspace.takeover.take_if(|takeover| takeover.runner.run == run);
        }
    }

    /// Derives the access level of every keyspace.
    pub(super) fn update_access_levels(&mut self) {
        let restrictions: BTreeSet<(KeyspaceId, Access)> =
            self.takeovers().filter_map(|(_, it)| Some((it.replaces?, it.restriction))).collect();
        let mut changes_quorum_keyspace = false;
        for keyspace in self.keyspaces.values_mut().filter(|keyspace| keyspace.is_live()) {
            let is_restricted = |level| restrictions.contains(&(keyspace.id, level));
            let level = if keyspace.trashed().is_some() || is_restricted(Access::Sealed) {
                Access::Sealed
            } else if keyspace.read_only || is_restricted(Access::ReadOnly) {
                Access::ReadOnly
            } else {
                Access::Open
            };
            if level != keyspace.access.level {
                // The state's revision also orders the changes of different keyspaces.
                let generation = self.revision.max(keyspace.access.generation) + 1;
                keyspace.access = AccessSetting { level, generation };
                changes_quorum_keyspace |= keyspace.mode == Mode::Quorum;
            }
        }
        // A replica can then tell that a coordinator knows a later level.
        if changes_quorum_keyspace {
            self.increment_epoch();
        }
    }

    fn keyspaces_of_run(&self, run: u64) -> Result<Vec<KeyspaceId>, SystemRejection> {
        let ids: Vec<KeyspaceId> =
            self.takeovers_of(run).map(|(keyspace, _)| keyspace.id).collect();
        ensure(!ids.is_empty(), "run", run, RUN_ENDED)?;
        Ok(ids)
    }

    fn visible_keyspace_id(&self, name: &str) -> Result<KeyspaceId, SystemRejection> {
        let id = self.keyspace_id_by_name(name)?;
        let reason =
            "it is in the trash or being filled; `coterie keyspace drop --purge` deletes it";
        ensure(self.visible_keyspace(id).is_some(), "keyspace", name, reason)?;
        Ok(id)
    }

    fn check_is_in_trash(&self, id: KeyspaceId) -> Result<(), SystemRejection> {
        let is_free = |it: &Keyspace| it.trashed().is_some() && it.takeover.is_none();
        let reason = "it is not in the trash, or another command is bringing it back";
        ensure(self.keyspace(id).is_some_and(is_free), "keyspace ID", id.number(), reason)
    }

    /// The trash is never purged early, so a full one rejects further keyspaces.
    fn check_can_hide_keyspace(&self, name: &str) -> Result<(), SystemRejection> {
        let count = self.keyspaces().filter(|keyspace| !keyspace.is_visible()).count();
        let reason = format!(
            "the trash has reached its limit of {MAX_KEYSPACES} keyspaces; delete some with \
             `coterie keyspace drop --purge`"
        );
        ensure(count < MAX_KEYSPACES, "keyspace", name, reason)
    }
}

/// Copies the settings that may have changed during a fill, or must not apply to it.
fn inherit_settings(new: &mut Keyspace, old: &Keyspace) {
    new.limits = old.limits;
    new.default_ttl_ms = old.default_ttl_ms;
    new.read_only = old.read_only;
    let feed = old.feed.to_options();
    new.feed =
        FeedOptions { retention_ms: feed.retention_ms.or(Some(0)), ..feed }.apply_to(new.feed);
}
