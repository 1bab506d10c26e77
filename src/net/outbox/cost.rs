//! Estimates the size of a message in memory and on the wire, without encoding it.

use coterie_core::listing::{KeyRange, ListMode, ReplicaPage};
use coterie_core::message::{
    BroadcastOperation, DataOrVersion, GroupRequest, GroupResponse, ListPage, Message, ReadMode,
};
use coterie_core::raft::entry::Entry;
use coterie_core::raft::message::Body;
use coterie_core::shard::procedure::call::CallResponse;
use coterie_core::shard::watch::{WatchEntry, WatchPage};
use coterie_core::types::{self, Key, Row, RowData};

/// The estimated size of a message, excluding its keys and values.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// Estimates the size of `message` in bytes without encoding it. The estimate is a fixed overhead
/// plus the variable-length payload, such as keys, values and Raft log entries.
pub fn estimated_message_bytes(message: &Message) -> usize {
    let payload = match message {
        Message::Write(write) => write.rows.cost_bytes(),
        Message::FanOutWrite(fan_out) => {
            fan_out.write.rows.cost_bytes() + size_of_val(&fan_out.targets[..])
        }
        Message::ForwardedWrite(forwarded) => forwarded.write.rows.cost_bytes(),
        Message::FanOutFailure(failure) => size_of_val(&failure.targets[..]),
        Message::CrdtUpdate(request) => {
            let updates = request.updates.iter();
            size_of_val(&request.updates[..])
                + updates.map(|(key, update)| key.0.len() + update.size_bytes()).sum::<usize>()
        }
        Message::CrdtUpdateReply(reply) => reply.outcome.as_ref().map_or(0, |rows| {
            let payloads = rows.iter().map(|row| {
                row.record.value_len() + row.context.size_bytes() + size_of_val(&row.results[..])
            });
            size_of_val(&rows[..]) + payloads.sum::<usize>()
        }),
        Message::Read(read) => match &read.mode {
            ReadMode::Fields(names) => {
                read.key.0.len() + names.iter().map(|name| name.len()).sum::<usize>()
            }
            ReadMode::Value | ReadMode::Version | ReadMode::Clock => read.key.0.len(),
        },
        Message::ReadReply(reply) => match reply.outcome.as_ref().map(|found| &found.record) {
            Ok(Some(DataOrVersion::Data(record) | DataOrVersion::Excerpt(record))) => {
                record.value_len()
            }
            Ok(Some(DataOrVersion::Clock(_, clock))) => clock.size_bytes(),
            _ => 0,
        },
        Message::ReadKeys(read) => read.keys.iter().map(|it| size_of_val(it) + it.0.0.len()).sum(),
        Message::ReadKeysReply(reply) => {
            let records = reply.results.iter().flatten().map(|found| match &found.record {
                Some(DataOrVersion::Data(record)) => record.value_len(),
                _ => 0,
            });
            size_of_val(&reply.results[..]) + records.sum::<usize>()
        }
        Message::ScanReply(reply) => {
            reply.outcome.as_ref().map_or(0, |page| estimated_rows_bytes(&page.rows))
        }
        Message::List(list) => {
            size_of_val(&list.partitions[..])
                + estimated_bounds_bytes(&list.range.keys)
                + estimated_list_mode_bytes(&list.mode)
        }
        Message::ListReply(reply) => reply.outcome.as_ref().map_or(0, estimated_replica_page_bytes),
        Message::Group(group) => match &group.message.body {
            Body::Append(append) => append.entries.iter().map(Entry::size_bytes).sum(),
            _ => 0,
        },
        Message::Forward(forward) => match &forward.operation {
            GroupRequest::Propose(command, _) => command.len(),
            GroupRequest::Read { key, .. } | GroupRequest::ReadSet { key, .. } => key.0.len(),
            GroupRequest::ReadFields { key, fields, .. } => {
                key.0.len() + fields.names.iter().map(|name| name.len()).sum::<usize>()
            }
            GroupRequest::ReadKeys { keys, .. } => estimated_keys_bytes(keys),
            GroupRequest::List { range, .. } => estimated_bounds_bytes(&range.keys),
            GroupRequest::Watch(request) => request.target.selection.key_or_prefix().len(),
            GroupRequest::Call(call) => call.input.len(),
            GroupRequest::Reserve(reservation) => reservation.keys.size_bytes(),
            GroupRequest::Digests | GroupRequest::Cancel(_) | GroupRequest::Release(_) => 0,
        },
        Message::ForwardReply(reply) => {
            reply.outcome.as_ref().map_or(0, estimated_group_response_bytes)
        }
        Message::NodeHeartbeat(heartbeat) => size_of_val(heartbeat.changes.as_slice()),
        Message::Snapshot(chunk) => chunk.rows.iter().map(Row::cost_bytes).sum(),
        Message::Broadcast(broadcast) => match &broadcast.operation {
            BroadcastOperation::Publish(messages) => {
                messages.iter().map(|message| size_of_val(message) + message.size_bytes()).sum()
            }
            BroadcastOperation::CountSubscribers(topics) => estimated_keys_bytes(topics),
            BroadcastOperation::ListTopics(prefix) => prefix.0.len(),
            BroadcastOperation::ListPatterns => 0,
        },
        Message::BroadcastReply(reply) => {
            size_of_val(&reply.result.counts[..]) + estimated_keys_bytes(&reply.result.names)
        }
        Message::BackupTask(task)
        | Message::BackupTaskReply(task)
        | Message::SystemRevision(task)
        | Message::SystemRevisionReply(task)
        | Message::SystemState(task)
        | Message::SystemStateReply(task)
        | Message::AntiEntropy(task)
        | Message::AntiEntropyReply(task)
        | Message::Feed(task)
        | Message::FeedReply(task)
        | Message::Report(task)
        | Message::ReportReply(task) => task.body.len(),
        Message::ClockReading(_)
        | Message::RunReport(_)
        | Message::Ping(_)
        | Message::Pong(_)
        | Message::WritePressure(_)
        | Message::Trace(..)
        | Message::WriteReply(_)
        | Message::Scan(_)
        | Message::SnapshotReply(_) => 0,
    };
    MESSAGE_OVERHEAD_BYTES + payload
}

fn estimated_keys_bytes(keys: &[Key]) -> usize {
    keys.iter().map(|key| size_of_val(key) + key.0.len()).sum()
}

fn estimated_rows_bytes(rows: &[(Key, RowData)]) -> usize {
    rows.iter().map(|(key, record)| types::cost_bytes(key, record)).sum()
}

fn estimated_bounds_bytes(keys: &KeyRange) -> usize {
    keys.start.0.len() + keys.end.as_ref().map_or(0, |end| end.0.len())
}

fn estimated_list_mode_bytes(mode: &ListMode) -> usize {
    match mode {
        ListMode::AllRows | ListMode::SkipRuns { .. } => 0,
        ListMode::Keys(keys) => keys.iter().map(|key| size_of_val(key) + key.1.0.len()).sum(),
    }
}

fn estimated_replica_page_bytes(reply: &ReplicaPage) -> usize {
    let runs = reply.runs.iter().map(|run| size_of_val(run) + estimated_bounds_bytes(&run.keys));
    estimated_list_page_bytes(&reply.page) + runs.sum::<usize>()
}

fn estimated_list_page_bytes(page: &ListPage) -> usize {
    estimated_rows_bytes(&page.rows) + page.reached.as_ref().map_or(0, |reached| reached.0.len())
}

fn estimated_group_response_bytes(response: &GroupResponse) -> usize {
    match response {
        GroupResponse::Proposed(result) => result.len(),
        GroupResponse::Listed { page, .. } => estimated_list_page_bytes(page),
        GroupResponse::Watched(WatchPage::Changed { entries, .. }) => {
            entries.iter().map(WatchEntry::estimated_size_bytes).sum()
        }
        GroupResponse::Watched(WatchPage::KeysOnly { keys, .. }) => estimated_keys_bytes(keys),
        GroupResponse::Watched(WatchPage::Gone { .. }) => 0,
        GroupResponse::Called(CallResponse::Replied { reply, .. }) => reply.len(),
        GroupResponse::Called(CallResponse::Locked(key)) => key.0.len(),
        GroupResponse::Called(_) | GroupResponse::Done => 0,
        GroupResponse::Digests(report) => size_of_val(&report.samples[..]),
        GroupResponse::ReadKeys { records, .. } => {
            let values = records.iter().flatten().flatten().map(RowData::value_len);
            size_of_val(&records[..]) + values.sum::<usize>()
        }
        GroupResponse::Read { record, .. } => record.as_ref().map_or(0, RowData::value_len),
    }
}
