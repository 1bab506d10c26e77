//! Connections to nodes, and the requests of the protocol as one kind of thing that can be sent
//! over them, repeated and numbered.
//!
//! Requests for keys share a stream, if the node knows that. All others, and large ones, go by
//! themselves.
//!
//! A connection knows whether it ever stood: what was never sent was not attempted.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::client::failure::{ClientError, Heard, Result};
use crate::client::messages::{Encoded, Raw, Reply, message_in};
use crate::client::pipeline::{ANSWER_BYTES_MAX, Pipeline, Told};
use crate::client::retry::Effect;
use crate::codec::LEADER;
use crate::proto::v1;
use crate::tls::Connector;

/// How long a connection may take before another node is tried.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// Silence after which a node that owes an answer is asked whether it lives. One that is at work on
/// a slow call says so.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long it may take to say so, before the connection is given up.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// A request with more bytes goes by itself: it would hold up the others, and costs so much that a
/// stream would save little.
const SHARED_BYTES_MAX: usize = 128 << 10;

/// The way to a node.
#[derive(Debug)]
pub(crate) struct Connection {
    channel: Channel,
    /// Shown with every request.
    token: Option<Bearer>,
    /// How often a connection was made.
    made: Arc<AtomicUsize>,
    /// Which of them led to a node that knows no streams of calls; 0 for none.
    unary: AtomicUsize,
    streams: Mutex<Streams>,
}

#[derive(Debug, Default)]
struct Streams {
    last: Option<Arc<Pipeline>>,
    /// They end with the connection.
    receivers: JoinSet<()>,
}

impl Connection {
    /// A connection that is made when it is first used, and again when it was lost.
    pub(crate) fn new(
        address: &str,
        tls: Option<Arc<ClientConfig>>,
        token: Option<Bearer>,
    ) -> Connection {
        let made = Arc::new(AtomicUsize::new(0));
        let connector = Connector::new(tls, made.clone());
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .expect("invariant: it was checked, or is a socket address")
            .connect_timeout(CONNECT_TIME_MAX)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            // Answers to calls that ended meanwhile come late, and must not end the others.
            .http2_max_local_error_reset_streams(None)
            .connect_with_connector_lazy(connector);
        let unary = AtomicUsize::new(0);
        let streams = Mutex::default();
        Connection { channel, token, made, unary, streams }
    }

    /// Whether anything can have been sent.
    pub(crate) fn was_made(&self) -> bool {
        self.made.load(Ordering::Acquire) > 0
    }

    /// Sends a request once. The node is told of the timeout.
    pub(crate) async fn send(
        &self,
        request: &Encoded,
        timeout: Option<Duration>,
    ) -> Result<Told, Heard> {
        let is_shared = request.can_share() && request.field.len() <= SHARED_BYTES_MAX;
        while is_shared && let Some(stream) = self.stream() {
            match stream.ask(request.field.clone(), timeout).await {
                Some(Err(heard)) if heard.code == Code::Unimplemented => {
                    self.unary.store(self.made.load(Ordering::Acquire), Ordering::Relaxed);
                }
                Some(answer) => return answer,
                // It was closed just now.
                None => {}
            }
        }
        self.send_alone(request, timeout).await.map_err(|status| Heard::of(&status))
    }

    /// The stream that takes calls now; `None` if the node knows none.
    fn stream(&self) -> Option<Arc<Pipeline>> {
        let made = self.made.load(Ordering::Acquire);
        if made > 0 && self.unary.load(Ordering::Relaxed) == made {
            return None;
        }
        let mut streams = self.streams.lock();
        if let Some(last) = streams.last.as_ref().filter(|last| last.takes_calls()) {
            return Some(last.clone());
        }
        while streams.receivers.try_join_next().is_some() {}
        let stream = Arc::new(Pipeline::default());
        let running = stream.clone().run(self.channel.clone(), self.signed(()));
        streams.receivers.spawn(running);
        streams.last = Some(stream.clone());
        Some(stream)
    }

    async fn send_alone(
        &self,
        request: &Encoded,
        timeout: Option<Duration>,
    ) -> Result<Told, Status> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(request.path);
        let mut message = self.signed(message_in(request.field.clone()));
        if let Some(timeout) = timeout {
            message.set_timeout(timeout);
        }
        let (metadata, reply) = if request.is_answered_by_stream {
            let answer = grpc.server_streaming(message, path, Raw).await?;
            let (metadata, stream, _) = answer.into_parts();
            (metadata, Reply::Stream(Box::new(stream)))
        } else {
            let (metadata, message, _) = grpc.unary(message, path, Raw).await?.into_parts();
            (metadata, Reply::Message(message))
        };
        Ok((leader_in(&metadata), reply))
    }

    fn signed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        sign(&mut request, self.token.as_ref());
        request
    }
}

fn leader_in(metadata: &MetadataMap) -> Option<String> {
    metadata.get(LEADER).and_then(|leader| leader.to_str().ok()).map(str::to_owned)
}

/// A user's token in the form of the header `authorization`. Its `Debug` does not show it.
pub(crate) type Bearer = AsciiMetadataValue;

/// The header for a token.
///
/// # Errors
/// [`ClientError::Invalid`] when it cannot stand in a header.
pub(crate) fn bearer(token: &str) -> Result<Bearer> {
    let value = format!("Bearer {}", token.trim()).parse();
    let problem = "has characters that no token has; give it as `coterie token create` printed it";
    let mut value: Bearer = value.map_err(|_| ClientError::invalid("token", problem))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Has a request show its sender's token.
pub(crate) fn sign<T>(request: &mut Request<T>, token: Option<&Bearer>) {
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
}

/// Whether a node, given as `host:port`, is on this machine, so that nobody else hears what is
/// sent.
pub(crate) fn is_here(node: &str) -> bool {
    let host = node.rsplit_once(':').map_or(node, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// A request of the protocol, as [`v1`] has them.
pub trait Call: Send + Sync + 'static {
    /// Its answer.
    type Answer: Send + 'static;

    /// Its method, as `/service/method`.
    const PATH: &'static str;

    /// Its field in `AnyRequest`; 0 if it has none there, and goes by itself.
    const FIELD: u8 = 0;

    /// Whether the answer is a stream.
    const IS_ANSWERED_BY_STREAM: bool = false;

    /// The effect of a second execution, unless the request has a session.
    const EFFECT: Effect = Effect::Once;

    /// Whether it may go through the files of many backups.
    const IS_SLOW: bool = false;

    /// The key that it is about; of several, which lie in one partition, the first.
    fn key(&self) -> &str {
        ""
    }

    /// Puts a write of a strong keyspace under a session.
    fn number(&mut self, _session: v1::Session) {}

    /// The request as that field.
    fn encode(&self) -> Bytes;

    /// The answer that came, if it can be read.
    fn read(reply: Reply) -> Option<Self::Answer>;
}

/// Any [`Call`], as the common road of all calls takes it.
pub(crate) trait Outgoing: Send {
    /// The request, under this session if there is one.
    fn encoded(&mut self, session: Option<v1::Session>) -> Encoded;
}

impl<C: Call> Outgoing for C {
    fn encoded(&mut self, session: Option<v1::Session>) -> Encoded {
        session.into_iter().for_each(|session| self.number(session));
        let path = C::PATH;
        let is_answered_by_stream = C::IS_ANSWERED_BY_STREAM;
        Encoded { path, is_answered_by_stream, field: self.encode() }
    }
}

/// Implements an optional part of `Call`.
macro_rules! part {
    (reads) => {
        const EFFECT: $crate::client::retry::Effect = $crate::client::retry::Effect::Read;
    };
    (idempotent) => {
        const EFFECT: $crate::client::retry::Effect = $crate::client::retry::Effect::Idempotent;
    };
    (slow) => {
        const IS_SLOW: bool = true;
    };
    (streams) => {
        const IS_ANSWERED_BY_STREAM: bool = true;
    };
    (key) => {
        fn key(&self) -> &str {
            &self.key
        }
    };
    (steps) => {
        fn key(&self) -> &str {
            self.steps.first().map_or("", |step| &step.key)
        }
    };
    (session) => {
        fn number(&mut self, session: v1::Session) {
            self.session = Some(session);
        }
    };
}
pub(crate) use part;

/// Calls that can be sent, each with its request, its answer, its method, its field in `AnyRequest`
/// if it has one there, and its parts. They stand where they are used.
macro_rules! calls {
    ($service:literal:
    $($request:ident => $answer:ty, $method:ident $($field:literal)? $($part:ident)*;)*) => {
        $(
            impl $crate::client::transport::Call for v1::$request {
                type Answer = $answer;

                const PATH: &'static str = concat!("/", $service, "/", stringify!($method));

                $(const FIELD: u8 = $field;)?

                $($crate::client::transport::part!($part);)*

                fn encode(&self) -> bytes::Bytes {
                    $crate::client::messages::field(Self::FIELD, self)
                }

                fn read(reply: $crate::client::messages::Reply) -> Option<Self::Answer> {
                    $crate::client::messages::Read::read(reply)
                }
            }
        )*

        /// The requests of this file with their methods, and their fields in `AnyRequest` or 0.
        #[cfg(test)]
        pub(crate) const CALLS: &[(&str, &str, u8)] = &[$((
            stringify!($request),
            <v1::$request as $crate::client::transport::Call>::PATH,
            <v1::$request as $crate::client::transport::Call>::FIELD,
        )),*];
    };
}
pub(crate) use calls;
