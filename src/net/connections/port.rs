//! The accept loop of a port. For each connection, it detects whether the client uses TLS and
//! whether it speaks HTTP or the Redis protocol (RESP). It then passes the requests to a
//! [`ConnectionHandler`].

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::{HeaderMap, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncBufReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::either::Either;
use tonic::Status;
use tonic::body::Body;

use crate::bodies::{ResponseBody, ResponseFuture, ServiceFuture, UnreadBody, is_grpc};
use crate::connections::protocol::{ClientProtocol, RESP_FIRST_BYTE};
use crate::connections::stream::MeteredStream;
use crate::connections::{
    ConnectionGuard, ConnectionState, FAIR_SHARE_BYTES, PortConnections, RequestCharge,
};
use crate::cpu_time::{CheckedExecutor, check_polls};
use crate::tls::peer_certificate::PeerCertificate;
use crate::tls::{MaybeTlsStream, NodeTls, PortKind};

/// Number of connections accepted beyond a port's connection limit, so that operators and health
/// checks can still reach an overloaded node.
pub(crate) const SPARE_CONNECTIONS: usize = 64;

/// How long an evicted connection may take to finish its in-flight requests.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Estimated memory of an HTTP/2 stream whose response is waiting to be written.
const STREAM_OVERHEAD_BYTES: usize = 2 << 10;

/// Estimated memory of an open request, excluding its head and its bodies: the stream, the task and
/// the buffers of the handler.
const OPEN_REQUEST_BYTES: usize = 10 << 10;

/// Estimated memory of a request that was rejected before it reached a handler: the stream, the
/// task and the response.
const REJECTED_REQUEST_BYTES: usize = 3 << 10;

/// Estimated memory of a decoded header field, excluding its name and value. HPACK can encode a
/// whole field in one byte.
const HEADER_FIELD_BYTES: usize = 128;

/// The smallest maximum frame size that HTTP/2 allows (RFC 9113, section 4.2).
const MIN_HTTP2_FRAME_BYTES: u32 = 16 << 10;

/// How long a connection is silent before TCP probes whether the other end still exists. On the
/// client port, nothing else detects a host that has disappeared with a Redis connection or a stream.
const TCP_KEEPALIVE_TIME: Duration = Duration::from_secs(30);

/// The time between two probes. Linux closes the connection after nine without a response.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The builder that holds hyper's HTTP/1 and HTTP/2 server settings for a port.
pub type HttpServerBuilder = auto::Builder<CheckedExecutor>;

/// The TLS configuration of a listener, and whether it serves clients or peers.
pub type ListenerTls = (Arc<NodeTls>, PortKind);

/// Handles the requests that arrive on a port.
pub trait ConnectionHandler: Send + Sync {
    /// Starts handling an HTTP request received on `connection`.
    fn handle(
        &self,
        request: Request<Incoming>,
        connection: &Arc<ConnectionState>,
    ) -> ResponseFuture;

    /// Returns the response to a request that is rejected because too many requests are open.
    fn reject_as_overloaded(&self, request: &Request<Incoming>) -> ServiceFuture {
        let status = Status::resource_exhausted("too many open requests; retry later");
        let response = error_response(request.headers(), status, StatusCode::SERVICE_UNAVAILABLE);
        Box::pin(std::future::ready(Ok(response)))
    }

    /// Returns whether `request` is served on a plaintext connection even if TLS is required.
    fn allows_plaintext(&self, _request: &Request<Incoming>) -> bool {
        false
    }

    /// Returns the port's current connection limit, if the handler determines it. Called at least
    /// once per second.
    fn connection_limit(&self) -> Option<usize> {
        None
    }

    /// Adjusts the HTTP settings of a new connection.
    fn configure_connection(&self, _protocol: &mut HttpServerBuilder) {}

    /// Called when a connection from the given address is rejected, because its TLS handshake
    /// failed or it uses plaintext although TLS is required.
    fn on_connection_rejected(&self, _from: Option<SocketAddr>) {}

    /// Serves a Redis client. The default implementation closes the connection.
    fn serve_redis(&self, client: RedisClient) -> RedisFuture {
        drop(client);
        Box::pin(std::future::ready(()))
    }
}

/// A future that serves one Redis client. It completes when the connection closes, or soon after
/// [`RedisClient::finish`] is notified.
pub type RedisFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A new client connection that uses the Redis protocol (RESP), as detected from its first bytes.
pub struct RedisClient<S = MeteredStream> {
    /// The byte stream to the client, either TLS or plaintext.
    pub stream: S,
    /// The state shared with the accept loop, which tracks whether the connection is idle or has
    /// requests in flight.
    pub connection: Arc<ConnectionState>,
    /// Whether the client must be rejected because it connected in plaintext although the node
    /// requires TLS.
    pub is_rejected: bool,
    /// Notified once, when the server shuts down or evicts this connection. The task that serves
    /// the connection should then close it gracefully.
    pub finish: Arc<Notify>,
}

#[cfg(feature = "testing")]
impl<S> RedisClient<S> {
    /// Creates a client on any byte stream. It uses the memory budgets of `connections`, but does
    /// not count toward the connection limit.
    pub fn with_stream(stream: S, connections: &Arc<PortConnections>) -> RedisClient<S> {
        let connection = Arc::clone(&connections.register().0);
        RedisClient { stream, connection, is_rejected: false, finish: Arc::default() }
    }
}

/// Serves a port until `shutdown` resolves, then waits up to `max_drain_time` for in-flight
/// requests to complete.
pub async fn serve(
    listener: TcpListener,
    connections: &Arc<PortConnections>,
    protocol: HttpServerBuilder,
    handler: Arc<dyn ConnectionHandler>,
    listener_tls: ListenerTls,
    shutdown: impl Future<Output = ()>,
    max_drain_time: Duration,
) {
    let (stop, stopped) = watch::channel(());
    let mut tasks = JoinSet::new();
    let mut ticker = tokio::time::interval(Duration::from_secs(1));
    tokio::pin!(shutdown);
    loop {
        if let Some(limit) = handler.connection_limit() {
            connections.set_limit(limit);
        }
        tokio::select! { biased;
            () = &mut shutdown => break,
            Some(result) = tasks.join_next() => log_task_panic(result),
            _ = ticker.tick() => connections.tick(),
            stream = accept_with_retry(&listener), if tasks.len() < connections.limit() + SPARE_CONNECTIONS => {
                let mut protocol = protocol.clone();
                handler.configure_connection(&mut protocol);
                let guard = connections.register();
                let service = ConnectionService { handler: Arc::clone(&handler), guard, rejection: None };
                let listener_tls = listener_tls.clone();
                let connection = serve_connection(stream, protocol, service, listener_tls, stopped.clone());
                tasks.spawn(check_polls(connection));
            }
        }
    }
    drop(listener);
    stop.send_replace(());
    let all = async {
        while let Some(result) = tasks.join_next().await {
            log_task_panic(result);
        }
    };
    if tokio::time::timeout(max_drain_time, all).await.is_err() {
        tracing::info!(open = tasks.len(), "closing connections that did not finish in time");
        tasks.shutdown().await;
    }
}

/// Accepts the next connection, retrying on errors.
async fn accept_with_retry(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot accept a connection; retrying (check the limit on open files if this \
                     persists)"
                );
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

fn log_task_panic(result: Result<(), JoinError>) {
    if let Err(error) = result {
        tracing::error!(%error, "closed a connection because its task panicked");
    }
}

/// Serves one connection. Before every poll, resets the byte count that makes the connection's
/// [`MeteredStream`] yield.
fn serve_connection(
    stream: TcpStream,
    protocol: HttpServerBuilder,
    service: ConnectionService,
    listener_tls: ListenerTls,
    stopped: watch::Receiver<()>,
) -> impl Future<Output = ()> {
    let state = Arc::clone(&service.guard.0);
    let mut connection =
        Box::pin(negotiate_and_serve(stream, protocol, service, listener_tls, stopped));
    poll_fn(move |context| {
        state.unyielded_bytes.store(0, Ordering::Relaxed);
        connection.as_mut().poll(context)
    })
}

/// Performs the TLS handshake if the client starts one. Then serves RESP or HTTP, depending on the
/// first application bytes.
async fn negotiate_and_serve(
    stream: TcpStream,
    mut protocol: HttpServerBuilder,
    mut service: ConnectionService,
    listener_tls: ListenerTls,
    mut stopped: watch::Receiver<()>,
) {
    let (tls, port_kind) = listener_tls;
    let state = Arc::clone(&service.guard.0);
    // Responses are small and written in full, so Nagle's algorithm would only add latency.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
    let keepalive =
        TcpKeepalive::new().with_time(TCP_KEEPALIVE_TIME).with_interval(TCP_KEEPALIVE_INTERVAL);
    if let Err(error) = SockRef::from(&stream).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "cannot enable TCP keepalive");
    }
    let address = stream.peer_addr().ok();
    // Peek at the first byte to distinguish TLS from plaintext.
    let mut first_byte = [0];
    tokio::select! { biased;
        _ = stopped.changed() => return,
        () = state.close_requested.notified() => return,
        first = stream.peek(&mut first_byte) => match first {
            Ok(1) => state.end_silence(),
            _ => return,
        },
    }
    let (stream, first_byte) = tokio::select! { biased;
        _ = stopped.changed() => return,
        () = state.close_requested.notified() => return,
        opened = negotiate_tls(stream, first_byte[0], &tls, port_kind, &state) => match opened {
            Ok(opened) => opened,
            Err(_already_logged) => return service.handler.on_connection_rejected(address),
        },
    };
    let (_, certificate) = state.peer.get_or_init(|| {
        (address, PeerCertificate::from_stream(&stream, tls.node_name().is_some()))
    });
    let distrusted = pin!(tls.wait_until_distrusted(certificate.clone()));
    // If TLS is required but the client uses plaintext, keep the connection open so that the client
    // receives an error that explains the requirement.
    let is_rejected = matches!(stream, Either::Left(_)) && tls.is_required();
    if is_rejected {
        // The connection carries no large requests, so do not let it buffer a large frame.
        protocol.http2().max_frame_size(MIN_HTTP2_FRAME_BYTES);
    }
    let mut stream = MeteredStream::new(stream, &state);
    let client_protocol = match (first_byte, port_kind) {
        (Some(RESP_FIRST_BYTE), _) => ClientProtocol::Redis,
        (None, _) | (_, PortKind::Peers) => ClientProtocol::Http,
        (Some(_), PortKind::Clients) => tokio::select! { biased;
            _ = stopped.changed() => return,
            () = state.close_requested.notified() => return,
            detected = stream.peek_protocol() => detected,
        },
    };
    if client_protocol == ClientProtocol::Redis {
        if is_rejected {
            service.handler.on_connection_rejected(address);
        }
        state.is_redis.store(true, Ordering::Relaxed);
        let connection = Arc::clone(&state);
        let finish = Arc::new(Notify::new());
        let client = RedisClient { stream, connection, is_rejected, finish: Arc::clone(&finish) };
        let session = pin!(service.handler.serve_redis(client));
        drive_connection(session, |_| finish.notify_one(), &state, stopped, distrusted).await;
        return;
    }
    service.rejection = is_rejected.then_some(tls_required_message(port_kind));
    let connection = pin!(protocol.serve_connection(TokioIo::new(stream), service));
    let result = drive_connection(
        connection,
        |connection| connection.graceful_shutdown(),
        &state,
        stopped,
        distrusted,
    )
    .await;
    if let Some(Err(error)) = result {
        tracing::debug!(%error, "HTTP connection closed with an error");
    }
}

/// Performs the TLS handshake if the client starts one, and peeks at the first application byte.
async fn negotiate_tls(
    stream: TcpStream,
    first_byte: u8,
    tls: &NodeTls,
    port_kind: PortKind,
    state: &ConnectionState,
) -> io::Result<(MaybeTlsStream, Option<u8>)> {
    let mut stream = tls.accept(stream, first_byte, port_kind).await?;
    let first_byte = match &mut stream {
        Either::Left(_) => Some(first_byte),
        // A read error after a successful TLS handshake does not count as a rejected connection.
        // Ignore it here: the HTTP server gets the same error on its first read.
        Either::Right(stream) => {
            state.is_silent.store(true, Ordering::Relaxed);
            let buffered = stream.fill_buf().await.ok();
            state.end_silence();
            buffered.and_then(|buffered| buffered.first().copied())
        }
    };
    Ok((stream, first_byte))
}

/// Polls a connection until it completes. If the server shuts down or the connection is evicted,
/// calls `finish` to start a graceful close, and lets in-flight requests complete.
///
/// Returns `None` if an evicted connection is dropped before it completes, because it never had a
/// request, was not entitled to a graceful close, or did not close in time. Also drops the
/// connection and returns `None` once `distrusted` completes.
async fn drive_connection<F: Future>(
    mut connection: Pin<&mut F>,
    finish: impl Fn(Pin<&mut F>),
    state: &ConnectionState,
    mut stopped: watch::Receiver<()>,
    mut distrusted: Pin<&mut impl Future>,
) -> Option<F::Output> {
    loop {
        tokio::select! { biased;
            _ = distrusted.as_mut() => return None,
            result = poll_with_coalesced_writes(connection.as_mut(), state) => return Some(result),
            _ = stopped.changed() => {
                finish(connection.as_mut());
                return Some(connection.await);
            }
            () = state.close_requested.notified() => break,
            () = state.goaway_requested.notified() => finish(connection.as_mut()),
        }
    }
    if state.is_aborted() || !state.had_request.load(Ordering::Relaxed) {
        return None;
    }
    let _permit = match state.is_authenticated() {
        true => None,
        false if state.unauthenticated_bytes() > FAIR_SHARE_BYTES => return None,
        false => Some(state.connections.graceful_evictions.try_acquire().ok()?),
    };
    finish(connection.as_mut());
    tokio::time::timeout(CLOSE_TIMEOUT, connection).await.ok()
}

/// Returns the error message for plaintext requests to a node that requires TLS.
fn tls_required_message(port_kind: PortKind) -> &'static str {
    match port_kind {
        PortKind::Clients => {
            "this node requires TLS: use https; with the coterie CLI, run `coterie login NODE` \
             with this address or pass --ca FILE"
        }
        PortKind::Peers => {
            "this node requires TLS: start the joining node with --join-token or --tls-cert"
        }
    }
}

/// Polls a connection so that its responses are batched into fewer write syscalls. These syscalls
/// are the most expensive part of serving a connection.
///
/// If the connection has several requests in flight, this function yields to other ready tasks
/// before each poll. More responses can complete in the meantime, and they are then sent in one
/// write.
async fn poll_with_coalesced_writes<F: Future>(
    mut connection: Pin<&mut F>,
    state: &ConnectionState,
) -> F::Output {
    let mut has_yielded = false;
    poll_fn(|context| {
        has_yielded = !has_yielded && state.requests.load(Ordering::Relaxed) > 1;
        if !has_yielded {
            return connection.as_mut().poll(context);
        }
        let _wakes_this_task = pin!(tokio::task::yield_now()).poll(context);
        Poll::Pending
    })
    .await
}

/// Adapts a [`ConnectionHandler`] to hyper for one connection.
struct ConnectionService {
    handler: Arc<dyn ConnectionHandler>,
    guard: ConnectionGuard,
    /// Set if the connection is plaintext although TLS is required. Requests are then rejected with
    /// this error message, unless the handler allows them in plaintext.
    rejection: Option<&'static str>,
}

impl hyper::service::Service<Request<Incoming>> for ConnectionService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: Request<Incoming>) -> ResponseFuture {
        let connection = &self.guard.0;
        if request.version() == Version::HTTP_2 {
            connection.is_http2.store(true, Ordering::Relaxed);
            connection.record_stream();
        } else if !request.body().is_end_stream() {
            connection.has_unread_body.store(true, Ordering::Relaxed);
            request.extensions_mut().insert(UnreadBody(Arc::clone(connection)));
        }
        let head_bytes = decoded_head_bytes(&request);
        connection.charge_buffers(STREAM_OVERHEAD_BYTES + head_bytes);
        if connection.has_too_many_requests() {
            let charge = RequestCharge::new(connection, REJECTED_REQUEST_BYTES);
            let reply = self.handler.reject_as_overloaded(&request);
            return ResponseFuture::rejection(reply, connection).with_charge(charge);
        }
        let charge = RequestCharge::new(connection, OPEN_REQUEST_BYTES + head_bytes);
        let (rejection, http_status) = if connection.is_aborted() {
            // The connection is about to be dropped, so do not start work that allocates memory.
            let message = "too many open requests; the connection is being closed";
            (Status::unavailable(message), StatusCode::SERVICE_UNAVAILABLE)
        } else if let Some(message) = self.rejection
            && !self.handler.allows_plaintext(&request)
        {
            self.handler.on_connection_rejected(connection.remote_identity().0);
            (Status::failed_precondition(message), StatusCode::UPGRADE_REQUIRED)
        } else {
            return self.handler.handle(request, connection).with_charge(charge);
        };
        let rejection = error_response(request.headers(), rejection, http_status);
        ResponseFuture::rejection(Box::pin(std::future::ready(Ok(rejection))), connection)
            .with_charge(charge)
    }
}

/// Estimates the memory of the URI and the headers of a request.
fn decoded_head_bytes(request: &Request<Incoming>) -> usize {
    let uri_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let fields = request.headers().iter();
    let fields = fields.map(|(name, value)| HEADER_FIELD_BYTES + name.as_str().len() + value.len());
    uri_bytes + fields.sum::<usize>()
}

/// Builds an error response in the request's protocol, gRPC or plain HTTP.
pub(crate) fn error_response(
    headers: &HeaderMap,
    rejection: Status,
    http_status: StatusCode,
) -> Response<Body> {
    if is_grpc(headers) {
        return rejection.into_http();
    }
    let mut response = Response::new(Body::new(format!("{}\n", rejection.message())));
    *response.status_mut() = http_status;
    response
}

#[cfg(test)]
mod tests;
