//! Reads commands from a connection, and writes the replies.
//!
//! Commands that have come together are carried out together, and their replies go out by one
//! write. Nothing more is read until then, so that a client which does not read its replies holds
//! up itself alone.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::api::error::no_room;
use crate::api::redis::arguments::{Arguments, Incoming};
use crate::api::redis::reply::Value;
use crate::api::redis::scan::Cursors;
use crate::api::redis::session::Session;
use crate::net::budget::{ByteBudget, ByteShare};
use crate::net::connections::OpenRequest;
use crate::net::connections::port::RedisClient;
use crate::node::service::Node;
use crate::tls::Stream;

/// Commands of one connection that are carried out together.
const COMMANDS_AT_ONCE: usize = 128;

/// Bytes of a command.
const COMMAND_BYTES_MAX: usize = 64 << 20;

/// Bytes of a command of somebody who has not shown a token.
const STRANGERS_BYTES_MAX: usize = 16 << 10;

/// Bytes that are read at once, at least and at most.
const READ_BYTES: (usize, usize) = (4 << 10, 256 << 10);

const TLS_ONLY: &str = "ERR this node speaks TLS only: use rediss://, or redis-cli --tls";

/// Why there is no command: something to be told, or nothing where the client has gone.
type Ended = Option<Value>;

/// The bytes that a client sends.
struct Line {
    stream: Stream,
    sent: BytesMut,
    incoming: Incoming,
}

/// Serves a client until it goes, or until it is to go. Strangers have a budget of their own.
pub(crate) async fn serve(
    node: Arc<Node>,
    cursors: Arc<Cursors>,
    strangers: Arc<ByteBudget>,
    client: RedisClient,
) {
    let RedisClient { stream, from, is_refused, finish } = client;
    let mut session = Session::new(Arc::clone(&node), cursors, Arc::clone(&from));
    let mut line = Line { stream, sent: BytesMut::new(), incoming: Incoming::default() };
    let clients = &node.clients.pending;
    let time_max = node.limits().request_timeout_max;
    loop {
        let limits = match session.is_admitted() && !is_refused {
            true => (clients, COMMAND_BYTES_MAX),
            false => (&strangers, STRANGERS_BYTES_MAX),
        };
        // What a client sends takes room until it is answered.
        let mut share = limits.0.share();
        let held_bytes = session.held_bytes();
        let received = tokio::select! { biased;
            received = line.receive((&mut share, held_bytes), limits, time_max) => received,
            () = finish.notified() => return,
        };
        let request = OpenRequest::new(&from);
        let (replies, ends) = match received {
            Ok(_) if is_refused => (written(&Value::error(TLS_ONLY)), true),
            Ok(commands) => {
                // With several requests under way, the connection's task waits for more replies.
                let _others = (commands.len() > 1).then(|| OpenRequest::new(&from));
                (session.carry_out(commands).await, session.has_quit)
            }
            Err(Some(problem)) => (written(&problem), true),
            Err(None) => return,
        };
        let replies = request.unread(Bytes::from(replies), clients);
        if line.send(&replies).await.is_err() || ends {
            return;
        }
    }
}

fn written(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(false, &mut out);
    out
}

/// Counts the bytes that are held for a client, or sends it away.
fn hold(share: &mut ByteShare, bytes: usize, budget: &ByteBudget) -> Result<(), Ended> {
    share.clear();
    if bytes == 0 || share.grow(bytes) {
        return Ok(());
    }
    Err(Some(no_room(budget.bytes_max).into()))
}

impl Line {
    async fn send(&mut self, replies: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(replies).await?;
        self.stream.flush().await
    }

    /// The next commands. One that has begun must come whole in time, and within the budget. The
    /// client may take its time to begin: its port ends connections that are idle for long.
    async fn receive(
        &mut self,
        (share, held_bytes): (&mut ByteShare, usize),
        (budget, bytes_max): (&Arc<ByteBudget>, usize),
        time_max: Duration,
    ) -> Result<Vec<Arguments>, Ended> {
        hold(share, held_bytes, budget)?;
        if self.sent.is_empty() && !self.incoming.is_begun() {
            // What was large before is given back.
            self.sent = BytesMut::new();
            self.read().await?;
        }
        let whole = async {
            loop {
                let begun_bytes = self.sent.len() + self.incoming.bytes();
                let commands = self.take(bytes_max)?;
                if !commands.is_empty() {
                    share.take(begun_bytes);
                    return Ok(commands);
                }
                hold(share, held_bytes + begun_bytes, budget)?;
                self.read().await?;
            }
        };
        let late = || Err(Some(Value::error("ERR Protocol error: the command did not come whole")));
        tokio::time::timeout(time_max, whole).await.unwrap_or_else(|_| late())
    }

    /// Takes whole commands out of what has come.
    fn take(&mut self, bytes_max: usize) -> Result<Vec<Arguments>, Ended> {
        let mut commands = Vec::new();
        while commands.len() < COMMANDS_AT_ONCE {
            match self.incoming.take(&mut self.sent, bytes_max) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                // Those before it are carried out first.
                Err(_) if !commands.is_empty() => break,
                Err(error) => return Err(Some(Value::error(format!("ERR {error}")))),
            }
        }
        Ok(commands)
    }

    async fn read(&mut self) -> Result<(), Ended> {
        // The more has come, the more is likely to follow.
        self.sent.reserve(self.sent.len().clamp(READ_BYTES.0, READ_BYTES.1));
        match self.stream.read_buf(&mut self.sent).await {
            Ok(0) | Err(_) => Err(None),
            Ok(_) => Ok(()),
        }
    }
}
