//! The read-execute-write loop of a Redis connection.
//!
//! Commands that arrive together are executed as a batch, and their replies are sent in one write.
//! No more commands are read until that write completes. A client that does not read its replies
//! therefore stalls only its own connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_net::connections::RequestGuard;
use coterie_net::connections::port::RedisClient;
use coterie_net::tls::MaybeTlsStream;
use coterie_node::frontend::admission::memory_budget_exhausted_error;
use coterie_node::service::Node;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::arguments::{CommandArguments, CommandParser};
use crate::reply::RespValue;
use crate::scan::ScanCursors;
use crate::session::RedisSession;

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

/// A client socket with its read buffer and parser state.
struct RespConnection {
    stream: MaybeTlsStream,
    buffer: BytesMut,
    parser: CommandParser,
}

/// Serves the Redis clients of one node.
pub struct RedisServer {
    node: Arc<Node>,
    /// The cursors of the `SCAN` commands in progress. All connections share them, because a client
    /// with a connection pool may continue a scan on another connection.
    cursors: Arc<ScanCursors>,
    public_budget: Arc<ByteBudget>,
}

impl RedisServer {
    /// Creates a server for `node`.
    ///
    /// `public_budget` limits the memory for the buffered commands of unauthenticated clients, so
    /// that they cannot use up the node's budget for authenticated clients.
    pub fn new(node: Arc<Node>, public_budget: Arc<ByteBudget>) -> RedisServer {
        RedisServer { node, cursors: Arc::default(), public_budget }
    }

    /// Serves a client until it disconnects or the server closes the connection.
    pub async fn serve(&self, client: RedisClient) {
        let RedisClient { stream, connection, is_rejected, finish } = client;
        let node = &self.node;
        let cursors = Arc::clone(&self.cursors);
        let mut session = RedisSession::new(Arc::clone(node), cursors, Arc::clone(&connection));
        let mut socket =
            RespConnection { stream, buffer: BytesMut::new(), parser: CommandParser::default() };
        let client_budget = &node.clients.pending;
        let max_time = node.limits().max_request_timeout;
        loop {
            let (budget, max_bytes) = match session.may_send_commands() && !is_rejected {
                true => (client_budget, MAX_COMMAND_BYTES),
                false => (&self.public_budget, MAX_UNAUTHENTICATED_BYTES),
            };
            // The bytes of received commands count against the memory budget until the replies to
            // those commands are sent.
            let mut share = budget.new_reservation();
            let held_bytes = session.transaction_memory_bytes();
            let received = tokio::select! { biased;
                received = socket.receive_commands(&mut share, held_bytes, budget, max_bytes, max_time) => received,
                () = finish.notified() => return,
            };
            let request = RequestGuard::new(&connection);
            let (replies, should_close) = match received {
                Ok(_) if is_rejected => (encode_resp2(&RespValue::error(TLS_REQUIRED_ERROR)), true),
                Ok(commands) => {
                    // Count a batch of pipelined commands as two open requests instead of one. When
                    // a connection has several open requests, its task waits to collect more
                    // replies before it writes to the socket.
                    let _pipelined = (commands.len() > 1).then(|| RequestGuard::new(&connection));
                    (session.execute_commands(commands).await, session.has_quit)
                }
                Err(Some(error)) => (encode_resp2(&error), true),
                Err(None) => return,
            };
            let replies = request.track_response_chunk(Bytes::from(replies), client_budget);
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

/// Sets the client's reservation in the memory budget to `bytes`. Fails with an overload error if
/// the budget does not have that much available.
fn resize_memory_reservation(
    share: &mut ByteReservation,
    bytes: usize,
    budget: &ByteBudget,
) -> Result<(), CloseReason> {
    share.release_all();
    if bytes == 0 || share.try_grow(bytes) {
        return Ok(());
    }
    Err(Some(memory_budget_exhausted_error(budget.max_bytes).into()))
}

impl RespConnection {
    async fn send_replies(&mut self, replies: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(replies).await?;
        self.stream.flush().await
    }

    /// Reads the next batch of commands.
    ///
    /// Once the first byte has arrived, a complete command must arrive within `max_time`, and the
    /// buffered input must fit in the memory budget `budget`. The wait for the first byte has no
    /// timeout here, because the listener closes idle connections.
    ///
    /// `share` is the client's reservation in `budget`. It also covers `held_bytes`, the memory
    /// that the client's pending transaction already uses. `max_bytes` is the maximum size of one
    /// command.
    async fn receive_commands(
        &mut self,
        share: &mut ByteReservation,
        held_bytes: usize,
        budget: &Arc<ByteBudget>,
        max_bytes: usize,
        max_time: Duration,
    ) -> Result<Vec<CommandArguments>, CloseReason> {
        resize_memory_reservation(share, held_bytes, budget)?;
        if self.buffer.is_empty() && !self.parser.has_partial_command() {
            // Release the buffer, which may have grown large.
            self.buffer = BytesMut::new();
            self.read_into_buffer().await?;
        }
        let read_commands = async {
            loop {
                let partial_bytes = self.buffer.len() + self.parser.partial_command_bytes();
                let commands = self.parse_commands(max_bytes)?;
                if !commands.is_empty() {
                    share.force_grow(partial_bytes);
                    return Ok(commands);
                }
                resize_memory_reservation(share, held_bytes + partial_bytes, budget)?;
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
                Err(error) => return Err(Some(RespValue::error(format!("ERR {error}")))),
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
