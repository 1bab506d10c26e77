//! The path of a call to a [procedure](coterie_core::shard::procedure) through the node that
//! received it from the client.
//!
//! The node resolves the keyspace and the caller's permissions, applies admission control, and sends
//! the call to the shard's leader. The leader checks the permissions for each key, because a script
//! may access keys that it did not declare.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::{AccessError, KeyPermissions, RequiredAccess};
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{Outcome, RequestError, RequestOptions};
use coterie_core::load::rate_limit::RequestCost;
use coterie_core::message::ReplicaRejection;
use coterie_core::ring::Partitioning;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{CallMode, MAX_CALL_WAIT};
use coterie_core::shard::procedure::transaction::DeniedAccess;
use coterie_core::types::{GroupId, Key, KeyspaceId, PartitionId};
use coterie_net::budget::ByteReservation;

use crate::config::Config;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::audit::{AuditService, DataAccess};
use crate::service::cluster::ClusterService;
use crate::service::requests::{RequestService, ResolvedKeyspace};
use crate::shard::coordinator::MAX_TRANSACTION_BYTES;
use crate::shard::procedure_client::{CallReply, ShardCall};
use crate::telemetry::OperationKind;

/// A client's call to a procedure in one shard of a strong keyspace.
#[derive(Clone, Debug)]
pub struct ProcedureCall {
    /// The procedure to execute.
    pub procedure: ProcedureId,
    /// The shard whose leader executes it. See [`KeyspaceLayout::shard_of`].
    pub shard: PartitionId,
    /// The input, in the procedure's own format.
    pub input: Bytes,
    /// What the call may do.
    pub mode: CallMode,
    /// The keys that the call declares, for hot key detection and the audit log.
    pub keys: Vec<Key>,
    /// The number of operations that are charged to the keyspace's rate limit.
    pub operations: u64,
    /// How long the leader may park the call if it cannot make progress. It is capped at
    /// [`MAX_CALL_WAIT`], and does not count toward the timeout.
    pub max_wait: Duration,
    /// The keyspace, the caller and the timeout.
    pub options: RequestOptions,
}

/// The mode of a keyspace, and its division into shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceLayout {
    /// The ID of the keyspace.
    pub id: KeyspaceId,
    /// The mode. Only strong keyspaces execute procedures.
    pub mode: Mode,
    shards: Option<Partitioning>,
}

impl KeyspaceLayout {
    fn new(keyspace: &ResolvedKeyspace) -> KeyspaceLayout {
        let shards = match keyspace {
            ResolvedKeyspace::Quorum(_) => None,
            ResolvedKeyspace::Strong(keyspace) => keyspace.shard_partitioning(),
        };
        KeyspaceLayout { id: keyspace.keyspace_id(), mode: keyspace.mode(), shards }
    }

    /// Returns the number of shards, which is 0 for a quorum keyspace.
    pub fn shard_count(&self) -> u32 {
        self.shards.map_or(0, Partitioning::partition_count)
    }

    /// Returns the shard of a key, or `None` for a quorum keyspace.
    pub fn shard_of(&self, key: &Key) -> Option<PartitionId> {
        self.shards.map(|shards| shards.partition_for_key(key))
    }
}

/// The reply to a call, and the first access that the leader denied during it.
struct ServedCall {
    reply: Bytes,
    denial: Option<(Key, AccessError)>,
}

/// Serves calls to procedures.
pub struct ProcedureService {
    config: Arc<Config>,
    local: Arc<LocalNode>,
    cluster: Arc<ClusterService>,
    audit: Arc<AuditService>,
    requests: Arc<RequestService>,
}

impl ProcedureService {
    pub(super) fn new(
        shared: &SharedComponents,
        audit: &Arc<AuditService>,
        requests: &Arc<RequestService>,
    ) -> Self {
        ProcedureService {
            config: Arc::clone(&shared.config),
            local: Arc::clone(&shared.local),
            cluster: Arc::clone(&shared.cluster),
            audit: Arc::clone(audit),
            requests: Arc::clone(requests),
        }
    }

    /// Returns the layout of the keyspace that `options` names. This needs no I/O if the keyspace
    /// is known to this node.
    ///
    /// # Errors
    /// Those of [`RequestService::resolve_keyspace`].
    pub async fn layout(&self, options: &RequestOptions) -> Result<KeyspaceLayout, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let (keyspace, _) = self.requests.resolve_keyspace(attached, &mut options.clone()).await?;
        Ok(KeyspaceLayout::new(&keyspace))
    }

    /// Executes a call, and returns the procedure's reply. The call takes effect at most once,
    /// although it is retried after a leader change or a conflict with a prepared transaction.
    ///
    /// Dropping the future cancels the call if it is parked.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the call may have taken effect.
    pub async fn call(&self, mut call: ProcedureCall) -> Result<Bytes, RequestError> {
        let writes = call.mode != CallMode::ReadOnly;
        let operation = if writes { OperationKind::WriteCall } else { OperationKind::ReadCall };
        let access = DataAccess { reads: true, writes };
        let mut audit_event =
            self.audit.start_audit_event(operation, access, &call.options, || call.keys.clone());
        let started = self.local.env.now();
        let result = match self.requests.start_span(operation, &call.options) {
            Some(span) => Box::pin(span.instrument(self.serve_call(&mut call))).await,
            None => self.serve_call(&mut call).await,
        };
        // The time for which a call may be parked is not latency.
        let started = (started + call.max_wait.min(MAX_CALL_WAIT)).min(self.local.env.now());
        let record = |audit_event, outcome| {
            let keyspace = call.options.keyspace.clone();
            self.requests.record_finished_request(
                operation,
                keyspace,
                started,
                audit_event,
                outcome,
            )
        };
        match result {
            Ok(ServedCall { reply, denial: Some((key, denial)) }) => {
                // The other commands of the call may have taken effect, so the denial gets an event
                // of its own.
                let keys = || vec![key];
                if let Some(mut event) =
                    self.audit.start_audit_event(operation, access, &call.options, keys)
                {
                    event.set_outcome(Some(&RequestError::Denied(denial)));
                }
                record(audit_event.take(), Ok(reply))
            }
            result => record(audit_event, result.map(|served| served.reply)),
        }
    }

    async fn serve_call(&self, call: &mut ProcedureCall) -> Result<ServedCall, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let (keyspace, _epoch) =
            self.requests.resolve_keyspace(attached, &mut call.options).await?;
        let group = group_of(call, KeyspaceLayout::new(&keyspace))?;
        let permissions = self.resolve_permissions(attached, call, group.keyspace)?;
        let _reservation = self.admit_call(attached, call, group.keyspace)?;
        let timeout = call.options.timeout.unwrap_or_else(|| self.requests.request_timeout());
        let shard_call = ShardCall {
            group,
            procedure: call.procedure,
            input: std::mem::take(&mut call.input),
            permissions,
            has_session: call.mode != CallMode::ReadOnly,
            max_wait: call.max_wait.min(MAX_CALL_WAIT),
            timeout: timeout.min(self.config.limits.max_request_timeout),
        };
        let CallReply { reply, denied } =
            attached.procedures.call(shard_call).await.map_err(|error| {
                if error.outcome() != Outcome::Unknown
                    && attached.groups.gateway.is_group_dropped(group)
                {
                    let name = call.options.keyspace_name().to_owned();
                    return RequestError::UnknownKeyspace { name };
                }
                error
            })?;
        self.requests.charge_read_bytes(group.keyspace, reply.len());
        let denial = denied.and_then(|DeniedAccess { key, is_write }| {
            let checked = self.authorize(attached, call, group.keyspace, &key, is_write);
            Some((key, checked.err()?))
        });
        Ok(ServedCall { reply, denial })
    }

    /// Returns the keys that the call may access. Fails if there are none, so that a user without
    /// access to the keyspace cannot occupy its leader with scripts.
    fn resolve_permissions(
        &self,
        attached: &ClusterComponents,
        call: &ProcedureCall,
        keyspace: KeyspaceId,
    ) -> Result<KeyPermissions, RequestError> {
        let permissions = match attached.groups.gateway.system_state_if_auth_enabled() {
            Some(state) => {
                let caller = call.options.caller.as_deref();
                state.access().key_permissions(caller, keyspace, self.local.env.wall_ms())?
            }
            None => KeyPermissions::All,
        };
        let is_write = call.mode != CallMode::ReadOnly;
        if permissions.is_empty() {
            let key = call.keys.first().cloned().unwrap_or_default();
            self.authorize(attached, call, keyspace, &key, is_write)?;
        }
        Ok(if is_write { permissions } else { permissions.into_read_only() })
    }

    /// Checks one access against this node's copy of the permissions.
    fn authorize(
        &self,
        attached: &ClusterComponents,
        call: &ProcedureCall,
        keyspace: KeyspaceId,
        key: &Key,
        writes: bool,
    ) -> Result<(), AccessError> {
        let Some(state) = attached.groups.gateway.system_state_if_auth_enabled() else {
            return Ok(());
        };
        let required =
            RequiredAccess::Keys { keyspace, prefix: key.as_bytes(), reads: !writes, writes };
        let caller = call.options.caller.as_deref();
        state.access().authorize(caller, required, self.local.env.wall_ms()).map(drop)
    }

    /// Checks the call against the limits on size, disk space, memory and rate, and samples its
    /// keys. Returns its share of the memory budget, which must be held until it completes.
    fn admit_call(
        &self,
        attached: &ClusterComponents,
        call: &ProcedureCall,
        keyspace: KeyspaceId,
    ) -> Result<Option<ByteReservation>, RequestError> {
        let bytes = call.input.len();
        if bytes > MAX_TRANSACTION_BYTES {
            let limit = "the transaction size limit";
            return Err(RequestError::TooLarge { limit, max: MAX_TRANSACTION_BYTES, got: bytes });
        }
        if call.mode == CallMode::Write && self.local.health.is_disk_full() {
            let rejections = vec![(self.local.identity.node_id(), ReplicaRejection::DiskFull)];
            let error = RequestError::quorum_failed(1, 0, rejections, Outcome::NotAttempted);
            let topology = attached.topology.load();
            return Err(error.with_node_names(|node| topology.state.node_name(node)));
        }
        for key in &call.keys {
            self.local.hot_keys.record_request(keyspace, key, || self.local.env.now());
        }
        let values = &self.local.admission.values;
        let full =
            RequestError::Overloaded { limit: "--max-pending-bytes", max: values.0.max_bytes };
        // The input is in memory along with the log entry that results from it.
        let reservation = values.reserve(2 * bytes).or(Err(full))?;
        let cost = RequestCost { operations: call.operations, bytes: bytes as u64 };
        self.requests.charge_request_to_rate_limits(keyspace, cost, &call.options)?;
        Ok(reservation)
    }
}

/// Returns the Raft group that executes a call.
fn group_of(call: &ProcedureCall, layout: KeyspaceLayout) -> Result<GroupId, RequestError> {
    if layout.mode != Mode::Strong {
        let feature = KeyspaceFeature::StrongOnly("this command");
        let name = call.options.keyspace_name();
        return Err(RequestError::feature_not_available(feature, name, layout.id.merge_strategy()));
    }
    if u32::from(call.shard.0) >= layout.shard_count() {
        let problem = format!("the keyspace has no shard {}", call.shard.0);
        return Err(RequestError::invalid_field("shard", problem));
    }
    Ok(GroupId::new(layout.id, call.shard))
}

#[cfg(test)]
mod tests;
