//! The gRPC server on the peer port. It accepts peer streams, returns cluster information to
//! joining nodes (the `Introduce` RPC), and issues node certificates (the `Enroll` RPC).
//!
//! The server starts before this node has joined a cluster, because other nodes may query it as a
//! seed. Until a transport is attached, peer streams are rejected as unavailable.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coterie_core::cluster::access::join_token::GeneratedToken;
use coterie_core::cluster::bootstrap::SeedClaim;
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::kv::RequestError;
use coterie_core::types::{ClusterId, NodeId};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{HeaderMap, StatusCode, Version, header};
use hyper_util::rt::TokioTimer;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::{BoxStream, Service as _};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use crate::bodies::{BodyLimits, LimitExemption, LimitedBody, ResponseFuture};
use crate::budget::ByteBudget;
use crate::connections::port::{self, ConnectionHandler, HttpServerBuilder, error_response};
use crate::connections::{self, ConnectionState, PortConnections};
use crate::cpu_time::CheckedExecutor;
use crate::peer::introduce::ClusterInfo;
use crate::peer::link::{
    CONNECTION_WINDOW_BYTES, HANDSHAKE_TIMEOUT, HTTP2_FRAME_BYTES, KEEP_ALIVE_TIMEOUT,
    MAX_PEER_FRAME_BYTES, STREAM_WINDOW_BYTES, format_error_chain, keep_alive_interval,
};
use crate::peer::probe::{self, SeedStatus};
use crate::peer::{PeerTransport, enrollment, introduce};
use crate::proto::peer_server::{Peer, PeerServer as PeerService};
use crate::proto::{
    EnrollReply, EnrollRequest, Frame, IntroduceReply, IntroduceRequest, ProbeReply, ProbeRequest,
};
use crate::tls::ca::{CertificateRequest, IssuedCertificate, NodeDnsName};
use crate::tls::peer_certificate::PeerCertificate;
use crate::tls::{NodeTls, PortKind};

/// How long [`serve`] waits for connections to close on shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// The number of connections that the peer port allows in addition to one per peer. They are for
/// nodes that are not known yet, and for requests for cluster information.
const MAX_EXTRA_CONNECTIONS: usize = 128;

/// Maximum number of bytes that a node may send before the handshake completes. The handshake
/// message (`Hello`) is only a few hundred bytes.
const MAX_HELLO_BYTES: usize = 64 << 10;

/// Maximum size of the head of an HTTP/1 request. Such a request only ever receives an error.
const MAX_HTTP1_HEAD_BYTES: usize = 16 << 10;

/// Provides the cluster information and certificates that the peer server returns to other nodes.
pub trait ClusterInfoProvider: Send + Sync {
    /// Returns the settings and members of this node's cluster, or `None` if it has not joined one.
    /// `caller` is the requesting node's address if that node already belongs to a cluster, and
    /// `None` if it wants to join.
    fn cluster_info(&self, caller: Option<SocketAddr>) -> Option<ClusterInfo>;

    /// Returns the response to a probe, or `None` if the node cannot provide one at present.
    fn seed_status(&self) -> Option<SeedStatus> {
        None
    }

    /// Returns whether this node forms a cluster only with nodes that use TLS.
    fn requires_tls(&self) -> bool {
        false
    }

    /// Returns the ID with which this node responds to probes.
    fn node_id(&self) -> Option<NodeId> {
        None
    }

    /// Receives another node's claim, and returns this node's cluster if it has one.
    /// `_is_authenticated` is true if the sender has a trusted certificate or the generated token.
    fn on_claim(&self, _claim: SeedClaim, _is_authenticated: bool) -> Option<ClusterId> {
        None
    }

    /// Returns the generated join token that authenticates the responses to probes.
    fn generated_token(&self) -> Option<&GeneratedToken> {
        None
    }

    /// Called when the peer port rejects a connection. `_from` is the remote address, if known.
    fn on_connection_rejected(&self, _from: Option<SocketAddr>) {}

    /// Issues a node certificate if the request is authorized. `_from` contains the requester's
    /// address and the certificate that it presented.
    fn enroll<'a>(
        &'a self,
        _csr: CertificateRequest,
        _from: &'a connections::RemoteIdentity,
    ) -> BoxFuture<'a, Result<IssuedCertificate, RequestError>> {
        Box::pin(async move {
            Err(RequestError::not_serving(
                "cannot issue a node certificate: this node has not joined its cluster yet; retry \
                 later or use another seed",
            ))
        })
    }

    /// Returns the address on which this node serves clients. It is included in the error for
    /// clients that connect to the peer port by mistake.
    fn client_address(&self) -> Option<SocketAddr> {
        None
    }
}

/// The server side of a [`PeerTransport`]. It accepts the streams that other nodes open.
pub struct PeerServer {
    info_provider: Arc<dyn ClusterInfoProvider>,
    transport: OnceLock<Arc<PeerTransport>>,
}

impl PeerServer {
    /// Creates a server that responds to requests for cluster information. It accepts peer streams
    /// only after [`PeerServer::attach_transport`] is called.
    pub fn new(info_provider: Arc<dyn ClusterInfoProvider>) -> Arc<Self> {
        Arc::new(PeerServer { info_provider, transport: OnceLock::new() })
    }

    /// Starts accepting streams for `transport`. Only the first call has an effect, because a node
    /// joins only one cluster.
    pub fn attach_transport(&self, transport: Arc<PeerTransport>) {
        // Ignore a second transport, because messages from peers would then be split between two
        // inboxes.
        let _ = self.transport.set(transport);
    }

    fn peer_count(&self) -> usize {
        self.transport.get().map_or(0, |transport| transport.registry.peer_count())
    }

    /// Removes from `introduction` the information that the requesting `node` is not allowed to
    /// see. A node that was removed from the cluster learns of its own removal, but receives no
    /// member list and no gossip keys.
    ///
    /// # Errors
    ///
    /// Fails if `node` was not removed and the public key in `certificate` is not registered for
    /// it.
    fn redact_cluster_info(
        &self,
        introduction: &mut ClusterInfo,
        node: NodeId,
        certificate: &PeerCertificate,
    ) -> Result<(), Status> {
        if introduction.members.is_removed(node) {
            introduction.members.members.clear();
            introduction.members.removed.retain(|forgotten| *forgotten == node);
            introduction.gossip_keys = None;
            return Ok(());
        }
        let keys = self.transport.get().map(|transport| transport.registry.tls.member_keys());
        if keys.is_none_or(|keys| keys.is_registered(node, certificate)) {
            return Ok(());
        }
        let reason = format!(
            "the certificate key of node {node} is not registered in the cluster yet; if the node \
             is new and a member was removed after the node's certificate was issued, empty the \
             node's data directory and restart it with a new join token"
        );
        Err(Status::permission_denied(reason))
    }
}

/// Serves the peer port until `shutdown` resolves, then waits up to 2 s for connections to close.
///
/// Peer streams stay open until their transport stops, so stop the transport before or at the same
/// time as the server.
pub async fn serve(
    listener: TcpListener,
    server: Arc<PeerServer>,
    tls: Arc<NodeTls>,
    shutdown: impl Future<Output = ()> + Send,
) {
    // Until a peer has completed the handshake, the port's budget for unauthenticated clients
    // limits its memory. Afterward, flow control and the outbox do.
    let connections = PortConnections::new(MAX_EXTRA_CONNECTIONS, ByteBudget::unlimited());
    let limits = Arc::new(BodyLimits {
        port: Arc::clone(&connections),
        budget: Arc::clone(&connections.pending),
        max_request_bytes: MAX_HELLO_BYTES,
        max_request_time: HANDSHAKE_TIMEOUT,
        reject: |exceeded, _| Status::resource_exhausted(exceeded.to_string()),
    });
    let service =
        PeerService::from_arc(Arc::clone(&server)).max_decoding_message_size(MAX_PEER_FRAME_BYTES);
    let handler = Arc::new(PeerHandler { service, server, limits });
    let listener_tls = (tls, PortKind::Peers);
    port::serve(
        listener,
        &connections,
        peer_http_server_builder(),
        handler,
        listener_tls,
        shutdown,
        SHUTDOWN_GRACE,
    )
    .await;
}

fn peer_http_server_builder() -> HttpServerBuilder {
    let mut http_builder = HttpServerBuilder::new(CheckedExecutor);
    // Nodes use HTTP/2. HTTP/1 is enabled only to return a helpful error when an HTTP client
    // connects to the peer port by mistake.
    http_builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT)
        .max_buf_size(MAX_HTTP1_HEAD_BYTES);
    http_builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES);
    http_builder
}

/// Builds the response for a gRPC or HTTP client that connected to the peer port.
fn wrong_port_response(
    headers: &HeaderMap,
    client_address: Option<SocketAddr>,
) -> hyper::Response<Body> {
    let client_address =
        client_address.map(|address| format!("; clients should connect to {address}"));
    let message = format!(
        "this port is for peer traffic between nodes{}",
        client_address.unwrap_or_default()
    );
    error_response(headers, Status::unimplemented(message), StatusCode::MISDIRECTED_REQUEST)
}

/// Routes HTTP requests to the peer gRPC service. Until the peer has sent its handshake message
/// (`Hello`), the size of the request body and the time allowed to receive it are limited.
struct PeerHandler {
    service: PeerService<PeerServer>,
    server: Arc<PeerServer>,
    limits: Arc<BodyLimits>,
}

impl ConnectionHandler for PeerHandler {
    fn handle(
        &self,
        mut request: hyper::Request<Incoming>,
        from: &Arc<ConnectionState>,
    ) -> ResponseFuture {
        let service = request.uri().path().split('/').nth(1);
        // Nodes use HTTP/2 and send no `Origin` header. Rejecting other requests keeps out web
        // pages, which can reach a plaintext port through DNS rebinding.
        let may_be_browser =
            request.version() != Version::HTTP_2 || request.headers().contains_key(header::ORIGIN);
        if may_be_browser || service != Some(PeerService::<PeerServer>::NAME) {
            let rejection =
                wrong_port_response(request.headers(), self.server.info_provider.client_address());
            return ResponseFuture::rejection(Box::pin(std::future::ready(Ok(rejection))), from);
        }
        let exemption = LimitExemption::default();
        request.extensions_mut().insert(exemption.clone());
        request.extensions_mut().insert(from.remote_identity());
        request.extensions_mut().insert(Arc::clone(from));
        let request = LimitedBody::wrap(request, &self.limits, Some(exemption.clone()));
        ResponseFuture::unauthenticated(self.service.clone().call(request), from, Some(exemption))
    }

    fn allows_plaintext(&self, request: &hyper::Request<Incoming>) -> bool {
        request.uri().path() == probe::PATH
    }

    fn connection_limit(&self) -> Option<usize> {
        Some(self.server.peer_count() + MAX_EXTRA_CONNECTIONS)
    }

    fn configure_connection(&self, protocol: &mut HttpServerBuilder) {
        protocol.http2().keep_alive_interval(keep_alive_interval(self.server.peer_count()));
    }

    fn on_connection_rejected(&self, from: Option<SocketAddr>) {
        self.server.info_provider.on_connection_rejected(from);
    }
}

#[tonic::async_trait]
impl Peer for PeerServer {
    async fn exchange(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<BoxStream<Frame>>, Status> {
        let Some(transport) = self.transport.get() else {
            return Err(Status::unavailable(
                "cannot accept the peer connection: this node has not joined its cluster yet",
            ));
        };
        let exemption = request.extensions().get::<LimitExemption>().cloned().unwrap_or_default();
        let (_, certificate) = remote_identity_of_request(&request);
        let connection = request.extensions().get::<Arc<ConnectionState>>().cloned();
        let mut incoming = request.into_inner();
        let hello = incoming.message().await?.and_then(|frame| frame.hello).ok_or_else(|| {
            Status::invalid_argument(
                "invalid handshake: the first frame of a peer stream must be a Hello message",
            )
        })?;
        exemption.grant();
        let outgoing = transport.registry.accept_incoming_stream(&hello, &certificate, incoming)?;
        if let Some(connection) = connection {
            connection.mark_authenticated();
        }
        Ok(Response::new(outgoing))
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let status = self.info_provider.seed_status();
        let status = status.ok_or_else(|| Status::unavailable("node is starting or stopping"))?;
        let token = self.info_provider.generated_token();
        let reply = probe::encode_reply(status, &request.get_ref().nonce, token)?;
        let node_id = self.info_provider.node_id().map(|node| node.0);
        let claim = serde_json::from_slice::<SeedClaim>(&request.get_ref().claim).ok();
        let cluster = claim.and_then(|claim| {
            let (_, certificate) = remote_identity_of_request(&request);
            let is_signed =
                token.is_some_and(|it| probe::is_claim_authentic(request.get_ref(), it));
            self.info_provider.on_claim(claim, is_signed || certificate.key_hash.is_some())
        });
        let cluster_id = cluster.map(|cluster| cluster.0);
        let requires_tls = self.info_provider.requires_tls();
        Ok(Response::new(ProbeReply { node_id, cluster_id, requires_tls, ..reply }))
    }

    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceReply>, Status> {
        let (_, certificate) = remote_identity_of_request(&request);
        let request = request.into_inner();
        let caller = request.caller_address.parse().ok();
        let mut introduction = self.info_provider.cluster_info(caller);
        if let Some(response) = introduction.as_mut() {
            // Identify the requester by the node ID in its certificate. Every certificate that the
            // built-in CA issues to a node contains one. A certificate without a node ID was either
            // issued by an operator's CA or forged with the built-in CA's key. Its holder is
            // treated as node 0, an ID that has no registered key.
            let node = NodeDnsName::from_certificate_names(&certificate.names)
                .map_or(NodeId(0), |name| name.node);
            self.redact_cluster_info(response, node, &certificate)?;
        }
        // Only a caller that may see the members can cause this node to open a connection.
        let is_authorized = introduction.as_ref().is_some_and(|it| !it.members.members.is_empty());
        let dial_back_error = match request.dial_back.filter(|_| is_authorized) {
            Some(dial_back) => probe::dial_back(&dial_back).await.err(),
            None => None,
        };
        let version = introduction.as_ref().map_or(ProtocolVersion::OLDEST, |it| it.version);
        Ok(Response::new(IntroduceReply {
            magic: crate::proto::MAGIC,
            protocol_version: version.0,
            introduction: introduction.as_ref().map(introduce::encode_cluster_info),
            dial_back_error: dial_back_error.map(|error| format_error_chain(error.as_ref())),
        }))
    }

    async fn enroll(
        &self,
        request: Request<EnrollRequest>,
    ) -> Result<Response<EnrollReply>, Status> {
        let from = remote_identity_of_request(&request);
        let csr = enrollment::decode_certificate_request(request.into_inner());
        enrollment::enrollment_result_to_response(self.info_provider.enroll(csr, &from).await)
    }
}

/// Returns the sender's address and certificate.
fn remote_identity_of_request<T>(request: &Request<T>) -> connections::RemoteIdentity {
    request.extensions().get().cloned().unwrap_or_default()
}
