//! Transactions are atomic.
//!
//! The workload always writes certain pairs of keys together, with the same value. The two keys
//! must never differ, neither at the end of the run nor when a transaction checks both. Likewise,
//! the elements that one transaction appends to a list must be adjacent and in order.
//!
//! This holds because a transaction is one entry in the shard's log, and its rows become
//! visible and durable together (Ongaro 2014, section 3; Gray and Reuter, "Transaction Processing",
//! 1993).

use std::collections::BTreeMap;

use coterie_core::shard::command::Action;
use coterie_core::types::{Key, KeyspaceId, RowData};
use coterie_test_support::linearizability::appends::{self, Element};

use crate::history::RecordedRun;
use crate::requests::RequestError;
use crate::strong::history::{AttemptResult, RecordedCommand, StrongRequest};
use crate::strong::keys::pair_name;

pub(crate) const NAME: &str = "transactions_are_atomic";

/// Returns a violation for each partially applied transaction that a client or a replica observed.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let torn = evidence.strong.commands.iter().filter(|command| saw_partial_write(command));
    let mut violations: Vec<String> = torn
        .map(|command| format!("{:?} observed a partial transaction", command.request))
        .collect();
    violations.extend(find_non_atomic_appends(&evidence.strong.commands));
    for copy in &evidence.strong.replica_contents {
        let mut pairs: BTreeMap<String, Vec<&RowData>> = BTreeMap::new();
        for row in copy.rows.iter().filter(|row| row.keyspace != KeyspaceId::SESSIONS) {
            if let Some(name) = pair_name(&row.key) {
                pairs.entry(name).or_default().push(&row.record);
            }
        }
        let differing =
            pairs.values().filter(|records| records.len() != 2 || versions_differ(records));
        violations.extend(
            differing.map(|records| {
                format!("node {} stores the inconsistent pair {records:?}", copy.node)
            }),
        );
    }
    violations
}

/// Returns whether the records of two keys that are always written together have different
/// versions. The versions must be equal, because one Raft entry writes both keys.
fn versions_differ(records: &[&RowData]) -> bool {
    records.windows(2).any(|pair| pair[0].version != pair[1].version)
}

/// Returns whether `command` observed half of a transaction: it checked the same condition on two
/// keys that are always written together, and the check passed for the first key but failed for the
/// second.
fn saw_partial_write(command: &RecordedCommand) -> bool {
    let StrongRequest::Write(operations) = &command.request else { return false };
    let checks = operations.iter().all(|(_, action)| matches!(action, Action::Check(_)));
    checks
        && command.definite_results().iter().any(|result| {
            matches!(
                result,
                AttemptResult::Error(RequestError::ConditionFailed { operation_index: 1, .. })
            )
        })
}

/// Returns a violation for each list read that shows a non-atomic append. An append is non-atomic
/// if one transaction's elements are incomplete, not adjacent or out of order.
fn find_non_atomic_appends(commands: &[RecordedCommand]) -> Vec<String> {
    let mut appended: BTreeMap<&Key, Vec<Vec<Element>>> = BTreeMap::new();
    for command in commands {
        let StrongRequest::Write(operations) = &command.request else { continue };
        let elements = operations.iter().filter_map(|(_, action)| match action {
            Action::Append(element) => appends::decode(element).ok(),
            _ => None,
        });
        let elements: Vec<Element> = elements.flatten().collect();
        if let (Some((key, _)), 2..) = (operations.first(), elements.len()) {
            appended.entry(key).or_default().push(elements);
        }
    }
    let mut torn = Vec::new();
    for command in commands {
        let StrongRequest::Read(key, _) = &command.request else { continue };
        let Some(appended) = appended.get(key) else { continue };
        for result in command.definite_results() {
            let AttemptResult::Read(Some(value)) = result else { continue };
            // Malformed lists are reported by the linearizability checker.
            let list = appends::decode(value).unwrap_or_default();
            let position = |element: &Element| list.iter().position(|stored| stored == element);
            let broken = appended.iter().find(|elements| {
                let first = elements.iter().filter_map(position).min();
                first.is_some_and(|first| !list[first..].starts_with(elements))
            });
            torn.extend(broken.map(|elements| {
                format!("{key}: {elements:?} were not appended atomically: {list:?}")
            }));
        }
    }
    torn
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::shard::command::Precondition;
    use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Row};

    use super::*;
    use crate::history::builders::version_at;
    use crate::strong::ReplicaContents;
    use crate::strong::builders::{recorded_command, recorded_read, recorded_run_from_commands};

    fn violation_count_for_key_pair(right: Option<u64>) -> usize {
        let row = |key: &'static str, timestamp| Row {
            keyspace: KeyspaceId(1),
            key: Key::from(key),
            record: RowData::new(version_at(timestamp), None),
        };
        let left = row("{pair-0}-left", 1);
        let right = right.map(|timestamp| row("{pair-0}-right", timestamp));
        let mut evidence = recorded_run_from_commands(Vec::new());
        evidence.strong.replica_contents.push(ReplicaContents {
            group: GroupId::for_test(1),
            replica: ReplicaId(1),
            node: NodeId(1),
            applied: LogIndex(1),
            rows: [left].into_iter().chain(right).collect(),
        });
        check(&evidence).len()
    }

    #[test]
    fn fails_when_keys_written_together_are_missing_or_differ() {
        assert_eq!(
            (
                violation_count_for_key_pair(Some(1)),
                violation_count_for_key_pair(Some(2)),
                violation_count_for_key_pair(None)
            ),
            (0, 1, 1)
        );
    }

    #[test]
    fn fails_for_partial_or_reordered_append() {
        let violation_count = |list| {
            let append = |element: &'static str| {
                (Key::from("list-0"), Action::Append(Bytes::from_static(element.as_bytes())))
            };
            let request = StrongRequest::Write(vec![append("1,"), append("2,")]);
            let written = recorded_command(request, 1..2, AttemptResult::Written(None, Vec::new()));
            check(&recorded_run_from_commands(vec![written, recorded_read("list-0", list, 3..4)]))
                .len()
        };
        assert_eq!([Some("7,1,2,8,"), Some("7,"), None].map(violation_count), [0, 0, 0]);
        assert_eq!([Some("7,2,"), Some("2,1,"), Some("1,7,2,")].map(violation_count), [1, 1, 1]);
    }

    #[test]
    fn fails_when_transaction_condition_sees_partial_write() {
        let violation_count = |index| {
            let check_of = |key| (Key::from(key), Action::Check(Precondition::Absent));
            let request = StrongRequest::Write(vec![check_of("{p}-left"), check_of("{p}-right")]);
            let error = RequestError::ConditionFailed {
                operation_index: index,
                current: None,
                cause: None,
            };
            check(&recorded_run_from_commands(vec![recorded_command(
                request,
                1..2,
                AttemptResult::Error(error),
            )]))
            .len()
        };
        assert_eq!((violation_count(0), violation_count(1)), (0, 1));
    }
}
