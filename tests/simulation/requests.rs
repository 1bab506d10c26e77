//! The request API of simulated clients. All options are in one flat struct, which is easy to
//! generate at random.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::kv::{CausalToken, Guarantee, Operation, QuorumSize, Request};
pub(crate) use coterie_core::kv::{
    Outcome, Receipt, Reply as ReadResponse, RequestError, SetUpdate,
};
use coterie_core::shard::command::{Action, Precondition, SessionTag};
use coterie_core::stamp::Stamp;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, Version};
use coterie_node::service::Node;

use crate::invariants::permissions_are_enforced::{current_caller, with_permission_check};

/// The options of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestOptions {
    pub(crate) keyspace: Option<Arc<str>>,
    pub(crate) level: Option<Level>,
    pub(crate) quorum: Option<u32>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) sloppy: Option<bool>,
    /// The causal token for a last-write-wins keyspace: a version that the client has already seen.
    pub(crate) context: Option<Version>,
    /// The causal token for a keyspace that merges concurrent writes: an encoded causal context.
    pub(crate) seen: Option<Arc<str>>,
    pub(crate) stamp: Option<Stamp>,
    pub(crate) fail_on_siblings: bool,
    pub(crate) ttl: Option<Duration>,
    pub(crate) consistency: Option<Consistency>,
    pub(crate) expect: Option<Precondition>,
    pub(crate) session: Option<SessionTag>,
    pub(crate) idempotency_key: Option<IdempotencyKey>,
}

impl From<RequestOptions> for coterie_core::kv::RequestOptions {
    fn from(options: RequestOptions) -> Self {
        let RequestOptions { keyspace, level, quorum, timeout, sloppy, context, seen, .. } =
            options;
        let replicas = quorum.map(QuorumSize::Count).or(level.map(QuorumSize::Level));
        let fresh = options.consistency.map_or(Guarantee::Default, Guarantee::StrongRead);
        let group = Guarantee::for_strong_write(options.expect, options.session);
        let guarantee = Guarantee::for_quorum_write(replicas, sloppy, options.stamp)
            .combine(fresh)
            .and_then(|it| it.combine(group));
        let guarantee = guarantee.expect("options should not mix quorum and strong guarantees");
        let causal_token = context.map(CausalToken::Version).or(seen.map(CausalToken::Context));
        Self {
            keyspace,
            guarantee,
            causal_token,
            timeout,
            caller: Some(Arc::new(current_caller())),
            idempotency_key: options.idempotency_key,
            response_limit: None,
        }
    }
}

type RequestResult<T> = Result<T, RequestError>;

/// Convenience methods for sending one operation to a node.
pub(crate) trait NodeClient {
    async fn request(
        &self,
        key: Key,
        operation: Operation,
        options: RequestOptions,
    ) -> RequestResult<ReadResponse>;

    async fn get(&self, key: Key, options: RequestOptions) -> RequestResult<ReadResponse> {
        self.request(key, Operation::Get { one: options.fail_on_siblings }, options).await
    }

    async fn put(&self, key: Key, value: Bytes, options: RequestOptions) -> RequestResult<Receipt> {
        let operation = Operation::Put { value, ttl: options.ttl.map(Ttl::After) };
        self.request(key, operation, options).await.map(|reply| reply.receipt)
    }

    async fn delete(&self, key: Key, options: RequestOptions) -> RequestResult<Receipt> {
        self.request(key, Operation::Delete, options).await.map(|reply| reply.receipt)
    }

    async fn transact(
        &self,
        operations: Vec<(Key, Action)>,
        options: RequestOptions,
    ) -> RequestResult<ReadResponse> {
        let key = operations.first().map(|(key, _)| key.clone()).unwrap_or_default();
        self.request(key, Operation::Transact(operations), options).await
    }
}

impl NodeClient for Node {
    async fn request(
        &self,
        key: Key,
        operation: Operation,
        options: RequestOptions,
    ) -> RequestResult<ReadResponse> {
        with_permission_check(
            self,
            self.kv.call(Request { key, operation, options: options.into() }),
        )
        .await
    }
}
