//! Measures how far the replicas in other regions are behind this node.
//!
//! The replication lag of a region is the age of the oldest write to a quorum keyspace that this
//! node must still deliver to some replica in that region. Such a write is in flight, is stored as a
//! hint, or has lost its hint and awaits anti-entropy. The lag of the followers that are behind in
//! the Raft groups that this node leads counts too.

use std::collections::BTreeMap;

use coterie_core::types::NodeId;
use coterie_proto::v1::RegionLag;

use crate::dispatcher::ClusterComponents;

/// Returns the replication lag of every other region, in order of name.
pub(super) fn replication_lag(attached: &ClusterComponents) -> Vec<RegionLag> {
    let topology = attached.topology.load();
    let local_region = topology.region_of(attached.ownership.local_id);
    let regions = topology.state.regions().into_iter().filter(|region| *region != local_region);
    let mut lags: BTreeMap<&str, u64> = regions.map(|region| (region, 0)).collect();
    if lags.is_empty() {
        return Vec::new();
    }
    let mut record = |replica: NodeId, age_ms: u64| {
        if let Some(lag_ms) = lags.get_mut(topology.region_of(replica)) {
            *lag_ms = age_ms.max(*lag_ms);
        }
    };
    let now = attached.ownership.env.now();
    for (replica, started) in attached.coordinator.awaited_remote_replicas() {
        record(replica, now.since(started).as_millis() as u64);
    }
    let wall_ms = attached.ownership.replica.clock.corrected_wall_ms();
    for (replica, since_ms) in attached.handoff.undelivered_writes() {
        record(replica, wall_ms.saturating_sub(since_ms));
    }
    for replica in attached.groups.gateway.stats().behind {
        record(replica.node, replica.lag_ms);
    }
    let describe = |(region, lag_ms): (&str, u64)| RegionLag { region: region.to_owned(), lag_ms };
    lags.into_iter().map(describe).collect()
}
