//! Restorations. Keyspaces are made as they were, and then their rows come back.
//!
//! From the first row to the last, a keyspace is marked in the state of the system group
//! ([`crate::protocol::system::backups`]).

use std::sync::Arc;

use parking_lot::Mutex;

use crate::backup::catalogue::USERS;
use crate::backup::manifest::{KeyspaceCopy, Manifest};
use crate::backup::piece::name_of;
use crate::backup::{BackupProgress, BackupRequest};
use crate::node::service::Node;
use crate::node::service::backups::conductor::Conductor;
use crate::node::service::backups::unfinished;
use crate::node::service::backups::users::UsersCopy;
use crate::node::service::listing::ListRequest;
use crate::protocol::access::Caller;
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::system::backups::{BackupCommand, Restoration};
use crate::protocol::system::keyspace::{DEFAULT_NAME, Mode};
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::types::KeyspaceId;

const NEWER_STAYS: &str = "in quorum keyspaces, what was written or deleted after the backup stays \
                           so; to have former values back, restore with --into NAME";

impl Node {
    /// Restores keyspaces, or users and roles.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when a keyspace is not to be written over, and then none is
    /// restored; [`RequestError::Unfinished`] names those that lack rows.
    pub(super) async fn restore_backup(
        &self,
        conductor: &Conductor<'_>,
        order: &BackupRequest,
    ) -> Result<(), RequestError> {
        let (manifests, files) = conductor.open(&order.name).await.map_err(unfinished)?;
        let backup = &manifests[0];
        if order.users {
            let users = conductor.read(&files, name_of(&backup.head.name, USERS)).await;
            return self.restore_users(users.map_err(unfinished)?, conductor.told).await;
        }
        let copies = wanted(backup, order)?;
        let mut keyspaces = Vec::new();
        let strong_factor = self.known_system()?.strong_factor();
        for copy in &copies {
            let mut keyspace = copy.keyspace.clone();
            if !order.into.is_empty() {
                keyspace.name.clone_from(&order.into);
            }
            // Every cluster has this one from its first day.
            let is_default = keyspace.name == DEFAULT_NAME;
            let overwrites = order.overwrite || (is_default && self.is_default_empty().await?);
            keyspaces.push(Restoration::new(keyspace, strong_factor, overwrites));
        }
        let names: Vec<String> = keyspaces.iter().map(|it| it.name.clone()).collect();
        let backup = format!("{} in {}", backup.head.name, order.place);
        let run = self.local.env.random();
        let restore = BackupCommand::Restore { backup, keyspaces, run: Some(run) };
        let marked = |_: &SystemReply, state: &SystemState| -> Option<Vec<KeyspaceId>> {
            let id = |name: &String| Some(state.keyspace_named(name)?.id);
            let is_marked = |id: &KeyspaceId| state.backups().is_restored_by(*id, run);
            names.iter().map(|name| id(name).filter(is_marked)).collect()
        };
        let into = self.decide_here(SystemCommand::Backup(restore), None, marked).await?;
        let names = names.join(", ");
        conductor.told.lock().add_note(&format!("restored keyspaces: {names}"));
        if order.overwrite && copies.iter().any(|it| it.keyspace.mode == Mode::Quorum) {
            conductor.told.lock().add_note(NEWER_STAYS);
        }
        let target = (&*into, run);
        let restoring = conductor.work_through((&manifests, &files), &copies, Some(target));
        let restored = conductor.attached.backups.unless_displaced(target, restoring).await;
        restored.map_err(|why| {
            let advice = "once that is mended, the same command goes on";
            unfinished(format!("rows of {names} are missing: {why}; {advice}"))
        })?;
        let keyspaces = into.iter().copied().collect();
        let over = BackupCommand::Restored { keyspaces, run: Some(run), backup: None };
        // Else this node would still warn that rows are missing.
        let unmarked = |_: &SystemReply, state: &SystemState| {
            let is_over = |id: &KeyspaceId| !state.backups().is_restored_by(*id, run);
            into.iter().all(is_over).then_some(())
        };
        self.decide_here(SystemCommand::Backup(over), None, unmarked).await
    }

    async fn is_default_empty(&self) -> Result<bool, RequestError> {
        let caller = Some(Arc::new(Caller::node()));
        let options = RequestOptions { caller, ..RequestOptions::default() };
        let mut request = ListRequest { keys_only: true, ..ListRequest::default() };
        loop {
            let page = self.list(request.clone(), options.clone()).await?;
            if page.cursor.is_none() || !page.rows.is_empty() {
                return Ok(page.rows.is_empty());
            }
            request.cursor = page.cursor;
        }
    }

    async fn restore_users(
        &self,
        users: UsersCopy,
        told: &Mutex<BackupProgress>,
    ) -> Result<(), RequestError> {
        let (commands, present) = users.missing_in(&*self.known_system()?).map_err(unfinished)?;
        told.lock().parts = commands.len() as u64;
        for command in commands {
            self.change_access(command).await?;
            told.lock().parts_done += 1;
        }
        if !present.is_empty() {
            told.lock().note = format!("these exist and stay as they are: {}", present.join(", "));
        }
        Ok(())
    }
}

/// The keyspaces that are to be restored, as they were.
fn wanted(backup: &Manifest, order: &BackupRequest) -> Result<Vec<KeyspaceCopy>, RequestError> {
    let asked = &order.keyspaces;
    let Manifest { head, keyspaces, .. } = backup;
    if let Some(name) = asked.iter().find(|name| !head.keyspaces.contains(name)) {
        let problem = format!("the backup {} has none named {name:?}", head.name);
        return Err(RequestError::invalid("keyspaces", problem));
    }
    let is_wanted = |it: &&KeyspaceCopy| asked.is_empty() || asked.contains(&it.keyspace.name);
    let wanted: Vec<KeyspaceCopy> = keyspaces.iter().filter(is_wanted).cloned().collect();
    if !order.into.is_empty() && wanted.len() != 1 {
        let problem = format!("takes one keyspace, and there are {}; name it", wanted.len());
        return Err(RequestError::invalid("into", problem));
    }
    Ok(wanted)
}
