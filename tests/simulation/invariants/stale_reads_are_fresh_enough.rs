//! A stale read reflects every write that was acknowledged more than `max_staleness` earlier, and
//! returns only values that were written.
//!
//! This holds because a follower computes the age of its state from those heartbeats of the leader
//! that a quorum has acknowledged. The computation, [`coterie_core::raft::Raft::freshness`],
//! requires all monotonic clocks to advance at the same rate, which is true in the simulation.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::shard::command::Action;
use coterie_core::types::Key;
use coterie_core::types::consistency::Consistency;
use coterie_test_support::linearizability::appends;

use crate::history::RecordedRun;
use crate::strong::history::{
    AttemptResult, CommandOutcome, HistoryPosition, RecordedCommand, StrongRequest,
};
use crate::strong::keys::{is_counter_or_set, is_list_key};

pub(crate) const NAME: &str = "stale_reads_are_fresh_enough";

/// Extra staleness that the checker allows beyond a read's `max_staleness`, because Raft rounds
/// time to whole ticks of 50 ms.
const TICK_TOLERANCE: Duration = Duration::from_millis(100);

/// Returns a violation for each stale read that exceeded its staleness bound or returned an
/// unwritten value.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let commands = &evidence.strong.commands;
    let reads = commands.iter().filter_map(|command| {
        let StrongRequest::Read(key, Consistency::Stale { max_staleness }) = &command.request
        else {
            return None;
        };
        let CommandOutcome::Completed(_, AttemptResult::Read(value)) = command.outcome() else {
            return None;
        };
        // Skip counter and set keys. Their value accumulates from several operations, so it cannot
        // be compared with the value of a single write.
        (!is_counter_or_set(key)).then_some((command, key, *max_staleness, value))
    });
    let violations = reads.filter_map(|(read, key, max_staleness, value)| {
        let required: Vec<&RecordedCommand> = commands
            .iter()
            .filter(|write| {
                must_be_visible(write, read.invoked_at(), max_staleness + TICK_TOLERANCE)
            })
            .collect();
        let missed = match is_list_key(key) {
            true => check_stale_list(key, value.as_ref(), &required),
            false => check_stale_value(key, value.as_ref(), &required, commands),
        };
        missed.map(|missed| {
            format!(
                "{key}: a read with max_staleness {max_staleness:?} returned {value:?}: {missed}"
            )
        })
    });
    violations.collect()
}

/// Returns whether `write` was acknowledged so long before `read` that the read must see it.
fn must_be_visible(
    write: &RecordedCommand,
    read: HistoryPosition,
    max_staleness: Duration,
) -> bool {
    match write.outcome() {
        CommandOutcome::Completed(acknowledged, AttemptResult::Written(..)) => {
            acknowledged.at + max_staleness < read.at
        }
        _ => false,
    }
}

/// Checks the list that a stale read returned. It must contain every element appended by the
/// `required` writes.
fn check_stale_list(
    key: &Key,
    value: Option<&Bytes>,
    required: &[&RecordedCommand],
) -> Option<String> {
    let elements = match appends::decode(value.map_or(&[][..], |value| value)) {
        Ok(elements) => elements,
        Err(problem) => return Some(problem),
    };
    let appended = required.iter().flat_map(|write| written_values(write, key)).flatten();
    let mut required = appended.filter_map(|element| appends::decode(&element).ok()).flatten();
    required
        .find(|element| !elements.contains(element))
        .map(|element| format!("element {element} is missing"))
}

/// Checks the value that a stale read returned, and returns a description of the violation, if any.
///
/// `required` holds the writes that the read must reflect. It is a violation if the value was never
/// written. It is also a violation if a required write to the same key started after the write of
/// this value had completed, because the required write must have replaced the value.
fn check_stale_value(
    key: &Key,
    value: Option<&Bytes>,
    required: &[&RecordedCommand],
    commands: &[RecordedCommand],
) -> Option<String> {
    let read = value?;
    let wrote_value =
        |write: &&RecordedCommand| written_values(write, key).any(|v| v.as_ref() == Some(read));
    let Some(source) = commands.iter().find(wrote_value) else {
        return Some("the value was never written".to_owned());
    };
    let CommandOutcome::Completed(finished, _) = source.outcome() else { return None };
    let later = |write: &&&RecordedCommand| {
        write.invoked_at() > finished && written_values(write, key).next().is_some()
    };
    required.iter().find(later).map(|write| format!("{:?} is missing", write.request))
}

/// Returns the values that `command` writes to `key`, with `None` for a deletion.
fn written_values<'a>(
    command: &'a RecordedCommand,
    key: &'a Key,
) -> impl Iterator<Item = Option<Bytes>> + 'a {
    let operations = match &command.request {
        StrongRequest::Write(operations) => operations.as_slice(),
        StrongRequest::Read(..) => &[],
    };
    let for_key = operations.iter().filter(move |(op_key, _)| op_key == key);
    for_key.filter_map(|(_, action)| match action {
        Action::Put(value) | Action::Append(value) | Action::GetAndSet(value) => {
            Some(Some(value.clone()))
        }
        Action::Delete => Some(None),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strong::builders::{
        recorded_append, recorded_put, recorded_read, recorded_run_from_commands,
    };

    fn into_stale_read(mut read: RecordedCommand) -> RecordedCommand {
        let StrongRequest::Read(_, consistency) = &mut read.request else { panic!("a read") };
        *consistency = Consistency::Stale { max_staleness: Duration::from_millis(50) };
        read
    }

    #[test]
    fn stale_read_is_accepted_only_within_max_staleness() {
        let writes = [recorded_put("r", "a", 1..2), recorded_put("r", "b", 3..4)];
        let violations = |at| {
            let read = into_stale_read(recorded_read("r", Some("a"), at..at + 1));
            check(&recorded_run_from_commands(writes.iter().cloned().chain([read]).collect())).len()
        };
        assert_eq!((violations(100), violations(500)), (0, 1));
    }

    #[test]
    fn fails_for_missing_element_and_unwritten_value() {
        let read_at = |value| into_stale_read(recorded_read("list-0", value, 500..501));
        let violations = |value| {
            check(&recorded_run_from_commands(vec![
                recorded_append("list-0", 7, 1..2),
                read_at(value),
            ]))
        };
        assert_eq!(violations(Some("7,")).len(), 0);
        assert_eq!(violations(None).len(), 1);
        let unwritten = vec![into_stale_read(recorded_read("r", Some("x"), 500..501))];
        assert_eq!(check(&recorded_run_from_commands(unwritten)).len(), 1);
    }
}
