//! Decides whether a group commit waits for more writes.
//!
//! See `docs/internals/storage.md`.
//!
//! A short wait saves WAL syncs, but only if enough writers exist to fill the batch. The write rate
//! does not reveal that: a few clients can write quickly, yet they send nothing while they wait for
//! their acknowledgments. A commit therefore waits only if a full batch of writes was pending at
//! the end of the previous commit, either in that commit or queued behind it.
//!
//! A write of many rows counts once, because it has one writer. That writer's next request, such as
//! the next wave of a Redis pipeline, would otherwise wait for writers that do not exist.

use std::time::Duration;

use coterie_core::types::Moment;

/// A WAL commit stops waiting for more writes once this many are queued. A larger batch would save
/// few syncs, and waiting adds latency to every write.
pub(crate) const TARGET_BATCH_WRITES: usize = 12;

/// How long after the start of a commit the next one stops waiting. A disk whose syncs take longer
/// than this needs no wait, because the next batch fills during the sync.
const MAX_COMMIT_INTERVAL: Duration = Duration::from_millis(2);

/// Tracks the start of the last commit, and how many writes were concurrent with it.
#[derive(Debug, Default)]
pub(crate) struct GroupCommitPacer {
    last_commit: Moment,
    /// The writes in the last commit, plus those that were queued when it finished. None of them
    /// had been acknowledged, so this is a lower bound on the concurrency of the writers.
    concurrent_writes: usize,
}

impl GroupCommitPacer {
    /// Records the start of a commit with `writes` writes.
    pub(crate) fn on_commit_started(&mut self, writes: usize, now: Moment) {
        self.last_commit = now;
        self.concurrent_writes = writes;
    }

    /// Records that `queued` writes were waiting when the commit finished.
    ///
    /// Call this before acknowledging the commit's writes. Otherwise a writer that has already sent
    /// its next write would be counted twice.
    pub(crate) fn on_commit_finished(&mut self, queued: usize) {
        self.concurrent_writes += queued;
    }

    /// Returns the time until which the next commit may wait for more writes, or `None` if it must
    /// start now.
    pub(crate) fn next_commit_deadline(&self, now: Moment) -> Option<Moment> {
        let deadline = self.last_commit + MAX_COMMIT_INTERVAL;
        (self.concurrent_writes >= TARGET_BATCH_WRITES && now < deadline).then_some(deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a commit that starts at `now`, and returns the deadline of the next one.
    fn commit(
        pacer: &mut GroupCommitPacer,
        writes: usize,
        queued: usize,
        now: Moment,
    ) -> Option<Moment> {
        pacer.on_commit_started(writes, now);
        pacer.on_commit_finished(queued);
        pacer.next_commit_deadline(now)
    }

    #[test]
    fn writers_that_cannot_fill_a_batch_never_wait_at_any_rate() {
        let mut pacer = GroupCommitPacer::default();
        let writers = TARGET_BATCH_WRITES - 1;
        for round in 0..1000 {
            let writes = 1 + round % writers;
            let now = Moment(100 * round as u64);
            assert_eq!(commit(&mut pacer, writes, writers - writes, now), None, "{round}");
        }
    }

    #[test]
    fn commits_wait_until_a_wait_fails_to_fill_the_batch() {
        let mut pacer = GroupCommitPacer::default();
        assert_eq!(commit(&mut pacer, 5, 7, Moment(1_000)), Some(Moment(3_000)));
        assert_eq!(commit(&mut pacer, 12, 0, Moment(2_000)), Some(Moment(4_000)));
        assert_eq!(commit(&mut pacer, 8, 0, Moment(4_000)), None);
    }

    #[test]
    fn commit_does_not_wait_after_an_idle_period() {
        let mut pacer = GroupCommitPacer::default();
        commit(&mut pacer, 1_000, 0, Moment(20_000));
        assert_eq!(pacer.next_commit_deadline(Moment(21_999)), Some(Moment(22_000)));
        assert_eq!(pacer.next_commit_deadline(Moment(22_000)), None);
    }
}
