//! Detects a disk that has stalled or is persistently slow, from samples of the WAL commit in
//! progress.
//!
//! A commit is *slow* if it is in progress in several consecutive samples. The detector adds up the
//! samples that fall into slow commits, and subtracts all others. The disk counts as stalled from
//! when that score reaches a threshold until it is back at zero. One hung commit and a series of
//! slow commits thus have the same effect, while an occasional slow commit has none.
//!
//! The detector counts samples instead of measuring durations. A process that is paused or starved
//! of CPU takes no samples, so it does not mistake the pause for a disk stall.
//!
//! A stalled node transfers its leaderships within five seconds. Groups with a majority of stalled
//! replicas keep their leaders. If all nodes are stalled, `/readyz` keeps returning 200, so that
//! clients can still read.

use std::time::Duration;

/// The interval at which the caller must call [`DiskStallDetector::sample`].
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The number of samples in which a commit must be in progress to count as slow. This takes 300 to
/// 400 ms, which is over ten times the sync latency of a spinning disk.
const SLOW_COMMIT_SAMPLES: u32 = 4;

/// The score at which the disk counts as stalled: two seconds, the default request timeout.
const STALL_SCORE: u32 = 20;

/// The highest score. A disk therefore recovers after at most three seconds without a slow commit.
const MAX_SCORE: u32 = 30;

/// Decides whether a disk is stalled.
#[derive(Clone, Debug, Default)]
pub struct DiskStallDetector {
    /// The commit that was in progress at the last sample.
    commit: Option<u64>,
    /// The number of samples in which that commit has been in progress.
    commit_samples: u32,
    score: u32,
    is_stalled: bool,
}

impl DiskStallDetector {
    /// Records a sample and returns whether the disk is stalled. `commit` is the sequence number of
    /// the commit in progress, or `None` if the WAL is idle.
    pub fn sample(&mut self, commit: Option<u64>) -> bool {
        // The samples of a commit are scored once it is known whether the commit is slow.
        if commit != self.commit {
            if self.commit_samples < SLOW_COMMIT_SAMPLES {
                self.score = self.score.saturating_sub(self.commit_samples);
            }
            self.commit = commit;
            self.commit_samples = 0;
        }
        if commit.is_none() {
            self.score = self.score.saturating_sub(1);
        } else {
            self.commit_samples = self.commit_samples.saturating_add(1);
            let increase = match self.commit_samples {
                ..SLOW_COMMIT_SAMPLES => 0,
                SLOW_COMMIT_SAMPLES => SLOW_COMMIT_SAMPLES,
                _ => 1,
            };
            self.score = (self.score + increase).min(MAX_SCORE);
        }
        self.is_stalled = self.score >= STALL_SCORE || (self.is_stalled && self.score > 0);
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of 1,000 samples at which the disk counts as stalled, counting from 1.
    fn first_stalled_sample(commit_at: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        let mut detector = DiskStallDetector::default();
        (1..=1000).find(|sample| detector.sample(commit_at(sample - 1)))
    }

    #[test]
    fn hung_commit_and_series_of_slow_commits_are_stalls() {
        assert_eq!(first_stalled_sample(|_| Some(7)), Some(20));
        assert_eq!(first_stalled_sample(|sample| Some(sample / 4)), Some(20));
    }

    #[test]
    fn idle_busy_and_occasionally_slow_disks_are_not_stalled() {
        assert_eq!(first_stalled_sample(|_| None), None);
        assert_eq!(first_stalled_sample(|sample| Some(sample / 3)), None);
        let slow_once_in_a_while =
            |sample| Some(if sample % 40 < 15 { sample - sample % 40 } else { sample });
        assert_eq!(first_stalled_sample(slow_once_in_a_while), None);
    }

    #[test]
    fn disk_recovers_three_seconds_after_a_stall_of_any_length() {
        let mut detector = DiskStallDetector::default();
        for _ in 0..1000 {
            detector.sample(Some(1));
        }
        assert_eq!((1..=1000).find(|_| !detector.sample(None)), Some(30));
    }
}
