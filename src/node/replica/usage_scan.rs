//! Measures this node's partitions of the quorum keyspaces that have a quota.
//!
//! A write to such a keyspace does not read the row that it replaces, and a value expires without a
//! write. Only a scan can therefore determine the usage. Each keyspace gets a [`SizeEstimator`] of
//! its own, which is paced by the writes so that it cannot fall far behind a fast writer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::{KeyspaceId, KeyspacePartition, Moment, PartitionId};
use parking_lot::Mutex;

use crate::context::quotas::QuotaUsage;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::sizes::{SLICE_BYTES, SizeEstimator};

/// The pause between two steps. A step scans at least one slice of each keyspace that has changed.
const STEP_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes that are scanned for each written byte. A keyspace thus grows by at most an eighth
/// during one pass.
const SCAN_FACTOR: u64 = 8;

/// Replaces [`SCAN_FACTOR`] below a quarter of the quota, where a larger error is harmless.
const LOW_USAGE_SCAN_FACTOR: u64 = 2;

/// The minimum number of slices in a step while the usage is unknown, and while clients may be
/// waiting for deletes to take effect.
const URGENT_SLICES: u64 = 8;

/// How often a pass starts without any writes, to find the values that have expired.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The latest measurements.
#[derive(Default)]
pub(crate) struct UsageScanner {
    measured: Mutex<BTreeMap<KeyspaceId, BTreeMap<PartitionId, u64>>>,
}

impl UsageScanner {
    /// Returns the usage of the local partitions of `keyspace` in bytes.
    pub(crate) fn usage_by_partition(&self, keyspace: KeyspaceId) -> BTreeMap<PartitionId, u64> {
        self.measured.lock().get(&keyspace).cloned().unwrap_or_default()
    }

    pub(crate) async fn run(self: Arc<Self>, ownership: Arc<OwnershipCheckedReplica>) {
        let mut scans = BTreeMap::<KeyspaceId, KeyspaceScan>::new();
        loop {
            let keyspaces = partitions_with_quotas(&ownership);
            scans.retain(|keyspace, _| keyspaces.contains_key(keyspace));
            self.measured.lock().retain(|keyspace, _| keyspaces.contains_key(keyspace));
            for (keyspace, partitions) in keyspaces {
                let scan = scans.entry(keyspace).or_default();
                scan.step(&ownership, keyspace, partitions).await;
                self.measured.lock().insert(keyspace, scan.sizes.usage_by_partition());
            }
            ownership.env.sleep_until(ownership.env.now() + STEP_INTERVAL).await;
        }
    }
}

/// Returns this node's partitions of each quorum keyspace that has a quota.
fn partitions_with_quotas(
    ownership: &OwnershipCheckedReplica,
) -> BTreeMap<KeyspaceId, BTreeSet<KeyspacePartition>> {
    let quotas = &ownership.replica.quotas;
    let mut keyspaces = BTreeMap::<_, BTreeSet<_>>::new();
    if quotas.is_empty() {
        return keyspaces;
    }
    let topology = ownership.topology.load();
    for (location, ..) in topology.partitions_owned_by(ownership.local_id) {
        if quotas.usage(location.0).is_some() {
            keyspaces.entry(location.0).or_default().insert(location);
        }
    }
    keyspaces
}

/// The repeated scan of one keyspace.
#[derive(Default)]
struct KeyspaceScan {
    sizes: Arc<SizeEstimator>,
    partitions: BTreeSet<KeyspacePartition>,
    pass_started_at: Moment,
    /// Whether the rows have changed since the current pass started.
    has_changed: bool,
    /// Whether the current pass was started because of a change.
    is_pass_for_change: bool,
    has_completed_pass: bool,
}

impl KeyspaceScan {
    async fn step(
        &mut self,
        ownership: &OwnershipCheckedReplica,
        keyspace: KeyspaceId,
        partitions: BTreeSet<KeyspacePartition>,
    ) {
        let quotas = &ownership.replica.quotas;
        let Some(usage) = quotas.usage(keyspace) else { return };
        let written_bytes = quotas.take_written_bytes(keyspace);
        self.has_changed |= written_bytes > 0 || partitions != self.partitions;
        self.partitions = partitions;
        let now = ownership.env.now();
        // A full keyspace gets no new values, but must notice soon that its values have expired.
        let needs_pass =
            self.has_changed || usage.is_full() || now.since(self.pass_started_at) >= IDLE_INTERVAL;
        if needs_pass && self.sizes.start_pass_if_all_counted(&self.partitions) {
            self.is_pass_for_change = std::mem::take(&mut self.has_changed);
            self.pass_started_at = now;
        }
        for _ in 0..self.slice_count(usage, written_bytes) {
            if self.sizes.is_pass_complete() {
                break;
            }
            self.sizes.count_slice(ownership).await;
        }
        self.has_completed_pass |= self.sizes.is_pass_complete();
    }

    fn slice_count(&self, usage: QuotaUsage, written_bytes: u64) -> u64 {
        let is_low = usage.used_bytes < usage.quota.max_bytes / 4;
        let factor = if is_low { LOW_USAGE_SCAN_FACTOR } else { SCAN_FACTOR };
        let has_uncounted_changes = self.has_changed || self.is_pass_for_change;
        let is_urgent = !self.has_completed_pass || usage.is_full() && has_uncounted_changes;
        let min_slices = if is_urgent { URGENT_SLICES } else { 1 };
        (written_bytes * factor).div_ceil(SLICE_BYTES as u64).max(min_slices)
    }
}
