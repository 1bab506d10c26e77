//! The canonical encoding of rows, and the parts that it shares with contexts, updates and deltas.
//!
//! A row is encoded as follows, with all integers big-endian:
//!
//! * the format version (1 byte) and the row's height (2 bytes)
//! * the number of writers (4 bytes), then for each its incarnation, its first timestamp and its
//!   latest timestamp (8 bytes each)
//! * the number of entries (4 bytes), then for each a tag (1 byte), the field's name and the
//!   generation (16 bytes) if they differ from those of the previous entry, the dot and the payload
//!
//! A dot is the index of its writer in the clock (4 bytes) and a timestamp (8 bytes). Names, values
//! and elements are prefixed with their length (4 bytes). Writers and entries are sorted and
//! unique. The decoder accepts no other encoding of a row, so equal rows have equal hashes.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::entries::Entries;
use super::{CrdtRow, Dot, Entry, Generation, Offset, Payload, TtlEntry, VersionVector, Writer};
use crate::types::{Expiry, Incarnation, Timestamp};

/// The format version of rows, contexts, updates and deltas.
pub(in crate::version) const FORMAT_VERSION: u8 = 1;

/// The size of a row's format version and height.
pub(super) const ROW_HEADER_BYTES: usize = 3;

/// The size of an entry's dot.
pub(super) const DOT_BYTES: usize = 12;

pub(super) const VALUE_TAG: u8 = 0;
const ELEMENT_TAG: u8 = 1;
const SUBTOTAL_TAG: u8 = 2;
const OFFSET_TAG: u8 = 3;
const SETTLED_OFFSET_TAG: u8 = 4;
const CREATED_TAG: u8 = 5;
const INHERITED_TTL_TAG: u8 = 6;
const REQUESTED_TTL_TAG: u8 = 7;
const EXPIRED_TAG: u8 = 8;
/// Set in the tag of an entry whose generation differs from that of the previous entry.
const NEW_GENERATION_FLAG: u8 = 0x40;
/// Set in the tag of the first entry of each named field.
const NEW_FIELD_FLAG: u8 = 0x80;

/// An error from decoding a row, a context, an update or a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CrdtDecodeError {
    /// The input is not a valid encoding.
    #[error("invalid encoding; pass the context unchanged from an earlier response for this key")]
    Malformed,
    /// The input has an unsupported format version.
    #[error(
        "unsupported format version {0} (expected {FORMAT_VERSION}); read the key again to get a \
         new context"
    )]
    Version(u8),
    /// The checksum does not match: the context belongs to another key or was modified.
    #[error("issued for another key or keyspace; use a context returned for this key")]
    OtherKey,
}

impl From<TryGetError> for CrdtDecodeError {
    fn from(_: TryGetError) -> Self {
        CrdtDecodeError::Malformed
    }
}

/// The writers of a clock in order, so that each can be encoded as its index.
pub(in crate::version) struct WriterTable(Vec<Writer>);

impl WriterTable {
    pub(in crate::version) fn new(clock: &VersionVector) -> WriterTable {
        WriterTable(clock.0.keys().copied().collect())
    }

    pub(in crate::version) fn put(&self, out: &mut Vec<u8>, writer: Writer) {
        let index = self.0.partition_point(|other| *other < writer);
        debug_assert_eq!(self.0.get(index), Some(&writer), "invariant: the clock has every writer");
        put_count(out, index);
    }

    pub(in crate::version) fn take(&self, bytes: &mut impl Buf) -> Result<Writer, CrdtDecodeError> {
        self.0.get(bytes.try_get_u32()? as usize).copied().ok_or(CrdtDecodeError::Malformed)
    }
}

pub(super) fn encode_row(row: &CrdtRow) -> Bytes {
    let start_bytes =
        ROW_HEADER_BYTES + 2 * size_of::<u32>() + row.clock.0.len() * size_of::<Dot>();
    let mut out = Vec::with_capacity(start_bytes + estimate_entries_bytes(row.entries.iter()));
    put_row_start(&mut out, row);
    put_entries(&mut out, &row.entries, &row.clock);
    finish_row(out)
}

/// Encodes the part of a row that precedes its entries.
pub(super) fn put_row_start(out: &mut Vec<u8>, row: &CrdtRow) {
    out.put_u8(FORMAT_VERSION);
    out.put_u16(row.height);
    put_clock(out, &row.clock);
}

/// Frees the spare capacity. The row may stay in a memtable, which is charged only for its length.
pub(super) fn finish_row(out: Vec<u8>) -> Bytes {
    Bytes::from(out.into_boxed_slice())
}

/// Returns about the encoded size of sorted entries. A large buffer that grows step by step would be
/// copied each time, to pages that the OS must clear first.
pub(super) fn estimate_entries_bytes<'a>(entries: impl Iterator<Item = &'a Entry>) -> usize {
    // The tag, the dot and two lengths.
    const ENTRY_BYTES: usize = 1 + DOT_BYTES + 2 * size_of::<u32>();
    let mut bytes = 0;
    let mut previous: Option<&Entry> = None;
    for entry in entries {
        bytes += ENTRY_BYTES + entry.content_bytes();
        if previous.is_none_or(|previous| previous.field != entry.field) {
            bytes += entry.field.len();
        }
        if previous.is_none_or(|previous| previous.generation != entry.generation) {
            bytes += size_of::<Generation>();
        }
        if matches!(entry.payload, Payload::Offset(_)) {
            bytes += size_of::<Offset>();
        }
        previous = Some(entry);
    }
    bytes
}

pub(super) fn decode_row(mut bytes: Bytes) -> Result<CrdtRow, CrdtDecodeError> {
    let mut row = take_row_start(&mut bytes)?;
    row.entries = take_entries(&mut bytes, &row.clock)?.into();
    require(bytes.is_empty())?;
    Ok(row)
}

/// Decodes the part of a row that precedes its entries.
pub(super) fn take_row_start(bytes: &mut Bytes) -> Result<CrdtRow, CrdtDecodeError> {
    take_format_version(bytes)?;
    let height = bytes.try_get_u16()?;
    Ok(CrdtRow { clock: take_clock(bytes)?, entries: Entries::default(), height })
}

/// An entry whose dot and payload have not been decoded.
#[derive(Clone, Copy)]
pub(super) struct EncodedEntry<'a> {
    pub(super) field: &'a [u8],
    pub(super) generation: Generation,
    /// Whether the entry is the first one of a named field.
    pub(super) starts_field: bool,
    /// The tag without its flags.
    pub(super) kind: u8,
    /// The dot, followed by the payload.
    pub(super) body: &'a [u8],
}

impl<'a> EncodedEntry<'a> {
    /// Like [`Entry::is_content`].
    pub(super) fn is_content(&self) -> bool {
        matches!(self.kind, VALUE_TAG | ELEMENT_TAG | SUBTOTAL_TAG)
    }

    /// Returns the element of a set, if the entry holds one.
    pub(super) fn element(&self) -> Option<&'a [u8]> {
        let body = self.body;
        (self.kind == ELEMENT_TAG).then(|| &body[DOT_BYTES + size_of::<u32>()..])
    }

    /// Decodes the entry, which must have been found in `buffer`.
    #[inline]
    pub(super) fn decode(
        self,
        buffer: &Bytes,
        writers: &WriterTable,
    ) -> Result<Entry, CrdtDecodeError> {
        let EncodedEntry { field, generation, kind, mut body, .. } = self;
        let writer = writers.take(&mut body)?;
        let dot = Dot { timestamp: take_timestamp(&mut body)?, writer };
        let payload = take_payload(buffer, body, kind)?;
        Ok(Entry { field: buffer.slice_ref(field), payload, dot, generation })
    }
}

/// A position in a list of entries. It allocates nothing, and checks only what it needs to find the
/// next entry.
#[derive(Clone, Copy)]
pub(super) struct EntryScanner<'a> {
    /// The bytes from the next entry on.
    pub(super) rest: &'a [u8],
    /// The state after the last entry that was taken.
    pub(super) headers: EntryHeaders<'a>,
    remaining_entries: u32,
}

impl<'a> EntryScanner<'a> {
    pub(super) fn new(mut rest: &'a [u8]) -> Result<EntryScanner<'a>, CrdtDecodeError> {
        let remaining_entries = rest.try_get_u32()?;
        Ok(EntryScanner { rest, headers: EntryHeaders::default(), remaining_entries })
    }

    /// Returns the next entry, or `None` at the end of the list.
    #[inline(always)]
    pub(super) fn take_entry(&mut self) -> Result<Option<EncodedEntry<'a>>, CrdtDecodeError> {
        if self.remaining_entries == 0 {
            return Ok(None);
        }
        self.remaining_entries -= 1;
        let mut bytes = self.rest;
        let EntryHeaders { mut field, mut generation } = self.headers;
        let tag = bytes.try_get_u8()?;
        let starts_field = tag & NEW_FIELD_FLAG != 0;
        if starts_field {
            let length = bytes.try_get_u32()? as usize;
            field = bytes.split_off(..length).ok_or(CrdtDecodeError::Malformed)?;
        }
        if tag & NEW_GENERATION_FLAG != 0 {
            let next = Generation { created_ms: bytes.try_get_u64()?, id: bytes.try_get_u64()? };
            require(next != generation)?;
            generation = next;
        }
        let kind = tag & !(NEW_FIELD_FLAG | NEW_GENERATION_FLAG);
        let payload_bytes = match kind {
            VALUE_TAG | ELEMENT_TAG => {
                let mut payload = bytes.get(DOT_BYTES..).ok_or(CrdtDecodeError::Malformed)?;
                size_of::<u32>() + payload.try_get_u32()? as usize
            }
            CREATED_TAG => 0,
            INHERITED_TTL_TAG | REQUESTED_TTL_TAG | EXPIRED_TAG => size_of::<u64>(),
            SUBTOTAL_TAG => 2 * size_of::<u64>(),
            OFFSET_TAG | SETTLED_OFFSET_TAG => 5 * size_of::<u64>(),
            _ => return Err(CrdtDecodeError::Malformed),
        };
        let body =
            bytes.split_off(..DOT_BYTES + payload_bytes).ok_or(CrdtDecodeError::Malformed)?;
        self.rest = bytes;
        self.headers = EntryHeaders { field, generation };
        Ok(Some(EncodedEntry { field, generation, starts_field, kind, body }))
    }
}

/// Writes the start of each entry in a list, which depends on the previous entry.
#[derive(Clone, Copy, Default)]
pub(super) struct EntryHeaders<'a> {
    field: &'a [u8],
    generation: Generation,
}

impl<'a> EntryHeaders<'a> {
    pub(super) fn put(
        &mut self,
        out: &mut Vec<u8>,
        kind: u8,
        field: &'a [u8],
        generation: Generation,
    ) {
        let is_new_generation = generation != self.generation;
        let tag = if is_new_generation { kind | NEW_GENERATION_FLAG } else { kind };
        if field == self.field {
            out.push(tag);
        } else {
            out.push(tag | NEW_FIELD_FLAG);
            put_bytes(out, field);
        }
        if is_new_generation {
            out.put_u64(generation.created_ms);
            out.put_u64(generation.id);
        }
        *self = EntryHeaders { field, generation };
    }
}

pub(in crate::version) fn put_entries(
    out: &mut Vec<u8>,
    entries: &BTreeSet<Entry>,
    clock: &VersionVector,
) {
    let writers = WriterTable::new(clock);
    put_count(out, entries.len());
    let mut headers = EntryHeaders::default();
    for entry in entries {
        put_entry(out, &mut headers, &writers, entry);
    }
}

pub(super) fn put_entry<'a>(
    out: &mut Vec<u8>,
    headers: &mut EntryHeaders<'a>,
    writers: &WriterTable,
    entry: &'a Entry,
) {
    let kind = match &entry.payload {
        Payload::Value(_) => VALUE_TAG,
        Payload::Element(_) => ELEMENT_TAG,
        Payload::Subtotal { .. } => SUBTOTAL_TAG,
        Payload::Offset(offset) if offset.is_settled => SETTLED_OFFSET_TAG,
        Payload::Offset(_) => OFFSET_TAG,
        Payload::Ttl(TtlEntry::Created) => CREATED_TAG,
        Payload::Ttl(TtlEntry::Expired(_)) => EXPIRED_TAG,
        Payload::Ttl(TtlEntry::Inherited(_)) => INHERITED_TTL_TAG,
        Payload::Ttl(TtlEntry::Requested(_)) => REQUESTED_TTL_TAG,
    };
    headers.put(out, kind, &entry.field, entry.generation);
    writers.put(out, entry.dot.writer);
    out.put_u64(entry.dot.timestamp.0);
    match &entry.payload {
        Payload::Value(bytes) | Payload::Element(bytes) => put_bytes(out, bytes),
        Payload::Subtotal { run, sum } => {
            out.put_u64(run.0);
            out.put_i64(*sum);
        }
        Payload::Offset(offset) => {
            put_writer(out, offset.writer);
            out.put_u64(offset.through.0);
            out.put_u64(offset.run.0);
            out.put_i64(offset.sum);
        }
        Payload::Ttl(ttl) => {
            if let Some(at) = ttl.expiry() {
                out.put_u64(at.0);
            }
        }
    }
}

/// Decodes entries, all of which `clock` must cover.
pub(in crate::version) fn take_entries(
    bytes: &mut Bytes,
    clock: &VersionVector,
) -> Result<BTreeSet<Entry>, CrdtDecodeError> {
    let writers = WriterTable::new(clock);
    let mut entries: Vec<Entry> = Vec::new();
    let mut previous_field: &[u8] = &[];
    let buffer = bytes.clone();
    let mut scanner = EntryScanner::new(&buffer)?;
    while let Some(encoded) = scanner.take_entry()? {
        let EncodedEntry { field, starts_field, .. } = encoded;
        let entry = encoded.decode(&buffer, &writers)?;
        let is_consistent = match &entry.payload {
            Payload::Offset(offset) => offset.through <= entry.dot.timestamp,
            Payload::Ttl(_) => field.is_empty(),
            Payload::Value(_) | Payload::Element(_) | Payload::Subtotal { .. } => true,
        };
        let is_sorted = match starts_field {
            true => previous_field < field,
            false => entries.last().is_none_or(|last| *last < entry),
        };
        require(is_consistent && is_sorted && clock.covers(entry.dot))?;
        previous_field = field;
        entries.push(entry);
    }
    bytes.advance(buffer.len() - scanner.rest.len());
    Ok(BTreeSet::from_iter(entries))
}

/// Decodes a payload that an [`EntryScanner`] has found in `buffer`.
fn take_payload(buffer: &Bytes, mut payload: &[u8], tag: u8) -> Result<Payload, CrdtDecodeError> {
    let bytes = &mut payload;
    Ok(match tag {
        VALUE_TAG => Payload::Value(buffer.slice_ref(&bytes[size_of::<u32>()..])),
        ELEMENT_TAG => Payload::Element(buffer.slice_ref(&bytes[size_of::<u32>()..])),
        SUBTOTAL_TAG => {
            Payload::Subtotal { run: take_timestamp(bytes)?, sum: bytes.try_get_i64()? }
        }
        OFFSET_TAG | SETTLED_OFFSET_TAG => Payload::Offset(Offset {
            writer: take_writer(bytes)?,
            through: take_timestamp(bytes)?,
            run: take_timestamp(bytes)?,
            sum: bytes.try_get_i64()?,
            is_settled: tag == SETTLED_OFFSET_TAG,
        }),
        CREATED_TAG => Payload::Ttl(TtlEntry::Created),
        EXPIRED_TAG => Payload::Ttl(TtlEntry::Expired(Expiry(bytes.try_get_u64()?))),
        INHERITED_TTL_TAG => Payload::Ttl(TtlEntry::Inherited(Expiry(bytes.try_get_u64()?))),
        REQUESTED_TTL_TAG => Payload::Ttl(TtlEntry::Requested(Expiry(bytes.try_get_u64()?))),
        _ => return Err(CrdtDecodeError::Malformed),
    })
}

pub(in crate::version) fn put_clock(out: &mut Vec<u8>, clock: &VersionVector) {
    put_count(out, clock.0.len());
    clock.dots().for_each(|dot| put_dot(out, dot));
}

pub(in crate::version) fn take_clock(bytes: &mut Bytes) -> Result<VersionVector, CrdtDecodeError> {
    let mut clock = VersionVector::default();
    for _ in 0..bytes.try_get_u32()? {
        let dot = take_dot(bytes)?;
        require(clock.0.last_key_value().is_none_or(|(last, _)| *last < dot.writer))?;
        clock.add(dot);
    }
    Ok(clock)
}

/// Encodes a dot with its writer in full.
pub(in crate::version) fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    put_writer(out, dot.writer);
    out.put_u64(dot.timestamp.0);
}

pub(in crate::version) fn take_dot(bytes: &mut Bytes) -> Result<Dot, CrdtDecodeError> {
    let writer = take_writer(bytes)?;
    Ok(Dot { timestamp: take_timestamp(bytes)?, writer })
}

fn put_writer(out: &mut Vec<u8>, writer: Writer) {
    out.put_u64(writer.incarnation.0);
    out.put_u64(writer.first.0);
}

fn take_writer(bytes: &mut impl Buf) -> Result<Writer, CrdtDecodeError> {
    Ok(Writer { incarnation: Incarnation(bytes.try_get_u64()?), first: take_timestamp(bytes)? })
}

fn take_timestamp(bytes: &mut impl Buf) -> Result<Timestamp, CrdtDecodeError> {
    Ok(Timestamp(bytes.try_get_u64()?))
}

pub(in crate::version) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32(count as u32);
}

pub(in crate::version) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

pub(in crate::version) fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, CrdtDecodeError> {
    let length = bytes.try_get_u32()? as usize;
    require(length <= bytes.len())?;
    Ok(bytes.split_to(length))
}

pub(in crate::version) fn put_elements(out: &mut Vec<u8>, elements: &BTreeSet<Bytes>) {
    put_count(out, elements.len());
    elements.iter().for_each(|element| put_bytes(out, element));
}

pub(in crate::version) fn take_elements(
    bytes: &mut Bytes,
) -> Result<BTreeSet<Bytes>, CrdtDecodeError> {
    let count = bytes.try_get_u32()?;
    (0..count).map(|_| take_bytes(bytes)).collect()
}

pub(in crate::version) fn take_format_version(bytes: &mut Bytes) -> Result<(), CrdtDecodeError> {
    match bytes.try_get_u8()? {
        FORMAT_VERSION => Ok(()),
        other => Err(CrdtDecodeError::Version(other)),
    }
}

/// Returns [`CrdtDecodeError::Malformed`] unless the condition holds.
pub(in crate::version) fn require(condition: bool) -> Result<(), CrdtDecodeError> {
    if condition { Ok(()) } else { Err(CrdtDecodeError::Malformed) }
}
