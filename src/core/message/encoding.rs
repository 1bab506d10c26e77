//! The binary encodings of peer messages, and of the types that appear only in peer messages.

use bytes::Bytes;

use crate::cluster::access::KeyPermissions;
use crate::cluster::reaping::UnverifiedSender;
use crate::cluster::rollback::{RunPosition, RunReport};
use crate::codec::{
    Codec, DecodeError, Reader, Writer, codec_discriminants, codec_enum, codec_fixed_newtypes,
    codec_newtypes, codec_structs,
};
use crate::listing::{Direction, ListRange};
use crate::load::admission::TrafficClass;
use crate::message::{
    Broadcast, BroadcastOperation, BroadcastReply, BroadcastResult, CrdtUpdate, CrdtUpdateReply,
    DataOrVersion, FanOutFailure, FanOutWrite, FieldNames, Forward, ForwardReply, ForwardedWrite,
    GroupMessage, GroupRequest, GroupResponse, List, ListPage, ListReply, Message, Namespace,
    OpaqueMessage, RangeDigest, Read, ReadKeys, ReadKeysReply, ReadMode, ReadReply, RelayMode,
    ReplicaReadResult, ReplicaRejection, RequestId, Scan, ScanPage, ScanReply, SnapshotChunk,
    SnapshotRejection, SnapshotReply, TopicMessage, UpdatedRow, VersionPage, VersionRank, Write,
    WriteAck, WriteReply,
};
use crate::raft::encoding::{check_replicas_have_nodes, copy_command};
use crate::shard::ForwardRejection;
use crate::shard::procedure::ProcedureId;
use crate::shard::procedure::call::{Call, CallResponse};
use crate::shard::verification::{DigestSample, ReplicaReport, RowCondition};
use crate::shard::watch::{
    KeySelection, WatchEntry, WatchEvent, WatchPage, WatchPoll, WatchTarget,
};
use crate::time::clock_skew::ClockReading;
use crate::types::consistency::Consistency;
use crate::types::trace::TraceParent;
use crate::version::dvv::Context;
use crate::version::fields::FieldResult;
use crate::version::update::{RowUpdate, TypeMismatch};

codec_enum! { Message {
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
    13 => (Message::List(list)) list;
    14 => (Message::ListReply(reply)) reply;
    15 => (Message::Group(message)) message;
    16 => (Message::NodeHeartbeat(heartbeat)) heartbeat;
    64 => (Message::Forward(Forward {
        request, group, time_left, operation, relay, witness: Some(witness),
    })) request, group, time_left, operation, relay, witness;
    17 => (Message::Forward(forward)) forward;
    18 => (Message::ForwardReply(reply)) reply;
    19 => (Message::Snapshot(chunk)) chunk then check_snapshot_chunk;
    20 => (Message::SnapshotReply(reply)) reply;
    21 => (Message::BackupTask(task)) task;
    22 => (Message::BackupTaskReply(reply)) reply;
    23 => (Message::Report(request)) request;
    24 => (Message::ReportReply(reply)) reply;
    25 => (Message::SystemRevision(request)) request;
    26 => (Message::SystemRevisionReply(reply)) reply;
    27 => (Message::Trace(request, TraceParent { trace: [high, low], span, sampled }))
        request, high, low, span, sampled;
    28 => (Message::FanOutWrite(write)) write;
    29 => (Message::ForwardedWrite(write)) write;
    30 => (Message::FanOutFailure(failure)) failure;
    32 => (Message::Broadcast(broadcast)) broadcast;
    33 => (Message::BroadcastReply(reply)) reply;
    34 => (Message::SystemState(request)) request;
    35 => (Message::SystemStateReply(reply)) reply;
    36 => (Message::RunReport(report)) report;
    37 => (Message::Ping(request)) request;
    38 => (Message::Pong(request)) request;
    39 => (Message::WritePressure(pressure)) pressure;
    48 => (Message::Feed(request)) request;
    49 => (Message::FeedReply(reply)) reply;
    50 => (Message::AntiEntropy(request)) request;
    51 => (Message::AntiEntropyReply(reply)) reply;
    72 => (Message::ReadKeys(read)) read;
    73 => (Message::ReadKeysReply(reply)) reply;
} }

codec_structs! {
    ClockReading { wall_ms, sent_at, echo }
    OpaqueMessage { request, body }
    RunPosition { generation, lsn }
    RunReport { sender, receiver }
}

codec_fixed_newtypes! { RequestId }

codec_newtypes! { Namespace ProcedureId }

codec_discriminants! { TrafficClass SnapshotRejection RowCondition TypeMismatch }

codec_enum! { ReplicaRejection {
    1 => (ReplicaRejection::Overloaded);
    2 => (ReplicaRejection::DiskFull);
    3 => (ReplicaRejection::LogFailed);
    4 => (ReplicaRejection::ClockOffset);
    5 => (ReplicaRejection::Corrupt);
    6 => (ReplicaRejection::Expired);
    7 => (ReplicaRejection::HintNotAdmitted);
    8 => (ReplicaRejection::Storage);
    9 => (ReplicaRejection::NotServing);
    10 => (ReplicaRejection::KeyspaceDropped);
    11 => (ReplicaRejection::InDoubt);
    20 => (ReplicaRejection::StaleRing);
    21 => (ReplicaRejection::TooManySiblings);
    22 => (ReplicaRejection::OutOfRange);
    23 => (ReplicaRejection::ContextNotReached);
    24 => (ReplicaRejection::Superseded);
    25 => (ReplicaRejection::RolledBack);
    26 => (ReplicaRejection::RecordTooLarge);
    27 => (ReplicaRejection::WrongType { mismatch, update_index, operation_index })
        mismatch, update_index, operation_index;
    31 => (ReplicaRejection::StaleContext);
    32 => (ReplicaRejection::KeyNotFound);
    33 => (ReplicaRejection::BatchTooLarge);
    34 => (ReplicaRejection::PriorReadRequired);
    35 => (ReplicaRejection::ReadOnly);
    36 => (ReplicaRejection::Sealed);
}}

// Quorum keyspaces: reads, writes, scans and lists.

codec_structs! {
    Write { request, rows, epoch, hint_for, seen, class, time_left, unverified }
    UnverifiedSender { fence, epoch }
    WriteReply { request, outcome }
    WriteAck { conflict, rank }
    FanOutWrite { write, targets }
    ForwardedWrite { coordinator, write }
    FanOutFailure { request, targets }
    CrdtUpdate { request, keyspace, updates, epoch, time_left, floor, unverified }
    CrdtUpdateReply { request, outcome }
    UpdatedRow { record, context, is_empty, existed, results }
    FieldResult { existed, changed, count }

    Read { request, keyspace, key, mode, epoch, time_left, floor }
    ReadReply { request, outcome }
    ReadKeys { request, keyspace, keys, has_values, epoch }
    ReadKeysReply { request, results }
    ReplicaReadResult { record, complete }

    Scan { request, keyspace, partition, after, epoch, compare, max_page_bytes, floor }
    RangeDigest { up_to, digest }
    ScanReply { request, outcome, complete }
    ScanPage { rows, done, same, corrupt_keys }

    List { request, keyspace, partitions, range, epoch, time_left, floor, unverified, mode }
    ListRange { keys, direction, max_rows, max_bytes, keys_only }
    ListReply { request, outcome }
    ListPage { rows, reached }

    VersionPage { rows, reached }
}

codec_enum! { Direction {
    0 => (Direction::Forward);
    1 => (Direction::Reverse);
} }

codec_enum! { VersionRank {
    0 => (VersionRank::Newest);
    1 => (VersionRank::SupersededBy(newer)) newer;
    2 => (VersionRank::Unknown);
} }

codec_enum! { ReadMode {
    0 => (ReadMode::Value);
    1 => (ReadMode::Version);
    2 => (ReadMode::Clock);
    3 => (ReadMode::Fields(names)) names;
} }

codec_enum! { DataOrVersion {
    0 => (DataOrVersion::Data(record)) record;
    1 => (DataOrVersion::Version(version)) version;
    2 => (DataOrVersion::Clock(version, clock)) version, clock;
    3 => (DataOrVersion::Excerpt(excerpt)) excerpt;
} }

impl Codec for Context {
    fn write(&self, writer: &mut Writer<'_>) {
        self.encode().write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let context = Context::decode(Bytes::read(reader, field)?);
        context.map_err(|_| DecodeError::Invalid { field, problem: "is not a valid context" })
    }
}

impl Codec for RowUpdate {
    fn write(&self, writer: &mut Writer<'_>) {
        self.encode().write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let update = RowUpdate::decode(Bytes::read(reader, field)?);
        update.map_err(|_| DecodeError::Invalid { field, problem: "is not a valid update" })
    }
}

// Raft messages and snapshots.

codec_structs! {
    GroupMessage { group, message }
    SnapshotChunk { group, to, from, transfer, number, log_start, start, rows, checksum, last }
    SnapshotReply { group, to, from, transfer, next, outcome }
}

fn check_snapshot_chunk(chunk: SnapshotChunk) -> Result<SnapshotChunk, DecodeError> {
    match &chunk.start {
        Some(start) => check_replicas_have_nodes(&start.membership)?,
        None if chunk.last => return Err(DecodeError::Missing { field: "SnapshotChunk.start" }),
        None => {}
    }
    Ok(chunk)
}

// Client requests that are forwarded to Raft groups, and their responses.

codec_structs! {
    Forward { request, group, time_left, operation, relay, witness since 2 }
    ForwardReply { request, outcome }

    WatchPoll { target, after, max_bytes, wait, user, is_shared }
    WatchTarget { keyspace, selection }
    WatchEntry { index, revision, events }
    WatchEvent { key, value, is_expired, is_collection }

    ReplicaReport { replica, condition, samples }
    DigestSample { index, digest }

    Call { procedure, input, permissions, user, session, is_retry, max_wait, time_left }
}

codec_enum! { KeyPermissions {
    0 => (KeyPermissions::All);
    1 => (KeyPermissions::ReadAll);
    2 => (KeyPermissions::Prefixes { read, write }) read, write;
} }

codec_enum! { CallResponse {
    0 => (CallResponse::Replied { reply, is_logged }) reply, is_logged;
    1 => (CallResponse::ReplyDiscarded);
    2 => (CallResponse::Locked(key)) key;
    3 => (CallResponse::SessionRejected(error)) error;
    4 => (CallResponse::Failed);
} }

codec_enum! { GroupRequest {
    0 => (GroupRequest::Propose(command, user)) command then copy_command, user;
    1 => (GroupRequest::Read { keyspace, key, consistency, user }) keyspace, key, consistency, user;
    2 => (GroupRequest::List { keyspace, range, consistency, user })
        keyspace, range, consistency, user;
    3 => (GroupRequest::Watch(poll)) poll;
    4 => (GroupRequest::Digests);
    5 => (GroupRequest::Call(call)) call;
    6 => (GroupRequest::Cancel(request)) request;
    7 => (GroupRequest::ReadSet { key, id, consistency, user }) key, id, consistency, user;
    8 => (GroupRequest::Reserve(reservation)) reservation;
    9 => (GroupRequest::Release(priority)) priority;
    10 => (GroupRequest::ReadFields { key, fields, consistency, user })
        key, fields, consistency, user;
    20 => (GroupRequest::ReadKeys { keys, consistency, user }) keys, consistency, user;
} }

codec_structs! { FieldNames { names } }

codec_enum! { GroupResponse {
    0 => (GroupResponse::Proposed(result)) result;
    1 => (GroupResponse::Read { record, applied, revision }) record, applied, revision;
    2 => (GroupResponse::Listed { page, kinds }) page, kinds;
    3 => (GroupResponse::Watched(page)) page;
    4 => (GroupResponse::Digests(report)) report;
    5 => (GroupResponse::Called(response)) response;
    6 => (GroupResponse::Done);
    20 => (GroupResponse::ReadKeys { records, revision }) records, revision;
} }

codec_enum! { RelayMode {
    0 => (RelayMode::Direct);
    1 => (RelayMode::ToAnyLeader);
    2 => (RelayMode::ToLeader(leader)) leader;
} }

codec_enum! { ForwardRejection {
    1 => (ForwardRejection::NotLeader { leader }) leader;
    2 => (ForwardRejection::NotReplica);
    3 => (ForwardRejection::Overloaded);
    4 => (ForwardRejection::Expired);
    5 => (ForwardRejection::Unknown);
    6 => (ForwardRejection::Storage);
    7 => (ForwardRejection::NotServing);
    8 => (ForwardRejection::Lost);
    9 => (ForwardRejection::TimeUnconfirmed);
    10 => (ForwardRejection::ResponseDropped);
    11 => (ForwardRejection::DiskFull);
    12 => (ForwardRejection::QuotaExceeded);
    13 => (ForwardRejection::EvictionBehind);
    14 => (ForwardRejection::Restricted(level)) level;
} }

codec_enum! { Consistency {
    1 => (Consistency::Linearizable);
    2 => (Consistency::Lease);
    3 => (Consistency::Stale { max_staleness }) max_staleness;
} }

codec_enum! { KeySelection {
    0 => (KeySelection::Key(key)) key;
    1 => (KeySelection::Prefix(prefix)) prefix;
} }

codec_enum! { WatchPage {
    0 => (WatchPage::Changed { entries, through }) entries, through;
    1 => (WatchPage::Gone { oldest }) oldest;
    2 => (WatchPage::KeysOnly { keys, through }) keys, through;
} }

// Broadcasts.

codec_enum! { BroadcastOperation {
    1 => (BroadcastOperation::Publish(messages)) messages;
    2 => (BroadcastOperation::CountSubscribers(topics)) topics;
    3 => (BroadcastOperation::ListTopics(prefix)) prefix;
    4 => (BroadcastOperation::ListPatterns);
} }

codec_structs! {
    TopicMessage { topic, payload }
    Broadcast { request, namespace, operation }
    BroadcastResult { counts, names }
    BroadcastReply { request, result }
}
