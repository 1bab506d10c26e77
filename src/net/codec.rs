//! Converts between peer messages and protobuf frames. A frame is one protobuf message that carries
//! a batch of peer messages.
//!
//! Every [`Message`] has a wire encoding. A frame is either decoded completely or rejected with an
//! error that names the invalid field.
//!
//! The most common messages have compact encodings: write acknowledgments are a packed list of
//! request IDs, and Raft heartbeats are stored in columns, with one packed list per field.
//!
//! Decoded keys and values are `Bytes` slices of the frame's buffer, and keep the whole buffer in
//! memory. Code that retains one for long should copy it. The decoder itself copies Raft commands,
//! because the Raft log always retains them.
//!
//! A frame preserves order only among messages of the same kind. In particular, heartbeats and
//! heartbeat replies can overtake other Raft messages, which is safe because Raft tolerates
//! reordering.

use coterie_core::clock_skew::ClockReading;
use coterie_core::message::{Message, RequestId, WriteAck, WriteReply};
use coterie_core::trace::TraceParent;
use coterie_core::types::Moment;

pub(crate) use crate::codec::convert::ConversionError;
use crate::codec::convert::{Result, Wire, missing};
use crate::proto as wire;

mod convert;
mod forward;
mod groups;
mod replica;
#[cfg(test)]
mod tests;

/// Encodes messages into one frame. Messages of the same kind, such as all writes, keep their
/// relative order.
pub(crate) fn encode(messages: impl Iterator<Item = Message>) -> wire::Frame {
    let mut frame = wire::Frame::default();
    messages.for_each(|message| encode_message(message, &mut frame));
    frame
}

fn encode_message(message: Message, frame: &mut wire::Frame) {
    match message {
        Message::ClockReading(ClockReading { wall_ms, sent_at, echo }) => {
            frame.wall_ms = Some(wall_ms);
            frame.sent_us = sent_at.0;
            frame.returned_us = echo.map(|value| value.0);
        }
        Message::Write(write) => frame.writes.push(write.into_wire()),
        Message::WriteReply(WriteReply { request, outcome }) => match outcome {
            Ok(stored) if stored == WriteAck::default() => frame.acknowledged.push(request.0),
            Ok(stored) => frame.write_conflicts.push((request, stored).into_wire()),
            Err(rejection) => frame.write_rejections.push((request, rejection).into_wire()),
        },
        Message::CrdtUpdate(update) => frame.crdt_updates.push(update.into_wire()),
        Message::CrdtUpdateReply(reply) => frame.crdt_update_replies.push(reply.into_wire()),
        Message::Read(read) => frame.reads.push(read.into_wire()),
        Message::ReadReply(reply) => frame.read_replies.push(reply.into_wire()),
        Message::Scan(scan) => frame.scans.push(scan.into_wire()),
        Message::ScanReply(reply) => frame.scan_replies.push(reply.into_wire()),
        Message::TreeRequest(request) => frame.tree_requests.push(request.into_wire()),
        Message::TreeReply(reply) => frame.tree_replies.push(reply.into_wire()),
        Message::List(list) => frame.lists.push(list.into_wire()),
        Message::ListReply(reply) => frame.list_replies.push(reply.into_wire()),
        Message::Group(message) => groups::encode(message, frame),
        Message::Forward(forward) => frame.forwards.push(forward.into_wire()),
        Message::ForwardReply(reply) => frame.forward_replies.push(reply.into_wire()),
        Message::Snapshot(chunk) => frame.snapshots.push(chunk.into_wire()),
        Message::SnapshotReply(reply) => frame.snapshot_replies.push(reply.into_wire()),
        Message::BackupTask(task) => frame.backup_tasks.push(task.into_wire()),
        Message::BackupTaskReply(reply) => frame.backup_task_replies.push(reply.into_wire()),
        Message::Report(request) => frame.reports.push(request.into_wire()),
        Message::ReportReply(reply) => frame.report_replies.push(reply.into_wire()),
        Message::Trace(RequestId(request), TraceParent { trace, span: span_id, .. }) => {
            let [trace_id_high, trace_id_low] = trace;
            frame.traces.push(wire::Trace { request, trace_id_high, trace_id_low, span_id });
        }
    }
}

/// Decodes a frame into its messages. Replies are placed before requests in the result so that they
/// are processed first, because operations on this node are already waiting for them.
///
/// # Errors
///
/// Returns a [`ConversionError`] naming the first invalid field. The whole frame is then discarded.
pub(crate) fn decode(frame: wire::Frame) -> Result<Vec<Message>> {
    if frame.hello.is_some() {
        return Err(ConversionError::UnexpectedHello);
    }
    if frame.snapshots.iter().any(|chunk| chunk.last && chunk.start.is_none()) {
        return Err(missing("SnapshotChunk.start"));
    }
    // Preallocate space for reads, writes and their replies, which make up most of a large frame.
    // `decode_and_append` reserves space for the other kinds of message.
    let replies = frame.acknowledged.len() + frame.read_replies.len();
    let requests = frame.reads.len() + frame.writes.len();
    let mut messages = Vec::with_capacity(replies + requests);
    let sent_at = Moment(frame.sent_us);
    let echo = frame.returned_us.map(Moment);
    let time = |wall_ms| Message::ClockReading(ClockReading { wall_ms, sent_at, echo });
    messages.extend(frame.wall_ms.map(time));
    let out = &mut messages;
    let write_reply = |request, outcome| Message::WriteReply(WriteReply { request, outcome });
    decode_and_append(out, frame.acknowledged, |request| {
        write_reply(request, Ok(WriteAck::default()))
    })?;
    groups::decode_heartbeat_replies(frame.group_heartbeat_replies.unwrap_or_default(), out)?;
    groups::decode_heartbeats(frame.group_heartbeats.unwrap_or_default(), out)?;
    decode_and_append(out, frame.write_conflicts, |(request, stored)| {
        write_reply(request, Ok(stored))
    })?;
    decode_and_append(out, frame.write_rejections, |(request, rejection)| {
        write_reply(request, Err(rejection))
    })?;
    decode_and_append(out, frame.crdt_update_replies, Message::CrdtUpdateReply)?;
    decode_and_append(out, frame.read_replies, Message::ReadReply)?;
    decode_and_append(out, frame.scan_replies, Message::ScanReply)?;
    decode_and_append(out, frame.tree_replies, Message::TreeReply)?;
    decode_and_append(out, frame.list_replies, Message::ListReply)?;
    decode_and_append(out, frame.forward_replies, Message::ForwardReply)?;
    decode_and_append(out, frame.snapshot_replies, Message::SnapshotReply)?;
    decode_and_append(out, frame.backup_task_replies, Message::BackupTaskReply)?;
    decode_and_append(out, frame.report_replies, Message::ReportReply)?;
    groups::decode(frame.group_messages, out)?;
    // A trace context identifies the trace that a request belongs to. It must be delivered before
    // that request, so trace contexts come before the requests below.
    out.extend(frame.traces.into_iter().map(|context| {
        let trace = [context.trace_id_high, context.trace_id_low];
        Message::Trace(
            RequestId(context.request),
            TraceParent { trace, span: context.span_id, sampled: true },
        )
    }));
    decode_and_append(out, frame.reads, Message::Read)?;
    decode_and_append(out, frame.writes, Message::Write)?;
    decode_and_append(out, frame.crdt_updates, Message::CrdtUpdate)?;
    decode_and_append(out, frame.forwards, Message::Forward)?;
    decode_and_append(out, frame.lists, Message::List)?;
    decode_and_append(out, frame.scans, Message::Scan)?;
    decode_and_append(out, frame.snapshots, Message::Snapshot)?;
    decode_and_append(out, frame.tree_requests, Message::TreeRequest)?;
    decode_and_append(out, frame.backup_tasks, Message::BackupTask)?;
    decode_and_append(out, frame.reports, Message::Report)?;
    Ok(messages)
}

/// Decodes each protobuf value in `from`, wraps it with `message`, and appends it to `messages`.
fn decode_and_append<T: Wire<F>, F>(
    messages: &mut Vec<Message>,
    from: Vec<F>,
    message: impl Fn(T) -> Message,
) -> Result<()> {
    messages.reserve(from.len());
    for encoded in from {
        messages.push(message(T::from_wire(encoded, "Frame")?));
    }
    Ok(())
}
