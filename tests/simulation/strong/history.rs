//! Records the commands sent to a strong keyspace and every response. All attempts with the same
//! session and sequence number belong to one command.

use bytes::Bytes;
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{Key, Moment, Version};
use parking_lot::Mutex;

use crate::requests::{Outcome, RequestError};

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StrongRequest {
    /// Operations that are applied atomically.
    Write(Vec<(Key, Action)>),
    /// A read with the given consistency.
    Read(Key, Consistency),
}

impl StrongRequest {
    /// Returns the key by which the request is routed.
    pub(crate) fn first_key(&self) -> &Key {
        match self {
            StrongRequest::Write(operations) => &operations[0].0,
            StrongRequest::Read(key, _) => key,
        }
    }
}

/// The result of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttemptResult {
    /// The write succeeded. The fields are its version and the result of each of its operations.
    Written(Option<Version>, Vec<TxnOpResult>),
    /// The value that was read.
    Read(Option<Bytes>),
    /// The node returned an error. Depending on the error, the command may or may not have taken
    /// effect.
    Error(RequestError),
    /// The node crashed before responding.
    NodeDied,
    /// The node kept running but never responded.
    NoResponse,
}

/// The position of an event (a request being sent, or a response arriving) in the total order of
/// all such events, with the event's simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HistoryPosition {
    pub(crate) number: u64,
    pub(crate) at: Moment,
}

/// One attempt to execute a command.
#[derive(Clone, Debug)]
pub(crate) struct CommandAttempt {
    pub(crate) machine: usize,
    pub(crate) invoked: HistoryPosition,
    pub(crate) result: Option<(HistoryPosition, AttemptResult)>,
}

/// A client command as recorded in the history, with every attempt to send it.
#[derive(Clone, Debug)]
pub(crate) struct RecordedCommand {
    pub(crate) client: usize,
    pub(crate) session: Option<SessionTag>,
    pub(crate) request: StrongRequest,
    pub(crate) attempts: Vec<CommandAttempt>,
}

/// The overall outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandOutcome {
    /// At least one attempt got a definite result. The fields are the position of the first such
    /// result in the history, and that result.
    Completed(HistoryPosition, AttemptResult),
    /// The command may have taken effect, or may still do so.
    Unknown,
    /// The command had no effect and never will.
    NoEffect,
}

impl RecordedCommand {
    /// Returns the position in the history at which the command's first attempt was sent.
    pub(crate) fn invoked_at(&self) -> HistoryPosition {
        self.attempts.first().map(|attempt| attempt.invoked).unwrap_or(NEVER_INVOKED)
    }

    /// Returns the outcome across all attempts.
    pub(crate) fn outcome(&self) -> CommandOutcome {
        let result = self.attempts.iter().filter_map(|attempt| attempt.result.clone());
        let first = result
            .filter(|(_, result)| has_definite_outcome(result))
            .min_by_key(|(position, _)| *position);
        match first {
            Some((position, result)) => CommandOutcome::Completed(position, result),
            None if self.attempts.iter().any(CommandAttempt::has_unknown_outcome) => {
                CommandOutcome::Unknown
            }
            None => CommandOutcome::NoEffect,
        }
    }

    /// Returns the results of the attempts that had a definite outcome, which is either success or
    /// a failed condition.
    pub(crate) fn definite_results(&self) -> Vec<&AttemptResult> {
        let result = self.attempts.iter().filter_map(|attempt| attempt.result.as_ref());
        result.map(|(_, result)| result).filter(|result| has_definite_outcome(result)).collect()
    }
}

impl CommandAttempt {
    /// Returns whether this attempt may have taken effect even though the client did not receive a
    /// definite result.
    pub(crate) fn has_unknown_outcome(&self) -> bool {
        match &self.result {
            None | Some((_, AttemptResult::NodeDied | AttemptResult::NoResponse)) => true,
            Some((_, AttemptResult::Error(error))) => error.outcome() == Outcome::Unknown,
            Some((_, AttemptResult::Written(..) | AttemptResult::Read(_))) => false,
        }
    }
}

fn has_definite_outcome(result: &AttemptResult) -> bool {
    match result {
        AttemptResult::Written(..) | AttemptResult::Read(_) => true,
        AttemptResult::Error(RequestError::ConditionFailed { .. }) => true,
        AttemptResult::Error(_) | AttemptResult::NodeDied | AttemptResult::NoResponse => false,
    }
}

const NEVER_INVOKED: HistoryPosition = HistoryPosition { number: u64::MAX, at: Moment(u64::MAX) };

/// Records the commands of a run.
#[derive(Default)]
pub(crate) struct StrongHistory {
    state: Mutex<HistoryState>,
}

#[derive(Default)]
struct HistoryState {
    number: u64,
    commands: Vec<RecordedCommand>,
}

/// Identifies an attempt of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptId {
    pub(crate) command: usize,
    attempt: usize,
}

impl StrongHistory {
    /// Registers a new command and returns its index.
    pub(crate) fn add_command(
        &self,
        client: usize,
        session: Option<SessionTag>,
        request: StrongRequest,
    ) -> usize {
        let mut state = self.state.lock();
        state.commands.push(RecordedCommand { client, session, request, attempts: Vec::new() });
        state.commands.len() - 1
    }

    /// Records the start of an attempt.
    pub(crate) fn start_attempt(&self, command: usize, machine: usize, at: Moment) -> AttemptId {
        let mut state = self.state.lock();
        state.number += 1;
        let invoked = HistoryPosition { number: state.number, at };
        let attempts = &mut state.commands[command].attempts;
        attempts.push(CommandAttempt { machine, invoked, result: None });
        AttemptId { command, attempt: attempts.len() - 1 }
    }

    /// Records the result of an attempt.
    pub(crate) fn finish_attempt(&self, attempt_id: AttemptId, at: Moment, result: AttemptResult) {
        let mut state = self.state.lock();
        state.number += 1;
        let position = HistoryPosition { number: state.number, at };
        state.commands[attempt_id.command].attempts[attempt_id.attempt].result =
            Some((position, result));
    }

    /// Returns the outcome of a command so far.
    pub(crate) fn outcome(&self, command: usize) -> CommandOutcome {
        self.state.lock().commands[command].outcome()
    }

    /// Returns a command's request and session.
    pub(crate) fn request_and_session(
        &self,
        command: usize,
    ) -> (StrongRequest, Option<SessionTag>) {
        let state = self.state.lock();
        let command = &state.commands[command];
        (command.request.clone(), command.session)
    }

    /// Returns the start time for a new session that the latest rejected attempt suggested.
    pub(crate) fn usable_session_start_ms(&self, command: usize) -> Option<u64> {
        let state = self.state.lock();
        state.commands[command].attempts.iter().rev().find_map(|attempt| match &attempt.result {
            Some((_, AttemptResult::Error(error))) => error.usable_session_start_ms(),
            _ => None,
        })
    }

    /// Returns whether any attempt failed with a session error.
    pub(crate) fn has_session_error(&self, command: usize) -> bool {
        let state = self.state.lock();
        let mut result =
            state.commands[command].attempts.iter().filter_map(|attempt| attempt.result.as_ref());
        result.any(|(_, result)| matches!(result, AttemptResult::Error(RequestError::Session(_))))
    }

    pub(crate) fn commands(&self) -> Vec<RecordedCommand> {
        self.state.lock().commands.clone()
    }
}
