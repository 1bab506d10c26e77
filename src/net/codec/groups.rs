//! Messages between replicas of Raft groups: heartbeats, as columns of some 10 bytes each, entries
//! of their logs, votes, and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::net::codec::forms::{
    ConversionError, Result, Wire, check_columns, forms, messages, required,
};
use crate::proto::cluster as wire;
use crate::proto::cluster::append_reply::Outcome;
use crate::proto::cluster::entry::Payload as EntryPayload;
use crate::proto::cluster::group_message::Body as WireBody;
use crate::protocol::message::{
    GroupMessage, Message, SnapshotChunk, SnapshotRefusal, SnapshotReply,
};
use crate::protocol::raft::entry::{Entry, LogPosition, LogStart, Payload};
use crate::protocol::raft::membership::Membership;
use crate::protocol::raft::message::{
    Append, AppendOutcome, AppendReply, Body, Heartbeat, Message as RaftMessage, Vote,
};
use crate::types::{GroupId, LogIndex, NodeId, Record, ReplicaId, Row, Term};

messages! {
    AppendReply { round, outcome }
    Vote { last, pre_vote, transfer }
    LogPosition { index, term }
    LogStart { membership, position, membership_index }
    SnapshotChunk { group, to, from, transfer, number, log_start, start, rows, checksum, last }
    SnapshotReply { group, to, from, transfer, next; outcome: refusal }
}

forms! { AppendOutcome, Outcome {
    (AppendOutcome::Matches(index)) = (Outcome::Matches(index)), AppendReply: index;
    (AppendOutcome::Rejected { previous, hint }) =
        (Outcome::Rejected(wire::Rejection { previous, hint })), Rejection: previous hint;
} }

forms! { Payload, EntryPayload {
    (Payload::Empty) = (EntryPayload::Empty(wire::Nothing {}));
    (Payload::Command(command)) = (EntryPayload::Command(command)), Entry: command;
    (Payload::Membership(membership)) = (EntryPayload::Membership(membership)), Entry: membership;
} }

forms! { Row, wire::SnapshotRow {
    (Row { keyspace, key, record: Record { version, value, expires_at: expires_at_ms } }) =
        (wire::SnapshotRow { keyspace, key, version, value, expires_at_ms }),
        SnapshotRow: keyspace key version value expires_at_ms;
} }

/// Packs a message: a heartbeat or its reply into columns, others into the list.
pub(super) fn encode(message: GroupMessage, frame: &mut wire::Frame) {
    let GroupMessage { group, message: RaftMessage { from, to, term, body } } = message;
    let group = group.into_wire();
    let from = from.0;
    let to = to.0;
    let term = term.0;
    let body = match body {
        Body::Heartbeat(beat) => {
            let columns = frame.group_heartbeats.get_or_insert_default();
            return encode_heartbeat((group, from, to, term), beat, columns);
        }
        Body::HeartbeatReply { round, last } => {
            let columns = frame.group_heartbeat_replies.get_or_insert_default();
            columns.group.push(group);
            columns.from.push(from);
            columns.to.push(to);
            columns.term.push(term);
            columns.round.push(round);
            return columns.last.push(last.0);
        }
        Body::Append(append) => WireBody::Append(append.into_wire()),
        Body::AppendReply(reply) => WireBody::AppendReply(reply.into_wire()),
        Body::Vote(vote) => WireBody::Vote(vote.into_wire()),
        Body::VoteReply { pre_vote, granted } => {
            WireBody::VoteReply(wire::VoteReply { pre_vote, granted })
        }
        Body::TimeoutNow { ordered } => WireBody::TimeoutNow(wire::TimeoutNow { ordered }),
    };
    frame.group_messages.push(wire::GroupMessage { group, from, to, term, body: Some(body) });
}

pub(super) fn decode(messages: Vec<wire::GroupMessage>, to: &mut Vec<Message>) -> Result<()> {
    for message in messages {
        let body = match required(message.body, "GroupMessage.body")? {
            WireBody::Append(append) => Body::Append(Wire::from_wire(append, "Append")?),
            WireBody::AppendReply(reply) => Body::AppendReply(Wire::from_wire(reply, "Reply")?),
            WireBody::Vote(vote) => Body::Vote(Wire::from_wire(vote, "Vote")?),
            WireBody::VoteReply(wire::VoteReply { pre_vote, granted }) => {
                Body::VoteReply { pre_vote, granted }
            }
            WireBody::TimeoutNow(wire::TimeoutNow { ordered }) => Body::TimeoutNow { ordered },
        };
        let envelope = (message.group, message.from, message.to, message.term);
        to.push(enclose(envelope, "GroupMessage.group", body)?);
    }
    Ok(())
}

/// The fields that every message of a group has: the group, the sender, the receiver and the term.
type Envelope = (u32, u64, u64, u64);

/// The group's number is named in errors.
fn enclose((group, from, to, term): Envelope, field: &'static str, body: Body) -> Result<Message> {
    let group = GroupId::from_wire(group, field)?;
    let from = ReplicaId(from);
    let to = ReplicaId(to);
    let message = RaftMessage { from, to, term: Term(term), body };
    Ok(Message::Group(GroupMessage { group, message }))
}

fn encode_heartbeat(
    (group, from, to, term): Envelope,
    beat: Heartbeat,
    columns: &mut wire::GroupHeartbeats,
) {
    let Heartbeat { commit, round, fresh_commit, confirmed_round, quorum_age_ticks } = beat;
    columns.group.push(group);
    columns.from.push(from);
    columns.to.push(to);
    columns.term.push(term);
    columns.commit.push(commit.0);
    columns.round.push(round);
    columns.commit_ahead.push(fresh_commit.0.wrapping_sub(commit.0));
    columns.rounds_since_confirmed.push(round.wrapping_sub(confirmed_round));
    columns.quorum_age_ticks.push(quorum_age_ticks);
}

pub(super) fn decode_heartbeats(beats: wire::GroupHeartbeats, to: &mut Vec<Message>) -> Result<()> {
    check_columns!(
        GroupHeartbeats, beats: group from to term commit round commit_ahead rounds_since_confirmed
            quorum_age_ticks
    );
    to.reserve(beats.group.len());
    for (at, &group) in beats.group.iter().enumerate() {
        let envelope = (group, beats.from[at], beats.to[at], beats.term[at]);
        let body = Body::Heartbeat(Heartbeat {
            commit: LogIndex(beats.commit[at]),
            round: beats.round[at],
            fresh_commit: LogIndex(beats.commit[at].wrapping_add(beats.commit_ahead[at])),
            confirmed_round: beats.round[at].wrapping_sub(beats.rounds_since_confirmed[at]),
            quorum_age_ticks: beats.quorum_age_ticks[at],
        });
        to.push(enclose(envelope, "GroupHeartbeats.group", body)?);
    }
    Ok(())
}

pub(super) fn decode_heartbeat_replies(
    replies: wire::GroupHeartbeatReplies,
    to: &mut Vec<Message>,
) -> Result<()> {
    check_columns!(GroupHeartbeatReplies, replies: group from to term round last);
    to.reserve(replies.group.len());
    for (at, &group) in replies.group.iter().enumerate() {
        let envelope = (group, replies.from[at], replies.to[at], replies.term[at]);
        let round = replies.round[at];
        let last = LogIndex(replies.last[at]);
        let body = Body::HeartbeatReply { round, last };
        to.push(enclose(envelope, "GroupHeartbeatReplies.group", body)?);
    }
    Ok(())
}

/// Each entry is told by how far it is off the one before.
impl Wire<wire::Append> for Append {
    fn into_wire(self) -> wire::Append {
        let Append { mut previous, entries, commit, round } = self;
        let first = previous.into_wire();
        let encode = |entry: Entry| {
            let LogIndex(index) = entry.index;
            let Term(term) = entry.term;
            let index_ahead = index.wrapping_sub(previous.index.0).wrapping_sub(1);
            let term_ahead = term.wrapping_sub(previous.term.0);
            previous = entry.position();
            wire::Entry { term_ahead, index_ahead, payload: entry.payload.into_wire() }
        };
        let entries = entries.into_iter().map(encode).collect();
        wire::Append { previous: first, entries, commit: commit.0, round }
    }

    fn from_wire(append: wire::Append, _: &'static str) -> Result<Self> {
        let first = LogPosition::from_wire(append.previous, "Append.previous")?;
        let mut previous = first;
        let decode = |entry: wire::Entry| {
            let index = previous.index.0.wrapping_add(1).wrapping_add(entry.index_ahead);
            let term = previous.term.0.wrapping_add(entry.term_ahead);
            let index = not_zero(index, "Entry.index")?;
            let term = not_zero(term, "Entry.term")?;
            previous = LogPosition { index: LogIndex(index), term: Term(term) };
            let mut payload = Payload::from_wire(entry.payload, "Entry.payload")?;
            if let Payload::Command(command) = &mut payload {
                // A log keeps it, and must not keep the frame.
                *command = Bytes::copy_from_slice(command);
            }
            Ok(Entry { term: previous.term, index: previous.index, payload })
        };
        let entries: Result<Vec<Entry>> = append.entries.into_iter().map(decode).collect();
        let commit = LogIndex(append.commit);
        let round = append.round;
        Ok(Append { previous: first, entries: entries?, commit, round })
    }
}

fn not_zero(value: u64, field: &'static str) -> Result<u64> {
    if value == 0 { Err(ConversionError(format!("{field} is 0"))) } else { Ok(value) }
}

forms! { Membership, wire::Membership }
impl Wire<wire::Membership> for Membership {
    fn into_wire(self) -> wire::Membership {
        let list = |set: BTreeSet<ReplicaId>| set.into_iter().map(|replica| replica.0).collect();
        let nodes = self.nodes.into_iter().map(|(replica, node)| (replica.0, node.0));
        let (replicas, nodes) = nodes.unzip();
        let voters = list(self.voters);
        let outgoing = list(self.outgoing);
        wire::Membership { voters, outgoing, learners: list(self.learners), replicas, nodes }
    }

    fn from_wire(membership: wire::Membership, _: &'static str) -> Result<Self> {
        check_columns!(Membership, membership: replicas nodes);
        let wire::Membership { voters, outgoing, learners, replicas, nodes } = membership;
        decode_set(&replicas, "Membership.replicas")?;
        let nodes = replicas.into_iter().map(ReplicaId).zip(nodes.into_iter().map(NodeId));
        let nodes: BTreeMap<ReplicaId, NodeId> = nodes.collect();
        let placed = |list: &[u64], field| {
            let set = decode_set(list, field)?;
            match set.iter().find(|replica| !nodes.contains_key(replica)) {
                None => Ok(set),
                Some(ReplicaId(replica)) => {
                    Err(ConversionError(format!("Membership.replicas lacks {replica} of {field}")))
                }
            }
        };
        Ok(Membership {
            voters: placed(&voters, "Membership.voters")?,
            outgoing: placed(&outgoing, "Membership.outgoing")?,
            learners: placed(&learners, "Membership.learners")?,
            nodes,
        })
    }
}

fn decode_set(list: &[u64], field: &'static str) -> Result<BTreeSet<ReplicaId>> {
    let mut set = BTreeSet::new();
    for &value in list {
        if !set.insert(ReplicaId(value)) {
            return Err(ConversionError(format!("{field} names {value} twice")));
        }
    }
    Ok(set)
}

impl Wire<i32> for Result<(), SnapshotRefusal> {
    fn into_wire(self) -> i32 {
        self.err().into_wire()
    }

    fn from_wire(refusal: i32, field: &'static str) -> Result<Self> {
        Ok(Option::from_wire(refusal, field)?.map_or(Ok(()), Err))
    }
}
