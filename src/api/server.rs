//! Serves gRPC, HTTP and the Redis protocol on one port.
//!
//! The `Kv` service is the hot path. Its requests go from hyper to the service after a single path
//! comparison, bypassing all routers and layers. All other gRPC and HTTP requests go through the
//! axum router.
//!
//! Data requests (those that read or write keys) share a memory budget and a connection limit.
//! Admin requests have a small separate memory budget. They and health checks may also use a few
//! connections beyond the limit. Denied requests, and requests to endpoints that need no
//! authentication, count against the port's budget for unauthenticated clients instead (see
//! [`coterie_net::connections`]), so that they cannot starve authenticated users.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::HttpBody;
use axum::http::{HeaderValue, Method, Request, StatusCode, Version, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use coterie_core::kv::RequestError;
use coterie_core::kv::idempotency::IDEMPOTENCY_KEY_HEADER;
use coterie_core::types::trace::TraceParent;
use coterie_net::bodies::{
    BodyLimits, DroppedResponse, LimitExceeded, LimitedBody, MessageConsumedSignal, ReadOnlyMarker,
    ResponseFuture, ResponseLimits, ServiceFuture, is_grpc,
};
use coterie_net::budget::{ByteBudget, MAX_SMALL_MESSAGE_BYTES};
use coterie_net::connections::ConnectionState;
use coterie_net::connections::port::{
    self, ConnectionHandler, HttpServerBuilder, RedisClient, RedisFuture,
};
use coterie_net::cpu_time::CheckedExecutor;
use coterie_net::peer::enrollment::{decode_certificate_request, enrollment_result_to_response};
use coterie_net::proto::peer_server::{Peer, PeerServer};
use coterie_net::proto::{EnrollReply, EnrollRequest};
use coterie_net::tls::PortKind;
use coterie_net::tls::peer_certificate::PeerCertificate;
use coterie_node::config::Limits;
use coterie_node::context::slots::Slots;
use coterie_node::frontend::admission::{
    check_connection_limit, memory_budget_exhausted_error, request_memory_error,
    response_dropped_error,
};
use coterie_node::frontend::callers::{
    authenticate_connection, identify_caller, log_denied_request,
};
use coterie_node::service::Node;
use coterie_proto::v1::admin_server::AdminServer;
use coterie_proto::v1::kv_server::KvServer;
use coterie_proto::{CLUSTER_ID_HEADER, v1};
use coterie_redis::RedisServer;
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use tokio::net::TcpListener;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic_health::pb::health_server::HealthServer;

use crate::admin::AdminService;
use crate::auth::AccessRequirement;
use crate::cluster_id::check_requested_cluster;
use crate::codec::invalid;
use crate::deadline::grpc_method;
use crate::error::error_to_status;
use crate::health::{self, HealthService};
use crate::hosts::find_disallowed_host;
use crate::http::HttpError;
use crate::kv::KvService;
use crate::messages::{ElementMemory, MessageLimits, MessageReader, STREAM_WINDOW_BYTES};
use crate::rejections::record_rejection;
use crate::unary::UnaryMethod;
use crate::{audit, auth, batch, http, idle_streams, pipeline, relay};

/// The request path of the gRPC method `Watch`.
const WATCH_PATH: &str = "/coterie.v1.Kv/Watch";

/// Grace period for open connections at shutdown. It is longer than the default request timeout and
/// shorter than the ten seconds after which container runtimes kill the process.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(5);
/// Maximum concurrent requests per HTTP/2 connection, in addition to `--max-watches`. Hyper's
/// default of 200 would throttle a busy client.
const MAX_STREAMS_PER_CONNECTION: u32 = 1024;
/// Maximum number of HTTP/2 streams per connection that the client may reset before the node has
/// accepted them.
///
/// Beyond this limit the connection is closed and all its other requests are lost. The limit is
/// high because, while a node stalls briefly, a normal client may cancel and retry each of its open
/// requests a few times. Only a deliberate flood should exceed it. Each reset stream uses about 2
/// KiB.
const MAX_PENDING_RESETS: usize = 4 * MAX_STREAMS_PER_CONNECTION as usize;
/// HTTP/2 flow-control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Idle time after which the server sends an HTTP/2 keep-alive ping.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Time to wait for the response to a keep-alive ping. It is long because the ping waits behind the
/// responses to a slow client. TCP alone would keep a frozen client, whose kernel still responds.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time that an HTTP/1 client may take to send the request headers. Also limits the idle time
/// between requests.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum size of an HTTP/1 request line and headers, not counting the key in the URL path. The
/// value equals hyper's header limit for HTTP/2.
const MAX_HEAD_BYTES: usize = 16 << 10;
/// Maximum number of bytes that one byte of a key occupies in a URL path. Percent-encoding expands
/// a byte to three, as in `%00`.
const MAX_PATH_BYTES_PER_BYTE: usize = 3;
/// Maximum memory that in-flight admin requests and their responses may use in total.
const MAX_ADMIN_BYTES: usize = 16 << 20;
/// Maximum size of one request to an endpoint that needs no authentication. Such a request holds
/// only a login code or a new node's certificate request.
const MAX_PUBLIC_REQUEST_BYTES: usize = 16 << 10;

/// Serves all client protocols until `shutdown` resolves and the connections have drained.
///
/// # Errors
/// Fails if the embedded descriptors for gRPC reflection cannot be decoded.
pub async fn serve(
    listener: TcpListener,
    node: Arc<Node>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let dispatch = Arc::new(RequestRouter::new(Arc::clone(&node))?);
    let on_shutdown = async {
        shutdown.await;
        // Close the watch streams, which would otherwise keep their connections open during
        // shutdown. They are already closed if the node was drained first.
        node.watches.set_closed(true);
    };
    let protocol = configure_http(node.limits());
    let listener_tls = (Arc::clone(&node.tls), PortKind::Clients);
    port::serve(
        listener,
        &node.clients,
        protocol,
        dispatch,
        listener_tls,
        on_shutdown,
        MAX_DRAIN_TIME,
    )
    .await;
    Ok(())
}

/// Configures the HTTP/1 and HTTP/2 limits and timeouts.
fn configure_http(limits: &Limits) -> HttpServerBuilder {
    let max_watches = u32::try_from(limits.max_watches).unwrap_or(u32::MAX);
    let mut protocol = HttpServerBuilder::new(CheckedExecutor);
    protocol
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES + MAX_PATH_BYTES_PER_BYTE * limits.max_key_bytes);
    protocol
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS_PER_CONNECTION.saturating_add(max_watches))
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    protocol
}

/// Routes each request to a service by its path.
struct RequestRouter {
    node: Arc<Node>,
    kv: KvServer<KvService>,
    /// Handles all gRPC and HTTP requests that are not for the `Kv` service.
    fallback: Router,
    /// Memory, size and time limits on the bodies of requests that read or write keys.
    data: Arc<BodyLimits>,
    /// Memory, size and time limits on the bodies of admin requests.
    admin: Arc<BodyLimits>,
    /// Size and time limits on the bodies of requests that need no authentication. The port limits
    /// their memory.
    public: Arc<BodyLimits>,
    /// The limits on the decoded size of gRPC requests, by path.
    message_limits: BTreeMap<String, Arc<MessageLimits>>,
    redis: Arc<RedisServer>,
}

impl RequestRouter {
    fn new(node: Arc<Node>) -> io::Result<Self> {
        let max_bytes = batch::max_request_bytes(node.limits());
        let kv = KvServer::new(KvService { node: Arc::clone(&node) });
        // Each message has already passed the limit of its own method in `message_limits`.
        let kv = kv.max_decoding_message_size(max_bytes.max(crate::elements::MAX_LOAD_BYTES));
        let limits = |budget, max_request_bytes| {
            Arc::new(BodyLimits {
                port: Arc::clone(&node.clients),
                budget,
                max_request_bytes,
                max_request_time: node.limits().max_request_timeout,
                reject: status_for_exceeded_body_limit,
            })
        };
        Ok(RequestRouter {
            kv,
            // Set no size limit here. Each protocol enforces its own request size limit, so that
            // its error message can name the limit that was exceeded.
            data: limits(Arc::clone(&node.clients.pending), usize::MAX),
            admin: limits(ByteBudget::new(MAX_ADMIN_BYTES), usize::MAX),
            public: limits(ByteBudget::unlimited(), MAX_PUBLIC_REQUEST_BYTES),
            message_limits: MessageLimits::by_path(node.limits()).map_err(io::Error::other)?,
            fallback: fallback_router(Arc::clone(&node))?,
            redis: Arc::new(RedisServer::new(Arc::clone(&node))),
            node,
        })
    }

    /// Returns an error response if the request may be the result of DNS rebinding. A node that
    /// requires TLS needs no such check, because the browser verifies its certificate.
    fn reject_foreign_host<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        if self.node.tls.is_required() {
            return None;
        }
        let host = find_disallowed_host(request, &self.node.config.allowed_hosts)?;
        let message = format!(
            "host {host:?} is not allowed, because this node does not require TLS; connect by IP \
             address, or add the host name to the node's --allowed-hosts"
        );
        if is_grpc(request.headers()) {
            return Some(error_to_status(RequestError::Rejected { reason: message }).into_http());
        }
        let error = HttpError::new(StatusCode::FORBIDDEN, "host_not_allowed", message);
        Some(error.into_response().map(Body::new))
    }

    /// Passes a request to its service, with `limits` applied to its body. For a gRPC message with
    /// repeated fields, also limits the decoded size and reserves memory for it.
    fn call_service(&self, request: Request<Incoming>, limits: &Arc<BodyLimits>) -> ServiceFuture {
        let (head, body) = LimitedBody::wrap(request, limits, None).into_parts();
        let is_kv = is_service_path(KvServer::<KvService>::NAME, head.uri.path());
        let message_limits = self.message_limits.get(head.uri.path());
        let call = |request: Request<Body>| match is_kv {
            true => self.kv.clone().call(request),
            false => self.route_to_http_router(request, &limits.budget),
        };
        let Some(message_limits) = message_limits else {
            return call(Request::from_parts(head, Body::new(body)));
        };
        let memory = ElementMemory::new(&limits.budget);
        let reader = MessageReader::new(body, message_limits);
        if let Some(method) = UnaryMethod::for_path(head.uri.path()) {
            let head = Request::from_parts(head, ());
            return method.serve(Arc::clone(&self.node), head, reader, memory);
        }
        let memory = Arc::new(memory);
        let body = reader.into_body(Arc::clone(&memory));
        let reply = call(Request::from_parts(head, body));
        Box::pin(async move {
            let _memory = memory;
            reply.await
        })
    }

    /// Sends a request through the axum router, and replaces the response with an error if it does
    /// not fit in `budget` and the request has changed nothing.
    fn route_to_http_router(
        &self,
        request: Request<Body>,
        budget: &Arc<ByteBudget>,
    ) -> ServiceFuture {
        let is_read_only = matches!(*request.method(), Method::GET | Method::HEAD);
        let pending = self.fallback.clone().call(request);
        let budget = Arc::clone(budget);
        Box::pin(async move {
            let response = pending.await?;
            let bytes = response.body().size_hint().exact().unwrap_or(0);
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            // A failed condition returns the current value, for which no memory is reserved.
            let is_large_rejection =
                bytes > MAX_SMALL_MESSAGE_BYTES && response.status().is_client_error();
            let may_drop = is_read_only
                || is_large_rejection
                || response.extensions().get::<ReadOnlyMarker>().is_some();
            if !may_drop || budget.admit_message(bytes) {
                return Ok(response.map(Body::new));
            }
            let rejection = response_dropped_error(DroppedResponse {
                bytes,
                max_bytes: budget.max_message_bytes(),
                is_read_only: true,
            });
            Ok(HttpError::from(rejection).into_response().map(Body::new))
        })
    }
}

impl ConnectionHandler for RequestRouter {
    fn handle(
        &self,
        mut request: Request<Incoming>,
        connection: &Arc<ConnectionState>,
    ) -> ResponseFuture {
        // Choose the memory budget by the kind of request.
        let path = request.uri().path();
        let is_kv = is_service_path(KvServer::<KvService>::NAME, path);
        let is_data = is_kv || http::is_data_path(path);
        let is_public = !is_data && auth::requirement_for_path(path) == AccessRequirement::Public;
        let limits = match (is_data, is_public) {
            (true, _) => &self.data,
            (false, true) => &self.public,
            (false, false) => &self.admin,
        };
        let is_pipeline = path == pipeline::PATH;
        let is_watch = path == WATCH_PATH;
        let is_health_watch = path == health::WATCH_PATH;
        let is_read_only = !may_write_keys(path);
        if is_pipeline || path == relay::PATH {
            request.extensions_mut().insert(MessageConsumedSignal::default());
            request.extensions_mut().insert(Arc::clone(connection));
        }
        // A watch over HTTP needs its connection. Plain reads avoid this allocation.
        if request.method() == Method::GET && request.uri().query().is_some() {
            request.extensions_mut().insert(Arc::clone(connection));
        }
        // Skip identifying the caller of a data request when both authentication and auditing are
        // disabled. Admin requests always need the caller's identity, because some of them manage
        // users. A pipeline (a long-lived gRPC stream of many requests) also always needs it,
        // because authentication may be enabled while the stream is open.
        let needs_caller = !is_data
            || is_pipeline
            || self.node.access.requires_auth()
            || self.node.audit.log().is_some();
        let trace = self.node.local.tracer.as_ref().and_then(|_| parse_trace_parent(&request));
        let denied = (needs_caller || trace.is_some()).then(|| {
            let mut caller =
                identify_caller(&self.node, auth::bearer_token(request.headers()), connection);
            if trace.is_some() {
                Arc::make_mut(&mut caller).trace = trace;
            }
            let path = request.uri().path();
            let denied = auth::check_path_access(&self.node, path, &caller).err();
            if let Some(denial) = &denied {
                log_denied_request(&self.node, audit::audit_event_name(path), &caller, denial);
            }
            request.extensions_mut().insert(caller);
            denied
        });
        let caller = auth::caller_from_extensions(request.extensions());
        let limits = &limits.for_user(self.node.access.user_id(caller.as_deref()));
        // A public endpoint is used without credentials even where none are required, so such a
        // request says nothing about the client unless it carries a token.
        if !connection.is_authenticated()
            && (!is_public || auth::bearer_token(request.headers()).is_some())
        {
            authenticate_connection(&self.node, caller.as_deref(), connection);
        }
        let cluster = self.node.local.identity.cluster_id();
        let reports_cluster = !is_public && !request.headers().contains_key(CLUSTER_ID_HEADER);
        let is_last_request = request.version() < Version::HTTP_2 && connection.should_reconnect();
        // Reject cross-site requests, requests for another cluster, unauthorized callers, and data
        // requests to a drained or overloaded node before reading the request body. The cluster is
        // checked before the caller, so that a client of another cluster tries its next node.
        let mut reply: ServiceFuture = if let Some(rejection) = self.reject_foreign_host(&request) {
            immediate_reply(rejection, &request)
        } else if let Some(rejection) = reject_browser_request(&request) {
            immediate_reply(rejection.map(Body::new), &request)
        } else if let Err(error) = check_requested_cluster(request.headers(), cluster, is_data) {
            return ResponseFuture::rejection(error_reply(error, &request), connection);
        } else if let Some(denial) = denied.flatten() {
            return ResponseFuture::rejection(error_reply(denial, &request), connection);
        } else if is_data && let Err(rejection) = self.node.draining.check_not_drained() {
            error_reply(rejection, &request)
        } else if is_data && let Err(rejection) = check_connection_limit(&self.node, connection) {
            error_reply(rejection, &request)
        } else if is_pipeline && request.headers().contains_key(IDEMPOTENCY_KEY_HEADER) {
            let problem = "identifies one write, but a pipeline carries many; use unary calls, or \
                           set session in each call";
            error_reply(RequestError::invalid_field(IDEMPOTENCY_KEY_HEADER, problem), &request)
        } else if is_pipeline {
            let read = |body| MessageReader::new(body, &self.message_limits[pipeline::PATH]);
            let calls = LimitedBody::wrap(request, limits, None).map(read);
            Box::pin(std::future::ready(Ok(pipeline::serve(&self.node, calls))))
        } else {
            let handle = |request| {
                let handler = self.call_service(request, limits);
                match is_watch {
                    true => idle_streams::use_attached_body(handler, Arc::clone(connection)),
                    false => handler,
                }
            };
            if is_data { record_rejection(&self.node, request, handle) } else { handle(request) }
        };
        if reports_cluster && let Some(cluster) = cluster {
            let id = HeaderValue::try_from(cluster.to_string());
            let id = id.expect("invariant: hexadecimal digits are valid in a header");
            reply = with_header(reply, CLUSTER_ID_HEADER, id);
        }
        if is_last_request {
            reply = with_connection_close(reply);
        }
        // The health watch of an authenticated client lasts as long as its connection. It has its
        // own limit, because such watches would otherwise leave no memory for new connections.
        if !connection.is_authenticated() || (is_public && !is_health_watch) {
            return ResponseFuture::unauthenticated(reply, connection, None);
        }
        let budget = Arc::clone(&limits.budget);
        let reject = |dropped| error_to_status(response_dropped_error(dropped));
        ResponseFuture::new(reply, connection, ResponseLimits { budget, reject, is_read_only })
    }

    fn reject_as_overloaded(&self, request: &Request<Incoming>) -> ServiceFuture {
        error_reply(memory_budget_exhausted_error(self.node.clients.pending.max_bytes), request)
    }

    fn on_connection_rejected(&self, address: Option<SocketAddr>) {
        self.node.audit.audit_rejected_connection("connect", address);
    }

    fn serve_redis(&self, client: RedisClient) -> RedisFuture {
        let redis = Arc::clone(&self.redis);
        Box::pin(async move { redis.serve(client).await })
    }
}

/// Parses the `traceparent` header. This also covers gRPC, whose metadata is sent as headers.
fn parse_trace_parent<B>(request: &Request<B>) -> Option<TraceParent> {
    TraceParent::parse(request.headers().get("traceparent")?.to_str().ok()?)
}

/// Returns an error response in the protocol of the request.
fn error_reply<B>(error: RequestError, request: &Request<B>) -> ServiceFuture {
    // If this node is not serving, close the HTTP/1 connection so that the client moves to another
    // node. HTTP/2 has no `Connection` header, so the node instead closes HTTP/2 connections once
    // they are idle.
    let closes = matches!(error, RequestError::NotServing { .. });
    let response = match is_grpc(request.headers()) {
        true => error_to_status(error).into_http(),
        false => HttpError::from(error).into_response().map(Body::new),
    };
    let reply = immediate_reply(response, request);
    if closes && request.version() < Version::HTTP_2 { with_connection_close(reply) } else { reply }
}

/// Adds a header to the response that `reply` produces.
fn with_header(reply: ServiceFuture, name: &'static str, value: HeaderValue) -> ServiceFuture {
    Box::pin(async move {
        let mut response = reply.await?;
        response.headers_mut().insert(name, value);
        Ok(response)
    })
}

/// Tells an HTTP/1 client that the connection closes after this response.
fn with_connection_close(reply: ServiceFuture) -> ServiceFuture {
    with_header(reply, "connection", HeaderValue::from_static("close"))
}

/// Returns a response that bypasses the router.
///
/// Like the router, this function removes the body of a response to `HEAD`. Hyper removes it only
/// for HTTP/1, and an HTTP/2 client treats such a body as a protocol error.
fn immediate_reply<B>(mut response: Response<Body>, request: &Request<B>) -> ServiceFuture {
    if request.method() == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    Box::pin(std::future::ready(Ok(response)))
}

/// Returns an error response for a mutating request from a web page, or for a non-gRPC request to a
/// gRPC path. Returns `None` if the request is allowed.
///
/// This prevents cross-site request forgery (CSRF), in which a malicious page makes a browser send
/// requests to a node. Most cross-site requests need a CORS preflight, which a node never approves.
/// However, a browser skips the preflight for any request that an HTML form could send (Fetch
/// standard, "CORS-preflight request"). The node therefore rejects every mutating request that has
/// an `Origin` header, which browsers add automatically. It also rejects every gRPC call without a
/// gRPC content type, which a form cannot set. The web console is not affected, because it only
/// reads.
///
/// A mutating request is rejected even if its `Origin` matches its `Host`, because DNS rebinding
/// can point a malicious page's host name at the node.
fn reject_browser_request<B>(request: &Request<B>) -> Option<Response> {
    let path = request.uri().path();
    let headers = request.headers();
    // gRPC paths have the form `/{package}.{Service}/{Method}`.
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    let is_grpc_path = service.is_some_and(|(service, _)| service.contains('.'));
    if is_grpc_path && !is_grpc(headers) {
        let content_type =
            headers.get(header::CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
        let received = String::from_utf8_lossy(content_type);
        let message = format!(
            "{path} is a gRPC method and requires Content-Type application/grpc; got {received:?}"
        );
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Some(HttpError::new(status, "unsupported_media_type", message).into_response());
    }
    let origin = headers.get(header::ORIGIN)?;
    if matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS) {
        return None;
    }
    let message = format!(
        "write requests from web pages are not allowed, and this request has the header \
         Origin: {origin:?}; send it from a client other than a browser, without that header"
    );
    Some(HttpError::new(StatusCode::FORBIDDEN, "web_page", message).into_response())
}

/// Converts an exceeded request body limit (memory, size or time) to a gRPC status. The status
/// carries the equivalent `RequestError` as its error source.
fn status_for_exceeded_body_limit(excess: LimitExceeded, budget: &ByteBudget) -> Status {
    let error = match excess {
        LimitExceeded::Budget { bytes } => request_memory_error(budget, bytes),
        LimitExceeded::Size { .. } => invalid("body", excess.to_string()),
        LimitExceeded::Time { max } => {
            let limit = format!("the maximum timeout ({} ms)", max.as_millis());
            invalid("body", format!("the request was not fully received within {limit}"))
        }
    };
    let mut status = error_to_status(error.clone());
    status.set_source(Arc::new(error));
    status
}

/// The read-only methods of the `Kv` service.
const READ_METHODS: [&str; 6] = ["BatchGet", "Get", "List", "ListElements", "Scan", "Watch"];

/// Returns whether the gRPC method `path` may write keys. That includes the pipeline, which checks
/// each of its results against the memory budget itself.
fn may_write_keys(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    is_service_path(KvServer::<KvService>::NAME, path) && !READ_METHODS.contains(&method)
}

/// Returns whether `path` has the form `/{service}/{method}`.
fn is_service_path(service: &str, path: &str) -> bool {
    let rest = path.strip_prefix('/').and_then(|path| path.strip_prefix(service));
    rest.is_some_and(|rest| rest.starts_with('/'))
}

/// Builds the router for everything except the `Kv` service.
fn fallback_router(node: Arc<Node>) -> io::Result<Router> {
    let relays = Slots::default();
    let admin = AdminServer::new(AdminService { node: Arc::clone(&node), relays });
    let enrollment = PeerServer::new(EnrollmentService { node: Arc::clone(&node) });
    let audited = from_fn_with_state(Arc::clone(&node), audit::audit_middleware);
    let admin =
        Router::new().route_service(&route_pattern_for_service(&admin), admin).layer(audited);
    let health =
        HealthServer::new(HealthService { node: Arc::clone(&node), watches: Slots::default() });
    let v1 = grpc_reflection_builder().build_v1().map_err(io::Error::other)?;
    let v1alpha = grpc_reflection_builder().build_v1alpha().map_err(io::Error::other)?;
    Ok(http::router(node)
        .merge(admin)
        .route_service(&route_pattern_for_service(&health), health)
        .route_service(ENROLLMENT_PATH, enrollment)
        .route_service(&route_pattern_for_service(&v1), v1)
        .route_service(&route_pattern_for_service(&v1alpha), v1alpha))
}

/// Serves enrollment of new nodes, the only node-to-node call on the client port.
struct EnrollmentService {
    node: Arc<Node>,
}

const ENROLLMENT_PATH: &str = "/coterie.cluster.v1.Peer/Enroll";

impl Peer for EnrollmentService {
    grpc_method! {
        async fn enroll(service: &EnrollmentService, request: EnrollRequest) -> EnrollReply {
            let address =
                auth::caller_from_extensions(request.extensions()).and_then(|caller| caller.address);
            // The caller is a new node that has no certificate yet, so use an empty one.
            // Nodes that are already members connect to the peer port instead.
            let peer = (address, PeerCertificate::default());
            enrollment_result_to_response(
                service.node
                    .enrollment
                    .enroll_node_and_audit(decode_certificate_request(request.into_inner()), &peer)
                    .await,
            )
        }
    }
}

/// Returns the axum route pattern that matches every method of a gRPC service.
fn route_pattern_for_service<S: NamedService>(_service: &S) -> String {
    format!("/{}/{{*method}}", S::NAME)
}

fn grpc_reflection_builder() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // Tools such as grpcurl need these descriptors to print the details of an error.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn service_path_matches_exactly() {
        let name = KvServer::<KvService>::NAME;
        assert_eq!(name, "coterie.v1.Kv");
        assert!(is_service_path(name, "/coterie.v1.Kv/Get"));
        for path in ["/coterie.v1.Kv", "/coterie.v1.KvX/Get", "/coterie.v1.Admin/Status", "/", ""] {
            assert!(!is_service_path(name, path), "{path}");
        }
    }

    #[test]
    fn only_the_responses_of_read_methods_may_be_dropped() {
        let may_write = |method: &str| may_write_keys(&format!("/coterie.v1.Kv/{method}"));
        for method in ["Put", "BatchPut", "Append", "Transact", "Pipeline"] {
            assert!(may_write(method), "{method}");
        }
        for method in READ_METHODS {
            assert!(!may_write(method), "{method}");
        }
    }

    const DROP_KEYSPACE_PATH: &str = "/coterie.v1.Admin/DropKeyspace";
    const INCREMENT_PATH: &str = "/v1/kv/visits/k?op=increment";

    /// One test case. The fields are the HTTP method, the path, the `Content-Type` header, the
    /// `Origin` header, and the expected error status (`None` if the request is allowed).
    type CrossSiteCase = (&'static str, &'static str, &'static str, &'static str, Option<u16>);

    #[test]
    fn cross_site_writes_are_rejected() {
        let grpc = "application/grpc";
        let page = "http://evil.example";
        let cases: [CrossSiteCase; 14] = [
            ("POST", DROP_KEYSPACE_PATH, grpc, "", None),
            ("POST", DROP_KEYSPACE_PATH, "application/grpc+proto", "", None),
            ("POST", DROP_KEYSPACE_PATH, "text/plain", "", Some(415)),
            ("POST", DROP_KEYSPACE_PATH, "text/plain; application/grpc", "", Some(415)),
            ("POST", DROP_KEYSPACE_PATH, "", "", Some(415)),
            ("POST", "/coterie.v1.Kv/Put", "text/plain", page, Some(415)),
            ("POST", "/coterie.v1.Kv/Put", grpc, page, Some(403)),
            ("POST", INCREMENT_PATH, "", "", None),
            ("POST", INCREMENT_PATH, "text/plain", page, Some(403)),
            ("POST", INCREMENT_PATH, "", "null", Some(403)),
            ("PUT", "/kv/a.b/c", "", "http://127.0.0.1:7400", Some(403)),
            ("PUT", "/kv/a.b/c", "application/x-www-form-urlencoded", "", None),
            ("GET", "/kv/a.b/c", "", page, None),
            ("GET", "/favicon.ico", "", "", None),
        ];
        for (method, path, content_type, origin, status) in cases {
            let headers = [(header::CONTENT_TYPE, content_type), (header::ORIGIN, origin)];
            let mut request = Request::builder().method(method).uri(path);
            for (name, value) in headers.into_iter().filter(|(_, value)| !value.is_empty()) {
                request = request.header(name, value);
            }
            let rejection = reject_browser_request(&request.body(()).expect("a request"));
            let rejected = rejection.map(|response| response.status().as_u16());
            assert_eq!(rejected, status, "{method} {path} {content_type} {origin}");
        }
    }

    proptest! {
        #[test]
        fn any_post_with_origin_header_is_rejected(
            path in "/([!-~]{0,20}|coterie.v1.(Kv|Admin)/[A-Z][a-z]{0,9})",
            content_type in "[ -~]{0,20}|application/grpc[ -~]{0,9}",
            origin in "[ -~]{0,20}",
        ) {
            let request = Request::builder().method(Method::POST).uri(path);
            let request = request.header(header::CONTENT_TYPE, content_type);
            // Skip the case if the randomly generated path is not a valid URI.
            if let Ok(request) = request.header(header::ORIGIN, origin).body(()) {
                prop_assert!(reject_browser_request(&request).is_some());
            }
        }
    }

    #[test]
    fn grpc_reflection_descriptors_can_be_decoded() {
        assert!(
            grpc_reflection_builder().build_v1().is_ok()
                && grpc_reflection_builder().build_v1alpha().is_ok()
        );
    }
}
