//! The operator's commands. It sees only their results, and the names of the keyspaces.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Mode};
use coterie_core::cluster::system::lifecycle::LifecycleCommand;
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::types::KeyspaceId;
use coterie_node::service::Node;
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::rng::SimRng;
use futures_util::future::join;
use parking_lot::Mutex;

use super::scenario::{Command, KeyspaceKind, Patience, RoundPlan, Scenario};
use crate::backups::BackupDestination;
use crate::cluster::SimCluster;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::RequestError;
use crate::run::{HEAL_TIMEOUT, RunConfig};
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const SHARD_COUNTS: [u32; 3] = [1, 2, 4];

/// The name under which the operator looks at a keyspace from the trash.
const INSPECTED: &str = "inspected";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(700);

/// How long the operator waits for a response before it cancels the request. A command relies on
/// connections to deliver every message while they are open, but the simulated ones do not.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The keyspaces as a node lists them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listing {
    current: Option<KeyspaceId>,
    shards: Option<u32>,
    trash: BTreeMap<KeyspaceId, String>,
    is_busy: bool,
}

/// Its methods retry until they succeed.
pub(super) struct Operator {
    cluster: Arc<SimCluster>,
    keyspace: KeyspaceKind,
    destination: BackupDestination,
    rng: RefCell<SimRng>,
    /// The machine for the next request, unless it is random.
    next_machine: Cell<Option<usize>>,
    /// Why the round has not completed yet.
    obstacle: Arc<Mutex<String>>,
}

impl Operator {
    pub(super) fn new(
        cluster: Arc<SimCluster>,
        scenario: &Scenario,
        obstacle: Arc<Mutex<String>>,
        config: &RunConfig,
    ) -> Operator {
        Operator {
            cluster,
            keyspace: scenario.keyspace,
            destination: BackupDestination::for_run(config),
            rng: RefCell::new(SimRng::new(config.seed).fork("operator")),
            next_machine: Cell::default(),
            obstacle,
        }
    }

    pub(super) async fn create_keyspace(&self) {
        let KeyspaceKind { name, mode, merge } = self.keyspace;
        if mode == Mode::Strong {
            let mut rng = self.rng.borrow().fork("creation");
            let spec =
                KeyspaceSpec { name, shards: Some(rng.pick(&SHARD_COUNTS)), factor: Some(3) };
            create_keyspaces(&self.cluster, &[spec], &mut rng).await;
        } else if name != DEFAULT_KEYSPACE_NAME {
            create_keyspace_with_merge_strategy(&self.cluster, name, merge, HEAL_TIMEOUT).await;
        }
    }

    /// Issues the round's command, first through `coordinator`. `source` names its backup or its
    /// keyspace in the trash. Returns whether the command has reported success.
    pub(super) async fn perform(
        &self,
        plan: &RoundPlan,
        source: &str,
        coordinator: usize,
        before: &Listing,
    ) -> bool {
        let name = self.keyspace.name;
        let original = before.current.expect("a round starts with the keyspace");
        if matches!(plan.command, Command::DropAndRestore | Command::DropAndUndrop) {
            self.trash(name, original).await;
        }
        let other_counts = SHARD_COUNTS.into_iter().filter(|it| Some(*it) != before.shards);
        let shards = self.rng.borrow_mut().pick(&Vec::from_iter(other_counts));
        let changes_shards = self.keyspace.mode == Mode::Strong
            && matches!(plan.command, Command::DropAndRestore | Command::Replace)
            && self.rng.borrow_mut().chance(500);
        let restore = BackupRequest {
            replace_existing: plan.command == Command::Replace,
            overwrite: plan.command == Command::Overwrite,
            confirmed: plan.command == Command::Overwrite,
            missing_only: plan.command == Command::Missing,
            force: plan.is_forced,
            request_id: Some(self.rng.borrow_mut().next()),
            shards: changes_shards.then_some(shards),
            ..self.destination.request("restore", source, name)
        };
        let create = self.destination.request("create", source, name);
        let create = BackupRequest { incremental: self.rng.borrow_mut().chance(900), ..create };
        let is_retry = Cell::new(false);
        let command = async |node: &Node| match plan.command {
            Command::None => Ok(()),
            Command::Reshard => node.backups.reshard_keyspace(name, shards).await,
            Command::DropAndUndrop => {
                node.backups.undrop_keyspace(name, None, false, plan.is_forced).await.map(drop)
            }
            Command::UndropAndReplace => node
                .backups
                .undrop_keyspace(source, Some(name), true, plan.is_forced)
                .await
                .map(drop),
            _ => {
                let request = if plan.command == Command::BackUp { &create } else { &restore };
                let request = BackupRequest { is_retry: is_retry.replace(true), ..request.clone() };
                node.backups.run_backup_operation(&request, &Arc::default()).await
            }
        };
        // Only an undrop fails if it is repeated.
        let has_taken_effect = || {
            let mut current = self.listings().into_iter().filter_map(|listing| listing.current);
            match plan.command {
                Command::DropAndUndrop => current.next().is_some(),
                Command::UndropAndReplace => current.any(|id| id != original),
                _ => false,
            }
        };
        let attempt = async || {
            self.next_machine.set(Some(coordinator));
            self.attempt(&format!("{:?}", plan.command), &command).await
        };
        match plan.patience {
            Patience::Repeat => {
                let mut is_done = attempt().await;
                while !is_done {
                    self.cluster.scheduler.sleep(RETRY_INTERVAL).await;
                    if has_taken_effect() {
                        break;
                    }
                    is_done = match plan.is_forced {
                        true => attempt().await,
                        false => self.attempt("repeat", &command).await,
                    };
                }
                is_done
            }
            Patience::Abort | Patience::GiveUp => {
                let is_done = attempt().await;
                // A stopped fill reserves a free name.
                let aborts =
                    plan.patience == Patience::Abort || plan.command == Command::DropAndRestore;
                if !is_done && aborts {
                    self.abort().await;
                }
                is_done
            }
            Patience::AbortAfter(delay_ms) => {
                let abort = async {
                    self.cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
                    self.abort().await;
                };
                join(attempt(), abort).await.0
            }
        }
    }

    async fn abort(&self) {
        let request = BackupRequest {
            action: BackupAction::AbortRestore.into(),
            keyspaces: vec![self.keyspace.name.to_owned()],
            is_retry: true,
            ..BackupRequest::default()
        };
        let abort =
            async |node: &Node| node.backups.run_backup_operation(&request, &Arc::default()).await;
        self.request("abort", abort, || false).await;
    }

    /// Waits until no command is running, and undrops the keyspace if nothing has replaced it. Returns
    /// the keyspaces that have entered the trash.
    pub(super) async fn finish_command(&self, before: &Listing) -> Vec<String> {
        let name = self.keyspace.name;
        let mut after = self.await_agreement().await;
        while after.current.is_none() {
            let undrop =
                async |node: &Node| node.backups.undrop_keyspace(name, None, false, false).await;
            self.attempt("undrop", undrop).await;
            self.cluster.scheduler.sleep(POLL_INTERVAL).await;
            after = self.await_agreement().await;
        }
        after.trash.retain(|id, _| !before.trash.contains_key(id));
        after.trash.into_values().collect()
    }

    /// Undrops a keyspace under another name, passes that to `read`, and drops the keyspace again.
    /// Returns its new name in the trash, and the result of `read`.
    pub(super) async fn inspect_trash<T>(
        &self,
        trashed: &str,
        read: impl AsyncFnOnce(&str) -> T,
    ) -> (String, T) {
        let id = self.states().iter().find_map(|state| Some(state.keyspace_named(trashed)?.id));
        let id = id.expect("all nodes know the keyspace");
        // A name that was used before could still lead to another keyspace.
        let name = format!("{INSPECTED}{}", self.rng.borrow_mut().next() % 1_000_000);
        let undrop = async |node: &Node| {
            node.backups.undrop_keyspace(trashed, Some(&name), false, false).await
        };
        let is_named = || self.states().iter().any(|state| state.keyspace_named(&name).is_some());
        self.request("undrop", undrop, is_named).await;
        let found = read(&name).await;
        (self.trash(&name, id).await, found)
    }

    /// Moves a keyspace to the trash, and returns the name that it has there.
    async fn trash(&self, name: &str, id: KeyspaceId) -> String {
        let trashed = format!("{name}~{}", id.number());
        let drop = async |node: &Node| node.cluster.trash_keyspace(name, None).await;
        let is_dropped = || self.states().iter().any(|it| it.keyspace_named(&trashed).is_some());
        self.request("drop", drop, is_dropped).await;
        trashed
    }

    pub(super) async fn purge(&self, trashed: &str) {
        self.await_agreement().await;
        let purge = async |node: &Node| node.cluster.purge_keyspace(trashed, None).await;
        let is_purged = || self.states().iter().any(|it| it.keyspace_named(trashed).is_none());
        self.request("purge", purge, is_purged).await;
    }

    /// Waits until the reap floor of every partition has passed the current time.
    pub(super) async fn await_reaping(&self) {
        let now_ms = self.cluster.true_wall_ms();
        let has_passed = |state: &Arc<SystemState>| {
            let passed = state.reap_state().floors().filter(|(_, it)| it.at.wall_ms() > now_ms);
            passed.count() == state.partitions() as usize
        };
        self.until("the reap floors do not advance", || self.states().iter().any(has_passed)).await;
    }

    pub(super) async fn await_stability(&self) {
        self.until("the cluster does not settle", || self.cluster.is_settled()).await;
    }

    /// Waits until no command is running, and all nodes list the committed keyspaces.
    pub(super) async fn await_agreement(&self) -> Listing {
        let barrier = LifecycleCommand::AbortFill { names: BTreeSet::new() };
        let barrier = SystemCommand::Lifecycle(barrier);
        let commit = async |node: &Node| node.cluster.propose(barrier.clone()).await;
        self.request("barrier", commit, || false).await;
        let agree = || {
            let listings = self.listings();
            listings.len() == self.cluster.running_nodes().len()
                && listings.iter().all(|listing| !listing.is_busy && *listing == listings[0])
        };
        self.until("a command does not end, or a node does not learn of that", agree).await;
        self.listings().swap_remove(0)
    }

    fn states(&self) -> Vec<Arc<SystemState>> {
        self.cluster.stop_departed_nodes();
        self.cluster.running_nodes().iter().filter_map(|node| node.cluster.system_state()).collect()
    }

    fn listings(&self) -> Vec<Listing> {
        let list = |state: &Arc<SystemState>| {
            let current = state.keyspace_named(self.keyspace.name);
            Listing {
                current: current.map(|keyspace| keyspace.id),
                shards: current.and_then(|keyspace| keyspace.shards),
                trash: state.trash().map(|(it, _)| (it.id, it.name.clone())).collect(),
                is_busy: state.takeovers().next().is_some(),
            }
        };
        self.states().iter().map(list).collect()
    }

    async fn until(&self, obstacle: &str, condition: impl Fn() -> bool) {
        while !condition() {
            obstacle.clone_into(&mut self.obstacle.lock());
            self.cluster.scheduler.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a request until it succeeds, or until `has_taken_effect` shows that an attempt has.
    async fn request<T>(
        &self,
        description: &str,
        request: impl AsyncFn(&Node) -> Result<T, RequestError>,
        has_taken_effect: impl Fn() -> bool,
    ) {
        while !self.attempt(description, &request).await {
            self.cluster.scheduler.sleep(RETRY_INTERVAL).await;
            if has_taken_effect() {
                return;
            }
        }
    }

    /// Sends a request to a node, and returns whether it has succeeded.
    async fn attempt<T>(
        &self,
        description: &str,
        request: impl AsyncFn(&Node) -> Result<T, RequestError>,
    ) -> bool {
        self.cluster.stop_departed_nodes();
        let running = self.cluster.running_machines();
        let random = || (!running.is_empty()).then(|| self.rng.borrow_mut().pick(&running));
        let Some(machine) = self.next_machine.take().or_else(random) else { return false };
        self.cluster.log(format_args!("operator: {description} through n{machine}"));
        let response = tokio::select! { biased;
            response = Box::pin(self.cluster.call(machine, &request)) => response,
            () = self.cluster.scheduler.sleep(REQUEST_TIMEOUT) => None,
        };
        let result = response.map(|result| result.map(drop).map_err(|error| error.to_string()));
        let outcome = format!("{description} through n{machine}: {result:?}");
        self.cluster.log(format_args!("operator: {outcome}"));
        *self.obstacle.lock() = outcome;
        result == Some(Ok(()))
    }
}
