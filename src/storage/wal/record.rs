//! WAL records and their encoding.
//!
//! A row record contains the row that resulted from a write, never a conditional operation, so
//! replaying it is idempotent. Raft group records must be replayed in order. A record is a kind
//! byte followed by its fields, in the encoding of [`coterie_core::codec`]. The enclosing frame
//! provides the checksum, and the format of the data directory covers the version.

use coterie_core::codec::{Codec, DecodeError, Reader, Writer, codec_enum, encoded_len};
use coterie_core::types::{Key, KeyspaceId, Lsn, PartitionId, Row, Timestamp};

use crate::wal::group_record::GroupRecord;
use crate::wal::patch::RowPatch;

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
    /// The rows produced by applied Raft commands, or those of a batch. They are stored atomically.
    Rows(Vec<(PartitionId, Row)>),
    /// A change to a replica's persistent Raft state.
    Group(GroupRecord),
    /// Deletes the reaped rows of a key, so that they do not supersede the older row that follows.
    DropKey {
        /// The keyspace of the key.
        keyspace: KeyspaceId,
        /// The partition of the key.
        partition: PartitionId,
        /// The key, which is absent at this point of the WAL.
        key: Key,
        /// The reap floor. Any row above it was written after this record.
        floor: Timestamp,
    },
    /// A [`WalRecord::Row`] in a shorter form, which only the WAL may choose. Readers get the row
    /// instead, unless they salvage a segment that has lost the patch's base.
    Patch(Box<RowPatch>),
}

codec_enum! { WalRecord {
    1 => (WalRecord::Row(row)) row;
    2 => (WalRecord::DropKeyspace(keyspace)) keyspace;
    3 => (WalRecord::Rows(rows)) rows;
    4 => (WalRecord::DropPartition(keyspace, partition)) keyspace, partition;
    5 => (WalRecord::Group(record)) record;
    6 => (WalRecord::DropKey { keyspace, partition, key, floor }) keyspace, partition, key, floor;
    7 => (WalRecord::Patch(patch)) patch;
} }

/// The tag of [`WalRecord::Row`].
const KIND_ROW: u8 = 1;

/// The tag of [`WalRecord::Patch`].
const KIND_PATCH: u8 = 7;

/// A borrowed [`WalRecord`]. It lets a commit encode records from wherever their owners keep them,
/// without first moving or cloning them into one list.
#[derive(Clone, Copy, Debug)]
pub enum WalRecordRef<'a> {
    /// A row that is written as [`WalRecord::Row`].
    Row(&'a Row),
    /// A row and its patch, which a commit writes instead if the active segment has its base.
    ChangedRow(&'a Row, &'a RowPatch),
    /// A patch that a commit has chosen, and that is written as [`WalRecord::Patch`].
    Patch(&'a RowPatch),
    /// A record of any kind.
    Record(&'a WalRecord),
}

impl<'a> From<&'a WalRecord> for WalRecordRef<'a> {
    fn from(record: &'a WalRecord) -> Self {
        WalRecordRef::Record(record)
    }
}

impl<'a> WalRecordRef<'a> {
    /// Returns the record's row if that can be the base of a patch.
    pub(super) fn large_row(self) -> Option<&'a Row> {
        match self {
            WalRecordRef::Row(row)
            | WalRecordRef::ChangedRow(row, _)
            | WalRecordRef::Record(WalRecord::Row(row)) => {
                RowPatch::is_possible_for(row).then_some(row)
            }
            WalRecordRef::Patch(_) | WalRecordRef::Record(_) => None,
        }
    }

    /// Returns the size of the encoded record in bytes.
    pub(super) fn encoded_len(self) -> usize {
        encoded_len(&|writer| self.write(writer))
    }

    pub(super) fn write(self, writer: &mut Writer<'_>) {
        match self {
            WalRecordRef::Row(row) | WalRecordRef::ChangedRow(row, _) => {
                writer.write_byte(KIND_ROW);
                row.write(writer);
            }
            WalRecordRef::Patch(patch) => {
                writer.write_byte(KIND_PATCH);
                patch.write(writer);
            }
            WalRecordRef::Record(record) => record.write(writer),
        }
    }
}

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

    /// Appends the encoded record to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.write(&mut Writer::new(out));
    }

    /// Decodes exactly one record from `bytes`. Fails if there are trailing bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<WalRecord, DecodeError> {
        let mut reader = Reader::new(bytes);
        let record = WalRecord::read_next(&mut reader)?;
        reader.finish()?;
        Ok(record)
    }

    /// Decodes the next record of a frame.
    pub(super) fn read_next(reader: &mut Reader<'_>) -> Result<WalRecord, DecodeError> {
        WalRecord::read(reader, "WalRecord")
    }

    /// Returns the unknown record kind if `error` indicates that a newer version wrote the record.
    pub(super) fn unknown_kind(error: DecodeError) -> Option<u8> {
        match error {
            DecodeError::Unknown { field: "WalRecord" | "GroupRecord.change", value } => {
                u8::try_from(value).ok()
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::types::{Expiry, Incarnation, Key, RowData, Timestamp, Version};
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
                let record = RowData::new(version, value.map(Bytes::from)).with_expiry(expiry);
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
            1 => any_row().prop_map(|Row { keyspace, key, record }| {
                let floor = record.version.timestamp;
                WalRecord::DropKey { keyspace, partition: PartitionId(7), key, floor }
            }),
        ]
    }

    proptest! {
        #[test]
        fn record_round_trips(record in any_record(), rest in any::<[u8; 3]>()) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            prop_assert_eq!(bytes.len(), record.encoded_len());
            bytes.extend_from_slice(&rest);
            let mut reader = Reader::new(&bytes);
            prop_assert_eq!(WalRecord::read_next(&mut reader), Ok(record));
            prop_assert_eq!(reader.finish(), Err(DecodeError::TrailingBytes { bytes: rest.len() }));
        }

        #[test]
        fn truncated_record_is_malformed(
            record in any_record(),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            let cut = cut.index(bytes.len());
            let malformed =
                matches!(WalRecord::decode(&bytes[..cut]), Err(DecodeError::Missing { .. }));
            prop_assert!(malformed);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = WalRecord::decode(&bytes);
        }
    }

    fn sample_row(expires_at: Option<Expiry>) -> Row {
        let version = Version { timestamp: Timestamp(2), incarnation: Incarnation(3) };
        let record = RowData::new(version, Some(Bytes::from_static(b"v"))).with_expiry(expires_at);
        Row { keyspace: KeyspaceId(1), key: Key::from("k"), record }
    }

    #[test]
    fn encoding_of_row_without_expiry_is_stable() {
        let mut bytes = Vec::new();
        WalRecord::Row(sample_row(None)).encode(&mut bytes);
        let expected = [
            &[1, 1, 1, b'k'][..],
            &[2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, b'v', 0],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn borrowed_row_is_decoded_as_row_record() {
        let row = sample_row(Some(Expiry(9)));
        let mut bytes = Vec::new();
        WalRecordRef::Row(&row).write(&mut Writer::new(&mut bytes));
        assert_eq!(bytes.len(), WalRecordRef::Row(&row).encoded_len());
        assert_eq!(WalRecord::decode(&bytes), Ok(WalRecord::Row(row)));
    }

    #[test]
    fn encoding_of_rows_with_expiry_is_stable() {
        let mut bytes = Vec::new();
        WalRecord::Rows(vec![(PartitionId(7), sample_row(Some(Expiry(9))))]).encode(&mut bytes);
        let expected = [
            &[3, 1, 7, 1, 1, b'k'][..],
            &[2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, b'v', 1, 9, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn encoding_of_row_with_expiry_version_is_stable() {
        let mut row = sample_row(None);
        row.record = row.record.with_changed_expiry(Some(Expiry(9)), Timestamp(4));
        let record = WalRecord::Row(row);
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert!(bytes.ends_with(&[b'v', 3, 9, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]));
        assert_eq!(WalRecord::decode(&bytes), Ok(record));
    }

    #[test]
    fn unknown_record_kind_is_reported() {
        let unknown_kind =
            |bytes: &[u8]| WalRecord::unknown_kind(WalRecord::decode(bytes).unwrap_err());
        assert_eq!(unknown_kind(&[32, 0, 0]), Some(32));
        assert_eq!(unknown_kind(&[5, 0, 1, 33]), Some(33), "a change to a Raft group");
        assert_eq!(unknown_kind(&[5, 0, 1, 2, 0, 34]), None, "a malformed vote");
    }
}
