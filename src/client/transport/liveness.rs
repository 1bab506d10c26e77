//! Detects dead connections and streams by their silence.
//!
//! On a slow link, the response to a ping waits behind other data, and a large message takes long.
//! Neither therefore has a timeout. Any input proves that the node is alive. Pings make an idle node
//! send some, and a node that is receiving an upload sends heartbeats.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use http::{Request, Response, Uri};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::transport::Channel;

/// How long a connection is silent before the client sends a ping.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Hyper requires a timeout for pings. This one is too long to matter.
pub(super) const PING_TIMEOUT: Duration = Duration::from_hours(24 * 365);
/// How long a connection may be silent, in seconds.
const MAX_CONNECTION_SILENCE_SECONDS: u32 = 5;
/// How long a streaming response may be silent, in seconds. A node sends a message about every ten
/// seconds. This detects a dead node behind a proxy that responds to pings itself.
const MAX_STREAM_SILENCE_SECONDS: u32 = 30;
/// The maximum input that is buffered while a write is blocked.
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;
/// Minimum number of received bytes that counts as response data. A ping has 17 bytes.
const MIN_DATA_BYTES: usize = 1024;

/// Counts the seconds for which a reader has waited for input.
///
/// A period in which the reader is not polled counts as one second at most, because a process that
/// is suspended or blocked sends no pings.
struct Silence {
    tick: Pin<Box<Sleep>>,
    seconds: u32,
    max_seconds: u32,
}

impl Silence {
    fn new(max_seconds: u32) -> Silence {
        Silence { tick: Box::pin(sleep(Duration::from_secs(1))), seconds: 0, max_seconds }
    }

    fn on_input(&mut self) {
        self.seconds = 0;
    }

    /// Returns an error once the silence has lasted for `max_seconds`, or up to a second longer.
    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while self.seconds <= self.max_seconds {
            ready!(self.tick.as_mut().poll(context));
            self.tick.set(sleep(Duration::from_secs(1)));
            self.seconds += 1;
        }
        let message = format!("the node has sent nothing for {} seconds", self.max_seconds);
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, message))
    }
}

/// Counts the bytes that arrive from a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct InputCounter(Arc<AtomicUsize>);

impl InputCounter {
    /// Returns a function that reports whether more than pings and heartbeats have arrived since now.
    pub(crate) fn watch_for_data(&self) -> impl Fn() -> bool {
        let before = self.0.load(Ordering::Relaxed);
        move || self.0.load(Ordering::Relaxed).wrapping_sub(before) >= MIN_DATA_BYTES
    }
}

/// Wraps the connections of another connector in a [`MonitoredConnection`].
pub(super) struct MonitoredConnector<C>(pub(super) C, pub(super) InputCounter);

impl<C, S: 'static> Service<Uri> for MonitoredConnector<C>
where
    C: Service<Uri, Response = TokioIo<S>, Error = StdError, Future: Send + 'static>,
{
    type Response = TokioIo<MonitoredConnection<S>>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let input = self.1.clone();
        let monitor =
            |io: TokioIo<S>| TokioIo::new(MonitoredConnection::new(io.into_inner(), input));
        self.0.call(uri).map_ok(monitor).boxed()
    }
}

/// A byte stream that fails if the node is silent.
pub(super) struct MonitoredConnection<S> {
    stream: S,
    silence: Silence,
    input: InputCounter,
    /// The input that arrived while a write was blocked.
    read_ahead: BytesMut,
}

impl<S> MonitoredConnection<S> {
    fn new(stream: S, input: InputCounter) -> Self {
        let silence = Silence::new(MAX_CONNECTION_SILENCE_SECONDS);
        MonitoredConnection { stream, silence, input, read_ahead: BytesMut::new() }
    }
}

impl<S: AsyncRead + Unpin> MonitoredConnection<S> {
    fn poll_input(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            return self.silence.poll_expired(context).map(Err);
        };
        self.silence.on_input();
        self.input.0.fetch_add(buffer.filled().len() - filled, Ordering::Relaxed);
        Poll::Ready(result)
    }

    /// Keeps reading while `write` is blocked, because HTTP/2 may then stop reading.
    fn monitor_write<T>(
        &mut self,
        write: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        while write.is_pending() && self.read_ahead.len() < MAX_READ_AHEAD_BYTES {
            let mut bytes = [0; 1024];
            let mut buffer = ReadBuf::new(&mut bytes);
            ready!(self.poll_input(context, &mut buffer))?;
            if buffer.filled().is_empty() {
                // The node has closed the connection, which will also fail the write.
                break;
            }
            self.read_ahead.extend_from_slice(buffer.filled());
            // The reader may be waiting for the input that this has taken.
            context.waker().wake_by_ref();
        }
        write
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_ahead.is_empty() {
            return self.poll_input(context, buffer);
        }
        let count = self.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.read_ahead[..count]);
        self.read_ahead.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for MonitoredConnection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.monitor_write(write, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.monitor_write(write, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flush = Pin::new(&mut self.stream).poll_flush(context);
        self.monitor_write(flush, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// A channel whose streaming responses fail if they are silent.
pub(super) struct MonitoredStreams {
    pub(super) channel: Channel,
    /// Whether the responses are streams. Other responses have the timeout of their call.
    pub(super) is_streaming: bool,
}

impl Service<Request<Body>> for MonitoredStreams {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_streaming = self.is_streaming;
        let monitor = move |body| match is_streaming {
            true => Body::new(MonitoredBody::new(body)),
            false => body,
        };
        self.channel.call(request).map_ok(move |response| response.map(monitor)).boxed()
    }
}

struct MonitoredBody {
    body: Body,
    silence: Silence,
}

impl MonitoredBody {
    fn new(body: Body) -> MonitoredBody {
        MonitoredBody { body, silence: Silence::new(MAX_STREAM_SILENCE_SECONDS) }
    }
}

impl hyper::body::Body for MonitoredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            let error = ready!(self.silence.poll_expired(context));
            return Poll::Ready(Some(Err(Status::from_error(error.into()))));
        };
        self.silence.on_input();
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::{advance, timeout};

    use super::*;

    const PAUSE: Duration = Duration::from_secs(4);

    #[tokio::test(start_paused = true)]
    async fn blocked_upload_continues_while_the_node_sends_and_fails_once_it_is_silent() {
        let (client, mut node) = duplex(64);
        let mut client = MonitoredConnection::new(client, InputCounter::default());
        let heartbeats = async {
            for byte in 0..20 {
                sleep(PAUSE).await;
                node.write_u8(byte).await.unwrap();
            }
        };
        let upload = timeout(22 * PAUSE, client.write_all(&[0; 100]));
        let (upload, ()) = tokio::join!(upload, heartbeats);
        assert_eq!(
            upload.expect("the silence ends the upload").unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        let mut input = Vec::new();
        assert!(client.read_to_end(&mut input).await.is_err());
        assert_eq!(input, Vec::from_iter(0..20));
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_which_the_client_is_blocked_is_not_silence() {
        let (client, _node) = duplex(64);
        let mut client = MonitoredConnection::new(client, InputCounter::default());
        advance(Duration::from_hours(1)).await;
        assert!(timeout(PAUSE, client.read_u8()).await.is_err(), "the read must still wait");
        assert_eq!(client.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
