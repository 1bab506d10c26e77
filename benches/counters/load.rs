//! A closed loop of Redis pipelines on one request path.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;

use crate::compare::resp::{Connection, encode_command};

const CONNECTIONS: usize = 48;
const VALUE_BYTES: usize = 100;

/// Each connection cycles through its own keys. They are few, because callgrind must write them
/// all.
const KEYS_PER_CONNECTION: usize = 64;

/// How long the last replies may take after the load has ended.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of keyspace and of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestPath {
    QuorumWrite,
    QuorumRead,
    StrongWrite,
    StrongRead,
}

impl RequestPath {
    /// Each write precedes the read that needs its keys.
    pub(super) const ALL: [RequestPath; 4] =
        [Self::QuorumWrite, Self::QuorumRead, Self::StrongWrite, Self::StrongRead];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::QuorumWrite => "Quorum write",
            Self::QuorumRead => "Quorum read",
            Self::StrongWrite => "Strong write",
            Self::StrongRead => "Strong read",
        }
    }

    fn keyspace(self) -> &'static str {
        if matches!(self, Self::StrongWrite | Self::StrongRead) { "strong" } else { "default" }
    }

    fn encode(self, key_number: usize, buffer: &mut Vec<u8>) {
        let key = format!("key:{key_number:012}");
        match self {
            Self::QuorumWrite | Self::StrongWrite => {
                encode_command(buffer, &[b"SET", key.as_bytes(), &[b'v'; VALUE_BYTES]]);
            }
            Self::QuorumRead | Self::StrongRead => {
                encode_command(buffer, &[b"GET", key.as_bytes()]);
            }
        }
    }
}

/// The connections of one path, spread evenly over the nodes.
pub(super) struct Load {
    clients: Vec<Client>,
}

struct Client {
    connection: Connection,
    /// The encoded pipelines, which together cover the client's keys.
    pipelines: Vec<Vec<u8>>,
    commands_per_pipeline: u64,
}

impl Load {
    pub(super) async fn connect(
        nodes: &[SocketAddr],
        path: RequestPath,
        pipeline: usize,
    ) -> Result<Load> {
        let keys = KEYS_PER_CONNECTION.next_multiple_of(pipeline);
        let encode_pipeline = |first_key: usize| {
            let mut buffer = Vec::new();
            (first_key..first_key + pipeline).for_each(|key| path.encode(key, &mut buffer));
            buffer
        };
        let mut clients = Vec::new();
        for (index, node) in nodes.iter().cycle().take(CONNECTIONS).enumerate() {
            let first_keys = (index * keys..(index + 1) * keys).step_by(pipeline);
            clients.push(Client {
                connection: Connection::open(*node, Some(path.keyspace())).await?,
                pipelines: first_keys.map(encode_pipeline).collect(),
                commands_per_pipeline: pipeline as u64,
            });
        }
        Ok(Load { clients })
    }

    /// Sends one command for every key. On a write path, this creates the keys.
    pub(super) async fn warm_up(&mut self) -> Result<()> {
        let pipelines = self.clients.first().map_or(0, |client| client.pipelines.len());
        self.run(pipelines, Duration::ZERO).await.map(drop)
    }

    /// Sends commands for `duration`, and returns their number once all have been answered.
    pub(super) async fn run_for(&mut self, duration: Duration) -> Result<u64> {
        self.run(1, duration).await
    }

    /// Sends at least `min_pipelines` on each connection, and continues until `duration` is over.
    async fn run(&mut self, min_pipelines: usize, duration: Duration) -> Result<u64> {
        let end = Instant::now() + duration;
        let mut tasks = JoinSet::new();
        for client in self.clients.drain(..) {
            let sending = client.send_until(min_pipelines, end);
            tasks.spawn(tokio::time::timeout(duration + REPLY_TIMEOUT, sending));
        }
        let mut operations = 0;
        while let Some(result) = tasks.join_next().await {
            let (client, sent) = result?.context("a node did not reply")??;
            self.clients.push(client);
            operations += sent;
        }
        Ok(operations)
    }
}

impl Client {
    /// Returns the client and the number of commands that it has sent.
    async fn send_until(mut self, min_pipelines: usize, end: Instant) -> Result<(Client, u64)> {
        let mut sent = 0;
        while sent < min_pipelines || Instant::now() < end {
            let commands = &self.pipelines[sent % self.pipelines.len()];
            let all_found = self.connection.pipeline(commands, self.commands_per_pipeline).await?;
            ensure!(all_found, "a key that was written is missing");
            sent += 1;
        }
        let commands = sent as u64 * self.commands_per_pipeline;
        Ok((self, commands))
    }
}
