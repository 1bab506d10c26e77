//! Encoding of client requests forwarded to Raft groups, and of their responses.

use coterie_core::cluster::access::KeyPermissions;
use coterie_core::message::{Forward, ForwardReply, GroupRequest, GroupResponse};
use coterie_core::shard::collection::header::CollectionId;
use coterie_core::shard::command::SessionTag;
use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::procedure::call::{Call, CallResponse};
use coterie_core::shard::procedure::transaction::DeniedAccess;
use coterie_core::shard::stored::ValueKind;
use coterie_core::shard::verification::{DigestSample, ReplicaReport};
use coterie_core::shard::watch::{
    KeySelection, WatchEntry, WatchEvent, WatchPage, WatchPoll, WatchTarget,
};
use coterie_core::shard::{ForwardRejection, SessionError};
use coterie_core::types::consistency::Consistency;

use crate::codec::groups::copy_command;
use crate::codec::wire::{FrameDecodeError, Reader, Result, Wire, Writer, wire_enum, wire_structs};

wire_structs! {
    Forward { request, group, time_left, operation, relay }
    ForwardReply { request, outcome }

    WatchPoll { target, after, max_bytes, wait }
    WatchTarget { keyspace, selection }
    WatchEntry { index, revision, events }
    WatchEvent { key, value, is_expired, is_collection }

    ReplicaReport { replica, condition, samples }
    DigestSample { index, digest }
    StateDigest { hash, rows, keys }
}

wire_structs! {
    Call { procedure, input, permissions, session, is_retry, max_wait, time_left }
    DeniedAccess { key, is_write }
}

/// The tag of a call. It has no fingerprint, because nodes never reuse a sequence number.
impl Wire for SessionTag {
    fn write(&self, writer: &mut Writer) {
        self.client.write(writer);
        self.started_ms.write(writer);
        self.sequence.write(writer);
        self.acknowledged.write(writer);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self> {
        Ok(SessionTag {
            client: Wire::read(reader, "SessionTag.client")?,
            started_ms: Wire::read(reader, "SessionTag.started_ms")?,
            sequence: Wire::read(reader, "SessionTag.sequence")?,
            acknowledged: Wire::read(reader, "SessionTag.acknowledged")?,
            request: None,
        })
    }
}

impl Wire for CollectionId {
    fn write(&self, writer: &mut Writer) {
        let id = u128::from_be_bytes(self.0);
        ((id >> 64) as u64).write(writer);
        (id as u64).write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let high: u64 = Wire::read(reader, field)?;
        let low: u64 = Wire::read(reader, field)?;
        Ok(CollectionId((u128::from(high) << 64 | u128::from(low)).to_be_bytes()))
    }
}

wire_enum! { KeyPermissions {
    0 => (KeyPermissions::All);
    1 => (KeyPermissions::ReadAll);
    2 => (KeyPermissions::Prefixes { read, write }) read, write;
} }

wire_enum! { CallResponse {
    0 => (CallResponse::Replied { reply, denied, is_logged }) reply, denied, is_logged;
    1 => (CallResponse::ReplyDiscarded);
    2 => (CallResponse::Locked);
    3 => (CallResponse::SessionRejected(error)) error;
    4 => (CallResponse::Failed);
} }

wire_enum! { SessionError {
    0 => (SessionError::Unknown { sequence, usable_start_ms }) sequence, usable_start_ms;
    1 => (SessionError::StartInFuture { started_ms, usable_start_ms }) started_ms, usable_start_ms;
    2 => (SessionError::StartChanged { started_ms }) started_ms;
    3 => (SessionError::Acknowledged { sequence, acknowledged }) sequence, acknowledged;
    4 => (SessionError::WindowExceeded { sequence, acknowledged }) sequence, acknowledged;
    5 => (SessionError::Reused { sequence }) sequence;
} }

wire_enum! { GroupRequest {
    0 => (GroupRequest::Propose(command)) command then copy_command;
    1 => (GroupRequest::Read { keyspace, key, consistency }) keyspace, key, consistency;
    2 => (GroupRequest::List { keyspace, range, consistency }) keyspace, range, consistency;
    3 => (GroupRequest::Watch(poll)) poll;
    4 => (GroupRequest::Digests);
    5 => (GroupRequest::Call(call)) call;
    6 => (GroupRequest::CancelCall(tag)) tag;
    7 => (GroupRequest::ReadSet { key, id, consistency }) key, id, consistency;
} }

wire_enum! { GroupResponse {
    0 => (GroupResponse::Proposed(result)) result;
    1 => (GroupResponse::Read { record, applied, revision }) record, applied, revision;
    2 => (GroupResponse::Listed { page, kinds }) page, kinds;
    3 => (GroupResponse::Watched(page)) page;
    4 => (GroupResponse::Digests(report)) report;
    5 => (GroupResponse::Called(response)) response;
} }

wire_enum! { ForwardRejection {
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
} }

wire_enum! { ValueKind {
    0 => (ValueKind::String);
    1 => (ValueKind::InlineSet);
    2 => (ValueKind::Collection);
} }

wire_enum! { Consistency {
    1 => (Consistency::Linearizable);
    2 => (Consistency::Lease);
    3 => (Consistency::Stale { max_staleness }) max_staleness;
} }

wire_enum! { KeySelection {
    0 => (KeySelection::Key(key)) key;
    1 => (KeySelection::Prefix(prefix)) prefix;
} }

wire_enum! { WatchPage {
    0 => (WatchPage::Changed { entries, through }) entries, through;
    1 => (WatchPage::Gone { oldest }) oldest;
} }
