//! Serves many calls that share a stream (`Kv/Pipeline`), each by the method that serves it alone.
//!
//! One task carries out the calls of a stream, so that they go on while nobody reads the answers.
//! Answers that are ready together go into one message. While much is under way or unread, nothing
//! more is read.
//!
//! Rights are not looked at here: `Node::call` checks each call by those that hold at its time.
//!
//! A stream that is to end is not cut off, for its client could not know which calls were begun.
//! The client is told, and ends the stream once it has sent what it began. If the node has to end
//! it all the same, it answers the calls that it has begun, and says that it began no others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::consume_budget;
use tokio::task::{JoinSet, yield_now};
use tokio::time::MissedTickBehavior;
use tonic::codegen::BoxStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::api::{audit, deadline, error, rights};
use crate::codec::{OUTCOME_TRAILER, Origin, PIPELINED_CALLS_MAX};
use crate::net::bodies::Taken;
use crate::net::budget::ByteShare;
use crate::net::connections::ConnectionState;
use crate::node::service::Node;
use crate::proto::v1;
use crate::proto::v1::any_request::Request as Asked;
use crate::proto::v1::any_response::Response as Told;
use crate::proto::v1::kv_server::Kv;
use crate::protocol::access::{Caller, Demand};
use crate::protocol::kv::RequestError;
use crate::protocol::quorum::Outcome;
use crate::protocol::system::keyspace::DEFAULT_NAME;
use crate::types::Moment;

pub(crate) const PATH: &str = "/coterie.v1.Kv/Pipeline";

/// Calls of one stream that are under way or whose answers wait: as many as one connection may have
/// by themselves.
const CALLS_MAX: usize = PIPELINED_CALLS_MAX;
/// Bytes of these calls and answers with which no further call is begun.
const HELD_BYTES_MAX: usize = 16 << 20;
/// Bytes of answers in one message. A larger answer goes alone.
const MESSAGE_BYTES: usize = 16 << 10;
/// Memory that a call takes besides its message while it waits for another.
const CALL_BYTES: usize = 1 << 10;
/// A stream without calls for this long is to end, so that its connection counts as idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

type Calls = Streaming<v1::PipelineRequest>;
type Messages = mpsc::Sender<Result<v1::PipelineResponse, Status>>;
/// An answer and its bytes.
type Counted = (v1::PipelinedAnswer, usize);

/// The answers to the calls of a stream. Calls that are under way are given up when it is dropped.
pub(crate) fn serve<K: Kv + Clone>(
    kv: K,
    node: &Arc<Node>,
    request: Request<Calls>,
) -> BoxStream<v1::PipelineResponse> {
    let pipeline = Pipeline {
        kv,
        node: Arc::clone(node),
        caller: rights::caller(request.extensions()),
        connection: request.extensions().get().cloned(),
        taken: request.extensions().get().cloned().unwrap_or_default(),
        sent: Vec::new().into_iter(),
        came: Moment::default(),
        at_once: false,
        turns: Turns::default(),
        running: FuturesUnordered::new(),
        ready: VecDeque::new(),
        unsent: node.clients.pending.share(),
        held_bytes: 0,
        end: None,
        was_used: true,
        is_closing: false,
        has_said_so: false,
    };
    let (messages, told) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(pipeline.run(request.into_inner(), messages));
    Box::pin(stream::unfold((told, task), |(mut told, task)| async move {
        let message = told.recv().await?;
        Some((message, (told, task)))
    }))
}

struct Pipeline<K> {
    kv: K,
    node: Arc<Node>,
    caller: Option<Arc<Caller>>,
    connection: Option<Arc<ConnectionState>>,
    taken: Taken,
    /// Calls of the last message that are not begun.
    sent: vec::IntoIter<v1::PipelinedCall>,
    /// When that message came.
    came: Moment,
    at_once: bool,
    turns: Turns,
    /// Calls under way. They end with their answers, and the bytes that their requests had.
    running: FuturesUnordered<BoxFuture<'static, (Counted, usize)>>,
    /// Answers that are not sent.
    ready: VecDeque<Counted>,
    /// Their part of the budget for what nobody has read.
    unsent: ByteShare,
    /// Bytes of calls under way and of answers.
    held_bytes: usize,
    /// Set once no more is read. An error says why the node does not.
    end: Option<Result<(), Status>>,
    /// Whether the stream was of use in this interval.
    was_used: bool,
    /// Whether the client is to end the stream, and was told.
    is_closing: bool,
    has_said_so: bool,
}

impl<K: Kv + Clone> Pipeline<K> {
    async fn run(mut self, mut calls: Calls, messages: Messages) {
        let mut ending = self.node.watches.ending();
        let mut interval = tokio::time::interval(IDLE_INTERVAL);
        // After a pause of the node, the client has a whole interval all the same.
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while self.has_room()
                && let Some(call) = self.sent.next()
            {
                self.begin(call);
            }
            if self.has_answered_all()
                && let Some(end) = self.end.take()
            {
                if let Err(status) = end {
                    let _unless_it_is_gone = messages.send(Err(nothing_else_begun(status))).await;
                }
                return;
            }
            let may_read = self.end.is_none() && self.has_room();
            let has_news = !self.ready.is_empty() || self.is_closing != self.has_said_so;
            tokio::select! { biased;
                Some((answer, request_bytes)) = self.running.next() => {
                    if self.ready.is_empty() && !self.running.is_empty() {
                        // Those that are about to finish go into the same message.
                        yield_now().await;
                    } else {
                        // Calls that wait for nothing would hold up all other clients.
                        consume_budget().await;
                    }
                    self.unsent.take(answer.1);
                    self.held_bytes = self.held_bytes + answer.1 - request_bytes;
                    self.ready.push_back(answer);
                }
                room = messages.reserve(), if has_news => match room {
                    Ok(room) => room.send(Ok(self.message())),
                    Err(_gone) => return,
                },
                message = calls.message(), if may_read => match message {
                    Ok(Some(message)) => self.take(message),
                    Ok(None) => self.end = Some(Ok(())),
                    Err(status) => self.end = Some(Err(status)),
                },
                () = is_told(&mut ending), if !self.is_closing => self.is_closing = true,
                _ = interval.tick() => self.end_if_idle(),
            }
        }
    }

    fn end_if_idle(&mut self) {
        let was_used = mem::take(&mut self.was_used);
        let is_idle = !was_used && self.has_answered_all();
        if is_idle && self.has_said_so {
            self.end = Some(Err(Status::unavailable("nobody used this stream")));
        }
        self.is_closing |= is_idle;
    }

    fn has_answered_all(&self) -> bool {
        self.running.is_empty() && self.ready.is_empty()
    }

    fn has_room(&self) -> bool {
        let calls = self.running.len() + self.ready.len();
        calls < CALLS_MAX && self.held_bytes < HELD_BYTES_MAX
    }

    /// Refuses a sender who is nobody any more. Each call would be refused as well; but strangers
    /// are not to have memory for requests.
    fn check_sender(&self) -> Result<(), RequestError> {
        if !self.node.is_guarded() {
            return Ok(());
        }
        let permitted = self.node.permit(self.caller.as_deref(), Demand::Known);
        if let (Some(caller), Err(denial)) = (&self.caller, &permitted) {
            audit::tell_denied(&self.node, audit::event(PATH), caller, denial);
        }
        permitted.map(|_user| ())
    }

    fn take(&mut self, message: v1::PipelineRequest) {
        self.taken.note();
        self.was_used = true;
        if let Err(refusal) = self.check_sender() {
            self.end = Some(Err(refusal.into()));
            return;
        }
        // Small calls take many times their bytes in memory.
        let got = message.calls.len();
        if got > CALLS_MAX {
            let refusal = format!("calls: a message has {CALLS_MAX} at most; got {got}");
            self.end = Some(Err(Status::invalid_argument(refusal)));
            return;
        }
        // A connection that is to go is closed soon, whoever still uses it.
        self.is_closing |= self.connection.as_ref().is_some_and(|it| it.is_leaving());
        self.came = self.node.local.env.now();
        (self.sent, self.at_once) = (message.calls.into_iter(), message.at_once);
    }

    fn begin(&mut self, call: v1::PipelinedCall) {
        let request_bytes = call.encoded_len();
        self.held_bytes += request_bytes;
        let v1::PipelinedCall { number, timeout_ms, request } = call;
        let asked = request.and_then(|it| it.request);
        let turn = asked.as_ref().filter(|_| !self.at_once).map(|asked| {
            // The node's limit of requests under way bounds only those that are begun.
            let mut room = self.node.clients.pending.share();
            room.take(CALL_BYTES + request_bytes);
            (self.turns.take(asked), room)
        });
        let limits = self.node.limits();
        let came = self.came;
        let time = match timeout_ms {
            0 => self.node.request_timeout(),
            _ => deadline::granted(Duration::from_millis(timeout_ms), limits),
        };
        let kv = self.kv.clone();
        let node = Arc::clone(&self.node);
        let caller = self.caller.clone();
        self.running.push(Box::pin(async move {
            let _until_it_is_done = match turn {
                Some((turn, _room)) => Some(turn.come().await),
                None => None,
            };
            let only_reads = matches!(asked, Some(Asked::Get(_) | Asked::Exists(_)));
            let waited = node.local.env.now().since(came);
            let outcome = match time.checked_sub(waited).filter(|left| !left.is_zero()) {
                Some(left) => {
                    let origin = Origin { caller, timeout: Some(left) };
                    serve_one(&kv, &node, asked, origin).await
                }
                None => Err(late(waited).into()),
            };
            let answer = v1::PipelinedAnswer::new(number, outcome);
            (counted(&node, answer, only_reads), request_bytes)
        }));
    }

    /// The next message to the client.
    fn message(&mut self) -> v1::PipelineResponse {
        let mut answers = Vec::new();
        let mut message_bytes = 0;
        while let Some((answer, bytes)) = self.ready.pop_front() {
            if !answers.is_empty() && message_bytes + bytes > MESSAGE_BYTES {
                self.ready.push_front((answer, bytes));
                break;
            }
            message_bytes += bytes;
            answers.push(answer);
        }
        self.held_bytes -= message_bytes;
        self.unsent.give_back(message_bytes);
        if self.is_closing != self.has_said_so {
            // The client has a whole interval from now on.
            (self.has_said_so, self.was_used) = (self.is_closing, true);
        }
        v1::PipelineResponse { answers, closing: self.is_closing }
    }
}

/// Waits until clients are to go on at other nodes.
async fn is_told(ending: &mut watch::Receiver<bool>) {
    let _or_the_node_is_gone = ending.wait_for(|ending| *ending).await;
}

/// The status of a stream all of whose calls that were begun are answered.
fn nothing_else_begun(mut status: Status) -> Status {
    let outcome = AsciiMetadataValue::from_static(Outcome::NotAttempted.name());
    status.metadata_mut().insert(OUTCOME_TRAILER, outcome);
    status
}

/// The error of a call whose time was over before it could begin.
fn late(waited: Duration) -> RequestError {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    RequestError::Timeout { required: 0, received: 0, waited_ms, outcome: Outcome::NotAttempted }
}

/// An answer that may be sent, or an error where there is no room for it.
fn counted(node: &Node, answer: v1::PipelinedAnswer, only_reads: bool) -> Counted {
    let bytes = answer.encoded_len();
    let budget = &node.clients.pending;
    if budget.admits(bytes) {
        return (answer, bytes);
    }
    let refusal = error::unsent(only_reads, budget.bytes_max);
    let refused = v1::PipelinedAnswer::new(answer.number, Err(refusal.into()));
    let bytes = refused.encoded_len();
    (refused, bytes)
}

/// Has a call served by its method.
async fn serve_one<K: Kv>(
    kv: &K,
    node: &Node,
    asked: Option<Asked>,
    origin: Origin,
) -> Result<Response<Told>, Status> {
    node.check_drained()?;
    let Some(asked) = asked else {
        return Err(Status::unimplemented("this node does not know this request"));
    };
    fn from<T>(message: T, origin: Origin) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(origin);
        request
    }
    macro_rules! by_method {
        ($($kind:ident $method:ident)*) => {
            match asked {
                $(Asked::$kind(message) => {
                    kv.$method(from(message, origin)).await.map(|it| it.map(Told::$kind))
                })*
            }
        };
    }
    by_method! {
        Put put Get get Exists exists Delete delete Increment increment UpdateSet update_set
        Append append CompareAndSet compare_and_set GetAndSet get_and_set Transact transact
    }
}

/// Has calls for one key follow one another.
#[derive(Default)]
struct Turns {
    /// By keyspace and key, the end of the last call: its sender is dropped then.
    last: BTreeMap<(String, String), watch::Receiver<()>>,
    /// With so many entries, those of calls that have ended are removed.
    entries_max: usize,
}

/// The place of a call behind others.
struct Turn {
    before: Vec<watch::Receiver<()>>,
    end: watch::Sender<()>,
}

impl Turns {
    fn take(&mut self, asked: &Asked) -> Turn {
        let (end, ended) = watch::channel(());
        let (keyspace, keys) = subject(asked);
        let keyspace = if keyspace.is_empty() { DEFAULT_NAME } else { keyspace };
        if self.last.len() >= self.entries_max {
            self.last.retain(|_, ended| ended.has_changed().is_ok());
            // Each entry is looked at a few times at most, however many stay.
            self.entries_max = CALLS_MAX.max(2 * self.last.len());
        }
        let follow =
            |key: &str| self.last.insert((keyspace.to_owned(), key.to_owned()), ended.clone());
        Turn { before: keys.into_iter().filter_map(follow).collect(), end }
    }
}

impl Turn {
    /// Waits until it has come. It is over when the sender is dropped.
    async fn come(self) -> watch::Sender<()> {
        for mut ended in self.before {
            let _is_gone = ended.changed().await;
        }
        self.end
    }
}

/// The keyspace and the keys of a request, each once.
fn subject(asked: &Asked) -> (&str, BTreeSet<&str>) {
    macro_rules! of_one_key {
        ($($kind:ident)*) => {
            match asked {
                Asked::Transact(it) => {
                    (&*it.keyspace, it.steps.iter().map(|step| &*step.key).collect())
                }
                $(Asked::$kind(it) => (&*it.keyspace, BTreeSet::from([&*it.key])),)*
            }
        };
    }
    of_one_key! { Put Get Exists Delete Increment UpdateSet Append CompareAndSet GetAndSet }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_takes_little_more_memory_than_its_message() {
        // Two bytes make an empty one, and a message may consist of them.
        let bytes = size_of::<v1::PipelinedCall>();
        assert!(bytes <= 32, "{bytes}");
    }
}
