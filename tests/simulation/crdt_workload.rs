//! The generic client for CRDT keyspaces.
//!
//! Each client sends one operation at a time to a random node, sometimes with the last causal
//! context that it received, and records the result. A [`CrdtOp`] defines the operations: see
//! `siblings` and `records`. The results are checked by `crdt_checker`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;

use crate::cluster::{RESPONSE_TIMEOUT, SimCluster};
use crate::history::ReadWindow;
use crate::regions::maybe_pick_regional_level;
use crate::requests::{Outcome, ReadResponse, Receipt, RequestError, RequestOptions};
use crate::workload::Workload;

/// The number of clients in each CRDT workload.
const CLIENTS: usize = 3;

/// The sibling values of a key, or the items of a record.
pub(crate) type CrdtValues = BTreeSet<String>;

/// For each key, the result or error of the read from all replicas at the end of the run.
pub(crate) type FinalReads = Vec<(usize, Result<CrdtValues, String>)>;

/// The operations of one CRDT workload.
pub(crate) trait CrdtOp: Clone + Debug + Send + Sync + 'static {
    /// The name of this workload's clients. It seeds their random number generators, so changing it
    /// changes the behavior of every recorded seed.
    const CLIENT: &'static str;
    /// The key prefix.
    const KEY: &'static str;
    const KEYS: usize;

    /// Generates a random operation. `earlier` holds the operations of all clients on the key so
    /// far. If the operation writes a value, it writes `name`, which is unique.
    fn generate(rng: &mut SimRng, name: String, key: usize, earlier: &[&Self]) -> Self;

    /// Randomly decides whether to send the last causal context with the operation.
    fn should_send_causal_context(&self, rng: &mut SimRng) -> bool;

    fn is_read(&self) -> bool;

    /// Returns the keyspace of the operation.
    fn keyspace(&self) -> &'static str;

    /// Executes the operation on a node.
    fn execute(
        &self,
        node: &Node,
        key: Key,
        options: RequestOptions,
    ) -> impl Future<Output = Result<CrdtResponse, RequestError>> + Send;

    /// Converts a read response into this operation's result.
    fn to_result(&self, read: ReadResponse) -> CrdtResult;

    /// Returns the values covered by the causal context in this write's response, or `None` if the
    /// client cannot know them.
    fn covered_values(&self) -> Option<CrdtValues>;
}

/// A node's response to an operation.
#[derive(Debug)]
pub(crate) enum CrdtResponse {
    Changed(Receipt),
    Read(ReadResponse),
    /// The node crashed or did not respond.
    NoResponse,
}

/// The recorded result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CrdtResult {
    Changed(Receipt),
    Values(CrdtValues, Receipt),
    Failed(Outcome),
    /// The node crashed or did not respond.
    NoResponse,
}

/// One operation in the history of a run. `invoked` and `completed` are positions in a sequence
/// that numbers all invocations and responses in time order.
#[derive(Clone, Debug)]
pub(crate) struct CrdtCall<E> {
    pub(crate) key: usize,
    pub(crate) op: E,
    /// The values covered by the causal context that was sent with the operation.
    pub(crate) seen: Option<CrdtValues>,
    pub(crate) invoked: u64,
    /// The position of the response in the history, or `u64::MAX` if there was no response.
    pub(crate) completed: u64,
    /// The true Unix times of the invocation and the response, in milliseconds. The range is empty
    /// if there was no response.
    pub(crate) period_ms: Range<u64>,
    pub(crate) result: CrdtResult,
}

impl<E> CrdtCall<E> {
    /// Returns whether the operation may have taken effect.
    pub(crate) fn may_have_applied(&self) -> bool {
        match &self.result {
            CrdtResult::Failed(outcome) => *outcome == Outcome::Unknown,
            _ => true,
        }
    }

    /// Returns whether this is a write that the given read must observe.
    pub(crate) fn must_be_observed(&self, span: ReadWindow<'_>) -> bool {
        matches!(&self.result, CrdtResult::Changed(receipt) if span.must_observe_write(self.completed, receipt))
    }
}

/// Decides whether this run includes the workload whose operations have the type `E`. Uses a forked
/// RNG, so that the choice does not affect other random decisions.
///
/// Runs that duplicate messages never include a CRDT workload. Real connections never duplicate
/// messages, and CRDT updates rely on that: a duplicate would create a sibling or be counted twice.
pub(crate) fn is_workload_enabled<E: CrdtOp>(duplicates_messages: bool, rng: &SimRng) -> bool {
    !duplicates_messages && rng.fork(&format!("{}s", E::CLIENT)).chance(400)
}

/// The history that the clients of one CRDT workload share.
pub(crate) struct CrdtHistory<E> {
    state: Mutex<(u64, Vec<CrdtCall<E>>)>,
}

impl<E> Default for CrdtHistory<E> {
    fn default() -> Self {
        CrdtHistory { state: Mutex::default() }
    }
}

impl<E: CrdtOp> CrdtHistory<E> {
    /// Returns one future per client.
    pub(crate) fn client_futures(
        self: &Arc<Self>,
        cluster: &Arc<SimCluster>,
        rng: &SimRng,
        workload: Workload,
    ) -> Vec<impl Future<Output = ()> + use<E>> {
        let client = |number| {
            let rng = rng.fork(&format!("{} {number}", E::CLIENT));
            let history = Arc::clone(self);
            let cluster = Arc::clone(cluster);
            let name = format!("{}{number}", &E::CLIENT[..1]);
            CrdtClient { name, history, cluster, rng, workload, known: BTreeMap::new() }.run()
        };
        (0..CLIENTS).map(client).collect()
    }

    pub(crate) fn calls(&self) -> Vec<CrdtCall<E>> {
        self.state.lock().1.clone()
    }

    fn generate_op(&self, rng: &mut SimRng, name: String, key: usize) -> E {
        let state = self.state.lock();
        let calls = state.1.iter().filter(|call| call.key == key);
        let earlier: Vec<&E> = calls.map(|call| &call.op).collect();
        E::generate(rng, name, key, &earlier)
    }

    fn next_history_position(&self) -> u64 {
        let mut state = self.state.lock();
        state.0 += 1;
        state.0
    }

    fn record_invocation(&self, call: CrdtCall<E>) -> usize {
        let mut state = self.state.lock();
        state.1.push(call);
        state.1.len() - 1
    }

    fn record_result(&self, call: usize, now_ms: u64, result: CrdtResult) {
        let completed = self.next_history_position();
        let mut state = self.state.lock();
        state.1[call].completed = completed;
        state.1[call].period_ms.end = now_ms;
        state.1[call].result = result;
    }
}

struct CrdtClient<E> {
    /// The client's name: the first letter of the client type, followed by the client's number.
    name: String,
    history: Arc<CrdtHistory<E>>,
    cluster: Arc<SimCluster>,
    rng: SimRng,
    workload: Workload,
    /// The last causal context of each key, and the values that it covers.
    known: BTreeMap<usize, (Arc<str>, CrdtValues)>,
}

impl<E: CrdtOp> CrdtClient<E> {
    async fn run(mut self) {
        for count in 0..self.workload.operations_per_client {
            let think = self.rng.between(0, self.workload.max_think_ms);
            self.cluster.scheduler.sleep(Duration::from_millis(think)).await;
            self.run_one_operation(count).await;
        }
    }

    async fn run_one_operation(&mut self, count: usize) {
        let key = self.rng.random_index(E::KEYS);
        let op = self.history.generate_op(&mut self.rng, format!("{}-{count}", self.name), key);
        let sends_context = op.should_send_causal_context(&mut self.rng);
        let sent_context = self.known.get(&key).filter(|_| sends_context).cloned();
        let options = self.random_request_options(
            &op,
            sent_context.as_ref().map(|(context, _)| Arc::clone(context)),
        );
        let machine = self.rng.random_index(self.cluster.spec.machines);
        let now_ms = self.cluster.true_wall_ms();
        let call = self.history.record_invocation(CrdtCall {
            key,
            op: op.clone(),
            seen: sent_context.map(|(_, values)| values),
            invoked: self.history.next_history_position(),
            completed: u64::MAX,
            period_ms: now_ms..now_ms,
            result: CrdtResult::NoResponse,
        });
        let response = send_op(&self.cluster, machine, key, &op, options).await;
        let name = &self.name;
        let cluster = &self.cluster;
        cluster
            .log(format_args!("{name} call {call} to {machine}, key {key}, {op:?}: {response:?}"));
        let result = match response {
            None => CrdtResult::Failed(Outcome::NotAttempted),
            Some(Err(error)) => CrdtResult::Failed(error.outcome()),
            Some(Ok(CrdtResponse::Changed(receipt))) => CrdtResult::Changed(receipt),
            Some(Ok(CrdtResponse::Read(read))) => op.to_result(read),
            Some(Ok(CrdtResponse::NoResponse)) => return,
        };
        self.remember_context(key, &op, &result);
        self.history.record_result(call, self.cluster.true_wall_ms(), result);
    }

    fn random_request_options(&mut self, op: &E, seen: Option<Arc<str>>) -> RequestOptions {
        let level = self.rng.pick(&[Level::One, Level::Quorum, Level::Quorum, Level::All]);
        let level = maybe_pick_regional_level(&self.cluster, &mut self.rng).unwrap_or(level);
        let timeout = Duration::from_millis(self.rng.pick(&[200, 1000, 3000]));
        RequestOptions {
            level: Some(level),
            timeout: Some(timeout),
            sloppy: (!op.is_read()).then_some(false),
            seen,
            ..RequestOptions::default()
        }
    }

    /// Remembers the causal context from a result, with the values that it covers.
    fn remember_context(&mut self, key: usize, op: &E, result: &CrdtResult) {
        let (values, receipt) = match result {
            CrdtResult::Changed(receipt) => (op.covered_values(), receipt),
            CrdtResult::Values(values, receipt) => (Some(values.clone()), receipt),
            CrdtResult::Failed(_) | CrdtResult::NoResponse => return,
        };
        if let (Some(context), Some(values)) = (&receipt.context, values) {
            self.known.insert(key, (context.as_str().into(), values));
        }
    }
}

/// Reads a key at consistency level ALL. Retries a limited number of times if not all replicas
/// respond, and then returns the last error.
pub(crate) async fn read_from_all_replicas<E: CrdtOp>(
    cluster: &SimCluster,
    key: usize,
    op: &E,
    rng: &mut SimRng,
) -> Result<ReadResponse, String> {
    const MAX_ATTEMPTS: usize = 20;
    let mut last_error = "no node is running".to_owned();
    for _ in 0..MAX_ATTEMPTS {
        let machine = rng.random_index(cluster.spec.machines);
        let level = Some(Level::All);
        let timeout = Some(Duration::from_secs(5));
        let options = RequestOptions { level, timeout, ..RequestOptions::default() };
        match send_op(cluster, machine, key, op, options).await {
            Some(Ok(CrdtResponse::Read(read))) => return Ok(read),
            Some(Err(error)) => last_error = error.to_string(),
            _ => {}
        }
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    Err(last_error)
}

/// Sends an operation to a machine's node. Returns `None` if the node is not running.
async fn send_op<E: CrdtOp>(
    cluster: &SimCluster,
    machine: usize,
    key: usize,
    op: &E,
    options: RequestOptions,
) -> Option<Result<CrdtResponse, RequestError>> {
    let mut session = cluster.session(machine)?;
    let node = Arc::clone(&session.node);
    let key = Key::from(format!("{}-{key}", E::KEY));
    let options = RequestOptions { keyspace: Some(op.keyspace().into()), ..options };
    Some(tokio::select! {
        biased;
        () = session.wait_for_crash() => Ok(CrdtResponse::NoResponse),
        response = op.execute(&node, key, options) => response,
        () = cluster.scheduler.sleep(RESPONSE_TIMEOUT) => Ok(CrdtResponse::NoResponse),
    })
}
