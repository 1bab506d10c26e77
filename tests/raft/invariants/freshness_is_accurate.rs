//! Invariant: a replica never overstates how up to date it is.
//!
//! A replica reports a tick and a commit index, claiming that it was up to date at that tick. That
//! index must be at least the highest commit index in the group at the start of the tick.
//!
//! Bounded-staleness reads depend on this invariant (based on Ongaro 2014, section 6.4). The
//! invariant holds only if all clocks run at the same rate.

use super::{Invariant, InvariantInput, ensure};

/// Checks the commit index that a replica reports for a tick. It must be at least the group's
/// actual commit index at the start of that tick.
#[derive(Default)]
pub(super) struct FreshnessIsAccurate;

impl Invariant for FreshnessIsAccurate {
    fn check(&mut self, view: InvariantInput<'_>) -> Result<(), String> {
        let Some(fresh) =
            view.core.staleness_bound().filter(|_| view.state.setup.clocks_synchronized)
        else {
            return Ok(());
        };
        let at = usize::try_from(fresh.tick).expect("the tick fits in usize");
        let committed = view.machine.committed_at.get(at).copied();
        ensure(committed.is_none_or(|committed| committed <= fresh.commit), || {
            format!(
                "replica {} reports {fresh:?}, but the commit index at that tick was \
                 {committed:?}",
                view.id()
            )
        })
    }
}
