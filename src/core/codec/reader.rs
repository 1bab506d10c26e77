//! The input of a decoder, and the limits that protect the decoder from it.

use bytes::Bytes;

use crate::codec::{DecodeError, MIN_LARGE_VALUE_BYTES};

/// The maximum nesting of lists, maps and boxes. Every recursive type contains one of them, so this
/// bounds the stack of all decoders. It fits the deepest reply of a Redis script.
pub const MAX_DEPTH: usize = 130;

/// The maximum number of list items for which memory is allocated before they are decoded. The
/// length of a list comes from the input, and may be wrong.
const MAX_PREALLOCATED_ITEMS: usize = 1024;

/// The part of an input that has not been decoded yet.
///
/// Each method that reads takes the name of the field, for use in errors.
#[derive(Debug)]
pub struct Reader<'a> {
    remaining: &'a [u8],
    /// The buffer that `remaining` is a part of, if decoded values may share it.
    shared: Option<&'a Bytes>,
    /// The large values that have not been read, if the writer kept them apart.
    large_values: Option<&'a [Bytes]>,
    depth: usize,
    /// The memory that the items of the remaining lists, sets and maps may occupy.
    free_item_bytes: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader that copies the values that it decodes.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader {
            remaining: bytes,
            shared: None,
            large_values: None,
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

    /// Limits the memory of all decoded list items. An item can take a hundred times its encoded
    /// size.
    #[must_use]
    pub fn with_max_item_bytes(self, max_bytes: usize) -> Reader<'a> {
        Reader { free_item_bytes: max_bytes, ..self }
    }

    /// Ends decoding.
    ///
    /// # Errors
    /// Fails if a part of the input has not been read.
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

    /// Reads a number of 8 bytes.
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

    /// Reads the length of a list or a byte string. It must not be trusted.
    pub fn read_length(&mut self, field: &'static str) -> Result<usize, DecodeError> {
        let value = self.read_varint(field)?;
        usize::try_from(value).map_err(|_| DecodeError::Unknown { field, value })
    }

    /// Reads a length and that many bytes, without copying them.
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

    /// Returns how many items to allocate for a list that claims to have `length` items.
    pub(super) fn safe_capacity(&self, length: usize) -> usize {
        length.min(self.remaining.len()).min(MAX_PREALLOCATED_ITEMS)
    }

    /// Enters a container.
    pub(super) fn descend(&mut self, field: &'static str) -> Result<(), DecodeError> {
        if self.depth == MAX_DEPTH {
            return Err(DecodeError::Invalid { field, problem: "is nested too deeply" });
        }
        self.depth += 1;
        Ok(())
    }

    /// Leaves a container. This is unnecessary after an error, which ends decoding.
    pub(super) fn ascend(&mut self) {
        self.depth -= 1;
    }
}
