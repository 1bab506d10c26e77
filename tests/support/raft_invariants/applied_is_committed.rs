//! A replica applies only entries that are committed and durable in its own log (Ongaro 2014,
//! section 3.5; figure 3.1, `lastApplied` and `commitIndex`).

use super::{Invariant, StepEvent, StepView, ensure};

/// Checks that a Raft replica's applied index is at most its commit index, that its commit index is
/// at most its last log index, and that applied entries are durable.
#[derive(Default)]
pub(super) struct AppliedIsCommitted;

impl Invariant for AppliedIsCommitted {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let id = view.id();
        let core = view.core;
        let applied = view.applied;
        let commit = core.commit_index();
        let last = core.log().last_index();
        ensure(applied <= commit && commit <= last, || {
            format!("{id}: applied {applied}, committed {commit}, last {last}")
        })?;
        for event in view.events {
            let StepEvent::Applied(entry) = event else { continue };
            ensure(view.replicas.has_entry(id, entry.position()), || {
                format!("{id} applied {:?}, which is not durable on its disk", entry.position())
            })?;
        }
        Ok(())
    }
}
