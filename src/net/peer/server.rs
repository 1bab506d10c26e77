//! The half that peers dial: accepts streams, and introduces nodes that want to join.
//!
//! It serves before this node knows its own cluster, since others may ask it to introduce them:
//! the transport is put in once there is one, and until then streams are turned away as not ready.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use hyper::body::Incoming;
use hyper::{HeaderMap, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::{BoxStream, Service as _};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use crate::net::bodies::{Answering, BodyLimits, Trust, Upload};
use crate::net::budget::ByteBudget;
use crate::net::connections::port::{self, Handler, Protocol, turn_away};
use crate::net::connections::{self, ConnectionState, Connections};
use crate::net::peer::introduce::Introduction;
use crate::net::peer::link::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_LIMIT, HANDSHAKE_TIMEOUT, HTTP2_FRAME_BYTES,
    KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, STREAM_WINDOW_BYTES,
};
use crate::net::peer::{PeerTransport, enrolment, introduce};
use crate::proto::cluster::peer_server::{Peer, PeerServer as PeerService};
use crate::proto::cluster::{EnrolReply, EnrolRequest, Frame, IntroduceReply, IntroduceRequest};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::kv::RequestError;
use crate::tls::authority::{Application, NodeName, Papers};
use crate::tls::shown::Shown;
use crate::tls::{Side, Tls};
use crate::types::NodeId;

/// How long [`serve`] waits for connections to close once it was told to stop.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Connections that are served at once: one for each member of a large cluster, and some that ask
/// to be introduced.
const PEER_CONNECTIONS_MAX: usize = 128;

/// Bytes that a node may send before it has shaken hands; a Hello takes some hundred.
const HELLO_BYTES_MAX: usize = 64 << 10;

/// Tells other nodes what cluster this one belongs to, and lets them in.
#[async_trait]
pub(crate) trait Introducer: Send + Sync {
    /// `None` while this node has not joined a cluster itself. An asker that belongs to a cluster
    /// says where it is reached, and one that wants to join does not.
    fn introduce(&self, asker: Option<SocketAddr>) -> Option<Introduction>;

    /// This node's id, if its data directory belongs to no cluster.
    fn new_node(&self) -> Option<NodeId> {
        None
    }

    /// Hears of a connection from this address that is not let in.
    fn on_refused(&self, _from: Option<SocketAddr>) {}

    /// Gives a node a certificate, if that may be; with the one that it has shown.
    async fn enrol(
        &self,
        _application: Application,
        _from: &connections::Peer,
    ) -> Result<Papers, RequestError> {
        Err(RequestError::not_serving("this node has not joined its cluster yet"))
    }

    /// Where clients of this node are served, for those that come to its peers' port.
    fn client_address(&self) -> Option<SocketAddr> {
        None
    }
}

/// The accepting half of a [`PeerTransport`].
pub(crate) struct PeerServer {
    introducer: Arc<dyn Introducer>,
    transport: OnceLock<Arc<PeerTransport>>,
    pending: Arc<ByteBudget>,
}

impl PeerServer {
    /// A server that introduces, but accepts no stream yet. What strangers send before they have
    /// shaken hands counts as pending.
    pub(crate) fn new(introducer: Arc<dyn Introducer>, pending: Arc<ByteBudget>) -> Arc<Self> {
        Arc::new(PeerServer { introducer, transport: OnceLock::new(), pending })
    }

    /// Accepts streams for this transport from now on. Only the first call has an effect: a node
    /// joins one cluster in its life.
    pub(crate) fn attach(&self, transport: Arc<PeerTransport>) {
        // A second transport would split the peers between two inboxes.
        let _ = self.transport.set(transport);
    }

    /// Leaves nothing for a removed node but that it was removed.
    ///
    /// # Errors
    /// Refuses a certificate whose key the cluster has not recorded for that node.
    fn limit(&self, told: &mut Introduction, node: NodeId, shown: &Shown) -> Result<(), Status> {
        if told.members.is_forgotten(node) {
            told.members.members.clear();
            told.members.forgotten.retain(|it| *it == node);
            told.gossip_keys = None;
            return Ok(());
        }
        let keys = self.transport.get().map(|transport| transport.board.tls.members());
        if keys.is_none_or(|keys| keys.know(node, shown)) {
            return Ok(());
        }
        let reason = format!(
            "the cluster does not know the key of node {node}, or not yet. If the node is new, and \
             a member was removed since it got its certificate, empty its data directory, and \
             start it with another join token"
        );
        Err(Status::permission_denied(reason))
    }
}

/// Serves peers on a listener until told to stop; then resolves once all connections are closed,
/// or 2 s later. Streams close when their transport is stopped: do that first, or
/// at the same time.
pub(crate) async fn serve(
    listener: TcpListener,
    server: Arc<PeerServer>,
    tls: Arc<Tls>,
    shutdown: impl Future<Output = ()> + Send,
) {
    let connections = Connections::new(PEER_CONNECTIONS_MAX, Arc::clone(&server.pending));
    let limits = Arc::new(BodyLimits {
        budget: Arc::clone(&server.pending),
        request_bytes_max: HELLO_BYTES_MAX,
        request_time_max: HANDSHAKE_TIMEOUT,
        refuse: |excess| Status::resource_exhausted(excess.to_string()),
    });
    let introducer = Arc::clone(&server.introducer);
    let service = PeerService::from_arc(server).max_decoding_message_size(FRAME_BYTES_LIMIT);
    let entrance = Arc::new(Entrance { service, introducer, limits });
    let entrance: (Arc<dyn Handler>, _) = (entrance, (tls, Side::Peers));
    port::serve(listener, &connections, protocol(), entrance, shutdown, SHUTDOWN_GRACE).await;
}

fn protocol() -> Protocol {
    let mut protocol = Protocol::new(TokioExecutor::new());
    // For clients that have come to the wrong port: nodes speak HTTP/2.
    protocol.http1().timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIMEOUT);
    protocol
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES);
    protocol
}

/// Tells a client, which speaks gRPC or HTTP, that it has come to the wrong port.
fn misdirected(headers: &HeaderMap, right: Option<SocketAddr>) -> hyper::Response<Body> {
    let right = right.map(|address| format!(": clients are served at {address}"));
    let message = format!("this port is for other nodes{}", right.unwrap_or_default());
    turn_away(headers, Status::unimplemented(message), StatusCode::MISDIRECTED_REQUEST)
}

/// Limits what comes until the handshake is done.
struct Entrance {
    service: PeerService<PeerServer>,
    introducer: Arc<dyn Introducer>,
    limits: Arc<BodyLimits>,
}

impl Handler for Entrance {
    fn answer(
        &self,
        mut request: hyper::Request<Incoming>,
        from: &Arc<ConnectionState>,
    ) -> Answering {
        let service = request.uri().path().split('/').nth(1);
        if service != Some(PeerService::<PeerServer>::NAME) {
            let refusal = misdirected(request.headers(), self.introducer.client_address());
            return Answering::new(Box::pin(std::future::ready(Ok(refusal))), from, None);
        }
        let trust = Trust::default();
        request.extensions_mut().insert(trust.clone());
        request.extensions_mut().insert(from.peer());
        let request = Upload::of(request, &self.limits, Some(trust));
        Answering::new(self.service.clone().call(request), from, None)
    }

    fn on_refused(&self, from: Option<SocketAddr>) {
        self.introducer.on_refused(from);
    }
}

#[tonic::async_trait]
impl Peer for PeerServer {
    async fn exchange(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<BoxStream<Frame>>, Status> {
        let Some(transport) = self.transport.get() else {
            return Err(Status::unavailable("this node has not joined its cluster yet"));
        };
        let trust = request.extensions().get::<Trust>().cloned().unwrap_or_default();
        let (_, shown) = sender(&request);
        let mut incoming = request.into_inner();
        let hello = incoming
            .message()
            .await?
            .and_then(|frame| frame.hello)
            .ok_or_else(|| Status::invalid_argument("the first frame must be a Hello"))?;
        trust.grant();
        transport.board.accept(&hello, &shown, incoming).map(Response::new)
    }

    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceReply>, Status> {
        let (_, shown) = sender(&request);
        let asker = request.into_inner().asker.parse().ok();
        let mut introduction = self.introducer.introduce(asker);
        if let Some(told) = introduction.as_mut() {
            // The cluster's own authority names the node in each certificate. One that names none
            // is an operator's, or forged with that authority's key: no key is recorded for it.
            let node = NodeName::among(&shown.names).map_or(NodeId(0), |name| name.node);
            self.limit(told, node, &shown)?;
        }
        let version = introduction.as_ref().map_or(ProtocolVersion::OLDEST, |it| it.version);
        Ok(Response::new(IntroduceReply {
            protocol_version: version.0,
            introduction: introduction.as_ref().map(introduce::encode),
            new_node: self.introducer.new_node().map(|node| node.0),
        }))
    }

    async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<EnrolReply>, Status> {
        let from = sender(&request);
        let application = enrolment::decode(request.into_inner());
        enrolment::answer(self.introducer.enrol(application, &from).await)
    }
}

/// The sender's address, and its certificate.
fn sender<T>(request: &Request<T>) -> connections::Peer {
    request.extensions().get().cloned().unwrap_or_default()
}
