//! After the cluster has healed and a key has been read at QUORUM and at ALL, all primaries of the
//! key store the same record. As an exception, if reaping is enabled, some primaries may already
//! have purged a tombstone or expired value that others still store.
//!
//! This holds because read repair updates every stale replica that a read contacts, and the result
//! of merging versions does not depend on their order.

use coterie_core::types::RowData;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "read_repair_converges";

/// Upper bound on the time between the last client operation and the final inspection of the
/// replicas. A value that expires within this time may already have been reaped on some of them.
const MAX_INSPECTION_DELAY_MS: u64 = 20_000;

/// Returns a violation for each key whose primary replicas still differ after the final reads.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let last_ms =
        run.operations.iter().map(|operation| operation.wall_clocks.1.latest_ms).max().unwrap_or(0);
    let is_reapable = |record: &&RowData| {
        record.value.is_none() || record.is_expired(last_ms.saturating_add(MAX_INSPECTION_DELAY_MS))
    };
    let unless_reapable = |record: &'_ Option<RowData>| {
        record.clone().filter(|record| !(run.reaping_enabled && is_reapable(&record)))
    };
    let replicas = run.replicas.iter();
    let diverged = replicas.filter(|(_, copies)| {
        copies.iter().any(|(_, record)| unless_reapable(record) != unless_reapable(&copies[0].1))
    });
    diverged.map(|(key, copies)| format!("{key}: primaries differ: {copies:?}")).collect()
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Expiry, Key};

    use super::*;
    use crate::history::builders::{recorded_run, version_at};

    fn violation_count(timestamps: [Option<u64>; 3]) -> usize {
        let record = |timestamp| RowData::new(version_at(timestamp), None);
        let copies = timestamps
            .iter()
            .enumerate()
            .map(|(machine, timestamp)| (machine, timestamp.map(record)));
        let mut run = recorded_run(Vec::new());
        run.replicas = vec![(Key::from("k"), copies.collect())];
        check(&run).len()
    }

    #[test]
    fn fails_only_if_primaries_differ() {
        assert_eq!(violation_count([Some(1), Some(1), Some(1)]), 0);
        assert_eq!(violation_count([None, None, None]), 0);
        assert_eq!(violation_count([Some(1), Some(2), Some(1)]), 1);
        assert_eq!(violation_count([Some(1), Some(1), None]), 1);
    }

    #[test]
    fn purgeable_records_may_be_missing_on_some_replicas() {
        let diverged = |record: RowData, reaps| {
            let mut run = recorded_run(Vec::new());
            run.reaping_enabled = reaps;
            run.replicas = vec![(Key::from("k"), vec![(0, Some(record)), (1, None)])];
            check(&run).len()
        };
        let value = || RowData::new(version_at(1), Some("v".into()));
        let expired = || value().with_expiry(Some(Expiry(1)));
        assert_eq!(
            [diverged(expired(), true), diverged(RowData::new(version_at(1), None), true)],
            [0, 0]
        );
        assert_eq!([diverged(expired(), false), diverged(value(), true)], [1, 1]);
        let expires_later = value().with_expiry(Some(Expiry(u64::MAX)));
        assert_eq!(diverged(expires_later, true), 1);
    }
}
