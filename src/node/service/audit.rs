//! Requests for keys and for certificates, as the audit log tells of them.

use std::net::SocketAddr;

use serde_json::json;

use crate::net::connections::Peer;
use crate::node::context::audit::{Deed, REFUSED};
use crate::node::service::Node;
use crate::protocol::access::{Caller, NODE_PREFIX};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::telemetry::Operation;
use crate::tls::authority::{Application, NodeName, Papers};
use crate::types::{Key, Sha256};

impl Node {
    /// The user who sends a request, if it is one, or the node whose certificate it shows. No
    /// user's name has a space.
    pub(crate) fn user(&self, caller: Option<&Caller>) -> Option<String> {
        if let Some(node) = caller.and_then(Caller::as_node) {
            return Some(node);
        }
        let state = self.system()?;
        let user = state.access().identify(caller, self.local.env.wall_ms()).ok()?;
        Some(user.to_owned())
    }

    /// Has the audit log tell of a connection that is not let in.
    pub(crate) fn tell_refused(&self, event: &'static str, from: Option<SocketAddr>) {
        if let Some(log) = &self.audit {
            Deed::new(log, event, from).outcome = Some(REFUSED);
        }
    }

    /// Gives a node a certificate, if that may be, and has the audit log tell of it.
    pub(crate) async fn enrol_audited(
        &self,
        application: Application,
        (address, shown): &Peer,
    ) -> Result<Papers, RequestError> {
        let deed = self.audit.as_ref().map(|log| {
            let hash = Sha256::of(&application.secret);
            let state = self.system();
            let is_known = state.is_some_and(|state| state.access().join_ticket(&hash).is_some());
            let mut deed = Deed::new(log, "Enrol", *address);
            deed.user = self.is_named_by(shown).then(|| name_of_node(&shown.names));
            deed.request = Some(json!({
                "node_id": application.node.to_string(),
                "addresses": application.addresses,
                "join_token": is_known.then(|| hash.name()),
            }));
            deed
        });
        let outcome = self.enrol(application, shown).await;
        if let Some(mut deed) = deed {
            deed.end(outcome.as_ref().err());
            if outcome.is_err() && deed.user.is_none() {
                // Strangers have few lines.
                deed.outcome = Some(REFUSED);
            }
        }
        outcome
    }

    /// A request for keys that the audit log is to tell of: whatever comes of it, where its
    /// keyspace is audited, and else if it is denied.
    pub(crate) fn deed(
        &self,
        operation: Operation,
        writes: bool,
        options: &RequestOptions,
        keys: impl FnOnce() -> Vec<Key>,
    ) -> Option<Box<Deed>> {
        let log = self.audit.as_ref()?;
        let audited = &self.config.audit;
        let audited = if writes { &audited.writes } else { &audited.reads };
        let mut audited = audited.iter();
        let is_audited = audited.any(|name| name == "*" || name == options.keyspace_name());
        let is_guarded = self.is_guarded();
        if !is_audited && !is_guarded {
            return None;
        }
        let caller = options.caller.as_deref();
        let mut deed = Deed::new(log, operation.name(), caller.and_then(|caller| caller.address));
        (deed.keyspace, deed.keys) = (options.keyspace.clone(), keys());
        deed.user = is_audited.then(|| self.user(caller)).flatten();
        if !is_audited || (is_guarded && deed.user.is_none()) {
            deed.outcome = None;
        }
        Some(Box::new(deed))
    }
}

/// The name in the audit log for a node whose certificate bears these names.
pub(super) fn name_of_node(names: &[String]) -> String {
    // One by an operator's authority need not say which node it is.
    NodeName::among(names).map_or("a node".to_owned(), |name| format!("{NODE_PREFIX}{}", name.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_named_as_its_certificate_names_it() {
        let names = ["000000000000000a.000000000000000b.coterie-node", "coterie-node"];
        let names = names.map(str::to_owned);
        assert_eq!(name_of_node(&names), "node 000000000000000a");
        assert_eq!(name_of_node(&names[1..]), "a node");
    }
}
