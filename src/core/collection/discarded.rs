//! Records of rows that a live collection no longer uses.
//!
//! A removal may cover more rows than one log entry can delete. It then makes the rows unreachable
//! and writes a *discard record*, from which the leader [deletes them](super::garbage) in the
//! background. Records are element rows that do not contain the collection's ID, so they remain
//! valid in a copy or a backup. A *discard marker* outside the collection lets the leader find them.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Record | collection ID, `0xff`, random number (8) | a [`DiscardRecord`] |
//! | Marker | [`CollectionId::discard_marker_key`] | empty |
//!
//! Deleting discarded rows does not change the header, so it triggers no watches. Discard records
//! do not count as new data, so removals are accepted on a full disk.

use bytes::Bytes;

use crate::codec::{Format, Reader, codec_enum, codec_structs};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::reader::maintenance_budget_bytes;
use crate::collection::store::rows::DISCARD_RECORD_TAG;
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::listing::{Direction, KeyRange};
use crate::types::Key;

const FORMAT: Format = Format { name: "a discard record", version: 1 };

/// A removal of more elements than this leaves their rows to the background.
const MAX_EAGER_ROWS: u64 = 64;

/// Deleting this many rows costs no more than writing a record and a marker.
const MIN_EAGER_ROWS: u64 = 2;

/// Locates the row that a tree entry owns. The row's key is the collection ID, `prefix` and a part
/// of the entry. An entry that is too short to contain that part owns no row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Payload {
    pub(super) prefix: Bytes,
    /// The offset of the part within the entry.
    pub(super) skip: u8,
    /// The length of the part.
    pub(super) len: u8,
}

impl Payload {
    /// Returns the key of the row that `entry` owns.
    pub(super) fn key(&self, id: CollectionId, entry: &[u8]) -> Option<Key> {
        let part = entry.get(usize::from(self.skip)..)?.get(..usize::from(self.len))?;
        Some(id.element_key(&[&self.prefix, part]))
    }
}

/// The rows that are deleted together with each entry of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OwnedRows {
    /// At most one row, whose key is never used again.
    Payload(Option<Payload>),
    /// The map row of a sorted set's member, unless the member has been added again.
    Member {
        /// The hash key of the map.
        seed: u128,
    },
    /// The items in a segment of a list.
    Items,
}

/// The parts of a tree that a removal has cut off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Detached {
    /// The node numbers of the roots of whole subtrees.
    pub(super) nodes: Vec<u64>,
    /// Entries that are no longer in any node.
    pub(super) entries: Vec<Bytes>,
}

/// The rows that remain to be deleted after one removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DiscardRecord {
    /// All rows in a range that is never used again. The bounds exclude the collection ID.
    Range(KeyRange),
    /// Parts of the tree `name`, and the rows that their entries own.
    Tree { name: Key, owned: OwnedRows, detached: Detached },
}

codec_structs! {
    Payload { prefix, skip, len }
    Detached { nodes, entries }
}

codec_enum! { OwnedRows {
    0 => (OwnedRows::Payload(payload)) payload;
    1 => (OwnedRows::Member { seed }) seed;
    2 => (OwnedRows::Items);
} }

codec_enum! { DiscardRecord {
    0 => (DiscardRecord::Range(keys)) keys;
    1 => (DiscardRecord::Tree { name, owned, detached }) name, owned, detached;
} }

impl DiscardRecord {
    /// Adds the record to the collection `id`.
    pub(super) fn add(
        &self,
        transaction: &mut ShardTransaction<'_>,
        id: CollectionId,
    ) -> Result<()> {
        let number = transaction.rng().next_u64().to_be_bytes();
        transaction
            .put_element(id.element_key(&[&[DISCARD_RECORD_TAG], &number]), self.encode())?;
        Ok(transaction.put_element(id.discard_marker_key(), Bytes::new())?)
    }

    pub(super) fn encode(&self) -> Bytes {
        FORMAT.encode(self)
    }

    pub(super) fn decode(row: &[u8]) -> Result<DiscardRecord> {
        let record = FORMAT.decode(Reader::new(row));
        record.map_err(|_| CollectionError::Corrupt("malformed discard record"))
    }
}

/// Returns whether a removal of `count` elements should delete their rows itself. The threshold is
/// lower in a call that has already written much, so that many small removals fit as well.
pub(super) fn is_eager(transaction: &ShardTransaction<'_>, count: u64) -> bool {
    count <= MIN_EAGER_ROWS
        || (count <= MAX_EAGER_ROWS && maintenance_budget_bytes(transaction, 0) > 0)
}

/// Discards all rows whose keys start with `id` and `prefix`. The prefix must never be used again.
pub(crate) fn discard_prefix(
    transaction: &mut ShardTransaction<'_>,
    id: CollectionId,
    prefix: &[u8],
) -> Result<()> {
    DiscardRecord::Range(KeyRange::with_prefix(prefix)).add(transaction, id)
}

/// Returns whether a collection may have discarded rows that are not deleted yet.
pub(super) fn has_discarded_rows(
    transaction: &ShardTransaction<'_>,
    id: CollectionId,
) -> Result<bool, TransactionError> {
    Ok(transaction.get_element(&id.discard_marker_key())?.is_some())
}

/// Returns the row of the collection's first record.
pub(super) fn first_record(
    transaction: &ShardTransaction<'_>,
    id: CollectionId,
) -> Result<Option<(Key, Bytes)>, TransactionError> {
    let records = KeyRange::with_prefix(id.element_key(&[&[DISCARD_RECORD_TAG]]).as_bytes());
    Ok(transaction.scan_elements(&records, Direction::Forward, 1)?.pop())
}

/// Writes the marker for any records among the rows that were copied to the collection `id`.
pub(crate) fn mark_copied_records(
    transaction: &mut ShardTransaction<'_>,
    id: CollectionId,
) -> Result<(), TransactionError> {
    if first_record(transaction, id)?.is_some() {
        transaction.put_element(id.discard_marker_key(), Bytes::new())?;
    }
    Ok(())
}
