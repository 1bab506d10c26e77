//! The `Kv/Pipeline` RPC, which multiplexes many calls over one gRPC stream.
//!
//! Each call is parsed and executed by the same [`KeyCall`] code as a unary RPC. A separate task
//! runs all calls of a stream on an [`Executor`], so the calls make progress even if the client is
//! not reading results. This module adds the flow control of the stream: results that are ready at
//! the same time are sent in one message, and the task stops reading calls while too many calls are
//! in flight or too many results are unsent.
//!
//! Per-key permissions are not checked here. The node checks each call against the permissions that
//! are in effect when the call runs.
//!
//! A stream is closed gracefully, because if it were reset, the client could not know which calls
//! had started. The node sets the `closing` flag in a response, and the client ends the stream once
//! it has sent its pending calls. If the node has to end the stream itself, it first returns the
//! results of all started calls and then reports that no other call was attempted.

mod results;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem, vec};

use axum::http::{HeaderMap, Request, Response, header};
use bytes::Bytes;
use coterie_core::cluster::access::{Caller, RequiredAccess};
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::kv::error::NOT_SERVING;
use coterie_core::kv::{Outcome, RequestError};
use coterie_core::types::{Moment, SmallBytes};
use coterie_net::bodies::MessageConsumedSignal;
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_net::connections::ConnectionState;
use coterie_net::cpu_time::check_polls;
use coterie_node::context::ordered_watch;
use coterie_node::frontend::admission::memory_budget_exhausted_error;
use coterie_node::frontend::callers::{log_denied_request, memory_share};
use coterie_node::frontend::executor::Executor;
use coterie_node::service::Node;
use coterie_node::service::requests::rejections::{RejectedRequest, note_keyspace, track_handler};
use coterie_node::service::requests::with_arrival_time;
use coterie_node::telemetry::OperationKind;
use coterie_proto::v1::any_request::Request as CallRequest;
use coterie_proto::v1::any_response::Response as CallResponse;
use coterie_proto::{MAX_PIPELINED_CALLS, OUTCOME_TRAILER, select_key, v1};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::task::{JoinSet, yield_now};
use tokio::time::MissedTickBehavior;
use tonic::body::Body;
use tonic::metadata::{AsciiMetadataValue, GRPC_CONTENT_TYPE};
use tonic::{Code, Status};

use self::results::ResultQueue;
use crate::calls::{CallReply, KeyCall, ParsedCall, Responder};
use crate::codec::{RequestOrigin, parse_max_response_bytes};
use crate::error::error_to_status;
use crate::messages::{CheckedMessage, MessageReader, STREAM_WINDOW_BYTES};
use crate::rejections::{kv_operation, rejection_code};
use crate::{audit, auth, deadline};

/// The gRPC method path of the `Kv/Pipeline` RPC.
pub(crate) const PATH: &str = "/coterie.v1.Kv/Pipeline";

/// Maximum number of calls per stream that are in flight or have an unsent result. Equal to the
/// limit on unary calls per connection.
const MAX_CALLS_PER_STREAM: usize = MAX_PIPELINED_CALLS;
/// Memory limit per stream. No further call is started while the stream's in-flight calls and
/// unsent results use at least this many bytes.
const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// Estimated memory overhead of a call that is waiting for an earlier call on the same key.
/// Excludes the encoded request.
const CALL_OVERHEAD_BYTES: usize = 1 << 10;
/// A stream that is unused for this long is closed, so that its connection can be treated as idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// A key in a keyspace. Calls that share one run in order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QualifiedKey {
    keyspace: SmallBytes,
    key: SmallBytes,
}

/// A call that has been accepted, and may be waiting for an earlier call on the same key.
struct AcceptedCall {
    node: Arc<Node>,
    caller: Option<Arc<Caller>>,
    max_response_bytes: u32,
    call: v1::PipelinedCall,
    /// The encoded size of `call`.
    request_bytes: usize,
    /// When the call arrived. Its timeout starts at this moment.
    received_at: Moment,
    /// The reservation for the message that carried the call.
    message_memory: Option<Arc<ByteReservation>>,
    /// The reservation for the overhead of a call that may have to wait.
    waiting_share: Option<ByteReservation>,
}

/// A call that has run.
struct FinishedCall {
    number: u64,
    request_bytes: usize,
    is_read_only: bool,
    outcome: Result<CallReply<CallResponse>, Status>,
}

/// Serves one `Kv/Pipeline` RPC.
///
/// The stream bypasses the codec of `tonic`, which would keep a buffer as large as the largest
/// message in each direction, and would need all results of a message as separate objects.
pub(crate) fn serve(node: &Arc<Node>, request: Request<MessageReader>) -> Response<Body> {
    let max_response_bytes = match parse_max_response_bytes(request.headers()) {
        Ok(bytes) => bytes,
        Err(error) => return error_to_status(error).into_http(),
    };
    let caller = auth::caller_from_extensions(request.extensions());
    let memory = memory_share(node, caller.as_deref());
    let pipeline = Pipeline {
        node: Arc::clone(node),
        caller,
        max_response_bytes,
        connection: request.extensions().get().cloned(),
        message_consumed: request.extensions().get().cloned().unwrap_or_default(),
        queued: Vec::new().into_iter(),
        message_memory: None,
        stalled_input: memory.new_reservation(),
        received_at: Moment::default(),
        unordered: false,
        executor: Executor::new(MAX_CALLS_PER_STREAM, run_call as fn(_) -> _),
        request_bytes: 0,
        ready: ResultQueue::new(&memory),
        end: None,
        was_used: true,
        is_closing: false,
        closing_sent: false,
        memory,
    };
    let (sender, mut receiver) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(check_polls(pipeline.run(request.into_body(), sender)));
    let frames = stream::poll_fn(move |context| {
        // The body owns the task, so that dropping the body cancels the stream's calls.
        let _task = &task;
        receiver.poll_recv(context).map(|frame| frame.map(Ok::<_, Status>))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Server-side state of one pipeline stream. `F` is the future of [`run_call`].
struct Pipeline<F: Future> {
    node: Arc<Node>,
    caller: Option<Arc<Caller>>,
    /// The size of the largest message that the client accepts.
    max_response_bytes: u32,
    /// The caller's share of the node's memory budget for client data.
    memory: Arc<ByteBudget>,
    connection: Option<Arc<ConnectionState>>,
    /// Resets the request body's size and time limits after each message, so that the limits apply
    /// per message.
    message_consumed: MessageConsumedSignal,
    /// Calls from the client's most recent message that have not been started yet.
    queued: vec::IntoIter<v1::PipelinedCall>,
    /// Charges the decoded size of the most recent message to the node's memory budget for client
    /// data. Each of its calls shares the reservation until the call runs.
    message_memory: Option<Arc<ByteReservation>>,
    /// Charges the input that HTTP/2 may buffer while the node does not read the stream.
    stalled_input: ByteReservation,
    /// When the client's most recent message arrived. The timeouts of its calls start at this
    /// moment.
    received_at: Moment,
    /// Whether the calls in the client's most recent message may run in any order, even if they
    /// access the same key.
    unordered: bool,
    /// The calls in flight, including those that are waiting for an earlier call on the same key.
    executor: Executor<QualifiedKey, AcceptedCall, fn(AcceptedCall) -> F, F>,
    /// Total size of the requests in `executor`.
    request_bytes: usize,
    /// Results that are waiting to be sent.
    ready: ResultQueue,
    /// Set once the node reads no more calls from the stream: `Ok` if the client ended the stream,
    /// or `Err` with the status that explains why the node stopped reading.
    end: Option<Result<(), Status>>,
    /// Whether the stream was used in the current idle interval.
    was_used: bool,
    /// Whether the node wants the client to close the stream, because the stream is idle, the
    /// connection is about to be closed, or the node is shutting down.
    is_closing: bool,
    /// Whether the node has sent a response that asks the client to close the stream.
    closing_sent: bool,
}

impl<F: Future<Output = FinishedCall>> Pipeline<F> {
    async fn run(mut self, calls: MessageReader, frames: mpsc::Sender<Frame<Bytes>>) {
        let mut calls = Some(calls);
        let mut ending = self.node.watches.subscribe_closing();
        let mut interval = tokio::time::interval(IDLE_INTERVAL);
        // If the process was paused, do not fire the missed ticks in a burst. Two ticks in quick
        // succession would end the stream as idle without giving the client a full interval to
        // close it.
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Start as many received calls as the limits allow.
            while self.has_capacity()
                && let Some(call) = self.queued.next()
            {
                self.start_call(call);
            }
            if self.queued.len() == 0 {
                self.queued = Vec::new().into_iter();
                self.message_memory = None;
            }
            self.charge_stalled_input();
            if self.end.is_some() {
                // Discard the input that has been buffered, and any that arrives later.
                calls = None;
            }
            // End the stream only after the result of every started call has been sent.
            if self.is_drained()
                && let Some(end) = self.end.take()
            {
                let status = end.map_or_else(mark_not_attempted, |()| Status::ok(""));
                let mut trailers = HeaderMap::new();
                if status.add_header(&mut trailers).is_ok() {
                    let _ignore_closed = frames.send(Frame::trailers(trailers)).await;
                }
                return;
            }
            let may_read = self.end.is_none() && self.has_capacity();
            let has_output = !self.ready.is_empty() || self.is_closing != self.closing_sent;
            tokio::select! { biased;
                Some(call) = self.executor.next_output() => {
                    self.request_bytes -= call.request_bytes;
                    self.ready.push(call.number, call.outcome, call.is_read_only);
                    if self.ready.len() == 1 && !self.executor.is_empty() {
                        // Yield first, in case other calls are about to finish. Their results can
                        // then be sent in the same response message as this result.
                        yield_now().await;
                    } else {
                        // Yield to the scheduler from time to time. Otherwise a stream whose calls
                        // all finish without waiting would starve other clients.
                        consume_budget().await;
                    }
                }
                permit = frames.reserve(), if has_output => match permit {
                    Ok(permit) => permit.send(Frame::data(self.take_next_message())),
                    Err(_closed) => return,
                },
                message = next_message(&mut calls), if may_read => match message {
                    Ok(Some(message)) => {
                        if let Err(status) = self.on_message(&message) {
                            self.reject_message(status);
                        }
                    }
                    Ok(None) => self.end = Some(Ok(())),
                    Err(status) => self.reject_message(status),
                },
                () = wait_for_shutdown(&mut ending), if !self.is_closing => self.is_closing = true,
                _ = interval.tick() => self.end_stream_if_idle(),
            }
        }
    }

    /// Ends the stream with `status` after an unacceptable message, and records the rejection.
    fn reject_message(&mut self, status: Status) {
        // Authentication and permission failures have already been logged.
        let is_denied = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
        if let Some(code) = rejection_code(&status).filter(|_| !is_denied) {
            let rejected = RejectedRequest::new(OperationKind::Unparsed, self.caller.clone());
            self.node.requests.record_rejection(rejected, code);
        }
        self.end = Some(Err(status));
    }

    /// Charges the stream's flow-control window to the memory budget while the stream is at its
    /// capacity and therefore not read. Stops reading permanently if the window does not fit.
    fn charge_stalled_input(&mut self) {
        let is_stalled = self.end.is_none() && !self.has_capacity();
        let is_charged = self.stalled_input.bytes() > 0;
        if is_charged && !is_stalled {
            self.stalled_input.release_all();
        } else if is_stalled
            && !is_charged
            && !self.stalled_input.try_grow(STREAM_WINDOW_BYTES as usize)
        {
            let error = memory_budget_exhausted_error(self.memory.max_bytes);
            self.end = Some(Err(error_to_status(error)));
        }
    }

    /// Runs once per idle interval. If the stream was unused for one interval, asks the client to
    /// close it. If it is still unused after a second interval, ends the stream.
    fn end_stream_if_idle(&mut self) {
        let was_used = mem::take(&mut self.was_used);
        let is_idle = !was_used && self.is_drained();
        if is_idle && self.closing_sent {
            self.end = Some(Err(Status::unavailable(
                "the pipeline stream was closed because it was idle; open a new stream",
            )));
        }
        self.is_closing |= is_idle;
    }

    /// Returns whether no call is running and no result is waiting to be sent.
    fn is_drained(&self) -> bool {
        self.executor.is_empty() && self.ready.is_empty()
    }

    /// Returns whether the stream may start another call.
    fn has_capacity(&self) -> bool {
        let calls = self.executor.len() + self.ready.len();
        calls < MAX_CALLS_PER_STREAM && self.request_bytes + self.ready.bytes() < MAX_BUFFERED_BYTES
    }

    /// Returns an error if the client is no longer authenticated, in which case the stream is
    /// ended.
    ///
    /// Each of the client's calls would be rejected anyway. Ending the whole stream also prevents
    /// an unauthenticated client from filling the node's memory with requests.
    fn check_caller_is_authenticated(&self) -> Result<(), RequestError> {
        if !self.node.access.requires_auth() {
            return Ok(());
        }
        let permitted =
            self.node.access.authorize(self.caller.as_deref(), RequiredAccess::Authenticated);
        if let (Some(caller), Err(denial)) = (&self.caller, &permitted) {
            log_denied_request(&self.node, audit::audit_event_name(PATH), caller, denial);
        }
        permitted.map(|_user| ())
    }

    /// Queues the calls in a message from the client. Returns the status that ends the stream
    /// instead if the client is no longer authenticated or the message is invalid.
    fn on_message(&mut self, checked: &CheckedMessage) -> Result<(), Status> {
        self.message_consumed.mark_consumed();
        self.was_used = true;
        self.check_caller_is_authenticated().map_err(error_to_status)?;
        let message: v1::PipelineRequest = checked.decode()?;
        let got = message.calls.len();
        if got > MAX_CALLS_PER_STREAM {
            let rejection = format!(
                "calls: too many calls in one message: the limit is {MAX_CALLS_PER_STREAM}, \
                 got {got}; split them across several messages"
            );
            return Err(Status::invalid_argument(rejection));
        }
        // The message was admitted while it was being received. If its decoded size exceeds the
        // budget, later messages are rejected until its calls have started.
        let mut memory = self.memory.new_reservation();
        memory.force_grow(checked.decoded_bytes);
        self.message_memory = Some(Arc::new(memory));
        // The node may be about to close this connection even though it is in use. In that case,
        // ask the client to close the stream first, so that no call is interrupted.
        self.is_closing |=
            self.connection.as_ref().is_some_and(|connection| connection.is_closing());
        self.received_at = self.node.local.env.now();
        self.queued = message.calls.into_iter();
        self.unordered = message.unordered;
        Ok(())
    }

    /// Starts a call. The call first waits for earlier calls on the same keys, unless the client
    /// marked the message that carried it as unordered.
    fn start_call(&mut self, call: v1::PipelinedCall) {
        let request_bytes = call.encoded_len();
        self.request_bytes += request_bytes;
        let request = call.request.as_ref().and_then(|any| any.request.as_ref());
        let ordered = request.filter(|_| !self.unordered);
        let keys = ordered.map(qualified_keys).unwrap_or_default();
        // A call that is queued behind another call on the same key is not yet covered by the
        // node's limit on in-flight requests. Bound the memory of such calls by charging each one
        // to the node's memory budget for client data while it waits.
        let waiting_share = ordered.map(|_| {
            let mut share = self.memory.new_reservation();
            share.force_grow(CALL_OVERHEAD_BYTES);
            share
        });
        let call = AcceptedCall {
            node: Arc::clone(&self.node),
            caller: self.caller.clone(),
            max_response_bytes: self.max_response_bytes,
            call,
            request_bytes,
            received_at: self.received_at,
            message_memory: self.message_memory.clone(),
            waiting_share,
        };
        self.executor.submit(keys, call);
    }

    /// Returns the next response message, which carries the oldest ready results.
    fn take_next_message(&mut self) -> Bytes {
        if self.is_closing != self.closing_sent {
            // This message asks the client to close the stream. Mark the stream as used, so that
            // the client has a full idle interval to react.
            self.closing_sent = self.is_closing;
            self.was_used = true;
        }
        self.ready.pop_message(self.is_closing)
    }
}

/// Returns the client's next message, or `None` if the stream has ended.
async fn next_message(calls: &mut Option<MessageReader>) -> Result<Option<CheckedMessage>, Status> {
    match calls {
        Some(calls) => calls.next().await,
        None => Ok(None),
    }
}

/// Waits until the node signals that its clients should reconnect to other nodes, as it does when
/// it shuts down.
async fn wait_for_shutdown(ending: &mut ordered_watch::Receiver<bool>) {
    let _ignore_closed = ending.wait_for(|ending| *ending).await;
}

/// Adds the "not attempted" outcome trailer to the status that ends a stream. The trailer indicates
/// to the client that the calls without a result were never started and can safely be retried.
fn mark_not_attempted(mut status: Status) -> Status {
    let outcome = AsciiMetadataValue::from_static(Outcome::NotAttempted.name());
    status.metadata_mut().insert(OUTCOME_TRAILER, outcome);
    status
}

/// Returns the error for a call that timed out before it started.
fn queue_timeout_error(waited: Duration) -> RequestError {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    RequestError::Timeout { required: 0, received: 0, waited_ms, outcome: Outcome::NotAttempted }
}

/// Executes a call whose turn has come.
async fn run_call(accepted: AcceptedCall) -> FinishedCall {
    let AcceptedCall { node, caller, call, request_bytes, received_at, .. } = accepted;
    drop((accepted.message_memory, accepted.waiting_share));
    let number = call.number;
    let timeout = match call.timeout_ms {
        0 => node.requests.request_timeout(),
        ms => deadline::capped_timeout(Duration::from_millis(ms), node.limits()),
    };
    let mut is_read_only = false;
    let mut method = "";
    let (outcome, progress) = {
        let handler = pin!(async {
            let origin = RequestOrigin {
                caller: caller.clone(),
                max_response_bytes: Some(accepted.max_response_bytes),
                ..RequestOrigin::default()
            };
            let (mut call, respond) =
                parse_call(&node, call, origin, received_at, timeout, &mut method)?;
            is_read_only = call.is_read_only();
            with_arrival_time(received_at, timeout, call.execute(&node, respond)).await
        });
        track_handler(handler).await
    };
    if !progress.is_recorded
        && let Some(code) = outcome.as_ref().err().and_then(rejection_code)
        // A drained node returns this code to redirect clients, so it is not counted as a failure.
        && code != NOT_SERVING
    {
        let keyspace = progress.keyspace();
        let rejected =
            RejectedRequest { keyspace, ..RejectedRequest::new(kv_operation(method), caller) };
        node.requests.record_rejection(rejected, code);
    }
    FinishedCall { number, request_bytes, is_read_only, outcome }
}

/// Checks that a call may still run, and parses it as the unary RPC of the same type would. Sets
/// `method` to the name of that RPC.
fn parse_call(
    node: &Node,
    call: v1::PipelinedCall,
    origin: RequestOrigin,
    received_at: Moment,
    timeout: Duration,
    method: &mut &'static str,
) -> Result<(ParsedCall, Responder<CallResponse>), Status> {
    // Time spent in the queue counts against the call's timeout.
    let waited = node.local.env.now().since(received_at);
    if waited >= timeout {
        return Err(error_to_status(queue_timeout_error(waited)));
    }
    node.draining.check_not_drained().map_err(error_to_status)?;
    let Some(request) = call.request.and_then(|any| any.request) else {
        return Err(Status::unimplemented(
            "this node does not support the pipelined request type; if the client is newer than \
             the node, upgrade the node",
        ));
    };
    let origin = RequestOrigin { timeout: Some(timeout - waited), ..origin };
    macro_rules! by_type {
        ($($kind:ident $message:ident)*) => {
            match request {
                $(CallRequest::$kind(message) => {
                    *method = stringify!($kind);
                    note_keyspace(&message.keyspace);
                    let respond: Responder<CallResponse> =
                        |call| v1::$message::respond(call).map(CallResponse::$kind);
                    Ok((message.parse(origin, node.limits()).map_err(error_to_status)?, respond))
                })*
            }
        };
    }
    by_type! {
        Put PutRequest Get GetRequest Delete DeleteRequest Increment IncrementRequest
        Append AppendRequest Transact TransactRequest Update UpdateRequest Expire ExpireRequest
        PrepareWrite PrepareWriteRequest
    }
}

/// Returns the keys that a request accesses.
fn qualified_keys(request: &CallRequest) -> Vec<QualifiedKey> {
    fn qualify<'a>(keyspace: &str, keys: impl Iterator<Item = &'a [u8]>) -> Vec<QualifiedKey> {
        let keyspace = if keyspace.is_empty() { DEFAULT_KEYSPACE_NAME } else { keyspace };
        let keyspace = SmallBytes::new(keyspace.as_bytes());
        let keys = keys.map(SmallBytes::new);
        keys.map(|key| QualifiedKey { keyspace: keyspace.clone(), key }).collect()
    }
    macro_rules! single_key_calls {
        ($($kind:ident)*) => {
            match request {
                CallRequest::Transact(txn) => {
                    let keys = txn.operations.iter().map(|op| select_key(&op.key, &op.key_bytes));
                    qualify(&txn.keyspace, keys)
                }
                $(CallRequest::$kind(call) => {
                    qualify(&call.keyspace, iter::once(select_key(&call.key, &call.key_bytes)))
                })*
            }
        };
    }
    single_key_calls! {
        Put Get Delete Increment Append Update Expire PrepareWrite
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipelined_call_struct_is_small() {
        // An empty call is encoded in two bytes, so one message can contain a very large number of
        // calls. The decoded struct must stay small, or such a message would use too much memory.
        let bytes = size_of::<v1::PipelinedCall>();
        assert!(bytes <= 32, "{bytes}");
    }
}
