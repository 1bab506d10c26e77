//! A membership change is accepted only if it is based on the current membership. A stale change
//! could undo a newer one (Ongaro 2014, section 4.1).

use super::{Event, Invariant, InvariantInput, ensure};

/// Checks each accepted membership change.
#[derive(Default)]
pub(super) struct MembershipChangeIsCurrent;

impl Invariant for MembershipChangeIsCurrent {
    fn check(&mut self, view: InvariantInput<'_>) -> Result<(), String> {
        for event in view.events {
            let Event::MembershipChanged { expected, before } = event else { continue };
            ensure(expected == before, || {
                format!(
                    "replica {} accepted a change based on membership {expected}, but the \
                     current one was {before}",
                    view.id()
                )
            })?;
        }
        Ok(())
    }
}
