//! Admission control for all requests that read or write keyspace data.
//!
//! A service describes its request as a `DataRequest`, and passes it to `RequestService::serve`
//! together with the code that executes it. `serve` applies these rules in order:
//!
//! 1. The node must be serving.
//! 2. Keys and values must be within the size limits.
//! 3. The caller must be authenticated, and the keyspace must exist. If it is sealed, the request
//!    waits for the keyspace that replaces it.
//! 4. The caller must have permissions on the keys, and a quorum keyspace must accept a write.
//! 5. The request must fit within the user's share of the limits on requests and bytes in flight.
//! 6. A write waits while the storage engines of its replicas are behind, for up to half of its
//!    timeout.
//! 7. A write without a stamp, a session or an idempotency key must not have waited through a hang
//!    of this node during which its caller may have given up. This follows all other waits.
//! 8. A write that adds data to a quorum keyspace must be within the keyspace's storage quota.
//! 9. The request must fit within the keyspace's rate limits. This comes last, so that a request
//!    that another rule rejects is not charged.
//!
//! If the audit log's queue is full, an audited request is rejected before these rules apply, and
//! is not traced.
//!
//! Every other request is traced, counted in the metrics and audited, regardless of its outcome. A
//! request that cannot be parsed never reaches `serve`, and is recorded with
//! `RequestService::record_rejection` instead. A chunk of requests passes the same rules once, in
//! `RequestService::admit_chunk`.
//!
//! The code that executes a request receives an `Admitted` value. Only this module can create one.
//! The value holds the deadline and the reserved resources, and gives the service access to the
//! coordinators.
//!
//! Disk space, and the quota of a strong keyspace, are checked by the nodes that store the data,
//! not here. See `docs/internals/overload.md`.

mod arrival;
mod chunks;
mod description;
pub(super) mod idempotency;
mod keyspaces;
mod late_writes;
mod pacing;
pub mod rejections;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::{KeyPermissions, RequiredAccess};
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use coterie_core::load::keyspace_rates::{RateLimitExceeded, RequestCost};
use coterie_core::load::shares::UserId;
use coterie_core::plant;
use coterie_core::types::{Epoch, Key, KeyspaceId, Moment};
use coterie_net::budget::ByteReservation;

pub use self::arrival::with_arrival_time;
pub(super) use self::description::{DataRequest, Scope};
pub use self::description::{DeclaredKey, KeyBounds};
pub(super) use self::keyspaces::{KeyspaceResolver, find_keyspace};
pub use self::keyspaces::{ResolvedKeyspace, StrongKeyspace};
use self::keyspaces::{ServingKeyspace, last_start};
use self::late_writes::check_after_hang;
use self::pacing::pace_write;
use self::rejections::{RejectedRequest, mark_recorded};
use crate::config::Config;
use crate::context::audit::{AuditEvent, OUTCOME_DENIED, queue_full_error};
use crate::context::meters::Allowance;
use crate::context::quotas::QuotaUsage;
use crate::context::slots::Slot;
use crate::context::traces::RequestSpan;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::access::AccessService;
use crate::service::audit::{AuditService, CallPart, DataAccess, UNPARSED_KEYSPACE};
use crate::service::cluster::ClusterService;
use crate::shard::coordinator::StrongKeyspaceCoordinator;
use crate::telemetry::OperationKind;

/// Estimated memory of one operation of a transaction or an update, and of its result, excluding
/// keys and values.
const OPERATION_MEMORY_BYTES: u64 = 384;

/// The maximum memory that admission reserves for the copy of a call's input.
const MAX_CALL_COPY_BYTES: u64 = 1 << 20;

/// The delay before a request that a replica has rejected as sealed is admitted again.
const SEALED_RETRY_DELAY: Duration = Duration::from_millis(25);

/// Admits and records the requests of all data services.
pub struct RequestService {
    pub(super) config: Arc<Config>,
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) access: Arc<AccessService>,
    pub(super) audit: Arc<AuditService>,
    pub(super) keyspaces: KeyspaceResolver,
}

impl RequestService {
    /// Returns the timeout for requests that do not specify one.
    pub fn request_timeout(&self) -> Duration {
        self.local.live.request_timeout.get()
    }

    /// Admits a request, runs `execute` if the request is accepted, and records the outcome.
    ///
    /// If `execute` fails without effect because the keyspace is sealed, the request is admitted and
    /// executed again, in the keyspace that has the name by then.
    pub(super) fn serve<'r, T, F>(
        self: &'r Arc<Self>,
        request: &'r DataRequest<'r>,
        execute: impl FnOnce(Admitted<'r>) -> F + Clone,
    ) -> impl Future<Output = Result<T, RequestError>>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        self.serve_in_parts(request, execute, |_| Vec::new())
    }

    /// Like [`Self::serve`], but records each part of the request separately. `parts` receives the
    /// result, or `None` after an error. If it returns no parts, the whole request is recorded.
    ///
    /// This method is monomorphized for each service, so the admission rules are in non-generic
    /// methods.
    pub(super) async fn serve_in_parts<'r, T, F>(
        self: &'r Arc<Self>,
        request: &'r DataRequest<'r>,
        execute: impl FnOnce(Admitted<'r>) -> F + Clone,
        parts: impl FnOnce(Option<&T>) -> Vec<CallPart>,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let started = self.local.env.now();
        let audit_event = self.start_audit_event(request);
        let mut outcome = if audit_event.as_deref().is_some_and(AuditEvent::is_rejected) {
            Err(queue_full_error())
        } else {
            // This future has several kilobytes, so it is pinned in place and never moved.
            let run = pin!(async move {
                let mut now = started;
                loop {
                    let admitted = self.admit(request, started, now).await?;
                    let error = match execute.clone()(admitted).await {
                        Ok(output) => return Ok(output),
                        Err(error) => error,
                    };
                    now = Box::pin(self.wait_to_retry(request, started, error)).await?;
                }
            });
            match self.start_span(request) {
                Some(span) => Box::pin(span.instrument(run)).await,
                None => run.await,
            }
        };
        // A coordinator measures only its own attempt, without admission and earlier attempts.
        if let Err(
            RequestError::Timeout { waited_ms, .. }
            | RequestError::OutcomeUnknown { waited_ms, .. },
        ) = &mut outcome
        {
            let waited = self.local.env.now().since(started);
            *waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        }
        let parts = parts(outcome.as_ref().ok());
        self.record_outcome(request, started, audit_event, parts, outcome.as_ref().err());
        outcome
    }

    /// Waits briefly and returns the time, if a request that failed with `error` should be admitted
    /// again. Otherwise returns the error for its client.
    async fn wait_to_retry(
        &self,
        request: &DataRequest<'_>,
        started: Moment,
        error: RequestError,
    ) -> Result<Moment, RequestError> {
        let writes = request.scope.access(None).writes;
        let error = error.with_access_level_of(request.options.keyspace_name(), writes);
        // A call is addressed to a shard, so its caller must route it again.
        if !matches!(error, RequestError::KeyspaceRestoring { .. })
            || matches!(request.scope, Scope::Call { .. })
        {
            return Err(error);
        }
        let Some(attached) = self.cluster.attached() else { return Err(error) };
        let timeout = attached.quorum.coordinator.request_timeout(request.options.timeout);
        let retry_at = self.local.env.now() + SEALED_RETRY_DELAY;
        if retry_at >= last_start(started + timeout, timeout) {
            return Err(error);
        }
        self.local.env.sleep_until(retry_at).await;
        Ok(self.local.env.now())
    }

    /// Admits a request that arrived at `started`. `now` is later only for a retry.
    async fn admit<'r>(
        self: &'r Arc<Self>,
        request: &'r DataRequest<'r>,
        started: Moment,
        now: Moment,
    ) -> Result<Admitted<'r>, RequestError> {
        let DataRequest { options, scope, .. } = *request;
        let attached = self.cluster.require_cluster_components()?;
        scope.check_sizes(&self.config.limits)?;
        let epoch = attached.members.epochs.pin_current_epoch();
        self.authenticate(attached, options)?;
        let deadline = started + attached.quorum.coordinator.request_timeout(options.timeout);
        let mut timeout = deadline.since(now);
        let writes = scope.access(None).writes;
        let ServingKeyspace { keyspace, rejects_writes } =
            self.keyspaces.resolve(attached, options.keyspace_name(), writes, &mut timeout).await?;
        self.authorize(attached, &keyspace, request)?;
        if writes && rejects_writes {
            return Err(RequestError::ReadOnly { name: options.keyspace_name().to_owned() });
        }
        self.observe_keys(keyspace.keyspace_id(), scope);
        self.local.admission.pacing.on_client_request(started);
        let caller = options.caller.as_deref();
        let user = self.access.user_id(caller);
        // A blocking call takes no request slot. Otherwise blocked calls could use up all slots,
        // and the write that would wake them could not be admitted.
        let may_wait = !scope.max_wait().is_zero();
        let permit = (!may_wait).then(|| self.local.admission.admit_request(user));
        let permit = permit.transpose().map_err(|error| {
            error.into_error("--max-requests-in-flight", self.access.caller_name(caller))
        })?;
        let cost = scope.cost();
        let memory = self.reserve_memory(user, keyspace.mode(), scope, cost, may_wait)?;
        if attached.write_pacer.is_active() && writes {
            Box::pin(pace_write(attached, &keyspace, request, user, timeout)).await?;
            timeout = deadline.since(self.local.env.now());
        }
        if writes && let Some(check) = check_after_hang(&self.local, request, started, deadline) {
            check.await?;
            timeout = deadline.since(self.local.env.now());
        }
        self.check_quota(&keyspace, scope)?;
        let allowance = match request.operation {
            OperationKind::PrepareWrite => Allowance::Preparations,
            _ => Allowance::Requests,
        };
        self.charge_to_rate_limits(keyspace.keyspace_id(), allowance, cost, options)?;
        Ok(Admitted {
            attached,
            keyspace,
            user,
            timeout,
            deadline,
            service: self,
            request,
            _epoch: epoch,
            _permit: permit,
            _memory: memory,
        })
    }

    /// Resolves the keyspace that `options` names, for a request that accesses only its metadata.
    /// This needs no I/O if the keyspace is known to this node.
    pub(super) async fn look_up_keyspace(
        &self,
        options: &RequestOptions,
    ) -> Result<ResolvedKeyspace, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        self.authenticate(attached, options)?;
        let mut timeout = attached.quorum.coordinator.request_timeout(options.timeout);
        let found = self.keyspaces.resolve(attached, options.keyspace_name(), false, &mut timeout);
        Ok(found.await?.keyspace)
    }

    /// Rejects callers that are anonymous or on the deny list. This check precedes the keyspace
    /// lookup, so that such callers can neither probe keyspace names nor put load on the system
    /// group.
    fn authenticate(
        &self,
        attached: &ClusterComponents,
        options: &RequestOptions,
    ) -> Result<(), RequestError> {
        attached.groups.gateway.check_permissions_not_outdated()?;
        if attached.groups.gateway.requires_auth() {
            self.access.authorize(options.caller.as_deref(), RequiredAccess::Authenticated)?;
            self.cluster.check_permissions_compared(options.caller.as_deref())?;
        }
        Ok(())
    }

    /// Checks the caller's permissions on the keys of a request.
    fn authorize(
        &self,
        attached: &ClusterComponents,
        keyspace: &ResolvedKeyspace,
        request: &DataRequest<'_>,
    ) -> Result<(), RequestError> {
        let Some(state) = attached.groups.gateway.system_state_if_auth_enabled() else {
            return Ok(());
        };
        let DataAccess { reads, writes } = request.scope.access(Some(keyspace));
        plant!(ReadsUnchecked, let reads = false);
        let keyspace = keyspace.keyspace_id();
        let caller = request.options.caller.as_deref();
        let now_ms = self.local.env.wall_ms();
        let check = |prefix: &Key, reads: bool, writes: bool| -> Result<(), RequestError> {
            let prefix = prefix.as_bytes();
            let required = RequiredAccess::Keys { keyspace, prefix, reads, writes };
            state.access().authorize(caller, required, now_ms)?;
            Ok(())
        };
        // A user without any access to the keyspace must not occupy its leaders with scripts.
        if let Scope::Call { declared_keys, .. } = request.scope
            && state.access().key_permissions(caller, keyspace, now_ms)?.is_empty()
        {
            let first = declared_keys.first().map(|declared| declared.key.clone());
            return check(&first.unwrap_or_default(), !writes, writes);
        }
        request.scope.check_each_prefix(writes, &|prefix, writes| check(prefix, reads, writes))
    }

    /// Checks the caller's permissions for all items of a batch, before any of them is served.
    ///
    /// The first denied key fails the whole batch. If items were denied individually, a single
    /// request could record one denial per key in the metrics and the audit log.
    ///
    /// # Errors
    /// [`RequestError::Denied`]. Any other problem is reported per item when the batch runs.
    pub fn authorize_batch(
        &self,
        options: &RequestOptions,
        items: &mut dyn Iterator<Item = Request>,
    ) -> Result<(), RequestError> {
        let Some(attached) = self.cluster.attached() else { return Ok(()) };
        if !attached.groups.gateway.requires_auth() {
            return Ok(());
        }
        let Ok(keyspace) = find_keyspace(attached, options.keyspace_name()) else { return Ok(()) };
        // The batch is not charged to the memory budget yet, and a `Request` is many times larger
        // than a short key, so the items are not collected.
        let mut items = items.enumerate().peekable();
        let Some(first_key) = items.peek().map(|(_, item)| item.key.clone()) else { return Ok(()) };
        while let Some((index, item)) = items.next() {
            if item.key.as_bytes().is_empty() {
                continue;
            }
            let request = DataRequest::key_value(&item);
            let Err(denial) = self.authorize(attached, &keyspace, &request) else { continue };
            let mut audit_event = self.start_audit_event(&request);
            if let Some(audit_event) = &mut audit_event {
                audit_event.keys = vec![first_key];
                audit_event.key_count = index + 1 + items.count();
            }
            self.record_outcome(
                &request,
                self.local.env.now(),
                audit_event,
                Vec::new(),
                Some(&denial),
            );
            return Err(denial);
        }
        Ok(())
    }

    /// Checks the size limits for one key of a command, before the command is queued, batched or
    /// split into requests. The caller must [record](Self::record_rejection) a rejection.
    ///
    /// # Errors
    /// Fails if the key is empty, or if the key or its value is too large.
    pub fn check_sizes(&self, key: &Key, value_bytes: usize) -> Result<(), RequestError> {
        let access = DataAccess::READ;
        let scope = Scope::Key { key, access, input_bytes: 0, largest_value_bytes: value_bytes };
        scope.check_sizes(&self.config.limits)
    }

    /// Records a request that was rejected with the error code `code` before it reached a service.
    pub fn record_rejection(&self, request: RejectedRequest, code: &'static str) {
        let RejectedRequest { operation, command, keyspace, keys, caller } = request;
        let keyspace = Some(keyspace.unwrap_or_else(|| UNPARSED_KEYSPACE.into()));
        // Any write can reveal data, depending on options that may not have been parsed.
        let access = DataAccess { reads: true, writes: operation.writes() };
        let options = RequestOptions { keyspace, caller, ..RequestOptions::default() };
        let mut audit_event = self.audit.start_audit_event(operation, access, &options, || keys);
        if let Some(event) = &mut audit_event {
            event.command = command;
            if code == OUTCOME_DENIED {
                event.user = self.access.caller_name(options.caller.as_deref());
            }
        }
        self.record(operation, &options, Duration::ZERO, audit_event, Some(code));
    }

    /// Samples the keys of a request for hot key detection, and warns about large values.
    fn observe_keys(&self, keyspace: KeyspaceId, scope: Scope<'_>) {
        scope.for_each_key(&mut |key, value_bytes| {
            // Read the clock lazily, because most requests are not sampled.
            self.local.hot_keys.record_request(keyspace, key, || self.local.env.now());
            if value_bytes >= self.local.live.warn_value_bytes.get() {
                tracing::warn!(%key, value_bytes, "large value may slow down other requests to its partition");
            }
        });
    }

    /// Reserves memory for a request from the user's share of `--max-pending-bytes`.
    ///
    /// The last admitted request may exceed the share, so that a request of any size can proceed.
    /// The exception is a blocking request (`may_wait`) from an authenticated user. It must fit
    /// entirely, because it could otherwise block other requests indefinitely.
    fn reserve_memory(
        &self,
        user: UserId,
        mode: Mode,
        scope: Scope<'_>,
        cost: RequestCost,
        may_wait: bool,
    ) -> Result<Option<ByteReservation>, RequestError> {
        // A Raft group holds each value twice: in the log entry and in the resulting row. The
        // working memory of its turn covers the copies of a large call. If they were charged here
        // too, one call could use up the budget, and its own reply would be rejected.
        let copied_bytes = match scope {
            Scope::Call { .. } => cost.bytes.min(MAX_CALL_COPY_BYTES),
            _ if mode == Mode::Strong => cost.bytes,
            _ => 0,
        };
        let bytes = cost.bytes + copied_bytes;
        // The operations of a call stay encoded, whereas those of other requests are decoded.
        let operations = match scope {
            Scope::KeyValue(request) => match &request.operation {
                Operation::Update { operations, .. } => operations.len() as u64,
                Operation::GetFields(names) => names.len() as u64,
                Operation::WriteBatch(writes) => (writes.iter())
                    .map(|write| match &write.operation {
                        Operation::Update { operations, .. } => 1 + operations.len() as u64,
                        _ => 1,
                    })
                    .sum(),
                Operation::Transact(operations) => {
                    operations.iter().map(|(_, action)| 1 + action.field_count() as u64).sum()
                }
                _ => cost.operations,
            },
            _ => 0,
        };
        let bytes = bytes + operations * OPERATION_MEMORY_BYTES;
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let memory = &self.local.admission.memory;
        let max = memory.values.max_bytes;
        let must_fit = may_wait && user != UserId::ANONYMOUS;
        if must_fit && bytes > user.max_share(max) {
            let limit = "one user's share of --max-pending-bytes";
            return Err(RequestError::TooLarge { limit, max: user.max_share(max), got: bytes });
        }
        let reserved = memory.reserve_for_user(user, bytes, must_fit);
        reserved.map_err(|_| RequestError::Overloaded { limit: "--max-pending-bytes", max })
    }

    /// Rejects a write that adds data to a full quorum keyspace. Replicas do not check the quota, so
    /// the outcome is definite, and hints, repairs and transfers are never rejected.
    fn check_quota(
        &self,
        keyspace: &ResolvedKeyspace,
        scope: Scope<'_>,
    ) -> Result<(), RequestError> {
        if let (ResolvedKeyspace::Quorum(id), Scope::KeyValue(request)) = (keyspace, scope)
            && request.operation.adds_data()
            && self.local.quotas.usage(*id).is_some_and(QuotaUsage::is_full)
        {
            let keyspace = request.options.keyspace_name().to_owned();
            return Err(RequestError::QuotaExceeded { keyspace });
        }
        Ok(())
    }

    /// Charges a request to the keyspace's rate limits, or rejects it if a limit is exhausted. For
    /// a keyspace without limits, this only reads a flag.
    fn charge_to_rate_limits(
        &self,
        keyspace: KeyspaceId,
        allowance: Allowance,
        cost: RequestCost,
        options: &RequestOptions,
    ) -> Result<(), RequestError> {
        let now = || self.local.env.now();
        self.local.meters.try_admit_request(keyspace, allowance, cost, now).map_err(|exceeded| {
            let RateLimitExceeded { limit, max, requested, retry_after } = exceeded;
            let keyspace = options.keyspace_name().to_owned();
            RequestError::RateLimited { keyspace, limit, max, requested, retry_after }
        })
    }

    /// Charges the keyspace's rate limits for work whose cost was unknown at admission.
    fn charge_completed_work(&self, keyspace: KeyspaceId, operations: u64, bytes: usize) {
        if operations > 0 || bytes > 0 {
            let cost = RequestCost { operations, bytes: bytes as u64 };
            self.local.meters.charge_completed_work(keyspace, cost, || self.local.env.now());
        }
    }

    fn start_span(&self, request: &DataRequest<'_>) -> Option<Box<RequestSpan>> {
        self.local.tracer.as_ref()?.start_request_span(request.operation, request.options)
    }

    fn start_audit_event(&self, request: &DataRequest<'_>) -> Option<Box<AuditEvent>> {
        self.audit.log()?;
        let DataRequest { operation, options, scope } = *request;
        let find = |attached| find_keyspace(attached, options.keyspace_name()).ok();
        let access = scope.access(self.cluster.attached().and_then(find).as_ref());
        // It neither reveals nor changes data, so it is logged only if it is denied.
        let access = match operation {
            OperationKind::PrepareWrite => DataAccess { reads: false, writes: false },
            _ => access,
        };
        let mut event =
            self.audit.start_audit_event(operation, access, options, || scope.audited_keys())?;
        if let Scope::Range { bounds, .. } = scope {
            event.start = Key::new(&bounds.start);
            event.end = Key::new(&bounds.end);
        }
        Some(event)
    }

    /// Records one request in the metrics and the audit log, whether or not it reached a service.
    /// `code` is its error code, or `None` if it succeeded.
    fn record(
        &self,
        operation: OperationKind,
        options: &RequestOptions,
        latency: Duration,
        audit_event: Option<Box<AuditEvent>>,
        code: Option<&'static str>,
    ) {
        let keyspace = options.keyspace.as_deref();
        self.local.metrics.requests.record_code(keyspace, operation, code, latency, 1);
        if let Some(mut audit_event) = audit_event {
            audit_event.set_outcome_code(code);
        }
    }

    /// Records a finished request, or each of its `parts` if it has any.
    fn record_outcome(
        &self,
        request: &DataRequest<'_>,
        started: Moment,
        mut audit_event: Option<Box<AuditEvent>>,
        parts: Vec<CallPart>,
        error: Option<&RequestError>,
    ) {
        mark_recorded();
        // The time for which a call may be parked is not latency.
        let latency = self.local.env.now().since(started).saturating_sub(request.scope.max_wait());
        if parts.is_empty() {
            if let Some(audit_event) = &mut audit_event {
                audit_event.set_denied_user(error);
            }
            let code = error.map(RequestError::code);
            self.record(request.operation, request.options, latency, audit_event, code);
            return;
        }
        let keyspace = request.options.keyspace.as_deref();
        let metrics = &self.local.metrics.requests;
        // All threads share the counters, so successful parts are added up first.
        let mut successful_reads = 0;
        let mut successful_writes = 0;
        for part in parts {
            match error.map(RequestError::code).or(part.error) {
                None if part.writes => successful_writes += 1,
                None => successful_reads += 1,
                code => {
                    let operation = OperationKind::for_call(part.writes);
                    metrics.record_code(keyspace, operation, code, latency, 1);
                }
            }
            if let Some(call) = &audit_event {
                self.audit.log_part(call, request.options, part, error);
            }
        }
        if successful_reads > 0 {
            metrics.record_code(keyspace, OperationKind::ReadCall, None, latency, successful_reads);
        }
        if successful_writes > 0 {
            let operation = OperationKind::WriteCall;
            metrics.record_code(keyspace, operation, None, latency, successful_writes);
        }
        if let Some(call) = &mut audit_event {
            call.outcome = None;
        }
    }

    fn strong_coordinator<'a>(
        &'a self,
        attached: &'a ClusterComponents,
        keyspace: &'a Keyspace,
        user: UserId,
    ) -> StrongKeyspaceCoordinator<'a> {
        StrongKeyspaceCoordinator {
            client: &attached.groups.client,
            clock: &self.local.clock,
            limits: &self.config.limits,
            timeout: self.request_timeout(),
            keyspace,
            user,
        }
    }
}

/// A request that has passed all admission rules. Dropping it releases the request's resources.
pub(super) struct Admitted<'r> {
    /// The coordinators, and the other components that execute requests.
    pub(super) attached: &'r ClusterComponents,
    pub(super) keyspace: ResolvedKeyspace,
    /// The user to whom the request's resources are charged.
    pub(super) user: UserId,
    /// The time from the admission to the deadline.
    pub(super) timeout: Duration,
    pub(super) deadline: Moment,
    service: &'r Arc<RequestService>,
    request: &'r DataRequest<'r>,
    /// Pins the ring epoch. A node that is leaving the cluster waits for such guards to be dropped,
    /// because a request that uses an older ring may still be routed to it.
    _epoch: Arc<Epoch>,
    _permit: Option<Slot>,
    _memory: Option<ByteReservation>,
}

impl<'r> Admitted<'r> {
    pub(super) fn options(&self) -> &'r RequestOptions {
        self.request.options
    }

    pub(super) fn now(&self) -> Moment {
        self.service.local.env.now()
    }

    /// Returns the name of the caller's user, for error messages.
    pub(super) fn user_name(&self) -> Option<String> {
        self.service.access.caller_name(self.options().caller.as_deref())
    }

    /// Returns the error for a feature that the request's keyspace does not have.
    pub(super) fn unavailable_error(&self, feature: KeyspaceFeature) -> RequestError {
        let merge = self.keyspace.keyspace_id().merge_strategy();
        RequestError::feature_not_available(feature, self.options().keyspace_name(), merge)
    }

    /// Returns the request's keyspace, or an error that names `feature` if it is a quorum keyspace.
    pub(super) fn require_strong(&self, feature: &'static str) -> Result<&Keyspace, RequestError> {
        let ResolvedKeyspace::Strong(keyspace) = &self.keyspace else {
            return Err(self.unavailable_error(KeyspaceFeature::StrongOnly(feature)));
        };
        Ok(keyspace)
    }

    /// Returns the coordinator for `keyspace`. The argument must be the request's keyspace.
    pub(super) fn strong_coordinator<'a>(
        &'a self,
        keyspace: &'a Keyspace,
    ) -> StrongKeyspaceCoordinator<'a> {
        debug_assert_eq!(keyspace.id, self.keyspace.keyspace_id());
        self.service.strong_coordinator(self.attached, keyspace, self.user)
    }

    /// Charges the keyspace's rate limits for operations and bytes that were unknown at admission,
    /// such as the size of the values that a read returned.
    pub(super) fn charge(&self, operations: u64, bytes: usize) {
        self.service.charge_completed_work(self.keyspace.keyspace_id(), operations, bytes);
    }

    /// Charges the stored values in `reply` to the keyspace's rate limits.
    pub(super) fn charge_reply(&self, reply: &Reply) {
        let previous = reply.results.iter().filter_map(|result| result.previous.as_ref());
        self.charge(0, reply.value.iter().chain(previous).map(|value| value.len()).sum());
    }

    /// Returns the keys that a procedure may access for this request.
    pub(super) fn key_permissions(&self) -> Result<KeyPermissions, RequestError> {
        let permissions = match self.attached.groups.gateway.system_state_if_auth_enabled() {
            Some(state) => state.access().key_permissions(
                self.options().caller.as_deref(),
                self.keyspace.keyspace_id(),
                self.service.local.env.wall_ms(),
            )?,
            None => KeyPermissions::All,
        };
        let writes = self.request.scope.access(Some(&self.keyspace)).writes;
        Ok(if writes { permissions } else { permissions.into_read_only() })
    }

    /// Creates a handle for reading `keyspace` after the request has returned. The argument must be
    /// the request's keyspace.
    pub(super) fn to_stream(&self, keyspace: &Keyspace) -> AdmittedStream {
        debug_assert_eq!(keyspace.id, self.keyspace.keyspace_id());
        AdmittedStream {
            service: Arc::clone(self.service),
            keyspace: keyspace.clone(),
            user: self.user,
            page_cost: self.request.scope.cost(),
        }
    }
}

/// An admitted request that keeps reading a keyspace, such as a watch. Its owner must check
/// the caller's permissions again whenever they may have changed.
pub(super) struct AdmittedStream {
    service: Arc<RequestService>,
    keyspace: Keyspace,
    user: UserId,
    page_cost: RequestCost,
}

impl AdmittedStream {
    /// Returns the coordinator for a strong keyspace, unless the node has stopped serving.
    pub(super) fn coordinator(&self) -> Result<StrongKeyspaceCoordinator<'_>, RequestError> {
        let attached = self.service.cluster.require_cluster_components()?;
        Ok(self.service.strong_coordinator(attached, &self.keyspace, self.user))
    }

    /// Charges another page read to the keyspace's rate limits, or fails if a limit is exhausted.
    pub(super) fn admit_page(&self, options: &RequestOptions) -> Result<(), RequestError> {
        let keyspace = self.keyspace.id;
        self.service.charge_to_rate_limits(keyspace, Allowance::Requests, self.page_cost, options)
    }

    /// Charges the size of a page that has been read to the keyspace's rate limits.
    pub(super) fn charge_page_bytes(&self, bytes: usize) {
        self.service.charge_completed_work(self.keyspace.id, 0, bytes);
    }
}
