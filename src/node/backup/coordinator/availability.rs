//! Checks that enough owners are up to copy every acknowledged write of a quorum keyspace.

use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::kv::QuorumSize;
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::owners::{OwnerRole, ReplicaSet};
use coterie_core::types::NodeId;

use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::error::BackupError;
use crate::quorum::rule::{QuorumRule, level_for_backups, regions_below_level};
use crate::topology::AccessKind;

/// Returns an error if any partition of these keyspaces has too few live replicas for a read
/// quorum. Without this check, a copy would fail only after minutes of retries.
pub(crate) fn check_read_quorums_available<'k>(
    coordinator: &BackupCoordinator<'_>,
    keyspaces: impl IntoIterator<Item = &'k Keyspace>,
) -> Result<(), BackupError> {
    let topology = coordinator.worker.ownership.topology.load();
    let members = coordinator.tasks.reachable_members();
    for keyspace in keyspaces {
        let Some(placement) = topology.placement(keyspace.id) else { continue };
        let level = level_for_backups(placement, AccessKind::Read);
        let size = level.map(QuorumSize::Level);
        let local_id = coordinator.worker.ownership.local_id;
        let rule = QuorumRule::new(&topology, placement, AccessKind::Read, size, local_id);
        for partition in partition_ids(topology.ring.partition_count()) {
            let outages = topology.state.partition_map().outages();
            if outages.former_owners(keyspace.id, partition).is_some_and(|it| !it.is_empty()) {
                return Err(BackupError::HandoverPending(keyspace.name.clone()));
            }
            let ring = placement.ring_for_reads(partition);
            let replica =
                |node: &NodeId| PrimaryReplica { node: *node, reachable: members.contains(node) };
            let owners: Vec<_> = ring.primaries(partition).iter().map(replica).collect();
            let up = ReplicaSet::matching(&owners, |owner| owner.reachable);
            let quorums = rule.quorums(ring, partition, &owners, OwnerRole::Authoritative);
            if let Some(quorum) = quorums.iter().flatten().find(|quorum| !quorum.is_met_by(up)) {
                let region_of = |node| topology.region_of(node);
                let regions = level.map(|level| regions_below_level(level, &owners, region_of));
                if let Some(regions) = regions.filter(|regions| !regions.is_empty()) {
                    return Err(BackupError::RegionsUnavailable {
                        keyspace: keyspace.name.clone(),
                        regions: regions.join(", "),
                    });
                }
                return Err(BackupError::NoReadQuorum {
                    keyspace: keyspace.name.clone(),
                    partition,
                    up: quorum.count(up) as usize,
                    required: quorum.required as usize,
                });
            }
        }
    }
    Ok(())
}
