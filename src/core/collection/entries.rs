//! The operations on streams that the gRPC and HTTP APIs offer: appends and range reads.

use bytes::Bytes;

use crate::codec::{codec_enum, codec_structs};
use crate::collection::header::Result;
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::Stream;
use crate::collection::stream::entry::{EntryId, StreamEntry};
use crate::listing::Direction;
use crate::time::ttl::Ttl;
use crate::types::{Expiry, Key};

/// What each field adds to the size of a page, beyond its name and value. Without it, a page could
/// hold millions of empty fields.
pub const FIELD_OVERHEAD_BYTES: usize = 64;

/// An entry whose ID the leader assigns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEntry {
    /// The names and values of the fields.
    pub fields: Vec<(Bytes, Bytes)>,
    /// The length to which the stream is trimmed after the append.
    pub max_len: Option<u64>,
    /// The new TTL of the stream. `None` keeps its expiry.
    pub ttl: Option<Ttl>,
}

impl NewEntry {
    /// Returns the total size of the names and values, to which `--max-value-size` applies.
    pub fn value_bytes(&self) -> usize {
        self.fields.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Appends the entry to the stream at `key`, which is created if necessary. Returns the ID, or
    /// `None` if the stream has used the highest possible one.
    pub(crate) fn append_to(
        self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<EntryId>> {
        let mut stream = Stream::load_or_new(transaction, key)?;
        let now_ms = transaction.environment().ttl_start_ms();
        let Some(id) = stream.next_id(now_ms) else {
            return Ok(None);
        };
        stream.append(transaction, &StreamEntry { id, fields: self.fields })?;
        if let Some(max_len) = self.max_len {
            stream.trim(transaction, stream.len().saturating_sub(max_len))?;
        }
        let mut header = stream.flush(transaction)?;
        if let Some(ttl) = self.ttl {
            header.expires_at = match ttl {
                Ttl::Never => None,
                Ttl::After(ttl) => Some(Expiry(now_ms.saturating_add(ttl.as_millis() as u64))),
                Ttl::At(expiry) => Some(expiry),
            };
        }
        header.store(transaction, key)?;
        Ok(Some(id))
    }
}

/// The entries that a read selects. The range is empty if `first` is above `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRange {
    /// The lowest ID, inclusive.
    pub first: EntryId,
    /// The highest ID, inclusive.
    pub last: EntryId,
    /// Whether the highest ID is read first.
    pub reverse: bool,
}

impl EntryRange {
    /// All entries, oldest first.
    pub const ALL: EntryRange =
        EntryRange { first: EntryId::MIN, last: EntryId::MAX, reverse: false };

    /// Returns the part of the range that is above `id`.
    #[must_use]
    pub fn after(self, id: EntryId) -> EntryRange {
        match id.next() {
            Some(next) => EntryRange { first: self.first.max(next), ..self },
            None => EntryRange { first: EntryId::MAX, last: EntryId::MIN, ..self },
        }
    }

    /// Returns the part of the range that remains when `id` is the next one to read.
    pub(super) fn resume_at(self, id: EntryId) -> EntryRange {
        if self.reverse {
            EntryRange { last: self.last.min(id), ..self }
        } else {
            EntryRange { first: self.first.max(id), ..self }
        }
    }

    /// Reads entries until there are `max_count` of them, or `max_bytes` bytes. Also returns the ID
    /// of the next entry, if there is one.
    pub(super) fn read(
        self,
        transaction: &ShardTransaction<'_>,
        stream: &Stream,
        max_count: usize,
        max_bytes: usize,
    ) -> Result<(Vec<StreamEntry>, Option<EntryId>)> {
        let direction = if self.reverse { Direction::Reverse } else { Direction::Forward };
        let mut entries = Vec::new();
        let mut page_bytes = 0;
        for entry in stream.range(transaction, self.first..=self.last, direction)? {
            let entry = entry?;
            if !entries.is_empty() && (entries.len() >= max_count || page_bytes >= max_bytes) {
                return Ok((entries, Some(entry.id)));
            }
            page_bytes += entry.size_bytes() + entry.fields.len() * FIELD_OVERHEAD_BYTES;
            entries.push(entry);
        }
        Ok((entries, None))
    }
}

codec_enum! { Ttl {
    0 => (Ttl::Never);
    1 => (Ttl::After(duration)) duration;
    2 => (Ttl::At(expiry)) expiry;
} }

codec_structs! {
    NewEntry { fields, max_len, ttl }
    EntryRange { first, last, reverse }
}
