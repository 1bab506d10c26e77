//! Invariant: as long as a leader holds a lease, there is no leader in a higher term (Ongaro 2014,
//! section 6.4.1).
//!
//! Otherwise a lease read could miss entries that the newer leader commits. The invariant holds
//! only if all clocks run at the same rate.

use super::{Invariant, InvariantInput, ensure};

/// Checks the leases of all other leaders whenever a leader acts.
#[derive(Default)]
pub(super) struct LeaseIsExclusive;

impl Invariant for LeaseIsExclusive {
    fn check(&mut self, view: InvariantInput<'_>) -> Result<(), String> {
        if !view.core.is_leader() {
            return Ok(());
        }
        for machine in view.state.machines.values() {
            let Some(core) = machine.core.as_ref().filter(|core| core.is_leader()) else {
                continue;
            };
            ensure(core.term() >= view.core.term() || !core.has_lease(machine.ticks), || {
                let id = view.id();
                let other = machine.id;
                format!(
                    "replica {id} is the leader while replica {other} still holds a lease from \
                     an earlier term"
                )
            })?;
        }
        Ok(())
    }
}
