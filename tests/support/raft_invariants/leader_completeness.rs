//! An entry committed in a term is in the logs of the leaders of all later terms (Ongaro 2014,
//! figure 3.2, "Leader Completeness").

use std::collections::BTreeSet;

use coterie_core::types::{ReplicaId, Term};

use super::{Invariant, StepView, ensure};

/// Checks that a new Raft leader has all entries committed in earlier terms. One check at the start
/// of each leadership is enough, so this stores the leaderships that were already checked.
#[derive(Default)]
pub(super) struct LeaderCompleteness {
    checked: BTreeSet<(ReplicaId, u64, Term)>,
}

impl Invariant for LeaderCompleteness {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let (id, boot) = view.process_id();
        let term = view.core.term();
        let log = view.core.log();
        if !view.core.is_leader() || !self.checked.insert((id, boot, term)) {
            return Ok(());
        }
        for committed in
            view.ledger.all_entries().iter().filter(|committed| committed.in_term < term)
        {
            let position = committed.position();
            ensure(
                position.index <= log.start_position().index || log.contains_position(position),
                || {
                    format!(
                        "{id} is leader of term {term} but lacks {position:?}, committed in term {}",
                        committed.in_term
                    )
                },
            )?;
        }
        Ok(())
    }
}
