//! What the state machine needs to know about a value that a write replaces.

use crate::collection::header::CollectionId;
use crate::shard::digest::StateDigest;
use crate::shard::stored::StoredValue;
use crate::types::{Key, KeyspaceId};

/// A summary of the value that a row had before a write. The default stands for no value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplacedValue {
    /// Whether there was a value, even an expired one.
    pub(super) has_value: bool,
    /// The amount to subtract from the group's digest.
    pub(super) digest: StateDigest,
    /// The collection whose header the value was, even if it had expired. Its elements become
    /// garbage unless the entry stores the header again.
    pub(super) collection: Option<CollectionId>,
}

impl ReplacedValue {
    pub(super) fn new(key: &Key, stored: &StoredValue) -> ReplacedValue {
        ReplacedValue {
            has_value: stored.value.is_some(),
            digest: StateDigest::of_value(key, stored),
            collection: stored.collection_id(),
        }
    }

    /// Like [`new`](Self::new), for the row of a collection's element.
    pub(super) fn of_element(key: &Key, stored: &StoredValue) -> ReplacedValue {
        let digest = StateDigest::of_value_in(KeyspaceId::ELEMENTS, key, stored);
        ReplacedValue { has_value: stored.value.is_some(), digest, collection: None }
    }
}
