//! What the coordinator of a backup asks a node to back up.

use coterie_backup::manifest::{BackupPart, JournalPositions};
use coterie_core::types::KeyspacePartition;
use serde::{Deserialize, Serialize};

/// What all parts of a task have in common.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WriteOptions {
    /// The name of the backup.
    pub(crate) backup: String,
    /// The task fails if this node's backup keys have another fingerprint.
    pub(crate) key_fingerprint: String,
    pub(crate) purpose: Purpose,
}

/// Why parts are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Purpose {
    /// The parts of a backup, which a resumed backup may reuse.
    Copy,
    /// What has changed in shards since earlier parts of the same backup. With `keep_open`, the next
    /// extension needs no scan.
    Extend { keep_open: bool },
}

/// A request to back up one partition or shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PartRequest {
    pub(crate) keyspace: String,
    pub(crate) location: KeyspacePartition,
    /// The part to build on, whose chunks are omitted. `None` requests a full copy.
    pub(crate) base: Option<BackupPart>,
    /// Only for quorum keyspaces.
    pub(crate) journal_ends: JournalEnds,
}

/// The ends of the journals of a partition's owners, read before any of the backup's rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalEnds {
    /// When the ends were requested, in Unix milliseconds.
    pub(crate) time_ms: u64,
    pub(crate) positions: JournalPositions,
}
