//! Converts sorted sets from backup format 3 during a restore.
//!
//! In format 3, the member map of a sorted set already has the current layout, but the index stores
//! members in row keys. Row keys are not encrypted at rest, so the index rows must not be restored.
//! A new index is built from the map rows instead. A format 3 set is recognized by its longer
//! header, which also contains the state of the old index.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::shard::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType,
};
use crate::shard::collection::map::{MAP_STATE_BYTES, MapEntry, parse_digest_key};
use crate::shard::collection::score_index::ScoreIndex;
use crate::shard::collection::sorted_set::ScoredMember;
use crate::shard::procedure::transaction::ShardTransaction;
use crate::types::Key;

/// Converts the header of a format 3 sorted set, or returns `None` for any other collection. The
/// set's rows must be restored with
/// [`StagingStep::Convert`](crate::shard::collection::staging::StagingStep::Convert).
pub fn convert_header(header: &CollectionHeader) -> Option<CollectionHeader> {
    let is_old =
        header.collection_type == CollectionType::SortedSet && header.state.len() > MAP_STATE_BYTES;
    is_old.then(|| CollectionHeader {
        state: header.state.slice(..MAP_STATE_BYTES),
        ..header.clone()
    })
}

/// Writes the map rows in `rows` in order, and updates the index of each affected set. A value of
/// `None` deletes the row. Format 3 index rows are skipped.
pub(super) fn convert_rows(
    transaction: &mut ShardTransaction<'_>,
    rows: Vec<(Key, Option<Bytes>)>,
) -> Result<(), CollectionError> {
    let decode = |row: Bytes| ScoredMember::from_map_entry(MapEntry::decode(row)?);
    let mut indexes: BTreeMap<CollectionId, ScoreIndex> = BTreeMap::new();
    for (key, row) in rows {
        let Some((id, digest)) = parse_digest_key(&key) else { continue };
        let before = transaction.get_element(&key)?.map(decode).transpose()?;
        let after = row.clone().map(decode).transpose()?;
        let Some(ScoredMember { member, .. }) = after.as_ref().or(before.as_ref()) else {
            continue;
        };
        let from = before.as_ref().map(|before| before.score);
        let to = after.as_ref().map(|after| after.score);
        let index = indexes.entry(id).or_insert_with(|| ScoreIndex::open(id));
        index.update(transaction, member, &|| digest, from, to)?;
        match row {
            Some(row) => transaction.put_element(key, row)?,
            None => transaction.delete_element(key)?,
        }
    }
    indexes.values_mut().try_for_each(|index| index.flush(transaction))
}
