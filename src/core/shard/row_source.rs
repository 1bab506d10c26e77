//! The trait through which a group's state machine reads stored rows.

use crate::listing::KeyRange;
use crate::shard::range_delete::{BatchSize, RangeBatch};
use crate::shard::stored::StoredValue;
use crate::types::{Key, KeyspaceId};

/// Read access to a partition's rows, reflecting all previously applied entries.
pub trait RowSource {
    /// The error returned when a read fails.
    type Error;

    /// Returns the value or tombstone of a key, or `None` if there is neither.
    ///
    /// # Errors
    /// Fails if storage cannot be read.
    fn stored_value(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<StoredValue>, Self::Error>;

    /// Returns the first batch of values in the range `keys`.
    ///
    /// # Errors
    /// Fails if storage cannot be read.
    fn range_batch(
        &self,
        keyspace: KeyspaceId,
        keys: &KeyRange,
        size: BatchSize,
    ) -> Result<RangeBatch, Self::Error>;
}
