//! Quorum keyspaces: state machines for reads, writes, listings and the repair of replicas.
//!
//! [`write::WriteQuorum`] and [`read::ReadQuorum`] each handle one request (DeCandia et al.,
//! "Dynamo", 2007, sections 4.5 and 4.6). They do no I/O. The coordinator passes events in, polls
//! for effects and performs them: it sends the messages, stores the hints and responds to the
//! client. The local replica is treated like any other [`PrimaryReplica`]. The errors that the
//! state machines produce are meant to be returned to the client. [`owners`] describes which
//! replicas a request needs, and [`selection`] decides which of them to prefer. On each replica, the
//! [`gate`] decides whether it may serve the request.
//!
//! A replica that has missed writes receives them from [`hints`], or from [`anti_entropy`], which
//! reads the journals of the other owners. [`crate::cluster::reaping`] decides when tombstones may be removed.
//! Watches follow the [change feed](feed).

pub mod anti_entropy;
pub mod fan_out;
pub mod feed;
pub mod gate;
pub mod hints;
pub mod listing;
pub mod owners;
pub mod read;
#[cfg(test)]
mod script;
pub mod selection;
pub mod write;

use crate::kv::{Outcome, RequestError};
use crate::message::ReplicaRejection;
use crate::types::NodeId;

/// One of the first N nodes of a partition's preference list, as the coordinator sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrimaryReplica {
    /// The node's ID.
    pub node: NodeId,
    /// Whether the node is the coordinator or a connected member. Requests go only to reachable
    /// nodes.
    pub reachable: bool,
}

/// Creates a timeout error with the required and received number of responses. The coordinator
/// fills in the elapsed time.
pub fn timeout_error(required: u32, received: u32, outcome: Outcome) -> RequestError {
    RequestError::Timeout { required, received, waited_ms: 0, outcome }
}

/// Returns true if `error` is a quorum failure in which a replica rejected the request with
/// `reason`.
pub fn has_rejection(error: &RequestError, reason: ReplicaRejection) -> bool {
    let RequestError::QuorumFailed { rejections, .. } = error else { return false };
    rejections.iter().any(|(_, rejection)| *rejection == reason)
}
