//! Encoding of Raft messages: log entries, votes, snapshots and heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::message::{GroupMessage, SnapshotChunk, SnapshotReply};
use coterie_core::raft::IdleReport;
use coterie_core::raft::entry::{Entry, LogPosition, LogStart, Payload};
use coterie_core::raft::liveness::{HeartbeatPosition, NodeHeartbeat};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{
    Append, AppendOutcome, AppendReply, Body, Heartbeat, Message as RaftMessage, Vote,
};
use coterie_core::types::{LogIndex, NodeId, ReplicaId, Term};

use crate::codec::wire::{FrameDecodeError, Reader, Result, Wire, Writer, wire_enum, wire_structs};

wire_structs! {
    GroupMessage { group, message }
    RaftMessage { from, to, term, body }
    AppendReply { round, outcome }
    Vote { last, pre_vote, transfer }
    LogPosition { index, term }

    SnapshotChunk { group, to, from, transfer, number, log_start, start, rows, checksum, last }
    LogStart { position, membership, membership_index }
    SnapshotReply { group, to, from, transfer, next, outcome }

    NodeHeartbeat { position, echo, base_version, changes, is_complete }
    HeartbeatPosition { session, tick, version }
    IdleReport { replica, term, last }
}

wire_enum! { Body {
    0 => (Body::Append(append)) append;
    1 => (Body::AppendReply(reply)) reply;
    2 => (Body::Heartbeat(heartbeat)) heartbeat;
    3 => (Body::HeartbeatReply { round, last }) round, last;
    4 => (Body::Vote(vote)) vote;
    5 => (Body::VoteReply { pre_vote, granted }) pre_vote, granted;
    6 => (Body::TimeoutNow { manual }) manual;
} }

wire_enum! { AppendOutcome {
    0 => (AppendOutcome::Matches(index)) index;
    1 => (AppendOutcome::Rejected { previous, hint }) previous, hint;
} }

wire_enum! { Payload {
    0 => (Payload::Empty);
    1 => (Payload::Command(command)) command then copy_command;
    2 => (Payload::Membership(membership)) membership;
} }

/// Copies a command out of the frame's buffer. Otherwise, the Raft log would keep the whole buffer
/// in memory for as long as it retains the command.
pub(super) fn copy_command(command: Bytes) -> Result<Bytes> {
    Ok(Bytes::copy_from_slice(&command))
}

pub(super) fn require_start_in_last_chunk(chunk: SnapshotChunk) -> Result<SnapshotChunk> {
    if chunk.last && chunk.start.is_none() {
        return Err(FrameDecodeError::Missing { field: "SnapshotChunk.start" });
    }
    Ok(chunk)
}

/// Two fields are encoded as differences, which are usually small and so have short varints:
///
/// * The leader's own commit index (`fresh_commit`) is relative to the index up to which the
///   receiving follower may commit (`commit`).
/// * The follower's last acknowledged heartbeat round (`confirmed_round`) is relative to the
///   current heartbeat round.
impl Wire for Heartbeat {
    fn write(&self, writer: &mut Writer) {
        let Heartbeat { commit, round, fresh_commit, confirmed_round, quorum_age_ticks } = *self;
        commit.write(writer);
        round.write(writer);
        fresh_commit.0.wrapping_sub(commit.0).write(writer);
        round.wrapping_sub(confirmed_round).write(writer);
        quorum_age_ticks.write(writer);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self> {
        let commit = LogIndex::read(reader, "Heartbeat.commit")?;
        let round = u64::read(reader, "Heartbeat.round")?;
        let commit_ahead = u64::read(reader, "Heartbeat.fresh_commit")?;
        let rounds_since_confirmed = u64::read(reader, "Heartbeat.confirmed_round")?;
        Ok(Heartbeat {
            commit,
            round,
            fresh_commit: LogIndex(commit.0.wrapping_add(commit_ahead)),
            confirmed_round: round.wrapping_sub(rounds_since_confirmed),
            quorum_age_ticks: u64::read(reader, "Heartbeat.quorum_age_ticks")?,
        })
    }
}

/// The index and term of each entry are encoded as differences, modulo 2^64, from the expected
/// index and from the previous entry's term. Both are usually 0.
impl Wire for Append {
    fn write(&self, writer: &mut Writer) {
        let Append { previous, entries, commit, round } = self;
        previous.write(writer);
        writer.write_length(entries.len());
        let mut last = *previous;
        for entry in entries.iter() {
            entry.index.0.wrapping_sub(last.index.0).wrapping_sub(1).write(writer);
            entry.term.0.wrapping_sub(last.term.0).write(writer);
            entry.payload.write(writer);
            last = entry.position();
        }
        commit.write(writer);
        round.write(writer);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self> {
        let previous = LogPosition::read(reader, "Append.previous")?;
        let mut last = previous;
        let entries = reader.read_list("Append.entries", |reader| {
            let index = read_nonzero_delta(reader, last.index.0.wrapping_add(1), "Entry.index")?;
            let term = read_nonzero_delta(reader, last.term.0, "Entry.term")?;
            last = LogPosition { index: LogIndex(index), term: Term(term) };
            let payload = Payload::read(reader, "Entry.payload")?;
            Ok(Entry { term: last.term, index: last.index, payload })
        })?;
        let commit = LogIndex::read(reader, "Append.commit")?;
        let round = u64::read(reader, "Append.round")?;
        Ok(Append { previous, entries, commit, round })
    }
}

/// Reads a number that is encoded as its difference from `base`, and that must not be 0.
fn read_nonzero_delta(reader: &mut Reader<'_>, base: u64, field: &'static str) -> Result<u64> {
    match base.wrapping_add(u64::read(reader, field)?) {
        0 => Err(FrameDecodeError::Invalid { field, problem: "must not be 0" }),
        value => Ok(value),
    }
}

impl Wire for Membership {
    fn write(&self, writer: &mut Writer) {
        let Membership { voters, outgoing, learners, nodes } = self;
        nodes.write(writer);
        voters.write(writer);
        outgoing.write(writer);
        learners.write(writer);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self> {
        let nodes = BTreeMap::<ReplicaId, NodeId>::read(reader, "Membership.nodes")?;
        let mut read_role = |field| {
            let replicas = BTreeSet::<ReplicaId>::read(reader, field)?;
            match replicas.iter().find(|replica| !nodes.contains_key(replica)) {
                None => Ok(replicas),
                Some(&replica) => Err(FrameDecodeError::UnlistedReplica { field, replica }),
            }
        };
        Ok(Membership {
            voters: read_role("Membership.voters")?,
            outgoing: read_role("Membership.outgoing")?,
            learners: read_role("Membership.learners")?,
            nodes,
        })
    }
}
