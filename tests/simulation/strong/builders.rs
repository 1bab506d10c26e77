//! Helpers that build command histories and Raft state samples for the unit tests of the invariant
//! checkers.

use std::ops::Range;

use bytes::Bytes;
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{
    ClientId, GroupId, Incarnation, Key, LogIndex, Moment, NodeId, ReplicaId, Term, Timestamp,
    Version,
};
use coterie_test_support::linearizability::appends;

use super::StrongObservations;
use super::history::{
    AttemptResult, CommandAttempt, HistoryPosition, RecordedCommand, StrongRequest,
};
use super::monitor::ReplicaSample;
use crate::history::RecordedRun;

/// Returns the position of the event with sequence number `number` in a test history. The event's
/// simulated time is `number` milliseconds.
pub(crate) fn history_position(number: u64) -> HistoryPosition {
    HistoryPosition { number, at: Moment(number * 1000) }
}

/// Returns a command with a single attempt, which is sent at history position `span.start` and gets
/// `result` at `span.end`.
pub(crate) fn recorded_command(
    request: StrongRequest,
    span: Range<u64>,
    result: AttemptResult,
) -> RecordedCommand {
    let result = Some((history_position(span.end), result));
    let attempt = CommandAttempt { machine: 0, invoked: history_position(span.start), result };
    RecordedCommand { client: 0, session: None, request, attempts: vec![attempt] }
}

fn written_result(revision: u64) -> AttemptResult {
    let timestamp = Timestamp(revision);
    let incarnation = Incarnation(0);
    AttemptResult::Written(Some(Version { timestamp, incarnation }), Vec::new())
}

pub(crate) fn recorded_put(
    key: &'static str,
    value: &'static str,
    span: Range<u64>,
) -> RecordedCommand {
    let action = Action::Put(Bytes::from(value));
    let result = written_result(span.end);
    recorded_command(StrongRequest::Write(vec![(Key::from(key), action)]), span, result)
}

pub(crate) fn recorded_append(
    key: &'static str,
    element: u64,
    span: Range<u64>,
) -> RecordedCommand {
    let action = Action::Append(Bytes::from(appends::encode(element)));
    let result = written_result(span.end);
    recorded_command(StrongRequest::Write(vec![(Key::from(key), action)]), span, result)
}

pub(crate) fn recorded_read(
    key: &'static str,
    value: Option<&'static str>,
    span: Range<u64>,
) -> RecordedCommand {
    let request = StrongRequest::Read(Key::from(key), Consistency::Linearizable);
    recorded_command(request, span, AttemptResult::Read(value.map(Bytes::from)))
}

/// Returns `command` with a client session and an additional attempt. That attempt starts at
/// history position `at` and succeeds with the revision `revision`.
pub(crate) fn with_retry(mut command: RecordedCommand, at: u64, revision: u64) -> RecordedCommand {
    let client = ClientId(1);
    command.session =
        Some(SessionTag { client, started_ms: 1, sequence: 1, acknowledged: 0, request: None });
    let result = Some((history_position(at + 1), written_result(revision)));
    command.attempts.push(CommandAttempt { machine: 1, invoked: history_position(at), result });
    command
}

/// Returns a sample of Raft state that shows `node` at time `at` as a follower of group 1 in term
/// 1.
pub(crate) fn follower_sample(at: u64, node: u64) -> ReplicaSample {
    ReplicaSample {
        at: Moment(at),
        node: NodeId(node),
        boot: 0,
        group: GroupId::for_test(1),
        replica: ReplicaId(node),
        is_leader: false,
        term: Term(1),
        commit: LogIndex(5),
        applied: LogIndex(5),
    }
}

pub(crate) fn recorded_run_from_commands(commands: Vec<RecordedCommand>) -> RecordedRun {
    let strong = StrongObservations { commands, ..StrongObservations::default() };
    RecordedRun { strong, ..RecordedRun::default() }
}

pub(crate) fn recorded_run_from_samples(samples: Vec<ReplicaSample>) -> RecordedRun {
    let strong = StrongObservations { samples, ..StrongObservations::default() };
    RecordedRun { strong, ..RecordedRun::default() }
}
