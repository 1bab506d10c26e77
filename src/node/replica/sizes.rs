//! Estimates the number of keys and bytes that this node stores for each keyspace, and the usage of
//! the quorum keyspaces that have a quota.
//!
//! The storage engines cannot provide these numbers, because a write does not check whether its key
//! is new, and a value expires without a write. A background task therefore scans partitions, in
//! slices of a few megabytes. The same scan finds the hash tags that have very many rows.
//!
//! A partition of a quorum keyspace is scanned again only once an eighth of it has been written or
//! has expired, so the cost follows the changes and not the stored data. The estimates are saved as
//! a row, and survive a restart. A strong keyspace is scanned after any change of its rows.
//!
//! The scans use at most about 1% of a core. A quorum keyspace with a quota is instead paced by its
//! writes, so that its usage cannot fall far behind a fast writer.

mod count;
mod keyspace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::quorum::feed::log::log_location;
use coterie_core::types::{
    Incarnation, Key, KeyspaceId, Moment, NodeId, PartitionId, Row, RowData, Timestamp, Version,
    cost_bytes,
};
use coterie_proto::v1::Activity;
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, oneshot};

use crate::context::env::run_blocking;
use crate::context::quotas::QuotaUsage;
use crate::replica::changed_rows::ESTIMATES_KEY;
use crate::replica::committer::ReplyTo;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::sizes::count::DataSize;
use crate::replica::sizes::keyspace::{KeyspaceEstimates, QuotaState};
use crate::replica::wide_tags::TagSize;
use crate::topology::Topology;

/// The number of bytes that the size estimator reads in one burst of scanning (a slice) before it
/// pauses.
const SLICE_BYTES: usize = 4 << 20;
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

/// The pause between two steps of the background task.
const STEP_INTERVAL: Duration = Duration::from_secs(1);

/// How often to recount the strong keyspaces when there have been no writes. The counts can still
/// change, because values expire.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The bytes that may be scanned for each byte written to a keyspace with a quota. The keyspace
/// thus grows by at most an eighth during one round.
const SCAN_FACTOR: u64 = 8;

/// Replaces [`SCAN_FACTOR`] below a quarter of the quota, where a larger error is harmless.
const LOW_USAGE_SCAN_FACTOR: u64 = 2;

/// The number of slices of a keyspace with a quota that a step may scan without any writes.
const MIN_QUOTA_SLICES: u64 = 8;

/// How long [`SizeEstimator::measure_now`] may scan. It extrapolates what it has not reached.
const MAX_MEASURE_TIME: Duration = Duration::from_secs(2);

/// For each keyspace, the number of its partitions on this node and their total size.
pub(crate) type KeyspaceSizes = BTreeMap<KeyspaceId, (u32, DataSize)>;

/// The latest size estimates of the local partitions.
#[derive(Default)]
pub(crate) struct SizeEstimator {
    /// Only the background task changes the estimates.
    keyspaces: Mutex<BTreeMap<KeyspaceId, KeyspaceEstimates>>,
    /// The result of the scan for which callers of [`Self::measure_now`] are waiting.
    measurement: Mutex<Weak<OnceCell<KeyspaceSizes>>>,
}

impl SizeEstimator {
    pub(crate) async fn run(self: Arc<Self>, ownership: Arc<OwnershipCheckedReplica>) {
        let env = &ownership.env;
        let replica = &ownership.replica;
        let mut applied: Option<Arc<Topology>> = None;
        let mut reaped_at_start = None;
        let mut started_at = env.now();
        let mut next_slice_at = env.now();
        let mut last_scanned = None;
        let mut saves = 0;
        loop {
            let topology = ownership.topology.load();
            if !applied.as_ref().is_some_and(|it| Arc::ptr_eq(&it.state, &topology.state)) {
                self.apply_topology(&ownership, &topology).await;
            }
            self.plan_quorum_scans(&ownership, &topology);
            applied = Some(topology);
            // Save before scanning, because a replay assumes that the estimates cover all rows that
            // precede them in the WAL.
            saves += 1;
            self.save(&ownership, saves).await;

            // Reaping removes rows without a commit.
            let reaped = Some(replica.metrics.rows_reaped.get());
            let are_all_due =
                reaped != reaped_at_start || env.now().since(started_at) >= IDLE_INTERVAL;
            if self.start_strong_rounds(are_all_due) && are_all_due {
                reaped_at_start = reaped;
                started_at = env.now();
            }

            self.scan_keyspaces_with_quotas(&ownership).await;
            let now = env.now();
            if now >= next_slice_at {
                let keyspaces = self.counting_keyspaces(last_scanned);
                last_scanned = self.count_slice(&ownership, keyspaces).await;
                let pause = (env.now().since(now) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
                next_slice_at = env.now() + pause;
            }
            if saves == 1 {
                self.sample_uncounted_keyspaces(&ownership).await;
            }
            env.sleep_until(env.now() + STEP_INTERVAL).await;
        }
    }

    /// Updates the local partitions, and loads the saved estimates of new quorum keyspaces.
    async fn apply_topology(&self, ownership: &OwnershipCheckedReplica, topology: &Topology) {
        let mut local = BTreeMap::<KeyspaceId, BTreeSet<PartitionId>>::new();
        // A keyspace without local partitions is kept, so that its saved estimates are replaced.
        local.extend(topology.placements().map(|(id, _)| (id, BTreeSet::new())));
        let mut new_ids: Vec<KeyspaceId> = local.keys().copied().collect();
        new_ids.retain(|id| !self.keyspaces.lock().contains_key(id));
        let store = Arc::clone(&ownership.replica.store);
        let salvage_generation = ownership.replica.identity.salvage_generation();
        let load = move |id: KeyspaceId| {
            let row = store.read(log_location(id), &Key::new(ESTIMATES_KEY)).ok().flatten();
            let saved = row.and_then(|row| row.value);
            (id, KeyspaceEstimates::load(saved.as_ref(), salvage_generation))
        };
        let load_all = move || new_ids.into_iter().map(load).collect::<Vec<_>>();
        let loaded = run_blocking(&*ownership.env, load_all).await;

        for ((id, partition), ..) in topology.partitions_owned_by(ownership.local_id) {
            local.entry(id).or_default().insert(partition);
        }
        let mut keyspaces = self.keyspaces.lock();
        keyspaces.extend(loaded);
        let groups = topology.state.groups().iter();
        for (group, _) in groups.filter(|(_, it)| it.replica_on(ownership.local_id).is_some()) {
            for (id, partition) in [group.data_location(), group.elements_location()] {
                local.entry(id).or_default().insert(partition);
                keyspaces.entry(id).or_default().is_strong = true;
            }
        }
        keyspaces.retain(|id, _| local.contains_key(id));
        for (id, partitions) in local {
            keyspaces.entry(id).or_default().set_partitions(&partitions);
        }
    }

    /// Takes the changes since the last step, and starts rounds over the outdated partitions.
    fn plan_quorum_scans(&self, ownership: &OwnershipCheckedReplica, topology: &Topology) {
        let replica = &ownership.replica;
        let now = ownership.env.now();
        let now_ms = replica.clock.corrected_wall_ms();
        // Lock the estimates first, so that `reported_size` finds each change in one of the two.
        let mut keyspaces = self.keyspaces.lock();
        let changed = std::mem::take(&mut *replica.committer.changed_rows.lock());
        for (location, changes) in changed.by_partition {
            let Some(estimates) = keyspaces.get_mut(&location.0) else { continue };
            match location == log_location(location.0) {
                // The saved estimates were dropped with the log.
                true => estimates.mark_unsaved(),
                false => estimates.record_changes(location.1, changes, now),
            }
        }
        let floors = topology.state.reap_state();
        for (id, estimates) in keyspaces.iter_mut().filter(|(_, it)| !it.is_strong) {
            estimates.apply_reap_floors(|it| floors.partition_reap_floor(it).at.wall_ms());
            let quota = match replica.quotas.usage(*id) {
                None => QuotaState::Unlimited,
                Some(usage) if usage.is_full() => QuotaState::Full,
                Some(_) => QuotaState::Below,
            };
            estimates.start_round_if_outdated(quota, now, now_ms);
        }
    }

    /// Commits the estimates that are due to be saved. `sequence` must increase with each call.
    async fn save(&self, ownership: &OwnershipCheckedReplica, sequence: u64) {
        let replica = &ownership.replica;
        if replica.health.check_writable().is_err() {
            return;
        }
        let timestamp = Timestamp(replica.identity.startup_count());
        let version = Version { timestamp, incarnation: Incarnation(sequence) };
        let rows = self.encode_due_estimates(version, ownership.env.now());
        if rows.is_empty() {
            return;
        }
        let ids: Vec<KeyspaceId> = rows.iter().map(|(_, row)| row.keyspace).collect();
        let (sender, committed) = oneshot::channel();
        let records = vec![WalRecord::Rows(rows)];
        let queued = replica.committer.submit_raft_records(records, ReplyTo::Waiter(sender));
        if queued.is_err() || !matches!(committed.await, Ok(Ok(()))) {
            for id in ids {
                self.keyspaces.lock().entry(id).or_default().mark_unsaved();
            }
        }
    }

    fn encode_due_estimates(&self, version: Version, now: Moment) -> Vec<(PartitionId, Row)> {
        let mut rows = Vec::new();
        for (&keyspace, estimates) in self.keyspaces.lock().iter_mut() {
            if let Some(value) = estimates.encode_if_due(now) {
                let record = RowData::new(version, Some(value));
                let row = Row { keyspace, key: Key::new(ESTIMATES_KEY), record };
                rows.push((log_location(keyspace).1, row));
            }
        }
        rows
    }

    /// Starts a round in the strong keyspaces that have changed, or in all of them. Does nothing and
    /// returns false if one is still being counted.
    fn start_strong_rounds(&self, are_all_due: bool) -> bool {
        let mut keyspaces = self.keyspaces.lock();
        if keyspaces.values().any(|it| it.is_strong && it.is_counting()) {
            return false;
        }
        for estimates in keyspaces.values_mut().filter(|it| it.is_strong) {
            if are_all_due || estimates.has_changes() {
                estimates.start_full_round();
            }
        }
        true
    }

    /// Scans one slice of each keyspace in which no key has been found, without pauses. Strong and
    /// small keyspaces have no saved estimates, so after a start their sizes are unknown.
    async fn sample_uncounted_keyspaces(self: &Arc<Self>, ownership: &OwnershipCheckedReplica) {
        let sizes = self.sizes_by_keyspace();
        for id in self.counting_keyspaces(None) {
            if sizes.get(&id).is_some_and(|(_, size)| size.keys == 0) {
                self.count_slice(ownership, vec![id]).await;
            }
        }
    }

    async fn scan_keyspaces_with_quotas(self: &Arc<Self>, ownership: &OwnershipCheckedReplica) {
        let mut budgets = Vec::new();
        for (id, estimates) in self.keyspaces.lock().iter_mut() {
            let written_bytes = std::mem::take(&mut estimates.written_bytes);
            if !estimates.is_strong && estimates.is_counting() && !estimates.is_expiry_round {
                let usage = ownership.replica.quotas.usage(*id);
                budgets.extend(usage.map(|usage| (*id, quota_slice_count(usage, written_bytes))));
            }
        }
        for (id, slices) in budgets {
            for _ in 0..slices {
                if self.count_slice(ownership, vec![id]).await.is_none() {
                    break;
                }
            }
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
        let keyspaces = Mutex::new(self.keyspaces.lock().clone());
        let measured = Arc::new(SizeEstimator { keyspaces, ..Self::default() });
        measured.apply_topology(ownership, &ownership.topology.load()).await;
        measured.keyspaces.lock().values_mut().for_each(KeyspaceEstimates::start_full_round);
        let deadline = ownership.env.now() + MAX_MEASURE_TIME;
        let mut last_scanned = None;
        while ownership.env.now() < deadline {
            let keyspaces = measured.counting_keyspaces(last_scanned);
            if keyspaces.is_empty() {
                break;
            }
            last_scanned = measured.count_slice(ownership, keyspaces).await;
        }
        measured.sizes_by_keyspace()
    }

    /// Returns, for each keyspace, the number of its partitions on this node and their estimated
    /// total size.
    pub(crate) fn sizes_by_keyspace(&self) -> KeyspaceSizes {
        let keyspaces = self.keyspaces.lock();
        let local = keyspaces.iter().filter(|(_, estimates)| estimates.partition_count() > 0);
        local.map(|(id, estimates)| (*id, estimates.total_size(*id))).collect()
    }

    /// Returns the number of a keyspace's partitions on this node, and the size to show operators.
    ///
    /// A keyspace that was just filled must not appear empty. Until the scans find a key, each value
    /// that has been written since therefore counts as one. Without such writes the size is unknown,
    /// and covers no partitions, until a whole round has confirmed it. This reads no rows.
    pub(crate) fn reported_size(
        &self,
        ownership: &OwnershipCheckedReplica,
        id: KeyspaceId,
    ) -> (u32, DataSize) {
        let keyspaces = self.keyspaces.lock();
        let counted = keyspaces.get(&id).map(|it| it.total_size(id)).unwrap_or_default();
        if counted.1.keys > 0 {
            return counted;
        }
        let changed = ownership.replica.committer.changed_rows.lock();
        let locations = (id, PartitionId(0))..=(id, PartitionId(u16::MAX));
        let changes = changed.by_partition.range(locations);
        let changes: Vec<_> = changes.map(|(location, it)| (location.1, *it)).collect();
        drop(changed);
        if changes.is_empty() {
            return keyspaces.get(&id).map_or(counted, |it| it.size_with_unscanned_values(id));
        }
        let estimates = keyspaces.get(&id).cloned();
        drop(keyspaces);

        let mut estimates = match estimates {
            Some(estimates) => estimates,
            // The keyspace was created after the last step of the background task.
            None => {
                let local = local_partitions(&ownership.topology.load(), ownership.local_id, id);
                let mut estimates = KeyspaceEstimates::default();
                estimates.set_partitions(&local);
                estimates
            }
        };
        for (partition, changes) in changes {
            estimates.record_changes(partition, changes, ownership.env.now());
        }
        estimates.size_with_unscanned_values(id)
    }

    /// Returns the usage in bytes of the local partitions of `keyspace`, if it is a quorum keyspace.
    pub(crate) fn usage_by_partition(&self, keyspace: KeyspaceId) -> BTreeMap<PartitionId, u64> {
        let keyspaces = self.keyspaces.lock();
        let estimates = keyspaces.get(&keyspace).filter(|estimates| !estimates.is_strong);
        estimates.map(KeyspaceEstimates::usage_by_partition).unwrap_or_default()
    }

    /// Returns the hash tag with the most rows in `keyspace` on this node, if it has very many.
    pub(crate) fn wide_tag(&self, keyspace: KeyspaceId) -> Option<TagSize> {
        self.keyspaces.lock().get(&keyspace)?.wide_tag()
    }

    /// Reports the progress of the background task that measures partition sizes.
    pub(crate) fn activity_status(&self) -> Activity {
        let keyspaces = self.keyspaces.lock();
        let total: usize = keyspaces.values().map(KeyspaceEstimates::partition_count).sum();
        let pending: usize = keyspaces.values().map(KeyspaceEstimates::pending_count).sum();
        let is_busy = pending > 0 || keyspaces.values().any(KeyspaceEstimates::is_settling);
        let detail = format!("{} of {total} partitions counted", total - pending);
        Activity::new("sizes", if is_busy { "busy" } else { "idle" }, detail)
    }

    /// Returns the keyspaces with a round in progress. They take turns, so the list starts after
    /// `last_scanned`.
    fn counting_keyspaces(&self, last_scanned: Option<KeyspaceId>) -> Vec<KeyspaceId> {
        let keyspaces = self.keyspaces.lock();
        let counting = keyspaces.iter().filter(|(_, estimates)| estimates.is_counting());
        let mut ids: Vec<KeyspaceId> = counting.map(|(id, _)| *id).collect();
        ids.sort_by_key(|id| Some(*id) <= last_scanned);
        ids
    }

    /// Counts one slice of the keyspaces `ids` on the blocking pool. Returns the keyspace in which
    /// the slice ended, or `None` if all of their rounds were completed before that.
    async fn count_slice(
        self: &Arc<Self>,
        ownership: &OwnershipCheckedReplica,
        ids: Vec<KeyspaceId>,
    ) -> Option<KeyspaceId> {
        if ids.is_empty() {
            return None;
        }
        let sizes = Arc::clone(self);
        let store = Arc::clone(&ownership.replica.store);
        let now_ms = ownership.replica.clock.corrected_wall_ms();
        let count = move || {
            let mut read_bytes = 0;
            for id in ids {
                while let Some(bytes) = sizes.count_page(&store, id, now_ms) {
                    read_bytes += bytes;
                    if read_bytes >= SLICE_BYTES {
                        return Some(id);
                    }
                }
            }
            None
        };
        run_blocking(&*ownership.env, count).await
    }

    /// Counts the next page of a keyspace's round. Returns the page's size, or `None` if the round
    /// is complete. Blocks on the disk.
    fn count_page(&self, store: &Store, id: KeyspaceId, now_ms: u64) -> Option<usize> {
        let mut scan = self.keyspaces.lock().get_mut(&id)?.next_scan(id, now_ms)?;
        let Ok(page) = store.scan(scan.location, scan.after.as_ref(), PAGE_BYTES) else {
            // Other tasks report the corruption.
            self.keyspaces.lock().get_mut(&id)?.abandon_scan(scan);
            return Some(PAGE_BYTES);
        };
        let mut bytes = SCAN_OVERHEAD_BYTES;
        for (key, record) in &page.rows {
            bytes += cost_bytes(key, record);
            scan.add_row(key, record, now_ms);
        }
        scan.after = page.rows.last().filter(|_| !page.done).map(|(key, _)| key.clone());
        let mut keyspaces = self.keyspaces.lock();
        let estimates = keyspaces.get_mut(&id)?;
        match scan.after.is_some() {
            true => estimates.pause_scan(scan),
            false => estimates.finish_scan(scan),
        }
        Some(bytes)
    }
}

/// Returns the partitions or shards of the keyspace `id` that `node` stores.
fn local_partitions(topology: &Topology, node: NodeId, id: KeyspaceId) -> BTreeSet<PartitionId> {
    if let Some(placement) = topology.placement(id) {
        let owners = |partition| placement.rings_for_writes(partition).current.primaries(partition);
        let partitions = partition_ids(topology.ring.partition_count());
        return partitions.filter(|partition| owners(*partition).contains(&node)).collect();
    }
    let groups = topology.state.groups().iter().filter(|(_, it)| it.replica_on(node).is_some());
    let locations = groups.map(|(group, _)| group.data_location());
    locations.filter(|location| location.0 == id).map(|location| location.1).collect()
}

/// Returns how many slices of a keyspace with a quota one step may scan.
fn quota_slice_count(usage: QuotaUsage, written_bytes: u64) -> u64 {
    let is_low = usage.used_bytes < usage.quota.max_bytes / 4;
    let factor = if is_low { LOW_USAGE_SCAN_FACTOR } else { SCAN_FACTOR };
    (written_bytes * factor).div_ceil(SLICE_BYTES as u64).max(MIN_QUOTA_SLICES)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::{ADMIN_ROLE, AccessCommand, Caller, Grant, Permission};
    use coterie_core::cluster::system::replication::Replication;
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

        // The partition does not exist, so no scan on another thread replaces its tag. The estimator
        // runs on this thread, and cannot remove the partition in the meantime.
        let location = (KeyspaceId::DEFAULT, PartitionId(4));
        let count_visible = |key: &str, caller: &Caller| {
            let tag = TagSize { key: Key::from(key), rows: 2_000_000 };
            let mut keyspaces = node.reports.sizes.keyspaces.lock();
            keyspaces.entry(location.0).or_default().set_wide_tag(location.1, tag);
            drop(keyspaces);
            node.reports.status_for_caller(Some(caller)).wide_tags.len()
        };
        assert_eq!(count_visible("own/{a}", &reader), 1);
        assert_eq!(count_visible("other/{b}", &reader), 0);
        assert_eq!(count_visible("other/{b}", &Caller::in_process()), 1);
        node.stop().await;
    }

    #[test]
    fn measurement_is_shared_only_until_it_finishes() {
        let sizes = SizeEstimator::default();
        let first = sizes.join_measurement();
        assert!(Arc::ptr_eq(&first, &sizes.join_measurement()));
        first.set(KeyspaceSizes::new()).unwrap();
        assert!(!sizes.join_measurement().initialized());
    }
}
