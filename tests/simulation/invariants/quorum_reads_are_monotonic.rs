//! If a read at QUORUM or above starts after another such read of the same key has finished, it
//! returns the same version or a newer one.
//!
//! This holds because such a read repairs stale replicas before it responds, so a majority of the
//! replicas stores the version that it returned. This is the write-back phase of Attiya, Bar-Noy
//! and Dolev, "Sharing Memory Robustly in Message-Passing Systems", 1995.

use crate::history::{Operation, RecordedRun, quorums_overlap, required_a_majority};

pub(crate) const NAME: &str = "quorum_reads_are_monotonic";

/// Returns a violation for each quorum read that returned an older version than an earlier quorum
/// read.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let reads: Vec<&Operation> =
        run.operations.iter().filter(|operation| operation.read_response().is_some()).collect();
    reads
        .iter()
        .flat_map(|late| {
            reads.iter().filter_map(|early| check_later_read_is_not_older(run, early, late))
        })
        .collect()
}

fn check_later_read_is_not_older(
    run: &RecordedRun,
    early: &Operation,
    late: &Operation,
) -> Option<String> {
    let first = &early.read_response()?.receipt;
    let second = &late.read_response()?.receipt;
    let min_version = first.version?;
    let applies = early.key == late.key
        && early.precedes(late)
        && required_a_majority(first)
        && quorums_overlap(first, second);
    let is_reaped =
        || run.may_be_explained_by_tombstone_purge(&late.key, second.version, min_version);
    (applies && second.version < first.version && !is_reaped()).then(|| {
        format!(
            "{}: a read with R={} returned {:?}, but a later read with R={} returned {:?}",
            late.key, first.required, first.version, second.required, second.version
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{recorded_run, successful_get};

    /// The quorum and version timestamp of a read.
    struct ReadCase {
        quorum: u32,
        timestamp: u64,
    }

    fn violation_count(first: ReadCase, second: ReadCase) -> usize {
        let early = successful_get(Some(("a", first.timestamp)), first.quorum, 1..2);
        let late = successful_get(Some(("b", second.timestamp)), second.quorum, 3..4);
        check(&recorded_run(vec![early, late])).len()
    }

    #[test]
    fn fails_when_later_quorum_read_is_older() {
        assert_eq!(
            violation_count(
                ReadCase { quorum: 2, timestamp: 5 },
                ReadCase { quorum: 2, timestamp: 4 }
            ),
            1
        );
        assert_eq!(
            violation_count(
                ReadCase { quorum: 3, timestamp: 5 },
                ReadCase { quorum: 1, timestamp: 4 }
            ),
            1
        );
    }

    #[test]
    fn ignores_reads_below_quorum() {
        assert_eq!(
            violation_count(
                ReadCase { quorum: 2, timestamp: 5 },
                ReadCase { quorum: 2, timestamp: 5 }
            ),
            0
        );
        assert_eq!(
            violation_count(
                ReadCase { quorum: 1, timestamp: 5 },
                ReadCase { quorum: 2, timestamp: 4 }
            ),
            0
        );
        assert_eq!(
            violation_count(
                ReadCase { quorum: 2, timestamp: 5 },
                ReadCase { quorum: 1, timestamp: 4 }
            ),
            0
        );
    }
}
