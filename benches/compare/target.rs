//! Connects the load generator of `coterie bench` to each system.

use std::net::SocketAddr;
use std::sync::LazyLock;

use anyhow::Result;
use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use coterie_client::{Client, Keyspace};
use coterie_proto::v1;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tonic::transport::Channel;

use crate::compare::cluster::grpc_channel;
use crate::compare::etcd::EtcdClient;
use crate::compare::kv::KvClient;
use crate::compare::plan::{ClientKind, Product, System, VALUE_BYTES};
use crate::compare::resp::{Connection, encode_command};

/// Values start at a random offset below this in a random buffer, so they cannot be compressed.
const DISTINCT_VALUES: usize = 1 << 20;

/// The clients of one system.
#[derive(Clone)]
pub(super) enum Target {
    /// A client of each node. A caller sends its operations to the nodes in turn.
    Coterie { nodes: Vec<KvClient>, system: System },
    /// The same for the members of etcd.
    Etcd(Vec<EtcdClient>),
    /// One client that all callers share, as the tasks of an application do.
    Batching(Keyspace),
    /// Each caller opens a connection to one of the servers. Each of its operations is a pipeline,
    /// and the key number selects a block of `depth` keys.
    Resp { servers: Vec<SocketAddr>, system: System, depth: u64 },
}

impl Target {
    /// Creates clients that connect when they are first used. Only Redis clients use `depth`.
    pub(super) fn new(system: System, servers: Vec<SocketAddr>, depth: u64) -> Result<Target> {
        Ok(match system.client {
            ClientKind::Grpc => {
                let channels = servers.into_iter().map(grpc_channel);
                let channels = channels.collect::<Result<Vec<Channel>>>()?.into_iter();
                if system.product == Product::Etcd {
                    Target::Etcd(channels.map(EtcdClient::new).collect())
                } else {
                    Target::Coterie { nodes: channels.map(KvClient::new).collect(), system }
                }
            }
            ClientKind::Batching => {
                let nodes = servers.iter().map(SocketAddr::to_string);
                let client = Client::builder().nodes(nodes).connect()?;
                Target::Batching(client.keyspace(system.keyspace.name()))
            }
            ClientKind::Resp => Target::Resp { servers, system, depth },
        })
    }
}

impl BenchTarget for Target {
    type Client = Caller;

    fn new_client(&self, index: usize) -> Caller {
        Caller { target: self.clone(), position: index, connection: None }
    }
}

/// One caller, which has one operation in flight.
pub(super) struct Caller {
    target: Target,
    /// Selects a server. It starts at the caller's index, and advances with each operation.
    position: usize,
    /// The Redis connection, once it is open.
    connection: Option<Connection>,
}

impl BenchClient for Caller {
    async fn execute(&mut self, operation: BenchOp) -> Result<OpSuccess, OpError> {
        match self.send(operation).await {
            Ok(found) => Ok(OpSuccess { missing: !found, ..OpSuccess::default() }),
            Err(error) => Err(OpError { kind: "error".to_owned(), message: error.to_string() }),
        }
    }

    /// Makes the preload retry every error, because a new cluster may still be electing leaders.
    fn hit_back_pressure(&self) -> bool {
        true
    }
}

impl Caller {
    /// Sends an operation. Returns `false` if it read a key that does not exist.
    async fn send(&mut self, BenchOp { kind, key }: BenchOp) -> Result<bool> {
        let position = self.position;
        self.position += 1;
        Ok(match &mut self.target {
            Target::Coterie { nodes, system } => {
                let node = position % nodes.len();
                call_coterie(&mut nodes[node], *system, kind, format_key(key)).await?
            }
            Target::Etcd(members) => {
                let member = position % members.len();
                let client = &mut members[member];
                match kind {
                    OpKind::Get => client.get(format_key(key)).await?,
                    OpKind::Put => {
                        client.put(format_key(key), random_value()).await.map(|()| true)?
                    }
                }
            }
            Target::Batching(keyspace) => match kind {
                OpKind::Get => keyspace.get(format_key(key)).await?.is_some(),
                OpKind::Put => keyspace.put(format_key(key), random_value()).await.map(|_| true)?,
            },
            Target::Resp { servers, system, depth } => {
                let server = servers[position % servers.len()];
                // After an error, replies may be unread, so the connection is not put back.
                let mut connection = match self.connection.take() {
                    Some(connection) => connection,
                    None => Connection::open(server, system.keyspace.selector()).await?,
                };
                let mut commands = encode_pipeline(kind, key, *depth);
                let mut replies = *depth;
                if system.quorum > 0 {
                    let replicas = (system.quorum - 1).to_string();
                    encode_command(&mut commands, &[b"WAIT", replicas.as_bytes(), b"0"]);
                    replies += 1;
                }
                let found = connection.pipeline(&commands, replies).await?;
                self.connection = Some(connection);
                found
            }
        })
    }
}

/// Sends one operation as one gRPC call. Returns `false` if it read a key that does not exist.
async fn call_coterie(
    node: &mut KvClient,
    system: System,
    kind: OpKind,
    key: String,
) -> Result<bool> {
    let keyspace = system.keyspace.name().to_owned();
    match kind {
        OpKind::Get => {
            let request =
                v1::GetRequest { key, keyspace, read_quorum: system.quorum, ..Default::default() };
            Ok(node.get(request).await?.is_some())
        }
        OpKind::Put => {
            let data = Some(v1::put_request::Data::ValueBytes(random_value()));
            node.put(v1::PutRequest {
                key,
                data,
                keyspace,
                write_quorum: system.quorum,
                ..Default::default()
            })
            .await?;
            Ok(true)
        }
    }
}

pub(super) fn random_value() -> Bytes {
    static BUFFER: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut buffer = vec![0; DISTINCT_VALUES + VALUE_BYTES];
        StdRng::seed_from_u64(0).fill_bytes(&mut buffer);
        buffer
    });
    let start: usize = rand::random_range(0..DISTINCT_VALUES);
    Bytes::from_static(&BUFFER[start..start + VALUE_BYTES])
}

fn encode_pipeline(kind: OpKind, block: u64, depth: u64) -> Vec<u8> {
    let mut commands = Vec::new();
    for key in (block * depth..(block + 1) * depth).map(format_key) {
        let key = key.as_bytes();
        match kind {
            OpKind::Get => encode_command(&mut commands, &[b"GET", key]),
            OpKind::Put => encode_command(&mut commands, &[b"SET", key, &random_value()]),
        }
    }
    commands
}

/// Formats a key number as a 16-byte key, such as `key-000000000042`.
pub(super) fn format_key(number: u64) -> String {
    format!("key-{number:012}")
}
