//! The state and the sending half of one peer stream.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::message::Message;
use coterie_core::types::NodeId;
use parking_lot::Mutex;
use prost::Message as _;
use tokio_util::sync::CancellationToken;

use crate::codec::FrameEncoder;
use crate::codec::compression::compress;
use crate::outbox::Outbox;
use crate::proto::Frame;
use crate::tls::peer_certificate::PeerCertificate;
use crate::transport::PeerStats;

/// A stream to a peer, either established or still in its handshake.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) peer: NodeId,
    /// The peer's certificate.
    pub(crate) certificate: Arc<Mutex<PeerCertificate>>,
    pub(crate) counters: Arc<Mutex<PeerStats>>,
    /// Whether the peer is in another region. Set when the handshake completes.
    pub(crate) is_cross_region: AtomicBool,
    pub(crate) outbox: Outbox,
    /// Canceled when the connection closes.
    pub(crate) closed: CancellationToken,
    /// A warning that lists the settings whose values differ between the peer and this node. Unset
    /// if there are none.
    pub(crate) settings_warning: OnceLock<String>,
}

impl Connection {
    /// Closes the connection immediately. Queued messages are dropped and the receiving task
    /// returns.
    pub(crate) fn close(&self) {
        self.outbox.abort();
        self.closed.cancel();
    }
}

/// The sending half of a peer stream, which encodes queued messages into frames. Dropping it closes
/// the connection, so a failure in either the sending or the receiving half closes both.
pub(crate) struct FrameSender {
    connection: Arc<Connection>,
    batch: Vec<Message>,
    encoder: FrameEncoder,
}

impl FrameSender {
    pub(crate) fn new(connection: Arc<Connection>) -> FrameSender {
        FrameSender { connection, batch: Vec::new(), encoder: FrameEncoder::default() }
    }

    /// Waits for the next frame. Returns `None` once the connection is closed and the outbox is
    /// empty.
    pub(crate) async fn next_frame(mut self) -> Option<(Frame, Self)> {
        let Connection { outbox, counters, is_cross_region, .. } = &*self.connection;
        outbox.drain_one_frame(&mut self.batch);
        if self.batch.is_empty() {
            poll_fn(|context| outbox.poll_ready(context)).await;
            // Yield so that other tasks woken by the same event can queue their messages too,
            // because a frame with many messages costs little more than a frame with one.
            //
            // Use `yield_now`, which resumes this task after the thread has run its other ready
            // tasks. Yielding by calling this task's waker directly would wake another worker
            // thread, which was measured to triple the cost of sending a single message.
            tokio::task::yield_now().await;
            outbox.drain_one_frame(&mut self.batch);
        }
        if self.batch.is_empty() {
            return None;
        }
        {
            let mut counters = counters.lock();
            counters.frames_sent += 1;
            counters.messages_sent += self.batch.len() as u64;
        }
        let mut frame = self.encoder.encode(&self.batch);
        self.batch.clear();
        if is_cross_region.load(Ordering::Relaxed) {
            let uncompressed_bytes = frame.encoded_len();
            frame = compress(frame);
            let mut counters = counters.lock();
            counters.uncompressed_bytes_sent += uncompressed_bytes as u64;
            counters.compressed_bytes_sent += frame.encoded_len() as u64;
        }
        Some((frame, self))
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        self.connection.close();
    }
}
