//! A write that begins after another write of the key was acknowledged has the later version,
//! whatever the clocks of the nodes do, if each of the two waited for a majority of the replicas
//! (2 W > N) and all of them were primaries.
//!
//! Rests on: a write counts only the replicas for which it was the newest, and is stamped anew
//! where too few of them are left; so one replica has seen both, in this order. Values with a life
//! are judged as well: what they replace is replaced for good.

use crate::history::{Evidence, Operation, is_majority, quorums_meet};

pub(crate) const NAME: &str = "later_writes_supersede";

pub(crate) fn check(evidence: &Evidence) -> Vec<String> {
    let writes: Vec<&Operation> =
        evidence.operations.iter().filter(|write| write.acknowledged().is_some()).collect();
    let pairs = writes.iter().flat_map(|early| writes.iter().map(move |late| (early, late)));
    pairs.filter_map(|(early, late)| lost(evidence, early, late)).collect()
}

fn lost(evidence: &Evidence, early: &Operation, late: &Operation) -> Option<String> {
    let first = early.acknowledged()?;
    let second = late.acknowledged()?;
    let bound = early.key == late.key
        && early.precedes(late)
        && is_majority(first)
        && is_majority(second)
        && quorums_meet(first, second)
        && first.fallbacks.is_empty()
        && second.fallbacks.is_empty()
        && (evidence.burnt.is_empty() || evidence.outlasts(first));
    (bound && second.version <= first.version).then(|| {
        format!(
            "{}: n{} acknowledged {:?}, later n{} acknowledged {:?}",
            late.key, early.machine, first.version, late.machine, second.version
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::story::{evidence, put};

    fn judged(first: (u32, u64), second: (u32, u64), began: u64) -> usize {
        let early = put("a", first.1, first.0, (1, 2));
        check(&evidence(vec![early, put("b", second.1, second.0, (began, 9))])).len()
    }

    #[test]
    fn it_fails_when_a_later_write_has_no_later_version() {
        assert_eq!(judged((2, 5), (2, 6), 3), 0);
        assert_eq!(judged((2, 5), (2, 4), 3), 1);
        assert_eq!(judged((2, 5), (2, 5), 3), 1);
    }

    #[test]
    fn it_asks_nothing_of_concurrent_writes_nor_of_quorums_that_need_not_meet() {
        assert_eq!(judged((2, 5), (2, 4), 1), 0);
        assert_eq!(judged((1, 5), (2, 4), 3), 0);
        assert_eq!(judged((1, 5), (3, 4), 3), 0);
    }
}
