//! Runs the items of a batch, a bounded number at once, until all are done or the time is up.
//!
//! A batch is not atomic: each item has its own outcome, also when the time cuts the batch short.
//! Items of one key follow one another, so that the last write of a key in a batch is what stays.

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
use crate::net::budget::{ByteBudget, ByteShare};
use crate::proto::v1;
use crate::protocol::kv::{Operation, Reply, RequestError};
use crate::protocol::quorum::Outcome;

/// Items of one batch that run at once: enough to keep every replica's group commit busy, few
/// enough that one batch cannot take all of `requests_in_flight_max`.
const CONCURRENCY_MAX: usize = 64;

/// Bytes of one batch message. gRPC's libraries refuse larger ones unless told otherwise.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Bytes that the fields of a Put other than its key and value take at most.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;

/// Bytes of a request message that the service decodes: a batch, or one value where that is more.
pub(crate) fn request_bytes_max(limits: &Limits) -> usize {
    let one = limits.key_bytes_max + limits.value_bytes_max + MESSAGE_OVERHEAD_BYTES;
    // A value somewhat above its limit must still be decoded, for the node to name that limit.
    BATCH_BYTES_MAX.max(one * 2)
}

fn late(when: &str, outcome: Outcome) -> v1::Error {
    v1::Error {
        code: "timeout".to_owned(),
        message: format!("the batch's time ran out {when} this item"),
        outcome: outcome.name().to_owned(),
        retry_after_ms: None,
    }
}

/// Runs one future per item, of which each has its key; the outputs are in the order of the items.
/// An item that the time has cut off has an error instead. `when_cut_off` says by its place what is
/// known of the effect of one that ran.
pub(crate) async fn run<I, F: Future>(
    keys: &[String],
    items: Vec<I>,
    time: Duration,
    when_cut_off: impl Fn(usize) -> Outcome,
    start: impl Fn(I) -> F,
) -> Vec<Result<F::Output, v1::Error>> {
    let (mut ready, followers) = order(keys);
    let mut outputs: Vec<_> = items.iter().map(|_| None).collect();
    let mut waiting: Vec<Option<I>> = items.into_iter().map(Some).collect();
    let mut running = FuturesUnordered::new();
    let deadline = tokio::time::sleep(time);
    tokio::pin!(deadline);
    loop {
        while running.len() < CONCURRENCY_MAX
            && let Some(index) = ready.pop_front()
            && let Some(item) = waiting[index].take()
        {
            let work = start(item);
            running.push(async move { (index, work.await) });
        }
        tokio::select! { biased;
            finished = running.next() => match finished {
                Some((index, output)) => {
                    outputs[index] = Some(output);
                    ready.extend(followers[index]);
                    // Refused items wait for nothing, and would hold up all other requests.
                    consume_budget().await;
                }
                None => break,
            },
            () = &mut deadline => break,
        }
    }
    let cut_off = |index: usize| match &waiting[index] {
        None => late("during", when_cut_off(index)),
        Some(_) => late("before", Outcome::NotAttempted),
    };
    let outputs = outputs.into_iter().enumerate();
    outputs.map(|(index, output)| output.ok_or_else(|| cut_off(index))).collect()
}

/// The places of the items that wait for no other, and for each item that of the next one with its
/// key.
fn order(keys: &[String]) -> (VecDeque<usize>, Vec<Option<usize>>) {
    let mut ready = VecDeque::new();
    let mut followers = vec![None; keys.len()];
    let mut last = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        match last.insert(key, index) {
            Some(before) => followers[before] = Some(index),
            None => ready.push_back(index),
        }
    }
    (ready, followers)
}

/// Refuses a batch of too many items.
pub(crate) fn admit(field: &'static str, count: usize, limits: &Limits) -> Result<()> {
    let max = limits.batch_keys_max;
    if count <= max {
        return Ok(());
    }
    Err(invalid(field, format!("batch_keys_max is {max}; got {count}; send fewer at once")))
}

/// A change of a set by so many elements as a request may have.
pub(crate) fn elements(
    add: Vec<String>,
    remove: Vec<String>,
    limits: &Limits,
) -> Result<Operation> {
    admit("add", add.len(), limits)?;
    admit("remove", remove.len(), limits)?;
    if add.is_empty() && remove.is_empty() {
        return Err(invalid("add", "is empty, and so is remove; name an element at least"));
    }
    Ok(Operation::UpdateSet(codec::set_update(add, remove)))
}

/// The bytes that a batch's reply may still take; shared by its running reads.
#[derive(Debug)]
pub(crate) struct ReplyBudget {
    spent_bytes: AtomicUsize,
    max_bytes: usize,
    turns: Semaphore,
    /// The reply's part of the node's budget for answers that nobody has read.
    unsent: Mutex<ByteShare>,
    unsent_bytes_max: usize,
}

impl ReplyBudget {
    /// The budget of one reply, which always has room for one value.
    pub(crate) fn new(limits: &Limits, pending: &Arc<ByteBudget>) -> Self {
        let one = limits.key_bytes_max + limits.value_bytes_max + MESSAGE_OVERHEAD_BYTES;
        let max_bytes = BATCH_BYTES_MAX.max(one);
        let turns = (max_bytes / one).min(CONCURRENCY_MAX);
        let spent_bytes = AtomicUsize::new(0);
        let turns = Semaphore::new(turns);
        let unsent = Mutex::new(pending.share());
        let unsent_bytes_max = pending.bytes_max;
        ReplyBudget { spent_bytes, max_bytes, turns, unsent, unsent_bytes_max }
    }

    /// Waits for a turn to do what must be told, however full the reply is by then. No more have a
    /// turn at once than fill a reply, so that it never has more than twice its bytes.
    pub(crate) async fn turn(&self) -> SemaphorePermit<'_> {
        self.turns.acquire().await.expect("invariant: it is never closed")
    }

    /// Fails once the reply is full, or the node has no room for more of it.
    pub(crate) fn check(&self) -> Result<()> {
        self.spend(0).and_then(|()| self.hold(0))
    }

    /// Counts memory that the reply takes, unless all unsent answers together take too much.
    pub(crate) fn hold(&self, bytes: usize) -> Result<()> {
        let fits = self.unsent.lock().grow(bytes);
        if fits { Ok(()) } else { Err(error::no_room(self.unsent_bytes_max)) }
    }

    /// Counts memory that the reply takes in any case.
    pub(crate) fn hold_anyway(&self, bytes: usize) {
        self.unsent.lock().take(bytes);
    }

    /// Takes bytes of the reply, or fails because it is full.
    pub(crate) fn spend(&self, bytes: usize) -> Result<()> {
        let got = self.spent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let limit = "batch_bytes_max";
        let max = self.max_bytes;
        if got > max { Err(RequestError::TooLarge { limit, max, got }) } else { Ok(()) }
    }

    /// Admits a result to the reply, or replaces it by an error that names the limit.
    pub(crate) fn admit(&self, result: v1::BatchGetResult) -> v1::BatchGetResult {
        let bytes = result.encoded_len();
        match self.spend(bytes).and_then(|()| self.hold(bytes)) {
            Ok(()) => result,
            Err(error) => get_result(result.key, Err(error::batch_error(&error))),
        }
    }
}

pub(crate) fn get_result(key: String, outcome: Result<Reply, v1::Error>) -> v1::BatchGetResult {
    let mut result = v1::BatchGetResult { key, ..v1::BatchGetResult::default() };
    match outcome {
        Ok(answer) => {
            result.found = answer.value.is_some();
            result.data = answer.value.map(Into::into);
            result.siblings = answer.siblings.into_iter().map(Into::into).collect();
            result.receipt = Some(answer.receipt.into());
        }
        Err(error) => result.error = Some(error),
    }
    result
}

pub(crate) fn put_result(key: String, outcome: Result<Reply, v1::Error>) -> v1::BatchPutResult {
    match outcome {
        Ok(reply) => v1::BatchPutResult { key, receipt: Some(reply.receipt.into()), error: None },
        Err(error) => v1::BatchPutResult { key, receipt: None, error: Some(error) },
    }
}

#[cfg(test)]
mod tests;
