//! Sends a client's call to a [procedure](coterie_core::shard::procedure) to the shard's leader.
//!
//! The call carries the caller's permissions, and the leader checks them for each key, because a
//! script may access keys that it did not declare.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::{Outcome, RequestError, RequestOptions};
use coterie_core::ring::Partitioning;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{CallMode, MAX_CALL_WAIT};
use coterie_core::types::{GroupId, Key, KeyspaceId, PartitionId};
use tokio::sync::SetOnce;

use crate::service::audit::CallPart;
pub use crate::service::requests::DeclaredKey;
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace, Scope};
use crate::shard::procedure_client::{CallSession, ShardCall};
use crate::telemetry::OperationKind;

/// A client's call to a procedure in one shard of a strong keyspace.
#[derive(Clone, Debug)]
pub struct ProcedureCall {
    /// The procedure to execute.
    pub procedure: ProcedureId,
    /// The shard whose leader executes it. See [`KeyspaceLayout::shard_of`].
    pub shard: PartitionId,
    /// The [keyspace](KeyspaceLayout::id) whose layout has determined `shard`. If another one has
    /// taken its name, the call fails with [`RequestError::KeyspaceRestoring`].
    pub routed_in: Option<KeyspaceId>,
    /// The input, in the procedure's own format.
    pub input: Bytes,
    /// What the call may do.
    pub mode: CallMode,
    /// The keys that the call declares, for hot key detection, size warnings and the audit log.
    pub keys: Vec<DeclaredKey>,
    /// The number of operations that are charged to the keyspace's rate limit.
    pub operations: u64,
    /// How long the leader may park the call if it cannot make progress. It is capped at
    /// [`MAX_CALL_WAIT`], and does not count toward the timeout.
    pub max_wait: Duration,
    /// The keyspace, the caller and the timeout.
    pub options: RequestOptions,
    /// Setting this signal cancels a call that may write. Unlike dropping the call, this still
    /// returns and records the reply if the call has taken effect. That reply must not be empty.
    pub cancellation: Option<Arc<SetOnce<()>>>,
}

/// The mode of a keyspace, and its division into shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceLayout {
    /// The ID of the keyspace.
    pub id: KeyspaceId,
    /// The mode. Only strong keyspaces execute procedures.
    pub mode: Mode,
    /// The default TTL of a strong keyspace in milliseconds, for the input of a procedure.
    pub default_ttl_ms: Option<u64>,
    shards: Option<Partitioning>,
}

impl KeyspaceLayout {
    fn new(keyspace: &ResolvedKeyspace) -> KeyspaceLayout {
        let strong = match keyspace {
            ResolvedKeyspace::Quorum(_) => None,
            ResolvedKeyspace::Strong(keyspace) => Some(keyspace),
        };
        KeyspaceLayout {
            id: keyspace.keyspace_id(),
            mode: keyspace.mode(),
            default_ttl_ms: strong.and_then(|keyspace| keyspace.default_ttl_ms),
            shards: strong.and_then(|keyspace| keyspace.shard_partitioning()),
        }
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

/// Serves calls to procedures.
pub struct ProcedureService {
    pub(super) requests: Arc<RequestService>,
}

impl ProcedureService {
    /// Returns the layout of the keyspace that `options` names. This needs no I/O if the keyspace
    /// is known to this node.
    ///
    /// # Errors
    /// Fails if the caller is not authenticated, if the keyspace does not exist or is being
    /// restored, or if the node is not serving.
    pub async fn layout(&self, options: &RequestOptions) -> Result<KeyspaceLayout, RequestError> {
        Ok(KeyspaceLayout::new(&self.requests.look_up_keyspace(options).await?))
    }

    /// Executes a call, and returns the procedure's reply. The call takes effect at most once,
    /// although it is retried after a leader change or a conflict with a prepared transaction.
    ///
    /// Dropping the future cancels the call, unless its writes are already in the Raft log.
    ///
    /// The input and the reply are opaque to this service, so `parts` describes the call for the
    /// metrics and the audit log. If `parts` receives a reply, it must return the parts that were
    /// executed. If it receives `None`, it must return all parts.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the call may have taken effect.
    pub async fn call(
        &self,
        call: &ProcedureCall,
        parts: &(dyn Fn(Option<&Bytes>) -> Vec<CallPart> + Sync),
    ) -> Result<Bytes, RequestError> {
        let writes = call.mode != CallMode::ReadOnly;
        let described = DataRequest {
            operation: OperationKind::for_call(writes),
            options: &call.options,
            scope: Scope::Call {
                declared_keys: &call.keys,
                writes,
                operations: call.operations,
                input_bytes: call.input.len(),
                max_wait: call.max_wait.min(MAX_CALL_WAIT),
            },
        };
        self.requests.serve_in_parts(&described, |admitted| execute(admitted, call), parts).await
    }
}

#[allow(clippy::manual_async_fn, reason = "an `async fn` would store `admitted` twice")]
fn execute(
    admitted: Admitted<'_>,
    call: &ProcedureCall,
) -> impl Future<Output = Result<Bytes, RequestError>> {
    async move {
        let shard_call = ShardCall {
            group: group_of(call, &admitted)?,
            procedure: call.procedure,
            input: call.input.clone(),
            permissions: admitted.key_permissions()?,
            user: admitted.user,
            session: match call.mode {
                CallMode::ReadOnly => CallSession::None,
                CallMode::Write => CallSession::Pooled,
            },
            max_wait: call.max_wait.min(MAX_CALL_WAIT),
            timeout: admitted.timeout,
            cancellation: call.cancellation.clone(),
        };
        call_leader(&admitted, &shard_call).await
    }
}

/// Executes an admitted call at the shard's leader, and returns the procedure's reply.
pub(super) async fn call_leader(
    admitted: &Admitted<'_>,
    call: &ShardCall,
) -> Result<Bytes, RequestError> {
    let group = call.group;
    let attached = admitted.attached;
    let reply = attached.shards.procedures.call(call).await.map_err(|error| {
        if error.outcome() != Outcome::Unknown && attached.groups.gateway.is_group_dropped(group) {
            let name = admitted.options().keyspace_name().to_owned();
            return RequestError::UnknownKeyspace { name };
        }
        error
    })?;
    admitted.charge(0, reply.len());
    Ok(reply)
}

/// Returns the Raft group that executes a call.
fn group_of(call: &ProcedureCall, admitted: &Admitted<'_>) -> Result<GroupId, RequestError> {
    if call.routed_in.is_some_and(|id| id != admitted.keyspace.keyspace_id()) {
        let name = admitted.options().keyspace_name().to_owned();
        return Err(RequestError::KeyspaceRestoring { name });
    }
    admitted.require_strong("this command")?;
    let layout = KeyspaceLayout::new(&admitted.keyspace);
    if u32::from(call.shard.0) >= layout.shard_count() {
        let problem = format!("the keyspace has no shard {}", call.shard.0);
        return Err(RequestError::invalid_field("shard", problem));
    }
    Ok(GroupId::new(layout.id, call.shard))
}

#[cfg(test)]
mod tests;
