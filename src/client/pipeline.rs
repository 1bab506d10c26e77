//! Multiplexes many calls over one `Kv/Pipeline` stream.
//!
//! A unary gRPC call has an overhead of about 16 µs on the client and again on the node, whereas a
//! pipelined call has an overhead of 0.3 to 3 µs.
//!
//! Pending calls are kept in a table until their results arrive. Each outgoing message carries all
//! calls that were added since the previous message. A canceled call is removed from the table, so
//! the size of the table is bounded by the number of waiting callers.
//!
//! A call that is canceled before it is sent never reaches the node. As with any RPC, the node may
//! still execute a call that is canceled after it was sent.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_proto::{LEADER_HEADER, MAX_PIPELINED_CALLS, v1};
use futures_util::stream::{self, Stream};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::{DecodeError, Message};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::cluster_pin::ClusterPin;
use crate::error::{AttemptError, ErrorSource, Outcome, Result};
use crate::messages::{PassthroughCodec, RawResponse, strip_field_header};

/// Maximum size of a response. This limit is larger than any value size that a node can be
/// configured to accept.
pub(crate) const MAX_RESPONSE_BYTES: usize = 512 << 20;

const PATH: &str = "/coterie.v1.Kv/Pipeline";

/// Target size of one outgoing pipeline message. Once a message reaches this size, the remaining
/// calls go into the next message.
const TARGET_MESSAGE_BYTES: usize = 256 << 10;

/// The result of a successful attempt. The first element is the address of the shard's leader,
/// if the node reported it, and the second is the undecoded response.
pub(crate) type NodeResponse = (Option<Bytes>, RawResponse);

/// A `PipelineRequest` whose requests are already encoded.
#[derive(Clone, PartialEq, Message)]
struct RawPipelineRequest {
    #[prost(message, repeated, tag = "1")]
    calls: Vec<RawCall>,
    /// Whether the node may execute the calls in any order.
    #[prost(bool, tag = "2")]
    unordered: bool,
}

/// A `PipelinedCall` whose request is already encoded.
#[derive(Clone, PartialEq, Message)]
struct RawCall {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint64, tag = "2")]
    timeout_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    request: Bytes,
}

/// A `PipelineResponse` whose responses are left for their callers to decode.
#[derive(Clone, PartialEq, Message)]
struct RawPipelineResponse {
    #[prost(message, repeated, tag = "1")]
    results: Vec<RawCallResult>,
    #[prost(bool, tag = "2")]
    closing: bool,
}

/// A `PipelinedResult` whose response is still encoded.
#[derive(Clone, PartialEq, Message)]
struct RawCallResult {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(message, repeated, tag = "2")]
    metadata: Vec<RawMetadataEntry>,
    /// The encoded response, copied into a `Vec`. A `Bytes` slice would share the buffer of the
    /// whole batch of results, so that buffer could not be freed until the caller dropped this one
    /// response.
    #[prost(bytes = "vec", tag = "3")]
    response: Vec<u8>,
    #[prost(message, optional, tag = "4")]
    error: Option<v1::CallError>,
}

/// An entry of the map `PipelinedResult.metadata`. Decoding it does not allocate.
#[derive(Clone, PartialEq, Message)]
struct RawMetadataEntry {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl RawCallResult {
    fn into_response(self) -> Result<NodeResponse, Status> {
        let mut metadata = self.metadata.into_iter();
        if let Some(error) = self.error {
            let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
            let trailers = metadata.map(|entry| (text(entry.name), text(entry.value)));
            return Err(error.into_status(trailers));
        }
        let leader = metadata.find(|entry| entry.name == LEADER_HEADER).map(|entry| entry.value);
        Ok((leader, RawResponse::Message(strip_field_header(self.response.into()))))
    }
}

/// The client side of one pipeline stream.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    table: Mutex<PendingCallTable>,
    /// Wakes the sending side when a call is added or the stream is closed.
    wake_sender: Notify,
}

/// The calls on one pipeline stream that are waiting to be sent or waiting for a result.
#[derive(Debug, Default)]
struct PendingCallTable {
    pending: BTreeMap<u64, PendingCallEntry>,
    /// The call number assigned to the most recently submitted call. Call numbers increase by one
    /// per call.
    last_added: u64,
    /// The call number of the most recently sent call. Pending calls with higher numbers have not
    /// been sent yet.
    last_sent: u64,
    /// Whether the stream has stopped accepting calls.
    is_closed: bool,
}

/// A call without a result yet, and the channel that delivers the result to its caller.
#[derive(Debug)]
struct PendingCallEntry {
    call: RawCall,
    caller: oneshot::Sender<Result<RawCallResult, AttemptError>>,
}

/// Removes a call from the pipeline's table of pending calls when dropped, so that canceled calls
/// do not accumulate.
struct PendingCallGuard<'p> {
    pipeline: &'p Pipeline,
    number: u64,
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        let _canceled = self.pipeline.table.lock().pending.remove(&self.number);
    }
}

/// Fails all pending calls when the receiving task ends for any reason, including runtime shutdown.
struct FailPendingCallsOnDrop(Arc<Pipeline>);

impl Drop for FailPendingCallsOnDrop {
    fn drop(&mut self) {
        self.0.close_and_fail_pending_calls(&AttemptError::no_response("the client was shut down"));
    }
}

impl Pipeline {
    pub(crate) fn accepts_calls(&self) -> bool {
        !self.table.lock().is_closed
    }

    /// Submits a call and waits for its result. Returns `None` if the stream no longer accepts
    /// calls.
    ///
    /// `request` must be encoded as one field of the `AnyRequest` protobuf message, including the
    /// field's tag and length.
    pub(crate) async fn submit(
        &self,
        request: Bytes,
        timeout: Option<Duration>,
    ) -> Option<Result<NodeResponse, AttemptError>> {
        let to_ms =
            |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
        let timeout_ms = timeout.map_or(0, to_ms);
        let (caller, result) = oneshot::channel();
        let guard = {
            let mut table = self.table.lock();
            if table.is_closed {
                return None;
            }
            table.last_added += 1;
            let number = table.last_added;
            let call = RawCall { number, timeout_ms, request };
            table.pending.insert(number, PendingCallEntry { call, caller });
            PendingCallGuard { pipeline: self, number }
        };
        self.wake_sender.notify_one();
        let result = result.await;
        // A completed call has already been removed from the table.
        mem::forget(guard);
        Some(match result {
            Ok(Ok(result)) => {
                result.into_response().map_err(|status| AttemptError::from_status(&status))
            }
            Ok(Err(error)) => Err(error),
            Err(_closed) => Err(AttemptError::no_response(
                "the stream was closed before the node responded to the request",
            )),
        })
    }

    /// Opens the stream and receives results until the stream ends. `request` has no body and
    /// carries only the client's credentials.
    pub(crate) async fn run(
        self: Arc<Self>,
        channel: Channel,
        request: Request<()>,
        cluster: ClusterPin,
    ) {
        let receiver = FailPendingCallsOnDrop(Arc::clone(&self));
        let Err(error) = self.receive_results(channel, request, &cluster).await;
        receiver.0.close_and_fail_pending_calls(&error);
    }

    /// Receives results until the stream fails or ends. Returns the error with which the calls that
    /// are still pending should fail.
    async fn receive_results(
        self: &Arc<Self>,
        channel: Channel,
        request: Request<()>,
        cluster: &ClusterPin,
    ) -> Result<Infallible, AttemptError> {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let failed = |status: Status| AttemptError::from_status(&status);
        grpc.ready().await.map_err(|error| failed(Status::from_error(error.into())))?;
        let request = request.map(|()| Arc::clone(self).outgoing_messages());
        let path = PathAndQuery::from_static(PATH);
        let response = grpc.streaming(request, path, PassthroughCodec).await.map_err(failed)?;
        let checked = cluster.check_response(response.metadata());
        checked.map_err(|status| AttemptError::no_response(status.message()))?;
        let mut results = response.into_inner();
        loop {
            let message =
                results.message().await.map_err(|status| error_for_pending_calls(&status))?;
            let closed = "the node closed the stream before it responded to the request";
            let message = message.ok_or_else(|| AttemptError::no_response(closed))?;
            self.dispatch_results(message)
                .map_err(|error| AttemptError::no_response(error.to_string()))?;
        }
    }

    /// Decodes a response message and delivers each result in it to the caller that is waiting for
    /// it.
    fn dispatch_results(&self, message: Bytes) -> Result<(), DecodeError> {
        let RawPipelineResponse { results, closing } = RawPipelineResponse::decode(message)?;
        let mut table = self.table.lock();
        table.is_closed |= closing;
        let mut completed = Vec::with_capacity(results.len());
        for result in results {
            // A result is discarded if its caller has canceled the call, because the call is then
            // no longer in the table of pending calls.
            completed
                .extend(table.pending.remove(&result.number).map(|entry| (entry.caller, result)));
        }
        drop(table);
        if closing {
            self.wake_sender.notify_one();
        }
        for (caller, result) in completed {
            let _canceled = caller.send(Ok(result));
        }
        Ok(())
    }

    /// Closes the stream and fails all pending calls.
    fn close_and_fail_pending_calls(&self, error: &AttemptError) {
        let mut table = self.table.lock();
        table.is_closed = true;
        let last_sent = table.last_sent;
        let pending = mem::take(&mut table.pending);
        drop(table);
        self.wake_sender.notify_one();
        for (number, PendingCallEntry { caller, .. }) in pending {
            let mut error = error.clone();
            // If this call was never sent, report it as a connection failure instead of a lost
            // response, so that it is safe to retry.
            if error.source == ErrorSource::NoResponse && number > last_sent {
                error.source = ErrorSource::NoConnection;
            }
            let _canceled = caller.send(Err(error));
        }
    }

    /// Returns the stream of outgoing messages. It ends once the pipeline is closed and every call
    /// has been sent.
    fn outgoing_messages(self: Arc<Self>) -> impl Stream<Item = Bytes> + Send + 'static {
        stream::unfold(self, |this| async move {
            loop {
                if let Some(message) = this.encode_unsent_calls() {
                    return Some((message, this));
                }
                if !this.accepts_calls() {
                    return None;
                }
                this.wake_sender.notified().await;
                if this.has_multiple_pending_calls() {
                    // Let other callers run, so that their calls share the next message.
                    yield_now().await;
                }
            }
        })
    }

    fn has_multiple_pending_calls(&self) -> bool {
        self.table.lock().pending.len() > 1
    }

    /// Encodes unsent calls as one message, or returns `None` if there are none.
    fn encode_unsent_calls(&self) -> Option<Bytes> {
        let mut table = self.table.lock();
        let PendingCallTable { pending, last_sent, .. } = &mut *table;
        let mut calls = Vec::new();
        let mut bytes = 0;
        for (number, PendingCallEntry { call, .. }) in pending.range_mut(*last_sent + 1..) {
            if bytes >= TARGET_MESSAGE_BYTES || calls.len() == MAX_PIPELINED_CALLS {
                break;
            }
            bytes += call.request.len();
            *last_sent = *number;
            calls.push(mem::take(call));
        }
        drop(table);
        // Set `unordered`, which lets the node execute the calls in any order. The calls come from
        // concurrent callers, which expect no particular order.
        (!calls.is_empty())
            .then(|| RawPipelineRequest { calls, unordered: true }.encode_to_vec().into())
    }
}

/// Returns the error for calls that were still pending when the stream ended with `status`.
///
/// If the status reports that the node attempted none of these calls, the error is derived directly
/// from the status. Otherwise the calls may have been executed, so the error reports that no
/// response arrived.
fn error_for_pending_calls(status: &Status) -> AttemptError {
    let error = AttemptError::from_status(status);
    match error.outcome {
        Some(Outcome::NotAttempted) => error,
        _ => AttemptError::no_response(error.message),
    }
}

#[cfg(test)]
mod tests {
    use coterie_proto::ErrorDetails;
    use coterie_proto::v1::any_request::Request as CallRequest;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use tonic::Code;
    use tonic::metadata::MetadataMap;

    use super::*;
    use crate::messages::encode_field;

    type PendingResult<'p> = BoxFuture<'p, Option<Result<NodeResponse, AttemptError>>>;

    /// Submits a get for `key` and polls it once.
    fn submit_get<'p>(pipeline: &'p Pipeline, key: &str) -> PendingResult<'p> {
        let request = v1::GetRequest { key: key.to_owned(), ..Default::default() };
        let mut pending = pipeline.submit(encode_field(2, &request), None).boxed();
        assert!(pending.as_mut().now_or_never().is_none(), "the call is pending");
        pending
    }

    /// Returns the call numbers and keys in the next outgoing message.
    fn take_next_batch(pipeline: &Pipeline) -> Vec<(u64, String)> {
        let message = pipeline.encode_unsent_calls().unwrap_or_default();
        let message = v1::PipelineRequest::decode(message).expect("a message");
        let key = |call: v1::PipelinedCall| match call.request.and_then(|any| any.request) {
            Some(CallRequest::Get(request)) => (call.number, request.key),
            other => panic!("unexpected request {other:?}"),
        };
        message.calls.into_iter().map(key).collect()
    }

    fn expect_error(pending: PendingResult<'_>) -> AttemptError {
        let result =
            pending.now_or_never().expect("a result").expect("the stream accepted the call");
        result.expect_err("an error")
    }

    #[test]
    fn calls_are_batched_and_canceled_calls_are_not_sent() {
        let pipeline = Pipeline::default();
        let first = submit_get(&pipeline, "a");
        let canceled = submit_get(&pipeline, "b");
        let last = submit_get(&pipeline, "c");
        drop(canceled);
        assert_eq!(take_next_batch(&pipeline), [(1, "a".to_owned()), (3, "c".to_owned())]);
        assert!(take_next_batch(&pipeline).is_empty());
        drop((first, last));
        assert!(pipeline.table.lock().pending.is_empty());
    }

    #[test]
    fn stream_failure_distinguishes_sent_from_unsent_calls() {
        let pipeline = Pipeline::default();
        let early = submit_get(&pipeline, "a");
        assert_eq!(take_next_batch(&pipeline).len(), 1);
        let late = submit_get(&pipeline, "b");
        pipeline.close_and_fail_pending_calls(&AttemptError::no_response("reset"));
        assert_eq!(expect_error(early).source, ErrorSource::NoResponse);
        assert_eq!(expect_error(late).source, ErrorSource::NoConnection);
        assert!(
            pipeline
                .submit(Bytes::new(), None)
                .now_or_never()
                .expect("returns immediately")
                .is_none()
        );
    }

    #[test]
    fn stream_end_status_can_mark_pending_calls_as_not_attempted() {
        let mut trailers = MetadataMap::new();
        trailers.insert("coterie-outcome", "not-attempted".parse().expect("a value"));
        let rejected = Status::with_metadata(Code::ResourceExhausted, "full", trailers);
        let cases = [
            (rejected, ErrorSource::Node),
            (Status::resource_exhausted("full"), ErrorSource::NoResponse),
        ];
        for (status, expected_source) in cases {
            let pipeline = Pipeline::default();
            let pending = submit_get(&pipeline, "a");
            assert_eq!(take_next_batch(&pipeline).len(), 1);
            pipeline.close_and_fail_pending_calls(&error_for_pending_calls(&status));
            let error = expect_error(pending);
            assert_eq!((error.source, error.message.as_str()), (expected_source, "full"));
        }
    }

    #[test]
    fn pipelined_call_reports_same_error_as_unary_call() {
        let mut trailers = MetadataMap::new();
        let entries = [
            ("coterie-code", "condition_failed"),
            ("coterie-outcome", "failed"),
            ("coterie-leader", "10.0.0.1:7400"),
            ("retry-after-ms", "70"),
        ];
        for (name, value) in entries {
            trailers.insert(name, value.parse().expect("a value"));
        }
        let failed = v1::ConditionFailed { operation_index: 3, found: true, ..Default::default() };
        let details = ErrorDetails { condition: Some(failed), ..ErrorDetails::default() };
        let status = details.into_status(Code::FailedPrecondition, "no".to_owned(), trailers);
        for status in [status, Status::unavailable("proxy"), Status::cancelled("late")] {
            let pipeline = Pipeline::default();
            let pending = submit_get(&pipeline, "a");
            let results = vec![v1::PipelinedResult::new(1, Err(status.clone()))];
            let message = v1::PipelineResponse { results, closing: true }.encode_to_vec();
            pipeline.dispatch_results(message.into()).expect("a message");
            assert_eq!(expect_error(pending), AttemptError::from_status(&status));
            assert!(!pipeline.accepts_calls(), "the node asked to close the stream");
        }
    }
}
