//! The fake nodes' `Kv/Pipeline` method, which dispatches each call to its unary handler.

use std::time::Duration;

use coterie_proto::v1;
use coterie_proto::v1::any_request::Request as CallRequest;
use coterie_proto::v1::any_response::Response as CallResponse;
use coterie_proto::v1::kv_server::Kv;
use futures_util::stream::{self, StreamExt};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::FakeNode;

/// Maximum number of concurrent calls per stream.
const MAX_CALLS: usize = 1024;

/// Request extension that marks a pipelined call.
#[derive(Clone, Copy)]
pub(super) struct PipelinedCallMarker;

pub(super) fn serve_pipeline(
    node: FakeNode,
    calls: Streaming<v1::PipelineRequest>,
) -> BoxStream<v1::PipelineResponse> {
    let calls = calls.flat_map(|message| stream::iter(message.unwrap_or_default().calls));
    let handle = move |call| {
        let node = node.clone();
        async move {
            let results = vec![node.handle_call(call).await];
            Ok::<_, Status>(v1::PipelineResponse { results, closing: node.store.lock().is_closing })
        }
    };
    Box::pin(calls.map(handle).buffer_unordered(MAX_CALLS))
}

impl FakeNode {
    async fn handle_call(&self, call: v1::PipelinedCall) -> v1::PipelinedResult {
        let v1::PipelinedCall { number, timeout_ms, request } = call;
        let outcome = match request.and_then(|any| any.request) {
            Some(CallRequest::Put(message)) => to_pipelined_response(
                self.put(pipelined_request(message, timeout_ms)).await,
                CallResponse::Put,
            ),
            Some(CallRequest::PrepareWrite(message)) => to_pipelined_response(
                self.prepare_write(pipelined_request(message, timeout_ms)).await,
                CallResponse::PrepareWrite,
            ),
            Some(CallRequest::Get(message)) => to_pipelined_response(
                self.get(pipelined_request(message, timeout_ms)).await,
                CallResponse::Get,
            ),
            Some(CallRequest::Append(message)) => to_pipelined_response(
                self.append(pipelined_request(message, timeout_ms)).await,
                CallResponse::Append,
            ),
            Some(CallRequest::Delete(message)) => {
                let result = self.delete(pipelined_request(message, timeout_ms)).await;
                to_pipelined_response(result, CallResponse::Delete)
            }
            Some(CallRequest::Transact(message)) => to_pipelined_response(
                self.transact(pipelined_request(message, timeout_ms)).await,
                CallResponse::Transact,
            ),
            _ => Err(Status::unimplemented("")),
        };
        v1::PipelinedResult::new(number, outcome)
    }
}

fn pipelined_request<T>(message: T, timeout_ms: u64) -> Request<T> {
    let mut request = Request::new(message);
    if timeout_ms > 0 {
        request.set_timeout(Duration::from_millis(timeout_ms));
    }
    request.extensions_mut().insert(PipelinedCallMarker);
    request
}

/// Converts the response of a unary call to the `CallResponse` variant that `kind` constructs.
fn to_pipelined_response<T>(
    result: Result<Response<T>, Status>,
    kind: fn(T) -> CallResponse,
) -> Result<Response<CallResponse>, Status> {
    result.map(|result| result.map(kind))
}
