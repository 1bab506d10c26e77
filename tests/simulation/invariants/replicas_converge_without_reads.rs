//! Some time after healing, all primaries of a key store the same record, even without reads or
//! hints.
//!
//! This holds because anti-entropy compares every pair of replicas of a partition once per interval
//! and copies the newer record.

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "replicas_converge_without_reads";

/// Returns a violation for each key whose primary replicas differ before the final reads.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let replicas = run.replicas_before_reads.iter();
    let diverged =
        replicas.filter(|(_, copies)| copies.iter().any(|(_, record)| *record != copies[0].1));
    diverged.map(|(key, copies)| format!("{key}: primaries did not converge: {copies:?}")).collect()
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Key, RowData};

    use super::*;
    use crate::history::builders::{recorded_run, version_at};

    fn violation_count(timestamps: [Option<u64>; 2]) -> usize {
        let record = |timestamp| RowData::new(version_at(timestamp), None);
        let copies = timestamps
            .iter()
            .enumerate()
            .map(|(machine, timestamp)| (machine, timestamp.map(record)));
        let mut run = recorded_run(Vec::new());
        run.replicas_before_reads = vec![(Key::from("k"), copies.collect())];
        check(&run).len()
    }

    #[test]
    fn fails_only_if_primaries_differ() {
        assert_eq!(violation_count([Some(1), Some(1)]), 0);
        assert_eq!(violation_count([None, None]), 0);
        assert_eq!(violation_count([Some(1), Some(2)]), 1);
        assert_eq!(violation_count([Some(1), None]), 1);
    }
}
