//! Encoding of client requests forwarded to Raft groups, and of their responses.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::consistency::Consistency;
use coterie_core::message::{
    Forward, ForwardRejection, ForwardReply, GroupRequest, GroupResponse, ListPage,
};
use coterie_core::types::{Key, KeyspaceId, NodeId};
use coterie_core::watch::{
    KeySelection, WatchEntry, WatchEvent, WatchPage, WatchPoll, WatchTarget,
};

use crate::codec::convert::{Result, Wire, forms, messages, missing, required, unknown};
use crate::proto as wire;
use crate::proto::forward::Operation as WireRequest;
use crate::proto::forward_reply::Outcome;
use crate::proto::group_watch::Selection as WireSelection;

messages! {
    Forward { request, group, operation, relay; time_left: time_left_us }
    ForwardReply { request, outcome }
    WatchEntry { index, revision, events }
    WatchEvent { key, value }
}

forms! { Result<GroupResponse, ForwardRejection>, Outcome {
    (Ok(GroupResponse::Proposed(reply))) = (Outcome::Proposed(reply)), ForwardReply: reply;
    (Ok(GroupResponse::Read { record, applied })) =
        (Outcome::Read(wire::GroupReadReply { record, applied })), GroupReadReply: record applied;
    (Ok(GroupResponse::Listed { page: ListPage { rows, reached }, sets })) =
        (Outcome::Listed(wire::ListPage { rows, reached, sets })), ListPage: rows reached sets;
    (Ok(GroupResponse::Watched(WatchPage::Changed { entries, through }))) =
        (Outcome::Watched(wire::WatchPage { entries, through })), WatchPage: entries through;
    (Ok(GroupResponse::Watched(WatchPage::Gone { oldest }))) =
        (Outcome::WatchGone(oldest)), ForwardReply: oldest;
    (Err(rejection)) = (Outcome::Rejected(rejection)), ForwardReply: rejection;
} }

forms! { KeySelection, WireSelection {
    (KeySelection::Key(key)) = (WireSelection::Key(key)), GroupWatch: key;
    (KeySelection::Prefix(prefix)) = (WireSelection::Prefix(prefix)), GroupWatch: prefix;
} }

forms! { WatchPoll, wire::GroupWatch {
    (WatchPoll { target: WatchTarget { keyspace, selection }, after, max_bytes, wait: wait_us }) =
        (wire::GroupWatch { keyspace, selection, after, max_bytes, wait_us }),
        GroupWatch: keyspace selection after max_bytes wait_us;
} }

impl Wire<Option<WireRequest>> for GroupRequest {
    fn into_wire(self) -> Option<WireRequest> {
        Some(match self {
            GroupRequest::Propose(command) => WireRequest::Propose(command),
            GroupRequest::Read { keyspace, key, consistency } => {
                let (consistency, max_staleness_us) = encode_consistency(consistency);
                let keyspace = keyspace.0;
                let key = key.0;
                WireRequest::Read(wire::GroupRead { keyspace, key, consistency, max_staleness_us })
            }
            GroupRequest::List { keyspace, range, consistency } => {
                let (consistency, max_staleness_us) = encode_consistency(consistency);
                let keyspace = keyspace.0;
                let range = range.into_wire();
                WireRequest::List(wire::GroupList {
                    keyspace,
                    range,
                    consistency,
                    max_staleness_us,
                })
            }
            GroupRequest::Watch(watch) => WireRequest::Watch(watch.into_wire()),
        })
    }

    fn from_wire(request: Option<WireRequest>, field: &'static str) -> Result<Self> {
        Ok(match required(request, field)? {
            // The command is a slice of the frame's buffer. Copy it, or the Raft log would keep the
            // whole buffer in memory for as long as it retains the command.
            WireRequest::Propose(command) => {
                GroupRequest::Propose(Bytes::copy_from_slice(&command))
            }
            WireRequest::Read(read) => GroupRequest::Read {
                keyspace: KeyspaceId(read.keyspace),
                consistency: decode_consistency(read.consistency, read.max_staleness_us)?,
                key: Key(read.key),
            },
            WireRequest::List(list) => GroupRequest::List {
                keyspace: KeyspaceId(list.keyspace),
                range: Wire::from_wire(list.range, "GroupList.range")?,
                consistency: decode_consistency(list.consistency, list.max_staleness_us)?,
            },
            WireRequest::Watch(watch) => GroupRequest::Watch(Wire::from_wire(watch, field)?),
        })
    }
}

fn encode_consistency(consistency: Consistency) -> (i32, u64) {
    let (kind, max_staleness) = match consistency {
        Consistency::Linearizable => (wire::Consistency::Linearizable, Duration::ZERO),
        Consistency::Lease => (wire::Consistency::Lease, Duration::ZERO),
        Consistency::Stale { max_staleness } => (wire::Consistency::Stale, max_staleness),
    };
    (i32::from(kind), max_staleness.into_wire())
}

fn decode_consistency(value: i32, max_staleness_us: u64) -> Result<Consistency> {
    const FIELD: &str = "GroupRead.consistency";
    Ok(match wire::Consistency::try_from(value).map_err(|_| unknown(FIELD, value))? {
        wire::Consistency::Unspecified => return Err(missing(FIELD)),
        wire::Consistency::Linearizable => Consistency::Linearizable,
        wire::Consistency::Lease => Consistency::Lease,
        wire::Consistency::Stale => {
            Consistency::Stale { max_staleness: Duration::from_micros(max_staleness_us) }
        }
    })
}

/// Implements [`Wire`] for [`ForwardRejection`]. The arguments list the variants without fields,
/// each of which maps to the protobuf enum value of the same name.
macro_rules! rejections {
    ($($name:ident)*) => {
        impl Wire<wire::ForwardRejected> for ForwardRejection {
            fn into_wire(self) -> wire::ForwardRejected {
                let (reason, leader) = match self {
                    ForwardRejection::NotLeader { leader } => {
                        (wire::ForwardRejection::NotLeader, leader)
                    }
                    $(ForwardRejection::$name => (wire::ForwardRejection::$name, None),)*
                };
                wire::ForwardRejected { reason: i32::from(reason), leader: leader.into_wire() }
            }

            fn from_wire(rejected: wire::ForwardRejected, _: &'static str) -> Result<Self> {
                const FIELD: &str = "ForwardRejected.reason";
                let wire::ForwardRejected { reason, leader } = rejected;
                let known = wire::ForwardRejection::try_from(reason);
                Ok(match known.map_err(|_| unknown(FIELD, reason))? {
                    wire::ForwardRejection::Unspecified => return Err(missing(FIELD)),
                    wire::ForwardRejection::NotLeader => {
                        ForwardRejection::NotLeader { leader: leader.map(NodeId) }
                    }
                    $(wire::ForwardRejection::$name => ForwardRejection::$name,)*
                })
            }
        }
    };
}

rejections! { NotReplica Overloaded Expired Unknown Storage NotServing Lost }
