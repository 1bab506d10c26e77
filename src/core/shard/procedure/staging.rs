//! The built-in procedure with which a restore loads collections.
//!
//! A collection may be too large for one log entry, so it is loaded in steps, under a new ID:
//!
//! 1. [`StagingStep::Open`] writes a staging marker for the ID.
//! 2. [`StagingStep::Write`] writes element rows. They are unreachable, because there is no header.
//! 3. [`StagingStep::Publish`] replaces the marker with the header, atomically.
//!
//! A key therefore never holds a partly restored collection. If a restore fails after step 1,
//! [`StagingStep::DiscardAll`] turns its staging markers into garbage markers. Steps 2 and 3 require
//! the staging marker, so a delayed step can neither leave elements behind nor publish a collection
//! whose elements are being removed.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::codec::{DecodeError, Format, Reader, codec_enum};
use crate::collection::discarded::mark_copied_records;
use crate::collection::header::CollectionId;
use crate::collection::store::rows::{Modified, Value};
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::listing::Direction;
use crate::shard::procedure::{Procedure, ProcedureOutput};
use crate::types::{Key, Revision};

const FORMAT: Format = Format { name: "a step of a restore", version: 1 };

/// The maximum number of staging markers that one call discards.
const MAX_DISCARDED_MARKERS: usize = 256;

/// One call of the procedure. It takes effect completely or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagingStep {
    /// Starts loading collections with these IDs, which must never have been used.
    Open(Vec<CollectionId>),
    /// Writes element rows in order. `None` deletes a row.
    Write(Vec<(Key, Option<Bytes>)>),
    /// Stores the headers of loaded collections under their keys.
    Publish {
        /// The step fails if one of the keys was modified after this revision.
        fence: Revision,
        /// The keys and their headers.
        headers: Vec<(Key, Value)>,
    },
    /// Marks a batch of the shard's unpublished collections as garbage.
    DiscardAll,
}

/// The result of a [`StagingStep`]. The discriminants are the encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StagingOutcome {
    /// The step took effect.
    Done = 0,
    /// [`StagingStep::DiscardAll`] took effect, and must be repeated for the next batch.
    Unfinished = 1,
    /// A key was modified after the fence.
    Fenced = 2,
    /// A collection has been discarded.
    Discarded = 3,
    /// The step is malformed, or a key or row exceeds the shard's limits.
    Rejected = 4,
}

impl From<TransactionError> for StagingOutcome {
    fn from(_: TransactionError) -> StagingOutcome {
        StagingOutcome::Rejected
    }
}

impl StagingOutcome {
    /// Decodes the procedure's reply.
    pub fn decode(reply: &[u8]) -> StagingOutcome {
        let known = [Self::Done, Self::Unfinished, Self::Fenced, Self::Discarded];
        known.into_iter().find(|outcome| reply == [*outcome as u8]).unwrap_or(Self::Rejected)
    }
}

/// The procedure. Its input is a [`StagingStep`], and its reply a [`StagingOutcome`].
#[derive(Debug)]
pub struct StageCollections;

impl Procedure for StageCollections {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        ProcedureOutput { reply: execute_step(input, transaction), wait_for: Vec::new() }
    }
}

fn execute_step(input: &Bytes, transaction: &mut ShardTransaction<'_>) -> Bytes {
    let savepoint = transaction.savepoint();
    let step = StagingStep::decode(input).map_err(|_| StagingOutcome::Rejected);
    let outcome = step.and_then(|step| step.apply(transaction)).unwrap_or_else(|failure| {
        transaction.rollback(savepoint);
        failure
    });
    Bytes::copy_from_slice(&[outcome as u8])
}

impl StagingStep {
    /// Performs the step. After an error, the caller must roll back its writes.
    fn apply(
        self,
        transaction: &mut ShardTransaction<'_>,
    ) -> Result<StagingOutcome, StagingOutcome> {
        match self {
            StagingStep::Open(ids) => {
                for id in ids {
                    transaction.put_element(id.staging_key(), Bytes::new())?;
                }
            }
            StagingStep::Write(rows) => {
                check_rows_are_staged(transaction, &rows)?;
                for (key, value) in rows {
                    match value {
                        Some(value) => transaction.put_element(key, value)?,
                        None => transaction.delete_element(key)?,
                    }
                }
            }
            StagingStep::Publish { fence, headers } => {
                for (key, header) in headers {
                    publish(transaction, &key, header, fence)?;
                }
            }
            StagingStep::DiscardAll => return discard_batch(transaction),
        }
        Ok(StagingOutcome::Done)
    }

    /// Encodes the step as the input of the procedure.
    pub fn encode(&self) -> Bytes {
        FORMAT.encode(self)
    }

    fn decode(input: &Bytes) -> Result<StagingStep, DecodeError> {
        FORMAT.decode(Reader::sharing(input))
    }
}

codec_enum! { StagingStep {
    0 => (StagingStep::Open(ids)) ids;
    1 => (StagingStep::Write(rows)) rows;
    2 => (StagingStep::Publish { fence, headers }) fence, headers;
    3 => (StagingStep::DiscardAll);
} }

/// Returns `id` if it has a staging marker.
fn check_is_staged(
    transaction: &ShardTransaction<'_>,
    id: Option<CollectionId>,
) -> Result<CollectionId, StagingOutcome> {
    let id = id.ok_or(StagingOutcome::Rejected)?;
    transaction.get_element(&id.staging_key())?.map(|_| id).ok_or(StagingOutcome::Discarded)
}

fn check_rows_are_staged(
    transaction: &ShardTransaction<'_>,
    rows: &[(Key, Option<Bytes>)],
) -> Result<(), StagingOutcome> {
    let ids: BTreeSet<_> = rows.iter().map(|(key, _)| CollectionId::of_element_key(key)).collect();
    ids.into_iter().try_for_each(|id| check_is_staged(transaction, id).map(drop))
}

fn publish(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    header: Value,
    fence: Revision,
) -> Result<(), StagingOutcome> {
    let id = check_is_staged(transaction, CollectionId::of_header(header.kind, &header.bytes))?;
    match transaction.get_state(key)?.modified {
        Modified::Never => {}
        Modified::At(revision) if revision <= fence => {}
        Modified::At(_) | Modified::Pending => return Err(StagingOutcome::Fenced),
    }
    transaction.delete_element(id.staging_key())?;
    mark_copied_records(transaction, id)?;
    // An expired header is not stored, so the state machine would never mark its elements.
    if !header.is_live_at(transaction.environment().time_ms()) {
        transaction.put_element(id.garbage_key(), Bytes::new())?;
    }
    Ok(transaction.put(key, header)?)
}

fn discard_batch(transaction: &mut ShardTransaction<'_>) -> Result<StagingOutcome, StagingOutcome> {
    let range = CollectionId::staging_range();
    let markers = transaction.scan_elements(&range, Direction::Forward, MAX_DISCARDED_MARKERS)?;
    let is_last_batch = markers.len() < MAX_DISCARDED_MARKERS;
    for (marker, _) in markers {
        if let Some(id) = CollectionId::of_staging_key(&marker) {
            transaction.put_element(id.garbage_key(), Bytes::new())?;
        }
        transaction.delete_element(marker)?;
    }
    Ok(if is_last_batch { StagingOutcome::Done } else { StagingOutcome::Unfinished })
}

#[cfg(test)]
mod tests {
    use super::StagingOutcome::{Discarded, Done, Fenced, Rejected, Unfinished};
    use super::*;
    use crate::collection::discarded::discard_prefix;
    use crate::collection::header::{CollectionHeader, CollectionType};
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;
    use crate::shard::procedure::garbage::ReclaimGarbage;
    use crate::types::Expiry;

    const ID: CollectionId = CollectionId([1; CollectionId::BYTES]);

    fn run(shard: &mut MemoryShard, step: &StagingStep) -> StagingOutcome {
        let reply = shard.transact(|transaction| execute_step(&step.encode(), transaction));
        StagingOutcome::decode(&reply.unwrap())
    }

    fn write_step() -> StagingStep {
        let row = |name: &[u8], value| (ID.element_key(&[name]), value);
        let value = || Some(Bytes::from("v"));
        StagingStep::Write(vec![row(b"a", value()), row(b"b", value()), row(b"a", None)])
    }

    fn publish_step(fence: u64, expires_at: Option<Expiry>) -> StagingStep {
        let collection_type = CollectionType::Set;
        let state = Bytes::new();
        let header = CollectionHeader { collection_type, id: ID, len: 1, state, expires_at };
        let headers = vec![(Key::from("k"), header.to_value())];
        StagingStep::Publish { fence: Revision(fence), headers }
    }

    fn shard_with_staged_collection() -> MemoryShard {
        let mut shard = MemoryShard::default();
        assert_eq!(run(&mut shard, &StagingStep::Open(vec![ID])), Done);
        assert_eq!(run(&mut shard, &write_step()), Done);
        shard
    }

    /// Returns the number of keys and of element rows once the garbage is reclaimed.
    fn remaining_rows(shard: &mut MemoryShard) -> [usize; 2] {
        shard.transact(|transaction| ReclaimGarbage.execute(&Bytes::new(), transaction)).unwrap();
        [Table::Keys, Table::Elements].map(|table| shard.row_count(table))
    }

    #[test]
    fn published_collection_is_not_discarded() {
        let mut shard = shard_with_staged_collection();
        assert_eq!(run(&mut shard, &publish_step(0, None)), Done);
        assert_eq!(run(&mut shard, &StagingStep::DiscardAll), Done);
        assert_eq!(run(&mut shard, &write_step()), Discarded);
        assert_eq!(remaining_rows(&mut shard), [1, 1]);
    }

    #[test]
    fn discarded_collection_leaves_no_rows_and_cannot_be_published() {
        let mut shard = shard_with_staged_collection();
        assert_eq!(run(&mut shard, &StagingStep::DiscardAll), Done);
        assert_eq!(run(&mut shard, &write_step()), Discarded);
        assert_eq!(run(&mut shard, &publish_step(0, None)), Discarded);
        assert_eq!(remaining_rows(&mut shard), [0, 0]);
    }

    #[test]
    fn rows_that_were_discarded_before_the_backup_are_reclaimed() {
        let mut shard = shard_with_staged_collection();
        let restore_record = shard.transact(|transaction| {
            discard_prefix(transaction, ID, b"b").unwrap();
            // A backup contains no markers.
            transaction.delete_element(ID.discard_marker_key()).unwrap();
        });
        restore_record.unwrap();
        assert_eq!(run(&mut shard, &publish_step(0, None)), Done);
        assert_eq!(remaining_rows(&mut shard), [1, 0]);
    }

    #[test]
    fn expired_collection_leaves_no_rows() {
        let mut shard = shard_with_staged_collection();
        assert_eq!(run(&mut shard, &publish_step(0, Some(Expiry(1)))), Done);
        assert_eq!(remaining_rows(&mut shard), [0, 0]);
    }

    #[test]
    fn write_after_the_fence_is_not_overwritten() {
        let mut shard = shard_with_staged_collection();
        let put = shard.transact(|transaction| transaction.put(&"k".into(), Value::string("v")));
        put.unwrap().unwrap();
        assert_eq!(run(&mut shard, &publish_step(2, None)), Fenced);
        assert_eq!(run(&mut shard, &publish_step(3, None)), Done);
    }

    #[test]
    fn markers_are_discarded_in_batches() {
        let mut shard = MemoryShard::default();
        let ids = (0..300_u128).map(|number| CollectionId(number.to_be_bytes()));
        assert_eq!(run(&mut shard, &StagingStep::Open(ids.collect())), Done);
        assert_eq!(run(&mut shard, &StagingStep::DiscardAll), Unfinished);
        assert_eq!(run(&mut shard, &StagingStep::DiscardAll), Done);
    }

    #[test]
    fn markers_cannot_be_written_as_elements() {
        let mut shard = shard_with_staged_collection();
        for key in [ID.garbage_key(), ID.staging_key(), Key::from("short")] {
            assert_eq!(run(&mut shard, &StagingStep::Write(vec![(key, None)])), Rejected);
        }
    }
}
