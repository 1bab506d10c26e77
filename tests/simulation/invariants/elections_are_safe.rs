//! A Raft group has at most one leader per term, across all nodes and restarts.
//!
//! This holds because a replica votes at most once per term and persists its vote before sending it
//! (Ongaro 2014, sections 3.2 and 3.4, Election Safety).

use std::collections::BTreeMap;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "elections_are_safe";

/// Reports each term in which a Raft group had more than one leader.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    let mut leaders = BTreeMap::new();
    let mut violations = Vec::new();
    for sample in run.strong.samples.iter().filter(|sample| sample.is_leader) {
        let leader = *leaders.entry((sample.group, sample.term)).or_insert(sample.replica);
        if leader != sample.replica {
            violations.push(format!(
                "group {}: {leader} was already leader of this term: {sample:?}",
                sample.group
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{GroupId, Term};

    use super::*;
    use crate::strong::builders::{follower_sample, recorded_run_from_samples};
    use crate::strong::monitor::ReplicaSample;

    fn leader_sample(node: u64, term: u64) -> ReplicaSample {
        ReplicaSample { is_leader: true, term: Term(term), ..follower_sample(1, node) }
    }

    #[test]
    fn check_passes_for_one_leader_per_term_and_group() {
        let other_group = ReplicaSample { group: GroupId::for_test(2), ..leader_sample(2, 1) };
        assert!(
            check(&recorded_run_from_samples(vec![
                leader_sample(1, 1),
                leader_sample(1, 1),
                leader_sample(2, 2)
            ]))
            .is_empty()
        );
        assert!(
            check(&recorded_run_from_samples(vec![leader_sample(1, 1), other_group])).is_empty()
        );
    }

    #[test]
    fn check_fails_for_two_leaders_in_one_term() {
        assert_eq!(
            check(&recorded_run_from_samples(vec![
                leader_sample(1, 3),
                follower_sample(2, 2),
                leader_sample(2, 3)
            ]))
            .len(),
            1
        );
    }
}
