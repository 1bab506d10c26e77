//! Schedules early exchanges with the replicas that have missed writes for which no hint is stored.
//!
//! A coordinator that is not an owner of the partition has no rows to compare. It delegates the
//! repair to an owner, which from then on also counts the missed writes in its replication lag.
//!
//! An outage of a region can outlast the processes in the other regions. A node therefore also
//! persists which remote replicas have missed writes, although not in which partitions. After a
//! restart, it assumes that all of their partitions are affected. It does the same for replicas
//! whose hints it has dropped to save disk space.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, MissedWrite};
use coterie_core::types::{NodeId, ReplicaPair};

use crate::context::env::run_blocking;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::topology::{Topology, WriteRings};

/// How a replica's missed writes are repaired.
enum RepairAction {
    /// This node compares its rows with the replica.
    AntiEntropyExchange,
    /// This other owner must compare its rows with the replica.
    Delegate(NodeId),
    /// No exchange is possible yet.
    Wait,
    /// No early exchange is needed.
    Forget,
}

impl AntiEntropy {
    /// Records missed writes whose repair a coordinator has delegated to this node.
    pub(crate) fn on_missed_writes(&self, missed: Vec<MissedWrite>) {
        let partitions = self.ownership.topology.load().ring.partition_count();
        let mut listed = self.handoff.missed_writes.lock();
        for write in missed {
            if u32::from(write.pair.partition.0) < partitions {
                listed.record(write);
            }
        }
    }

    /// Lists all partitions of the replicas whose missed writes were persisted by an earlier run.
    pub(super) fn restore_missed_writes(&self) {
        for (peer, since_ms) in self.ownership.replica.identity.get().lagging_replicas {
            self.handoff.record_all_partitions_missed(peer, since_ms);
            if !self.handoff.is_in_remote_region(peer) {
                self.handoff.targets_without_space.lock().insert(peer);
            }
        }
    }

    /// Persists which replicas have missed writes, if that has changed. After a failure, the
    /// next call tries again.
    pub(super) async fn persist_missed_writes(&self) {
        let topology = self.ownership.topology.load();
        let local_region = topology.region_of(self.ownership.local_id);
        let mut lagging_replicas = self.handoff.missed_writes.lock().oldest_by_peer();
        let without_space = self.handoff.targets_without_space.lock().clone();
        lagging_replicas.retain(|peer, _| {
            topology.region_of(*peer) != local_region || without_space.contains(peer)
        });
        let identity = Arc::clone(&self.ownership.replica.identity);
        if identity.has_lagging_replicas(&lagging_replicas) {
            return;
        }
        let store = move || identity.update(|stored| stored.lagging_replicas = lagging_replicas);
        if let Err(error) = run_blocking(&*self.ownership.env, store).await {
            tracing::debug!(%error, "cannot persist the replicas that have missed writes");
        }
    }

    /// Makes the pairs with missed writes urgent, or delegates them to an owner.
    pub(super) fn schedule_missed_writes(&self) {
        self.handoff.record_dropped_hints();
        let topology = self.ownership.topology.load();
        let now = self.ownership.env.now();
        let listed: Vec<MissedWrite> = self.handoff.missed_writes.lock().iter().collect();
        let mut delegated = BTreeMap::<NodeId, Vec<MissedWrite>>::new();
        for write in listed {
            match self.choose_repair_action(&topology, write.pair) {
                RepairAction::AntiEntropyExchange => {
                    self.schedule.lock().ensure_urgent(write.pair, now)
                }
                RepairAction::Delegate(owner) => {
                    self.handoff.missed_writes.lock().remove(write.pair);
                    delegated.entry(owner).or_default().push(write);
                }
                RepairAction::Wait => {}
                RepairAction::Forget => self.handoff.missed_writes.lock().remove(write.pair),
            }
        }
        for (owner, missed) in delegated {
            let message = Message::MissedWrites(missed.clone());
            if self.calls.transport.send(owner, TrafficClass::AntiEntropy, message).is_err() {
                self.on_missed_writes(missed);
            }
        }
    }

    fn choose_repair_action(&self, topology: &Topology, pair: ReplicaPair) -> RepairAction {
        let ReplicaPair { keyspace, partition, peer } = pair;
        let local_id = self.ownership.local_id;
        let placement = topology.placement(keyspace);
        let Some(placement) = placement.filter(|it| it.is_partition_owner(peer, partition)) else {
            return RepairAction::Forget;
        };
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let owners = current.primaries(partition);
        let is_owner = owners.contains(&local_id);
        let peer_region = topology.region_of(peer);
        let local_region = topology.region_of(local_id);
        // A key with a single replica has no other copy to repair it from.
        let is_repairable = peer != local_id && owners.iter().any(|owner| *owner != peer);
        if !is_repairable {
            return RepairAction::Forget;
        }
        // While the peer is unreachable, its urgent exchanges would only fail.
        if next.is_some() || !self.calls.transport.is_connected(peer) {
            return RepairAction::Wait;
        }
        if is_owner {
            return RepairAction::AntiEntropyExchange;
        }
        // The owners in this region are the most likely to have the writes, and those in the
        // peer's region the least.
        let others = owners.iter().copied().filter(|owner| *owner != peer);
        let connected = others.filter(|owner| self.calls.transport.is_connected(*owner));
        let best = connected.min_by_key(|owner| {
            let region = topology.region_of(*owner);
            (region != local_region, region == peer_region)
        });
        best.map_or(RepairAction::Wait, RepairAction::Delegate)
    }
}
