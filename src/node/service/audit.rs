//! Audit events for key-value requests, rejected connections and certificate requests.

use std::net::SocketAddr;

use serde_json::json;

use crate::net::connections::RemoteIdentity;
use crate::node::context::audit::{AuditEvent, OUTCOME_REJECTED};
use crate::node::service::Node;
use crate::protocol::access::{Caller, NODE_PREFIX};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::telemetry::OperationKind;
use crate::tls::ca::{CertificateRequest, IssuedCertificate, NodeDnsName};
use crate::types::{Key, Sha256};

impl Node {
    /// Returns the name of the authenticated user, or of the node whose certificate the caller
    /// presented. The name returned for a node starts with `node` and a space. It cannot be
    /// mistaken for a user name, because user names contain no spaces.
    pub(crate) fn caller_name(&self, caller: Option<&Caller>) -> Option<String> {
        if let Some(node) = caller.and_then(Caller::node_description) {
            return Some(node);
        }
        let state = self.system_state()?;
        let user = state.access().authenticate(caller, self.local.env.wall_ms()).ok()?;
        Some(user.to_owned())
    }

    /// Records a rejected connection in the audit log.
    pub(crate) fn audit_rejected_connection(&self, event: &'static str, from: Option<SocketAddr>) {
        if let Some(log) = &self.audit {
            AuditEvent::new(log, event, from).outcome = Some(OUTCOME_REJECTED);
        }
    }

    /// Handles a node's certificate request and records the outcome in the audit log.
    pub(crate) async fn enroll_node_and_audit(
        &self,
        request: CertificateRequest,
        peer: &RemoteIdentity,
    ) -> Result<IssuedCertificate, RequestError> {
        let (address, certificate) = peer;
        let audit_event = self.audit.as_ref().map(|log| {
            let hash = Sha256::digest(&request.secret);
            let state = self.system_state();
            let is_known = state.is_some_and(|state| state.access().join_token(&hash).is_some());
            let mut audit_event = AuditEvent::new(log, "Enroll", *address);
            audit_event.user =
                self.is_node_certificate(certificate).then(|| node_audit_name(&certificate.names));
            audit_event.request = Some(json!({
                "node_id": request.node.to_string(),
                "addresses": request.addresses,
                "join_token": is_known.then(|| hash.short_id()),
            }));
            audit_event
        });
        let outcome = self.issue_node_certificate(request, certificate).await;
        if let Some(mut audit_event) = audit_event {
            audit_event.set_outcome(outcome.as_ref().err());
            if outcome.is_err() && audit_event.user.is_none() {
                // Mark the event as a rejection. The audit log rate-limits rejections, so
                // unauthenticated clients cannot flood it.
                audit_event.outcome = Some(OUTCOME_REJECTED);
            }
        }
        outcome
    }

    /// Starts the audit event for a key-value request, or returns `None` if the request cannot
    /// produce one.
    ///
    /// Requests in audited keyspaces are logged whatever their outcome. All others are logged only
    /// if they are denied.
    pub(crate) fn start_audit_event(
        &self,
        operation: OperationKind,
        writes: bool,
        options: &RequestOptions,
        keys: impl FnOnce() -> Vec<Key>,
    ) -> Option<Box<AuditEvent>> {
        let log = self.audit.as_ref()?;
        let audited_keyspaces = &self.config.audit;
        let audited_keyspaces =
            if writes { &audited_keyspaces.writes } else { &audited_keyspaces.reads };
        let mut audited_keyspaces = audited_keyspaces.iter();
        let is_audited =
            audited_keyspaces.any(|name| name == "*" || name == options.keyspace_name());
        let requires_auth = self.requires_auth();
        if !is_audited && !requires_auth {
            return None;
        }
        let caller = options.caller.as_deref();
        let mut audit_event =
            AuditEvent::new(log, operation.name(), caller.and_then(|caller| caller.address));
        audit_event.keyspace = options.keyspace.clone();
        audit_event.keys = keys();
        audit_event.user = is_audited.then(|| self.caller_name(caller)).flatten();
        // If the keyspace is not audited or the caller is not authenticated, the request is logged
        // only if it is denied. An event without an outcome is not written, so clear the outcome
        // here. It is set again later if the request is denied.
        if !is_audited || (requires_auth && audit_event.user.is_none()) {
            audit_event.outcome = None;
        }
        Some(Box::new(audit_event))
    }
}

/// Returns the name under which the audit log lists a node, given the names in its certificate.
pub(super) fn node_audit_name(names: &[String]) -> String {
    // A certificate issued by an external CA does not have to identify the node.
    NodeDnsName::from_certificate_names(names)
        .map_or("a node".to_owned(), |name| format!("{NODE_PREFIX}{}", name.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_audit_name_comes_from_certificate() {
        let names = ["000000000000000a.000000000000000b.coterie-node", "coterie-node"];
        let names = names.map(str::to_owned);
        assert_eq!(node_audit_name(&names), "node 000000000000000a");
        assert_eq!(node_audit_name(&names[1..]), "a node");
    }
}
