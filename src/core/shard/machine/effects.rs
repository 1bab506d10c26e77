//! Converts the writes of a [procedure](crate::shard::procedure) to the rows that the state machine
//! stores.

use std::collections::BTreeSet;

use crate::collection::header::CollectionId;
use crate::collection::store::rows::{Table, Value, WriteSet};
use crate::plant;
use crate::shard::replaced::ReplacedValue;
use crate::shard::row_source::RowSource;
use crate::shard::stored::StoredValue;
use crate::types::{KeyspaceId, Revision, Row};

/// Returns the rows that `writes` produce in a shard of the keyspace `own`, each with the value that
/// it replaces. `time_ms` is the group's time.
pub(super) fn plan_writes<R: RowSource>(
    writes: &WriteSet,
    own: KeyspaceId,
    revision: Revision,
    time_ms: u64,
    rows: &R,
) -> Result<Vec<(Row, ReplacedValue)>, R::Error> {
    let values = writes.table(Table::Keys).values().flatten();
    let stored_collections: BTreeSet<CollectionId> =
        values.filter_map(|value| CollectionId::of_header(value.kind, &value.bytes)).collect();
    let mut planned = Vec::with_capacity(writes.len());
    for (table, key, value) in writes.iter() {
        let keyspace = table.keyspace(own);
        let before = rows.stored_value(keyspace, key)?.unwrap_or_default();
        let replaced = match (table, value) {
            (Table::Keys, _) => {
                let replaced = ReplacedValue::new(key, &before);
                // A header that the entry stores under any key, as after a rename, is still in use.
                let collection = replaced.collection.filter(|id| !stored_collections.contains(id));
                plant!(RenamedCollectionMarked, let collection = replaced.collection);
                ReplacedValue { collection, ..replaced }
            }
            (Table::Elements, None) if before.value.is_none() => continue,
            (Table::Elements, _) => ReplacedValue::of_element(key, &before),
        };
        let record = next_value(&before, value, revision, time_ms).to_record();
        planned.push((Row { keyspace, key: key.clone(), record }, replaced));
    }
    Ok(planned)
}

/// Returns the value or tombstone that replaces `before`.
fn next_value(
    before: &StoredValue,
    value: Option<&Value>,
    revision: Revision,
    time_ms: u64,
) -> StoredValue {
    let is_live = before.is_live_at(time_ms);
    match value {
        Some(Value { bytes, kind, expires_at }) => StoredValue {
            created: if is_live { before.created } else { revision },
            modified: revision,
            value: Some(bytes.clone()),
            kind: *kind,
            expires_at: *expires_at,
        },
        None => StoredValue {
            expires_at: before.expires_at.filter(|_| before.value.is_some() && !is_live),
            ..StoredValue::written_at(revision, None)
        },
    }
}
