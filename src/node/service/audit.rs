//! Audit events for data requests and rejected connections.

use std::net::SocketAddr;
use std::sync::Arc;

use coterie_core::kv::RequestOptions;
use coterie_core::types::Key;

use crate::config::Config;
use crate::context::audit::{AuditEvent, AuditLog, OUTCOME_REJECTED};
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::telemetry::OperationKind;

/// The keyspace name of a request that was rejected before its keyspace was known.
pub(super) const UNPARSED_KEYSPACE: &str = "";

/// What a request does with stored data. It determines both the permissions that the request needs
/// and whether it is audited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataAccess {
    /// Whether the response can reveal stored data. This is true of many writes.
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl DataAccess {
    pub(crate) const READ: DataAccess = DataAccess { reads: true, writes: false };
}

/// Decides which requests and connections are recorded in the audit log.
pub struct AuditService {
    config: Arc<Config>,
    access: Arc<AccessService>,
    log: Option<Arc<AuditLog>>,
}

impl AuditService {
    pub(super) fn new(
        shared: &SharedComponents,
        access: &Arc<AccessService>,
        log: Option<Arc<AuditLog>>,
    ) -> Self {
        AuditService { config: Arc::clone(&shared.config), access: Arc::clone(access), log }
    }

    /// Returns the audit log, or `None` if the node runs without one.
    pub fn log(&self) -> Option<&Arc<AuditLog>> {
        self.log.as_ref()
    }

    /// Records a rejected connection in the audit log.
    pub fn audit_rejected_connection(&self, event: &'static str, from: Option<SocketAddr>) {
        if let Some(log) = &self.log {
            AuditEvent::new(log, event, from).outcome = Some(OUTCOME_REJECTED);
        }
    }

    /// Returns whether `--audit-reads` or `--audit-writes` covers a request.
    fn is_audited(&self, access: DataAccess, keyspace: &str) -> bool {
        // A request whose keyspace is not known may have been meant for any that is listed.
        let matches =
            |name: &String| name == "*" || name == keyspace || keyspace == UNPARSED_KEYSPACE;
        let audited = &self.config.audit;
        (access.reads && audited.reads.iter().any(matches))
            || (access.writes && audited.writes.iter().any(matches))
    }

    /// Starts the audit event for a data request, or returns `None` if the request cannot
    /// produce one.
    ///
    /// Requests in audited keyspaces are logged whatever their outcome. All others are logged only
    /// if they are denied.
    pub(super) fn start_audit_event(
        &self,
        operation: OperationKind,
        access: DataAccess,
        options: &RequestOptions,
        keys: impl FnOnce() -> Vec<Key>,
    ) -> Option<Box<AuditEvent>> {
        let log = self.log.as_ref()?;
        let is_audited = self.is_audited(access, options.keyspace_name());
        let requires_auth = self.access.requires_auth();
        if !is_audited && !requires_auth {
            return None;
        }
        let caller = options.caller.as_deref();
        let mut audit_event =
            AuditEvent::new(log, operation.name(), caller.and_then(|caller| caller.address));
        audit_event.keyspace = options.keyspace.clone().filter(|name| &**name != UNPARSED_KEYSPACE);
        audit_event.keys = keys();
        audit_event.user = is_audited.then(|| self.access.caller_name(caller)).flatten();
        // If the keyspace is not audited or the caller is not authenticated, the request is logged
        // only if it is denied. An event without an outcome is not written, so clear the outcome
        // here. It is set again later if the request is denied.
        if !is_audited || (requires_auth && audit_event.user.is_none()) {
            audit_event.outcome = None;
        }
        Some(Box::new(audit_event))
    }
}
