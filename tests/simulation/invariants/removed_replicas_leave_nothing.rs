//! After the faults stop, no node holds anything of a dropped keyspace, or of a shard that is no
//! longer placed on it: no running replica, Raft log, rows or sessions.
//!
//! This holds because every node compares what it stores with the system group's placements, also
//! after a restart.

use crate::history::RecordedRun;

pub(crate) const NAME: &str = "removed_replicas_leave_nothing";

/// Reports what [`crate::strong::leftovers`] found at the end of the run.
pub(crate) fn check(run: &RecordedRun) -> Vec<String> {
    run.strong.leftovers.clone()
}
