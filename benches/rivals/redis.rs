//! A Redis server process, and a minimal RESP2 client as a benchmark target.
//!
//! Each caller has its own connection, and pipelines several commands before it reads their
//! replies.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use coterie::cli::bench::{BenchClient, BenchOp, BenchTarget, OpError, OpKind, OpSuccess};
use coterie_test_support::bench::process::{ChildGuard, CpuTime, wait_until};
use coterie_test_support::ports::free_address;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::{AnyError, format_key, value_for_caller};

/// Number of commands per pipeline. They address consecutive keys.
pub(crate) const PIPELINE_DEPTH: u64 = 16;

/// A Redis server that syncs every write. Dropping it kills the server and deletes its data.
pub(crate) struct RedisServer {
    pub(crate) address: SocketAddr,
    process: ChildGuard,
    _directory: TempDir,
}

impl RedisServer {
    /// Starts the server and waits until it accepts connections.
    pub(crate) async fn start(binary: &Path) -> Result<Self, AnyError> {
        let address = free_address();
        let directory = tempfile::tempdir()?;
        let mut command = Command::new(binary);
        command
            .args(["--bind", "127.0.0.1", "--port", &address.port().to_string()])
            .args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let child = command.spawn().map_err(|error| format!("{}: {error}", binary.display()))?;
        let redis = RedisServer { address, process: ChildGuard(child), _directory: directory };
        wait_until("Redis did not become ready", async || {
            TcpStream::connect(address).await.is_ok()
        })
        .await?;
        Ok(redis)
    }

    pub(crate) fn cpu_time(&self) -> Result<CpuTime, AnyError> {
        CpuTime::of_process(self.process.0.id())
    }
}

/// A benchmark target for servers that support RESP.
pub(crate) struct RespTarget {
    pub(crate) servers: Vec<SocketAddr>,
    /// The keyspace to `SELECT`, or `None` for the connection's default.
    pub(crate) keyspace: Option<&'static str>,
    pub(crate) value_bytes: usize,
}

impl BenchTarget for RespTarget {
    type Client = PipelinedCaller;

    fn new_client(&self, index: usize) -> PipelinedCaller {
        let server = self.servers[index % self.servers.len()];
        let value = value_for_caller(index, self.value_bytes);
        PipelinedCaller { server, keyspace: self.keyspace, value, stream: None }
    }
}

/// One benchmark caller, which sends pipelined RESP commands over its own connection.
pub(crate) struct PipelinedCaller {
    server: SocketAddr,
    keyspace: Option<&'static str>,
    value: Bytes,
    stream: Option<BufReader<TcpStream>>,
}

impl BenchClient for PipelinedCaller {
    async fn execute(&mut self, step: BenchOp) -> Result<OpSuccess, OpError> {
        self.send(step).await.map_err(|error| {
            self.stream = None;
            OpError { kind: format!("{:?}", error.kind()), message: error.to_string() }
        })
    }
}

impl PipelinedCaller {
    async fn send(&mut self, BenchOp { kind, key: block }: BenchOp) -> io::Result<OpSuccess> {
        let mut commands = Vec::new();
        for number in block * PIPELINE_DEPTH..(block + 1) * PIPELINE_DEPTH {
            let key = format_key(number);
            match kind {
                OpKind::Put => write_command(&mut commands, &[b"SET", key.as_bytes(), &self.value]),
                OpKind::Get => write_command(&mut commands, &[b"GET", key.as_bytes()]),
            }
        }
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => open_connection(self.server, self.keyspace).await?,
        };
        let stream = self.stream.insert(stream);
        stream.write_all(&commands).await?;
        let mut done = OpSuccess::default();
        for _ in 0..PIPELINE_DEPTH {
            match (kind, read_reply(stream).await?) {
                (OpKind::Put, _) => done.value_bytes += self.value.len() as u64,
                (OpKind::Get, Some(bytes)) => done.value_bytes += bytes as u64,
                (OpKind::Get, None) => done.missing = true,
            }
        }
        Ok(done)
    }
}

async fn open_connection(
    server: SocketAddr,
    keyspace: Option<&'static str>,
) -> io::Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    if let Some(keyspace) = keyspace {
        let mut command = Vec::new();
        write_command(&mut command, &[b"SELECT", keyspace.as_bytes()]);
        stream.write_all(&command).await?;
        read_reply(&mut stream).await?;
    }
    Ok(stream)
}

fn write_command(commands: &mut Vec<u8>, arguments: &[&[u8]]) {
    commands.extend_from_slice(format!("*{}\r\n", arguments.len()).as_bytes());
    for argument in arguments {
        commands.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        commands.extend_from_slice(argument);
        commands.extend_from_slice(b"\r\n");
    }
}

/// Reads one RESP reply. Returns the length of a bulk string, or `None` for `+OK` and for a null
/// reply.
async fn read_reply(stream: &mut BufReader<TcpStream>) -> io::Result<Option<usize>> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let header = line.trim_end();
    if matches!(header, "+OK" | "$-1") {
        return Ok(None);
    }
    let length: Option<usize> = header.strip_prefix('$').and_then(|digits| digits.parse().ok());
    let length = length.ok_or_else(|| {
        io::Error::other(format!("the server sent an unexpected RESP reply: {header}"))
    })?;
    let mut value = vec![0; length + b"\r\n".len()];
    stream.read_exact(&mut value).await?;
    Ok(Some(length))
}
