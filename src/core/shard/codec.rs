//! The binary encoding of a Raft group's commands, replies and internal rows.
//!
//! Integers are little-endian, and every length is checked when decoding. Each format starts with a
//! version byte. To extend a format, add a new version or a new kind tag. Existing data then keeps
//! its encoding, and an older binary reports an error for the new data instead of misreading it.

use bytes::{Buf, BufMut, Bytes, TryGetError};

use crate::types::{Expiry, Key, KeyspaceId, Revision, Version};

/// An error from decoding a command, reply or internal row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("{what} has format version {version}, which this binary does not support")]
    UnknownVersion { what: &'static str, version: u8 },
    #[error("{what} has unknown kind {kind}")]
    UnknownKind { what: &'static str, kind: u8 },
    #[error("unexpected end of data")]
    UnexpectedEnd,
    #[error("{bytes} trailing bytes after the end of the data")]
    TrailingBytes { bytes: usize },
    /// All expected bytes are present, but their contents are invalid.
    #[error("{reason}")]
    Malformed { reason: &'static str },
}

/// The reason why a stored record (a key's versioned value) is not valid for a strong keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoredValueError {
    /// The record's version has a nonzero incarnation. Versions in strong keyspaces (revisions)
    /// always have incarnation 0, so the record is in the format of a quorum keyspace.
    #[error(
        "its version ({version}) is in the format of a quorum keyspace, not of a strong keyspace"
    )]
    NotARevision {
        /// The version found in the record.
        version: Version,
    },
    /// The record's value is shorter than its 8-byte header, which holds the creation revision.
    #[error("its value has {bytes} bytes, too few for the 8-byte creation revision")]
    TooShort {
        /// The length of the encoded value in bytes.
        bytes: usize,
    },
    /// The record violates the invariant that a key is created no later than its last modification.
    #[error("its creation revision ({created}) is after its modification revision ({modified})")]
    CreatedAfterModified {
        /// The creation revision, read from the value's header.
        created: Revision,
        /// The revision of the last modification, read from the record's version.
        modified: Revision,
    },
}

/// An error from reading one of the state machine's internal rows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    #[error(
        "cannot load {what}: the stored record has the unexpected key {key:?} in keyspace {}",
        keyspace.0
    )]
    UnexpectedKey { what: &'static str, keyspace: KeyspaceId, key: Key },
    #[error("cannot load {what}: the stored record is corrupt: {source}")]
    Record { what: &'static str, source: StoredValueError },
    #[error("cannot load {what}: the stored record cannot be decoded: {source}")]
    Value { what: &'static str, source: DecodeError },
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        DecodeError::UnexpectedEnd
    }
}

/// A cursor that decodes values from a byte slice.
pub(crate) struct Reader<'a> {
    remaining: &'a [u8],
    /// The buffer that is being decoded, if the decoded byte strings may share it.
    shared: Option<&'a Bytes>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Reader { remaining: bytes, shared: None }
    }

    /// Makes [`Reader::read_bytes`] return slices of `buffer`, which must contain the input.
    pub(crate) fn sharing(self, buffer: &'a Bytes) -> Self {
        Reader { shared: Some(buffer), ..self }
    }

    /// Creates a reader after checking that `bytes` starts with `version`. `what` names the data in
    /// errors.
    pub(crate) fn with_version_check(
        what: &'static str,
        version: u8,
        bytes: &'a [u8],
    ) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.read_u8()? {
            found if found == version => Ok(reader),
            found => Err(DecodeError::UnknownVersion { what, version: found }),
        }
    }

    pub(crate) fn read_u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.remaining.try_get_u8()?)
    }

    pub(crate) fn read_u32(&mut self) -> Result<u32, DecodeError> {
        Ok(self.remaining.try_get_u32_le()?)
    }

    pub(crate) fn read_u64(&mut self) -> Result<u64, DecodeError> {
        Ok(self.remaining.try_get_u64_le()?)
    }

    pub(super) fn read_i64(&mut self) -> Result<i64, DecodeError> {
        Ok(self.remaining.try_get_i64_le()?)
    }

    /// Reads an expiry time.
    pub(crate) fn read_expiry(&mut self) -> Result<Expiry, DecodeError> {
        self.read_u64().map(Expiry)
    }

    /// Reads a boolean, which must be 0 or 1.
    pub(super) fn read_flag(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.read_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            kind => Err(DecodeError::UnknownKind { what, kind }),
        }
    }

    /// Reads length-prefixed bytes without copying them.
    pub(crate) fn read_slice(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.read_u32()? as usize;
        self.read_exact(length)
    }

    /// Reads a length that [`put_varint`] wrote.
    pub(super) fn read_varint(&mut self) -> Result<usize, DecodeError> {
        let mut length = 0;
        for index in 0..MAX_VARINT_BYTES {
            let byte = self.read_u8()?;
            length |= usize::from(byte & 0x7f) << (7 * index);
            match byte {
                0 if index > 0 => break,
                0..0x80 => return Ok(length),
                _ => {}
            }
        }
        Err(DecodeError::Malformed { reason: "a length is too large or has superfluous bytes" })
    }

    /// Reads `length` bytes without copying them.
    pub(super) fn read_exact(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let (data, remaining) =
            self.remaining.split_at_checked(length).ok_or(DecodeError::UnexpectedEnd)?;
        self.remaining = remaining;
        Ok(data)
    }

    /// Reads length-prefixed bytes. By default they are copied, because a shared slice keeps the
    /// entire input buffer in memory.
    pub(crate) fn read_bytes(&mut self) -> Result<Bytes, DecodeError> {
        let data = self.read_slice()?;
        Ok(self.share_or_copy(data))
    }

    /// Converts a part of the input to `Bytes`. It is copied unless the reader shares its buffer.
    pub(super) fn share_or_copy(&self, data: &[u8]) -> Bytes {
        match self.shared {
            Some(buffer) => buffer.slice_ref(data),
            None => Bytes::copy_from_slice(data),
        }
    }

    /// Reads a set element, which must be UTF-8.
    pub(super) fn read_set_element(&mut self) -> Result<Bytes, DecodeError> {
        let element = self.read_bytes()?;
        let is_utf8 = std::str::from_utf8(&element).is_ok();
        let reason = "a set element is not valid UTF-8";
        is_utf8.then_some(element).ok_or(DecodeError::Malformed { reason })
    }

    /// Reads a presence flag, followed by the item if the flag is set.
    pub(crate) fn read_option<T>(
        &mut self,
        what: &'static str,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.read_flag(what)? { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads a count-prefixed list.
    pub(crate) fn read_list<T, L: FromIterator<T>>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<L, DecodeError> {
        let count = self.read_u32()? as usize;
        // Every item takes at least one byte. This check keeps a corrupt count from causing a huge
        // allocation.
        if count > self.remaining.len() {
            return Err(DecodeError::UnexpectedEnd);
        }
        (0..count).map(|_| read(self)).collect()
    }

    /// Ends decoding and returns the bytes that have not been read.
    pub(super) fn into_remaining(self) -> &'a [u8] {
        self.remaining
    }

    /// Ends decoding and returns the decoded `value`. Fails if any input bytes are left over.
    pub(crate) fn finish<T>(self, value: T) -> Result<T, DecodeError> {
        match self.remaining.len() {
            0 => Ok(value),
            bytes => Err(DecodeError::TrailingBytes { bytes }),
        }
    }
}

/// The size of an encoded length or item count.
pub(super) const COUNT_BYTES: usize = 4;

/// The maximum size of a varint. It allows lengths below 256 MiB, which no row reaches.
const MAX_VARINT_BYTES: usize = 4;

/// Returns the number of bytes that [`put_varint`] writes.
pub(super) fn varint_len(length: usize) -> usize {
    (length | 1).ilog2() as usize / 7 + 1
}

/// Writes a length in LEB128 format: seven bits per byte, starting with the lowest.
pub(super) fn put_varint(mut length: usize, out: &mut Vec<u8>) {
    while length >= 0x80 {
        out.put_u8(length as u8 | 0x80);
        length >>= 7;
    }
    out.put_u8(length as u8);
}

/// Returns the number of bytes that [`put_bytes`] writes.
pub(super) fn bytes_len(bytes: &Bytes) -> usize {
    COUNT_BYTES + bytes.len()
}

/// Writes length-prefixed bytes.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_count(bytes.len(), out);
    out.put_slice(bytes);
}

/// Writes a kind tag followed by length-prefixed bytes.
pub(super) fn put_tagged_bytes(kind: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.put_u8(kind);
    put_bytes(bytes, out);
}

/// Writes a presence flag, followed by the item if there is one.
pub(crate) fn put_option<T>(
    item: Option<&T>,
    out: &mut Vec<u8>,
    put: impl FnOnce(&T, &mut Vec<u8>),
) {
    out.put_u8(u8::from(item.is_some()));
    if let Some(item) = item {
        put(item, out);
    }
}

/// Writes a count-prefixed list.
pub(crate) fn put_list<T>(
    items: impl ExactSizeIterator<Item = T>,
    out: &mut Vec<u8>,
    mut put: impl FnMut(T, &mut Vec<u8>),
) {
    put_count(items.len(), out);
    for item in items {
        put(item, out);
    }
}

/// Writes a length or item count as a 32-bit integer.
pub(super) fn put_count(count: usize, out: &mut Vec<u8>) {
    let count = u32::try_from(count).expect("invariant: limits keep entries far below 4 GiB");
    out.put_u32_le(count);
}
