//! A row to import, whichever format it was read from.
//!
//! A whole number may end in `.0`, and a `null` field counts as absent, because `duckdb` and
//! `pandas` write them that way.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_client::{CollectionType, Element, Field, StreamState, Ttl};
use coterie_core::types::Key;
use prost::Message;

use crate::cli::bulk::{element_bytes, fields_bytes};

/// The estimated memory of a field, an element or a sibling, in addition to its data.
const ITEM_OVERHEAD_BYTES: usize = 128;

/// A key to import, or a part of its collection.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Row {
    /// The position in the input, as `--from-line` counts it. It increases from row to row.
    pub(super) line: u64,
    pub(super) key: Key,
    pub(super) expiry: RowExpiry,
    pub(super) content: Content,
}

/// When an imported key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowExpiry {
    /// After the keyspace's default TTL, if it has one.
    Default,
    Never,
    /// At this time in Unix milliseconds.
    At(u64),
}

/// What a row stores under its key.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Content {
    Value(Bytes),
    /// A record, or a hash in a strong keyspace. There is at least one field, and each has a name.
    Fields(BTreeMap<String, Field>),
    /// Several concurrent values, from the oldest to the newest.
    Siblings(Vec<Bytes>),
    /// The elements of a set of a record keyspace.
    Set(Vec<String>),
    Collection(Box<CollectionPart>),
}

/// One line of a collection.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CollectionPart {
    pub(super) collection_type: CollectionType,
    /// The number of elements in earlier lines.
    pub(super) offset: u64,
    pub(super) elements: Vec<Element>,
    /// The highest ID that a stream has assigned.
    pub(super) last_id: Option<String>,
    /// A page of the state of a stream. A line with this field has no elements.
    pub(super) stream: Option<StreamState>,
    /// Whether the collection is incomplete without a further line.
    pub(super) expects_more: bool,
    /// Whether the line shows if the collection is complete. Otherwise only the next line does.
    pub(super) has_known_end: bool,
    /// Whether `coterie export` wrote the line.
    pub(super) is_exported: bool,
}

impl Row {
    /// Returns the size of the value, the fields or the elements.
    pub(super) fn data_bytes(&self) -> usize {
        match &self.content {
            Content::Value(value) => value.len(),
            Content::Fields(fields) => fields_bytes(fields),
            Content::Siblings(values) => values.iter().map(Bytes::len).sum(),
            Content::Set(elements) => elements.iter().map(String::len).sum(),
            Content::Collection(part) => {
                let state_bytes = part.stream.as_ref().map_or(0, Message::encoded_len);
                state_bytes + part.elements.iter().map(element_bytes).sum::<usize>()
            }
        }
    }

    /// Returns an estimate of the memory that the row's key and content use.
    pub(super) fn memory_bytes(&self) -> usize {
        let field_items = |field: &Field| match field {
            Field::Set(elements) => elements.len(),
            Field::Value(_) | Field::Counter(_) => 1,
        };
        let items = match &self.content {
            Content::Value(_) => 1,
            Content::Fields(fields) => fields.values().map(field_items).sum(),
            Content::Siblings(values) => values.len(),
            Content::Set(elements) => elements.len(),
            Content::Collection(part) => part.elements.iter().map(|it| 1 + it.fields.len()).sum(),
        };
        self.key.as_bytes().len() + self.data_bytes() + items * ITEM_OVERHEAD_BYTES
    }

    /// Returns the content, if it is a line of a collection.
    pub(super) fn collection(&self) -> Option<&CollectionPart> {
        if let Content::Collection(part) = &self.content { Some(part) } else { None }
    }

    /// Returns whether the row adds to a collection that an earlier line has started.
    pub(super) fn is_continuation(&self) -> bool {
        self.collection().is_some_and(|part| part.offset > 0 || part.stream.is_some())
    }
}

/// Returns the fields of a record without sets as those of a hash, in which a counter is a decimal
/// value.
pub(super) fn hash_fields(fields: &BTreeMap<String, Field>) -> impl Iterator<Item = (&str, Bytes)> {
    fields.iter().map(|(name, field)| match field {
        Field::Value(value) => (name.as_str(), value.clone()),
        Field::Counter(total) => (name.as_str(), total.to_string().into()),
        Field::Set(_) => {
            unreachable!("invariant: a strong keyspace rejects a row with a set field")
        }
    })
}

impl RowExpiry {
    /// Returns the `ttl` option of a put. It is unspecified if there is an expiry time.
    pub(super) fn ttl(self) -> Ttl {
        if self == RowExpiry::Never { Ttl::Never } else { Ttl::Unspecified }
    }

    /// Returns the expiry time in Unix milliseconds, if there is one.
    pub(super) fn time_ms(self) -> Option<u64> {
        if let RowExpiry::At(time_ms) = self { Some(time_ms) } else { None }
    }
}
