//! Scheduled backups, made by the node that leads the system group.
//!
//! Their names follow from when they were due, so the next leader goes on with what one has begun.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::backup::BackupRequest;
use crate::backup::catalogue::{SCHEDULED, name_at, surplus};
use crate::config::units::{about_time, show_duration};
use crate::node::context::status::Activity;
use crate::node::context::tasks::Stop;
use crate::node::service::Node;
use crate::protocol::kv::RequestError;
use crate::protocol::system::backups::{BackupCommand, Schedule};
use crate::protocol::system::{SystemCommand, SystemState};
use crate::types::GroupId;

/// How often it is looked whether a backup is due, and after how long one is tried again that has
/// failed.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Makes the backups that are due, until asked to stop.
pub(crate) async fn follow(node: Weak<Node>, mut stop: Stop) {
    let following = async {
        while let Some(node) = node.upgrade() {
            let rest = if node.make_due_backups().await { LOOK_INTERVAL } else { RETRY_AFTER };
            drop(node);
            tokio::time::sleep(rest).await;
        }
    };
    stop.or(following).await;
}

impl Node {
    /// Has a schedule set or dropped. Its destination must be one that the members can use.
    ///
    /// # Errors
    /// [`RequestError::Unfinished`] when they cannot, else as [`Node::decide`].
    pub(crate) async fn schedule_backups(
        &self,
        destination: String,
        schedule: Option<Schedule>,
    ) -> Result<(), RequestError> {
        if schedule.is_some() {
            self.list_backups(&destination).await?;
        }
        let expected = schedule.is_some();
        let command = BackupCommand::Schedule { destination: destination.clone(), schedule };
        let is_so = |_: &_, state: &SystemState| {
            let is_there = state.backups().schedules.contains_key(&destination);
            (is_there == expected).then_some(())
        };
        self.decide_here(SystemCommand::Backup(command), None, is_so).await
    }

    /// Makes what is due while this node leads the system group; whether nothing has failed.
    async fn make_due_backups(&self) -> bool {
        let Ok(attached) = self.attached() else { return true };
        let gateway = &attached.groups.gateway;
        let leads = || gateway.leader(GroupId::SYSTEM) == Some(attached.gate.own);
        let Some(state) = gateway.system().filter(|_| leads()) else { return true };
        let mut is_well = true;
        for (destination, schedule) in &state.backups().schedules {
            let Some(due_ms) = schedule.due_ms(self.local.clock.time_ms()) else { continue };
            let loss = async {
                while leads() {
                    tokio::time::sleep(LOOK_INTERVAL).await;
                }
            };
            let error = tokio::select! { biased;
                made = self.make_scheduled(destination, schedule, due_ms) => made.err(),
                () = loss => return true,
            };
            let error = error.map(|error| error.to_string());
            if let Some(error) = &error {
                is_well = false;
                self.local.metrics.backup_failures.inc();
                tracing::warn!(destination, error, "a scheduled backup has failed");
            }
            if error.is_none() || error != schedule.error {
                let made = BackupCommand::Made { destination: destination.clone(), due_ms, error };
                // Else it is found to be made, or fails again, and is told of then.
                is_well &= self.decide(SystemCommand::Backup(made)).await.is_ok();
            }
        }
        is_well
    }

    async fn make_scheduled(
        &self,
        destination: &str,
        schedule: &Schedule,
        due_ms: u64,
    ) -> Result<(), RequestError> {
        let order = BackupRequest {
            work: "create".to_owned(),
            place: destination.to_owned(),
            name: format!("{SCHEDULED}{}", name_at(due_ms)),
            keyspaces: schedule.keyspaces.iter().cloned().collect(),
            incremental: !schedule.is_full(due_ms),
            resumes: true,
            ..BackupRequest::default()
        };
        self.run_backup(&order, &Arc::default()).await?;
        let state = self.known_system()?;
        if !state.backups().restoring.is_empty() {
            // Any of them may be what is restored, or all that has the missing rows.
            return Ok(());
        }
        let cluster_id = state.settings().cluster_id.to_string();
        let backups = self.list_backups(destination).await?;
        for name in surplus(&backups, &cluster_id, schedule.keep as usize) {
            self.delete_backup(destination, &name).await?;
        }
        Ok(())
    }

    /// The line of `coterie status`, if there are schedules.
    pub(in crate::node::service) fn backup_activity(&self) -> Option<Activity> {
        let state = self.system()?;
        let now_ms = self.local.clock.time_ms();
        let schedules = &state.backups().schedules;
        let each = schedules.iter().map(|(destination, schedule)| {
            let every = show_duration(Duration::from_millis(schedule.every_ms));
            let last = match schedule.made_ms.map(|due_ms| now_ms.saturating_sub(due_ms)) {
                Some(age_ms) => format!("the last one made was due {} ago", about_time(age_ms)),
                None => "none is made yet".to_owned(),
            };
            format!("to {destination} every {every}, {last}")
        });
        let detail = each.collect::<Vec<_>>().join("; ");
        let has_failed = schedules.values().any(|it| it.error.is_some());
        let state = if has_failed { "failed" } else { "idle" };
        (!schedules.is_empty()).then_some(Activity { name: "backups", state, detail })
    }

    /// Failed backups, and keyspaces that lack rows.
    pub(in crate::node::service) fn backup_warnings(&self) -> Vec<String> {
        let Some(state) = self.system() else { return Vec::new() };
        let failed = |(destination, schedule): (&String, &Schedule)| {
            let error = schedule.error.as_ref()?;
            Some(format!("the scheduled backup to {destination} has failed: {error}"))
        };
        let restoring = state.backups().restoring.iter().filter_map(|(id, backup)| {
            let name = &state.keyspace(*id)?.name;
            Some(format!(
                "not all rows of keyspace {name} are restored from {backup}; if no `coterie \
                 restore` is under way, the same command goes on"
            ))
        });
        state.backups().schedules.iter().filter_map(failed).chain(restoring).collect()
    }
}
