//! Resolves a request's consistency level, or its keyspace's default, into quorums of owners.
//!
//! Reads, writes, version fetches and listings all use [`QuorumRule`], so they agree on which
//! replicas count.

use std::collections::BTreeSet;

use coterie_core::kv::{QuorumSize, Receipt, RequestError};
use coterie_core::plant;
use coterie_core::quorum::PrimaryReplica;
use coterie_core::quorum::owners::{OwnerQuorum, OwnerQuorums, OwnerRole, ReplicaSet};
use coterie_core::ring::Ring;
use coterie_core::types::level::Level;
use coterie_core::types::{NodeId, PartitionId};

use crate::topology::{AccessKind, Placement, Topology};

/// Determines which replicas one read or write needs.
#[derive(Clone, Copy)]
pub(crate) struct QuorumRule<'t> {
    pub(crate) placement: &'t Placement,
    access: AccessKind,
    /// The requested size, or else the keyspace's default level. `None` stands for the keyspace's
    /// numeric R or W.
    size: Option<QuorumSize>,
    topology: &'t Topology,
    coordinator: NodeId,
}

/// The part of a receipt that describes the quorum. It is known before the request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QuorumSummary {
    pub(super) required: u32,
    replicas: u32,
    level: Option<Level>,
    /// Whether the key has owners that the quorums leave out, because they are in other regions.
    is_confined: bool,
    under_replicated: bool,
}

impl<'t> QuorumRule<'t> {
    /// Creates the rule for a request that `coordinator` received.
    pub(crate) fn new(
        topology: &'t Topology,
        placement: &'t Placement,
        access: AccessKind,
        requested: Option<QuorumSize>,
        coordinator: NodeId,
    ) -> Self {
        let size = requested.or_else(|| placement.default_level(access).map(QuorumSize::Level));
        QuorumRule { placement, access, size, topology, coordinator }
    }

    /// Returns the consistency level, or `None` if the quorum size is an explicit count.
    pub(crate) fn level(&self) -> Option<Level> {
        match self.size {
            Some(QuorumSize::Level(level)) => Some(level),
            Some(QuorumSize::Count(_)) | None => None,
        }
    }

    /// Returns the coordinator's region if the level is local.
    pub(super) fn confining_region(&self) -> Option<&'t str> {
        self.level().is_some_and(Level::is_local).then(|| self.local_region())
    }

    fn local_region(&self) -> &'t str {
        self.topology.region_of(self.coordinator)
    }

    /// Returns the quorums among the owners of `partition` on `ring`. `primaries` must include all
    /// owners that count toward the level.
    ///
    /// # Errors
    /// Returns [`RequestError::Invalid`] if the requested number exceeds the number of replicas, or
    /// if the level is local and no owner is in the coordinator's region.
    pub(crate) fn quorums(
        &self,
        ring: &Ring,
        partition: PartitionId,
        primaries: &[PrimaryReplica],
        role: OwnerRole,
    ) -> Result<OwnerQuorums, RequestError> {
        let owners = ReplicaSet::of_nodes(primaries, ring.primaries(partition));
        // Without owners, a quorum of one makes the request fail as unavailable.
        let Some(level) = self.level().filter(|_| !owners.is_empty()) else {
            let required = match self.placement.quorum_size(self.access, ring, self.size) {
                Ok(required) => required,
                // The other owners of a moving partition may be fewer than the requested number.
                Err(_) if role == OwnerRole::Secondary => owners.len(),
                Err(error) => return Err(error),
            };
            return Ok(OwnerQuorums::from([OwnerQuorum::new(owners, required, role)]));
        };
        let region_at = |position: usize| ring.region_of(primaries[position].node);
        let local_region = self.confining_region().unwrap_or_default();
        let for_level =
            |level| OwnerQuorum::for_level(level, owners, role, local_region, region_at);
        let mut quorums = for_level(level);
        if quorums.is_empty() {
            return Err(self.no_local_replica_error(level, ring, partition));
        }
        // A write at `all` only has to be the newest version on a majority. To supersede earlier
        // writes at `local_quorum`, that must hold in each region as well.
        if level == Level::All && self.access == AccessKind::Write && ring.has_regions() {
            let regional = for_level(Level::EachQuorum);
            if regional.len() > 1 {
                quorums.extend(regional);
            }
        }
        plant!(LocalOneCountsRemoteReplica if level == Level::LocalOne, quorums[0].members = owners);
        plant!(LocalQuorumCountsRemoteAcks if level == Level::LocalQuorum
            && self.access == AccessKind::Write, quorums[0].members = owners);
        plant!(LocalQuorumReadsRemoteReplica if level == Level::LocalQuorum
            && self.access == AccessKind::Read, quorums[0].members = owners);
        #[cfg(any(test, feature = "testing"))]
        plant!(EachQuorumSkipsRemoteRegion if level == Level::EachQuorum,
            quorums = planted::local_quorums(self, owners, role, region_at).unwrap_or(quorums));
        Ok(quorums)
    }

    /// Describes the quorum among the owners of `partition` on `ring`, for the receipt.
    ///
    /// # Errors
    /// Returns [`RequestError::Invalid`] if the requested number exceeds the number of replicas.
    pub(super) fn summarize(
        &self,
        ring: &Ring,
        partition: PartitionId,
    ) -> Result<QuorumSummary, RequestError> {
        let mut summary = QuorumSummary {
            required: self.placement.quorum_size(self.access, ring, self.size)?,
            replicas: ring.replicas_per_partition(),
            level: self.level(),
            is_confined: false,
            under_replicated: self.placement.is_under_replicated_on(ring),
        };
        let by_region = |level: &Level| level.is_local() || *level == Level::EachQuorum;
        let Some(level) = self.level().filter(by_region) else { return Ok(summary) };
        let owners = ring.primaries(partition);
        let quorums = OwnerQuorum::for_level(
            level,
            (0..owners.len()).collect(),
            OwnerRole::Authoritative,
            self.local_region(),
            |position| ring.region_of(owners[position]),
        );
        summary.required = quorums.iter().map(|quorum| quorum.required).sum();
        summary.replicas = ReplicaSet::members_of(&quorums).len();
        summary.is_confined = self.confining_region().is_some_and(|region| {
            let rings = self.placement.rings_for_writes(partition);
            std::iter::once(rings.current).chain(rings.next).any(|ring| {
                ring.primaries(partition).iter().any(|owner| ring.region_of(*owner) != region)
            })
        });
        Ok(summary)
    }

    fn no_local_replica_error(
        &self,
        level: Level,
        ring: &Ring,
        partition: PartitionId,
    ) -> RequestError {
        let owners = ring.primaries(partition).iter();
        let regions: BTreeSet<String> =
            owners.map(|owner| format!("{:?}", ring.region_of(*owner))).collect();
        let problem = format!(
            "{level} requires a replica in this node's region {:?}, but the key is placed only in \
             {}; send the request to a node there, use the level quorum, or add replicas with \
             `coterie keyspace alter --replicas`",
            self.local_region(),
            Vec::from_iter(regions).join(", ")
        );
        RequestError::invalid_field("level", problem)
    }
}

impl QuorumSummary {
    /// Returns a receipt in which only the fields that describe the quorum are set.
    pub(super) fn to_receipt(self, topology: &Topology, coordinator: NodeId) -> Receipt {
        let QuorumSummary { required, replicas, level, is_confined, under_replicated } = self;
        let region = is_confined.then(|| topology.region_of(coordinator).to_owned());
        Receipt { required, replicas, level, region, under_replicated, ..Receipt::default() }
    }
}

/// Returns the level of a read that prepares a write, or `None` for the keyspace's default.
///
/// The read covers the same regions as the write. It must not make a write at a local level wait
/// for another region, and it must not hide other regions from any other write.
pub(super) fn level_for_preparatory_read(
    write: Option<Level>,
    default_read: Option<Level>,
) -> Option<Level> {
    let is_default_local = default_read.is_some_and(Level::is_local);
    match write {
        Some(Level::LocalOne | Level::LocalQuorum) => {
            (!is_default_local).then_some(Level::LocalQuorum)
        }
        Some(Level::EachQuorum) => write,
        _ => is_default_local.then_some(Level::Quorum),
    }
}

/// Returns the level at which a backup reads a keyspace or a restore writes it, or `None` for the
/// keyspace's default. If clients use local levels, only `each_quorum` overlaps their quorums.
pub(crate) fn level_for_backups(placement: &Placement, access: AccessKind) -> Option<Level> {
    let is_local = |access| placement.default_level(access).is_some_and(Level::is_local);
    let uses_local_levels = is_local(AccessKind::Read) || is_local(AccessKind::Write);
    let covers_every_region = placement.default_level(access) == Some(Level::All);
    (uses_local_levels && !covers_every_region).then_some(Level::EachQuorum)
}

/// Returns the regions in which too few of `owners` are reachable for `level`. Returns none if the
/// level does not count replicas by region, or if the cluster has no regions.
pub(crate) fn regions_below_level<'t>(
    level: Level,
    owners: &[PrimaryReplica],
    region_of: impl Fn(NodeId) -> &'t str,
) -> Vec<String> {
    if !level.is_local() && level != Level::EachQuorum {
        return Vec::new();
    }
    let mut regions: BTreeSet<&str> = owners.iter().map(|owner| region_of(owner.node)).collect();
    regions.retain(|region| {
        let in_region = || owners.iter().filter(|owner| region_of(owner.node) == *region);
        let reachable = in_region().filter(|owner| owner.reachable).count() as u32;
        !region.is_empty() && reachable < level.required_responses(in_region().count() as u32)
    });
    regions.into_iter().map(str::to_owned).collect()
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    /// Returns the quorum of the coordinator's region, or `None` if that region has no owner.
    pub(super) fn local_quorums<'r>(
        rule: &QuorumRule<'_>,
        owners: ReplicaSet,
        role: OwnerRole,
        region_at: impl Fn(usize) -> &'r str,
    ) -> Option<OwnerQuorums> {
        let region = rule.local_region();
        let local = OwnerQuorum::for_level(Level::LocalQuorum, owners, role, region, region_at);
        (!local.is_empty()).then_some(local)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preparatory_read_covers_the_regions_of_its_write() {
        use Level::{All, EachQuorum, LocalOne, LocalQuorum, Quorum};
        let cases = [
            (None, None, None),
            (Some(All), Some(Quorum), None),
            (Some(LocalOne), None, Some(LocalQuorum)),
            (Some(LocalQuorum), Some(EachQuorum), Some(LocalQuorum)),
            (Some(LocalQuorum), Some(LocalOne), None),
            (Some(EachQuorum), Some(LocalQuorum), Some(EachQuorum)),
            (None, Some(LocalQuorum), Some(Quorum)),
        ];
        for (write, default_read, expected) in cases {
            assert_eq!(level_for_preparatory_read(write, default_read), expected, "{write:?}");
        }
    }

    #[test]
    fn unavailable_error_names_the_level_and_the_region() {
        let owners = [1, 2, 3, 4].map(|id| PrimaryReplica { node: NodeId(id), reachable: id < 3 });
        let region_of = |node: NodeId| if node.0 < 4 { "eu" } else { "ap" };
        assert!(regions_below_level(Level::Quorum, &owners, region_of).is_empty());
        assert!(regions_below_level(Level::EachQuorum, &owners, |_| "").is_empty());
        let regions = regions_below_level(Level::EachQuorum, &owners, region_of);
        let down = ["n3", "n4"].map(String::from).into_iter();
        let outage = coterie_core::kv::error::ReplicaOutage::new(4, down).unwrap();
        assert_eq!(
            outage.with_unmet_level("each_quorum", regions).to_string(),
            "2 of 4 replicas are down (n3, n4), so level each_quorum cannot be met in region ap"
        );
    }
}
