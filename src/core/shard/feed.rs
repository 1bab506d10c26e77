//! The change feed of a shard: one stored row for each log entry that changed user keys.
//!
//! The state machine derives a feed row from the user rows that an entry wrote. The row is stored
//! in the same WAL record as those rows and is part of snapshots, so every replica has the feed.
//!
//! Each row holds the index of the previous entry that changed a user key, whether or not that
//! entry has a row. The rows thus form a chain, and a reader that follows it detects every missing
//! row. Replicas can therefore delete old rows without coordination, and a row that was corrupted,
//! or never recorded because the feed was disabled, cannot cause a silent gap.
//!
//! A feed that starts after some changes begins with a *marker*, which is a row without changes. Its
//! time shows that the missing changes are older, which a watch that starts in the past must know.
//!
//! See `docs/internals/watches.md`.

use crate::codec::{Codec, DecodeError, Format, Reader, Writer, codec_structs};
use crate::plant;
use crate::shard::apply_batch::EntryRows;
use crate::shard::stored::{StoredValue, encode_internal_record};
use crate::types::{Key, KeyspaceId, LogIndex, Revision, Row, RowData};

const FORMAT: Format = Format { name: "a row of the change feed", version: 1 };

/// The replicated state of a shard's change feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FeedState {
    /// The index of the last entry that may have changed a user key. It is maintained even while
    /// the feed is disabled.
    pub last_change: LogIndex,
    /// The generation of the keyspace's feed settings that the group has applied, or 0 if none.
    pub generation: u64,
    /// Whether changes are recorded.
    pub is_enabled: bool,
    /// The total size of all rows that were ever recorded.
    pub recorded_bytes: u64,
}

codec_structs! { FeedState { last_change, generation, is_enabled, recorded_bytes } }

/// The changes that one log entry made, as stored in the feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedRow {
    /// The index of the entry.
    pub index: LogIndex,
    /// The revision of the entry.
    pub revision: Revision,
    /// The value of [`FeedState::last_change`] before the entry.
    pub previous: LogIndex,
    /// The value of [`FeedState::recorded_bytes`] before the entry.
    pub offset: u64,
    /// When the entry was proposed, in Unix milliseconds.
    pub time_ms: u64,
    /// The changed keys with their new values or tombstones. The revisions of a value are not
    /// stored.
    pub changes: Vec<(Key, StoredValue)>,
}

impl FeedState {
    /// Enables or disables the feed, unless later settings have been applied. A leader with
    /// outdated cluster metadata therefore cannot undo a change.
    pub(super) fn apply_settings(&mut self, generation: u64, is_enabled: bool) {
        if generation > self.generation {
            self.generation = generation;
            self.is_enabled = is_enabled;
        }
    }

    /// Records the `rows` that an entry wrote. Appends the entry's feed row to them if the feed is
    /// enabled and the entry changed a user key.
    pub(super) fn on_applied(
        &mut self,
        index: LogIndex,
        revision: Revision,
        time_ms: u64,
        rows: &mut EntryRows,
    ) {
        if rows.iter().any(|row| !row.keyspace.is_internal()) {
            self.append_row(index, revision, time_ms, rows);
        }
    }

    /// Adds an entry to the chain, and appends its feed row to `rows` if the feed is enabled. That
    /// row is a marker if the entry changed no user key.
    pub(super) fn append_row(
        &mut self,
        index: LogIndex,
        revision: Revision,
        time_ms: u64,
        rows: &mut EntryRows,
    ) {
        let user_rows = || rows.iter().filter(|row| !row.keyspace.is_internal());
        let previous = std::mem::replace(&mut self.last_change, index);
        if !self.is_enabled {
            return;
        }
        let record = encode_internal_record(revision, revision, FORMAT, &|writer| {
            previous.write(writer);
            self.recorded_bytes.write(writer);
            time_ms.write(writer);
            writer.write_length(user_rows().count());
            user_rows().for_each(|row| write_change(row, writer));
        });
        let row = Row { keyspace: KeyspaceId::FEED, key: FeedRow::key_for(index), record };
        self.recorded_bytes += row.cost_bytes() as u64;
        plant!(FeedOmitsDeletes if user_rows().all(|row| row.record.value.is_none()), return);
        rows.push(row);
    }

    /// Returns the state with a gap in the chain at `index`, so that no watch can pass that index.
    /// This is for a replica that does not know which changes were made up to there.
    #[must_use]
    pub fn with_gap_at(self, index: LogIndex) -> FeedState {
        FeedState { last_change: index, ..self }
    }
}

impl FeedRow {
    /// Returns the key of the row for the entry at `index`. The keys sort in log order.
    pub fn key_for(index: LogIndex) -> Key {
        Key::new(&index.0.to_be_bytes())
    }

    /// Decodes a row without copying its values. Returns `None` if it is not a valid feed row.
    pub fn decode(key: &Key, record: &RowData) -> Option<FeedRow> {
        let index = LogIndex(u64::from_be_bytes(key.as_bytes().try_into().ok()?));
        let StoredValue { modified: revision, value, .. } =
            StoredValue::from_record(record).ok()?;
        FeedRow::read(index, revision, Reader::sharing(&value?)).ok()
    }

    fn read(
        index: LogIndex,
        revision: Revision,
        mut reader: Reader<'_>,
    ) -> Result<FeedRow, DecodeError> {
        FORMAT.read_version(&mut reader)?;
        let row = FeedRow {
            index,
            revision,
            previous: Codec::read(&mut reader, "FeedRow.previous")?,
            offset: Codec::read(&mut reader, "FeedRow.offset")?,
            time_ms: Codec::read(&mut reader, "FeedRow.time_ms")?,
            changes: reader.read_list("FeedRow.changes", read_change)?,
        };
        reader.finish()?;
        Ok(row)
    }
}

fn write_change(row: &Row, writer: &mut Writer<'_>) {
    let StoredValue { value, kind, expires_at, .. } = StoredValue::from_record(&row.record)
        .expect("invariant: the state machine writes well-formed rows to user keyspaces");
    row.key.write(writer);
    value.write(writer);
    kind.write(writer);
    expires_at.write(writer);
}

fn read_change(reader: &mut Reader<'_>) -> Result<(Key, StoredValue), DecodeError> {
    let field = "FeedRow.changes";
    let key = Key::read(reader, field)?;
    let value = Codec::read(reader, field)?;
    let kind = Codec::read(reader, field)?;
    let expires_at = Codec::read(reader, field)?;
    Ok((key, StoredValue { value, kind, expires_at, ..StoredValue::default() }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::collection::ValueKind;
    use crate::types::Expiry;

    fn user_row(key: &str, stored: &StoredValue) -> Row {
        Row { keyspace: KeyspaceId(1), key: Key::from(key), record: stored.to_record() }
    }

    /// Applies an entry that wrote `rows`, and returns its feed row.
    fn apply(state: &mut FeedState, index: u64, rows: &[Row]) -> Option<FeedRow> {
        let mut all = EntryRows::from(rows);
        state.on_applied(LogIndex(index), Revision(index * 10), index * 1000, &mut all);
        all.get(rows.len()).map(|row| FeedRow::decode(&row.key, &row.record).unwrap())
    }

    #[test]
    fn row_holds_the_user_changes_and_links_to_the_previous_change() {
        let put = StoredValue { value: Some(Bytes::from_static(b"v")), ..StoredValue::default() };
        let expired = StoredValue { expires_at: Some(Expiry(7)), ..StoredValue::default() };
        let session = Row { keyspace: KeyspaceId::SESSIONS, ..user_row("s", &put) };
        let mut state = FeedState::default();
        assert_eq!(apply(&mut state, 2, &[user_row("a", &put)]), None);
        state.apply_settings(1, true);
        assert_eq!(apply(&mut state, 4, std::slice::from_ref(&session)), None);
        let row = apply(&mut state, 5, &[user_row("a", &put), user_row("b", &expired), session]);
        let expected = FeedRow {
            index: LogIndex(5),
            revision: Revision(50),
            previous: LogIndex(2),
            offset: 0,
            time_ms: 5000,
            changes: vec![(Key::from("a"), put.clone()), (Key::from("b"), expired)],
        };
        assert_eq!(row, Some(expected));
        let offset = state.recorded_bytes;
        let next = apply(&mut state, 6, &[user_row("a", &put)]).unwrap();
        assert_eq!((next.previous, next.offset), (LogIndex(5), offset));
        assert!(0 < offset && offset < state.recorded_bytes);
    }

    #[test]
    fn row_distinguishes_collections_from_strings() {
        let value = Some(Bytes::from_static(b"header"));
        let header = StoredValue { value, kind: ValueKind::Collection, ..StoredValue::default() };
        let mut state = FeedState::default();
        state.apply_settings(1, true);
        let row = apply(&mut state, 1, &[user_row("a", &header)]).unwrap();
        assert_eq!(row.changes, [(Key::from("a"), header)]);
    }

    #[test]
    fn outdated_settings_are_ignored() {
        let mut state = FeedState::default();
        state.apply_settings(3, true);
        state.apply_settings(2, false);
        assert!(state.is_enabled);
        state.apply_settings(4, false);
        assert!(!state.is_enabled);
    }
}
