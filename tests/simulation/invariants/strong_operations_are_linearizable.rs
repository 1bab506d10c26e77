//! Operations on a strong keyspace are linearizable: each appears to take effect at one instant
//! between its invocation and its response. A command and its retries in the same client session
//! count as one operation.
//!
//! This holds because each shard has one Raft log (Ongaro 2014, section 3), sessions
//! deduplicate retries (section 6.3), and the leader confirms reads with a quorum (section 6.4).

use coterie_test_support::linearizability::history::{Call, Operation, Verdict, check_each_key};
use coterie_test_support::linearizability::{appends, search};

use crate::history::RecordedRun;
use crate::strong::histories::LinearizabilityHistories;

pub(crate) const NAME: &str = "strong_operations_are_linearizable";

/// Maximum number of states that the linearizability checker explores per key. Checking a
/// linearizable history takes a few hundred states. Without a limit, the search of a
/// non-linearizable history could take minutes.
const MAX_STATES: usize = 1 << 13;

/// Returns the linearizability violations in the recorded operations on the strong keyspace.
pub(crate) fn check(evidence: &RecordedRun) -> Vec<String> {
    let histories = LinearizabilityHistories::from_commands(&evidence.strong.commands);
    let mut violations = histories.malformed;
    let check_key =
        |operations: &[&Operation<Call>]| search::check_register(operations, MAX_STATES);
    match check_each_key(&histories.registers, check_key) {
        Verdict::Linearizable => {}
        Verdict::NotLinearizable { witness } => violations.push(witness),
        Verdict::GaveUp { reason } => {
            violations.push(format!("the linearizability checker gave up: {reason}"))
        }
    }
    violations.extend(appends::find_anomalies(&histories.lists).iter().map(ToString::to_string));
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strong::builders::{
        recorded_append, recorded_put, recorded_read, recorded_run_from_commands,
    };

    #[test]
    fn passes_for_linearizable_history() {
        let commands = vec![
            recorded_put("r", "a", 1..2),
            recorded_read("r", Some("a"), 3..4),
            recorded_append("list-0", 7, 5..6),
            recorded_read("list-0", Some("7,"), 7..8),
        ];
        assert_eq!(check(&recorded_run_from_commands(commands)), Vec::<String>::new());
    }

    #[test]
    fn fails_for_stale_read_lost_append_and_malformed_list() {
        let stale = vec![recorded_put("r", "a", 1..2), recorded_read("r", None, 3..4)];
        assert_eq!(check(&recorded_run_from_commands(stale)).len(), 1);
        let lost = vec![recorded_append("list-0", 7, 5..6), recorded_read("list-0", None, 7..8)];
        assert_eq!(check(&recorded_run_from_commands(lost)).len(), 1);
        let malformed = vec![recorded_read("list-0", Some("x"), 7..8)];
        assert_eq!(check(&recorded_run_from_commands(malformed)).len(), 1);
    }
}
