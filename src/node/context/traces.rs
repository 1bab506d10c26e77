//! Traces of client requests: a span for the request, one for each replica that is asked, and
//! beneath that one the replica's own.
//!
//! A node without `--otlp-endpoint` has no [`Tracer`]. Its requests and messages carry nothing.
//!
//! The coordinators know almost nothing of traces. A traced request runs inside
//! [`RequestSpan::around`], and the tracer watches the transport. It begins a span when the request
//! sends a message, and ends the span when the reply comes. A [`Message::Trace`] goes just ahead of
//! the message and tells the peer, whose tracer does the same from the other side.

pub(crate) mod export;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::Config;
use crate::net::transport::{SendError, Tap};
use crate::node::context::env::Env;
use crate::node::context::start_error::StartError;
use crate::node::context::traces::export::{Kind, Record, SpanQueue};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::message::{Message, RequestId, Write};
use crate::protocol::trace::TraceParent;
use crate::telemetry::{Metrics, Operation, is_failure_of_cluster};
use crate::types::{Moment, NodeId};

/// Spans that wait for a reply, and requests that are remembered: of each at most so many.
const OPEN_MAX: usize = 16 << 10;

/// Bytes of a keyspace's name in a span. A client may send any name.
const NAME_BYTES_MAX: usize = 128;

/// How long a peer's [`Message::Trace`] waits for the request that it announces.
const ANNOUNCEMENT_LIFE: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The span of the client request that is being served, if that request is traced.
    static CURRENT: (Arc<Tracer>, TraceParent);
}

/// Makes the spans of one node.
pub(crate) struct Tracer {
    own: NodeId,
    /// The share of requests without a `traceparent` that are traced.
    ratio: f64,
    pub(crate) queue: Arc<SpanQueue>,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    /// Spans that wait for a reply, each until its deadline.
    spans: BTreeMap<(Side, NodeId, RequestId), (Span, Moment)>,
    /// The spans of client requests, by the ids of their messages. Other tasks send later messages
    /// under the same id: to a further replica, or to repair one.
    parents: BTreeMap<RequestId, (TraceParent, Moment)>,
}

/// This node's part in an exchange with a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Asks,
    Answers,
}

/// A span under way. It is exported when it is dropped: as unanswered, unless it was ended.
pub(crate) struct Span {
    queue: Arc<SpanQueue>,
    began: Moment,
    record: Record,
}

/// The span of a client request.
pub(crate) struct RequestSpan {
    tracer: Arc<Tracer>,
    span: Span,
}

impl Tracer {
    /// The node's tracer, if its settings name a collector.
    pub(crate) fn open(
        config: &Config,
        own: NodeId,
        env: &Arc<dyn Env>,
        metrics: &Arc<Metrics>,
    ) -> Result<Option<Arc<Tracer>>, StartError> {
        let Some(endpoint) = &config.otlp_endpoint else { return Ok(None) };
        let queue =
            SpanQueue::new(endpoint, (own, &config.name), Arc::clone(env), Arc::clone(metrics))
                .map_err(|why| StartError::because("cannot send traces (--otlp-endpoint)", why))?;
        let ratio = config.trace_ratio;
        let queue = Arc::new(queue);
        Ok(Some(Arc::new(Tracer { own, ratio, queue, open: Mutex::default() })))
    }

    /// Begins the span of a client request, if it is to be traced. A caller's choice holds.
    pub(crate) fn begin_request(
        self: &Arc<Self>,
        operation: Operation,
        options: &RequestOptions,
    ) -> Option<Box<RequestSpan>> {
        let random = || self.queue.env.random();
        let keyspace = options.keyspace_name();
        let parent = options.caller.as_ref().and_then(|caller| caller.trace);
        let parent = parent.or_else(|| {
            let sampled = ((random() >> 11) as f64) < self.ratio * (1u64 << 53) as f64;
            sampled.then(|| TraceParent { trace: [random(), random() | 1], span: 0, sampled })
        });
        let mut span = self.begin(operation.name(), Kind::Server, parent.filter(|it| it.sampled)?);
        span.record.keyspace = (keyspace.len() <= NAME_BYTES_MAX).then(|| keyspace.to_owned());
        Some(Box::new(RequestSpan { tracer: Arc::clone(self), span }))
    }

    /// Begins and ends spans by the messages that have come from a peer.
    pub(crate) fn on_messages(&self, from: NodeId, messages: &[Message]) {
        let now = self.queue.env.now();
        for message in messages {
            if let Message::Trace(request, parent) = message {
                let span = self.begin("", Kind::Server, *parent);
                self.keep((Side::Answers, from, *request), span, now + ANNOUNCEMENT_LIFE);
            } else if let Some((request, name, time_left)) = question(message) {
                let key = (Side::Answers, from, request);
                if let Some((span, deadline)) = self.open.lock().spans.get_mut(&key) {
                    (span.record.name, *deadline) = (name, now + time_left);
                }
            } else if let Some(request) = message.answers() {
                self.end((Side::Asks, from, request), refusal(message));
            }
        }
    }

    /// Begins the span of a write to this node's own replica, if its request is traced.
    pub(crate) fn on_write_here(&self, write: &Write) {
        self.ask(self.own, (write.request, WRITE, write.time_left));
    }

    /// Ends the span of a write to this node's own replica.
    pub(crate) fn on_written_here(&self, request: RequestId, refusal: Option<impl Display>) {
        self.end((Side::Asks, self.own, request), refusal);
    }

    /// The span of the client request that messages with this id belong to, if that is traced. It
    /// is remembered until the deadline, for the messages that other tasks send.
    pub(crate) fn parent_of(&self, request: RequestId, deadline: Moment) -> Option<TraceParent> {
        let parents = &mut self.open.lock().parents;
        let known = parents.get(&request).map(|(parent, _)| *parent);
        let parent = known.or_else(|| CURRENT.try_with(|(_, parent)| *parent).ok())?;
        if parents.len() < OPEN_MAX {
            parents.insert(request, (parent, deadline));
        }
        Some(parent)
    }

    /// Ends the spans whose deadlines have passed without a reply.
    pub(crate) fn expire(&self) {
        let now = self.queue.env.now();
        let mut open = self.open.lock();
        open.parents.retain(|_, (_, deadline)| now < *deadline);
        open.spans.retain(|_, (span, deadline)| {
            span.record.took = (*deadline <= now).then(|| deadline.since(span.began));
            span.record.took.is_none()
        });
    }

    fn begin(&self, name: &'static str, kind: Kind, parent: TraceParent) -> Span {
        let env = &self.queue.env;
        let record = Record {
            parent,
            id: env.random().max(1),
            name,
            kind,
            began_us: env.wall_us(),
            took: None,
            keyspace: None,
            peer: None,
            result: None,
            error: Some("no answer".into()),
        };
        Span { queue: Arc::clone(&self.queue), began: env.now(), record }
    }

    /// Begins the span for a replica that is asked, if the message belongs to a traced request.
    fn ask(&self, to: NodeId, question: Question) -> Option<(RequestId, TraceParent)> {
        let (request, name, time_left) = question;
        let deadline = self.queue.env.now() + time_left;
        let parent = self.parent_of(request, deadline)?;
        let kind = if to == self.own { Kind::Internal } else { Kind::Client };
        let span = self.begin(name, kind, parent);
        let parent = span.as_parent();
        self.keep((Side::Asks, to, request), span, deadline).then_some((request, parent))
    }

    /// Keeps a span until its reply. Without room the span is counted as dropped.
    fn keep(&self, key: (Side, NodeId, RequestId), mut span: Span, deadline: Moment) -> bool {
        span.record.peer = Some(key.1).filter(|peer| *peer != self.own);
        let mut open = self.open.lock();
        let has_room = open.spans.len() < OPEN_MAX;
        if has_room {
            open.spans.insert(key, (span, deadline));
        } else {
            self.queue.metrics.trace_spans_dropped.inc();
            span.discard();
        }
        has_room
    }

    fn end(&self, key: (Side, NodeId, RequestId), error: Option<impl Display>) {
        let removed = self.open.lock().spans.remove(&key);
        if let Some((span, _)) = removed {
            span.end(error);
        }
    }
}

impl Tap for Tracer {
    fn send(
        &self,
        to: NodeId,
        message: Message,
        queue: &dyn Fn(Message) -> Result<(), SendError>,
    ) -> Result<(), SendError> {
        if let Some(request) = message.answers() {
            self.end((Side::Answers, to, request), refusal(&message));
        }
        let asked = question(&message).and_then(|question| self.ask(to, question));
        let Some((request, parent)) = asked else { return queue(message) };
        // If this is lost, the trace lacks the peer's own span and nothing else.
        let _lost = queue(Message::Trace(request, parent));
        queue(message).inspect_err(|error| self.end((Side::Asks, to, request), Some(error)))
    }
}

impl RequestSpan {
    /// Serves the request, so that the spans of replicas go beneath this one.
    pub(crate) async fn around<T>(
        self,
        serve: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let RequestSpan { tracer, mut span } = self;
        let outcome = CURRENT.scope((tracer, span.as_parent()), serve).await;
        let kind = outcome.as_ref().err().map(RequestError::kind);
        span.record.result = Some(kind.map_or("ok", |kind| kind.code));
        span.end(kind.filter(is_failure_of_cluster).map(|kind| kind.code));
        outcome
    }
}

impl Span {
    /// Begins a span for work of this node's own replica, if the present request is traced.
    pub(crate) fn here(name: &'static str) -> Option<Box<Span>> {
        let begin =
            |(tracer, parent): &(Arc<Tracer>, _)| tracer.begin(name, Kind::Internal, *parent);
        CURRENT.try_with(begin).ok().map(Box::new)
    }

    /// Ends such a span with the outcome of its work. The error must not show a key or a value.
    pub(crate) fn end_with<T>(span: Option<Box<Span>>, outcome: &Result<T, impl Display>) {
        if let Some(span) = span {
            span.end(outcome.as_ref().err());
        }
    }

    /// Drops the span and does not export it.
    pub(crate) fn discard(mut self) {
        self.record.name = "";
    }

    fn end(mut self, error: Option<impl Display>) {
        self.record.error = error.map(|error| error.to_string().into());
    }

    fn as_parent(&self) -> TraceParent {
        TraceParent { span: self.record.id, ..self.record.parent }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        // A span has no name if it was discarded, or if the announced request never came.
        if !self.record.name.is_empty() {
            self.record.took.get_or_insert_with(|| self.queue.env.now().since(self.began));
            self.queue.push(self.record.clone());
        }
    }
}

/// The id of a request to a replica, the name of its spans, and the time that it has left.
type Question = (RequestId, &'static str, Duration);

fn question(message: &Message) -> Option<Question> {
    match message {
        Message::Write(it) => Some((it.request, WRITE, it.time_left)),
        Message::Read(it) => Some((it.request, READ, it.time_left)),
        Message::Mint(it) => Some((it.request, MINT, it.time_left)),
        Message::List(it) => Some((it.request, LIST, it.time_left)),
        Message::Forward(it) => Some((it.request, RAFT, it.time_left)),
        _ => None,
    }
}

// The names of the spans of replicas.
const WRITE: &str = "replica write";
pub(crate) const READ: &str = "replica read";
pub(crate) const MINT: &str = "replica merge";
const LIST: &str = "replica list";
pub(crate) const RAFT: &str = "raft request";

/// The reason for which a reply refuses, if it does.
fn refusal(reply: &Message) -> Option<&dyn Display> {
    match reply {
        Message::WriteReply(it) => Some(it.outcome.as_ref().err()?),
        Message::ReadReply(it) => Some(it.outcome.as_ref().err()?),
        Message::MintReply(it) => Some(it.outcome.as_ref().err()?),
        Message::ListReply(it) => Some(it.outcome.as_ref().err()?),
        Message::ForwardReply(it) => Some(it.outcome.as_ref().err()?),
        _ => None,
    }
}
