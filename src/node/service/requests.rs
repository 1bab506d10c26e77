//! The steps that all client requests share: resolving the keyspace, checking key sizes, charging
//! rate limits, tracing, and recording the outcome.
//!
//! Keyspace rate limits apply per node and are enforced before any replica is contacted. For a
//! keyspace without limits, the rate limit check costs only the read of a single flag.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::RequiredAccess;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Keyspace, Mode};
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::load::rate_limit::{RateLimitExceeded, RequestCost};
use coterie_core::plant;
use coterie_core::ring::Partitioning;
use coterie_core::types::{Epoch, Key, KeyspaceId, Moment};

use crate::config::Config;
use crate::context::audit::AuditEvent;
use crate::context::traces::RequestSpan;
use crate::dispatcher::ClusterComponents;
use crate::raft::system::SYSTEM_READ_TIMEOUT;
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::cluster::check_cluster_formed;
use crate::shard::coordinator::StrongKeyspaceCoordinator;
use crate::telemetry;

/// The keyspace that a request names, after the name has been looked up.
pub enum ResolvedKeyspace {
    /// A quorum keyspace: the coordinator contacts the replicas directly.
    Quorum(KeyspaceId),
    /// A strong keyspace: the request goes to the Raft group of the key's shard.
    Strong(StrongKeyspace),
}

/// A strong keyspace as it is in one version of the system state. Dereferences to its metadata,
/// which is shared with that state instead of being copied for every request.
pub struct StrongKeyspace {
    state: Arc<SystemState>,
    id: KeyspaceId,
}

impl Deref for StrongKeyspace {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        self.state.keyspace(self.id).expect("invariant: the keyspace was found in this state")
    }
}

impl ResolvedKeyspace {
    /// Returns the ID of the keyspace.
    pub fn keyspace_id(&self) -> KeyspaceId {
        match self {
            ResolvedKeyspace::Quorum(keyspace) => *keyspace,
            ResolvedKeyspace::Strong(keyspace) => keyspace.id,
        }
    }

    /// Returns how the keyspace's keys are divided: into its shards, or into the partitions of the
    /// ring.
    pub fn partitioning(&self, attached: &ClusterComponents) -> Partitioning {
        let shards = match self {
            ResolvedKeyspace::Quorum(_) => None,
            ResolvedKeyspace::Strong(keyspace) => keyspace.shard_partitioning(),
        };
        shards.unwrap_or_else(|| attached.topology.load().ring.partitioning())
    }

    /// Returns whether this is a quorum or a strong keyspace.
    pub fn mode(&self) -> Mode {
        match self {
            ResolvedKeyspace::Quorum(_) => Mode::Quorum,
            ResolvedKeyspace::Strong(_) => Mode::Strong,
        }
    }
}

/// The steps that key-value, list, watch and inspection requests have in common.
pub struct RequestService {
    config: Arc<Config>,
    local: Arc<LocalNode>,
    access: Arc<AccessService>,
}

impl RequestService {
    pub(super) fn new(shared: &SharedComponents, access: &Arc<AccessService>) -> Self {
        RequestService {
            config: Arc::clone(&shared.config),
            local: Arc::clone(&shared.local),
            access: Arc::clone(access),
        }
    }

    /// Returns the timeout for requests that do not specify one.
    pub fn request_timeout(&self) -> Duration {
        self.local.live.request_timeout.get()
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

    /// Resolves the keyspace that a request names. Also returns a guard that pins the current ring
    /// epoch.
    ///
    /// Another node may have applied the creation of a keyspace slightly earlier than this node. If
    /// the name is unknown locally, this node therefore queries the system group, so that a client
    /// can use a new keyspace on any node as soon as the request that created it has returned. Each
    /// node has at most one such query in flight, which bounds the load that nonexistent names put
    /// on the system group's leader. Time spent on this query is deducted from the request's
    /// timeout. The same query confirms that a keyspace is still being restored, so that a client
    /// can use it on any node as soon as the restore has returned.
    ///
    /// The caller must hold the epoch guard until the request completes. A node that is leaving the
    /// cluster waits for such guards to be dropped, because a request that uses an older ring may
    /// still be routed to the leaving node.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`] if the keyspace does not exist.
    /// [`RequestError::KeyspaceRestoring`] if a restore into the keyspace is incomplete.
    /// [`RequestError::NotServing`] if the name is unknown locally and the system group does not
    /// respond, or if a new cluster is still waiting for its expected nodes.
    pub async fn resolve_keyspace(
        &self,
        attached: &ClusterComponents,
        options: &mut RequestOptions,
    ) -> Result<(ResolvedKeyspace, Arc<Epoch>), RequestError> {
        let epoch = attached.members.epochs.pin_current_epoch();
        if attached.groups.gateway.requires_auth() {
            // Authenticate first, so that anonymous clients can neither probe keyspace names nor
            // put load on the system group.
            self.access.authorize(options.caller.as_deref(), RequiredAccess::Authenticated)?;
        }
        check_cluster_formed(attached)?;
        let local_error = match find_serving_keyspace(attached, options.keyspace_name()) {
            Err(
                error @ (RequestError::UnknownKeyspace { .. }
                | RequestError::KeyspaceRestoring { .. }),
            ) => error,
            result => return Ok((result?, epoch)),
        };
        match (Box::pin(self.wait_for_keyspace(attached, options)).await, local_error) {
            (Ok(remaining), _) => options.timeout = Some(remaining),
            (Err(_), error @ RequestError::KeyspaceRestoring { .. }) | (Err(error), _) => {
                return Err(error);
            }
        }
        Ok((find_serving_keyspace(attached, options.keyspace_name())?, epoch))
    }

    /// Waits until the keyspace is usable locally, or is confirmed not to exist or to be in a
    /// restore. Returns the request's remaining timeout.
    async fn wait_for_keyspace(
        &self,
        attached: &ClusterComponents,
        options: &RequestOptions,
    ) -> Result<Duration, RequestError> {
        let name = options.keyspace_name();
        let started = self.local.env.now();
        let deadline = started + attached.coordinator.request_timeout(options.timeout);
        let response = tokio::select! { biased;
            response = confirm_keyspace_with_system_group(attached, name) => response,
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

    /// Returns a handle for serving requests in a strong keyspace.
    pub(crate) fn strong_coordinator<'a>(
        &'a self,
        attached: &'a ClusterComponents,
        keyspace: &'a Keyspace,
    ) -> StrongKeyspaceCoordinator<'a> {
        let client = &attached.groups.client;
        let clock = &*self.local.clock;
        let limits = &self.config.limits;
        StrongKeyspaceCoordinator {
            client,
            clock,
            limits,
            timeout: self.request_timeout(),
            keyspace,
        }
    }
}

/// Returns the rate limit cost of one operation on `key` with a value of the given size.
pub(crate) fn operation_cost(key: &Key, value_bytes: usize) -> RequestCost {
    RequestCost { operations: 1, bytes: (key.0.len() + value_bytes) as u64 }
}

/// Looks up a keyspace by name in the local system state.
///
/// # Errors
/// [`RequestError::UnknownKeyspace`] if it is not found. [`RequestError::NotServing`] if the
/// node has no system state yet.
pub(crate) fn find_keyspace(
    attached: &ClusterComponents,
    name: &str,
) -> Result<ResolvedKeyspace, RequestError> {
    if name == DEFAULT_KEYSPACE_NAME {
        return Ok(ResolvedKeyspace::Quorum(KeyspaceId::DEFAULT));
    }
    let not_loaded =
        || RequestError::not_serving("this node has not received the list of keyspaces yet");
    let state = attached.groups.gateway.durable_system_state().ok_or_else(not_loaded)?;
    match state.keyspace_named(name) {
        None => Err(RequestError::UnknownKeyspace { name: name.to_owned() }),
        Some(keyspace) if keyspace.mode == Mode::Quorum => {
            Ok(ResolvedKeyspace::Quorum(keyspace.id))
        }
        Some(keyspace) => Ok(ResolvedKeyspace::Strong(StrongKeyspace { id: keyspace.id, state })),
    }
}

/// Like [`find_keyspace`], but rejects a keyspace that is being restored. Its reads would miss rows,
/// and the restore would overwrite its writes.
fn find_serving_keyspace(
    attached: &ClusterComponents,
    name: &str,
) -> Result<ResolvedKeyspace, RequestError> {
    let keyspace = find_keyspace(attached, name)?;
    let state = attached.groups.gateway.durable_system_state();
    let is_restoring =
        state.is_some_and(|state| state.backups().is_restoring(keyspace.keyspace_id()));
    plant!(RestoringKeyspaceServed, let is_restoring = false);
    if is_restoring {
        return Err(RequestError::KeyspaceRestoring { name: name.to_owned() });
    }
    Ok(keyspace)
}

/// Checks with the system group whether a keyspace exists and, if so, waits until it is usable
/// locally. Returns `None` if the system group does not respond.
async fn confirm_keyspace_with_system_group(
    attached: &ClusterComponents,
    name: &str,
) -> Option<()> {
    let committed = attached.groups.system.read_committed_state().await?;
    if let Some(keyspace) = committed.keyspace_named(name) {
        // Wait for the keyspace to appear in the topology. The topology is derived from the
        // local system state, so by then `find_keyspace` can resolve the keyspace's name as
        // well.
        attached.topology.wait_until(|topology| topology.knows_keyspace(keyspace.id)).await;
        if !committed.backups().is_restoring(keyspace.id) {
            let mut states = attached.groups.gateway.subscribe_to_system_state();
            let is_restored = states.wait_for(|state| {
                state.as_ref().is_some_and(|state| !state.backups().is_restoring(keyspace.id))
            });
            is_restored.await.ok()?;
        }
    }
    Some(())
}
