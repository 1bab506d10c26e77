//! Decides when the tombstones of a strong keyspace's shard are removed.
//!
//! Replication does not need tombstones, because a Raft group has one order of writes and a
//! snapshot replaces a replica's rows. They serve only those who ask what has changed since an
//! earlier revision: incremental backups, and conditions such as that of the Redis `WATCH` command.
//!
//! Each group has a replicated *watermark* ([`TombstoneState`]). A tombstone at or below the
//! watermark is equivalent to no row at all. Each replica can therefore delete such tombstones from
//! its store whenever it likes, and all replicas still apply commands identically. The leader
//! raises the watermark with a command, when [`WatermarkScheduler`] says so.
//!
//! A group without new tombstones proposes nothing.
//!
//! See `docs/internals/tombstones.md`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::codec::codec_structs;
use crate::plant;
use crate::types::{KeyspaceId, Moment, Revision, Row, RowData};

/// The maximum number of holds in a group. The oldest hold is evicted first.
const MAX_HOLDS: usize = 16;

/// The holder of a hold that retains nothing, and has the [loss ID](TombstoneState::loss_id) in
/// place of its time. It is above every revision, so it is never released or evicted.
const LOSS_HOLDER: u64 = 0;

/// While keys are being deleted, the watermark rises this many times per retention period.
const STEPS_PER_RETENTION: u32 = 4;

/// The replicated state that determines which tombstones of a group still count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TombstoneState {
    /// Tombstones at or below this revision may have been removed. It never decreases.
    pub watermark: Revision,
    /// The revision of the latest tombstone of a user key or element. The watermark never exceeds
    /// it.
    pub(super) newest: Revision,
    /// The holds by holder, which is a hash of a backup destination.
    holds: BTreeMap<u64, TombstoneHold>,
}

/// A request to keep the tombstones that the next incremental backup needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TombstoneHold {
    /// The tombstones above this revision are to be kept.
    above: Revision,
    /// The group's time when the hold was placed, in Unix milliseconds.
    placed_ms: u64,
}

codec_structs! {
    TombstoneState { watermark, newest, holds }
    TombstoneHold { above, placed_ms }
}

impl TombstoneState {
    /// Returns whether `record` is a tombstone that must be treated as if it had been removed.
    pub fn is_removed(&self, record: &RowData) -> bool {
        record.value.is_none() && record.version <= self.watermark.into()
    }

    /// Returns whether the group may have tombstones above its watermark.
    pub fn has_retained_tombstones(&self) -> bool {
        self.newest > self.watermark
    }

    /// Records the rows that the entry with this `revision` wrote.
    pub(super) fn on_applied(&mut self, revision: Revision, rows: &[Row]) {
        let is_user_tombstone =
            |row: &Row| row.keyspace != KeyspaceId::SESSIONS && row.record.value.is_none();
        if rows.iter().any(is_user_tombstone) {
            self.newest = revision;
        }
    }

    /// Raises the watermark to `watermark`, but not above the latest tombstone. A higher watermark
    /// would free nothing, and would only make more conditions fail.
    pub(super) fn raise_watermark(&mut self, watermark: Revision) {
        self.watermark = self.watermark.max(watermark.min(self.newest));
        self.holds.retain(|_, hold| hold.above >= self.watermark);
    }

    /// Treats lost rows as if they had been deleted at `revision`, and their tombstones removed.
    pub(super) fn record_loss(&mut self, revision: Revision) {
        self.newest = revision;
        self.raise_watermark(revision);
    }

    /// Identifies the latest accepted loss in the history of these rows, if there was any.
    ///
    /// Unlike the rest of the state, it spreads only with snapshots, as the loss itself does. It
    /// must therefore not affect the outcome of any command.
    pub fn loss_id(&self) -> Option<u64> {
        self.holds.get(&LOSS_HOLDER).map(|hold| hold.placed_ms)
    }

    pub(super) fn set_loss_id(&mut self, id: u64) {
        self.holds.insert(LOSS_HOLDER, TombstoneHold { above: Revision(u64::MAX), placed_ms: id });
    }

    /// Replaces the hold of `holder`. `time_ms` is the group's time.
    pub(super) fn place_hold(&mut self, holder: u64, above: Revision, time_ms: u64) {
        self.holds.remove(&holder);
        if above < self.watermark {
            return;
        }
        if self.holds.range(LOSS_HOLDER + 1..).count() >= MAX_HOLDS
            && let Some((&oldest, _)) = self.holds.iter().min_by_key(|(_, hold)| hold.above)
        {
            self.holds.remove(&oldest);
        }
        self.holds.insert(holder, TombstoneHold { above, placed_ms: time_ms });
    }

    /// Returns the highest watermark that the holds allow at `now_ms`, or `None` if none is active.
    fn hold_limit(&self, now_ms: u64, max_age: Duration) -> Option<Revision> {
        plant!(BackupHoldIgnored, return None);
        // A hold that a wrong clock dated far in the future must not last until then.
        let is_active = |hold: &&TombstoneHold| {
            Duration::from_millis(now_ms.abs_diff(hold.placed_ms)) < max_age
        };
        self.holds.values().filter(is_active).map(|hold| hold.above).min()
    }
}

/// How long a leader keeps tombstones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TombstoneRetention {
    /// The minimum age at which a tombstone is removed.
    pub min_age: Duration,
    /// How long after a backup the newer tombstones are kept for the next incremental backup.
    pub after_backup: Duration,
}

/// Determines how far a group's watermark may rise.
///
/// The age of a tombstone is measured with the monotonic clock, from when the replica first noticed
/// it. Revisions are no measure of age, because they stay in the future after a wrong clock has
/// been corrected. Every replica runs a scheduler, so that a leader change does not restart the
/// wait.
#[derive(Debug, Default)]
pub struct WatermarkScheduler {
    /// Times at which all tombstones up to a revision already existed, oldest first.
    samples: VecDeque<(Moment, Revision)>,
}

impl WatermarkScheduler {
    /// Observes the group's state, and returns the watermark that its leader should propose, if
    /// any. `now_ms` is the Unix time. Must be called periodically.
    pub fn poll(
        &mut self,
        state: &TombstoneState,
        retention: TombstoneRetention,
        now: Moment,
        now_ms: u64,
    ) -> Option<Revision> {
        // A sample is above the latest tombstone if a snapshot has replaced the state.
        self.samples.retain(|(_, newest)| state.watermark < *newest && *newest <= state.newest);
        let step = retention.min_age / STEPS_PER_RETENTION;
        let is_sample_due =
            |(at, newest): &(Moment, Revision)| *newest < state.newest && now.since(*at) >= step;
        if state.has_retained_tombstones() && self.samples.back().is_none_or(is_sample_due) {
            self.samples.push_back((now, state.newest));
        }
        // Of the samples that are old enough, only the latest matters. Discarding the others bounds
        // the queue while a hold keeps the watermark from rising.
        let is_old = |(at, _): &&(Moment, Revision)| now.since(*at) >= retention.min_age;
        while self.samples.get(1).filter(is_old).is_some() {
            self.samples.pop_front();
        }
        let (_, removable) = *self.samples.front().filter(is_old)?;
        let limit = state.hold_limit(now_ms, retention.after_backup);
        let watermark = limit.map_or(removable, |limit| limit.min(removable));
        (watermark > state.watermark).then_some(watermark)
    }
}

/// A partition is scanned without delay once it has one tombstone for this many rows.
const ROWS_PER_TOMBSTONE: u64 = 8;

/// With fewer tombstones, two scans of a partition are this far apart for each of its rows.
const SPARSE_DELAY_PER_ROW: Duration = Duration::from_millis(100);

/// The upper bound on the time between two scans of a partition that has removable tombstones.
const MAX_SPARSE_DELAY: Duration = Duration::from_secs(24 * 3600);

/// Returns whether a replica should scan a partition to delete its `tombstones`. The previous scan
/// ended `elapsed` ago and left `rows` rows.
///
/// A scan reads every row, so it waits until it can free a fair share of them. Its cost per
/// tombstone is then constant. A few tombstones in a large partition are deleted much later.
pub fn is_sweep_worthwhile(tombstones: u64, rows: u64, elapsed: Duration) -> bool {
    let delay = SPARSE_DELAY_PER_ROW.saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX));
    tombstones.saturating_mul(ROWS_PER_TOMBSTONE) >= rows || elapsed >= delay.min(MAX_SPARSE_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Codec, Reader, encode_to_vec};
    use crate::types::Key;

    const RETENTION: TombstoneRetention = TombstoneRetention {
        min_age: Duration::from_secs(60),
        after_backup: Duration::from_secs(1000),
    };

    /// The replicated state of a group and the scheduler of its leader. The revision of an entry
    /// is the second in which it is applied.
    #[derive(Default)]
    struct Leader {
        state: TombstoneState,
        scheduler: WatermarkScheduler,
    }

    impl Leader {
        fn delete(&mut self, second: u64) {
            let record = RowData::new(Revision(second).into(), None);
            let row = Row { keyspace: KeyspaceId(1), key: Key::from("k"), record };
            self.state.on_applied(Revision(second), &[row]);
        }

        /// Polls the scheduler, and applies and returns the watermark that it proposes.
        fn poll(&mut self, second: u64) -> Option<u64> {
            let now = Moment(second * 1_000_000);
            let watermark = self.scheduler.poll(&self.state, RETENTION, now, second * 1000)?;
            self.state.raise_watermark(watermark);
            Some(watermark.0)
        }
    }

    #[test]
    fn one_tombstone_causes_one_proposal_after_the_retention() {
        let mut leader = Leader::default();
        assert_eq!(leader.poll(5), None);
        leader.delete(10);
        let proposals = (10..500).filter_map(|second| Some((second, leader.poll(second)?)));
        assert_eq!(proposals.collect::<Vec<_>>(), [(70, 10)]);
        assert!(!leader.state.has_retained_tombstones());
    }

    #[test]
    fn watermark_trails_continuous_deletes_by_the_retention() {
        let mut leader = Leader::default();
        for second in 1..1000 {
            leader.delete(second);
            leader.poll(second);
            let age = second - leader.state.watermark.0;
            assert!(second <= 60 || (60..=75).contains(&age), "{age} s at second {second}");
        }
    }

    #[test]
    fn hold_stops_the_watermark_until_it_is_replaced_or_expires() {
        let mut leader = Leader::default();
        leader.state.place_hold(1, Revision(20), 20_000);
        leader.state.place_hold(2, Revision(30), 30_000);
        for second in 1..500 {
            leader.delete(second);
            leader.poll(second);
            assert!(leader.scheduler.samples.len() <= 6);
        }
        assert_eq!(leader.state.watermark, Revision(20));
        leader.state.place_hold(1, Revision(499), 500_000);
        assert_eq!([500, 1029, 1030].map(|at| leader.poll(at)), [Some(30), None, Some(496)]);
    }

    #[test]
    fn holds_are_bounded_in_number_and_in_time() {
        let mut state = TombstoneState::default();
        (1..=20).for_each(|number| state.place_hold(number, Revision(number), 5_000_000));
        assert_eq!(state.hold_limit(5_000_000, RETENTION.after_backup), Some(Revision(5)));
        assert_eq!(state.hold_limit(1000, RETENTION.after_backup), None, "dated in the future");
        assert_eq!(state.hold_limit(5_000_000, Duration::ZERO), None);
    }

    #[test]
    fn loss_id_outlasts_holds_and_watermarks() {
        let mut state = TombstoneState::default();
        state.set_loss_id(7);
        (1..=20).for_each(|number| state.place_hold(number, Revision(number), 0));
        assert_eq!(state.hold_limit(0, RETENTION.after_backup), Some(Revision(5)));
        state.record_loss(Revision(30));
        assert_eq!(state.loss_id(), Some(7));
    }

    #[test]
    fn state_round_trips() {
        let mut leader = Leader::default();
        leader.delete(9);
        leader.state.raise_watermark(Revision(4));
        leader.state.place_hold(7, Revision(8), 123);
        let bytes = encode_to_vec(&|writer| leader.state.write(writer));
        assert_eq!(TombstoneState::read(&mut Reader::new(&bytes), "state").unwrap(), leader.state);
    }

    #[test]
    fn few_tombstones_in_a_large_partition_wait() {
        let minute = Duration::from_secs(60);
        assert!(is_sweep_worthwhile(1, 0, Duration::ZERO));
        assert!(is_sweep_worthwhile(1, 100, minute));
        assert!(is_sweep_worthwhile(125_000, 1_000_000, Duration::ZERO));
        assert!(!is_sweep_worthwhile(1000, 1_000_000, 600 * minute));
        assert!(is_sweep_worthwhile(1, 1_000_000_000, MAX_SPARSE_DELAY));
    }
}
