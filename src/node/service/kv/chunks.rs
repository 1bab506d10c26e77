//! Groups independent requests into [chunks](coterie_core::kv::chunk), and serves a chunk.
//!
//! A chunk passes admission once, but metrics and the audit log record each item.

use std::collections::BTreeMap;

use coterie_core::kv::chunk::{CHUNK_VERSION, MAX_CHUNK_BYTES, MAX_CHUNK_OPERATIONS};
use coterie_core::kv::{
    BatchWrite, Guarantee, Operation, Outcome, Reply, Request, RequestError, RequestOptions,
};
use coterie_core::shard::command::Action;
use coterie_core::types::{GroupId, Key, NodeId, ReplicaList};

use crate::context::memory::MAX_UNCOUNTED_VALUE_BYTES;
use crate::service::kv::{KvService, check_request};
use crate::service::requests::{Admitted, DataRequest, ResolvedKeyspace, Scope, find_keyspace};
use crate::telemetry::OperationKind;

/// The maximum size of the keys and values of a chunk's requests. Write pacing releases a chunk at
/// once, so a larger one could overrun an engine that is behind.
const MAX_REQUEST_BYTES: usize = 32 << 10;

/// A larger request gains little from a chunk, and runs on its own.
pub(crate) const MAX_MEMBER_BYTES: usize = 4 << 10;

/// A request for one key, among others of the same caller and keyspace.
#[derive(Clone, Copy)]
pub(crate) struct ChunkCandidate<'a> {
    pub(crate) key: &'a Key,
    /// `None` if the request must run on its own.
    pub(crate) operation: Option<&'a Operation>,
}

/// What the requests of a chunk have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChunkClass {
    /// The [`OperationKind`], which determines the permissions and the name in the audit log.
    kind: usize,
    replicas: Replicas,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Replicas {
    Shard(GroupId),
    Owners(ReplicaList<NodeId>),
}

/// The candidates that form one chunk.
#[derive(Default)]
pub(crate) struct PlannedChunk {
    /// Their positions, in ascending order.
    pub(crate) positions: Vec<usize>,
    pub(crate) operations: usize,
    /// The size of their keys and values.
    pub(crate) bytes: usize,
}

/// The requests of one chunk.
pub(crate) struct Chunk {
    /// The first request. The others differ only in their keys, values and TTLs.
    first: Request,
    /// A request that needs the same permissions and resources as all of them together.
    combined: Request,
}

impl Chunk {
    /// Collects requests that [`KvService::plan_chunks`] has grouped.
    pub(crate) fn new(requests: &[(&Key, &Operation)], options: &RequestOptions) -> Chunk {
        let (key, operation) = requests[0];
        let requests = requests.iter().copied();
        let combined = if operation.is_read_only() {
            Operation::Transact(requests.map(|(key, _)| (key.clone(), Action::Read)).collect())
        } else {
            let writes = requests.map(|(key, operation)| BatchWrite {
                key: key.clone(),
                operation: operation.clone(),
                causal_token: None,
            });
            Operation::WriteBatch(writes.collect())
        };
        let request = |operation| Request { key: key.clone(), operation, options: options.clone() };
        Chunk { first: request(operation.clone()), combined: request(combined) }
    }
}

impl KvService {
    /// Groups requests with these `options` into chunks, in the order of their first positions.
    ///
    /// A key that occurs twice is in no chunk, so chunks can run in any order. A keyspace with a rate
    /// limit gets none, because the limit admits or rejects each request separately.
    pub(crate) fn plan_chunks(
        &self,
        candidates: &[ChunkCandidate<'_>],
        options: &RequestOptions,
    ) -> Vec<PlannedChunk> {
        let mut chunks = Vec::new();
        let attached = self.requests.cluster.attached();
        let Some(attached) = attached.filter(|_| candidates.len() > 1 && can_be_shared(options))
        else {
            return chunks;
        };
        let Ok(keyspace) = find_keyspace(attached, options.keyspace_name()) else { return chunks };
        let id = keyspace.keyspace_id();
        let topology = attached.topology.load();
        if topology.state.version() < CHUNK_VERSION
            || topology.state.keyspace(id).is_none_or(|it| it.limits.has_rate_limit())
        {
            return chunks;
        }
        let placement = topology.placement(id);
        let class_of = |key: &Key, operation: &Operation| {
            let replicas = match &keyspace {
                ResolvedKeyspace::Strong(keyspace) => Replicas::Shard(keyspace.group_for_key(key)?),
                _ if id.merge_strategy().is_crdt() && !operation.is_read_only() => return None,
                _ => Replicas::Owners(placement?.settled_owners(key)?),
            };
            Some(ChunkClass { kind: OperationKind::from_request(operation) as usize, replicas })
        };
        // The map is never iterated, so its random order cannot affect a simulation.
        let mut is_repeated = foldhash::HashMap::<&Key, bool>::default();
        is_repeated.reserve(candidates.len());
        for candidate in candidates {
            is_repeated.entry(candidate.key).and_modify(|it| *it = true).or_insert(false);
        }
        let mut open = BTreeMap::<ChunkClass, PlannedChunk>::new();
        for (position, &ChunkCandidate { key, operation }) in candidates.iter().enumerate() {
            let Some(operation) = operation.filter(|_| !is_repeated[key]) else { continue };
            let (operations, value_bytes) = match operation {
                Operation::Put { value, ttl } => (1 + usize::from(ttl.is_some()), value.len()),
                Operation::Get { .. } | Operation::Exists | Operation::Delete => (1, 0),
                _ => continue,
            };
            let bytes = key.as_bytes().len() + value_bytes;
            if bytes > MAX_MEMBER_BYTES || self.requests.check_sizes(key, value_bytes).is_err() {
                continue;
            }
            let Some(class) = class_of(key, operation) else { continue };
            let chunk = open.entry(class).or_default();
            if chunk.operations + operations > MAX_CHUNK_OPERATIONS
                || chunk.bytes + bytes > MAX_REQUEST_BYTES
            {
                chunks.push(std::mem::take(chunk));
            }
            chunk.positions.push(position);
            chunk.operations += operations;
            chunk.bytes += bytes;
        }
        chunks.extend(open.into_values());
        chunks.retain(|chunk| chunk.positions.len() > 1);
        chunks.sort_unstable_by_key(|chunk| chunk.positions[0]);
        chunks
    }

    /// Serves a chunk, and calls `deliver` with the index and the result of each request that it has
    /// served. The other requests have had no effect, and the caller must run them on their own.
    pub(crate) async fn call_chunk(
        &self,
        chunk: &Chunk,
        deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
    ) {
        let Chunk { first, combined } = chunk;
        let described =
            DataRequest { scope: Scope::KeyValue(combined), ..DataRequest::key_value(first) };
        let Some(chunk) = self.requests.admit_chunk(&described).await else { return };
        let deliver = |index: usize, result: Result<Reply, RequestError>| {
            chunk.record(index, result.as_ref().err());
            deliver(index, result);
        };
        let result = chunk.trace(execute(&chunk.admitted, first, combined, &deliver)).await;
        // A request that has waited in vain for a leader has no time left to run again.
        if let Err(error) = result
            && (error.outcome() == Outcome::Unknown
                || matches!(error, RequestError::NoLeader { .. }))
        {
            (0..combined.keys().len()).for_each(|index| deliver(index, Err(error.clone())));
        }
        chunk.release_unserved();
    }
}

/// Returns whether none of the options identifies one request, or refers to one key.
fn can_be_shared(options: &RequestOptions) -> bool {
    options.causal_token.is_none()
        && options.idempotency_key.is_none()
        && options.guarantee.stamp().is_none()
        && !matches!(options.guarantee, Guarantee::StrongWrite { .. })
}

/// Passes a chunk to the coordinator for its keyspace's mode. An error is that of all requests, none
/// of which has been delivered.
async fn execute(
    admitted: &Admitted<'_>,
    first: &Request,
    combined: &Request,
    deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
) -> Result<(), RequestError> {
    check_request(admitted, first)?;
    let options = &RequestOptions { timeout: Some(admitted.timeout), ..first.options.clone() };
    let quorum = &admitted.attached.quorum.coordinator;
    if let Operation::WriteBatch(writes) = &combined.operation {
        return match &admitted.keyspace {
            ResolvedKeyspace::Quorum(id) => quorum.write_chunk(*id, writes, options, deliver).await,
            ResolvedKeyspace::Strong(keyspace) => {
                admitted.strong_coordinator(keyspace).write_chunk(writes, options, deliver).await
            }
        };
    }
    let keys = &combined.keys();
    // Large values are charged as they arrive. The limit on requests covers only one small value.
    let bytes = MAX_CHUNK_BYTES.min(keys.len() * MAX_UNCOUNTED_VALUE_BYTES);
    let memory = &admitted.attached.groups.client.memory;
    let Ok(_memory) = memory.reserve_for_user(admitted.user, bytes, false) else { return Ok(()) };
    match &admitted.keyspace {
        ResolvedKeyspace::Quorum(id) => quorum.read_chunk(*id, keys, options, deliver).await,
        ResolvedKeyspace::Strong(keyspace) => {
            admitted.strong_coordinator(keyspace).read_chunk(keys, options, deliver).await
        }
    }
}
