//! Requests of clients that are handed on to groups, and their answers.

use std::time::Duration;

use bytes::Bytes;

use crate::net::codec::forms::{Result, Wire, forms, messages, missing, required, unknown};
use crate::proto::cluster as wire;
use crate::proto::cluster::forward::Ask as Asked;
use crate::proto::cluster::forward_reply::Outcome;
use crate::proto::cluster::group_watch::Selection as Selected;
use crate::protocol::consistency::Consistency;
use crate::protocol::message::{Ask, Forward, ForwardRefusal, ForwardReply, ListPage, Told};
use crate::protocol::watch::{Selection, WatchAsk, WatchEntry, WatchEvent, WatchPage, Watched};
use crate::types::{Key, KeyspaceId, NodeId};

messages! {
    Forward { request, group, ask, hand_on; time_left: time_left_us }
    ForwardReply { request, outcome }
    WatchEntry { index, revision, events }
    WatchEvent { key, value }
}

forms! { Result<Told, ForwardRefusal>, Outcome {
    (Ok(Told::Proposed(answer))) = (Outcome::Proposed(answer)), ForwardReply: answer;
    (Ok(Told::Read { record, applied })) =
        (Outcome::Read(wire::GroupReadReply { record, applied })), GroupReadReply: record applied;
    (Ok(Told::Listed { page: ListPage { rows, reached }, sets })) =
        (Outcome::Listed(wire::ListPage { rows, reached, sets })), ListPage: rows reached sets;
    (Ok(Told::Watched(WatchPage::Changed { entries, through }))) =
        (Outcome::Watched(wire::WatchPage { entries, through })), WatchPage: entries through;
    (Ok(Told::Watched(WatchPage::Gone { oldest }))) =
        (Outcome::WatchGone(oldest)), ForwardReply: oldest;
    (Err(refusal)) = (Outcome::Refused(refusal)), ForwardReply: refusal;
} }

forms! { Selection, Selected {
    (Selection::Key(key)) = (Selected::Key(key)), GroupWatch: key;
    (Selection::Prefix(prefix)) = (Selected::Prefix(prefix)), GroupWatch: prefix;
} }

forms! { WatchAsk, wire::GroupWatch {
    (WatchAsk { watched: Watched { keyspace, selection }, after, bytes_max, wait: wait_us }) =
        (wire::GroupWatch { keyspace, selection, after, bytes_max, wait_us }),
        GroupWatch: keyspace selection after bytes_max wait_us;
} }

impl Wire<Option<Asked>> for Ask {
    fn into_wire(self) -> Option<Asked> {
        Some(match self {
            Ask::Propose(command) => Asked::Propose(command),
            Ask::Read { keyspace, key, consistency } => {
                let (consistency, max_staleness_us) = encode_consistency(consistency);
                let keyspace = keyspace.0;
                let key = key.0;
                Asked::Read(wire::GroupRead { keyspace, key, consistency, max_staleness_us })
            }
            Ask::List { keyspace, range, consistency } => {
                let (consistency, max_staleness_us) = encode_consistency(consistency);
                let keyspace = keyspace.0;
                let range = range.into_wire();
                Asked::List(wire::GroupList { keyspace, range, consistency, max_staleness_us })
            }
            Ask::Watch(ask) => Asked::Watch(ask.into_wire()),
        })
    }

    fn from_wire(ask: Option<Asked>, field: &'static str) -> Result<Self> {
        Ok(match required(ask, field)? {
            // The log keeps it, and must not keep the frame.
            Asked::Propose(command) => Ask::Propose(Bytes::copy_from_slice(&command)),
            Asked::Read(read) => Ask::Read {
                keyspace: KeyspaceId(read.keyspace),
                consistency: decode_consistency(read.consistency, read.max_staleness_us)?,
                key: Key(read.key),
            },
            Asked::List(list) => Ask::List {
                keyspace: KeyspaceId(list.keyspace),
                range: Wire::from_wire(list.range, "GroupList.range")?,
                consistency: decode_consistency(list.consistency, list.max_staleness_us)?,
            },
            Asked::Watch(ask) => Ask::Watch(Wire::from_wire(ask, field)?),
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

/// Refusals that have the same name on the wire and tell nothing more.
macro_rules! refusals {
    ($($name:ident)*) => {
        impl Wire<wire::ForwardRefused> for ForwardRefusal {
            fn into_wire(self) -> wire::ForwardRefused {
                let (refusal, leader) = match self {
                    ForwardRefusal::NotLeader { leader } => {
                        (wire::ForwardRefusal::NotLeader, leader)
                    }
                    $(ForwardRefusal::$name => (wire::ForwardRefusal::$name, None),)*
                };
                wire::ForwardRefused { refusal: i32::from(refusal), leader: leader.into_wire() }
            }

            fn from_wire(refused: wire::ForwardRefused, _: &'static str) -> Result<Self> {
                const FIELD: &str = "ForwardRefused.refusal";
                let wire::ForwardRefused { refusal, leader } = refused;
                let known = wire::ForwardRefusal::try_from(refusal);
                Ok(match known.map_err(|_| unknown(FIELD, refusal))? {
                    wire::ForwardRefusal::Unspecified => return Err(missing(FIELD)),
                    wire::ForwardRefusal::NotLeader => {
                        ForwardRefusal::NotLeader { leader: leader.map(NodeId) }
                    }
                    $(wire::ForwardRefusal::$name => ForwardRefusal::$name,)*
                })
            }
        }
    };
}

refusals! { NotReplica Overloaded Expired Unknown Storage NotServing Lost }
