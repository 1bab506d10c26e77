//! Assigns new IDs to the collections of a fill, and finds the shard of each element.
//!
//! An element row names its collection only by ID, but must be written to the shard of the collection's
//! key. The headers are therefore read first. If they do not all fit in memory, the collections are
//! loaded in several rounds, each of which reads the source again.

use std::collections::BTreeMap;

use coterie_core::collection::header::{CollectionHeader, CollectionId};
use coterie_core::collection::store::rows::Value;
use coterie_core::types::{Key, PartitionId, Sha256};

use crate::backup::BackupJobError;

/// The memory for the collections of one round.
const MAX_ROUND_BYTES: u64 = 128 << 20;

/// A round also uses at most this fraction of `--memory`, expressed as a divisor.
const ROUND_MEMORY_DIVISOR: u64 = 32;

/// The estimated memory of a collection in a round, apart from its key.
const COLLECTION_OVERHEAD_BYTES: u64 = 128;

/// Where the elements of a collection are written.
pub(super) struct CollectionTarget {
    pub(super) key: Key,
    pub(super) shard: PartitionId,
    pub(super) id: CollectionId,
}

/// The collections in a range of keys.
pub(super) struct CollectionRound {
    /// The targets by the IDs in the source.
    targets: BTreeMap<CollectionId, CollectionTarget>,
    bytes: u64,
    max_bytes: u64,
    is_preferred: bool,
}

impl CollectionRound {
    /// Starts a round on a node with the limit `memory`. `is_preferred` identifies the source.
    pub(super) fn new(memory: Option<u64>, is_preferred: bool) -> CollectionRound {
        let max_bytes = (memory.unwrap_or(u64::MAX) / ROUND_MEMORY_DIVISOR).min(MAX_ROUND_BYTES);
        CollectionRound { targets: BTreeMap::new(), bytes: 0, max_bytes, is_preferred }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    /// Returns whether the round must end. An empty round is never full.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.max_bytes
    }

    /// Adds the collection at `key`, and returns its header with the new ID.
    pub(super) fn add_header(
        &mut self,
        key: &Key,
        shard: PartitionId,
        header: Value,
    ) -> Result<Value, BackupJobError> {
        let corrupt = || BackupJobError::CorruptCollection { key: key.clone() };
        let header =
            CollectionHeader::decode(header.bytes, header.expires_at).ok_or_else(corrupt)?;
        let id = self.new_id(key, header.id);
        let target = CollectionTarget { key: key.clone(), shard, id };
        if self.targets.insert(header.id, target).is_some() {
            return Err(corrupt());
        }
        self.bytes += key.as_bytes().len() as u64 + COLLECTION_OVERHEAD_BYTES;
        Ok(CollectionHeader { id, ..header }.to_value())
    }

    /// Returns the target of an element row and the part of its key after the ID, or `None` unless it
    /// belongs to a collection of this round.
    pub(super) fn locate_element(&self, key: &Key) -> Option<(&CollectionTarget, Key)> {
        let target = self.targets.get(&CollectionId::of_element_key(key)?)?;
        Some((target, Key::new(&key.as_bytes()[CollectionId::BYTES..])))
    }

    /// Returns an ID that is the same in every attempt, so that an attempt completes the collections
    /// of an earlier one.
    ///
    /// The old ID cannot be kept. Another shard of the source may use it for another key, and the
    /// other source may use it for other elements. Its time is kept, so the elements stay sorted.
    fn new_id(&self, key: &Key, old: CollectionId) -> CollectionId {
        const TIME_BYTES: usize = 8;
        let input = [&[u8::from(self.is_preferred)][..], &old.0, key.as_bytes()].concat();
        let mut id = old;
        id.0[TIME_BYTES..].copy_from_slice(&Sha256::digest(&input).0[..TIME_BYTES]);
        id
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::collection::header::CollectionType;

    use super::*;

    const OLD: CollectionId = CollectionId([1; CollectionId::BYTES]);

    fn add(round: &mut CollectionRound, key: &str) -> Result<CollectionId, BackupJobError> {
        let collection_type = CollectionType::Set;
        let state = Bytes::new();
        let header = CollectionHeader { collection_type, id: OLD, len: 1, state, expires_at: None };
        let header = round.add_header(&Key::from(key), PartitionId(0), header.to_value())?;
        Ok(CollectionId::of_header(header.kind, &header.bytes).unwrap())
    }

    #[test]
    fn new_id_depends_only_on_the_key_and_the_source() {
        let id =
            |key, is_preferred| add(&mut CollectionRound::new(None, is_preferred), key).unwrap();
        assert_eq!(id("a", true), id("a", true));
        assert_ne!(id("a", true), id("a", false));
        assert_ne!(id("a", true), id("b", true));
    }

    #[test]
    fn round_locates_only_the_elements_of_its_collections() {
        let mut round = CollectionRound::new(Some(0), true);
        assert!(!round.is_full());
        let id = add(&mut round, "a").unwrap();
        assert!(round.is_full());
        let (target, suffix) = round.locate_element(&OLD.element_key(&[b"e"])).unwrap();
        assert_eq!((target.id, suffix), (id, Key::from("e")));
        assert!(round.locate_element(&id.element_key(&[b"e"])).is_none());
        assert!(round.locate_element(&OLD.garbage_key()).is_none());
        assert!(matches!(add(&mut round, "b"), Err(BackupJobError::CorruptCollection { .. })));
    }
}
