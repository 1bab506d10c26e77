//! The simulated operator, which performs the actions of a scenario and checks the outcome.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::{Mode, ReplicationOptions};
use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::cluster::system::replication::Replication;
use coterie_core::cluster::system::state::RingState;
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::types::level::Level;
use coterie_core::types::{KeyspaceId, MergeStrategy, Moment};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;

use super::backing_up::Backups;
use super::datasets::{Dataset, Datasets, KEYS, KeyRequest};
use super::membership::{Machines, release_and_start};
use super::rollbacks::Images;
use super::scenario::{Action, OperatorScenario};
use crate::cluster::SimCluster;
use crate::invariants::keys_survive_operations::KeyHistory;
use crate::invariants::{Violation, operations_complete, removed_replicas_leave_nothing};
use crate::run::{HEAL_TIMEOUT, RunConfig, has_panicked, wait_until};
use crate::strong::keyspaces::KeyspaceSpec;
use crate::{keyspaces, strong};

/// The delay before a request is retried or a condition is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long the operator waits for a response before it cancels the request and retries. A backup
/// relies on connections to deliver every message while they are open, but the simulated ones do not.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest time for which a node stays down during an action, which may need that node.
const MAX_DOWNTIME: Duration = Duration::from_secs(12);

/// The operator of a simulated cluster.
///
/// Its methods retry until they succeed. [`Operator::run_step`] gives them a deadline.
pub(crate) struct Operator {
    pub(super) cluster: Arc<SimCluster>,
    pub(super) scenario: OperatorScenario,
    pub(super) datasets: Datasets,
    pub(super) machines: RefCell<Machines>,
    pub(super) backups: Backups,
    pub(super) images: RefCell<Option<Images>>,
    rng: RefCell<SimRng>,
    /// The time at which the fault plan started.
    started: Cell<Moment>,
    /// Why the current step has not completed yet.
    obstacle: RefCell<String>,
}

impl Operator {
    /// Prepares a cluster whose nodes have not started yet.
    pub(crate) fn new(
        cluster: Arc<SimCluster>,
        scenario: OperatorScenario,
        config: &RunConfig,
    ) -> Operator {
        let rng = SimRng::new(config.seed).fork("operator");
        cluster.log(format_args!("{scenario:?}"));
        *cluster.anti_entropy_interval.lock() = scenario.anti_entropy_interval;
        if let Some(bytes_per_second) = scenario.bandwidth {
            cluster.network.set_bandwidth(bytes_per_second);
        }
        Operator {
            datasets: Datasets::new(cluster.clone(), scenario.value_bytes, rng.fork("requests")),
            machines: RefCell::new(Machines::new(&cluster)),
            backups: Backups::new(config),
            images: RefCell::default(),
            rng: RefCell::new(rng),
            started: Cell::default(),
            obstacle: RefCell::default(),
            cluster,
            scenario,
        }
    }

    /// Creates and fills a quorum keyspace, a strong keyspace, or both.
    pub(crate) async fn create_keyspaces(&self) {
        let both: &[Mode] = &[Mode::Quorum, Mode::Strong];
        for mode in self.pick(&[both, both, &[Mode::Quorum], &[Mode::Strong]]) {
            let name = mode.name();
            let factor = self.random_factor();
            if *mode == Mode::Quorum {
                let replication = Some(Replication::with_majority_quorums(factor));
                let merge = self.random_merge_strategy();
                let regions = RegionOptions::default();
                keyspaces::create_quorum_keyspace(&self.cluster, name, merge, replication, regions)
                    .await;
            } else {
                let shards = Some(self.pick(&[1, 2]));
                let spec = KeyspaceSpec { name, shards, factor: Some(factor) };
                let mut rng = self.rng.borrow().fork("creation");
                strong::keyspaces::create_keyspaces(&self.cluster, &[spec], &mut rng).await;
            }
            let is_known = || keyspaces::keyspace_is_on_all_nodes(&self.cluster, name);
            assert!(wait_until(&self.cluster, HEAL_TIMEOUT, is_known).await, "{name} is unknown");
            let id = strong::keyspace(&self.cluster, name).id;
            let keys = vec![KeyHistory::new([None].into()); KEYS];
            let dataset = Dataset { name: name.to_owned(), mode: *mode, keys };
            self.datasets.live.borrow_mut().insert(id, dataset);
            // The model covers writes that fail.
            let _result = self.datasets.send_for_all_keys(id, || KeyRequest::Put).await;
        }
    }

    /// Picks the merge strategy of the quorum keyspace. A bare value in a record keyspace is a
    /// register too, but not after a rollback: a write removes only the values that its quorum
    /// has, and an image can bring back a value on a single node.
    fn random_merge_strategy(&self) -> MergeStrategy {
        let rolls_back = self.scenario.actions.iter().any(|action| action.is_rollback());
        match !rolls_back && self.rng.borrow().fork("merge strategy").chance(400) {
            true => MergeStrategy::Record,
            false => MergeStrategy::Lww,
        }
    }

    /// Performs all actions while the client runs. The faults must start at the same time.
    pub(crate) async fn run(&self) {
        self.started.set(self.cluster.scheduler.now());
        let client_rng = self.rng.borrow().fork("client");
        let actions = async {
            for (index, action) in self.scenario.actions.iter().enumerate() {
                let remaining = &self.scenario.actions[index..];
                self.run_step("the preparation of an action", self.prepare_for(remaining)).await;
                let pause_ms = self.rng.borrow_mut().between(0, self.scenario.max_pause_ms);
                self.cluster.scheduler.sleep(Duration::from_millis(pause_ms)).await;
                self.run_step(&format!("{action:?}"), self.perform(*action)).await;
            }
            drop(self.datasets.client_turn.lock().await);
        };
        tokio::select! {
            biased;
            () = actions => {}
            () = self.datasets.run_client(self.scenario.hot_keys, client_rng) => {}
        }
        // A step that missed its deadline may have left nodes down.
        for machine in self.members() {
            self.start(machine).await;
        }
    }

    /// Checks the final state after the faults have stopped, and returns all violations.
    pub(crate) async fn finish(&self) -> Vec<Violation> {
        self.run_step("healing", self.await_convergence()).await;
        for request in [KeyRequest::Get(Level::All), KeyRequest::Put] {
            for id in self.datasets.ids() {
                let send = async || self.datasets.send_for_all_keys(id, || request).await;
                self.run_step("a final request", self.until(send)).await;
            }
        }
        let mut violations = self.datasets.violations.take();
        if violations.is_empty() {
            let invariant = removed_replicas_leave_nothing::NAME;
            let leftovers = strong::leftovers::wait_until_removed(&self.cluster).await;
            violations.extend(leftovers.into_iter().map(|detail| Violation { invariant, detail }));
        }
        violations
    }

    /// Runs a step, and records a violation if it misses its deadline. Does nothing after a
    /// violation, because later ones would mostly be its consequences.
    async fn run_step(&self, name: &str, step: impl Future<Output = ()>) {
        if has_panicked() || !self.datasets.violations.borrow().is_empty() {
            return;
        }
        self.cluster.log(format_args!("operator: {name}"));
        self.obstacle.replace("no response".to_owned());
        let deadline = self.cluster.scheduler.now().max(self.end_of_faults()) + HEAL_TIMEOUT;
        tokio::select! {
            biased;
            () = Box::pin(step) => {}
            () = self.cluster.scheduler.sleep_until(deadline) => {
                let violation = operations_complete::violation(name, &self.obstacle.borrow());
                self.report([violation]);
            }
        }
    }

    pub(super) fn report(&self, violations: impl IntoIterator<Item = Violation>) {
        self.datasets.violations.borrow_mut().extend(violations);
    }

    /// Creates the backup and the disk images that the remaining actions need. They are created as
    /// early as possible, so that they are old when they are used.
    async fn prepare_for(&self, remaining: &[Action]) {
        if remaining.iter().any(|action| action.is_restore()) && self.backups.is_empty() {
            self.back_up().await;
        }
        if remaining.iter().any(|action| action.is_rollback()) && self.images.borrow().is_none() {
            self.take_images().await;
        }
    }

    async fn perform(&self, action: Action) {
        match action {
            Action::BackUp => self.with_downtime(self.back_up()).await,
            Action::Restore => {
                if self.chance(500) {
                    self.await_reaping().await;
                }
                self.with_downtime(self.restore()).await;
            }
            Action::RestoreAndChangeRing => {
                self.await_reaping().await;
                let actions = async {
                    self.restore().await;
                    match self.pick(&[Action::Join, Action::Leave, Action::Replace]) {
                        Action::Join => self.join().await,
                        Action::Leave => self.leave().await,
                        _ => self.replace().await,
                    }
                };
                self.while_a_node_is_down(actions, true).await;
            }
            Action::Drop => self.with_downtime(self.drop_any_keyspace()).await,
            Action::Rewrite => self.with_downtime(self.rewrite()).await,
            Action::AwaitReaping => self.await_reaping().await,
            Action::Alter => self.with_downtime(self.alter()).await,
            Action::Join => self.with_downtime(self.join()).await,
            Action::Leave => self.with_downtime(self.leave()).await,
            Action::Replace => self.with_downtime(self.replace()).await,
            Action::Remove => self.remove().await,
            Action::RollingRestart => self.restart_all_nodes().await,
            Action::StopIfPermitted => self.stop_if_permitted().await,
            Action::RestartBehind => self.restart_behind().await,
            Action::RollBackNode => self.roll_back_node().await,
            Action::RollBackCluster => self.roll_back_cluster().await,
        }
    }

    /// Runs an action, sometimes while a random node is down.
    pub(super) async fn with_downtime(&self, action: impl Future<Output = ()>) {
        let action = Box::pin(action);
        match self.chance(self.scenario.downtime_per_mille) {
            true => self.while_a_node_is_down(action, self.scenario.has_long_downtimes).await,
            false => action.await,
        }
    }

    /// Runs an action while a random node is down. If `stays_down`, the node starts only some
    /// seconds after the action, and so during the next ones.
    async fn while_a_node_is_down(&self, action: impl Future<Output = ()>, stays_down: bool) {
        let mut action = Box::pin(action);
        let machine = self.pick(&self.members());
        self.stop(machine);
        let is_done = tokio::select! {
            biased;
            () = &mut action => true,
            () = self.cluster.scheduler.sleep(MAX_DOWNTIME) => false,
        };
        if is_done && stays_down {
            let delay = Duration::from_secs(self.pick(&[2, 5, 10]));
            let cluster = self.cluster.clone();
            // The cluster does not become stable until this task has finished.
            let pending = cluster.pending_change_guard();
            tokio::spawn(async move {
                cluster.scheduler.sleep(delay).await;
                release_and_start(&cluster, machine).await;
                drop(pending);
            });
            return;
        }
        self.start(machine).await;
        if !is_done {
            action.await;
        }
    }

    pub(super) async fn rewrite(&self) {
        let request = || if self.chance(600) { KeyRequest::Put } else { KeyRequest::Delete };
        // The model covers writes that fail.
        let _result = self.datasets.send_for_all_keys(self.random_dataset(), request).await;
    }

    /// Waits until the reap floor of every partition has passed the current time.
    pub(super) async fn await_reaping(&self) {
        let now_ms = self.cluster.true_wall_ms();
        let has_passed = |state: &Arc<SystemState>| {
            let floors = state.reap_state().floors();
            floors.filter(|(_, floor)| floor.at.wall_ms() > now_ms).count()
                == state.partitions() as usize
        };
        self.until(async || match self.system_states().iter().any(has_passed) {
            true => Ok(()),
            false => Err("the reap floors do not advance".to_owned()),
        })
        .await;
    }

    fn random_factor(&self) -> u32 {
        self.pick(&[1, 2, 3, 3]).max(self.scenario.min_factor)
    }

    async fn alter(&self) {
        self.forget_layout_of_images();
        let Dataset { name, mode, .. } = self.datasets.get(self.random_dataset());
        let mut replication = ReplicationOptions::default();
        let mut regions = RegionOptions::default();
        if self.cluster.spec.geography.regions.is_empty() {
            let factor = self.random_factor();
            replication.factor = Some(factor);
            replication.read_quorum = (mode == Mode::Quorum).then_some(factor / 2 + 1);
            replication.write_quorum = replication.read_quorum;
        } else {
            let choices = ["eu=2,us=2", "eu=2,us=1", "eu=1,us=2", "eu=1,us=1", "eu=2", "us=1"];
            let mut choices: Vec<RegionReplicas> =
                choices.iter().map(|text| text.parse().expect("valid replicas")).collect();
            choices.retain(|replicas| replicas.total() >= self.scenario.min_factor);
            regions.replicas = Some(choices.swap_remove(self.random_index(choices.len())));
        }
        let alter = keyspaces::alter_command(&name, replication, regions);
        self.request(async |node| node.cluster.propose(alter.clone()).await, || false).await;
    }

    /// Drops a random keyspace, unless it is the last one.
    pub(super) async fn drop_any_keyspace(&self) {
        if self.datasets.ids().len() > 1 {
            let _paused = self.datasets.client_turn.lock().await;
            self.drop_keyspace(self.random_dataset()).await;
        }
    }

    /// Drops a keyspace. The client must be paused.
    pub(super) async fn drop_keyspace(&self, id: KeyspaceId) {
        self.cluster.steps.expect_drop_of(id);
        let command = SystemCommand::DropKeyspace { name: self.datasets.get(id).name };
        let is_dropped = || self.system_states().iter().any(|state| state.is_keyspace_dropped(id));
        self.request(async |node| node.cluster.propose(command.clone()).await, is_dropped).await;
        self.datasets.live.borrow_mut().remove(&id);
    }

    /// Waits until all nodes are ready, no data is moving, and every Raft replica has caught up.
    pub(super) async fn await_stability(&self) {
        self.until(async || self.check_stability().await).await;
    }

    pub(super) async fn check_stability(&self) -> Result<(), String> {
        if !self.cluster.is_settled() {
            return Err(format!("the cluster has not settled: {}", self.cluster.describe_nodes()));
        }
        let states = self.system_states();
        let mut members = states.iter().flat_map(|state| state.members().values());
        if let Some(leaving) = members.find(|entry| entry.ring_state == RingState::Leaving) {
            return Err(format!("{} has not finished leaving", leaving.member.name));
        }
        let mut problems = strong::find_group_health_problems(&self.cluster).await.into_iter();
        problems.find(|problem| problem != strong::NO_GROUPS).map_or(Ok(()), Err)
    }

    /// Waits until the cluster is stable and all replicas are equal. The client must be paused.
    pub(super) async fn await_convergence(&self) {
        self.until(async || {
            self.check_stability().await?;
            self.datasets.check_replicas()
        })
        .await;
    }

    fn end_of_faults(&self) -> Moment {
        let last_end = self.scenario.fault_periods.iter().map(|period| period.end).max();
        self.started.get() + last_end.unwrap_or_default()
    }

    /// Returns whether the last fault ended at least `duration` ago.
    pub(super) fn have_faults_ended(&self, duration: Duration) -> bool {
        self.scenario.fault_periods.is_empty()
            || self.end_of_faults() + duration <= self.cluster.scheduler.now()
    }

    /// Waits until no fault is active, and none starts within `duration`.
    pub(super) async fn await_period_without_faults(&self, duration: Duration) {
        let scheduler = &self.cluster.scheduler;
        for period in &self.scenario.fault_periods {
            if self.started.get() + period.start < scheduler.now() + duration {
                // Some faults restart a node when they end, which must come first.
                scheduler.sleep_until(self.started.get() + period.end + RETRY_INTERVAL).await;
            }
        }
    }

    /// Repeats `attempt` until it succeeds.
    pub(super) async fn until<T>(&self, attempt: impl AsyncFn() -> Result<T, String>) -> T {
        loop {
            match attempt().await {
                Ok(result) => return result,
                Err(obstacle) => drop(self.obstacle.replace(obstacle)),
            }
            self.cluster.scheduler.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request to random members until it succeeds, or until `has_taken_effect` shows that
    /// an attempt with an unknown outcome has.
    pub(super) async fn request<T>(
        &self,
        request: impl AsyncFn(&Node) -> Result<T, RequestError>,
        has_taken_effect: impl Fn() -> bool,
    ) {
        self.until(async || {
            let machine = self.pick(&self.members());
            let response = tokio::select! {
                biased;
                response = self.cluster.call(machine, &request) => response,
                () = self.cluster.scheduler.sleep(REQUEST_TIMEOUT) => None,
            };
            let result = match response {
                Some(result) => result.map(drop).map_err(|error| format!("n{machine}: {error}")),
                None => Err(format!("n{machine} did not respond")),
            };
            self.cluster.log(format_args!("operator: request to {machine}: {result:?}"));
            if has_taken_effect() { Ok(()) } else { result }
        })
        .await;
    }

    /// Returns the system state of each running node.
    pub(super) fn system_states(&self) -> Vec<Arc<SystemState>> {
        let nodes = self.cluster.running_nodes();
        nodes.iter().filter_map(|node| node.cluster.system_state()).collect()
    }

    fn random_dataset(&self) -> KeyspaceId {
        self.pick(&self.datasets.ids())
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        self.rng.borrow_mut().pick(choices)
    }

    pub(super) fn random_index(&self, len: usize) -> usize {
        self.rng.borrow_mut().random_index(len)
    }

    pub(super) fn chance(&self, per_mille: u64) -> bool {
        self.rng.borrow_mut().chance(per_mille)
    }
}
