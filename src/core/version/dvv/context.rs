//! Causal contexts, which describe what a client has read of a row.
//!
//! A context is encoded as the format version, the clock and the subtotals. Its text form appends a
//! CRC32C, and uses base64url without padding (RFC 4648, section 5). The checksum also includes the
//! keyspace ID and the key, so that a context that belongs to another key or keyspace is detected.
//!
//! Entries of a context's clock that the quorum does not know are ignored, and so are the subtotals
//! of those writers.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};

use super::codec::{
    FORMAT_VERSION, WriterTable, put_clock, put_count, require, take_clock, take_format_version,
};
use super::{CrdtDecodeError, CrdtRow, Dot, Entry, Payload, VersionVector, Writer};
use crate::types::digest::murmur3_64;
use crate::types::{Key, KeyspaceId, RowData, Timestamp};

/// The maximum number of subtotals in a context, which must fit in an HTTP header.
const MAX_SUBTOTALS: usize = 256;

const CHECKSUM_BYTES: usize = 4;

/// A causal context: the clock of a row that a client has read, and the subtotals that it saw.
///
/// A removal with a context affects only the entries that the clock covers. If a subtotal has been
/// replaced since, the one in the context determines how much of it is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    pub(in crate::version) clock: VersionVector,
    /// The sum of each subtotal, by its writer and a hash of its field's name and its generation.
    subtotals: BTreeMap<(Writer, u64), i64>,
}

impl Context {
    /// Creates a context with the first subtotals among `entries`, which `clock` must cover.
    pub(in crate::version) fn new<'a>(
        clock: VersionVector,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Context {
        let subtotals = entries.into_iter().filter_map(|entry| match entry.payload {
            Payload::Subtotal { sum, .. } => Some((subtotal_key(entry), sum)),
            _ => None,
        });
        Context { clock, subtotals: subtotals.take(MAX_SUBTOTALS).collect() }
    }

    /// Returns the clock of a stored row, without decoding its entries.
    ///
    /// # Errors
    /// Returns an error if the record does not start like a row.
    pub fn from_clock_of(record: &RowData) -> Result<Context, CrdtDecodeError> {
        Ok(Context::new(CrdtRow::clock_of(record)?, []))
    }

    /// Adds the writes in the clock of `other`.
    pub(crate) fn add_clock_of(&mut self, other: &Context) {
        self.clock.add_all(&other.clock);
    }

    /// Returns true if this context includes every write in `other`.
    pub fn covers(&self, other: &Context) -> bool {
        other.clock.dots().all(|dot| self.clock.covers(dot))
    }

    /// Returns the highest timestamp in the context. A write that uses this context must be
    /// assigned a higher timestamp.
    pub fn latest_timestamp(&self) -> Option<Timestamp> {
        self.clock.latest_timestamp()
    }

    /// Returns true if the context includes no writes. A write with an empty context replaces no
    /// existing values.
    pub fn is_empty(&self) -> bool {
        self.clock.0.is_empty()
    }

    /// Returns the approximate size in bytes.
    pub fn size_bytes(&self) -> usize {
        self.clock.0.len() * size_of::<Dot>()
            + self.subtotals.len() * size_of::<((Writer, u64), i64)>()
    }

    /// Returns true if `row` has seen every write in this context.
    pub fn is_seen_by(&self, row: &CrdtRow) -> bool {
        self.clock.dots().all(|dot| row.clock.covers(dot))
    }

    /// Returns the context without the writers whose latest timestamp is at or before `timestamp`.
    #[must_use]
    pub fn retain_entries_later_than(mut self, timestamp: Timestamp) -> Context {
        self.clock.0.retain(|_, seen| *seen > timestamp);
        self.subtotals.retain(|(writer, _), _| self.clock.0.contains_key(writer));
        self
    }

    /// Removes the writes that `known` does not cover, and the subtotals that may include them.
    pub(in crate::version) fn restrict_to(&mut self, known: &VersionVector) {
        self.subtotals.retain(|(writer, _), _| self.clock.0.get(writer) <= known.0.get(writer));
        let common = self.clock.dots().filter_map(|dot| {
            known.0.get(&dot.writer).map(|latest| (dot.writer, dot.timestamp.min(*latest)))
        });
        self.clock = VersionVector(common.collect());
    }

    /// Returns the sum that the client saw for the field and the writer of `subtotal`.
    pub(in crate::version) fn seen_sum(&self, subtotal: &Entry) -> Option<i64> {
        self.subtotals.get(&subtotal_key(subtotal)).copied()
    }

    /// Encodes the context in the binary form that is sent between nodes. Unlike `to_text`, it adds
    /// no checksum.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT_VERSION];
        put_clock(&mut out, &self.clock);
        let writers = WriterTable::new(&self.clock);
        put_count(&mut out, self.subtotals.len());
        for ((writer, field_hash), sum) in &self.subtotals {
            writers.put(&mut out, *writer);
            out.put_u64(*field_hash);
            out.put_i64(*sum);
        }
        Bytes::from(out)
    }

    /// Decodes a causal context from the binary form that is sent between nodes.
    pub fn decode(mut bytes: Bytes) -> Result<Context, CrdtDecodeError> {
        take_format_version(&mut bytes)?;
        let clock = take_clock(&mut bytes)?;
        let writers = WriterTable::new(&clock);
        let count = bytes.try_get_u32()? as usize;
        require(count <= MAX_SUBTOTALS)?;
        let mut subtotals: BTreeMap<(Writer, u64), i64> = BTreeMap::new();
        for _ in 0..count {
            let key = (writers.take(&mut bytes)?, bytes.try_get_u64()?);
            require(subtotals.last_key_value().is_none_or(|(last, _)| *last < key))?;
            subtotals.insert(key, bytes.try_get_i64()?);
        }
        require(bytes.is_empty())?;
        Ok(Context { clock, subtotals })
    }

    /// Encodes the context of a key as text for a client.
    pub fn to_text(&self, keyspace: KeyspaceId, key: &Key) -> String {
        let mut bytes = self.encode().to_vec();
        bytes.extend(checksum(keyspace, key, &bytes).to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a context from a client, and checks that it belongs to the given key.
    pub(crate) fn from_text(
        text: &str,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Context, CrdtDecodeError> {
        let (context, body, expected) = Context::parse_text_unverified(text)?;
        match checksum(keyspace, key, &body) == expected {
            true => Ok(context),
            false => Err(CrdtDecodeError::OtherKey),
        }
    }

    /// Returns true if `text` is a well-formed context, without checking which key it belongs to.
    pub fn is_well_formed(text: &str) -> bool {
        Context::parse_text_unverified(text).is_ok()
    }

    /// Decodes the text form of a context without verifying its checksum. Returns the context, its
    /// binary encoding, and the checksum stored in the text.
    fn parse_text_unverified(text: &str) -> Result<(Context, Bytes, u32), CrdtDecodeError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| CrdtDecodeError::Malformed)?;
        let split = bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let (body, expected) = split.ok_or(CrdtDecodeError::Malformed)?;
        let body = Bytes::copy_from_slice(body);
        Ok((Context::decode(body.clone())?, body, u32::from_be_bytes(*expected)))
    }
}

fn subtotal_key(subtotal: &Entry) -> (Writer, u64) {
    (subtotal.dot.writer, murmur3_64(&subtotal.field) ^ subtotal.generation.id)
}

/// Returns the checksum that binds an encoded context to its keyspace and key.
fn checksum(keyspace: KeyspaceId, key: &Key, body: &[u8]) -> u32 {
    let parts = [&keyspace.0.to_be_bytes()[..], key.as_bytes(), body];
    parts.into_iter().fold(0, crc32c::crc32c_append)
}

impl CrdtRow {
    /// Returns the causal context of a client that has read the whole row.
    pub fn context(&self) -> Context {
        self.context_for(&BTreeSet::new())
    }

    /// Returns the causal context of a client that has read the `selected` fields, or all fields if
    /// none is selected.
    pub fn context_for(&self, selected: &BTreeSet<Bytes>) -> Context {
        if selected.is_empty() {
            return Context::new(self.clock.clone(), self.entries.iter());
        }
        let entries = selected.iter().flat_map(|field| self.counter_entries(field));
        Context::new(self.clock.clone(), entries)
    }
}
