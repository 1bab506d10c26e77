//! Finds the keys that an incremental backup must copy, in this node's journal.
//!
//! All partitions of a keyspace share one chain of entries, and all parts of a backup request the
//! same range of it. The range is therefore read once, and the keys of the other partitions are
//! cached until their parts request them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coterie_backup::manifest::{FullCopyReason, JournalPosition};
use coterie_core::load::admission::TrafficClass;
use coterie_core::quorum::feed::log::LogPosition;
use coterie_core::ring::partition_ids;
use coterie_core::types::{Key, KeyspaceId, MAX_ROW_BYTES, PartitionId, Timestamp, cost_bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// How long a node whose disk has stalled may delay the start of a backup.
const ENDS_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of ranges whose keys are cached.
const MAX_CACHED_RANGES: usize = 4;

/// The keys of one range use at most `--memory` divided by this number.
const RANGE_MEMORY_DIVISOR: u64 = 128;

/// The maximum size of the keys of one range, however high the memory limit is.
const MAX_RANGE_BYTES: u64 = 64 << 20;

/// How often a range whose keys do not fit in memory is read. The remaining partitions are copied in
/// full, because the cost would otherwise be quadratic in the size of the range.
const MAX_PASSES: usize = 8;

/// How long a range stays cached after its latest pass.
const CACHE_TIMEOUT: Duration = Duration::from_secs(1800);

/// An upper bound on the size of an entry apart from its key, in memory and as JSON.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The maximum size of one byte of a key as JSON.
const MAX_JSON_BYTES_PER_BYTE: usize = 4;

/// The changed keys of a partition, each with the latest timestamp among its entries.
pub(crate) type ChangedKeys = Result<Vec<(Key, Timestamp)>, FullCopyReason>;

/// The entries of one keyspace between two positions of a node's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct JournalRange {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) after: JournalPosition,
    pub(crate) through: JournalPosition,
}

/// Reads the local journal for backups.
pub(crate) struct JournalReader {
    ownership: Arc<OwnershipCheckedReplica>,
    max_range_bytes: usize,
    /// Admits one request at a time, so that concurrent parts do not all read the same range.
    permit: Semaphore,
    /// Newest first.
    cache: Arc<Mutex<VecDeque<RangeKeys>>>,
}

/// The changed keys of some of the partitions in a range.
struct RangeKeys {
    range: JournalRange,
    partitions: BTreeMap<PartitionId, BTreeMap<Key, Timestamp>>,
    bytes: usize,
    /// The partition from which on keys are kept if they do not all fit.
    start: PartitionId,
    /// The partitions that have been requested, which later passes skip.
    served: BTreeSet<PartitionId>,
    /// How often the range has been read.
    passes: usize,
    has_gap: bool,
}

impl JournalReader {
    /// Creates a reader for a node with the memory limit `memory`.
    pub(crate) fn new(ownership: &Arc<OwnershipCheckedReplica>, memory: Option<u64>) -> Self {
        let share = memory.unwrap_or(u64::MAX) / RANGE_MEMORY_DIVISOR;
        JournalReader {
            ownership: Arc::clone(ownership),
            max_range_bytes: share.min(MAX_RANGE_BYTES) as usize,
            permit: Semaphore::new(1),
            cache: Arc::default(),
        }
    }

    /// Returns the end of each keyspace's journal. Omits those that are unavailable.
    pub(crate) async fn ends(
        &self,
        keyspaces: &[KeyspaceId],
    ) -> BTreeMap<KeyspaceId, JournalPosition> {
        let env = &self.ownership.env;
        let deadline = env.now() + ENDS_TIMEOUT;
        let mut ends = BTreeMap::new();
        for keyspace in keyspaces {
            let journal = tokio::select! { biased;
                journal = self.ownership.replica.journal(*keyspace) => journal,
                () = env.sleep_until(deadline) => break,
            };
            if let Ok(journal) = journal {
                let LogPosition { run, sequence } = journal.end;
                ends.insert(*keyspace, JournalPosition { run, sequence });
            }
        }
        ends
    }

    /// Returns the keys of `partition` that have an entry in `range`, and possibly some later ones.
    pub(crate) async fn changed_keys(
        &self,
        range: JournalRange,
        partition: PartitionId,
        rate: &PacedRateLimiter,
    ) -> ChangedKeys {
        let _permit = self.permit.acquire().await;
        let keys = match self.take_cached(range, partition) {
            Some(keys) => keys?,
            None => {
                let mut all = self.run_pass(range, partition, rate).await?;
                let keys = all.serve(partition);
                all.served.insert(partition);
                self.add_to_cache(all);
                keys.unwrap_or(Err(FullCopyReason::TooManyChanges))?
            }
        };
        let json_bytes = |key: &Key| key.0.len() * MAX_JSON_BYTES_PER_BYTE + ENTRY_OVERHEAD_BYTES;
        if keys.keys().map(json_bytes).sum::<usize>() > MAX_ROW_BYTES {
            return Err(FullCopyReason::TooManyChanges);
        }
        Ok(keys.into_iter().collect())
    }

    /// Returns partitions that have no entry in `range`. The result is incomplete if the keys of the
    /// others do not fit in memory, and then favors `first` and the following partitions.
    pub(crate) async fn unchanged_partitions(
        &self,
        range: JournalRange,
        first: PartitionId,
        rate: &PacedRateLimiter,
    ) -> BTreeSet<PartitionId> {
        let _permit = self.permit.acquire().await;
        let cached =
            self.cache.lock().iter().find(|it| it.range == range).map(RangeKeys::unchanged);
        if let Some(unchanged) = cached {
            return unchanged;
        }
        let Ok(keys) = self.run_pass(range, first, rate).await else { return BTreeSet::new() };
        let unchanged = keys.unchanged();
        self.add_to_cache(keys);
        unchanged
    }

    fn take_cached(
        &self,
        range: JournalRange,
        partition: PartitionId,
    ) -> Option<Result<BTreeMap<Key, Timestamp>, FullCopyReason>> {
        self.cache.lock().iter_mut().find(|cached| cached.range == range)?.serve(partition)
    }

    /// Reads `range` once more, because `first` has requested it.
    async fn run_pass(
        &self,
        range: JournalRange,
        first: PartitionId,
        rate: &PacedRateLimiter,
    ) -> Result<RangeKeys, FullCopyReason> {
        let mut keys = RangeKeys::new(range, self.ownership.topology.load().ring.partition_count());
        keys.start = first;
        if let Some(previous) = self.cache.lock().iter().find(|cached| cached.range == range) {
            keys.continue_after(previous, first);
        }
        match self.read_range(&mut keys, first, rate).await {
            Ok(()) => {}
            Err(FullCopyReason::JournalGap) => keys.has_gap = true,
            Err(transient) => return Err(transient),
        }
        Ok(keys)
    }

    fn add_to_cache(&self, keys: RangeKeys) {
        let (range, passes) = (keys.range, keys.passes);
        let mut cache = self.cache.lock();
        cache.retain(|cached| cached.range != range);
        cache.truncate(MAX_CACHED_RANGES - 1);
        cache.push_front(keys);
        drop(cache);
        let cache = Arc::clone(&self.cache);
        let env = Arc::clone(&self.ownership.env);
        self.ownership.tasks.spawn_until_stop(async move {
            env.sleep_until(env.now() + CACHE_TIMEOUT).await;
            cache.lock().retain(|cached| (cached.range, cached.passes) != (range, passes));
        });
    }

    /// Reads the keys of `first`, and of as many of the following partitions as fit in memory.
    async fn read_range(
        &self,
        keys: &mut RangeKeys,
        first: PartitionId,
        rate: &PacedRateLimiter,
    ) -> Result<(), FullCopyReason> {
        let range = keys.range;
        let replica = &self.ownership.replica;
        let journal = replica.journal(range.keyspace).await;
        let journal = journal.map_err(|_| FullCopyReason::OwnersUnavailable)?;
        let topology = self.ownership.topology.load();
        let through = to_log_position(range.through).min(journal.end);
        let mut position = to_log_position(range.after);
        loop {
            replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
            rate.wait_until_ready().await;
            let log = journal.clone();
            let store = Arc::clone(&replica.store);
            let read = move || log.read_after(&store, range.keyspace, position);
            let page = run_blocking(&*self.ownership.env, read).await;
            let page = page.map_err(|_| FullCopyReason::OwnersUnavailable)?;
            if page.has_gap {
                return Err(FullCopyReason::JournalGap);
            }
            rate.charge(page.entries.iter().map(|(key, row)| cost_bytes(key, row) as u64).sum());
            for (key, row) in page.entries {
                keys.insert(topology.ring.partition_of(&key), key, row.latest_timestamp());
            }
            keys.shrink_to(self.max_range_bytes, first);
            position = page.position;
            if position >= through || keys.partitions.is_empty() {
                return Ok(());
            }
        }
    }
}

impl RangeKeys {
    fn new(range: JournalRange, partition_count: u32) -> RangeKeys {
        let partitions = partition_ids(partition_count).map(|id| (id, BTreeMap::new())).collect();
        RangeKeys {
            range,
            partitions,
            bytes: 0,
            start: PartitionId(0),
            served: BTreeSet::new(),
            passes: 1,
            has_gap: false,
        }
    }

    /// Skips the partitions that earlier passes have served. If `first` is one of them, another
    /// backup or attempt is reading the range, and may need them all.
    fn continue_after(&mut self, previous: &RangeKeys, first: PartitionId) {
        if !previous.served.contains(&first) {
            self.partitions.retain(|id, _| !previous.served.contains(id));
            self.served.clone_from(&previous.served);
            self.passes = previous.passes + 1;
            // The task of a slower node has yet to request the keys that remain. If they have
            // already outlasted one pass, no task needs them.
            let remaining = previous.partitions.iter().find(|(_, keys)| !keys.is_empty());
            let behind = remaining.map(|(id, _)| *id).filter(|id| *id != previous.start);
            self.start = behind.map_or(first, |behind| behind.min(first));
        }
    }

    fn unchanged(&self) -> BTreeSet<PartitionId> {
        let unchanged = self.partitions.iter().filter(|(_, keys)| keys.is_empty() && !self.has_gap);
        unchanged.map(|(id, _)| *id).collect()
    }

    /// Removes and returns the result for `partition`, or `None` if it needs another pass.
    fn serve(
        &mut self,
        partition: PartitionId,
    ) -> Option<Result<BTreeMap<Key, Timestamp>, FullCopyReason>> {
        if self.has_gap {
            return Some(Err(FullCopyReason::JournalGap));
        }
        let Some(keys) = self.take(partition) else {
            return (self.passes >= MAX_PASSES).then_some(Err(FullCopyReason::TooManyChanges));
        };
        self.served.insert(partition);
        Some(Ok(keys))
    }

    /// Adds an entry, unless its partition has been removed.
    fn insert(&mut self, partition: PartitionId, key: Key, timestamp: Timestamp) {
        let Some(keys) = self.partitions.get_mut(&partition) else { return };
        if !keys.contains_key(&key) {
            self.bytes += entry_bytes(&key);
        }
        let latest = keys.entry(key).or_default();
        *latest = timestamp.max(*latest);
    }

    fn take(&mut self, partition: PartitionId) -> Option<BTreeMap<Key, Timestamp>> {
        let keys = self.partitions.remove(&partition)?;
        self.bytes -= keys.keys().map(entry_bytes).sum::<usize>();
        Some(keys)
    }

    /// Removes partitions until the others fit in `max_bytes`. A backup proceeds in ascending
    /// order, so those before `start` are removed first. `first` is removed last.
    fn shrink_to(&mut self, max_bytes: usize, first: PartitionId) {
        while self.bytes > max_bytes {
            let ids = self.partitions.keys().copied();
            let last = ids.max_by_key(|id| (*id != first, id.0.wrapping_sub(self.start.0)));
            let Some(last) = last else { return };
            self.take(last);
        }
    }
}

fn entry_bytes(key: &Key) -> usize {
    key.0.len() + ENTRY_OVERHEAD_BYTES
}

fn to_log_position(position: JournalPosition) -> LogPosition {
    LogPosition { run: position.run, sequence: position.sequence }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_keeps_the_partitions_that_are_needed_next() {
        let position = JournalPosition { run: 1, sequence: 1 };
        let range = JournalRange { keyspace: KeyspaceId(1), after: position, through: position };
        let key = Key::from("k");
        let mut keys = RangeKeys { start: PartitionId(1), ..RangeKeys::new(range, 4) };
        for timestamp in [2, 1] {
            for partition in partition_ids(4) {
                keys.insert(partition, key.clone(), Timestamp(timestamp));
            }
            keys.shrink_to(2 * entry_bytes(&key), PartitionId(1));
        }
        let expected = Some(BTreeMap::from([(key, Timestamp(2))]));
        let taken = [0, 1, 2, 3].map(|id| keys.take(PartitionId(id)));
        assert_eq!(taken, [None, expected.clone(), expected, None]);
        assert_eq!(keys.bytes, 0);
    }

    #[test]
    fn only_partitions_that_were_read_completely_count_as_unchanged() {
        let position = JournalPosition { run: 1, sequence: 1 };
        let range = JournalRange { keyspace: KeyspaceId(1), after: position, through: position };
        let key = Key::from("k");
        let mut keys = RangeKeys::new(range, 4);
        keys.insert(PartitionId(1), key.clone(), Timestamp(1));
        keys.insert(PartitionId(2), key.clone(), Timestamp(1));
        keys.shrink_to(entry_bytes(&key), PartitionId(0));
        assert_eq!(keys.unchanged(), [PartitionId(0)].into());
        keys.has_gap = true;
        assert!(keys.unchanged().is_empty());
    }

    #[test]
    fn passes_skip_served_partitions_and_are_limited() {
        let position = JournalPosition { run: 1, sequence: 1 };
        let range = JournalRange { keyspace: KeyspaceId(1), after: position, through: position };
        let mut first = RangeKeys::new(range, 4);
        assert_eq!(first.serve(PartitionId(1)), Some(Ok(BTreeMap::new())));
        assert_eq!(first.serve(PartitionId(1)), None);

        first.passes = MAX_PASSES - 1;
        let mut last = RangeKeys::new(range, 4);
        last.continue_after(&first, PartitionId(0));
        assert_eq!(last.serve(PartitionId(0)), Some(Ok(BTreeMap::new())));
        assert_eq!(last.serve(PartitionId(1)), Some(Err(FullCopyReason::TooManyChanges)));
    }
}
