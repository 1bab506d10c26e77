//! A host's side of [`NodeLiveness`]: the reports of its idle groups, and which of them to wake.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::raft::RaftOptions;
use coterie_core::raft::liveness::NodeLiveness;
use coterie_core::types::GroupId;
use parking_lot::Mutex;

use crate::raft::group::GroupReplica;

/// Maximum number of idle groups that a driver steps in one tick because of node heartbeats. When a
/// node fails, this spreads the elections of thousands of groups over several ticks. A group that
/// receives a request or a message does not wait for its turn.
const MAX_AFFECTED_PER_TICK: usize = 512;

/// Connects the replicas of one driver to the node's [`NodeLiveness`].
pub(crate) struct QuietGroups {
    pub(crate) liveness: Arc<Mutex<NodeLiveness>>,
    /// The groups that must be stepped because the status of another replica has changed.
    pub(crate) affected: BTreeSet<GroupId>,
    /// The tick in which `stepped` groups were taken from `affected`.
    tick: u64,
    stepped: usize,
}

impl QuietGroups {
    pub(crate) fn new(options: &RaftOptions, seed: u64) -> QuietGroups {
        let liveness = Arc::new(Mutex::new(NodeLiveness::new(options, seed)));
        QuietGroups { liveness, affected: BTreeSet::new(), tick: 0, stepped: 0 }
    }

    /// Publishes the replica's idle report, and suspends or resumes its timers. Must be called
    /// after each step, before the resulting messages are sent.
    pub(crate) fn sync(&self, group: &mut GroupReplica) {
        if group.id != GroupId::SYSTEM && group.raft.needs_liveness_sync() {
            self.liveness.lock().sync(group.id, &mut group.raft);
        }
    }

    /// Brings a replica up to date before it handles a message or a request. A quiet replica has
    /// not seen the node heartbeats since its last step.
    pub(crate) fn advance_to(&self, group: &mut GroupReplica, now: u64) {
        group.raft.tick(now);
        if group.raft.is_quiet() {
            self.sync(group);
        }
    }

    /// Returns the affected groups that may be stepped in tick `now`.
    pub(crate) fn take_affected(&mut self, now: u64) -> Vec<GroupId> {
        if std::mem::replace(&mut self.tick, now) != now {
            self.stepped = 0;
        }
        let limit = MAX_AFFECTED_PER_TICK - self.stepped;
        let groups: Vec<GroupId> =
            std::iter::from_fn(|| self.affected.pop_first()).take(limit).collect();
        self.stepped += groups.len();
        groups
    }
}
