//! A minimal RESP2 client.

use std::io::Write;
use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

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
    Ok(String::from_utf8(connection.buffer)?)
}

/// The kind of a reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Value,
    Null,
    Error(String),
}

/// A connection with one user.
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    /// The contents of the last reply, if it was a bulk string.
    buffer: Vec<u8>,
}

impl Connection {
    /// Connects, and selects `keyspace` if it is set.
    pub(crate) async fn open(server: SocketAddr, keyspace: Option<&str>) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let mut connection = Connection { stream, buffer: Vec::new() };
        if let Some(keyspace) = keyspace {
            connection.call(&[b"SELECT", keyspace.as_bytes()]).await?;
        }
        Ok(connection)
    }

    pub(super) async fn call(&mut self, arguments: &[&[u8]]) -> Result<bool> {
        let mut command = Vec::new();
        encode_command(&mut command, arguments);
        self.pipeline(&command, 1).await
    }

    /// Sends `count` encoded commands and reads their replies. Returns `false` if any is null.
    pub(crate) async fn pipeline(&mut self, commands: &[u8], count: u64) -> Result<bool> {
        self.send(commands).await?;
        let mut all_found = true;
        for _ in 0..count {
            all_found &= self.read().await?;
        }
        Ok(all_found)
    }

    /// Sends encoded commands without reading their replies.
    pub(crate) async fn send(&mut self, commands: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(commands).await?)
    }

    /// Reads the first line of a reply, which is all of a status or an error.
    pub(super) async fn read_line(&mut self) -> Result<&[u8]> {
        self.buffer.clear();
        self.stream.read_until(b'\n', &mut self.buffer).await?;
        ensure!(self.buffer.ends_with(b"\n"), "the server closed the connection");
        Ok(self.buffer.trim_ascii_end())
    }

    /// Reads a reply. Returns `false` if it is null, and fails if it is or contains an error.
    async fn read(&mut self) -> Result<bool> {
        match self.read_reply().await? {
            Reply::Error(message) => bail!("the server replied {message}"),
            reply => Ok(reply == Reply::Value),
        }
    }

    /// Returns the contents of the last reply, which must have been a bulk string.
    pub(crate) fn bulk_string(&self) -> &[u8] {
        self.buffer.strip_suffix(b"\r\n").unwrap_or_default()
    }

    /// Reads `count` replies, and passes each of their strings and numbers to `visit`. Fails if one
    /// is null or an error.
    pub(super) async fn read_strings(
        &mut self,
        count: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<()> {
        for _ in 0..count {
            let reply = self.visit_reply(&mut visit).await?;
            ensure!(reply == Reply::Value, "the server replied {reply:?}");
        }
        Ok(())
    }

    /// Reads a reply. Fails if it is an array that contains an error.
    pub(crate) async fn read_reply(&mut self) -> Result<Reply> {
        self.visit_reply(|_| {}).await
    }

    async fn visit_reply(&mut self, mut visit: impl FnMut(&[u8])) -> Result<Reply> {
        let mut reply = None;
        // The elements of nested arrays are read in one loop, because a call for each would be slow.
        let mut unread: usize = 1;
        while unread > 0 {
            unread -= 1;
            let item = match self.read_line().await? {
                [b'+' | b':', text @ ..] => {
                    visit(text);
                    Reply::Value
                }
                [b'*', digits @ ..] => {
                    unread += str::from_utf8(digits)?.parse::<usize>()?;
                    Reply::Value
                }
                b"$-1" => Reply::Null,
                [b'$', digits @ ..] => {
                    let length: usize = str::from_utf8(digits)?.parse()?;
                    self.buffer.resize(length + b"\r\n".len(), 0);
                    self.stream.read_exact(&mut self.buffer).await?;
                    visit(self.bulk_string());
                    Reply::Value
                }
                line => Reply::Error(String::from_utf8_lossy(line).into_owned()),
            };
            let is_nested_error = reply.is_some() && matches!(item, Reply::Error(_));
            ensure!(!is_nested_error, "the server replied {item:?}");
            reply.get_or_insert(item);
        }
        reply.context("there is no reply")
    }
}
