//! Backups and restores of a simulated cluster.
//!
//! The backups are stored in a real temporary directory. The simulation runs file operations
//! inline, so the runs are still deterministic.

use std::path::Path;
use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_node::service::Node;
use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::rng::SimRng;
use tempfile::{Builder, TempDir};

use crate::cluster::SimCluster;
use crate::run::RunConfig;

/// A backup destination that all machines share.
pub(crate) struct BackupDestination {
    directory: TempDir,
}

impl BackupDestination {
    pub(crate) fn new() -> BackupDestination {
        BackupDestination { directory: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Creates a destination whose path is the same whenever this process repeats a run, because the
    /// path is part of the trace. It is in memory if possible, which makes syncs free.
    pub(crate) fn for_run(config: &RunConfig) -> BackupDestination {
        let id = SimRng::new(std::process::id().into()).fork(&format!("{config:?}")).next();
        let name = format!("coterie-{id:016x}");
        match Builder::new().prefix(&name).rand_bytes(0).tempdir_in("/dev/shm") {
            Ok(directory) => BackupDestination { directory },
            Err(_) => BackupDestination::new(),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the request for an action, such as `create` or `restore`, on one keyspace of the
    /// backup `name`.
    pub(crate) fn request(&self, action: &str, name: &str, keyspace: &str) -> BackupRequest {
        BackupRequest {
            action: BackupAction::named(action).into(),
            destination: self.path().display().to_string(),
            name: name.to_owned(),
            keyspaces: vec![keyspace.to_owned()],
            ..BackupRequest::default()
        }
    }
}

/// Runs a backup request that `machine` coordinates. Returns `None` if its node is not running, or
/// crashes before it responds.
pub(crate) async fn run_backup_request(
    cluster: &SimCluster,
    machine: usize,
    request: &BackupRequest,
) -> Option<Result<(), RequestError>> {
    let run = async |node: &Node| node.backups.run_backup_operation(request, &Arc::default()).await;
    cluster.call(machine, run).await
}
