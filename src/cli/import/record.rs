//! Imports records and sets into a record keyspace.
//!
//! A record can be larger than one request, so it may take several updates. Each of them can be
//! sent again without changing the result.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_client::{ClientError, Field, Ttl, Update};
use coterie_core::kv::request::MAX_UPDATE_OPERATIONS;
use coterie_core::types::Key;

use crate::cli::import::Destination;

/// Maximum size of the data in an update, unless it has only one value or element. It is well below
/// the default size limit of a value, which also applies to an update.
const MAX_UPDATE_BYTES: usize = 256 << 10;

/// Maximum number of elements that one operation adds. It is the default of `--max-batch-keys`.
const MAX_ELEMENTS: usize = 1000;

/// Replaces a key with a record that has the given fields.
pub(super) async fn replace_record(
    to: &Destination,
    key: &Key,
    fields: &BTreeMap<String, Field>,
    ttl: Ttl,
) -> Result<(), ClientError> {
    let current = to.keyspace.get(key).level(to.level).await?.map(|found| found.fields);
    // An update cannot add named fields to a bare value, counter or set.
    if current.as_ref().is_some_and(BTreeMap::is_empty) {
        to.keyspace.delete(key).level(to.level).w(to.w).await?;
    }
    let current = current.unwrap_or_default();
    let obsolete = current.keys().filter(|name| !fields.contains_key(*name));
    let mut changes: Vec<Change<'_>> = obsolete.map(|name| Change::Remove(name)).collect();
    for (name, field) in fields {
        match field {
            Field::Value(value) => changes.push(Change::SetValue(name, value)),
            Field::Counter(total) => changes.push(Change::SetCounter(name, *total)),
            Field::Set(elements) => {
                changes.push(Change::Remove(name));
                let batches =
                    split_into_batches(elements.iter().cloned(), MAX_ELEMENTS, String::len);
                changes.extend(batches.into_iter().map(|batch| Change::AddElements(name, batch)));
            }
        }
    }
    // A change takes up to two operations.
    let batches = split_into_batches(changes, MAX_UPDATE_OPERATIONS / 2, Change::size_bytes);
    for batch in batches {
        let update = to.keyspace.update(key).ttl(ttl).level(to.level).w(to.w);
        let update = batch.into_iter().fold(update, |update, change| change.add_to(update));
        update.await?;
    }
    Ok(())
}

/// Adds elements to a bare set.
pub(super) async fn add_to_set(
    to: &Destination,
    key: &Key,
    elements: Vec<String>,
    ttl: Ttl,
) -> Result<(), ClientError> {
    let batches = split_into_batches(elements, MAX_ELEMENTS, String::len);
    for batch in batches {
        to.keyspace.update_set(key).insert(batch).ttl(ttl).level(to.level).w(to.w).await?;
    }
    Ok(())
}

/// A change of the field with the given name.
enum Change<'a> {
    Remove(&'a str),
    SetValue(&'a str, &'a Bytes),
    SetCounter(&'a str, i64),
    AddElements(&'a str, Vec<String>),
}

impl Change<'_> {
    fn size_bytes(&self) -> usize {
        match self {
            Change::Remove(name) | Change::SetCounter(name, _) => name.len(),
            Change::SetValue(name, value) => name.len() + value.len(),
            Change::AddElements(name, elements) => {
                name.len() + elements.iter().map(String::len).sum::<usize>()
            }
        }
    }

    fn add_to(self, update: Update) -> Update {
        match self {
            Change::Remove(name) => update.remove(name),
            Change::SetValue(name, value) => update.set(name, value.clone()),
            // Unlike an increment, setting the total cannot count twice if it is retried. The
            // increment by zero turns the value into a counter.
            Change::SetCounter(name, total) => {
                update.set(name, total.to_string()).increment(name, 0)
            }
            Change::AddElements(name, elements) => update.add_elements(name, elements),
        }
    }
}

/// Splits `items` into batches of at most `max_items` items and [`MAX_UPDATE_BYTES`]. A larger item
/// gets its own batch. There is always at least one batch, so that a node rejects an empty input.
fn split_into_batches<T>(
    items: impl IntoIterator<Item = T>,
    max_items: usize,
    size_bytes: fn(&T) -> usize,
) -> Vec<Vec<T>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for item in items {
        let item_bytes = size_bytes(&item);
        let is_full = batch.len() == max_items || batch_bytes + item_bytes > MAX_UPDATE_BYTES;
        if is_full && !batch.is_empty() {
            batches.push(std::mem::take(&mut batch));
            batch_bytes = 0;
        }
        batch.push(item);
        batch_bytes += item_bytes;
    }
    batches.push(batch);
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_by_count_and_size() {
        let large = MAX_UPDATE_BYTES + 1;
        let batches = split_into_batches([large, 1, 2, 3, MAX_UPDATE_BYTES], 2, |size| *size);
        assert_eq!(batches, [vec![large], vec![1, 2], vec![3], vec![MAX_UPDATE_BYTES]]);
    }
}
