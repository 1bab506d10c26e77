//! The [`Reader`] that decoders use, and its limits on untrusted input.

use bytes::Bytes;

use crate::codec::{DecodeError, MIN_LARGE_VALUE_BYTES};

/// The maximum nesting depth of lists, maps and boxes.
///
/// Every recursive type contains one of these containers, so the limit bounds the stack usage of
/// all decoders. It is large enough for the most deeply nested reply of a Redis script.
pub const MAX_DEPTH: usize = 130;

/// The maximum number of list items for which memory is allocated before they are decoded. The
/// length of a list comes from the input, and may be wrong.
const MAX_PREALLOCATED_ITEMS: usize = 1024;

/// A cursor over encoded input.
///
/// Each read method takes the name of the field, for use in error messages, and returns a
/// [`DecodeError`] if the input is truncated or malformed.
#[derive(Debug)]
pub struct Reader<'a> {
    remaining: &'a [u8],
    /// The buffer that `remaining` is a part of, if decoded values may share it.
    shared: Option<&'a Bytes>,
    /// The unread large values, if the writer stored large values outside the buffer.
    large_values: Option<&'a [Bytes]>,
    pub(super) version: u8,
    depth: usize,
    /// The remaining memory budget for the items of lists, sets and maps, in bytes.
    free_item_bytes: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader that copies the values that it decodes.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader {
            remaining: bytes,
            shared: None,
            large_values: None,
            version: 1,
            depth: 0,
            free_item_bytes: usize::MAX,
        }
    }

    /// Creates a reader that decodes each [`Bytes`] as a slice of `buffer`. Such a slice keeps the
    /// whole buffer in memory, so code that retains one for long should copy it.
    pub fn sharing(buffer: &'a Bytes) -> Reader<'a> {
        Reader { shared: Some(buffer), ..Reader::new(buffer) }
    }

    /// Like [`Reader::sharing`], for the output of
    /// [`Writer::with_large_values`](crate::codec::Writer::with_large_values).
    pub fn with_large_values(buffer: &'a Bytes, large_values: &'a [Bytes]) -> Reader<'a> {
        Reader { large_values: Some(large_values), ..Reader::sharing(buffer) }
    }

    /// Limits the total memory of the decoded items of lists, sets and maps to `max_bytes`.
    ///
    /// Limiting the input size is not enough, because a decoded item can be a hundred times larger
    /// than its encoding.
    #[must_use]
    pub fn with_max_item_bytes(self, max_bytes: usize) -> Reader<'a> {
        Reader { free_item_bytes: max_bytes, ..self }
    }

    /// Returns the version of the enclosing [`Format`](crate::codec::Format), or 1 outside of one.
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Finishes decoding.
    ///
    /// # Errors
    /// Fails if any input is left unread.
    pub fn finish(self) -> Result<(), DecodeError> {
        let large_values = self.large_values.unwrap_or_default();
        if self.remaining.is_empty() && large_values.is_empty() {
            return Ok(());
        }
        let bytes = self.remaining.len() + large_values.iter().map(Bytes::len).sum::<usize>();
        Err(DecodeError::TrailingBytes { bytes })
    }

    /// Returns the number of bytes of the buffer that have not been read.
    pub(crate) fn remaining_len(&self) -> usize {
        self.remaining.len()
    }

    /// Reads one byte, such as a tag.
    #[inline]
    pub fn read_byte(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        self.read_array::<1>(field).map(|[byte]| byte)
    }

    /// Reads a fixed-width 8-byte integer.
    #[inline]
    pub fn read_fixed(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        self.read_array(field).map(u64::from_le_bytes)
    }

    #[inline]
    pub(super) fn read_array<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        let Some((array, remaining)) = self.remaining.split_first_chunk() else {
            return Err(DecodeError::Missing { field });
        };
        self.remaining = remaining;
        Ok(*array)
    }

    /// Reads a varint. Only the shortest form of a number is accepted.
    pub(super) fn read_varint(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let mut value = 0;
        let mut shift = 0;
        loop {
            let byte = self.read_byte(field)?;
            if shift == 63 && byte > 1 {
                return Err(DecodeError::Invalid { field, problem: "exceeds 64 bits" });
            }
            if shift > 0 && byte == 0 {
                return Err(DecodeError::Invalid { field, problem: "has superfluous bytes" });
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
            shift += 7;
        }
    }

    /// Reads the length of a list or a byte string. The caller must not trust the length.
    pub fn read_length(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let value = self.read_varint(field)?;
        usize::try_from(value).map_err(|_| DecodeError::Unknown { field, value })
    }

    /// Reads a length-prefixed byte string without copying it.
    pub fn read_slice(&mut self, field: &'static str) -> Result<&'a [u8], DecodeError> {
        let length = self.read_length(field)?;
        self.read_raw(length, field)
    }

    fn read_raw(&mut self, length: usize, field: &'static str) -> Result<&'a [u8], DecodeError> {
        let Some((slice, remaining)) = self.remaining.split_at_checked(length) else {
            return Err(DecodeError::Missing { field });
        };
        self.remaining = remaining;
        Ok(slice)
    }

    pub(super) fn read_bytes(&mut self, field: &'static str) -> Result<Bytes, DecodeError> {
        let length = self.read_length(field)?;
        if let Some(large_values) = self.large_values
            && length >= MIN_LARGE_VALUE_BYTES
        {
            let next = large_values.split_first().filter(|(value, _)| value.len() == length);
            let (value, rest) = next.ok_or(DecodeError::Missing { field })?;
            self.large_values = Some(rest);
            return Ok(value.clone());
        }
        let slice = self.read_raw(length, field)?;
        Ok(match self.shared {
            Some(buffer) => buffer.slice_ref(slice),
            None => Bytes::copy_from_slice(slice),
        })
    }

    /// Reads the length of a list, and then each item with `read_item`.
    pub fn read_list<T>(
        &mut self,
        field: &'static str,
        mut read_item: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let length = self.read_item_count::<T>(field)?;
        let mut items = Vec::with_capacity(self.safe_capacity(length));
        self.descend(field)?;
        for _ in 0..length {
            items.push(read_item(self)?);
        }
        self.ascend();
        Ok(items)
    }

    /// Reads the length of a list, set or map, and charges its items to the memory limit.
    pub(super) fn read_item_count<T>(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let length = self.read_length(field)?;
        // A length beyond the end of the input is reported when the items are read.
        let bytes = length.min(self.remaining.len()).saturating_mul(size_of::<T>());
        let problem = "has more items than fit in the memory limit";
        let free_bytes = self.free_item_bytes.checked_sub(bytes);
        self.free_item_bytes = free_bytes.ok_or(DecodeError::Invalid { field, problem })?;
        Ok(length)
    }

    /// Returns the capacity to preallocate for a list with the declared `length`.
    pub(super) fn safe_capacity(&self, length: usize) -> usize {
        length.min(self.remaining.len()).min(MAX_PREALLOCATED_ITEMS)
    }

    /// Increments the nesting depth before a container is decoded.
    pub(super) fn descend(&mut self, field: &'static str) -> Result<(), DecodeError> {
        if self.depth == MAX_DEPTH {
            return Err(DecodeError::Invalid { field, problem: "is nested too deeply" });
        }
        self.depth += 1;
        Ok(())
    }

    /// Decrements the nesting depth. This is unnecessary after an error, because decoding stops.
    pub(super) fn ascend(&mut self) {
        self.depth -= 1;
    }
}
