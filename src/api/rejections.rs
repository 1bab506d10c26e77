//! Records the data requests that fail before they reach the node's admission path.

use std::sync::Arc;

use axum::http::{HeaderMap, Request};
use coterie_core::kv::ErrorKind;
use coterie_core::kv::error::INVALID_ARGUMENT;
use coterie_net::bodies::ServiceFuture;
use coterie_node::service::Node;
use coterie_node::service::requests::rejections::{RejectedRequest, track_handler};
use coterie_node::telemetry::OperationKind;
use coterie_proto::CODE_TRAILER;
use tonic::{Code, Status};

use crate::auth;
use crate::http::{self, ErrorCode};

/// Maps each method of the `Kv` service, except `Pipeline`, to its operation.
const KV_OPERATIONS: [(&str, OperationKind); 19] = [
    ("Append", OperationKind::Transact),
    ("AppendEntry", OperationKind::WriteCall),
    ("BatchGet", OperationKind::Get),
    ("BatchPut", OperationKind::Put),
    ("Delete", OperationKind::Delete),
    ("DeleteRange", OperationKind::DeleteRange),
    ("Expire", OperationKind::Expire),
    ("Get", OperationKind::Get),
    ("Increment", OperationKind::Increment),
    ("List", OperationKind::List),
    ("ListElements", OperationKind::ReadCall),
    ("PrepareWrite", OperationKind::PrepareWrite),
    ("Put", OperationKind::Put),
    ("PutElements", OperationKind::WriteCall),
    ("Scan", OperationKind::List),
    ("Transact", OperationKind::Transact),
    ("Update", OperationKind::Update),
    ("Watch", OperationKind::Watch),
    ("WriteBatch", OperationKind::WriteBatch),
];

/// Returns the operation of a method of the `Kv` service.
pub(crate) fn kv_operation(method: &str) -> OperationKind {
    let entry = KV_OPERATIONS.iter().find(|(name, _)| *name == method);
    entry.map_or(OperationKind::Unparsed, |(_, operation)| *operation)
}

/// Wraps `handle` so that an error response is recorded in the metrics and the audit log,
/// unless the admission path has already recorded the request.
pub(crate) fn record_rejection<B>(
    node: &Arc<Node>,
    request: Request<B>,
    handle: impl FnOnce(Request<B>) -> ServiceFuture,
) -> ServiceFuture {
    let node = Arc::clone(node);
    let method = request.method().clone();
    let uri = request.uri().clone();
    let caller = auth::caller_from_extensions(request.extensions());
    let handler = handle(request);
    Box::pin(async move {
        let (response, progress) = track_handler(handler).await;
        let response = response?;
        if progress.is_recorded {
            return Ok(response);
        }
        if let Some(ErrorCode(code)) = response.extensions().get::<ErrorCode>()
            && let Some(code) = known_code(code.as_bytes())
        {
            let rejected = http::describe_rejected_request(&method, &uri, caller);
            node.requests.record_rejection(rejected, code);
        } else if let Some(code) = grpc_error_code(response.headers()) {
            let operation = kv_operation(uri.path().rsplit('/').next().unwrap_or_default());
            let keyspace = progress.keyspace();
            let rejected = RejectedRequest { keyspace, ..RejectedRequest::new(operation, caller) };
            node.requests.record_rejection(rejected, code);
        }
        Ok(response)
    })
}

fn known_code(code: &[u8]) -> Option<&'static str> {
    ErrorKind::ALL.iter().map(|kind| kind.code).find(|known| known.as_bytes() == code)
}

fn grpc_error_code(headers: &HeaderMap) -> Option<&'static str> {
    rejection_code(&Status::from_header_map(headers)?)
}

/// Returns the error code for a status that rejects a request. Returns `None` if the status only
/// reports that the client has cancelled the request or lost its connection.
pub(crate) fn rejection_code(status: &Status) -> Option<&'static str> {
    let code = status.metadata().get(CODE_TRAILER).and_then(|code| known_code(code.as_bytes()));
    // Tonic's decoding errors carry no Coterie error code, so they are identified by their status.
    let is_malformed = matches!(
        status.code(),
        Code::InvalidArgument | Code::Internal | Code::OutOfRange | Code::Unimplemented
    );
    code.or(is_malformed.then_some(INVALID_ARGUMENT))
}

#[cfg(test)]
mod tests {
    use coterie_proto::v1;
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_kv_method_has_an_operation() {
        let files = FileDescriptorSet::decode(v1::DESCRIPTORS).unwrap().file;
        let mut services = files.iter().flat_map(|file| &file.service);
        for method in &services.find(|service| service.name() == "Kv").unwrap().method {
            let is_unparsed = kv_operation(method.name()) == OperationKind::Unparsed;
            assert_eq!(is_unparsed, method.name() == "Pipeline", "{}", method.name());
        }
    }
}
