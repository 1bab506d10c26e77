//! A [`BenchTarget`] that sends requests to a cluster with the generated gRPC client.
//!
//! Each benchmark worker has its own client, and the clients are initially assigned to the nodes in
//! round-robin order. If a client's connection fails, the client switches to the next node and
//! stays there, as an application with a list of endpoints would. An operation counts as failed only
//! if no node can serve it, and its latency includes all attempts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::builder::TypedValueParser;
use coterie_client::Level;
use coterie_client::low_level::{AttemptError, ErrorSource, level_to_proto, root_cause_message};
use coterie_proto::v1::kv_client::KvClient;
use coterie_proto::{CODE_TRAILER, NOT_FOUND, v1};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use crate::cli::connection::{authenticated_request, configured_connector, grpc_endpoint};

/// HTTP/2 flow-control windows, large enough to send a value of the default maximum size without
/// stalling.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Number of bytes by which the shared buffer of random data is longer than one value. Each written
/// value is a slice of that buffer. The slice starts at a random offset below this number, so that
/// values differ.
pub(super) const MAX_VALUE_OFFSET: usize = 4096;
/// The number of keys for which [`WrittenKeys`] has a bit. They take 2 MiB.
const MAX_TRACKED_KEYS: u64 = 1 << 24;

/// Options that apply to every request of a benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct RequestOptions {
    /// Size of each value in bytes.
    #[arg(skip)]
    pub value_bytes: usize,
    /// Timeout of each request. `None` uses the node's default.
    #[arg(skip)]
    pub timeout: Option<Duration>,
    /// Consistency level: one, quorum, all, local_one, local_quorum or each_quorum.
    #[arg(long)]
    pub level: Option<Level>,
    /// Read quorum (R). 0 uses `level` or the keyspace's default.
    #[arg(skip)]
    pub read_quorum: u32,
    /// Write quorum (W). 0 uses `level` or the keyspace's default.
    #[arg(skip)]
    pub write_quorum: u32,
    /// The keyspace name. Empty selects the default keyspace.
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(help = "Use this quorum or strong keyspace, and keep the written data [default: a \
                  temporary keyspace]")]
    pub keyspace: String,
    /// Number of connections to each node, with --client grpc.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1024).map(usize::from))]
    pub connections: usize,
}

/// A bitmap of the keys whose writes were acknowledged. Only these keys can be missing.
pub(super) struct WrittenKeys(Vec<AtomicU64>);

impl WrittenKeys {
    pub(super) fn new() -> Self {
        WrittenKeys((0..MAX_TRACKED_KEYS / 64).map(|_| AtomicU64::new(0)).collect())
    }

    pub(super) fn insert(&self, key: u64) {
        if let Some(word) = self.0.get((key / 64) as usize) {
            word.fetch_or(1 << (key % 64), Ordering::Release);
        }
    }

    pub(super) fn contains(&self, key: u64) -> bool {
        let word = self.0.get((key / 64) as usize);
        word.is_some_and(|word| word.load(Ordering::Acquire) & (1 << (key % 64)) != 0)
    }
}

/// Connections to the cluster under test.
#[derive(Clone)]
pub struct ClusterTarget {
    /// The gRPC clients. `clients[n][c]` uses connection `c` to node `n`.
    clients: Arc<[Vec<KvClient<Channel>>]>,
    options: Arc<RequestOptions>,
    /// A buffer of random bytes. Each written value is a slice of it.
    values: Bytes,
    written: Arc<WrittenKeys>,
}

impl ClusterTarget {
    /// Connects to `nodes`, given as `host:port`.
    ///
    /// A node that is unreachable now is connected on first use instead.
    ///
    /// # Errors
    ///
    /// Returns an error if no node is reachable or an address is not `host:port`.
    pub async fn connect(nodes: &[String], options: RequestOptions) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        let mut unreachable_nodes = Vec::new();
        for node in nodes {
            let (channels, error) = connect_to_node(node, options.connections.max(1)).await?;
            clients.push(channels);
            unreachable_nodes.extend(error.map(|error| format!("{node} ({error})")));
        }
        if unreachable_nodes.len() == nodes.len() {
            anyhow::bail!("cannot reach {}", unreachable_nodes.join(", "));
        }
        let values = random_bytes(options.value_bytes + MAX_VALUE_OFFSET);
        Ok(ClusterTarget {
            clients: clients.into(),
            options: Arc::new(options),
            values,
            written: Arc::new(WrittenKeys::new()),
        })
    }
}

/// Creates `count` gRPC clients for one node, each with its own connection. If the node is
/// unreachable, this still succeeds: it returns clients that connect on first use, together with
/// the connection error.
async fn connect_to_node(
    node: &str,
    count: usize,
) -> anyhow::Result<(Vec<KvClient<Channel>>, Option<String>)> {
    let endpoint = grpc_endpoint(node).map_err(|failure| anyhow::anyhow!("{failure}"))?;
    let endpoint = endpoint
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let mut clients = Vec::new();
    let mut error = None;
    for _ in 0..count {
        let channel = match endpoint.connect_with_connector(configured_connector()).await {
            Ok(channel) => channel,
            Err(cause) => {
                error = Some(root_cause_message(&cause));
                endpoint.connect_with_connector_lazy(configured_connector())
            }
        };
        clients.push(KvClient::new(channel).max_decoding_message_size(usize::MAX));
    }
    Ok((clients, error))
}

/// Returns incompressible bytes that are not valid UTF-8.
pub(super) fn random_bytes(count: usize) -> Bytes {
    const SEED: u64 = 0x00c0_7e71_e000_0001;
    let mut bytes = vec![0; count];
    StdRng::seed_from_u64(SEED).fill_bytes(&mut bytes);
    bytes.into()
}

impl BenchTarget for ClusterTarget {
    type Client = ClusterBenchClient;

    fn new_client(&self, index: usize) -> ClusterBenchClient {
        let rng = StdRng::seed_from_u64(index as u64);
        let cluster = self.clone();
        let client = self.clients[0][0].clone();
        let mut caller =
            ClusterBenchClient { cluster, client, index, node: 0, rng, hit_back_pressure: false };
        caller.switch_to_node(index % self.clients.len());
        caller
    }
}

/// A simulated client that sends one request at a time to a [`ClusterTarget`].
pub struct ClusterBenchClient {
    cluster: ClusterTarget,
    client: KvClient<Channel>,
    index: usize,
    node: usize,
    rng: StdRng,
    hit_back_pressure: bool,
}

impl BenchClient for ClusterBenchClient {
    async fn execute(&mut self, operation: BenchOp) -> Result<OpSuccess, OpError> {
        let nodes = self.cluster.clients.len();
        let mut home_node = self.node;
        let mut attempts = 1;
        let result = loop {
            let error = match self.try_operation(operation).await {
                Ok(done) => break Ok(OpSuccess { retried: attempts > 1, ..done }),
                Err(status) => AttemptError::from_status(&status),
            };
            if attempts == nodes || !should_fail_over(&error) {
                break Err(classify_failure(&error));
            }
            attempts += 1;
            self.switch_to_node((self.node + 1) % nodes);
            if error.source != ErrorSource::Node {
                home_node = self.node;
            }
        };
        // Return to a node that is still reachable, so that the load stays evenly spread.
        if self.node != home_node {
            self.switch_to_node(home_node);
        }
        result
    }

    fn hit_back_pressure(&self) -> bool {
        self.hit_back_pressure
    }
}

impl ClusterBenchClient {
    fn switch_to_node(&mut self, node: usize) {
        let clients = &self.cluster.clients[node];
        // Assign each node's workers to that node's connections in round-robin order.
        let connection = self.index / self.cluster.clients.len();
        self.client = clients[connection % clients.len()].clone();
        self.node = node;
    }

    async fn try_operation(&mut self, operation: BenchOp) -> Result<OpSuccess, Status> {
        let result = match operation.kind {
            OpKind::Put => self.put(operation.key).await,
            OpKind::Get => self.get(operation.key).await,
        };
        self.hit_back_pressure =
            result.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted);
        result
    }

    async fn put(&mut self, key: u64) -> Result<OpSuccess, Status> {
        let options = &self.cluster.options;
        let offset = self.rng.random_range(0..MAX_VALUE_OFFSET);
        let value = self.cluster.values.slice(offset..offset + options.value_bytes);
        let message = v1::PutRequest {
            key: format_key(key),
            data: Some(v1::put_request::Data::ValueBytes(value)),
            level: level_to_proto(options.level),
            write_quorum: options.write_quorum,
            keyspace: options.keyspace.clone(),
            ..v1::PutRequest::default()
        };
        let value_bytes = options.value_bytes as u64;
        self.client.put(authenticated_request(message, options.timeout)).await?;
        self.cluster.written.insert(key);
        Ok(OpSuccess { value_bytes, ..OpSuccess::default() })
    }

    async fn get(&mut self, key: u64) -> Result<OpSuccess, Status> {
        let options = &self.cluster.options;
        let message = v1::GetRequest {
            key: format_key(key),
            level: level_to_proto(options.level),
            read_quorum: options.read_quorum,
            keyspace: options.keyspace.clone(),
            ..v1::GetRequest::default()
        };
        // Check before sending, because a read need not see a concurrent write.
        let was_written = self.cluster.written.contains(key);
        match self.client.get(authenticated_request(message, options.timeout)).await {
            Ok(result) => {
                let value = result.into_inner().data.map(Bytes::from);
                let value_bytes = value.map_or(0, |value| value.len() as u64);
                Ok(OpSuccess { value_bytes, ..OpSuccess::default() })
            }
            // An unknown keyspace has the same gRPC code as a missing key.
            Err(status)
                if status.metadata().get(CODE_TRAILER).is_some_and(|it| it == NOT_FOUND) =>
            {
                Ok(OpSuccess { missing: was_written, ..OpSuccess::default() })
            }
            Err(status) => Err(status),
        }
    }
}

/// Formats a key number as a 16-byte key.
pub(super) fn format_key(key: u64) -> String {
    format!("key-{key:012}")
}

/// Returns whether to retry an operation on the next node.
///
/// An unknown outcome is retried, because writing a random value twice is harmless. Overload is
/// not retried, because a benchmark should report it.
fn should_fail_over(error: &AttemptError) -> bool {
    let may_succeed_elsewhere =
        matches!(error.code, Code::Unavailable | Code::Unknown | Code::DeadlineExceeded);
    error.source != ErrorSource::Node || (may_succeed_elsewhere && error.error_code != "overloaded")
}

/// Classifies a failure by its gRPC code and by the request outcome that the node reported, such as
/// `not-attempted` or `unknown`.
fn classify_failure(error: &AttemptError) -> OpError {
    let outcome_name = match (error.outcome, error.source) {
        (Some(outcome), _) => outcome.name(),
        (None, ErrorSource::Node) => "outcome not reported",
        (None, ErrorSource::NoResponse | ErrorSource::NoConnection) => "no response",
    };
    OpError { kind: format!("{:?}, {outcome_name}", error.code), message: error.message.clone() }
}

#[cfg(test)]
mod tests;
