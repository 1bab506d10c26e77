//! No replica of a strong keyspace fails verification, because random runs never corrupt rows.
//!
//! Nodes scan their replicas after every start and snapshot, and compare them every few seconds. A
//! violation is either a false positive of these checks, or a real divergence that a rebuild would
//! otherwise hide from the other invariants.

use coterie_core::types::{GroupId, Moment, NodeId};

use crate::invariants::Violation;

pub(crate) const NAME: &str = "healthy_replicas_pass_verification";

/// Describes a failed verification that a node reported during the run.
pub(crate) fn violation(node: NodeId, group: GroupId, at: Moment, problem: &str) -> Violation {
    let detail = format!("the replica of group {group} on {node} {problem}, at {at:?}");
    Violation { invariant: NAME, detail }
}
