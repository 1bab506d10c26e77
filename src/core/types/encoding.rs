//! The binary encodings of the domain types.

use crate::codec::{
    Codec, DecodeError, Reader, Writer, codec_fixed_newtypes, codec_newtypes, codec_structs,
};
use crate::types::{
    ClientId, ClusterId, Epoch, Expiry, GroupId, Incarnation, Key, KeyspaceId, LogIndex, Lsn,
    Moment, NodeId, PartitionId, Record, ReplicaId, ReplicaPair, Revision, Row, SmallBytes, Term,
    Timestamp, Version,
};

codec_newtypes! { Epoch Key KeyspaceId LogIndex Lsn Moment PartitionId ReplicaId Term }

codec_fixed_newtypes! { ClientId ClusterId Expiry Incarnation NodeId Revision Timestamp }

codec_structs! {
    Version { timestamp, incarnation }
    Record { version, value, expires_at }
    Row { keyspace, key, record }
    ReplicaPair { keyspace, partition, peer }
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
