//! The read-execute-write loop of a Redis connection.
//!
//! Commands that arrive together are executed as a batch, and their replies are sent in one write.
//! No more commands are read until that write completes. A client that does not read its replies
//! therefore stalls only its own connection.
//!
//! While commands are executed or blocked, the connection reads ahead, so that it notices a
//! disconnect. While it is idle, it sends the messages of its subscriptions.
//!
//! When the node is drained or shuts down, it first finishes any pipeline that has partly taken
//! effect. To detect the end of the pipeline, the connection briefly withholds the last replies. A
//! client that has sent its whole pipeline waits for those replies, so any input that arrives in
//! the meantime belongs to the same pipeline. A node that is about to leave the cluster closes its
//! connections in the same way, but executes commands until it has left.
//!
//! A command that does not fit in the node's memory budget is read and discarded. Its reply is
//! `TRYAGAIN`, or a permanent error if it exceeds the whole budget. Closing the connection instead
//! would leave the client without a reply. A command with a [large value](crate::large_values)
//! first waits for memory.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coterie_core::kv::RequestError;
use coterie_core::kv::error::{INVALID_ARGUMENT, TOO_LARGE};
use coterie_core::types::Moment;
use coterie_net::budget::ByteReservation;
use coterie_net::connections::port::RedisClient;
use coterie_net::connections::{ConnectionState, PortConnections, RequestGuard};
use coterie_node::broadcast::MAX_COPIED_PAYLOAD_BYTES;
use coterie_node::service::Node;
use coterie_redis_engine::batch::CommandArguments;
use coterie_redis_engine::command::Argument;
use coterie_redis_engine::reply::RespValue;
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::Sleep;

use crate::abandonment::Abandonment;
use crate::errors::{error_reply, rejection_reply};
use crate::large_values::{MAX_SENDER_PAUSE, is_large_value, reserve_in_advance};
use crate::parser::{CommandParser, ProtocolError, memory_usage};
use crate::pipeline::{EncodedReplies, MAX_PIPELINE_GAP, ReplyBuffer};
use crate::reply_budget::MAX_SMALL_BYTES;
use crate::session::Session;
use crate::shard::{BlockedCommand, PopOutcomeUnknown};
use crate::state::ServerState;

/// Maximum number of pipelined commands that are executed as one batch.
const MAX_BATCH_COMMANDS: usize = 512;

/// Maximum size of a command.
const MAX_COMMAND_BYTES: usize = 64 << 20;

/// Maximum size of a command from an unauthenticated client.
const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;

/// Minimum and maximum size of a socket read.
const READ_SIZE_RANGE: (usize, usize) = (4 << 10, 256 << 10);

/// Maximum size of a read that follows one which filled the buffer. Larger reads put more commands
/// of a long pipeline into each batch.
const MAX_PIPELINE_READ_BYTES: usize = 64 << 10;

/// Maximum amount of input that is buffered to detect a disconnect while a batch is stalled.
const MAX_READ_AHEAD_BYTES: usize = 4 << 20;

/// The time after which a running batch is considered stalled.
const STALL_TIME: Duration = Duration::from_millis(500);

/// The size of the first read while commands are in flight.
const PROBE_BYTES: usize = 128;

/// How long a closing connection discards input while it waits for the client to close its end.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// The size of the RESP header and terminator of a short argument.
const ARGUMENT_FRAMING_BYTES: usize = 6;

const TLS_REQUIRED_ERROR: &str = "ERR this node requires TLS; use rediss:// or redis-cli --tls";

const CANCELLED_ERROR: &str =
    "ERR the remaining commands were not executed, because the client has closed the connection";

/// The reason for closing a connection. `Some` holds a last reply to send to the client.
type CloseReason = Option<RespValue>;

/// The result of reading from a client.
enum Input {
    /// A batch of complete commands.
    Commands(Vec<CommandArguments>),
    /// A command that was discarded, because it did not fit in the memory budget.
    Discarded {
        /// The name of the command. It is empty if the name itself did not fit.
        name: Argument,
        /// The memory that the command needs.
        bytes: usize,
    },
}

/// A client socket with its read buffer and parser state.
struct RespConnection<S> {
    stream: S,
    port: Arc<PortConnections>,
    buffer: BytesMut,
    parser: CommandParser,
    /// The minimum size of the next read.
    read_bytes: usize,
    /// The bytes that were received since the metric was last updated.
    uncounted_bytes: usize,
}

/// Serves the Redis clients of one node.
pub struct RedisServer {
    state: ServerState,
}

impl RedisServer {
    /// Creates a server for `node`.
    pub fn new(node: Arc<Node>) -> RedisServer {
        RedisServer { state: ServerState::new(node) }
    }

    /// Serves a client until it disconnects or the server closes the connection.
    pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(&self, client: RedisClient<S>) {
        let RedisClient { stream, connection, is_rejected, finish } = client;
        let abandonment = Abandonment::default();
        let socket = RespConnection {
            port: Arc::clone(&self.state.node.clients),
            stream,
            buffer: BytesMut::new(),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let mut client = ClientLoop {
            node: &self.state.node,
            session: Session::new(&self.state, &connection, &abandonment),
            abandonment: &abandonment,
            socket,
            connection,
            is_rejected,
            finish,
            is_shutting_down: false,
            paused_until: Moment::default(),
        };
        let Err(reason) = client.run().await;
        if let Some(error) = reason {
            let _closing = client.send(client.session.encode(&[error])).await;
            if client.socket.has_input() {
                client.socket.parser = CommandParser::default();
                client.socket.buffer = BytesMut::new();
                // The port discards the rest of the command, so that the client reads the error.
                let _closing = client.socket.stream.shutdown().await;
            }
        }
    }
}

/// A connection and its session.
struct ClientLoop<'a, S> {
    node: &'a Node,
    session: Session<'a>,
    abandonment: &'a Abandonment,
    socket: RespConnection<S>,
    connection: Arc<ConnectionState>,
    /// Whether the client uses plaintext although the node requires TLS.
    is_rejected: bool,
    /// Notified when the node shuts down or closes this connection.
    finish: Arc<Notify>,
    is_shutting_down: bool,
    /// The end of the connection's last [pause](Abandonment::pause_after_hang).
    paused_until: Moment,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientLoop<'_, S> {
    async fn run(&mut self) -> Result<Infallible, CloseReason> {
        let node = self.node;
        let env = &*node.local.env;
        let max_time = node.limits().max_request_timeout;
        // The request guard is held for a whole burst, so that the listener does not close the
        // connection between batches.
        let mut request = None;
        loop {
            self.session.update_user();
            // The bytes of received commands count against the memory budget until the replies to
            // those commands are sent. The port limits the memory of unauthenticated clients.
            let budget = self.session.replies.budget();
            let mut share = self.is_authenticated().then(|| budget.new_reservation());
            if let Some(share) = &mut share {
                share.force_grow(self.session.transaction.bytes);
            }
            if self.session.is_subscribed() {
                self.send_messages_until_input().await?;
            }
            let tracker = &self.session.tracker;
            let close_at = match request.is_some() && tracker.must_finish() {
                true => env.now() + max_time,
                false => tracker.effect_recent_until(),
            };
            let must_close = async {
                if !self.is_shutting_down {
                    self.finish.notified().await;
                }
                self.is_shutting_down = !self.connection.is_closing();
                if self.is_shutting_down && env.now() < close_at {
                    env.sleep_until(close_at).await;
                }
            };
            let input = tokio::select! { biased;
                () = must_close => return Err(None),
                input = self.socket.receive_commands(share.as_mut(), max_time) => input,
            };
            let received_bytes = std::mem::take(&mut self.socket.uncounted_bytes);
            node.local.metrics.redis_received_bytes.inc_by(received_bytes as u64);
            if let Err(Some(error)) = &input {
                self.session.record_rejected_input(error);
            }
            let input = input?;
            if request.is_none() {
                request = Some(RequestGuard::new(&self.connection));
                self.session.tracker.start_burst(env.now());
            }
            match input {
                _ if self.is_rejected => return Err(Some(RespValue::error(TLS_REQUIRED_ERROR))),
                Input::Commands(commands) => {
                    // A command of a pipeline may fit once it is retried alone.
                    let own_input = share.as_ref().filter(|_| commands.len() == 1);
                    self.session.replies.input_bytes = own_input.map_or(0, ByteReservation::bytes);
                    self.execute(commands).await?;
                }
                Input::Discarded { name, bytes } => {
                    self.session.tracker.record_input(1, MAX_SMALL_BYTES);
                    let reply = self.session.reject_discarded_command(&name, bytes);
                    self.send_replies(self.session.buffer_reply(reply), false).await?;
                }
            }
            if !self.socket.has_input() {
                request = None;
            }
        }
    }

    fn is_authenticated(&self) -> bool {
        !self.is_rejected && self.session.authenticate_connection()
    }

    /// Sends the messages of the client's subscriptions until the client sends something.
    async fn send_messages_until_input(&mut self) -> Result<(), CloseReason> {
        // Messages and input take turns, so that a flood of either does not starve the other.
        let mut messages = self.session.subscriber.next_messages().now_or_never();
        loop {
            if let Some(messages) = messages {
                self.send_messages(messages.map_err(Some)?).await?;
            }
            messages = tokio::select! { biased;
                () = self.finish.notified() => {
                    return Err(self.node.draining.check_clients_may_stay().err().map(error_reply));
                }
                result = self.socket.wait_for_input() => return result,
                messages = self.session.subscriber.next_messages() => Some(messages),
            };
        }
    }

    /// Sends the frames of pub/sub messages, without copying large payloads.
    async fn send_messages(&mut self, messages: Vec<RespValue>) -> Result<(), CloseReason> {
        let is_resp3 = self.session.is_resp3;
        let mut out = Vec::new();
        for message in messages {
            let payload =
                message.write_until_large_payload(is_resp3, MAX_COPIED_PAYLOAD_BYTES, &mut out);
            if let Some(payload) = payload {
                let leading = std::mem::replace(&mut out, b"\r\n".to_vec());
                self.send_message_bytes(leading.into()).await?;
                self.send_message_bytes(payload).await?;
            }
        }
        self.send_message_bytes(out.into()).await
    }

    /// Executes commands and sends their replies.
    async fn execute(&mut self, commands: Vec<CommandArguments>) -> Result<(), CloseReason> {
        let arguments = commands.iter().flat_map(|command| command.iter());
        let bytes = arguments.map(|argument| argument.len() + ARGUMENT_FRAMING_BYTES).sum();
        self.session.tracker.record_input(commands.len(), bytes);
        let mut commands = commands.into_iter();
        while commands.len() > 0 {
            // Count pipelined commands as two open requests instead of one. When a connection has
            // several open requests, its task lets other tasks run before it continues.
            let pipelined = (commands.len() > 1).then(|| RequestGuard::new(&self.connection));
            let read_ahead = self.session.replies.budget().new_reservation();
            let progress = {
                let abandonment = self.abandonment;
                let work = pin!(self.session.execute(&mut commands));
                let work = abandonment.pause_after_hang(self.node, &mut self.paused_until, work);
                tokio::select! { biased;
                    progress = work => progress,
                    never = self.socket.watch_for_abandonment(self.node, read_ahead, abandonment)
                        => match never {},
                }
            };
            self.session.update_user();
            drop(pipelined);
            let has_more_commands = commands.len() > 0;
            self.send_replies(progress.out, has_more_commands || progress.blocked.is_some())
                .await?;
            if let Some(command) = progress.blocked {
                let reply = Box::pin(self.wait_while_blocked(&command)).await?;
                self.session.finish_waiting();
                self.session.tracker.record_write(&reply);
                self.send_replies(self.session.buffer_reply(reply), has_more_commands).await?;
            }
            // This comes first, because a pop with an unknown outcome has no reply. The client would
            // read the error below as that reply.
            if self.session.must_close {
                return Err(None);
            }
            if self.abandonment.has_cancelled() {
                return Err(has_more_commands.then(|| RespValue::error(CANCELLED_ERROR)));
            }
        }
        if self.connection.is_closing() { Err(None) } else { Ok(()) }
    }

    /// Waits for the reply to a blocked command. If the client disconnects or its connection is
    /// closed, the call is cancelled, so that it does not pop an element that no client receives.
    async fn wait_while_blocked(
        &mut self,
        command: &BlockedCommand,
    ) -> Result<RespValue, CloseReason> {
        let node = self.node;
        let abandonment = self.abandonment;
        while !self.is_shutting_down {
            let call = pin!(self.session.wait(command));
            let mut call = pin!(abandonment.pause_after_hang(node, &mut self.paused_until, call));
            let result = loop {
                tokio::select! { biased;
                    _silence = self.socket.wait_for_disconnect(node, None) => return Err(None),
                    () = self.finish.notified() => match self.connection.is_closing() {
                        true => return Err(None),
                        false => self.is_shutting_down = true,
                    },
                    result = &mut call => break result,
                }
            };
            match result {
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => {}
                Err(PopOutcomeUnknown) => return self.session.unknown_pop_reply().ok_or(None),
            }
        }
        Ok(error_reply(RequestError::not_serving("the node is shutting down")))
    }

    /// Sends `replies`. Also closes the connection if the node is drained or shutting down and the
    /// pipeline has ended, or if a command has failed because the node is cut off.
    async fn send_replies(
        &mut self,
        replies: ReplyBuffer,
        has_more_commands: bool,
    ) -> Result<(), CloseReason> {
        let node = self.node;
        let env = &node.local.env;
        let is_stopping = self.is_shutting_down || node.draining.check_clients_may_stay().is_err();
        // Most clients look for another node only when they lose their connection. After a write,
        // closing it could make the client repeat that write.
        let must_move = replies.has_loading_error()
            && !self.session.tracker.has_effect()
            && self.session.is_cut_off();
        let tracker = &mut self.session.tracker;
        let mut has_more = has_more_commands || self.socket.has_input();
        let mut is_finished = false;
        if let Some(elapsed) = tracker.update_stopping(is_stopping, env.now())
            && !has_more
        {
            if tracker.must_finish() {
                let hold_time = tracker.hold_time(elapsed);
                let input = tokio::time::timeout(hold_time, self.socket.wait_for_input()).await;
                has_more = matches!(input, Ok(Ok(())));
                is_finished = !has_more;
                tracker.reset_burst_size();
            } else {
                // Keep rejecting commands briefly, so that the client learns why its connection is
                // closed.
                is_finished = elapsed >= MAX_PIPELINE_GAP;
            }
        }
        let EncodedReplies { bytes, must_close } = tracker.encode(replies, has_more);
        self.send(bytes).await?;
        self.session.tracker.on_replies_sent(env.now());
        if is_finished || must_close || must_move {
            // The port discards further input, so that the client reads the last replies.
            let _closing = tokio::time::timeout(LINGER_TIME, self.socket.stream.shutdown()).await;
            return Err(None);
        }
        Ok(())
    }

    /// Writes to the socket. The bytes count against a memory budget until they are written.
    async fn send(&mut self, out: Vec<u8>) -> Result<(), CloseReason> {
        if out.is_empty() {
            return Ok(());
        }
        let request = RequestGuard::new(&self.connection);
        let out = match self.is_authenticated() {
            true => request.track_response_chunk(Bytes::from(out), self.session.replies.budget()),
            false => request.track_unauthenticated_response_chunk(Bytes::from(out)),
        };
        drop(request);
        self.send_tracked(out).await
    }

    /// Writes a part of pub/sub messages without charging it, so that stalled subscribers cannot
    /// fill a pool that other clients need. A large payload is already charged, and a connection
    /// holds only one small batch of copied frames.
    async fn send_message_bytes(&mut self, out: Bytes) -> Result<(), CloseReason> {
        let out = RequestGuard::new(&self.connection).track_uncharged_response_chunk(out);
        self.send_tracked(out).await
    }

    /// Writes bytes that the connection already tracks as an unread response.
    async fn send_tracked(&mut self, out: Bytes) -> Result<(), CloseReason> {
        self.node.local.metrics.redis_sent_bytes.inc_by(out.len() as u64);
        self.socket.write(&out).await.map_err(|_| None)
    }
}

fn protocol_error_reply(error: ProtocolError) -> CloseReason {
    let code = match error {
        ProtocolError::TooLarge { .. } => TOO_LARGE,
        _ => INVALID_ARGUMENT,
    };
    Some(rejection_reply(code, format!("ERR {error}")))
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespConnection<S> {
    async fn write(&mut self, replies: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(replies).await?;
        self.stream.flush().await
    }

    /// Returns whether there is unparsed input or a partially parsed command.
    fn has_input(&self) -> bool {
        !self.buffer.is_empty() || self.parser.has_partial_command()
    }

    /// Waits until there is input to parse. This method is cancel safe.
    async fn wait_for_input(&mut self) -> Result<(), CloseReason> {
        if !self.has_input() {
            // Release the buffer if it is larger than the next read needs.
            if self.buffer.try_reclaim(self.read_bytes + 1) {
                self.buffer = BytesMut::new();
            }
            self.read_into_buffer().await?;
            // Each batch costs round trips, so take the rest of a pipeline that has filled the
            // buffer, as far as it has arrived. If the input has ended, the next read reports that.
            while self.read_bytes > READ_SIZE_RANGE.0
                && self.buffer.len() < MAX_PIPELINE_READ_BYTES
                && matches!(self.read_into_buffer().now_or_never(), Some(Ok(())))
            {}
        }
        Ok(())
    }

    /// Reports the end of the client's input to `abandonment`. This method is cancel safe.
    async fn watch_for_abandonment(
        &mut self,
        node: &Node,
        reservation: ByteReservation,
        abandonment: &Abandonment,
    ) -> Infallible {
        let silence = self.wait_for_disconnect(node, Some(reservation)).await;
        abandonment.on_end_of_input(node, silence);
        std::future::pending().await
    }

    /// Buffers input until the client disconnects, and returns how long the client was idle before
    /// it disconnected.
    ///
    /// Reading beyond [`MAX_PIPELINE_READ_BYTES`] starts only after [`STALL_TIME`], unless the node
    /// is recovering from a long hang. If the buffer reaches [`MAX_READ_AHEAD_BYTES`] or
    /// `reservation` cannot grow, the future never completes. This method is cancel safe.
    async fn wait_for_disconnect(
        &mut self,
        node: &Node,
        mut reservation: Option<ByteReservation>,
    ) -> Duration {
        let env = &*node.local.env;
        let stalled_at = env.now() + STALL_TIME;
        loop {
            if self.buffer.len() >= MAX_PIPELINE_READ_BYTES {
                let now = env.now();
                if now < stalled_at && !node.local.hangs.is_recovering(now) {
                    env.sleep_until(stalled_at).await;
                }
                let has_capacity = self.buffer.len() < MAX_READ_AHEAD_BYTES
                    && reservation.as_mut().is_some_and(|reservation| {
                        let needed = self.buffer.len() + READ_SIZE_RANGE.1;
                        reservation.try_grow(needed.saturating_sub(reservation.bytes()))
                    });
                if !has_capacity {
                    return std::future::pending().await;
                }
            }
            let waiting_since = env.now();
            if self.read_ahead().await.is_err() {
                return env.now().since(waiting_since);
            }
        }
    }

    /// Like [`Self::read_into_buffer`], but allocates nothing unless there is input. Most clients
    /// send none while they wait for replies.
    async fn read_ahead(&mut self) -> Result<(), CloseReason> {
        if !self.buffer.is_empty() {
            return self.read_into_buffer().await;
        }
        let mut probe = [0; PROBE_BYTES];
        match self.stream.read(&mut probe).await {
            Ok(0) | Err(_) => Err(None),
            Ok(bytes) => {
                self.uncounted_bytes += bytes;
                self.buffer.extend_from_slice(&probe[..bytes]);
                Ok(())
            }
        }
    }

    /// Reads the next batch of commands.
    ///
    /// The client may pause within a command for `max_time`. If it is unauthenticated, or the port
    /// needs its resources, it must send the rest of the command in that time. The wait for the first
    /// byte has no timeout.
    ///
    /// `share` is the client's reservation in the memory budget, which grows by the size of the
    /// input. It is `None` for an unauthenticated client, which may send only small commands.
    async fn receive_commands(
        &mut self,
        mut share: Option<&mut ByteReservation>,
        max_time: Duration,
    ) -> Result<Input, CloseReason> {
        let max_bytes = if share.is_some() { MAX_COMMAND_BYTES } else { MAX_UNAUTHENTICATED_BYTES };
        self.wait_for_input().await?;
        let mut timer = CommandTimer::new(max_time);
        let mut reserved = 0;
        let mut has_large_value = false;
        loop {
            // A read of short arguments takes twenty times its size once it is parsed. If the
            // input does not fit, commands are therefore parsed and admitted one at a time.
            let received = self.parser.partial_command_bytes() + self.buffer.len();
            let unreserved = received.saturating_sub(reserved);
            let is_exhausted =
                share.as_ref().is_some_and(|share| share.would_exceed_budget(unreserved));
            let max_commands = if is_exhausted { 1 } else { MAX_BATCH_COMMANDS };
            let commands = self.parse_commands(max_bytes, max_commands)?;
            let is_complete = !commands.is_empty();
            let parsed: usize = commands.iter().map(|command| memory_usage(command)).sum();
            // The input that follows a command is no reason to reject that command.
            if is_exhausted
                && parsed > MAX_SMALL_BYTES.max(reserved)
                && share.as_ref().is_some_and(|share| share.would_exceed_budget(parsed - reserved))
            {
                let name = Some(&commands[0][0]).filter(|name| name.len() <= MAX_SMALL_BYTES);
                let name = name.cloned().unwrap_or_default();
                return Ok(Input::Discarded { name, bytes: parsed });
            }
            let bytes = parsed + self.parser.partial_command_bytes() + self.buffer.len();
            if let Some(share) = &mut share {
                let added = bytes.saturating_sub(reserved);
                let large_bytes = (self.parser.next_argument_bytes(&self.buffer))
                    .filter(|bytes| is_large_value(*bytes) && !is_complete && !has_large_value);
                // Never discard a small command. If it were `SELECT` or `MULTI`, the commands
                // after it would run in the wrong keyspace or outside of their transaction.
                // An inline command has a small limit of its own.
                if is_complete
                    || bytes <= MAX_SMALL_BYTES
                    || !self.parser.has_partial_command()
                    || large_bytes.is_some()
                {
                    share.force_grow(added);
                } else if added > 0 && !share.try_grow(added) {
                    share.release(reserved);
                    return self.discard_command(&mut timer).await;
                }
                reserved += added;
                // Reserve a large value as a whole. Otherwise several clients could each get a
                // part of the budget, and all fail. The margin is for the input that follows.
                if let Some(value_bytes) = large_bytes {
                    has_large_value = true;
                    let advance_bytes = value_bytes + MAX_SMALL_BYTES;
                    if Box::pin(reserve_in_advance(share, advance_bytes)).await {
                        reserved += advance_bytes;
                    }
                }
            }
            if is_complete {
                return Ok(Input::Commands(commands));
            }
            let may_restart =
                share.as_ref().is_some_and(|share| self.port.tolerates_slow_upload(share.budget()));
            if has_large_value && let Some(share) = &mut share {
                let read = timer.limit(self.read_into_buffer(), may_restart);
                if let Ok(result) = Box::pin(tokio::time::timeout(MAX_SENDER_PAUSE, read)).await {
                    result?;
                    continue;
                }
                // The client has stalled, so it keeps only the memory for what it has sent.
                share.release(reserved - bytes);
                reserved = bytes;
            }
            timer.limit(self.read_into_buffer(), may_restart).await?;
        }
    }

    /// Discards the partial command, including its unread bytes.
    async fn discard_command(&mut self, timer: &mut CommandTimer) -> Result<Input, CloseReason> {
        let name = self.parser.partial_command_name().filter(|name| name.len() <= MAX_SMALL_BYTES);
        let name = name.cloned().unwrap_or_default();
        let mut discarded = self.parser.discard_command(&mut self.buffer);
        // Release the buffer, which may have grown large.
        self.buffer = BytesMut::from(&self.buffer[..]);
        loop {
            if let Some(bytes) = discarded.map_err(protocol_error_reply)? {
                return Ok(Input::Discarded { name, bytes });
            }
            let may_restart = !self.port.needs_connections();
            timer.limit(self.read_into_buffer(), may_restart).await?;
            discarded = self.parser.discard_command(&mut self.buffer);
        }
    }

    /// Parses the complete commands in the read buffer.
    fn parse_commands(
        &mut self,
        max_bytes: usize,
        max_commands: usize,
    ) -> Result<Vec<CommandArguments>, CloseReason> {
        let mut commands = Vec::new();
        while commands.len() < max_commands {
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
        self.buffer.reserve(self.buffer.len().clamp(self.read_bytes, READ_SIZE_RANGE.1));
        match self.stream.read_buf(&mut (&mut self.buffer).limit(READ_SIZE_RANGE.1)).await {
            Ok(0) | Err(_) => Err(None),
            Ok(bytes) => {
                self.uncounted_bytes += bytes;
                self.read_bytes = match bytes >= self.read_bytes {
                    true => (2 * self.read_bytes).min(MAX_PIPELINE_READ_BYTES),
                    false => READ_SIZE_RANGE.0,
                };
                Ok(())
            }
        }
    }
}

/// Limits the time for which a connection waits for the rest of a command.
struct CommandTimer {
    max_time: Duration,
    /// Starts with the first read, which most commands do not need.
    expiry: Option<Pin<Box<Sleep>>>,
}

impl CommandTimer {
    fn new(max_time: Duration) -> CommandTimer {
        CommandTimer { max_time, expiry: None }
    }

    /// Runs `read` until the timer expires. With `may_restart`, its success restarts the timer.
    async fn limit(
        &mut self,
        read: impl Future<Output = Result<(), CloseReason>>,
        may_restart: bool,
    ) -> Result<(), CloseReason> {
        let expiry = self.expiry.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.max_time)));
        tokio::select! { biased;
            () = expiry => {
                let text = "ERR Protocol error: timed out waiting for the rest of the command";
                return Err(Some(RespValue::error(text)));
            }
            result = read => result?,
        }
        if may_restart {
            self.expiry = None;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coterie_net::budget::ByteBudget;

    use super::*;

    const VALUE_BYTES: usize = 2 * MAX_SMALL_BYTES;

    fn port() -> Arc<PortConnections> {
        PortConnections::new(1, ByteBudget::unlimited())
    }

    /// Returns whether a large command that arrives in one read is discarded.
    async fn is_discarded(budget_bytes: usize) -> bool {
        let value = "x".repeat(VALUE_BYTES);
        let command = format!("*2\r\n$4\r\nECHO\r\n${VALUE_BYTES}\r\n{value}\r\n");
        let mut socket = RespConnection {
            port: port(),
            stream: tokio::io::empty(),
            buffer: BytesMut::from(command.as_bytes()),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let mut share = ByteBudget::new(budget_bytes).new_reservation();
        let input = socket.receive_commands(Some(&mut share), Duration::from_secs(60)).await;
        matches!(input.expect("a valid command"), Input::Discarded { .. })
    }

    #[tokio::test]
    async fn pipeline_that_exceeds_the_first_read_is_one_batch() {
        let command = format!("*2\r\n$4\r\nECHO\r\n$200\r\n{}\r\n", "x".repeat(200));
        let mut socket = RespConnection {
            port: port(),
            stream: std::io::Cursor::new(command.repeat(100).into_bytes()),
            buffer: BytesMut::new(),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let mut share = ByteBudget::unlimited().new_reservation();
        let input = socket.receive_commands(Some(&mut share), Duration::from_secs(60)).await;
        assert!(matches!(input, Ok(Input::Commands(commands)) if commands.len() == 100));
    }

    #[tokio::test]
    async fn command_with_a_large_value_waits_for_memory() {
        const LARGE_BYTES: usize = 2 << 20;
        let value = "x".repeat(LARGE_BYTES);
        let command = format!("*2\r\n$4\r\nECHO\r\n${LARGE_BYTES}\r\n{value}\r\n");
        let mut socket = RespConnection {
            port: port(),
            stream: std::io::Cursor::new(command.into_bytes()),
            buffer: BytesMut::new(),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let budget = ByteBudget::new(LARGE_BYTES * 3 / 2);
        let mut other_client = budget.new_reservation();
        other_client.force_grow(LARGE_BYTES);
        let mut share = budget.new_reservation();
        let mut input = pin!(socket.receive_commands(Some(&mut share), Duration::from_secs(60)));
        assert!(input.as_mut().now_or_never().is_none());
        drop(other_client);
        assert!(matches!(input.await, Ok(Input::Commands(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_releases_the_memory_for_the_rest_of_its_value() {
        const LARGE_BYTES: usize = 2 << 20;
        let (mut client, stream) = tokio::io::duplex(2 * LARGE_BYTES);
        let head = format!("*2\r\n$4\r\nECHO\r\n${LARGE_BYTES}\r\n");
        client.write_all(head.as_bytes()).await.expect("an open stream");
        let mut socket = RespConnection {
            port: port(),
            stream,
            buffer: BytesMut::new(),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let budget = ByteBudget::new(2 * LARGE_BYTES);
        let mut share = budget.new_reservation();
        let mut input = pin!(socket.receive_commands(Some(&mut share), Duration::from_secs(60)));
        assert!(tokio::time::timeout(MAX_SENDER_PAUSE / 2, input.as_mut()).await.is_err());
        assert!(budget.used_bytes() > LARGE_BYTES);
        assert!(tokio::time::timeout(MAX_SENDER_PAUSE, input.as_mut()).await.is_err());
        assert!(budget.used_bytes() < MAX_SMALL_BYTES);
        let rest = "x".repeat(LARGE_BYTES) + "\r\n";
        client.write_all(rest.as_bytes()).await.expect("an open stream");
        assert!(matches!(input.await, Ok(Input::Commands(_))));
    }

    #[tokio::test]
    async fn large_command_in_one_read_must_fit_in_the_budget() {
        assert!(is_discarded(VALUE_BYTES / 2).await);
        assert!(!is_discarded(VALUE_BYTES * 2).await);
    }

    /// Returns whether a command is received whose bytes each follow a pause of ten seconds.
    async fn is_received_slowly(
        port: Arc<PortConnections>,
        share: Option<&mut ByteReservation>,
        max_seconds: u64,
    ) -> bool {
        let (mut client, stream) = tokio::io::duplex(64);
        let mut socket = RespConnection {
            port,
            stream,
            buffer: BytesMut::new(),
            parser: CommandParser::default(),
            read_bytes: READ_SIZE_RANGE.0,
            uncounted_bytes: 0,
        };
        let mut input = pin!(socket.receive_commands(share, Duration::from_secs(max_seconds)));
        for byte in b"*1\r\n$4\r\nPING\r\n" {
            client.write_all(&[*byte]).await.expect("an open stream");
            if let Ok(result) = tokio::time::timeout(Duration::from_secs(10), &mut input).await {
                return result.is_ok();
            }
        }
        panic!("the command is complete");
    }

    #[tokio::test(start_paused = true)]
    async fn only_pauses_are_limited_unless_the_client_is_anonymous_or_resources_are_scarce() {
        let budget = ByteBudget::new(1 << 20);
        assert!(is_received_slowly(port(), Some(&mut budget.new_reservation()), 25).await);
        assert!(!is_received_slowly(port(), Some(&mut budget.new_reservation()), 5).await);
        assert!(!is_received_slowly(port(), None, 25).await);
        let full = PortConnections::new(0, ByteBudget::unlimited());
        assert!(!is_received_slowly(full, Some(&mut budget.new_reservation()), 25).await);
        let mut other_client = budget.new_reservation();
        other_client.force_grow(1 << 19);
        assert!(!is_received_slowly(port(), Some(&mut budget.new_reservation()), 25).await);
    }
}
