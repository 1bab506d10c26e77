//! No two replicas apply different entries at the same index, and each applies entries once and in
//! order (Ongaro 2014, figure 3.2, "State Machine Safety").

use std::collections::BTreeMap;

use coterie_core::types::{LogIndex, ReplicaId};

use super::{Invariant, StepEvent, StepView, ensure};

/// Checks that each Raft replica applies exactly the committed entries, in order. Stores each
/// replica's last applied index, and tracks it afresh after each restart of the replica.
#[derive(Default)]
pub(super) struct StateMachineSafety {
    applied: BTreeMap<(ReplicaId, u64), LogIndex>,
}

impl Invariant for StateMachineSafety {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let id = view.id();
        let last = self.applied.entry(view.process_id()).or_default();
        for event in view.events {
            let entry = match event {
                StepEvent::Started(applied) | StepEvent::Installed(applied) => {
                    *last = *applied;
                    continue;
                }
                StepEvent::Applied(entry) => entry,
                _ => continue,
            };
            ensure(entry.index == last.next(), || {
                format!("{id} applied {} after {last}", entry.index)
            })?;
            *last = entry.index;
            let committed = view.ledger.get(entry.index).map(|committed| &committed.entry);
            ensure(committed == Some(entry), || {
                format!("{id} applied {entry:?} instead of {committed:?}")
            })?;
        }
        Ok(())
    }
}
