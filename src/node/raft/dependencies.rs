//! The node components shared by a Raft driver and its subsystems.

use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::Message;
use coterie_core::types::{GroupId, Incarnation, NodeId, ReplicaId};
use coterie_net::transport::Transport;
use coterie_storage::store::Store;

use crate::context::blocking_reads::BlockingReadLimiter;
use crate::context::env::run_blocking;
use crate::context::tasks::NodeTasks;
use crate::machine::pending::Response;
use crate::machine::turn_job::TurnRunner;
use crate::peers::calls::PeerCalls;
use crate::raft::events::DriverEvent;
use crate::raft::gateway::{RaftGateway, driver_index_of};
use crate::replica::LocalNode;
use crate::replica::write_pacer::WritePacer;
use crate::topology::TopologyCell;

/// The node components that one driver uses, and the driver's identity.
#[derive(Clone)]
pub(crate) struct RaftDriverDependencies {
    pub(crate) local_id: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The index of this driver among the node's drivers.
    pub(crate) index: usize,
    pub(crate) gateway: Arc<RaftGateway>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) blocking_reads: Arc<BlockingReadLimiter>,
    pub(crate) turns: Arc<TurnRunner>,
    pub(crate) write_pacer: Arc<WritePacer>,
    pub(crate) tasks: Arc<NodeTasks>,
}

impl RaftDriverDependencies {
    /// Returns whether `group` belongs to this driver, even if this node has no replica of
    /// the group.
    pub(crate) fn owns_group(&self, group: GroupId) -> bool {
        driver_index_of(group, self.gateway.driver_count()) == self.index
    }

    /// Returns the replica of `group` that `state` assigns to this incarnation of the node.
    pub(crate) fn assigned_replica(
        &self,
        state: &SystemState,
        group: GroupId,
    ) -> Option<ReplicaId> {
        state.local_replica(group, self.local_id, self.incarnation)
    }

    /// Returns this driver's share of a node-wide limit, rounded up.
    pub(crate) fn share_of_limit(&self, max: usize) -> usize {
        max.div_ceil(self.gateway.driver_count())
    }

    /// Sends a message on a best-effort basis. Raft retransmits lost messages.
    pub(crate) fn send(&self, to: NodeId, class: TrafficClass, message: Message) {
        if let Err(error) = self.transport.send(to, class, message) {
            tracing::trace!(%error, "failed to send a Raft message");
        }
    }

    pub(crate) fn send_responses(&self, responses: impl IntoIterator<Item = Response>) {
        for (requester, result) in responses {
            if let Err(error) = requester.respond(result, &*self.transport) {
                tracing::debug!(%error, "failed to send a group response");
            }
        }
    }

    /// Runs a disk read on the blocking pool and delivers its result as an event.
    pub(crate) fn spawn_disk_read(
        &self,
        read: impl FnOnce(&Store) -> DriverEvent + Send + 'static,
    ) {
        let local = Arc::clone(&self.local);
        let gateway = Arc::clone(&self.gateway);
        // Take no slot in the queue of blocking reads, because the number of these reads is
        // already bounded: there is at most one per pending client read, two per Raft group, one
        // per outgoing snapshot and one per follower that needs archived entries.
        self.blocking_reads.spawn(async move {
            let store = Arc::clone(&local.store);
            let fetched = run_blocking(&*local.env, move || read(&store)).await;
            // If the driver has exited, the result is no longer needed.
            let _gone = gateway.try_push_event(fetched);
        });
    }
}
