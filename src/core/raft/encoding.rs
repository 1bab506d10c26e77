//! The binary encodings of Raft messages, log entries and persistent state.

use bytes::Bytes;

use crate::codec::{Codec, DecodeError, Reader, Writer, codec_enum, codec_structs};
use crate::raft::entry::{Entry, HardState, LogPosition, LogStart, Payload};
use crate::raft::liveness::{HeartbeatPosition, NodeHeartbeat};
use crate::raft::membership::Membership;
use crate::raft::message::{
    Append, AppendOutcome, AppendReply, Body, Heartbeat, Message as RaftMessage, Vote,
};
use crate::raft::{IdleReport, Witness};
use crate::types::{LogIndex, Term};

codec_structs! {
    Entry { term, index, payload }
    HardState { term, voted_for, commit }
    LogPosition { index, term }
    LogStart { position, membership, membership_index }
    Membership { nodes, voters, outgoing, learners }

    RaftMessage { from, to, term, body }
    AppendReply { round, outcome, wants_commit_notices since 2 }
    Vote { last, pre_vote, transfer }
    Witness { replica, term }

    NodeHeartbeat { position, echo, base_version, changes, is_complete }
    HeartbeatPosition { session, tick, version }
    IdleReport { replica, term, last }
}

codec_enum! { Body {
    0 => (Body::Append(append)) append;
    8 => (Body::AppendReply(AppendReply { round, outcome, wants_commit_notices: true }))
        round, outcome;
    1 => (Body::AppendReply(reply)) reply;
    7 => (Body::Heartbeat(Heartbeat {
        commit, round, fresh_commit, confirmed_round, quorum_age_ticks, has_no_lease: true,
    })) commit, round, fresh_commit, confirmed_round, quorum_age_ticks;
    2 => (Body::Heartbeat(heartbeat)) heartbeat;
    3 => (Body::HeartbeatReply { round, last }) round, last;
    4 => (Body::Vote(vote)) vote;
    5 => (Body::VoteReply { pre_vote, granted }) pre_vote, granted;
    6 => (Body::TimeoutNow { manual }) manual;
} }

codec_enum! { AppendOutcome {
    0 => (AppendOutcome::Matches(index)) index;
    1 => (AppendOutcome::Rejected { previous, hint }) previous, hint;
} }

codec_enum! { Payload {
    0 => (Payload::Empty);
    1 => (Payload::Command(command)) command;
    2 => (Payload::Membership(membership)) membership;
} }

/// Two fields are encoded as differences, which are usually small and so have short varints:
///
/// * The leader's own commit index (`fresh_commit`) is relative to the index up to which the
///   receiving follower may commit (`commit`).
/// * The follower's last acknowledged heartbeat round (`confirmed_round`) is relative to the
///   current heartbeat round.
///
/// A heartbeat with `has_no_lease` has its own tag in [`Body`], and does not use this encoding.
impl Codec for Heartbeat {
    fn write(&self, writer: &mut Writer<'_>) {
        let Heartbeat { commit, round, fresh_commit, confirmed_round, quorum_age_ticks, .. } =
            *self;
        commit.write(writer);
        round.write(writer);
        fresh_commit.0.wrapping_sub(commit.0).write(writer);
        round.wrapping_sub(confirmed_round).write(writer);
        quorum_age_ticks.write(writer);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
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
            has_no_lease: false,
        })
    }
}

/// The index and term of each entry are encoded as differences, modulo 2^64, from the expected
/// index and from the previous entry's term. Both are usually 0.
impl Codec for Append {
    fn write(&self, writer: &mut Writer<'_>) {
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

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let previous = LogPosition::read(reader, "Append.previous")?;
        let mut last = previous;
        let entries = reader.read_list("Append.entries", |reader| {
            let index = read_nonzero_delta(reader, last.index.0.wrapping_add(1), "Entry.index")?;
            let term = read_nonzero_delta(reader, last.term.0, "Entry.term")?;
            last = LogPosition { index: LogIndex(index), term: Term(term) };
            let payload = accept_payload(Payload::read(reader, "Entry.payload")?)?;
            Ok(Entry { term: last.term, index: last.index, payload })
        })?;
        let commit = LogIndex::read(reader, "Append.commit")?;
        let round = u64::read(reader, "Append.round")?;
        Ok(Append { previous, entries, commit, round })
    }
}

/// Reads a number that is encoded as its difference from `base`, and that must not be 0.
fn read_nonzero_delta(
    reader: &mut Reader<'_>,
    base: u64,
    field: &'static str,
) -> Result<u64, DecodeError> {
    match base.wrapping_add(u64::read(reader, field)?) {
        0 => Err(DecodeError::Invalid { field, problem: "must not be 0" }),
        value => Ok(value),
    }
}

/// Prepares a payload from a peer for the Raft log.
fn accept_payload(payload: Payload) -> Result<Payload, DecodeError> {
    match payload {
        Payload::Empty => Ok(payload),
        Payload::Command(command) => copy_command(command).map(Payload::Command),
        Payload::Membership(membership) => {
            check_replicas_have_nodes(&membership)?;
            Ok(Payload::Membership(membership))
        }
    }
}

/// Copies a command out of a peer's frame. Otherwise, the Raft log would keep the whole frame in
/// memory for as long as it retains the command.
pub(crate) fn copy_command(command: Bytes) -> Result<Bytes, DecodeError> {
    Ok(Bytes::copy_from_slice(&command))
}

/// Checks that every replica with a role in a peer's membership is mapped to a node.
pub(crate) fn check_replicas_have_nodes(membership: &Membership) -> Result<(), DecodeError> {
    let Membership { voters, outgoing, learners, nodes } = membership;
    let roles = [
        ("Membership.voters", voters),
        ("Membership.outgoing", outgoing),
        ("Membership.learners", learners),
    ];
    for (field, replicas) in roles {
        if replicas.iter().any(|replica| !nodes.contains_key(replica)) {
            return Err(DecodeError::Invalid {
                field,
                problem: "contains a replica without a node",
            });
        }
    }
    Ok(())
}
