//! Selects the backup to restore, at a destination whose backups may differ in their keyspaces.
//!
//! A restore reads one backup. Unless the operator names it, it must be the latest backup of every
//! keyspace that is to be restored. Otherwise the restore would omit keyspaces or recent writes.

use std::collections::BTreeMap;

use coterie_backup::catalog::{BackupQuery, Selection, add_note, format_time, select_backup};
use coterie_backup::{Backup, BackupProgress, BackupRequest};
use coterie_core::kv::RequestError;
use coterie_core::text::shell_word;

use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::chain::BackupChain;
use crate::backup::coordinator::error::BackupError;

/// How far the requested time may be ahead of the cluster's clock. More is probably a wrong time zone.
const MAX_TIME_LEAD_MS: u64 = 60_000;

/// Selects the backup for a restore, and loads its chain.
pub(crate) async fn load_backup_to_restore(
    coordinator: &BackupCoordinator<'_>,
    request: &BackupRequest,
) -> Result<BackupChain, RequestError> {
    let at_ms = requested_time(request, coordinator.now_ms())?;
    Ok(load_backup_at(coordinator, request, at_ms).await?)
}

/// Returns the Unix millisecond that a request wants to go back to, if it has one.
fn requested_time(request: &BackupRequest, now_ms: u64) -> Result<Option<u64>, RequestError> {
    let invalid = |problem: &str| Err(RequestError::invalid_field("at_ms", problem));
    match (request.at_ms, request.ago_ms) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => invalid("cannot be combined with ago_ms"),
        // A retry names the backup that its first attempt has selected.
        _ if !request.name.is_empty() && !request.is_retry => {
            invalid("cannot be combined with name")
        }
        (Some(at_ms), None) if at_ms > now_ms.saturating_add(MAX_TIME_LEAD_MS) => {
            invalid(&format!(
                "{} is in the future; the cluster's time is {}",
                format_time(at_ms),
                format_time(now_ms)
            ))
        }
        (Some(at_ms), None) => Ok(Some(at_ms)),
        (None, Some(ago_ms)) => Ok(Some(now_ms.saturating_sub(ago_ms))),
    }
}

async fn load_backup_at(
    coordinator: &BackupCoordinator<'_>,
    request: &BackupRequest,
    at_ms: Option<u64>,
) -> Result<BackupChain, BackupError> {
    let backups = coordinator.list_backups().await?;
    let cluster_id =
        coordinator.worker.fetch_system_state().await?.settings().cluster_id.to_string();
    let restores_all = request.keyspaces.is_empty() && request.into.is_none();
    let query = BackupQuery {
        name: &request.name,
        keyspaces: &request.keyspaces,
        // The schedule of a cluster that replaces a lost one may already have taken an empty backup.
        cluster_id: if restores_all { "" } else { &cluster_id },
        at_ms,
        now_ms: coordinator.now_ms(),
    };
    let Selection { backup, latest, note } = select_backup(&backups, &query)?;
    let name = &backup.name;
    let chain = coordinator.load_chain(&backups, name).await?;
    let mut progress = BackupProgress {
        name: name.clone(),
        note,
        backup_started_ms: Some(backup.started_ms),
        backup_completed_ms: backup.completed_ms,
        ..BackupProgress::default()
    };
    let mut expected = request.keyspaces.clone();
    if restores_all && !request.users_only && !chain.manifest.has_all_keyspaces() {
        expected = coordinator.read_users(&chain).await?.into_keyspace_names();
    }
    let omitted = expected.iter().filter(|it| !backup.keyspaces.contains(it));
    let omitted = omitted.cloned().collect::<Vec<_>>().join(", ");
    if !omitted.is_empty() {
        if request.name.is_empty() {
            let remedy = describe_restores(&expected, &latest, request);
            return Err(BackupError::KeyspacesOmitted { backup: name.to_owned(), omitted, remedy });
        }
        add_note(&mut progress, &format!("keyspaces that are not in this backup: {omitted}"));
    }
    // A client retries with the name in the progress, so publish it only after the check.
    *coordinator.progress.lock() = progress;
    Ok(chain)
}

/// Lists the commands that restore each of `keyspaces` from its `latest` backup.
fn describe_restores(
    keyspaces: &[String],
    latest: &BTreeMap<&str, &Backup>,
    request: &BackupRequest,
) -> String {
    let mut by_backup: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    for keyspace in keyspaces {
        let backup = latest.get(keyspace.as_str()).map(|backup| backup.name.as_str());
        by_backup.entry(backup).or_default().push(keyspace);
    }
    let mut command = format!("coterie restore {}", shell_word(&request.destination));
    command.extend(request.replace_existing.then_some(" --replace"));
    command.extend(request.overwrite.then_some(" --overwrite"));
    command.extend(request.missing_only.then_some(" --missing"));
    command.extend(request.force.then_some(" --force"));
    let steps = by_backup.into_iter().map(|(backup, names)| match backup {
        Some(backup) => {
            format!("run `{command} --name {backup} -k {}`", names.join(" -k "))
        }
        None => format!(
            "no complete, readable backup of the same cluster contains {}{} (see `coterie backup list`)",
            names.join(", "),
            if request.at_ms.or(request.ago_ms).is_some() { " at that time" } else { "" }
        ),
    });
    let shards = request.shards.map(|count| format!("add --shards {count} for strong keyspaces"));
    steps.chain(shards).collect::<Vec<_>>().join("; ")
}
