//! Derives the operation, keyspace and key of a rejected HTTP request from its method and URI.

use std::sync::Arc;

use axum::http::{Method, Uri};
use coterie_core::cluster::access::Caller;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_node::service::requests::rejections::RejectedRequest;
use coterie_node::telemetry::OperationKind;

use crate::http::uri;

/// Maps the `op` query parameter of a `POST` request to its operation.
const POST_OPERATIONS: [(&str, OperationKind); 7] = [
    ("append", OperationKind::Transact),
    ("append-entry", OperationKind::WriteCall),
    ("expire", OperationKind::Expire),
    ("get-and-set", OperationKind::Transact),
    ("increment", OperationKind::Increment),
    ("update", OperationKind::Update),
    ("write-batch", OperationKind::WriteBatch),
];

/// Extracts the operation, keyspace and key of a request. Parts that cannot be parsed are omitted.
pub(crate) fn describe_rejected_request(
    method: &Method,
    target: &Uri,
    caller: Option<Arc<Caller>>,
) -> RejectedRequest {
    let path = target.path();
    let has_keyspace = uri::path_has_keyspace(path);
    // The fourth slash of `/v1/kv/{keyspace}/{key}` ends the keyspace.
    let keyspace_end = path.match_indices('/').nth(3).map(|(index, _)| index);
    let keyspace = match has_keyspace {
        true => uri::parse_keyspace_path(&path[..keyspace_end.unwrap_or(path.len())]).ok(),
        false => Some(DEFAULT_KEYSPACE_NAME.to_owned()),
    };
    let has_key = !has_keyspace || keyspace_end.is_some();
    let has_param = |name| uri::has_param(target, name);
    let operation = match *method {
        Method::PUT => OperationKind::Put,
        Method::DELETE if has_key => OperationKind::Delete,
        Method::DELETE => OperationKind::DeleteRange,
        Method::POST if has_param(uri::OP_PARAM) => {
            uri::lookup_op_param(target, &POST_OPERATIONS).map_or(OperationKind::Unparsed, |op| *op)
        }
        Method::POST if has_key => OperationKind::Unparsed,
        Method::POST => OperationKind::Transact,
        _ if has_param(uri::WATCH_PARAM) => OperationKind::Watch,
        _ if has_param(uri::ELEMENTS_PARAM) => OperationKind::ReadCall,
        _ if has_key => OperationKind::Get,
        _ => OperationKind::List,
    };
    RejectedRequest {
        keyspace: keyspace.map(Arc::from),
        keys: uri::parse_key_path(path).into_iter().map(|parsed| parsed.key).collect(),
        ..RejectedRequest::new(operation, caller)
    }
}
