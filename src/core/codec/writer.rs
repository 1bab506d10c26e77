//! The [`Writer`] that encoders use.

use bytes::{Bytes, BytesMut};

use crate::codec::Codec;

/// The minimum size in bytes of a value that [`Writer::with_large_values`] passes by reference
/// instead of copying. This constant is part of the peer protocol.
pub const MIN_LARGE_VALUE_BYTES: usize = 4 << 10;

/// Appends encoded values to a buffer, or measures their encoded length.
///
/// The type is not generic over its destination, so that each encoder is compiled only once.
#[derive(Debug)]
pub struct Writer<'a> {
    sink: Sink<'a>,
    version: u8,
}

#[derive(Debug)]
enum Sink<'a> {
    Length(&'a mut usize),
    Buffer(&'a mut Vec<u8>),
    Split { buffer: &'a mut BytesMut, large_values: &'a mut Vec<Bytes> },
}

/// Returns the number of bytes that `write` produces, without copying or allocating.
pub fn encoded_len(write: &dyn Fn(&mut Writer<'_>)) -> usize {
    let mut length = 0;
    write(&mut Writer { sink: Sink::Length(&mut length), version: 1 });
    length
}

/// Returns the bytes that `write` writes, in a buffer without spare capacity. Calls `write` twice.
pub fn encode_to_vec(write: &dyn Fn(&mut Writer<'_>)) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(encoded_len(write));
    write(&mut Writer::new(&mut buffer));
    buffer
}

impl<'a> Writer<'a> {
    /// Creates a writer that appends to `buffer`.
    pub fn new(buffer: &'a mut Vec<u8>) -> Writer<'a> {
        Writer { sink: Sink::Buffer(buffer), version: 1 }
    }

    /// Creates a writer that appends to `buffer`, but does not copy large values. Each [`Bytes`] of
    /// at least [`MIN_LARGE_VALUE_BYTES`] is pushed to `large_values` instead.
    pub fn with_large_values(
        buffer: &'a mut BytesMut,
        large_values: &'a mut Vec<Bytes>,
    ) -> Writer<'a> {
        Writer { sink: Sink::Split { buffer, large_values }, version: 1 }
    }

    /// Returns the version of the enclosing [`Format`](crate::codec::Format), or 1 outside of one.
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Writes a version byte, which applies to the rest of the output.
    pub(crate) fn write_version(&mut self, version: u8) {
        self.version = version;
        self.write_byte(version);
    }

    /// Writes bytes without a length prefix.
    // Inlining gives the copies in `write_byte` and `write_fixed` a constant size.
    #[inline(always)]
    pub fn write_raw(&mut self, bytes: &[u8]) {
        match &mut self.sink {
            Sink::Length(length) => **length += bytes.len(),
            Sink::Buffer(buffer) => buffer.extend_from_slice(bytes),
            Sink::Split { buffer, .. } => buffer.extend_from_slice(bytes),
        }
    }

    /// Writes one byte, such as a tag.
    pub fn write_byte(&mut self, byte: u8) {
        self.write_raw(&[byte]);
    }

    /// Writes a fixed-width 8-byte integer.
    pub fn write_fixed(&mut self, value: u64) {
        self.write_raw(&value.to_le_bytes());
    }

    /// Writes a varint: 7 bits per byte, least significant first. The top bit is set in all bytes
    /// except the last.
    pub(super) fn write_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.write_raw(&[value as u8 | 0x80]);
            value >>= 7;
        }
        self.write_raw(&[value as u8]);
    }

    /// Writes the length of a list or a byte string.
    #[inline]
    pub fn write_length(&mut self, length: usize) {
        self.write_varint(length as u64);
    }

    /// Writes a length-prefixed byte string.
    pub fn write_slice(&mut self, bytes: &[u8]) {
        self.write_length(bytes.len());
        self.write_raw(bytes);
    }

    pub(super) fn write_bytes(&mut self, bytes: &Bytes) {
        self.write_length(bytes.len());
        match &mut self.sink {
            Sink::Split { large_values, .. } if bytes.len() >= MIN_LARGE_VALUE_BYTES => {
                large_values.push(bytes.clone());
            }
            _ => self.write_raw(bytes),
        }
    }

    /// Writes a slice with the same encoding as a `Vec`.
    pub fn write_list<T: Codec>(&mut self, items: &[T]) {
        self.write_length(items.len());
        for item in items {
            item.write(self);
        }
    }
}
