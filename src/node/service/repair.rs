//! Repairs requested by an operator.

use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::kv::RequestError;
use coterie_core::types::{GroupId, PartitionId};

pub use crate::quorum::anti_entropy::RepairProgress;
use crate::quorum::anti_entropy::RepairScope;
use crate::service::cluster::ClusterService;
pub use crate::shard::verifier::ShardRepairProgress;

/// The progress of a repair on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairStatus {
    /// The progress on quorum keyspaces, and the ID of the repair.
    pub partitions: RepairProgress,
    /// The progress on strong keyspaces.
    pub shards: ShardRepairProgress,
}

impl RepairStatus {
    /// Returns whether every partition and shard has been repaired or has failed.
    pub fn is_done(&self) -> bool {
        self.partitions.is_done() && self.shards.is_done()
    }
}

/// What a repair does in addition to its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairMode {
    /// Compare all rows of quorum keyspaces, instead of only the changes that the journals list.
    pub is_full: bool,
    /// Continue with the rows of its leader if a shard cannot be repaired.
    pub accept_loss: bool,
}

/// Starts repairs and reports their progress.
pub struct RepairService {
    pub(super) cluster: Arc<ClusterService>,
}

impl RepairService {
    /// Starts repairing this node's replicas, with priority over scheduled background work. Each
    /// partition of a quorum keyspace fetches what it lacks from its other owners. Each shard of a strong
    /// keyspace is verified, and rebuilt if it is corrupt.
    ///
    /// The repair can be restricted to one keyspace, one partition or shard number, or both.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for an unknown keyspace or partition, or for `accept_loss` without
    /// a strong keyspace. [`RequestError::NotServing`] before the node has joined.
    pub fn start_repair(
        &self,
        keyspace: Option<&str>,
        partition: Option<u32>,
        mode: RepairMode,
    ) -> Result<RepairStatus, RequestError> {
        let RepairMode { is_full, accept_loss } = mode;
        let attached = self.cluster.require_cluster_components()?;
        let state = self.cluster.require_system_state()?;
        let keyspace = keyspace.map(|name| find_keyspace(&state, name)).transpose()?;
        if accept_loss && keyspace.is_none_or(|keyspace| keyspace.shards.is_none()) {
            let problem = "accepting a loss requires the name of a strong keyspace".to_owned();
            return Err(RequestError::invalid_field("keyspace", problem));
        }
        let partition = partition.map(|number| find_partition(&state, keyspace, number));
        let partition = partition.transpose()?;
        let keyspace = keyspace.map(|keyspace| keyspace.id);
        let partitions = attached.quorum.anti_entropy.start_repair(&RepairScope {
            keyspace,
            partition,
            is_full,
        });
        let shards = state.groups().iter().filter(|(group, placement)| {
            **group != GroupId::SYSTEM
                && keyspace.is_none_or(|keyspace| keyspace == group.keyspace)
                && partition.is_none_or(|shard| shard == group.shard)
                && placement.replica_on(attached.ownership.local_id).is_some()
        });
        let shards = shards.map(|(group, _)| (*group, state.group_name(*group))).collect();
        attached.shards.verifier.start_repair(partitions.run, shards, accept_loss);
        self.repair_progress(partitions.run)
    }

    /// Returns the progress of a repair run.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the run is unknown or no longer tracked.
    pub fn repair_progress(&self, run: u64) -> Result<RepairStatus, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let partitions = attached.quorum.anti_entropy.repair_progress(run);
        let progress = partitions.zip(attached.shards.verifier.repair_progress(run));
        let explanation =
            "it may have finished long ago, or the node may have restarted since it began";
        let not_found = || {
            RequestError::invalid_field(
                "run",
                format!("repair {run} not found on this node; {explanation}"),
            )
        };
        let (partitions, shards) = progress.ok_or_else(not_found)?;
        Ok(RepairStatus { partitions, shards })
    }
}

fn find_keyspace<'a>(state: &'a SystemState, name: &str) -> Result<&'a Keyspace, RequestError> {
    state.keyspace_named(name).ok_or_else(|| {
        RequestError::invalid_field("keyspace", format!("keyspace {name:?} does not exist"))
    })
}

/// Checks the number of a shard if `keyspace` is strong, and of a ring partition otherwise.
fn find_partition(
    state: &SystemState,
    keyspace: Option<&Keyspace>,
    number: u32,
) -> Result<PartitionId, RequestError> {
    let (noun, count) = match keyspace.and_then(|keyspace| keyspace.shards) {
        Some(shards) => ("shard", shards),
        None => ("partition", state.partitions()),
    };
    let valid = u16::try_from(number).ok().filter(|_| number < count);
    valid.map(PartitionId).ok_or_else(|| {
        let problem = format!("{noun} {number} does not exist; expected 0 to {}", count - 1);
        RequestError::invalid_field("partition", problem)
    })
}
