//! While a node runs, the term, commit index and applied index of each replica never decrease, and
//! only committed entries are applied.
//!
//! After a restart, a replica's term is at least the last term in which it was leader, because it
//! persisted its vote for itself.
//!
//! This holds because terms act as a logical clock, the commit index only grows (Ongaro 2014,
//! sections 3.3 and 3.5), and the term is durable (section 3.8).

use std::collections::BTreeMap;

use coterie_core::types::{GroupId, ReplicaId, Term};

use crate::history::RecordedRun;
use crate::strong::monitor::ReplicaSample;

pub(crate) const NAME: &str = "replica_state_is_monotonic";

/// Returns a violation for each decrease of a replica's term or indexes, and for each applied entry
/// that was not committed.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut last: BTreeMap<(GroupId, ReplicaId), ReplicaSample> = BTreeMap::new();
    let mut leader_terms: BTreeMap<(GroupId, ReplicaId), Term> = BTreeMap::new();
    let mut violations = Vec::new();
    for sample in &run.strong.samples {
        let replica_key = (sample.group, sample.replica);
        let before = last.insert(replica_key, *sample).filter(|before| before.boot == sample.boot);
        let min_term = leader_terms.get(&replica_key).copied().unwrap_or_default();
        let rules = [
            (sample.term >= min_term, "the term is below one in which the replica was leader"),
            (before.is_none_or(|before| sample.term >= before.term), "the term decreased"),
            (
                before.is_none_or(|before| sample.commit >= before.commit),
                "the commit index decreased",
            ),
            (
                before.is_none_or(|before| sample.applied >= before.applied),
                "the applied index decreased",
            ),
            (sample.applied <= sample.commit, "the applied index exceeds the commit index"),
        ];
        let violated = rules.iter().filter(|(holds, _)| !holds);
        violations.extend(violated.map(|(_, rule)| format!("{rule}: {sample:?} after {before:?}")));
        if sample.is_leader {
            leader_terms.insert(replica_key, min_term.max(sample.term));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use coterie_core::types::LogIndex;

    use super::*;
    use crate::strong::builders::{follower_sample, recorded_run_from_samples};

    fn violation_count(change: impl FnOnce(&mut ReplicaSample)) -> usize {
        let first = ReplicaSample { term: Term(3), is_leader: true, ..follower_sample(1, 1) };
        let mut second = ReplicaSample { at: follower_sample(2, 1).at, ..first };
        change(&mut second);
        check(&recorded_run_from_samples(vec![first, second])).len()
    }

    #[test]
    fn passes_for_growth_and_lower_indexes_after_restart() {
        assert_eq!(violation_count(|second| second.commit = LogIndex(9)), 0);
        let restarted = |second: &mut ReplicaSample| {
            second.boot = 1;
            second.commit = LogIndex(2);
            second.applied = LogIndex(2);
        };
        assert_eq!(violation_count(restarted), 0);
    }

    #[test]
    fn each_kind_of_invalid_replica_state_change_is_detected() {
        assert_eq!(violation_count(|second| second.commit = LogIndex(4)), 2);
        assert_eq!(violation_count(|second| second.applied = LogIndex(4)), 1);
        assert_eq!(violation_count(|second| second.applied = LogIndex(6)), 1);
        assert_eq!(violation_count(|second| second.term = Term(2)), 2);
        assert_eq!(
            violation_count(|second| {
                second.boot = 1;
                second.term = Term(2);
            }),
            1
        );
    }
}
