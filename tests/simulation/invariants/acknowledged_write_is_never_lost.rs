//! After the faults have stopped and the cluster has healed, a read at level ALL returns the newest
//! acknowledged version of a key, or a newer one.
//!
//! This holds because a replica acknowledges only durable writes, hints deliver sloppy writes to
//! their primaries (DeCandia et al., "Dynamo", 2007, section 4.6), and merging keeps the highest
//! version. The read uses ALL because a write with W = 1 may exist on a single replica. A separate
//! invariant checks that a QUORUM read suffices to observe a QUORUM write.

use std::collections::BTreeMap;

use coterie_core::types::{Key, Version};

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "acknowledged_write_is_never_lost";

/// Reports each key whose final read is older than its newest acknowledged write.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let newest = newest_acknowledged_versions(run);
    let finals = run.final_reads.iter();
    let lost = finals.filter_map(|(key, read)| {
        let acknowledged = newest.get(key)?;
        let reaped = run.may_be_explained_by_tombstone_purge(key, *read, *acknowledged);
        (*read < Some(*acknowledged) && !reaped).then(|| {
            format!(
                "{key}: version {acknowledged} was acknowledged, but the final read at ALL \
                 returned {read:?}"
            )
        })
    });
    lost.collect()
}

/// Returns the newest acknowledged version of each key. Ignores a write if every node that
/// acknowledged it has lost its disk.
fn newest_acknowledged_versions(run: &RecordedRun) -> BTreeMap<&Key, Version> {
    let mut newest = BTreeMap::new();
    for operation in &run.operations {
        let acknowledged = operation.write_receipt().filter(|receipt| run.is_durable(receipt));
        if let Some(version) = acknowledged.and_then(|receipt| receipt.version) {
            let entry = newest.entry(&operation.key).or_insert(version);
            *entry = version.max(*entry);
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, recorded_run, version_at};

    fn violation_count(acknowledged: &[u64], read: Option<u64>) -> usize {
        let writes = acknowledged
            .iter()
            .map(|timestamp| acknowledged_put("v", *timestamp, 2, 1..2))
            .collect();
        let mut run = recorded_run(writes);
        run.final_reads = vec![(Key::from("k"), read.map(version_at))];
        check(&run).len()
    }

    #[test]
    fn check_passes_when_final_read_is_at_least_the_acknowledged_version() {
        assert_eq!(violation_count(&[1, 2], Some(2)), 0);
        assert_eq!(violation_count(&[1, 2], Some(3)), 0);
        assert_eq!(violation_count(&[], None), 0);
    }

    #[test]
    fn check_fails_when_final_read_is_older_or_missing() {
        assert_eq!(violation_count(&[2, 1], Some(1)), 1);
        assert_eq!(violation_count(&[1], None), 1);
    }
}
