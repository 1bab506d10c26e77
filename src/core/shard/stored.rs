//! The row format of values in strong keyspaces.
//!
//! A [`StoredValue`] is stored as an ordinary record. The record's version is the revision of the
//! last change, with incarnation 0. The record's value is the creation revision (eight bytes,
//! little-endian) followed by the user's bytes. The two top bits of the creation revision hold the
//! [`ValueKind`]. A deleted key has a tombstone, as in a quorum keyspace.
//!
//! A value expires when the Raft group's time reaches the value's expiry time. That time is
//! replicated state, so every replica expires a value at the same log entry (see
//! `docs/internals/clocks.md`).

use bytes::{Buf, BufMut, Bytes};

use crate::codec::{Format, Writer, codec_structs, encode_to_vec};
use crate::collection::ValueKind;
use crate::shard::row_error::StoredValueError;
use crate::types::{Expiry, Revision, RowData};

/// A value or tombstone in a strong keyspace, with the revisions at which it was created and last
/// modified. A revision is a timestamp that increases with every entry that the Raft group applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredValue {
    /// The revision at which the value was created. For a tombstone, the revision of the delete.
    pub created: Revision,
    /// The revision of the last change.
    pub modified: Revision,
    /// The value's bytes. `None` for a tombstone. Also `None` in a cached reply that was too large
    /// to cache with the value.
    pub value: Option<Bytes>,
    /// The format of `value`.
    pub kind: ValueKind,
    /// The time at which the value expires, if any. A tombstone has one if it replaces an expired
    /// value, so that watches can distinguish expiries from deletes.
    pub expires_at: Option<Expiry>,
}

// This encoding is used in commands and replies. Rows, including the rows in backups, have a
// different layout.
codec_structs! { StoredValue { created, modified, value, kind, expires_at } }

/// The length of the metadata that precedes the user's bytes in a record's value.
pub const CREATED_REVISION_BYTES: usize = 8;

// The bits of the stored creation revision that hold the kind. `Revision::next` keeps revisions
// below them.
const SET_FLAG: u64 = 1 << 63;
const COLLECTION_FLAG: u64 = 1 << 62;
const FIELDS_FLAGS: u64 = SET_FLAG | COLLECTION_FLAG;

impl StoredValue {
    /// Returns a string without a TTL that is created at `revision`, or a tombstone for `None`.
    pub(super) fn written_at(revision: Revision, value: Option<Bytes>) -> StoredValue {
        StoredValue { created: revision, modified: revision, value, ..StoredValue::default() }
    }

    /// Returns whether there is a value that has not expired at the Unix time `time_ms`.
    pub fn is_live_at(&self, time_ms: u64) -> bool {
        self.value.is_some() && self.expires_at.is_none_or(|expiry| time_ms < expiry.0)
    }

    /// Returns the value with the revisions that clients see under a shard's
    /// [version floor](crate::shard::access::AccessState::version_floor).
    pub(super) fn with_version_floor(self, floor: Revision) -> StoredValue {
        StoredValue { created: self.created.max(floor), modified: self.modified.max(floor), ..self }
    }

    /// Encodes the value as a record.
    pub fn to_record(&self) -> RowData {
        let value = self.value.as_ref().map(|value| {
            let mut bytes = Vec::with_capacity(CREATED_REVISION_BYTES + value.len());
            let flag = match self.kind {
                ValueKind::String => 0,
                ValueKind::Fields => FIELDS_FLAGS,
                ValueKind::InlineSet => SET_FLAG,
                ValueKind::Collection => COLLECTION_FLAG,
            };
            bytes.put_u64_le(self.created.0 | flag);
            bytes.put_slice(value);
            Bytes::from(bytes)
        });
        RowData::new(self.modified.into(), value).with_expiry(self.expires_at)
    }

    /// Decodes a record without copying its value.
    ///
    /// # Errors
    /// Fails if the record was not written by the state machine.
    pub fn from_record(record: &RowData) -> Result<StoredValue, StoredValueError> {
        let modified = Revision::from_version(record.version)
            .ok_or(StoredValueError::NotARevision { version: record.version })?;
        let expires_at = record.expires_at;
        let Some(encoded) = &record.value else {
            return Ok(StoredValue { expires_at, ..StoredValue::written_at(modified, None) });
        };
        let mut value = encoded.clone();
        let header = value.try_get_u64_le();
        let header = header.map_err(|_| StoredValueError::TooShort { bytes: encoded.len() })?;
        let (kind, flag) = match header {
            FIELDS_FLAGS.. => (ValueKind::Fields, FIELDS_FLAGS),
            SET_FLAG.. => (ValueKind::InlineSet, SET_FLAG),
            COLLECTION_FLAG.. => (ValueKind::Collection, COLLECTION_FLAG),
            _ => (ValueKind::String, 0),
        };
        let created = Revision(header & !flag);
        if created > modified {
            return Err(StoredValueError::CreatedAfterModified { created, modified });
        }
        Ok(StoredValue { created, modified, value: Some(value), kind, expires_at })
    }
}

/// Builds the record of one of the state machine's internal rows, in the format of a
/// [`StoredValue`]. The value is the version byte of `format`, followed by the output of `write`.
pub(super) fn encode_internal_record(
    created: Revision,
    modified: Revision,
    format: Format,
    write: &dyn Fn(&mut Writer<'_>),
) -> RowData {
    let bytes = encode_to_vec(&|writer| {
        writer.write_fixed(created.0);
        writer.write_version(format.version);
        write(writer);
    });
    RowData::new(modified.into(), Some(bytes.into()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, Timestamp, Version};

    proptest! {
        #[test]
        fn stored_value_round_trips(
            created in 0..COLLECTION_FLAG,
            later in any::<u64>(),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..50)),
            kind in proptest::sample::select(&ValueKind::ALL[..]),
            expiry in proptest::option::of(any::<u64>().prop_map(Expiry)),
        ) {
            let modified = Revision(created.saturating_add(later));
            let created = if value.is_some() { Revision(created) } else { modified };
            let kind = if value.is_some() { kind } else { ValueKind::String };
            let value = value.map(Bytes::from);
            let stored = StoredValue { created, modified, value, kind, expires_at: expiry };
            prop_assert_eq!(StoredValue::from_record(&stored.to_record()), Ok(stored));
        }
    }

    #[test]
    fn encoding_of_plain_value_is_stable() {
        let created = Revision(3);
        let modified = Revision(5);
        let value = Some(Bytes::from_static(b"v"));
        let stored = StoredValue { created, modified, value, ..StoredValue::default() };
        let bytes = Bytes::from_static(&[3, 0, 0, 0, 0, 0, 0, 0, b'v']);
        assert_eq!(stored.to_record(), RowData::new(modified.into(), Some(bytes)));
    }

    #[test]
    fn revisions_stay_below_the_kind_bits() {
        let below = [COLLECTION_FLAG - 1, Timestamp::MAX_PLAUSIBLE.0];
        for timestamp in below.into_iter().chain([COLLECTION_FLAG, SET_FLAG, u64::MAX]) {
            let remaining = COLLECTION_FLAG - Revision(0).next(Timestamp(timestamp)).0;
            assert!(remaining > 1 << 58, "{timestamp:x}");
        }
    }

    #[test]
    fn value_expires_at_exact_millisecond() {
        let stored = |expiry| StoredValue {
            value: Some(Bytes::new()),
            expires_at: Some(Expiry(expiry)),
            ..StoredValue::default()
        };
        assert!(stored(7).is_live_at(6));
        assert!(!stored(7).is_live_at(7) && !stored(7).is_live_at(8));
        assert!(!StoredValue::default().is_live_at(0), "a tombstone is not live");
    }

    #[test]
    fn invalid_record_is_rejected_with_reason() {
        let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(0) };
        let with_value = |bytes: Vec<u8>| RowData::new(version, Some(bytes.into()));
        let foreign = RowData::new(Version { incarnation: Incarnation(3), ..version }, None);
        let cases = [
            (foreign.clone(), StoredValueError::NotARevision { version: foreign.version }),
            (with_value(vec![1, 2, 3]), StoredValueError::TooShort { bytes: 3 }),
            (
                with_value(vec![6, 0, 0, 0, 0, 0, 0, 0]),
                StoredValueError::CreatedAfterModified {
                    created: Revision(6),
                    modified: Revision(5),
                },
            ),
        ];
        for (record, error) in cases {
            assert_eq!(StoredValue::from_record(&record), Err(error));
        }
    }
}
