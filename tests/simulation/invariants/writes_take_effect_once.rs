//! A write takes effect at most once: all majority reads that return its value, and the write's
//! own receipt, report the same version.
//!
//! A coordinator may give a superseded write a new version. This invariant holds because it does so
//! only after so many replicas have reported a newer version that the first one can never have been
//! the newest on a majority.
//!
//! Runs in which a node lost its data are not checked, because that node no longer knows which
//! versions it has served.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::types::{Key, Version};

use crate::history::{Action, Operation, RecordedRun, required_a_majority};

pub(crate) const NAME: &str = "writes_take_effect_once";

/// Returns a violation for each observation of a value under a second version.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    if !run.destroyed.is_empty() {
        return Vec::new();
    }
    let mut versions: BTreeMap<(&Key, &Bytes), Version> = BTreeMap::new();
    let violations = run.operations.iter().filter_map(|operation| {
        let (value, version) = observed_value(operation)?;
        let first = *versions.entry((&operation.key, value)).or_insert(version);
        (first != version).then(|| {
            format!("{}: {value:?} took effect as {first:?} and as {version:?}", operation.key)
        })
    });
    violations.collect()
}

/// Returns the value and version of an acknowledged put or of a majority read.
fn observed_value(operation: &Operation) -> Option<(&Bytes, Version)> {
    if let Action::Put(value) = &operation.action {
        return Some((value, operation.write_receipt()?.version?));
    }
    let read = operation.read_response().filter(|read| required_a_majority(&read.receipt))?;
    Some((read.value.as_ref()?, read.receipt.version?))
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
