//! A cluster as a target: the generated client over few connections.
//!
//! Caller i uses node i modulo the nodes. When the connection to it breaks, the caller moves on to
//! the next node and stays there, as a client with a list of nodes would; the operation that met
//! the break counts as failed unless a retry elsewhere is asked for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::TypedValueParser;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::cli::bench::{Action, Caller, Done, Failed, Step, Target};
use crate::cli::connection::{connector, endpoint, request};
use crate::client::level_number;
use crate::client::{Heard, Witness, root_cause};
use crate::proto::v1;
use crate::proto::v1::kv_client::KvClient;
use crate::protocol::quorum::level::Level;

/// Flow-control windows, so that values of the default limit go without a pause.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Random bytes from which values are cut at different places.
const VALUE_VARIETY_BYTES: usize = 4096;

/// Options that all operations of a load have, as `coterie bench` takes them.
#[derive(Clone, Debug, clap::Args)]
pub struct CallOptions {
    /// Bytes of a value.
    #[arg(skip)]
    pub value_bytes: usize,
    /// How long an operation may take; the node's own limit when absent.
    #[arg(skip)]
    pub timeout: Option<Duration>,
    /// Replicas that must answer: one, quorum or all.
    #[arg(long)]
    pub level: Option<Level>,
    /// Replicas that must answer a read, by number.
    #[arg(short, long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    pub r: u32,
    /// Replicas that must acknowledge a write, by number.
    #[arg(short, long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    pub w: u32,
    /// The keyspace's name; empty for the default one.
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(help = "The keyspace, which may be a strong one, and keeps what is written [default: \
                  one of its own, which is dropped at the end]")]
    pub keyspace: String,
    /// Connections to each node.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1024).map(usize::from))]
    pub connections: usize,
    /// Try once on another node what was not attempted or lost its connection.
    #[arg(long)]
    pub retry_elsewhere: bool,
}

/// A cluster to put load on.
#[derive(Clone)]
pub struct Cluster {
    /// By node, then by connection.
    clients: Arc<[Vec<KvClient<Channel>>]>,
    options: Arc<CallOptions>,
    values: Bytes,
}

impl Cluster {
    /// Connects to the nodes (`host:port`). One that cannot be reached is connected to later; its
    /// callers begin with errors.
    ///
    /// # Errors
    /// When no node can be reached, or one is no `host:port`: in one line.
    pub async fn connect(nodes: &[String], options: CallOptions) -> Result<Self, String> {
        let mut clients = Vec::new();
        let mut unreached = Vec::new();
        for node in nodes {
            let (channels, error) = channels(node, options.connections.max(1)).await?;
            clients.push(channels);
            unreached.extend(error.map(|error| format!("{node} ({error})")));
        }
        if unreached.len() == nodes.len() {
            return Err(format!("cannot reach {}", unreached.join(", ")));
        }
        let values = random_bytes(options.value_bytes + VALUE_VARIETY_BYTES);
        Ok(Cluster { clients: clients.into(), options: Arc::new(options), values })
    }
}

/// Clients of one node, and why it could not be reached now, if so.
async fn channels(
    node: &str,
    count: usize,
) -> Result<(Vec<KvClient<Channel>>, Option<String>), String> {
    let endpoint = endpoint(node).map_err(|failure| failure.to_string())?;
    let endpoint = endpoint
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let mut clients = Vec::new();
    let mut error = None;
    for _ in 0..count {
        let channel = match endpoint.connect_with_connector(connector()).await {
            Ok(channel) => channel,
            Err(cause) => {
                error = Some(root_cause(&cause));
                endpoint.connect_with_connector_lazy(connector())
            }
        };
        clients.push(KvClient::new(channel).max_decoding_message_size(usize::MAX));
    }
    Ok((clients, error))
}

/// Bytes that are neither compressible nor text.
fn random_bytes(count: usize) -> Bytes {
    const SEED: u64 = 0x00c0_7e71_e000_0001;
    let mut bytes = vec![0; count];
    StdRng::seed_from_u64(SEED).fill_bytes(&mut bytes);
    bytes.into()
}

impl Target for Cluster {
    type Caller = ClusterCaller;

    fn caller(&self, index: usize) -> ClusterCaller {
        let random = StdRng::seed_from_u64(index as u64);
        let cluster = self.clone();
        let client = self.clients[0][0].clone();
        let mut caller = ClusterCaller { cluster, client, index, node: 0, random };
        caller.use_node(index % self.clients.len());
        caller
    }
}

/// One user of a cluster.
pub struct ClusterCaller {
    cluster: Cluster,
    client: KvClient<Channel>,
    index: usize,
    node: usize,
    random: StdRng,
}

impl Caller for ClusterCaller {
    async fn call(&mut self, step: Step) -> Result<Done, Failed> {
        let status = match self.attempt(step).await {
            Ok(done) => return Ok(done),
            Err(status) => status,
        };
        let heard = Heard::of(&status);
        let own = self.node;
        let lost = heard.witness != Witness::Node;
        let retry = self.cluster.options.retry_elsewhere && (lost || heard.is_safe_elsewhere());
        if lost || retry {
            self.use_node((own + 1) % self.cluster.clients.len());
        }
        if !retry {
            return Err(failed(&heard));
        }
        let answer = self.attempt(step).await;
        if !lost {
            // The node lives and may serve the next operation; only this one went elsewhere.
            self.use_node(own);
        }
        match answer {
            Ok(done) => Ok(Done { retried: true, ..done }),
            Err(status) => Err(failed(&Heard::of(&status))),
        }
    }
}

impl ClusterCaller {
    fn use_node(&mut self, node: usize) {
        let clients = &self.cluster.clients[node];
        // Callers of the same node take its connections in turn.
        let turn = self.index / self.cluster.clients.len();
        self.client = clients[turn % clients.len()].clone();
        self.node = node;
    }

    async fn attempt(&mut self, step: Step) -> Result<Done, Status> {
        match step.action {
            Action::Put => self.put(step.key).await,
            Action::Get => self.get(step.key).await,
        }
    }

    async fn put(&mut self, key: u64) -> Result<Done, Status> {
        let options = &self.cluster.options;
        let from = self.random.random_range(0..VALUE_VARIETY_BYTES);
        let value = self.cluster.values.slice(from..from + options.value_bytes);
        let message = v1::PutRequest {
            key: key_text(key),
            data: Some(v1::put_request::Data::ValueBytes(value)),
            level: level_number(options.level),
            w: options.w,
            keyspace: options.keyspace.clone(),
            ..v1::PutRequest::default()
        };
        let value_bytes = options.value_bytes as u64;
        self.client.put(request(message, options.timeout)).await?;
        Ok(Done { value_bytes, ..Done::default() })
    }

    async fn get(&mut self, key: u64) -> Result<Done, Status> {
        let options = &self.cluster.options;
        let message = v1::GetRequest {
            key: key_text(key),
            level: level_number(options.level),
            r: options.r,
            keyspace: options.keyspace.clone(),
            ..v1::GetRequest::default()
        };
        match self.client.get(request(message, options.timeout)).await {
            Ok(answer) => {
                let value = answer.into_inner().data.map(Bytes::from);
                let value_bytes = value.map_or(0, |value| value.len() as u64);
                Ok(Done { value_bytes, ..Done::default() })
            }
            Err(status) if status.code() == Code::NotFound => {
                Ok(Done { missing: true, ..Done::default() })
            }
            Err(status) => Err(status),
        }
    }
}

/// The key of a number: 16 bytes.
fn key_text(key: u64) -> String {
    format!("key-{key:012}")
}

/// The kind of a failure: the gRPC code, and the outcome that the node told.
fn failed(heard: &Heard) -> Failed {
    let known = match (heard.outcome, heard.witness) {
        (Some(outcome), _) => outcome.name(),
        (None, Witness::Node) => "no outcome told",
        (None, Witness::Loss | Witness::NoConnection) => "no answer",
    };
    Failed { kind: format!("{:?}, {known}", heard.code), message: heard.message.clone() }
}

#[cfg(test)]
mod tests;
