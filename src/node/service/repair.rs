//! Anti-entropy repairs requested by an operator.

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::system::SystemState;
use coterie_core::system::keyspace::Mode;
use coterie_core::types::{KeyspaceId, PartitionId};

pub use crate::partitions::anti_entropy::RepairProgress;
use crate::partitions::anti_entropy::RepairScope;
use crate::service::SharedComponents;
use crate::service::cluster::ClusterService;

/// Starts anti-entropy repairs and reports their progress.
pub struct RepairService {
    cluster: Arc<ClusterService>,
}

impl RepairService {
    pub(super) fn new(shared: &SharedComponents) -> Self {
        RepairService { cluster: Arc::clone(&shared.cluster) }
    }

    /// Starts comparing this node's copy of each partition with the copies on the partition's other
    /// owners. This repair takes priority over scheduled anti-entropy work. It can be restricted to
    /// one quorum keyspace, one partition, or both.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for an unknown keyspace or partition, or for a strong keyspace.
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn start_repair(
        &self,
        keyspace: Option<&str>,
        partition: Option<u32>,
    ) -> Result<RepairProgress, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let state = self.cluster.require_system_state()?;
        let keyspace = keyspace.map(|name| resolve_quorum_keyspace_id(&state, name)).transpose()?;
        let partition =
            partition.map(|number| validate_partition_number(&state, number)).transpose()?;
        Ok(attached.anti_entropy.start_repair(&RepairScope { keyspace, partition }))
    }

    /// Returns the progress of a repair run.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the run is unknown or no longer tracked.
    pub fn repair_progress(&self, run: u64) -> Result<RepairProgress, RequestError> {
        let progress = self.cluster.require_cluster_components()?.anti_entropy.repair_progress(run);
        let explanation =
            "it may have finished long ago, or the node may have restarted since it began";
        let not_found = || {
            RequestError::invalid_field(
                "run",
                format!("repair {run} not found on this node; {explanation}"),
            )
        };
        progress.ok_or_else(not_found)
    }
}

fn resolve_quorum_keyspace_id(state: &SystemState, name: &str) -> Result<KeyspaceId, RequestError> {
    let invalid = |problem: String| RequestError::invalid_field("keyspace", problem);
    match state.keyspace_named(name) {
        None => Err(invalid(format!("keyspace {name:?} does not exist"))),
        Some(keyspace) if keyspace.mode == Mode::Strong => Err(invalid(format!(
            "{name:?} is a strong keyspace; Raft keeps its replicas consistent, so it needs no \
             repair"
        ))),
        Some(keyspace) => Ok(keyspace.id),
    }
}

fn validate_partition_number(
    state: &SystemState,
    number: u32,
) -> Result<PartitionId, RequestError> {
    let partitions = state.partitions();
    let valid = u16::try_from(number).ok().filter(|_| number < partitions);
    valid.map(PartitionId).ok_or_else(|| {
        let problem =
            format!("partition {number} does not exist; expected 0 to {}", partitions - 1);
        RequestError::invalid_field("partition", problem)
    })
}
