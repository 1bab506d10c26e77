//! Coordinates the steps with which hidden keyspaces take over names.
//!
//! See `docs/internals/backups.md`.
//!
//! Restores, changes of the shard count and `undrop --replace` all run here.
//!
//! The timestamp of a fill is above the clocks that confirmed the access level, and expiry is
//! evaluated at it. All reachable members advance their clocks before the seal. `undrop --replace`
//! only seals, opens and swaps.
//!
//! In a quorum keyspace, a key that was written during `--replace` gets a version that is older
//! than that write. `--missing` does not restore a key that exists when the fill starts and expires
//! during it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::{LifecycleCommand, Runner};
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::types::{KeyspaceId, NodeId, Revision, Timestamp};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;

use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::error::BackupError;
use crate::backup::fill::{FillJob, shard};
use crate::backup::{BackupJob, BackupJobError, RETRY_BACKOFF, RETRY_TIMEOUT};
use crate::overview::join_names;
use crate::service::cluster::ClusterService;

/// The longest wait for the time from which a strong keyspace accepts new sessions. If its versions
/// are dated further ahead, clients use the start time that a rejection suggests.
const MAX_SESSION_WAIT: Duration = Duration::from_secs(4);

/// How long a command waits for shards to serve again.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(5);

/// The runs that this process is coordinating. It stops any other run that names this node.
#[derive(Default)]
pub(crate) struct ActiveRuns(Mutex<BTreeSet<u64>>);

impl ActiveRuns {
    pub(super) fn contains(&self, run: u64) -> bool {
        self.0.lock().contains(&run)
    }
}

/// What the replicas of a keyspace have reported when they confirmed its access level.
#[derive(Default)]
pub(super) struct Confirmation {
    /// The latest clock of a member, or the highest revision of a shard.
    pub(super) latest: Timestamp,
    /// The members that were skipped.
    pub(super) unreachable: BTreeSet<NodeId>,
}

/// Changes the names and access levels of keyspaces on behalf of one request.
#[derive(Clone, Copy)]
pub(super) struct Operator<'a> {
    pub(super) cluster: &'a ClusterService,
    pub(super) coordinator: &'a BackupCoordinator<'a>,
    pub(super) runs: &'a ActiveRuns,
    /// Whether unreachable members may be skipped.
    pub(super) force: bool,
}

impl<'a> Operator<'a> {
    /// Returns the committed system state, if its protocol version has hidden keyspaces.
    pub(super) async fn fetch_state(&self) -> Result<Arc<SystemState>, RequestError> {
        let worker = self.coordinator.worker;
        let state = worker.fetch_system_state().await.map_err(BackupError::Job)?;
        if state.version() < LifecycleCommand::SINCE {
            worker.groups.gateway.check_protocol_version(LifecycleCommand::SINCE)?;
        }
        Ok(state)
    }

    /// Commits a command, and returns a state that includes it once this node routes by that state.
    pub(super) async fn commit(
        &self,
        command: LifecycleCommand,
    ) -> Result<Arc<SystemState>, RequestError> {
        let worker = self.coordinator.worker;
        let env = &worker.ownership.env;
        let started = env.now();
        self.cluster.propose(SystemCommand::Lifecycle(command).forced_if(self.force)).await?;
        let applied = async {
            loop {
                if let Some(state) = worker.groups.system.read_committed_state().await {
                    let topology = &worker.ownership.topology;
                    topology.wait_until(|it| it.state.revision() >= state.revision()).await;
                    return state;
                }
                env.sleep_until(env.now() + RETRY_BACKOFF).await;
            }
        };
        tokio::select! { biased;
            state = applied => Ok(state),
            () = env.sleep_until(env.now() + RETRY_TIMEOUT) => {
                Err(self.cluster.unknown_outcome_error(started))
            }
        }
    }

    /// Like [`Self::commit`], for a command that may be repeated until its outcome is known.
    async fn commit_with_retries(
        &self,
        command: LifecycleCommand,
    ) -> Result<Arc<SystemState>, BackupError> {
        Ok(self.coordinator.worker.with_retries(|| self.commit(command.clone())).await?)
    }

    fn unreachable_members(&self, state: &SystemState) -> BTreeSet<NodeId> {
        let reachable = self.coordinator.tasks.reachable_members();
        state.members().keys().copied().filter(|node| !reachable.contains(node)).collect()
    }

    /// Lists the members that are unreachable and must not be skipped, if there are any.
    pub(super) fn names_of_blocking_members(&self, state: &SystemState) -> Option<String> {
        let unreachable = self.unreachable_members(state);
        let names = Vec::from_iter(unreachable.iter().map(|node| state.node_name(*node)));
        (!names.is_empty() && !self.force).then(|| join_names(&names))
    }

    /// Fails if the access level of `keyspace` could not be confirmed now.
    pub(super) fn check_can_confirm(
        &self,
        state: &SystemState,
        keyspace: &Keyspace,
    ) -> Result<(), RequestError> {
        match keyspace.mode {
            Mode::Strong => Ok(()),
            Mode::Quorum => self.check_members_are_reachable(state, keyspace),
        }
    }

    /// Fails if a member that could serve `keyspace` is unreachable, and must not be skipped.
    pub(super) fn check_members_are_reachable(
        &self,
        state: &SystemState,
        keyspace: &Keyspace,
    ) -> Result<(), RequestError> {
        let Some(names) = self.names_of_blocking_members(state) else { return Ok(()) };
        let reason = format!(
            "these nodes are unreachable, and could go on serving keyspace {:?}: {names}; restart \
             or remove them, or use --force to continue without the writes that only they have",
            keyspace.public_name()
        );
        Err(RequestError::Rejected { reason })
    }

    /// Waits until all replicas of `keyspace` enforce its access level.
    pub(super) async fn confirm_access(
        &self,
        keyspace: &Keyspace,
    ) -> Result<Confirmation, BackupError> {
        plant!(AccessNotConfirmed, return Ok(Confirmation::default()));
        let worker = self.coordinator.worker;
        if keyspace.mode == Mode::Strong {
            let latest = Timestamp(shard::confirm_access(worker, keyspace).await?.0);
            return Ok(Confirmation { latest, ..Confirmation::default() });
        }
        self.confirm_on_all_members(keyspace).await
    }

    /// Waits until every member knows the access level of `keyspace`.
    pub(super) async fn confirm_on_all_members(
        &self,
        keyspace: &Keyspace,
    ) -> Result<Confirmation, BackupError> {
        let env = &self.coordinator.worker.ownership.env;
        let deadline = env.now() + RETRY_TIMEOUT;
        loop {
            match self.confirm_with_members(keyspace).await {
                Err(_) if env.now() < deadline => env.sleep_until(env.now() + RETRY_BACKOFF).await,
                result => return result,
            }
        }
    }

    async fn confirm_with_members(&self, keyspace: &Keyspace) -> Result<Confirmation, BackupError> {
        // A node that joins later starts with this access level.
        let state = self.coordinator.worker.ownership.topology.load().state.clone();
        let unreachable = self.unreachable_members(&state);
        self.check_members_are_reachable(&state, keyspace).map_err(BackupJobError::Request)?;
        let job = BackupJob::Fill(FillJob::ConfirmAccess {
            keyspace: keyspace.id,
            generation: keyspace.access.generation,
            unreachable: if self.force { unreachable.clone() } else { BTreeSet::new() },
        });
        let asked = state.members().keys().filter(|it| !(self.force && unreachable.contains(it)));
        let asked =
            asked.map(|node| self.coordinator.tasks.run_task_on_node::<Timestamp>(*node, &job));
        let latest = try_join_all(asked).await?.into_iter().max().unwrap_or_default();
        Ok(Confirmation { latest, unreachable })
    }

    /// Confirms the seal of the strong keyspace in the trash that last had `name`, unless `successor`
    /// had it later. Returns its highest revision. `--force` skips one that is unavailable.
    pub(super) async fn confirm_former_holder(
        &self,
        state: &SystemState,
        name: &str,
        successor: KeyspaceId,
    ) -> Result<Option<Revision>, BackupError> {
        let former = state.trash().filter(|(it, _)| it.public_name() == name);
        let last = former.max_by_key(|(keyspace, _)| keyspace.access.generation);
        let last = last.filter(|(keyspace, _)| keyspace.id != successor);
        let Some((last, _)) = last.filter(|(it, _)| it.mode == Mode::Strong) else {
            return Ok(None);
        };
        match self.confirm_access(last).await {
            Ok(confirmed) => Ok(Some(Revision(confirmed.latest.0))),
            Err(_) if self.force => Ok(None),
            Err(cause) => Err(BackupError::FormerHolder {
                keyspace: last.name.clone(),
                cause: Box::new(cause),
            }),
        }
    }

    /// Waits until the Unix millisecond from which new sessions are accepted, if that is soon.
    pub(super) async fn wait_for_sessions(&self, accepted_ms: u64) {
        let wait = Duration::from_millis(accepted_ms.saturating_sub(self.coordinator.now_ms()));
        let env = &self.coordinator.worker.ownership.env;
        if wait <= MAX_SESSION_WAIT {
            env.sleep_until(env.now() + wait).await;
        }
    }

    /// Gives the members and the shards of `keyspaces` a moment to learn their names and access
    /// levels, so that a client's next request succeeds. They also learn them by themselves.
    pub(super) async fn settle(&self, state: &SystemState, keyspaces: &[KeyspaceId]) {
        let worker = self.coordinator.worker;
        let changed = keyspaces.iter().filter_map(|id| state.keyspace(*id));
        let changed = changed.filter(|it| it.mode == Mode::Strong && it.access.generation > 0);
        let confirmed =
            join_all(Vec::from_iter(changed.map(|it| shard::confirm_access(worker, it))));
        let env = &worker.ownership.env;
        tokio::select! { biased;
            _ = confirmed => {}
            () = env.sleep_until(env.now() + MAX_SETTLE_TIME) => {}
        }
        self.cluster.wait_for_members_to_apply_changes(None).await;
    }

    /// Registers a new run. The caller begins it in the system group.
    pub(super) fn new_run(self) -> Run<'a> {
        let ownership = &self.coordinator.worker.ownership;
        let runner = Runner { run: ownership.env.random(), node: ownership.local_id };
        self.runs.0.lock().insert(runner.run);
        Run { operator: self, runner }
    }
}

/// One attempt to take over names. If it is dropped before its swap, the node's upkeep stops it.
pub(super) struct Run<'a> {
    pub(super) operator: Operator<'a>,
    pub(super) runner: Runner,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.operator.runs.0.lock().remove(&self.runner.run);
    }
}

impl Run<'_> {
    /// Seals the keyspaces that the run replaces, and swaps the names.
    ///
    /// `floor_of` gives the revision that a strong keyspace with that name must exceed in any case.
    /// `request_id` lets a retry of the request find out that the swap has happened.
    pub(super) async fn seal_and_swap(
        &self,
        floor_of: impl Fn(&str) -> Revision,
        request_id: u64,
    ) -> Result<(), BackupError> {
        let Run { operator, runner: Runner { run, .. } } = *self;
        let worker = operator.coordinator.worker;
        let state = operator.commit_with_retries(LifecycleCommand::Seal { run }).await?;
        let opened = state.takeovers_of(run).map(|(keyspace, takeover)| {
            let floor = floor_of(&takeover.name);
            let state = &state;
            worker.while_taking_over(keyspace.id, async move {
                let sealed = match takeover.replaces.and_then(|id| state.keyspace(id)) {
                    Some(old) => Some(Revision(operator.confirm_access(old).await?.latest.0)),
                    None => {
                        operator.confirm_former_holder(state, &takeover.name, keyspace.id).await?
                    }
                };
                if keyspace.mode == Mode::Quorum {
                    return Ok::<u64, BackupError>(0);
                }
                let floor = floor.max(sealed.unwrap_or_default());
                Ok(shard::finish_loading(worker, keyspace, floor).await?)
            })
        });
        let sessions_ms = try_join_all(Vec::from_iter(opened)).await?.into_iter().max();
        let named: Vec<KeyspaceId> = state.takeovers_of(run).map(|(it, _)| it.id).collect();
        let swap =
            LifecycleCommand::Swap { run, request_id, now_ms: operator.coordinator.now_ms() };
        let state = operator.commit_with_retries(swap).await?;
        operator.settle(&state, &named).await;
        operator.wait_for_sessions(sessions_ms.unwrap_or(0)).await;
        Ok(())
    }

    /// Ends the run after an error. Returns whether the request's swap has happened nevertheless, or
    /// `None` if the system group does not respond. The node's upkeep then stops the run.
    pub(super) async fn stop(&self, request_id: u64) -> Option<bool> {
        let run = self.runner.run;
        let state = self.operator.coordinator.worker.ownership.topology.load().state.clone();
        let restricted = state.takeovers_of(run).filter_map(|(_, takeover)| takeover.replaces);
        let restricted: Vec<KeyspaceId> = restricted.collect();
        let state = self.operator.commit(LifecycleCommand::Stop { run }).await.ok()?;
        self.operator.settle(&state, &restricted).await;
        Some(state.has_swapped(request_id))
    }
}
