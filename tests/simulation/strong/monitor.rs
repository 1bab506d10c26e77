//! Records every change in the state of the Raft replicas, so that invariants can be checked over
//! the whole run.
//!
//! The monitor also polls each node's group status, as an operator would, but discards the results
//! because a status can be out of date by the time it arrives. Statuses are checked only at the end
//! of the run, after faults and clients have stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::{GroupId, LogIndex, Moment, NodeId, ReplicaId, Term};
use coterie_node::raft::report::GroupStatus;
use parking_lot::Mutex;

use crate::cluster::{Session, SimCluster};

/// The state of a replica at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaSample {
    pub(crate) at: Moment,
    pub(crate) node: NodeId,
    /// Number of times that the replica's machine has started.
    pub(crate) boot: u64,
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) is_leader: bool,
    pub(crate) term: Term,
    pub(crate) commit: LogIndex,
    pub(crate) applied: LogIndex,
}

/// Collects samples of the replicas' state.
#[derive(Default)]
pub(crate) struct RaftMonitor {
    state: Mutex<MonitorState>,
}

#[derive(Default)]
struct MonitorState {
    samples: Vec<ReplicaSample>,
    last: BTreeMap<(NodeId, GroupId), ReplicaSample>,
}

impl RaftMonitor {
    /// Polls the group status of every node at `interval`, forever.
    pub(crate) async fn run(self: Arc<Self>, cluster: Arc<SimCluster>, interval: Duration) {
        loop {
            self.sample_all_replicas(&cluster).await;
            cluster.scheduler.sleep(interval).await;
        }
    }

    /// Requests the group statuses from every running node, and discards the responses.
    async fn sample_all_replicas(&self, cluster: &SimCluster) {
        for machine in 0..cluster.spec.machines {
            let Some(session) = cluster.session(machine) else { continue };
            node_group_statuses(session).await;
        }
    }

    /// Records a sample unless it equals the replica's previous one.
    pub(crate) fn record(&self, sample: ReplicaSample) {
        self.state.lock().record(sample);
    }

    pub(crate) fn samples(&self) -> Vec<ReplicaSample> {
        self.state.lock().samples.clone()
    }
}

impl MonitorState {
    fn record(&mut self, sample: ReplicaSample) {
        let replica_key = (sample.node, sample.group);
        let same = |last: &ReplicaSample| ReplicaSample { at: last.at, ..sample } == *last;
        if !self.last.get(&replica_key).is_some_and(same) {
            self.last.insert(replica_key, sample);
            self.samples.push(sample);
        }
    }
}

/// Returns the status of each Raft group on a node, or an empty list if the node crashes before it
/// responds.
pub(crate) async fn node_group_statuses(mut session: Session) -> Vec<GroupStatus> {
    let node = session.node.clone();
    tokio::select! {
        biased;
        () = session.wait_for_crash() => Vec::new(),
        groups = node.raft.group_statuses() => groups,
    }
}
