//! The scrub: slowly reads all rows of the quorum keyspaces, and compares them with the other owners.
//!
//! It finds what no journal records: corrupt rows, and rows that a disk has lost silently. Its
//! progress is stored with the cursors, so a restart repeats at most one partition.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::quorum::anti_entropy::cursor::ScrubProgress;
use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId, ReplicaPair};

use super::AntiEntropy;
use super::comparisons::Purpose;
use crate::topology::Topology;

/// How often per interval the scrub checks whether a keyspace is due.
const CHECKS_PER_INTERVAL: u32 = 8;

/// The longest time between two checks, so that a node that is restarted often still scrubs.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl AntiEntropy {
    /// Scrubs each keyspace once per `interval`, unless that is zero.
    pub(crate) async fn run_scrub(self: Arc<Self>, interval: Duration) {
        let env = &self.ownership.env;
        if interval.is_zero() {
            return;
        }
        loop {
            let pause = MAX_CHECK_INTERVAL.min(interval / CHECKS_PER_INTERVAL);
            env.sleep_until(env.now() + pause).await;
            let topology = self.cursors.refresh().await;
            for keyspace in Vec::from_iter(topology.placements().map(|(id, _)| id)) {
                self.scrub_keyspace(keyspace, interval).await;
            }
        }
    }

    /// Finishes the pass that is in progress, or runs one if it is due.
    async fn scrub_keyspace(&self, keyspace: KeyspaceId, interval: Duration) {
        let Some(mut progress) = self.cursors.with(keyspace, |it| it.scrub()) else { return };
        let now_ms = self.ownership.env.wall_ms();
        // The difference is absolute, so that a start with a wrong clock delays no later pass.
        let elapsed = Duration::from_millis(now_ms.abs_diff(progress.started_ms));
        if progress.next.is_none() && elapsed >= interval {
            progress = ScrubProgress { started_ms: now_ms, next: Some(PartitionId(0)) };
        }
        while let Some(partition) = progress.next.filter(|_| self.ownership.replica.has_all_data())
        {
            let topology = self.cursors.refresh().await;
            self.scrub_partition(&topology, (keyspace, partition)).await;
            let next = partition.0.checked_add(1).map(PartitionId);
            progress.next = next.filter(|next| u32::from(next.0) < topology.ring.partition_count());
            self.cursors.with(keyspace, |cursors| cursors.set_scrub(progress));
        }
    }

    /// Compares a partition with the owners that have a higher ID. The others compare it with this
    /// node. If no comparison has read the rows, they are read alone, which verifies their checksums.
    async fn scrub_partition(&self, topology: &Topology, location: KeyspacePartition) {
        let (keyspace, partition) = location;
        let local_id = self.ownership.local_id;
        let owners =
            topology.placement(keyspace).map_or(&[][..], |it| it.current_owners(partition));
        if !owners.contains(&local_id) {
            return;
        }
        let mut is_read = false;
        for peer in owners.iter().copied() {
            if peer > local_id && self.is_enabled() {
                let pair = ReplicaPair { keyspace, partition, peer };
                is_read |= self.compare_partition(pair, Purpose::Scrub).await.is_ok();
            }
        }
        let mut after = None;
        while !is_read {
            self.read_rate.wait_until_ready().await;
            self.ownership.replica.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
            let scanned = self.scan_versions(topology, location, after.as_ref(), None).await;
            let Ok((page, bytes)) = scanned else { return };
            self.read_rate.charge(bytes);
            after = page.reached;
            is_read = after.is_none();
        }
    }
}
