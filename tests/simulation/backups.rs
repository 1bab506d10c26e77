//! Backups and restores of a simulated cluster.
//!
//! The backups are stored in a real temporary directory. The simulation runs file operations
//! inline, so the runs are still deterministic.

use std::path::Path;
use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_node::service::Node;
use coterie_proto::v1::BackupRequest;
use tempfile::TempDir;

use crate::cluster::Cluster;

/// A backup destination that all machines share.
pub(crate) struct BackupDestination {
    directory: TempDir,
}

impl BackupDestination {
    pub(crate) fn new() -> BackupDestination {
        BackupDestination { directory: tempfile::tempdir().expect("a temporary directory") }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the request for an action, such as `create` or `restore`, on one keyspace of the
    /// backup `name`.
    pub(crate) fn request(&self, action: &str, name: &str, keyspace: &str) -> BackupRequest {
        BackupRequest {
            action: action.to_owned(),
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
    cluster: &Cluster,
    machine: usize,
    request: &BackupRequest,
) -> Option<Result<(), RequestError>> {
    let run = async |node: &Node| {
        node.backups().run_backup_operation(request, &Arc::default()).await
    };
    cluster.call(machine, run).await
}
