//! Calls that change the cluster, and requests that are turned away, as the audit log tells of
//! them.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use prost::Message;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;

use crate::api::rights;
use crate::codec::CODE_TRAILER;
use crate::config::running::can_change;
use crate::node::context::audit::{DONE, Deed, REFUSED};
use crate::node::service::Node;
use crate::proto::v1;
use crate::protocol::access::Caller;
use crate::protocol::kv::{ErrorKind, RequestError};
use crate::types::Sha256;

/// Bytes of a message, which are as many as tonic takes.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Bytes before a message: whether it is compressed, and its length.
const MESSAGE_PREFIX_BYTES: usize = 5;

const LOG_IN: &str = "LogIn";

/// Reads a message, of whose fields the log shows those that are no secret.
type Reader = fn(&[u8]) -> Option<Value>;

/// Calls that the log tells of, and how it reads their messages. One with a secret is not read.
const CALLS: [(&str, Reader); 24] = [
    (LOG_IN, |_| None),
    ("ChangeRing", read::<v1::RingChange>),
    ("CreateJoinToken", read::<v1::CreateJoinTokenRequest>),
    ("RenewAuthority", read::<v1::RenewAuthorityRequest>),
    ("FinalizeUpgrade", read::<v1::FinalizeUpgradeRequest>),
    ("Repair", read::<v1::RepairRequest>),
    ("TransferLeader", read::<v1::TransferLeaderRequest>),
    ("DrainNode", read::<v1::DrainNodeRequest>),
    ("ChangeSetting", read_change_of_setting),
    ("RecoverGroups", read::<v1::RecoverGroupsRequest>),
    ("RunBackup", read::<v1::BackupRequest>),
    ("DeleteBackup", read::<v1::DeleteBackupRequest>),
    ("ScheduleBackups", read::<v1::ScheduleBackupsRequest>),
    ("CreateKeyspace", read::<v1::CreateKeyspaceRequest>),
    ("AlterKeyspace", read::<v1::AlterKeyspaceRequest>),
    ("DropKeyspace", read::<v1::DropKeyspaceRequest>),
    ("ChangeUser", read::<v1::ChangeUserRequest>),
    ("DropUser", read::<v1::DropUserRequest>),
    ("ChangeRole", read::<v1::ChangeRoleRequest>),
    ("DropRole", read::<v1::DropRoleRequest>),
    ("CreateToken", read::<v1::CreateTokenRequest>),
    ("DropToken", read::<v1::DropTokenRequest>),
    ("Deny", read::<v1::DenyRequest>),
    ("EnforceRights", read::<v1::EnforceRightsRequest>),
];

fn read<M: Message + Default + Serialize>(message: &[u8]) -> Option<Value> {
    serde_json::to_value(M::decode(message).ok()?).ok()
}

/// Hides the value unless the setting can change: others, such as `join-token`, may be secrets.
fn read_change_of_setting(message: &[u8]) -> Option<Value> {
    let mut change = v1::ChangeSettingRequest::decode(message).ok()?;
    if !can_change(&change.name) {
        change.value = change.value.map(|_| "(hidden)".to_owned());
    }
    serde_json::to_value(change).ok()
}

/// The message of a call. What its sender has put behind it is served by nobody, and must not keep
/// the message from being read.
fn first_message(sent: &[u8]) -> Option<&[u8]> {
    let ([_compressed, length @ ..], rest) = sent.split_first_chunk::<MESSAGE_PREFIX_BYTES>()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

/// The name of a path in the log: its last word, if it is a known one. Others may hold anything.
pub(crate) fn event(path: &str) -> &'static str {
    let words =
        rights::known(path).and_then(|(known, _)| known.rsplit('/').find(|it| !it.is_empty()));
    words.unwrap_or("unknown_path")
}

/// Tells of a request that is turned away before anything reads it.
pub(crate) fn tell_denied(
    node: &Node,
    event: &'static str,
    caller: &Caller,
    denial: &RequestError,
) {
    if let (Some(log), RequestError::Denied(_)) = (&node.audit, denial) {
        Deed::new(log, event, caller.address).end(Some(denial));
    }
}

/// Has an operator's call answered, and tells of it if it may change something.
pub(crate) async fn follow(
    State(node): State<Arc<Node>>,
    request: Request,
    next: Next,
) -> Response {
    let event = event(request.uri().path());
    let call = CALLS.iter().find(|(name, _)| *name == event);
    let (Some(log), Some((_, read))) = (&node.audit, call) else { return next.run(request).await };
    let (parts, body) = request.into_parts();
    let sent = match to_bytes(body, MESSAGE_PREFIX_BYTES + MESSAGE_BYTES_MAX).await {
        Ok(sent) => sent,
        Err(error) => return Status::from_error(error.into()).into_http(),
    };
    let message = first_message(&sent).unwrap_or_default();
    let caller = rights::caller(&parts.extensions);
    let mut deed = Deed::new(log, event, caller.as_ref().and_then(|caller| caller.address));
    deed.user = if event == LOG_IN { owner(&node, message) } else { node.user(caller.as_deref()) };
    deed.request = read(message);
    if let Some(request) = &deed.request {
        let keyspace = &request[if event.ends_with("Keyspace") { "name" } else { "keyspace" }];
        deed.keyspace = keyspace.as_str().map(Arc::from);
        // A repair that has begun is asked again and again how far it is.
        deed.outcome = deed.outcome.filter(|_| request["run"].is_null());
    }
    let response = next.run(Request::from_parts(parts, Body::from(sent))).await;
    let outcome = outcome(response.headers());
    let is_stranger = event == LOG_IN && deed.user.is_none();
    deed.outcome = deed.outcome.map(|_| if is_stranger { REFUSED } else { outcome });
    response
}

/// The user whom a login code is for.
fn owner(node: &Node, message: &[u8]) -> Option<String> {
    let code = Sha256::of(v1::LogInRequest::decode(message).ok()?.code.trim().as_bytes());
    Some(node.system()?.access().tokens().get(&code)?.user.clone())
}

/// The outcome of a call by the headers of its answer, where errors have their codes.
fn outcome(headers: &HeaderMap) -> &'static str {
    let code = headers.get(CODE_TRAILER).and_then(|code| code.to_str().ok());
    let known = code.and_then(|code| ErrorKind::ALL.iter().find(|kind| kind.code == code));
    let is_refused = headers.get(Status::GRPC_STATUS).is_some_and(|status| status != "0");
    known.map_or(if is_refused { REFUSED } else { DONE }, |kind| kind.code)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use proptest::prelude::*;

    use super::*;
    use crate::api::rights::{Need, RIGHTS};
    use crate::protocol::access::Right;
    use crate::types::tampering::tampered;

    /// A call that drops a keyspace, as it is sent.
    fn sent(name: &str) -> Vec<u8> {
        let message = v1::DropKeyspaceRequest { name: name.to_owned() }.encode_to_vec();
        let length = u32::try_from(message.len()).expect("a short one").to_be_bytes();
        [&[0][..], &length, &message].concat()
    }

    #[test]
    fn every_call_that_may_change_the_cluster_is_told_of() {
        let changes = |(path, need): &&(&str, Need)| {
            let may_change = [Need::Keys, Need::Right(Right::Operate), Need::Right(Right::Admin)];
            path.contains(".Admin/") && may_change.contains(need) && !path.contains("/List")
        };
        for (path, _) in RIGHTS.iter().filter(changes) {
            assert!(CALLS.iter().any(|(name, _)| *name == event(path)), "{path}");
        }
        assert!(CALLS.iter().any(|(name, _)| *name == event("/coterie.v1.Admin/LogIn")));
    }

    #[test]
    fn an_answer_tells_its_outcome() {
        let invalid = Status::from(RequestError::invalid("name", "is taken"));
        let cases = [
            (HeaderMap::new(), DONE),
            (invalid.into_http::<Body>().headers().clone(), "invalid_argument"),
            (Status::internal("").into_http::<Body>().headers().clone(), REFUSED),
        ];
        for (headers, expected) in cases {
            assert_eq!(outcome(&headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn nothing_behind_a_message_hides_it() {
        let both = [sent("orders"), sent("audits")].concat();
        for sent in [&both[..], &sent("orders"), &[&sent("orders")[..], &[9]].concat()] {
            let told = first_message(sent).and_then(read::<v1::DropKeyspaceRequest>);
            assert_eq!(told.expect("a message")["name"], "orders");
        }
        assert_eq!(first_message(&both[..8]), None);
    }

    proptest! {
        #[test]
        fn no_call_panics(sent in tampered(sent("orders")), at in 0..CALLS.len()) {
            let _told = first_message(&sent).and_then(CALLS[at].1);
        }

        #[test]
        fn no_secret_gets_into_a_line(secret in "coterie_[0-9a-f]{64}", at in 0..RIGHTS.len()) {
            let path = format!("{}{secret}", RIGHTS[at].0);
            let message = v1::LogInRequest { code: secret.clone() }.encode_to_vec();
            let (_, read) = CALLS.iter().find(|(name, _)| *name == LOG_IN).expect("a call");
            let value = HeaderValue::try_from(&secret).expect("a header");
            let headers = HeaderMap::from_iter([(CODE_TRAILER.parse().expect("a name"), value)]);
            let told = (event(&path), read(&message), outcome(&headers));
            prop_assert!(!format!("{told:?}").contains(&secret), "{told:?}");
        }
    }
}
