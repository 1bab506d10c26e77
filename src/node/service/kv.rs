//! Serves requests for single keys, transactions and batches.

pub(crate) mod chunks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::batch::check_batch;
use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::kv::{Guarantee, Operation, Reply, Request, RequestError};
use coterie_core::message::ReplicaRejection;
use coterie_core::quorum::has_rejection;
use coterie_core::types::Key;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::service::requests::idempotency::{KEY_FEATURE, claim_key, to_key_error};
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace};

/// How many rejected reads may wait for a retry. Each keeps its request slot meanwhile. One user's
/// share fits the concurrent reads of a Redis command.
const MAX_WAITING_READS: usize = 192;

const READ_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Serves key-value requests.
pub struct KvService {
    pub(super) requests: Arc<RequestService>,
}

impl KvService {
    /// Serves a key-value request.
    ///
    /// # Errors
    /// Any [`RequestError`]. The error's outcome indicates whether the request may have taken
    /// effect.
    #[allow(clippy::manual_async_fn, reason = "an `async fn` would store `request` twice")]
    pub fn call(&self, request: Request) -> impl Future<Output = Result<Reply, RequestError>> {
        async move {
            let described = DataRequest::key_value(&request);
            self.requests.serve(&described, |admitted| execute(admitted, &request)).await
        }
    }

    /// Like [`Self::call`], for a caller that keeps the request. The future is smaller.
    ///
    /// # Errors
    /// The same as for [`Self::call`].
    pub async fn call_by_ref(&self, request: &Request) -> Result<Reply, RequestError> {
        let described = DataRequest::key_value(request);
        self.requests.serve(&described, |admitted| execute(admitted, request)).await
    }

    /// Serves the write at position `index` of a batch that has an idempotency key.
    pub(crate) fn call_in_batch<'a>(
        &'a self,
        request: Request,
        batch: &'a IdempotentBatch,
        index: usize,
    ) -> BoxFuture<'a, Result<Reply, RequestError>> {
        Box::pin(async move {
            let described = DataRequest::key_value(&request);
            let result = self
                .requests
                .serve(&described, |admitted| batch.execute(admitted, &request, index))
                .await;
            if let Err(error) = &result
                && may_succeed_on_retry(error)
            {
                batch.unfinished.lock().insert(request.key.clone(), error.clone());
            }
            result
        })
    }
}

/// The state that the writes of a batch with an idempotency key share.
pub(crate) struct IdempotentBatch {
    key: IdempotencyKey,
    digest: RequestDigest,
    /// The result of the claim, which the first admitted write makes for all of them.
    claim: OnceCell<Result<(), RequestError>>,
    /// The errors of the writes that a retry may still apply. Later writes to their keys fail too,
    /// because the retry would otherwise change the order.
    unfinished: Mutex<BTreeMap<Key, RequestError>>,
}

impl IdempotentBatch {
    pub(crate) fn new(key: IdempotencyKey, digest: RequestDigest) -> Self {
        IdempotentBatch { key, digest, claim: OnceCell::new(), unfinished: Mutex::default() }
    }

    /// Returns the error of the claim, if it has failed. No write was executed in that case.
    pub(crate) fn check_claim(&self) -> Result<(), RequestError> {
        self.claim.get().cloned().unwrap_or(Ok(()))
    }

    async fn execute(
        &self,
        admitted: Admitted<'_>,
        request: &Request,
        index: usize,
    ) -> Result<Reply, RequestError> {
        check_request(&admitted, request)?;
        self.claim.get_or_init(|| claim_key(&admitted, self.key, self.digest)).await.clone()?;
        let earlier_error = self.unfinished.lock().get(&request.key).cloned();
        match earlier_error {
            Some(error) => Err(error),
            None => execute_part(&admitted, request, self.key, index).await,
        }
    }
}

fn may_succeed_on_retry(error: &RequestError) -> bool {
    error.kind().http >= 500 || error.retry_after().is_some()
}

/// Checks that the request is valid in its keyspace.
fn check_request(admitted: &Admitted<'_>, request: &Request) -> Result<(), RequestError> {
    let merge = admitted.keyspace.keyspace_id().merge_strategy();
    request.check_supported_by_keyspace(admitted.keyspace.mode(), merge)?;
    if let Operation::WriteBatch(writes) = &request.operation {
        check_batch(writes)?;
    }
    Ok(())
}

/// Executes a write that has an idempotency key. The future is boxed, so that it does not enlarge
/// that of every other request.
fn execute_once<'a>(
    admitted: &'a Admitted<'a>,
    request: &'a Request,
    key: IdempotencyKey,
) -> BoxFuture<'a, Result<Reply, RequestError>> {
    Box::pin(async move {
        claim_key(admitted, key, RequestDigest::of_request(request)).await?;
        execute_part(admitted, request, key, 0).await
    })
}

/// Executes a write as one part of the request that has claimed `key`.
async fn execute_part(
    admitted: &Admitted<'_>,
    request: &Request,
    key: IdempotencyKey,
    part: usize,
) -> Result<Reply, RequestError> {
    let strong = admitted.strong_coordinator(admitted.require_strong(KEY_FEATURE)?);
    let expect = match &request.options.guarantee {
        Guarantee::StrongWrite { expect, .. } => expect.clone(),
        _ => None,
    };
    let mut request = request.clone();
    request.options.guarantee = Guarantee::for_strong_write(expect, Some(key.part_session(part)));
    request.options.timeout = Some(admitted.deadline.since(admitted.now()));
    let reply = strong.serve(request).await.map_err(|error| to_key_error(error, key))?;
    admitted.charge_reply(&reply);
    Ok(reply)
}

#[allow(clippy::manual_async_fn, reason = "an `async fn` would store `admitted` twice")]
fn execute(
    admitted: Admitted<'_>,
    request: &Request,
) -> impl Future<Output = Result<Reply, RequestError>> {
    async move {
        check_request(&admitted, request)?;
        if let Some(key) = request.options.idempotency_key
            && !request.operation.is_read_only()
        {
            return execute_once(&admitted, request, key).await;
        }
        let retry = {
            let result = coordinate(&admitted, request).await;
            match result {
                Err(error) if is_rejected_read(request, &error) => {
                    retry_read(admitted, request, error)
                }
                result => return result,
            }
        };
        retry.await
    }
}

/// Queues a read that was rejected with `error`, and retries it for most of its timeout.
///
/// The concurrent reads of one command, batch or pipeline can fill a node's memory for values,
/// and would do so again if the client retried.
fn retry_read<'a>(
    mut admitted: Admitted<'a>,
    request: &'a Request,
    error: RequestError,
) -> BoxFuture<'a, Result<Reply, RequestError>> {
    Box::pin(async move {
        let Admitted { attached, user, deadline, timeout, .. } = admitted;
        let env = &attached.groups.client.env;
        let memory = &attached.groups.client.memory;
        let last_start = deadline - timeout / 4;
        let Ok(_slot) = memory.waiting_reads.acquire(user, MAX_WAITING_READS) else {
            return Err(error);
        };
        while env.now() < last_start {
            // Each attempt queues again, so that reads that keep failing cannot block the others.
            // The permit also covers the delay, which limits the rate of failed attempts.
            let _permit = tokio::select! { biased;
                () = env.sleep_until(last_start) => break,
                permit = memory.retried_reads.acquire(user) => permit,
            };
            admitted.timeout = deadline.since(env.now());
            match coordinate(&admitted, request).await {
                Err(error) if is_rejected_read(request, &error) => {}
                result => return result,
            }
            env.sleep_until(last_start.min(env.now() + READ_RETRY_DELAY)).await;
        }
        Err(error)
    })
}

/// Passes a request to the coordinator for its keyspace's mode.
async fn coordinate(admitted: &Admitted<'_>, request: &Request) -> Result<Reply, RequestError> {
    let reply = match &admitted.keyspace {
        ResolvedKeyspace::Quorum(keyspace) => {
            let coordinator = &admitted.attached.quorum.coordinator;
            coordinator.serve_request(*keyspace, request, admitted.timeout).await?
        }
        ResolvedKeyspace::Strong(keyspace) => {
            let strong = admitted.strong_coordinator(keyspace);
            let mut request = request.clone();
            request.options.timeout = Some(admitted.timeout);
            strong.serve(request).await?
        }
    };
    admitted.charge_reply(&reply);
    Ok(reply)
}

/// Returns whether `request` is a read of one key that an overloaded replica has rejected.
fn is_rejected_read(request: &Request, error: &RequestError) -> bool {
    matches!(request.operation, Operation::Get { .. } | Operation::GetFields(_) | Operation::Exists)
        && (matches!(error, RequestError::GroupOverloaded { .. })
            || has_rejection(error, ReplicaRejection::Overloaded))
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
        assert!(bytes <= 3_200, "{bytes}");
    }
}
