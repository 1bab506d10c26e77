//! At most one leader is elected in a term (Ongaro 2014, figure 3.2, "Election Safety").

use std::collections::BTreeMap;

use coterie_core::types::{ReplicaId, Term};

use super::{Invariant, StepView, ensure};

/// Checks that each Raft term has at most one leader. Stores the leader of each term as its replica
/// ID and boot count, so a restarted replica counts as a different leader.
#[derive(Default)]
pub(super) struct ElectionSafety {
    leaders: BTreeMap<Term, (ReplicaId, u64)>,
}

impl Invariant for ElectionSafety {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        if !view.core.is_leader() {
            return Ok(());
        }
        let term = view.core.term();
        let process = view.process_id();
        let first = *self.leaders.entry(term).or_insert(process);
        ensure(first == process, || {
            format!("term {term} has two leaders: {process:?} and {first:?} (replica, boot)")
        })
    }
}
