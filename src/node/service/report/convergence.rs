//! Gathers the facts from which [`crate::overview::convergence`] determines the lag of each quorum
//! keyspace: this node's ages, and the owners according to its ring.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::types::{Epoch, KeyspaceId, NodeId};
use coterie_proto::v1::{SyncAge, SyncReport};

use crate::dispatcher::ClusterComponents;
use crate::overview::convergence::{KeyspaceOwners, millis_rounded_up};
use crate::topology::{Placement, Topology, WriteRings};

/// Returns this node's greatest age in each keyspace.
pub(super) fn sync_report(attached: &ClusterComponents) -> SyncReport {
    let sync = attached.anti_entropy.sync_ages();
    // The topology is loaded second, so that it is at least as new as the ages.
    let move_epoch = move_epoch(&attached.topology.load());
    let mut oldest = BTreeMap::<KeyspaceId, SyncAge>::new();
    if sync.epoch >= move_epoch {
        let rank = |age: &SyncAge| age.age_ms.unwrap_or(u64::MAX);
        for ((keyspace, peer), age) in sync.ages {
            let age_ms = age.map(millis_rounded_up);
            let age = SyncAge { keyspace_id: keyspace.0, age_ms, raw_peer_id: peer.0 };
            if oldest.get(&keyspace).is_none_or(|known| rank(known) < rank(&age)) {
                oldest.insert(keyspace, age);
            }
        }
    }
    SyncReport {
        move_epoch: move_epoch.0,
        disabled: attached.ownership.replica.live.anti_entropy_interval.get().is_zero(),
        ages: oldest.into_values().collect(),
    }
}

/// Returns the latest epoch in which a move of any partition started, switched or ended.
pub(super) fn move_epoch(topology: &Topology) -> Epoch {
    let partitions = partition_ids(topology.ring.partition_count());
    partitions.map(|partition| topology.last_move_epoch(partition)).max().unwrap_or_default()
}

/// Returns the owners of each quorum keyspace, in order of name.
pub(super) fn keyspace_owners(topology: &Topology) -> Vec<KeyspaceOwners> {
    let handovers = topology.state.partition_map().outages().handovers();
    // Keyspaces with the same replication factor have the same owners.
    let mut by_factor = BTreeMap::new();
    let mut keyspaces = Vec::new();
    for keyspace in topology.state.keyspaces() {
        let Some(placement) = topology.placement(keyspace.id) else { continue };
        let owners = by_factor.entry(keyspace.factor_by_layout());
        keyspaces.push(KeyspaceOwners {
            id: keyspace.id,
            name: keyspace.name.clone(),
            owners: owners.or_insert_with(|| owners_with_peers(placement)).clone(),
            awaits_handover: handovers.values().any(|it| it.contains_key(&keyspace.id)),
        });
    }
    keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
    keyspaces
}

/// Returns the current and next owners that share a partition with another one.
fn owners_with_peers(placement: &Placement) -> BTreeSet<NodeId> {
    let mut all = BTreeSet::new();
    for partition in partition_ids(placement.ring.partition_count()) {
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let rings = std::iter::once(current).chain(next);
        let owners: BTreeSet<NodeId> =
            rings.flat_map(|ring| ring.primaries(partition)).copied().collect();
        if owners.len() > 1 {
            all.extend(owners);
        }
    }
    all
}
