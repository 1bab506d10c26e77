//! Imports records and sets into a record keyspace.
//!
//! A record can be larger than one request, so it may take several updates. Each of them can be
//! sent again without changing the result.
//!
//! A node validates only one update at a time. A line that takes several is therefore checked against
//! all limits first, so that an invalid line leaves its key unchanged.
//!
//! A record with more than a few hundred fields or 256 KiB takes several writes, so clients can see
//! it partly imported.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_client::{ClientError, Field, Update};
use coterie_core::kv::request::MAX_UPDATE_OPERATIONS;
use coterie_core::version::dvv::{MAX_RECORD_BYTES, MAX_RECORD_ITEMS};

use crate::cli::import::destination::Destination;
use crate::cli::import::row::Row;

/// Maximum size of the data in an update, unless it has only one value or element. It is well below
/// the default size limit of a value, which also applies to an update.
const MAX_UPDATE_BYTES: usize = 256 << 10;

/// Maximum number of elements that one operation adds. It is the default of `--max-batch-keys`.
const MAX_ELEMENTS: usize = 1000;

/// The size that an increment adds to a stored record.
const SUBTOTAL_BYTES: usize = 16;

/// Replaces a key with a record that has the row's fields.
pub(super) async fn replace_record(
    to: &Destination,
    row: &Row,
    fields: &BTreeMap<String, Field>,
) -> Result<(), ClientError> {
    let key = &row.key;
    let sizes = fields.iter().map(|(name, field)| Size::of_field(name, field));
    check_record_size(Size::total(sizes))?;
    let current = to.keyspace.get(key).level(to.level).await?.map(|found| found.fields);
    let is_bare = current.as_ref().is_some_and(BTreeMap::is_empty);
    let current = current.unwrap_or_default();
    let changes = plan_changes(&current, fields);
    // A change takes up to two operations.
    let batches = split_into_batches(changes, MAX_UPDATE_OPERATIONS / 2, Change::size_bytes);
    if batches.len() > 1 {
        let sizes = batches.iter().map(|batch| Size {
            items: batch.iter().map(Change::element_count).max().unwrap_or(0),
            bytes: batch.iter().map(Change::size_bytes).sum(),
        });
        check_request_size(to, row, Size::largest(sizes)).await?;
    }
    for (index, batch) in batches.into_iter().enumerate() {
        let update = to.keyspace.update(key).level(to.level).write_quorum(to.write_quorum);
        let update = update.ttl(to.ttl_of_update(row)).expires_at_ms(row.expiry.time_ms());
        let update = batch.into_iter().fold(update, |update, change| change.add_to(update));
        match update.clone().await {
            // An update cannot add named fields to a bare value, counter or set. Delete that only
            // now that the node has found nothing else wrong.
            Err(error) if is_bare && index == 0 && error.code() == "wrong_value" => {
                to.keyspace.delete(key).level(to.level).write_quorum(to.write_quorum).await?;
                to.mark_partial(row);
                update.await?
            }
            result => result?,
        };
        to.mark_partial(row);
    }
    Ok(())
}

/// Returns the changes that turn the record `current` into `fields`.
///
/// Old fields are removed last, unless the record could then exceed its limits in between.
fn plan_changes<'a>(
    current: &'a BTreeMap<String, Field>,
    fields: &'a BTreeMap<String, Field>,
) -> Vec<Change<'a>> {
    let mut writes = Vec::new();
    for (name, field) in fields {
        match field {
            Field::Value(value) => writes.push(Change::SetValue(name, value)),
            Field::Counter(total) => writes.push(Change::SetCounter(name, *total)),
            Field::Set(elements) => {
                writes.push(Change::Remove(name));
                let batches =
                    split_into_batches(elements.iter().cloned(), MAX_ELEMENTS, String::len);
                writes.extend(batches.into_iter().map(|batch| Change::AddElements(name, batch)));
            }
        }
    }
    let obsolete = || current.keys().filter(|name| !fields.contains_key(*name));
    let peaks = fields.keys().chain(obsolete()).map(|name| {
        let versions = current.get(name).into_iter().chain(fields.get(name));
        Size::largest(versions.map(|field| Size::of_field(name, field)))
    });
    if check_record_size(Size::total(peaks)).is_err() {
        return current.keys().map(|name| Change::Remove(name)).chain(writes).collect();
    }
    writes.extend(obsolete().map(|name| Change::Remove(name)));
    writes
}

/// Adds elements to a bare set.
pub(super) async fn add_to_set(
    to: &Destination,
    row: &Row,
    elements: Vec<String>,
) -> Result<(), ClientError> {
    let key = &row.key;
    let batches = split_into_batches(elements, MAX_ELEMENTS, String::len);
    if batches.len() > 1 {
        let current = to.keyspace.get(key).level(to.level).await?.unwrap_or_default().elements;
        let merged: BTreeSet<&String> = batches.iter().flatten().chain(&current).collect();
        check_record_size(Size::of_elements(merged))?;
        check_request_size(to, row, Size::largest(batches.iter().map(Size::of_elements))).await?;
    }
    for batch in batches {
        let update = to.keyspace.update_set(key).insert(batch);
        let update = update.ttl(to.ttl_of_update(row)).expires_at_ms(row.expiry.time_ms());
        update.level(to.level).write_quorum(to.write_quorum).await?;
        to.mark_partial(row);
    }
    Ok(())
}

fn check_record_size(Size { items, bytes }: Size) -> Result<(), ClientError> {
    if items <= MAX_RECORD_ITEMS && bytes <= MAX_RECORD_BYTES {
        return Ok(());
    }
    let problem = format!(
        "would have {items} fields and set elements and {bytes} bytes, but the limits are \
         {MAX_RECORD_ITEMS} and {MAX_RECORD_BYTES}; split it across several keys"
    );
    Err(ClientError::invalid_argument("record", problem))
}

/// Checks that `--max-batch-keys` and `--max-value-size` allow an update of this size.
///
/// The user may lack the permission to read the settings. The same limits apply to the field names
/// of a read, so this sends a read with names of that number and total size.
async fn check_request_size(to: &Destination, row: &Row, size: Size) -> Result<(), ClientError> {
    let accepted = *to.accepted_size.lock();
    if size.items <= accepted.items && size.bytes <= accepted.bytes {
        return Ok(());
    }
    // A repeated name counts toward the size only once.
    let mut names = vec!["a".to_owned(); size.items.saturating_sub(1)];
    names.push("b".repeat(size.bytes.saturating_sub(names.len().min(1)).max(1)));
    to.keyspace.get(&row.key).fields(names).level(to.level).await.map(drop).or_else(|error| {
        // The key holds a bare value, which the node finds only after it has checked the limits.
        if error.code() == "wrong_value" { Ok(()) } else { Err(error) }
    })?;
    let mut accepted = to.accepted_size.lock();
    *accepted = Size::largest([*accepted, size]);
    Ok(())
}

/// The quantities of a record or a request that are limited.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    items: usize,
    bytes: usize,
}

impl Size {
    fn of_field(name: &str, field: &Field) -> Size {
        let content = match field {
            Field::Value(value) => Size { items: 1, bytes: value.len() },
            Field::Counter(total) => {
                Size { items: 1, bytes: total.to_string().len() + SUBTOTAL_BYTES }
            }
            Field::Set(elements) => Size::of_elements(elements),
        };
        Size { bytes: name.len() + content.bytes, ..content }
    }

    fn of_elements<'a>(elements: impl IntoIterator<Item = &'a String>) -> Size {
        Size::total(elements.into_iter().map(|element| Size { items: 1, bytes: element.len() }))
    }

    fn total(sizes: impl IntoIterator<Item = Size>) -> Size {
        let add = |a: Size, b: Size| Size { items: a.items + b.items, bytes: a.bytes + b.bytes };
        sizes.into_iter().fold(Size::default(), add)
    }

    fn largest(sizes: impl IntoIterator<Item = Size>) -> Size {
        let max =
            |a: Size, b: Size| Size { items: a.items.max(b.items), bytes: a.bytes.max(b.bytes) };
        sizes.into_iter().fold(Size::default(), max)
    }
}

/// A change of the field with the given name.
enum Change<'a> {
    Remove(&'a str),
    SetValue(&'a str, &'a Bytes),
    SetCounter(&'a str, i64),
    AddElements(&'a str, Vec<String>),
}

impl Change<'_> {
    fn element_count(&self) -> usize {
        if let Change::AddElements(_, elements) = self { elements.len() } else { 0 }
    }

    /// Returns how much the change counts toward `--max-value-size`.
    fn size_bytes(&self) -> usize {
        match self {
            Change::Remove(name) => name.len(),
            Change::SetCounter(name, total) => {
                2 * name.len() + total.to_string().len() + size_of::<i64>()
            }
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
pub(super) fn split_into_batches<T>(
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
