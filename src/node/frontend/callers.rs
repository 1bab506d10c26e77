//! Identifies the caller of a request, and audits the requests that are denied before they reach
//! the coordinator.

use std::sync::Arc;

use coterie_core::cluster::access::{Caller, RequiredAccess};
use coterie_core::kv::RequestError;
use coterie_core::types::Sha256;
use coterie_net::budget::ByteBudget;
use coterie_net::connections::ConnectionState;

use crate::context::audit::AuditEvent;
use crate::service::Node;

/// Identifies a caller from its access token and the client certificate of its connection.
///
/// The credentials are not verified here. They are checked whenever a request is authorized, so
/// that revoking them also affects open connections.
pub fn identify_caller(
    node: &Node,
    token: Option<&[u8]>,
    connection: &ConnectionState,
) -> Arc<Caller> {
    let token = token.map(Sha256::digest);
    let (address, peer_certificate) = connection.remote_identity();
    let names = node.access.certificate_user_names(peer_certificate.clone());
    let certificate = node.access.wrap_peer_certificate(peer_certificate);
    Arc::new(Caller { certificate, token, names, address, ..Caller::default() })
}

/// Returns the caller's share of the memory budget for partially received requests and unread
/// responses.
pub fn memory_share(node: &Node, caller: Option<&Caller>) -> Arc<ByteBudget> {
    node.clients.pending.for_user(node.access.user_id(caller))
}

/// Marks `connection` as authenticated if `caller` has valid credentials or the cluster needs none.
/// This lifts the limits for unauthenticated clients from the connection, and grants no access.
pub fn authenticate_connection(node: &Node, caller: Option<&Caller>, connection: &ConnectionState) {
    if connection.is_authenticated() {
        return;
    }
    let access = &node.access;
    let is_authenticated = if node.cluster.system_state().is_none() {
        // The node does not know the users yet. Authentication requires TLS, so a node that accepts
        // plaintext is not going to ask for credentials.
        !node.tls.is_required()
    } else {
        !access.requires_auth() || access.authorize(caller, RequiredAccess::Authenticated).is_ok()
    };
    if is_authenticated {
        connection.set_user(access.user_id(caller));
        connection.mark_authenticated();
    }
}

/// Logs a request that a protocol server rejected, under the name `event`. Does nothing if `denial`
/// is not a [`RequestError::Denied`], or if the audit log is disabled.
pub fn log_denied_request(
    node: &Node,
    event: &'static str,
    caller: &Caller,
    denial: &RequestError,
) {
    if let (Some(log), RequestError::Denied(_)) = (node.audit.log(), denial) {
        AuditEvent::new(log, event, caller.address).set_outcome(Some(denial));
    }
}
