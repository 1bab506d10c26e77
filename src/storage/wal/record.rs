//! WAL records and their encoding.
//!
//! A row record contains the row that resulted from a write, never a conditional operation, so
//! replaying it is idempotent. Raft group records must be replayed in order. A record is a kind
//! byte followed by a kind-specific body with little-endian integers. The enclosing frame provides
//! the checksum.

use bytes::Buf;
use coterie_core::types::{
    Expiry, Incarnation, Key, KeyspaceId, Lsn, PartitionId, Record, Row, Timestamp, Version,
};

use crate::wal::encoding::{
    ByteSink, RecordDecodeError, encoded_len, put_bytes, put_count, take_bytes, take_list,
};
use crate::wal::group_record::GroupRecord;

/// A record in the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalRecord {
    /// Stores a row, unless the replica has a newer version of the key.
    Row(Row),
    /// Drops a keyspace and all its rows. Its ID is never reused.
    DropKeyspace(KeyspaceId),
    /// Deletes the rows of a partition that were written before this record. It is used when the
    /// partition has moved to other nodes.
    DropPartition(KeyspaceId, PartitionId),
    /// The rows produced by applied Raft commands. They are stored atomically.
    Rows(Vec<(PartitionId, Row)>),
    /// A change to a replica's persistent Raft state.
    Group(GroupRecord),
}

/// A borrowed [`WalRecord`]. It lets a commit encode records from wherever their owners keep them,
/// without first moving or cloning them into one list.
#[derive(Clone, Copy, Debug)]
pub enum WalRecordRef<'a> {
    /// A row that is written as [`WalRecord::Row`].
    Row(&'a Row),
    /// A record of any kind.
    Record(&'a WalRecord),
}

impl<'a> From<&'a WalRecord> for WalRecordRef<'a> {
    fn from(record: &'a WalRecord) -> Self {
        WalRecordRef::Record(record)
    }
}

impl WalRecordRef<'_> {
    /// Returns the size of the encoded record in bytes.
    pub(super) fn encoded_len(self) -> usize {
        encoded_len(|out| self.encode(out))
    }

    pub(super) fn encode(self, out: &mut impl ByteSink) {
        match self {
            WalRecordRef::Row(row) => encode_row_record(row, out),
            WalRecordRef::Record(record) => record.encode(out),
        }
    }
}

/// The kind bytes that identify WAL records. A value must never be reused for a different kind, and
/// 16 to 31 are reserved for [`GroupRecord`].
const KIND_ROW: u8 = 1;
const KIND_DROP_KEYSPACE: u8 = 2;
const KIND_ROWS: u8 = 3;
const KIND_DROP_PARTITION: u8 = 4;

/// Bit flags for the optional fields of an encoded row. Each flag marks a field as present. The
/// fields follow the key: first the expiry, then the value. A row without a value is a tombstone.
const TAG_VALUE: u8 = 1;
const TAG_EXPIRY: u8 = 2;

impl WalRecord {
    /// Returns whether this record, at `lsn`, must be replayed when the engine has applied the WAL
    /// up to `applied`.
    ///
    /// Raft group records must always be replayed, because the engine stores only rows and not Raft
    /// logs.
    pub(crate) fn needs_replay(&self, applied: Lsn, lsn: Lsn) -> bool {
        lsn > applied || matches!(self, WalRecord::Group(_))
    }

    /// Returns the size of the encoded record in bytes.
    #[cfg(test)]
    pub(super) fn encoded_len(&self) -> usize {
        WalRecordRef::from(self).encoded_len()
    }

    pub(crate) fn encode(&self, out: &mut impl ByteSink) {
        match self {
            WalRecord::Row(row) => encode_row_record(row, out),
            WalRecord::DropKeyspace(keyspace) => {
                out.put(&[KIND_DROP_KEYSPACE]);
                out.put(&keyspace.0.to_le_bytes());
            }
            WalRecord::DropPartition(keyspace, partition) => {
                out.put(&[KIND_DROP_PARTITION]);
                out.put(&keyspace.0.to_le_bytes());
                out.put(&partition.0.to_le_bytes());
            }
            WalRecord::Rows(rows) => {
                out.put(&[KIND_ROWS]);
                put_count(rows.len(), out);
                for (partition, row) in rows {
                    out.put(&partition.0.to_le_bytes());
                    encode_row(row, out);
                }
            }
            WalRecord::Group(record) => record.encode(out),
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Result<WalRecord, RecordDecodeError> {
        match bytes.try_get_u8()? {
            KIND_ROW => decode_row(bytes).map(WalRecord::Row),
            KIND_DROP_KEYSPACE => Ok(WalRecord::DropKeyspace(KeyspaceId(bytes.try_get_u32_le()?))),
            KIND_DROP_PARTITION => {
                let keyspace = KeyspaceId(bytes.try_get_u32_le()?);
                Ok(WalRecord::DropPartition(keyspace, PartitionId(bytes.try_get_u16_le()?)))
            }
            KIND_ROWS => {
                let row = |bytes: &mut &[u8]| {
                    Ok((PartitionId(bytes.try_get_u16_le()?), decode_row(bytes)?))
                };
                take_list(bytes, row).map(WalRecord::Rows)
            }
            kind => GroupRecord::decode(kind, bytes).map(WalRecord::Group),
        }
    }
}

fn encode_row_record(row: &Row, out: &mut impl ByteSink) {
    out.put(&[KIND_ROW]);
    encode_row(row, out);
}

/// Encodes a row. The hint log uses the same encoding.
pub(crate) fn encode_row(row: &Row, out: &mut impl ByteSink) {
    out.put(&row.keyspace.0.to_le_bytes());
    out.put(&row.record.version.timestamp.0.to_le_bytes());
    out.put(&row.record.version.incarnation.0.to_le_bytes());
    put_bytes(row.key.as_bytes(), out);
    let Record { value, expires_at, .. } = &row.record;
    let value_tag = value.as_ref().map_or(0, |_| TAG_VALUE);
    let expiry_tag = expires_at.map_or(0, |_| TAG_EXPIRY);
    out.put(&[value_tag | expiry_tag]);
    if let Some(Expiry(expiry)) = expires_at {
        out.put(&expiry.to_le_bytes());
    }
    if let Some(value) = value {
        put_bytes(value, out);
    }
}

pub(crate) fn decode_row(bytes: &mut &[u8]) -> Result<Row, RecordDecodeError> {
    let keyspace = KeyspaceId(bytes.try_get_u32_le()?);
    let version = Version {
        timestamp: Timestamp(bytes.try_get_u64_le()?),
        incarnation: Incarnation(bytes.try_get_u64_le()?),
    };
    let key = Key::from(take_bytes(bytes)?);
    let tag = bytes.try_get_u8()?;
    if tag & !(TAG_VALUE | TAG_EXPIRY) != 0 {
        return Err(RecordDecodeError::Malformed { reason: "a row has unknown flags" });
    }
    let expires_at = match tag & TAG_EXPIRY {
        0 => None,
        _ => Some(Expiry(bytes.try_get_u64_le()?)),
    };
    let value = match tag & TAG_VALUE {
        0 => None,
        _ => Some(take_bytes(bytes)?),
    };
    Ok(Row { keyspace, key, record: Record { version, value, expires_at } })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::wal::group_record::tests::any_group_record;

    fn any_row() -> impl Strategy<Value = Row> {
        let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..300));
        let key = proptest::collection::vec(any::<u8>(), 0..100);
        let expiry = proptest::option::of(any::<u64>().prop_map(Expiry));
        (any::<u32>(), any::<u64>(), any::<u64>(), key, value, expiry).prop_map(
            |(keyspace, timestamp, incarnation, key, value, expiry)| {
                let version = Version {
                    timestamp: Timestamp(timestamp),
                    incarnation: Incarnation(incarnation),
                };
                let record = Record::new(version, value.map(Bytes::from)).with_expiry(expiry);
                Row { keyspace: KeyspaceId(keyspace), key: Key::new(&key), record }
            },
        )
    }

    fn any_record() -> impl Strategy<Value = WalRecord> {
        let partitioned_row = (any::<u16>().prop_map(PartitionId), any_row());
        prop_oneof![
            4 => any_row().prop_map(WalRecord::Row),
            2 => proptest::collection::vec(partitioned_row, 0..4).prop_map(WalRecord::Rows),
            4 => any_group_record().prop_map(WalRecord::Group),
            1 => any::<u32>().prop_map(|id| WalRecord::DropKeyspace(KeyspaceId(id))),
        ]
    }

    proptest! {
        #[test]
        fn record_round_trips(record in any_record(), rest in any::<[u8; 3]>()) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            prop_assert_eq!(bytes.len(), record.encoded_len());
            bytes.extend_from_slice(&rest);
            let mut remaining = &bytes[..];
            prop_assert_eq!(WalRecord::decode(&mut remaining), Ok(record));
            prop_assert_eq!(remaining, &rest[..]);
        }

        #[test]
        fn truncated_record_is_malformed(
            record in any_record(),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            let cut = cut.index(bytes.len());
            let malformed = matches!(
                WalRecord::decode(&mut &bytes[..cut]),
                Err(RecordDecodeError::Malformed { .. })
            );
            prop_assert!(malformed);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = WalRecord::decode(&mut &bytes[..]);
        }
    }

    fn sample_row(expires_at: Option<Expiry>) -> Row {
        let version = Version { timestamp: Timestamp(2), incarnation: Incarnation(3) };
        let record = Record::new(version, Some(Bytes::from_static(b"v"))).with_expiry(expires_at);
        Row { keyspace: KeyspaceId(1), key: Key::from("k"), record }
    }

    #[test]
    fn encoding_of_row_without_expiry_is_stable() {
        let mut bytes = Vec::new();
        WalRecord::Row(sample_row(None)).encode(&mut bytes);
        let expected = [
            &[1, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0][..],
            &[1, 0, 0, 0, b'k', 1, 1, 0, 0, 0, b'v'],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn borrowed_row_is_decoded_as_row_record() {
        let row = sample_row(Some(Expiry(9)));
        let mut bytes = Vec::new();
        WalRecordRef::Row(&row).encode(&mut bytes);
        assert_eq!(bytes.len(), WalRecordRef::Row(&row).encoded_len());
        assert_eq!(WalRecord::decode(&mut &bytes[..]), Ok(WalRecord::Row(row)));
    }

    #[test]
    fn encoding_of_rows_with_expiry_is_stable() {
        let mut bytes = Vec::new();
        WalRecord::Rows(vec![(PartitionId(7), sample_row(Some(Expiry(9))))]).encode(&mut bytes);
        let expected = [
            &[3, 1, 0, 0, 0, 7, 0][..],
            &[1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, b'k', 3, 9, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, b'v'],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn unknown_record_kind_is_reported() {
        let decoded = WalRecord::decode(&mut &[32, 0, 0][..]);
        assert_eq!(decoded, Err(RecordDecodeError::UnknownKind { kind: 32 }));
    }
}
