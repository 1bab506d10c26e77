//! Admits a [chunk](coterie_core::kv::chunk) as one request, and records each of its requests as if
//! it had run on its own.

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::types::Moment;
use parking_lot::Mutex;

use super::rejections::mark_recorded;
use super::{Admitted, DataRequest, RequestService};
use crate::context::audit::AuditEvent;

/// A chunk that has passed all admission rules.
pub(in crate::service) struct AdmittedChunk<'r> {
    pub(in crate::service) admitted: Admitted<'r>,
    started: Moment,
    /// The event of each request that has not been recorded. Empty if the keyspace is not audited.
    audit_events: Mutex<Vec<Option<Box<AuditEvent>>>>,
}

impl RequestService {
    /// Admits a chunk, whose `request` names the key of each of its requests once.
    ///
    /// A rejection is not recorded. The requests then run on their own, so that it applies only to
    /// those that have caused it.
    pub(in crate::service) async fn admit_chunk<'r>(
        self: &'r Arc<Self>,
        request: &'r DataRequest<'r>,
    ) -> Option<AdmittedChunk<'r>> {
        let DataRequest { operation, options, scope } = *request;
        let started = self.local.env.now();
        let admitted = self.admit(request, started, started).await.ok()?;
        let mut events = Vec::new();
        if self.audit.is_keyspace_audited(options.keyspace_name()) {
            let access = scope.access(Some(&admitted.keyspace));
            scope.for_each_key(&mut |key, _| {
                let keys = || vec![key.clone()];
                events.push(self.audit.start_audit_event(operation, access, options, keys));
            });
        }
        let is_queue_full = events.iter().flatten().any(|event| event.is_rejected());
        let chunk = AdmittedChunk { admitted, started, audit_events: Mutex::new(events) };
        if is_queue_full {
            chunk.release_unserved();
            return None;
        }
        Some(chunk)
    }
}

impl AdmittedChunk<'_> {
    /// Runs `execute` in one span for the whole chunk, if it is traced.
    pub(in crate::service) async fn trace(
        &self,
        execute: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<(), RequestError> {
        match self.admitted.service.start_span(self.admitted.request) {
            Some(span) => Box::pin(span.instrument(execute)).await,
            None => execute.await,
        }
    }

    /// Records the outcome of the request at `index` in the metrics and the audit log.
    pub(in crate::service) fn record(&self, index: usize, error: Option<&RequestError>) {
        mark_recorded();
        let Admitted { service, request, .. } = &self.admitted;
        let latency = self.admitted.now().since(self.started);
        let audit_event = self.audit_events.lock().get_mut(index).and_then(Option::take);
        let code = error.map(RequestError::code);
        service.record(request.operation, request.options, latency, audit_event, code);
    }

    /// Discards the audit events of the requests that were not served. If the chunk is canceled
    /// instead, they are logged with an unknown outcome.
    pub(in crate::service) fn release_unserved(&self) {
        for mut event in self.audit_events.lock().drain(..).flatten() {
            event.outcome = None;
        }
    }
}
