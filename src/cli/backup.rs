//! `coterie backup` and `coterie restore`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use coterie_backup::catalog::{
    BackupRepository, RepositoryError, format_time, latest_backup_by_keyspace, parse_time,
};
use coterie_backup::chain;
use coterie_backup::encryption::BackupKeys;
use coterie_client::ClientError;
use coterie_core::cluster::system::lifecycle::{LifecycleCommand, TRASH_RETENTION};
use coterie_node::config::units::{format_duration, human_millis, human_size, parse_duration};
use coterie_node::context::env::{Env, SystemEnv, run_blocking};
use coterie_proto::states::MemberState;
use coterie_proto::v1;
use serde_json::json;

use crate::cli::confirmation::{confirm_at_terminal, is_interactive};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::{CliExitCode, Failure, RequestKind, Result};
use crate::cli::output::{self, columns, print_result};

/// How often `backup schedule --wait` repeats its request.
const SCHEDULE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a backup. To resume an interrupted backup, pass its name with --name.
    Create {
        /// An absolute directory path that all nodes share,
        /// s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
        destination: String,
        #[command(flatten)]
        scope: KeyspaceFilterArgs,
        /// Back up only the changes since the last backup at this destination.
        #[arg(long)]
        incremental: bool,
        /// Name the backup [default: the current time].
        #[arg(id = "backup", long = "name", value_name = "NAME")]
        name: Option<String>,
        /// Resume the named backup even if it was started more than an hour ago. Succeed if it is
        /// already complete.
        #[arg(long, requires = "backup")]
        resume: bool,
    },
    /// List the backups in a directory or bucket.
    List(BackupSourceArgs),
    /// Read a backup as a restore would, and report missing or corrupt files.
    Verify {
        #[command(flatten)]
        location: BackupSourceArgs,
        /// Verify this backup [default: the latest complete backup of each keyspace].
        #[arg(id = "backup", long = "name", value_name = "NAME")]
        name: Option<String>,
    },
    /// Delete a backup. Fails if another backup depends on it, or cannot be read.
    Delete {
        /// The directory or bucket that contains the backup.
        source: String,
        /// The backup name.
        name: String,
    },
    /// Schedule periodic backups, or change the given options of a schedule. Without a
    /// destination, list the schedules.
    Schedule(ScheduleArgs),
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").multiple(true).requires("destination"))]
pub(crate) struct ScheduleArgs {
    /// An absolute directory path that all nodes share, s3://BUCKET/PREFIX,
    /// gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(requires = "change")]
    destination: Option<String>,
    /// Create a backup at this interval, such as 1d. Required for a new schedule.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, group = "change")]
    every: Option<Duration>,
    /// Retain at least this many backups [default for a new schedule: 7, or 1 with --keep-for].
    #[arg(long, value_name = "COUNT", group = "change")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Retain the backups that `restore --at` needs for any time in this period, such as 7d. 0
    /// removes the period.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, group = "change")]
    keep_for: Option<Duration>,
    /// Make every Nth backup a full backup. The others are incremental [default for a new
    /// schedule: 1, or one a day with --keep-for].
    #[arg(long, value_name = "COUNT", group = "change")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    full_every: Option<u32>,
    /// Include only this keyspace. Can be repeated.
    #[arg(id = "keyspace", short = 'k', long = "keyspace", value_name = "NAME", group = "change")]
    keyspaces: Vec<String>,
    /// Include all keyspaces, as a new schedule does by default.
    #[arg(long, group = "change", conflicts_with = "keyspace")]
    all_keyspaces: bool,
    /// Remove the schedule for this destination. Existing backups are kept.
    #[arg(long, group = "change", conflicts_with_all = ["every", "keep", "keep_for", "full_every"])]
    #[arg(conflicts_with_all = ["keyspace", "all_keyspaces", "wait"])]
    drop: bool,
    /// Retry until the cluster is available and every node can use the destination.
    #[arg(long, requires = "destination")]
    wait: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyspaceFilterArgs {
    /// Include only this keyspace. Can be repeated [default: all keyspaces].
    #[arg(id = "keyspace", short = 'k', long = "keyspace", value_name = "NAME")]
    keyspaces: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct BackupSourceArgs {
    /// The directory or bucket that contains the backups.
    source: String,
    /// Read the backups directly from this machine, without a cluster.
    #[arg(long)]
    offline: bool,
    /// With --offline, decrypt the backups with the keys in this file.
    #[arg(long, value_name = "FILE", requires = "offline")]
    backup_key_file: Option<PathBuf>,
}

/// The value of `restore --at`.
#[derive(Clone, Copy, Debug)]
enum RestoreTime {
    UnixMs(u64),
    Ago(Duration),
}

fn parse_restore_time(text: &str) -> anyhow::Result<RestoreTime> {
    let ago = || positive_duration(text).ok().map(RestoreTime::Ago);
    parse_time(text).map(RestoreTime::UnixMs).or_else(ago).ok_or_else(|| {
        anyhow::anyhow!(
            "expected a time with its zone, such as 2027-01-05T14:30:00Z, or a duration, such as 20m"
        )
    })
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("existing").conflicts_with_all(["users", "abort"]))]
pub(crate) struct RestoreArgs {
    /// The directory or bucket that contains the backup.
    #[arg(required_unless_present = "abort")]
    source: Option<String>,
    /// Restore this backup [default: the latest complete backup of the keyspaces].
    #[arg(id = "backup", long = "name", value_name = "NAME")]
    name: Option<String>,
    /// Restore the last backup that was complete at this time, such as 2027-01-05T14:30:00Z, or this
    /// long ago by the cluster's clock, such as 20m.
    #[arg(long, value_name = "TIME", value_parser = parse_restore_time)]
    #[arg(conflicts_with_all = ["backup", "abort"])]
    at: Option<RestoreTime>,
    #[command(flatten)]
    scope: KeyspaceFilterArgs,
    /// Restore a single keyspace under this name.
    #[arg(long, value_name = "NAME")]
    into: Option<String>,
    /// Create strong keyspaces with this many shards, a power of two up to 1024 [default: the
    /// number in the backup].
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["users", "abort"])]
    shards: Option<u32>,
    /// Replace existing keyspaces with exactly the backup.
    #[arg(long, group = "existing")]
    replace: bool,
    /// In existing keyspaces, give each key of the backup the backup's value, and keep the other keys.
    #[arg(long, group = "existing")]
    overwrite: bool,
    /// In existing keyspaces, restore only the keys that are absent or were deleted.
    #[arg(long, group = "existing")]
    missing: bool,
    /// Do not ask before --overwrite reverts the newer writes of a quorum keyspace.
    #[arg(long)]
    yes: bool,
    /// Create keyspaces even if they have more replicas than there are nodes, and replace a quorum
    /// keyspace even if members are unreachable.
    #[arg(long, conflicts_with_all = ["users", "abort"])]
    force: bool,
    /// Restore users and roles (without tokens) instead of keyspaces. Existing users and roles are
    /// not changed.
    #[arg(long, conflicts_with_all = ["keyspace", "into"])]
    users: bool,
    /// End the unfinished restore of the keyspaces given with --keyspace, and discard the rows that
    /// it has loaded.
    #[arg(long, requires = "keyspace", conflicts_with_all = ["source", "backup", "into", "users"])]
    abort: bool,
}

pub(crate) async fn run(cluster: &ClusterEndpoints, command: BackupCommand) -> Result<()> {
    match command {
        BackupCommand::Create { destination, scope, incremental, name, resume } => {
            let name = name.unwrap_or_default();
            let keyspaces = scope.keyspaces;
            let request = v1::BackupRequest {
                destination,
                name,
                keyspaces,
                incremental,
                is_retry: resume,
                ..backup_request_for_action(v1::BackupAction::Create)
            };
            run_job_to_completion(cluster, request, "wrote").await
        }
        BackupCommand::List(location) => {
            let backups = if location.offline {
                let found = with_offline_repository(location, chain::check_backups);
                found.await?.into_values().collect()
            } else {
                let request = v1::ListBackupsRequest { destination: location.source };
                let listed = cluster.client()?.admin().send(request).await;
                listed.map_err(admin_error_to_failure)?.backups
            };
            print_result(json!({ "backups": backups }), format_backups_table(&backups))
        }
        BackupCommand::Verify { location, name } => {
            let name = name.unwrap_or_default();
            if location.offline {
                let now_ms = SystemEnv::new().wall_ms();
                let verify =
                    move |repository: &BackupRepository| chain::verify(repository, &name, now_ms);
                let progress = with_offline_repository(location, verify).await?;
                print_job_result(&progress, "read", false)?;
            } else {
                let request = v1::BackupRequest {
                    destination: location.source,
                    name,
                    ..backup_request_for_action(v1::BackupAction::Verify)
                };
                run_job_to_completion(cluster, request, "read").await?;
            }
            output::print_diagnostic("verified: found no missing or corrupt files");
            Ok(())
        }
        BackupCommand::Delete { source: destination, name } => {
            let request = v1::DeleteBackupRequest { destination, name: name.clone() };
            cluster.call(request).await?;
            print_result(json!({ "deleted": name }), format!("deleted {name}"))
        }
        BackupCommand::Schedule(args) => {
            let schedule = args.destination.map(|destination| v1::BackupSchedule {
                destination,
                interval_ms: args.every.map_or(0, whole_millis),
                keep: args.keep.unwrap_or(0),
                keep_for_ms: args.keep_for.map(whole_millis),
                full_every: args.full_every.unwrap_or(0),
                keyspaces: args.keyspaces,
                ..v1::BackupSchedule::default()
            });
            let request = v1::ScheduleBackupsRequest {
                schedule,
                drop: args.drop,
                all_keyspaces: args.all_keyspaces,
            };
            let schedules = loop {
                let attempt = async {
                    if args.keep_for.is_some_and(|period| !period.is_zero()) {
                        check_members_know_option(cluster, "--keep-for").await?;
                    }
                    cluster.call(request.clone()).await
                };
                match attempt.await {
                    Err(failure) if args.wait && may_end_with_rollout(&failure) => {
                        output::print_diagnostic(format!("waiting: {}", failure.message));
                        tokio::time::sleep(SCHEDULE_RETRY_INTERVAL).await;
                    }
                    result => break result?.schedules,
                }
            };
            print_result(json!({ "schedules": schedules }), format_schedules_table(&schedules))
        }
    }
}

/// Returns whether `failure` can be caused by nodes that are still being started or reconfigured.
fn may_end_with_rollout(failure: &Failure) -> bool {
    failure.exit == CliExitCode::Unavailable || failure.code == "unfinished"
}

fn backup_request_for_action(action: v1::BackupAction) -> v1::BackupRequest {
    v1::BackupRequest { action: action.into(), ..v1::BackupRequest::default() }
}

pub(crate) async fn restore(cluster: &ClusterEndpoints, args: RestoreArgs) -> Result<()> {
    if args.abort {
        return abort_restores(cluster, args.scope.keyspaces).await;
    }
    let uses_existing = args.replace || args.overwrite || args.missing;
    let mut request = v1::BackupRequest {
        destination: args.source.unwrap_or_default(),
        name: args.name.unwrap_or_default(),
        overwrite_all: uses_existing && args.scope.keyspaces.is_empty(),
        keyspaces: args.scope.keyspaces,
        into: args.into,
        replace_existing: args.replace,
        overwrite: args.overwrite,
        missing_only: args.missing,
        confirmed: args.yes,
        force: args.force,
        users_only: args.users,
        shards: args.shards,
        ..backup_request_for_action(v1::BackupAction::Restore)
    };
    match args.at {
        Some(RestoreTime::UnixMs(at_ms)) => request.at_ms = Some(at_ms),
        Some(RestoreTime::Ago(ago)) => request.ago_ms = Some(whole_millis(ago)),
        None => {}
    }
    if args.at.is_some() {
        check_members_know_option(cluster, "--at").await?;
    }
    if uses_existing {
        check_members_know_option(cluster, "a restore into an existing keyspace").await?;
        announce_effects(cluster, &request).await?;
    }
    let verb = if args.users { "restored users and roles of" } else { "restored" };
    let env = SystemEnv::new();
    let started = env.now();
    match run_job_to_completion(cluster, request.clone(), verb).await {
        Err(mut failure) if failure.exit == CliExitCode::Usage => {
            if let Some(problem) = failure.message.strip_prefix("at_ms: ") {
                failure.message = format!("--at: {problem}");
            }
            let Some(problem) = failure.message.strip_prefix("confirmed: ") else {
                return Err(failure);
            };
            if !is_interactive() {
                let message = format!("nothing was restored: {problem}; pass --yes to confirm");
                let mut unconfirmed = Failure::invalid_usage(message);
                unconfirmed.code = failure.code;
                return Err(unconfirmed);
            }
            output::print_diagnostic(problem);
            confirm_at_terminal("Overwrite?", "nothing was restored")?;
        }
        result => return result,
    }
    request.confirmed = true;
    // The time at the prompt must not move the restore to a later backup.
    let waited_ms = whole_millis(env.now().since(started));
    request.ago_ms = request.ago_ms.map(|ago_ms| ago_ms.saturating_add(waited_ms));
    run_job_to_completion(cluster, request, verb).await
}

/// Runs `coterie restore --abort`. Each keyspace has its own request, so that its result is known.
async fn abort_restores(cluster: &ClusterEndpoints, keyspaces: Vec<String>) -> Result<()> {
    let mut aborted = Vec::new();
    let mut lines: Vec<String> = Vec::new();
    for keyspace in keyspaces {
        let request = v1::BackupRequest {
            keyspaces: vec![keyspace.clone()],
            ..backup_request_for_action(v1::BackupAction::AbortRestore)
        };
        let mut operation = cluster.client()?.admin().run_backup(request);
        let note = loop {
            let progress = operation.next().await.map_err(|error| {
                // The earlier keyspaces stay aborted.
                lines.iter().for_each(|line| output::print_diagnostic(format_args!("{line}")));
                admin_error_to_failure(error)
            })?;
            if progress.done {
                break progress.note;
            }
        };
        // An abort has a note only if nothing was unfinished.
        if note.is_empty() {
            lines.push(format!("aborted the restore of {keyspace}"));
            aborted.push(keyspace);
        } else {
            lines.push(note);
        }
    }
    print_result(json!({ "aborted": aborted }), lines.join("\n"))
}

fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Fails if a member is too old for `option`, because that member would silently ignore it.
pub(crate) async fn check_members_know_option(
    cluster: &ClusterEndpoints,
    option: &str,
) -> Result<()> {
    let is_old = |it: &&v1::Member| (1..LifecycleCommand::SINCE.0).contains(&it.protocol_version);
    // The administrator of a keyspace may not be allowed to see the members.
    let members = cluster.fetch_status().await.map(|status| status.members).unwrap_or_default();
    match members.iter().find(is_old) {
        None => Ok(()),
        Some(member) => Err(Failure::new(
            CliExitCode::Unavailable,
            format!(
                "{option} needs a finalized upgrade, but {} runs an older version; upgrade all nodes, and \
             run `coterie cluster finalize`",
                member.name
            ),
        )),
    }
}

/// Prints what a restore does to the existing keyspaces that it names, if there are any.
async fn announce_effects(cluster: &ClusterEndpoints, request: &v1::BackupRequest) -> Result<()> {
    let named = request.into.as_ref().map_or(&request.keyspaces[..], std::slice::from_ref);
    let subject = if named.is_empty() {
        "each existing keyspace that the backup contains".to_owned()
    } else {
        let all = cluster.call(v1::ListKeyspacesRequest::default()).await?.keyspaces;
        let existing =
            all.into_iter().map(|keyspace| keyspace.name).filter(|it| named.contains(it));
        existing.collect::<Vec<_>>().join(", ")
    };
    if !subject.is_empty() {
        output::print_diagnostic(format_args!(
            "note: a successful restore ends the locks, leases and watches of {subject}; the old \
             keyspace stays in the trash for {} hours",
            TRASH_RETENTION.as_secs() / 3600
        ));
    }
    Ok(())
}

/// Opens the backup repository directly from this machine and runs `action` on it.
async fn with_offline_repository<T: Send + 'static>(
    location: BackupSourceArgs,
    action: impl FnOnce(&BackupRepository) -> Result<T, RepositoryError> + Send + 'static,
) -> Result<T> {
    let job = move || {
        let keys = BackupKeys::from_key_file(location.backup_key_file.as_deref())
            .map_err(|error| Failure::from_message(error.to_string()))?;
        BackupRepository::open(&location.source, keys)
            .and_then(|repository| action(&repository))
            .map_err(|error| Failure::from_message(error.to_string()))
    };
    run_blocking(&SystemEnv::new(), job).await
}

/// Runs a backup, verify or restore job to completion, with a progress bar on a terminal.
///
/// If the node that coordinates the job fails, another member resumes the job. `verb` is the first
/// word of the message printed on success, as in "restored NAME".
async fn run_job_to_completion(
    cluster: &ClusterEndpoints,
    request: v1::BackupRequest,
    verb: &str,
) -> Result<()> {
    let restores_rows = request.action() == v1::BackupAction::Restore && !request.users_only;
    let has_time = request.at_ms.or(request.ago_ms).is_some();
    // Add all live members to the client's list of endpoints, so that the client can fail over to
    // them.
    let members = cluster
        .fetch_status()
        .await?
        .members
        .into_iter()
        .filter(|member| member.state() == MemberState::Up);
    let others = members.map(|member| member.client_address);
    let others = others.filter(|address| !cluster.nodes.contains(address));
    let all: Vec<String> = cluster.nodes.iter().cloned().chain(others).collect();
    let mut run =
        ClusterEndpoints::new(&all, cluster.timeout)?.client()?.admin().run_backup(request);
    let bar = output::new_progress_bar("{wide_bar} {pos}/{len} parts, {msg}, {elapsed} elapsed");
    let progress = loop {
        match run.next().await {
            Ok(progress) if !progress.done => {
                bar.set_length(progress.parts);
                bar.set_position(progress.parts_done);
                let rate = progress.bytes / bar.elapsed().as_secs().max(1);
                bar.set_message(format!("{}, {}/s", human_size(progress.bytes), human_size(rate)));
            }
            result => break result,
        }
    };
    bar.finish_and_clear();
    let progress = progress.map_err(admin_error_to_failure)?;
    if restores_rows && progress.row_count == 0 {
        output::print_diagnostic(format_args!(
            "warning: backup {} has no rows for these keyspaces; to restore an earlier backup, pass \
             --name",
            progress.name
        ));
    }
    print_job_result(&progress, verb, has_time)
}

fn admin_error_to_failure(error: ClientError) -> Failure {
    Failure::from_client_error(error, RequestKind::Admin)
}

fn print_job_result(progress: &v1::BackupProgress, verb: &str, with_time: bool) -> Result<()> {
    if !progress.note.is_empty() {
        output::print_diagnostic(format_args!("note: {}", progress.note));
    }
    let mut text = match progress.bytes {
        0 => format!("{verb} {}", progress.name),
        bytes => {
            let rows = output::format_count(progress.row_count, "row");
            format!("{verb} {}: {rows}, {}", progress.name, human_size(bytes))
        }
    };
    let times = progress.backup_started_ms.zip(progress.backup_completed_ms);
    if let Some((started_ms, completed_ms)) = times.filter(|_| with_time) {
        text += &format!(
            "\nthe backup has every write before {}, and none after {}",
            format_time(started_ms),
            format_time(completed_ms)
        );
    }
    print_result(json!(progress), text)
}

fn format_backups_table(backups: &[v1::Backup]) -> String {
    let now_ms = SystemEnv::new().wall_ms();
    let orphans = keyspaces_without_later_backup(backups);
    let notes = |backup: &v1::Backup| {
        let state = match (backup.error_message.as_str(), backup.completed_ms) {
            ("", None) => Some("incomplete".to_owned()),
            ("", Some(_)) if backup.base.is_empty() => None,
            ("", Some(_)) => Some(format!("incremental, based on {}", backup.base)),
            (error, _) => Some(error.to_owned()),
        };
        let last =
            orphans.get(&*backup.name).map(|names| format!("last backup of {}", names.join(" ")));
        state.into_iter().chain(last).collect::<Vec<_>>().join("; ")
    };
    // An unreadable backup may have only a name and an error, so show "?" in its other columns.
    let if_readable = |backup: &v1::Backup, text: String| match backup.cluster_id.is_empty() {
        true => "?".to_owned(),
        false => text,
    };
    let started =
        |backup: &v1::Backup| human_millis(now_ms.saturating_sub(backup.started_ms)) + " ago";
    let mut oldest_first: Vec<&v1::Backup> = backups.iter().collect();
    oldest_first.sort_by_key(|backup| backup.started_ms);
    columns!(oldest_first, backup => "NAME" name,
        "CLUSTER" (if_readable(backup, backup.cluster_id.clone())),
        "STARTED" (if_readable(backup, started(backup))), "KEYSPACES" (if_readable(backup, backup.keyspaces.join(" "))),
        ">ROWS" (if_readable(backup, backup.row_count.to_string())), ">SIZE" (if_readable(backup, human_size(backup.bytes))),
        "NOTES" (notes(backup)))
}

/// Returns the keyspaces that the newest backup of their cluster lacks, by their own last backup.
fn keyspaces_without_later_backup(backups: &[v1::Backup]) -> BTreeMap<&str, Vec<&str>> {
    let mut clusters: BTreeMap<&str, Vec<&v1::Backup>> = BTreeMap::new();
    for backup in backups {
        clusters.entry(&backup.cluster_id).or_default().push(backup);
    }
    let mut by_backup: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for latest in clusters.into_values().map(latest_backup_by_keyspace) {
        let newest_ms = latest.values().map(|backup| backup.started_ms).max();
        for (keyspace, backup) in
            latest.into_iter().filter(|(_, it)| Some(it.started_ms) < newest_ms)
        {
            by_backup.entry(&backup.name).or_default().push(keyspace);
        }
    }
    by_backup
}

fn format_schedules_table(schedules: &[v1::BackupSchedule]) -> String {
    let now_ms = SystemEnv::new().wall_ms();
    let last = |schedule: &v1::BackupSchedule| match schedule.last_success_ms {
        Some(completed_ms) => human_millis(now_ms.saturating_sub(completed_ms)) + " ago",
        None => "never".to_owned(),
    };
    let period = |period_ms| format_duration(Duration::from_millis(period_ms));
    columns!(schedules, schedule => "DESTINATION" destination,
        "EVERY" (period(schedule.interval_ms)), ">KEEP" keep,
        "KEEP-FOR" (schedule.keep_for_ms.map(period).unwrap_or_default()),
        ">FULL" full_every, "KEYSPACES" (schedule.keyspaces.join(" ")), "LAST" (last(schedule)), "ERROR" error_message)
}
