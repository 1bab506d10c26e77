//! The `Kv/Pipeline` RPC, which multiplexes many calls over one gRPC stream.
//!
//! Each call is dispatched to the method that also serves it as a unary RPC. A separate task runs
//! all calls of a stream on an [`Executor`], so the calls make progress even if the client is not
//! reading results. This module adds the flow control of the stream: results that are ready at the
//! same time are sent in one message, and the task stops reading calls while too many calls are in
//! flight or too many results are unsent.
//!
//! Per-key permissions are not checked here. The node checks each call against the permissions that
//! are in effect when the call runs.
//!
//! A stream is closed gracefully, because if it were reset, the client could not know which calls
//! had started. The node sets the `closing` flag in a response, and the client ends the stream once
//! it has sent its pending calls. If the node has to end the stream itself, it first returns the
//! results of all started calls and then reports that no other call was attempted.

use std::collections::VecDeque;
use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem, vec};

use coterie_core::access::{Caller, RequiredAccess};
use coterie_core::kv::RequestError;
use coterie_core::quorum::Outcome;
use coterie_core::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::types::Moment;
use coterie_net::bodies::MessageConsumedSignal;
use coterie_net::budget::ByteReservation;
use coterie_net::connections::ConnectionState;
use coterie_node::frontend::admission::response_dropped_error;
use coterie_node::frontend::callers::log_denied_request;
use coterie_node::frontend::executor::Executor;
use coterie_node::service::Node;
use coterie_proto::MAX_PIPELINED_CALLS;
use coterie_proto::OUTCOME_TRAILER;
use coterie_proto::v1;
use coterie_proto::v1::any_request::Request as CallRequest;
use coterie_proto::v1::any_response::Response as CallResponse;
use coterie_proto::v1::kv_server::Kv;
use futures_util::future::BoxFuture;
use futures_util::stream;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::consume_budget;
use tokio::task::{JoinSet, yield_now};
use tokio::time::MissedTickBehavior;
use tonic::codegen::BoxStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::codec::RequestOrigin;
use crate::error::error_to_status;
use crate::{audit, auth, deadline};

/// The gRPC method path of the `Kv/Pipeline` RPC.
pub(crate) const PATH: &str = "/coterie.v1.Kv/Pipeline";

/// Maximum number of calls per stream that are in flight or have an unsent result. Equal to the
/// limit on unary calls per connection.
const MAX_CALLS_PER_STREAM: usize = MAX_PIPELINED_CALLS;
/// Memory limit per stream. No further call is started while the stream's in-flight calls and
/// unsent results use at least this many bytes.
const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// Target size of a response message that carries several results. A single result that exceeds
/// this size is sent in a message of its own.
const TARGET_MESSAGE_BYTES: usize = 16 << 10;
/// Estimated memory overhead of a call that is waiting for an earlier call on the same key.
/// Excludes the encoded request.
const CALL_OVERHEAD_BYTES: usize = 1 << 10;
/// A stream that is unused for this long is closed, so that its connection can be treated as idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The incoming messages of a pipeline stream, which carry the client's calls.
type CallStream = Streaming<v1::PipelineRequest>;
/// The sending side of a pipeline's response stream.
type ResponseSender = mpsc::Sender<Result<v1::PipelineResponse, Status>>;
/// The result of a pipelined call, paired with its encoded size in bytes.
type ResultWithSize = (v1::PipelinedResult, usize);
/// A call in flight. It resolves to its result and the size of its request.
type CallFuture = BoxFuture<'static, (ResultWithSize, usize)>;

/// A key in a keyspace. Calls that share one run in order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QualifiedKey {
    keyspace: Arc<str>,
    key: Arc<str>,
}

/// Serves one `Kv/Pipeline` RPC and returns its response stream. Dropping the stream cancels the
/// calls in flight.
pub(crate) fn serve<K: Kv + Clone>(
    kv: K,
    node: &Arc<Node>,
    request: Request<CallStream>,
) -> BoxStream<v1::PipelineResponse> {
    let pipeline = Pipeline {
        kv,
        node: Arc::clone(node),
        caller: auth::caller_from_extensions(request.extensions()),
        connection: request.extensions().get().cloned(),
        message_consumed: request.extensions().get().cloned().unwrap_or_default(),
        queued: Vec::new().into_iter(),
        received_at: Moment::default(),
        unordered: false,
        executor: Executor::new(MAX_CALLS_PER_STREAM, identity),
        ready: VecDeque::new(),
        unsent: node.clients.pending.new_reservation(),
        buffered_bytes: 0,
        end: None,
        was_used: true,
        is_closing: false,
        closing_sent: false,
    };
    let (messages, responses) = mpsc::channel(1);
    // The response stream owns the `JoinSet`, which aborts the task when it is dropped.
    let mut task = JoinSet::new();
    task.spawn(pipeline.run(request.into_inner(), messages));
    Box::pin(stream::unfold((responses, task), |(mut responses, task)| async move {
        let message = responses.recv().await?;
        Some((message, (responses, task)))
    }))
}

/// Server-side state of one pipeline stream.
struct Pipeline<K> {
    kv: K,
    node: Arc<Node>,
    caller: Option<Arc<Caller>>,
    connection: Option<Arc<ConnectionState>>,
    /// Resets the request body's size and time limits after each message, so that the limits apply
    /// per message.
    message_consumed: MessageConsumedSignal,
    /// Calls from the client's most recent message that have not been started yet.
    queued: vec::IntoIter<v1::PipelinedCall>,
    /// When the client's most recent message arrived. The timeouts of its calls start at this
    /// moment.
    received_at: Moment,
    /// Whether the calls in the client's most recent message may run in any order, even if they
    /// access the same key.
    unordered: bool,
    /// The calls in flight, including those that are waiting for an earlier call on the same key.
    executor: Executor<QualifiedKey, CallFuture, fn(CallFuture) -> CallFuture, CallFuture>,
    /// Results that are waiting to be sent.
    ready: VecDeque<ResultWithSize>,
    /// The reservation that charges the results in `ready` to the node's memory budget for client
    /// data.
    unsent: ByteReservation,
    /// Total size of in-flight requests and unsent results.
    buffered_bytes: usize,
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

impl<K: Kv + Clone> Pipeline<K> {
    async fn run(mut self, mut calls: CallStream, messages: ResponseSender) {
        let mut ending = self.node.watches().registry().subscribe_closing();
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
            // End the stream only after the result of every started call has been sent.
            if self.is_drained()
                && let Some(end) = self.end.take()
            {
                if let Err(status) = end {
                    let _ignore_closed = messages.send(Err(mark_not_attempted(status))).await;
                }
                return;
            }
            let may_read = self.end.is_none() && self.has_capacity();
            let has_output = !self.ready.is_empty() || self.is_closing != self.closing_sent;
            tokio::select! { biased;
                Some((result, request_bytes)) = self.executor.next_output() => {
                    if self.ready.is_empty() && !self.executor.is_empty() {
                        // Yield first, in case other calls are about to finish. Their results can
                        // then be sent in the same response message as this result.
                        yield_now().await;
                    } else {
                        // Yield to the scheduler from time to time. Otherwise a stream whose calls
                        // all finish without waiting would starve other clients.
                        consume_budget().await;
                    }
                    self.unsent.force_grow(result.1);
                    self.buffered_bytes = self.buffered_bytes + result.1 - request_bytes;
                    self.ready.push_back(result);
                }
                permit = messages.reserve(), if has_output => match permit {
                    Ok(permit) => permit.send(Ok(self.build_next_response())),
                    Err(_closed) => return,
                },
                message = calls.message(), if may_read => match message {
                    Ok(Some(message)) => self.on_message(message),
                    Ok(None) => self.end = Some(Ok(())),
                    Err(status) => self.end = Some(Err(status)),
                },
                () = wait_for_shutdown(&mut ending), if !self.is_closing => self.is_closing = true,
                _ = interval.tick() => self.end_stream_if_idle(),
            }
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
        calls < MAX_CALLS_PER_STREAM && self.buffered_bytes < MAX_BUFFERED_BYTES
    }

    /// Returns an error if the client is no longer authenticated, in which case the stream is
    /// ended.
    ///
    /// Each of the client's calls would be rejected anyway. Ending the whole stream also prevents
    /// an unauthenticated client from filling the node's memory with requests.
    fn check_caller_is_authenticated(&self) -> Result<(), RequestError> {
        if !self.node.access().requires_auth() {
            return Ok(());
        }
        let permitted =
            self.node.access().authorize(self.caller.as_deref(), RequiredAccess::Authenticated);
        if let (Some(caller), Err(denial)) = (&self.caller, &permitted) {
            log_denied_request(&self.node, audit::audit_event_name(PATH), caller, denial);
        }
        permitted.map(|_user| ())
    }

    /// Queues the calls in a message from the client. Ends the stream instead if the client is no
    /// longer authenticated or the message contains too many calls.
    fn on_message(&mut self, message: v1::PipelineRequest) {
        self.message_consumed.mark_consumed();
        self.was_used = true;
        if let Err(rejection) = self.check_caller_is_authenticated() {
            self.end = Some(Err(error_to_status(rejection)));
            return;
        }
        // Limit the number of calls per message, because a decoded call takes far more memory than
        // its encoding, which can be as small as two bytes.
        let got = message.calls.len();
        if got > MAX_CALLS_PER_STREAM {
            let rejection = format!(
                "calls: too many calls in one message: the limit is {MAX_CALLS_PER_STREAM}, \
                 got {got}; split them across several messages"
            );
            self.end = Some(Err(Status::invalid_argument(rejection)));
            return;
        }
        // The node may be about to close this connection even though it is in use. In that case,
        // ask the client to close the stream first, so that no call is interrupted.
        self.is_closing |=
            self.connection.as_ref().is_some_and(|connection| connection.is_closing());
        self.received_at = self.node.local.env.now();
        self.queued = message.calls.into_iter();
        self.unordered = message.unordered;
    }

    /// Starts a call. The call first waits for earlier calls on the same keys, unless the client
    /// marked the message that carried it as unordered.
    fn start_call(&mut self, call: v1::PipelinedCall) {
        let request_bytes = call.encoded_len();
        self.buffered_bytes += request_bytes;
        let v1::PipelinedCall { number, timeout_ms, request } = call;
        let inner = request.and_then(|any| any.request);
        let ordered = inner.as_ref().filter(|_| !self.unordered);
        let keys = ordered.map(qualified_keys).unwrap_or_default();
        // A call that is queued behind another call on the same key is not yet covered by the
        // node's limit on in-flight requests. Bound the memory of such calls by charging each one
        // to the node's memory budget for client data while it waits.
        let waiting_share = ordered.map(|_| {
            let mut share = self.node.clients.pending.new_reservation();
            share.force_grow(CALL_OVERHEAD_BYTES + request_bytes);
            share
        });
        let limits = self.node.limits();
        let received_at = self.received_at;
        let timeout = match timeout_ms {
            0 => self.node.requests().request_timeout(),
            _ => deadline::capped_timeout(Duration::from_millis(timeout_ms), limits),
        };
        let kv = self.kv.clone();
        let node = Arc::clone(&self.node);
        let caller = self.caller.clone();
        let call: CallFuture = Box::pin(async move {
            drop(waiting_share);
            let is_read_only = matches!(inner, Some(CallRequest::Get(_) | CallRequest::Exists(_)));
            // Time spent in the queue counts against the call's timeout.
            let waited = node.local.env.now().since(received_at);
            let outcome = match timeout.checked_sub(waited).filter(|remaining| !remaining.is_zero())
            {
                Some(remaining) => {
                    let origin = RequestOrigin { caller, timeout: Some(remaining) };
                    dispatch_call(&kv, &node, inner, origin).await
                }
                None => Err(error_to_status(queue_timeout_error(waited))),
            };
            let result = v1::PipelinedResult::new(number, outcome);
            (limit_result_to_budget(&node, result, is_read_only), request_bytes)
        });
        self.executor.submit(keys, call);
    }

    /// Builds the next response message from the ready results.
    fn build_next_response(&mut self) -> v1::PipelineResponse {
        let mut results = Vec::new();
        let mut message_bytes = 0;
        while let Some((result, bytes)) = self.ready.pop_front() {
            if !results.is_empty() && message_bytes + bytes > TARGET_MESSAGE_BYTES {
                self.ready.push_front((result, bytes));
                break;
            }
            message_bytes += bytes;
            results.push(result);
        }
        self.buffered_bytes -= message_bytes;
        self.unsent.release(message_bytes);
        if self.is_closing != self.closing_sent {
            // This message asks the client to close the stream. Mark the stream as used, so that
            // the client has a full idle interval to react.
            self.closing_sent = self.is_closing;
            self.was_used = true;
        }
        v1::PipelineResponse { results, closing: self.is_closing }
    }
}

/// Waits until the node signals that its clients should reconnect to other nodes, as it does when
/// it shuts down.
async fn wait_for_shutdown(ending: &mut watch::Receiver<bool>) {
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

/// Returns `result` with its encoded size. If the result does not fit in the node's memory budget
/// for client data, returns an error result for the same call instead.
fn limit_result_to_budget(
    node: &Node,
    result: v1::PipelinedResult,
    is_read_only: bool,
) -> ResultWithSize {
    let bytes = result.encoded_len();
    let budget = &node.clients.pending;
    if budget.admit_message(bytes) {
        return (result, bytes);
    }
    let rejection = response_dropped_error(is_read_only, budget.max_bytes);
    let rejected = v1::PipelinedResult::new(result.number, Err(error_to_status(rejection)));
    let bytes = rejected.encoded_len();
    (rejected, bytes)
}

/// Executes a pipelined call by passing it to the `Kv` method that serves the same request as a
/// unary RPC.
async fn dispatch_call<K: Kv>(
    kv: &K,
    node: &Node,
    request: Option<CallRequest>,
    origin: RequestOrigin,
) -> Result<Response<CallResponse>, Status> {
    node.draining().check_not_drained().map_err(error_to_status)?;
    let Some(request) = request else {
        return Err(Status::unimplemented(
            "this node does not support the pipelined request type; if the client is newer than \
             the node, upgrade the node",
        ));
    };
    fn request_with_origin<T>(message: T, origin: RequestOrigin) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(origin);
        request
    }
    macro_rules! by_method {
        ($($kind:ident $method:ident)*) => {
            match request {
                $(CallRequest::$kind(message) => {
                    kv.$method(request_with_origin(message, origin)).await.map(|reply| reply.map(CallResponse::$kind))
                })*
            }
        };
    }
    by_method! {
        Put put Get get Exists exists Delete delete Increment increment UpdateSet update_set
        Append append CompareAndSet compare_and_set GetAndSet get_and_set Transact transact
    }
}

/// Returns the keys that a request accesses.
fn qualified_keys(request: &CallRequest) -> Vec<QualifiedKey> {
    fn qualify<'a>(keyspace: &str, keys: impl Iterator<Item = &'a str>) -> Vec<QualifiedKey> {
        let keyspace: Arc<str> =
            Arc::from(if keyspace.is_empty() { DEFAULT_KEYSPACE_NAME } else { keyspace });
        keys.map(|key| QualifiedKey { keyspace: Arc::clone(&keyspace), key: key.into() }).collect()
    }
    macro_rules! single_key_calls {
        ($($kind:ident)*) => {
            match request {
                CallRequest::Transact(txn) => {
                    qualify(&txn.keyspace, txn.operations.iter().map(|operation| &*operation.key))
                }
                $(CallRequest::$kind(call) => qualify(&call.keyspace, iter::once(&*call.key)),)*
            }
        };
    }
    single_key_calls! { Put Get Exists Delete Increment UpdateSet Append CompareAndSet GetAndSet }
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
