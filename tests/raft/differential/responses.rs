//! Differential test of a single follower. Given the same state and request, both implementations
//! must produce the same response, commit index and log.

use bytes::Bytes;
use coterie_core::raft::Raft;
use coterie_core::raft::entry::{Entry, HardState, LogPosition, Payload};
use coterie_core::raft::message::{Append, AppendOutcome, Body, Message, Vote};
use coterie_core::types::{LogIndex, ReplicaId, Term};
use coterie_test_support::rng::SimRng;
use raft::eraftpb;
use raft::storage::MemStorage;

use super::coterie_replica::initial_log_start;
use super::group::Replica;
use super::reference_replica::ReferenceReplica;
use crate::machine::Machine;

/// The number of random requests to compare.
const REQUEST_COUNT: u64 = 4_000;

/// The replica ID of the follower under test.
const FOLLOWER_ID: u64 = 1;
const SENDER_ID: u64 = 2;

/// A follower's initial state: the terms of its entries and its hard state.
#[derive(Clone, Debug)]
struct Follower {
    terms: Vec<u64>,
    term: u64,
    voted_for: u64,
    commit: u64,
}

/// A request to the follower.
#[derive(Clone, Debug)]
enum Request {
    Vote { term: u64, last_index: u64, last_term: u64, pre_vote: bool },
    Append { term: u64, previous: u64, previous_term: u64, terms: Vec<u64>, commit: u64 },
}

/// The follower's response and resulting state.
#[derive(Debug, PartialEq, Eq)]
struct Response {
    /// Whether a vote is granted.
    granted: bool,
    /// The acknowledged index, or `None` if no append was accepted.
    matched: Option<u64>,
    term: u64,
    commit: u64,
    terms: Vec<u64>,
}

#[test]
fn coterie_and_reference_followers_respond_identically() {
    let mut granted = 0;
    let mut matched = 0;
    for seed in 0..REQUEST_COUNT {
        let mut rng = SimRng::new(seed).fork("answers");
        let follower = random_follower(&mut rng);
        let request = random_request(&mut rng, &follower);
        let actual = run_on_coterie_follower(&follower, &request);
        let expected = run_on_reference_follower(&follower, &request);
        assert_eq!(
            actual, expected,
            "seed {seed}: the implementations differ on {request:?} to {follower:?}"
        );
        granted += u64::from(actual.granted);
        matched += u64::from(actual.matched.is_some());
    }
    println!(
        "{REQUEST_COUNT} requests: {granted} votes granted, {matched} appends accepted, no \
         differences"
    );
    assert!(
        granted > REQUEST_COUNT / 20 && matched > REQUEST_COUNT / 20,
        "too few requests were accepted for a meaningful comparison"
    );
}

/// Generates `count` non-decreasing terms.
fn random_terms(rng: &mut SimRng, from: u64, count: u64) -> Vec<u64> {
    let mut term = from;
    let terms = (0..count).map(|_| {
        term += u64::from(rng.chance(400));
        term
    });
    terms.collect()
}

fn random_follower(rng: &mut SimRng) -> Follower {
    let count = rng.between(0, 6);
    let terms = random_terms(rng, 1, count);
    let term = terms.last().copied().unwrap_or(0) + rng.between(0, 2);
    // There can be no vote in term 0.
    let voted_for = if term == 0 { 0 } else { rng.between(0, 3) };
    let commit = rng.between(0, count);
    Follower { terms, term, voted_for, commit }
}

fn random_request(rng: &mut SimRng, follower: &Follower) -> Request {
    if rng.chance(500) {
        random_vote_request(rng, follower)
    } else {
        random_append_request(rng, follower)
    }
}

fn random_vote_request(rng: &mut SimRng, follower: &Follower) -> Request {
    let pre_vote = rng.chance(400);
    let last_index = rng.between(0, 7);
    let last_term = if last_index == 0 { 0 } else { rng.between(1, 5) };
    // A pre-vote request always carries a term above the follower's. A real vote request may also
    // carry an outdated term.
    let lowest = if pre_vote { follower.term + 1 } else { follower.term.max(2) - 1 };
    let term = lowest.max(last_term).max(1) + rng.between(0, 1);
    Request::Vote { term, last_index, last_term, pre_vote }
}

/// Generates an append from a leader whose log contains all of the follower's committed entries.
fn random_append_request(rng: &mut SimRng, follower: &Follower) -> Request {
    let prefix_len = rng.between(follower.commit, follower.terms.len() as u64);
    let mut log: Vec<u64> = follower.terms[..to_usize(prefix_len)].to_vec();
    let highest = follower.terms.last().copied().unwrap_or(1);
    let from = log.last().copied().unwrap_or(1);
    // After the common prefix, the leader's terms differ from the follower's.
    let more = rng.between(0, 3);
    log.extend(random_terms(rng, from, more).into_iter().map(|term| term.max(highest) + 1));
    let previous = rng.between(follower.commit, log.len() as u64);
    let through = rng.between(previous, log.len() as u64);
    let term = log.last().copied().unwrap_or(1).max(follower.term) + rng.between(0, 1);
    Request::Append {
        term,
        previous,
        previous_term: previous.checked_sub(1).map_or(0, |at| log[to_usize(at)]),
        terms: log[to_usize(previous)..to_usize(through)].to_vec(),
        commit: rng.between(0, log.len() as u64),
    }
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("the number fits in usize")
}

fn run_on_coterie_follower(follower: &Follower, request: &Request) -> Response {
    let mut machine = Machine::new(ReplicaId(FOLLOWER_ID), initial_log_start(3));
    machine.disk.entries = to_coterie_entries(0, &follower.terms);
    let voted_for = Some(ReplicaId(follower.voted_for)).filter(|voted| voted.0 != 0);
    let term = Term(follower.term);
    let commit = LogIndex(follower.commit);
    machine.disk.hard_state = HardState { term, voted_for, commit };
    machine.start(super::coterie_replica::options_matching_reference(), 1);
    machine.run_action(|core| core.step(to_coterie_message(request)));
    let mut messages = Vec::new();
    while let Some(ready) = machine.take_ready(0) {
        messages.extend(ready.messages);
        machine.complete_write();
    }
    collect_coterie_response(machine.core.as_ref().expect("the machine is running"), &messages)
}

fn to_coterie_entries(before: u64, terms: &[u64]) -> Vec<Entry> {
    let numbered = (before + 1..).zip(terms);
    let entries = numbered.map(|(index, term)| Entry {
        term: Term(*term),
        index: LogIndex(index),
        payload: Payload::Command(Bytes::from_static(b"x")),
    });
    entries.collect()
}

fn to_coterie_message(request: &Request) -> Message {
    let at = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
    let (term, body) = match request {
        Request::Vote { term, last_index, last_term, pre_vote } => {
            let last = at(*last_index, *last_term);
            (*term, Body::Vote(Vote { last, pre_vote: *pre_vote, transfer: false }))
        }
        Request::Append { term, previous, previous_term, terms, commit } => {
            let entries = to_coterie_entries(*previous, terms);
            let previous = at(*previous, *previous_term);
            let commit = LogIndex(*commit);
            (*term, Body::Append(Append { previous, entries, commit, round: 0 }))
        }
    };
    Message { from: ReplicaId(SENDER_ID), to: ReplicaId(FOLLOWER_ID), term: Term(term), body }
}

fn collect_coterie_response(core: &Raft, messages: &[Message]) -> Response {
    let granted = |body: &Body| matches!(body, Body::VoteReply { granted: true, .. });
    let matched = |body: &Body| match body {
        Body::AppendReply(reply) => match reply.outcome {
            AppendOutcome::Matches(index) => Some(index.0),
            AppendOutcome::Rejected { .. } => None,
        },
        _ => None,
    };
    let log = core.log();
    Response {
        granted: messages.iter().any(|message| granted(&message.body)),
        matched: messages.iter().find_map(|message| matched(&message.body)),
        term: core.term().0,
        commit: core.commit_index().0,
        terms: log.entries_from(LogIndex(1)).iter().map(|entry| entry.term.0).collect(),
    }
}

fn run_on_reference_follower(follower: &Follower, request: &Request) -> Response {
    let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], Vec::new()));
    storage
        .wl()
        .append(&to_reference_entries(0, &follower.terms))
        .expect("the entries are consecutive");
    let hard_state = eraftpb::HardState {
        term: follower.term,
        vote: follower.voted_for,
        commit: follower.commit,
        ..Default::default()
    };
    storage.wl().set_hardstate(hard_state);
    let mut reference = ReferenceReplica::with_storage(FOLLOWER_ID, storage);
    reference.step(to_reference_message(request));
    let messages = reference.drain_messages();
    collect_reference_response(&reference, &messages)
}

fn to_reference_entries(before: u64, terms: &[u64]) -> Vec<eraftpb::Entry> {
    let numbered = (before + 1..).zip(terms);
    let entries = numbered.map(|(index, term)| eraftpb::Entry {
        term: *term,
        index,
        data: b"x".to_vec().into(),
        ..Default::default()
    });
    entries.collect()
}

fn to_reference_message(request: &Request) -> eraftpb::Message {
    let mut message = eraftpb::Message { from: SENDER_ID, to: FOLLOWER_ID, ..Default::default() };
    match request {
        Request::Vote { term, last_index, last_term, pre_vote } => {
            let pre = eraftpb::MessageType::MsgRequestPreVote;
            let kind = if *pre_vote { pre } else { eraftpb::MessageType::MsgRequestVote };
            message.set_msg_type(kind);
            message.term = *term;
            message.index = *last_index;
            message.log_term = *last_term;
        }
        Request::Append { term, previous, previous_term, terms, commit } => {
            message.set_msg_type(eraftpb::MessageType::MsgAppend);
            message.term = *term;
            message.index = *previous;
            message.log_term = *previous_term;
            message.entries = to_reference_entries(*previous, terms).into();
            message.commit = *commit;
        }
    }
    message
}

fn collect_reference_response(
    reference: &ReferenceReplica,
    messages: &[eraftpb::Message],
) -> Response {
    use eraftpb::MessageType::MsgRequestVoteResponse;
    use eraftpb::MessageType::{MsgAppendResponse, MsgRequestPreVoteResponse};
    let log = &reference.node.raft.raft_log;
    let entries = log.all_entries();
    let accepted = || messages.iter().filter(|message| !message.reject);
    let votes = [MsgRequestVoteResponse, MsgRequestPreVoteResponse];
    let appended = accepted().find(|message| message.get_msg_type() == MsgAppendResponse);
    Response {
        granted: accepted().any(|message| votes.contains(&message.get_msg_type())),
        matched: appended.map(|message| message.index),
        term: reference.node.raft.term,
        commit: log.committed,
        terms: entries.iter().map(|entry| entry.term).collect(),
    }
}
