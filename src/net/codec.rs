//! Converts between peer messages and frames. A frame carries a batch of messages, in order.
//!
//! # Format
//!
//! A frame is a protobuf message, because it is sent over gRPC. The peer messages in it are not:
//! they are written directly into one reused buffer, and read directly from the received one,
//! without intermediate structs. The buffer holds a list of [`Message`]s, in this encoding:
//!
//! | Value | Encoding |
//! |---|---|
//! | Struct, tuple | Its fields, in the order in which this module lists them |
//! | Enum, `Option`, `Result`, `bool` | One byte that identifies the variant, then its fields |
//! | Unsigned integer, `Duration` in microseconds | A varint (unsigned LEB128) |
//! | Random ID, timestamp, signed integer | 8 bytes, little-endian |
//! | List, set, map | The number of items as a varint, then the items |
//! | Key, value | The length as a varint, then the bytes |
//!
//! The bytes of a large value are in [`Frame::large_values`] instead, which saves a copy. Between
//! regions, the whole frame is then compressed into [`Frame::compressed`].
//!
//! There are no field names or defaults. To change a message, add a variant with a new tag, and
//! send it only when the cluster's active protocol version includes it.
//!
//! # Memory
//!
//! Decoded values are `Bytes` slices of the frame's buffer, and keep the whole buffer in memory.
//! Code that retains one for long should copy it. The decoder itself copies keys, and also Raft
//! commands, because the Raft log always retains them.

use bytes::BytesMut;
use coterie_core::cluster::rollback::{RunPosition, RunReport};
use coterie_core::message::{Message, OpaqueMessage, VersionRank, WriteAck, WriteReply};
use coterie_core::time::clock_skew::ClockReading;
use coterie_core::types::trace::TraceParent;

use crate::codec::groups::require_start_in_last_chunk;
pub use crate::codec::wire::FrameDecodeError;
use crate::codec::wire::{Reader, Result, Wire, Writer, wire_enum, wire_structs};
use crate::proto::Frame;

mod broadcast;
pub(crate) mod compression;
mod forward;
mod groups;
mod replica;
#[cfg(test)]
mod tests;
mod wire;

/// An encoder releases its buffer after a frame that is larger than this, so that one burst does
/// not occupy memory for as long as the connection is open.
const MAX_REUSED_FRAME_BYTES: usize = 64 << 10;

/// Encodes the frames of one stream. If each frame is dropped before the next one is encoded, they
/// all use the same buffer.
#[derive(Debug, Default)]
pub struct FrameEncoder {
    writer: Writer,
}

impl FrameEncoder {
    /// Encodes `messages` into one frame.
    pub fn encode(&mut self, messages: &[Message]) -> Frame {
        self.writer.write_list(messages.iter());
        let Writer { buffer, large_values } = &mut self.writer;
        let messages = buffer.split().freeze();
        if messages.len() > MAX_REUSED_FRAME_BYTES {
            *buffer = BytesMut::new();
        }
        Frame { messages, large_values: std::mem::take(large_values), ..Frame::default() }
    }
}

/// Decodes a frame into its messages, in the order in which they were encoded.
///
/// # Errors
///
/// Returns an error that names the first invalid field. The whole frame is then discarded.
pub fn decode(frame: &Frame) -> Result<Vec<Message>> {
    if frame.hello.is_some() {
        return Err(FrameDecodeError::UnexpectedHello);
    }
    if !frame.compressed.is_empty() {
        return decode(&compression::decompress(frame)?);
    }
    let mut reader = Reader::new(frame);
    let messages = Wire::read(&mut reader, "Frame.messages")?;
    if reader.is_at_end() { Ok(messages) } else { Err(FrameDecodeError::TrailingData) }
}

wire_enum! { Message {
    1 => (Message::ClockReading(reading)) reading;
    2 => (Message::Write(write)) write;
    // Nearly all write replies are plain acknowledgments, so those have a shorter form.
    3 => (Message::WriteReply(WriteReply {
        request,
        outcome: Ok(WriteAck { conflict: None, rank: VersionRank::Newest }),
    })) request;
    4 => (Message::WriteReply(reply)) reply;
    5 => (Message::CrdtUpdate(update)) update;
    6 => (Message::CrdtUpdateReply(reply)) reply;
    7 => (Message::Read(read)) read;
    8 => (Message::ReadReply(reply)) reply;
    9 => (Message::Scan(scan)) scan;
    10 => (Message::ScanReply(reply)) reply;
    11 => (Message::TreeRequest(request)) request;
    12 => (Message::TreeReply(reply)) reply;
    13 => (Message::List(list)) list;
    14 => (Message::ListReply(reply)) reply;
    15 => (Message::Group(message)) message;
    16 => (Message::NodeHeartbeat(heartbeat)) heartbeat;
    17 => (Message::Forward(forward)) forward;
    18 => (Message::ForwardReply(reply)) reply;
    19 => (Message::Snapshot(chunk)) chunk then require_start_in_last_chunk;
    20 => (Message::SnapshotReply(reply)) reply;
    21 => (Message::BackupTask(task)) task;
    22 => (Message::BackupTaskReply(reply)) reply;
    23 => (Message::Report(request)) request;
    24 => (Message::ReportReply(reply)) reply;
    25 => (Message::AccessRevision(request)) request;
    26 => (Message::AccessRevisionReply(reply)) reply;
    27 => (Message::Trace(request, TraceParent { trace: [high, low], span, sampled }))
        request, high, low, span, sampled;
    28 => (Message::FanOutWrite(write)) write;
    29 => (Message::ForwardedWrite(write)) write;
    30 => (Message::FanOutFailure(failure)) failure;
    31 => (Message::MissedWrites(missed)) missed;
    32 => (Message::Broadcast(broadcast)) broadcast;
    33 => (Message::BroadcastReply(reply)) reply;
    34 => (Message::SystemState(request)) request;
    35 => (Message::SystemStateReply(reply)) reply;
    36 => (Message::RunReport(report)) report;
} }

wire_structs! {
    ClockReading { wall_ms, sent_at, echo }
    OpaqueMessage { request, body }
    RunPosition { generation, lsn }
    RunReport { sender, receiver }
}
