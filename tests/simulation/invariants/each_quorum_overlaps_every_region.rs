//! A write at EACH_QUORUM is returned by every later read at LOCAL_QUORUM in any region, and by
//! every later read at QUORUM or above. Conversely, a read at EACH_QUORUM returns every earlier
//! write at those levels.
//!
//! This holds because the request reaches a majority in every region, which is also a majority of
//! all replicas. Sloppy writes are exempt.
//!
//! The check takes the levels from the requests, and does not rely on the receipts.

use coterie_core::types::level::Level;

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "each_quorum_overlaps_every_region";

/// Returns a violation for each read that missed an earlier write, where either request used
/// EACH_QUORUM.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.find_missed_writes(|write, read| {
        let levels = [write, read].map(|operation| run.regions.level_of(operation));
        let is_majority =
            |level: &Option<Level>| !matches!(level, None | Some(Level::One | Level::LocalOne));
        levels.contains(&Some(Level::EachQuorum)) && levels.iter().all(is_majority)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::builders::{acknowledged_put, successful_get};
    use crate::regions::builders::{EU, US, at_level, regional_run};

    #[test]
    fn stale_read_in_another_region_is_a_violation_if_either_request_is_at_each_quorum() {
        let violations = |write_level, read_level| {
            let write = at_level(write_level, EU, acknowledged_put("a", 5, 2, 1..2));
            let read = at_level(read_level, US, successful_get(None, 2, 3..4));
            check(&regional_run(vec![write, read])).len()
        };
        assert_eq!(violations(Level::EachQuorum, Level::LocalQuorum), 1);
        assert_eq!(violations(Level::LocalQuorum, Level::EachQuorum), 1);
        assert_eq!(violations(Level::EachQuorum, Level::LocalOne), 0);
        assert_eq!(violations(Level::Quorum, Level::LocalQuorum), 0);
    }
}
