//! One simulation run. It starts a cluster, runs clients while injecting faults, lets the cluster
//! recover, and then reads the final state and checks the invariants.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Once};
use std::time::Duration;

use coterie_core::cluster::system::replication::Replication;
use coterie_core::planted::PlantedBug as NodePlanted;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, Version};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::{Trace, TraceCounts};
use futures_util::future::{OptionFuture, join, join3};

use crate::aged::AgedCluster;
use crate::batches::BatchWorkload;
use crate::cluster::SimCluster;
use crate::convergence::{read_records_from_primaries, wait_for_convergence};
use crate::crdt_workload::CrdtHistory;
use crate::faults::{self, PlannedFault};
use crate::feeds::Feeds;
use crate::history::{Action, History, OperationResult, RecordedRun, ReplicaRecords};
use crate::invariants::convergence_is_never_optimistic::ConvergenceChecker;
use crate::invariants::{self, Violation, disks_are_encrypted, permissions_are_enforced};
use crate::operations::Operator;
use crate::planted::InfrastructureBug;
use crate::records::RecordOp;
use crate::regions::RegionalFacts;
use crate::regions::scenario::healthy_periods;
use crate::requests::RequestOptions;
use crate::scenario::{Scenario, SecurityFeatures, StrongScenario};
use crate::siblings::SiblingOp;
use crate::strong::{self, StrongObservations, StrongRecorders};
use crate::workload::{self, LastWriteWinsClient, Request, Workload};
use crate::{crdt_workload, keyspaces, listing, records, restores, siblings};

/// The interval at which conditions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time limit for a new cluster to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the cluster may take to recover after the faults stop. It is long enough for the
/// largest clock skew, the slowest failure detection and the longest backoff to elapse one after
/// another.
pub(crate) const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

/// The time allowed for read repair to finish.
const REPAIR_TIME: Duration = Duration::from_secs(10);

/// The client number under which the test harness records its own final reads in the history.
const CHECKER_CLIENT: usize = 1000;

/// Which part of the system a simulation run mainly exercises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunKind {
    /// The clients use quorum keyspaces only.
    Quorum,
    /// The clients mainly use a strong keyspace, with a light workload on the default keyspace.
    Strong,
    /// The clients use quorum keyspaces, and sometimes a strong keyspace, while nodes join and
    /// leave the ring.
    Ring,
    /// The cluster spans several regions, which are cut off and crash. The clients use all levels.
    Regions,
    /// An operator backs up, restores, changes the ring, restarts nodes and rolls back disks.
    Operations,
    /// An operator replaces a keyspace in every possible way, with faults around each command.
    Restores,
}

impl RunKind {
    pub(crate) const ALL: [RunKind; 6] = [
        RunKind::Quorum,
        RunKind::Strong,
        RunKind::Ring,
        RunKind::Regions,
        RunKind::Operations,
        RunKind::Restores,
    ];

    /// Returns the kind of run that `seed` selects when no kind is specified.
    pub(crate) fn for_seed(seed: u64) -> RunKind {
        let mut rng = SimRng::new(seed).fork("kind");
        if rng.fork("regions").chance(150) {
            return RunKind::Regions;
        }
        if rng.chance(500) {
            return RunKind::Strong;
        }
        if rng.chance(500) { RunKind::Quorum } else { RunKind::Ring }
    }

    /// Returns the name used in the environment and in `seeds.txt`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RunKind::Quorum => "quorum",
            RunKind::Strong => "strong",
            RunKind::Ring => "ring",
            RunKind::Regions => "regions",
            RunKind::Operations => "operations",
            RunKind::Restores => "restores",
        }
    }

    /// Returns whether such a run can start aged. An operator waits for reaping as one of its actions.
    pub(crate) fn can_be_aged(self) -> bool {
        !matches!(self, RunKind::Operations | RunKind::Restores)
    }

    /// Parses a kind from its name.
    pub(crate) fn from_name(name: &str) -> Option<RunKind> {
        RunKind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The configuration of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunConfig {
    pub(crate) seed: u64,
    pub(crate) kind: RunKind,
    /// A deliberate bug to inject into the simulated network or disk.
    pub(crate) planted: Option<InfrastructureBug>,
    /// A deliberate bug to enable in every node, to test that the invariants detect it.
    pub(crate) node_bug: Option<NodePlanted>,
    pub(crate) security: SecurityFeatures,
    /// Whether clients of strong keyspaces use leases and transactions.
    pub(crate) leases: bool,
    /// Whether each node divides its Raft groups among several driver tasks. A real node does so
    /// when it has several worker threads. The simulation runs all of these tasks on one thread.
    pub(crate) multiple_raft_drivers: bool,
    /// Whether the quorum keyspaces have change feeds and consumers.
    pub(crate) feeds: bool,
    /// Whether the cluster has old rows and risen reap floors when the clients start.
    pub(crate) is_aged: bool,
    pub(crate) print_trace: bool,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunReport {
    pub(crate) config: RunConfig,
    /// The hash of the run's event trace, if that hashes its events. Two runs with the same
    /// configuration must have the same hash.
    pub(crate) hash: u64,
    pub(crate) counts: TraceCounts,
    pub(crate) violations: Vec<Violation>,
}

thread_local! {
    /// The messages of panics in spawned tasks. The runtime catches such panics, so they would
    /// otherwise not fail the test.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Runs one simulation on a new thread, so that no thread-local state carries over between runs.
pub(crate) fn run_simulation(config: RunConfig) -> RunReport {
    // Formatting the events for the hash takes a large part of a run's time.
    let trace = if config.print_trace { Trace::new(true) } else { Trace::counts_only() };
    run_simulation_with_trace(config, trace)
}

/// Like [`run_simulation`], but records the events in `trace`.
pub(crate) fn run_simulation_with_trace(config: RunConfig, trace: Trace) -> RunReport {
    install_panic_recorder();
    std::thread::scope(|scope| {
        let run = scope.spawn(|| run_on_this_thread(config, Arc::new(trace)));
        run.join().unwrap_or_else(|_| panic!("seed {}: the test harness panicked", config.seed))
    })
}

/// Returns whether the code under simulation has panicked, in which case the cluster may never
/// recover.
pub(crate) fn has_panicked() -> bool {
    PANICS.with(|panics| !panics.borrow().is_empty())
}

fn install_panic_recorder() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with(|panics| panics.borrow_mut().push(info.to_string()));
            previous_hook(info);
        }));
    });
}

fn run_on_this_thread(config: RunConfig, trace: Arc<Trace>) -> RunReport {
    let mut evidence = match config.kind {
        RunKind::Restores => run_in_virtual_time(restores::simulate(config, trace.clone())),
        _ => run_in_virtual_time(simulate(config, trace.clone())),
    };
    evidence.panics = PANICS.take();
    let violations = invariants::check_all_invariants(&evidence);
    RunReport { config, hash: trace.hash(), counts: trace.counts(), violations }
}

/// Runs a future on virtual time, which skips ahead whenever all tasks are idle.
pub(crate) fn run_in_virtual_time<T>(future: impl Future<Output = T>) -> T {
    // Tokio compiles `block_on` once for each type of future, so erase the type.
    let mut output = None;
    let future: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async { output = Some(future.await) });
    virtual_time_runtime().block_on(future);
    output.expect("the future has completed")
}

/// Creates a runtime that runs on the current thread, with a paused clock.
pub(crate) fn virtual_time_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime starts")
}

/// Runs all phases of one simulation and returns the recorded history.
async fn simulate(config: RunConfig, trace: Arc<Trace>) -> RecordedRun {
    let rng = SimRng::new(config.seed);
    let Scenario { shape, mut workload, plan, strong, regional, operator } =
        Scenario::generate(&config, &rng);
    let lists = listing::maybe_enable_list_client(&mut workload, config.kind, &rng);
    let duplicates_messages = plan.iter().any(|planned| planned.fault.duplicates_messages());
    // Start the cluster and create the keyspaces, without faults.
    let cluster = SimCluster::new(trace, shape, &rng);
    *cluster.security.lock() = config.security;
    cluster.multi_driver.store(config.multiple_raft_drivers, SeqCst);
    cluster.log(format_args!("{config:?} {shape:?} {workload:?} {strong:?} {regional:?}"));
    if let Some(bytes) = rng.fork("journal").pick(&[None, None, Some(0), Some(1000)]) {
        cluster.log(format_args!("the journals are trimmed to {bytes} bytes"));
        *cluster.max_journal_bytes.lock() = bytes;
    }
    *cluster.regional.lock() = regional.clone();
    faults::prepare_machines(&cluster, &plan);
    let rewrites_history = operator.as_ref().is_some_and(|it| it.rewrites_history());
    let operator = operator.map(|scenario| Operator::new(cluster.clone(), scenario, &config));
    start_initial_nodes(&cluster).await;
    if let Some(strong) = strong {
        strong.layout.create(&cluster, &mut rng.fork("creation")).await;
    }
    if let Some(second) = workload.second_keyspace {
        create_second_keyspace(&cluster, second).await;
    }
    regional.apply(&cluster).await;
    invariants::confined_data_stays_in_its_regions::watch_disks(&cluster);
    let has_quorum_clients = config.kind != RunKind::Strong && workload.clients > 0;
    let has_siblings = has_quorum_clients
        && crdt_workload::is_workload_enabled::<SiblingOp>(duplicates_messages, &rng);
    if has_siblings {
        siblings::create_siblings_keyspace(&cluster, START_TIMEOUT).await;
    }
    let has_records = has_quorum_clients
        && crdt_workload::is_workload_enabled::<RecordOp>(duplicates_messages, &rng);
    if has_records {
        records::create_record_keyspace(&cluster, START_TIMEOUT).await;
    }
    let batches = match has_quorum_clients && operator.is_none() {
        true => BatchWorkload::maybe_create(&cluster, &plan, &rng, START_TIMEOUT).await,
        false => None,
    };
    let mut aged = None;
    if config.is_aged {
        aged = Some(AgedCluster::prepare(&cluster, config.kind, &plan, &rng).await);
    }
    let strong_clients = StrongRecorders::new(cluster.steps.watch.clone(), strong, &rng);
    strong_clients.maybe_enable_feed(&cluster, &rng).await;
    if let Some(operator) = &operator {
        operator.create_keyspaces().await;
    }
    let mut feeds = None;
    if config.feeds && config.kind != RunKind::Strong {
        feeds = Some(Feeds::start(&cluster, rewrites_history, &rng).await);
    }
    cluster.plant_bug(config.planted);
    // Enable the deliberate node bug only now, so that it cannot disturb the setup above. The
    // setting is thread-local, and applies to all nodes because they run on this thread.
    NodePlanted::set(config.node_bug);
    let history = Arc::new(History::default());
    let sibling_history = Arc::new(CrdtHistory::<SiblingOp>::default());
    let siblings = if has_siblings { Some(&sibling_history) } else { None };
    let record_history = Arc::new(CrdtHistory::<RecordOp>::default());
    let records = if has_records { Some(&record_history) } else { None };
    let workloads = Workloads {
        history: &history,
        workload,
        strong_clients: &strong_clients,
        strong,
        lists,
        siblings,
        records,
    };
    let healthy_until_ms = healthy_until_ms(&cluster, &plan);
    let converges = config.kind == RunKind::Quorum && shape.repair_mode.converges_without_reads();
    let convergence = converges.then(|| ConvergenceChecker::start(&cluster, &history, &plan));
    // Run the clients under faults, then let the cluster heal.
    let (monitors, _) = join(
        run_fault_phase(&cluster, workloads, plan, &rng),
        join3(
            OptionFuture::from(operator.as_ref().map(Operator::run)),
            OptionFuture::from(batches.as_ref().map(|batches| batches.run(&cluster))),
            OptionFuture::from(aged.as_ref().map(AgedCluster::run_client)),
        ),
    )
    .await;
    let operator_violations = OptionFuture::from(operator.as_ref().map(Operator::finish)).await;
    let hints_left = wait_for_recovery(&cluster).await;
    // Record the contents of the replicas before the final reads. Those reads trigger read repair,
    // which would hide replicas that had not converged.
    let unread = wait_for_convergence(&cluster, &workload::workload_keys(&workload)).await;
    cluster.plant_bug(config.planted.map(InfrastructureBug::after_healing));
    let strong = collect_strong_keyspace_results(&cluster, &strong_clients, strong, &rng).await;
    drop(monitors);
    let optimistic_lags = convergence.map(ConvergenceChecker::finish);
    let mut reader = FinalReader { cluster: &cluster, history: &history, rng: rng.fork("judge") };
    let mut evidence = reader.collect_final_state(&workload::workload_keys(&workload)).await;
    if has_siblings {
        evidence.siblings = sibling_history.final_history(&cluster, rng.fork("shop judge")).await;
    }
    if has_records {
        evidence.records = record_history.final_history(&cluster, rng.fork("office judge")).await;
    }
    if let Some(batches) = &batches {
        evidence.step_violations.extend(batches.check(&cluster).await);
    }
    if let Some(feeds) = feeds {
        evidence.step_violations.extend(feeds.finish().await);
    }
    if let Some(aged) = aged {
        evidence.step_violations.extend(aged.finish().await);
    }
    cluster.shut_down();
    let node_ids = cluster.node_ids().into_iter();
    let node_regions = node_ids.map(|(machine, id)| (id, cluster.region_of(machine))).collect();
    evidence.regions = RegionalFacts {
        geography: shape.geography,
        setup: regional,
        node_regions,
        healthy_until_ms,
    };
    evidence.strong = strong;
    evidence.replicas_before_reads = unread;
    evidence.step_violations.extend(cluster.steps.violations());
    evidence
        .step_violations
        .extend(invariants::confined_data_stays_in_its_regions::check(&cluster));
    evidence.step_violations.extend(operator_violations.into_iter().flatten());
    evidence.step_violations.extend(optimistic_lags.into_iter().flatten());
    evidence.hints_left = hints_left;
    evidence.operations = history.operations();
    evidence.lists = history.list_results();
    evidence.messages_duplicated = duplicates_messages;
    evidence.failed_starts.extend(cluster.failed_starts());
    evidence
}

/// Returns the Unix time at which each region has its first fault, if `plan` starts now.
fn healthy_until_ms(cluster: &SimCluster, plan: &[PlannedFault]) -> BTreeMap<&'static str, u64> {
    let now_ms = cluster.wall_clock_bounds().earliest_ms;
    let to_unix_ms = |period: Duration| {
        now_ms.saturating_add(u64::try_from(period.as_millis()).unwrap_or(u64::MAX))
    };
    let periods = healthy_periods(&cluster.spec, plan).into_iter();
    periods.map(|(region, period)| (region, to_unix_ms(period))).collect()
}

async fn create_second_keyspace(cluster: &SimCluster, replication: Replication) {
    keyspaces::create_second_keyspace(cluster, replication).await;
    let is_known = || keyspaces::second_keyspace_is_on_all_nodes(cluster, replication);
    let known = wait_until(cluster, START_TIMEOUT, is_known).await;
    assert!(known, "the keyspace did not reach every node despite no faults");
}

/// Waits for the Raft groups to recover, and records the final state of the strong keyspace.
async fn collect_strong_keyspace_results(
    cluster: &SimCluster,
    strong_clients: &StrongRecorders,
    part: Option<StrongScenario>,
    rng: &SimRng,
) -> StrongObservations {
    let mut evidence = StrongObservations::default();
    if let Some(StrongScenario { workload, layout, .. }) = part {
        evidence.unhealthy_groups = strong::wait_until_groups_healthy(cluster).await;
        let mut rng = rng.fork("strong judge");
        strong::collect_final_state(
            cluster,
            &strong_clients.history,
            workload.keys,
            &mut rng,
            &mut evidence,
        )
        .await;
        for spec in layout.permanent() {
            let id = strong::keyspace(cluster, spec.name).id;
            evidence.shard_counts.extend(spec.shards.map(|shards| (id, shards)));
        }
        if evidence.unhealthy_groups.is_empty() {
            evidence.leftovers = strong::leftovers::wait_until_removed(cluster).await;
        }
        evidence.samples = strong_clients.monitor.samples();
        if let Some(followed) = &strong_clients.watch_log {
            // Wait for the watches to catch up only if all Raft groups are healthy. A watch on an
            // unhealthy group cannot catch up, and that group is already reported as a violation.
            let waits = evidence.unhealthy_groups.is_empty();
            evidence.lagging_watches =
                if waits { followed.wait_until_caught_up(cluster).await } else { Vec::new() };
            let watched = strong::keyspace(cluster, strong::KEYSPACE);
            evidence.watched_keyspace = Some(watched.id);
            evidence.has_feed = watched.feed.retention.is_some();
            evidence.watch_segments = followed.segments();
        }
        evidence.applied = cluster.steps.applied_entries();
    }
    evidence
}

pub(crate) async fn start_initial_nodes(cluster: &SimCluster) {
    for machine in 0..cluster.spec.machines - cluster.spec.late_joiners {
        cluster.start_node(machine);
    }
    let up = wait_until(cluster, START_TIMEOUT, || cluster.is_settled()).await;
    let warnings: Vec<_> =
        cluster.running_nodes().iter().map(|node| node.reports.status().warnings).collect();
    assert!(up, "a cluster without faults did not start within {START_TIMEOUT:?}: {warnings:?}");
}

/// Polls a condition in virtual time. Returns false on timeout.
pub(crate) async fn wait_until(
    cluster: &SimCluster,
    timeout: Duration,
    condition: impl Fn() -> bool,
) -> bool {
    let deadline = cluster.scheduler.now() + timeout;
    while !condition() {
        if cluster.scheduler.now() >= deadline {
            return false;
        }
        cluster.scheduler.sleep(POLL_INTERVAL).await;
    }
    true
}

/// The workloads that run during the fault phase.
struct Workloads<'a> {
    history: &'a Arc<History>,
    workload: Workload,
    strong_clients: &'a StrongRecorders,
    strong: Option<StrongScenario>,
    /// Whether a client lists the default keyspace.
    lists: bool,
    /// The history of the siblings workload, if it runs.
    siblings: Option<&'a Arc<CrdtHistory<SiblingOp>>>,
    /// The history of the record workload, if it runs.
    records: Option<&'a Arc<CrdtHistory<RecordOp>>>,
}

/// Runs the client workloads while injecting the planned faults, until the workloads have finished
/// and all faults have ended. Returns the background monitoring tasks, which keep running until the
/// returned set is dropped.
async fn run_fault_phase(
    cluster: &Arc<SimCluster>,
    workloads: Workloads<'_>,
    plan: Vec<PlannedFault>,
    rng: &SimRng,
) -> tokio::task::JoinSet<()> {
    let start = cluster.scheduler.now();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..workloads.workload.clients {
        let cluster = cluster.clone();
        let history = workloads.history.clone();
        let rng = rng.fork(&format!("client {number}"));
        let client =
            LastWriteWinsClient { number, cluster, history, rng, workload: workloads.workload };
        tasks.spawn(permissions_are_enforced::CLIENT.scope(number, client.run()));
    }
    if workloads.lists {
        tasks.spawn(listing::run_list_client(
            cluster.clone(),
            workloads.history.clone(),
            rng,
            workloads.workload,
        ));
    }
    if let Some(sibling_history) = workloads.siblings {
        for client in sibling_history.client_futures(cluster, rng, workloads.workload) {
            tasks.spawn(permissions_are_enforced::CLIENT.scope(1, client));
        }
    }
    if let Some(record_history) = workloads.records {
        for client in record_history.client_futures(cluster, rng, workloads.workload) {
            tasks.spawn(permissions_are_enforced::CLIENT.scope(2, client));
        }
    }
    let mut monitors = tokio::task::JoinSet::new();
    if cluster.security.lock().has_users {
        monitors.spawn(permissions_are_enforced::run_access_admin_workload(
            cluster.clone(),
            rng.fork("administrator"),
        ));
    }
    if let Some(StrongScenario { workload, layout, phase, poll_interval }) = workloads.strong {
        if layout.scratch.is_some() {
            let rng = rng.fork("scratch client");
            let client = strong::keyspaces::run_scratch_client(
                cluster.clone(),
                layout.min_nodes,
                phase,
                rng,
            );
            tasks.spawn(client);
        }
        workloads.strong_clients.start_clients(cluster, workload, rng, &mut tasks);
        monitors
            .spawn(workloads.strong_clients.monitor.clone().run(cluster.clone(), poll_interval));
        workloads.strong_clients.start_watcher(cluster, rng, &mut monitors);
    }
    tasks.spawn(faults::inject_faults(cluster.clone(), plan, start));
    tasks.join_all().await;
    monitors
}

/// Waits for the cluster to recover after the faults stop. Returns descriptions of the hinted
/// writes that are still undelivered.
async fn wait_for_recovery(cluster: &SimCluster) -> Vec<String> {
    cluster.log(format_args!("healing"));
    let is_healed = || cluster.is_settled() && cluster.describe_pending_hints().is_empty();
    wait_until(cluster, HEAL_TIMEOUT, || is_healed() || has_panicked()).await;
    cluster.describe_pending_hints()
}

/// Collects the final state after the clients have finished.
struct FinalReader<'a> {
    cluster: &'a SimCluster,
    history: &'a History,
    rng: SimRng,
}

impl FinalReader<'_> {
    async fn collect_final_state(&mut self, keys: &[Key]) -> RecordedRun {
        let shape = self.cluster.spec;
        let mut evidence = RecordedRun {
            machines: u32::try_from(shape.machines).expect("the machine count fits in u32"),
            destroyed: self.cluster.destroyed_nodes(),
            replication_factor: shape.replication.factor,
            altered_replication: self.cluster.altered_replication(),
            reaping_enabled: shape.repair_mode.reaps_tombstones(),
            ..RecordedRun::default()
        };
        for key in keys {
            self.read_at_quorum_then_all(key, &mut evidence).await;
        }
        if !keys.is_empty() {
            self.cluster.scheduler.sleep(REPAIR_TIME).await;
        }
        for key in keys {
            let records = self.primary_records(key, &mut evidence.failed_starts);
            evidence.replicas.push((key.clone(), records));
        }
        evidence.step_violations = disks_are_encrypted::check(self.cluster).await;
        evidence.step_violations.extend(permissions_are_enforced::VIOLATIONS.take());
        evidence
    }

    /// Reads a key at QUORUM and then at ALL.
    async fn read_at_quorum_then_all(&mut self, key: &Key, evidence: &mut RecordedRun) {
        for level in [Level::Quorum, Level::All] {
            match self.read_with_retries(key, level).await {
                Ok(version) if level == Level::All => {
                    evidence.final_reads.push((key.clone(), version));
                }
                Ok(_) => {}
                Err(error) => evidence.unreadable.push((key.clone(), error)),
            }
        }
    }

    /// Reads `key` at `level`, retrying on random nodes until a read succeeds. Returns the version
    /// that was read, or the last error.
    async fn read_with_retries(
        &mut self,
        key: &Key,
        level: Level,
    ) -> Result<Option<Version>, String> {
        const MAX_ATTEMPTS: usize = 20;
        let timeout = Some(Duration::from_secs(5));
        let mut error = "no node is running".to_owned();
        for _ in 0..MAX_ATTEMPTS {
            let machine = self.rng.random_index(self.cluster.spec.machines);
            let options = RequestOptions { level: Some(level), timeout, ..Default::default() };
            let request = Request { machine, key: key.clone(), action: Action::Get, options };
            match workload::send_request(self.cluster, self.history, CHECKER_CLIENT, request).await
            {
                Some(OperationResult::Read(read)) => return Ok(read.receipt.version),
                Some(response) => error = format!("{level}: {response:?}"),
                None => {}
            }
            self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        }
        Err(error)
    }

    /// Returns the record of `key` on each of its primary replicas, by machine. Adds a message to
    /// `failures` if a replica cannot be inspected.
    fn primary_records(&self, key: &Key, failures: &mut Vec<String>) -> ReplicaRecords {
        let records = read_records_from_primaries(self.cluster, key, failures);
        let found = records.len();
        let expected = self.cluster.replica_count(key);
        if found as u64 != u64::from(expected) {
            failures.push(format!("inspected {found} primaries of {key}, expected {expected}"));
        }
        records
    }
}
