//! Tests of the Raft core: individual rules on a single replica, and a small group under random
//! faults.

mod appends;
mod changes;
mod commit_notices;
mod durability;
mod elections;
mod group;
mod leaders;
mod learners;
mod quiet;
mod random;
mod reads;
mod recovery;
mod rollback;
mod snapshots;
mod transfers;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::raft::entry::{Entry, HardState, LogPosition, LogStart, Payload, RestoredState};
use crate::raft::membership::{Membership, TargetMembership};
use crate::raft::message::{Append, AppendOutcome, AppendReply, Body, Heartbeat, Message, Vote};
use crate::raft::progress::FollowerProgress;
use crate::raft::replica::{Raft, RaftOptions, RoleState};
use crate::types::{LogIndex, NodeId, ReplicaId, Term};

/// The election timeout used by these tests.
const ELECTION_TICKS: u64 = 10;
const TIMEOUT_NOW: Body = Body::TimeoutNow { manual: false };

fn test_raft_options() -> RaftOptions {
    RaftOptions {
        election_ticks: ELECTION_TICKS,
        heartbeat_ticks: 2,
        lease_ticks: ELECTION_TICKS,
        max_append_bytes: 200,
        max_appends_in_flight: 4,
        max_uncommitted_bytes: 10_000,
        lease_reads: false,
    }
}

fn id(number: u64) -> ReplicaId {
    ReplicaId(number)
}

fn nodes_by_replica(replicas: &[u64]) -> BTreeMap<ReplicaId, NodeId> {
    replicas.iter().map(|&number| (id(number), NodeId(number))).collect()
}

fn target_membership(voters: &[u64], learners: &[u64]) -> TargetMembership {
    TargetMembership { voters: nodes_by_replica(voters), learners: nodes_by_replica(learners) }
}

fn membership(voters: &[u64], learners: &[u64]) -> Membership {
    let mut membership = Membership::initial(nodes_by_replica(voters));
    membership.learners = learners.iter().map(|&number| id(number)).collect();
    membership.nodes.extend(nodes_by_replica(learners));
    membership
}

fn log_position(index: u64, term: u64) -> LogPosition {
    LogPosition { index: LogIndex(index), term: Term(term) }
}

/// Returns an entry with a command that is unique to its index and term.
fn entry(index: u64, term: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("{index}@{term}")));
    Entry { term: Term(term), index: LogIndex(index), payload }
}

/// Returns entries with the given terms, starting at index 1.
fn entries_with_terms(terms: &[u64]) -> Vec<Entry> {
    terms.iter().zip(1..).map(|(&term, index)| entry(index, term)).collect()
}

fn initial_log_start(membership: Membership) -> LogStart {
    LogStart { position: LogPosition::default(), membership, membership_index: LogIndex(0) }
}

/// Returns persisted state with the given log terms. The current term is that of the last entry,
/// and there is no vote.
fn restored_state(membership: Membership, terms: &[u64]) -> RestoredState {
    let term = Term(terms.last().copied().unwrap_or(0));
    RestoredState {
        hard_state: HardState { term, voted_for: None, commit: LogIndex(0) },
        start: initial_log_start(membership),
        entries: entries_with_terms(terms),
        applied: LogIndex(0),
    }
}

/// Returns replica 1 of three voters, with the given terms in its log.
fn replica_with_log_terms(terms: &[u64]) -> Raft {
    Raft::new(id(1), test_raft_options(), restored_state(membership(&[1, 2, 3], &[]), terms), 7, 0)
}

/// Processes all pending work, completing writes immediately. Returns the sent messages.
fn run_until_idle(raft: &mut Raft) -> Vec<Message> {
    let mut messages = Vec::new();
    while raft.has_ready() {
        let ready = raft.ready();
        messages.extend(ready.messages);
        if ready.write.is_some() {
            raft.advance();
        }
    }
    messages
}

/// Delivers a message to the replica and returns the messages that it sends in response.
fn deliver_and_collect_replies(raft: &mut Raft, from: u64, term: u64, body: Body) -> Vec<Message> {
    raft.step(Message { from: id(from), to: raft.id, term: Term(term), body });
    run_until_idle(raft)
}

fn message_bodies(messages: &[Message]) -> Vec<&Body> {
    messages.iter().map(|message| &message.body).collect()
}

/// Elects replica 1 with the vote of replica 2, and returns the new term.
fn elect_as_leader(raft: &mut Raft) -> u64 {
    raft.tick(raft.next_timer_deadline());
    run_until_idle(raft);
    let term = raft.term().0 + 1;
    deliver_and_collect_replies(raft, 2, term, Body::VoteReply { pre_vote: true, granted: true });
    deliver_and_collect_replies(raft, 2, term, Body::VoteReply { pre_vote: false, granted: true });
    assert!(raft.is_leader(), "{raft:?}");
    term
}

/// Returns the leader's progress for a peer.
fn progress_of_follower(raft: &Raft, replica: u64) -> &FollowerProgress {
    raft.follower_progress().find(|(other, _)| *other == id(replica)).unwrap().1
}

/// Returns the target of the leadership transfer in progress.
fn leadership_transfer_target(raft: &Raft) -> Option<ReplicaId> {
    match &raft.state {
        RoleState::Leader(leader_state) => leader_state.transfer.map(|transfer| transfer.to),
        _ => None,
    }
}

fn append_request_body(previous: LogPosition, entries: Vec<Entry>, commit: u64) -> Body {
    Body::Append(Append { previous, entries, commit: LogIndex(commit), round: 1 })
}

fn accepted_append_reply(index: u64) -> Body {
    append_reply(AppendOutcome::Matches(LogIndex(index)))
}

fn rejected_append_reply(previous: u64, hint: LogPosition) -> Body {
    append_reply(AppendOutcome::Rejected { previous: LogIndex(previous), hint })
}

fn append_reply(outcome: AppendOutcome) -> Body {
    Body::AppendReply(AppendReply { round: 1, outcome, wants_commit_notices: false })
}

fn heartbeat_body(round: u64, commit: u64) -> Body {
    Body::Heartbeat(Heartbeat {
        commit: LogIndex(commit),
        round,
        fresh_commit: LogIndex(commit),
        confirmed_round: 0,
        quorum_age_ticks: 0,
        has_no_lease: false,
    })
}

fn vote_request_body(last: LogPosition) -> Body {
    Body::Vote(Vote { last, pre_vote: false, transfer: false })
}

fn pre_vote_request_body(last: LogPosition) -> Body {
    Body::Vote(Vote { last, pre_vote: true, transfer: false })
}

/// Returns whether the first vote reply in `messages` grants the vote, or `None` if there is no
/// such reply.
fn was_vote_granted(messages: &[Message]) -> Option<bool> {
    messages.iter().find_map(|message| match message.body {
        Body::VoteReply { granted, .. } => Some(granted),
        _ => None,
    })
}
