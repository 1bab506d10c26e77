//! The built-in procedure behind the `ListElements`, `PutElements` and `AppendEntry` calls of the
//! API, and the encoding of its requests and replies.
//!
//! If the collection is deleted or replaced between pages, the next page reports it as missing.

use std::fmt;

use bytes::Bytes;

use crate::cluster::compatibility::ProtocolVersion;
use crate::codec::{DecodeError, Format, Reader, codec_discriminants, codec_enum, codec_structs};
use crate::collection::elements::{
    Element, append, read_page, read_page_by_score, read_stream_page,
};
use crate::collection::entries::{EntryRange, NewEntry};
use crate::collection::header::{CollectionError, CollectionHeader, CollectionType};
use crate::collection::store::rows::Value;
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::Stream;
use crate::collection::stream::entry::EntryId;
use crate::collection::stream::state::{StatePosition, StreamState};
use crate::collection::summary::CollectionSummary;
use crate::shard::procedure::{Procedure, ProcedureOutput};
use crate::types::{Expiry, Key, from_hex, hex};

const REQUEST_FORMAT: Format = Format { name: "a request for elements", version: 1 };
const REPLY_FORMAT: Format = Format { name: "a reply with elements", version: 1 };
const STATE_CURSOR_FORMAT: Format = Format { name: "a cursor for a stream's state", version: 1 };

/// The maximum number of elements in a page, and in a request that puts elements.
pub const MAX_PAGE_ELEMENTS: u32 = 1000;

/// The size at which a page of elements ends.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// A position in one collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElementCursor {
    /// A digest of the collection's ID. A position is meaningless once the key holds another one.
    collection: u64,
    position: u128,
}

impl ElementCursor {
    fn new(header: &CollectionHeader, position: u128) -> ElementCursor {
        ElementCursor { collection: collection_digest(header), position }
    }

    /// Parses the text form of a cursor, which clients see.
    pub fn parse(text: &str) -> Option<ElementCursor> {
        let bytes = from_hex(text)?;
        let (collection, position) = bytes.split_first_chunk()?;
        Some(ElementCursor {
            collection: u64::from_be_bytes(*collection),
            position: u128::from_be_bytes(position.try_into().ok()?),
        })
    }
}

impl fmt::Display for ElementCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:032x}", self.collection, self.position)
    }
}

/// A position in the [state](StreamState) of one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateCursor {
    /// A digest of the stream's ID.
    collection: u64,
    position: StatePosition,
}

impl StateCursor {
    /// Parses the text form of a cursor, which clients see.
    pub fn parse(text: &str) -> Option<StateCursor> {
        STATE_CURSOR_FORMAT.decode(Reader::new(&from_hex(text)?)).ok()
    }
}

impl fmt::Display for StateCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&STATE_CURSOR_FORMAT.encode(self)))
    }
}

fn collection_digest(header: &CollectionHeader) -> u64 {
    let id = u128::from_be_bytes(header.id.0);
    (id ^ (id >> 64)) as u64
}

/// A request for the collection at one key.
#[derive(Clone, Debug, PartialEq)]
pub struct ElementRequest {
    /// The key of the collection.
    pub key: Key,
    /// What to do.
    pub operation: ElementOperation,
    /// The keyspace's default TTL in milliseconds.
    pub default_ttl_ms: Option<u64>,
}

/// The operation of an [`ElementRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum ElementOperation {
    /// Reads a page.
    List {
        /// Where the previous page ended, or `None` for the first page.
        cursor: Option<ElementCursor>,
        /// The maximum number of elements.
        limit: u32,
        /// The entries to read. If present, the key must hold a stream.
        range: Option<EntryRange>,
        /// Whether to read a sorted set in score order. Ignored for other types.
        by_score: bool,
    },
    /// Loads a part of a collection. Repeating it changes nothing.
    Put(ElementBatch),
    /// Appends an entry to a stream.
    Append(NewEntry),
    /// Reads a page of the state of a stream.
    ListState {
        /// Where the previous page ended, or `None` for the first page.
        cursor: Option<StateCursor>,
        /// The size of the page, as in [`StreamState::read`].
        limit: u32,
    },
    /// Adds a page of state to an existing stream. Repeating it changes nothing.
    PutState {
        /// The page.
        state: StreamState,
        /// When the stream expires. From then on, a missing stream is not an error.
        expires_at: Option<Expiry>,
    },
    /// Replaces the key with a string, which has the size limit of an element.
    PutString {
        /// The string.
        value: Bytes,
        /// The expiry time. If absent, the default TTL applies.
        expires_at: Option<Expiry>,
    },
}

impl ElementOperation {
    /// Returns whether the operation changes nothing.
    pub fn is_read_only(&self) -> bool {
        matches!(self, ElementOperation::List { .. } | ElementOperation::ListState { .. })
    }

    /// Returns the oldest protocol version in which every leader knows the operation.
    pub fn min_protocol_version(&self) -> ProtocolVersion {
        match self {
            Self::List { .. } | Self::Put(_) | Self::Append(_) => ProtocolVersion::FIRST,
            Self::ListState { .. } | Self::PutState { .. } | Self::PutString { .. } => {
                ProtocolVersion(2)
            }
        }
    }
}

/// Consecutive elements of a collection that is being loaded.
#[derive(Clone, Debug, PartialEq)]
pub struct ElementBatch {
    /// The type of the collection.
    pub collection_type: CollectionType,
    /// The number of elements in earlier batches. The batch at offset 0 replaces the key's value.
    pub offset: u64,
    /// The expiry time of the collection. If absent, the batch at offset 0 applies the default TTL,
    /// and later ones keep the expiry.
    pub expires_at: Option<Expiry>,
    /// The elements.
    pub elements: Vec<Element>,
    /// Raises the last ID of a stream, which is then stored even if it is empty.
    pub last_id: Option<EntryId>,
}

/// One page of a collection.
#[derive(Clone, Debug, PartialEq)]
pub struct CollectionPage {
    /// The type and the length of the whole collection.
    pub summary: CollectionSummary,
    /// The expiry time of the collection.
    pub expires_at: Option<Expiry>,
    /// The elements.
    pub elements: Vec<Element>,
    /// The cursor for the next page, or `None` if this is the last one.
    pub cursor: Option<ElementCursor>,
    /// The highest ID that a stream has assigned.
    pub last_id: Option<EntryId>,
}

/// One page of the state of a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct StatePage {
    /// The type and the length of the stream.
    pub summary: CollectionSummary,
    /// The state.
    pub state: StreamState,
    /// The cursor for the next page, or `None` if this is the last one.
    pub cursor: Option<StateCursor>,
}

/// The reply to an [`ElementRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum ElementReply {
    /// The page that was read.
    Page(CollectionPage),
    /// The page of a stream's state that was read.
    State(StatePage),
    /// The batch, the state or the string was written.
    Written,
    /// The entry was appended with this ID.
    Appended(EntryId),
    /// The key has no value, or no longer holds the collection that the cursor or the offset refers
    /// to.
    Missing,
    /// The key holds something other than a collection.
    NotACollection,
    /// The request requires a stream, but the key holds something else.
    NotAStream,
    /// The request failed for this reason, and changed nothing.
    Failed(String),
}

/// The procedure. Its input is an [`ElementRequest`], and its reply an [`ElementReply`].
#[derive(Debug)]
pub struct ServeElements;

impl Procedure for ServeElements {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        ProcedureOutput { reply: execute_request(input, transaction), wait_for: Vec::new() }
    }
}

fn execute_request(input: &Bytes, transaction: &mut ShardTransaction<'_>) -> Bytes {
    let ElementRequest { key, operation, default_ttl_ms } = match ElementRequest::decode(input) {
        Ok(request) => request,
        Err(error) => return ElementReply::Failed(error.to_string()).encode(),
    };
    transaction.set_default_ttl_ms(default_ttl_ms);
    let savepoint = transaction.savepoint();
    let reply = match operation {
        ElementOperation::List { cursor, limit, range, by_score } => {
            list(transaction, &key, cursor, limit, range, by_score)
        }
        ElementOperation::Append(entry) => append_entry(transaction, &key, entry),
        ElementOperation::Put(batch) => put(transaction, &key, &batch),
        ElementOperation::ListState { cursor, limit } => {
            list_state(transaction, &key, cursor, limit)
        }
        ElementOperation::PutState { state, expires_at } => {
            put_state(transaction, &key, &state, expires_at)
        }
        ElementOperation::PutString { value, expires_at } => {
            let expires_at = expires_at.or(transaction.default_expiry());
            let written = transaction.put(&key, Value { expires_at, ..Value::string(value) });
            written.map(|()| ElementReply::Written).map_err(CollectionError::from)
        }
    };
    let reply = reply.unwrap_or_else(|error| {
        transaction.rollback(savepoint);
        ElementReply::Failed(error.to_string())
    });
    reply.encode()
}

fn list(
    transaction: &ShardTransaction<'_>,
    key: &Key,
    cursor: Option<ElementCursor>,
    limit: u32,
    range: Option<EntryRange>,
    by_score: bool,
) -> Result<ElementReply, CollectionError> {
    let Some(value) = transaction.get(key)? else { return Ok(ElementReply::Missing) };
    let header = match CollectionHeader::from_value(&value) {
        Err(CollectionError::WrongType) if cursor.is_some() => return Ok(ElementReply::Missing),
        Err(CollectionError::WrongType) => return Ok(ElementReply::NotACollection),
        header => header?,
    };
    let position = cursor.map_or(0, |cursor| cursor.position);
    if cursor.is_some_and(|cursor| cursor != ElementCursor::new(&header, position)) {
        return Ok(ElementReply::Missing);
    }
    let limit = limit.clamp(1, MAX_PAGE_ELEMENTS) as usize;
    let last_id = match header.collection_type {
        CollectionType::Stream => Some(Stream::from_header(header.clone())?.last_id()),
        _ if range.is_some() => return Ok(ElementReply::NotAStream),
        _ => None,
    };
    let page = match range {
        Some(range) => {
            read_stream_page(transaction, &header, range, position, limit, MAX_PAGE_BYTES)?
        }
        None if by_score && header.collection_type == CollectionType::SortedSet => {
            read_page_by_score(transaction, &header, position, limit, MAX_PAGE_BYTES)?
        }
        None => read_page(transaction, &header, position, limit, MAX_PAGE_BYTES)?,
    };
    Ok(ElementReply::Page(CollectionPage {
        summary: CollectionSummary::from(&header),
        expires_at: header.expires_at,
        elements: page.elements,
        cursor: (page.next_cursor != 0).then(|| ElementCursor::new(&header, page.next_cursor)),
        last_id,
    }))
}

fn list_state(
    transaction: &ShardTransaction<'_>,
    key: &Key,
    cursor: Option<StateCursor>,
    limit: u32,
) -> Result<ElementReply, CollectionError> {
    let header = match CollectionHeader::load(transaction, key, CollectionType::Stream) {
        Ok(Some(header)) => header,
        Err(CollectionError::WrongType) if cursor.is_none() => return Ok(ElementReply::NotAStream),
        Ok(None) | Err(CollectionError::WrongType) => return Ok(ElementReply::Missing),
        Err(error) => return Err(error),
    };
    let collection = collection_digest(&header);
    if cursor.is_some_and(|cursor| cursor.collection != collection) {
        return Ok(ElementReply::Missing);
    }
    let summary = CollectionSummary::from(&header);
    let start = cursor.map(|cursor| cursor.position).unwrap_or_default();
    let limit = limit.clamp(1, MAX_PAGE_ELEMENTS) as usize;
    let stream = Stream::from_header(header)?;
    let (state, next) = StreamState::read(transaction, &stream, start, limit)?;
    let cursor = next.map(|position| StateCursor { collection, position });
    Ok(ElementReply::State(StatePage { summary, state, cursor }))
}

fn put_state(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    state: &StreamState,
    expires_at: Option<Expiry>,
) -> Result<ElementReply, CollectionError> {
    let mut stream = match Stream::load_for_write(transaction, key) {
        Ok(Some(stream)) => stream,
        Ok(None) if has_expired(transaction, expires_at) => return Ok(ElementReply::Written),
        Ok(None) | Err(CollectionError::WrongType) => return Ok(ElementReply::Missing),
        Err(error) => return Err(error),
    };
    state.load_into(transaction, &mut stream)?;
    stream.store(transaction, key)?;
    Ok(ElementReply::Written)
}

fn has_expired(transaction: &ShardTransaction<'_>, expires_at: Option<Expiry>) -> bool {
    expires_at.is_some_and(|expiry| expiry.0 <= transaction.environment().time_ms())
}

fn append_entry(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    entry: NewEntry,
) -> Result<ElementReply, CollectionError> {
    match entry.append_to(transaction, key) {
        Ok(Some(id)) => Ok(ElementReply::Appended(id)),
        Ok(None) => {
            let reason = "the stream has used the highest possible ID; append to another key";
            Ok(ElementReply::Failed(reason.to_owned()))
        }
        Err(CollectionError::WrongType) => Ok(ElementReply::NotAStream),
        Err(error) => Err(error),
    }
}

fn put(
    transaction: &mut ShardTransaction<'_>,
    key: &Key,
    batch: &ElementBatch,
) -> Result<ElementReply, CollectionError> {
    let ElementBatch { collection_type, offset, expires_at, ref elements, last_id } = *batch;
    let is_empty = offset == 0 && elements.is_empty() && last_id.is_none();
    // The collection may expire between two batches, which must not fail the later one.
    if is_empty || has_expired(transaction, expires_at) {
        transaction.delete(key)?;
        return Ok(ElementReply::Written);
    }
    let header = match (offset, transaction.get_for_write(key)?) {
        (0, _) => CollectionHeader::new(collection_type, transaction),
        (_, None) => return Ok(ElementReply::Missing),
        (_, Some(value)) => match CollectionHeader::expect_type(&value, collection_type) {
            Err(CollectionError::WrongType) => return Ok(ElementReply::Missing),
            header => header?,
        },
    };
    // Adding a member twice has no effect, but a list would grow, and a stream would reject its IDs.
    if matches!(collection_type, CollectionType::List | CollectionType::Stream)
        && header.len != offset
    {
        let is_duplicate = header.len >= offset.saturating_add(elements.len() as u64);
        return Ok(if is_duplicate { ElementReply::Written } else { ElementReply::Missing });
    }
    let mut header = append(transaction, header, elements)?;
    if let Some(last_id) = last_id {
        let mut stream = Stream::from_header(header)?;
        stream.counters.last_id = stream.last_id().max(last_id);
        header = stream.flush(transaction)?;
    }
    let expires_at = expires_at.or(header.expires_at);
    CollectionHeader { expires_at, ..header }.store(transaction, key)?;
    Ok(ElementReply::Written)
}

impl ElementRequest {
    /// Encodes the request as the input of the procedure.
    pub fn encode(&self) -> Bytes {
        REQUEST_FORMAT.encode(self)
    }

    fn decode(input: &Bytes) -> Result<ElementRequest, DecodeError> {
        REQUEST_FORMAT.decode(Reader::sharing(input))
    }
}

impl ElementReply {
    fn encode(&self) -> Bytes {
        REPLY_FORMAT.encode(self)
    }

    /// Decodes the procedure's reply, or returns `None` if it is malformed.
    pub fn decode(reply: &Bytes) -> Option<ElementReply> {
        REPLY_FORMAT.decode(Reader::sharing(reply)).ok()
    }
}

codec_structs! {
    ElementRequest { key, operation, default_ttl_ms }
    ElementCursor { collection, position }
    StateCursor { collection, position }
    StatePage { summary, state, cursor }
    ElementBatch { collection_type, offset, expires_at, elements, last_id }
    CollectionPage { summary, expires_at, elements, cursor, last_id }
    CollectionSummary { collection_type, len }
}

codec_discriminants! { CollectionType }

codec_enum! { ElementOperation {
    0 => (ElementOperation::List { cursor, limit, range, by_score }) cursor, limit, range, by_score;
    1 => (ElementOperation::Put(batch)) batch;
    2 => (ElementOperation::Append(entry)) entry;
    3 => (ElementOperation::ListState { cursor, limit }) cursor, limit;
    4 => (ElementOperation::PutState { state, expires_at }) state, expires_at;
    5 => (ElementOperation::PutString { value, expires_at }) value, expires_at;
} }

codec_enum! { ElementReply {
    0 => (ElementReply::Page(page)) page;
    1 => (ElementReply::Written);
    2 => (ElementReply::Missing);
    3 => (ElementReply::NotACollection);
    4 => (ElementReply::Failed(reason)) reason;
    5 => (ElementReply::Appended(id)) id;
    6 => (ElementReply::NotAStream);
    7 => (ElementReply::State(page)) page;
} }

codec_enum! { Element {
    0 => (Element::Field { name, value }) name, value;
    1 => (Element::Item(item)) item;
    2 => (Element::Member(member)) member;
    3 => (Element::Scored { member, score }) member, score then check_score;
    4 => (Element::Entry(entry)) entry;
} }

fn check_score(score: f64) -> Result<f64, DecodeError> {
    if score.is_nan() {
        return Err(DecodeError::Invalid { field: "a score", problem: "is not a number" });
    }
    Ok(score)
}

#[cfg(test)]
mod tests {
    use super::ElementReply::{Missing, NotACollection, Written};
    use super::*;
    use crate::cluster::access::Permission;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;
    use crate::collection::stream::entry::StreamEntry;

    fn run(shard: &mut MemoryShard, operation: ElementOperation) -> ElementReply {
        let input =
            ElementRequest { key: Key::from("k"), operation, default_ttl_ms: None }.encode();
        let reply = shard.transact(|transaction| execute_request(&input, transaction));
        ElementReply::decode(&reply.unwrap()).unwrap()
    }

    fn sample_batch(collection_type: CollectionType, numbers: std::ops::Range<u8>) -> ElementBatch {
        let element = |number: u8| {
            let bytes = Bytes::from(vec![0xff, number]);
            match collection_type {
                CollectionType::Hash => Element::Field { name: bytes.clone(), value: bytes },
                CollectionType::List => Element::Item(bytes),
                CollectionType::Set => Element::Member(bytes),
                CollectionType::Stream => Element::Entry(StreamEntry {
                    id: EntryId { ms: 1, sequence: number.into() },
                    fields: vec![(bytes.clone(), bytes)],
                }),
                CollectionType::SortedSet => {
                    Element::Scored { member: bytes, score: f64::from(number) / 3.0 }
                }
            }
        };
        let offset = numbers.start.into();
        let elements = numbers.map(element).collect();
        ElementBatch {
            collection_type,
            offset,
            expires_at: Some(Expiry(u64::MAX >> 1)),
            elements,
            last_id: None,
        }
    }

    fn put_list_items(shard: &mut MemoryShard, numbers: std::ops::Range<u8>) -> ElementReply {
        run(shard, ElementOperation::Put(sample_batch(CollectionType::List, numbers)))
    }

    fn list_from(shard: &mut MemoryShard, cursor: Option<ElementCursor>) -> ElementReply {
        run(shard, ElementOperation::List { cursor, limit: 7, range: None, by_score: false })
    }

    #[test]
    fn batches_are_idempotent_and_read_back_in_pages() {
        for collection_type in CollectionType::ALL {
            let mut shard = MemoryShard::default();
            for numbers in [0..5, 0..20, 20..30, 20..30, 30..50, 20..30] {
                let batch = sample_batch(collection_type, numbers);
                assert_eq!(run(&mut shard, ElementOperation::Put(batch)), Written);
            }
            let expected = sample_batch(collection_type, 0..50);
            let mut elements = Vec::new();
            let mut cursor = None;
            while let ElementReply::Page(page) = list_from(&mut shard, cursor) {
                assert_eq!(page.summary, CollectionSummary { collection_type, len: 50 });
                assert_eq!(page.expires_at, expected.expires_at);
                assert!(page.elements.len() <= 7);
                elements.extend(page.elements);
                let Some(next) = page.cursor else { break };
                cursor = ElementCursor::parse(&next.to_string());
                assert_eq!(cursor, Some(next));
            }
            assert_eq!(elements.len(), 50, "{collection_type}");
            assert!(expected.elements.iter().all(|element| elements.contains(element)));
            assert!(collection_type != CollectionType::List || elements == expected.elements);
        }
    }

    #[test]
    fn batch_that_does_not_continue_the_collection_is_rejected() {
        let mut shard = MemoryShard::default();
        assert_eq!(put_list_items(&mut shard, 5..10), Missing);
        assert_eq!(put_list_items(&mut shard, 0..5), Written);
        assert_eq!(put_list_items(&mut shard, 6..10), Missing);
        assert_eq!(put_list_items(&mut shard, 4..10), Missing);
        let members = sample_batch(CollectionType::Set, 5..10);
        assert_eq!(run(&mut shard, ElementOperation::Put(members)), Missing);
    }

    #[test]
    fn empty_or_expired_batch_deletes_the_key() {
        let empty = sample_batch(CollectionType::List, 0..0);
        let later = sample_batch(CollectionType::List, 5..9);
        let empty_stream = sample_batch(CollectionType::Stream, 0..0);
        for batch in [empty, empty_stream, ElementBatch { expires_at: Some(Expiry(1)), ..later }] {
            let mut shard = MemoryShard::default();
            put_list_items(&mut shard, 0..5);
            assert_eq!(run(&mut shard, ElementOperation::Put(batch)), Written);
            assert_eq!(shard.row_count(Table::Keys), 0);
        }
    }

    #[test]
    fn cursor_ends_when_the_collection_is_replaced() {
        let mut shard = MemoryShard::default();
        assert_eq!(list_from(&mut shard, None), Missing);
        put_list_items(&mut shard, 0..20);
        let ElementReply::Page(page) = list_from(&mut shard, None) else { panic!("no page") };
        put_list_items(&mut shard, 0..20);
        assert_eq!(list_from(&mut shard, page.cursor), Missing);
        let put = shard.transact(|transaction| transaction.put(&"k".into(), Value::string("v")));
        put.unwrap().unwrap();
        assert_eq!(list_from(&mut shard, page.cursor), Missing);
        assert_eq!(list_from(&mut shard, None), NotACollection);
    }

    #[test]
    fn loading_needs_only_the_write_permission() {
        let mut shard = MemoryShard::default();
        shard.denied.insert((Permission::Read, Key::from("k")));
        assert_eq!(put_list_items(&mut shard, 0..5), Written);
        assert_eq!(put_list_items(&mut shard, 5..9), Written);
        assert!(matches!(list_from(&mut shard, None), ElementReply::Failed(_)));
    }
}
