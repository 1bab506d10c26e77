//! The state and the sending half of one peer stream.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::message::Message;
use coterie_core::types::NodeId;
use parking_lot::Mutex;
use prost::Message as _;
use tokio_util::sync::CancellationToken;

use crate::batch_collector::BatchCollector;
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
    /// How often a frame, or a part of one, has arrived.
    pub(crate) reads: AtomicU64,
    pub(crate) outbox: Outbox,
    /// Canceled when the connection closes.
    pub(crate) closed: CancellationToken,
    /// The settings that the peer has announced. Set when the handshake completes.
    pub(crate) settings: OnceLock<BTreeMap<String, String>>,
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
    collector: BatchCollector,
}

impl FrameSender {
    pub(crate) fn new(connection: Arc<Connection>) -> FrameSender {
        FrameSender {
            connection,
            batch: Vec::new(),
            encoder: FrameEncoder::default(),
            collector: BatchCollector::default(),
        }
    }

    /// Waits for the next frame. Returns `None` once the connection is closed and the outbox is
    /// empty.
    pub(crate) async fn next_frame(mut self) -> Option<(Frame, Self)> {
        let Connection { outbox, counters, is_cross_region, .. } = &*self.connection;
        outbox.drain_one_frame(&mut self.batch);
        if self.batch.is_empty() {
            poll_fn(|context| outbox.poll_ready(context)).await;
            self.collector.collect().await;
            outbox.drain_one_frame(&mut self.batch);
        }
        if self.batch.is_empty() {
            return None;
        }
        self.collector.on_batch(self.batch.len());
        let mut frame = self.encoder.encode(&self.batch);
        let uncompressed_bytes = frame.encoded_len();
        {
            let mut counters = counters.lock();
            counters.frames_sent += 1;
            counters.bytes_sent += uncompressed_bytes as u64;
            counters.messages_sent += self.batch.len() as u64;
        }
        self.batch.clear();
        if is_cross_region.load(Ordering::Relaxed) {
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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use coterie_core::load::admission::TrafficClass;
    use coterie_core::message::RequestId;
    use futures_util::FutureExt;

    use super::*;

    fn new_sender() -> FrameSender {
        FrameSender::new(Arc::new(Connection {
            peer: NodeId(2),
            certificate: Arc::default(),
            counters: Arc::default(),
            is_cross_region: AtomicBool::new(false),
            reads: AtomicU64::new(0),
            outbox: Outbox::new(1),
            closed: CancellationToken::new(),
            settings: OnceLock::new(),
            settings_warning: OnceLock::new(),
        }))
    }

    /// Sends one frame for each element of `frames`, which is the number of messages that are
    /// queued while the sender is idle. Returns the indexes of the frames for which it yielded.
    async fn frames_with_yield(frames: &[usize]) -> Vec<usize> {
        let mut sender = new_sender();
        let connection = Arc::clone(&sender.connection);
        let mut yielded = Vec::new();
        for (index, &messages) in frames.iter().enumerate() {
            let mut next = pin!(sender.next_frame());
            assert!(next.as_mut().now_or_never().is_none());
            for _ in 0..messages {
                let message = Message::Ping(RequestId(1));
                connection.outbox.push(connection.peer, TrafficClass::Client, message).unwrap();
            }
            let output = match next.as_mut().now_or_never() {
                Some(output) => output,
                None => {
                    yielded.push(index);
                    next.await
                }
            };
            sender = output.unwrap().1;
        }
        yielded
    }

    #[tokio::test]
    async fn sender_rarely_yields_while_frames_have_one_message() {
        assert_eq!(frames_with_yield(&[1; 30]).await, [0, 1, 2, 3, 4, 5, 6, 7, 8, 16, 24]);
    }

    #[tokio::test]
    async fn sender_yields_again_after_frame_with_several_messages() {
        let mut frames = [1; 14];
        frames[11] = 2;
        assert_eq!(frames_with_yield(&frames).await, [0, 1, 2, 3, 4, 5, 6, 7, 8, 12, 13]);
    }
}
