//! Parsing of entry IDs, and of ranges of them.

use std::ops::RangeInclusive;

use coterie_core::collection::stream::entry::EntryId;

use crate::command::{CommandError, CommandResult};

fn parse_with_default(text: &[u8], default_sequence: u64) -> CommandResult<EntryId> {
    let id = EntryId::parse(text, default_sequence);
    id.ok_or_else(|| {
        CommandError::invalid("Invalid stream ID specified as stream command argument")
    })
}

/// Parses an ID. The sequence number defaults to 0.
pub(super) fn parse_id(text: &[u8]) -> CommandResult<EntryId> {
    parse_with_default(text, 0)
}

/// Parses an ID, or `-` or `+` for the lowest or the highest one.
pub(super) fn parse_bound(text: &[u8], default_sequence: u64) -> CommandResult<EntryId> {
    match text {
        b"-" => Ok(EntryId::MIN),
        b"+" => Ok(EntryId::MAX),
        _ => parse_with_default(text, default_sequence),
    }
}

/// Parses the start of a range. The prefix `(` excludes the ID.
pub(super) fn parse_start(text: &[u8]) -> CommandResult<EntryId> {
    let Some(excluded) = text.strip_prefix(b"(") else { return parse_bound(text, 0) };
    let start = parse_id(excluded)?.next();
    start.ok_or_else(|| CommandError::invalid("invalid start ID for the interval"))
}

fn parse_end(text: &[u8]) -> CommandResult<EntryId> {
    let Some(excluded) = text.strip_prefix(b"(") else { return parse_bound(text, u64::MAX) };
    let end = parse_with_default(excluded, u64::MAX)?.previous();
    end.ok_or_else(|| CommandError::invalid("invalid end ID for the interval"))
}

pub(super) fn parse_range(start: &[u8], end: &[u8]) -> CommandResult<RangeInclusive<EntryId>> {
    Ok(parse_start(start)?..=parse_end(end)?)
}

/// Returns the range of all IDs that are greater than `id`. It is empty for the highest ID.
pub(super) fn ids_after(id: EntryId) -> RangeInclusive<EntryId> {
    id.next().map_or(EntryId::MAX..=EntryId::MIN, |next| next..=EntryId::MAX)
}
