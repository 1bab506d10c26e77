//! On-disk storage for hinted handoff, with one queue per target node and [kind](HintKind) (Dynamo
//! paper, section 4.6).
//!
//! A hint is appended in memory, written by [`HintLog::flush`], read in order, and discarded once
//! it is acknowledged. A segment file is deleted when all its hints are acknowledged.
//!
//! Except in a sloppy quorum, hints only help a returning node catch up sooner.
//! Corruption of the hint log therefore does not stop the local node. The readable part of a
//! segment is kept, and the rest is discarded, logged and reported. Acknowledgments are not
//! persisted, so a partly delivered segment is delivered again after a restart, which is harmless.
//!
//! Appending and reading statistics never block on disk I/O. All other operations may block, so
//! they must run on a thread where blocking is allowed. Unflushed hints accumulate in memory if
//! flushes fail, for example on a full disk. The caller bounds that memory by checking
//! [`HintLog::buffered_bytes`] before it appends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coterie_core::types::{NodeId, WriteRows};
use parking_lot::RwLock;

use crate::files::Files;

pub(crate) mod entry;
mod recovery;
mod target;
#[cfg(test)]
mod tests;

use entry::{HINTS_DIR, QUARANTINE_SUFFIX};
pub use entry::{Hint, HintKind, HintLogError, HintQueueId};
use target::{HintSegment, TargetHintQueue};

/// The number and size of the hints stored for one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetHintStats {
    /// The node that the hints are for.
    pub target: NodeId,
    /// The size of the segment files plus the unflushed hints.
    pub bytes: u64,
    /// The number of unacknowledged hints.
    pub hints: u64,
}

/// The corruption found while opening the hint log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintRecoveryReport {
    /// The number of bytes truncated because of torn writes.
    pub truncated_bytes: u64,
    /// The names of the segments that lost hints to corruption. Segments without any readable hint
    /// were renamed to `*.damaged`.
    pub corrupt_segments: Vec<String>,
}

/// The hints that a node stores for all targets.
pub struct HintLog {
    shared: Arc<HintLogSharedState>,
    queues: RwLock<BTreeMap<HintQueueId, Arc<TargetHintQueue>>>,
}

impl HintLog {
    /// Opens the hint log in a data directory.
    ///
    /// A new segment holds at most `max_segment_bytes`, excluding encryption overhead, but always
    /// at least one hint.
    ///
    /// # Errors
    /// Returns `HintLogError::UnknownFormat` or `HintLogError::Io`. Corruption is reported in the
    /// [`HintRecoveryReport`] instead.
    pub fn open(
        files: Arc<dyn Files>,
        max_segment_bytes: u64,
    ) -> Result<(HintLog, HintRecoveryReport), HintLogError> {
        let shared = Arc::new(HintLogSharedState {
            files,
            max_segment_bytes,
            buffered_bytes: AtomicUsize::new(0),
        });
        let (segments, report) = recovery::recover_all_segments(shared.files.as_ref())?;
        let queues = segments.into_iter().map(|(id, recovered)| {
            (id, Arc::new(TargetHintQueue::new(id, Arc::clone(&shared), recovered)))
        });
        let queues = RwLock::new(queues.collect());
        Ok((HintLog { shared, queues }, report))
    }

    /// Queues a hint in memory and returns its sequence number. The hint is not durable until
    /// [`HintLog::flush`] succeeds.
    pub fn append(
        &self,
        queue: HintQueueId,
        rows: impl Into<WriteRows>,
        created_wall_ms: u64,
    ) -> u64 {
        let rows = rows.into();
        if let Some(log) = self.find_queue(queue) {
            return log.append(rows, created_wall_ms);
        }
        let mut queues = self.queues.write();
        let new = || Arc::new(TargetHintQueue::new(queue, Arc::clone(&self.shared), Vec::new()));
        queues.entry(queue).or_insert_with(new).append(rows, created_wall_ms)
    }

    /// Writes and syncs all buffered hints.
    ///
    /// On success, every appended hint is durable, unless another flush has failed since that hint
    /// was appended.
    ///
    /// # Errors
    /// If the hints for one target node cannot be written, the hints for the other nodes are still
    /// flushed, and then the first error is returned. Hints that could not be written stay in
    /// memory for the next flush.
    pub fn flush(&self) -> Result<(), HintLogError> {
        let mut result = Ok(());
        for log in self.target_queues() {
            result = result.and(log.flush());
        }
        result
    }

    /// Returns the total size of the unflushed hints of all targets.
    pub fn buffered_bytes(&self) -> usize {
        self.shared.buffered_bytes.load(Ordering::Relaxed)
    }

    /// Returns the oldest unacknowledged hints with a sequence number greater than `after`, in
    /// order.
    ///
    /// Unflushed hints are included. The batch has an encoded size of at most `max_bytes`, but
    /// contains at least one hint if there is any.
    ///
    /// # Errors
    /// Returns `HintLogError::Io`. Corrupt hints are logged and skipped.
    pub fn read(
        &self,
        queue: HintQueueId,
        after: u64,
        max_bytes: usize,
    ) -> Result<Vec<Hint>, HintLogError> {
        self.find_queue(queue).map_or(Ok(Vec::new()), |log| log.read(after, max_bytes))
    }

    /// Discards the hints up to and including `through`, and deletes segments that have no hints
    /// left.
    ///
    /// # Errors
    /// Returns `HintLogError::Io` if a file could not be deleted. Its hints reappear after a
    /// restart.
    pub fn acknowledge(&self, queue: HintQueueId, through: u64) -> Result<(), HintLogError> {
        self.find_queue(queue).map_or(Ok(()), |log| log.acknowledge(through))
    }

    /// Deletes the oldest segments until `bytes` have been freed, and returns the number of hints in
    /// them, by queue. Fallback hints are deleted only if they were created before
    /// `expired_before_ms`.
    ///
    /// # Errors
    /// Returns `HintLogError::Io` if a file could not be deleted.
    pub fn release_space(
        &self,
        bytes: u64,
        expired_before_ms: u64,
    ) -> Result<BTreeMap<HintQueueId, u64>, HintLogError> {
        let is_expendable = |segment: &HintSegment| {
            segment.id.queue().kind == HintKind::Spare || segment.newest_ms < expired_before_ms
        };
        let queues = self.target_queues();
        let mut freed_bytes = 0;
        let mut hints = BTreeMap::<HintQueueId, u64>::new();
        while freed_bytes < bytes {
            let segments = queues.iter().filter_map(|queue| queue.oldest_segment());
            let oldest = segments.filter(is_expendable).min_by_key(|segment| segment.newest_ms);
            let Some(segment) = oldest else { break };
            self.acknowledge(segment.id.queue(), segment.last)?;
            freed_bytes += segment.bytes;
            *hints.entry(segment.id.queue()).or_default() += segment.last + 1 - segment.first;
        }
        Ok(hints)
    }

    /// Returns the queues that have unacknowledged hints.
    pub fn pending_queues(&self) -> Vec<HintQueueId> {
        let queues = self.queues.read();
        queues.iter().filter(|(_, log)| log.stats().hints > 0).map(|(id, _)| *id).collect()
    }

    /// Returns the number of unacknowledged fallback hints for all targets.
    pub fn fallback_hint_count(&self) -> u64 {
        let queues = self.queues.read();
        let fallback = queues.iter().filter(|(id, _)| id.kind == HintKind::Fallback);
        fallback.map(|(_, log)| log.stats().hints).sum()
    }

    /// Returns the number and size of the stored hints for each node that has unacknowledged hints.
    pub fn stats_by_target(&self) -> Vec<TargetHintStats> {
        let mut totals: Vec<TargetHintStats> = Vec::new();
        for stats in self.queues.read().values().map(|log| log.stats()) {
            match totals.last_mut() {
                Some(total) if total.target == stats.target => {
                    total.bytes += stats.bytes;
                    total.hints += stats.hints;
                }
                _ => totals.push(stats),
            }
        }
        totals.retain(|total| total.hints > 0);
        totals
    }

    /// Returns the total size of the hints stored for `target`.
    pub fn bytes_for_target(&self, target: NodeId) -> u64 {
        [HintKind::Fallback, HintKind::Spare]
            .into_iter()
            .filter_map(|kind| self.find_queue(HintQueueId { target, kind }))
            .map(|log| log.stats().bytes)
            .sum()
    }

    /// Returns whether any hint is stored on disk in plaintext.
    pub fn has_plaintext(&self) -> bool {
        self.target_queues().iter().any(|log| log.has_plaintext())
    }

    /// Deletes the corrupt segments that were set aside (quarantined) for inspection. They must be
    /// deleted when the data is to be encrypted, because they may contain plaintext hints. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    /// Returns `HintLogError::Io` if some of them could not be deleted.
    pub fn remove_quarantined(&self) -> Result<(), HintLogError> {
        let files = &self.shared.files;
        let list_error = HintLogError::map_io_error("list the directory of", HINTS_DIR.to_owned());
        for name in files.list(HINTS_DIR).map_err(list_error)? {
            if name.ends_with(QUARANTINE_SUFFIX) {
                tracing::warn!(name, "deleting a quarantined hint segment");
                let removed = files.remove(&format!("{HINTS_DIR}/{name}"));
                let removed = removed.and_then(|()| files.sync_dir(HINTS_DIR));
                removed.map_err(HintLogError::map_io_error("remove", name))?;
            }
        }
        Ok(())
    }

    fn find_queue(&self, queue: HintQueueId) -> Option<Arc<TargetHintQueue>> {
        self.queues.read().get(&queue).cloned()
    }

    fn target_queues(&self) -> Vec<Arc<TargetHintQueue>> {
        self.queues.read().values().cloned().collect()
    }
}

/// State shared by the hint queues of all target nodes.
struct HintLogSharedState {
    files: Arc<dyn Files>,
    max_segment_bytes: u64,
    buffered_bytes: AtomicUsize,
}
