//! A peer stream without a socket, for tests that count the cost of sending messages.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::BytesMut;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::NodeId;
use prost::Message as _;

use crate::codec::{self, FrameEncoder};
use crate::outbox::Outbox;
use crate::proto::Frame;
use crate::transport::SendError;

/// Creates one direction of a stream to the node `to`. Messages pass through the real send queue
/// and wire format, but not through gRPC or HTTP/2.
pub fn peer_stream(to: NodeId) -> (InMemorySender, InMemoryReceiver) {
    let outbox = Arc::new(Outbox::new(1));
    let sender = InMemorySender { to, outbox: Arc::clone(&outbox) };
    let encoder = FrameEncoder::default();
    (sender, InMemoryReceiver { outbox, batch: Vec::new(), encoder, wire: BytesMut::new() })
}

/// The sending half of a [`peer_stream`].
pub struct InMemorySender {
    to: NodeId,
    outbox: Arc<Outbox>,
}

impl InMemorySender {
    /// Queues a message.
    ///
    /// # Errors
    /// Fails if the send queue of `class` is full.
    pub fn send(&self, class: TrafficClass, message: Message) -> Result<(), SendError> {
        self.outbox.push(self.to, class, message)
    }
}

/// The receiving half of a [`peer_stream`].
pub struct InMemoryReceiver {
    outbox: Arc<Outbox>,
    batch: Vec<Message>,
    encoder: FrameEncoder,
    wire: BytesMut,
}

impl InMemoryReceiver {
    /// Waits until a message is queued.
    pub async fn ready(&self) {
        poll_fn(|context| self.outbox.poll_ready(context)).await;
    }

    /// Encodes one frame of queued messages, and returns the result of decoding it.
    ///
    /// # Panics
    /// Panics if the frame cannot be decoded.
    pub fn receive_frame(&mut self) -> Vec<Message> {
        self.outbox.drain_one_frame(&mut self.batch);
        let frame = self.encoder.encode(&self.batch);
        self.batch.clear();
        self.wire.reserve(frame.encoded_len());
        frame.encode(&mut self.wire).expect("invariant: the buffer has enough capacity");
        let frame = Frame::decode(self.wire.split().freeze()).expect("invariant: valid protobuf");
        codec::decode(&frame).expect("invariant: an encoded frame is valid")
    }
}
