//! Excerpts, which let a read of some fields skip the rest of a record's row.
//!
//! An excerpt is encoded like a row. It has the row's clock, and all entries of the selected fields
//! and of the bare field, which holds the TTLs. The other fields affect a read only because a
//! [lifetime](super::lifetime) depends on which generations have content. The excerpt therefore has a
//! *placeholder* value for each generation whose content it would otherwise lack.
//!
//! An excerpt has the version and the expiry of its row, but must never be merged or stored, because
//! its clock covers the omitted entries. If it omits any, its version does not match its content, so
//! it is not a [valid](crate::version::merging::is_valid_record) row.
//!
//! Creating an excerpt scans the row. An index in the row would avoid that scan, but would change
//! the stored format and every row's version.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::CrdtDecodeError;
use super::codec::{
    DOT_BYTES, EntryHeaders, EntryScanner, VALUE_TAG, put_bytes, put_count, require, take_row_start,
};
use crate::plant;
use crate::types::RowData;

/// Returns the excerpt of a row from which the `selected` fields read as they do from the row.
///
/// # Errors
/// Returns an error if the entries cannot be told apart. Their contents are not checked.
pub fn excerpt_of(
    record: &RowData,
    selected: &BTreeSet<Bytes>,
) -> Result<RowData, CrdtDecodeError> {
    let row = record.value.as_ref().ok_or(CrdtDecodeError::Malformed)?;
    let mut entries = row.clone();
    take_row_start(&mut entries)?;
    let count_at = row.len() - entries.len();
    let mut out = row[..count_at].to_vec();
    put_count(&mut out, 0);

    let mut count = 0_u32;
    let mut headers = EntryHeaders::default();
    let mut names = selected.iter().map(|name| &name[..]).peekable();
    let mut is_selected = true;
    let mut with_content = BTreeSet::new();
    let mut latest_with_content = None;
    let mut scanner = EntryScanner::new(&entries)?;
    while let Some(entry) = scanner.take_entry()? {
        if entry.starts_field {
            is_selected = false;
            while let Some(name) = names.next_if(|name| *name <= entry.field) {
                is_selected = name == entry.field;
            }
        }
        let is_first_content = entry.is_content()
            && latest_with_content.replace(entry.generation) != Some(entry.generation)
            && with_content.insert(entry.generation);
        plant!(ExcerptOmitsGenerations, let is_first_content = false);
        if is_selected {
            headers.put(&mut out, entry.kind, entry.field, entry.generation);
            out.extend_from_slice(entry.body);
        } else if is_first_content {
            headers.put(&mut out, VALUE_TAG, entry.field, entry.generation);
            out.extend_from_slice(&entry.body[..DOT_BYTES]);
            // Ascending values keep the placeholders of one field sorted.
            put_bytes(&mut out, &count.to_be_bytes());
        } else {
            continue;
        }
        count += 1;
    }
    require(scanner.rest.is_empty())?;
    out[count_at..][..size_of::<u32>()].copy_from_slice(&count.to_be_bytes());
    Ok(RowData { value: Some(Bytes::from(out)), ..*record })
}
