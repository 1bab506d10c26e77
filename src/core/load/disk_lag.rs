//! Detects that a Raft leader's disk is far slower than those of its followers.
//!
//! The followers can commit an entry without the leader, but the leader responds only once its own
//! copy is durable. The detector follows one *sample* entry at a time, and compares the two delays.
//! If all disks are slow, so is the commit, and no disk lags.
//!
//! A lag is found within one slow sync. [`disk_stall`](crate::load::disk_stall) needs seconds,
//! but it does not depend on a comparison.
//!
//! While a replica's disk is slow, concurrent last-write-wins puts of one key take a second round
//! trip. If the disk is slow only now and then, some record, counter and sibling writes wait for it
//! at the start of each episode.

use std::time::Duration;

use crate::load::recent_delay::RecentDelay;
use crate::plant;
use crate::types::Moment;

/// Minimum write latency at which a disk counts as lagging.
pub const MIN_LAG: Duration = Duration::from_millis(150);

/// A disk lags if it takes this many times as long as the slowest recent commit.
const LAG_FACTOR: u32 = 4;

/// After this many lagging samples in a row, each sample is compared only with its own commit. One
/// slow commit would otherwise hide a slow disk for seconds.
const PERSISTENT_SAMPLES: u32 = 2;

/// A deadline that is noticed later than this shows that the node itself was not running.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(25);

/// How far the sample entry has progressed.
#[derive(Clone, Copy, Debug)]
pub struct SampleProgress {
    /// Whether the entry is durable on a quorum.
    pub is_committed: bool,
    /// Whether the entry is durable on this node.
    pub is_durable: bool,
}

/// Decides whether the local disk lags.
#[derive(Debug, Default)]
pub struct DiskLagDetector {
    sample: Option<Sample>,
    commit_delay: RecentDelay,
    /// The number of consecutive samples that took far longer than their own commit.
    lagging_samples: u32,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    appended_at: Moment,
    stage: Stage,
    /// The time from the append to the commit, or zero until then.
    commit_delay: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Replicating,
    /// The entry is committed, and must be durable on this node by the deadline.
    Committed(Moment),
    Overdue,
}

impl DiskLagDetector {
    /// Replaces the sample with an entry that the leader has just appended.
    pub fn start_sample(&mut self, now: Moment) {
        let stage = Stage::Replicating;
        self.sample = Some(Sample { appended_at: now, stage, commit_delay: Duration::ZERO });
    }

    /// Returns when [`DiskLagDetector::observe`] must be called even if there is no progress.
    pub fn deadline(&self) -> Option<Moment> {
        match self.sample?.stage {
            Stage::Committed(deadline) => Some(deadline),
            Stage::Replicating | Stage::Overdue => None,
        }
    }

    /// Records the progress of the sample, and returns whether the disk lags. The sample ends once
    /// it is both committed and durable.
    pub fn observe(&mut self, progress: SampleProgress, now: Moment) -> bool {
        let Some(sample) = self.sample.as_mut().filter(|_| progress.is_committed) else {
            return false;
        };
        let elapsed = now.since(sample.appended_at);
        if sample.stage == Stage::Replicating {
            sample.commit_delay = elapsed;
            self.commit_delay.record(elapsed, now);
            let is_persistent = self.lagging_samples >= PERSISTENT_SAMPLES;
            let usual = if is_persistent { elapsed } else { self.commit_delay.longest(now) };
            sample.stage = Stage::Committed(sample.appended_at + max_write_delay(usual));
        }
        if progress.is_durable {
            let has_lagged = elapsed >= max_write_delay(sample.commit_delay);
            self.lagging_samples =
                if has_lagged { self.lagging_samples.saturating_add(1) } else { 0 };
            self.sample = None;
            return false;
        }
        if let Stage::Committed(deadline) = sample.stage
            && now >= deadline
        {
            let was_running = now.since(deadline) <= MAX_TIMER_DELAY;
            sample.stage =
                if was_running { Stage::Overdue } else { Stage::Committed(now + MIN_LAG) };
        }
        sample.stage == Stage::Overdue
    }
}

fn max_write_delay(commit_delay: Duration) -> Duration {
    plant!(DiskLagIgnoresFollowers, return MIN_LAG);
    MIN_LAG.max(LAG_FACTOR * commit_delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs samples in turn, each with the milliseconds until it is committed and until it is
    /// durable. Returns how long after its append each one was reported to lag.
    fn detect(samples: &[(u64, u64)]) -> Vec<Option<u64>> {
        let mut detector = DiskLagDetector::default();
        let mut appended_at = Moment(0);
        let run = |&(commit_ms, write_ms): &(u64, u64)| {
            detector.start_sample(appended_at);
            let lags = |ms: &u64| {
                let progress =
                    SampleProgress { is_committed: *ms >= commit_ms, is_durable: *ms >= write_ms };
                detector.observe(progress, appended_at + Duration::from_millis(*ms))
            };
            let lagging: Vec<u64> = (0..=commit_ms.max(write_ms)).filter(lags).collect();
            appended_at = appended_at + Duration::from_millis(commit_ms.max(write_ms));
            lagging.first().copied()
        };
        samples.iter().map(run).collect()
    }

    #[test]
    fn disk_lags_only_if_the_followers_are_far_faster() {
        assert_eq!(detect(&[(2, 140), (2, 250)]), [None, Some(150)]);
        assert_eq!(detect(&[(250, 500), (500, 250), (250, 900)]), [None; 3]);
    }

    #[test]
    fn slow_commit_delays_the_detection_by_two_samples() {
        assert_eq!(
            detect(&[(90, 90), (2, 250), (2, 250), (2, 250)]),
            [None, None, None, Some(150)]
        );
    }

    #[test]
    fn own_pause_is_not_a_lag() {
        let mut detector = DiskLagDetector::default();
        let committed = SampleProgress { is_committed: true, is_durable: false };
        detector.start_sample(Moment(0));
        assert!(!detector.observe(committed, Moment(1000)));
        assert!(!detector.observe(committed, Moment(900_000)));
        assert_eq!(detector.deadline(), Some(Moment(900_000) + MIN_LAG));
    }
}
