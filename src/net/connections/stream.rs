//! A socket whose input is charged to the budget for unauthenticated clients.
//!
//! HTTP/2 buffers request bodies and streams before any handler sees them. Counting the bytes at
//! the socket covers that memory for every protocol and route.
//!
//! The HTTP/2 server decodes all available input before it dispatches any request, and decoded
//! headers can be a hundred times larger than their encoding. The socket therefore makes its task
//! yield after a limited amount of input, so that the decoded requests are dispatched and charged
//! before more input is read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::connections::ConnectionState;
use crate::connections::heartbeat::Heartbeat;
use crate::connections::linger::Linger;
use crate::connections::protocol::{ClientProtocol, detect_protocol};
use crate::tls::MaybeTlsStream;

/// Maximum size of one read from an unauthenticated client. A typical first request fits.
const MAX_UNAUTHENTICATED_READ_BYTES: usize = 4 << 10;

/// The number of bytes after which the task of an authenticated connection yields.
const MAX_UNYIELDED_BYTES: usize = 128 << 10;

/// The byte stream of an accepted connection. Once the connection is authenticated, its input is no
/// longer charged.
///
/// If the client may still be sending, a shutdown also discards its input (see `Linger`).
pub struct MeteredStream {
    stream: MaybeTlsStream,
    connection: Arc<ConnectionState>,
    /// The input that was read to detect the protocol. The next reads return it again.
    peeked: Bytes,
    /// Set once the stream has been shut down for writing.
    linger: Option<Linger>,
    heartbeat: Heartbeat,
}

impl MeteredStream {
    pub(super) fn new(stream: MaybeTlsStream, connection: &Arc<ConnectionState>) -> MeteredStream {
        let connection = Arc::clone(connection);
        let heartbeat = Heartbeat::default();
        MeteredStream { stream, connection, peeked: Bytes::new(), linger: None, heartbeat }
    }

    fn record_input(&self, bytes: usize) {
        self.connection.unyielded_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.connection.has_unanswered_input.store(true, Ordering::Relaxed);
    }

    /// Sends a heartbeat if the input that has just arrived calls for one.
    fn acknowledge_input(&mut self, context: &mut Context<'_>) {
        if self.connection.is_http2.load(Ordering::Relaxed) && self.linger.is_none() {
            self.heartbeat.on_input(self.connection.connections.seconds.load(Ordering::Relaxed));
            // The next input or output continues a blocked write, and the latter reports an error.
            let _unfinished = self.heartbeat.poll_send(&mut self.stream, context);
        }
    }

    /// Completes a heartbeat, so that other output can follow.
    fn poll_start_output(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.heartbeat.poll_send(&mut self.stream, context))?;
        self.heartbeat.on_output();
        Poll::Ready(Ok(()))
    }

    /// Reads until the client's protocol is known, without consuming the input. If the input ends
    /// first, the result is HTTP, whose server reports the error.
    pub(super) async fn peek_protocol(&mut self) -> ClientProtocol {
        let mut input = Vec::with_capacity(MAX_UNAUTHENTICATED_READ_BYTES);
        let mut protocol = None;
        while protocol.is_none() && self.read_buf(&mut input).await.is_ok_and(|bytes| bytes > 0) {
            protocol = detect_protocol(&input);
        }
        self.peeked = input.into();
        protocol.unwrap_or(ClientProtocol::Http)
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.connection.is_aborted() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if !self.peeked.is_empty() {
            let bytes = self.peeked.len().min(buffer.remaining());
            buffer.put_slice(&self.peeked.split_to(bytes));
            if self.peeked.is_empty() {
                // An empty handle would keep the allocation alive.
                self.peeked = Bytes::new();
            }
            return Poll::Ready(Ok(()));
        }
        // An unauthenticated connection yields after every read. This lets the handler authenticate
        // the first request from its headers before the request's body is charged.
        let is_authenticated = self.connection.is_authenticated();
        let max_bytes = if is_authenticated { MAX_UNYIELDED_BYTES } else { 0 };
        if self.connection.unyielded_bytes.load(Ordering::Relaxed) > max_bytes {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if is_authenticated {
            let filled = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            self.record_input(buffer.filled().len() - filled);
            self.acknowledge_input(context);
            return Poll::Ready(Ok(()));
        }
        let capacity = buffer.remaining().min(MAX_UNAUTHENTICATED_READ_BYTES);
        let mut limited = ReadBuf::new(buffer.initialize_unfilled_to(capacity));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut limited))?;
        let bytes = limited.filled().len();
        buffer.advance(bytes);
        self.record_input(bytes);
        self.connection.charge_buffers(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_start_output(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_start_output(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.heartbeat.on_flushed();
        // All requests have finished and all output is written, so at most one incomplete frame or
        // request head is still buffered. The connection limit bounds that memory.
        if !self.connection.is_authenticated() && self.connection.is_idle() {
            self.connection.release_buffers();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let MeteredStream { stream, connection, linger, .. } = &mut *self;
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(context))?;
            // HTTP/2 rejects a request without closing the connection.
            if connection.is_http2.load(Ordering::Relaxed)
                || !connection.has_unanswered_input.load(Ordering::Relaxed)
            {
                return Poll::Ready(Ok(()));
            }
        }
        linger.get_or_insert_with(|| Linger::new(connection)).poll(stream, context).map(Ok)
    }
}
