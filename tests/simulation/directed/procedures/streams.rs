//! A stream with consumer groups, a sorted set and a list, under random faults and a ring change.
//!
//! While the clients run, an operator repeatedly grows the collections, removes most of their
//! elements, and takes a backup. As in the parent module, a journal records the order of the writes,
//! and [`model`] checks every reply in that order. A restored keyspace includes the journal, so it is
//! checked like a read that lasted as long as its backup.

mod model;
mod requests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::planted::PlantedBug;
use coterie_core::shard::procedure::call::CallMode;
use coterie_core::types::{GroupId, KeyspaceId, Moment, PartitionId, Row};
use coterie_node::service::Node;
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_redis_engine::batch::BatchReply;
use coterie_redis_engine::reply::RespValue;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use self::model::{ENTRIES_ARE_KEPT, ENTRIES_STAY_PENDING, IDS_RISE, Model};
use self::requests::{Client, ENTRY_PREFIX, Request, STREAM};
use super::model::{Event, Response, order_events};
use super::{ID_DIGITS, JOURNAL, PHASE, RedisCall, read_journal};
use crate::backups::{BackupDestination, run_backup_request};
use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::{read_applied_state, read_stored_rows_of_group};
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{self, FAULT_KINDS_WITH_RAFT, Fault, PlannedFault};
use crate::invariants::{Violation, groups_serve_after_healing};
use crate::requests::Outcome;
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::scenario::plan_ring_change;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, keyspace};
use crate::strong::{KEYSPACE, wait_until_groups_healthy};

/// A restored keyspace has the state that the original had at one moment during the backup.
const RESTORE_IS_EXACT: &str = "restore_reproduces_the_backup";

/// All replicas eventually delete the rows of removed elements, and agree on the other rows.
const ROWS_ARE_RECLAIMED: &str = "removed_elements_are_reclaimed";

const INITIAL_NODES: usize = 3;
const SHARD: PartitionId = PartitionId(0);
const BACKUPS_UNDER_LOAD: usize = 2;

/// The rows of a sorted set and a list with one element each. The list may need no index row, and
/// an empty stream has no rows.
const MAX_ROWS_AFTER_CLEARING: usize = 4;

/// The time limit of each step of a run. It outlasts all faults.
const TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_BACKOFF: Duration = Duration::from_millis(300);

/// How long the operator waits for a backup before it retries. A backup relies on open connections to
/// deliver every message, but the simulated ones do not.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A situation that the seeds of a test must produce at least once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Situation {
    LeaderChange,
    SnapshotInstalled,
    BlockedConsumerWoken,
    EntryClaimed,
    EntryAcknowledged,
    BackupWithGarbage,
    IncrementalBackup,
    PendingEntryRestored,
}

const SITUATIONS: [Situation; 8] = [
    Situation::LeaderChange,
    Situation::SnapshotInstalled,
    Situation::BlockedConsumerWoken,
    Situation::EntryClaimed,
    Situation::EntryAcknowledged,
    Situation::BackupWithGarbage,
    Situation::IncrementalBackup,
    Situation::PendingEntryRestored,
];

type Checked<T = ()> = Result<T, Violation>;

fn unavailable(detail: String) -> Violation {
    Violation { invariant: groups_serve_after_healing::NAME, detail }
}

/// A completed backup. It is restored into a keyspace of the same name.
struct Backup {
    name: String,
    period: Range<Moment>,
}

struct StreamRun {
    cluster: Arc<SimCluster>,
    group: GroupId,
    destination: BackupDestination,
    /// Chooses the node for each request.
    rng: RefCell<SimRng>,
    next_id: Cell<u64>,
    events: RefCell<Vec<Event<Request>>>,
    situations: RefCell<BTreeSet<Situation>>,
}

impl StreamRun {
    async fn start(rng: &SimRng) -> StreamRun {
        let mut spec = ClusterSpec {
            machines: INITIAL_NODES + 1,
            late_joiners: 1,
            partitions: 4,
            ..crate::directed::SPEC
        };
        spec.groups.max_log_entries = 30;
        spec.groups.retained_log_entries = 5;
        spec.groups.snapshot_chunk_bytes = 64 << 10;
        let cluster = SimCluster::new(Arc::new(Trace::counts_only()), spec, rng);
        *cluster.max_memtable_bytes.lock() = 1 << 20;
        start_initial_nodes(&cluster).await;
        let one_shard = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
        create_keyspaces(&cluster, &[one_shard], &mut rng.fork("keyspace")).await;
        StreamRun {
            group: GroupId::new(keyspace(&cluster, KEYSPACE).id, SHARD),
            cluster,
            destination: BackupDestination::new(),
            rng: RefCell::new(rng.fork("coordinators")),
            next_id: Cell::default(),
            events: RefCell::default(),
            situations: RefCell::default(),
        }
    }

    fn note(&self, situation: Situation, has_occurred: bool) {
        self.situations.borrow_mut().extend(has_occurred.then_some(situation));
    }

    /// Picks a machine. A node that has left the cluster is stopped first, like a real one.
    fn random_machine(&self) -> usize {
        self.cluster.stop_departed_nodes();
        self.rng.borrow_mut().random_index(self.cluster.spec.machines)
    }

    /// Returns the machine that was most recently seen as the shard's leader.
    fn leader(&self) -> usize {
        let samples = self.cluster.steps.watch.samples();
        let sample = samples.iter().rfind(|sample| sample.group == self.group && sample.is_leader);
        let leader = sample.expect("the shard has had a leader").node;
        self.cluster.node_ids().into_iter().find(|(_, id)| *id == leader).expect("a member").0
    }

    /// Plans random faults, a crash of the current leader, and a ring change.
    fn plan_faults(&self, mut rng: SimRng) -> Vec<PlannedFault> {
        let mut plan = faults::plan_faults(&mut rng, INITIAL_NODES, PHASE, FAULT_KINDS_WITH_RAFT);
        let random_moment =
            |rng: &mut SimRng| Moment::default() + PHASE / 100 * rng.between(5, 60) as u32;
        let starts = random_moment(&mut rng);
        let fault = Fault::Crash {
            machines: BTreeSet::from([self.leader()]),
            survival: UnsyncedDataSurvival::Pages(0),
            behind_ms: 0,
            loses_engine: false,
        };
        let crash = PlannedFault { starts, ends: starts + PHASE / 3, fault };
        plan.retain(|planned| !faults::faults_conflict(planned, &crash));
        plan.push(crash);
        let change = match rng.chance(500) {
            true => Fault::Join { machine: INITIAL_NODES },
            false => Fault::Replace { old: rng.random_index(INITIAL_NODES), new: INITIAL_NODES },
        };
        let starts = random_moment(&mut rng);
        plan_ring_change(&mut rng, &mut plan, starts, change, INITIAL_NODES);
        plan
    }

    /// Sends a request to a random node, which retries it as far as that is safe.
    async fn send(&self, request: Request) -> Event<Request> {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut commands = request.commands.clone();
        commands.push(match request.is_journaled() {
            true => format!("APPEND {JOURNAL} {id:0ID_DIGITS$}"),
            false => format!("STRLEN {JOURNAL}"),
        });
        let call = RedisCall {
            keyspace: request.copy.as_deref().unwrap_or(KEYSPACE),
            shard: SHARD,
            mode: if request.is_read { CallMode::ReadOnly } else { CallMode::Write },
            max_wait: Duration::from_millis(if request.is_blocking() { 500 } else { 0 }),
            is_transaction: !request.is_blocking(),
            commands: &commands,
        };
        let started = self.cluster.scheduler.now();
        let machine = self.random_machine();
        let was_running = self.cluster.session(machine).is_some();
        let response =
            match Box::pin(self.cluster.call(machine, async |node| call.send(node).await)).await {
                Some(Ok(reply)) => to_response(&request, &reply),
                Some(Err(error)) if error.outcome() == Outcome::Unknown => Response::Unknown,
                None if was_running => Response::Unknown,
                Some(Err(_)) | None => Response::NoEffect,
            };
        Event { id, request, response, started, ended: self.cluster.scheduler.now() }
    }

    /// Repeats a request for as long as it is known to have had no effect.
    async fn send_until_accepted(&self, request: Request) -> Checked<Event<Request>> {
        let deadline = self.cluster.scheduler.now() + TIMEOUT;
        while self.cluster.scheduler.now() < deadline {
            let event = self.send(request.clone()).await;
            if !matches!(event.response, Response::NoEffect) {
                return Ok(event);
            }
            self.record(event);
            self.cluster.scheduler.sleep(RETRY_BACKOFF).await;
        }
        Err(unavailable(format!("{request:?} keeps failing: {}", self.cluster.describe_nodes())))
    }

    fn record(&self, event: Event<Request>) {
        self.events.borrow_mut().push(event);
    }

    /// Runs a read that the model does not check, after the faults have ended.
    async fn query(&self, copy: Option<&str>, command: String) -> Checked<String> {
        let request = Request { copy: copy.map(str::to_owned), ..Request::read(command) };
        Ok(require_replies(&self.send_until_accepted(request).await?)?.concat())
    }

    async fn run_client(&self, mut client: Client, is_done: &dyn Fn() -> bool) {
        // Pauses end at nearly the same time, so that calls share a turn or their turns overlap.
        const STEP_US: u64 = 100_000;
        let scheduler = &self.cluster.scheduler;
        while !is_done() {
            let pause_us = STEP_US - scheduler.now().0 % STEP_US + client.rng.between(0, 4_000);
            scheduler.sleep(Duration::from_micros(pause_us)).await;
            let event = self.send(client.next_request()).await;
            if let Response::Replied { reply, .. } = &event.response {
                client.on_replies(reply);
            }
            self.record(event);
        }
    }

    async fn run_operator(&self, mut rng: SimRng) -> Checked<Vec<Backup>> {
        let mut backups = Vec::new();
        for number in 0..BACKUPS_UNDER_LOAD {
            for request in [requests::grow(&mut rng), requests::shrink(&mut rng)] {
                self.cluster.scheduler.sleep(Duration::from_millis(rng.between(0, 3_000))).await;
                self.record(self.send_until_accepted(request).await?);
            }
            // Reclamation starts within 500 ms, so a backup precedes, overlaps or follows it.
            let delay_ms = if rng.chance(500) { 0 } else { rng.between(0, 500) };
            self.cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
            backups.push(self.back_up(number).await?);
        }
        Ok(backups)
    }

    async fn back_up(&self, number: usize) -> Checked<Backup> {
        let name = format!("backup{number}");
        let started = self.cluster.scheduler.now();
        let request = self.destination.request("create", &name, KEYSPACE);
        self.run_backup_request(BackupRequest { incremental: number > 0, ..request }).await?;
        let manifest = fs::read(self.destination.path().join(&name).join("manifest.json"));
        let manifest: serde_json::Value =
            serde_json::from_slice(&manifest.expect("a manifest")).expect("JSON");
        self.note(Situation::IncrementalBackup, manifest["document"]["parts"][0]["since"].is_u64());
        Ok(Backup { name, period: started..self.cluster.scheduler.now() })
    }

    async fn run_backup_request(&self, mut request: BackupRequest) -> Checked {
        let deadline = self.cluster.scheduler.now() + TIMEOUT;
        loop {
            let machine = self.random_machine();
            let timeout =
                if request.action() == BackupAction::Create { BACKUP_TIMEOUT } else { TIMEOUT };
            let result = tokio::select! { biased;
                result = Box::pin(run_backup_request(&self.cluster, machine, &request)) => result,
                () = self.cluster.scheduler.sleep(timeout) => None,
            };
            match result {
                Some(Ok(())) => return Ok(()),
                result if self.cluster.scheduler.now() >= deadline => {
                    return Err(unavailable(format!("{request:?} returned {result:?}")));
                }
                _ => request.is_retry = true,
            }
            self.cluster.scheduler.sleep(RETRY_BACKOFF).await;
        }
    }

    async fn restore(&self, backup: &Backup) -> Checked {
        let request = self.destination.request("restore", &backup.name, KEYSPACE);
        self.run_backup_request(BackupRequest { into: Some(backup.name.clone()), ..request })
            .await?;
        let group = GroupId::new(keyspace(&self.cluster, &backup.name).id, SHARD);
        for node in self.cluster.running_nodes() {
            let has_garbage =
                read_applied_state(&node, group).is_ok_and(|it| it.garbage_markers > 0);
            self.note(Situation::BackupWithGarbage, has_garbage);
        }
        Ok(())
    }

    /// Runs the clients and the operator under faults, and waits until the cluster has recovered.
    async fn run_fault_phase(&self, rng: &SimRng) -> Checked<Vec<Backup>> {
        let cluster = &self.cluster;
        // In some runs, the last ID is ahead of every clock.
        let first_ms =
            cluster.true_wall_ms() + rng.fork("first ID").pick(&[0, 0, 5_000, 86_400_000]);
        self.record(self.send_until_accepted(requests::create(first_ms)).await?);
        let plan = self.plan_faults(rng.fork("faults"));
        faults::prepare_machines(cluster, &plan);
        // A blocking read is not in a transaction, and a full disk would reject only its journal entry.
        let may_block = !plan.iter().any(|it| matches!(it.fault, Fault::FullDisk { .. }));
        let joins = plan.iter().filter(|it| matches!(it.fault, Fault::Join { .. })).count();
        let first_leader = self.leader();
        let started = cluster.scheduler.now();
        let is_operator_done = Cell::new(false);
        let is_done = || {
            let duration = if is_operator_done.get() { PHASE } else { 2 * PHASE };
            cluster.scheduler.now() >= started + duration
        };
        let clients =
            Client::all(rng, may_block).into_iter().map(|it| self.run_client(it, &is_done));
        let operator = async {
            let backups = self.run_operator(rng.fork("operator")).await;
            is_operator_done.set(true);
            backups
        };
        let faults = faults::inject_faults(cluster.clone(), plan, started);
        let (backups, _, ()) = tokio::join!(operator, join_all(clients), faults);
        self.note(Situation::LeaderChange, self.leader() != first_leader);
        self.note(
            Situation::SnapshotInstalled,
            cluster.running_nodes().iter().any(|it| has_installed_snapshot(it)),
        );
        // A replaced node remains a member for a moment after its partitions have moved.
        let has_changed =
            || cluster.is_settled() && cluster.running_nodes().len() == INITIAL_NODES + joins;
        if !wait_until(cluster, TIMEOUT, has_changed).await {
            return Err(unavailable(cluster.describe_nodes()));
        }
        let problems = wait_until_groups_healthy(cluster).await;
        if problems.is_empty() { backups } else { Err(unavailable(problems.join(", "))) }
    }

    /// Checks the state of the original keyspace or of a restored `backup`, and clears it.
    async fn check_keyspace(&self, backup: Option<&Backup>) -> Checked {
        let copy = backup.map(|backup| backup.name.as_str());
        let name = copy.unwrap_or(KEYSPACE);
        // Existing garbage must be reclaimed without further writes.
        let len = self.query(copy, format!("XLEN {STREAM}")).await?;
        let has_only_live_entries = |rows: &[Row]| len.parse() == Ok(count_entry_rows(rows));
        let reclaimed = self.wait_for_element_rows(name, &has_only_live_entries).await;

        let request = Request { copy: copy.map(str::to_owned), ..requests::read_all_and_clear() };
        let mut event = self.send_until_accepted(request).await?;
        require_replies(&event)?;
        if let Some(backup) = backup {
            event.started = backup.period.start;
            event.ended = backup.period.end;
        }
        self.record(event);
        self.check_history().await.map_err(|violation| match backup {
            Some(_) => Violation { invariant: RESTORE_IS_EXACT, ..violation },
            None => violation,
        })?;
        // Wrong contents would also explain wrong rows, so they are reported first.
        reclaimed?;
        self.wait_for_element_rows(name, &|rows| rows.len() <= MAX_ROWS_AFTER_CLEARING).await
    }

    /// Waits until the replicas of a keyspace have no garbage, and the same expected element rows.
    async fn wait_for_element_rows(
        &self,
        name: &str,
        is_expected: &dyn Fn(&[Row]) -> bool,
    ) -> Checked {
        let group = GroupId::new(keyspace(&self.cluster, name).id, SHARD);
        let check = || -> Result<(), String> {
            let mut replicas = Vec::new();
            for node in self.cluster.running_nodes() {
                if read_applied_state(&node, group)?.garbage_markers > 0 {
                    return Err("garbage markers remain".to_owned());
                }
                let mut rows = read_stored_rows_of_group(&node, group)?;
                if !rows.is_empty() {
                    rows.retain(|row| {
                        row.keyspace == KeyspaceId::ELEMENTS && row.record.value.is_some()
                    });
                    replicas.push(rows);
                }
            }
            replicas.dedup();
            match &replicas[..] {
                [rows] if is_expected(rows) => Ok(()),
                [rows] => Err(format!(
                    "{} rows remain, of which {} are entries",
                    rows.len(),
                    count_entry_rows(rows)
                )),
                _ => Err("the replicas differ".to_owned()),
            }
        };
        // Each check reads all rows, so the delay between checks grows.
        let mut delay = RETRY_BACKOFF;
        while let Err(problem) = check() {
            if delay > TIMEOUT / 4 {
                return Err(Violation {
                    invariant: ROWS_ARE_RECLAIMED,
                    detail: format!("{name}: {problem}"),
                });
            }
            self.cluster.scheduler.sleep(delay).await;
            delay *= 2;
        }
        Ok(())
    }

    /// Checks all recorded requests against the model.
    async fn check_history(&self) -> Checked {
        let journal = read_journal(&self.cluster).await.map_err(unavailable)?;
        let events = self.events.borrow();
        let ordered = order_events(&events, &journal, |request| !request.is_journaled());
        let mut original = Model::default();
        let mut last_add_started = Moment::default();
        for event in ordered.map_err(|detail| Violation { invariant: ENTRIES_ARE_KEPT, detail })? {
            let Event { request, started, .. } = event;
            let mut copy = request.copy.as_ref().map(|_| original.clone());
            let model = copy.as_mut().unwrap_or(&mut original);
            let replies = require_replies(event).unwrap_or_default();
            for (index, command) in request.commands.iter().enumerate() {
                let reply = replies.get(index).map(String::as_str);
                model.check(command, reply).map_err(|Violation { invariant, detail }| {
                    Violation {
                        invariant,
                        detail: format!("{detail}, at {started:?} in {request:?}"),
                    }
                })?;
                // Only commands that found something count as coverage.
                match command.split(' ').next().filter(|_| !matches!(reply, None | Some("" | "0")))
                {
                    Some("XADD") => last_add_started = *started,
                    Some("XCLAIM") => self.note(Situation::EntryClaimed, true),
                    Some("XACK") => self.note(Situation::EntryAcknowledged, true),
                    Some("XPENDING") => {
                        self.note(Situation::PendingEntryRestored, request.copy.is_some())
                    }
                    Some("XREADGROUP") if request.is_blocking() => {
                        let has_waited = last_add_started > *started + Duration::from_millis(50);
                        self.note(Situation::BlockedConsumerWoken, has_waited);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn run(&self, rng: &SimRng) -> Checked {
        let backups = Box::pin(self.run_fault_phase(rng)).await?;
        self.check_history().await?;
        for backup in &backups {
            self.restore(backup).await?;
            Box::pin(self.check_keyspace(Some(backup))).await?;
        }
        // Without concurrent writes, even the times and counters that the model lacks must match.
        let last = self.back_up(backups.len()).await?;
        self.restore(&last).await?;
        let describe = |copy| self.query(copy, format!("XINFO STREAM {STREAM} FULL COUNT 0"));
        let original = describe(None).await?;
        let restored = describe(Some(&last.name)).await?;
        if original != restored || !original.contains("last-delivered-id") {
            let detail = format!("`{original}` was restored as `{restored}`");
            return Err(Violation { invariant: RESTORE_IS_EXACT, detail });
        }
        Box::pin(self.check_keyspace(None)).await?;
        Box::pin(self.check_keyspace(Some(&last))).await?;
        self.cluster.steps.violations().into_iter().next().map_or(Ok(()), Err)
    }
}

fn to_response(request: &Request, batch: &BatchReply) -> Response {
    let replies = match &batch.replies[..] {
        [_] if batch.blocked.is_some() => return Response::NoEffect,
        [RespValue::Error(error)] if error.text.starts_with("OOM disk is full") => {
            return Response::NoEffect;
        }
        [RespValue::Array(replies)] if !request.is_blocking() => &replies[..],
        replies => replies,
    };
    let Some([RespValue::Integer(bytes)]) = replies.get(request.commands.len()..) else {
        panic!("unexpected replies to {request:?}: {replies:?}");
    };
    let reply = replies[..request.commands.len()].iter().map(to_words).collect();
    Response::Replied { reply, journal_len: *bytes as usize / ID_DIGITS }
}

/// Flattens a reply to words that are separated by spaces. Nulls are omitted.
fn to_words(reply: &RespValue) -> String {
    match reply {
        RespValue::Array(items)
        | RespValue::Map(items)
        | RespValue::NestedMap(items)
        | RespValue::Pairs(items) => items.iter().map(to_words).collect::<Vec<_>>().join(" "),
        RespValue::Double(number) => number.to_string(),
        RespValue::Error(error) => error.text.clone(),
        scalar => super::flatten(scalar).concat(),
    }
}

fn require_replies(event: &Event<Request>) -> Checked<&[String]> {
    match &event.response {
        Response::Replied { reply, .. } => Ok(reply),
        _ => Err(unavailable(format!("{event:?} has no reply"))),
    }
}

fn count_entry_rows(rows: &[Row]) -> usize {
    let values = rows.iter().filter_map(|row| row.record.value.as_ref());
    values.filter(|value| String::from_utf8_lossy(value).contains(ENTRY_PREFIX)).count()
}

fn has_installed_snapshot(node: &Node) -> bool {
    let metrics = node.reports.metrics_text();
    let mut counts = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("coterie_group_snapshots_installed_total "));
    counts.any(|count| count != "0")
}

/// Runs a seed on a new thread, so that no thread-local state carries over between runs.
fn run_seed(seed: u64, bug: Option<PlantedBug>) -> Checked<BTreeSet<Situation>> {
    let simulate = move || {
        PlantedBug::set(bug);
        run_in_virtual_time(async {
            let rng = SimRng::new(seed);
            let run = StreamRun::start(&rng).await;
            let result = run.run(&rng).await;
            run.cluster.shut_down();
            result.map(|()| run.situations.take())
        })
    };
    let panicked = |_| Err(unavailable("the run panicked".to_owned()));
    std::thread::scope(|scope| scope.spawn(simulate).join()).unwrap_or_else(panicked)
}

/// The number of seeds that may be searched for a situation or for the effect of a planted bug.
const MAX_SEARCHED_SEEDS: u64 = 40;

fn first_seed() -> u64 {
    crate::number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0)
}

/// Runs `COTERIE_SIM_STREAM_SEEDS` seeds, and then more until every situation has occurred.
#[test]
fn streams_survive_faults_and_restores() {
    let run = |seed: &u64| {
        run_seed(*seed, None).map_err(|Violation { invariant, detail }| {
            format!(
                "{invariant}: {detail:.2000}\n  replay: COTERIE_SIM_BASE={seed} \
                 COTERIE_SIM_STREAM_SEEDS=1 cargo test --features full-simulation \
                 --test simulation streams_survive"
            )
        })
    };
    let end = first_seed() + crate::number_from_env_var("COTERIE_SIM_STREAM_SEEDS").unwrap_or(2);
    let seeds: Vec<u64> = (first_seed()..end).collect();
    let mut results = map_in_parallel(&seeds, run);
    for seed in end.. {
        let failures: Vec<String> = results.iter().cloned().filter_map(Result::err).collect();
        assert!(failures.is_empty(), "\n{}", failures.join("\n"));
        let count =
            |situation| results.iter().flatten().filter(|seen| seen.contains(&situation)).count();
        let counts = SITUATIONS.map(|situation| (situation, count(situation)));
        if counts.iter().all(|(_, count)| *count > 0) {
            return println!("of {} seeds: {counts:?}", results.len());
        }
        assert!(seed < end + MAX_SEARCHED_SEEDS, "a situation never occurred: {counts:?}");
        results.push(run(&seed));
    }
}

/// Takes a backup right after a large removal, and checks the restored keyspace.
async fn restore_after_removal(delay: Duration) -> Checked {
    let mut rng = SimRng::new(1);
    let run = StreamRun::start(&rng).await;
    run.record(run.send_until_accepted(requests::create(run.cluster.true_wall_ms())).await?);
    for _ in 0..4 {
        run.record(run.send_until_accepted(requests::grow(&mut rng)).await?);
    }
    run.cluster.scheduler.sleep(delay).await;
    run.record(run.send_until_accepted(requests::shrink(&mut rng)).await?);
    let backup = run.back_up(0).await?;
    run.restore(&backup).await?;
    let result = Box::pin(run.check_keyspace(Some(&backup))).await;
    run.cluster.shut_down();
    result
}

/// If restored garbage has no marker, its rows leak, and removed members of a sorted set reappear.
#[test]
fn garbage_in_a_backup_is_reclaimed_after_a_restore() {
    // Reclamation starts every 500 ms, so the backup precedes it with one of these delays.
    let delays = [0, 125, 250, 375].map(Duration::from_millis);
    assert_detects_planted_bug(PlantedBug::RestoredGarbageNotMarked, async || {
        for delay in delays {
            if let Err(Violation { invariant, detail }) = restore_after_removal(delay).await {
                println!("{invariant} with a delay of {delay:?}: {detail:.200}");
                return false;
            }
        }
        true
    });
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_stream_bugs_are_caught() {
    for (bug, invariant) in [
        (PlantedBug::EmptyStreamForgetsLastId, IDS_RISE),
        (PlantedBug::TrimRemovesExtraEntry, ENTRIES_ARE_KEPT),
        (PlantedBug::ClaimAcknowledgesEntry, ENTRIES_STAY_PENDING),
        (PlantedBug::ChainNotMerged, RESTORE_IS_EXACT),
        (PlantedBug::TrimLeaksEntryRows, ROWS_ARE_RECLAIMED),
    ] {
        let is_caught =
            |seed: &u64| run_seed(*seed, Some(bug)).is_err_and(|it| it.invariant == invariant);
        let seed = (0..MAX_SEARCHED_SEEDS).find(is_caught);
        let seed = seed.unwrap_or_else(|| panic!("{invariant} did not catch {bug:?}"));
        println!("{bug:?} was caught by {invariant} with seed {seed}");
    }
}
