//! The keyspace handle, and the macros that generate its request builders.

use std::sync::Arc;
use std::time::Duration;

use coterie_primitives::DEFAULT_KEYSPACE_NAME;
use coterie_primitives::error_code::{NOT_AVAILABLE, UNKNOWN_KEYSPACE};
use coterie_proto::v1;

use crate::call::{CallOptions, ClientCore, KeyspaceInfo};
use crate::error::{ClientError, Outcome, Result};
use crate::failover::LatencyClass;
use crate::options::{Consistency, Level, Mode};
use crate::retry::Idempotency;
use crate::routing::RequestScope;
use crate::stamped::{self, StampedCall};
use crate::transport::Call;

/// A handle to a keyspace, returned by [`Client::keyspace`](crate::Client::keyspace).
///
/// Cloning is cheap, and a handle can be used from many tasks concurrently.
///
/// A key is any non-empty byte string, such as a `&str`, a `String` or a `Vec<u8>`.
///
/// Most methods return a request builder. Set its options, then `.await` it or call `send()`. If a
/// write fails, [`ClientError::outcome`] reports whether it may have taken effect.
#[derive(Clone, Debug)]
pub struct Keyspace {
    pub(crate) core: Arc<ClientCore>,
    name: Arc<str>,
}

/// A request that a builder is still configuring.
#[derive(Clone, Debug)]
pub(crate) struct PendingCall<R> {
    pub(crate) keyspace: Keyspace,
    pub(crate) request: R,
    /// Whether the request is safe to retry in a quorum keyspace. This field is ignored for writes
    /// to a strong keyspace, because the Raft group deduplicates their retries.
    pub(crate) idempotency: Idempotency,
    /// Whether the read may be served by any replica. If `false`, a read from a strong keyspace is
    /// routed to the shard's leader.
    pub(crate) any_replica: bool,
    /// Whether the request may run at a local level if the keyspace is a quorum keyspace. This
    /// includes requests without a level, because the keyspace's default can change at any time.
    pub(crate) may_be_local: bool,
    pub(crate) timeout: Option<Duration>,
}

impl Keyspace {
    /// Returns the mode and the shards of the keyspace.
    pub(crate) async fn info(&self) -> Result<KeyspaceInfo> {
        self.core.lookup_keyspace(&self.name, self.core.deadline_from_timeout(None)).await
    }

    pub(crate) fn new(core: Arc<ClientCore>, name: String) -> Keyspace {
        Keyspace { core, name: name.into() }
    }

    /// Returns the name of the keyspace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Evicts the keyspace from the cache if `error` suggests that it was dropped, or recreated with
    /// another mode.
    fn evict_if_changed(&self, error: &ClientError) {
        let codes = [UNKNOWN_KEYSPACE, NOT_AVAILABLE];
        if error.outcome() != Outcome::Unknown && codes.contains(&error.code()) {
            self.core.keyspace_cache.remove(&self.name);
        }
    }

    pub(crate) fn new_call<C: Call>(&self, request: C) -> PendingCall<C> {
        let keyspace = self.clone();
        PendingCall {
            keyspace,
            request,
            idempotency: C::IDEMPOTENCY,
            any_replica: false,
            may_be_local: true,
            timeout: None,
        }
    }
}

impl<C: Call> PendingCall<C> {
    /// Sends a request that is not tied to one key, such as a list or a watch, to any node.
    pub(crate) async fn send_to_any_node(self) -> Result<C::Response> {
        let Keyspace { core, name } = &self.keyspace;
        let deadline = core.deadline_from_timeout(self.timeout);
        let info = core.lookup_keyspace(name, deadline).await?;
        let route = CallOptions::for_any_node(self.idempotency, deadline);
        let scope = info.scope_of_request(self.may_be_local);
        let is_list = self.idempotency == Idempotency::ReadOnly && !C::IS_STREAMING;
        // In a strong keyspace, a delay may be that of any shard's leader.
        let latency_class = (is_list && info.mode == Mode::Quorum).then_some(LatencyClass::List);
        let route = CallOptions { scope, keyspace_exists: info.is_new, latency_class, ..route };
        core.call(self.request, route).await
    }

    /// Sends a single-key request or a transaction.
    pub(crate) async fn send(self) -> Result<C::Response> {
        let route = self.route().await?;
        let result = self.keyspace.core.call(self.request, route).await;
        result.inspect_err(|error| self.keyspace.evict_if_changed(error))
    }

    /// Like [`Self::send`], for a put or a delete. In a quorum keyspace, it gets a stamp.
    pub(crate) async fn send_with_stamp(self) -> Result<C::Response>
    where
        C: StampedCall,
    {
        let route = self.route().await?;
        let Keyspace { core, name } = &self.keyspace;
        let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
        let result = if route.idempotency == Idempotency::Session || self.request.is_conditional() {
            core.call(self.request, route).await
        } else {
            stamped::send(core, name, self.request, route).await
        };
        result.inspect_err(|error| self.keyspace.evict_if_changed(error))
    }

    /// Looks up the keyspace, and determines how the request is routed and retried.
    async fn route(&self) -> Result<CallOptions> {
        let PendingCall { ref request, idempotency, any_replica, may_be_local, timeout, .. } =
            *self;
        let Keyspace { core, name } = &self.keyspace;
        if request.key().is_empty() {
            return Err(ClientError::invalid_argument("key", "must not be empty"));
        }
        let deadline = core.deadline_from_timeout(timeout);
        let info = core.lookup_keyspace(name, deadline).await?;
        // Only strong keyspaces have a leader to route to.
        let shard = info.shard_of(request.key()).filter(|_| !any_replica);
        // Every write to a strong keyspace is sent in a session. The Raft group uses the session to
        // deduplicate retries, so the write is safe to retry.
        let idempotency = match (info.mode, idempotency) {
            (Mode::Strong, Idempotency::NonIdempotent | Idempotency::Idempotent) => {
                Idempotency::Session
            }
            _ => idempotency,
        };
        let scope = info.scope_of_request(may_be_local);
        let is_read = idempotency == Idempotency::ReadOnly;
        let class = match (info.mode, scope) {
            (Mode::Quorum, RequestScope::Region) if is_read => LatencyClass::LocalRead,
            (Mode::Quorum, RequestScope::Region) => LatencyClass::LocalWrite,
            (Mode::Quorum, RequestScope::Cluster) if is_read => LatencyClass::QuorumRead,
            (Mode::Quorum, RequestScope::Cluster) => LatencyClass::QuorumWrite,
            (Mode::Strong, _) if any_replica => LatencyClass::StaleRead,
            (Mode::Strong, _) if is_read => LatencyClass::StrongRead,
            (Mode::Strong, _) => LatencyClass::StrongWrite,
        };
        let latency_class = (!C::MAY_BLOCK).then_some(class);
        let keyspace_exists = info.is_new;
        Ok(CallOptions { idempotency, shard, scope, keyspace_exists, latency_class, deadline })
    }
}

/// Converts a level to the value of a request's `level` field.
pub fn level_to_proto(level: Option<Level>) -> i32 {
    v1::Level::named(level.map_or("", Level::name)).into()
}

/// Converts a read consistency option to its protobuf enum value and a maximum staleness in
/// milliseconds, which is 0 except for stale reads.
pub(crate) fn consistency_to_proto(consistency: Option<Consistency>) -> (v1::Consistency, u64) {
    match consistency {
        None => (v1::Consistency::Unspecified, 0),
        Some(Consistency::Linearizable) => (v1::Consistency::Linearizable, 0),
        Some(Consistency::Lease) => (v1::Consistency::Lease, 0),
        Some(Consistency::Stale { max_staleness }) => {
            let ms = u64::try_from(max_staleness.as_millis()).unwrap_or(u64::MAX).max(1);
            (v1::Consistency::Stale, ms)
        }
    }
}

/// Generates a builder method that several request types share.
macro_rules! call_option {
    (key) => {
        fn for_key(keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Self {
            let mut builder = Self::new(keyspace);
            let fields = coterie_proto::KeyFields::new(key.as_ref());
            builder.call.request.key = fields.key;
            builder.call.request.key_bytes = fields.key_bytes;
            builder
        }
    };
    (range) => {
        /// Selects only the keys that start with `prefix`.
        pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
            self.call.request.prefix_bytes = bytes::Bytes::copy_from_slice(prefix.as_ref()).into();
            self
        }

        /// Selects only the keys from `start` on, including `start`.
        pub fn start(mut self, start: impl AsRef<[u8]>) -> Self {
            self.call.request.start_bytes = bytes::Bytes::copy_from_slice(start.as_ref()).into();
            self
        }

        /// Selects only the keys below `end`. In a listing, an empty `end` sets no bound.
        pub fn end(mut self, end: impl AsRef<[u8]>) -> Self {
            self.call.request.end_bytes = bytes::Bytes::copy_from_slice(end.as_ref()).into();
            self
        }
    };
    (level) => {
        /// Sets how many replicas must respond to a read or durably store a write. Quorum keyspaces
        /// only.
        pub fn level(mut self, level: impl Into<Option<Level>>) -> Self {
            let level = level.into();
            self.call.may_be_local = level.is_none_or(Level::is_local);
            self.call.request.level = $crate::keyspace::level_to_proto(level);
            self
        }
    };
    (read_quorum) => {
        /// Sets the read quorum (R), overriding [`level`](Self::level). Quorum keyspaces only.
        pub fn read_quorum(mut self, read_quorum: impl Into<Option<u32>>) -> Self {
            self.call.request.read_quorum = read_quorum.into().unwrap_or(0);
            self
        }
    };
    (read_context) => {
        /// Requires the result to be at least as new as a version that was seen earlier.
        ///
        /// Pass a [`Value::version`] or [`Receipt::version`] of the same key. At any consistency
        /// level, the read then returns that version or a newer one, or fails with
        /// `context_not_reached`. Passing the version of your last write gives read-your-writes
        /// consistency. Passing the version of your last read gives monotonic reads.
        ///
        /// In a keyspace that merges concurrent writes, pass [`Receipt::context`] instead.
        pub fn context(mut self, context: impl Into<String>) -> Self {
            self.call.request.context = context.into();
            self
        }
    };
    (consistency) => {
        /// Sets the read consistency. Defaults to linearizable. Strong keyspaces only.
        ///
        /// Stale reads are spread over the nearest nodes. Other single-key reads go to the shard's
        /// leader.
        pub fn consistency(mut self, consistency: impl Into<Option<Consistency>>) -> Self {
            let (level, ms) = $crate::keyspace::consistency_to_proto(consistency.into());
            self.call.any_replica = level == v1::Consistency::Stale;
            self.call.request.consistency = level.into();
            self.call.request.max_staleness_ms = ms;
            self
        }
    };
    (write_quorum) => {
        /// Sets the write quorum (W), overriding [`level`](Self::level). Quorum keyspaces only.
        pub fn write_quorum(mut self, write_quorum: impl Into<Option<u32>>) -> Self {
            self.call.request.write_quorum = write_quorum.into().unwrap_or(0);
            self
        }
    };
    (sloppy) => {
        /// Sets whether fallback replicas count toward the write quorum. Defaults to the node's
        /// setting. Quorum keyspaces only.
        pub fn sloppy(mut self, sloppy: impl Into<Option<bool>>) -> Self {
            self.call.request.sloppy = sloppy.into();
            self
        }
    };
    (write_context) => {
        /// Sets the causal context of the write. The context identifies the earlier writes that
        /// this write supersedes.
        ///
        /// To order this write after an earlier read or write of the key, pass the version from
        /// that request's receipt. In a keyspace that merges concurrent writes, pass the context
        /// from the receipt of a read instead. The write then replaces the values that the read
        /// returned.
        pub fn context(mut self, context: impl Into<String>) -> Self {
            self.call.request.context = context.into();
            self
        }
    };
    (only_if) => {
        /// Applies the write only if `condition` holds (compare-and-set). Strong keyspaces only.
        ///
        /// Otherwise the request fails with [`crate::ClientError::ConditionFailed`], which
        /// includes the current state of the key.
        pub fn only_if(mut self, condition: impl Into<Option<Condition>>) -> Self {
            let condition: Option<Condition> = condition.into();
            self.call.request.condition = condition.map(Into::into);
            self
        }
    };
    (ttl) => {
        /// Sets the key's time to live, as a [`Duration`](std::time::Duration) or as
        /// [`Ttl::Never`](crate::Ttl::Never). Defaults to
        /// [`Ttl::Unspecified`](crate::Ttl::Unspecified).
        pub fn ttl(mut self, ttl: impl Into<$crate::options::Ttl>) -> Self {
            let ttl: $crate::options::Ttl = ttl.into();
            self.call.request.ttl_ms = ttl.milliseconds();
            self.call.request.no_ttl = ttl == $crate::options::Ttl::Never;
            self
        }
    };
    (expires_at) => {
        /// Sets the key's expiry time in Unix milliseconds, instead of a [`ttl`](Self::ttl). The write
        /// is rejected if that time is more than a day ago, and by a node of version 0.1.0.
        pub fn expires_at_ms(mut self, expires_at_ms: impl Into<Option<u64>>) -> Self {
            self.call.request.expires_at_ms = expires_at_ms.into();
            self
        }
    };
    (idempotent) => {
        /// Allows sending the write again when an attempt is overdue or its outcome is unknown.
        ///
        /// Puts and deletes in last-write-wins keyspaces, and all writes to strong keyspaces, do not
        /// need this option. They are always retried, and take effect at most once. With it, a put or delete
        /// that races with another writer may be applied twice instead of failing as `superseded`.
        ///
        /// For other writes, a node may apply an abandoned attempt after this call has returned. It
        /// can then undo a later write, **even one by this client**, or add a duplicate sibling. Use
        /// this option where that is harmless.
        pub fn idempotent(mut self, idempotent: bool) -> Self {
            self.call.idempotency =
                if idempotent { Idempotency::Idempotent } else { Idempotency::NonIdempotent };
            self
        }
    };
}
pub(crate) use call_option;

/// Generates request builders that can be awaited directly or sent with `send()`.
///
/// Each entry has the form `Builder(RequestMessage options...) => Output = convert;`. Each option
/// names a builder method that `call_option!` generates. `convert` maps the response message to the
/// output. If `= convert` is omitted, `send` must be implemented by hand.
macro_rules! builders {
    ($(
        $(#[$attribute:meta])*
        $name:ident($request:ident $($option:ident)*) => $output:ty $(= $convert:expr)?;
    )*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        #[must_use = "a request does nothing until it is awaited"]
        pub struct $name {
            call: $crate::keyspace::PendingCall<v1::$request>,
        }

        impl $name {
            fn new(keyspace: &Keyspace) -> Self {
                let name = keyspace.name().to_owned();
                let request = v1::$request { keyspace: name, ..Default::default() };
                Self { call: keyspace.new_call(request) }
            }

            $($crate::keyspace::call_option!($option);)*

            /// Sets the timeout of the call, including all retries and backoff.
            ///
            /// For a list, it applies to each page, and for a range delete to each batch. For a
            /// watch, it applies to establishing the watch and to each reconnection.
            pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
                self.call.timeout = Some(timeout);
                self
            }

            $(
                /// Sends the request. Awaiting the builder has the same effect.
                ///
                /// # Errors
                /// Returns a [`ClientError`](crate::ClientError) if the request fails. The method
                /// that created this builder lists the specific errors.
                pub async fn send(self) -> $crate::error::Result<$output> {
                    self.call.send().await.map($convert)
                }
            )?
        }

        impl std::future::IntoFuture for $name {
            type Output = $crate::error::Result<$output>;
            type IntoFuture = std::pin::Pin<Box<dyn Future<Output = Self::Output> + Send>>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.send())
            }
        }
    )*};
}
pub(crate) use builders;
