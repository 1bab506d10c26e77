//! The [`Wire`] trait, its implementations for basic types, and macros that implement it for
//! structs and enums. Each format is declared once, and the macros generate both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{ReplicaRejection, RequestId, SnapshotRejection};
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::verification::RowCondition;
use coterie_core::types::{
    ClientId, Epoch, Expiry, GroupId, Incarnation, Key, KeyspaceId, LogIndex, Lsn, Moment, NodeId,
    PartitionId, ReplicaId, Revision, Term, Timestamp,
};
use coterie_core::version::dvv::SiblingsDecodeError;

use crate::proto::Frame;

/// The size from which a value is passed in [`Frame::large_values`] instead of being copied into
/// the encoder's buffer. This constant is part of the wire format.
pub(super) const MIN_LARGE_VALUE_BYTES: usize = 4 << 10;

/// Maximum number of list items for which memory is allocated before they are decoded. The length
/// of a list comes from the peer, and may be wrong.
const MAX_PREALLOCATED_ITEMS: usize = 1024;

/// An error decoding a frame.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameDecodeError {
    /// The frame ends before or within a field, or a required field is absent.
    #[error("{field} is missing")]
    Missing {
        /// The name of the field.
        field: &'static str,
    },
    /// A number is out of range, or is not the tag of a known variant.
    #[error("{field} has unknown value {value}")]
    Unknown {
        /// The name of the field.
        field: &'static str,
        /// The value of the field.
        value: u64,
    },
    /// A field violates another rule of the format.
    #[error("{field} {problem}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// What is wrong with the field.
        problem: &'static str,
    },
    /// A Raft membership gives a role to a replica without naming its node.
    #[error("Membership.nodes does not contain {replica} from {field}")]
    UnlistedReplica {
        /// The name of the role's field.
        field: &'static str,
        /// The replica.
        replica: ReplicaId,
    },
    /// A causal context is malformed.
    #[error("CrdtUpdate.context {0}")]
    InvalidContext(SiblingsDecodeError),
    /// The frame contains data that belongs to no message.
    #[error("unexpected data after the last message")]
    TrailingData,
    /// A compressed frame would expand beyond the limit.
    #[error("Frame.compressed expands to {length} bytes, but the maximum is {max}")]
    DecompressedTooLarge {
        /// The declared size of the decompressed frame, in bytes.
        length: u64,
        /// The limit, in bytes.
        max: usize,
    },
    /// The frame contains a handshake message.
    #[error("unexpected Hello after the handshake")]
    UnexpectedHello,
}

pub(super) type Result<T, E = FrameDecodeError> = std::result::Result<T, E>;

/// A value that can be part of a peer message.
pub(super) trait Wire: Sized {
    fn write(&self, writer: &mut Writer);

    /// Reads a value. `field` is the field name to use in errors.
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self>;
}

/// The contents of a frame that is being encoded.
#[derive(Debug, Default)]
pub(super) struct Writer {
    pub(super) buffer: BytesMut,
    pub(super) large_values: Vec<Bytes>,
}

impl Writer {
    #[inline]
    pub(super) fn write_byte(&mut self, byte: u8) {
        self.buffer.extend_from_slice(&[byte]);
    }

    #[inline]
    pub(super) fn write_length(&mut self, length: usize) {
        (length as u64).write(self);
    }

    pub(super) fn write_list<'a, T: Wire + 'a>(
        &mut self,
        items: impl ExactSizeIterator<Item = &'a T>,
    ) {
        self.write_length(items.len());
        items.for_each(|item| item.write(self));
    }
}

/// The part of a frame that has not been decoded yet.
pub(super) struct Reader<'a> {
    /// The buffer that `remaining` is a part of.
    buffer: &'a Bytes,
    remaining: &'a [u8],
    large_values: slice::Iter<'a, Bytes>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(frame: &'a Frame) -> Reader<'a> {
        let buffer = &frame.messages;
        Reader { buffer, remaining: buffer, large_values: frame.large_values.iter() }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.remaining.is_empty() && self.large_values.as_slice().is_empty()
    }

    #[inline]
    pub(super) fn read_byte(&mut self, field: &'static str) -> Result<u8> {
        self.read_array::<1>(field).map(|[byte]| byte)
    }

    #[inline]
    fn read_array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N]> {
        let Some((array, remaining)) = self.remaining.split_first_chunk() else {
            return Err(FrameDecodeError::Missing { field });
        };
        self.remaining = remaining;
        Ok(*array)
    }

    #[inline]
    fn read_slice(&mut self, length: usize, field: &'static str) -> Result<&'a [u8]> {
        let Some((slice, remaining)) = self.remaining.split_at_checked(length) else {
            return Err(FrameDecodeError::Missing { field });
        };
        self.remaining = remaining;
        Ok(slice)
    }

    #[inline]
    fn read_length(&mut self, field: &'static str) -> Result<usize> {
        u32::read(self, field).map(|length| length as usize)
    }

    /// Reads the length of a list, and then each item with `read_item`.
    pub(super) fn read_list<T>(
        &mut self,
        field: &'static str,
        mut read_item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let length = self.read_length(field)?;
        let mut items = Vec::with_capacity(length.min(MAX_PREALLOCATED_ITEMS));
        for _ in 0..length {
            items.push(read_item(self)?);
        }
        Ok(items)
    }
}

/// Implements [`Wire`] for structs. All fields must be listed, and are encoded in the listed order.
macro_rules! wire_structs {
    ($($name:ident { $($field:ident),* })*) => {$(
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                let $name { $($field),* } = self;
                $(Wire::write($field, writer);)*
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self> {
                $(
                    let name = concat!(stringify!($name), ".", stringify!($field));
                    let $field = Wire::read(reader, name)?;
                )*
                Ok($name { $($field),* })
            }
        }
    )*};
}
pub(super) use wire_structs;

/// Implements [`Wire`] for an enum.
///
/// Each rule has the form `tag => (variant) fields;`. The variant is used both as a pattern and as
/// an expression, and `fields` lists its variables in the order in which they are encoded. A field
/// that is followed by `then function` is passed through that function after it is read, which may
/// change it or reject it.
macro_rules! wire_enum {
    ($name:ident {$(
        $tag:literal => ($($variant:tt)*) $($field:ident $(then $function:ident)?),*;
    )*}) => {
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                match self {$(
                    $($variant)* => {
                        writer.write_byte($tag);
                        $(Wire::write($field, writer);)*
                    }
                )*}
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
                match reader.read_byte(field)? {
                    $($tag => {
                        $(
                            let name = concat!(stringify!($name), ".", stringify!($field));
                            let $field = Wire::read(reader, name)?;
                            $(let $field = $function($field)?;)?
                        )*
                        Ok($($variant)*)
                    })*
                    tag => Err(FrameDecodeError::Unknown { field, value: u64::from(tag) }),
                }
            }
        }
    };
}
pub(super) use wire_enum;

wire_enum! { bool {
    0 => (false);
    1 => (true);
} }

/// A varint has 7 bits in each byte, least significant first. The top bit is set in all bytes
/// except the last.
impl Wire for u64 {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        let mut value = *self;
        while value >= 0x80 {
            writer.write_byte(value as u8 | 0x80);
            value >>= 7;
        }
        writer.write_byte(value as u8);
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let mut value = 0;
        let mut shift = 0;
        loop {
            let byte = reader.read_byte(field)?;
            if shift == 63 && byte > 1 {
                return Err(FrameDecodeError::Invalid { field, problem: "exceeds 64 bits" });
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
            shift += 7;
        }
    }
}

/// Implements [`Wire`] for unsigned integers that are encoded like a `u64`.
macro_rules! narrow_integers {
    ($($name:ident)*) => {$(
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                u64::from(*self).write(writer);
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
                let value = u64::read(reader, field)?;
                $name::try_from(value).map_err(|_| FrameDecodeError::Unknown { field, value })
            }
        }
    )*};
}

narrow_integers! { u8 u16 u32 }

impl Wire for i64 {
    fn write(&self, writer: &mut Writer) {
        writer.buffer.extend_from_slice(&self.to_le_bytes());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        reader.read_array(field).map(i64::from_le_bytes)
    }
}

/// Implements [`Wire`] for integer newtypes whose values are usually small, as varints.
macro_rules! varint_newtypes {
    ($($name:ident)*) => {$(
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                self.0.write(writer);
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
                Wire::read(reader, field).map($name)
            }
        }
    )*};
}

varint_newtypes! { Epoch KeyspaceId LogIndex Lsn Moment PartitionId ProcedureId ReplicaId Term }

/// Implements [`Wire`] for `u64` newtypes whose values are usually large, as 8 bytes.
macro_rules! fixed_newtypes {
    ($($name:ident)*) => {$(
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                writer.buffer.extend_from_slice(&self.0.to_le_bytes());
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
                reader.read_array(field).map(u64::from_le_bytes).map($name)
            }
        }
    )*};
}

fixed_newtypes! { ClientId Expiry Incarnation NodeId RequestId Revision Timestamp }

/// Implements [`Wire`] for fieldless enums. A variant is encoded as its discriminant.
macro_rules! fieldless_enums {
    ($($name:ident)*) => {$(
        impl Wire for $name {
            #[inline]
            fn write(&self, writer: &mut Writer) {
                writer.write_byte(*self as u8);
            }

            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
                let tag = reader.read_byte(field)?;
                let known = $name::ALL.into_iter().find(|variant| *variant as u8 == tag);
                known.ok_or(FrameDecodeError::Unknown { field, value: u64::from(tag) })
            }
        }
    )*};
}

fieldless_enums! { TrafficClass ReplicaRejection SnapshotRejection RowCondition }

impl Wire for GroupId {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        self.to_bits().write(writer);
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let value = u64::read(reader, field)?;
        GroupId::from_bits(value).ok_or(FrameDecodeError::Unknown { field, value })
    }
}

/// A `Duration` is encoded in whole microseconds, which is precise enough for timeouts.
impl Wire for Duration {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        u64::try_from(self.as_micros()).unwrap_or(u64::MAX).write(writer);
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        u64::read(reader, field).map(Duration::from_micros)
    }
}

impl Wire for Key {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        writer.write_length(self.as_bytes().len());
        writer.buffer.extend_from_slice(self.as_bytes());
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let length = reader.read_length(field)?;
        reader.read_slice(length, field).map(Key::new)
    }
}

impl Wire for Bytes {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        writer.write_length(self.len());
        if self.len() < MIN_LARGE_VALUE_BYTES {
            writer.buffer.extend_from_slice(self);
        } else {
            writer.large_values.push(self.clone());
        }
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let length = reader.read_length(field)?;
        if length < MIN_LARGE_VALUE_BYTES {
            let slice = reader.read_slice(length, field)?;
            return Ok(reader.buffer.slice_ref(slice));
        }
        let value = reader.large_values.next().filter(|value| value.len() == length);
        value.cloned().ok_or(FrameDecodeError::Missing { field })
    }
}

impl Wire for () {
    fn write(&self, _: &mut Writer) {}

    fn read(_: &mut Reader<'_>, _: &'static str) -> Result<Self> {
        Ok(())
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
        self.1.write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        Ok((A::read(reader, field)?, B::read(reader, field)?))
    }
}

impl<T: Wire> Wire for Option<T> {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        self.is_some().write(writer);
        if let Some(value) = self {
            value.write(writer);
        }
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let is_some = bool::read(reader, field)?;
        if is_some { T::read(reader, field).map(Some) } else { Ok(None) }
    }
}

impl<T: Wire, E: Wire> Wire for Result<T, E> {
    #[inline]
    fn write(&self, writer: &mut Writer) {
        self.is_err().write(writer);
        match self {
            Ok(value) => value.write(writer),
            Err(error) => error.write(writer),
        }
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let is_err = bool::read(reader, field)?;
        if is_err { E::read(reader, field).map(Err) } else { T::read(reader, field).map(Ok) }
    }
}

impl<T: Wire> Wire for Box<T> {
    fn write(&self, writer: &mut Writer) {
        T::write(self, writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        T::read(reader, field).map(Box::new)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn write(&self, writer: &mut Writer) {
        writer.write_list(self.iter());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        reader.read_list(field, |reader| T::read(reader, field))
    }
}

impl<T: Wire + Ord> Wire for BTreeSet<T> {
    fn write(&self, writer: &mut Writer) {
        writer.write_list(self.iter());
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let items = BTreeMap::<T, ()>::read(reader, field)?;
        Ok(items.into_keys().collect())
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn write(&self, writer: &mut Writer) {
        writer.write_length(self.len());
        for (key, value) in self {
            key.write(writer);
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self> {
        let mut map = BTreeMap::new();
        for _ in 0..reader.read_length(field)? {
            if map.insert(K::read(reader, field)?, V::read(reader, field)?).is_some() {
                return Err(FrameDecodeError::Invalid { field, problem: "contains a duplicate" });
            }
        }
        Ok(map)
    }
}
