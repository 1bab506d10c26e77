//! Connects the load generator of `coterie bench` to each system.

use std::net::SocketAddr;

use anyhow::Result;
use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use coterie_client::{Client, Keyspace};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::compare::etcd::EtcdClient;
use crate::compare::plan::{PIPELINE_DEPTH, System};
use crate::compare::resp::{Connection, SharedConnection, encode_command};

/// Values start at a random offset below this in a random buffer, so they cannot be compressed.
const DISTINCT_VALUES: usize = 1 << 20;

/// The clients of one system.
#[derive(Clone)]
pub(super) struct Target {
    /// The callers are assigned to these routes in turn.
    routes: Vec<Route>,
    values: Bytes,
}

/// How a caller sends its operations.
#[derive(Clone)]
enum Route {
    Coterie(Keyspace),
    Etcd(EtcdClient),
    Valkey(SharedConnection),
    /// The caller opens its own connection. Each of its operations is a pipeline, and the key
    /// number selects a block of [`PIPELINE_DEPTH`] keys.
    Pipelined {
        server: SocketAddr,
        keyspace: Option<&'static str>,
    },
}

impl Target {
    /// Creates a target whose callers share one client, as the tasks of an application do.
    pub(super) async fn shared(
        system: System,
        servers: &[SocketAddr],
        value_bytes: usize,
    ) -> Result<Target> {
        let routes = match system.keyspace() {
            Some(keyspace) => {
                let nodes = servers.iter().map(SocketAddr::to_string);
                vec![Route::Coterie(Client::builder().nodes(nodes).connect()?.keyspace(keyspace))]
            }
            None if system == System::Etcd => {
                let route = |member: &SocketAddr| EtcdClient::new(*member).map(Route::Etcd);
                servers.iter().map(route).collect::<Result<_>>()?
            }
            None => vec![Route::Valkey(SharedConnection::open(servers[0]).await?)],
        };
        let mut values = vec![0; DISTINCT_VALUES + value_bytes];
        StdRng::seed_from_u64(0).fill_bytes(&mut values);
        Ok(Target { routes, values: values.into() })
    }

    /// Returns a target with the same values, whose callers pipeline RESP commands.
    pub(super) fn to_pipelined(&self, system: System, servers: &[SocketAddr]) -> Target {
        let servers = if system == System::Valkey { &servers[..1] } else { servers };
        let keyspace = system.keyspace();
        let routes = servers.iter().map(|&server| Route::Pipelined { server, keyspace }).collect();
        Target { routes, values: self.values.clone() }
    }
}

impl BenchTarget for Target {
    type Client = Caller;

    fn new_client(&self, index: usize) -> Caller {
        Caller {
            route: self.routes[index % self.routes.len()].clone(),
            connection: None,
            values: Values {
                buffer: self.values.clone(),
                rng: StdRng::seed_from_u64(index as u64),
            },
        }
    }
}

/// One caller, which has one operation in flight.
pub(super) struct Caller {
    route: Route,
    /// The connection of a pipelining caller, once it is open.
    connection: Option<Connection>,
    values: Values,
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
        let values = &mut self.values;
        Ok(match (&mut self.route, kind) {
            (Route::Coterie(keyspace), OpKind::Get) => {
                keyspace.get(format_key(key)).await?.is_some()
            }
            (Route::Coterie(keyspace), OpKind::Put) => {
                keyspace.put(format_key(key), values.choose()).await.map(|_| true)?
            }
            (Route::Etcd(client), OpKind::Get) => client.get(format_key(key)).await?,
            (Route::Etcd(client), OpKind::Put) => {
                client.put(format_key(key), values.choose()).await.map(|()| true)?
            }
            (Route::Valkey(connection), OpKind::Get) => {
                connection.call(&[b"GET", format_key(key).as_bytes()]).await?
            }
            (Route::Valkey(connection), OpKind::Put) => {
                connection.call(&[b"SET", format_key(key).as_bytes(), &values.choose()]).await?
            }
            (Route::Pipelined { server, keyspace }, _) => {
                // After an error, replies may be unread, so the connection is not put back.
                let mut connection = match self.connection.take() {
                    Some(connection) => connection,
                    None => Connection::open(*server, *keyspace).await?,
                };
                let commands = encode_pipeline(kind, key, values);
                let found = connection.pipeline(&commands, PIPELINE_DEPTH).await?;
                self.connection = Some(connection);
                found
            }
        })
    }
}

struct Values {
    buffer: Bytes,
    rng: StdRng,
}

impl Values {
    fn choose(&mut self) -> Bytes {
        let start = self.rng.random_range(0..DISTINCT_VALUES);
        self.buffer.slice(start..start + self.buffer.len() - DISTINCT_VALUES)
    }
}

fn encode_pipeline(kind: OpKind, block: u64, values: &mut Values) -> Vec<u8> {
    let mut commands = Vec::new();
    for key in (block * PIPELINE_DEPTH..(block + 1) * PIPELINE_DEPTH).map(format_key) {
        let key = key.as_bytes();
        match kind {
            OpKind::Get => encode_command(&mut commands, &[b"GET", key]),
            OpKind::Put => encode_command(&mut commands, &[b"SET", key, &values.choose()]),
        }
    }
    commands
}

/// Formats a key number as a 16-byte key, such as `key-000000000042`.
fn format_key(number: u64) -> String {
    format!("key-{number:012}")
}
