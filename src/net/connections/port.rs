//! Serves a port: accepts its connections, and has its requests answered.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::AsyncBufReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::either::Either;
use tonic::Status;
use tonic::body::Body;

use crate::net::bodies::{Answer, Answering, is_grpc};
use crate::net::connections::{ConnectionState, Connections, Listed};
use crate::tls::shown::Shown;
use crate::tls::{Side, Stream, Tls};

/// Connections above the limit that are accepted all the same.
pub(crate) const SPARE_CONNECTIONS: usize = 64;

/// How long a connection may take to send its first byte.
const SILENT_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a connection that is told to go may take to finish what it has begun.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(1);

/// Pause after a failed accept, such as for want of file descriptors.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The first byte of a client that speaks Redis's protocol. No request of HTTP begins with it.
const REDIS_BYTE: u8 = b'*';

pub(crate) type Protocol = auto::Builder<TokioExecutor>;

/// The TLS of a port, and who comes to it.
pub(crate) type Door = (Arc<Tls>, Side);

pub(crate) trait Handler: Send + Sync {
    /// Begins to answer a request of HTTP that came by this connection.
    fn answer(&self, request: Request<Incoming>, from: &Arc<ConnectionState>) -> Answering;

    /// Hears of a connection from this address that is not let in.
    fn on_refused(&self, _from: Option<SocketAddr>) {}

    /// Talks with a client that speaks Redis's protocol. Ports that do not serve it hang up.
    fn converse(&self, client: RedisClient) -> Conversation {
        drop(client);
        Box::pin(std::future::ready(()))
    }
}

/// A conversation with a client. It ends with the connection, or soon after it was told to finish.
pub(crate) type Conversation = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A client that speaks Redis's protocol, and has said nothing yet but its first byte.
pub(crate) struct RedisClient {
    pub(crate) stream: Stream,
    pub(crate) from: Arc<ConnectionState>,
    /// Whether it speaks in clear with a node that does not.
    pub(crate) is_refused: bool,
    /// Notified once, when the conversation is to finish what it has begun.
    pub(crate) finish: Arc<Notify>,
}

/// Serves a port until the shutdown resolves, and then until its connections have finished what
/// they have begun, for `drain_time_max` at most.
pub(crate) async fn serve(
    listener: TcpListener,
    connections: &Arc<Connections>,
    protocol: Protocol,
    (handler, door): (Arc<dyn Handler>, Door),
    shutdown: impl Future<Output = ()>,
    drain_time_max: Duration,
) {
    let (stop, stopped) = watch::channel(());
    let mut tasks = JoinSet::new();
    let mut second = tokio::time::interval(Duration::from_secs(1));
    tokio::pin!(shutdown);
    loop {
        tokio::select! { biased;
            () = &mut shutdown => break,
            Some(ended) = tasks.join_next() => report_panic(ended),
            _ = second.tick() => connections.on_second(),
            stream = accept(&listener), if tasks.len() < connections.max + SPARE_CONNECTIONS => {
                let from = connections.enter();
                let service = Service { handler: Arc::clone(&handler), from, refusal: None };
                let protocol = protocol.clone();
                let door = door.clone();
                tasks.spawn(converse(stream, protocol, (service, door), stopped.clone()));
            }
        }
    }
    drop(listener);
    stop.send_replace(());
    let all = async {
        while let Some(ended) = tasks.join_next().await {
            report_panic(ended);
        }
    };
    if tokio::time::timeout(drain_time_max, all).await.is_err() {
        tracing::info!(open = tasks.len(), "closing connections that did not finish");
        tasks.shutdown().await;
    }
}

/// The next connection; a failure to accept one ends nothing.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
            }
        }
    }
}

fn report_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "a connection ended abruptly");
    }
}

async fn converse(
    stream: TcpStream,
    protocol: Protocol,
    (mut service, (tls, side)): (Service, Door),
    mut stopped: watch::Receiver<()>,
) {
    let state = Arc::clone(&service.from.0);
    // Replies are small and complete: to wait for more to send would only delay them.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
    let address = stream.peer_addr().ok();
    let mut first_byte = [0];
    tokio::select! { biased;
        _ = stopped.changed() => return,
        () = state.leave.notified() => return,
        first = tokio::time::timeout(SILENT_TIME_MAX, stream.peek(&mut first_byte)) => match first {
            Ok(Ok(1)) => {}
            Ok(_) => return,
            Err(_) => return state.end(),
        },
    }
    let (stream, first_byte) = tokio::select! { biased;
        _ = stopped.changed() => return,
        () = state.leave.notified() => return,
        opened = open(stream, first_byte[0], (&tls, side)) => match opened {
            Ok(opened) => opened,
            Err(_said) => return service.handler.on_refused(address),
        },
    };
    state.peer.get_or_init(|| (address, Shown::by(&stream, tls.name().is_some())));
    let is_refused = matches!(stream, Either::Left(_)) && tls.is_required();
    if is_refused {
        service.handler.on_refused(address);
    }
    if first_byte == Some(REDIS_BYTE) {
        let from = Arc::clone(&state);
        let finish = Arc::new(Notify::new());
        let client = RedisClient { stream, from, is_refused, finish: Arc::clone(&finish) };
        let conversation = pin!(service.handler.converse(client));
        attend(conversation, |_| finish.notify_one(), &state, stopped).await;
        return;
    }
    service.refusal = is_refused.then_some(tls_only(side));
    let connection = pin!(protocol.serve_connection(TokioIo::new(stream), service));
    let ended = attend(connection, |it| it.graceful_shutdown(), &state, stopped).await;
    if let Some(Err(error)) = ended {
        tracing::debug!(%error, "a connection broke");
    }
}

/// Shakes hands, if the other side speaks TLS, and looks at the first byte of what it says then.
async fn open(
    stream: TcpStream,
    first_byte: u8,
    (tls, side): (&Tls, Side),
) -> io::Result<(Stream, Option<u8>)> {
    let mut stream = tls.accept(stream, first_byte, side).await?;
    let first_byte = match &mut stream {
        Either::Left(_) => Some(first_byte),
        // One that breaks now was let in all the same; its protocol will find it broken.
        Either::Right(stream) => {
            let said = stream.fill_buf().await.ok();
            said.and_then(|said| said.first().copied())
        }
    };
    Ok((stream, first_byte))
}

/// Runs a connection until it ends. Once it is told to go, it may finish what it has begun.
async fn attend<F: Future>(
    mut connection: Pin<&mut F>,
    finish: impl FnOnce(Pin<&mut F>),
    state: &ConnectionState,
    mut stopped: watch::Receiver<()>,
) -> Option<F::Output> {
    tokio::select! { biased;
        ended = gathering(connection.as_mut(), state) => Some(ended),
        _ = stopped.changed() => {
            finish(connection.as_mut());
            Some(connection.await)
        }
        () = state.leave.notified() => {
            if !state.asked.load(Ordering::Relaxed) {
                return None;
            }
            finish(connection.as_mut());
            tokio::time::timeout(LEAVE_TIME_MAX, connection).await.ok()
        }
    }
}

/// The answer to those who speak in clear with a node that does not.
fn tls_only(side: Side) -> &'static str {
    match side {
        Side::Clients => {
            "this node speaks TLS only: use https; with coterie, log in at this address (coterie \
             login NODE) or give --ca FILE"
        }
        Side::Peers => {
            "this node speaks TLS only: have yours join with --join-token, or give it --tls-cert"
        }
    }
}

/// Runs a connection with several requests under way only once its thread has run what else was
/// ready: answers that become ready together then go out by one write, and a write costs more than
/// all else that a connection does.
async fn gathering<F: Future>(mut connection: Pin<&mut F>, state: &ConnectionState) -> F::Output {
    let mut has_waited = false;
    poll_fn(|context| {
        has_waited = !has_waited && state.requests.load(Ordering::Relaxed) > 1;
        if !has_waited {
            return connection.as_mut().poll(context);
        }
        let _wakes_this_task = pin!(tokio::task::yield_now()).poll(context);
        Poll::Pending
    })
    .await
}

/// The handler as hyper calls it for one connection.
struct Service {
    handler: Arc<dyn Handler>,
    from: Listed,
    /// The answer to all requests in clear, where TLS is required.
    refusal: Option<&'static str>,
}

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<Answer>;
    type Error = Infallible;
    type Future = Answering;

    fn call(&self, request: Request<Incoming>) -> Answering {
        let Some(why) = self.refusal else {
            return self.handler.answer(request, &self.from.0);
        };
        let refusal = Status::failed_precondition(why);
        let refusal = turn_away(request.headers(), refusal, StatusCode::UPGRADE_REQUIRED);
        Answering::new(Box::pin(std::future::ready(Ok(refusal))), &self.from.0, None)
    }
}

/// Refuses a request in the form that its sender reads: gRPC, or HTTP.
pub(crate) fn turn_away(
    headers: &HeaderMap,
    refusal: Status,
    http_status: StatusCode,
) -> Response<Body> {
    if is_grpc(headers) {
        return refusal.into_http();
    }
    let mut response = Response::new(Body::new(format!("{}\n", refusal.message())));
    *response.status_mut() = http_status;
    response
}

#[cfg(test)]
mod tests;
