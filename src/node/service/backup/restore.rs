//! Decides what a request restores, and into which keyspaces. [`FillPlan`] carries that out.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_backup::catalog::add_note;
use coterie_backup::manifest::{BackupKeyspace, Manifest};
use coterie_backup::{BackupProgress, BackupRequest};
use coterie_core::cluster::access::Caller;
use coterie_core::cluster::system::backups::{BackupCommand, RestoreTarget};
use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::{FillTarget, LifecycleCommand};
use coterie_core::cluster::system::rejection::check_name;
use coterie_core::cluster::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::types::{KeyspaceId, NodeId};
use parking_lot::Mutex;

use crate::backup::coordinator::chain::BackupChain;
use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::selection::load_backup_to_restore;
use crate::backup::users::UsersSnapshot;
use crate::service::access::AccessService;
use crate::service::backup::filling::{FillPlan, PlannedFill};
use crate::service::backup::takeover::Operator;
use crate::service::cluster::{ClusterService, check_cluster_formed};
use crate::service::listing::{ListRequest, ListingService};
use crate::system::client::to_request_error;

/// Restores keyspaces, users and roles from a backup.
pub(crate) struct BackupRestorer {
    pub(crate) cluster: Arc<ClusterService>,
    pub(crate) access: Arc<AccessService>,
    pub(crate) listing: Arc<ListingService>,
}

impl BackupRestorer {
    /// Restores the keyspaces in a backup, or with `request.users_only` the users and roles.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] or [`RequestError::Rejected`] if nothing was started.
    pub(super) async fn restore_backup(
        &self,
        operator: Operator<'_>,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        let coordinator = operator.coordinator;
        let chain = load_backup_to_restore(coordinator, request).await?;
        if request.users_only {
            let users = coordinator.read_users(&chain).await?;
            return self.restore_users(users, coordinator.progress).await;
        }
        check_cluster_formed(self.cluster.require_cluster_components()?)?;
        let copies = select_keyspaces_to_restore(&chain.manifest, request)?;
        let state = operator.fetch_state().await?;
        if request.request_id.is_some_and(|id| state.has_swapped(id)) {
            add_note(&mut coordinator.progress.lock(), "an earlier attempt completed the restore");
            return Ok(());
        }
        let mut keyspaces = Vec::new();
        for copy in &copies {
            keyspaces.push(self.plan_keyspace(operator, &state, &chain, copy, request).await?);
        }
        let description = format!("{} in {}", chain.manifest.summary.name, request.destination);
        let request_id =
            request.request_id.unwrap_or_else(|| coordinator.worker.ownership.env.random());
        let plan = FillPlan { backup: Some((&chain, description)), keyspaces, request_id };
        coordinator.note_incomplete_keyspaces(&copies);
        Box::pin(plan.execute(operator, &state)).await?;
        add_note(
            &mut coordinator.progress.lock(),
            &format!("restored keyspaces: {}", plan.names()),
        );
        Ok(())
    }

    /// Decides from which sources the keyspace that receives `copy` is filled.
    async fn plan_keyspace<'c>(
        &self,
        operator: Operator<'_>,
        state: &SystemState,
        chain: &'c BackupChain,
        copy: &BackupKeyspace,
        request: &BackupRequest,
    ) -> Result<PlannedFill<'c>, RequestError> {
        let backed_up = &copy.keyspace;
        let name = request.into.as_ref().unwrap_or(&backed_up.name);
        check_name(name, "_-").map_err(|rejection| to_request_error(rejection, state))?;
        let current = state.keyspace_named(name);
        let reachable = operator.coordinator.tasks.reachable_members();
        check_regions_reachable(current.unwrap_or(backed_up), state, &reachable)?;
        if let Some(current) = current {
            self.check_may_change(current, request).await?;
        }
        let shards = request.shards.or(current.unwrap_or(backed_up).shards);
        let shards = shards.filter(|_| backed_up.mode == Mode::Strong);
        let mut settings =
            RestoreTarget::new(Keyspace { name: name.clone(), shards, ..backed_up.clone() });
        let cluster_id = state.settings().cluster_id.to_string();
        settings.reinstate_grants =
            chain.manifest.summary.cluster_id == cluster_id && *name == backed_up.name;
        let target = FillTarget {
            settings,
            replaces: current.map(|current| current.id),
            reads_current: current.is_some() && !request.replace_existing,
        };
        let parts = chain.parts(&backed_up.name);
        Ok(PlannedFill { target, parts, prefers_backup: !request.missing_only })
    }

    /// Fails unless the request says what happens to the keys of `current`.
    async fn check_may_change(
        &self,
        current: &Keyspace,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        let name = &current.name;
        let is_confirmed = request.confirmed || current.mode == Mode::Strong;
        if request.replace_existing || request.missing_only || (request.overwrite && is_confirmed) {
            return Ok(());
        }
        // The default keyspace always exists, so a restore cannot create it.
        let may_be_empty = request.overwrite || name == DEFAULT_KEYSPACE_NAME;
        if may_be_empty && self.is_keyspace_empty(name).await? {
            return Ok(());
        }
        if request.overwrite {
            let problem = format!(
                "--overwrite would revert the newer writes to keyspace {name:?}; confirm that, or \
                 restore only the absent and deleted keys with --missing"
            );
            return Err(RequestError::invalid_field("confirmed", problem));
        }
        let problem = format!(
            "{name}: the keyspace already exists; restore into another keyspace (--into NAME), or \
             choose --replace, --overwrite or --missing"
        );
        Err(RequestError::invalid_field("name", problem))
    }

    /// Discards the unfinished fills for some names. A note lists the names that had none, except in a
    /// retry, whose earlier attempt may have discarded them.
    pub(super) async fn abort_restore(
        &self,
        operator: Operator<'_>,
        request: &BackupRequest,
    ) -> Result<(), RequestError> {
        let names: BTreeSet<String> = request.keyspaces.iter().cloned().collect();
        if names.is_empty() {
            let problem = "name at least one keyspace whose restore to abort";
            return Err(RequestError::invalid_field("keyspaces", problem));
        }
        let state =
            operator.coordinator.worker.fetch_system_state().await.map_err(BackupError::Job)?;
        let is_unfinished = |name: &str| {
            state.is_being_restored(name)
                || state.fills().any(|(keyspace, _)| keyspace.public_name() == name)
                || state.takeovers().any(|(_, takeover)| takeover.name == name)
        };
        let idle = names.iter().map(String::as_str).filter(|name| !is_unfinished(name));
        let idle = idle.collect::<Vec<_>>().join(", ");
        if !idle.is_empty() && !request.is_retry {
            let note = format!("no restore of {idle} is unfinished, so there is nothing to abort");
            add_note(&mut operator.coordinator.progress.lock(), &note);
        }
        if state.version() < LifecycleCommand::SINCE {
            // Only version 0.1.0 can have started a restore.
            let command = BackupCommand::AbortRestore { keyspaces: names.clone() };
            let is_open = |_: &SystemReply, state: &SystemState| {
                names.iter().all(|name| !state.is_being_restored(name)).then_some(())
            };
            let command = SystemCommand::Backup(command);
            return self.cluster.propose_and_wait_until_applied(command, None, is_open).await;
        }
        let is_unknown =
            |name: &&String| state.keyspace_named(name).is_none() && !state.is_being_restored(name);
        if let Some(name) = names.iter().find(is_unknown).filter(|_| !request.is_retry) {
            return Err(RequestError::UnknownKeyspace { name: name.clone() });
        }
        let current = names.iter().filter_map(|name| Some(state.keyspace_named(name)?.id));
        let current: Vec<KeyspaceId> = current.collect();
        let state = operator.commit(LifecycleCommand::AbortFill { names }).await?;
        operator.settle(&state, &current).await;
        Ok(())
    }

    async fn is_keyspace_empty(&self, name: &str) -> Result<bool, RequestError> {
        let caller = Some(Arc::new(Caller::in_process()));
        let options =
            RequestOptions { caller, keyspace: Some(name.into()), ..RequestOptions::default() };
        let mut request = ListRequest { keys_only: true, ..ListRequest::default() };
        // A page can be empty even though more rows follow, so keep listing until a row is found or
        // there are no more pages.
        loop {
            let page = self.listing.list_keys(request.clone(), options.clone()).await?;
            if page.cursor.is_none() || !page.rows.is_empty() {
                return Ok(page.rows.is_empty());
            }
            request.cursor = page.cursor;
        }
    }

    /// Creates the users and roles that are in the backup but not in the cluster.
    async fn restore_users(
        &self,
        users: UsersSnapshot,
        progress: &Mutex<BackupProgress>,
    ) -> Result<(), RequestError> {
        let state = self.cluster.require_system_state()?;
        let lacking = users.roles_lacking_grants(&state);
        let (commands, existing) = users.into_restore_commands(&state)?;
        progress.lock().parts = commands.len() as u64;
        for (restored, command) in commands.into_iter().enumerate() {
            self.access.commit_access_command(command).await.map_err(|error| match restored {
                0 => error,
                _ => BackupError::UsersIncomplete { restored, cause: Box::new(error) }.into(),
            })?;
            progress.lock().parts_done += 1;
        }
        self.cluster.wait_for_members_to_apply_changes(None).await;
        if !existing.is_empty() {
            let note =
                format!("skipped users and roles that already exist: {}", existing.join(", "));
            add_note(&mut progress.lock(), &note);
        }
        if !lacking.is_empty() {
            let note = format!(
                "these existing roles lack grants that they have in the backup: {}",
                lacking.join(", ")
            );
            add_note(&mut progress.lock(), &note);
        }
        Ok(())
    }
}

/// Selects the keyspaces to restore from the manifest.
fn select_keyspaces_to_restore(
    backup: &Manifest,
    request: &BackupRequest,
) -> Result<Vec<BackupKeyspace>, RequestError> {
    let requested = &request.keyspaces;
    // A value that is empty by mistake must not select other keyspaces to overwrite.
    if request.into.as_deref() == Some("") {
        let problem = "must not be empty; omit it to keep the keyspace's name";
        return Err(RequestError::invalid_field("into", problem));
    }
    let modes = [request.replace_existing, request.overwrite, request.missing_only].map(u8::from);
    if modes.iter().sum::<u8>() > 1 {
        let problem = "set only one of replace_existing, overwrite and missing_only";
        return Err(RequestError::invalid_field("replace_existing", problem));
    }
    let is_open_ended = !request.overwrite_all && requested.is_empty() && request.into.is_none();
    if modes.contains(&1) && is_open_ended {
        let problem = "name the keyspaces to overwrite, or set overwrite_all";
        return Err(RequestError::invalid_field("keyspaces", problem));
    }
    let Manifest { summary, keyspaces, .. } = backup;
    if let Some(name) = requested.iter().find(|name| !summary.keyspaces.contains(name)) {
        let problem = format!(
            "backup {} contains no keyspace named {name:?}; list the backups with `coterie backup \
             list`, and choose one that contains it with --name",
            summary.name
        );
        return Err(RequestError::invalid_field("keyspaces", problem));
    }
    let is_selected =
        |entry: &&BackupKeyspace| requested.is_empty() || requested.contains(&entry.keyspace.name);
    let selected: Vec<BackupKeyspace> = keyspaces.iter().filter(is_selected).cloned().collect();
    if request.into.is_some() && selected.len() != 1 {
        let problem = format!(
            "restoring under a new name requires exactly one keyspace, but {} are selected; name \
             the one to restore",
            selected.len()
        );
        return Err(RequestError::invalid_field("into", problem));
    }
    if request.shards.is_some() && selected.iter().all(|copy| copy.keyspace.mode != Mode::Strong) {
        let problem = "only strong keyspaces have shards, and none is being restored; omit it";
        return Err(RequestError::invalid_field("shards", problem));
    }
    Ok(selected)
}

/// Rejects restoring into a keyspace if all nodes in its regions are down, because no row could be
/// written. Regions without any member are left to the system group, which rejects them.
fn check_regions_reachable(
    keyspace: &Keyspace,
    state: &SystemState,
    reachable: &BTreeSet<NodeId>,
) -> Result<(), RequestError> {
    let replicas = &keyspace.regions.replicas;
    let members = state.members().iter();
    let in_regions = members.filter(|(_, entry)| replicas.get(&entry.member.region).is_some());
    let nodes: BTreeSet<NodeId> = in_regions.map(|(node, _)| *node).collect();
    if nodes.is_empty() || !nodes.is_disjoint(reachable) {
        return Ok(());
    }
    let reason = format!(
        "cannot restore keyspace {:?}: all nodes in its regions (replicas {replicas}) are down; \
         restart them, or create a keyspace with other --replicas and restore into it with --into \
         NAME --replace",
        keyspace.name
    );
    Err(RequestError::Rejected { reason })
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::fixtures::{
        ClusterFixture, alter_regions_command, node_id_set,
    };
    use coterie_core::cluster::system::regions::RegionOptions;

    use super::*;

    #[test]
    fn empty_fields_select_nothing_to_overwrite() {
        let select = |into: Option<&str>, overwrite_all| {
            let into = into.map(str::to_owned);
            let request =
                BackupRequest { into, overwrite: true, overwrite_all, ..BackupRequest::default() };
            select_keyspaces_to_restore(&Manifest::default(), &request).map(drop)
        };
        assert!(select(None, false).is_err());
        assert!(select(Some(""), true).unwrap_err().to_string().contains("must not be empty"));
        assert!(select(None, true).is_ok());
    }

    #[test]
    fn restore_needs_a_reachable_node_in_the_regions_of_the_keyspace() {
        let check = |state: &SystemState, up: u64| {
            let keyspace = state.keyspace_named(DEFAULT_KEYSPACE_NAME).unwrap();
            check_regions_reachable(keyspace, state, &node_id_set([up]))
        };
        let mut cluster = ClusterFixture::with_locations(&["eu/a", "ap/a", "ap/b", "ap/c"]);
        cluster.complete_all_moves();
        assert!(check(&cluster.state, 1).is_ok());
        let replicas = Some("ap=3".parse().unwrap());
        let regions = RegionOptions { replicas, ..RegionOptions::default() };
        cluster.apply(alter_regions_command(DEFAULT_KEYSPACE_NAME, regions)).unwrap();
        assert!(check(&cluster.state, 2).is_ok());
        let error = check(&cluster.state, 1).unwrap_err().to_string();
        assert!(error.contains("all nodes in its regions (replicas ap=3) are down"), "{error}");
    }
}
