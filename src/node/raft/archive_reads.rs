//! Reads compacted entries from the log archive for followers that are behind.
//!
//! A node that returns may be behind in thousands of groups. Their appends share one connection with
//! heartbeats and client requests, so a driver has one [`SendWindow`] for each node. The followers on
//! that node take turns in the order of their requests.

use std::collections::VecDeque;
use std::sync::Arc;

use coterie_core::raft::ArchiveRead;
use coterie_core::raft::entry::LogSlice;
use coterie_core::raft::window::SendWindow;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId};

use crate::raft::driver::RaftDriver;
use crate::raft::gateway::DriverEvent;
use crate::raft::host::GroupHost;

/// The reads of one driver for the followers on one node.
#[derive(Default)]
pub(super) struct ArchiveReads {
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

/// A read of the archive that has been started, and eventually its result.
pub(crate) struct ArchiveJob {
    pub(super) group: GroupId,
    /// The local replica whose entries were read.
    replica: ReplicaId,
    /// The follower's node.
    node: NodeId,
    read: ArchiveRead,
    slice: Option<LogSlice>,
}

impl ArchiveReads {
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

    fn in_flight(&self) -> usize {
        self.reading + self.unacknowledged.len()
    }
}

impl RaftDriver {
    /// Queues a read that the Raft core of `group` has requested.
    pub(super) fn queue_archive_read(&mut self, group: GroupId, read: ArchiveRead) {
        if let Some(node) = self.host.group(group).and_then(|group| group.node_of(read.to)) {
            self.archive_reads.entry(node).or_default().waiting.push_back((group, read));
        }
    }

    /// Starts as many of the queued reads as the windows allow.
    pub(super) fn start_archive_reads(&mut self) {
        let mut started = Vec::new();
        self.archive_reads.retain(|node, reads| {
            reads.release_finished_appends(&self.host);
            while reads.in_flight() < reads.window.size()
                && let Some((id, read)) = reads.waiting.pop_front()
            {
                if let Some(group) = self.host.group(id).filter(|group| group.raft.is_leader()) {
                    reads.reading += 1;
                    let replica = group.replica;
                    let node = *node;
                    started.push(ArchiveJob { group: id, replica, node, read, slice: None });
                }
            }
            reads.in_flight() > 0
        });
        for mut job in started {
            let committer = Arc::clone(&self.deps.local.committer);
            let now_ms = self.deps.local.env.wall_ms();
            self.spawn_disk_read(move |_| {
                let logs = &committer.group_logs;
                job.slice = committer.archive.read(logs, job.group, job.replica, job.read, now_ms);
                DriverEvent::ArchiveRead(Box::new(job))
            });
        }
    }

    /// Passes the result of a read to the Raft core, which sends the entries or requests a snapshot.
    pub(super) fn on_archive_read(&mut self, finished: ArchiveJob) {
        let ArchiveJob { group, replica, node, read, slice } = finished;
        if let Some(reads) = self.archive_reads.get_mut(&node) {
            reads.reading -= 1;
            reads.unacknowledged.extend(slice.as_ref().map(|slice| SentAppend {
                group,
                to: read.to,
                last: slice.last_position().index,
                sent_tick: self.host.now,
            }));
        }
        let entries = slice.as_ref().map_or(0, |slice| slice.entries.len());
        self.deps.local.metrics.group_archive_entries_read.inc_by(entries as u64);
        if let Some(group) = self.host.group_mut(group).filter(|group| group.replica == replica) {
            group.raft.on_archive_read(read, slice);
        }
    }
}
