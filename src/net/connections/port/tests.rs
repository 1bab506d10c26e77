use std::pin::Pin;
use std::sync::LazyLock;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::types::tampering::any_tampered_copy;
use hyper::body::Body;
use proptest::prelude::*;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::time::timeout;
use tonic::Status;

use super::*;
use crate::bodies::{BodyLimits, LimitedBody, MessageConsumedSignal, ResponseLimits};
use crate::budget::ByteBudget;
use crate::connections::{
    MAX_IDLE_SECONDS, MAX_UNAUTHENTICATED_BYTES, MAX_UNAUTHENTICATED_CONNECTIONS,
    MAX_UNAUTHENTICATED_SECONDS, MAX_UNAUTHENTICATED_STREAMS, MAX_UNREAD_SECONDS,
    NEW_CONNECTION_SECONDS, UnauthenticatedCharge,
};
use crate::tls::testing::{TestCa, plaintext_tls};
use crate::tls::{NODE_NAME, load_client_config};

/// Upper bound on waits in these tests. It is only reached when a test fails.
const TIMEOUT: Duration = Duration::from_secs(3600);
const BUDGET_BYTES: usize = 64 << 10;
const LARGE_RESPONSE_BYTES: usize = 64 << 20;
/// The URL path on which the test handler treats the request body as a stream of messages.
const STREAMING_PATH: &str = "/messages";
/// The URL path on which the test handler neither authenticates the connection nor ever responds.
const PUBLIC_PATH: &str = "/public";

/// A test handler that responds with the number of request body bytes received, or with the error
/// from reading the body.
///
/// It also sends each response to the test through a watch channel, because some test clients
/// cannot read their response. Two kinds of request are special:
///
/// * The response to a GET is larger than the socket buffers.
/// * On [`STREAMING_PATH`], each body chunk counts as one message, and the byte count so far is
///   sent to the watch channel after each chunk.
struct BodyCountingHandler(Arc<BodyLimits>, watch::Sender<String>);

impl ConnectionHandler for BodyCountingHandler {
    fn handle(
        &self,
        mut request: Request<Incoming>,
        connection: &Arc<ConnectionState>,
    ) -> ResponseFuture {
        if request.uri().path() == PUBLIC_PATH {
            self.1.send_replace(PUBLIC_PATH.to_owned());
            let reply = Box::pin(std::future::pending());
            return ResponseFuture::unauthenticated(reply, connection, None);
        }
        connection.mark_authenticated();
        let consumed =
            (request.uri().path() == STREAMING_PATH).then(MessageConsumedSignal::default);
        if let Some(consumed) = &consumed {
            request.extensions_mut().insert(consumed.clone());
        }
        let is_get = request.method() == "GET";
        let admitted = connection.is_within_connection_limit();
        let mut body = LimitedBody::wrap(request, &self.0, None).into_body();
        let published = self.1.clone();
        let reply = Box::pin(async move {
            let mut bytes = 0;
            let mut next = async || {
                std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
            };
            let text = loop {
                match next().await {
                    Some(Ok(frame)) => {
                        bytes += frame.data_ref().map_or(0, Bytes::len);
                        if let Some(consumed) = &consumed {
                            consumed.mark_consumed();
                            published.send_replace(bytes.to_string());
                        }
                    }
                    Some(Err(status)) => break status.message().to_owned(),
                    None if is_get => break "x".repeat(LARGE_RESPONSE_BYTES),
                    None => break format!("{bytes} bytes, admitted {admitted}"),
                }
            };
            if !is_get {
                published.send_replace(text.clone());
            }
            Ok(Response::new(tonic::body::Body::new(axum::body::Body::from(text))))
        });
        let budget = Arc::clone(&self.0.budget);
        let limits = ResponseLimits { budget, reject: |_| unreachable!(), is_read_only: false };
        ResponseFuture::new(reply, connection, limits)
    }
}

/// Creates a `BodyCountingHandler` for `port` with the given request timeout.
fn body_counting_handler(
    port: &Arc<PortConnections>,
    max_request_time: Duration,
) -> Arc<BodyCountingHandler> {
    let limits = BodyLimits {
        port: Arc::clone(port),
        budget: Arc::clone(&port.pending),
        max_request_bytes: usize::MAX,
        max_request_time,
        reject: |exceeded, _| Status::resource_exhausted(exceeded.to_string()),
    };
    Arc::new(BodyCountingHandler(Arc::new(limits), watch::Sender::new(String::new())))
}

/// A listening port under test, with its connection tracker and memory budget.
struct TestPort {
    address: std::net::SocketAddr,
    connections: Arc<PortConnections>,
    budget: Arc<ByteBudget>,
    /// The latest response or byte count that the handler has sent to its watch channel.
    published: watch::Receiver<String>,
}

impl TestPort {
    /// Starts a port that serves until the test's runtime shuts down.
    async fn open(max_connections: usize, max_request_time: Duration) -> TestPort {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let budget = ByteBudget::new(BUDGET_BYTES);
        let connections = PortConnections::new(max_connections, Arc::clone(&budget));
        let handler = body_counting_handler(&connections, max_request_time);
        let published = handler.1.subscribe();
        let served = Arc::clone(&connections);
        tokio::spawn(async move {
            let protocol = HttpServerBuilder::new(CheckedExecutor);
            let never = std::future::pending();
            let listener_tls = (plaintext_tls(), PortKind::Clients);
            serve(listener, &served, protocol, handler, listener_tls, never, Duration::ZERO).await;
        });
        TestPort { address, connections, budget, published }
    }

    async fn connect(&self) -> RawHttpClient {
        let before = self.connections.accepted.load(Ordering::Relaxed);
        let (reader, writer) = TcpStream::connect(self.address).await.unwrap().into_split();
        // Wait until the server has accepted this connection, so that connections are registered in
        // the order in which the test creates them.
        while self.connections.accepted.load(Ordering::Relaxed) == before {
            tokio::task::yield_now().await;
        }
        RawHttpClient { reader, writer }
    }

    /// Opens a connection that has one unauthenticated request in flight.
    async fn start_public_request(&mut self) -> RawHttpClient {
        let mut client = self.connect().await;
        self.published.mark_unchanged();
        let request = format!("GET {PUBLIC_PATH} HTTP/1.1\r\nhost: a\r\n\r\n");
        client.writer.write_all(request.as_bytes()).await.unwrap();
        self.published.changed().await.unwrap();
        client
    }
}

/// A test client that writes HTTP by hand on a TCP connection, so that it can send incomplete
/// requests.
struct RawHttpClient {
    reader: tokio::net::tcp::OwnedReadHalf,
    writer: OwnedWriteHalf,
}

impl RawHttpClient {
    /// Starts a POST request that declares a body of `bytes` bytes, but sends only the first `sent`
    /// bytes of the body.
    async fn start_post(&mut self, bytes: usize, sent: usize) {
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n");
        self.writer.write_all(head.as_bytes()).await.unwrap();
        self.writer.write_all(&vec![b'x'; sent]).await.unwrap();
    }

    /// Reads the next response and returns its last line.
    async fn read_response(&mut self) -> String {
        let mut text = String::new();
        let mut buffer = [0; 1024];
        while !text.contains("\r\n\r\n") || text.ends_with('\n') {
            let read = timeout(TIMEOUT, self.reader.read(&mut buffer)).await.unwrap().unwrap();
            assert!(read > 0, "closed after {text:?}");
            text.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
        }
        text.rsplit('\n').next().unwrap().to_owned()
    }

    /// Discards input until the server closes the connection.
    async fn wait_until_closed(&mut self) {
        let mut buffer = vec![0; 1 << 20];
        let end = async { while !matches!(self.reader.read(&mut buffer).await, Ok(0) | Err(_)) {} };
        timeout(TIMEOUT, end).await.expect("server should close the connection");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_but_silent_one_is_kept() {
    let port = TestPort::open(10, TIMEOUT).await;
    let mut silent = port.connect().await;
    let mut idle = port.connect().await;
    idle.start_post(1, 1).await;
    assert_eq!(idle.read_response().await, "1 bytes, admitted true");
    idle.wait_until_closed().await;
    assert!(port.connections.seconds.load(Ordering::Relaxed) >= MAX_IDLE_SECONDS);
    assert_eq!(port.connections.closed_connection_count(), 1);
    silent.start_post(1, 1).await;
    assert_eq!(silent.read_response().await, "1 bytes, admitted true");
}

#[tokio::test]
async fn graceful_shutdown_closes_connections_once_idle() {
    let port = TestPort::open(10, TIMEOUT).await;
    let mut idle = port.connect().await;
    let mut busy = port.connect().await;
    for client in [&mut idle, &mut busy] {
        client.start_post(1, 1).await;
        client.read_response().await;
    }
    busy.start_post(2, 1).await;
    while port.connections.open_and_idle_counts() != (2, 1) {
        tokio::task::yield_now().await;
    }
    port.connections.draining.store(true, Ordering::Relaxed);
    idle.wait_until_closed().await;
    busy.writer.write_all(b"x").await.unwrap();
    assert_eq!(busy.read_response().await, "2 bytes, admitted true");
    busy.wait_until_closed().await;
    assert!(port.connections.seconds.load(Ordering::Relaxed) < MAX_IDLE_SECONDS);
}

#[tokio::test]
async fn eviction_prefers_unused_then_oldest_idle_connections() {
    let port = TestPort::open(2, TIMEOUT).await;
    let mut first = port.connect().await;
    let mut second = port.connect().await;
    for client in [&mut first, &mut second] {
        client.start_post(1, 1).await;
        client.read_response().await;
    }
    let mut silent = port.connect().await;
    first.wait_until_closed().await;
    let mut last = port.connect().await;
    silent.wait_until_closed().await;
    for client in [&mut second, &mut last] {
        client.start_post(1, 1).await;
        assert_eq!(client.read_response().await, "1 bytes, admitted true");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_connection_is_closed_unless_it_authenticates_in_time() {
    let mut port = TestPort::open(10, TIMEOUT).await;
    port.start_public_request().await.wait_until_closed().await;
    let seconds = port.connections.seconds.load(Ordering::Relaxed);
    assert!((MAX_UNAUTHENTICATED_SECONDS..MAX_IDLE_SECONDS).contains(&seconds), "{seconds}");
}

#[tokio::test]
async fn unauthenticated_connection_is_closed_after_too_many_streams() {
    let mut port = TestPort::open(10, TIMEOUT).await;
    let mut client = port.connect().await;
    client.writer.as_ref().set_nodelay(true).unwrap();
    client.writer.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    // Wait for each request to reach the handler, so that neither the limit on pending resets nor
    // the memory budget closes the connection.
    for index in 0..=MAX_UNAUTHENTICATED_STREAMS {
        assert_eq!(port.connections.closed_connection_count(), 0, "after {index} streams");
        let stream = u32::try_from(2 * index + 1).unwrap().to_be_bytes();
        // A complete HEADERS frame for "GET /public", followed by RST_STREAM with CANCEL.
        let mut frames = vec![0, 0, 11, 1, 5];
        frames.extend(stream);
        frames.extend(b"\x82\x86\x04\x07/public\0\0\x04\x03\0");
        frames.extend(stream);
        frames.extend([0, 0, 0, 8]);
        client.writer.write_all(&frames).await.unwrap();
        timeout(TIMEOUT, port.published.changed()).await.unwrap().unwrap();
    }
    assert_eq!(port.connections.closed_connection_count(), 1);
    client.wait_until_closed().await;
}

#[test]
fn authenticated_connection_may_open_any_number_of_streams() {
    let port = PortConnections::new(1, ByteBudget::unlimited());
    let guard = port.register();
    guard.0.mark_authenticated();
    (0..=MAX_UNAUTHENTICATED_STREAMS).for_each(|_| guard.0.record_stream());
    assert!(!guard.0.is_closing());
}

#[tokio::test]
async fn busy_unauthenticated_connection_is_evicted_before_idle_authenticated_one() {
    let mut port = TestPort::open(2, TIMEOUT).await;
    let mut idle = port.connect().await;
    idle.start_post(1, 1).await;
    idle.read_response().await;
    let mut unauthenticated = port.start_public_request().await;
    let mut last = port.connect().await;
    for client in [&mut last, &mut idle] {
        client.start_post(1, 1).await;
        assert_eq!(client.read_response().await, "1 bytes, admitted true");
    }
    unauthenticated.wait_until_closed().await;
}

#[test]
fn busy_connections_of_one_user_do_not_lock_out_others() {
    use crate::connections::RequestGuard;

    let port = PortConnections::new(8, ByteBudget::unlimited());
    let connect = |user| {
        let guard = port.register();
        guard.0.set_user(UserId(user));
        guard.0.mark_authenticated();
        guard
    };
    let idle = connect(2);
    let greedy: Vec<_> = (0..7).map(|_| connect(1)).collect();
    let _requests: Vec<_> = greedy.iter().map(|guard| RequestGuard::new(&guard.0)).collect();
    assert!(!connect(1).0.is_within_connection_limit());
    assert!(!idle.0.is_closing());
    assert!(connect(2).0.is_within_connection_limit());
    assert!(greedy[6].0.is_closing());
    assert_eq!(port.closed_connection_count(), 1);
}

#[test]
fn requests_are_rejected_before_the_largest_user_loses_a_connection() {
    const MIB: usize = 1 << 20;
    let port = PortConnections::new(100, ByteBudget::new(BUDGET_BYTES));
    let connect = |user, bytes| {
        let guard = port.register();
        guard.0.set_user(UserId(user));
        let charge = RequestCharge::new(&guard.0, bytes);
        (guard, charge)
    };
    let (busy, _busy_charge) = connect(1, 10 * MIB);
    let (quiet, _quiet_charge) = connect(1, MIB);
    assert!(!busy.0.has_too_many_requests());
    let greedy: Vec<_> = (0..9).map(|_| connect(2, 4 * MIB)).collect();
    assert!(busy.0.has_too_many_requests());
    assert!(!quiet.0.has_too_many_requests());
    assert_eq!(port.closed_connection_count(), 0);

    let _above_limit = connect(2, 2 * MIB);
    assert!(greedy.iter().any(|(guard, _)| guard.0.is_aborted()));
    assert_eq!(port.closed_connection_count(), 1);
}

#[test]
fn only_new_and_silent_connections_may_exceed_the_unauthenticated_limit() {
    let port = PortConnections::new(1000, ByteBudget::unlimited());
    let guards: Vec<_> = (0..500).map(|_| port.register()).collect();
    guards[0].0.mark_authenticated();
    guards[2..].iter().for_each(|guard| guard.0.end_silence());
    (0..NEW_CONNECTION_SECONDS).for_each(|_| port.tick());
    assert_eq!(port.closed_connection_count(), 0);
    port.tick();
    let open = guards.iter().filter(|guard| !guard.0.is_closing()).map(|guard| guard.0.number);
    let newest = 500 - MAX_UNAUTHENTICATED_CONNECTIONS as u64..500;
    assert_eq!(open.collect::<Vec<_>>(), [0, 1].into_iter().chain(newest).collect::<Vec<_>>());
}

#[test]
fn memory_is_reclaimed_from_large_then_old_unauthenticated_connections() {
    let port = PortConnections::new(1000, ByteBudget::unlimited());
    let connect = |bytes| {
        let guard = port.register();
        let charge = UnauthenticatedCharge::new(&guard.0, bytes);
        (guard, charge)
    };
    let authenticated = connect(FAIR_SHARE_BYTES);
    authenticated.0.0.mark_authenticated();
    let old = connect(FAIR_SHARE_BYTES);
    let large = connect(MAX_UNAUTHENTICATED_BYTES - 2 * FAIR_SHARE_BYTES);
    assert_eq!(port.closed_connection_count(), 0);
    let others: Vec<_> =
        (2..MAX_UNAUTHENTICATED_CONNECTIONS).map(|_| connect(FAIR_SHARE_BYTES)).collect();
    assert!(large.0.0.is_aborted() && port.closed_connection_count() == 1);
    let probe = connect(1);
    assert!(old.0.0.is_aborted() && port.closed_connection_count() == 2);
    drop((authenticated, old, large, others, probe));
    assert_eq!(port.unauthenticated_bytes.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn extra_connections_are_accepted_but_marked_as_over_the_limit() {
    let port = TestPort::open(1, TIMEOUT).await;
    // The port's one-second timer first fires at startup, and evicts idle connections above the
    // limit. Wait for that tick, or it could evict the spare connection below before its first
    // request.
    while port.connections.seconds.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    let mut busy = port.connect().await;
    busy.start_post(2, 1).await;
    while port.connections.open_and_idle_counts() != (1, 0) {
        tokio::task::yield_now().await;
    }
    let mut spare = port.connect().await;
    spare.start_post(1, 1).await;
    assert_eq!(spare.read_response().await, "1 bytes, admitted false");
    // A third connection evicts the second one (`spare`), which is now idle. The third connection
    // is not admitted either, because `busy` alone reaches the limit of one connection.
    let mut another = port.connect().await;
    another.start_post(1, 1).await;
    assert_eq!(another.read_response().await, "1 bytes, admitted false");
    drop(busy);
    while port.connections.open_and_idle_counts().0 > 1 {
        tokio::task::yield_now().await;
    }
    let mut next = port.connect().await;
    next.start_post(1, 1).await;
    assert_eq!(next.read_response().await, "1 bytes, admitted true");
}

#[tokio::test]
async fn partial_uploads_share_one_memory_budget() {
    let port = TestPort::open(10, TIMEOUT).await;
    let mut held = port.connect().await;
    let mut rejected = port.connect().await;
    held.start_post(BUDGET_BYTES, BUDGET_BYTES - 1).await;
    while port.budget.used_bytes() < BUDGET_BYTES - 1 {
        tokio::task::yield_now().await;
    }
    rejected.start_post(BUDGET_BYTES, BUDGET_BYTES - 1).await;
    let limit = format!("no memory for a request of {BUDGET_BYTES} bytes");
    assert_eq!(rejected.read_response().await, limit);
    held.writer.write_all(b"x").await.unwrap();
    assert_eq!(held.read_response().await, format!("{BUDGET_BYTES} bytes, admitted true"));
    drop((held, rejected));
    while port.budget.used_bytes() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn stalled_upload_times_out() {
    let port = TestPort::open(10, Duration::from_millis(50)).await;
    let mut slow = port.connect().await;
    slow.start_post(100, 1).await;
    assert_eq!(slow.read_response().await, "request body was not received within 50 ms");
}

#[tokio::test(start_paused = true)]
async fn slow_upload_times_out_only_while_resources_are_scarce() {
    const MAX_TIME: Duration = Duration::from_secs(600);
    let timed_out = "request body was not received within 600000 ms";
    for (used, max_connections, expected) in
        [(0, 10, "4 bytes, admitted true"), (BUDGET_BYTES / 2, 10, timed_out), (0, 1, timed_out)]
    {
        let port = TestPort::open(max_connections, MAX_TIME).await;
        let _others = port.budget.reserve(used).await;
        let mut client = port.connect().await;
        client.start_post(4, 1).await;
        for _ in 0..3 {
            tokio::time::sleep(MAX_TIME * 2 / 5).await;
            client.writer.write_all(b"x").await.unwrap();
        }
        assert_eq!(client.read_response().await, expected);
    }
}

#[test]
fn slow_reader_is_closed_only_if_others_need_its_resources() {
    use std::sync::atomic::AtomicBool;

    use crate::connections::{RequestGuard, StreamSlot};

    struct TestSlot(AtomicBool);

    impl StreamSlot for TestSlot {
        fn is_scarce(&self) -> bool {
            self.0.load(Ordering::Relaxed)
        }
    }

    for scarce in ["port budget", "stream budget", "slots", "connections", "time"] {
        let port = PortConnections::new(2, ByteBudget::new(BUDGET_BYTES));
        let stream_budget = ByteBudget::new(BUDGET_BYTES);
        let reader = port.register();
        reader.0.end_silence();
        reader.0.mark_authenticated();
        reader.0.set_stream_budget(&stream_budget);
        let slot = Arc::new(TestSlot(AtomicBool::new(false)));
        reader.0.set_stream_slot(Arc::<TestSlot>::downgrade(&slot));
        let _unread = RequestGuard::new(&reader.0).track_response_chunk("x".into(), &stream_budget);
        (0..3600).for_each(|_| port.tick());
        assert!(!reader.0.is_closing());

        let budget = if scarce == "port budget" { &port.pending } else { &stream_budget };
        let mut others = budget.new_reservation();
        match scarce {
            "slots" => slot.0.store(true, Ordering::Relaxed),
            "connections" => port.set_limit(1),
            "time" => port.draining.store(true, Ordering::Relaxed),
            _ => others.force_grow(BUDGET_BYTES / 2),
        }
        (0..2 * MAX_UNREAD_SECONDS).for_each(|_| port.tick());
        assert!(reader.0.is_closing(), "{scarce}");
    }
}

#[tokio::test(start_paused = true)]
async fn streaming_body_limits_apply_per_message() {
    const CHUNK_BYTES: usize = BUDGET_BYTES / 4;
    let mut port = TestPort::open(10, Duration::from_secs(1)).await;
    let mut client = port.connect().await;
    let bytes = 8 * CHUNK_BYTES;
    let head =
        format!("POST {STREAMING_PATH} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n");
    client.writer.write_all(head.as_bytes()).await.unwrap();
    for received in 1..8 {
        client.writer.write_all(&[b'x'; CHUNK_BYTES]).await.unwrap();
        let received = (received * CHUNK_BYTES).to_string();
        port.published.wait_for(|published| *published == received).await.unwrap();
        // Pause for longer than the 1 s request timeout. The request must survive, because the
        // timeout does not apply between the messages of a streaming body.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    client.writer.write_all(&[b'x'; CHUNK_BYTES]).await.unwrap();
    assert_eq!(client.read_response().await, format!("{bytes} bytes, admitted true"));
}

#[tokio::test(start_paused = true)]
async fn unread_response_closes_the_connection() {
    let port = TestPort::open(10, TIMEOUT).await;
    let mut client = port.connect().await;
    client.writer.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let closed = async {
        while port.connections.closed_connection_count() == 0 || port.budget.used_bytes() > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(TIMEOUT, closed).await.expect("server should close the connection");
    let seconds = port.connections.seconds.load(Ordering::Relaxed);
    assert!((MAX_UNREAD_SECONDS..=3 * MAX_UNREAD_SECONDS).contains(&seconds), "{seconds}");
    client.wait_until_closed().await;
}

const HTTP_1_REQUEST: &[u8] = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx";

/// A minimal HTTP/2 request: the connection preface, an empty SETTINGS frame, and the HEADERS frame
/// of a POST (RFC 9113, section 4.1; RFC 7541).
const HTTP_2_REQUEST: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
    \0\0\x06\x01\x05\0\0\0\x01\x83\x86\x84\x41\x01a";

#[tokio::test]
async fn request_body_is_complete_only_after_end_of_stream() {
    let chunked = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n\
        4\r\nHALF\r\n0\r\n\r\n";
    let mut partial = HTTP_2_REQUEST.to_vec();
    // Clear the END_STREAM flag of the HTTP/2 HEADERS frame, then append a DATA frame that does not
    // end the stream either.
    partial[37] = 4;
    partial.extend(b"\0\0\x04\0\0\0\0\0\x01HALF");
    let end_stream = b"\0\0\0\0\x01\0\0\0\x01";
    let reset_without_error = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
    let cancel = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x08";
    let mut port = TestPort::open(10, TIMEOUT).await;
    for (sent, expected) in [
        (chunked.to_vec(), "4 bytes, admitted true"),
        ([&partial[..], end_stream].concat(), "4 bytes, admitted true"),
        ([&partial[..], reset_without_error].concat(), "request body is incomplete"),
        ([&partial[..], cancel].concat(), "request body is incomplete"),
    ] {
        let mut client = port.connect().await;
        client.writer.write_all(&sent).await.unwrap();
        timeout(TIMEOUT, port.published.changed()).await.unwrap().unwrap();
        assert_eq!(port.published.borrow().as_str(), expected);
    }
}

/// A node's TLS configuration, and the bytes of a TLS ClientHello addressed to that node.
static TLS_FIXTURE: LazyLock<(Arc<NodeTls>, Vec<u8>)> = LazyLock::new(|| {
    let ca = TestCa::new();
    let options = ca.issue_certificate(NODE_NAME);
    let config = load_client_config(options.ca.as_deref().unwrap(), None, None).unwrap();
    let name = ServerName::try_from(NODE_NAME).unwrap();
    let mut hello = Vec::new();
    ClientConnection::new(config, name).unwrap().write_tls(&mut hello).unwrap();
    (NodeTls::open(options).unwrap(), hello)
});

/// Sends `bytes` over a new connection and waits until both ends have closed it.
async fn send_and_close(bytes: &[u8], listener_tls: ListenerTls) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let budget = ByteBudget::new(BUDGET_BYTES);
    let connections = PortConnections::new(1, Arc::clone(&budget));
    let handler = body_counting_handler(&connections, TIMEOUT);
    let service = ConnectionService { handler, guard: connections.register(), rejection: None };
    let sending = async {
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // Ignore I/O errors, because the server may already have closed the connection.
        let _sent = stream.write_all(bytes).await;
        let _shutdown = stream.shutdown().await;
        let _response = stream.read_to_end(&mut Vec::new()).await;
    };
    let serving = async {
        let (stream, _) = listener.accept().await.unwrap();
        let (_stop, stopped) = watch::channel(());
        let protocol = HttpServerBuilder::new(CheckedExecutor);
        serve_connection(stream, protocol, service, listener_tls, stopped).await;
    };
    tokio::join!(sending, serving);
    assert_eq!(connections.open_and_idle_counts(), (0, 0));
    while budget.used_bytes() + connections.unauthenticated_bytes.load(Ordering::Relaxed) > 0 {
        tokio::task::yield_now().await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn malformed_input_closes_the_connection_without_leaks(
        bytes in prop_oneof![
            any_tampered_copy(HTTP_1_REQUEST.to_vec()),
            any_tampered_copy(HTTP_2_REQUEST.to_vec()),
            any_tampered_copy(TLS_FIXTURE.1.clone()),
        ],
        side in prop::sample::select(vec![PortKind::Clients, PortKind::Peers]),
        has_tls: bool,
    ) {
        let tls = if has_tls { Arc::clone(&TLS_FIXTURE.0) } else { plaintext_tls() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(send_and_close(&bytes, (tls, side)));
    }
}
