//! Audit logging of admin calls that change the cluster, and the audit event name of each path.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use coterie_core::kv::ErrorKind;
use coterie_core::types::Sha256;
use coterie_node::config::running::is_changeable_at_runtime;
use coterie_node::context::audit::{AuditEvent, OUTCOME_DONE, OUTCOME_REJECTED};
use coterie_node::service::Node;
use coterie_primitives::credentials::{HIDDEN, has_credentials};
use coterie_proto::{CODE_TRAILER, v1};
use prost::Message;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;

use crate::auth;
use crate::error::error_to_status;
use crate::messages::PREFIX_BYTES;

/// Maximum size of an admin request message that is buffered for audit logging. It equals tonic's
/// default decoding limit.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

const LOG_IN: &str = "LogIn";

/// Decodes a request message to JSON for the audit log, leaving out secrets.
type RequestDecoder = fn(&[u8]) -> Option<Value>;

/// The admin calls that are written to the audit log, each with the function that converts its
/// request to JSON. `LogIn` calls are logged without their request, which contains a secret.
const AUDITED_CALLS: [(&str, RequestDecoder); 28] = [
    (LOG_IN, |_| None),
    ("ChangeRing", decode_to_json::<v1::RingChange>),
    ("CreateJoinToken", decode_to_json::<v1::CreateJoinTokenRequest>),
    ("RotateCa", decode_to_json::<v1::RotateCaRequest>),
    ("FinalizeUpgrade", decode_to_json::<v1::FinalizeUpgradeRequest>),
    ("Repair", decode_to_json::<v1::RepairRequest>),
    ("TransferLeader", decode_to_json::<v1::TransferLeaderRequest>),
    ("DrainNode", decode_to_json::<v1::DrainNodeRequest>),
    ("ChangeSetting", decode_change_setting),
    ("RecoverGroups", decode_to_json::<v1::RecoverGroupsRequest>),
    ("ResetGroupTime", decode_to_json::<v1::ResetGroupTimeRequest>),
    ("RunBackup", decode_to_json::<v1::BackupRequest>),
    ("DeleteBackup", decode_to_json::<v1::DeleteBackupRequest>),
    ("ScheduleBackups", decode_to_json::<v1::ScheduleBackupsRequest>),
    ("CreateKeyspace", decode_to_json::<v1::CreateKeyspaceRequest>),
    ("AlterKeyspace", decode_to_json::<v1::AlterKeyspaceRequest>),
    ("SetReadOnly", decode_to_json::<v1::SetReadOnlyRequest>),
    ("ReshardKeyspace", decode_to_json::<v1::ReshardKeyspaceRequest>),
    ("DropKeyspace", decode_to_json::<v1::DropKeyspaceRequest>),
    ("UndropKeyspace", decode_to_json::<v1::UndropKeyspaceRequest>),
    ("ChangeUser", decode_to_json::<v1::ChangeUserRequest>),
    ("DropUser", decode_to_json::<v1::DropUserRequest>),
    ("ChangeRole", decode_to_json::<v1::ChangeRoleRequest>),
    ("DropRole", decode_to_json::<v1::DropRoleRequest>),
    ("CreateToken", decode_to_json::<v1::CreateTokenRequest>),
    ("DropToken", decode_to_json::<v1::DropTokenRequest>),
    ("Deny", decode_to_json::<v1::DenyRequest>),
    ("EnableAuth", decode_to_json::<v1::EnableAuthRequest>),
];

fn decode_to_json<M: Message + Default + Serialize>(message: &[u8]) -> Option<Value> {
    let mut request = serde_json::to_value(M::decode(message).ok()?).ok()?;
    hide_credentials_in_destinations(&mut request);
    Some(request)
}

/// Hides backup destinations that contain credentials. Such a request is rejected, but audited.
fn hide_credentials_in_destinations(message: &mut Value) {
    for (name, field) in message.as_object_mut().into_iter().flatten() {
        match field {
            Value::String(text) if name == "destination" && has_credentials(text) => {
                HIDDEN.clone_into(text);
            }
            other => hide_credentials_in_destinations(other),
        }
    }
}

/// Decodes a `ChangeSetting` request and redacts the value unless the setting can be changed at
/// runtime. Other settings, such as `join-token`, may be secrets.
fn decode_change_setting(message: &[u8]) -> Option<Value> {
    let mut change = v1::ChangeSettingRequest::decode(message).ok()?;
    if !is_changeable_at_runtime(&change.name) {
        change.value = change.value.map(|_| HIDDEN.to_owned());
    }
    serde_json::to_value(change).ok()
}

/// Returns the first gRPC message in a request body.
///
/// Trailing bytes are ignored, as they are when the call is served. Otherwise a caller could append
/// garbage to keep its request out of the audit log.
fn first_grpc_message(bytes: &[u8]) -> Option<&[u8]> {
    let ([_compressed, length @ ..], rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

/// Returns the audit event name for a request path. The name is the last segment of the path of the
/// matching rule in `ACCESS_RULES`, such as `DropKeyspace` or `kv`.
///
/// If no rule matches, returns `"unknown_path"`. The request's own path is never logged, because it
/// could contain anything, including a secret.
pub(crate) fn audit_event_name(path: &str) -> &'static str {
    let segment_name = auth::find_access_rule(path)
        .and_then(|(known, _)| known.rsplit('/').find(|segment| !segment.is_empty()));
    segment_name.unwrap_or("unknown_path")
}

/// Middleware that runs an admin call, and writes the call to the audit log if it is one of
/// `AUDITED_CALLS`.
pub(crate) async fn audit_middleware(
    State(node): State<Arc<Node>>,
    request: Request,
    next: Next,
) -> Response {
    let event = audit_event_name(request.uri().path());
    let call = AUDITED_CALLS.iter().find(|(name, _)| *name == event);
    let (Some(log), Some((_, decode))) = (node.audit.log(), call) else {
        return next.run(request).await;
    };
    // Buffer the body, because both the audit log and the handler need it.
    let (parts, body) = request.into_parts();
    let caller = auth::caller_from_extensions(&parts.extensions);
    let bytes = to_bytes(body, PREFIX_BYTES + MAX_MESSAGE_BYTES).await;

    // An audit event is written to the log when it is dropped, so the call is logged even if the
    // client cancels it.
    let mut audit_event = AuditEvent::new(log, event, caller.as_ref().and_then(|it| it.address));
    audit_event.user = node.access.caller_name(caller.as_deref());
    let bytes = match bytes {
        Ok(bytes) => bytes,
        Err(error) => {
            audit_event.outcome = Some(OUTCOME_REJECTED);
            return Status::from_error(error.into()).into_http();
        }
    };
    let message = first_grpc_message(&bytes).unwrap_or_default();
    if event == LOG_IN {
        audit_event.user = user_for_login_code(&node, message);
    }
    audit_event.request = decode(message);
    if let Some(request) = &audit_event.request {
        let keyspace = &request[if event.ends_with("Keyspace") { "name" } else { "keyspace" }];
        audit_event.keyspace = keyspace.as_str().map(Arc::from);
        // If the `run` field of a `Repair` request holds a run ID, the request only polls the
        // progress of an existing repair. Clear the outcome to keep these polls out of the log: an
        // audit event without an outcome is not logged.
        audit_event.outcome = audit_event.outcome.filter(|_| request["run"].is_null());
    }
    if audit_event.outcome.is_some()
        && let Err(error) = audit_event.admit()
    {
        return error_to_status(error).into_http();
    }
    let response = next.run(Request::from_parts(parts, Body::from(bytes))).await;
    let outcome = outcome_from_headers(response.headers());
    let is_unknown_code = event == LOG_IN && audit_event.user.is_none();
    audit_event.outcome =
        audit_event.outcome.map(|_| if is_unknown_code { OUTCOME_REJECTED } else { outcome });
    response
}

/// Returns the user that the login code in `message` belongs to.
fn user_for_login_code(node: &Node, message: &[u8]) -> Option<String> {
    let code = Sha256::digest(v1::LogInRequest::decode(message).ok()?.code.trim().as_bytes());
    Some(node.cluster.system_state()?.access().tokens().get(&code)?.user.clone())
}

/// Returns the outcome of a call from its response headers, which carry the error code on failure.
fn outcome_from_headers(headers: &HeaderMap) -> &'static str {
    let code = headers.get(CODE_TRAILER).and_then(|code| code.to_str().ok());
    let known = code.and_then(|code| ErrorKind::ALL.iter().find(|kind| kind.code == code));
    let is_rejected = headers.get(Status::GRPC_STATUS).is_some_and(|status| status != "0");
    known.map_or(if is_rejected { OUTCOME_REJECTED } else { OUTCOME_DONE }, |kind| kind.code)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use coterie_core::cluster::access::Permission;
    use coterie_core::kv::RequestError;
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;

    use super::*;
    use crate::auth::{ACCESS_RULES, AccessRequirement};

    /// Returns the framed body of a `DropKeyspace` call.
    fn framed_drop_keyspace_request(name: &str) -> Vec<u8> {
        let message =
            v1::DropKeyspaceRequest { name: name.to_owned(), purge: false }.encode_to_vec();
        let length =
            u32::try_from(message.len()).expect("message length fits in u32").to_be_bytes();
        [&[0][..], &length, &message].concat()
    }

    #[test]
    fn every_mutating_admin_call_is_audited() {
        let is_mutating = |(path, need): &&(&str, AccessRequirement)| {
            let may_change = [
                AccessRequirement::Keys,
                AccessRequirement::Permission(Permission::Operate),
                AccessRequirement::Permission(Permission::Admin),
            ];
            path.contains(".Admin/") && may_change.contains(need) && !path.contains("/List")
        };
        for (path, _) in ACCESS_RULES.iter().filter(is_mutating) {
            assert!(
                AUDITED_CALLS.iter().any(|(name, _)| *name == audit_event_name(path)),
                "{path}"
            );
        }
        assert!(
            AUDITED_CALLS
                .iter()
                .any(|(name, _)| *name == audit_event_name("/coterie.v1.Admin/LogIn"))
        );
    }

    #[test]
    fn outcome_is_read_from_response_headers() {
        let invalid = error_to_status(RequestError::invalid_field("name", "is taken"));
        let cases = [
            (HeaderMap::new(), OUTCOME_DONE),
            (invalid.into_http::<Body>().headers().clone(), "invalid_argument"),
            (Status::internal("").into_http::<Body>().headers().clone(), OUTCOME_REJECTED),
        ];
        for (headers, expected) in cases {
            assert_eq!(outcome_from_headers(&headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn trailing_bytes_do_not_hide_message() {
        let both = [framed_drop_keyspace_request("orders"), framed_drop_keyspace_request("audits")]
            .concat();
        for bytes in [
            &both[..],
            &framed_drop_keyspace_request("orders"),
            &[&framed_drop_keyspace_request("orders")[..], &[9]].concat(),
        ] {
            let logged =
                first_grpc_message(bytes).and_then(decode_to_json::<v1::DropKeyspaceRequest>);
            assert_eq!(logged.expect("a message")["name"], "orders");
        }
        assert_eq!(first_grpc_message(&both[..8]), None);
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes in any_tampered_copy(framed_drop_keyspace_request("orders")), index in 0..AUDITED_CALLS.len()) {
            let _logged = first_grpc_message(&bytes).and_then(AUDITED_CALLS[index].1);
        }

        #[test]
        fn secrets_are_never_logged(secret in "coterie_[0-9a-f]{64}", index in 0..ACCESS_RULES.len()) {
            let path = format!("{}{secret}", ACCESS_RULES[index].0);
            let message = v1::LogInRequest { code: secret.clone() }.encode_to_vec();
            let (_, decode) = AUDITED_CALLS.iter().find(|(name, _)| *name == LOG_IN).expect("a call");
            let value = HeaderValue::try_from(&secret).expect("a header");
            let headers = HeaderMap::from_iter([(CODE_TRAILER.parse().expect("a name"), value)]);
            let logged = (audit_event_name(&path), decode(&message), outcome_from_headers(&headers));
            prop_assert!(!format!("{logged:?}").contains(&secret), "{logged:?}");
        }
    }
}
