//! The quorums that requests form among the owners of a partition.
//!
//! A partition move or a refill is safe only if the nodes that it involves intersect these quorums.
//! Besides the quorum of all owners, each region has its own: a majority of the region's owners
//! acknowledges a `LOCAL_QUORUM` write and serves a `LOCAL_QUORUM` read.

use std::collections::{BTreeMap, BTreeSet};

use crate::ring::Ring;
use crate::types::level::{Level, default_quorum_size, majority_size};
use crate::types::{NodeId, PartitionId};

/// A set of owners and the number of them that a quorum requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnerThreshold {
    /// The owners that count toward the quorum.
    pub owners: BTreeSet<NodeId>,
    /// The number of owners that a request needs.
    pub size: usize,
}

impl OwnerThreshold {
    /// Returns a keyspace's default quorum among all owners. It is given by the default `level`, or
    /// if there is none, by the numeric default `count`.
    ///
    /// A default of `LOCAL_QUORUM` counts as a majority of all owners here. The smaller quorums that
    /// it allows are those of [`OwnerThreshold::per_region`].
    pub fn of_all_owners(
        ring: &Ring,
        partition: PartitionId,
        level: Option<Level>,
        count: u32,
    ) -> OwnerThreshold {
        let replicas = ring.replicas_per_partition();
        let size = match level {
            Some(level) => level.required_responses(replicas),
            None => default_quorum_size(count, ring.replication_factor(), replicas),
        };
        let owners = ring.primaries(partition).iter().copied().collect();
        OwnerThreshold { owners, size: size as usize }
    }

    /// Returns the local quorum of each region in which the partition has owners.
    pub fn per_region(ring: &Ring, partition: PartitionId) -> BTreeMap<&str, OwnerThreshold> {
        let majority_of = |(region, owners): (_, BTreeSet<NodeId>)| {
            let size = majority_size(owners.len() as u32) as usize;
            (region, OwnerThreshold { owners, size })
        };
        ring.owners_by_region(partition).into_iter().map(majority_of).collect()
    }

    /// Returns how many of the owners it takes to include at least one owner of every quorum.
    pub fn intersection_size(&self) -> usize {
        (self.owners.len() + 1).saturating_sub(self.size)
    }
}
