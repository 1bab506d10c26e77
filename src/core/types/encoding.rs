//! The binary encodings of the domain types.

use crate::codec::{
    Codec, DecodeError, Reader, Writer, codec_fixed_newtypes, codec_newtypes, codec_structs,
};
use crate::types::{
    ClientId, ClusterId, Epoch, Expiry, GroupId, Incarnation, Key, KeyspaceId, LogIndex, Lsn,
    Moment, NodeId, PartitionId, ReplicaId, ReplicaPair, Revision, Row, RowData, RowVersion,
    SmallBytes, Term, Timestamp, Version, WriteRows,
};

codec_newtypes! { Epoch Key KeyspaceId LogIndex Lsn Moment PartitionId ReplicaId Term }

codec_fixed_newtypes! { ClientId ClusterId Expiry Incarnation NodeId Revision Timestamp }

codec_structs! {
    Version { timestamp, incarnation }
    Row { keyspace, key, record }
    WriteRows { first, rest }
    ReplicaPair { keyspace, partition, peer }
}

/// A bit of the byte that precedes a record's optional fields: the record has an expiry.
const HAS_EXPIRY: u8 = 1;
/// A bit of the same byte: the record has an expiry version.
const HAS_EXPIRY_VERSION: u8 = 2;

impl Codec for RowData {
    fn write(&self, writer: &mut Writer<'_>) {
        self.version.write(writer);
        self.value.write(writer);
        let expiry_flag = if self.expires_at.is_some() { HAS_EXPIRY } else { 0 };
        let version_flag = if self.has_expiry_version() { HAS_EXPIRY_VERSION } else { 0 };
        writer.write_byte(expiry_flag | version_flag);
        if let Some(expiry) = self.expires_at {
            expiry.write(writer);
        }
        if self.has_expiry_version() {
            self.expiry_version.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let version = Version::read(reader, "RowData.version")?;
        let mut record = RowData::new(version, Codec::read(reader, "RowData.value")?);
        let field = "RowData.expires_at";
        let flags = reader.read_byte(field)?;
        if flags & !(HAS_EXPIRY | HAS_EXPIRY_VERSION) != 0 {
            return Err(DecodeError::Unknown { field, value: flags.into() });
        }
        if flags & HAS_EXPIRY != 0 {
            record.expires_at = Some(Expiry::read(reader, field)?);
        }
        if flags & HAS_EXPIRY_VERSION != 0 {
            record.expiry_version = read_expiry_version(reader, "RowData.expiry_version")?;
        }
        Ok(record)
    }
}

impl Codec for RowVersion {
    fn write(&self, writer: &mut Writer<'_>) {
        self.version.write(writer);
        let change = self.expiry_change();
        change.is_some().write(writer);
        if let Some((expiry_version, expiry)) = change {
            expiry_version.write(writer);
            expiry.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let mut row = RowVersion::from(Version::read(reader, field)?);
        let field = "RowVersion.expiry_version";
        if bool::read(reader, field)? {
            row.expiry_version = read_expiry_version(reader, field)?;
            row.changed_expiry = Expiry::read(reader, "RowVersion.changed_expiry")?;
        }
        Ok(row)
    }
}

/// Reads an expiry version that is marked as present, and so cannot be zero.
fn read_expiry_version(
    reader: &mut Reader<'_>,
    field: &'static str,
) -> Result<Timestamp, DecodeError> {
    match Timestamp::read(reader, field)? {
        Timestamp(0) => Err(DecodeError::Unknown { field, value: 0 }),
        timestamp => Ok(timestamp),
    }
}

impl Codec for GroupId {
    fn write(&self, writer: &mut Writer<'_>) {
        self.to_bits().write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let value = u64::read(reader, field)?;
        GroupId::from_bits(value).ok_or(DecodeError::Unknown { field, value })
    }
}

impl Codec for SmallBytes {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_slice(self);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        reader.read_slice(field).map(SmallBytes::new)
    }
}
