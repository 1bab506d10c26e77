//! A leader appends a membership change only after the previous one is committed (Ongaro 2014,
//! section 4.1).

use coterie_core::raft::entry::Payload;

use super::{Invariant, StepView, ensure};

/// Checks that a Raft leader's log contains at most one membership change beyond the highest index
/// that any replica has committed.
#[derive(Default)]
pub(super) struct AtMostOneChangeIsUncommitted;

impl Invariant for AtMostOneChangeIsUncommitted {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        if !view.core.is_leader() {
            return Ok(());
        }
        let uncommitted = view.core.log().entries_from(view.ledger.last_index().next());
        let changes =
            uncommitted.iter().filter(|entry| matches!(entry.payload, Payload::Membership(_)));
        let indices: Vec<u64> = changes.map(|entry| entry.index.0).collect();
        ensure(indices.len() <= 1, || {
            format!("leader {} has uncommitted memberships at {indices:?}", view.id())
        })
    }
}
