//! The path of a key-value request through its coordinator (the node that received it from the
//! client).
//!
//! The coordinator resolves the keyspace, checks permissions and limits, passes the request to the
//! quorum or Raft layer, and records the result in the metrics and the audit log.
//!
//! Keyspace rate limits apply per node and are enforced before any replica is contacted. For a
//! keyspace without limits, the rate limit check costs only the read of a single flag.

use std::sync::Arc;
use std::time::Duration;

use crate::net::budget::ByteReservation;
use crate::node::context::audit::AuditEvent;
use crate::node::context::traces::RequestSpan;
use crate::node::raft::strong::{MAX_TRANSACTION_BYTES, check_disk_space, check_result_size};
use crate::node::raft::system::SYSTEM_READ_TIMEOUT;
use crate::node::service::{ClusterComponents, Node};
use crate::protocol::access::RequiredAccess;
use crate::protocol::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use crate::protocol::rate_limit::{RateLimitExceeded, RequestCost};
use crate::protocol::system::keyspace::{DEFAULT_KEYSPACE_NAME, Keyspace, Mode};
use crate::telemetry;
use crate::types::{Epoch, Key, KeyspaceId, Moment};

/// The keyspace that a request names, after the name has been looked up.
pub(crate) enum ResolvedKeyspace {
    /// A quorum keyspace: the coordinator contacts the replicas directly.
    Quorum(KeyspaceId),
    /// A strong keyspace: the request goes to the partition's Raft group.
    Strong(Keyspace),
}

impl ResolvedKeyspace {
    pub(crate) fn keyspace_id(&self) -> KeyspaceId {
        match self {
            ResolvedKeyspace::Quorum(keyspace) => *keyspace,
            ResolvedKeyspace::Strong(keyspace) => keyspace.id,
        }
    }

    pub(crate) fn mode(&self) -> Mode {
        match self {
            ResolvedKeyspace::Quorum(_) => Mode::Quorum,
            ResolvedKeyspace::Strong(_) => Mode::Strong,
        }
    }
}

impl Node {
    /// Serves a key-value request.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the request may have taken
    /// effect.
    pub async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        let operation = telemetry::OperationKind::from_request(&request.operation);
        let keyspace = request.options.keyspace.clone();
        let (_, writes) = request.required_read_write_access();
        let audit_event =
            self.start_audit_event(operation, writes, &request.options, || request.keys());
        let started = self.local.env.now();
        let outcome = if let Some(span) = self.start_span(operation, &request.options) {
            Box::pin(span.instrument(self.serve_key_value_request(request))).await
        } else {
            self.serve_key_value_request(request).await
        };
        self.record_finished_request(operation, keyspace, started, audit_event, outcome)
    }

    async fn serve_key_value_request(&self, mut request: Request) -> Result<Reply, RequestError> {
        let attached = self.require_cluster_components()?;
        request.try_for_each_key(|key, value_bytes| {
            self.check_key_and_value_sizes(key, value_bytes)
        })?;
        let (target, _epoch) = self.resolve_keyspace(attached, &mut request.options).await?;
        let id = target.keyspace_id();
        request.check_supported_by_keyspace(target.mode(), id.merge_strategy())?;
        self.authorize_keys(attached, &target, &request)?;
        let _reservation = self.admit_request(&target, &request)?;
        let reply = match target {
            // Box the futures of both match arms to keep the future of this function small. That
            // future is moved several times before it is first polled, and each move copies it.
            ResolvedKeyspace::Quorum(keyspace) => {
                Box::pin(attached.coordinator.serve_request(keyspace, request)).await?
            }
            ResolvedKeyspace::Strong(keyspace) => {
                let topology = attached.topology.load();
                self.check_transaction_limits(&request.operation).map_err(|error| {
                    error.with_node_names(|node| topology.state.node_name(node))
                })?;
                Box::pin(
                    self.strong_coordinator(attached, &topology.ring, &keyspace).serve(request),
                )
                .await?
            }
        };
        if let Some(value) = &reply.value {
            self.charge_read_bytes(id, value.len());
        }
        Ok(reply)
    }

    /// Starts a trace span for a request, if the request is traced.
    pub(crate) fn start_span(
        &self,
        operation: telemetry::OperationKind,
        options: &RequestOptions,
    ) -> Option<Box<RequestSpan>> {
        self.local.tracer.as_ref()?.start_request_span(operation, options)
    }

    /// Records a finished request in the metrics and the audit log, and returns `outcome`
    /// unchanged.
    pub(crate) fn record_finished_request<T>(
        &self,
        operation: telemetry::OperationKind,
        keyspace: Option<Arc<str>>,
        started: Moment,
        audit_event: Option<Box<AuditEvent>>,
        outcome: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let elapsed = self.local.env.now().since(started);
        let error = outcome.as_ref().err();
        self.local.metrics.requests.record(keyspace.as_deref(), operation, error, elapsed);
        if let Some(mut audit_event) = audit_event {
            audit_event.set_outcome(error);
        }
        outcome
    }

    fn check_key_and_value_sizes(&self, key: &Key, value_bytes: usize) -> Result<(), RequestError> {
        let limits = &self.config.limits;
        self.check_key_size(key.as_bytes())?;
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

    /// Rejects a key that is empty or too large.
    pub(crate) fn check_key_size(&self, key: &[u8]) -> Result<(), RequestError> {
        let limit = "--max-key-size";
        let max = self.config.limits.max_key_bytes;
        let actual = key.len();
        match actual {
            0 => Err(RequestError::invalid_field("key", "must not be empty")),
            actual if actual > max => Err(RequestError::TooLarge { limit, max, got: actual }),
            _ => Ok(()),
        }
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
        self.charge_request_to_rate_limits(keyspace, cost, &request.options)?;
        Ok(reservation)
    }

    /// Charges a request to the keyspace's rate limits, or rejects it if a limit is exhausted.
    pub(crate) fn charge_request_to_rate_limits(
        &self,
        keyspace: KeyspaceId,
        cost: RequestCost,
        options: &RequestOptions,
    ) -> Result<(), RequestError> {
        self.local.meters.try_admit_request(keyspace, cost, || self.local.env.now()).map_err(
            |exceeded| {
                let RateLimitExceeded { limit, max, requested, retry_after } = exceeded;
                let keyspace = options.keyspace_name().to_owned();
                RequestError::RateLimited { keyspace, limit, max, requested, retry_after }
            },
        )
    }

    /// Charges the bytes that a read returned to the keyspace's rate limits.
    pub(crate) fn charge_read_bytes(&self, keyspace: KeyspaceId, value_bytes: usize) {
        let cost = RequestCost { operations: 0, bytes: value_bytes as u64 };
        self.local.meters.charge_completed_work(keyspace, cost, || self.local.env.now());
    }

    /// Checks a transaction against the response size limit and the free disk space.
    fn check_transaction_limits(&self, operation: &Operation) -> Result<(), RequestError> {
        let Operation::Transact(operations) = operation else { return Ok(()) };
        check_result_size(operations, self.config.limits.max_value_bytes, MAX_TRANSACTION_BYTES)?;
        check_disk_space(operations, &self.local.health, self.local.identity.node_id())
    }

    /// Resolves the keyspace that a request names. Also returns a guard that pins the current ring
    /// epoch.
    ///
    /// Another node may have applied the creation of a keyspace slightly earlier than this node. If
    /// the name is unknown locally, this node therefore queries the system group, so that a client
    /// can use a new keyspace on any node as soon as the request that created it has returned. Each
    /// node has at most one such query in flight, which bounds the load that nonexistent names put
    /// on the system group's leader. Time spent on this query is deducted from the request's
    /// timeout.
    ///
    /// The caller must hold the epoch guard until the request completes. A node that is leaving the
    /// cluster waits for such guards to be dropped, because a request that uses an older ring may
    /// still be routed to the leaving node.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`] if the keyspace does not exist.
    /// [`RequestError::NotServing`] if the name is unknown locally and the system group does not
    /// respond.
    pub(crate) async fn resolve_keyspace(
        &self,
        attached: &ClusterComponents,
        options: &mut RequestOptions,
    ) -> Result<(ResolvedKeyspace, Arc<Epoch>), RequestError> {
        let epoch = attached.members.epochs.pin_current_epoch();
        if attached.groups.gateway.requires_auth() {
            // Authenticate first, so that anonymous clients can neither probe keyspace names nor
            // put load on the system group.
            self.authorize(options.caller.as_deref(), RequiredAccess::Authenticated)?;
        }
        match attached.find_keyspace(options.keyspace_name()) {
            Err(RequestError::UnknownKeyspace { .. }) => {}
            result => return Ok((result?, epoch)),
        }
        options.timeout = Some(Box::pin(self.wait_for_keyspace(attached, options)).await?);
        Ok((attached.find_keyspace(options.keyspace_name())?, epoch))
    }

    /// Waits until the keyspace is known locally or is confirmed not to exist. Returns the
    /// request's remaining timeout.
    async fn wait_for_keyspace(
        &self,
        attached: &ClusterComponents,
        options: &RequestOptions,
    ) -> Result<Duration, RequestError> {
        let name = options.keyspace_name();
        let started = self.local.env.now();
        let deadline = started + attached.coordinator.request_timeout(options.timeout);
        let response = tokio::select! { biased;
            response = attached.confirm_keyspace_with_system_group(name) => response,
            () = self.local.env.sleep_until(deadline.min(started + SYSTEM_READ_TIMEOUT)) => None,
        };
        let unknown = || {
            RequestError::not_serving(format!(
                "keyspace {name:?} is unknown to this node, and the system group did not respond \
                 in time to confirm whether it exists"
            ))
        };
        response.ok_or_else(unknown)?;
        Ok(deadline.since(self.local.env.now()))
    }
}

/// Returns the rate limit cost of one operation on `key` with a value of the given size.
pub(crate) fn operation_cost(key: &Key, value_bytes: usize) -> RequestCost {
    RequestCost { operations: 1, bytes: (key.0.len() + value_bytes) as u64 }
}

impl ClusterComponents {
    /// Looks up a keyspace by name in the local system state.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`] if it is not found. [`RequestError::NotServing`] if the
    /// node has no system state yet.
    pub(crate) fn find_keyspace(&self, name: &str) -> Result<ResolvedKeyspace, RequestError> {
        if name == DEFAULT_KEYSPACE_NAME {
            return Ok(ResolvedKeyspace::Quorum(KeyspaceId::DEFAULT));
        }
        let not_loaded =
            || RequestError::not_serving("this node has not received the list of keyspaces yet");
        let state = self.groups.gateway.durable_system_state().ok_or_else(not_loaded)?;
        match state.keyspace_named(name) {
            None => Err(RequestError::UnknownKeyspace { name: name.to_owned() }),
            Some(keyspace) if keyspace.mode == Mode::Quorum => {
                Ok(ResolvedKeyspace::Quorum(keyspace.id))
            }
            Some(keyspace) => Ok(ResolvedKeyspace::Strong(keyspace.clone())),
        }
    }

    /// Checks with the system group whether a keyspace exists and, if so, waits until it is usable
    /// locally. Returns `None` if the system group does not respond.
    async fn confirm_keyspace_with_system_group(&self, name: &str) -> Option<()> {
        let committed = self.groups.system.read_committed_state().await?;
        if let Some(keyspace) = committed.keyspace_named(name) {
            // Wait for the keyspace to appear in the topology. The topology is derived from the
            // local system state, so by then `find_keyspace` can resolve the keyspace's name as
            // well.
            self.topology.wait_until(|topology| topology.knows_keyspace(keyspace.id)).await;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use super::*;

    fn future_size<F: Future>(_: impl FnOnce(&'static Node, Request) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn node_call_future_stays_within_size_limit() {
        // The future returned by `Node::call` is moved, and therefore copied, several times before
        // it is first polled. If this assertion fails, box rarely used branches to shrink the
        // future.
        let bytes = future_size(|node, request| node.call(request));
        assert!(bytes <= 3_100, "{bytes}");
    }
}
