//! Simulation of strong keyspaces: the clients, their history, the observed Raft state, and the
//! final state after faults have stopped.

mod admin_actions;
#[cfg(test)]
pub(crate) mod builders;
pub(crate) mod client;
mod final_checks;
pub(crate) mod histories;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod keyspaces;
pub(crate) mod leftovers;
pub(crate) mod monitor;
pub(crate) mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Row};
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::invariants::permissions_are_enforced::CLIENT;
use crate::scenario::StrongScenario;
pub(crate) use admin_actions::{move_replicas, transfer_leaders};
use client::{StrongClient, StrongWorkload};
pub(crate) use final_checks::{
    NO_GROUPS, collect_final_state, find_group_health_problems, wait_until_groups_healthy,
};
use history::{RecordedCommand, StrongHistory};
pub(crate) use keyspaces::{create_strong_keyspace, group_of, keyspace};
use monitor::{RaftMonitor, ReplicaSample};
use watcher::{AppliedEntries, WatchLog, WatchSegment, Watcher};

/// The strong keyspace that every run has. See [`keyspaces`] for the others.
pub(crate) const KEYSPACE: &str = "ledger";

/// Everything that a simulation run records about its strong keyspaces. The invariant checks
/// examine it after the run.
#[derive(Clone, Debug, Default)]
pub(crate) struct StrongObservations {
    /// All commands, in the order of their first attempt.
    pub(crate) commands: Vec<RecordedCommand>,
    /// A sample of each Raft replica's state, taken after every change of that state.
    pub(crate) samples: Vec<ReplicaSample>,
    /// Descriptions of the Raft groups that are still unhealthy after all faults have been removed.
    pub(crate) unhealthy_groups: Vec<String>,
    /// Descriptions of the writes and reads that still failed after all faults had been removed.
    pub(crate) failed_requests: Vec<String>,
    /// The final contents of every replica.
    pub(crate) replica_contents: Vec<ReplicaContents>,
    /// The shard count with which each permanent strong keyspace was created.
    pub(crate) shard_counts: BTreeMap<KeyspaceId, u32>,
    /// Descriptions of what nodes still hold of dropped keyspaces and removed replicas.
    pub(crate) leftovers: Vec<String>,
    /// The keyspace that the watch client watches, if the run has such a client.
    pub(crate) watched_keyspace: Option<KeyspaceId>,
    /// Whether the watched keyspace has a change feed.
    pub(crate) has_feed: bool,
    /// Every Raft log entry that was applied, in all groups.
    pub(crate) applied: AppliedEntries,
    /// The changes that the watch client received. A new segment starts wherever the client could
    /// not resume its watch. Empty in runs without a watch client.
    pub(crate) watch_segments: Vec<WatchSegment>,
    /// Descriptions of the shards on which the watch did not catch up after all faults had been
    /// removed.
    pub(crate) lagging_watches: Vec<String>,
}

/// The contents of one replica of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaContents {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) node: NodeId,
    pub(crate) applied: LogIndex,
    pub(crate) rows: Vec<Row>,
}

/// The history recorder, Raft monitor and watch log of the strong keyspace. The methods of this
/// type start the clients that run while faults are injected.
pub(crate) struct StrongRecorders {
    pub(crate) history: Arc<StrongHistory>,
    pub(crate) monitor: Arc<RaftMonitor>,
    /// The log of the watch client, if the run has one.
    pub(crate) watch_log: Option<Arc<WatchLog>>,
}

impl StrongRecorders {
    /// Creates the recorders for a run, and randomly decides whether the run has a watch client.
    /// The decision uses a forked RNG, so that existing seeds keep producing the same runs.
    pub(crate) fn new(
        monitor: Arc<RaftMonitor>,
        scenario: Option<StrongScenario>,
        rng: &SimRng,
    ) -> StrongRecorders {
        let has_watcher = scenario.is_some() && rng.fork("watcher").chance(500);
        StrongRecorders {
            history: Arc::default(),
            monitor,
            watch_log: has_watcher.then(Arc::default),
        }
    }

    /// Enables the change feed of the watched keyspace in half of the runs that have a watch client.
    pub(crate) async fn maybe_enable_feed(&self, cluster: &SimCluster, rng: &SimRng) {
        if self.watch_log.is_some() && rng.fork("change feed").chance(500) {
            // The retention must exceed any jump of the clocks.
            let feed = FeedOptions { retention_ms: Some(u64::MAX), max_bytes: None };
            keyspaces::alter_feed(cluster, feed).await;
        }
    }

    /// Spawns the watch client on `tasks`, if this run has one. The caller must keep `tasks`
    /// running until the end of the run.
    pub(crate) fn start_watcher(
        &self,
        cluster: &Arc<SimCluster>,
        rng: &SimRng,
        tasks: &mut tokio::task::JoinSet<()>,
    ) {
        if let Some(watch_log) = &self.watch_log {
            let cluster = cluster.clone();
            let watch_log = watch_log.clone();
            let rng = rng.fork("watcher at work");
            tasks.spawn(Watcher { cluster, log: watch_log, rng, token: None }.run());
        }
    }

    /// Spawns the clients on `tasks`.
    pub(crate) fn start_clients(
        &self,
        cluster: &Arc<SimCluster>,
        workload: StrongWorkload,
        rng: &SimRng,
        tasks: &mut tokio::task::JoinSet<()>,
    ) {
        for number in 0..workload.clients {
            let client = StrongClient {
                number,
                cluster: cluster.clone(),
                history: self.history.clone(),
                rng: rng.fork(&format!("strong client {number}")),
                workload,
                session: None,
                last_seen_values: Default::default(),
            };
            tasks.spawn(CLIENT.scope(number, client.run()));
        }
    }
}
