//! Converts between peer messages and frames. A frame carries a batch of messages, in order.
//!
//! # Format
//!
//! A frame is a protobuf message, because it is sent over gRPC. The peer messages in it are not:
//! they are written directly into one reused buffer, and read directly from the received one,
//! without intermediate structs. The buffer holds a list of [`Message`]s, in the encoding of
//! [`coterie_core::codec`].
//!
//! The bytes of a large value are in [`Frame::large_values`] instead, which saves a copy. Between
//! regions, the whole frame is then compressed into [`Frame::compressed`].
//!
//! # Memory
//!
//! Decoded values are `Bytes` slices of the frame's buffer, and keep the whole buffer in memory.
//! Code that retains one for long should copy it. The decoder itself copies keys, and also Raft
//! commands, because the Raft log always retains them.

use bytes::BytesMut;
use coterie_core::codec::{Codec, Reader, Writer};
use coterie_core::message::Message;

pub use crate::codec::error::FrameDecodeError;
use crate::proto::Frame;

pub(crate) mod compression;
mod error;
#[cfg(test)]
mod tests;

/// An encoder releases its buffer after a frame that is larger than this, so that one burst does
/// not occupy memory for as long as the connection is open.
const MAX_REUSED_FRAME_BYTES: usize = 64 << 10;

/// The memory limit for the decoded list items of a frame, in addition to the frame's size. Pages
/// of rows have the most items, and need less than half of this limit.
const MAX_ITEM_BYTES: usize = 32 << 20;

/// Encodes the frames of one stream. If each frame is dropped before the next one is encoded, they
/// all use the same buffer.
#[derive(Debug, Default)]
pub struct FrameEncoder {
    buffer: BytesMut,
}

impl FrameEncoder {
    /// Encodes `messages` into one frame.
    pub fn encode(&mut self, messages: &[Message]) -> Frame {
        let mut large_values = Vec::new();
        Writer::with_large_values(&mut self.buffer, &mut large_values).write_list(messages);
        let messages = self.buffer.split().freeze();
        if messages.len() > MAX_REUSED_FRAME_BYTES {
            self.buffer = BytesMut::new();
        }
        Frame { messages, large_values, ..Frame::default() }
    }
}

/// Decodes a frame into its messages, in the order in which they were encoded.
///
/// # Errors
///
/// Returns an error that names the first invalid field. The whole frame is then discarded.
pub fn decode(frame: &Frame) -> Result<Vec<Message>, FrameDecodeError> {
    if frame.hello.is_some() {
        return Err(FrameDecodeError::UnexpectedHello);
    }
    if !frame.compressed.is_empty() {
        return decode(&compression::decompress(frame)?);
    }
    let mut reader = Reader::with_large_values(&frame.messages, &frame.large_values)
        .with_max_item_bytes(MAX_ITEM_BYTES + frame.messages.len());
    let messages = Codec::read(&mut reader, "Frame.messages")?;
    reader.finish()?;
    Ok(messages)
}
