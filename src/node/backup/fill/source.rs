//! The interface between the tasks that read the rows of a fill and those that load them.

use coterie_core::collection::store::rows::Table;
use coterie_core::types::{Key, RowData};
use futures_util::stream::BoxStream;

use crate::backup::BackupJobError;

/// Rows in key order.
pub(crate) type RowBatch = Vec<(Key, RowData)>;

/// The final state of the keys of one partition or shard.
pub(crate) trait RowSource: Sync {
    /// Yields each key of `table` once, in order and without tombstones, in batches of about 1 MiB.
    fn rows(&self, table: Table) -> BoxStream<'_, Result<RowBatch, BackupJobError>>;
}
