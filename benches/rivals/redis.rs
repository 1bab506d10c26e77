//! Redis: its server, and its protocol (RESP2) as a target, as much of both as a load needs. A
//! caller has a connection of its own, and sends several commands before it reads their replies.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use coterie::cli::bench::{Action, Caller, Done, Failed, Step, Target};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::process::{CpuTime, Owned, free_address, until};
use crate::{AnyError, key, value};

/// Commands that a caller sends at once: those for as many keys that follow one another.
pub(crate) const DEPTH: u64 = 16;

/// One server, which syncs every write. It is killed, and its data deleted, when dropped.
pub(crate) struct Redis {
    pub(crate) address: SocketAddr,
    process: Owned,
    _directory: TempDir,
}

impl Redis {
    /// Starts the server and waits until it serves.
    pub(crate) async fn start(program: &Path) -> Result<Self, AnyError> {
        let address = free_address()?;
        let directory = tempfile::tempdir()?;
        let mut command = Command::new(program);
        command
            .args(["--bind", "127.0.0.1", "--port", &address.port().to_string()])
            .args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let started = command.spawn().map_err(|error| format!("{}: {error}", program.display()))?;
        let redis = Redis { address, process: Owned(started), _directory: directory };
        until("Redis does not serve", async || TcpStream::connect(address).await.is_ok()).await?;
        Ok(redis)
    }

    pub(crate) fn cpu_time(&self) -> Result<CpuTime, AnyError> {
        CpuTime::of(self.process.0.id())
    }
}

/// Servers that speak the protocol.
pub(crate) struct Pipelines {
    pub(crate) servers: Vec<SocketAddr>,
    /// Chosen by `SELECT`; that in which connections begin when absent.
    pub(crate) keyspace: Option<&'static str>,
    pub(crate) value_bytes: usize,
}

impl Target for Pipelines {
    type Caller = Pipeline;

    fn caller(&self, index: usize) -> Pipeline {
        let server = self.servers[index % self.servers.len()];
        let value = value(index, self.value_bytes);
        Pipeline { server, keyspace: self.keyspace, value, stream: None }
    }
}

/// One user of a server.
pub(crate) struct Pipeline {
    server: SocketAddr,
    keyspace: Option<&'static str>,
    value: Bytes,
    stream: Option<BufReader<TcpStream>>,
}

impl Caller for Pipeline {
    async fn call(&mut self, step: Step) -> Result<Done, Failed> {
        self.send(step).await.map_err(|error| {
            self.stream = None;
            Failed { kind: format!("{:?}", error.kind()), message: error.to_string() }
        })
    }
}

impl Pipeline {
    async fn send(&mut self, Step { action, key: block }: Step) -> io::Result<Done> {
        let mut commands = Vec::new();
        for number in block * DEPTH..(block + 1) * DEPTH {
            let key = key(number);
            match action {
                Action::Put => write(&mut commands, &[b"SET", key.as_bytes(), &self.value]),
                Action::Get => write(&mut commands, &[b"GET", key.as_bytes()]),
            }
        }
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => open(self.server, self.keyspace).await?,
        };
        let stream = self.stream.insert(stream);
        stream.write_all(&commands).await?;
        let mut done = Done::default();
        for _ in 0..DEPTH {
            match (action, reply(stream).await?) {
                (Action::Put, _) => done.value_bytes += self.value.len() as u64,
                (Action::Get, Some(bytes)) => done.value_bytes += bytes as u64,
                (Action::Get, None) => done.missing = true,
            }
        }
        Ok(done)
    }
}

async fn open(
    server: SocketAddr,
    keyspace: Option<&'static str>,
) -> io::Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    if let Some(keyspace) = keyspace {
        let mut command = Vec::new();
        write(&mut command, &[b"SELECT", keyspace.as_bytes()]);
        stream.write_all(&command).await?;
        reply(&mut stream).await?;
    }
    Ok(stream)
}

fn write(commands: &mut Vec<u8>, words: &[&[u8]]) {
    commands.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        commands.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        commands.extend_from_slice(word);
        commands.extend_from_slice(b"\r\n");
    }
}

/// Reads a reply; the bytes of its value, if it has one.
async fn reply(stream: &mut BufReader<TcpStream>) -> io::Result<Option<usize>> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let told = line.trim_end();
    if matches!(told, "+OK" | "$-1") {
        return Ok(None);
    }
    let length: Option<usize> = told.strip_prefix('$').and_then(|digits| digits.parse().ok());
    let length = length.ok_or_else(|| io::Error::other(format!("an unexpected reply: {told}")))?;
    let mut value = vec![0; length + b"\r\n".len()];
    stream.read_exact(&mut value).await?;
    Ok(Some(length))
}
