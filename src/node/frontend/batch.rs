//! Executes a batch request: many independent operations with one deadline and one response.
//!
//! A batch is not atomic: each item has its own outcome, even if the batch times out. Items with
//! the same key run in order, so the last write to a key wins. A protocol server parses the items
//! and supplies a [`BatchEncoder`] for their results.
//!
//! Gets, puts and deletes run in [chunks](coterie_core::kv::chunk) where they can.
//!
//! A read for which the node has no memory fails individually with `overloaded`, as does an append
//! while too many large values are being rewritten. The writes of a batch share one pacing wait of
//! half of the timeout, so the last ones may fail while the first succeed.

mod schedule;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::kv::{Operation, Outcome, Reply, Request, RequestError, RequestOptions};
use coterie_core::shard::command::Action;
use coterie_core::types::Key;
use coterie_net::bodies::DroppedResponse;
use coterie_net::budget::{ByteBudget, ByteReservation};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use self::schedule::{ItemState, MAX_CONCURRENCY, Schedule};
use crate::config::Limits;
use crate::frontend::admission::{request_memory_error, response_dropped_error};
use crate::frontend::callers::memory_share;
use crate::service::Node;
use crate::service::kv::IdempotentBatch;
use crate::service::kv::chunks::{Chunk, ChunkCandidate};
use crate::service::requests::rejections::RejectedRequest;
use crate::service::requests::with_arrival_time;
use crate::telemetry::OperationKind;

/// Maximum size of a batch message, unless a single item may be larger. This is the default limit
/// of most gRPC libraries.
pub const MAX_BATCH_BYTES: usize = 4 << 20;

/// Upper bound on the size of a message for one key, excluding the key and the value.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;

/// Returns the size of a message that carries a key and a value of the maximum sizes.
pub fn max_item_bytes(limits: &Limits) -> usize {
    limits.max_key_bytes + limits.max_value_bytes + MESSAGE_OVERHEAD_BYTES
}

/// One operation of a batch.
#[derive(Debug)]
pub struct BatchItem {
    /// The key that the operation accesses.
    pub key: Key,
    /// The operation, which also determines the permissions that the item requires.
    pub operation: Operation,
    /// Set if the protocol server found the item invalid. The item is then authorized like any
    /// other, but fails with this error instead of being executed.
    pub rejection: Option<RequestError>,
}

/// The reason that one item of a batch failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchItemError {
    /// The item was rejected or failed, or its value did not fit in the response.
    #[error(transparent)]
    Request(RequestError),
    /// The batch deadline passed before the item started.
    #[error("the batch timed out before execution of this item")]
    TimedOutWaiting,
    /// The batch deadline passed while the item was running.
    #[error("the batch timed out during execution of this item")]
    TimedOutRunning {
        /// Whether the item is a read.
        is_read: bool,
    },
}

impl BatchItemError {
    /// Returns whether the item may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            BatchItemError::Request(error) => error.outcome(),
            BatchItemError::TimedOutWaiting => Outcome::NotAttempted,
            // A read changes nothing, so it is known to have had no effect.
            BatchItemError::TimedOutRunning { is_read: true } => Outcome::Failed,
            BatchItemError::TimedOutRunning { is_read: false } => Outcome::Unknown,
        }
    }
}

/// The part of a response that counts toward the batch size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeLimitScope {
    /// The encoded results. For a protocol whose clients reject a message above the limit.
    EncodedResults,
    /// Only the returned values. For an encoding that can expand a value, so that a value of the
    /// maximum size still fits.
    Values,
}

/// Encodes the results of a batch for one protocol.
///
/// Each result is encoded as soon as its item finishes, so that the memory budget is charged with
/// the size that the result has in the response.
pub trait BatchEncoder: 'static {
    /// The encoded result of one item.
    type Encoded: Send;

    /// The part of the response that counts toward the batch size limit.
    const SIZE_LIMIT_SCOPE: SizeLimitScope;

    /// Encodes the result of an item that succeeded. `keyspace` is the one that the batch names.
    fn encode_reply(
        keyspace: Option<&str>,
        key: &Key,
        operation: &Operation,
        reply: Reply,
    ) -> Self::Encoded;

    /// Encodes the result of an item that failed.
    fn encode_error(key: &Key, error: &BatchItemError) -> Self::Encoded;

    /// Returns the size of an encoded result in bytes.
    fn encoded_len(result: &Self::Encoded) -> usize;
}

/// Executes `items` with the same `options`, and returns their results in item order.
///
/// The timeout in `options` applies to the whole batch. Dropping the future cancels the running
/// items, and the remaining ones never start.
///
/// # Errors
/// [`RequestError::Denied`] if the caller may not perform one of the items, and
/// a [`request_memory_error`] if the items do not fit in the node's memory budget. No item is
/// executed in either case. The batch also fails, without writing, if its idempotency key cannot be
/// claimed. Every other error is reported in the result of its item.
pub async fn execute_batch<E: BatchEncoder>(
    node: &Node,
    items: Vec<BatchItem>,
    options: &RequestOptions,
) -> Result<Vec<E::Encoded>, RequestError> {
    node.requests
        .authorize_batch(options, &mut items.iter().map(|item| to_request(item, options)))?;
    // The coordinator counts only the running items, but all of them are in memory until the end.
    let memory = memory_share(node, options.caller.as_deref());
    let mut reservation = memory.new_reservation();
    let bytes = items.iter().map(|item| item_bytes(item, options)).sum();
    if !reservation.try_grow(bytes) {
        return Err(request_memory_error(&memory, bytes));
    }
    let budget = ResponseBudget::new(node.limits(), &memory);
    let timeout = options.timeout.unwrap_or_else(|| node.requests.request_timeout());
    let arrived_at = node.local.env.now();
    let idempotent =
        options.idempotency_key.map(|key| idempotent_batch(key, &items)).transpose()?;
    let candidates = items.iter().map(|item| ChunkCandidate {
        key: &item.key,
        operation: item.rejection.is_none().then_some(&item.operation),
    });
    let schedule =
        Schedule::new(items.len(), node.kv.plan_chunks(&Vec::from_iter(candidates), options));
    let start_item = |index: usize| {
        let item =
            execute_item::<E>(node, &items[index], index, options, &budget, idempotent.as_ref());
        with_arrival_time(arrived_at, timeout, item)
    };
    let start_chunk = |number: usize| {
        let chunk = execute_chunk::<E>(node, &items, options, &budget, &schedule, number);
        with_arrival_time(arrived_at, timeout, chunk)
    };
    let run = schedule.run(|index| items[index].key.clone(), start_item, start_chunk);
    let _timed_out = tokio::time::timeout(timeout, run).await;
    if let Some(batch) = &idempotent {
        batch.check_claim()?;
    }
    let results = items.iter().zip(schedule.into_states()).map(|(item, state)| {
        output_of(item, state).unwrap_or_else(|timed_out| E::encode_error(&item.key, &timed_out))
    });
    Ok(results.collect())
}

/// Executes independent requests of one caller, each for one key, and returns their outputs in order.
///
/// Requests with the same key run in order. Unlike in [`execute_batch`], each has its own timeout and
/// permission check. `to_output` receives each position and result as soon as the request finishes,
/// and must limit the memory that the replies hold.
pub async fn call_many<T: Send>(
    node: &Node,
    requests: &[Request],
    to_output: impl Fn(usize, Result<Reply, RequestError>) -> T + Sync,
) -> Vec<T> {
    let to_output = &to_output;
    let Some(Request { options, .. }) = requests.first() else { return Vec::new() };
    let candidates = requests.iter().map(|request| ChunkCandidate {
        key: &request.key,
        operation: (request.options == *options).then_some(&request.operation),
    });
    let schedule =
        Schedule::new(requests.len(), node.kv.plan_chunks(&Vec::from_iter(candidates), options));
    let start_item = |index: usize| {
        node.kv.call_by_ref(&requests[index]).map(move |result| to_output(index, result))
    };
    let start_chunk = |number: usize| {
        let schedule = &schedule;
        let positions = schedule.chunk(number);
        let members = positions.iter().map(|at| (&requests[*at].key, &requests[*at].operation));
        let chunk = Chunk::new(&Vec::from_iter(members), options);
        Box::pin(async move {
            let deliver = |index: usize, result| {
                schedule.finish(positions[index], to_output(positions[index], result));
            };
            node.kv.call_chunk(&chunk, &deliver).await;
        })
    };
    schedule.run(|index| requests[index].key.clone(), start_item, start_chunk).await;
    let results = schedule.into_states().into_iter().map(|state| match state {
        ItemState::Finished(result) => result,
        _ => unreachable!("invariant: a schedule that is not canceled finishes all items"),
    });
    results.collect()
}

/// Prepares a batch that has an idempotency key.
///
/// Rejects writes that return a value. They run only if the response has space left, so one attempt
/// could apply a write that another reports as rejected.
fn idempotent_batch(
    key: IdempotencyKey,
    items: &[BatchItem],
) -> Result<IdempotentBatch, RequestError> {
    if items.iter().any(|item| returns_value(&item.operation) && !is_read(&item.operation)) {
        let problem = "a batch with an idempotency key cannot contain get-and-set; send that \
                       operation separately, or use a transaction";
        return Err(RequestError::invalid_field("operations", problem));
    }
    let items: Vec<_> = items.iter().map(|item| (&item.key, &item.operation)).collect();
    Ok(IdempotentBatch::new(key, RequestDigest::of_batch(&items)))
}

fn to_request(item: &BatchItem, options: &RequestOptions) -> Request {
    Request { key: item.key.clone(), operation: item.operation.clone(), options: options.clone() }
}

/// Returns the memory that a decoded item uses.
fn item_bytes(item: &BatchItem, options: &RequestOptions) -> usize {
    let mut bytes = size_of::<BatchItem>();
    let Ok(()) = to_request(item, options).try_for_each_key(|key, value_bytes| {
        bytes += key.as_bytes().len() + value_bytes;
        Ok::<(), Infallible>(())
    });
    bytes
}

/// Returns the output of an item, or the error for one that was unfinished at the deadline.
fn output_of<T>(item: &BatchItem, state: ItemState<T>) -> Result<T, BatchItemError> {
    match state {
        ItemState::Finished(output) => Ok(output),
        ItemState::Running => {
            Err(BatchItemError::TimedOutRunning { is_read: is_read(&item.operation) })
        }
        ItemState::Waiting => Err(BatchItemError::TimedOutWaiting),
    }
}

/// Executes a chunk of `schedule`, and finishes the items that it serves with their encoded results.
fn execute_chunk<'a, E: BatchEncoder>(
    node: &'a Node,
    items: &'a [BatchItem],
    options: &'a RequestOptions,
    budget: &'a ResponseBudget,
    schedule: &'a Schedule<E::Encoded>,
    number: usize,
) -> BoxFuture<'a, ()> {
    let positions = schedule.chunk(number);
    let members = positions.iter().map(|at| (&items[*at].key, &items[*at].operation));
    let chunk = Chunk::new(&Vec::from_iter(members), options);
    Box::pin(async move {
        if returns_value(&items[positions[0]].operation) && budget.check_not_exhausted().is_err() {
            return;
        }
        let deliver = |index: usize, outcome| {
            let position = positions[index];
            let keyspace = options.keyspace.as_deref();
            schedule
                .finish(position, budget.encode_result::<E>(keyspace, &items[position], outcome));
        };
        node.kv.call_chunk(&chunk, &deliver).await;
    })
}

/// Executes one item and returns its encoded result.
async fn execute_item<E: BatchEncoder>(
    node: &Node,
    item: &BatchItem,
    index: usize,
    options: &RequestOptions,
    budget: &ResponseBudget,
    idempotent: Option<&IdempotentBatch>,
) -> E::Encoded {
    let returns_value = returns_value(&item.operation);
    let _permit = match returns_value && !is_read(&item.operation) {
        true => Some(budget.acquire_write_permit().await),
        false => None,
    };
    let admitted = match &item.rejection {
        Some(rejection) => Err(rejection.clone()),
        None if returns_value => budget.check_not_exhausted(),
        None => Ok(()),
    };
    let outcome = match admitted {
        Ok(()) => match idempotent {
            Some(batch) if !is_read(&item.operation) => {
                node.kv.call_in_batch(to_request(item, options), batch, index).await
            }
            _ => node.kv.call(to_request(item, options)).await,
        },
        Err(error) => {
            let operation = OperationKind::from_request(&item.operation);
            let rejected = RejectedRequest {
                keyspace: Some(options.keyspace_name().into()),
                keys: vec![item.key.clone()],
                ..RejectedRequest::new(operation, options.caller.clone())
            };
            node.requests.record_rejection(rejected, error.code());
            Err(error)
        }
    };
    budget.encode_result::<E>(options.keyspace.as_deref(), item, outcome)
}

fn is_read(operation: &Operation) -> bool {
    matches!(operation, Operation::Get { .. } | Operation::GetFields(_) | Operation::Exists)
}

/// Returns whether the result of `operation` can contain a stored value.
fn returns_value(operation: &Operation) -> bool {
    match operation {
        Operation::Get { .. } | Operation::GetFields(_) => true,
        Operation::Transact(operations) => {
            matches!(operations[..], [(_, Action::GetAndSet(_)), ..])
        }
        _ => false,
    }
}

/// Returns the size of the values that `reply` returns to the client.
fn returned_value_bytes(reply: &Reply) -> usize {
    let previous = reply.results.iter().filter_map(|result| result.previous.as_ref());
    reply.value.iter().chain(&reply.siblings).chain(previous).map(Bytes::len).sum()
}

/// Limits the size of a batch response. Shared by all concurrently running items of the batch.
///
/// Only items that return a value are counted. All other results are small.
#[derive(Debug)]
struct ResponseBudget {
    /// Bytes counted toward `max_bytes` so far.
    spent_bytes: AtomicUsize,
    max_bytes: usize,
    /// Limits the number of concurrent writes that return a value. See
    /// [`Self::acquire_write_permit`].
    permits: Semaphore,
    /// This response's share of the node-wide budget for unsent responses.
    unsent: Mutex<ByteReservation>,
}

impl ResponseBudget {
    /// Creates the size budget for one batch response. The budget is always large enough for at
    /// least one value of the maximum size.
    fn new(limits: &Limits, pending: &Arc<ByteBudget>) -> Self {
        let item_bytes = max_item_bytes(limits);
        let max_bytes = MAX_BATCH_BYTES.max(item_bytes);
        ResponseBudget {
            spent_bytes: AtomicUsize::new(0),
            max_bytes,
            permits: Semaphore::new((max_bytes / item_bytes).min(MAX_CONCURRENCY)),
            unsent: Mutex::new(pending.new_reservation()),
        }
    }

    /// Waits for a permit to run a write that returns a value.
    ///
    /// The result of such a write must be returned even if the response has reached its size limit
    /// in the meantime, because the value is overwritten and cannot be read again. The number of
    /// permits is the number of maximum-size values that fit in one response, so these results can
    /// at most double the size of the response.
    async fn acquire_write_permit(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("invariant: the semaphore is never closed")
    }

    /// Fails if the response has exceeded its size limit, or if the node-wide memory budget for
    /// unsent responses is exhausted.
    fn check_not_exhausted(&self) -> Result<(), RequestError> {
        self.add_response_bytes(0).and_then(|()| self.reserve_node_memory(0))
    }

    /// Encodes the outcome of an item and charges it to the budget. A read whose value does not fit
    /// is encoded as an error that names the limit.
    fn encode_result<E: BatchEncoder>(
        &self,
        keyspace: Option<&str>,
        item: &BatchItem,
        outcome: Result<Reply, RequestError>,
    ) -> E::Encoded {
        let error = match outcome.and_then(|reply| self.encode_reply::<E>(keyspace, item, reply)) {
            Ok(result) => return result,
            Err(error) => error,
        };
        let result = E::encode_error(&item.key, &BatchItemError::Request(error));
        if E::SIZE_LIMIT_SCOPE == SizeLimitScope::EncodedResults && returns_value(&item.operation) {
            // The error is always returned, but it leaves less space for later values.
            self.spent_bytes.fetch_add(E::encoded_len(&result), Ordering::Relaxed);
        }
        result
    }

    fn encode_reply<E: BatchEncoder>(
        &self,
        keyspace: Option<&str>,
        item: &BatchItem,
        reply: Reply,
    ) -> Result<E::Encoded, RequestError> {
        if !returns_value(&item.operation) {
            return Ok(E::encode_reply(keyspace, &item.key, &item.operation, reply));
        }
        // Only a read fails if its value does not fit. A write has already been applied, so its
        // result must be returned.
        let is_read = is_read(&item.operation);
        let count = |bytes| match self.add_response_bytes(bytes) {
            Err(error) if is_read => Err(error),
            _ => Ok(()),
        };
        if E::SIZE_LIMIT_SCOPE == SizeLimitScope::Values {
            count(returned_value_bytes(&reply))?;
        }
        let result = E::encode_reply(keyspace, &item.key, &item.operation, reply);
        let bytes = E::encoded_len(&result);
        if E::SIZE_LIMIT_SCOPE == SizeLimitScope::EncodedResults {
            count(bytes)?;
        }
        if is_read {
            self.reserve_node_memory(bytes)?;
        } else {
            self.unsent.lock().force_grow(bytes);
        }
        Ok(result)
    }

    /// Counts `bytes` toward the response size limit, and fails if the limit is exceeded.
    fn add_response_bytes(&self, bytes: usize) -> Result<(), RequestError> {
        let got = self.spent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let limit = "the batch size limit";
        let max = self.max_bytes;
        if got > max { Err(RequestError::TooLarge { limit, max, got }) } else { Ok(()) }
    }

    /// Reserves memory from the node-wide budget for unsent responses, or fails if it is exhausted.
    fn reserve_node_memory(&self, bytes: usize) -> Result<(), RequestError> {
        let mut unsent = self.unsent.lock();
        if unsent.try_grow(bytes) {
            return Ok(());
        }
        let max_bytes = unsent.budget().max_message_bytes();
        Err(response_dropped_error(DroppedResponse { bytes, max_bytes, is_read_only: true }))
    }
}

#[cfg(test)]
mod tests;
