//! A read at LOCAL_QUORUM returns every write that was acknowledged at LOCAL_QUORUM in the same
//! region before the read started, or a newer one. In particular, it never returns a value that such
//! a write has deleted.
//!
//! This holds because any two majorities of a region's replicas share a replica. It must also hold
//! while partitions move and while the region is cut off. Sloppy writes are exempt.
//!
//! The check takes levels and regions from the requests, and does not rely on the receipts.

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "local_quorum_reads_see_local_writes";

/// Returns a violation for each read that missed an earlier write of its region.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.find_missed_writes(|write, read| run.regions.share_local_quorum(write, read))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::level::Level;

    use super::*;
    use crate::history::builders::{acknowledged_put, successful_get};
    use crate::regions::builders::{EU, US, at_level, regional_run};

    #[test]
    fn stale_read_is_a_violation_only_at_local_quorum_in_the_same_region() {
        let violations = |level, machine, timestamp| {
            let write = at_level(Level::LocalQuorum, EU, acknowledged_put("b", 5, 2, 1..2));
            let read = at_level(level, machine, successful_get(Some(("a", timestamp)), 2, 3..4));
            check(&regional_run(vec![write, read])).len()
        };
        assert_eq!(violations(Level::LocalQuorum, EU, 4), 1);
        assert_eq!(violations(Level::LocalQuorum, EU, 5), 0);
        assert_eq!(violations(Level::LocalQuorum, US, 4), 0);
        assert_eq!(violations(Level::LocalOne, EU, 4), 0);
    }
}
