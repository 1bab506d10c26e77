//! Deleting a range of keys.

use coterie_proto::v1;

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::options::Level;
use crate::transport::calls;

impl Keyspace {
    /// Deletes a range of keys, in batches of up to 1000. The result is the number of deleted keys.
    ///
    /// If the range is in one shard of a strong keyspace, each batch is atomic. Use
    /// [`DeleteRange::atomic`] to require that the whole range is deleted at once.
    ///
    /// # Errors
    /// An empty prefix, start or end is rejected with `invalid_argument`.
    ///
    /// Fails with a [`ClientError`] if a batch fails. If earlier batches have deleted keys, its outcome
    /// is unknown, and its message has their number. A batch whose outcome is unknown is not retried,
    /// because the retry could delete keys that were written in between. If that is acceptable, repeat
    /// the call.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let deleted = keyspace.delete_range().prefix("cart/{42}/").atomic(true).await?;
    /// println!("removed {deleted} items");
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_range(&self) -> DeleteRange {
        DeleteRange::new(self)
    }
}

calls! { "coterie.v1.Kv":
    DeleteRangeRequest => v1::DeleteRangeResponse, DeleteRange;
}

builders! {
    /// A request to delete a range of keys, returned by [`Keyspace::delete_range`].
    DeleteRange(DeleteRangeRequest range level write_quorum) => u64;
}

/// The result of [`DeleteRange::send_batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedBatch {
    /// The number of keys that were deleted.
    pub deleted: u64,
    /// The cursor for the next batch, or `None` if the whole range has been deleted.
    pub cursor: Option<String>,
}

impl DeleteRange {
    /// Counts the keys instead of deleting them.
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.call.request.dry_run = dry_run;
        self
    }

    /// Allows an open-ended range, up to the whole keyspace. Otherwise the request needs a prefix,
    /// or both a start and an end.
    pub fn all(mut self, all: bool) -> Self {
        self.call.request.all = all;
        self
    }

    /// Deletes either the whole range or nothing. Strong keyspaces only. The request then fails
    /// with `invalid_argument` unless the range is in one shard and fits in one batch.
    pub fn atomic(mut self, atomic: bool) -> Self {
        self.call.request.atomic = atomic;
        self
    }

    /// Continues from the [`DeletedBatch::cursor`] of an earlier batch.
    pub fn cursor(mut self, cursor: impl Into<Option<String>>) -> Self {
        self.call.request.cursor = cursor.into().unwrap_or_default();
        self
    }

    /// Deletes only the next batch, so that the caller can report progress and resume later.
    ///
    /// # Errors
    /// See [`Keyspace::delete_range`].
    pub async fn send_batch(self) -> Result<DeletedBatch, ClientError> {
        let v1::DeleteRangeResponse { deleted, cursor } = self.call.send_to_any_node().await?;
        Ok(DeletedBatch { deleted, cursor: Some(cursor).filter(|cursor| !cursor.is_empty()) })
    }

    /// Deletes all batches, and returns the number of deleted keys.
    ///
    /// # Errors
    /// See [`Keyspace::delete_range`].
    pub async fn send(mut self) -> Result<u64, ClientError> {
        let mut deleted = 0;
        loop {
            let batch = match self.clone().send_batch().await {
                Err(error) if deleted > 0 && !self.call.request.dry_run => {
                    return Err(error.after_partial_effect(&format!("{deleted} keys were deleted")));
                }
                result => result?,
            };
            deleted += batch.deleted;
            let Some(cursor) = batch.cursor else { return Ok(deleted) };
            self = self.cursor(cursor);
        }
    }
}
