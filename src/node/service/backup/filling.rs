//! Fills hidden keyspaces from a backup, from the keyspaces that they replace, or from both.

use coterie_backup::catalog::add_note;
use coterie_backup::chain::PartChain;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::{FillTarget, LifecycleCommand};
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::types::{
    Incarnation, KeyspacePartition, ROW_OVERHEAD_BYTES, Revision, Timestamp,
};
use coterie_core::version::restamp::Stamp;

use crate::backup::coordinator::availability::check_read_quorums_available;
use crate::backup::coordinator::chain::BackupChain;
use crate::backup::coordinator::error::BackupError;
use crate::backup::coordinator::tasks::CandidateNodes;
use crate::backup::fill::{DiskUse, FillJob, LoadTask, TaskSource};
use crate::backup::{BackupJob, BackupJobError, REQUEST_TIMEOUT};
use crate::config::units::human_size;
use crate::service::backup::takeover::{Confirmation, Operator, Run};

/// How often a fill starts over by itself.
const MAX_RESTARTS: usize = 3;

/// One keyspace of a fill.
pub(super) struct PlannedFill<'a> {
    pub(super) target: FillTarget,
    /// The keyspace's rows in the backup.
    pub(super) parts: &'a [PartChain],
    /// Whether the backup's rows win against those of the current keyspace.
    pub(super) prefers_backup: bool,
}

/// Everything that one command fills.
pub(super) struct FillPlan<'a> {
    /// The backup, and its description for operators.
    pub(super) backup: Option<(&'a BackupChain, String)>,
    pub(super) keyspaces: Vec<PlannedFill<'a>>,
    /// Identifies the request in all of its retries.
    pub(super) request_id: u64,
}

impl FillPlan<'_> {
    /// Fills the keyspaces, and swaps their names.
    ///
    /// # Errors
    /// [`RequestError::Unfinished`] if hidden keyspaces may be left. After any other error, nothing
    /// has changed.
    pub(super) async fn execute(
        &self,
        operator: Operator<'_>,
        state: &SystemState,
    ) -> Result<(), RequestError> {
        self.check_sources(operator, state)?;
        self.check_space(operator, state).await?;
        let progress = operator.coordinator.progress;
        let initial_progress = progress.lock().clone();
        let mut previous_run = None;
        let mut restarts = 0;
        loop {
            let run = operator.new_run();
            let begin = LifecycleCommand::BeginFill {
                runner: run.runner,
                backup: self.backup.as_ref().map(|(_, description)| description.clone()),
                started_ms: operator.coordinator.now_ms(),
                targets: self.keyspaces.iter().map(|it| it.target.clone()).collect(),
                previous_run,
            };
            let error = match operator.commit(begin).await {
                Err(error) if previous_run.is_none() => return Err(error),
                Err(RequestError::Invalid { .. }) => {
                    return Err(BackupError::Job(BackupJobError::Superseded).into());
                }
                Err(error) => return Err(self.incomplete(BackupJobError::Request(error).into())),
                Ok(state) => match self.load_and_swap(&run, &state).await {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                },
            };
            // The system group stops a run whose coordinator seems to be down.
            let local = operator.cluster.require_system_state()?;
            let was_stopped = local.takeovers_of(run.runner.run).next().is_none();
            match run.stop(self.request_id).await {
                Some(true) => return Ok(()),
                Some(false) => {}
                None => {
                    let cause = Box::new(error);
                    return Err(BackupError::SwapUnknown { keyspaces: self.names(), cause }.into());
                }
            }
            let may_restart = was_stopped || matches!(error, BackupError::CopyInterrupted(_));
            if !may_restart || restarts == MAX_RESTARTS {
                return Err(self.incomplete(error));
            }
            tracing::warn!(%error, "starting a fill over");
            restarts += 1;
            previous_run = Some(run.runner.run);
            *progress.lock() = initial_progress.clone();
            add_note(&mut progress.lock(), "started over after a node stopped responding");
            operator.coordinator.tasks.in_flight.lock().clear();
        }
    }

    pub(super) fn names(&self) -> String {
        Vec::from_iter(self.keyspaces.iter().map(|it| &*it.target.settings.name)).join(", ")
    }

    fn incomplete(&self, cause: BackupError) -> RequestError {
        BackupError::FillIncomplete { keyspaces: self.names(), cause: Box::new(cause) }.into()
    }

    /// Fails if a file of the backup is missing, or a current keyspace cannot be sealed or read.
    fn check_sources(
        &self,
        operator: Operator<'_>,
        state: &SystemState,
    ) -> Result<(), RequestError> {
        let not_started = |error| BackupError::RestoreNotStarted(Box::new(error));
        for PlannedFill { target, parts, .. } in &self.keyspaces {
            for part in *parts {
                self.holders_of(operator, part).map_err(not_started)?;
            }
            let Some(current) = target.replaces.and_then(|id| state.keyspace(id)) else { continue };
            operator.check_can_confirm(state, current)?;
            if target.reads_current {
                check_read_quorums_available(operator.coordinator, [current])
                    .map_err(not_started)?;
            }
        }
        Ok(())
    }

    fn holders_of(
        &self,
        operator: Operator<'_>,
        part: &PartChain,
    ) -> Result<CandidateNodes, BackupError> {
        let (chain, _) = self.backup.as_ref().expect("invariant: only a backup has parts");
        operator.coordinator.holders_of(chain, part)
    }

    /// Fails if a node lacks the space for its share of the new keyspaces.
    async fn check_space(
        &self,
        operator: Operator<'_>,
        state: &SystemState,
    ) -> Result<(), RequestError> {
        let sources = self.keyspaces.iter().filter(|it| it.target.reads_current);
        let keyspaces = sources.filter_map(|it| it.target.replaces).collect();
        let job = BackupJob::Fill(FillJob::MeasureDisk { keyspaces });
        let measured = operator.coordinator.tasks.run_task_on_all_members::<DiskUse>(&job);
        let env = &operator.coordinator.worker.ownership.env;
        let disks = tokio::select! { biased;
            disks = measured => disks?,
            // A frozen node must not hold up the fill, whose writes fail if a disk is full.
            () = env.sleep_until(env.now() + REQUEST_TIMEOUT) => return Ok(()),
        };
        for (node, DiskUse { available, stored }) in disks {
            let shares = self.keyspaces.iter().map(|planned| {
                let current = planned.target.replaces.and_then(|id| state.keyspace(id));
                let share = state.share_of_copy_on(node, current, &planned.target.settings);
                (planned.parts.iter().map(estimated_bytes).sum::<u64>() as f64 * share) as u64
            });
            let needed = stored + shares.sum::<u64>();
            if needed > available {
                let reason = format!(
                    "nothing was changed: node {} needs about {} for the new copy of {}, but has \
                     only {} available; purge keyspaces from the trash (`coterie keyspace list \
                     --trash`), or add disk space or nodes",
                    state.node_name(node),
                    human_size(needed),
                    self.names(),
                    human_size(available)
                );
                return Err(RequestError::Rejected { reason });
            }
        }
        Ok(())
    }

    async fn load_and_swap(&self, run: &Run<'_>, state: &SystemState) -> Result<(), BackupError> {
        let operator = run.operator;
        let mut fills = Vec::new();
        for planned in &self.keyspaces {
            let mut takeovers = state.takeovers_of(run.runner.run);
            let hidden = takeovers.find(|(_, it)| it.name == planned.target.settings.name);
            let (hidden, _) = hidden.ok_or(BackupJobError::Superseded)?;
            let current = planned.target.replaces.filter(|_| planned.target.reads_current);
            let current = current.and_then(|id| state.keyspace(id));
            let live_parts = current.map_or(0, |it| state.partitioning_of(it).partition_count());
            operator.coordinator.progress.lock().parts +=
                planned.parts.len() as u64 + u64::from(live_parts);
            fills.push((planned, hidden, current));
        }
        plant!(SwapBeforeLoad, fills.clear());
        for (planned, hidden, current) in fills {
            let loading = self.load_keyspace(operator, state, planned, hidden, current);
            operator.coordinator.worker.while_taking_over(hidden.id, Box::pin(loading)).await?;
        }
        let highest_revision = |name: &str| {
            let named = self.keyspaces.iter().filter(|it| it.target.settings.name == name);
            Revision(named.flat_map(|it| it.parts).map(|part| part.through).max().unwrap_or(0))
        };
        run.seal_and_swap(highest_revision, self.request_id).await
    }

    /// Loads all rows of `hidden`: those of the preferred source, and then those of the other.
    async fn load_keyspace(
        &self,
        operator: Operator<'_>,
        state: &SystemState,
        planned: &PlannedFill<'_>,
        hidden: &Keyspace,
        current: Option<&Keyspace>,
    ) -> Result<(), BackupError> {
        let coordinator = operator.coordinator;
        let confirmed = match current {
            Some(current) => operator.confirm_access(current).await?,
            None => Confirmation::default(),
        };
        let stamp = choose_stamp(operator, hidden, confirmed.latest);
        let task = |source, is_preferred| LoadTask { source, into: hidden.id, is_preferred, stamp };
        for from_backup in [planned.prefers_backup, !planned.prefers_backup] {
            let is_preferred = from_backup == planned.prefers_backup;
            if from_backup {
                let load = |part: &PartChain| {
                    self.load_part(operator, task(TaskSource::Backup(part.clone()), is_preferred))
                };
                coordinator
                    .tasks
                    .run_concurrently(planned.parts.iter().map(load).collect())
                    .await?;
            } else if let Some(current) = current {
                check_read_quorums_available(operator.coordinator, [current])?;
                let load = |partition| {
                    let unreachable = confirmed.unreachable.clone();
                    let source =
                        TaskSource::Live { location: (current.id, partition), unreachable };
                    self.load_part(operator, task(source, is_preferred))
                };
                let partitions = partition_ids(state.partitioning_of(current).partition_count());
                coordinator.tasks.run_concurrently(partitions.map(load).collect()).await?;
            }
        }
        if hidden.mode == Mode::Quorum {
            let past = Timestamp(stamp.first.0 + 1);
            let job = BackupJob::Fill(FillJob::AdvanceClock { past });
            coordinator.tasks.run_task_on_all_members::<()>(&job).await?;
        }
        Ok(())
    }

    async fn load_part(&self, operator: Operator<'_>, task: LoadTask) -> Result<(), BackupError> {
        let coordinator = operator.coordinator;
        match &task.source {
            TaskSource::Backup(part) => {
                let is_empty = part.rows() == 0;
                let bytes = part.stored_bytes();
                let holders = self.holders_of(operator, part)?;
                let mut keys = 0;
                if !is_empty {
                    let job = BackupJob::Fill(FillJob::Load(task));
                    keys =
                        coordinator.tasks.run_task_on_any_candidate::<u64>(&holders, &job).await?;
                }
                coordinator.record_parts_done(1, keys, bytes);
            }
            &TaskSource::Live { location, .. } => {
                load_live_part(operator, location, BackupJob::Fill(FillJob::Load(task))).await?;
                coordinator.record_parts_done(1, 0, 0);
            }
        }
        Ok(())
    }
}

/// Runs the task that copies one partition or shard of a current keyspace, and returns its
/// number of keys.
async fn load_live_part(
    operator: Operator<'_>,
    location: KeyspacePartition,
    job: BackupJob,
) -> Result<u64, BackupError> {
    let coordinator = operator.coordinator;
    let topology = coordinator.worker.ownership.topology.load();
    let (keyspace, partition) = location;
    let Some(placement) = topology.placement(keyspace) else {
        return coordinator
            .tasks
            .run_task_on_any_candidate(&CandidateNodes::Owners(location), &job)
            .await;
    };
    // A second attempt could read other rows, so only a new fill may repeat this task.
    let reachable = coordinator.tasks.reachable_members();
    let owners = placement.ring_for_reads(partition).primaries(partition);
    let node = owners.iter().find(|node| reachable.contains(node));
    let copied =
        coordinator.tasks.run_task_on_node(*node.ok_or(BackupError::NoReachableNode)?, &job);
    copied.await.map_err(|cause| BackupError::CopyInterrupted(Box::new(cause)))
}

/// Returns the writer and the timestamp of all rows of a quorum keyspace's fill.
fn choose_stamp(operator: Operator<'_>, hidden: &Keyspace, confirmed: Timestamp) -> Stamp {
    let ownership = &operator.coordinator.worker.ownership;
    let clock = &ownership.replica.clock;
    if hidden.mode == Mode::Quorum {
        clock.observe_remote_timestamp(confirmed);
    }
    let started = hidden.fill().map(|fill| Timestamp::from_wall_ms(fill.started_ms));
    let first = clock.next_timestamp(started);
    // Incarnation 0 marks the revisions of strong keyspaces.
    Stamp { writer: Incarnation(ownership.env.random().max(1)), first, at: first }
}

/// Estimates what the rows of a chain occupy on one replica.
fn estimated_bytes(part: &PartChain) -> u64 {
    part.row_bytes() + part.rows() * ROW_OVERHEAD_BYTES as u64
}
