//! Hooks that let a simulation inspect a node's Raft groups after every step. A step is one pass in
//! which a group processes its input, applies committed entries and produces outgoing messages.
//! Production nodes have no observer.

use std::sync::Arc;

use coterie_core::message::GroupMessage;
use coterie_core::raft::Raft;
use coterie_core::raft::entry::{Entry, LogPosition};
use coterie_core::types::{GroupId, NodeId, ReplicaId};
use coterie_storage::group_log::GroupLogs;
use parking_lot::Mutex;

/// The state of a Raft group on one node. It is observed just after the group has processed its
/// input, and before the resulting messages and replies are sent.
pub struct GroupObservation<'a> {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The Raft group.
    pub group: GroupId,
    /// The group's replica on this node.
    pub replica: ReplicaId,
    /// The replica's Raft state.
    pub core: &'a Raft,
    /// The position of the last applied entry.
    pub applied: LogPosition,
    /// Outgoing messages, each with its destination.
    pub messages: &'a [(NodeId, GroupMessage)],
    /// The log entries that were applied to the state machine since the previous observation.
    pub entries: &'a [AppliedEntry],
    /// The durable Raft logs of all groups on the node. This is a live handle, not a snapshot: an
    /// observer that keeps it also sees later writes.
    pub logs: &'a Arc<Mutex<GroupLogs>>,
}

/// An applied log entry and its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The log entry.
    pub entry: Entry,
    /// The encoded result of applying the entry to the state machine, or `None` if the entry has no
    /// proposer to reply to.
    pub reply: Option<bytes::Bytes>,
}

/// A simulation hook that inspects a Raft group each time the group has processed its input.
pub trait GroupObserver: Send + Sync {
    /// Called after a group has processed its input and produced its output.
    fn on_step(&self, observation: &GroupObservation<'_>);

    /// Called when the replica of `group` on `node` has failed verification.
    fn on_digest_mismatch(&self, node: NodeId, group: GroupId, problem: &str);
}

/// A [`GroupObserver`], with the node ID and Raft logs that are included in each of its
/// observations.
pub(crate) struct ObserverContext {
    pub(crate) observer: Arc<dyn GroupObserver>,
    pub(crate) node: NodeId,
    pub(crate) logs: Arc<Mutex<GroupLogs>>,
}
