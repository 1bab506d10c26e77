//! Values in quorum keyspaces expire on time.
//!
//! * The response to a write, all reads and all replicas report the same expiry time for a version.
//! * The coordinator computes the expiry time from its clock when it receives the write. A write
//!   without a TTL has no expiry time.
//! * A node returns the value before the expiry time and nothing afterward.
//!
//! The checks allow a node to use either its own clock or the time that it estimates from its
//! peers' clocks. Operations during which a wall clock was adjusted are not checked.
//!
//! The invariant holds because the expiry time is computed once and is then stored and replicated
//! with the value: in the WAL, the storage engine, hints and repairs (see
//! `docs/internals/tombstones.md`).

use std::collections::BTreeMap;

use coterie_core::types::{Expiry, Key, Version};

use crate::history::{Action, Operation, RecordedRun};

pub(crate) const NAME: &str = "values_expire_on_time";

/// Returns a violation for each value whose expiry time was reported or enforced incorrectly.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let mut violations = find_conflicting_expiries(evidence);
    violations.extend(evidence.operations.iter().filter_map(check_write_expiry));
    violations.extend(evidence.operations.iter().filter_map(check_read_respects_expiry));
    violations
}

/// A key, a version and the expiry time that was reported for it.
type ReportedExpiry<'a> = (&'a Key, Version, Option<Expiry>);

fn find_conflicting_expiries(evidence: &RecordedRun) -> Vec<String> {
    let mut expiries: BTreeMap<(&Key, Version), Option<Expiry>> = BTreeMap::new();
    let by_receipts = evidence.operations.iter().filter_map(reported_expiry);
    let by_replicas = evidence.replicas.iter().flat_map(|(key, copies)| {
        let records = copies.iter().filter_map(|(_, record)| record.as_ref());
        records.map(move |record| (key, record.version, record.expires_at))
    });
    let mut violations = Vec::new();
    for (key, version, expiry) in by_receipts.chain(by_replicas) {
        let known = *expiries.entry((key, version)).or_insert(expiry);
        if known != expiry {
            violations
                .push(format!("{key}: version {version} expires at both {known:?} and {expiry:?}"));
        }
    }
    violations
}

fn reported_expiry(operation: &Operation) -> Option<ReportedExpiry<'_>> {
    let receipt = operation.receipt()?;
    Some((&operation.key, receipt.version?, receipt.expires_at))
}

/// Returns the range of wall-clock times, in Unix milliseconds, that any node could have read
/// during an operation. The range extends from the slowest clock's time at the operation's start to
/// the fastest clock's time at its end. Returns `None` if a clock was adjusted during the
/// operation.
fn wall_clock_range_during(operation: &Operation) -> Option<(u64, u64)> {
    let (start, finish) = operation.wall_clocks;
    (start.adjustments == finish.adjustments).then_some((start.earliest_ms, finish.latest_ms))
}

/// Checks that a write's expiry time equals its TTL plus a time that some node's clock showed
/// during the write. Returns the violation, if any.
fn check_write_expiry(write: &Operation) -> Option<String> {
    let reported = write.write_receipt()?.expires_at;
    let Some(ttl) = write.options.ttl.filter(|_| matches!(write.action, Action::Put(_))) else {
        return reported
            .map(|expiry| format!("{}: a write without a TTL expires at {expiry:?}", write.key));
    };
    let (start_ms, finish_ms) = wall_clock_range_during(write)?;
    let ttl_ms = u64::try_from(ttl.as_millis()).expect("simulated TTLs are short");
    let expected = start_ms + ttl_ms..=finish_ms + ttl_ms;
    let holds = reported.is_some_and(|expiry| expected.contains(&expiry.0));
    (!holds).then(|| {
        format!(
            "{}: a TTL of {ttl:?} should expire in {expected:?}, not at {reported:?}",
            write.key
        )
    })
}

/// Checks that a read returned a value if it ran before the value's expiry time, and nothing if it
/// ran afterward. Returns the violation, if any.
fn check_read_respects_expiry(read: &Operation) -> Option<String> {
    let result = read.read_response()?;
    let expiry = result.receipt.expires_at?;
    let (start_ms, finish_ms) = wall_clock_range_during(read)?;
    let holds = match result.value {
        Some(_) => start_ms < expiry.0,
        None => finish_ms >= expiry.0,
    };
    (!holds).then(|| {
        let found = result.value.as_ref().map_or("nothing", |_| "a value");
        let key = &read.key;
        format!(
            "{key}: a read from {start_ms} to {finish_ms} ms returned {found}, but the expiry \
             time is {expiry:?}"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use coterie_core::types::RowData;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{acknowledged_put, recorded_run, successful_get, version_at};

    const TTL: Duration = Duration::from_millis(10);

    /// Returns a write with a TTL of 10 ms that ran from 1 to 2 ms.
    fn write_with_ttl(expiry: Option<u64>) -> Operation {
        let mut write = acknowledged_put("a", 5, 2, 1..2);
        write.options.ttl = Some(TTL);
        if let Some(OperationResult::Written(receipt)) = &mut write.result {
            receipt.expires_at = expiry.map(Expiry);
        }
        write
    }

    fn read_with_expiry(found: bool, expiry: Option<u64>, span: Range<u64>) -> Operation {
        let mut read = successful_get(Some(("a", 5)), 2, span);
        if let Some(OperationResult::Read(result)) = &mut read.result {
            result.receipt.expires_at = expiry.map(Expiry);
            result.value = result.value.take().filter(|_| found);
        }
        read
    }

    fn violation_count(operations: Vec<Operation>) -> usize {
        check(&recorded_run(operations)).len()
    }

    #[test]
    fn passes_for_value_before_and_absence_after_expiry() {
        let reads =
            [read_with_expiry(true, Some(12), 3..11), read_with_expiry(true, Some(12), 11..20)];
        let later = read_with_expiry(false, Some(12), 9..12);
        assert_eq!(
            violation_count(reads.into_iter().chain([write_with_ttl(Some(12)), later]).collect()),
            0
        );
    }

    #[test]
    fn fails_for_wrong_or_unrequested_expiry() {
        assert_eq!(violation_count(vec![write_with_ttl(Some(13))]), 1);
        assert_eq!(violation_count(vec![write_with_ttl(Some(10))]), 1);
        assert_eq!(violation_count(vec![write_with_ttl(None)]), 1);
        let mut without_ttl = write_with_ttl(Some(12));
        without_ttl.options.ttl = None;
        assert_eq!(violation_count(vec![without_ttl]), 1);
    }

    #[test]
    fn fails_for_late_or_early_expiry() {
        assert_eq!(
            violation_count(vec![
                write_with_ttl(Some(12)),
                read_with_expiry(true, Some(12), 12..13)
            ]),
            1
        );
        assert_eq!(
            violation_count(vec![
                write_with_ttl(Some(12)),
                read_with_expiry(false, Some(12), 10..11)
            ]),
            1
        );
    }

    #[test]
    fn ignores_reads_during_clock_step() {
        let mut read = read_with_expiry(true, Some(12), 12..13);
        read.wall_clocks.1.adjustments = 1;
        assert_eq!(violation_count(vec![write_with_ttl(Some(12)), read]), 0);
    }

    #[test]
    fn fails_when_read_or_replica_loses_expiry() {
        assert_eq!(
            violation_count(vec![write_with_ttl(Some(12)), read_with_expiry(true, None, 3..4)]),
            1
        );
        let mut evidence = recorded_run(vec![write_with_ttl(Some(12))]);
        let copies =
            |expiry| vec![(0, Some(RowData::new(version_at(5), None).with_expiry(expiry)))];
        evidence.replicas = vec![(Key::from("k"), copies(Some(Expiry(12))))];
        assert_eq!(check(&evidence).len(), 0);
        evidence.replicas = vec![(Key::from("k"), copies(None))];
        assert_eq!(check(&evidence).len(), 1);
    }
}
