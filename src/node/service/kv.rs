//! Serves requests for single keys, transactions and batches.

use std::sync::Arc;

use coterie_core::kv::batch::check_batch;
use coterie_core::kv::{Operation, Reply, Request, RequestError};

use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace};

/// Serves key-value requests.
pub struct KvService {
    requests: Arc<RequestService>,
}

impl KvService {
    pub(super) fn new(requests: &Arc<RequestService>) -> Self {
        KvService { requests: Arc::clone(requests) }
    }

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
}

/// Passes a request to the coordinator for its keyspace's mode.
#[allow(clippy::manual_async_fn, reason = "an `async fn` would store `admitted` twice")]
fn execute(
    admitted: Admitted<'_>,
    request: &Request,
) -> impl Future<Output = Result<Reply, RequestError>> {
    async move {
        let merge = admitted.keyspace.keyspace_id().merge_strategy();
        request.check_supported_by_keyspace(admitted.keyspace.mode(), merge)?;
        if let Operation::WriteBatch(writes) = &request.operation {
            check_batch(writes)?;
        }
        let reply = match &admitted.keyspace {
            ResolvedKeyspace::Quorum(keyspace) => {
                let coordinator = &admitted.attached.coordinator;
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
        assert!(bytes <= 3_100, "{bytes}");
    }
}
