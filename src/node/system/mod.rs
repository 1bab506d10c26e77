//! The system group: its [`client`], and the subsystems that make the hosted groups follow its state.
//!
//! [`lifecycle`] starts and removes replicas, [`membership`] and [`shrinks`] move groups to their
//! assigned nodes, and [`recovery`] restarts a group that has lost its majority.

pub(crate) mod client;
pub(crate) mod lifecycle;
pub(crate) mod membership;
pub(crate) mod recovery;
pub(crate) mod shrinks;

use std::sync::Arc;

use crate::raft::client::GroupClient;
use crate::raft::gateway::RaftGateway;
use crate::replica::write_pacer::WritePacer;
use crate::system::client::SystemClient;

/// The handles through which the rest of the node uses its Raft groups.
#[derive(Clone)]
pub(crate) struct GroupHandles {
    pub(crate) gateway: Arc<RaftGateway>,
    pub(crate) client: Arc<GroupClient>,
    pub(crate) system: Arc<SystemClient>,
    /// The pacer from which the groups learn the write pressure of their replicas.
    pub(crate) write_pacer: Arc<WritePacer>,
}
