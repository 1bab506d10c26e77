//! Drives [`DiskLagDetector`] with entries of the groups that one driver leads.

use std::sync::Arc;

use coterie_core::load::disk_lag::{DiskLagDetector, SampleProgress};
use coterie_core::types::{GroupId, LogIndex, Moment};

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;

/// With fewer voters, no entry is committed without the leader.
const MIN_VOTERS: usize = 3;

/// Finds the groups whose clients wait only for this node's disk.
pub(crate) struct DiskLagMonitor {
    deps: Arc<RaftDriverDependencies>,
    detector: DiskLagDetector,
    /// The entry that the detector follows.
    sample: Option<(GroupId, LogIndex)>,
}

impl DiskLagMonitor {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> DiskLagMonitor {
        DiskLagMonitor {
            deps: Arc::clone(deps),
            detector: DiskLagDetector::default(),
            sample: None,
        }
    }

    /// Returns when [`DiskLagMonitor::delayed_groups`] must be called at the latest.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.sample.and(self.detector.deadline())
    }

    /// Returns the groups that should get another leader, because the local disk lags. Call this
    /// after the driver has handled its events, and before it submits the next batch.
    pub(crate) fn delayed_groups(&mut self, host: &GroupHost) -> Vec<GroupId> {
        if self.sample.is_none() && writing_groups(host).next().is_none() {
            return Vec::new();
        }
        let now = self.deps.local.env.now();
        if !self.observe_sample(host, now) {
            self.start_sample(host, now);
            return Vec::new();
        }
        let delayed = writing_groups(host).filter(|group| group.raft.is_waiting_for_own_disk());
        delayed.map(|group| group.id).collect()
    }

    /// Returns whether the sample is overdue, and ends it if it can make no more progress.
    fn observe_sample(&mut self, host: &GroupHost, now: Moment) -> bool {
        let Some((id, index)) = self.sample.take() else { return false };
        let Some(group) = host.group(id) else { return false };
        let is_committed = group.raft.commit_index() >= index;
        let is_durable = group.raft.log().last_durable_index() >= index;
        let is_pending = if is_committed { !is_durable } else { group.raft.is_leader() };
        self.sample = is_pending.then_some((id, index));
        self.detector.observe(SampleProgress { is_committed, is_durable }, now)
    }

    fn start_sample(&mut self, host: &GroupHost, now: Moment) {
        let is_suitable = |group: &&GroupReplica| {
            group.raft.is_leader() && group.raft.log().membership().voters.len() >= MIN_VOTERS
        };
        if self.sample.is_none()
            && let Some(group) = writing_groups(host).find(is_suitable)
        {
            self.sample = Some((group.id, group.raft.log().last_index()));
            self.detector.start_sample(now);
        }
    }
}

/// Returns the groups that wait for the WAL. A group may appear twice.
fn writing_groups(host: &GroupHost) -> impl Iterator<Item = &GroupReplica> {
    let in_flight = host.in_flight.iter().flat_map(|batch| &batch.writers).map(|(id, _)| id);
    host.waiting_writers.iter().chain(in_flight).filter_map(|id| host.group(*id))
}
