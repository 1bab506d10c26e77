//! Messages as protobuf frames and back.
//!
//! Both directions are total: every [`Message`] has a form on the wire, and every frame is either
//! understood whole or refused with an error that names the field at fault. Acknowledgements, the
//! commonest message, shrink to a packed list of request ids, and the heartbeats of all groups to
//! packed columns. Keys and values are handed through as [`Bytes`] and so not copied: what is kept
//! for long should be copied out of the frame. Commands of groups are copied here, since a log
//! keeps each of them.
//!
//! The order of messages is kept within a kind only. Replicas of groups rely on none: of their
//! messages, heartbeats and replies to heartbeats are kinds of their own, and overtake the rest.

pub(crate) use crate::net::codec::forms::ConversionError;
use crate::net::codec::forms::{Result, Wire, missing};
use crate::proto::cluster as wire;
use crate::protocol::clocks::ClockReading;
use crate::protocol::message::{Message, RequestId, Stored, WriteReply};
use crate::protocol::trace::TraceParent;
use crate::types::Moment;

mod forms;
mod forward;
mod groups;
mod replica;
#[cfg(test)]
mod tests;

/// Packs messages into one frame, keeping the order within each kind.
pub(crate) fn encode(messages: impl Iterator<Item = Message>) -> wire::Frame {
    let mut frame = wire::Frame::default();
    messages.for_each(|message| encode_one(message, &mut frame));
    frame
}

fn encode_one(message: Message, to: &mut wire::Frame) {
    match message {
        Message::Time(ClockReading { wall_ms, sent, returned }) => {
            to.wall_ms = Some(wall_ms);
            (to.sent_us, to.returned_us) = (sent.map(|it| it.0), returned.map(|it| it.0));
        }
        Message::Write(write) => to.writes.push(write.into_wire()),
        Message::WriteReply(WriteReply { request, outcome }) => match outcome {
            Ok(stored) if stored == Stored::default() => to.acknowledged.push(request.0),
            Ok(stored) => to.writes_met.push((request, stored).into_wire()),
            Err(refusal) => to.write_refusals.push((request, refusal).into_wire()),
        },
        Message::Mint(mint) => to.mints.push(mint.into_wire()),
        Message::MintReply(reply) => to.mint_replies.push(reply.into_wire()),
        Message::Read(read) => to.reads.push(read.into_wire()),
        Message::ReadReply(reply) => to.read_replies.push(reply.into_wire()),
        Message::Scan(scan) => to.scans.push(scan.into_wire()),
        Message::ScanReply(reply) => to.scan_replies.push(reply.into_wire()),
        Message::TreeAsk(ask) => to.tree_asks.push(ask.into_wire()),
        Message::TreeReply(reply) => to.tree_replies.push(reply.into_wire()),
        Message::List(list) => to.lists.push(list.into_wire()),
        Message::ListReply(reply) => to.list_replies.push(reply.into_wire()),
        Message::Group(message) => groups::encode(message, to),
        Message::Forward(forward) => to.forwards.push(forward.into_wire()),
        Message::ForwardReply(reply) => to.forward_replies.push(reply.into_wire()),
        Message::Snapshot(chunk) => to.snapshots.push(chunk.into_wire()),
        Message::SnapshotReply(reply) => to.snapshot_replies.push(reply.into_wire()),
        Message::Chore(chore) => to.chores.push(chore.into_wire()),
        Message::ChoreReply(reply) => to.chore_replies.push(reply.into_wire()),
        Message::Report(question) => to.reports.push(question.into_wire()),
        Message::ReportReply(reply) => to.report_replies.push(reply.into_wire()),
        Message::Trace(RequestId(request), TraceParent { trace, span: span_id, .. }) => {
            let [trace_id_high, trace_id_low] = trace;
            to.traces.push(wire::Trace { request, trace_id_high, trace_id_low, span_id });
        }
    }
}

/// Unpacks a frame, replies before requests: someone waits for them already.
///
/// # Errors
/// [`ConversionError`] names the first field at fault; no message of such a frame is used.
pub(crate) fn decode(frame: wire::Frame) -> Result<Vec<Message>> {
    if frame.hello.is_some() {
        return Err(ConversionError("a Hello after the handshake".to_owned()));
    }
    if frame.snapshots.iter().any(|chunk| chunk.last && chunk.start.is_none()) {
        return Err(missing("SnapshotChunk.start"));
    }
    // The kinds that fill large frames have room from the beginning; `append` makes it for others.
    let replies = frame.acknowledged.len() + frame.read_replies.len();
    let requests = frame.reads.len() + frame.writes.len();
    let mut messages = Vec::with_capacity(replies + requests);
    let sent = frame.sent_us.map(Moment);
    let returned = frame.returned_us.map(Moment);
    let time = |wall_ms| Message::Time(ClockReading { wall_ms, sent, returned });
    messages.extend(frame.wall_ms.map(time));
    let to = &mut messages;
    let written = |request, outcome| Message::WriteReply(WriteReply { request, outcome });
    append(to, frame.acknowledged, |request| written(request, Ok(Stored::default())))?;
    groups::decode_heartbeat_replies(frame.group_heartbeat_replies.unwrap_or_default(), to)?;
    groups::decode_heartbeats(frame.group_heartbeats.unwrap_or_default(), to)?;
    append(to, frame.writes_met, |(request, stored)| written(request, Ok(stored)))?;
    append(to, frame.write_refusals, |(request, refusal)| written(request, Err(refusal)))?;
    append(to, frame.mint_replies, Message::MintReply)?;
    append(to, frame.read_replies, Message::ReadReply)?;
    append(to, frame.scan_replies, Message::ScanReply)?;
    append(to, frame.tree_replies, Message::TreeReply)?;
    append(to, frame.list_replies, Message::ListReply)?;
    append(to, frame.forward_replies, Message::ForwardReply)?;
    append(to, frame.snapshot_replies, Message::SnapshotReply)?;
    append(to, frame.chore_replies, Message::ChoreReply)?;
    append(to, frame.report_replies, Message::ReportReply)?;
    groups::decode(frame.group_messages, to)?;
    to.extend(frame.traces.into_iter().map(|it| {
        let trace = [it.trace_id_high, it.trace_id_low];
        Message::Trace(
            RequestId(it.request),
            TraceParent { trace, span: it.span_id, sampled: true },
        )
    }));
    append(to, frame.reads, Message::Read)?;
    append(to, frame.writes, Message::Write)?;
    append(to, frame.mints, Message::Mint)?;
    append(to, frame.forwards, Message::Forward)?;
    append(to, frame.lists, Message::List)?;
    append(to, frame.scans, Message::Scan)?;
    append(to, frame.snapshots, Message::Snapshot)?;
    append(to, frame.tree_asks, Message::TreeAsk)?;
    append(to, frame.chores, Message::Chore)?;
    append(to, frame.reports, Message::Report)?;
    Ok(messages)
}

fn append<T: Wire<F>, F>(
    messages: &mut Vec<Message>,
    from: Vec<F>,
    message: impl Fn(T) -> Message,
) -> Result<()> {
    messages.reserve(from.len());
    for form in from {
        messages.push(message(T::from_wire(form, "Frame")?));
    }
    Ok(())
}
