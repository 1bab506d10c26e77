//! The tasks that fill a hidden keyspace.
//!
//! See `docs/internals/backups.md`.
//!
//! A task reads one partition or shard from a [`RowSource`], and writes its rows by their keys, so the
//! target may be divided differently. `service::backup::takeover` coordinates the tasks.

mod collections;
mod live_shard;
mod merge;
pub(crate) mod partition;
pub(crate) mod shard;
mod source;

use std::collections::BTreeSet;

use coterie_backup::chain::PartChain;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::types::{
    GroupId, KeyspaceId, KeyspacePartition, NodeId, ROW_OVERHEAD_BYTES, Timestamp,
};
use coterie_core::version::restamp::Stamp;
use serde::{Deserialize, Serialize};

use self::merge::ChainRows;
pub(crate) use self::source::{RowBatch, RowSource};
use crate::backup::{BackupJobError, BackupWorker, RETRY_TIMEOUT};
use crate::topology::Topology;

/// A step of a fill that a member executes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum FillJob {
    /// Loads the rows of one source. The result is the number of keys in it.
    Load(LoadTask),
    /// Confirms the access level of a quorum keyspace. The result is this node's clock.
    ConfirmAccess { keyspace: KeyspaceId, generation: u64, unreachable: BTreeSet<NodeId> },
    /// Makes this node date its writes after the rows of a fill. The result is `()`.
    AdvanceClock { past: Timestamp },
    /// Measures the disk, and the local rows of `keyspaces`. The result is a [`DiskUse`].
    MeasureDisk { keyspaces: Vec<KeyspaceId> },
}

/// What a task loads, and where.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoadTask {
    pub(crate) source: TaskSource,
    pub(crate) into: KeyspaceId,
    /// Whether these rows win against those of the fill's other source.
    pub(crate) is_preferred: bool,
    /// The timestamp of the fill. Only for a quorum keyspace.
    pub(crate) stamp: Stamp,
}

/// Where a task reads its rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum TaskSource {
    Backup(PartChain),
    /// A partition or shard of a read-only keyspace, without the members that `--force` skips.
    Live {
        location: KeyspacePartition,
        unreachable: BTreeSet<NodeId>,
    },
}

/// A node's disk space, in bytes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DiskUse {
    /// What can be written before the node rejects writes.
    pub(crate) available: u64,
    /// The estimated size of the requested keyspaces.
    pub(crate) stored: u64,
}

impl BackupWorker {
    /// Runs a step of a fill, and returns its result as JSON.
    pub(super) async fn run_fill_job(
        &self,
        source: &str,
        job: FillJob,
    ) -> Result<serde_json::Value, BackupJobError> {
        Ok(match job {
            FillJob::Load(task) => {
                self.while_taking_over(task.into, self.load(source, &task)).await?.into()
            }
            FillJob::ConfirmAccess { keyspace, generation, unreachable } => {
                let clock = partition::confirm_access(self, keyspace, generation, &unreachable);
                serde_json::json!(clock.await?)
            }
            FillJob::AdvanceClock { past } => {
                self.ownership.replica.clock.observe_remote_timestamp(past);
                serde_json::Value::Null
            }
            FillJob::MeasureDisk { keyspaces } => {
                serde_json::json!(self.measure_disk(&keyspaces).await)
            }
        })
    }

    async fn load(&self, destination: &str, task: &LoadTask) -> Result<u64, BackupJobError> {
        let _permit = self.permits.acquire().await;
        let into = self.ownership.topology.load().state.keyspace(task.into).cloned();
        let into = into.ok_or(BackupJobError::Superseded)?;
        match &task.source {
            TaskSource::Backup(chain) => {
                let _file = self.reserve_largest_chunk(chain).await;
                let keys = self.read_encryption_keys().await?;
                let repository = self.open_repository(destination, keys).await?;
                let rows = ChainRows { worker: self, repository: &repository, chain, into: &into };
                self.load_rows(&rows, &into, task).await
            }
            TaskSource::Live { location, .. } if into.mode == Mode::Strong => {
                let rows = live_shard::LiveShard::new(self, GroupId::new(location.0, location.1));
                self.load_rows(&rows, &into, task).await
            }
            TaskSource::Live { location, unreachable } => {
                let rows = partition::LivePartition::new(self, *location, unreachable.clone());
                self.load_rows(&rows, &into, task).await
            }
        }
    }

    async fn load_rows(
        &self,
        source: &dyn RowSource,
        into: &Keyspace,
        task: &LoadTask,
    ) -> Result<u64, BackupJobError> {
        match into.mode {
            Mode::Strong => shard::load_rows(self, source, into, task.is_preferred).await,
            Mode::Quorum => {
                let at = Timestamp(task.stamp.first.0 + u64::from(task.is_preferred));
                partition::load_rows(self, source, into, Stamp { at, ..task.stamp }).await
            }
        }
    }

    async fn measure_disk(&self, keyspaces: &[KeyspaceId]) -> DiskUse {
        let mut stored = 0;
        if !keyspaces.is_empty() {
            let sizes = self.sizes.measure_now(&self.ownership).await;
            let sizes = keyspaces.iter().filter_map(|id| sizes.get(id));
            stored = sizes.map(|(_, it)| it.bytes + it.keys * ROW_OVERHEAD_BYTES as u64).sum();
        }
        DiskUse { available: self.ownership.replica.bytes_available_for_rows(), stored }
    }

    /// Runs `work` once this node knows the hidden keyspace `id`, and cancels it if its takeover ends.
    ///
    /// This only saves work. Nothing that an abandoned task writes can supersede a client's write.
    pub(crate) async fn while_taking_over<T, E: From<BackupJobError>>(
        &self,
        id: KeyspaceId,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let env = &self.ownership.env;
        let topology = &self.ownership.topology;
        let is_known = |it: &Topology| id.number() < it.state.next_keyspace_number().number();
        tokio::select! { biased;
            () = topology.wait_until(is_known) => {}
            () = env.sleep_until(env.now() + RETRY_TIMEOUT) => {
                return Err(BackupJobError::NoSystemState.into());
            }
        }
        let has_ended =
            |it: &Topology| it.state.keyspace(id).is_none_or(|it| it.takeover.is_none());
        tokio::select! { biased;
            () = topology.wait_until(has_ended) => Err(BackupJobError::Superseded.into()),
            result = work => result,
        }
    }
}
