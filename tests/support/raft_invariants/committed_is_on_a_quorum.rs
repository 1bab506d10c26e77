//! A committed entry is durable on a majority of the voters and, in a joint configuration, also on
//! a majority of the outgoing voters (Ongaro 2014, sections 3.5 and 4.3). Learners do not count.

use std::collections::BTreeSet;

use coterie_core::raft::entry::LogPosition;
use coterie_core::types::ReplicaId;

use super::{DurableState, Invariant, StepView, ensure};

/// Checks that each Raft entry is durable on a quorum at the moment when a replica first considers
/// it committed.
#[derive(Default)]
pub(super) struct CommittedIsOnAQuorum;

impl Invariant for CommittedIsOnAQuorum {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let membership = view.core.log().membership();
        for committed in view.ledger.newly_committed() {
            let position = committed.position();
            let is_on_quorum = is_durable_on_majority(view.replicas, &membership.voters, position)
                && (membership.outgoing.is_empty()
                    || is_durable_on_majority(view.replicas, &membership.outgoing, position));
            ensure(is_on_quorum, || {
                format!(
                    "{} committed {position:?}, which is not on a quorum of {membership:?}",
                    view.id()
                )
            })?;
        }
        Ok(())
    }
}

fn is_durable_on_majority(
    replicas: &dyn DurableState,
    voters: &BTreeSet<ReplicaId>,
    position: LogPosition,
) -> bool {
    let holders = voters.iter().filter(|voter| replicas.has_entry(**voter, position)).count();
    2 * holders > voters.len()
}
