//! Coordinators stop waiting for a replica that is frozen or has a slow disk, and return to it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::message::Message;
use coterie_core::planted::PlantedBug;
use coterie_core::quorum::selection::{CONTENDED_PUTS, MAX_PENALTY, WorkKind};
use coterie_core::types::{Key, MergeStrategy, Moment};
use coterie_core::version::fields::{FieldAction, FieldOperation};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::SimCluster;
use crate::directed::SPEC;
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::network::{CapturedMessage, NetworkConditions};
use crate::requests::{NodeClient, Outcome, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};

const KEYSPACE: &str = "data";
const KEYS: usize = 128;

/// The machine that gets the fault. It owns all keys of the workload.
const VICTIM: usize = 0;
const COORDINATORS: [usize; 3] = [VICTIM, 1, 2];

/// At this interval, each coordinator starts a write of the same key, and then reads that key.
const TICK: Duration = Duration::from_millis(20);

const FAULT_TIME: Duration = Duration::from_millis(2_500);
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// A request that takes this long has waited for the victim.
const MAX_LATENCY: Duration = Duration::from_millis(200);

/// The longest time in which a healthy cluster completes the steps before a write is replicated.
const PREPARATION_TIME: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Frozen,
    SlowDisk,
}

/// A request that a coordinator has served.
#[derive(Debug)]
struct Served {
    coordinator: usize,
    started: Moment,
    latency: Duration,
    is_read: bool,
    error: Option<RequestError>,
}

/// The requests and the peer messages of one period of load.
struct Period {
    requests: Vec<Served>,
    messages: Vec<CapturedMessage>,
}

impl Period {
    fn count_messages(&self, matches: impl Fn(&CapturedMessage) -> bool) -> usize {
        self.messages.iter().filter(|sent| matches(sent)).count()
    }

    fn reads_sent_to_victim(&self, since: Moment) -> usize {
        self.count_messages(|sent| {
            sent.to == VICTIM && sent.at >= since && matches!(sent.message, Message::Read(_))
        })
    }
}

struct Fixture {
    cluster: Arc<SimCluster>,
    keys: Vec<Key>,
    merge: MergeStrategy,
    write: Operation,
}

fn options() -> RequestOptions {
    RequestOptions { keyspace: Some(KEYSPACE.into()), ..RequestOptions::default() }
}

fn put() -> Operation {
    Operation::Put { value: Bytes::from_static(b"v"), ttl: None }
}

fn set_field() -> Operation {
    let action = FieldAction::Set(Bytes::from_static(b"v"));
    let operation = FieldOperation { field: Bytes::from("field"), action };
    Operation::Update { operations: vec![operation], ttl: None }
}

fn increment() -> Operation {
    Operation::Increment { by: 1, bounds: IntegerBounds::NONE, ttl: None }
}

impl Fixture {
    async fn start(merge: MergeStrategy, write: Operation) -> Fixture {
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(1));
        // Flushes to a slow disk would add write pacing to the test.
        *cluster.max_memtable_bytes.lock() = 8 << 20;
        start_initial_nodes(&cluster).await;
        let timeout = Duration::from_secs(120);
        create_keyspace_with_merge_strategy(&cluster, KEYSPACE, merge, timeout).await;
        // A frozen node stays connected, and all healthy replicas are equally fast.
        cluster.network.set_keep_alive_timeout(timeout);
        let conditions = NetworkConditions { max_delay_ms: 1, ..NetworkConditions::default() };
        cluster.network.set_conditions(conditions);
        let keys = (0..10 * KEYS).map(|number| Key::from(format!("key-{number}")));
        let keys = keys.filter(|key| cluster.primary_machines_in(KEYSPACE, key).contains(&VICTIM));
        let keys = keys.take(KEYS).collect();
        Fixture { cluster, keys, merge, write }
    }

    fn set_fault(&self, fault: Fault, is_active: bool) {
        let delay = if is_active { SLOW_SYNC } else { Duration::ZERO };
        match fault {
            Fault::Frozen => self.cluster.set_paused(VICTIM, is_active),
            Fault::SlowDisk => self.cluster.machine(VICTIM).set_disk_delay(delay),
        }
    }

    async fn send(&self, coordinator: usize, key: &Key, operation: Operation) -> Served {
        let node = self.cluster.session(coordinator).expect("the node is running").node;
        let is_read = operation.is_read_only();
        let started = self.cluster.scheduler.now();
        let error = node.request(key.clone(), operation, options()).await.err();
        let latency = self.cluster.scheduler.now().since(started);
        Served { coordinator, started, latency, is_read, error }
    }

    /// Sends open-loop load through `coordinators`, and waits for all responses.
    async fn run_load(&self, coordinators: &[usize], duration: Duration) -> Period {
        let start = self.cluster.scheduler.now();
        let ticks = (duration.as_millis() / TICK.as_millis()) as u32;
        let mut clients = Vec::new();
        for (tick, key) in (0..ticks).zip(self.keys.iter().cycle()) {
            for &coordinator in coordinators {
                clients.push(Box::pin(async move {
                    self.cluster.scheduler.sleep_until(start + TICK * tick).await;
                    let write = self.send(coordinator, key, self.write.clone()).await;
                    [write, self.send(coordinator, key, Operation::Get { one: false }).await]
                }));
            }
        }
        self.cluster.network.start_capture();
        let requests = join_all(clients).await.into_iter().flatten().collect();
        Period { requests, messages: self.cluster.network.finish_capture() }
    }

    fn hedged_reads(&self) -> usize {
        let nodes = self.cluster.running_nodes();
        nodes.iter().map(|node| node.local.metrics.reads_hedged.get() as usize).sum()
    }

    /// Checks a healthy cluster, then the fault, and then the recovery. Returns the violations.
    async fn check(&self, fault: Fault) -> Vec<String> {
        let mut violations = Vec::new();
        let healthy = self.run_load(&COORDINATORS, Duration::from_secs(1)).await;
        let hedged = self.hedged_reads();
        if hedged > hedging_allowance(&healthy) {
            violations.push(format!("{hedged} hedges in {} requests", healthy.requests.len()));
        }
        violations.extend(self.check_fault(fault).await);

        // The penalties for writes and for reads end one after the other, each within twice its
        // size. Before that, the victim works off its backlog.
        self.run_load(&COORDINATORS, 5 * MAX_PENALTY).await;
        let recovered = self.run_load(&COORDINATORS, MAX_PENALTY).await;
        let reads = recovered.reads_sent_to_victim(Moment(0));
        if reads <= max_probes(MAX_PENALTY) {
            violations.push(format!("the recovered node got only {reads} reads"));
        }
        let forwarded = recovered.count_messages(|sent| {
            sent.from == VICTIM && matches!(sent.message, Message::CrdtUpdate(_))
        });
        if forwarded > 0 {
            violations.push(format!("the recovered node left {forwarded} updates to others"));
        }
        violations
    }

    async fn check_fault(&self, fault: Fault) -> Vec<String> {
        let coordinators = match fault {
            Fault::Frozen => &COORDINATORS[1..],
            Fault::SlowDisk => &COORDINATORS[..],
        };
        let began = self.cluster.scheduler.now();
        self.set_fault(fault, true);
        let period = self.run_load(coordinators, FAULT_TIME).await;
        self.set_fault(fault, false);

        let overdue_at = first_overdue_by(began);
        let later = period.requests.iter().filter(|served| served.started >= overdue_at);
        let mut delayed =
            Vec::from_iter(later.filter(|it| it.latency >= MAX_LATENCY || it.error.is_some()));
        if self.merge == MergeStrategy::Lww {
            // A coordinator notices contention through a put that may have to wait for the victim.
            let puts = (FAULT_TIME.as_millis() / TICK.as_millis()) as usize;
            let max_waiting = coordinators.len() * puts.div_ceil(CONTENDED_PUTS as usize);
            if delayed.iter().filter(|it| !it.is_read).count() <= max_waiting {
                delayed.retain(|it| it.is_read);
            }
        }
        let mut violations = Vec::from_iter(delayed.into_iter().map(|served| {
            let Served { coordinator, started, latency, is_read, error } = served;
            let kind = if *is_read { "read" } else { "write" };
            let offset = started.since(began);
            format!("{kind} via n{coordinator}, {offset:?} into the fault: {latency:?}, {error:?}")
        }));
        // Probes and hedged requests delay a read by at most the hedge delay, so count them.
        let reads = period.reads_sent_to_victim(overdue_at);
        let max_reads = max_probes(FAULT_TIME) + hedging_allowance(&period);
        if reads > max_reads {
            violations.push(format!("the faulty node got {reads} reads, more than {max_reads}"));
        }
        violations
    }
}

/// Returns when each coordinator has an overdue request, if the victim's fault `began` with the load.
/// Its first or second write is the first one that the victim delays.
fn first_overdue_by(began: Moment) -> Moment {
    began + 2 * TICK + PREPARATION_TIME + WorkKind::Write.min_overdue_time()
}

/// Returns the number of probes that the other coordinators may send to an unresponsive victim.
fn max_probes(duration: Duration) -> usize {
    (COORDINATORS.len() - 1) * duration.as_millis().div_ceil(MAX_PENALTY.as_millis()) as usize
}

/// Returns the number of requests that hedging may add among healthy replicas.
fn hedging_allowance(period: &Period) -> usize {
    period.requests.len() * 3 / 100
}

async fn find_violations(merge: MergeStrategy, write: Operation, fault: Fault) -> Vec<String> {
    let fixture = Fixture::start(merge, write).await;
    let violations = fixture.check(fault).await;
    fixture.cluster.shut_down();
    violations
}

fn assert_faulty_node_is_avoided(merge: MergeStrategy, write: &Operation) {
    for fault in [Fault::Frozen, Fault::SlowDisk] {
        let violations = run_in_virtual_time(find_violations(merge, write.clone(), fault));
        assert!(violations.is_empty(), "{fault:?}:\n{}", violations.join("\n"));
    }
}

#[test]
fn contended_puts_do_not_wait_for_a_faulty_node() {
    assert_faulty_node_is_avoided(MergeStrategy::Lww, &put());
}

/// Under saturation, some replica is always late, so that must not make puts more expensive.
#[test]
fn uncontended_puts_fetch_no_version_while_a_replica_is_late() {
    const COORDINATOR: usize = 1;
    run_in_virtual_time(async {
        let fixture = Fixture::start(MergeStrategy::Lww, put()).await;
        let overdue_at = first_overdue_by(fixture.cluster.scheduler.now());
        fixture.set_fault(Fault::SlowDisk, true);
        let period = fixture.run_load(&[COORDINATOR], Duration::from_secs(1)).await;
        for served in &period.requests {
            // An early read may choose the victim, and then waits until it is repaired.
            let may_wait = served.is_read && served.started < overdue_at;
            assert!(served.error.is_none(), "{served:?}");
            assert!(may_wait || served.latency < MAX_LATENCY, "{served:?}");
        }
        let node = fixture.cluster.session(COORDINATOR).expect("the node is running").node;
        assert_eq!(node.local.metrics.write_version_fetches.get(), 0);
        fixture.cluster.shut_down();
    });
}

#[test]
fn siblings_do_not_wait_for_a_faulty_node() {
    assert_faulty_node_is_avoided(MergeStrategy::Siblings, &put());
}

#[test]
fn records_do_not_wait_for_a_faulty_node() {
    assert_faulty_node_is_avoided(MergeStrategy::Record, &set_field());
}

#[test]
fn counters_do_not_wait_for_a_faulty_node() {
    assert_faulty_node_is_avoided(MergeStrategy::Record, &increment());
}

#[test]
fn choosing_an_overdue_replica_is_detected() {
    assert_detects_planted_bug(PlantedBug::OverdueReplicaChosen, async || {
        let fixture = Fixture::start(MergeStrategy::Siblings, put()).await;
        fixture.run_load(&COORDINATORS, 10 * TICK).await;
        let violations = fixture.check_fault(Fault::SlowDisk).await;
        fixture.cluster.shut_down();
        violations.iter().take(5).for_each(|violation| println!("{violation}"));
        violations.is_empty()
    });
}

/// Regression test: the update failed as a timeout, long before its deadline.
#[test]
fn update_whose_owner_is_killed_fails_with_the_name_of_the_owner() {
    run_in_virtual_time(async {
        let fixture = Fixture::start(MergeStrategy::Siblings, put()).await;
        let cluster = &fixture.cluster;
        let key = &fixture.keys[0];
        let owners = cluster.primary_machines_in(KEYSPACE, key);
        let coordinator = (0..SPEC.machines).find(|machine| !owners.contains(machine));
        owners.iter().for_each(|owner| cluster.machine(*owner).set_disk_stalled(true));
        let kill = async {
            cluster.scheduler.sleep(PREPARATION_TIME).await;
            owners.iter().for_each(|owner| cluster.crash(*owner, UnsyncedDataSurvival::Everything));
        };
        let (served, ()) =
            tokio::join!(fixture.send(coordinator.expect("N is 3"), key, put()), kill);
        let Some(RequestError::QuorumFailed { names, outcome, .. }) = &served.error else {
            panic!("{served:?}")
        };
        assert_eq!((names.len(), *outcome), (1, Outcome::Unknown));
        cluster.shut_down();
    });
}
