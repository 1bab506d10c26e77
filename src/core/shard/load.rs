//! The rows that a restore writes to a shard with [`Operation::Load`].
//!
//! A row is written only if it is absent, so batches may be repeated and reordered. No client can use
//! the keyspace yet, so a collection need not appear atomically. Its header is loaded first, and its
//! elements are written only while the key holds that header. A collection whose key is taken, or
//! whose header has expired, therefore leaves no rows behind.
//!
//! [`Operation::Load`]: crate::shard::command::Operation::Load

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::codec::{DecodeError, codec_structs};
use crate::collection::header::CollectionId;
use crate::collection::store::rows::{DISCARD_RECORD_TAG, Value};
use crate::plant;
use crate::shard::replaced::ReplacedValue;
use crate::shard::row_source::RowSource;
use crate::shard::stored::StoredValue;
use crate::types::{Key, KeyspaceId, Revision, Row};

/// The rows of one command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBatch {
    /// Strings and the headers of collections, in key order.
    pub values: Vec<(Key, Value)>,
    /// The elements of collections whose headers were in earlier batches.
    pub collections: BTreeMap<CollectionId, LoadedElements>,
}

/// Some of the element rows of one collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedElements {
    /// The key of the collection.
    pub key: Key,
    /// The rows in key order. Their keys exclude the collection's ID.
    pub rows: Vec<(Key, Bytes)>,
}

codec_structs! {
    LoadBatch { values then check_ascending, collections }
    LoadedElements { key, rows then check_ascending }
}

/// Rejects duplicates in particular. All rows of a batch are read before any is written, so a
/// duplicate would be added to the digest twice.
fn check_ascending<T>(rows: Vec<(Key, T)>) -> Result<Vec<(Key, T)>, DecodeError> {
    if rows.is_sorted_by(|a, b| a.0 < b.0) {
        return Ok(rows);
    }
    Err(DecodeError::Invalid { field: "a loaded key", problem: "is not in ascending order" })
}

impl LoadBatch {
    /// Returns whether any value has a TTL.
    pub(super) fn has_expiring_values(&self) -> bool {
        self.values.iter().any(|(_, value)| value.expires_at.is_some())
    }

    /// Returns the rows that [`Self::plan_rows`] may read in a shard of the keyspace `own`.
    pub(super) fn keys_read(&self, own: KeyspaceId) -> Vec<(KeyspaceId, Key)> {
        let mut keys: Vec<_> = self.values.iter().map(|(key, _)| (own, key.clone())).collect();
        for (id, elements) in &self.collections {
            keys.push((own, elements.key.clone()));
            keys.extend(elements.rows_of(*id).map(|(key, _)| (KeyspaceId::ELEMENTS, key)));
        }
        keys
    }

    /// Returns the rows to write in a shard of the keyspace `own`, each with the expired value that it
    /// replaces. `time_ms` is the group's time.
    pub(super) fn plan_rows<R: RowSource>(
        &self,
        own: KeyspaceId,
        revision: Revision,
        time_ms: u64,
        rows: &R,
    ) -> Result<Vec<(Row, ReplacedValue)>, R::Error> {
        let mut planned = Vec::with_capacity(self.values.len());
        // Skipping expired values also keeps a duplicate from storing a header that is garbage.
        for (key, value) in self.values.iter().filter(|(_, value)| value.is_live_at(time_ms)) {
            let before = rows.stored_value(own, key)?.unwrap_or_default();
            let is_taken = before.is_live_at(time_ms);
            plant!(LoadOverwrites, let is_taken = false);
            if !is_taken {
                let stored = StoredValue {
                    kind: value.kind,
                    expires_at: value.expires_at,
                    ..StoredValue::written_at(revision, Some(value.bytes.clone()))
                };
                let row = Row { keyspace: own, key: key.clone(), record: stored.to_record() };
                planned.push((row, ReplacedValue::new(key, &before)));
            }
        }
        for (id, elements) in &self.collections {
            let header = rows.stored_value(own, &elements.key)?;
            if header.and_then(|header| header.collection_id()) != Some(*id) {
                continue;
            }
            let keyspace = KeyspaceId::ELEMENTS;
            for (key, value) in elements.rows_of(*id) {
                if rows.stored_value(keyspace, &key)?.is_none_or(|stored| stored.value.is_none()) {
                    let record = StoredValue::written_at(revision, Some(value)).to_record();
                    planned.push((Row { keyspace, key, record }, ReplacedValue::default()));
                }
            }
        }
        Ok(planned)
    }
}

impl LoadedElements {
    /// Returns the rows for the collection `id`. If they include a record of discarded rows, the last
    /// one is the marker through which the leader finds that record.
    fn rows_of(&self, id: CollectionId) -> impl Iterator<Item = (Key, Bytes)> {
        // The keys of records sort last.
        let has_record =
            self.rows.last().is_some_and(|(key, _)| key.0.starts_with(&[DISCARD_RECORD_TAG]));
        plant!(RestoredGarbageNotMarked, let has_record = false);
        let marker = has_record.then(|| (id.discard_marker_key(), Bytes::new()));
        let rows = self.rows.iter();
        rows.map(move |(key, value)| (id.element_key(&[key.as_bytes()]), value.clone()))
            .chain(marker)
    }
}
