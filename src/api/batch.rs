//! Runs the items of a batch with bounded concurrency until all finish or the deadline passes.
//!
//! A batch is not atomic: each item has its own outcome, even if the batch times out. Items with
//! the same key run in order, so the last write to a key wins.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::coop::consume_budget;

use crate::api::error;
use crate::codec::{self, Result, invalid};
use crate::config::Limits;
use crate::net::budget::{ByteBudget, ByteReservation};
use crate::proto::v1;
use crate::protocol::kv::{Operation, Reply, RequestError};
use crate::protocol::quorum::Outcome;

/// Maximum number of items of one batch that run concurrently.
///
/// This is high enough to keep every replica's group commit busy, and low enough that one batch
/// cannot use all of `max_requests_in_flight`.
const MAX_CONCURRENCY: usize = 64;

/// Maximum size of a batch message. This is the default limit of most gRPC libraries.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// Upper bound on the size of a `Put` message, excluding its key and value.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;

/// Returns the maximum size of a request message: a full batch, or a single value if that is
/// larger.
pub(crate) fn max_request_bytes(limits: &Limits) -> usize {
    let single_value_bytes = limits.max_key_bytes + limits.max_value_bytes + MESSAGE_OVERHEAD_BYTES;
    // Allow twice the size of a single-value message. A slightly oversized value is then still
    // decoded, so that the client gets an error that names the value size limit instead of a
    // generic decoding error.
    MAX_BATCH_BYTES.max(single_value_bytes * 2)
}

/// Returns the error for an item that was unfinished at the batch deadline. `when` is inserted into
/// the message: it is `"before"` if the item never started, and `"during"` if the item was running.
fn item_timeout_error(when: &str, outcome: Outcome) -> v1::Error {
    v1::Error {
        code: "timeout".to_owned(),
        message: format!("the batch timed out {when} execution of this item"),
        outcome: outcome.name().to_owned(),
        retry_after_ms: None,
    }
}

/// Runs the future `start(item)` for each item and returns the outputs in item order. `keys[i]` is
/// the key of `items[i]`.
///
/// An item that is unfinished after `timeout` yields a timeout error. The error includes an
/// [`Outcome`], which states whether the item may have taken effect. For an item that had already
/// started, that outcome is `timeout_outcome(index)`.
pub(crate) async fn run_batch<I, F: Future>(
    keys: &[String],
    items: Vec<I>,
    timeout: Duration,
    timeout_outcome: impl Fn(usize) -> Outcome,
    start: impl Fn(I) -> F,
) -> Vec<Result<F::Output, v1::Error>> {
    let (mut ready, successors) = link_items_with_same_key(keys);
    let mut outputs: Vec<_> = items.iter().map(|_| None).collect();
    let mut waiting: Vec<Option<I>> = items.into_iter().map(Some).collect();
    let mut running = FuturesUnordered::new();
    let deadline = tokio::time::sleep(timeout);
    tokio::pin!(deadline);
    loop {
        // Start ready items up to the concurrency limit.
        while running.len() < MAX_CONCURRENCY
            && let Some(index) = ready.pop_front()
            && let Some(item) = waiting[index].take()
        {
            let future = start(item);
            running.push(async move { (index, future.await) });
        }
        tokio::select! { biased;
            finished = running.next() => match finished {
                Some((index, output)) => {
                    outputs[index] = Some(output);
                    // The next item with the same key may start now.
                    ready.extend(successors[index]);
                    // An item that is rejected immediately finishes without yielding to the
                    // scheduler. Yield periodically, so that a batch of such items does not starve
                    // other tasks.
                    consume_budget().await;
                }
                None => break,
            },
            () = &mut deadline => break,
        }
    }
    // An item that is still in `waiting` never started, so it certainly had no effect.
    let timed_out = |index: usize| match &waiting[index] {
        None => item_timeout_error("during", timeout_outcome(index)),
        Some(_) => item_timeout_error("before", Outcome::NotAttempted),
    };
    let outputs = outputs.into_iter().enumerate();
    outputs.map(|(index, output)| output.ok_or_else(|| timed_out(index))).collect()
}

/// Chains the items by key.
///
/// Returns the indexes of the items that can start immediately and, for each item, the index of the
/// next item with the same key.
fn link_items_with_same_key(keys: &[String]) -> (VecDeque<usize>, Vec<Option<usize>>) {
    let mut ready = VecDeque::new();
    let mut successors = vec![None; keys.len()];
    let mut last = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        match last.insert(key, index) {
            Some(previous) => successors[previous] = Some(index),
            None => ready.push_back(index),
        }
    }
    (ready, successors)
}

/// Rejects a batch of more than `max_batch_keys` items.
pub(crate) fn check_item_count(field: &'static str, count: usize, limits: &Limits) -> Result<()> {
    let max = limits.max_batch_keys;
    if count <= max {
        return Ok(());
    }
    Err(invalid(
        field,
        format!("too many items: --max-batch-keys is {max}, got {count}; split the request"),
    ))
}

/// Builds a set update after checking the number of elements.
pub(crate) fn build_set_update(
    add: Vec<String>,
    remove: Vec<String>,
    limits: &Limits,
) -> Result<Operation> {
    check_item_count("add", add.len(), limits)?;
    check_item_count("remove", remove.len(), limits)?;
    if add.is_empty() && remove.is_empty() {
        return Err(invalid("add", "add and remove are both empty; specify at least one element"));
    }
    Ok(Operation::UpdateSet(codec::build_set_update(add, remove)))
}

/// Limits the size of a batch response. Shared by all concurrently running items of the batch.
#[derive(Debug)]
pub(crate) struct ReplyBudget {
    /// Bytes counted toward `max_bytes` so far.
    spent_bytes: AtomicUsize,
    max_bytes: usize,
    /// Limits the number of concurrent writes that return a value. Once such a write has been
    /// applied, its result must be included in the response even if the response has reached its
    /// size limit, so this semaphore bounds the excess. See [`Self::acquire_write_permit`].
    permits: Semaphore,
    /// This response's share of the node-wide budget for unsent responses.
    unsent: Mutex<ByteReservation>,
    /// Size of the node-wide budget for unsent responses. Used only in error messages.
    max_unsent_bytes: usize,
}

impl ReplyBudget {
    /// Creates the size budget for one batch response. The budget is always large enough for at
    /// least one value of the maximum size.
    pub(crate) fn new(limits: &Limits, pending: &Arc<ByteBudget>) -> Self {
        let single_value_bytes =
            limits.max_key_bytes + limits.max_value_bytes + MESSAGE_OVERHEAD_BYTES;
        let max_bytes = MAX_BATCH_BYTES.max(single_value_bytes);
        let permits = (max_bytes / single_value_bytes).min(MAX_CONCURRENCY);
        let spent_bytes = AtomicUsize::new(0);
        let permits = Semaphore::new(permits);
        let unsent = Mutex::new(pending.new_reservation());
        let max_unsent_bytes = pending.max_bytes;
        ReplyBudget { spent_bytes, max_bytes, permits, unsent, max_unsent_bytes }
    }

    /// Waits for a permit to run a write that returns a value.
    ///
    /// The result of such a write must be returned even if the batch response has reached its size
    /// limit in the meantime. The number of permits is the number of maximum-size values that fit
    /// in one response, so these results can at most double the size of the response.
    pub(crate) async fn acquire_write_permit(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("invariant: the semaphore is never closed")
    }

    /// Fails if the batch response has exceeded its size limit, or if the node-wide memory budget
    /// for unsent responses is exhausted.
    pub(crate) fn check_not_exhausted(&self) -> Result<()> {
        self.add_response_bytes(0).and_then(|()| self.reserve_node_memory(0))
    }

    /// Reserves memory from the node-wide budget for unsent responses, or fails if it is exhausted.
    pub(crate) fn reserve_node_memory(&self, bytes: usize) -> Result<()> {
        let fits = self.unsent.lock().try_grow(bytes);
        if fits { Ok(()) } else { Err(error::memory_budget_exhausted_error(self.max_unsent_bytes)) }
    }

    /// Reserves `bytes` from the node-wide memory budget for unsent responses, even if that exceeds
    /// the budget.
    pub(crate) fn force_reserve_node_memory(&self, bytes: usize) {
        self.unsent.lock().force_grow(bytes);
    }

    /// Counts `bytes` toward the response size limit, and fails if the limit is exceeded.
    pub(crate) fn add_response_bytes(&self, bytes: usize) -> Result<()> {
        let got = self.spent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let limit = "the batch size limit";
        let max = self.max_bytes;
        if got > max { Err(RequestError::TooLarge { limit, max, got }) } else { Ok(()) }
    }

    /// Returns `result` if it fits in the response, and otherwise an error result that names the
    /// limit.
    pub(crate) fn replace_with_error_if_over_budget(
        &self,
        result: v1::BatchGetResult,
    ) -> v1::BatchGetResult {
        let bytes = result.encoded_len();
        match self.add_response_bytes(bytes).and_then(|()| self.reserve_node_memory(bytes)) {
            Ok(()) => result,
            Err(error) => to_batch_get_result(result.key, Err(error::to_batch_item_error(&error))),
        }
    }
}

/// Converts the outcome of one read to its entry in a `BatchGet` response.
pub(crate) fn to_batch_get_result(
    key: String,
    outcome: Result<Reply, v1::Error>,
) -> v1::BatchGetResult {
    let mut result = v1::BatchGetResult { key, ..v1::BatchGetResult::default() };
    match outcome {
        Ok(reply) => {
            result.found = reply.value.is_some();
            result.data = reply.value.map(Into::into);
            result.siblings = reply.siblings.into_iter().map(Into::into).collect();
            result.receipt = Some(reply.receipt.into());
        }
        Err(error) => result.error = Some(error),
    }
    result
}

/// Converts the outcome of one write to its entry in a batch response.
pub(crate) fn to_batch_put_result(
    key: String,
    outcome: Result<Reply, v1::Error>,
) -> v1::BatchPutResult {
    match outcome {
        Ok(reply) => v1::BatchPutResult { key, receipt: Some(reply.receipt.into()), error: None },
        Err(error) => v1::BatchPutResult { key, receipt: None, error: Some(error) },
    }
}

#[cfg(test)]
mod tests;
