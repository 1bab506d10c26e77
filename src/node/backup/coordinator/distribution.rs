//! Assigns the parts of a backup to their owners, and reassigns those that fail.
//!
//! Each member works through its share, one task at a time. After a failure, all members finish their
//! current task, and the remaining parts are assigned again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use coterie_backup::manifest::BackupPart;
use coterie_core::types::{KeyspaceId, NodeId};
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use crate::backup::BackupJob;
use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::error::{BackupError, TaskError};
use crate::backup::coordinator::manifest_size::ManifestSize;
use crate::backup::coordinator::tasks::{
    MAX_ATTEMPTS_PER_NODE, MAX_SERVICE_FAILURES, ROUND_BACKOFF,
};
use crate::backup::parts::{PartOutcome, PartRequest, WriteOptions};

/// Maximum number of parts in a task. Their requests and results take a few megabytes.
const MAX_TASK_PARTS: usize = 8192;

/// A task is offered at least this many parts, however few the previous one has completed.
const MIN_TASK_PARTS: usize = 64;

/// A part that is not written yet.
struct PendingPart {
    /// The position of the request, which keeps the parts in order.
    index: usize,
    request: PartRequest,
    /// The nodes that have failed in the current round.
    tried: BTreeSet<NodeId>,
    completed_rounds: usize,
    service_failures: usize,
    last_failure: Option<(NodeId, TaskError)>,
}

/// Writes a set of parts through the members.
pub(super) struct PartDistributor<'a> {
    coordinator: &'a BackupCoordinator<'a>,
    options: &'a WriteOptions,
    /// The size of the manifest, unless the parts only extend others and are not reported.
    manifest_size: Option<&'a Mutex<ManifestSize>>,
    has_failure: AtomicBool,
    written: Mutex<BTreeMap<usize, BackupPart>>,
}

impl<'a> PartDistributor<'a> {
    pub(super) fn new(
        coordinator: &'a BackupCoordinator<'a>,
        options: &'a WriteOptions,
        manifest_size: Option<&'a Mutex<ManifestSize>>,
    ) -> PartDistributor<'a> {
        let has_failure = AtomicBool::new(false);
        PartDistributor {
            coordinator,
            options,
            manifest_size,
            has_failure,
            written: Mutex::default(),
        }
    }

    /// Returns the parts in the order of `requests`. Those of dropped keyspaces may be missing.
    pub(super) async fn write(
        self,
        requests: Vec<PartRequest>,
    ) -> Result<Vec<BackupPart>, BackupError> {
        let worker = self.coordinator.worker;
        let to_pending = |(index, request)| PendingPart {
            index,
            request,
            tried: BTreeSet::new(),
            completed_rounds: 0,
            service_failures: 0,
            last_failure: None,
        };
        let mut pending: Vec<PendingPart> =
            requests.into_iter().enumerate().map(to_pending).collect();
        while !pending.is_empty() {
            if self.start_rounds(&mut pending)? {
                let env = &worker.ownership.env;
                env.sleep_until(env.now() + ROUND_BACKOFF).await;
            }
            self.has_failure.store(false, Ordering::Relaxed);
            let mut shares = Vec::new();
            for (node, share) in self.assign(pending)? {
                shares.push(self.write_share(node, share));
            }
            pending = try_join_all(shares).await?.into_iter().flatten().collect();
            if !pending.is_empty() {
                let state = worker.fetch_system_state().await?;
                pending.retain(|part| state.visible_keyspace(part.request.location.0).is_some());
                pending.sort_by_key(|part| part.index);
            }
        }
        Ok(self.written.into_inner().into_values().collect())
    }

    /// Starts another round for each part that all its owners have failed, and returns whether there
    /// is any. Fails if a part has no attempts left.
    fn start_rounds(&self, pending: &mut [PendingPart]) -> Result<bool, BackupError> {
        let mut has_new_round = false;
        for part in pending.iter_mut().filter(|part| !part.tried.is_empty()) {
            let (owners, _) = self.coordinator.tasks.owners_and_leader(part.request.location);
            if owners.iter().all(|node| part.tried.contains(node)) {
                part.tried.clear();
                part.completed_rounds += 1;
                has_new_round = true;
            }
            if part.completed_rounds == MAX_ATTEMPTS_PER_NODE
                || part.service_failures == MAX_SERVICE_FAILURES
            {
                return Err(self.error_of(part));
            }
        }
        Ok(has_new_round)
    }

    /// Divides the parts among the owners that have not failed them in this round.
    fn assign(
        &self,
        pending: Vec<PendingPart>,
    ) -> Result<BTreeMap<NodeId, Vec<PendingPart>>, BackupError> {
        let reachable = self.coordinator.tasks.reachable_members();
        let mut shares = BTreeMap::<NodeId, Vec<PendingPart>>::new();
        for part in pending {
            let (owners, leader) = self.coordinator.tasks.owners_and_leader(part.request.location);
            let node = owners.into_iter().min_by_key(|node| {
                let load = shares.get(node).map_or(0, Vec::len);
                (part.tried.contains(node), !reachable.contains(node), Some(*node) != leader, load)
            });
            shares.entry(node.ok_or_else(|| self.error_of(&part))?).or_default().push(part);
        }
        Ok(shares)
    }

    /// Sends tasks to `node` until its share is written or any member has a failure. Returns the
    /// parts that remain.
    async fn write_share(
        &self,
        node: NodeId,
        mut share: Vec<PendingPart>,
    ) -> Result<Vec<PendingPart>, BackupError> {
        let mut failed = Vec::new();
        let mut max_parts = MAX_TASK_PARTS;
        while !share.is_empty() {
            let rest = share.split_off(max_parts.min(share.len()));
            let parts = share.iter().map(|part| part.request.clone()).collect();
            let job = BackupJob::WriteParts { options: self.options.clone(), parts };
            let outcomes =
                self.coordinator.tasks.try_task_on_node::<Vec<PartOutcome>>(node, &job).await;
            let outcomes = match outcomes {
                Ok(outcomes) => outcomes,
                Err(error) => {
                    self.has_failure.store(true, Ordering::Relaxed);
                    share.extend(rest);
                    share
                        .iter_mut()
                        .for_each(|part| self.record_failure(part, node, error.clone()));
                    break;
                }
            };
            let offered = share.len();
            let mut outcomes = outcomes.into_iter();
            for mut part in std::mem::take(&mut share) {
                let outcome = outcomes.next().unwrap_or(PartOutcome::Skipped);
                if matches!(outcome, PartOutcome::Failed(_)) {
                    self.has_failure.store(true, Ordering::Relaxed);
                }
                match outcome {
                    PartOutcome::Written(written) => self.record_written(&part, *written),
                    PartOutcome::Skipped => share.push(part),
                    PartOutcome::Misdirected(failure) | PartOutcome::Failed(failure) => {
                        self.record_failure(&mut part, node, TaskError::Failed(failure));
                        failed.push(part);
                    }
                }
            }
            // A task that ends after a few large parts need not receive thousands of others.
            max_parts = (4 * (offered - share.len())).clamp(MIN_TASK_PARTS, MAX_TASK_PARTS);
            share.extend(rest);
            self.check_manifest_size().await?;
            if self.has_failure.load(Ordering::Relaxed) {
                break;
            }
        }
        failed.extend(share);
        Ok(failed)
    }

    fn record_written(&self, pending: &PendingPart, part: BackupPart) {
        self.report(pending.request.location.0, &part);
        self.written.lock().insert(pending.index, part);
    }

    /// Counts a part that was written or reused.
    pub(super) fn report(&self, keyspace: KeyspaceId, part: &BackupPart) {
        if let Some(size) = self.manifest_size {
            self.coordinator.record_parts_done(1, part.rows, part.stored_bytes());
            size.lock().record_part(keyspace, part);
        }
    }

    fn record_failure(&self, part: &mut PendingPart, node: NodeId, error: TaskError) {
        // A shard's leader is tried first, and its followers only refer to it.
        let is_follower = !part.tried.is_empty()
            && self.coordinator.tasks.owners_and_leader(part.request.location).1.is_some();
        part.tried.insert(node);
        part.service_failures += usize::from(error.is_service_failure());
        if !is_follower || error.is_service_failure() {
            part.last_failure = Some((node, error));
        }
    }

    /// Fails if the parts that are written show that the manifest cannot fit.
    async fn check_manifest_size(&self) -> Result<(), BackupError> {
        let Some(size) = self.manifest_size else { return Ok(()) };
        if size.lock().is_within_limit() {
            return Ok(());
        }
        let state = self.coordinator.worker.fetch_system_state().await?;
        size.lock().check(&state)
    }

    fn error_of(&self, part: &PendingPart) -> BackupError {
        let cause = Box::new(match part.last_failure.clone() {
            Some((node, cause)) => {
                BackupError::Task { node: self.coordinator.tasks.node_name(node), cause }
            }
            None => BackupError::NoReachableNode,
        });
        let keyspace = part.request.keyspace.clone();
        let (id, partition) = part.request.location;
        match self.coordinator.worker.ownership.topology.load().placement(id) {
            Some(_) => BackupError::Partition { keyspace, partition: partition.0, cause },
            None => BackupError::Shard { keyspace, shard: partition.0, cause },
        }
    }
}
