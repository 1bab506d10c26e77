//! The entries of a stream, and their IDs.

use std::fmt;

use bytes::Bytes;

use crate::codec::codec_structs;

/// Identifies an entry within its stream. Entries are ordered by their IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The Unix time in milliseconds, unless the writer chose the ID.
    pub ms: u64,
    /// Distinguishes the entries of one millisecond.
    pub sequence: u64,
}

impl EntryId {
    /// The lowest ID. No entry can have it.
    pub const MIN: EntryId = EntryId { ms: 0, sequence: 0 };

    /// The highest ID.
    pub const MAX: EntryId = EntryId { ms: u64::MAX, sequence: u64::MAX };

    /// Parses `ms-sequence`, or `ms` alone, which gets `default_sequence`.
    pub fn parse(text: &[u8], default_sequence: u64) -> Option<EntryId> {
        let text = str::from_utf8(text).ok()?;
        Some(match text.split_once('-') {
            Some((ms, sequence)) => {
                EntryId { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? }
            }
            None => EntryId { ms: text.parse().ok()?, sequence: default_sequence },
        })
    }

    /// Returns the next higher ID, if there is one.
    pub fn next(self) -> Option<EntryId> {
        u128::from(self).checked_add(1).map(EntryId::from)
    }

    /// Returns the next lower ID, if there is one.
    pub fn previous(self) -> Option<EntryId> {
        u128::from(self).checked_sub(1).map(EntryId::from)
    }
}

impl From<EntryId> for u128 {
    fn from(id: EntryId) -> u128 {
        u128::from(id.ms) << 64 | u128::from(id.sequence)
    }
}

impl From<u128> for EntryId {
    fn from(number: u128) -> EntryId {
        EntryId { ms: (number >> 64) as u64, sequence: number as u64 }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamEntry {
    /// The ID.
    pub id: EntryId,
    /// The names and values of the fields, in the writer's order. A name may occur more than once.
    pub fields: Vec<(Bytes, Bytes)>,
}

impl StreamEntry {
    /// The maximum number of fields. It ensures that any entry can be read within the working
    /// memory of a call.
    pub const MAX_FIELDS: usize = 32_768;

    /// Returns the total size of the names and values.
    pub fn size_bytes(&self) -> usize {
        self.fields.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

codec_structs! {
    EntryId { ms, sequence }
    StreamEntry { id, fields }
}
