//! A write that starts after another write to the key was acknowledged gets a higher version,
//! regardless of clock skew. This applies only if both writes waited for a majority of the
//! primaries (2W > N).
//!
//! This holds because the two majorities share a replica. If the later write has the lower version,
//! that replica reports it as superseded. Such a response does not count toward the quorum, so the
//! later write is retried with a higher timestamp.
//!
//! The invariant also covers writes with a TTL, because the old value that such a write replaces
//! does not come back when the new value expires.

use crate::history::{Operation, RecordedRun, quorums_overlap, required_a_majority};

pub(crate) const NAME: &str = "later_writes_supersede";

/// Reports each write whose version is not higher than that of an earlier acknowledged write to the
/// same key.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let writes: Vec<&Operation> =
        run.operations.iter().filter(|write| write.write_receipt().is_some()).collect();
    let pairs = writes.iter().flat_map(|early| writes.iter().map(move |late| (early, late)));
    pairs.filter_map(|(early, late)| check_write_pair_order(run, early, late)).collect()
}

/// Returns a violation if `early` was acknowledged before `late` started, both wrote the same key
/// to a majority of primaries, and yet `late` did not get the higher version.
fn check_write_pair_order(
    run: &RecordedRun,
    early: &Operation,
    late: &Operation,
) -> Option<String> {
    let first = early.write_receipt()?;
    let second = late.write_receipt()?;
    let applies = early.key == late.key
        && early.precedes(late)
        && required_a_majority(first)
        && required_a_majority(second)
        && quorums_overlap(first, second)
        && first.fallbacks.is_empty()
        && second.fallbacks.is_empty()
        && (run.destroyed.is_empty() || run.is_durable(first));
    (applies && second.version <= first.version).then(|| {
        format!(
            "{}: n{} acknowledged {:?}, and later n{} acknowledged {:?}",
            late.key, early.machine, first.version, late.machine, second.version
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, recorded_run};

    /// The quorum and version timestamp of a write.
    struct WriteCase {
        quorum: u32,
        timestamp: u64,
    }

    fn violation_count(first: WriteCase, second: WriteCase, started: u64) -> usize {
        let early = acknowledged_put("a", first.timestamp, first.quorum, 1..2);
        check(&recorded_run(vec![
            early,
            acknowledged_put("b", second.timestamp, second.quorum, started..9),
        ]))
        .len()
    }

    #[test]
    fn check_fails_when_later_write_has_no_higher_version() {
        assert_eq!(
            violation_count(
                WriteCase { quorum: 2, timestamp: 5 },
                WriteCase { quorum: 2, timestamp: 6 },
                3
            ),
            0
        );
        assert_eq!(
            violation_count(
                WriteCase { quorum: 2, timestamp: 5 },
                WriteCase { quorum: 2, timestamp: 4 },
                3
            ),
            1
        );
        assert_eq!(
            violation_count(
                WriteCase { quorum: 2, timestamp: 5 },
                WriteCase { quorum: 2, timestamp: 5 },
                3
            ),
            1
        );
    }

    #[test]
    fn check_ignores_concurrent_writes_and_minority_quorums() {
        assert_eq!(
            violation_count(
                WriteCase { quorum: 2, timestamp: 5 },
                WriteCase { quorum: 2, timestamp: 4 },
                1
            ),
            0
        );
        assert_eq!(
            violation_count(
                WriteCase { quorum: 1, timestamp: 5 },
                WriteCase { quorum: 2, timestamp: 4 },
                3
            ),
            0
        );
        assert_eq!(
            violation_count(
                WriteCase { quorum: 1, timestamp: 5 },
                WriteCase { quorum: 3, timestamp: 4 },
                3
            ),
            0
        );
    }
}
