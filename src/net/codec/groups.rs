//! Protobuf encoding of Raft messages: log entries, votes, snapshots and heartbeats.
//!
//! The heartbeats in a frame are stored in columns, with one packed list per field, so each
//! heartbeat takes only about 10 bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::message::{
    GroupMessage, Message, SnapshotChunk, SnapshotRejection, SnapshotReply,
};
use coterie_core::raft::entry::{Entry, LogPosition, LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{
    Append, AppendOutcome, AppendReply, Body, Heartbeat, Message as RaftMessage, Vote,
};
use coterie_core::types::{GroupId, LogIndex, NodeId, Record, ReplicaId, Row, Term};

use crate::codec::convert::{
    ConversionError, Result, Wire, check_columns, forms, messages, required,
};
use crate::proto as wire;
use crate::proto::append_reply::Outcome;
use crate::proto::entry::Payload as EntryPayload;
use crate::proto::group_message::Body as WireBody;

messages! {
    AppendReply { round, outcome }
    Vote { last, pre_vote, transfer }
    LogPosition { index, term }
    LogStart { membership, position, membership_index }
    SnapshotChunk { group, to, from, transfer, number, log_start, start, rows, checksum, last }
    SnapshotReply { group, to, from, transfer, next; outcome: rejection }
}

forms! { AppendOutcome, Outcome {
    (AppendOutcome::Matches(index)) = (Outcome::Matches(index)), AppendReply: index;
    (AppendOutcome::Rejected { previous, hint }) =
        (Outcome::Rejected(wire::AppendRejection { previous, hint })), AppendRejection: previous hint;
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

/// Adds a Raft message to `frame`. Heartbeats and heartbeat replies are stored in columns, with one
/// packed list per field. Other Raft messages are appended to `frame.group_messages`.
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
        Body::TimeoutNow { manual } => WireBody::TimeoutNow(wire::TimeoutNow { ordered: manual }),
    };
    frame.group_messages.push(wire::GroupMessage { group, from, to, term, body: Some(body) });
}

/// Decodes Raft messages and appends them to `out`.
pub(super) fn decode(messages: Vec<wire::GroupMessage>, out: &mut Vec<Message>) -> Result<()> {
    for message in messages {
        let body = match required(message.body, "GroupMessage.body")? {
            WireBody::Append(append) => Body::Append(Wire::from_wire(append, "Append")?),
            WireBody::AppendReply(reply) => Body::AppendReply(Wire::from_wire(reply, "Reply")?),
            WireBody::Vote(vote) => Body::Vote(Wire::from_wire(vote, "Vote")?),
            WireBody::VoteReply(wire::VoteReply { pre_vote, granted }) => {
                Body::VoteReply { pre_vote, granted }
            }
            WireBody::TimeoutNow(wire::TimeoutNow { ordered: manual }) => {
                Body::TimeoutNow { manual }
            }
        };
        let envelope = (message.group, message.from, message.to, message.term);
        out.push(build_raft_message(envelope, "GroupMessage.group", body)?);
    }
    Ok(())
}

/// The fields common to all Raft messages: group, sender, receiver and term.
type RaftEnvelope = (u32, u64, u64, u64);

/// Builds a Raft message from its envelope (group, sender, receiver and term) and its body. `field`
/// is the protobuf field name to report if the group ID is out of range.
fn build_raft_message(envelope: RaftEnvelope, field: &'static str, body: Body) -> Result<Message> {
    let (group, from, to, term) = envelope;
    let group = GroupId::from_wire(group, field)?;
    let from = ReplicaId(from);
    let to = ReplicaId(to);
    let message = RaftMessage { from, to, term: Term(term), body };
    Ok(Message::Group(GroupMessage { group, message }))
}

fn encode_heartbeat(envelope: RaftEnvelope, beat: Heartbeat, columns: &mut wire::GroupHeartbeats) {
    let (group, from, to, term) = envelope;
    let Heartbeat { commit, round, fresh_commit, confirmed_round, quorum_age_ticks } = beat;
    columns.group.push(group);
    columns.from.push(from);
    columns.to.push(to);
    columns.term.push(term);
    columns.commit.push(commit.0);
    columns.round.push(round);
    // Encode two fields as differences, which are usually small and so have short varints:
    //
    // * The leader's own commit index (`fresh_commit`) is relative to the index up to which the
    //   receiving follower may commit (`commit`).
    // * The follower's last acknowledged heartbeat round (`confirmed_round`) is relative to the
    //   current heartbeat round.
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
    for (row, &group) in beats.group.iter().enumerate() {
        let envelope = (group, beats.from[row], beats.to[row], beats.term[row]);
        let body = Body::Heartbeat(Heartbeat {
            commit: LogIndex(beats.commit[row]),
            round: beats.round[row],
            fresh_commit: LogIndex(beats.commit[row].wrapping_add(beats.commit_ahead[row])),
            confirmed_round: beats.round[row].wrapping_sub(beats.rounds_since_confirmed[row]),
            quorum_age_ticks: beats.quorum_age_ticks[row],
        });
        to.push(build_raft_message(envelope, "GroupHeartbeats.group", body)?);
    }
    Ok(())
}

pub(super) fn decode_heartbeat_replies(
    replies: wire::GroupHeartbeatReplies,
    to: &mut Vec<Message>,
) -> Result<()> {
    check_columns!(GroupHeartbeatReplies, replies: group from to term round last);
    to.reserve(replies.group.len());
    for (row, &group) in replies.group.iter().enumerate() {
        let envelope = (group, replies.from[row], replies.to[row], replies.term[row]);
        let round = replies.round[row];
        let last = LogIndex(replies.last[row]);
        let body = Body::HeartbeatReply { round, last };
        to.push(build_raft_message(envelope, "GroupHeartbeatReplies.group", body)?);
    }
    Ok(())
}

/// The index and term of each entry are encoded as deltas from the previous entry.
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
            let index = require_nonzero(index, "Entry.index")?;
            let term = require_nonzero(term, "Entry.term")?;
            previous = LogPosition { index: LogIndex(index), term: Term(term) };
            let mut payload = Payload::from_wire(entry.payload, "Entry.payload")?;
            if let Payload::Command(command) = &mut payload {
                // The command is a slice of the frame's buffer. Copy it, or the Raft log would keep
                // the whole buffer in memory for as long as it retains the command.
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

fn require_nonzero(value: u64, field: &'static str) -> Result<u64> {
    if value == 0 { Err(ConversionError::Zero { field }) } else { Ok(value) }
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
        decode_replica_set(&replicas, "Membership.replicas")?;
        let nodes = replicas.into_iter().map(ReplicaId).zip(nodes.into_iter().map(NodeId));
        let nodes: BTreeMap<ReplicaId, NodeId> = nodes.collect();
        let decode_role = |list: &[u64], field| {
            let set = decode_replica_set(list, field)?;
            match set.iter().find(|replica| !nodes.contains_key(replica)) {
                None => Ok(set),
                Some(replica) => {
                    Err(ConversionError::UnlistedReplica { field, replica: replica.0 })
                }
            }
        };
        Ok(Membership {
            voters: decode_role(&voters, "Membership.voters")?,
            outgoing: decode_role(&outgoing, "Membership.outgoing")?,
            learners: decode_role(&learners, "Membership.learners")?,
            nodes,
        })
    }
}

fn decode_replica_set(list: &[u64], field: &'static str) -> Result<BTreeSet<ReplicaId>> {
    let mut set = BTreeSet::new();
    for &value in list {
        if !set.insert(ReplicaId(value)) {
            return Err(ConversionError::Duplicate { field, value });
        }
    }
    Ok(set)
}

impl Wire<i32> for Result<(), SnapshotRejection> {
    fn into_wire(self) -> i32 {
        self.err().into_wire()
    }

    fn from_wire(rejection: i32, field: &'static str) -> Result<Self> {
        Ok(Option::from_wire(rejection, field)?.map_or(Ok(()), Err))
    }
}
