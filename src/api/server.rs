//! Serves gRPC, HTTP and Redis's protocol on one port.
//!
//! The data service is the hot path: its requests go from hyper to the service by one comparison
//! of the path, past every router and layer. All else takes axum's router.
//!
//! Clients share a budget of bytes and a number of connections. What operators ask for, and health
//! checks, have a little of both of their own. What strangers may send has a third budget, so that
//! they take nothing from users.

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
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic_health::pb::health_server::HealthServer;

use crate::api::admin::AdminService;
use crate::api::error::{self, Served, no_room};
use crate::api::health::HealthService;
use crate::api::http::HttpError;
use crate::api::kv::KvService;
use crate::api::redis::connection;
use crate::api::redis::scan::Cursors;
use crate::api::rights::Need;
use crate::api::{audit, batch, http, pipeline, rights};
use crate::codec::invalid;
use crate::config::Limits;
use crate::net::bodies::{Answering, BodyLimits, Excess, Reply, Taken, Upload, is_grpc};
use crate::net::budget::ByteBudget;
use crate::net::connections::ConnectionState;
use crate::net::connections::port::{self, Conversation, Handler, Protocol, RedisClient};
use crate::net::peer::enrolment::{answer, decode};
use crate::node::service::Node;
use crate::proto::cluster::peer_server::{Peer, PeerServer};
use crate::proto::cluster::{EnrolReply, EnrolRequest};
use crate::proto::v1;
use crate::proto::v1::admin_server::AdminServer;
use crate::proto::v1::kv_server::KvServer;
use crate::protocol::kv::RequestError;
use crate::protocol::trace::TraceParent;
use crate::tls::Side;
use crate::tls::shown::Shown;

/// How long connections may take to finish at shutdown: longer than a request's default timeout,
/// shorter than the ten seconds after which container runtimes kill.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// Requests at once on one HTTP/2 connection; hyper's default of 200 would hold up a busy client.
const STREAMS_PER_CONNECTION_MAX: u32 = 1024;
/// Requests of one connection that were cancelled before the node came to them; with more, the
/// connection is closed, and all other requests on it are lost. A node that stood still for a
/// moment finds every request that a client had open, cancelled and made anew a few times. Only a
/// flood comes to more, and each takes about 2 KiB until then.
const CANCELLED_MAX: usize = 4 * STREAMS_PER_CONNECTION_MAX as usize;
/// Bytes that a request may send before the server answers for more: a value of the default limit
/// goes without a pause.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Bytes that all requests of a connection may send together before the server answers for more.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Silence after which an HTTP/2 client is asked whether it lives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long it may take to say so.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an HTTP/1 client may take to send a request's head, or be idle between two requests.
const HEAD_TIME_MAX: Duration = Duration::from_secs(75);
/// Bytes of an HTTP/1 request's head besides its key; hyper allows as many in HTTP/2.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Bytes in a path that one byte of a key takes at most: `%00`.
const PATH_BYTES_PER_BYTE_MAX: usize = 3;
/// The pending bytes of what operators ask for.
const OPERATOR_BYTES_MAX: usize = 16 << 20;
/// The pending bytes of requests that anybody may send.
const OPEN_BYTES_MAX: usize = 16 << 20;
/// Bytes of one of them: a login code, or a new node's request for a certificate.
const OPEN_REQUEST_BYTES_MAX: usize = 16 << 10;

/// Serves a node's interfaces until the shutdown resolves and the connections have drained.
///
/// # Errors
/// When the descriptors for reflection, which are part of the program, cannot be read.
pub async fn serve(
    listener: TcpListener,
    node: Arc<Node>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let dispatch = Arc::new(Dispatch::new(Arc::clone(&node))?);
    let ending = async {
        shutdown.await;
        // Unless the node was drained, nothing else ends their streams.
        node.watches.end(true);
    };
    let protocol = protocol(node.limits());
    let served: (Arc<dyn Handler>, _) = (dispatch, (Arc::clone(&node.tls), Side::Clients));
    port::serve(listener, &node.clients, protocol, served, ending, DRAIN_TIME_MAX).await;
    Ok(())
}

fn protocol(limits: &Limits) -> Protocol {
    let mut protocol = Protocol::new(TokioExecutor::new());
    protocol
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIME_MAX)
        .max_buf_size(HEAD_BYTES_MAX + PATH_BYTES_PER_BYTE_MAX * limits.key_bytes_max);
    protocol
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    protocol
}

/// Sends each request to the service that its path names.
struct Dispatch {
    node: Arc<Node>,
    kv: KvServer<KvService>,
    others: Router,
    connections_max: usize,
    /// The budget of clients.
    data: Arc<BodyLimits>,
    /// The budget of operators.
    operation: Arc<BodyLimits>,
    /// The budget for the bodies of strangers.
    open: Arc<BodyLimits>,
    /// Listings that clients of Redis have begun.
    cursors: Arc<Cursors>,
}

impl Dispatch {
    fn new(node: Arc<Node>) -> io::Result<Self> {
        let bytes_max = batch::request_bytes_max(node.limits());
        let kv = KvServer::new(KvService { node: Arc::clone(&node) });
        let kv = kv.max_decoding_message_size(bytes_max);
        let limits = |budget, request_bytes_max| {
            Arc::new(BodyLimits {
                budget,
                request_bytes_max,
                request_time_max: node.limits().request_timeout_max,
                refuse,
            })
        };
        Ok(Dispatch {
            kv,
            connections_max: node.clients.max,
            // Each interface names its own limit for a request.
            data: limits(Arc::clone(&node.clients.pending), usize::MAX),
            operation: limits(ByteBudget::new(OPERATOR_BYTES_MAX), usize::MAX),
            open: limits(ByteBudget::new(OPEN_BYTES_MAX), OPEN_REQUEST_BYTES_MAX),
            others: others(Arc::clone(&node))?,
            cursors: Arc::default(),
            node,
        })
    }

    fn route(&self, request: Request<Upload>, budget: &Arc<ByteBudget>) -> Reply {
        let only_reads = matches!(*request.method(), Method::GET | Method::HEAD);
        let answer = self.others.clone().call(request);
        let budget = Arc::clone(budget);
        Box::pin(async move {
            let response = answer.await?;
            let bytes = response.body().size_hint().exact().unwrap_or(0);
            if budget.admits(usize::try_from(bytes).unwrap_or(usize::MAX)) {
                return Ok(response.map(Body::new));
            }
            let refusal = error::unsent(only_reads, budget.bytes_max);
            Ok(HttpError::from(refusal).into_response().map(Body::new))
        })
    }
}

impl Handler for Dispatch {
    fn answer(&self, mut request: Request<Incoming>, from: &Arc<ConnectionState>) -> Answering {
        let path = request.uri().path();
        let is_kv = is_of(KvServer::<KvService>::NAME, path);
        let is_data = is_kv || http::is_data(path);
        let limits = if is_data { &self.data } else { &self.operation };
        let is_open = !is_data && rights::need(path) == Need::Nothing;
        let body_limits = if is_open { &self.open } else { limits };
        let is_pipeline = path == pipeline::PATH;
        let refuse_answer = refusal_of_answer(path);
        if is_pipeline {
            request.extensions_mut().insert(Taken::default());
            request.extensions_mut().insert(Arc::clone(from));
        }
        // Those who change users are told who they are, rights or not. Calls may go on by a stream
        // when rights begin to be checked.
        let asks_who =
            !is_data || is_pipeline || self.node.is_guarded() || self.node.audit.is_some();
        let trace = self.node.local.tracer.as_ref().and_then(|_| trace_parent(&request));
        let denied = (asks_who || trace.is_some()).then(|| {
            let mut caller = rights::sender(&self.node, rights::token(request.headers()), from);
            if trace.is_some() {
                Arc::make_mut(&mut caller).trace = trace;
            }
            let path = request.uri().path();
            let denied = rights::check(&self.node, path, &caller).err();
            if let Some(denial) = &denied {
                audit::tell_denied(&self.node, audit::event(path), &caller, denial);
            }
            request.extensions_mut().insert(caller);
            denied
        });
        let reply: Reply = if let Some(refusal) = refuse_page(&request) {
            Box::pin(std::future::ready(Ok(refusal.map(Body::new))))
        } else if let Some(denial) = denied.flatten() {
            answer_with(denial, &request)
        } else if is_data && let Err(refusal) = self.node.check_drained() {
            answer_with(refusal, &request)
        } else if is_data && !from.is_admitted() {
            let max = self.connections_max;
            answer_with(RequestError::Overloaded { limit: "connections_max", max }, &request)
        } else {
            let request = Upload::of(request, body_limits, None);
            match is_kv {
                true => self.kv.clone().call(request),
                false => self.route(request, &limits.budget),
            }
        };
        Answering::new(reply, from, Some((Arc::clone(&limits.budget), refuse_answer)))
    }

    fn on_refused(&self, from: Option<SocketAddr>) {
        self.node.tell_refused("connect", from);
    }

    fn converse(&self, client: RedisClient) -> Conversation {
        let node = Arc::clone(&self.node);
        let cursors = Arc::clone(&self.cursors);
        Box::pin(connection::serve(node, cursors, Arc::clone(&self.open.budget), client))
    }
}

/// The sender's span. The metadata of gRPC are headers, too.
fn trace_parent<B>(request: &Request<B>) -> Option<TraceParent> {
    TraceParent::parse(request.headers().get("traceparent")?.to_str().ok()?)
}

/// Answers a request with an error, in the form of its interface.
fn answer_with<B>(error: RequestError, request: &Request<B>) -> Reply {
    // Its sender is to ask another node. HTTP/2 has no such header; its connections end when idle.
    let closes = matches!(error, RequestError::NotServing { .. });
    let mut response = match is_grpc(request.headers()) {
        true => Status::from(error).into_http(),
        false => HttpError::from(error).into_response().map(Body::new),
    };
    if closes && request.version() < Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Box::pin(std::future::ready(Ok(response)))
}

/// Refuses a request that a web page may have sent, or that is no call although gRPC serves its
/// path: pages must not act on a node that their reader can reach.
///
/// A browser sends what a page asks for to any address, and asks the server first only where a form
/// could not have sent the same (the Fetch standard, "CORS-preflight request"). A node never agrees
/// to such a question, and its own page only reads. So whatever would change something and bears
/// the `Origin` by which browsers mark a page's requests is refused, and so is a call of gRPC in
/// the clothes of a form. An origin that equals the host is no better: a page's own name may be
/// made to lead to the node.
fn refuse_page<B>(request: &Request<B>) -> Option<Response> {
    let path = request.uri().path();
    let headers = request.headers();
    // `/{package}.{Service}/{Method}`.
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    let is_call = service.is_some_and(|(service, _)| service.contains('.'));
    if is_call && !is_grpc(headers) {
        let content_type = headers.get(header::CONTENT_TYPE).map_or(&b""[..], |it| it.as_bytes());
        let sent = String::from_utf8_lossy(content_type);
        let message = format!("{path} takes calls of gRPC, as application/grpc; got {sent:?}");
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Some(HttpError::new(status, "unsupported_media_type", message).into_response());
    }
    let origin = headers.get(header::ORIGIN)?;
    if matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS) {
        return None;
    }
    let message = format!("web pages may change nothing here; got the origin {origin:?}");
    Some(HttpError::new(StatusCode::FORBIDDEN, "web_page", message).into_response())
}

/// Refuses a body by a status; the error that it was made of is its source.
fn refuse(excess: Excess) -> Status {
    let error = match excess {
        Excess::Budget { max } => no_room(max),
        Excess::Size { .. } => invalid("body", excess.to_string()),
        Excess::Time { max } => {
            let limit = format!("request_timeout_max is {} ms", max.as_millis());
            invalid("body", format!("did not arrive in time; {limit}"))
        }
    };
    let mut status = Status::from(error.clone());
    status.set_source(Arc::new(error));
    status
}

/// Calls of the data service that change nothing.
const READS: [&str; 6] = ["BatchGet", "Exists", "Get", "List", "Scan", "Watch"];

/// The refusal of a call's answer for which there is no room. A stream of calls has none: its
/// answers were judged one by one, and the others are not to be lost for one.
fn refusal_of_answer(path: &str) -> Option<fn(usize) -> Status> {
    let method = path.rsplit('/').next().unwrap_or_default();
    if path == pipeline::PATH {
        None
    } else if is_of(KvServer::<KvService>::NAME, path) && !READS.contains(&method) {
        Some(|max| error::unsent(false, max).into())
    } else {
        Some(|max| error::unsent(true, max).into())
    }
}

/// Whether a path is `/{service}/{method}`.
fn is_of(service: &str, path: &str) -> bool {
    let rest = path.strip_prefix('/').and_then(|path| path.strip_prefix(service));
    rest.is_some_and(|rest| rest.starts_with('/'))
}

fn others(node: Arc<Node>) -> io::Result<Router> {
    let admin = AdminServer::new(AdminService { node: Arc::clone(&node) });
    let enrolment = PeerServer::new(Enrolment { node: Arc::clone(&node) });
    let audited = from_fn_with_state(Arc::clone(&node), audit::follow);
    let admin = Router::new().route_service(&route_of(&admin), admin).layer(audited);
    let health = HealthServer::new(HealthService { node: Arc::clone(&node) });
    let v1 = reflection().build_v1().map_err(io::Error::other)?;
    let v1alpha = reflection().build_v1alpha().map_err(io::Error::other)?;
    Ok(http::router(node)
        .merge(admin)
        .route_service(&route_of(&health), health)
        .route_service(ENROLMENT_PATH, enrolment)
        .route_service(&route_of(&v1), v1)
        .route_service(&route_of(&v1alpha), v1alpha))
}

/// The one call between nodes that is served on the clients' port: new nodes make it.
struct Enrolment {
    node: Arc<Node>,
}

const ENROLMENT_PATH: &str = "/coterie.cluster.v1.Peer/Enrol";

#[tonic::async_trait]
impl Peer for Enrolment {
    async fn enrol(&self, request: tonic::Request<EnrolRequest>) -> Served<EnrolReply> {
        let address = rights::caller(request.extensions()).and_then(|caller| caller.address);
        // Members ask on the peers' port.
        let from = (address, Shown::default());
        answer(self.node.enrol_audited(decode(request.into_inner()), &from).await)
    }
}

fn route_of<S: NamedService>(_service: &S) -> String {
    format!("/{}/{{*method}}", S::NAME)
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::OUTCOME_TRAILER;

    #[test]
    fn only_the_services_own_paths_are_its() {
        let name = KvServer::<KvService>::NAME;
        assert_eq!(name, "coterie.v1.Kv");
        assert!(is_of(name, "/coterie.v1.Kv/Get"));
        for path in ["/coterie.v1.Kv", "/coterie.v1.KvX/Get", "/coterie.v1.Admin/Status", "/", ""] {
            assert!(!is_of(name, path), "{path}");
        }
    }

    /// Writes were once said not to have been attempted.
    #[test]
    fn a_write_whose_answer_is_refused_is_not_said_to_be_undone() {
        let outcome = |method: &str| {
            let refuse = refusal_of_answer(&format!("/coterie.v1.Kv/{method}"))?;
            let outcome = refuse(7).metadata().get(OUTCOME_TRAILER)?.to_str().ok()?.to_owned();
            Some(outcome)
        };
        for method in ["Put", "BatchPut", "GetAndSet", "Transact"] {
            assert_eq!(outcome(method).as_deref(), Some("unknown"), "{method}");
        }
        for method in READS {
            assert_eq!(outcome(method).as_deref(), Some("not-attempted"), "{method}");
        }
        assert_eq!(outcome("Pipeline"), None);
    }

    const DROP: &str = "/coterie.v1.Admin/DropKeyspace";
    const ADD: &str = "/v1/visits/k?op=increment";

    /// Method, path, content type, origin, and the status of the refusal.
    type Case = (&'static str, &'static str, &'static str, &'static str, Option<u16>);

    #[test]
    fn what_a_page_can_send_unasked_changes_nothing() {
        let grpc = "application/grpc";
        let page = "http://evil.example";
        let cases: [Case; 14] = [
            ("POST", DROP, grpc, "", None),
            ("POST", DROP, "application/grpc+proto", "", None),
            ("POST", DROP, "text/plain", "", Some(415)),
            ("POST", DROP, "text/plain; application/grpc", "", Some(415)),
            ("POST", DROP, "", "", Some(415)),
            ("POST", "/coterie.v1.Kv/Put", "text/plain", page, Some(415)),
            ("POST", "/coterie.v1.Kv/Put", grpc, page, Some(403)),
            ("POST", ADD, "", "", None),
            ("POST", ADD, "text/plain", page, Some(403)),
            ("POST", ADD, "", "null", Some(403)),
            ("PUT", "/kv/a.b/c", "", "http://127.0.0.1:7400", Some(403)),
            ("PUT", "/kv/a.b/c", "application/x-www-form-urlencoded", "", None),
            ("GET", "/kv/a.b/c", "", page, None),
            ("GET", "/favicon.ico", "", "", None),
        ];
        for (method, path, content_type, origin, status) in cases {
            let named = [(header::CONTENT_TYPE, content_type), (header::ORIGIN, origin)];
            let mut request = Request::builder().method(method).uri(path);
            for (name, value) in named.into_iter().filter(|(_, value)| !value.is_empty()) {
                request = request.header(name, value);
            }
            let refusal = refuse_page(&request.body(()).expect("a request"));
            let refused = refusal.map(|it| it.status().as_u16());
            assert_eq!(refused, status, "{method} {path} {content_type} {origin}");
        }
    }

    proptest! {
        #[test]
        fn nothing_that_a_page_sends_changes_anything(
            path in "/([!-~]{0,20}|coterie.v1.(Kv|Admin)/[A-Z][a-z]{0,9})",
            content_type in "[ -~]{0,20}|application/grpc[ -~]{0,9}",
            origin in "[ -~]{0,20}",
        ) {
            let request = Request::builder().method(Method::POST).uri(path);
            let request = request.header(header::CONTENT_TYPE, content_type);
            // Some paths are none.
            if let Ok(request) = request.header(header::ORIGIN, origin).body(()) {
                prop_assert!(refuse_page(&request).is_some());
            }
        }
    }

    #[test]
    fn the_descriptors_are_readable() {
        assert!(reflection().build_v1().is_ok() && reflection().build_v1alpha().is_ok());
    }
}
