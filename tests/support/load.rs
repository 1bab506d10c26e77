//! A gRPC write workload, and the verification of the cluster's contents afterward.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_proto::v1::kv_client::KvClient;
use coterie_proto::v1::{self, get_response, put_request};
use futures_util::{StreamExt, stream};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::harness::NodeProcess;
use crate::ledger::{Attempt, Ledger};
use crate::rng::SimRng;

/// Client-side timeout for each request. It is longer than the nodes' request timeout, so that a
/// node reports its own timeout first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a writer waits after an error. The wait ensures that the writer's next write gets a
/// higher timestamp than the failed one, which may still take effect. The wait also relieves an
/// overloaded node.
const BACKOFF: Duration = Duration::from_millis(10);
/// Number of concurrent reads during verification.
const READ_CONCURRENCY: usize = 16;

/// The mix of operations and value sizes that writers generate.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadMix {
    /// Number of keys that each writer overwrites.
    pub keys: usize,
    /// How many of every thousand writes use a new, unique key.
    pub unique_per_mille: u64,
    /// How many of every thousand writes are deletes.
    pub deletes_per_mille: u64,
    /// How many of every thousand writes are read back immediately.
    pub reads_per_mille: u64,
    /// How many of every thousand values are large, with a size between
    /// `WorkloadMix::LARGE_BYTES` and `max_bytes`.
    pub large_per_mille: u64,
    /// The maximum value size.
    pub max_bytes: u64,
    /// The consistency level of all requests.
    pub level: v1::Level,
}

impl WorkloadMix {
    const SMALL_BYTES: u64 = 10;
    const LARGE_BYTES: u64 = 2_000;

    /// A workload of small values at consistency level QUORUM.
    pub const SMALL: WorkloadMix = WorkloadMix {
        keys: 20,
        unique_per_mille: 300,
        deletes_per_mille: 100,
        reads_per_mille: 100,
        large_per_mille: 0,
        max_bytes: 0,
        level: v1::Level::Quorum,
    };

    /// A workload with values of up to 300 KiB, so that some are stored in chunks.
    pub const MIXED: WorkloadMix = WorkloadMix {
        unique_per_mille: 100,
        large_per_mille: 250,
        max_bytes: 300 << 10,
        ..Self::SMALL
    };

    /// Returns a random value size, or `None` for a delete.
    fn random_value_size(&self, rng: &mut SimRng) -> Option<usize> {
        if rng.chance(self.deletes_per_mille) {
            return None;
        }
        let bytes = if rng.chance(self.large_per_mille) {
            rng.between(Self::LARGE_BYTES, self.max_bytes)
        } else {
            rng.between(Self::SMALL_BYTES, Self::LARGE_BYTES)
        };
        Some(usize::try_from(bytes).expect("fits in usize"))
    }
}

/// A test client and the record of its writes. It is reused across workloads, so that its writes
/// can be verified after nodes restart.
#[derive(Clone)]
pub struct Writer {
    name: String,
    rng: SimRng,
    /// The writer's attempted and acknowledged writes.
    pub ledger: Ledger,
    /// The version of the last acknowledged write. It is sent as the causal context of the next
    /// write.
    context: String,
}

/// Creates `count` writers.
pub fn new_writers(count: usize, rng: &SimRng) -> Vec<Writer> {
    let writer = |number: usize| {
        let name = format!("w{number}");
        let rng = rng.fork(&name);
        Writer { name, rng, ledger: Ledger::default(), context: String::new() }
    };
    (0..count).map(writer).collect()
}

/// A writer's connection to one node.
struct NodeConnection {
    client: KvClient<Channel>,
    /// Whether writers may use this node. The test clears it before killing the node, so that
    /// errors from the node are no longer reported as violations.
    open: AtomicBool,
}

/// A running workload.
pub struct Workload {
    runtime: Runtime,
    connections: Arc<Vec<NodeConnection>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<(Writer, Vec<String>)>>,
}

impl Workload {
    /// Starts the writers.
    ///
    /// If `strict` is set, any error is a violation unless the node was marked as unavailable with
    /// `set_node_available`. Otherwise a failed write counts as an attempt with an unknown outcome.
    pub fn start(
        nodes: &[NodeProcess],
        writers: Vec<Writer>,
        mix: WorkloadMix,
        strict: bool,
    ) -> Self {
        let runtime = new_runtime();
        let guard = runtime.enter();
        let connect = |node: &NodeProcess| NodeConnection {
            client: new_kv_client(node.spec.client_address),
            open: AtomicBool::new(true),
        };
        let connections: Arc<Vec<NodeConnection>> = Arc::new(nodes.iter().map(connect).collect());
        let stop = Arc::new(AtomicBool::new(false));
        let run = |writer: Writer| {
            let connections = Arc::clone(&connections);
            let stop = Arc::clone(&stop);
            let worker = Worker { writer, connections, stop, mix, strict, violations: Vec::new() };
            tokio::spawn(worker.run())
        };
        let tasks = writers.into_iter().map(run).collect();
        drop(guard);
        Workload { runtime, connections, stop, tasks }
    }

    /// Sets whether the writers may use `node`.
    pub fn set_node_available(&self, node: usize, open: bool) {
        self.connections[node].open.store(open, Ordering::SeqCst);
    }

    /// Stops the writers once their in-flight requests have finished. Returns the writers and a
    /// description of each violation that they found.
    pub fn finish(self) -> (Vec<Writer>, Vec<String>) {
        self.stop.store(true, Ordering::SeqCst);
        let mut writers = Vec::new();
        let mut violations = Vec::new();
        for task in self.tasks {
            let (writer, found) = self.runtime.block_on(task).expect("a writer");
            writers.push(writer);
            violations.extend(found);
        }
        (writers, violations)
    }
}

/// The task that sends one writer's requests while a workload runs.
struct Worker {
    writer: Writer,
    connections: Arc<Vec<NodeConnection>>,
    stop: Arc<AtomicBool>,
    mix: WorkloadMix,
    strict: bool,
    violations: Vec<String>,
}

impl Worker {
    async fn run(mut self) -> (Writer, Vec<String>) {
        while !self.stop.load(Ordering::SeqCst) {
            let Some(node) = self.choose_node(None) else {
                tokio::time::sleep(BACKOFF).await;
                continue;
            };
            self.write_once(node).await;
        }
        (self.writer, self.violations)
    }

    fn choose_node(&mut self, excluded: Option<usize>) -> Option<usize> {
        let is_open = |node: &usize| self.connections[*node].open.load(Ordering::SeqCst);
        let open: Vec<usize> = (0..self.connections.len()).filter(is_open).collect();
        let open: Vec<usize> = open.into_iter().filter(|node| Some(*node) != excluded).collect();
        (!open.is_empty()).then(|| self.writer.rng.pick(&open))
    }

    async fn write_once(&mut self, node: usize) {
        let mix = self.mix;
        let writer = &mut self.writer;
        let mut bytes = mix.random_value_size(&mut writer.rng);
        let key = if writer.rng.chance(mix.unique_per_mille) {
            bytes = bytes.map(|bytes| bytes.min(100));
            format!("{}-unique-{}", writer.name, writer.rng.next())
        } else {
            format!("{}-{}", writer.name, writer.rng.random_index(mix.keys))
        };
        let attempt = writer.ledger.record_attempt(&key, bytes);
        if self.try_write_on_node(node, &key, attempt).await.is_err()
            && !self.stop.load(Ordering::SeqCst)
            && let Some(other) = self.choose_node(Some(node))
            && let Err(status) = self.try_write_on_node(other, &key, attempt).await
        {
            self.record_error(other, &format!("retrying {key} on another node: {status:?}"));
        }
    }

    /// Sends one write attempt to one node. Records an unexpected error as a test violation.
    async fn try_write_on_node(
        &mut self,
        node: usize,
        key: &str,
        attempt: Attempt,
    ) -> Result<(), Status> {
        let client = self.connections[node].client.clone();
        let context = self.writer.context.clone();
        match send_write(client, key, attempt, self.mix.level, context).await {
            Ok(version) => {
                self.writer.context = version;
                self.writer.ledger.acknowledge(key, attempt.number);
                if self.writer.rng.chance(self.mix.reads_per_mille) {
                    self.verify_key(node, key).await;
                }
                Ok(())
            }
            Err(status) => {
                self.record_error(node, &format!("writing {key}: {status:?}"));
                tokio::time::sleep(BACKOFF).await;
                Err(status)
            }
        }
    }

    async fn verify_key(&mut self, node: usize, key: &str) {
        match read_key(self.connections[node].client.clone(), key, self.mix.level).await {
            Ok(value) => {
                if let Err(violation) = self.writer.ledger.check_read(key, value.as_deref()) {
                    self.violations.push(format!("read after write: {violation}"));
                }
            }
            Err(status) => self.record_error(node, &format!("reading {key}: {status:?}")),
        }
    }

    /// Records an error as a violation, unless the node is being killed or the workload is not
    /// strict.
    fn record_error(&mut self, node: usize, description: &str) {
        if self.strict && self.connections[node].open.load(Ordering::SeqCst) {
            self.violations.push(format!("node {} failed: {description}", node + 1));
        }
    }
}

/// Reads every key of every writer from `node`. Returns a description of each bad read. A read is
/// bad if it fails, or if the writer's history does not allow the returned value.
pub fn verify_all_keys(
    node: &NodeProcess,
    writers: &mut [Writer],
    level: v1::Level,
) -> Vec<String> {
    let runtime = new_runtime();
    let client = runtime.block_on(async { new_kv_client(node.spec.client_address) });
    let mut violations = Vec::new();
    for writer in writers {
        let keys: Vec<String> = writer.ledger.keys().cloned().collect();
        let reads = keys.into_iter().map(|key| {
            let client = client.clone();
            async move { (read_key(client, &key, level).await, key) }
        });
        let results = stream::iter(reads).buffer_unordered(READ_CONCURRENCY).collect::<Vec<_>>();
        for (result, key) in runtime.block_on(results) {
            let checked = match result {
                Ok(value) => writer.ledger.check_read(&key, value.as_deref()),
                Err(status) => Err(format!("{key} cannot be read: {status:?}")),
            };
            violations.extend(checked.err());
        }
    }
    violations
}

/// Returns the number of acknowledged attempts in the writers' ledgers.
pub fn acknowledged_count(writers: &[Writer]) -> usize {
    writers.iter().map(|writer| writer.ledger.acknowledged_count()).sum()
}

/// Sends `attempt` as a put or a delete of `key`, and returns the version that the node assigned to
/// the write.
pub async fn send_write(
    mut client: KvClient<Channel>,
    key: &str,
    attempt: Attempt,
    level: v1::Level,
    context: String,
) -> Result<String, Status> {
    let key_text = key.to_owned();
    let level = level.into();
    let call = async {
        match attempt.value(key) {
            Some(value) => {
                let data = Some(put_request::Data::ValueBytes(value.into()));
                let put =
                    v1::PutRequest { key: key_text, data, level, context, ..Default::default() };
                client.put(put).await.map(|reply| reply.into_inner().receipt)
            }
            None => {
                let delete =
                    v1::DeleteRequest { key: key_text, level, context, ..Default::default() };
                client.delete(delete).await.map(|reply| reply.into_inner().receipt)
            }
        }
    };
    Ok(within_timeout(call).await?.expect("a receipt").version)
}

/// Reads a key. Returns `None` if it does not exist.
pub async fn read_key(
    mut client: KvClient<Channel>,
    key: &str,
    level: v1::Level,
) -> Result<Option<Vec<u8>>, Status> {
    let get = v1::GetRequest { key: key.to_owned(), level: level.into(), ..Default::default() };
    match within_timeout(client.get(get)).await {
        Ok(reply) => Ok(match reply.into_inner().data {
            Some(get_response::Data::Value(text)) => Some(text.into_bytes()),
            Some(get_response::Data::ValueBytes(bytes)) => Some(bytes.to_vec()),
            None => Some(Vec::new()),
        }),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

async fn within_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = |_| Status::internal(format!("no response within {RESPONSE_TIMEOUT:?}"));
    tokio::time::timeout(RESPONSE_TIMEOUT, call).await.map_err(timed_out)?
}

fn new_kv_client(address: SocketAddr) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a URI");
    KvClient::new(endpoint.connect_lazy())
}

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}
