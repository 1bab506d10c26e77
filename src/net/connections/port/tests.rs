use std::pin::Pin;
use std::sync::LazyLock;

use hyper::body::Body;
use proptest::prelude::*;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::time::timeout;
use tonic::Status;

use bytes::Bytes;

use super::*;
use crate::net::bodies::{BodyLimits, Taken, Upload};
use crate::net::budget::ByteBudget;
use crate::net::connections::{IDLE_SECONDS_MAX, UNREAD_SECONDS_MAX};
use crate::tls::tests::{Authority, in_clear};
use crate::tls::{NODE_NAME, to_nodes};
use crate::types::tampering::tampered;

/// Generous: only a failing test waits this long.
const DEADLINE: Duration = Duration::from_secs(3600);
const BUDGET_BYTES: usize = 64 << 10;
const LARGE_ANSWER_BYTES: usize = 64 << 20;
/// The path to which bodies of many messages go.
const MESSAGES: &str = "/messages";

/// Says how many bytes came, or why they did not; answers a GET with more than sockets hold.
/// Sends the same words to the test, for clients that hear no answer. Of a body of messages, each
/// piece is taken as one, and the test is told how many bytes came by then.
struct Counter(Arc<BodyLimits>, watch::Sender<String>);

impl Handler for Counter {
    fn answer(&self, mut request: Request<Incoming>, from: &Arc<ConnectionState>) -> Answering {
        let taken = (request.uri().path() == MESSAGES).then(Taken::default);
        if let Some(taken) = &taken {
            request.extensions_mut().insert(taken.clone());
        }
        let is_get = request.method() == "GET";
        let admitted = from.is_admitted();
        let mut body = Upload::of(request, &self.0, None).into_body();
        let said = self.1.clone();
        let reply = Box::pin(async move {
            let mut bytes = 0;
            let mut next = async || {
                std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
            };
            let text = loop {
                match next().await {
                    Some(Ok(frame)) => {
                        bytes += frame.data_ref().map_or(0, Bytes::len);
                        if let Some(taken) = &taken {
                            taken.note();
                            said.send_replace(bytes.to_string());
                        }
                    }
                    Some(Err(status)) => break status.message().to_owned(),
                    None if is_get => break "x".repeat(LARGE_ANSWER_BYTES),
                    None => break format!("{bytes} bytes, admitted {admitted}"),
                }
            };
            if !is_get {
                said.send_replace(text.clone());
            }
            Ok(Response::new(tonic::body::Body::new(axum::body::Body::from(text))))
        });
        Answering::new(reply, from, Some((Arc::clone(&self.0.budget), None)))
    }
}

/// Gives a request so long, and counts against this budget.
fn counter(budget: &Arc<ByteBudget>, request_time_max: Duration) -> Arc<Counter> {
    let limits = BodyLimits {
        budget: Arc::clone(budget),
        request_bytes_max: usize::MAX,
        request_time_max,
        refuse: |excess| Status::resource_exhausted(excess.to_string()),
    };
    Arc::new(Counter(Arc::new(limits), watch::Sender::new(String::new())))
}

struct Port {
    address: std::net::SocketAddr,
    connections: Arc<Connections>,
    budget: Arc<ByteBudget>,
    said: watch::Receiver<String>,
}

impl Port {
    /// Serves until the test's runtime ends.
    async fn open(connections_max: usize, request_time_max: Duration) -> Port {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let budget = ByteBudget::new(BUDGET_BYTES);
        let connections = Connections::new(connections_max, Arc::clone(&budget));
        let handler = counter(&budget, request_time_max);
        let said = handler.1.subscribe();
        let served = Arc::clone(&connections);
        tokio::spawn(async move {
            let protocol = Protocol::new(TokioExecutor::new());
            let never = std::future::pending();
            let door = (in_clear(), Side::Clients);
            serve(listener, &served, protocol, (handler, door), never, Duration::ZERO).await;
        });
        Port { address, connections, budget, said }
    }

    async fn connect(&self) -> Client {
        let before = self.connections.accepted.load(Ordering::Relaxed);
        let (reader, writer) = TcpStream::connect(self.address).await.unwrap().into_split();
        // So that connections are listed in the order in which a test makes them.
        while self.connections.accepted.load(Ordering::Relaxed) == before {
            tokio::task::yield_now().await;
        }
        Client { reader, writer }
    }
}

struct Client {
    reader: tokio::net::tcp::OwnedReadHalf,
    writer: OwnedWriteHalf,
}

impl Client {
    /// Begins an upload, of which part is missing if `sent` is less than `bytes`.
    async fn post(&mut self, bytes: usize, sent: usize) {
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n");
        self.writer.write_all(head.as_bytes()).await.unwrap();
        self.writer.write_all(&vec![b'x'; sent]).await.unwrap();
    }

    /// The last line of the next answer.
    async fn answer(&mut self) -> String {
        let mut text = String::new();
        let mut buffer = [0; 1024];
        while !text.contains("\r\n\r\n") || text.ends_with('\n') {
            let read = timeout(DEADLINE, self.reader.read(&mut buffer)).await.unwrap().unwrap();
            assert!(read > 0, "closed after {text:?}");
            text.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
        }
        text.rsplit('\n').next().unwrap().to_owned()
    }

    /// Waits until the server has closed the connection, whatever comes before.
    async fn closed(&mut self) {
        let mut buffer = vec![0; 1 << 20];
        let end = async { while !matches!(self.reader.read(&mut buffer).await, Ok(0) | Err(_)) {} };
        timeout(DEADLINE, end).await.expect("it is closed");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_and_idle_connections_are_closed() {
    let port = Port::open(10, DEADLINE).await;
    let mut silent = port.connect().await;
    let mut idle = port.connect().await;
    idle.post(1, 1).await;
    assert_eq!(idle.answer().await, "1 bytes, admitted true");
    silent.closed().await;
    assert!(port.connections.seconds.load(Ordering::Relaxed) < IDLE_SECONDS_MAX / 2);
    idle.closed().await;
    assert!(port.connections.seconds.load(Ordering::Relaxed) >= IDLE_SECONDS_MAX);
    assert_eq!(port.connections.ended(), 2);
}

#[tokio::test]
async fn clients_that_are_turned_away_lose_their_connections_once_they_have_asked() {
    let port = Port::open(10, DEADLINE).await;
    let mut idle = port.connect().await;
    let mut busy = port.connect().await;
    for client in [&mut idle, &mut busy] {
        client.post(1, 1).await;
        client.answer().await;
    }
    busy.post(2, 1).await;
    while port.connections.count() != (2, 1) {
        tokio::task::yield_now().await;
    }
    port.connections.turned_away.store(true, Ordering::Relaxed);
    idle.closed().await;
    busy.writer.write_all(b"x").await.unwrap();
    assert_eq!(busy.answer().await, "2 bytes, admitted true");
    busy.closed().await;
    assert!(port.connections.seconds.load(Ordering::Relaxed) < IDLE_SECONDS_MAX);
}

#[tokio::test]
async fn where_room_is_short_the_oldest_idle_connection_goes_and_silent_ones_first() {
    let port = Port::open(2, DEADLINE).await;
    let mut first = port.connect().await;
    let mut second = port.connect().await;
    for client in [&mut first, &mut second] {
        client.post(1, 1).await;
        client.answer().await;
    }
    let mut silent = port.connect().await;
    first.closed().await;
    let mut last = port.connect().await;
    silent.closed().await;
    for client in [&mut second, &mut last] {
        client.post(1, 1).await;
        assert_eq!(client.answer().await, "1 bytes, admitted true");
    }
}

#[tokio::test]
async fn where_all_are_busy_a_few_more_are_accepted_and_told_apart() {
    let port = Port::open(1, DEADLINE).await;
    // The port's first tick comes at once. It would end a spare connection that has not asked yet.
    while port.connections.seconds.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    let mut busy = port.connect().await;
    busy.post(2, 1).await;
    while port.connections.count() != (1, 0) {
        tokio::task::yield_now().await;
    }
    let mut spare = port.connect().await;
    spare.post(1, 1).await;
    assert_eq!(spare.answer().await, "1 bytes, admitted false");
    // That one is idle now, and its place was none.
    let mut another = port.connect().await;
    another.post(1, 1).await;
    assert_eq!(another.answer().await, "1 bytes, admitted false");
    drop(busy);
    while port.connections.count().0 > 1 {
        tokio::task::yield_now().await;
    }
    let mut next = port.connect().await;
    next.post(1, 1).await;
    assert_eq!(next.answer().await, "1 bytes, admitted true");
}

#[tokio::test]
async fn unfinished_uploads_have_a_common_budget() {
    let port = Port::open(10, DEADLINE).await;
    let mut held = port.connect().await;
    let mut refused = port.connect().await;
    held.post(BUDGET_BYTES, BUDGET_BYTES - 1).await;
    while port.budget.used() < BUDGET_BYTES - 1 {
        tokio::task::yield_now().await;
    }
    refused.post(BUDGET_BYTES, BUDGET_BYTES - 1).await;
    let limit = format!("overloaded: pending_bytes_max is {BUDGET_BYTES}");
    assert_eq!(refused.answer().await, limit);
    held.writer.write_all(b"x").await.unwrap();
    assert_eq!(held.answer().await, format!("{BUDGET_BYTES} bytes, admitted true"));
    drop((held, refused));
    while port.budget.used() > 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn an_upload_that_stops_is_given_up() {
    let port = Port::open(10, Duration::from_millis(50)).await;
    let mut slow = port.connect().await;
    slow.post(100, 1).await;
    assert_eq!(slow.answer().await, "the request did not come whole within 50 ms");
}

#[tokio::test(start_paused = true)]
async fn of_a_body_of_many_messages_only_the_one_that_comes_is_counted() {
    const PIECE_BYTES: usize = BUDGET_BYTES / 4;
    let mut port = Port::open(10, Duration::from_secs(1)).await;
    let mut client = port.connect().await;
    let bytes = 8 * PIECE_BYTES;
    let head = format!("POST {MESSAGES} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n");
    client.writer.write_all(head.as_bytes()).await.unwrap();
    for came in 1..8 {
        client.writer.write_all(&[b'x'; PIECE_BYTES]).await.unwrap();
        let came = (came * PIECE_BYTES).to_string();
        port.said.wait_for(|said| *said == came).await.unwrap();
        // A client may take longer between two messages than for one.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    client.writer.write_all(&[b'x'; PIECE_BYTES]).await.unwrap();
    assert_eq!(client.answer().await, format!("{bytes} bytes, admitted true"));
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_nobody_reads_ends_its_connection() {
    let port = Port::open(10, DEADLINE).await;
    let mut client = port.connect().await;
    client.writer.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let ended = async {
        while port.connections.ended() == 0 || port.budget.used() > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(DEADLINE, ended).await.expect("it is ended");
    let seconds = port.connections.seconds.load(Ordering::Relaxed);
    assert!((UNREAD_SECONDS_MAX..=3 * UNREAD_SECONDS_MAX).contains(&seconds), "{seconds}");
    client.closed().await;
}

const BY_HTTP_1: &[u8] = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx";

/// The preface, an empty SETTINGS, and the HEADERS of a POST (RFC 9113, section 4.1; RFC 7541).
const BY_HTTP_2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
    \0\0\x06\x01\x05\0\0\0\x01\x83\x86\x84\x41\x01a";

#[tokio::test]
async fn only_an_end_that_the_client_has_marked_makes_a_body_whole() {
    let by_chunks = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n\
        4\r\nHALF\r\n0\r\n\r\n";
    let mut begun = BY_HTTP_2.to_vec();
    // The flags of HEADERS, without END_STREAM; then DATA.
    begun[37] = 4;
    begun.extend(b"\0\0\x04\0\0\0\0\0\x01HALF");
    let end_stream = b"\0\0\0\0\x01\0\0\0\x01";
    let reset_without_error = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
    let mut port = Port::open(10, DEADLINE).await;
    for (sent, said) in [
        (by_chunks.to_vec(), "4 bytes, admitted true"),
        ([&begun[..], end_stream].concat(), "4 bytes, admitted true"),
        ([&begun[..], reset_without_error].concat(), "the request was not sent whole"),
    ] {
        let mut client = port.connect().await;
        client.writer.write_all(&sent).await.unwrap();
        timeout(DEADLINE, port.said.changed()).await.unwrap().unwrap();
        assert_eq!(port.said.borrow().as_str(), said);
    }
}

/// A node with a certificate, and the first words of a client that speaks TLS with it.
static BY_TLS: LazyLock<(Arc<Tls>, Vec<u8>)> = LazyLock::new(|| {
    let authority = Authority::new();
    let options = authority.sign(NODE_NAME);
    let config = to_nodes(options.ca.as_deref().unwrap(), None).unwrap();
    let name = ServerName::try_from(NODE_NAME).unwrap();
    let mut hello = Vec::new();
    ClientConnection::new(config, name).unwrap().write_tls(&mut hello).unwrap();
    (Tls::open(options).unwrap(), hello)
});

/// Sends these bytes and no more over a connection, and waits until both ends have closed it.
async fn converse_with(bytes: &[u8], door: Door) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let budget = ByteBudget::new(BUDGET_BYTES);
    let connections = Connections::new(1, Arc::clone(&budget));
    let handler = counter(&budget, DEADLINE);
    let service = Service { handler, from: connections.enter(), refusal: None };
    let sending = async {
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // The other end may have closed it by then.
        let _sent = stream.write_all(bytes).await;
        let _ended = stream.shutdown().await;
        let _answered = stream.read_to_end(&mut Vec::new()).await;
    };
    let serving = async {
        let (stream, _) = listener.accept().await.unwrap();
        let (_stop, stopped) = watch::channel(());
        let protocol = Protocol::new(TokioExecutor::new());
        converse(stream, protocol, (service, door), stopped).await;
    };
    tokio::join!(sending, serving);
    assert_eq!(connections.count(), (0, 0));
    while budget.used() > 0 {
        tokio::task::yield_now().await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn whatever_a_stranger_sends_ends_its_own_connection_alone(
        bytes in prop_oneof![
            tampered(BY_HTTP_1.to_vec()),
            tampered(BY_HTTP_2.to_vec()),
            tampered(BY_TLS.1.clone()),
        ],
        side in prop::sample::select(vec![Side::Clients, Side::Peers]),
        has_tls: bool,
    ) {
        let tls = if has_tls { Arc::clone(&BY_TLS.0) } else { in_clear() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(converse_with(&bytes, (tls, side)));
    }
}
