//! Finds out which owners serve the quorum partitions of a task, and which keys they have journaled.
//!
//! One request to an owner covers all partitions of a keyspace, so a partition without changes costs
//! no message of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_backup::manifest::{FullCopyReason, JournalPositions};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::types::{KeyspaceId, KeyspacePartition, NodeId, PartitionId};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::backup::error::TaskFailure;
use crate::backup::journal::{ChangedKeys, JournalRange};
use crate::backup::parts::PartRequest;
use crate::backup::{BackupJob, BackupWorker};

/// How long an owner may take to confirm that it serves partitions.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an owner may take to read its journal, which is throttled.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(3600);

/// What one task has learned from the owners of its partitions.
pub(super) struct OwnerSurvey<'t> {
    worker: &'t BackupWorker,
    requests: &'t [PartRequest],
    /// Whether a node serves all of the task's partitions of a keyspace that it owns.
    serves_all: Mutex<BTreeMap<(NodeId, KeyspaceId), bool>>,
    /// Partitions that have no entries in a range of a node's journal.
    unchanged: Mutex<BTreeMap<(NodeId, JournalRange), BTreeSet<PartitionId>>>,
}

impl<'t> OwnerSurvey<'t> {
    pub(super) fn new(worker: &'t BackupWorker, requests: &'t [PartRequest]) -> OwnerSurvey<'t> {
        OwnerSurvey { worker, requests, serves_all: Mutex::default(), unchanged: Mutex::default() }
    }

    /// Returns those of `ends` whose owners have served a listing of the partition since the task
    /// started.
    pub(super) async fn probe_owners(
        &self,
        location: KeyspacePartition,
        ends: &JournalPositions,
    ) -> JournalPositions {
        let probes: Vec<_> = ends.owners.keys().map(|node| self.serves(*node, location)).collect();
        let results = join_all(probes).await;
        let serving = ends.owners.iter().zip(results).filter(|(_, is_serving)| *is_serving);
        let owners = serving.map(|((node, end), _)| (*node, *end)).collect();
        JournalPositions { move_epoch: ends.move_epoch, owners }
    }

    /// Makes the following parts probe their owners again, because one of them has failed.
    pub(super) fn forget_probes(&self) {
        self.serves_all.lock().retain(|_, serves_all| !*serves_all);
    }

    async fn serves(&self, node: NodeId, (keyspace, partition): KeyspacePartition) -> bool {
        let lists = &self.worker.lists;
        let known = self.serves_all.lock().get(&(node, keyspace)).copied();
        let serves_all = match known {
            Some(serves_all) => serves_all,
            None => {
                let partitions = self.partitions_of(node, keyspace);
                let serves_all = lists.probe(node, keyspace, partitions, PROBE_TIMEOUT).await;
                self.serves_all.lock().insert((node, keyspace), serves_all);
                serves_all
            }
        };
        serves_all || lists.probe(node, keyspace, vec![partition], PROBE_TIMEOUT).await
    }

    fn partitions_of(&self, node: NodeId, keyspace: KeyspaceId) -> Vec<PartitionId> {
        let owned = self.requests.iter().filter(|request| {
            request.location.0 == keyspace
                && request.journal_ends.positions.owners.contains_key(&node)
        });
        owned.map(|request| request.location.1).collect()
    }

    /// Returns the keys of `partition` that have an entry in `range` of the journal of `node`.
    pub(super) async fn changed_keys(
        &self,
        node: NodeId,
        range: JournalRange,
        partition: PartitionId,
    ) -> ChangedKeys {
        if range.after == range.through || self.is_unchanged(node, range, partition).await {
            return Ok(Vec::new());
        }
        let worker = self.worker;
        if node == worker.ownership.local_id {
            return worker.journal.changed_keys(range, partition, &worker.rate).await;
        }
        let keys = self.request(node, BackupJob::ChangedKeys { range, partition }).await;
        keys.unwrap_or(Err(FullCopyReason::OwnersUnavailable))
    }

    /// Returns false if the partition has changed, or if that is unknown.
    async fn is_unchanged(&self, node: NodeId, range: JournalRange, first: PartitionId) -> bool {
        let known = self.unchanged.lock().get(&(node, range)).map(|all| all.contains(&first));
        if let Some(is_unchanged) = known {
            return is_unchanged;
        }
        let worker = self.worker;
        let unchanged = if node == worker.ownership.local_id {
            worker.journal.unchanged_partitions(range, first, &worker.rate).await
        } else {
            let job = BackupJob::UnchangedPartitions { range, first };
            self.request(node, job).await.unwrap_or_default()
        };
        let is_unchanged = unchanged.contains(&first);
        self.unchanged.lock().insert((node, range), unchanged);
        is_unchanged
    }

    /// Runs a job that uses no destination on another node. Returns `None` if it fails.
    async fn request<T: DeserializeOwned>(&self, node: NodeId, job: BackupJob) -> Option<T> {
        let calls = &self.worker.calls;
        let body = json!(["", job]).to_string().into();
        let message = |request| Message::BackupTask(OpaqueMessage { request, body });
        let call = calls.send(node, TrafficClass::Transfer, message).ok()?;
        let reply = calls.wait_for_reply(call, JOURNAL_TIMEOUT).await;
        let Ok(Message::BackupTaskReply(reply)) = reply else { return None };
        serde_json::from_slice::<Result<T, TaskFailure>>(&reply.body).ok()?.ok()
    }
}
