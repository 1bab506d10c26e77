//! Once a write is acknowledged, every read that starts later returns that version or a newer one.
//! This applies only if R + W > N and only primaries counted toward the write's quorum.
//!
//! This holds because any two quorums share a replica (Gifford, "Weighted Voting for Replicated
//! Data", 1979). That replica keeps what it acknowledged and returns its highest version. Sloppy
//! writes, whose receipts list fallbacks, are exempt. A write is also exempt if all the nodes that
//! acknowledged it lost their disks.
//!
//! While N is being changed, the guarantee must also hold for requests that use the keyspace's
//! default R and W, even if the write used the old N and the read the new N, or vice versa.

use crate::history::{Operation, RecordedRun, quorums_overlap};
use crate::keyspaces;

pub(crate) const NAME: &str = "quorum_read_sees_acknowledged_quorum_write";

/// Returns a violation for each quorum read that missed an earlier acknowledged quorum write.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.find_missed_writes(|write, read| {
        let receipts = write.receipt().zip(read.receipt());
        receipts.is_some_and(|(written, found)| quorums_overlap(written, found))
            || both_use_default_quorums(run, write, read)
    })
}

/// Returns whether both requests used the default quorums of a keyspace whose N was changed during
/// the run.
fn both_use_default_quorums(run: &RecordedRun, write: &Operation, read: &Operation) -> bool {
    let uses_defaults = |op: &Operation| op.options.level.is_none() && op.options.quorum.is_none();
    let is_altered =
        run.altered_replication.is_some() && keyspaces::keyspace_of_key(&write.key).is_none();
    is_altered && uses_defaults(write) && uses_defaults(read)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::replication::Replication;
    use coterie_core::types::NodeId;

    use super::*;
    use crate::history::OperationResult;
    use crate::history::builders::{acknowledged_put, recorded_run, successful_get};

    fn violation_count(operations: Vec<Operation>) -> usize {
        check(&recorded_run(operations)).len()
    }

    #[test]
    fn fails_for_stale_read_with_overlapping_quorums() {
        assert_eq!(
            violation_count(vec![acknowledged_put("a", 5, 2, 1..2), successful_get(None, 2, 3..4)]),
            1
        );
        assert_eq!(
            violation_count(vec![
                acknowledged_put("a", 5, 3, 1..2),
                successful_get(Some(("z", 4)), 1, 3..4)
            ]),
            1
        );
    }

    #[test]
    fn ignores_concurrent_reads_and_disjoint_quorums() {
        assert_eq!(
            violation_count(vec![acknowledged_put("a", 5, 2, 1..4), successful_get(None, 2, 2..3)]),
            0
        );
        assert_eq!(
            violation_count(vec![acknowledged_put("a", 5, 2, 1..2), successful_get(None, 1, 3..4)]),
            0
        );
        assert_eq!(
            violation_count(vec![
                acknowledged_put("a", 5, 2, 1..2),
                successful_get(Some(("b", 6)), 2, 3..4)
            ]),
            0
        );
    }

    #[test]
    fn ignores_write_acknowledged_by_sloppy_quorum() {
        let mut write = acknowledged_put("a", 5, 2, 1..2);
        if let Some(OperationResult::Written(receipt)) = &mut write.result {
            receipt.fallbacks = vec![NodeId(9)];
        }
        assert_eq!(violation_count(vec![write, successful_get(None, 2, 3..4)]), 0);
    }

    #[test]
    fn ignores_write_whose_disks_were_all_lost() {
        let mut run =
            recorded_run(vec![acknowledged_put("a", 5, 2, 1..2), successful_get(None, 2, 3..4)]);
        run.destroyed.insert(NodeId(9));
        if let Some(OperationResult::Written(receipt)) = &mut run.operations[0].result {
            receipt.acknowledged = vec![NodeId(8), NodeId(9)].into();
        }
        assert_eq!(check(&run).len(), 1);
        run.destroyed.insert(NodeId(8));
        assert_eq!(check(&run).len(), 0);
    }

    #[test]
    fn default_quorums_must_overlap_when_replication_factor_changes() {
        let operations = vec![acknowledged_put("a", 5, 1, 1..2), successful_get(None, 1, 3..4)];
        let mut run = recorded_run(operations);
        assert_eq!(check(&run).len(), 0);
        run.altered_replication = Some(Replication { factor: 1, read_quorum: 1, write_quorum: 1 });
        let set_quorum = |run: &mut RecordedRun, quorum| {
            run.operations.iter_mut().for_each(|op| {
                op.options.level = None;
                op.options.quorum = quorum;
            });
        };
        set_quorum(&mut run, None);
        assert_eq!(check(&run).len(), 1);
        set_quorum(&mut run, Some(1));
        assert_eq!(check(&run).len(), 0);
    }
}
