//! The replication factor of a ring: a total, or a count for each region.

use std::collections::BTreeMap;

/// How many replicas each partition has, and in which regions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicationFactor {
    /// This many replicas, spread over all regions and then over zones.
    Total(u32),
    /// The number of replicas in each region, spread over the region's zones. Other regions have no
    /// replicas.
    PerRegion(BTreeMap<String, u32>),
}

impl ReplicationFactor {
    /// Returns the number of replicas in all regions together (N).
    pub fn total(&self) -> u32 {
        match self {
            ReplicationFactor::Total(total) => *total,
            ReplicationFactor::PerRegion(counts) => counts.values().sum(),
        }
    }

    /// Returns whether nodes in the region may store data.
    pub fn includes_region(&self, region: &str) -> bool {
        match self {
            ReplicationFactor::Total(_) => true,
            ReplicationFactor::PerRegion(counts) => counts.contains_key(region),
        }
    }
}
