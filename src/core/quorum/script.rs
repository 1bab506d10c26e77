//! A small script language for testing the quorum read and write state machines.
//!
//! The first line of a script (the setup line) configures the request, and each following line is
//! an event. On each line, the text after `>` lists the expected effects, separated by `;`, or is
//! `-` if there are none. The effect `done` appears once, when the state machine has finished.
//! Nodes are written as small integers, and a minus sign marks an unreachable node. A node's region
//! is its tens digit, and the coordinator is in region 0.

use proptest::prelude::*;

use crate::kv::RequestError;
use crate::message::ReplicaRejection;
use crate::quorum::PrimaryReplica;
use crate::quorum::owners::{OwnerQuorum, OwnerQuorums, OwnerRole, ReplicaSet};
use crate::types::level::Level;
use crate::types::{Moment, NodeId, ReplicaList};

/// The deadline of every scripted request.
pub(super) const DEADLINE: Moment = Moment(1_000_000);

/// A quorum state machine that a test script can drive, with events and effects written as text.
pub(super) trait ScriptedStateMachine {
    /// Applies one event, written in the script's notation.
    fn on_event(&mut self, event: &str);
    /// Returns the next effect in the script's notation, if there is one.
    fn poll_effect_as_text(&mut self) -> Option<String>;
    fn is_done(&self) -> bool;
}

/// Runs a test script, and checks that each line produces the expected effects. `start` creates the
/// state machine from the script's first line.
pub(super) fn run_script<M: ScriptedStateMachine>(text: &str, start: impl Fn(&str) -> M) {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let (setup, expected) = lines.next().and_then(|line| line.split_once('>')).expect("setup line");
    let mut machine = start(setup.trim());
    let mut done = false;
    assert_eq!(
        drain_effects_as_text(&mut machine, &mut done),
        expected.trim(),
        "{setup}\nin {text}"
    );
    for line in lines {
        let (event, expected) = line.split_once('>').expect("line of the form `event > effects`");
        machine.on_event(event.trim());
        assert_eq!(
            drain_effects_as_text(&mut machine, &mut done),
            expected.trim(),
            "after {event}\nin {text}"
        );
    }
}

fn drain_effects_as_text<M: ScriptedStateMachine>(machine: &mut M, done: &mut bool) -> String {
    let mut effects: Vec<String> = std::iter::from_fn(|| machine.poll_effect_as_text()).collect();
    if machine.is_done() && !*done {
        *done = true;
        effects.push("done".to_owned());
    }
    if effects.is_empty() { "-".to_owned() } else { effects.join("; ") }
}

/// Returns the numbers that follow the word `name` in a setup line.
pub(super) fn numbers_after_keyword(setup: &str, name: &str) -> Vec<i64> {
    let words = setup.split_whitespace().skip_while(|word| *word != name).skip(1);
    words.map_while(|word| word.parse().ok()).collect()
}

pub(super) fn parse_primaries(setup: &str) -> ReplicaList<PrimaryReplica> {
    let primary = |n: i64| PrimaryReplica { node: NodeId(n.unsigned_abs()), reachable: n > 0 };
    numbers_after_keyword(setup, "primaries").into_iter().map(primary).collect()
}

pub(super) fn region_of(node: NodeId) -> &'static str {
    ["0", "1", "2"][node.0 as usize / 10]
}

/// The keywords with which a setup line describes its quorums.
pub(super) struct QuorumKeywords {
    /// Precedes the quorum size, unless the line names a level such as `local_quorum`.
    pub(super) size: &'static str,
    /// For a moving partition, precedes the number of primaries in the first set of owners.
    pub(super) first_set_len: &'static str,
    /// Precedes the nodes of the second set of owners.
    pub(super) second_set: &'static str,
    /// Precedes the quorum size of the second set, unless the line names a level.
    pub(super) second_size: &'static str,
}

pub(super) fn parse_quorums(setup: &str, keywords: QuorumKeywords) -> OwnerQuorums {
    let primaries = parse_primaries(setup);
    let quorums = |members, size, role| match setup.split_whitespace().find_map(Level::named) {
        Some(level) => {
            OwnerQuorum::for_level(level, members, role, "0", |at| region_of(primaries[at].node))
        }
        None => {
            let required = first_number_after_keyword(setup, size).expect("quorum size");
            OwnerQuorums::from([OwnerQuorum::new(members, required as u32, role)])
        }
    };
    let first_set_len = first_number_after_keyword(setup, keywords.first_set_len);
    let first = (0..first_set_len.map_or(primaries.len(), |len| len as usize)).collect();
    let mut all = quorums(first, keywords.size, OwnerRole::Authoritative);
    if first_set_len.is_some() {
        let nodes = numbers_after_keyword(setup, keywords.second_set).into_iter();
        let nodes: Vec<NodeId> = nodes.map(|n| NodeId(n.unsigned_abs())).collect();
        let second = ReplicaSet::of_nodes(&primaries, &nodes);
        all.extend(quorums(second, keywords.second_size, OwnerRole::Secondary));
    }
    all
}

/// Generates the quorums of a request with `len` primaries: any level or number, over up to three
/// regions, with or without a second set of owners. Also returns the region of each primary.
pub(super) fn any_quorums(len: usize) -> impl Strategy<Value = (OwnerQuorums, Vec<&'static str>)> {
    let regions = prop::collection::vec(prop::sample::select(&["0", "0", "1", "2"][..]), len);
    let level = prop::option::of(prop::sample::select(Level::ALL.to_vec()));
    let transfer = prop::option::of((1..=len, prop::collection::vec(any::<bool>(), len), 1u32..4));
    (regions, level, 1u32..5, transfer).prop_map(move |(regions, level, required, transfer)| {
        let quorums = |members, required, role| match level {
            Some(level) => {
                OwnerQuorum::for_level(level, members, role, regions[0], |at| regions[at])
            }
            None => OwnerQuorums::from([OwnerQuorum::new(members, required, role)]),
        };
        let first_set_len = transfer.as_ref().map_or(len, |(first_set_len, ..)| *first_set_len);
        let mut all = quorums((0..first_set_len).collect(), required, OwnerRole::Authoritative);
        if let Some((_, is_shared, required)) = transfer {
            let second = (0..len).filter(|at| *at >= first_set_len || is_shared[*at]).collect();
            all.extend(quorums(second, required, OwnerRole::Secondary));
        }
        (all, regions)
    })
}

pub(super) fn first_number_after_keyword(setup: &str, name: &str) -> Option<u64> {
    numbers_after_keyword(setup, name).first().map(|n| n.unsigned_abs())
}

pub(super) fn parse_node(word: Option<&str>) -> NodeId {
    NodeId(word.and_then(|word| word.parse().ok()).expect("node ID"))
}

/// Returns the name of the variant, without its fields.
pub(super) fn rejection_name(rejection: ReplicaRejection) -> String {
    format!("{rejection:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

pub(super) fn parse_rejection(word: Option<&str>) -> ReplicaRejection {
    let name = word.expect("rejection name");
    let known =
        ReplicaRejection::ALL.into_iter().find(|rejection| rejection_name(*rejection) == name);
    known.expect("known rejection name")
}

pub(super) fn format_nodes(nodes: &[NodeId]) -> String {
    let items: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("[{}]", items.join(" "))
}

/// Formats a node list as ` name [1 2]`, or as an empty string if the list is empty.
pub(super) fn format_labeled_nodes(name: &str, list: &[NodeId]) -> String {
    if list.is_empty() { String::new() } else { format!(" {name} {}", format_nodes(list)) }
}

pub(super) fn format_error(error: &RequestError) -> String {
    match error {
        RequestError::QuorumUnavailable { required, reachable, .. } => {
            format!("unavailable {reachable}/{required}")
        }
        RequestError::ContextNotReached { required_version, newest, responded } => {
            let newest =
                newest.map_or("none".to_owned(), |version| version.timestamp.0.to_string());
            format!("behind {} newest {newest} of {responded}", required_version.timestamp.0)
        }
        RequestError::Timeout { required, received, outcome, .. } => {
            format!("timeout {received}/{required} {outcome}")
        }
        RequestError::QuorumFailed { required, received, rejections, outcome, .. } => {
            let items: Vec<String> =
                rejections.iter().map(|(node, reason)| format!("{}:{reason:?}", node.0)).collect();
            format!("failed {received}/{required} {outcome} [{}]", items.join(" "))
        }
        other => panic!("unexpected error from a quorum: {other:?}"),
    }
}
