//! A listing at QUORUM or LOCAL_QUORUM is complete. If a write was acknowledged before the listing started, and its
//! key has not been deleted since, the listing contains the key at that version or a newer one. The
//! listing contains each key once, in key order, and only values that were written.
//!
//! This holds because any two quorums overlap, and the replicas' pages are merged only up to the
//! last key that all of those pages cover. Sloppy writes are exempt, as is any write whose quorum
//! is not guaranteed to overlap the listing's quorum.

use std::collections::BTreeMap;

use coterie_core::types::Key;
use coterie_core::types::level::Level;
use coterie_node::service::listing::ListedRow;

use crate::history::{Action, Operation, RecordedRun, required_replicas};
use crate::keyspaces;
use crate::listing::ListResult;

pub(crate) const NAME: &str = "lists_are_complete";

/// Reports listings in which a key is missing, stale, duplicated or out of order, or has a value
/// that was never written.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let in_default_keyspace =
        |operation: &&Operation| keyspaces::keyspace_of_key(&operation.key).is_none();
    let operations: Vec<&Operation> = run.operations.iter().filter(in_default_keyspace).collect();
    run.lists.iter().flat_map(|listed| check_one_listing(run, listed, &operations)).collect()
}

fn check_one_listing(
    run: &RecordedRun,
    listed: &ListResult,
    operations: &[&Operation],
) -> Vec<String> {
    let mut rows: BTreeMap<&Key, &ListedRow> = BTreeMap::new();
    let mut violations = Vec::new();
    if let Some(pair) = listed.rows.windows(2).find(|pair| pair[0].key > pair[1].key) {
        violations.push(format!("{} and {} are listed out of order", pair[0].key, pair[1].key));
    }
    for row in &listed.rows {
        if rows.insert(&row.key, row).is_some() {
            violations.push(format!("{} is listed twice", row.key));
        }
        if !operations.iter().any(|put| could_have_written(put, row, listed)) {
            violations.push(format!("{row:?} is listed but was never written"));
        }
    }
    let overlapping = operations.iter().filter(|write| overlaps_list_quorum(run, write, listed));
    let missed =
        overlapping.filter_map(|write| check_write_is_listed(write, &rows, listed, operations));
    violations.extend(missed);
    violations
}

/// Returns whether `put` could have written the listed row.
fn could_have_written(put: &Operation, row: &ListedRow, listed: &ListResult) -> bool {
    let Action::Put(value) = &put.action else { return false };
    put.key == row.key && put.invoked < listed.completed_at && row.value.as_ref() == Some(value)
}

/// Returns whether the quorum of `write` must overlap the read quorum of a listing. If the
/// replication factor was changed during the run, they must overlap under both the old and the new
/// factor.
fn overlaps_list_quorum(run: &RecordedRun, write: &Operation, listed: &ListResult) -> bool {
    if let Some(region) = listed.region {
        return match run.regions.level_of(write) {
            Some(Level::LocalQuorum) => run.regions.region_of(write) == region,
            level => matches!(level, Some(Level::EachQuorum | Level::All)),
        };
    }
    let regional = run.regions.setup.keyspace(None).and_then(|keyspace| keyspace.final_factor());
    let altered = run.altered_replication.map(|replication| replication.factor).or(regional);
    write.write_receipt().filter(|written| written.region.is_none()).is_some_and(|written| {
        let factors = [Some(written.replicas), altered].into_iter().flatten();
        let mut quorums =
            factors.map(|n| (required_replicas(Level::Quorum, n), n.max(written.replicas)));
        quorums.all(|(read_quorum, replicas)| written.required + read_quorum > replicas)
    })
}

/// Reports a write that was acknowledged before the list started but is not reflected in it.
fn check_write_is_listed(
    write: &Operation,
    rows: &BTreeMap<&Key, &ListedRow>,
    listed: &ListResult,
    operations: &[&Operation],
) -> Option<String> {
    let written = write.write_receipt().filter(|receipt| receipt.fallbacks.is_empty())?;
    if write.completed >= listed.started_at {
        return None;
    }
    match rows.get(&write.key) {
        Some(row) if Some(row.version) >= written.version => None,
        Some(row) => Some(format!(
            "{} is listed at {:?}, but {:?} was acknowledged earlier",
            write.key, row.version, written.version
        )),
        None if operations.iter().any(|later| may_have_removed(later, write, listed)) => None,
        None => Some(format!(
            "{} is not listed, but {:?} was acknowledged earlier and not deleted",
            write.key, written.version
        )),
    }
}

/// Returns whether `operation` could explain why the key of `write` is missing from the listing,
/// because it deleted the key or gave it a TTL. `operation` may be `write` itself.
fn may_have_removed(operation: &Operation, write: &Operation, listed: &ListResult) -> bool {
    let removes = operation.action == Action::Delete || operation.options.ttl.is_some();
    let version = operation.write_receipt().and_then(|receipt| receipt.version);
    let is_newer =
        version.is_none() || version >= write.write_receipt().and_then(|receipt| receipt.version);
    operation.key == write.key && removes && is_newer && operation.invoked < listed.completed_at
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use bytes::Bytes;
    use coterie_core::collection::ValueKind;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{
        acknowledged_put, operation, receipt, recorded_run, version_at,
    };

    fn violation_count(
        operations: Vec<Operation>,
        span: Range<u64>,
        rows: &[(&str, u64)],
    ) -> usize {
        let Range { start: started_at, end: completed_at } = span;
        let row = |(value, timestamp): &(&str, u64)| ListedRow {
            key: Key::from("k"),
            value: Some(Bytes::copy_from_slice(value.as_bytes())),
            version: version_at(*timestamp),
            expires_at: None,
            kind: ValueKind::String,
            siblings: None,
            collection: None,
            fields: None,
        };
        let lists = vec![ListResult {
            region: None,
            started_at,
            completed_at,
            rows: rows.iter().map(row).collect(),
        }];
        check(&RecordedRun { lists, ..recorded_run(operations) }).len()
    }

    fn acknowledged_delete(timestamp: u64, span: Range<u64>) -> Operation {
        operation(Action::Delete, span, OperationResult::Written(receipt(Some(timestamp), 2)))
    }

    #[test]
    fn check_fails_for_missing_stale_duplicate_or_unwritten_key() {
        let written = || vec![acknowledged_put("a", 4, 2, 1..2), acknowledged_put("b", 5, 2, 3..4)];
        assert_eq!(violation_count(written(), 5..6, &[]), 2);
        assert_eq!(violation_count(written(), 5..6, &[("a", 4)]), 1);
        assert_eq!(violation_count(written(), 5..6, &[("b", 5), ("b", 5)]), 1);
        assert_eq!(violation_count(written(), 5..6, &[("c", 6)]), 1);
        let deleted_before = vec![acknowledged_delete(3, 1..2), acknowledged_put("a", 4, 2, 3..4)];
        assert_eq!(violation_count(deleted_before, 5..6, &[]), 1);
    }

    #[test]
    fn check_ignores_concurrent_deleted_and_minority_writes() {
        assert_eq!(violation_count(vec![acknowledged_put("a", 4, 2, 1..2)], 5..6, &[("a", 4)]), 0);
        assert_eq!(violation_count(vec![acknowledged_put("a", 4, 2, 1..6)], 5..7, &[]), 0);
        assert_eq!(violation_count(vec![acknowledged_put("a", 4, 1, 1..2)], 5..6, &[]), 0);
        let deleted = || vec![acknowledged_put("a", 4, 2, 1..2), acknowledged_delete(5, 5..8)];
        assert_eq!(violation_count(deleted(), 6..7, &[]), 0);
        assert_eq!(violation_count(deleted(), 6..7, &[("a", 4)]), 0);
        let unknown = operation(Action::Delete, 3..u64::MAX, OperationResult::NodeCrashed);
        assert_eq!(violation_count(vec![acknowledged_put("a", 4, 2, 1..2), unknown], 5..6, &[]), 0);
    }
}
