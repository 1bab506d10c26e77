//! Derives the encoding of a changed row from its previous encoding.
//!
//! An entry's encoding depends only on the row's writers and on the entry before it. While the
//! writers stay the same, each run of unchanged entries can thus be copied as one block, except for
//! the header of its first entry.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::codec::{
    EncodedEntry, EntryHeaders, EntryScanner, WriterTable, encode_row, estimate_entries_bytes,
    finish_row, put_count, put_entry, put_row_start, take_row_start,
};
use super::{CrdtDecodeError, CrdtRow, Entry, Generation, MAX_FULL_ROW_BYTES, Payload};
use crate::types::RowData;

/// Like [`CrdtRow::to_record`], for a row that has gained the `added` entries and lost the `removed`
/// ones since it was encoded as `previous`.
pub(in crate::version) fn record_after_change(
    row: &CrdtRow,
    previous: Option<&RowData>,
    added: &BTreeSet<Entry>,
    removed: &BTreeSet<Entry>,
) -> Option<RowData> {
    let is_small_change = added.len() + removed.len() < row.entries.len();
    let spliced = previous
        .and_then(|record| record.value.as_ref())
        .filter(|previous| is_small_change && previous.len() > MAX_FULL_ROW_BYTES)
        .and_then(|previous| splice_row(row, previous, &Vec::from_iter(added.union(removed))));
    debug_assert!(spliced.as_ref().is_none_or(|spliced| *spliced == encode_row(row)));
    row.record_with_encoding(spliced.unwrap_or_else(|| encode_row(row)))
}

/// Returns the encoding of `row`, or `None` if `previous` has other writers or is malformed.
///
/// `changed` must list, in order, the entries that only one of `row` and `previous` has.
pub(in crate::version) fn splice_row(
    row: &CrdtRow,
    previous: &Bytes,
    changed: &[&Entry],
) -> Option<Bytes> {
    let mut entries = previous.clone();
    let previous_clock = take_row_start(&mut entries).ok()?.clock;
    if !previous_clock.0.keys().eq(row.clock.0.keys()) {
        return None;
    }
    // An added entry and the next one may both have to name their generations.
    let max_growth = estimate_entries_bytes(changed.iter().copied())
        + 2 * size_of::<Generation>() * changed.len();
    let mut splicer = Splicer {
        previous,
        writers: WriterTable::new(&row.clock),
        scanner: EntryScanner::new(&entries).ok()?,
        headers: EntryHeaders::default(),
        out: Vec::with_capacity(previous.len() + max_growth),
    };
    put_row_start(&mut splicer.out, row);
    put_count(&mut splicer.out, row.entries.len());
    for entry in changed {
        splicer.add_or_remove(entry).ok()?;
    }
    splicer.copy_rest().ok()?;
    Some(finish_row(splicer.out))
}

struct Splicer<'a> {
    previous: &'a Bytes,
    writers: WriterTable,
    /// The entries of `previous` that have been neither copied nor removed.
    scanner: EntryScanner<'a>,
    /// The state after the last entry in `out`.
    headers: EntryHeaders<'a>,
    out: Vec<u8>,
}

impl<'a> Splicer<'a> {
    /// Copies the entries that precede `entry`. Then skips `entry` if it is next, or else adds it.
    fn add_or_remove(&mut self, entry: &'a Entry) -> Result<(), CrdtDecodeError> {
        let mut run: Option<&[u8]> = None;
        let mut ahead = self.scanner;
        let mut is_next = false;
        while let Some(next) = ahead.take_entry()? {
            let order = self.compare(next, entry)?;
            if order.is_ge() {
                is_next = order.is_eq();
                break;
            }
            if run.is_none() {
                self.copy_with_new_header(next);
                run = Some(ahead.rest);
            }
            self.scanner = ahead;
        }
        if let Some(run) = run {
            self.out.extend_from_slice(&run[..run.len() - self.scanner.rest.len()]);
            self.headers = self.scanner.headers;
        }
        if is_next {
            self.scanner = ahead;
        } else {
            put_entry(&mut self.out, &mut self.headers, &self.writers, entry);
        }
        Ok(())
    }

    fn copy_rest(&mut self) -> Result<(), CrdtDecodeError> {
        if let Some(first) = self.scanner.take_entry()? {
            self.copy_with_new_header(first);
            self.out.extend_from_slice(self.scanner.rest);
        }
        Ok(())
    }

    fn copy_with_new_header(&mut self, entry: EncodedEntry<'a>) {
        self.headers.put(&mut self.out, entry.kind, entry.field, entry.generation);
        self.out.extend_from_slice(entry.body);
    }

    /// Compares two entries, and decodes `encoded` only if neither its field nor its element differs.
    fn compare(
        &self,
        encoded: EncodedEntry<'_>,
        entry: &Entry,
    ) -> Result<Ordering, CrdtDecodeError> {
        let by_element = || match (encoded.element(), &entry.payload) {
            (Some(own), Payload::Element(other)) => own.cmp(&other[..]),
            _ => Ordering::Equal,
        };
        match encoded.field.cmp(&entry.field[..]).then_with(by_element) {
            Ordering::Equal => Ok(encoded.decode(self.previous, &self.writers)?.cmp(entry)),
            order => Ok(order),
        }
    }
}
