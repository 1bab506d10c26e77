//! The path of a key-value request through its coordinator (the node that received it from the
//! client).
//!
//! The coordinator resolves the keyspace, checks permissions and limits, passes the request to the
//! quorum or Raft layer, and records the result in the metrics and the audit log.

use std::sync::Arc;

use coterie_core::cluster::access::RequiredAccess;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use coterie_core::load::rate_limit::RequestCost;
use coterie_core::plant;
use coterie_core::types::Key;
use coterie_net::budget::ByteReservation;

use crate::config::Config;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::audit::{AuditService, DataAccess};
use crate::service::cluster::ClusterService;
use crate::service::requests::{RequestService, ResolvedKeyspace, find_keyspace, operation_cost};
use crate::shard::coordinator::{MAX_TRANSACTION_BYTES, check_disk_space, check_result_size};
use crate::telemetry;

/// Serves key-value requests.
pub struct KvService {
    config: Arc<Config>,
    local: Arc<LocalNode>,
    cluster: Arc<ClusterService>,
    audit: Arc<AuditService>,
    requests: Arc<RequestService>,
}

impl KvService {
    pub(super) fn new(
        shared: &SharedComponents,
        audit: &Arc<AuditService>,
        requests: &Arc<RequestService>,
    ) -> Self {
        KvService {
            config: Arc::clone(&shared.config),
            local: Arc::clone(&shared.local),
            cluster: Arc::clone(&shared.cluster),
            audit: Arc::clone(audit),
            requests: Arc::clone(requests),
        }
    }

    /// Serves a key-value request.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the request may have taken
    /// effect.
    pub async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        let operation = telemetry::OperationKind::from_request(&request.operation);
        let keyspace = request.options.keyspace.clone();
        let audit_event = self.audit.log().and_then(|_| {
            let find = |attached| find_keyspace(attached, request.options.keyspace_name()).ok();
            let access = data_access(&request, self.cluster.attached().and_then(find).as_ref());
            self.audit.start_audit_event(operation, access, &request.options, || request.keys())
        });
        let started = self.local.env.now();
        let outcome = if let Some(span) = self.requests.start_span(operation, &request.options) {
            Box::pin(span.instrument(self.serve_key_value_request(request))).await
        } else {
            self.serve_key_value_request(request).await
        };
        self.requests.record_finished_request(operation, keyspace, started, audit_event, outcome)
    }

    async fn serve_key_value_request(&self, mut request: Request) -> Result<Reply, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        request.try_for_each_key(|key, value_bytes| {
            self.check_key_and_value_sizes(key, value_bytes)
        })?;
        let (target, _epoch) =
            self.requests.resolve_keyspace(attached, &mut request.options).await?;
        let id = target.keyspace_id();
        request.check_supported_by_keyspace(target.mode(), id.merge_strategy())?;
        self.authorize_keys(attached, &target, &request)?;
        let _reservation = self.admit_request(&target, &request)?;
        let reply = match target {
            ResolvedKeyspace::Quorum(keyspace) => {
                attached.coordinator.serve_request(keyspace, &request).await?
            }
            ResolvedKeyspace::Strong(keyspace) => {
                self.check_transaction_limits(&request.operation).map_err(|error| {
                    let topology = attached.topology.load();
                    error.with_node_names(|node| topology.state.node_name(node))
                })?;
                self.requests.strong_coordinator(attached, &keyspace).serve(request).await?
            }
        };
        let previous = reply.results.iter().filter_map(|result| result.previous.as_ref());
        let read_bytes: usize = reply.value.iter().chain(previous).map(|value| value.len()).sum();
        if read_bytes > 0 {
            self.requests.charge_read_bytes(id, read_bytes);
        }
        Ok(reply)
    }

    fn check_key_and_value_sizes(&self, key: &Key, value_bytes: usize) -> Result<(), RequestError> {
        let limits = &self.config.limits;
        self.requests.check_key_size(key.as_bytes())?;
        let limit = "--max-value-size";
        let max = limits.max_value_bytes;
        if value_bytes > max {
            return Err(RequestError::TooLarge { limit, max, got: value_bytes });
        }
        if value_bytes >= self.local.live.warn_value_bytes.get() {
            tracing::warn!(%key, value_bytes, "large value may slow down other requests to its partition");
        }
        Ok(())
    }

    /// Applies admission control to a request, and samples its keys for hot key detection.
    ///
    /// The request must fit within the keyspace's rate limits and the node's limit on the total
    /// bytes of in-flight requests. Returns the request's reservation against that byte limit,
    /// which must be held until the request completes.
    fn admit_request(
        &self,
        target: &ResolvedKeyspace,
        request: &Request,
    ) -> Result<Option<ByteReservation>, RequestError> {
        let keyspace = target.keyspace_id();
        // Read the clock lazily, because most requests are neither sampled nor rate limited.
        let now = || self.local.env.now();
        let mut cost = RequestCost { operations: 0, bytes: 0 };
        request.try_for_each_key(|key, value_bytes| {
            self.local.hot_keys.record_request(keyspace, key, now);
            let RequestCost { operations, bytes } = operation_cost(key, value_bytes);
            cost =
                RequestCost { operations: cost.operations + operations, bytes: cost.bytes + bytes };
            Ok::<(), RequestError>(())
        })?;
        let values = &self.local.admission.values;
        let full =
            RequestError::Overloaded { limit: "--max-pending-bytes", max: values.0.max_bytes };
        // Reserve twice the bytes in a strong keyspace, because a Raft group holds each value in
        // memory twice: in the log entry and in the resulting row.
        let bytes = cost.bytes * if target.mode() == Mode::Strong { 2 } else { 1 };
        let reservation =
            values.reserve(usize::try_from(bytes).unwrap_or(usize::MAX)).or(Err(full))?;
        self.requests.charge_request_to_rate_limits(keyspace, cost, &request.options)?;
        Ok(reservation)
    }

    /// Checks a transaction against the response size limit and the free disk space.
    fn check_transaction_limits(&self, operation: &Operation) -> Result<(), RequestError> {
        let Operation::Transact(operations) = operation else { return Ok(()) };
        check_result_size(operations, self.config.limits.max_value_bytes, MAX_TRANSACTION_BYTES)?;
        check_disk_space(operations, &self.local.health, self.local.identity.node_id())
    }

    /// Checks the caller's permissions for each key of a request. In a transaction, only the
    /// operations that can modify their key need write permission.
    pub(crate) fn authorize_keys(
        &self,
        attached: &ClusterComponents,
        target: &ResolvedKeyspace,
        request: &Request,
    ) -> Result<(), RequestError> {
        let Some(state) = attached.groups.gateway.system_state_if_auth_enabled() else {
            return Ok(());
        };
        let keyspace = target.keyspace_id();
        let DataAccess { reads, writes } = data_access(request, Some(target));
        plant!(ReadsUnchecked, let reads = false);
        let caller = request.options.caller.as_deref();
        let now_ms = self.local.env.wall_ms();
        let authorize = |key: &Key, writes| {
            let required = RequiredAccess::Keys { keyspace, prefix: key.as_bytes(), reads, writes };
            state.access().authorize(caller, required, now_ms)?;
            Ok(())
        };
        match &request.operation {
            Operation::Transact(operations) => operations
                .iter()
                .try_for_each(|(key, action)| authorize(key, !action.is_read_only())),
            _ => authorize(&request.key, writes),
        }
    }

    /// Checks the caller's permissions for all items of a batch.
    ///
    /// The first denied key fails the whole batch. If items were denied individually, a single
    /// request could record one denial per key in the metrics and the audit log.
    ///
    /// # Errors
    /// [`RequestError::Denied`]. Any other problem is reported per item when the batch runs.
    pub(crate) fn authorize_batch(
        &self,
        options: &RequestOptions,
        items: impl Iterator<Item = Request>,
    ) -> Result<(), RequestError> {
        let Some(attached) = self.cluster.attached() else { return Ok(()) };
        if !attached.groups.gateway.requires_auth() {
            return Ok(());
        }
        let Ok(target) = find_keyspace(attached, options.keyspace_name()) else { return Ok(()) };
        let items: Vec<Request> = items.collect();
        let denied = items.iter().filter(|item| !item.key.as_bytes().is_empty()).find_map(|item| {
            let denial = self.authorize_keys(attached, &target, item).err()?;
            Some((item, denial))
        });
        let Some((item, denial)) = denied else { return Ok(()) };
        // Record the denial once for the whole batch, in the metrics and the audit log.
        let operation = telemetry::OperationKind::from_request(&item.operation);
        let access = data_access(item, Some(&target));
        let first_key = || items.first().map(|item| item.key.clone()).into_iter().collect();
        let mut audit_event = self.audit.start_audit_event(operation, access, options, first_key);
        if let Some(audit_event) = &mut audit_event {
            audit_event.key_count = items.len();
        }
        self.requests.record_finished_request(
            operation,
            options.keyspace.clone(),
            self.local.env.now(),
            audit_event,
            Err(denial),
        )
    }
}

/// Returns whether a request reveals stored data and whether it changes any. If the keyspace is not
/// known yet (`None`), the request is assumed to reveal data.
fn data_access(request: &Request, target: Option<&ResolvedKeyspace>) -> DataAccess {
    let (reads, writes) = request.required_read_write_access();
    let reveals_data = match target {
        // In a CRDT keyspace, the response to a write contains the merged state.
        Some(ResolvedKeyspace::Quorum(keyspace)) => keyspace.merge_strategy().is_crdt(),
        // The response to a delete reveals whether the key existed.
        Some(ResolvedKeyspace::Strong(_)) => matches!(request.operation, Operation::Delete),
        None => true,
    };
    DataAccess { reads: reads || reveals_data, writes }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use super::*;

    fn future_size<F: Future>(_: impl FnOnce(&'static KvService, Request) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn call_future_stays_within_size_limit() {
        // The future returned by `KvService::call` is moved, and therefore copied, several times
        // before it is first polled. If this assertion fails, box rarely used branches to shrink
        // the future.
        let bytes = future_size(|kv, request| kv.call(request));
        assert!(bytes <= 3_100, "{bytes}");
    }
}
