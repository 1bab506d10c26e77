//! Audit events for data requests and rejected connections.
//!
//! In a strong keyspace, each Redis command of a pipeline or transaction has its own outcome, and a
//! blocking command is `done` for each wait.
//!
//! Without a reply from the leader, the declared keys are logged with the error or `unknown`; the
//! node waits for a cancelled `EVAL` or `SORT`, so that a client cannot cause this by
//! disconnecting. In a quorum keyspace or across shards, a command is logged as the requests that
//! it makes. Unauthenticated Redis commands are logged as `redis`, and denied channels as `publish`
//! or `subscribe`.

use std::net::SocketAddr;
use std::sync::Arc;

use coterie_core::collection::store::accesses::KeyAccesses;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::types::Key;

use crate::config::Config;
use crate::context::audit::{
    AuditEvent, AuditLog, OUTCOME_DENIED, OUTCOME_DONE, OUTCOME_FAILED, OUTCOME_PARTIAL,
    OUTCOME_REJECTED,
};
use crate::service::access::AccessService;
use crate::telemetry::OperationKind;

/// The placeholder keyspace name for a request that was rejected before its keyspace was known.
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

/// One part of a procedure call, such as a Redis command. Each part is counted and audited
/// separately, with its own outcome.
#[derive(Debug, Default)]
pub struct CallPart {
    /// The name of the command.
    pub command: &'static str,
    /// Whether the command may write.
    pub writes: bool,
    /// The keys that the command names. They may be omitted if the call has a reply and its
    /// keyspace is not [audited](AuditService::is_keyspace_audited).
    pub keys: Vec<Key>,
    /// The keys that the command accessed, if they can differ from `keys`.
    pub accesses: Option<Box<KeyAccesses>>,
    /// The error code, if the command failed at the leader.
    pub error: Option<&'static str>,
    /// Whether the command changed keys before it failed.
    pub is_partial: bool,
    /// The key for which permission was denied, if any.
    pub denied_key: Option<Key>,
}

/// Decides which requests and connections are recorded in the audit log.
pub struct AuditService {
    pub(super) config: Arc<Config>,
    pub(super) access: Arc<AccessService>,
    pub(super) log: Option<Arc<AuditLog>>,
}

impl AuditService {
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

    /// Returns whether the reads or the writes in a keyspace are logged.
    pub fn is_keyspace_audited(&self, keyspace: &str) -> bool {
        self.log.is_some() && self.is_audited(DataAccess { reads: true, writes: true }, keyspace)
    }

    /// Logs one part of a call. `call` is the event for the whole call, and `error` is set if the
    /// call failed without a reply.
    pub(super) fn log_part(
        &self,
        call: &AuditEvent,
        options: &RequestOptions,
        part: CallPart,
        error: Option<&RequestError>,
    ) {
        let access = DataAccess { reads: true, writes: part.writes };
        let is_audited = call.outcome.is_some() && self.is_audited(access, options.keyspace_name());
        let new_event = || call.for_part(OperationKind::for_call(part.writes).name(), part.command);
        if let Some(error) = error {
            let mut event = new_event();
            event.keys = part.keys;
            event.outcome = call.outcome.filter(|_| is_audited);
            event.set_outcome(Some(error));
            return;
        }
        let outcome = match part.error {
            None => OUTCOME_DONE,
            Some(_) if part.is_partial => OUTCOME_PARTIAL,
            Some(_) => OUTCOME_FAILED,
        };
        let log_keys = |keys: Vec<Key>, access: Option<&'static str>| {
            let mut event = new_event();
            event.keys = keys;
            event.access = access;
            event.outcome = Some(outcome);
            event.error = part.error;
        };
        // Log the accessed keys even if the script was denied, because its error message can reveal
        // data that it has read.
        let mut has_logged = false;
        if let Some(accesses) = part.accesses.as_deref().filter(|_| is_audited) {
            for (access, recorded) in [("read", &accesses.read), ("write", &accesses.written)] {
                if !recorded.is_empty() {
                    log_keys(recorded.iter().cloned().collect(), Some(access));
                    has_logged = true;
                }
            }
        }
        if let Some(key) = part.denied_key {
            let mut event = new_event();
            let caller = options.caller.as_deref();
            event.user = call.user.clone().or_else(|| self.access.caller_name(caller));
            event.keys = vec![key];
            event.outcome = Some(OUTCOME_DENIED);
        } else if is_audited && !has_logged {
            log_keys(if part.accesses.is_some() { Vec::new() } else { part.keys }, None);
        }
    }

    /// Returns whether `--audit-reads` or `--audit-writes` covers a request.
    fn is_audited(&self, access: DataAccess, keyspace: &str) -> bool {
        // If the keyspace is unknown, assume that the request targeted an audited one.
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
    /// if they are denied. If the event [is rejected](AuditEvent::is_rejected), the request must
    /// not run.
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
        } else {
            audit_event.request_queue_space();
        }
        Some(Box::new(audit_event))
    }
}
