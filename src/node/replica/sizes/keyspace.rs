//! The size estimates of one keyspace, and the rules for when they are counted again and saved.
//!
//! A *round* scans the partitions whose counts were outdated when it started. That can take hours,
//! so the growth that it has found so far is extrapolated to the changes that no scan has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::codec::{Format, Reader, codec_structs};
use coterie_core::types::{KeyspaceId, Moment, PartitionId, ROW_OVERHEAD_BYTES};

use crate::replica::changed_rows::PartitionChanges;
use crate::replica::sizes::count::{
    DataSize, PartitionCount, PartitionScan, RECOUNT_DIVISOR, holds_elements,
};
use crate::replica::wide_tags::TagSize;

/// Up to this size, a keyspace is counted after any change, and its estimates are not saved.
const MAX_SMALL_BYTES: u64 = 4 << 20;

/// A burst of writes has ended after this long without a write.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// The pause between two saves, unless much has changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The estimates are saved at once if one in this many bytes has changed since the last save.
const SAVE_DIVISOR: u64 = 64;

/// Changes explain a growth of less than this many times their size. The margin is for the rows
/// that a scan has found before their changes were recorded.
const MAX_GROWTH_FACTOR: f64 = 2.0;

const FORMAT: Format = Format { name: "the size estimates of a keyspace", version: 1 };

/// The part of the estimates that survives a restart.
#[derive(Clone, Default)]
struct SavedEstimates {
    /// A salvage can remove any rows, so it voids the estimates.
    salvage_generation: u64,
    partitions: BTreeMap<PartitionId, PartitionEstimate>,
    /// The partitions that the current round has not counted yet.
    pending: BTreeSet<PartitionId>,
}

#[derive(Clone, Default)]
struct PartitionEstimate {
    count: PartitionCount,
    /// The size of the changes since the partition's last scan started.
    changed_bytes: u64,
}

codec_structs! {
    SavedEstimates { salvage_generation, partitions, pending }
    PartitionEstimate { count, changed_bytes }
}

/// The estimate that a scan has replaced.
#[derive(Clone, Copy)]
struct PreviousEstimate {
    size: DataSize,
    /// The size of the changes that the scan has seen, including `concurrent_bytes`.
    changed_bytes: u64,
    /// The size of the rows that were written during the scan, and that it has found. They also
    /// remain in [`PartitionEstimate::changed_bytes`], because only another scan can be sure.
    concurrent_bytes: u64,
}

/// Whether a keyspace has a storage quota, and has reached it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaState {
    Unlimited,
    Below,
    Full,
}

/// The estimates of the local partitions of a keyspace.
#[derive(Clone, Default)]
pub(super) struct KeyspaceEstimates {
    pub(super) is_strong: bool,
    /// The bytes that were written since the estimator last reset this field.
    pub(super) written_bytes: u64,
    /// Whether the keyspace is full, and is being counted only because values have expired. That can
    /// recur without a pause, so such a round is not accelerated.
    pub(super) is_expiry_round: bool,
    state: SavedEstimates,
    /// The previous estimates of the partitions that the current round has counted.
    previous: BTreeMap<PartitionId, PreviousEstimate>,
    /// Whether `previous` still describes the preceding round, because the current one has followed
    /// it without a pause and has not counted a partition yet.
    is_previous_inherited: bool,
    scan: Option<PartitionScan>,
    /// The values that were written to each partition since its last scan ended.
    unscanned: BTreeMap<PartitionId, DataSize>,
    /// The partitions that were scanned during the current burst of writes. They are scanned once
    /// more when it ends, so that the figures are exact after a bulk load.
    scanned_in_burst: BTreeSet<PartitionId>,
    changed_at: Moment,
    saved_at: Moment,
    /// The size of the changes since the last save, or `None` if the saved state is current.
    unsaved_bytes: Option<u64>,
    /// Whether a restart would use saved estimates, which must then be kept current.
    has_saved_state: bool,
    /// Whether a round has been completed, so that a count of zero can be trusted.
    has_completed_round: bool,
}

impl KeyspaceEstimates {
    /// Creates the estimates of a quorum keyspace from the result of [`Self::encode_if_due`].
    pub(super) fn load(saved: Option<&Bytes>, salvage_generation: u64) -> KeyspaceEstimates {
        let mut state = saved
            .and_then(|bytes| FORMAT.decode::<SavedEstimates>(Reader::new(bytes)).ok())
            .filter(|state| state.salvage_generation == salvage_generation && !state.is_small());
        // The last deletes may not have been saved, so a full keyspace must be counted once.
        for estimate in state.iter_mut().flat_map(|state| state.partitions.values_mut()) {
            estimate.changed_bytes = estimate.changed_bytes.max(1);
        }
        KeyspaceEstimates {
            has_saved_state: state.is_some(),
            has_completed_round: state.as_ref().is_some_and(|state| state.pending.is_empty()),
            state: state.unwrap_or(SavedEstimates { salvage_generation, ..Default::default() }),
            ..KeyspaceEstimates::default()
        }
    }

    /// Returns the state to save, if it is time for that. If storing it fails, the caller must call
    /// [`Self::mark_unsaved`].
    pub(super) fn encode_if_due(&mut self, now: Moment) -> Option<Bytes> {
        let unsaved_bytes = self.unsaved_bytes?;
        if self.is_strong || (!self.has_saved_state && self.state.is_small()) {
            self.unsaved_bytes = None;
            return None;
        }
        let is_urgent = unsaved_bytes.saturating_mul(SAVE_DIVISOR) > self.state.total_bytes();
        if !is_urgent && now.since(self.saved_at) < SAVE_INTERVAL {
            return None;
        }
        self.saved_at = now;
        self.unsaved_bytes = None;
        self.has_saved_state = true;
        Some(FORMAT.encode(&self.state))
    }

    pub(super) fn mark_unsaved(&mut self) {
        self.unsaved_bytes.get_or_insert(0);
    }

    /// Sets the local partitions. The new ones join the current round.
    pub(super) fn set_partitions(&mut self, local: &BTreeSet<PartitionId>) {
        if self.state.partitions.keys().eq(local) {
            return;
        }
        self.is_expiry_round = false;
        self.state.partitions.retain(|partition, _| local.contains(partition));
        self.state.pending.retain(|partition| local.contains(partition));
        self.previous.retain(|partition, _| local.contains(partition));
        self.unscanned.retain(|partition, _| local.contains(partition));
        self.scan = self.scan.take().filter(|scan| local.contains(&scan.location.1));
        for &partition in local {
            self.state.partitions.entry(partition).or_insert_with(|| {
                self.state.pending.insert(partition);
                self.scanned_in_burst.insert(partition);
                PartitionEstimate::default()
            });
        }
        self.mark_unsaved();
    }

    pub(super) fn record_changes(
        &mut self,
        partition: PartitionId,
        changes: PartitionChanges,
        now: Moment,
    ) {
        let Some(estimate) = self.state.partitions.get_mut(&partition) else { return };
        // A tombstone is small, but removes a whole value.
        let size = estimate.count.size;
        let replaced_bytes = changes.rows.saturating_mul(size.usage() / size.keys.max(1));
        let bytes = if changes.is_dropped { u64::MAX } else { changes.bytes.max(replaced_bytes) };
        estimate.changed_bytes = estimate.changed_bytes.saturating_add(bytes);
        self.unsaved_bytes = Some(self.unsaved_bytes.unwrap_or(0).saturating_add(bytes));
        if changes.is_dropped {
            self.unscanned.remove(&partition);
        }
        if changes.values > 0 {
            let unscanned = self.unscanned.entry(partition).or_default();
            let overhead_bytes = changes.rows * ROW_OVERHEAD_BYTES as u64;
            unscanned.keys += changes.values;
            unscanned.bytes += changes.bytes.saturating_sub(overhead_bytes);
        }
        // Many tombstones can postpone the next scan of a quorum keyspace, as in a drained queue.
        if let Some(unscanned) = self.unscanned.get_mut(&partition).filter(|_| !self.is_strong) {
            unscanned.keys = unscanned.keys.saturating_sub(changes.rows - changes.values);
            if unscanned.keys == 0 {
                self.unscanned.remove(&partition);
            }
        }
        self.written_bytes += changes.bytes;
        self.changed_at = now;
        self.is_expiry_round = false;
    }

    /// Forgets the tombstones that are below their partition's reap floor, without a scan.
    pub(super) fn apply_reap_floors(&mut self, floor_ms: impl Fn(PartitionId) -> u64) {
        for (partition, PartitionEstimate { count, .. }) in &mut self.state.partitions {
            if count.size.tombstones > 0 && floor_ms(*partition) > count.reaped_at_ms {
                count.size.tombstones = 0;
                count.dead_bytes = 0;
            }
        }
    }

    /// Starts a round over the outdated partitions of a quorum keyspace, unless one is in progress.
    pub(super) fn start_round_if_outdated(&mut self, quota: QuotaState, now: Moment, now_ms: u64) {
        if self.is_counting() {
            return;
        }
        self.is_expiry_round = quota == QuotaState::Full && !self.has_changes();
        // Clients of a full keyspace wait for any delete or expiry to take effect.
        let must_be_exact = quota == QuotaState::Full || self.state.is_small();
        let is_quiet = now.since(self.changed_at) >= QUIET_TIME;
        for (partition, PartitionEstimate { count, changed_bytes }) in &self.state.partitions {
            let is_end_of_burst = is_quiet && self.scanned_in_burst.contains(partition);
            // The error of a quota must be small relative to the live data alone.
            let dead_bytes = if quota == QuotaState::Unlimited { count.dead_bytes } else { 0 };
            let max_changed_bytes = match must_be_exact || is_end_of_burst {
                true => 0,
                false => (count.size.usage() + dead_bytes) / RECOUNT_DIVISOR,
            };
            let deadline = if must_be_exact { count.first_expiry_ms } else { count.outdated_at_ms };
            if *changed_bytes > max_changed_bytes || deadline.is_some_and(|at_ms| at_ms <= now_ms) {
                self.state.pending.insert(*partition);
            }
        }
        self.is_previous_inherited = self.is_counting() && !must_be_exact;
        if !self.is_previous_inherited {
            self.previous.clear();
        }
        match is_quiet {
            true => self.scanned_in_burst.clear(),
            false => self.scanned_in_burst.extend(&self.state.pending),
        }
    }

    /// Starts a round over all partitions.
    pub(super) fn start_full_round(&mut self) {
        self.previous.clear();
        // The interrupted scan starts again, so its changes are still uncounted.
        if let Some(scan) = self.scan.take() {
            let estimate = self.state.partitions.entry(scan.location.1).or_default();
            estimate.changed_bytes = estimate.changed_bytes.saturating_add(scan.changed_bytes);
        }
        self.state.pending = self.state.partitions.keys().copied().collect();
    }

    /// Returns whether a partition has changed since its last scan started.
    pub(super) fn has_changes(&self) -> bool {
        self.state.partitions.values().any(|it| it.changed_bytes > 0)
    }

    pub(super) fn is_counting(&self) -> bool {
        !self.state.pending.is_empty()
    }

    /// Returns whether the estimates of a quorum keyspace may still be counted or saved because of
    /// earlier writes.
    pub(super) fn is_settling(&self) -> bool {
        !self.is_strong && (self.unsaved_bytes.is_some() || !self.scanned_in_burst.is_empty())
    }

    pub(super) fn partition_count(&self) -> usize {
        self.state.partitions.len()
    }

    pub(super) fn pending_count(&self) -> usize {
        self.state.pending.len()
    }

    /// Returns the scan to continue, or `None` if the round is complete.
    pub(super) fn next_scan(&mut self, id: KeyspaceId, now_ms: u64) -> Option<PartitionScan> {
        if self.scan.is_some() {
            return self.scan.clone();
        }
        let partition = *self.state.pending.first()?;
        let estimate = self.state.partitions.entry(partition).or_default();
        let mut scan = PartitionScan::new((id, partition), now_ms);
        scan.changed_bytes = std::mem::take(&mut estimate.changed_bytes);
        Some(scan)
    }

    pub(super) fn pause_scan(&mut self, scan: PartitionScan) {
        self.scan = Some(scan);
    }

    pub(super) fn finish_scan(&mut self, scan: PartitionScan) {
        let partition = scan.location.1;
        if std::mem::take(&mut self.is_previous_inherited) {
            self.previous.clear();
        }
        let estimate = self.state.partitions.entry(partition).or_default();
        let size = estimate.count.size;
        let growth = scan.count.size.usage().saturating_sub(size.usage());
        let concurrent_bytes =
            growth.saturating_sub(scan.changed_bytes).min(estimate.changed_bytes);
        let changed_bytes = scan.changed_bytes + concurrent_bytes;
        let previous = PreviousEstimate { size, changed_bytes, concurrent_bytes };
        self.previous.insert(partition, previous);
        estimate.count = scan.finish();
        self.unscanned.remove(&partition);
        self.state.pending.remove(&partition);
        self.has_completed_round |= !self.is_counting();
        self.scan = None;
        self.mark_unsaved();
    }

    /// Ends a scan after a read error. Keeps the previous count, unless the scan has exceeded it.
    pub(super) fn abandon_scan(&mut self, scan: PartitionScan) {
        let partition = scan.location.1;
        let counted = self.state.partitions.entry(partition).or_default().count.size;
        if scan.count.size.usage() > counted.usage() {
            return self.finish_scan(scan);
        }
        self.state.pending.remove(&partition);
        self.scan = None;
    }

    /// Returns a partition's last count. A large partition takes many slices, and once the part
    /// that has been read exceeds that count, it is the better estimate.
    fn known_size(&self, partition: PartitionId, estimate: &PartitionEstimate) -> DataSize {
        let scan = self.scan.as_ref().filter(|scan| scan.location.1 == partition);
        let partial = scan.map(|scan| scan.count.size);
        let counted = estimate.count.size;
        partial.filter(|size| size.usage() > counted.usage()).unwrap_or(counted)
    }

    /// Returns the size of a partition's changes that [`Self::known_size`] does not reflect.
    fn uncounted_bytes(&self, partition: PartitionId, estimate: &PartitionEstimate) -> u64 {
        let scan = self.scan.as_ref().filter(|scan| scan.location.1 == partition);
        let found_bytes =
            self.known_size(partition, estimate).usage() - estimate.count.size.usage();
        let concurrent_bytes = self.previous.get(&partition).map_or(0, |it| it.concurrent_bytes);
        let changed_bytes =
            estimate.changed_bytes.saturating_add(scan.map_or(0, |scan| scan.changed_bytes));
        changed_bytes.saturating_sub(found_bytes + concurrent_bytes)
    }

    /// Returns the growth that the round has found in `partitions`.
    fn found_growth(&self, partitions: &[PartitionId], metric: fn(DataSize) -> u64) -> f64 {
        let growth = |partition: &PartitionId| {
            let before = metric(self.previous.get(partition)?.size);
            let after = metric(self.state.partitions.get(partition)?.count.size);
            Some(after as f64 - before as f64)
        };
        partitions.iter().filter_map(growth).sum()
    }

    /// Returns the growth of `partitions` that no scan has seen, as a multiple of the found growth.
    ///
    /// If changes explain the found growth, each partition is assumed to have grown in proportion to
    /// its own changes. That includes those that the round counted early in a bulk load. Otherwise,
    /// values have expired or were never counted, and the pending partitions get the average growth.
    fn extrapolation_factor(&self, partitions: &[PartitionId]) -> f64 {
        let counted = partitions.iter().filter_map(|partition| self.previous.get(partition));
        let changes: Vec<u64> = counted.map(|previous| previous.changed_bytes).collect();
        let changed_bytes: f64 = changes.iter().map(|bytes| *bytes as f64).sum();
        let growth = self.found_growth(partitions, DataSize::usage);
        // A strong keyspace keeps `previous` until its next round, however long ago it was counted.
        let is_recent = self.is_counting() || !self.is_strong;
        if is_recent && growth.abs() < MAX_GROWTH_FACTOR * changed_bytes {
            // Without a limit, the overwrites of one hot key could pass for any amount of new data.
            let max_bytes = changes.iter().copied().max().unwrap_or(0);
            let uncounted = |partition: &PartitionId| {
                let estimate = self.state.partitions.get(partition)?;
                Some(self.uncounted_bytes(*partition, estimate).min(max_bytes) as f64)
            };
            return partitions.iter().filter_map(uncounted).sum::<f64>() / changed_bytes;
        }
        if self.is_previous_inherited {
            return 0.0;
        }
        let pending = partitions.iter().filter(|it| self.state.pending.contains(*it)).count();
        pending as f64 / changes.len().max(1) as f64
    }

    /// Returns the number of partitions or shards, and their estimated total size.
    pub(super) fn total_size(&self, id: KeyspaceId) -> (u32, DataSize) {
        let mut partitions = 0;
        let mut total = DataSize::default();
        // Elements are extrapolated separately, because they grow independently of the keys.
        for are_elements in [false, true] {
            let mut selected: Vec<PartitionId> = self.state.partitions.keys().copied().collect();
            selected.retain(|partition| holds_elements((id, *partition)) == are_elements);
            let factor = self.extrapolation_factor(&selected);
            let extrapolate = |metric: fn(DataSize) -> u64| {
                let size =
                    |it: &PartitionId| metric(self.known_size(*it, &self.state.partitions[it]));
                let known: u64 = selected.iter().map(size).sum();
                let growth = factor * self.found_growth(&selected, metric);
                (known as f64 + growth).round().max(0.0) as u64
            };
            if !are_elements {
                partitions = selected.len() as u32;
                total.keys = extrapolate(|size| size.keys);
            }
            total.bytes += extrapolate(|size| size.bytes);
            total.tombstones += extrapolate(|size| size.tombstones);
        }
        (partitions, total)
    }

    /// Like [`Self::total_size`], but counts each value that no scan has seen as a new key. If no
    /// key is known before the first round ends, the result covers no partitions.
    pub(super) fn size_with_unscanned_values(&self, id: KeyspaceId) -> (u32, DataSize) {
        let (partitions, mut total) = self.total_size(id);
        for (partition, unscanned) in &self.unscanned {
            if !holds_elements((id, *partition)) {
                total.keys += unscanned.keys;
            }
            total.bytes += unscanned.bytes;
        }
        if total.keys == 0 && !self.has_completed_round {
            return (0, DataSize::default());
        }
        (partitions, total)
    }

    /// Returns the [usage](coterie_core::load::quota) of each partition. Nothing is extrapolated,
    /// because one large partition could then make a keyspace appear full.
    pub(super) fn usage_by_partition(&self) -> BTreeMap<PartitionId, u64> {
        let partitions = self.state.partitions.iter();
        partitions.map(|(id, estimate)| (*id, self.known_size(*id, estimate).usage())).collect()
    }

    pub(super) fn wide_tag(&self) -> Option<TagSize> {
        let tags = self.state.partitions.values().filter_map(|it| it.count.wide_tag.as_ref());
        tags.max_by_key(|tag| tag.rows).cloned()
    }

    #[cfg(test)]
    pub(super) fn set_wide_tag(&mut self, partition: PartitionId, tag: TagSize) {
        self.state.partitions.entry(partition).or_default().count.wide_tag = Some(tag);
    }
}

impl SavedEstimates {
    /// Returns the bytes that a scan of all partitions would read.
    fn total_bytes(&self) -> u64 {
        self.partitions.values().map(|it| it.count.size.usage() + it.count.dead_bytes).sum()
    }

    fn is_small(&self) -> bool {
        self.total_bytes() <= MAX_SMALL_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: KeyspaceId = KeyspaceId::DEFAULT;
    const ROW_BYTES: u64 = 1000;

    fn at(seconds: u64) -> Moment {
        Moment::default() + Duration::from_secs(seconds)
    }

    fn load(saved: Option<&Bytes>, salvage_generation: u64) -> KeyspaceEstimates {
        let mut estimates = KeyspaceEstimates::load(saved, salvage_generation);
        estimates.set_partitions(&[PartitionId(0), PartitionId(1)].into());
        estimates
    }

    /// Completes the next scan with `keys` values and one tombstone.
    fn count_next(estimates: &mut KeyspaceEstimates, keys: u64) {
        let mut scan = estimates.next_scan(ID, 0).expect("a partition is pending");
        scan.count.size = DataSize { keys, bytes: keys * (ROW_BYTES - 64), tombstones: 1 };
        scan.count.reaped_at_ms = 50;
        estimates.finish_scan(scan);
    }

    fn counted(keys: u64) -> KeyspaceEstimates {
        let mut estimates = load(None, 0);
        count_next(&mut estimates, keys);
        count_next(&mut estimates, keys);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 10), 0);
        estimates
    }

    fn delete(estimates: &mut KeyspaceEstimates, rows: u64, seconds: u64) {
        let changes = PartitionChanges { rows, values: 0, bytes: rows * 70, is_dropped: false };
        estimates.record_changes(PartitionId(0), changes, at(seconds));
    }

    /// Returns the number of partitions that must be scanned.
    fn plan(estimates: &mut KeyspaceEstimates, quota: QuotaState, seconds: u64) -> usize {
        estimates.start_round_if_outdated(quota, at(seconds), seconds * 1000);
        estimates.pending_count()
    }

    #[test]
    fn large_partition_is_scanned_after_an_eighth_has_changed_and_when_that_burst_ends() {
        let mut estimates = counted(80_000);
        delete(&mut estimates, 10_000, 20);
        assert_eq!(plan(&mut estimates, QuotaState::Below, 1_000), 0);
        delete(&mut estimates, 1, 2_000);
        assert_eq!(plan(&mut estimates, QuotaState::Below, 2_000), 1);
        count_next(&mut estimates, 70_000);
        delete(&mut estimates, 1, 2_001);
        assert_eq!(plan(&mut estimates, QuotaState::Below, 2_001), 0);
        assert_eq!(plan(&mut estimates, QuotaState::Below, 2_010), 1, "the burst has ended");
        count_next(&mut estimates, 70_000);
        delete(&mut estimates, 10, 2_011);
        assert_eq!(plan(&mut estimates, QuotaState::Below, 3_000), 0);
    }

    #[test]
    fn small_or_full_keyspace_is_scanned_after_any_change() {
        for (keys, quota) in [(1_000, QuotaState::Unlimited), (80_000, QuotaState::Full)] {
            let mut estimates = counted(keys);
            assert_eq!(plan(&mut estimates, quota, 20), 0);
            delete(&mut estimates, 1, 20);
            assert_eq!(plan(&mut estimates, quota, 20), 1);
        }
    }

    #[test]
    fn counts_and_changes_survive_a_restart_but_not_a_salvage() {
        assert!(counted(1_000).encode_if_due(at(20)).is_none());
        let mut estimates = counted(80_000);
        delete(&mut estimates, 10_000, 20);
        let saved = estimates.encode_if_due(at(20));
        assert!(estimates.encode_if_due(at(1_000)).is_none());

        let mut restarted = load(saved.as_ref(), 0);
        assert_eq!(restarted.total_size(ID), estimates.total_size(ID));
        assert_eq!(plan(&mut restarted, QuotaState::Unlimited, 10), 0);
        delete(&mut restarted, 1, 20);
        assert_eq!(plan(&mut restarted, QuotaState::Unlimited, 20), 1);
        assert_eq!(load(saved.as_ref(), 1).pending_count(), 2);
    }

    #[test]
    fn full_keyspace_is_scanned_once_after_a_restart() {
        let mut restarted = load(counted(80_000).encode_if_due(at(20)).as_ref(), 0);
        assert_eq!(plan(&mut restarted, QuotaState::Below, 10), 0);
        assert_eq!(plan(&mut restarted, QuotaState::Full, 11), 2);
        count_next(&mut restarted, 80_000);
        count_next(&mut restarted, 80_000);
        assert_eq!(plan(&mut restarted, QuotaState::Full, 12), 0);
    }

    #[test]
    fn expiry_round_of_a_full_keyspace_is_slow_until_a_write() {
        let mut estimates = counted(80_000);
        let estimate = estimates.state.partitions.get_mut(&PartitionId(1)).unwrap();
        estimate.count.first_expiry_ms = Some(15_000);
        assert_eq!(plan(&mut estimates, QuotaState::Full, 20), 1);
        assert!(estimates.is_expiry_round);
        delete(&mut estimates, 1, 21);
        assert!(!estimates.is_expiry_round);
    }

    #[test]
    fn read_error_keeps_the_previous_count() {
        let mut estimates = counted(1_000);
        delete(&mut estimates, 1, 20);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 1);
        let scan = estimates.next_scan(ID, 0).unwrap();
        estimates.abandon_scan(scan);
        assert!(!estimates.is_counting());
        assert_eq!(estimates.total_size(ID).1.keys, 2_000);
    }

    #[test]
    fn reaped_tombstones_are_forgotten_without_a_scan() {
        let mut estimates = counted(80_000);
        estimates.apply_reap_floors(|partition| 50 + u64::from(partition.0));
        assert_eq!(estimates.total_size(ID).1.tombstones, 1);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 0);
    }

    #[test]
    fn size_of_uncounted_partitions_is_extrapolated() {
        let keys = |estimates: &KeyspaceEstimates| estimates.total_size(ID).1.keys;
        let mut estimates = load(None, 0);
        assert_eq!(keys(&estimates), 0);
        count_next(&mut estimates, 90);
        assert_eq!(keys(&estimates), 180, "the first round extrapolates from one partition");
        count_next(&mut estimates, 10);
        assert_eq!(keys(&estimates), 100, "a completed round is exact");
        estimates.start_full_round();
        assert_eq!(keys(&estimates), 100, "a new round starts from the previous total");
        count_next(&mut estimates, 0);
        assert_eq!(keys(&estimates), 0, "the estimate is never negative");
        estimates.set_partitions(&[PartitionId(0)].into());
        assert!(!estimates.is_counting(), "the last uncounted partition has moved away");
    }

    fn write(estimates: &mut KeyspaceEstimates, partition: u16, rows: u64) {
        let changes =
            PartitionChanges { rows, values: rows, bytes: rows * ROW_BYTES, is_dropped: false };
        estimates.record_changes(PartitionId(partition), changes, at(20));
    }

    #[test]
    fn written_values_count_as_keys_until_their_partition_is_scanned() {
        let keys = |estimates: &KeyspaceEstimates| estimates.size_with_unscanned_values(ID).1.keys;
        let mut estimates = counted(0);
        write(&mut estimates, 0, 30);
        delete(&mut estimates, 10, 20);
        assert_eq!(keys(&estimates), 20);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 1);
        count_next(&mut estimates, 0);
        assert_eq!(keys(&estimates), 0);
    }

    #[test]
    fn load_is_extrapolated_to_partitions_that_were_counted_before_it_ended() {
        let keys = |estimates: &KeyspaceEstimates| estimates.total_size(ID).1.keys;
        let mut estimates = counted(0);
        (0..2).for_each(|partition| write(&mut estimates, partition, 10_000));
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 2);
        count_next(&mut estimates, 10_000);
        (0..2).for_each(|partition| write(&mut estimates, partition, 90_000));
        count_next(&mut estimates, 100_000);
        assert_eq!(keys(&estimates), 200_000, "the round has ended");
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 30), 1);
        assert_eq!(keys(&estimates), 200_000, "the next round has started");
        let mut scan = estimates.next_scan(ID, 0).unwrap();
        scan.count.size =
            DataSize { keys: 40_000, bytes: 40_000 * (ROW_BYTES - 64), tombstones: 0 };
        estimates.pause_scan(scan);
        assert_eq!(keys(&estimates), 200_000, "a scan is in progress");
        count_next(&mut estimates, 100_000);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 40), 0);
        write(&mut estimates, 0, 1_000);
        assert_eq!(keys(&estimates), 200_000, "later writes may be overwrites");
    }

    #[test]
    fn rows_that_are_written_during_a_scan_are_counted_once() {
        for early_rows in [300, 1_500] {
            let mut estimates = counted(0);
            estimates.is_strong = true;
            (0..2).for_each(|partition| write(&mut estimates, partition, early_rows));
            estimates.start_full_round();
            let scan = estimates.next_scan(ID, 0).unwrap();
            estimates.pause_scan(scan);
            (0..2).for_each(|partition| write(&mut estimates, partition, 2_500 - early_rows));
            count_next(&mut estimates, 2_500);
            assert_eq!(estimates.total_size(ID).1.keys, 5_000);

            let mut scan = estimates.next_scan(ID, 0).unwrap();
            scan.count.size =
                DataSize { keys: 2_000, bytes: 2_000 * (ROW_BYTES - 64), tombstones: 0 };
            estimates.pause_scan(scan);
            assert_eq!(estimates.total_size(ID).1.keys, 5_000);
            assert!(estimates.has_changes(), "the first partition is still scanned again");
        }
    }

    #[test]
    fn full_round_keeps_the_changes_of_an_interrupted_scan() {
        let mut estimates = counted(0);
        write(&mut estimates, 0, 10_000);
        write(&mut estimates, 1, 5_000);
        assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 2);
        let scan = estimates.next_scan(ID, 0).unwrap();
        estimates.pause_scan(scan);
        estimates.start_full_round();
        count_next(&mut estimates, 10_000);
        assert_eq!(estimates.total_size(ID).1.keys, 15_000);
    }

    #[test]
    fn overwrites_add_at_most_the_growth_that_was_found() {
        for (found_keys, expected) in [(0, 160_000), (20_000, 200_000)] {
            let mut estimates = counted(80_000);
            write(&mut estimates, 0, 20_000);
            write(&mut estimates, 1, 5_000_000);
            assert_eq!(plan(&mut estimates, QuotaState::Unlimited, 20), 2);
            count_next(&mut estimates, 80_000 + found_keys);
            assert_eq!(estimates.total_size(ID).1.keys, expected);
        }
    }
}
