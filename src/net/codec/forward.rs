//! Encoding of client requests forwarded to Raft groups, and of their responses.

use coterie_core::consistency::Consistency;
use coterie_core::group::digest::StateDigest;
use coterie_core::group::verification::{DigestSample, ReplicaReport};
use coterie_core::message::{Forward, ForwardRejection, ForwardReply, GroupRequest, GroupResponse};
use coterie_core::watch::{
    KeySelection, WatchEntry, WatchEvent, WatchPage, WatchPoll, WatchTarget,
};

use crate::codec::groups::copy_command;
use crate::codec::wire::{FrameDecodeError, Reader, Result, Wire, Writer, wire_enum, wire_structs};

wire_structs! {
    Forward { request, group, time_left, operation, relay }
    ForwardReply { request, outcome }

    WatchPoll { target, after, max_bytes, wait }
    WatchTarget { keyspace, selection }
    WatchEntry { index, revision, events }
    WatchEvent { key, value, is_expired }

    ReplicaReport { replica, condition, samples }
    DigestSample { index, digest }
    StateDigest { hash, rows }
}

wire_enum! { GroupRequest {
    0 => (GroupRequest::Propose(command)) command then copy_command;
    1 => (GroupRequest::Read { keyspace, key, consistency }) keyspace, key, consistency;
    2 => (GroupRequest::List { keyspace, range, consistency }) keyspace, range, consistency;
    3 => (GroupRequest::Watch(poll)) poll;
    4 => (GroupRequest::Digests);
} }

wire_enum! { GroupResponse {
    0 => (GroupResponse::Proposed(result)) result;
    1 => (GroupResponse::Read { record, applied, revision }) record, applied, revision;
    2 => (GroupResponse::Listed { page, sets }) page, sets;
    3 => (GroupResponse::Watched(page)) page;
    4 => (GroupResponse::Digests(report)) report;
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
