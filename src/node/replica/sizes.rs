//! Estimates the number of keys and bytes that this node stores for each keyspace.
//!
//! The storage engines cannot provide these numbers, because a write does not check whether its key
//! is new. A background task therefore scans all local partitions repeatedly. One full pass is
//! called a round, and is split into slices of a few megabytes with pauses between them. On a small
//! node a single slice covers all the data, whereas on a large node a round may take hours. Keys
//! are evenly distributed, so each partition that the round has not reached yet is assumed to have
//! grown as much as the average partition that it has counted.
//!
//! The same scan finds the hash tags that have very many rows.
//!
//! The task uses at most about 1% of a core, and is mostly idle when there are no writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::types::{
    GroupId, Key, KeyspaceId, KeyspacePartition, MergeStrategy, NodeId, PartitionId,
    ROW_OVERHEAD_BYTES, RowData, cost_bytes,
};
use coterie_core::version::dvv::CrdtRow;
use coterie_proto::v1::Activity;
use coterie_storage::store::Store;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::context::env::run_blocking;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::wide_tags::{TagSize, TagSketch};
use crate::topology::Topology;

/// The number of bytes that the size estimator reads in one burst of scanning (a slice) before it
/// pauses.
pub(super) const SLICE_BYTES: usize = 4 << 20;
/// The number of bytes read per scan call.
const PAGE_BYTES: usize = 256 << 10;

/// The number of bytes that each scan call is charged in addition to its rows, so that scanning
/// empty partitions also counts toward `SLICE_BYTES`.
const SCAN_OVERHEAD_BYTES: usize = 512;

/// The minimum pause between two bursts of scanning.
const MIN_PAUSE: Duration = Duration::from_secs(2);
/// The pause after a burst of scanning, as a multiple of the time that the burst took. A factor of
/// 100 limits scanning to about 1% of a core.
const PAUSE_FACTOR: u32 = 100;

/// The maximum pause after a burst of scanning. The cap is needed because on a busy machine the
/// burst's measured duration includes time spent waiting to run.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// How often to recount the keys when there have been no writes. The counts can still change,
/// because values expire.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// How long [`SizeEstimator::measure_now`] may scan. It extrapolates what it has not reached.
const MAX_MEASURE_TIME: Duration = Duration::from_secs(2);

/// The number of live keys, the total size of those keys with their values and elements, and the
/// number of tombstones and expired values that have not been removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataSize {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) tombstones: u64,
}

/// For each keyspace, the number of its partitions on this node and their total size.
pub(crate) type KeyspaceSizes = BTreeMap<KeyspaceId, (u32, DataSize)>;

/// The latest size estimates of the local partitions.
#[derive(Default)]
pub(crate) struct SizeEstimator {
    counts: Mutex<PartitionCounts>,
    /// The result of the scan for which callers of [`Self::measure_now`] are waiting.
    measurement: Mutex<Weak<OnceCell<KeyspaceSizes>>>,
}

/// The measured size of each local partition, and the position of the current counting pass.
#[derive(Default)]
struct PartitionCounts {
    by_partition: BTreeMap<KeyspacePartition, PartitionCount>,
    /// The position at which counting resumes: the partition being counted, the last key that was
    /// counted, and the partition's size up to that key.
    cursor: Option<(KeyspacePartition, Key, DataSize)>,
    /// The tags of the rows before `cursor` in its partition.
    cursor_tags: TagSketch,
    /// The widest tag of each partition that had a wide tag when it was last counted.
    wide_tags: BTreeMap<KeyspacePartition, TagSize>,
}

/// The size of one partition in the previous and the current counting pass.
#[derive(Clone, Copy, Default)]
struct PartitionCount {
    /// The partition's size as of the last completed pass over all partitions.
    previous: DataSize,
    /// The partition's size in the current pass over all partitions, or `None` if the pass has not
    /// reached it yet.
    current: Option<DataSize>,
}

impl SizeEstimator {
    pub(crate) async fn run(self: Arc<Self>, ownership: Arc<OwnershipCheckedReplica>) {
        let env = &ownership.env;
        let replica = &ownership.replica;
        let mut changes_at_start = None;
        let mut started_at = env.now();
        loop {
            let topology = ownership.topology.load();
            let now = env.now();
            // These counters change with every write. If they are unchanged, the partitions are not
            // scanned again until `IDLE_INTERVAL` has passed.
            let writes = replica.metrics.wal_records.get() + replica.metrics.rows_reaped.get();
            let changes = Some((writes, replica.store.active_memtable_bytes()));
            let needs_round = changes != changes_at_start || now.since(started_at) >= IDLE_INTERVAL;
            if needs_round
                && self.start_pass_if_all_counted(&local_partitions(&topology, ownership.local_id))
            {
                changes_at_start = changes;
                started_at = now;
            }
            self.count_slice(&ownership).await;
            let pause = (env.now().since(now) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
            env.sleep_until(env.now() + pause).await;
        }
    }

    /// Like [`Self::sizes_by_keyspace`], but first scans for up to [`MAX_MEASURE_TIME`] without
    /// pauses. The background task's figures can be far too low for minutes after a bulk load.
    ///
    /// Concurrent calls share one scan.
    pub(crate) async fn measure_now(&self, ownership: &OwnershipCheckedReplica) -> KeyspaceSizes {
        let measurement = self.join_measurement();
        measurement.get_or_init(|| self.measure(ownership)).await.clone()
    }

    /// Returns the measurement that other callers are waiting for, or else a new one.
    fn join_measurement(&self) -> Arc<OnceCell<KeyspaceSizes>> {
        let mut current = self.measurement.lock();
        let unfinished = current.upgrade().filter(|measurement| !measurement.initialized());
        let measurement = unfinished.unwrap_or_default();
        *current = Arc::downgrade(&measurement);
        measurement
    }

    async fn measure(&self, ownership: &OwnershipCheckedReplica) -> KeyspaceSizes {
        let mut counts = PartitionCounts::default();
        for location in local_partitions(&ownership.topology.load(), ownership.local_id) {
            let known = self.counts.lock().by_partition.get(&location).copied().unwrap_or_default();
            let previous = known.current.unwrap_or(known.previous);
            counts.by_partition.insert(location, PartitionCount { previous, current: None });
        }
        let measured = Arc::new(SizeEstimator { counts: Mutex::new(counts), ..Self::default() });
        let deadline = ownership.env.now() + MAX_MEASURE_TIME;
        while !measured.is_pass_complete() && ownership.env.now() < deadline {
            measured.count_slice(ownership).await;
        }
        measured.sizes_by_keyspace()
    }

    /// Returns, for each keyspace, the number of its partitions on this node and their estimated
    /// total size.
    pub(crate) fn sizes_by_keyspace(&self) -> KeyspaceSizes {
        // Elements are extrapolated separately, because they grow independently of the keys.
        let mut grouped = BTreeMap::<(KeyspaceId, bool), Vec<PartitionCount>>::new();
        let state = self.counts.lock();
        for (&location, &count) in &state.by_partition {
            // A large partition takes many slices. Once the part that has been read exceeds the
            // previous size, that part is the best estimate.
            let partial = state.cursor.as_ref().filter(|(partition, ..)| *partition == location);
            let partial = partial.map(|(.., size)| *size);
            let previous = partial.filter(|size| size.bytes > count.previous.bytes);
            let count = PartitionCount { previous: previous.unwrap_or(count.previous), ..count };
            grouped.entry((location.0, holds_elements(location))).or_default().push(count);
        }
        drop(state);
        let mut sizes = KeyspaceSizes::new();
        for ((keyspace, are_elements), counts) in grouped {
            let (partitions, size) = sizes.entry(keyspace).or_default();
            if !are_elements {
                *partitions = counts.len() as u32;
                size.keys = estimate_total(&counts, |size| size.keys);
            }
            size.bytes += estimate_total(&counts, |size| size.bytes);
            size.tombstones += estimate_total(&counts, |size| size.tombstones);
        }
        sizes
    }

    /// Returns the [usage](coterie_core::load::quota) of each partition when it was last counted, for
    /// an estimator of a single keyspace. Nothing is extrapolated, because one large partition could
    /// then make a keyspace appear full.
    pub(super) fn usage_by_partition(&self) -> BTreeMap<PartitionId, u64> {
        let usage = |size: DataSize| size.bytes + size.keys * ROW_OVERHEAD_BYTES as u64;
        let counts = self.counts.lock();
        let partitions = counts.by_partition.iter().map(|(location, count)| {
            let cursor = counts.cursor.as_ref().filter(|(partition, ..)| partition == location);
            let partial_bytes = cursor.map_or(0, |(.., size)| usage(*size));
            (location.1, usage(count.current.unwrap_or(count.previous)).max(partial_bytes))
        });
        partitions.collect()
    }

    /// Sets the partitions to count. If the pass is complete, starts another and returns true.
    pub(super) fn start_pass_if_all_counted(
        &self,
        partitions: &BTreeSet<KeyspacePartition>,
    ) -> bool {
        self.counts.lock().start_pass_if_all_counted(partitions)
    }

    pub(super) fn is_pass_complete(&self) -> bool {
        self.counts.lock().is_pass_complete()
    }

    /// Counts the next slice on the blocking pool.
    pub(super) async fn count_slice(self: &Arc<Self>, ownership: &OwnershipCheckedReplica) {
        let sizes = Arc::clone(self);
        let store = Arc::clone(&ownership.replica.store);
        let now_ms = ownership.replica.clock.corrected_wall_ms();
        run_blocking(&*ownership.env, move || sizes.count_next_rows(&store, now_ms)).await;
    }

    /// Returns the hash tag with the most rows in `keyspace` on this node, if it has very many.
    pub(crate) fn wide_tag(&self, keyspace: KeyspaceId) -> Option<TagSize> {
        let counts = self.counts.lock();
        let tags = counts.wide_tags.iter().filter(|(location, _)| location.0 == keyspace);
        tags.map(|(_, tag)| tag).max_by_key(|tag| tag.rows).cloned()
    }

    /// Reports the progress of the background task that measures partition sizes.
    pub(crate) fn activity_status(&self) -> Activity {
        let counts = self.counts.lock();
        let total = counts.by_partition.len();
        let counted = counts.by_partition.values().filter(|count| count.current.is_some()).count();
        let state = if counted < total { "busy" } else { "idle" };
        let detail = format!("{counted} of {total} partitions counted in this round");
        Activity::new("sizes", state, detail)
    }

    /// Reads about `SLICE_BYTES` of rows from the partitions that the current pass has not counted
    /// yet, and updates their counts.
    fn count_next_rows(&self, store: &Store, now_ms: u64) {
        // Interleave the keyspaces, so that each gets an estimate early.
        let counts = self.counts.lock();
        let pending = counts.by_partition.iter().filter(|(_, count)| count.current.is_none());
        let mut pending: Vec<KeyspacePartition> =
            pending.map(|(partition_key, _)| *partition_key).collect();
        pending.sort_by_key(|(keyspace, partition)| (*partition, *keyspace));
        let mut cursor = counts.cursor.clone();
        let mut tags = counts.cursor_tags.clone();
        drop(counts);
        let mut bytes_left = SLICE_BYTES;
        let mut counted = Vec::new();
        let mut pending = pending.into_iter().peekable();
        while let Some(&partition_key) = pending.peek().filter(|_| bytes_left > 0) {
            let (after, mut size) = match cursor.take() {
                Some((cursor_partition, after, size)) if cursor_partition == partition_key => {
                    (Some(after), size)
                }
                _ => {
                    tags = TagSketch::default();
                    (None, DataSize::default())
                }
            };
            // Unreadable rows are not counted. Other tasks report the corruption.
            let page = store.scan(partition_key, after.as_ref(), PAGE_BYTES).unwrap_or_default();
            bytes_left = bytes_left.saturating_sub(SCAN_OVERHEAD_BYTES);
            for (key, record) in &page.rows {
                bytes_left = bytes_left.saturating_sub(cost_bytes(key, record));
                if !holds_elements(partition_key) {
                    tags.add_row(key);
                }
                if has_live_value(record, partition_key.0.merge_strategy(), now_ms) {
                    size.keys += 1;
                    size.bytes += (key.0.len() + record.value_len()) as u64;
                } else {
                    size.tombstones += 1;
                }
            }
            match page.rows.last().filter(|_| !page.done) {
                Some((last, _)) => cursor = Some((partition_key, last.clone(), size)),
                None => {
                    pending.next();
                    counted.push((partition_key, size, std::mem::take(&mut tags).into_wide_tag()));
                }
            }
        }
        let mut counts = self.counts.lock();
        counts.cursor = cursor;
        counts.cursor_tags = tags;
        for (partition_key, size, wide_tag) in counted {
            match wide_tag {
                Some(tag) => counts.wide_tags.insert(partition_key, tag),
                None => counts.wide_tags.remove(&partition_key),
            };
            counts.by_partition.entry(partition_key).or_default().current = Some(size);
        }
    }
}

impl PartitionCounts {
    fn is_pass_complete(&self) -> bool {
        self.by_partition.values().all(|count| count.current.is_some())
    }

    /// Updates the set of local partitions. If all of them have been counted, starts a new counting
    /// pass and returns true.
    fn start_pass_if_all_counted(
        &mut self,
        local_partitions: &BTreeSet<KeyspacePartition>,
    ) -> bool {
        self.by_partition.retain(|partition_key, _| local_partitions.contains(partition_key));
        self.wide_tags.retain(|partition_key, _| local_partitions.contains(partition_key));
        let is_complete = self.is_pass_complete();
        for partition_key in local_partitions {
            let count = self.by_partition.entry(*partition_key).or_default();
            if is_complete {
                count.previous = count.current.take().unwrap_or_default();
            }
        }
        is_complete
    }
}

/// Estimates the sum of `metric` over all partitions. The current pass may not have reached every
/// partition yet. Each remaining partition is assumed to have grown since the previous pass by the
/// mean growth of the partitions already counted.
fn estimate_total(counts: &[PartitionCount], metric: fn(DataSize) -> u64) -> u64 {
    let before: u64 = counts.iter().map(|count| metric(count.previous)).sum();
    let grown = |count: &PartitionCount| {
        Some(metric(count.current?) as f64 - metric(count.previous) as f64)
    };
    let growths: Vec<f64> = counts.iter().filter_map(grown).collect();
    let mean = growths.iter().sum::<f64>() / growths.len().max(1) as f64;
    (before as f64 + mean * counts.len() as f64).round().max(0.0) as u64
}

/// Returns the partitions of all keyspaces that `node` has a replica of.
fn local_partitions(topology: &Topology, node: NodeId) -> BTreeSet<KeyspacePartition> {
    let state = &topology.state;
    let mut local_partitions: BTreeSet<KeyspacePartition> =
        topology.partitions_owned_by(node).map(|(partition_key, ..)| partition_key).collect();
    let groups = state.groups().iter().filter(|(_, group)| group.replica_on(node).is_some());
    for (group, _) in groups {
        local_partitions.extend([group.data_location(), group.elements_location()]);
    }
    local_partitions
}

/// Returns whether `location` holds the collection elements of a shard.
fn holds_elements(location: KeyspacePartition) -> bool {
    GroupId::from_location(location).elements_location() == location
}

fn has_live_value(record: &RowData, merge: MergeStrategy, now_ms: u64) -> bool {
    let has_value = || match merge.is_crdt() {
        true => CrdtRow::from_record(record).is_ok_and(|row| !row.is_empty()),
        false => record.value.is_some(),
    };
    !record.is_expired(now_ms) && has_value()
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::{ADMIN_ROLE, AccessCommand, Caller, Grant, Permission};
    use coterie_core::cluster::system::replication::Replication;
    use coterie_core::types::PartitionId;
    use coterie_net::tls::NODE_NAME;
    use coterie_net::tls::testing::TestCa;
    use coterie_test_support::ports::free_address;

    use super::*;
    use crate::config::Config;
    use crate::launch::launch_node;
    use crate::service::Node;

    /// Enables authentication, and returns a caller who may read only the keys with `prefix`.
    async fn create_reader(node: &Node, prefix: &str) -> Caller {
        let name = || "tenant".to_owned();
        let grant = Grant {
            permission: Permission::Read,
            keyspace: Some(KeyspaceId::DEFAULT),
            prefix: prefix.to_owned(),
        };
        for command in [
            AccessCommand::ChangeRole {
                name: name(),
                create: true,
                grant: [grant].into(),
                revoke: BTreeSet::new(),
            },
            AccessCommand::ChangeUser {
                name: name(),
                create: true,
                grant: [name()].into(),
                revoke: BTreeSet::new(),
            },
            AccessCommand::ChangeUser {
                name: "owner".to_owned(),
                create: true,
                grant: [ADMIN_ROLE.to_owned()].into(),
                revoke: BTreeSet::new(),
            },
            AccessCommand::EnableAuth {},
        ] {
            node.access.apply_access_command(command).await.unwrap();
        }
        Caller { names: vec![name()].into(), ..Caller::default() }
    }

    #[tokio::test]
    async fn status_names_a_wide_tag_only_to_callers_who_may_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let ca = TestCa::new();
        let config = Config {
            name: "n".to_owned(),
            data_dir: dir.path().join("data"),
            listen: free_address(),
            peer_listen: free_address(),
            partitions: 4,
            replication: Replication::with_majority_quorums(1).into(),
            tls: ca.issue_certificate(NODE_NAME),
            ..Config::default()
        };
        let node = launch_node(config).await.unwrap();
        let ready = async {
            while !node.cluster.readiness().ready {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), ready).await.unwrap();
        let reader = create_reader(&node, "own/").await;

        // The partition does not exist, so no scan on another thread replaces its tag.
        let location = (KeyspaceId::DEFAULT, PartitionId(4));
        let count_visible = |key: &str, caller: &Caller| {
            let tag = TagSize { key: Key::from(key), rows: 2_000_000 };
            node.reports.sizes.counts.lock().wide_tags.insert(location, tag);
            node.reports.status_for_caller(Some(caller)).wide_tags.len()
        };
        assert_eq!(count_visible("own/{a}", &reader), 1);
        assert_eq!(count_visible("other/{b}", &reader), 0);
        assert_eq!(count_visible("other/{b}", &Caller::in_process()), 1);
        node.stop().await;
    }

    fn estimate_key_count(counts: &[(u64, Option<u64>)]) -> u64 {
        let size = |keys| DataSize { keys, ..DataSize::default() };
        let count = |&(before, now): &(u64, Option<u64>)| PartitionCount {
            previous: size(before),
            current: now.map(size),
        };
        estimate_total(&counts.iter().map(count).collect::<Vec<_>>(), |size| size.keys)
    }

    #[test]
    fn size_of_uncounted_partitions_is_extrapolated() {
        assert_eq!(estimate_key_count(&[(0, None), (0, None)]), 0);
        assert_eq!(
            estimate_key_count(&[(0, Some(10)), (0, None), (0, None)]),
            30,
            "the first round extrapolates from one partition"
        );
        assert_eq!(
            estimate_key_count(&[(10, None), (90, None)]),
            100,
            "a new round starts from the previous total"
        );
        assert_eq!(estimate_key_count(&[(10, Some(15)), (90, None)]), 110);
        assert_eq!(
            estimate_key_count(&[(10, Some(15)), (90, Some(2))]),
            17,
            "a completed round is exact"
        );
        assert_eq!(
            estimate_key_count(&[(90, Some(0)), (10, None)]),
            0,
            "the estimate is never negative"
        );
    }

    #[test]
    fn measurement_is_shared_only_until_it_finishes() {
        let sizes = SizeEstimator::default();
        let first = sizes.join_measurement();
        assert!(Arc::ptr_eq(&first, &sizes.join_measurement()));
        first.set(KeyspaceSizes::new()).unwrap();
        assert!(!sizes.join_measurement().initialized());
    }

    #[test]
    fn new_pass_starts_after_all_local_partitions_are_counted() {
        let partition_key = |number| (KeyspaceId::DEFAULT, PartitionId(number));
        let mut counts = PartitionCounts::default();
        assert!(counts.start_pass_if_all_counted(&[partition_key(1), partition_key(2)].into()));
        let counted = Some(DataSize { keys: 3, bytes: 9, tombstones: 1 });
        counts.by_partition.insert(
            partition_key(1),
            PartitionCount { current: counted, ..PartitionCount::default() },
        );
        assert!(!counts.start_pass_if_all_counted(&[partition_key(1), partition_key(2)].into()));
        assert_eq!(counts.by_partition[&partition_key(1)].current, counted);
        assert!(
            counts.start_pass_if_all_counted(&[partition_key(1)].into()),
            "the round ends when its last uncounted partition moves away"
        );
        let PartitionCount { previous, current } = counts.by_partition[&partition_key(1)];
        assert_eq!((Some(previous), current, counts.by_partition.len()), (counted, None, 1));
    }
}
