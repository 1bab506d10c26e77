//! Reads compacted entries from the log archive for followers that are behind.

use std::sync::Arc;

use coterie_core::raft::ArchiveRead;
use coterie_core::types::GroupId;

use crate::raft::archive_reads::ArchiveJob;
use crate::raft::driver::RaftDriver;
use crate::raft::gateway::DriverEvent;

impl RaftDriver {
    /// Queues a read that the Raft core of `group` has requested.
    pub(super) fn queue_archive_read(&mut self, group: GroupId, read: ArchiveRead) {
        if let Some(node) = self.host.group(group).and_then(|group| group.node_of(read.to)) {
            self.archive_reads.entry(node).or_default().push(group, read);
        }
    }

    /// Starts as many of the queued reads as the windows allow.
    pub(super) fn start_archive_reads(&mut self) {
        let mut jobs = Vec::new();
        self.archive_reads.retain(|node, reads| {
            reads.start_jobs(&self.host, *node, &mut jobs);
            reads.in_flight() > 0
        });
        for mut job in jobs {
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
    pub(super) fn on_archive_read(&mut self, job: ArchiveJob) {
        if let Some(reads) = self.archive_reads.get_mut(&job.node) {
            reads.on_job_finished(&job, self.host.now);
        }
        let ArchiveJob { group, replica, read, slice, .. } = job;
        let entries = slice.as_ref().map_or(0, |slice| slice.entries.len());
        self.deps.local.metrics.group_archive_entries_read.inc_by(entries as u64);
        if let Some(group) = self.host.group_mut(group).filter(|group| group.replica == replica) {
            group.raft.on_archive_read(read, slice);
        }
    }
}
