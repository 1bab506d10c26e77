//! The cluster-wide settings that are chosen at bootstrap.

use serde::{Deserialize, Serialize};

use crate::cluster::system::replication::Replication;
use crate::types::ClusterId;

/// The settings that the bootstrap node chooses and every joining node adopts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The ID of the cluster.
    pub cluster_id: ClusterId,
    /// The number of partitions (Q).
    pub partitions: u32,
    /// N, R and W of the default keyspace.
    pub replication: Replication,
}
