//! Delays the removal of voters from a shard until a remaining replica is known to be intact.
//!
//! When N is lowered, the remaining replicas repeat their scan. The leader's verifier collects the
//! results and approves the membership change. Otherwise the change could delete the only copies of
//! rows that the remaining replicas have lost.
//!
//! The leader does not wait if no departing voter is intact or unverified, or if the change also
//! adds a voter.

use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::plant;
use coterie_core::types::ReplicaId;

use crate::context::ticks::duration_to_ticks;
use crate::machine::state::GroupStateMachine;
use crate::raft::group::{GroupReplica, PendingShrink};
use crate::raft::host::GroupHost;

/// A shrink proceeds without approval after this time, in case a scan or a rebuild never finishes.
const MAX_SHRINK_DELAY: Duration = Duration::from_secs(24 * 60 * 60);

impl GroupReplica {
    /// Returns the generation of the group's placement, if this replica is the leader and must wait
    /// for approval before it removes voters.
    pub(crate) fn unapproved_shrink(&self) -> Option<u64> {
        // Waiting for the remaining replicas' scans also keeps a shard off nodes that are down.
        plant!(GroupShrinksOntoDownNodes, return None);
        let shrink = self.shrink.filter(|shrink| !shrink.is_approved && self.raft.is_leader());
        shrink.map(|shrink| shrink.generation)
    }

    pub(crate) fn approve_shrink(&mut self, generation: u64) {
        if let Some(shrink) = &mut self.shrink {
            shrink.is_approved |= shrink.generation == generation;
        }
    }

    /// Returns the generation of the group's placement, if reaching it only removes voters. Voters
    /// on removed nodes do not count, because their rows are already gone.
    fn required_shrink(&self, state: &SystemState) -> Option<u64> {
        let placement = state.groups().get(&self.id).filter(|it| !it.is_converged())?;
        let membership = self.raft.log().membership();
        let is_departing = |voter: &ReplicaId| {
            let node = membership.node_hosting(*voter);
            !placement.replicas.contains_key(voter)
                && node.is_some_and(|node| state.members().contains_key(&node))
        };
        let adds_none = placement.replicas.keys().all(|it| membership.voters.contains(it));
        (adds_none && membership.voters.iter().any(is_departing)).then_some(placement.generation)
    }
}

impl GroupHost {
    /// Records which groups must shrink, and starts a new scan of their remaining local replicas.
    pub(crate) fn track_shrinks(&mut self, state: &SystemState) {
        let now = self.now;
        for group in self.groups.values_mut() {
            let Some(generation) = group.required_shrink(state) else {
                group.shrink = None;
                continue;
            };
            if let Some(shrink) = group.shrink.as_mut().filter(|it| it.generation == generation) {
                shrink.is_approved |= now >= shrink.deadline;
                continue;
            }
            let deadline = now + duration_to_ticks(MAX_SHRINK_DELAY);
            group.shrink = Some(PendingShrink { generation, deadline, is_approved: false });
            if state.groups()[&group.id].replicas.contains_key(&group.replica)
                && let GroupStateMachine::Strong(machine) = &mut group.machine
            {
                machine.verification_mut().require_new_scan();
            }
        }
    }
}
