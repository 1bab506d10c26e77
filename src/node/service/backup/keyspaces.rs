//! The commands on keyspaces that change their access level or swap their name without a backup.

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::backups::RestoreTarget;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode, check_shard_count};
use coterie_core::cluster::system::lifecycle::{FillTarget, LifecycleCommand};
use coterie_core::kv::RequestError;
use coterie_core::types::{KeyspaceId, Revision};
use parking_lot::Mutex;

use crate::backup::coordinator::error::BackupError;
use crate::backup::fill::shard;
use crate::service::backup::BackupService;
use crate::service::backup::filling::{FillPlan, PlannedFill};
use crate::service::backup::takeover::Operator;
use crate::system::client::to_request_error;

impl BackupService {
    /// Copies a strong keyspace into `shards` shards. It is read-only meanwhile.
    pub async fn reshard_keyspace(&self, name: &str, shards: u32) -> Result<(), RequestError> {
        let progress = Mutex::default();
        let coordinator = self.coordinator("", &progress)?;
        let operator = self.operator(&coordinator, false);
        let state = operator.fetch_state().await?;
        let current = visible_keyspace(&state, name)?;
        if current.mode != Mode::Strong {
            return Err(RequestError::invalid_field("shards", "only strong keyspaces have shards"));
        }
        check_shard_count(shards).map_err(|rejection| to_request_error(rejection, &state))?;
        // This also makes a retry harmless.
        if current.shards == Some(shards) {
            return Ok(());
        }
        let settings = RestoreTarget::new(Keyspace { shards: Some(shards), ..current.clone() });
        let target = FillTarget { settings, replaces: Some(current.id), reads_current: true };
        let keyspaces = vec![PlannedFill { target, parts: &[], prefers_backup: false }];
        let plan = FillPlan { backup: None, keyspaces, request_id: self.local.env.random() };
        Box::pin(plan.execute(operator, &state)).await
    }

    /// Makes a keyspace read-only or writable, and waits until its replicas enforce that.
    pub async fn set_read_only(
        &self,
        name: &str,
        read_only: bool,
        force: bool,
    ) -> Result<(), RequestError> {
        let progress = Mutex::default();
        let coordinator = self.coordinator("", &progress)?;
        let operator = self.operator(&coordinator, force);
        let state = operator.fetch_state().await?;
        let current = visible_keyspace(&state, name)?;
        if read_only
            && current.mode == Mode::Quorum
            && let Some(names) = operator.names_of_blocking_members(&state)
        {
            let reason = format!(
                "these nodes are unreachable, and could go on accepting writes to keyspace \
                 {name:?}: {names}; restart or remove them, or use --force to make it read-only \
                 on the other nodes"
            );
            return Err(RequestError::Rejected { reason });
        }
        let command = LifecycleCommand::SetReadOnly { name: name.to_owned(), read_only };
        let state = operator.commit(command).await?;
        let keyspace = visible_keyspace(&state, name)?;
        if read_only {
            Box::pin(operator.confirm_access(keyspace)).await.map_err(|cause| {
                BackupError::ReadOnlyUnconfirmed {
                    keyspace: name.to_owned(),
                    cause: Box::new(cause),
                }
            })?;
        }
        operator.settle(&state, &[keyspace.id]).await;
        Ok(())
    }

    /// Brings a keyspace back from the trash, under `name` or else its own, and returns its ID.
    ///
    /// `trashed` is its hidden name, or the name of the keyspace that was last moved there. With
    /// `replace`, a keyspace that has the name goes to the trash.
    pub async fn undrop_keyspace(
        &self,
        trashed: &str,
        name: Option<&str>,
        replace: bool,
        force: bool,
    ) -> Result<KeyspaceId, RequestError> {
        let progress = Mutex::default();
        let coordinator = self.coordinator("", &progress)?;
        let operator = self.operator(&coordinator, force);
        let state = operator.fetch_state().await?;
        let keyspace = find_in_trash(&state, trashed)?;
        let name = name.unwrap_or(keyspace.public_name());
        let current = state.keyspace_named(name).filter(|current| current.is_visible());
        if current.is_some() && !replace {
            let problem = format!(
                "keyspace {name:?} exists; choose another name with --as, or move it to the trash \
                 with --replace"
            );
            return Err(RequestError::invalid_field("name", problem));
        }
        // Only the seal stops a lagging node from using the keyspace under its former name.
        let former = keyspace.public_name();
        if name != former && state.keyspace_named(former).is_some() {
            operator.check_members_are_reachable(&state, keyspace)?;
            Box::pin(operator.confirm_on_all_members(keyspace)).await?;
        }
        match current {
            None => Box::pin(undrop_to_free_name(operator, &state, keyspace, name)).await?,
            Some(current) => {
                operator.check_can_confirm(&state, current)?;
                Box::pin(undrop_in_place_of(operator, keyspace, current)).await?;
            }
        }
        Ok(keyspace.id)
    }
}

fn visible_keyspace<'s>(state: &'s SystemState, name: &str) -> Result<&'s Keyspace, RequestError> {
    let keyspace = state.keyspace_named(name).filter(|keyspace| keyspace.is_visible());
    keyspace.ok_or_else(|| RequestError::UnknownKeyspace { name: name.to_owned() })
}

fn find_in_trash<'s>(state: &'s SystemState, name: &str) -> Result<&'s Keyspace, RequestError> {
    let named = state.trash().filter(|(it, _)| it.name == name || it.public_name() == name);
    let last = named.max_by_key(|(keyspace, _)| keyspace.access.generation);
    last.map(|(keyspace, _)| keyspace).ok_or_else(|| {
        let problem =
            format!("the trash has no keyspace {name:?}; see `coterie keyspace list --trash`");
        RequestError::invalid_field("keyspace", problem)
    })
}

async fn undrop_to_free_name(
    operator: Operator<'_>,
    state: &SystemState,
    keyspace: &Keyspace,
    name: &str,
) -> Result<(), RequestError> {
    // Another keyspace that had the name may have issued higher versions.
    let sealed = operator.confirm_former_holder(state, name, keyspace.id).await?;
    let mut sessions_ms = 0;
    if let Some(floor) = sealed.filter(|_| keyspace.mode == Mode::Strong) {
        let opened = shard::finish_loading(operator.coordinator.worker, keyspace, floor);
        sessions_ms = opened.await.map_err(BackupError::Job)?;
    }
    let command = LifecycleCommand::Undrop { keyspace: keyspace.id, name: name.to_owned() };
    let state = operator.commit(command).await?;
    operator.settle(&state, &[keyspace.id]).await;
    operator.wait_for_sessions(sessions_ms).await;
    Ok(())
}

async fn undrop_in_place_of(
    operator: Operator<'_>,
    keyspace: &Keyspace,
    current: &Keyspace,
) -> Result<(), RequestError> {
    let run = operator.new_run();
    let runner = run.runner;
    let begin =
        LifecycleCommand::BeginUndrop { runner, keyspace: keyspace.id, replaces: current.id };
    operator.commit(begin).await?;
    let Err(error) = run.seal_and_swap(|_| Revision::default(), runner.run).await else {
        return Ok(());
    };
    match run.stop(runner.run).await {
        Some(true) => Ok(()),
        Some(false) => Err(error.into()),
        None => {
            let keyspaces = current.name.clone();
            Err(BackupError::SwapUnknown { keyspaces, cause: Box::new(error) }.into())
        }
    }
}
