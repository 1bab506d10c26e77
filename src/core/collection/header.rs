//! The header row of a collection, and the keys of its element rows.

use bytes::{Buf, BufMut, Bytes};

use crate::codec::codec_newtypes;
use crate::collection::ValueKind;
use crate::collection::store::rows::{
    COLLECTION_ID_BYTES, GARBAGE_PREFIX, Value, collection_id_bytes,
};
use crate::collection::store::transaction::{ShardTransaction, TransactionError};
use crate::listing::KeyRange;
use crate::types::{Expiry, Key, Revision};

/// The data structure that a collection holds. The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CollectionType {
    /// A map from fields to values.
    Hash = 0,
    /// A sequence.
    List = 1,
    /// A set of members.
    Set = 2,
    /// A set of members that are ordered by a score.
    SortedSet = 3,
    /// A log of entries with increasing IDs.
    Stream = 4,
}

names!(CollectionType:
    Hash = "hash", List = "list", Set = "set", SortedSet = "zset", Stream = "stream");

/// Identifies a collection independently of its key. IDs are never reused.
///
/// An ID is the creation time in Unix milliseconds followed by 64 random bits. The state machine
/// has no source of randomness, so it uses the revision and the index of the creating operation. A
/// restore assigns new IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CollectionId(pub [u8; CollectionId::BYTES]);

/// The last byte of a discard marker's key, which otherwise equals that of the garbage marker.
const DISCARD_SUFFIX: u8 = b'd';

/// Keys that start with this byte or a higher one are markers. Only version 0.1.0 uses this value.
const MIN_MARKER_PREFIX: u8 = 0xfe;

codec_newtypes! { CollectionId }

impl CollectionId {
    /// The length of an ID.
    pub const BYTES: usize = COLLECTION_ID_BYTES;

    /// Generates a new ID.
    pub fn generate(transaction: &mut ShardTransaction<'_>) -> CollectionId {
        CollectionId::from_parts(transaction.environment().time_ms(), transaction.rng().next_u64())
    }

    /// Creates an ID from a Unix time in milliseconds and a random number.
    pub fn from_parts(time_ms: u64, random: u64) -> CollectionId {
        let time_ms = u128::from(time_ms & (u64::MAX >> 1));
        CollectionId((time_ms << 64 | u128::from(random)).to_be_bytes())
    }

    /// Returns the ID for a set created by operation `op_index` of the log entry at `revision`.
    pub(crate) fn for_operation(revision: Revision, op_index: usize) -> CollectionId {
        CollectionId::from_parts(revision.0, op_index as u64)
    }

    /// Returns whether [`Self::for_operation`] produced this ID for an operation at `revision`.
    pub(crate) fn is_created_at(self, revision: Revision) -> bool {
        self.0.starts_with(&revision.0.to_be_bytes())
    }

    /// Returns the ID in a value of the given kind, or `None` if the value is not a header.
    pub fn of_header(kind: ValueKind, bytes: &[u8]) -> Option<CollectionId> {
        collection_id_bytes(kind, bytes).copied().map(CollectionId)
    }

    /// Returns the key of an element row: this ID followed by `parts`.
    pub fn element_key(self, parts: &[&[u8]]) -> Key {
        let mut key = smallvec::SmallVec::<u8, 96>::from(self.0);
        parts.iter().for_each(|part| key.extend_from_slice_copy(part));
        Key::new(&key)
    }

    /// Returns the part of an element row's key that follows the ID.
    pub(super) fn strip(key: &Key) -> &[u8] {
        key.as_bytes().get(CollectionId::BYTES..).unwrap_or_default()
    }

    /// Writes element rows of another collection under this ID.
    ///
    /// # Errors
    /// Fails if the writes exceed their limit.
    pub fn put_copies(
        self,
        transaction: &mut ShardTransaction<'_>,
        rows: Vec<(Key, Bytes)>,
    ) -> Result<(), TransactionError> {
        rows.into_iter().try_for_each(|(key, value)| {
            transaction.put_element(self.element_key(&[Self::strip(&key)]), value)
        })
    }

    /// Returns the range of all element rows of this collection.
    pub fn element_range(self) -> KeyRange {
        KeyRange::with_prefix(&self.0)
    }

    /// Returns the collection that an element row belongs to, or `None` for a marker.
    pub fn of_element_key(key: &Key) -> Option<CollectionId> {
        let id = key.as_bytes().first_chunk().filter(|id| id[0] < MIN_MARKER_PREFIX)?;
        Some(CollectionId(*id))
    }

    /// Returns the key of the row that marks this collection's elements for removal.
    pub fn garbage_key(self) -> Key {
        Key::new(&[&[GARBAGE_PREFIX][..], &self.0].concat())
    }

    /// Returns the key of the row that marks this collection as having discarded some of its rows.
    pub(crate) fn discard_marker_key(self) -> Key {
        Key::new(&[&[GARBAGE_PREFIX][..], &self.0, &[DISCARD_SUFFIX]].concat())
    }

    /// Returns the collection that a discard marker refers to.
    pub(super) fn of_discard_marker_key(key: &Key) -> Option<CollectionId> {
        let id = key.as_bytes().strip_prefix(&[GARBAGE_PREFIX])?.strip_suffix(&[DISCARD_SUFFIX])?;
        id.try_into().ok().map(CollectionId)
    }

    /// Returns whether `key` is that of a garbage marker or a discard marker.
    pub(crate) fn marks_garbage(key: &Key) -> bool {
        key.as_bytes().starts_with(&[GARBAGE_PREFIX])
    }

    /// Returns the range of all garbage markers and discard markers.
    pub fn garbage_range() -> KeyRange {
        KeyRange::with_prefix(&[GARBAGE_PREFIX])
    }

    /// Returns the collection that a garbage marker refers to.
    pub fn of_garbage_key(key: &Key) -> Option<CollectionId> {
        let id = key.as_bytes().strip_prefix(&[GARBAGE_PREFIX])?;
        id.try_into().ok().map(CollectionId)
    }
}

/// The result of an operation on a collection.
pub type Result<T, E = CollectionError> = std::result::Result<T, E>;

/// Why an operation on a collection failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CollectionError {
    /// The key holds a value of another type.
    #[error("the key holds a value of another type")]
    WrongType,
    /// A stored row is malformed or missing.
    #[error("the collection is corrupt: {0}")]
    Corrupt(&'static str),
    /// The elements to return are larger than a reply may be.
    #[error("the elements exceed {max_bytes} bytes; read them in pages")]
    ReadTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// The ID of a new entry does not exceed the last ID of its stream.
    #[error("the entry ID must be greater than the last ID of the stream")]
    EntryIdTooSmall,
    /// A stream entry has no fields, or too many.
    #[error("the entry has {count} fields, but must have between 1 and {max}")]
    FieldCount {
        /// The number of fields.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// The name of a consumer group or of a consumer is too long.
    #[error("the group or consumer name has {bytes} bytes, but the limit is {max_bytes}")]
    NameTooLong {
        /// The length of the name.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// A read or write failed.
    #[error(transparent)]
    Transaction(#[from] TransactionError),
}

/// The value of a collection's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionHeader {
    /// The data structure.
    pub collection_type: CollectionType,
    /// The prefix of the element rows.
    pub id: CollectionId,
    /// The number of elements. Only a stream can be stored without any.
    pub len: u64,
    /// State that is specific to the type, such as the position of a list's first element.
    pub state: Bytes,
    /// The expiry time of the whole collection.
    pub expires_at: Option<Expiry>,
}

impl CollectionHeader {
    /// Creates the header of an empty collection with a new ID and the default expiry.
    pub fn new(collection_type: CollectionType, transaction: &mut ShardTransaction<'_>) -> Self {
        let header =
            CollectionHeader::with_id(collection_type, CollectionId::generate(transaction));
        CollectionHeader { expires_at: transaction.default_expiry(), ..header }
    }

    /// Creates the header of an empty collection. `id` must never have been used.
    pub(crate) fn with_id(collection_type: CollectionType, id: CollectionId) -> Self {
        CollectionHeader { collection_type, id, len: 0, state: Bytes::new(), expires_at: None }
    }

    /// Reads the header at `key`, or returns `None` if the key has no value.
    ///
    /// # Errors
    /// Fails if the key holds something other than a collection of type `expected`.
    pub fn load(
        transaction: &ShardTransaction<'_>,
        key: &Key,
        expected: CollectionType,
    ) -> Result<Option<CollectionHeader>> {
        transaction.get(key)?.map(|value| Self::expect_type(&value, expected)).transpose()
    }

    /// Decodes `value` as the header of a collection of type `expected`.
    ///
    /// # Errors
    /// Fails if it is something else.
    pub fn expect_type(value: &Value, expected: CollectionType) -> Result<Self> {
        let header = Self::from_value(value)?;
        if header.collection_type != expected {
            return Err(CollectionError::WrongType);
        }
        Ok(header)
    }

    /// Writes the header to `key`, or deletes the key if the collection is empty and not a stream.
    /// This must follow every change to the elements, so that watches and permissions apply to it.
    ///
    /// # Errors
    /// Fails if the key cannot be written.
    pub fn store(
        &self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<(), TransactionError> {
        if self.len == 0 && self.collection_type != CollectionType::Stream {
            return transaction.delete(key).map(drop);
        }
        transaction.put(key, self.to_value())
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// Fails if the value is not a collection, or is malformed.
    pub fn from_value(value: &Value) -> Result<CollectionHeader> {
        if value.kind != ValueKind::Collection {
            return Err(CollectionError::WrongType);
        }
        let header = Self::decode(value.bytes.clone(), value.expires_at);
        header.ok_or(CollectionError::Corrupt("malformed header"))
    }

    /// Decodes the bytes of a value whose kind is [`ValueKind::Collection`].
    pub fn decode(mut bytes: Bytes, expires_at: Option<Expiry>) -> Option<CollectionHeader> {
        let collection_type = *CollectionType::ALL.get(usize::from(bytes.try_get_u8().ok()?))?;
        let id = CollectionId(bytes.try_get_u128().ok()?.to_be_bytes());
        let len = bytes.try_get_u64_le().ok()?;
        Some(CollectionHeader { collection_type, id, len, state: bytes, expires_at })
    }

    /// Encodes the header: the type (1 byte), the ID, the length (8 bytes, little-endian) and the
    /// state.
    pub fn to_value(&self) -> Value {
        let mut bytes = Vec::with_capacity(1 + CollectionId::BYTES + 8 + self.state.len());
        bytes.put_u8(self.collection_type as u8);
        bytes.put_slice(&self.id.0);
        bytes.put_u64_le(self.len);
        bytes.put_slice(&self.state);
        Value { bytes: bytes.into(), kind: ValueKind::Collection, expires_at: self.expires_at }
    }
}
