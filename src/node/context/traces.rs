//! Distributed tracing of client requests.
//!
//! A trace has a span for the request, a child span for each replica that the coordinator contacts,
//! and below each of those a span recorded by the replica. A node without `--otlp-endpoint` has no
//! [`Tracer`] and adds no trace context to its messages.
//!
//! The code that coordinates requests is mostly unaware of tracing. A traced request runs inside
//! [`RequestSpan::instrument`], and the tracer intercepts peer messages: it starts a span when the
//! request sends a message, and ends the span when the reply arrives. Just before each such
//! message, the tracer sends a [`Message::Trace`] that passes the trace context to the peer. The
//! peer's tracer then records the server-side span.
//!
//! Calls in a `Kv/Pipeline` stream use the stream's `traceparent`, and each item or chunk of a
//! batch is a separate request. Redis clients and the Rust client send none. Watch events, Raft
//! replication, and a leader that is reached through a third node produce no spans.

mod collector;
pub(crate) mod export;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::{QuorumSize, RequestError, RequestOptions};
use coterie_core::message::{Message, RequestId, Write};
use coterie_core::types::trace::TraceParent;
use coterie_core::types::{Moment, NodeId};
use coterie_net::transport::{SendError, SendInterceptor};
use parking_lot::Mutex;

use crate::config::Config;
use crate::context::env::Env;
use crate::context::start_error::StartError;
use crate::context::traces::export::{SpanKind, SpanQueue, SpanRecord};
use crate::telemetry::{Metrics, OperationKind, is_server_error};

/// Maximum number of spans that are waiting for a reply. It also limits the number of trace
/// contexts stored in `OpenSpans::parents`.
const MAX_OPEN_SPANS: usize = 16 << 10;

/// Maximum length of a keyspace name in a span. Clients can send names of any length.
const MAX_NAME_BYTES: usize = 128;

/// How long a span that was started by a peer's [`Message::Trace`] stays open while this node waits
/// for the traced request. The peer sends that request immediately after the `Trace` message.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The span of the current client request, if it is traced.
    static CURRENT: (Arc<Tracer>, TraceParent);
}

/// Creates the spans of one node.
pub struct Tracer {
    local_id: NodeId,
    /// The fraction of requests without a `traceparent` that are traced.
    ratio: f64,
    pub(crate) queue: Arc<SpanQueue>,
    open: Mutex<OpenSpans>,
}

/// Identifies an open span by this node's role, the peer, and the request ID.
type SpanKey = (RequestSide, NodeId, RequestId);

#[derive(Default)]
struct OpenSpans {
    /// Spans awaiting a reply, each with its deadline.
    spans: BTreeMap<SpanKey, (Span, Moment)>,
    /// Maps the ID of a replica request to the trace context of the originating client request.
    /// Each entry also holds its expiry time.
    ///
    /// A background task may later send more messages with the same request ID, to an additional
    /// replica or for read repair. That task cannot see the client request's task-local span, so it
    /// looks up the context here.
    parents: BTreeMap<RequestId, (TraceParent, Moment)>,
}

/// Whether this node sent a replica request (`Client`) or is serving it (`Server`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestSide {
    Client,
    Server,
}

/// A span in progress. It is exported when dropped. A span that is dropped without having been
/// ended explicitly gets the error "no response".
pub(crate) struct Span {
    queue: Arc<SpanQueue>,
    started: Moment,
    record: SpanRecord,
}

/// The span of a client request.
pub(crate) struct RequestSpan {
    tracer: Arc<Tracer>,
    span: Span,
}

impl Tracer {
    /// Creates a tracer, or returns `None` if no collector is configured.
    pub(crate) fn open(
        config: &Config,
        local_id: NodeId,
        env: &Arc<dyn Env>,
        metrics: &Arc<Metrics>,
    ) -> Result<Option<Arc<Tracer>>, StartError> {
        let Some(endpoint) = &config.otlp_endpoint else { return Ok(None) };
        let queue =
            SpanQueue::new(endpoint, local_id, &config.name, Arc::clone(env), Arc::clone(metrics))?;
        let ratio = config.trace_ratio;
        let queue = Arc::new(queue);
        Ok(Some(Arc::new(Tracer { local_id, ratio, queue, open: Mutex::default() })))
    }

    /// Starts the span of a client request, if it is sampled. The sampling decision in the caller's
    /// `traceparent` takes precedence over the configured ratio.
    pub(crate) fn start_request_span(
        self: &Arc<Self>,
        operation: OperationKind,
        options: &RequestOptions,
    ) -> Option<Box<RequestSpan>> {
        let random = || self.queue.env.random();
        let keyspace = options.keyspace_name();
        let parent = options.caller.as_ref().and_then(|caller| caller.trace);
        let parent = parent.or_else(|| {
            // Sample the request with probability `ratio`. Use 53 random bits, because an `f64`
            // represents that many exactly.
            let sampled = ((random() >> 11) as f64) < self.ratio * (1u64 << 53) as f64;
            sampled.then(|| TraceParent { trace: [random(), random() | 1], span: 0, sampled })
        });
        let mut span = self.start_span(
            operation.name(),
            SpanKind::Server,
            parent.filter(|parent| parent.sampled)?,
        );
        span.record.keyspace = (keyspace.len() <= MAX_NAME_BYTES).then(|| keyspace.to_owned());
        if let Some(QuorumSize::Level(level)) = options.guarantee.quorum_size() {
            span.record.level = Some(level.name());
        }
        Some(Box::new(RequestSpan { tracer: Arc::clone(self), span }))
    }

    /// Starts and ends spans for messages received from a peer.
    pub(crate) fn on_messages(&self, from: NodeId, messages: &[Message]) {
        let now = self.queue.env.now();
        for message in messages {
            if let Message::Trace(request, parent) = message {
                // A `Trace` message precedes the request that it describes. The span's name is
                // filled in when that request arrives.
                let span = self.start_span("", SpanKind::Server, *parent);
                self.track_open_span(
                    (RequestSide::Server, from, *request),
                    span,
                    now + ANNOUNCEMENT_TIMEOUT,
                );
            } else if let Some((request, name, time_left)) = replica_request_info(message) {
                let key = (RequestSide::Server, from, request);
                if let Some((span, deadline)) = self.open.lock().spans.get_mut(&key) {
                    span.record.name = name;
                    *deadline = now + time_left;
                }
            } else if let Some(request) = message.replied_request_id() {
                self.end_open_span(
                    (RequestSide::Client, from, request),
                    rejection_in_reply(message),
                );
            }
        }
    }

    /// Starts the span of a write to the local replica, if the request is traced.
    pub(crate) fn on_local_write(&self, write: &Write) {
        self.start_client_span(self.local_id, (write.request, WRITE_SPAN, write.time_left));
    }

    /// Starts the span of a write that another node forwards to `replica`, if the request is
    /// traced. The replica's response ends it. The replica records no span of its own.
    pub(crate) fn on_forwarded_write(&self, replica: NodeId, write: &Write) {
        self.start_client_span(replica, (write.request, WRITE_SPAN, write.time_left));
    }

    /// Ends the span of a write to the local replica.
    pub(crate) fn on_local_write_done(&self, request: RequestId, rejection: Option<impl Display>) {
        self.end_open_span((RequestSide::Client, self.local_id, request), rejection);
    }

    /// Returns the trace context of the client request that caused the replica request with ID
    /// `request`, or `None` if the client request is not traced. The context is remembered until
    /// `deadline`, because other tasks may need it to send messages with the same request ID.
    pub(crate) fn trace_parent_for_request(
        &self,
        request: RequestId,
        deadline: Moment,
    ) -> Option<TraceParent> {
        let parents = &mut self.open.lock().parents;
        let known = parents.get(&request).map(|(parent, _)| *parent);
        let parent = known.or_else(|| CURRENT.try_with(|(_, parent)| *parent).ok())?;
        if parents.len() < MAX_OPEN_SPANS {
            parents.insert(request, (parent, deadline));
        }
        Some(parent)
    }

    /// Ends the spans whose deadlines have passed without a reply.
    pub(crate) fn expire_open_spans(&self) {
        let now = self.queue.env.now();
        let mut open = self.open.lock();
        open.parents.retain(|_, (_, deadline)| now < *deadline);
        open.spans.retain(|_, (span, deadline)| {
            span.record.duration = (*deadline <= now).then(|| deadline.since(span.started));
            span.record.duration.is_none()
        });
    }

    fn start_span(&self, name: &'static str, kind: SpanKind, parent: TraceParent) -> Span {
        let env = &self.queue.env;
        let record = SpanRecord {
            parent,
            id: env.random().max(1),
            name,
            kind,
            start_us: env.wall_us(),
            duration: None,
            keyspace: None,
            level: None,
            peer: None,
            result: None,
            error: Some("no response".into()),
        };
        Span { queue: Arc::clone(&self.queue), started: env.now(), record }
    }

    /// Starts the span of an outgoing replica request, if it belongs to a traced client request.
    /// Returns the trace context to send to the replica.
    fn start_client_span(
        &self,
        to: NodeId,
        info: ReplicaRequestInfo,
    ) -> Option<(RequestId, TraceParent)> {
        let (request, name, time_left) = info;
        let deadline = self.queue.env.now() + time_left;
        let parent = self.trace_parent_for_request(request, deadline)?;
        let kind = if to == self.local_id { SpanKind::Internal } else { SpanKind::Client };
        let span = self.start_span(name, kind, parent);
        let parent = span.to_trace_parent();
        self.track_open_span((RequestSide::Client, to, request), span, deadline)
            .then_some((request, parent))
    }

    /// Stores a span until its reply arrives. If too many are open, drops the span and returns
    /// false.
    fn track_open_span(&self, key: SpanKey, mut span: Span, deadline: Moment) -> bool {
        span.record.peer = Some(key.1).filter(|peer| *peer != self.local_id);
        let mut open = self.open.lock();
        let has_capacity = open.spans.len() < MAX_OPEN_SPANS;
        if has_capacity {
            open.spans.insert(key, (span, deadline));
        } else {
            self.queue.metrics.trace_spans_dropped.inc();
            span.discard();
        }
        has_capacity
    }

    /// Ends the open span with this key, if there is one, and marks it as failed if `error` is set.
    fn end_open_span(&self, key: SpanKey, error: Option<impl Display>) {
        let removed = self.open.lock().spans.remove(&key);
        if let Some((span, _)) = removed {
            span.end(error);
        }
    }
}

impl SendInterceptor for Tracer {
    fn send(
        &self,
        to: NodeId,
        message: Message,
        queue: &dyn Fn(Message) -> Result<(), SendError>,
    ) -> Result<(), SendError> {
        if let Some(request) = message.replied_request_id() {
            self.end_open_span((RequestSide::Server, to, request), rejection_in_reply(&message));
        }
        let context =
            replica_request_info(&message).and_then(|info| self.start_client_span(to, info));
        let Some((request, parent)) = context else { return queue(message) };
        // Ignore a failure to queue the `Trace` message. The request itself is unaffected, and the
        // trace only lacks the peer's span.
        let _lost = queue(Message::Trace(request, parent));
        queue(message).inspect_err(|error| {
            self.end_open_span((RequestSide::Client, to, request), Some(error))
        })
    }
}

impl RequestSpan {
    /// Runs `serve` with this span as the parent of all replica spans.
    pub(crate) async fn instrument<T>(
        self,
        serve: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let RequestSpan { tracer, mut span } = self;
        let outcome = CURRENT.scope((tracer, span.to_trace_parent()), serve).await;
        let kind = outcome.as_ref().err().map(RequestError::kind);
        span.record.result = Some(kind.map_or("ok", |kind| kind.code));
        span.end(kind.filter(is_server_error).map(|kind| kind.code));
        outcome
    }
}

impl Span {
    /// Starts a span for work on the local replica, if the current request is traced.
    pub(crate) fn start_for_local_replica(name: &'static str) -> Option<Box<Span>> {
        let start = |(tracer, parent): &(Arc<Tracer>, _)| {
            tracer.start_span(name, SpanKind::Internal, *parent)
        };
        CURRENT.try_with(start).ok().map(Box::new)
    }

    /// Ends `span`, if there is one, and marks it as failed if `outcome` is an error. The error
    /// text is exported to the trace collector, so it must not contain a user's key or value.
    pub(crate) fn end_with_result<T>(span: Option<Box<Span>>, outcome: &Result<T, impl Display>) {
        if let Some(span) = span {
            span.end(outcome.as_ref().err());
        }
    }

    /// Drops the span without exporting it.
    pub(crate) fn discard(mut self) {
        self.record.name = "";
    }

    fn end(mut self, error: Option<impl Display>) {
        self.record.error = error.map(|error| error.to_string().into());
    }

    fn to_trace_parent(&self) -> TraceParent {
        TraceParent { span: self.record.id, ..self.record.parent }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        // Do not export a span without a name. Such a span was either discarded, or was started by
        // a peer's `Trace` message whose request never arrived.
        if !self.record.name.is_empty() {
            self.record.duration.get_or_insert_with(|| self.queue.env.now().since(self.started));
            self.queue.push(self.record.clone());
        }
    }
}

/// What the tracer needs to know about a replica request: its ID, the name for its span, and the
/// time until it times out.
type ReplicaRequestInfo = (RequestId, &'static str, Duration);

/// Returns the tracing details of `message`, or `None` if it is not a kind of replica request that
/// is traced.
fn replica_request_info(message: &Message) -> Option<ReplicaRequestInfo> {
    match message {
        Message::Write(inner) => Some((inner.request, WRITE_SPAN, inner.time_left)),
        Message::FanOutWrite(inner) => {
            Some((inner.write.request, WRITE_SPAN, inner.write.time_left))
        }
        Message::Read(inner) => Some((inner.request, READ_SPAN, inner.time_left)),
        Message::CrdtUpdate(inner) => Some((inner.request, CRDT_UPDATE_SPAN, inner.time_left)),
        Message::List(inner) => Some((inner.request, LIST_SPAN, inner.time_left)),
        Message::Forward(inner) => Some((inner.request, RAFT_SPAN, inner.time_left)),
        _ => None,
    }
}

// Names of replica spans.
const WRITE_SPAN: &str = "replica write";
pub(crate) const READ_SPAN: &str = "replica read";
pub(crate) const CRDT_UPDATE_SPAN: &str = "replica merge";
const LIST_SPAN: &str = "replica list";
pub(crate) const RAFT_SPAN: &str = "raft request";

/// Returns the rejection in a reply, if there is one.
fn rejection_in_reply(reply: &Message) -> Option<&dyn Display> {
    match reply {
        Message::WriteReply(inner) => Some(inner.outcome.as_ref().err()?),
        Message::ReadReply(inner) => Some(inner.outcome.as_ref().err()?),
        Message::CrdtUpdateReply(inner) => Some(inner.outcome.as_ref().err()?),
        Message::ListReply(inner) => Some(inner.outcome.as_ref().err()?),
        Message::ForwardReply(inner) => Some(inner.outcome.as_ref().err()?),
        _ => None,
    }
}
