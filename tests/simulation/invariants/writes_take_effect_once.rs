//! A write takes effect at most once: all majority reads that return its value, and the write's
//! own receipt, report the same version.
//!
//! A coordinator may give a superseded write a new version. This invariant holds because it does so
//! only after so many replicas have reported a newer version that the first one can never have been
//! the newest on a majority.
//!
//! Runs in which a node lost its data are not checked, because that node no longer knows which
//! versions it has served. With regions, only reads whose quorum overlaps the write's are checked.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::types::{Key, Version};

use crate::history::{Action, RecordedRun};

pub(crate) const NAME: &str = "writes_take_effect_once";

/// Returns a violation for each observation of a value under a second version.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    if !run.destroyed.is_empty() {
        return Vec::new();
    }
    let mut versions: BTreeMap<(&Key, &Bytes), Version> = BTreeMap::new();
    let puts = run.operations.iter().filter_map(|put| match &put.action {
        Action::Put(value) => Some((put, value)),
        Action::Delete | Action::Get => None,
    });
    let violations = puts.chain(run.majority_reads()).filter_map(|(operation, value)| {
        let version = operation.receipt()?.version?;
        let first = *versions.entry((&operation.key, value)).or_insert(version);
        (first != version).then(|| {
            format!("{}: {value:?} took effect as {first:?} and as {version:?}", operation.key)
        })
    });
    violations.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, recorded_run, successful_get};

    #[test]
    fn fails_when_majority_read_returns_another_version_of_a_write() {
        let violations = |timestamp, required| {
            let read = successful_get(Some(("a", timestamp)), required, 2..3);
            check(&recorded_run(vec![acknowledged_put("a", 7, 2, 1..9), read])).len()
        };
        assert_eq!(violations(7, 2), 0);
        assert_eq!(violations(5, 2), 1);
        assert_eq!(violations(5, 1), 0, "a read of one replica may see an abandoned version");
    }
}
