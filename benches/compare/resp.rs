//! Minimal RESP2 clients: a connection for explicit pipelines, and one that many callers share.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Capacity of the queues of a shared connection. It covers one command from each caller.
const MAX_QUEUED_COMMANDS: usize = 1024;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Appends a command to `buffer`.
pub(crate) fn encode_command(buffer: &mut Vec<u8>, arguments: &[&[u8]]) {
    // Writing to a `Vec` cannot fail.
    let _ = write!(buffer, "*{}\r\n", arguments.len());
    for argument in arguments {
        let _ = write!(buffer, "${}\r\n", argument.len());
        buffer.extend_from_slice(argument);
        buffer.extend_from_slice(b"\r\n");
    }
}

/// Returns the output of `INFO replication`.
pub(super) async fn replication_info(server: SocketAddr) -> Result<String> {
    let mut connection = Connection::open(server, None).await?;
    connection.call(&[b"INFO", b"replication"]).await?;
    Ok(String::from_utf8(connection.reader.buffer)?)
}

/// A connection with one user.
pub(crate) struct Connection {
    reader: ReplyReader,
    writer: OwnedWriteHalf,
}

impl Connection {
    /// Connects, and selects `keyspace` if it is set.
    pub(crate) async fn open(server: SocketAddr, keyspace: Option<&str>) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, reader);
        let reader = ReplyReader { stream, buffer: Vec::new() };
        let mut connection = Connection { reader, writer };
        if let Some(keyspace) = keyspace {
            connection.call(&[b"SELECT", keyspace.as_bytes()]).await?;
        }
        Ok(connection)
    }

    async fn call(&mut self, arguments: &[&[u8]]) -> Result<bool> {
        let mut command = Vec::new();
        encode_command(&mut command, arguments);
        self.pipeline(&command, 1).await
    }

    /// Sends `count` encoded commands and reads their replies. Returns `false` if any is null.
    pub(crate) async fn pipeline(&mut self, commands: &[u8], count: u64) -> Result<bool> {
        self.writer.write_all(commands).await?;
        let mut all_found = true;
        for _ in 0..count {
            all_found &= self.reader.read().await?;
        }
        Ok(all_found)
    }
}

struct ReplyReader {
    stream: BufReader<OwnedReadHalf>,
    /// The contents of the last reply, if it was a bulk string.
    buffer: Vec<u8>,
}

impl ReplyReader {
    /// Reads a reply. Returns `false` if it is null, and fails if it is or contains an error.
    async fn read(&mut self) -> Result<bool> {
        self.buffer.clear();
        self.stream.read_until(b'\n', &mut self.buffer).await?;
        match self.buffer.trim_ascii_end() {
            [b'+' | b':', ..] => Ok(true),
            [b'*', digits @ ..] => {
                let length: usize = str::from_utf8(digits)?.parse()?;
                for _ in 0..length {
                    Box::pin(self.read()).await?;
                }
                Ok(true)
            }
            b"$-1" => Ok(false),
            [b'$', digits @ ..] => {
                let length: usize = str::from_utf8(digits)?.parse()?;
                self.buffer.resize(length + b"\r\n".len(), 0);
                self.stream.read_exact(&mut self.buffer).await?;
                Ok(true)
            }
            [] => bail!("the server closed the connection"),
            reply => bail!("the server replied {}", String::from_utf8_lossy(reply)),
        }
    }
}

/// A connection that pipelines the commands of concurrent callers, as multiplexing Redis clients
/// do. Coterie's client also combines concurrent requests, so a connection per caller would put
/// Valkey at a disadvantage.
#[derive(Clone)]
pub(super) struct SharedConnection {
    requests: mpsc::Sender<SharedRequest>,
    /// The reading and the writing task, which are aborted when the last clone is dropped.
    _tasks: Arc<JoinSet<()>>,
}

struct SharedRequest {
    command: Vec<u8>,
    reply: oneshot::Sender<Result<bool>>,
}

impl SharedConnection {
    pub(super) async fn open(server: SocketAddr) -> Result<Self> {
        let Connection { mut reader, mut writer } = Connection::open(server, None).await?;
        let (requests, mut unsent) = mpsc::channel::<SharedRequest>(MAX_QUEUED_COMMANDS);
        let (sent, mut unanswered) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut batch = Vec::new();
            while unsent.recv_many(&mut batch, MAX_QUEUED_COMMANDS).await > 0 {
                let mut commands = Vec::new();
                batch.iter().for_each(|request| commands.extend_from_slice(&request.command));
                if writer.write_all(&commands).await.is_err() {
                    return;
                }
                for request in batch.drain(..) {
                    // If the reading task has ended, dropping the sender notifies the caller.
                    let _ = sent.send(request.reply).await;
                }
            }
        });
        tasks.spawn(async move {
            while let Some(reply) = unanswered.recv().await {
                // The caller is gone if its measurement timed out.
                let _ = reply.send(reader.read().await);
            }
        });
        Ok(SharedConnection { requests, _tasks: Arc::new(tasks) })
    }

    /// Sends a command. Returns `false` if its reply is null.
    pub(super) async fn call(&self, arguments: &[&[u8]]) -> Result<bool> {
        let mut command = Vec::new();
        encode_command(&mut command, arguments);
        let (reply, response) = oneshot::channel();
        let sent = self.requests.send(SharedRequest { command, reply }).await;
        sent.map_err(|_| anyhow!("the connection is closed"))?;
        response.await.context("the connection is closed")?
    }
}
