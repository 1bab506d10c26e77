//! A leader only appends to its log, and never overwrites or deletes entries (Ongaro 2014, figure
//! 3.2, "Leader Append-Only").

use std::collections::BTreeMap;

use coterie_core::raft::entry::LogPosition;
use coterie_core::types::{ReplicaId, Term};

use super::{Invariant, StepView, ensure};

/// Checks that a Raft leader never removes entries from the end of its log. It suffices to check
/// that the leader still has its previous last entry, because the log matching invariant then
/// covers all earlier entries.
#[derive(Default)]
pub(super) struct LeaderAppendOnly {
    last_positions: BTreeMap<(ReplicaId, u64, Term), LogPosition>,
}

impl Invariant for LeaderAppendOnly {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        if !view.core.is_leader() {
            return Ok(());
        }
        let (id, boot) = view.process_id();
        let log = view.core.log();
        let end = self.last_positions.entry((id, boot, view.core.term())).or_default();
        let is_retained = end.index <= log.start_position().index || log.contains_position(*end);
        let before = std::mem::replace(end, log.last_position());
        ensure(is_retained && log.last_position().index >= before.index, || {
            format!("leader {id} dropped {before:?}; its log now ends at {:?}", log.last_position())
        })
    }
}
