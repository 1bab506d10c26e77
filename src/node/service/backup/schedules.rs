//! Scheduled backups, which the leader of the system group runs.
//!
//! The name of a scheduled backup is derived from its scheduled time and the cluster ID, so a new
//! leader resumes the backup that its predecessor started.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_backup::BackupRequest;
use coterie_backup::catalog::{
    RetentionPlan, RetentionPolicy, plan_retention, scheduled_backup_name,
};
use coterie_core::cluster::system::backups::BackupCommand;
use coterie_core::cluster::system::schedules::{BackupSchedule, ScheduleChange};
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::types::{GroupId, Moment};
use coterie_primitives::credentials::has_credentials;
use coterie_proto::v1::{Activity, BackupAction, Warning};
use parking_lot::Mutex;

use crate::backup::coordinator::deletion::delete_files;
use crate::backup::coordinator::error::BackupError;
use crate::config::units::{format_duration, human_millis};
use crate::context::progress::{record_error, unbounded};
use crate::replica::LocalNode;
use crate::service::backup::BackupService;
use crate::service::cluster::ClusterService;
use crate::telemetry::Condition;

/// How often to check whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before a step that has failed is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// How long retention acts on one listing, which lacks the backups that have started since.
const MAX_LISTING_AGE: Duration = Duration::from_secs(10);

/// Starts the error of a schedule whose last backup has succeeded.
const RETENTION_BLOCKED: &str = "retention is blocked";

/// The work that a schedule has to do next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Takes the backup for a scheduled time, and then applies retention.
    Backup { scheduled_ms: u64 },
    /// Retries retention.
    Retention,
}

/// A step that must not be retried yet. It does not delay other steps.
struct Backoff {
    step: Step,
    until: Moment,
}

/// Runs scheduled backups until the node stops.
pub(crate) async fn run_scheduler(scheduler: Weak<BackupScheduler>) {
    let mut backoffs = BTreeMap::new();
    while let Some(scheduler) = scheduler.upgrade() {
        scheduler.run_due_steps(&mut backoffs).await;
        drop(scheduler);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_retention_blocked(schedule: &BackupSchedule) -> bool {
    schedule.error.as_ref().is_some_and(|error| error.starts_with(RETENTION_BLOCKED))
}

/// Returns `destination` as its schedule spells it, if it has one. A second schedule for
/// `/backups/` would delete the backups that the one for `/backups` retains.
fn schedule_key<'a>(state: &'a SystemState, destination: &'a str) -> &'a str {
    let spellings = state.backups().schedules.keys().map(String::as_str);
    let equivalent = spellings.filter(|key| Path::new(key) == Path::new(destination));
    equivalent.min_by_key(|key| *key != destination).unwrap_or(destination)
}

/// Manages the backup schedules and runs the backups that are due.
pub struct BackupScheduler {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) cluster: Arc<ClusterService>,
    pub(crate) backups: Arc<BackupService>,
}

impl BackupScheduler {
    /// Creates the backup schedule for a destination, or changes some of its options.
    ///
    /// # Errors
    /// [`RequestError::Unfinished`] if any member cannot access the destination, and
    /// [`RequestError::UnknownKeyspace`] if a listed keyspace does not exist. Otherwise the same as
    /// [`ClusterService::propose`].
    pub async fn change_schedule(
        &self,
        destination: &str,
        change: ScheduleChange,
    ) -> Result<(), RequestError> {
        // Fail this request rather than the first backup, for example in the middle of the rolling
        // restart that mounts the destination.
        self.backups.check_destination(destination).await?;
        let state = self.cluster.require_system_state()?;
        let mut names = change.keyspaces.iter().flatten();
        if let Some(name) =
            names.find(|name| !state.visible_keyspaces().any(|it| it.name == **name))
        {
            return Err(RequestError::UnknownKeyspace { name: name.clone() });
        }
        if change.keep_for_ms > Some(0) && state.version() < ScheduleChange::SINCE {
            let reason = "--keep-for needs a finalized upgrade; upgrade all nodes, and run \
                          `coterie cluster finalize`";
            return Err(RequestError::Rejected { reason: reason.to_owned() });
        }
        let key = schedule_key(&state, destination);
        let current = state.backups().schedules.get(key);
        if let Some(count) = current.and_then(|current| change.missing_full_every(current)) {
            let problem = format!(
                "with its current value, the schedule would retain a large number of full backups; \
                 add --full-every {count}, or confirm the current value"
            );
            return Err(RequestError::invalid_field("full_every", problem));
        }
        let destination = key.to_owned();
        let command = if state.version() >= ScheduleChange::SINCE {
            BackupCommand::ChangeSchedule { destination, change: change.clone() }
        } else {
            // Older members can only replace a whole schedule.
            let schedule = Some(change.apply_to(current));
            BackupCommand::BackupSchedule { destination, schedule }
        };
        let is_applied = |_: &_, state: &SystemState| {
            let current = state.backups().schedules.get(key)?;
            (change.apply_to(Some(current)) == *current).then_some(())
        };
        self.cluster
            .propose_and_wait_until_applied(SystemCommand::Backup(command), None, is_applied)
            .await?;
        // The next change may arrive at another node, which may complete it from its own state.
        self.cluster.wait_for_members_to_apply_changes(None).await;
        Ok(())
    }

    /// Removes the backup schedule for a destination.
    ///
    /// # Errors
    /// Same as [`ClusterService::propose`].
    pub async fn drop_schedule(&self, destination: &str) -> Result<(), RequestError> {
        let state = self.cluster.require_system_state()?;
        let key = schedule_key(&state, destination);
        // Keep a secret out of the Raft log and out of the error.
        if has_credentials(key) && !state.backups().schedules.contains_key(key) {
            let problem = "must not contain credentials or a query";
            return Err(RequestError::invalid_field("destination", problem));
        }
        let command = BackupCommand::BackupSchedule { destination: key.to_owned(), schedule: None };
        let is_applied = |_: &_, state: &SystemState| {
            (!state.backups().schedules.contains_key(key)).then_some(())
        };
        self.cluster
            .propose_and_wait_until_applied(SystemCommand::Backup(command), None, is_applied)
            .await
    }

    /// Runs the steps that are due, if this node leads the system group.
    async fn run_due_steps(&self, backoffs: &mut BTreeMap<String, Backoff>) {
        let Ok(attached) = self.cluster.require_cluster_components() else { return };
        let gateway = &attached.groups.gateway;
        let is_leader =
            || gateway.known_leader_of(GroupId::SYSTEM) == Some(attached.ownership.local_id);
        let Some(state) = gateway.durable_system_state().filter(|_| is_leader()) else { return };
        let schedules = &state.backups().schedules;
        let env = &self.local.env;
        backoffs.retain(|key, backoff| schedules.contains_key(key) && env.now() < backoff.until);
        for (destination, schedule) in schedules {
            let Some(time) = self.local.clock.confirmed_time() else { return };
            let step = match schedule.due_backup_time_ms(time.reached_ms) {
                Some(scheduled_ms) => Step::Backup { scheduled_ms },
                None if is_retention_blocked(schedule) => Step::Retention,
                None => continue,
            };
            if backoffs.get(destination).is_some_and(|backoff| backoff.step == step) {
                continue;
            }
            // Abandon the step if leadership is lost. The new leader resumes it.
            let leadership_lost = async {
                while is_leader() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let result = tokio::select! { biased;
                // One request to an object store may be retried for longer than the stall timeout.
                result = unbounded(self.run_step(destination, schedule, step)) => result,
                () = leadership_lost => return,
            };
            if let Err(step) = result {
                let until = env.now() + RETRY_BACKOFF;
                backoffs.insert(destination.clone(), Backoff { step, until });
            }
        }
    }

    /// Runs a step and records its result in the schedule. Fails with the step to retry, also if the
    /// result cannot be recorded.
    async fn run_step(
        &self,
        destination: &str,
        schedule: &BackupSchedule,
        step: Step,
    ) -> Result<(), Step> {
        let mut scheduled_ms = schedule.last_scheduled_ms.unwrap_or_default();
        let mut ended_ms = schedule.last_success_ms.unwrap_or_default();
        let mut backup = Ok(());
        if let Step::Backup { scheduled_ms: due_ms } = step {
            backup = self.take_backup(destination, schedule, due_ms).await;
            scheduled_ms = due_ms;
            ended_ms = self.local.clock.corrected_wall_ms();
        }
        let record = |error: Option<String>| async move {
            let destination = destination.to_owned();
            let command =
                BackupCommand::RecordResult { destination, scheduled_ms, ended_ms, error };
            self.cluster.propose(SystemCommand::Backup(command)).await.map(drop).map_err(|_| step)
        };
        if let Err(error) = backup {
            let error = error.to_string();
            self.local.metrics.backup_failures.inc();
            record_error(&error);
            tracing::warn!(destination, error, "scheduled backup failed");
            if schedule.error.as_ref() != Some(&error) {
                record(Some(error)).await?;
            }
            return Err(step);
        }
        let Err(cause) = self.apply_retention(destination).await else { return record(None).await };
        let error = format!("{RETENTION_BLOCKED}: {cause}");
        record_error(&error);
        tracing::warn!(destination, error, "old backups cannot be deleted");
        // The backup counts as a success, so that the next one is taken on time.
        if step != Step::Retention {
            record(None).await?;
        }
        if step != Step::Retention || schedule.error.as_ref() != Some(&error) {
            record(Some(error)).await?;
        }
        Err(Step::Retention)
    }

    async fn take_backup(
        &self,
        destination: &str,
        schedule: &BackupSchedule,
        scheduled_ms: u64,
    ) -> Result<(), RequestError> {
        let cluster_id = self.cluster.require_system_state()?.settings().cluster_id.to_string();
        let request = BackupRequest {
            action: BackupAction::Create.into(),
            destination: destination.to_owned(),
            name: scheduled_backup_name(scheduled_ms, &cluster_id),
            keyspaces: schedule.keyspaces.iter().cloned().collect(),
            incremental: !schedule.is_full_backup(scheduled_ms),
            is_retry: true,
            ..BackupRequest::default()
        };
        self.backups.run_backup_operation(&request, &Arc::default()).await
    }

    /// Deletes the backups that a schedule no longer retains. If its next backup becomes due first,
    /// the rest is deleted after that one.
    async fn apply_retention(&self, destination: &str) -> Result<(), RequestError> {
        let progress = Mutex::default();
        let coordinator = self.backups.coordinator(destination, &progress)?;
        let started_ms = coordinator.now_ms();
        loop {
            let backups = coordinator.list_backups().await?;
            let stale_at = self.local.env.now() + MAX_LISTING_AGE;
            // The schedule may have been changed or removed in the meantime.
            let state = self.cluster.require_system_state()?;
            let Some(schedule) = state.backups().schedules.get(destination) else { return Ok(()) };
            let cluster_id = state.settings().cluster_id.to_string();
            let policy = RetentionPolicy {
                cluster_id: &cluster_id,
                keep: schedule.keep as usize,
                keep_for_ms: schedule.keep_for_ms,
                now_ms: started_ms,
            };
            let RetentionPlan { mut expired, obstacle } = plan_retention(&backups, &policy);
            if !expired.is_empty() && must_wait_for_restore(&state)? {
                expired.clear();
            }
            let mut is_finished = true;
            for name in &expired {
                delete_files(&coordinator, name).await?;
                if self.local.env.now() >= stale_at {
                    is_finished = false;
                    break;
                }
            }
            let slot = |unix_ms: u64| unix_ms.checked_div(schedule.interval_ms);
            if is_finished || slot(coordinator.now_ms()) != slot(started_ms) {
                return obstacle.map_or(Ok(()), |cause| Err(BackupError::from(cause).into()));
            }
        }
    }

    /// Returns the `backups` line of `coterie status`, if any schedule exists.
    pub(in crate::service) fn backup_activity(&self) -> Option<Activity> {
        let state = self.cluster.system_state()?;
        let now_ms = self.local.clock.corrected_wall_ms();
        let schedules = &state.backups().schedules;
        let descriptions = schedules.iter().map(|(destination, schedule)| {
            let interval = format_duration(Duration::from_millis(schedule.interval_ms));
            let last = match schedule
                .last_success_ms
                .map(|completed_ms| now_ms.saturating_sub(completed_ms))
            {
                Some(age_ms) => {
                    format!("the last successful backup completed {} ago", human_millis(age_ms))
                }
                None => "no successful backup yet".to_owned(),
            };
            format!("to {destination} every {interval}, {last}")
        });
        let detail = descriptions.collect::<Vec<_>>().join("; ");
        let has_failed = schedules.values().any(|schedule| schedule.error.is_some());
        let state = if has_failed { "failed" } else { "idle" };
        (!schedules.is_empty()).then_some(Activity::new("backups", state, detail))
    }

    /// Returns warnings about failed scheduled backups and incomplete restores.
    pub(in crate::service) fn backup_warnings(&self) -> Vec<Warning> {
        let Some(state) = self.cluster.system_state() else { return Vec::new() };
        let failed = |(destination, schedule): (&String, &BackupSchedule)| {
            let error = schedule.error.as_ref()?;
            let outcome = if is_retention_blocked(schedule) { "succeeded, but" } else { "failed:" };
            let text = format!("scheduled backup to {destination} {outcome} {error}");
            Some(Condition::BackupFailed.warning(text))
        };
        let restoring = state.backups().restoring.iter().filter_map(|(id, backup)| {
            let name = &state.keyspace(*id)?.name;
            Some(Condition::RestoreIncomplete.warning(format!(
                "keyspace {name} is only partially restored from {backup} and serves no clients; \
                 if `coterie restore` is not running, run the same command again to resume"
            )))
        });
        let stopped = state.fills().filter(|(keyspace, _)| keyspace.takeover.is_none());
        let stopped = stopped.map(|(keyspace, fill)| {
            let name = keyspace.public_name();
            let operation = match &fill.backup {
                Some(backup) => format!("the restore of keyspace {name} from {backup}"),
                None => format!("the change of the number of shards of keyspace {name}"),
            };
            Condition::RestoreIncomplete.warning(format!(
                "{operation} has stopped without effect; run the same command again, or discard its \
                 rows with `coterie restore --abort -k {name}`"
            ))
        });
        let schedules = state.backups().schedules.iter();
        schedules.filter_map(failed).chain(restoring).chain(stopped).collect()
    }
}

/// Returns whether retention must wait for a running restore, which may read any backup.
///
/// # Errors
/// If a restore has stopped. It needs its backup too, but does not end by itself.
fn must_wait_for_restore(state: &SystemState) -> Result<bool, RequestError> {
    let fills = || state.fills().filter(|(_, fill)| fill.backup.is_some()).map(|(it, _)| it);
    let closed = state.backups().restoring.keys().filter_map(|id| state.keyspace(*id));
    let Some(stopped) = fills().filter(|it| it.takeover.is_none()).chain(closed).next() else {
        return Ok(fills().next().is_some());
    };
    let name = stopped.public_name();
    let reason = format!(
        "the restore of keyspace {name} is unfinished, and may need any backup; run it again, or run \
         `coterie restore --abort -k {name}`"
    );
    Err(RequestError::Unfinished { reason })
}
