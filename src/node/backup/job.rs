//! The jobs that a coordinator sends to the members.

use coterie_core::types::{KeyspaceId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::backup::files::BackupFileJob;
use crate::backup::fill::FillJob;
use crate::backup::journal::JournalRange;
use crate::backup::parts::{PartRequest, WriteOptions};

/// An operation that a node performs against a backup destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum BackupJob {
    /// Does nothing, but fails on a node that is too old to know [`BackupJob::WriteParts`].
    CheckVersion,
    /// Backs up partitions and shards. The result is a `PartOutcome` for each.
    WriteParts { options: WriteOptions, parts: Vec<PartRequest> },
    /// Returns the latest generation in which this node has salvaged corrupt files, or 0.
    SalvageGeneration,
    /// Returns the end of this node's journal for each of these quorum keyspaces.
    JournalEnds { keyspaces: Vec<KeyspaceId> },
    /// Reads this node's journal. The result is a `journal::ChangedKeys`.
    ChangedKeys { range: JournalRange, partition: PartitionId },
    /// Returns partitions for which [`BackupJob::ChangedKeys`] would return no keys.
    UnchangedPartitions { range: JournalRange, first: PartitionId },
    /// A step of a restore or of a change of the shard count.
    Fill(FillJob),
    /// An operation on the backup files that neither reads nor writes the cluster's data.
    Files(BackupFileJob),
}
