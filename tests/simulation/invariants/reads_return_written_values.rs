//! Every value that a read returns was written to that key, and the write started before the read
//! ended.
//!
//! A read may return a value with an earlier version than the one acknowledged to its writer,
//! because a write is retried with a new timestamp if replicas report it as superseded, and the
//! read may have seen the earlier attempt. A read never returns the value with a later version. No
//! version identifies two writes. An expired value reads as absent, and `values_expire_on_time`
//! checks when it may do so.
//!
//! This holds because values are checksummed in transit and at rest, and because versions are
//! unique. A version consists of a timestamp and the coordinator's incarnation (the identity of its
//! data directory). The timestamp is higher than any that the coordinator has seen.

use std::collections::BTreeMap;

use coterie_core::types::{Key, Version};

use crate::history::{Action, Operation, RecordedRun};
use crate::requests::ReadResponse;

pub(crate) const NAME: &str = "reads_return_written_values";

/// The content of one version of a key, as observed by a write or a read: a value or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum VersionContent<'a> {
    Value(&'a [u8]),
    Tombstone,
}

/// Returns a violation for each read result that no write explains, and for each version with
/// conflicting contents.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut violations = find_ambiguous_versions(run);
    let reads = run.operations.iter().filter(|operation| operation.read_response().is_some());
    violations.extend(reads.filter_map(|read| check_read(run, read)));
    violations
}

/// Returns a violation if no write in the history could have produced the value and version that
/// `read` returned.
fn check_read(run: &RecordedRun, read: &Operation) -> Option<String> {
    let result = read.read_response()?;
    let key = &read.key;
    let Some(version) = result.receipt.version else {
        let value = result.value.as_ref()?;
        return Some(format!("{key}: value {value:?} was read without a version"));
    };
    let explains = |write: &&Operation| {
        let acknowledged = write.write_receipt().map(|receipt| receipt.version);
        write.key == *key
            && write.invoked < read.completed
            && acknowledged.is_none_or(|acknowledged| acknowledged >= Some(version))
            && match (&write.action, &result.value) {
                (Action::Put(written), Some(value)) => written == value,
                (Action::Delete, None) => true,
                (Action::Put(_), None) => {
                    write.options.ttl.is_some() && result.receipt.expires_at.is_some()
                }
                _ => false,
            }
    };
    match run.operations.iter().find(explains) {
        Some(_) => None,
        None => Some(format!("{key}: no client wrote {:?} with version {version}", result.value)),
    }
}

/// Reports versions that were observed with two different contents, or acknowledged twice.
fn find_ambiguous_versions(run: &RecordedRun) -> Vec<String> {
    let mut contents: BTreeMap<(&Key, Version), VersionContent<'_>> = BTreeMap::new();
    let mut writers: BTreeMap<Version, &Operation> = BTreeMap::new();
    let mut violations = Vec::new();
    for operation in &run.operations {
        let Some((version, content)) = observed_content(operation) else { continue };
        let known = *contents.entry((&operation.key, version)).or_insert(content);
        if known != content {
            violations.push(format!(
                "{}: version {version} is both {known:?} and {content:?}",
                operation.key
            ));
        }
        let written = operation.write_receipt().is_some();
        if written && writers.insert(version, operation).is_some() {
            violations.push(format!("{}: version {version} was acknowledged twice", operation.key));
        }
    }
    violations
}

fn observed_content(operation: &Operation) -> Option<(Version, VersionContent<'_>)> {
    if let Some(receipt) = operation.write_receipt() {
        let content = match &operation.action {
            Action::Put(value) => VersionContent::Value(value),
            _ => VersionContent::Tombstone,
        };
        return Some((receipt.version?, content));
    }
    let ReadResponse { value, receipt, .. } = operation.read_response()?;
    let content = match value {
        Some(value) => VersionContent::Value(value),
        None if receipt.expires_at.is_some() => return None,
        None => VersionContent::Tombstone,
    };
    Some((receipt.version?, content))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{acknowledged_put, operation, recorded_run, successful_get};

    fn violation_count(operations: Vec<Operation>) -> usize {
        check(&recorded_run(operations)).len()
    }

    fn unacknowledged_put(value: &'static str, invoked: u64) -> Operation {
        let action = Action::Put(Bytes::from_static(value.as_bytes()));
        operation(action, invoked..u64::MAX, OperationResult::NodeCrashed)
    }

    #[test]
    fn passes_for_acknowledged_and_unacknowledged_writes() {
        assert_eq!(
            violation_count(vec![
                acknowledged_put("a", 1, 2, 1..2),
                successful_get(Some(("a", 1)), 2, 3..4)
            ]),
            0
        );
        assert_eq!(
            violation_count(vec![
                unacknowledged_put("b", 1),
                successful_get(Some(("b", 9)), 2, 3..4)
            ]),
            0
        );
        assert_eq!(violation_count(vec![successful_get(None, 2, 3..4)]), 0);
    }

    #[test]
    fn fails_for_unwritten_or_future_value() {
        assert_eq!(violation_count(vec![successful_get(Some(("a", 1)), 2, 3..4)]), 1);
        assert_eq!(
            violation_count(vec![
                successful_get(Some(("b", 9)), 2, 3..4),
                unacknowledged_put("b", 5)
            ]),
            1
        );
    }

    #[test]
    fn fails_for_version_newer_than_acknowledged() {
        assert_eq!(
            violation_count(vec![
                acknowledged_put("a", 1, 2, 1..2),
                successful_get(Some(("a", 7)), 2, 3..4)
            ]),
            1
        );
    }

    #[test]
    fn fails_for_version_with_two_contents() {
        let operations = vec![acknowledged_put("a", 1, 2, 1..2), acknowledged_put("b", 1, 2, 3..4)];
        assert_eq!(violation_count(operations), 2, "two contents and two acknowledgments");
    }

    #[test]
    fn expired_read_requires_write_with_ttl() {
        let mut write = acknowledged_put("a", 5, 2, 1..2);
        let mut read = successful_get(None, 2, 3..4);
        if let Some(OperationResult::Read(result)) = &mut read.result {
            result.receipt.version = Some(crate::history::builders::version_at(5));
            result.receipt.expires_at = Some(coterie_core::types::Expiry(3));
        }
        assert_eq!(violation_count(vec![write.clone(), read.clone()]), 1);
        write.options.ttl = Some(std::time::Duration::from_millis(1));
        assert_eq!(violation_count(vec![write, read]), 0);
    }

    #[test]
    fn fails_for_unwritten_tombstone() {
        let mut read = successful_get(None, 2, 3..4);
        if let Some(OperationResult::Read(result)) = &mut read.result {
            result.receipt.version = Some(crate::history::builders::version_at(5));
        }
        assert_eq!(violation_count(vec![acknowledged_put("a", 1, 2, 1..2), read]), 1);
    }
}
