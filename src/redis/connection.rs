//! The read-execute-write loop of a Redis connection.
//!
//! Commands that arrive together are executed as a batch, and their replies are sent in one write.
//! No more commands are read until that write completes. A client that does not read its replies
//! therefore stalls only its own connection.
//!
//! A command that does not fit in the node's memory budget is read and discarded, and its reply is
//! `TRYAGAIN`. Closing the connection instead would leave the client without a reply.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coterie_net::budget::ByteReservation;
use coterie_net::connections::RequestGuard;
use coterie_net::connections::port::RedisClient;
use coterie_node::service::Node;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::arguments::{CommandArguments, CommandParser, ProtocolError, memory_usage};
use crate::reply::RespValue;
use crate::scan::ScanCursors;
use crate::session::{MAX_SMALL_BYTES, RedisSession};

/// Maximum number of pipelined commands that are executed as one batch.
const MAX_BATCH_COMMANDS: usize = 128;

/// Maximum size of a command.
const MAX_COMMAND_BYTES: usize = 64 << 20;

/// Maximum size of a command from an unauthenticated client.
const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;

/// Minimum and maximum size of a socket read.
const READ_SIZE_RANGE: (usize, usize) = (4 << 10, 256 << 10);

const TLS_REQUIRED_ERROR: &str = "ERR this node requires TLS; use rediss:// or redis-cli --tls";

/// The reason for closing a connection: `Some` holds an error to send to the client first, and
/// `None` means that the client has already disconnected.
type CloseReason = Option<RespValue>;

/// The result of reading from a client.
enum Input {
    /// A batch of complete commands.
    Commands(Vec<CommandArguments>),
    /// One command that was discarded, because it did not fit in the memory budget.
    Discarded,
}

/// A client socket with its read buffer and parser state.
struct RespConnection<S> {
    stream: S,
    buffer: BytesMut,
    parser: CommandParser,
}

/// Serves the Redis clients of one node.
pub struct RedisServer {
    node: Arc<Node>,
    /// The cursors of the `SCAN` commands in progress. All connections share them, because a client
    /// with a connection pool may continue a scan on another connection.
    cursors: Arc<ScanCursors>,
}

impl RedisServer {
    /// Creates a server for `node`.
    pub fn new(node: Arc<Node>) -> RedisServer {
        RedisServer { node, cursors: Arc::default() }
    }

    /// Serves a client until it disconnects or the server closes the connection.
    pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(&self, client: RedisClient<S>) {
        let RedisClient { stream, connection, is_rejected, finish } = client;
        let node = &self.node;
        let cursors = Arc::clone(&self.cursors);
        let mut session = RedisSession::new(Arc::clone(node), cursors, Arc::clone(&connection));
        let mut socket =
            RespConnection { stream, buffer: BytesMut::new(), parser: CommandParser::default() };
        let client_budget = &node.clients.pending;
        let max_time = node.limits().max_request_timeout;
        loop {
            // The bytes of received commands count against the memory budget until the replies to
            // those commands are sent. The port limits the memory of unauthenticated clients.
            let is_authenticated = !is_rejected && session.authenticate_connection();
            let mut share = is_authenticated.then(|| client_budget.new_reservation());
            if let Some(share) = &mut share {
                share.force_grow(session.transaction_memory_bytes());
            }
            let received = tokio::select! { biased;
                received = socket.receive_commands(share.as_mut(), max_time) => received,
                () = finish.notified() => return,
            };
            let request = RequestGuard::new(&connection);
            let (replies, should_close) = match received {
                Ok(_) if is_rejected => (encode_resp2(&RespValue::error(TLS_REQUIRED_ERROR)), true),
                Ok(Input::Discarded) => (encode_resp2(&session.reject_discarded_command()), false),
                Ok(Input::Commands(commands)) => {
                    // Count a batch of pipelined commands as two open requests instead of one. When
                    // a connection has several open requests, its task waits to collect more
                    // replies before it writes to the socket.
                    let _pipelined = (commands.len() > 1).then(|| RequestGuard::new(&connection));
                    (session.execute_commands(commands).await, session.has_quit)
                }
                Err(Some(error)) => (encode_resp2(&error), true),
                Err(None) => return,
            };
            let replies = Bytes::from(replies);
            let replies = match !is_rejected && session.authenticate_connection() {
                true => request.track_response_chunk(replies, client_budget),
                false => request.track_unauthenticated_response_chunk(replies),
            };
            if socket.send_replies(&replies).await.is_err() || should_close {
                return;
            }
        }
    }
}

fn encode_resp2(value: &RespValue) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(false, &mut out);
    out
}

fn protocol_error_reply(error: ProtocolError) -> CloseReason {
    Some(RespValue::error(format!("ERR {error}")))
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespConnection<S> {
    async fn send_replies(&mut self, replies: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(replies).await?;
        self.stream.flush().await
    }

    /// Reads the next batch of commands.
    ///
    /// Once the first byte has arrived, a complete command must arrive within `max_time`. The wait
    /// for the first byte has no timeout here, because the listener closes idle connections.
    ///
    /// `share` is the client's reservation in the memory budget, which grows by the size of the
    /// input. It is `None` for an unauthenticated client, which may send only small commands.
    async fn receive_commands(
        &mut self,
        mut share: Option<&mut ByteReservation>,
        max_time: Duration,
    ) -> Result<Input, CloseReason> {
        let max_bytes = if share.is_some() { MAX_COMMAND_BYTES } else { MAX_UNAUTHENTICATED_BYTES };
        if self.buffer.is_empty() && !self.parser.has_partial_command() {
            // Release the buffer if it has grown beyond its initial size.
            if self.buffer.try_reclaim(READ_SIZE_RANGE.0 + 1) {
                self.buffer = BytesMut::new();
            }
            self.read_into_buffer().await?;
        }
        let read_commands = async {
            let mut reserved = 0;
            loop {
                let commands = self.parse_commands(max_bytes)?;
                let is_complete = !commands.is_empty();
                let parsed: usize = commands.iter().map(|command| memory_usage(command)).sum();
                let bytes = parsed + self.parser.partial_command_bytes() + self.buffer.len();
                if let Some(share) = &mut share {
                    let added = bytes.saturating_sub(reserved);
                    // Never discard a small command. If it were `SELECT` or `MULTI`, the commands
                    // after it would run in the wrong keyspace or outside of their transaction.
                    if is_complete || bytes <= MAX_SMALL_BYTES {
                        share.force_grow(added);
                    } else if !share.try_grow(added) {
                        share.release(reserved);
                        return self.discard_command().await.map(|()| Input::Discarded);
                    }
                    reserved += added;
                }
                if is_complete {
                    return Ok(Input::Commands(commands));
                }
                self.read_into_buffer().await?;
            }
        };
        let timed_out = || {
            Err(Some(RespValue::error(
                "ERR Protocol error: timed out waiting for the rest of the command",
            )))
        };
        tokio::time::timeout(max_time, read_commands).await.unwrap_or_else(|_| timed_out())
    }

    /// Drops the partial command and reads to its end.
    async fn discard_command(&mut self) -> Result<(), CloseReason> {
        let mut is_done =
            self.parser.discard_command(&mut self.buffer).map_err(protocol_error_reply)?;
        // Release the buffer, which may have grown large.
        self.buffer = BytesMut::from(&self.buffer[..]);
        while !is_done {
            self.read_into_buffer().await?;
            is_done =
                self.parser.discard_command(&mut self.buffer).map_err(protocol_error_reply)?;
        }
        Ok(())
    }

    /// Parses the complete commands in the read buffer.
    fn parse_commands(&mut self, max_bytes: usize) -> Result<Vec<CommandArguments>, CloseReason> {
        let mut commands = Vec::new();
        while commands.len() < MAX_BATCH_COMMANDS {
            match self.parser.parse(&mut self.buffer, max_bytes) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                // Execute the commands that precede the invalid input first. The error is not lost,
                // because the parser returns it again on the next call.
                Err(_) if !commands.is_empty() => break,
                Err(error) => return Err(protocol_error_reply(error)),
            }
        }
        Ok(commands)
    }

    /// Reads more bytes from the socket into the buffer. Fails if the client has disconnected.
    async fn read_into_buffer(&mut self) -> Result<(), CloseReason> {
        // Reserve about as much space as is already buffered, so that a large command is read in
        // progressively larger chunks.
        self.buffer.reserve(self.buffer.len().clamp(READ_SIZE_RANGE.0, READ_SIZE_RANGE.1));
        match self.stream.read_buf(&mut self.buffer).await {
            Ok(0) | Err(_) => Err(None),
            Ok(_) => Ok(()),
        }
    }
}
