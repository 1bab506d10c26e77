//! Writers that put load on the nodes. They track which writes were acknowledged, and check that
//! each response is acceptable for the node's current health.
//!
//! Each key has a single writer with one write in flight. After a write with an unknown outcome,
//! its key is never written again. The reason is that a paused node may resume, only then read that
//! write from its socket, and give it a timestamp that makes it overwrite later writes.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coterie_proto::v1::Level;
use coterie_proto::v1::kv_client::KvClient;
use coterie_test_support::harness::{NodeProcess, WAIT_TIMEOUT, wait_until};
use coterie_test_support::ledger::{Attempt, assert_no_violations};
use coterie_test_support::load;
use coterie_test_support::rng::SimRng;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::checker::{AttemptOutcome, WriteChecker};
use crate::compose::ComposeProject;

/// Number of concurrent writers.
const WRITERS: usize = 4;
/// Client-side timeout for each request. It is longer than the nodes' request timeout, so that a
/// node reports its own timeout first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a request is retried during a ring change.
const RING_CHANGE_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff after a failed request.
const BACKOFF: Duration = Duration::from_millis(10);
/// Number of concurrent reads during verification.
const READ_CONCURRENCY: usize = 16;
/// Number of reads that a writer sends to each recovering node between its other requests.
const RECOVERY_READS: usize = 8;
/// The level of the writers' requests. It selects the R and W with which the cluster was started.
const LEVEL: Level = Level::Unspecified;

/// Which responses the test currently accepts from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeExpectation {
    /// The node is healthy, so every request to it must succeed.
    Healthy,
    /// Quorums may be unavailable. A request may fail, but its error must state correctly whether
    /// the write may have taken effect.
    Degraded,
    /// The ring is changing. A request succeeds, or has no effect and succeeds on a retry.
    RingChanging,
    /// The node is faulty. Any error is allowed, and no new requests are sent to it.
    Faulty,
    /// The node is returning from a fault, and any error is allowed. It has missed writes, so it
    /// receives many reads, to expose stale ones. It receives no writes.
    Recovering,
}

impl NodeExpectation {
    fn allows_any_error(self) -> bool {
        matches!(self, NodeExpectation::Faulty | NodeExpectation::Recovering)
    }
}

/// The writers' connection to one node.
struct NodeConnection {
    address: SocketAddr,
    client: Mutex<KvClient<Channel>>,
    expectation: Mutex<NodeExpectation>,
}

/// State shared by the writers and the test.
struct SharedState {
    connections: Vec<NodeConnection>,
    stop: AtomicBool,
    acknowledged: AtomicU64,
    completed: AtomicU64,
    /// Whether a stale read is only counted. Otherwise it is a violation.
    allows_stale_reads: bool,
    stale_reads: AtomicU64,
    /// The start and end of each request that failed on a node without a fault.
    failures: Mutex<Vec<Range<Instant>>>,
    /// The latency of each request that succeeded on a node without a fault.
    latencies: Mutex<Vec<Duration>>,
    violations: Mutex<Vec<String>>,
}

/// A set of writers, running or stopped.
pub(crate) struct WriterPool {
    runtime: Runtime,
    shared: Arc<SharedState>,
    stopped: Vec<Writer>,
    running: Vec<JoinHandle<Writer>>,
}

impl WriterPool {
    /// Creates stopped writers for the running nodes of `compose`.
    pub(crate) fn new(compose: &ComposeProject, rng: &SimRng) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
        let guard = runtime.enter();
        let connect = |node: &NodeProcess| NodeConnection {
            address: node.spec.client_address,
            client: Mutex::new(connect_kv_client(node.spec.client_address)),
            expectation: Mutex::new(NodeExpectation::Healthy),
        };
        let shared = Arc::new(SharedState {
            connections: compose.cluster.nodes.iter().map(connect).collect(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            allows_stale_reads: !compose.quorums.overlap(),
            stale_reads: AtomicU64::new(0),
            failures: Mutex::new(Vec::new()),
            latencies: Mutex::new(Vec::new()),
            violations: Mutex::new(Vec::new()),
        });
        drop(guard);
        let new_writer = |number| Writer::new(&format!("w{number}"), rng, &shared);
        let stopped = (0..WRITERS).map(new_writer).collect();
        WriterPool { runtime, shared, stopped, running: Vec::new() }
    }

    /// Starts all writers.
    pub(crate) fn start(&mut self) {
        self.shared.stop.store(false, Ordering::SeqCst);
        let runtime = &self.runtime;
        self.running.extend(self.stopped.drain(..).map(|writer| runtime.spawn(writer.run())));
    }

    /// Stops all writers after their in-flight requests.
    pub(crate) fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for task in self.running.drain(..) {
            self.stopped.push(self.runtime.block_on(task).expect("a writer"));
        }
    }

    /// Sets the behavior expected of `node` from now on.
    pub(crate) fn set_expectation(&self, node: usize, expectation: NodeExpectation) {
        *self.shared.connections[node].expectation.lock() = expectation;
    }

    /// Replaces the writers' connection to a node with a new one, because after a fault the
    /// existing connection may be half-open.
    pub(crate) fn reconnect_to(&self, node: usize) {
        let _guard = self.runtime.enter();
        let connection = &self.shared.connections[node];
        *connection.client.lock() = connect_kv_client(connection.address);
    }

    /// Reconnects to all nodes.
    pub(crate) fn reconnect_to_all_nodes(&self) {
        (0..self.shared.connections.len()).for_each(|node| self.reconnect_to(node));
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn acknowledged_count(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::SeqCst)
    }

    /// Returns the number of reads that missed an acknowledged write.
    pub(crate) fn stale_read_count(&self) -> u64 {
        self.shared.stale_reads.load(Ordering::SeqCst)
    }

    /// Returns the start and end of each request that has failed since the last call.
    pub(crate) fn take_failures(&self) -> Vec<Range<Instant>> {
        std::mem::take(&mut self.shared.failures.lock())
    }

    /// Returns the latencies of the requests that succeeded on nodes without a fault, in ascending
    /// order.
    pub(crate) fn sorted_latencies(&self) -> Vec<Duration> {
        let mut latencies = self.shared.latencies.lock().clone();
        latencies.sort_unstable();
        latencies
    }

    /// Waits until `writes` more writes have been acknowledged.
    pub(crate) fn wait_for_acknowledged_writes(&self, writes: u64, context: &str) {
        self.wait_for_increase(
            &self.shared.acknowledged,
            writes,
            &format!("acknowledged {context}"),
        );
    }

    /// Waits until `attempts` more writes have completed, successfully or not.
    pub(crate) fn wait_for_completed_attempts(&self, attempts: u64, context: &str) {
        self.wait_for_increase(&self.shared.completed, attempts, &format!("completed {context}"));
    }

    fn wait_for_increase(&self, count: &AtomicU64, more: u64, description: &str) {
        let goal = count.load(Ordering::SeqCst) + more;
        wait_until(&format!("{more} more writes are {description}"), WAIT_TIMEOUT * 2, || {
            self.assert_no_violations(description);
            let reached = count.load(Ordering::SeqCst);
            if reached >= goal { Ok(()) } else { Err(format!("{reached} of {goal}")) }
        });
    }

    /// Panics if any node has returned a wrong value, or an error that its current
    /// `NodeExpectation` does not allow.
    #[track_caller]
    pub(crate) fn assert_no_violations(&self, context: &str) {
        assert_no_violations(context, &self.shared.violations.lock());
    }

    /// Reads every key that was ever written, sending the reads to `node`, and checks the values.
    /// Only the keys of stopped writers are read.
    #[track_caller]
    pub(crate) fn read_and_check_all_keys(&mut self, node: usize, level: Level, context: &str) {
        let violations = self.find_lost_writes(node, level);
        assert_no_violations(&format!("{context}, read at {level:?}"), &violations);
    }

    /// Like [`Self::read_and_check_all_keys`], but returns a description of each wrong value.
    pub(crate) fn find_lost_writes(&mut self, node: usize, level: Level) -> Vec<String> {
        let mut violations = Vec::new();
        for writer in &mut self.stopped {
            let client = self.shared.connections[node].client.lock().clone();
            let reads = writer.checker.attempted_keys().into_iter().map(|key| {
                let client = client.clone();
                async move { (load::read_key(client, &key, level).await, key) }
            });
            let reads = stream::iter(reads).buffer_unordered(READ_CONCURRENCY).collect::<Vec<_>>();
            for (result, key) in self.runtime.block_on(reads) {
                let value = result.unwrap_or_else(|status| panic!("cannot read {key}: {status:?}"));
                violations.extend(writer.checker.check_read(&key, value.as_deref()).err());
            }
        }
        violations
    }
}

/// A client that issues random writes and reads, and checks the results.
struct Writer {
    checker: WriteChecker,
    rng: SimRng,
    shared: Arc<SharedState>,
    /// The version of the last acknowledged write. It is sent as the causal context of the next
    /// write.
    context: String,
}

impl Writer {
    fn new(name: &str, rng: &SimRng, shared: &Arc<SharedState>) -> Self {
        let rng = rng.fork(name);
        let shared = Arc::clone(shared);
        Writer { checker: WriteChecker::new(name), rng, shared, context: String::new() }
    }

    async fn run(mut self) -> Self {
        while !self.shared.stop.load(Ordering::SeqCst) {
            self.read_from_recovering_nodes().await;
            match self.choose_node(None) {
                Some(node) if self.rng.chance(200) => self.read_and_check_random_key(node).await,
                Some(node) => self.write_with_one_retry(node).await,
                None => tokio::time::sleep(BACKOFF).await,
            }
        }
        self
    }

    /// Chooses a random node that is not faulty, recovering or `excluded`.
    fn choose_node(&mut self, excluded: Option<usize>) -> Option<usize> {
        let nodes = 0..self.shared.connections.len();
        let usable = nodes.filter(|&node| !self.expectation(node).allows_any_error());
        let usable: Vec<usize> = usable.filter(|&node| Some(node) != excluded).collect();
        (!usable.is_empty()).then(|| self.rng.pick(&usable))
    }

    fn expectation(&self, node: usize) -> NodeExpectation {
        *self.shared.connections[node].expectation.lock()
    }

    async fn read_from_recovering_nodes(&mut self) {
        let nodes = self.shared.connections.len();
        for node in (0..nodes).cycle().take(nodes * RECOVERY_READS) {
            if self.expectation(node) == NodeExpectation::Recovering {
                self.read_and_check_random_key(node).await;
            }
        }
    }

    async fn read_and_check_random_key(&mut self, node: usize) {
        let key = self.checker.choose_key(&mut self.rng);
        self.read_and_check(node, key).await;
    }

    async fn read_and_check(&mut self, mut node: usize, key: String) {
        let started = Instant::now();
        loop {
            let before = self.expectation(node);
            match with_timeout(load::read_key(self.client(node), &key, LEVEL)).await {
                Ok(value) => {
                    self.record_latency(node, before, started);
                    return self.check_read(node, &key, value.as_deref());
                }
                Err(status) if self.is_transient_error(node, &status, started) => {
                    node = self.back_off_and_choose_node(node).await;
                }
                Err(status) => {
                    return self.record_error(
                        node,
                        before,
                        started,
                        &format!("reading {key}"),
                        &status,
                    );
                }
            }
        }
    }

    fn check_read(&mut self, node: usize, key: &str, value: Option<&[u8]>) {
        if self.shared.allows_stale_reads && self.checker.is_stale(key, value) {
            self.shared.stale_reads.fetch_add(1, Ordering::SeqCst);
        } else if let Err(violation) = self.checker.check_read(key, value) {
            self.record_violation(node, &violation);
        }
    }

    /// Attempts a write on `node`, and once more on another node if that fails.
    async fn write_with_one_retry(&mut self, node: usize) {
        let (key, attempt) = self.checker.generate_attempt(&mut self.rng);
        let first = self.try_write_on_node(node, &key, attempt).await;
        let mut outcomes = vec![first];
        if first != AttemptOutcome::Acknowledged {
            tokio::time::sleep(BACKOFF).await;
            if let Some(other) = self.choose_node(Some(node)) {
                outcomes.push(self.try_write_on_node(other, &key, attempt).await);
            }
        }
        self.checker.record_outcomes(&key, attempt, &outcomes);
        self.shared.completed.fetch_add(1, Ordering::SeqCst);
        // An immediate read through another node races with the replicas that have not responded yet.
        if first == AttemptOutcome::Acknowledged
            && self.rng.chance(200)
            && let Some(other) = self.choose_node(Some(node))
        {
            self.read_and_check(other, key).await;
        }
    }

    /// Returns whether the error is a retryable rejection during a ring change.
    fn is_transient_error(&self, node: usize, status: &Status, started: Instant) -> bool {
        let may_retry = self.expectation(node) == NodeExpectation::RingChanging
            && started.elapsed() < RING_CHANGE_RETRY_TIMEOUT;
        may_retry
            && status.code() == Code::Unavailable
            && AttemptOutcome::from_status(status) == AttemptOutcome::Rejected
    }

    /// Sleeps for `BACKOFF`, and then returns the node to retry on: another usable node if there is
    /// one, or else `node` again.
    async fn back_off_and_choose_node(&mut self, node: usize) -> usize {
        tokio::time::sleep(BACKOFF).await;
        self.choose_node(Some(node)).unwrap_or(node)
    }

    async fn try_write_on_node(
        &mut self,
        mut node: usize,
        key: &str,
        attempt: Attempt,
    ) -> AttemptOutcome {
        let started = Instant::now();
        loop {
            let before = self.expectation(node);
            let context = self.context.clone();
            let call = load::send_write(self.client(node), key, attempt, LEVEL, context);
            match with_timeout(call).await {
                Ok(version) => {
                    self.record_latency(node, before, started);
                    self.context = version;
                    self.shared.acknowledged.fetch_add(1, Ordering::SeqCst);
                    return AttemptOutcome::Acknowledged;
                }
                Err(status) if self.is_transient_error(node, &status, started) => {
                    node = self.back_off_and_choose_node(node).await;
                }
                Err(status) => {
                    self.record_error(node, before, started, &format!("writing {key}"), &status);
                    return AttemptOutcome::from_status(&status);
                }
            }
        }
    }

    fn client(&self, node: usize) -> KvClient<Channel> {
        self.shared.connections[node].client.lock().clone()
    }

    /// Records the latency of a successful request, unless the node had a fault when the request
    /// started (`before`) or has one now.
    fn record_latency(&self, node: usize, before: NodeExpectation, started: Instant) {
        if !before.allows_any_error() && !self.expectation(node).allows_any_error() {
            self.shared.latencies.lock().push(started.elapsed());
        }
    }

    /// Records a failed request as a test violation, unless errors were acceptable from the node
    /// either when the request started (`before`) or now.
    fn record_error(
        &self,
        node: usize,
        before: NodeExpectation,
        started: Instant,
        description: &str,
        status: &Status,
    ) {
        let expectations = [before, self.expectation(node)];
        if expectations.into_iter().any(NodeExpectation::allows_any_error) {
            return;
        }
        self.shared.failures.lock().push(started..Instant::now());
        let excused = expectations.contains(&NodeExpectation::Degraded)
            && AttemptOutcome::outcome_matches_status_code(status);
        if !excused {
            self.record_violation(
                node,
                &format!("{description}: {status:?} while {expectations:?}"),
            );
        }
    }

    fn record_violation(&self, node: usize, description: &str) {
        self.shared.violations.lock().push(format!("n{}: {description}", node + 1));
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = |_| Status::internal(format!("no response within {RESPONSE_TIMEOUT:?}"));
    tokio::time::timeout(RESPONSE_TIMEOUT, call).await.map_err(timed_out)?
}

fn connect_kv_client(address: SocketAddr) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a URI");
    KvClient::new(endpoint.connect_lazy())
}
