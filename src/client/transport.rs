//! Connections to nodes, and the [`Call`] trait that describes each request type.
//!
//! Each connection records whether it was ever established. If the connection was never
//! established, no request was sent over it, so a failed request can be reported as not attempted.

mod liveness;

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_primitives::credentials::has_credentials;
use coterie_proto::{LEADER_HEADER, MAX_RESPONSE_BYTES_HEADER, v1};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use self::liveness::{
    InputCounter, MonitoredConnector, MonitoredStreams, PING_INTERVAL, PING_TIMEOUT,
};
use crate::clock::Deadline;
use crate::cluster_pin::ClusterPin;
use crate::error::{AttemptError, ClientError, ErrorSource, Result};
use crate::messages::{
    EncodedRequest, PassthroughCodec, RawResponse, RawStream, strip_field_header,
};
use crate::pipeline::{MAX_RESPONSE_BYTES, NodeResponse, Pipeline};
use crate::relay::Relay;
use crate::retry::Idempotency;
use crate::tls::Connector;

/// How long to wait for a connection to a node to be established before the client tries another
/// node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same limit for a relayed connection. It includes the time that the relaying node waits for
/// its own connection to the member.
const RELAYED_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The input that is buffered for a streaming response while the application does not read it.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The largest window that HTTP/2 allows. Unread input also occupies the window of its connection,
/// so a smaller one would let a few unread streams block all others.
const STREAMS_CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Maximum size of a pipelined request. A larger one would delay the other calls and gain little
/// from pipelining.
const MAX_PIPELINED_BYTES: usize = 128 << 10;

/// Returns whether a request is sent on the pipeline stream of a node that supports it.
pub(crate) fn is_pipelined(request: &EncodedRequest) -> bool {
    request.can_pipeline() && !is_large(request)
}

/// Returns whether a request is so large that its upload may take most of the timeout.
pub(crate) fn is_large(request: &EncodedRequest) -> bool {
    request.field.len() > MAX_PIPELINED_BYTES
}

/// The connections to one address.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: Arc<str>,
    calls: CountedChannel,
    /// Carries the streaming responses, such as watches. The application may leave them unread,
    /// which must not block its calls.
    streaming: CountedChannel,
    /// The authentication token that is sent with every request, if the client has one.
    token: Option<BearerToken>,
    cluster: ClusterPin,
    /// The connect count of `calls` when the client found that the node does not support
    /// pipelining, or 0 if that has not happened. Requests use unary calls as long as this field
    /// equals that count, so pipelining is tried again after a reconnect.
    unary_only_at_connect_count: AtomicUsize,
    streams: Mutex<PipelineStreams>,
}

/// An HTTP/2 connection that is established on first use.
#[derive(Debug)]
struct CountedChannel {
    channel: Channel,
    connect_count: Arc<AtomicUsize>,
    input: InputCounter,
}

impl CountedChannel {
    /// Returns how often the connection has been established. While that is 0, no request can have
    /// reached the node.
    fn connect_count(&self) -> usize {
        self.connect_count.load(Ordering::Acquire)
    }
}

/// A connection's current pipeline stream, and the tasks that receive responses on its streams.
#[derive(Debug, Default)]
struct PipelineStreams {
    current: Option<Arc<Pipeline>>,
    /// One task per pipeline stream. Each task receives the responses on its stream. The tasks are
    /// aborted when the connection is dropped.
    receivers: JoinSet<()>,
}

impl Connection {
    /// Creates a connection that is established on first use and re-established after a failure.
    ///
    /// If `relay_to` names a member, the node at `address` relays the connection to that member.
    pub(crate) fn new(
        address: &str,
        tls: Option<Arc<ClientConfig>>,
        token: Option<BearerToken>,
        cluster: ClusterPin,
        relay_to: Option<String>,
    ) -> Connection {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .expect("invariant: the address was validated or is a socket address")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            // When a response arrives for a call that was canceled, the client resets that HTTP/2
            // stream. By default, too many such resets close the whole connection, so remove that
            // limit.
            .http2_max_local_error_reset_streams(None);
        let relay = relay_to.map(|node| {
            let connector =
                Connector { tls: tls.clone(), connect_count: Arc::default(), relay: None };
            let mut request = Request::new(());
            add_token(&mut request, token.as_ref());
            let loopback_only = token.is_some() && tls.is_none();
            Relay {
                channel: endpoint.connect_with_connector_lazy(MonitoredConnector(
                    connector,
                    InputCounter::default(),
                )),
                metadata: request.into_parts().0,
                first_request: v1::RelayRequest { node, loopback_only, data: Bytes::new() },
            }
        });
        let timeout = if relay.is_some() { RELAYED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let endpoint = endpoint.connect_timeout(timeout);
        let open = |endpoint: &Endpoint| {
            let input = InputCounter::default();
            let connect_count = Arc::new(AtomicUsize::new(0));
            let tls = tls.clone();
            let relay = relay.clone();
            let connector = Connector { tls, connect_count: connect_count.clone(), relay };
            let connector = MonitoredConnector(connector, input.clone());
            let channel = endpoint.connect_with_connector_lazy(connector);
            CountedChannel { channel, connect_count, input }
        };
        let calls = open(&endpoint);
        let streaming = open(
            &endpoint
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(STREAMS_CONNECTION_WINDOW_BYTES),
        );
        let unary_only_at_connect_count = AtomicUsize::new(0);
        let streams = Mutex::default();
        Connection {
            address: address.into(),
            calls,
            streaming,
            token,
            cluster,
            unary_only_at_connect_count,
            streams,
        }
    }

    /// Returns the counter of the input of calls. It excludes streaming responses, which can come from
    /// another node if the address is that of a load balancer.
    pub(crate) fn call_input(&self) -> &InputCounter {
        &self.calls.input
    }

    fn channel_for(&self, request: &EncodedRequest) -> &CountedChannel {
        if request.is_streaming { &self.streaming } else { &self.calls }
    }

    /// Sends the request once, and waits for the response for `timeout`, or until the call's `deadline`
    /// while data keeps arriving. The node enforces `timeout` too, if the deadline is sent to it.
    pub(crate) async fn send_with_timeout(
        &self,
        request: &EncodedRequest,
        timeout: Duration,
        deadline: Deadline,
    ) -> Result<NodeResponse, AttemptError> {
        let mut response = pin!(self.send(request, deadline.is_sent_to_node.then_some(timeout)));
        // The responses to earlier requests arrive in the first half, even if the node then freezes.
        let mut result = tokio::time::timeout(timeout / 2, &mut response).await;
        while result.is_err() && !deadline.remaining().is_zero() {
            let has_data = self.channel_for(request).input.watch_for_data();
            let period = (timeout / 2).min(deadline.remaining());
            result = tokio::time::timeout(period, &mut response).await;
            if !has_data() {
                break;
            }
        }
        let error = match result {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => error,
            Err(_elapsed) => AttemptError::timed_out(),
        };
        // If no connection was ever established, the request cannot have been sent.
        let (source, message) = match error.source {
            ErrorSource::NoResponse if self.channel_for(request).connect_count() == 0 => {
                (ErrorSource::NoConnection, "timed out while connecting".to_owned())
            }
            ErrorSource::NoResponse => {
                let message = format!("no response from {}: {}", self.address, error.message);
                (ErrorSource::NoResponse, message)
            }
            source => (source, error.message),
        };
        Err(AttemptError { source, message, ..error })
    }

    /// Sends the request on the pipeline stream if possible, passing `timeout` to the node.
    async fn send(
        &self,
        request: &EncodedRequest,
        timeout: Option<Duration>,
    ) -> Result<NodeResponse, AttemptError> {
        let mut was_unimplemented = false;
        while is_pipelined(request)
            && let Some(stream) = self.pipeline_stream()
        {
            match stream.submit(request.field.clone(), timeout).await {
                Some(Err(error)) if error.code == Code::Unimplemented => {
                    was_unimplemented = true;
                    break;
                }
                Some(response) => return response,
                // The pipeline stream closed before it accepted the request, so loop to open a new
                // stream.
                None => {}
            }
        }
        // Boxed, so that the future of a pipelined call does not include this much larger one.
        let response = Box::pin(self.send_unary(request, timeout)).await;
        // If the node knows the method, it is pipelining that it lacks. Keep to unary calls.
        if was_unimplemented && !response.as_ref().is_err_and(|it| it.code() == Code::Unimplemented)
        {
            self.unary_only_at_connect_count.store(self.calls.connect_count(), Ordering::Relaxed);
        }
        response.map_err(|status| AttemptError::from_status(&status))
    }

    /// Returns the open pipeline stream, opening one if necessary. Returns `None` if the node does
    /// not support pipelining.
    fn pipeline_stream(&self) -> Option<Arc<Pipeline>> {
        let connect_count = self.calls.connect_count();
        if connect_count > 0
            && self.unary_only_at_connect_count.load(Ordering::Relaxed) == connect_count
        {
            return None;
        }
        let mut streams = self.streams.lock();
        if let Some(last) = streams.current.as_ref().filter(|last| last.accepts_calls()) {
            return Some(last.clone());
        }
        while streams.receivers.try_join_next().is_some() {}
        let stream = Arc::new(Pipeline::default());
        let request = self.request_with_metadata(());
        let running = stream.clone().run(self.calls.channel.clone(), request, self.cluster.clone());
        streams.receivers.spawn(running);
        streams.current = Some(stream.clone());
        Some(stream)
    }

    /// Sends a request as an ordinary unary gRPC call instead of on the pipeline stream.
    async fn send_unary(
        &self,
        request: &EncodedRequest,
        timeout: Option<Duration>,
    ) -> Result<NodeResponse, Status> {
        let channel = self.channel_for(request).channel.clone();
        let channel = MonitoredStreams { channel, is_streaming: request.is_streaming };
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(request.path);
        let mut message = self.request_with_metadata(strip_field_header(request.field.clone()));
        if let Some(timeout) = timeout {
            message.set_timeout(timeout);
        }
        let (metadata, reply) = if request.is_streaming {
            let response = grpc.server_streaming(message, path, PassthroughCodec).await?;
            let (metadata, stream, _) = response.into_parts();
            (metadata, RawResponse::Stream(RawStream(Box::new(stream))))
        } else {
            let (metadata, message, _) =
                grpc.unary(message, path, PassthroughCodec).await?.into_parts();
            (metadata, RawResponse::Message(message))
        };
        self.cluster.check_response(&metadata)?;
        Ok((leader_from_metadata(&metadata), reply))
    }

    fn request_with_metadata<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        add_token(&mut request, self.token.as_ref());
        self.cluster.add_to(&mut request);
        request.metadata_mut().insert(MAX_RESPONSE_BYTES_HEADER, MAX_RESPONSE_BYTES.into());
        request
    }
}

fn leader_from_metadata(metadata: &MetadataMap) -> Option<Bytes> {
    metadata.get(LEADER_HEADER).map(|leader| Bytes::copy_from_slice(leader.as_encoded_bytes()))
}

/// A token as the value of an `authorization` header. `Debug` output redacts it.
pub type BearerToken = AsciiMetadataValue;

/// Converts a token to an `authorization` header value.
///
/// # Errors
/// Returns [`ClientError::Invalid`] if the token contains characters that are not allowed in a
/// header.
pub fn bearer_token(token: &str) -> Result<BearerToken> {
    let value = format!("Bearer {}", token.trim()).parse();
    let problem =
        "contains invalid characters; use it exactly as `coterie token create` printed it";
    let mut value: BearerToken =
        value.map_err(|_| ClientError::invalid_argument("token", problem))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Adds the `authorization` header to a request, if there is a token.
pub fn add_token<T>(request: &mut Request<T>, token: Option<&BearerToken>) {
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
}

/// Validates a node address and normalizes it to `host:port`.
///
/// Set `sends_plaintext_secret` if the client would send a token without TLS. Only loopback
/// addresses are accepted then.
///
/// # Errors
/// Returns [`ClientError::Invalid`] if the address is malformed or is not accepted.
pub fn validate_address(node: &str, sends_plaintext_secret: bool) -> Result<String> {
    if has_credentials(node) {
        let problem = "an address must not contain credentials; use host:port, and pass a token";
        return Err(ClientError::invalid_argument("nodes", problem));
    }
    let address = node.trim().trim_start_matches("http://").trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let authority: Option<http::uri::Authority> = address.parse().ok();
    match (port, authority) {
        (Some(_), Some(_)) if sends_plaintext_secret && !is_loopback(address) => {
            let problem = format!(
                "required to send a token to {address}, because tokens are never sent to another \
                 machine in plaintext; specify the cluster's CA certificate file"
            );
            Err(ClientError::invalid_argument("ca", problem))
        }
        (Some(_), Some(_)) => Ok(address.to_owned()),
        _ => Err(ClientError::invalid_argument(
            "nodes",
            format!("invalid address {node:?}; use host:port, such as 127.0.0.1:7400"),
        )),
    }
}

/// Returns whether `node`, given as `host:port`, is a loopback address. Plaintext traffic to such
/// an address cannot be intercepted on the network.
pub(crate) fn is_loopback(node: &str) -> bool {
    let host = node.rsplit_once(':').map_or(node, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// A request message of the [`v1`] API, which [`Admin::send`](crate::Admin::send) can send.
///
/// This trait is sealed: it cannot be implemented outside this crate.
pub trait Call: Send + Sync + 'static {
    /// The response type.
    type Response: Send + 'static;

    /// The gRPC method, as `/service/method`.
    #[doc(hidden)]
    const PATH: &'static str;

    /// The number of the field that carries this request in the protobuf message `AnyRequest`, or 0
    /// if the request cannot be pipelined.
    #[doc(hidden)]
    const FIELD: u8 = 0;

    /// Whether the response is a stream.
    #[doc(hidden)]
    const IS_STREAMING: bool = false;

    /// Whether the request is safe to retry when it carries no session ID and sequence number, in
    /// which case the node cannot detect a duplicate.
    #[doc(hidden)]
    const IDEMPOTENCY: Idempotency = Idempotency::NonIdempotent;

    /// Whether the request needs a long timeout. This is the case for backup requests that may scan
    /// the files of many backups.
    #[doc(hidden)]
    const IS_SLOW: bool = false;

    /// Whether the request may wait for other requests, so that its latency says nothing about the
    /// health of the node.
    #[doc(hidden)]
    const MAY_BLOCK: bool = false;

    /// Returns the key that determines the shard to which the request is routed. For a
    /// transaction, this is the key of the first operation.
    #[doc(hidden)]
    fn key(&self) -> &[u8] {
        &[]
    }

    /// Attaches a session ID and sequence number, which let a strong keyspace deduplicate retries
    /// of a write. Does nothing for request types without a session field.
    #[doc(hidden)]
    fn set_session(&mut self, _session: v1::Session) {}

    /// Applies `protect_expiry` to each write that can have an expiry time.
    #[doc(hidden)]
    fn protect_expiries(&mut self) {}

    /// Encodes the request as field [`Self::FIELD`] of `AnyRequest`.
    #[doc(hidden)]
    fn encode(&self) -> Bytes;

    /// Decodes the response, or returns `None` if it is malformed.
    #[doc(hidden)]
    fn decode_response(reply: RawResponse) -> Option<Self::Response>;
}

/// Object-safe view of a [`Call`], so that the retry loop need not be generic.
pub(crate) trait ErasedCall: Send {
    /// Encodes the request for sending. If `session` is given, it is stored in the request first.
    fn encode_with_session(&mut self, session: Option<v1::Session>) -> EncodedRequest;
}

impl<C: Call> ErasedCall for C {
    fn encode_with_session(&mut self, session: Option<v1::Session>) -> EncodedRequest {
        session.into_iter().for_each(|session| self.set_session(session));
        self.protect_expiries();
        EncodedRequest { path: C::PATH, is_streaming: C::IS_STREAMING, field: self.encode() }
    }
}

/// Makes a node that would ignore a write's `expires_at_ms` reject the write, by adding a TTL of 0.
/// Only a node that knows the field accepts that TTL with it.
pub(crate) fn protect_expiry(
    expires_at_ms: Option<u64>,
    ttl_ms: &mut Option<u64>,
    no_ttl: &mut bool,
) {
    if expires_at_ms.is_some() {
        // A write that also has a real TTL must remain invalid.
        *no_ttl |= ttl_ms.replace(0).is_some_and(|ms| ms > 0);
    }
}

/// Expands to one optional constant or method of a `Call` implementation. A keyword selects the
/// item: for example, `slow` expands to `const IS_SLOW: bool = true`.
macro_rules! part {
    (reads) => {
        const IDEMPOTENCY: $crate::retry::Idempotency = $crate::retry::Idempotency::ReadOnly;
    };
    (idempotent) => {
        const IDEMPOTENCY: $crate::retry::Idempotency = $crate::retry::Idempotency::Idempotent;
    };
    (slow) => {
        const IS_SLOW: bool = true;
    };
    (blocks) => {
        const MAY_BLOCK: bool = true;
    };
    (streams) => {
        const IS_STREAMING: bool = true;
    };
    (key) => {
        fn key(&self) -> &[u8] {
            coterie_proto::select_key(&self.key, &self.key_bytes)
        }
    };
    (operations) => {
        fn key(&self) -> &[u8] {
            let Some(first) = self.operations.first() else { return &[] };
            coterie_proto::select_key(&first.key, &first.key_bytes)
        }
    };
    (writes) => {
        fn key(&self) -> &[u8] {
            let Some(first) = self.writes.first() else { return &[] };
            coterie_proto::select_key(&first.key, &first.key_bytes)
        }
    };
    (expiry) => {
        fn protect_expiries(&mut self) {
            let Self { expires_at_ms, ttl_ms, no_ttl, .. } = self;
            $crate::transport::protect_expiry(*expires_at_ms, ttl_ms, no_ttl);
        }
    };
    (item_expiries) => {
        fn protect_expiries(&mut self) {
            for v1::BatchPutItem { expires_at_ms, ttl_ms, no_ttl, .. } in &mut self.items {
                $crate::transport::protect_expiry(*expires_at_ms, ttl_ms, no_ttl);
            }
        }
    };
    (session) => {
        fn set_session(&mut self, session: v1::Session) {
            self.session = Some(session);
        }
    };
}
pub(crate) use part;

/// Implements [`Call`] for the request messages of one gRPC service.
///
/// Each entry has the form `Request => Response, Method [field] [keywords];`. `field` is the
/// request's field number in the protobuf message `AnyRequest`, if the request can be pipelined.
/// Each keyword, such as `slow`, overrides one default of the trait (see `part!`).
macro_rules! calls {
    ($service:literal:
    $($request:ident => $response:ty, $method:ident $($field:literal)? $($part:ident)*;)*) => {
        $(
            impl $crate::transport::Call for v1::$request {
                type Response = $response;

                const PATH: &'static str = concat!("/", $service, "/", stringify!($method));

                $(const FIELD: u8 = $field;)?

                $($crate::transport::part!($part);)*

                fn encode(&self) -> bytes::Bytes {
                    $crate::messages::encode_field(Self::FIELD, self)
                }

                fn decode_response(reply: $crate::messages::RawResponse) -> Option<Self::Response> {
                    $crate::messages::FromResponse::from_response(reply)
                }
            }
        )*

        /// The request name, method and `AnyRequest` field number (or 0) of each call in this
        /// module.
        #[cfg(test)]
        pub(crate) const CALLS: &[(&str, &str, u8)] = &[$((
            stringify!($request),
            <v1::$request as $crate::transport::Call>::PATH,
            <v1::$request as $crate::transport::Call>::FIELD,
        )),*];
    };
}
pub(crate) use calls;
