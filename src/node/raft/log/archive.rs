//! Reads compacted entries from the log archive for followers that are behind.
//!
//! A node that returns may be behind in thousands of groups. Their appends share one connection with
//! heartbeats and client requests, so a driver has one [`SendWindow`] for each node. The followers on
//! that node take turns in the order of their requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use coterie_core::raft::ArchiveRead;
use coterie_core::raft::window::SendWindow;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::{ArchiveJob, DriverEvent};
use crate::raft::host::GroupHost;

/// The reads of one driver for the followers on one node.
#[derive(Default)]
struct ArchiveReads {
    /// The reads that wait for the window. The Raft core has at most one for each follower.
    waiting: VecDeque<(GroupId, ArchiveRead)>,
    /// The number of reads in progress.
    reading: usize,
    unacknowledged: Vec<SentAppend>,
    window: SendWindow,
}

/// An append with entries from the archive.
struct SentAppend {
    group: GroupId,
    to: ReplicaId,
    last: LogIndex,
    sent_tick: u64,
}

impl ArchiveReads {
    /// Adds as many queued reads to `jobs` as the window allows. `node` is the followers' node.
    fn start_jobs(&mut self, host: &GroupHost, node: NodeId, jobs: &mut Vec<ArchiveJob>) {
        self.release_finished_appends(host);
        while self.in_flight() < self.window.size()
            && let Some((id, read)) = self.waiting.pop_front()
        {
            if let Some(group) = host.group(id).filter(|group| group.raft.is_leader()) {
                self.reading += 1;
                let replica = group.replica;
                jobs.push(ArchiveJob { group: id, replica, node, read, slice: None });
            }
        }
    }

    /// Records that a read has completed, and that its entries are sent at tick `now`.
    fn on_job_finished(&mut self, job: &ArchiveJob, now: u64) {
        self.reading -= 1;
        self.unacknowledged.extend(job.slice.as_ref().map(|slice| SentAppend {
            group: job.group,
            to: job.read.to,
            last: slice.last_position().index,
            sent_tick: now,
        }));
    }

    /// Frees the window of the appends that have been acknowledged or lost.
    fn release_finished_appends(&mut self, host: &GroupHost) {
        let window = &mut self.window;
        self.unacknowledged.retain(|sent| {
            let Some(group) = host.group(sent.group) else { return false };
            let follower = group.raft.follower_progress().find(|(id, _)| *id == sent.to);
            let Some((_, follower)) = follower else { return false };
            let elapsed = host.now.saturating_sub(sent.sent_tick);
            if follower.matched >= sent.last {
                window.on_acknowledged(elapsed);
                return false;
            }
            if elapsed >= window.timeout_ticks() {
                window.on_loss();
                return false;
            }
            follower.has_appends_in_flight()
        });
    }

    /// Returns the number of reads in progress and unacknowledged appends.
    fn in_flight(&self) -> usize {
        self.reading + self.unacknowledged.len()
    }
}

/// Runs the archive reads of one driver.
pub(crate) struct ArchiveReader {
    deps: Arc<RaftDriverDependencies>,
    /// The archive reads, keyed by the node that hosts the followers that need the entries.
    by_node: BTreeMap<NodeId, ArchiveReads>,
}

impl ArchiveReader {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> ArchiveReader {
        ArchiveReader { deps: Arc::clone(deps), by_node: BTreeMap::new() }
    }

    /// Queues a read that the Raft core of `group` has requested.
    pub(crate) fn queue_read(&mut self, host: &GroupHost, group: GroupId, read: ArchiveRead) {
        if let Some(node) = host.group(group).and_then(|group| group.node_of(read.to)) {
            self.by_node.entry(node).or_default().waiting.push_back((group, read));
        }
    }

    /// Starts as many of the queued reads as the windows allow.
    pub(crate) fn start_reads(&mut self, host: &GroupHost) {
        let mut jobs = Vec::new();
        self.by_node.retain(|node, reads| {
            reads.start_jobs(host, *node, &mut jobs);
            reads.in_flight() > 0
        });
        for mut job in jobs {
            let committer = Arc::clone(&self.deps.local.committer);
            let now_ms = self.deps.local.env.wall_ms();
            self.deps.spawn_disk_read(move |_| {
                let logs = &committer.group_logs;
                job.slice = committer.archive.read(logs, job.group, job.replica, job.read, now_ms);
                DriverEvent::ArchiveRead(Box::new(job))
            });
        }
    }

    /// Passes the result of a read to the Raft core, which sends the entries or requests a snapshot.
    pub(crate) fn on_read_finished(&mut self, host: &mut GroupHost, job: ArchiveJob) {
        if let Some(reads) = self.by_node.get_mut(&job.node) {
            reads.on_job_finished(&job, host.now);
        }
        let ArchiveJob { group, replica, read, slice, .. } = job;
        let entries = slice.as_ref().map_or(0, |slice| slice.entries.len());
        self.deps.local.metrics.group_archive_entries_read.inc_by(entries as u64);
        if let Some(group) = host.group_mut(group).filter(|group| group.replica == replica) {
            group.raft.on_archive_read(read, slice);
        }
    }
}
