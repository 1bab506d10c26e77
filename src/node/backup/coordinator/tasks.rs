//! Runs the tasks of a backup, restore or verification on the members.
//!
//! Each partition is backed up by one of its owners. It is verified or restored by a member that
//! can access the partition's backup files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::types::{GroupId, KeyspacePartition, MAX_ROW_BYTES, NodeId};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::backup::coordinator::error::{BackupError, TaskError};
use crate::backup::error::TaskFailure;
use crate::backup::{BackupFileJob, BackupJob, BackupWorker, MAX_CONCURRENT_PARTS};
use crate::peers::calls::PeerCalls;
use crate::topology::members::MembershipTracker;

/// How many times each eligible node is tried for a task that backs up or restores one partition.
pub(super) const MAX_ATTEMPTS_PER_NODE: usize = 3;

/// How many attempts of one task may fail because of the storage service. Each takes as long as all
/// retries of a request. The second attempt covers an error that the store does not retry, and a
/// member that has lost its own route to the service.
pub(super) const MAX_SERVICE_FAILURES: usize = 2;

/// Delay before a backup task is retried after it has failed on every eligible node. The delay
/// gives a Raft group that has lost its leader time to elect a new one.
pub(super) const ROUND_BACKOFF: Duration = Duration::from_secs(2);

/// How long to wait for a member to finish a task, as long as the member stays connected.
/// Processing a large partition can take hours on a busy machine.
const TASK_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

/// The members that are eligible to run a task.
pub(crate) enum CandidateNodes {
    /// The owners of a partition. In a strong keyspace, the leader is preferred.
    Owners(KeyspacePartition),
    /// The members that can access the required files.
    Holders(Vec<NodeId>),
}

/// Chooses the members for the tasks of one backup operation, and sends the tasks to them.
pub(crate) struct TaskRunner<'n> {
    pub(crate) worker: &'n BackupWorker,
    pub(crate) members: &'n MembershipTracker,
    pub(crate) calls: &'n PeerCalls,
    pub(crate) destination: &'n str,
    /// Number of tasks in flight on each member.
    pub(crate) in_flight: Mutex<BTreeMap<NodeId, usize>>,
}

impl TaskRunner<'_> {
    /// Returns the reachable members, including the local node.
    pub(crate) fn reachable_members(&self) -> BTreeSet<NodeId> {
        let ownership = &self.worker.ownership;
        ownership.topology.load().reachable_members(ownership.local_id, &*self.calls.transport)
    }

    /// Runs jobs with a concurrency proportional to the cluster size. The results are unordered.
    pub(crate) async fn run_concurrently<T, J: Future<Output = Result<T, BackupError>>>(
        &self,
        jobs: Vec<J>,
    ) -> Result<Vec<T>, BackupError> {
        let concurrency = MAX_CONCURRENT_PARTS * self.reachable_members().len();
        stream::iter(jobs).buffer_unordered(concurrency).try_collect().await
    }

    /// Runs a backup task on one of the candidate nodes. If the task fails on that node, the next
    /// candidate runs it from scratch. Returns the last error if all attempts fail, or if the
    /// storage service has failed [`MAX_SERVICE_FAILURES`] of them.
    pub(crate) async fn run_task_on_any_candidate<T: DeserializeOwned>(
        &self,
        candidates: &CandidateNodes,
        task: &BackupJob,
    ) -> Result<T, BackupError> {
        let env = &self.worker.ownership.replica.env;
        let mut last_error = BackupError::NoReachableNode;
        let mut service_failures = 0;
        let rounds = if matches!(task, BackupJob::Files(_)) { 1 } else { MAX_ATTEMPTS_PER_NODE };
        for round in 0..rounds {
            if round > 0 {
                env.sleep_until(env.now() + ROUND_BACKOFF).await;
            }
            let mut tried = BTreeSet::new();
            while let Some(node) = self.assign_next_node(candidates, &tried) {
                tried.insert(node);
                let result = self.run_task_on_node(node, task).await;
                self.in_flight.lock().entry(node).and_modify(|parts| *parts -= 1);
                match result {
                    Ok(result) => return Ok(result),
                    Err(error) if error.is_service_failure() => {
                        service_failures += 1;
                        if service_failures == MAX_SERVICE_FAILURES {
                            return Err(error);
                        }
                        last_error = error;
                    }
                    // A shard's leader is tried first, and its followers only refer to it.
                    Err(_) if tried.len() > 1 && self.has_leader(candidates) => {}
                    Err(error) => last_error = error,
                }
            }
        }
        Err(last_error)
    }

    fn has_leader(&self, candidates: &CandidateNodes) -> bool {
        let CandidateNodes::Owners(partition) = candidates else { return false };
        self.owners_and_leader(*partition).1.is_some()
    }

    /// Chooses the next node to run a task, and increments that node's count of tasks in flight.
    /// Only candidates that were not tried yet are considered.
    fn assign_next_node(
        &self,
        candidates: &CandidateNodes,
        tried: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let (nodes, leader) = match candidates {
            CandidateNodes::Owners(partition_key) => self.owners_and_leader(*partition_key),
            CandidateNodes::Holders(nodes) => (nodes.clone(), None),
        };
        let mut in_flight = self.in_flight.lock();
        let node = choose_node_for_task(&nodes, leader, tried, &in_flight)?;
        *in_flight.entry(node).or_default() += 1;
        Some(node)
    }

    /// Returns the current owners of a partition and, in a strong keyspace, its leader.
    pub(super) fn owners_and_leader(
        &self,
        partition_key: KeyspacePartition,
    ) -> (Vec<NodeId>, Option<NodeId>) {
        let (keyspace, partition) = partition_key;
        if let Some(placement) = self.worker.ownership.topology.load().placement(keyspace) {
            return (placement.ring_for_reads(partition).primaries(partition).to_vec(), None);
        }
        let groups = &self.worker.groups;
        let group = GroupId::new(keyspace, partition);
        (groups.client.candidate_nodes(group), groups.gateway.known_leader_of(group))
    }

    /// Runs a list operation on all reachable members. It succeeds if it does on at least one.
    pub(super) async fn list_on_all_members<T: DeserializeOwned>(
        &self,
        task: BackupFileJob,
    ) -> Result<BTreeMap<NodeId, T>, BackupError> {
        match self.collect_results(&BackupJob::Files(task)).await {
            (found, Some(failure)) if found.is_empty() => Err(failure),
            (found, _) => Ok(found),
        }
    }

    /// Runs a task on every reachable member and returns the results by member. The task must
    /// succeed on every member that is still connected afterward.
    pub(crate) async fn run_task_on_all_members<T: DeserializeOwned>(
        &self,
        task: &BackupJob,
    ) -> Result<BTreeMap<NodeId, T>, BackupError> {
        let (found, failure) = self.collect_results(task).await;
        failure.map_or(Ok(found), Err)
    }

    /// Runs a task on every reachable member. Returns the results by member, and the error of one
    /// member that failed although it is still connected.
    pub(super) async fn collect_results<T: DeserializeOwned>(
        &self,
        task: &BackupJob,
    ) -> (BTreeMap<NodeId, T>, Option<BackupError>) {
        let nodes = self.reachable_members();
        let results =
            join_all(nodes.iter().map(|node| self.run_task_on_node::<T>(*node, task))).await;
        let still_connected = self.reachable_members();
        let mut found = BTreeMap::new();
        let mut failure = None;
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(result) => drop(found.insert(node, result)),
                Err(error) if still_connected.contains(&node) => failure = Some(error),
                Err(_) => {}
            }
        }
        (found, failure)
    }

    /// Runs a task on one member and waits for the result. Fails if the connection to the member is
    /// lost or `TASK_TIMEOUT` expires.
    pub(crate) async fn run_task_on_node<T: DeserializeOwned>(
        &self,
        node: NodeId,
        task: &BackupJob,
    ) -> Result<T, BackupError> {
        let result = self.try_task_on_node(node, task).await;
        result.map_err(|cause| BackupError::Task { node: self.node_name(node), cause })
    }

    /// Like [`Self::run_task_on_node`], but the error does not name the member.
    pub(super) async fn try_task_on_node<T: DeserializeOwned>(
        &self,
        node: NodeId,
        task: &BackupJob,
    ) -> Result<T, TaskError> {
        let payload = json!([self.destination, task]).to_string();
        let response = match node == self.worker.ownership.local_id {
            true => Bytes::from(self.worker.run_encoded_task(payload.as_bytes()).await),
            false => self.send_task(node, Bytes::from(payload)).await?,
        };
        let result: Result<T, TaskFailure> = serde_json::from_slice(&response)
            .map_err(|error| TaskError::UndecodableResponse(error.into()))?;
        result.map_err(TaskError::from)
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let name = self.members.member_set().get(node).map(|member| member.name.clone());
        name.unwrap_or_else(|| node.to_string())
    }

    async fn send_task(&self, node: NodeId, body: Bytes) -> Result<Bytes, TaskError> {
        if body.len() > MAX_ROW_BYTES {
            return Err(TaskError::TooLarge { bytes: body.len() });
        }
        let calls = self.calls;
        let message = |request| Message::BackupTask(OpaqueMessage { request, body });
        let call =
            calls.send(node, TrafficClass::Transfer, message).map_err(|_| TaskError::NotSent)?;
        match calls.wait_for_reply(call, TASK_TIMEOUT).await {
            Ok(Message::BackupTaskReply(reply)) => Ok(reply.body),
            _ => Err(TaskError::NoResponse),
        }
    }
}

/// Chooses among the nodes that were not tried yet: the leader if possible, otherwise the node with
/// the fewest tasks in flight.
fn choose_node_for_task(
    nodes: &[NodeId],
    leader: Option<NodeId>,
    tried: &BTreeSet<NodeId>,
    in_flight: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let remaining = nodes.iter().copied().filter(|node| !tried.contains(node));
    remaining.min_by_key(|node| {
        (Some(*node) != leader, in_flight.get(node).copied().unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_task_goes_to_leader_or_least_busy_node() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let in_flight = BTreeMap::from([(a, 2), (b, 1), (c, 1)]);
        let next = |leader, tried: &[NodeId]| {
            choose_node_for_task(&[a, b, c], leader, &tried.iter().copied().collect(), &in_flight)
        };
        assert_eq!(next(None, &[]), Some(b));
        assert_eq!(next(Some(a), &[]), Some(a));
        assert_eq!(next(Some(a), &[a, b]), Some(c));
        assert_eq!(next(None, &[a, b, c]), None);
    }
}
