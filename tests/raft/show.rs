//! Compact text formats of messages and replica state, for traces and golden scripts.

use std::fmt::Write;

use coterie_core::raft::Raft;
use coterie_core::raft::entry::{Entry, LogPosition, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{AppendOutcome, Body, Message};
use coterie_core::types::ReplicaId;

/// Formats a message, for example `1->2 t3 append 4@2 [5@3 a] commit 4 round 1`.
pub(crate) fn format_message(message: &Message) -> String {
    let Message { from, to, term, body } = message;
    format!("{from}->{to} t{term} {}", format_body(body))
}

fn format_body(body: &Body) -> String {
    match body {
        Body::Append(append) => format!(
            "append {} [{}] commit {} round {}",
            format_position(append.previous),
            format_entries(&append.entries),
            append.commit,
            append.round
        ),
        Body::AppendReply(reply) => match reply.outcome {
            AppendOutcome::Matches(index) => format!("matches {index} round {}", reply.round),
            AppendOutcome::Rejected { previous, hint } => {
                format!("rejects {previous} hint {} round {}", format_position(hint), reply.round)
            }
        },
        Body::Heartbeat(heartbeat) => format!(
            "heartbeat round {} commit {} of {}",
            heartbeat.round, heartbeat.commit, heartbeat.fresh_commit
        ),
        Body::HeartbeatReply { round, last } => format!("heartbeat-ack round {round} last {last}"),
        Body::Vote(vote) => format!(
            "{}vote? last {}{}",
            if vote.pre_vote { "pre-" } else { "" },
            format_position(vote.last),
            if vote.transfer { " transfer" } else { "" }
        ),
        Body::VoteReply { pre_vote, granted } => format!(
            "{}vote {}",
            if *pre_vote { "pre-" } else { "" },
            if *granted { "granted" } else { "rejected" }
        ),
        Body::TimeoutNow { .. } => "timeout-now".to_owned(),
    }
}

/// Formats a position as `index@term`, for example `4@2`.
pub(crate) fn format_position(at: LogPosition) -> String {
    format!("{}@{}", at.index, at.term)
}

/// Formats entries, for example `4@2 a, 5@2 empty`.
pub(crate) fn format_entries(entries: &[Entry]) -> String {
    let formatted: Vec<String> = entries.iter().map(format_entry).collect();
    formatted.join(", ")
}

/// Formats an entry, for example `4@2 a`.
pub(crate) fn format_entry(entry: &Entry) -> String {
    let payload = match &entry.payload {
        Payload::Empty => "empty".to_owned(),
        Payload::Command(command) => String::from_utf8_lossy(command).into_owned(),
        Payload::Membership(members) => format_membership(members),
    };
    format!("{} {payload}", format_position(entry.position()))
}

/// Formats a membership, for example `{1 2 3 | out 1 4 | learn 5}`. The three lists are the voters,
/// the outgoing voters during joint consensus, and the learners.
pub(crate) fn format_membership(membership: &Membership) -> String {
    let list = |ids: &std::collections::BTreeSet<ReplicaId>| {
        ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    let mut text = format!("{{{}", list(&membership.voters));
    for (name, ids) in [("out", &membership.outgoing), ("learn", &membership.learners)] {
        if !ids.is_empty() {
            write!(text, " | {name} {}", list(ids)).expect("writing to a String cannot fail");
        }
    }
    text + "}"
}

/// Formats a replica's state, for example `leader t2, leader 1, log 0@0..5@2, commit 5`.
pub(crate) fn format_replica_state(core: &Raft) -> String {
    let log = core.log();
    let leader = core.leader().map_or("none".to_owned(), |leader| leader.to_string());
    format!(
        "{:?} t{}, leader {leader}, log {}..{}, commit {}",
        core.role(),
        core.term(),
        format_position(log.start_position()),
        format_position(log.last_position()),
        core.commit_index()
    )
    .to_lowercase()
}
