//! The index that orders the members of a sorted set by score, and then by their bytes.
//!
//! The index is a [`CountedTree`] with one entry per member. A member's *sort key* is its encoded
//! score followed by its bytes. The entry of a short member is the whole sort key. The entry of a
//! long member is a prefix of the sort key followed by the member's digest, which locates the full
//! member in the set's map. Nodes therefore stay small, and a long member is stored only once. A
//! search reads a long member from the map only if the search key starts with the stored prefix.

use std::cell::Cell;

use bytes::{Buf, Bytes};

use crate::collection::counted_tree::CountedTree;
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::map::{DIGEST_BYTES, Digest, MapEntry, digest_key, member_digest};
use crate::collection::store::transaction::ShardTransaction;

const TREE_NAME: &[u8] = b"n";

const SIGN_BIT: u64 = 1 << 63;

const SCORE_BYTES: usize = size_of::<u64>();

/// The maximum length of a sort key that is stored inline. This constant is part of the on-disk
/// format.
const MAX_INLINE_BYTES: usize = SCORE_BYTES + 48;

/// The length of the prefix that is stored for a long sort key. The prefix and the digest together
/// exceed [`MAX_INLINE_BYTES`], so the two kinds of entry are distinguished by length.
const PREFIX_BYTES: usize = MAX_INLINE_BYTES + 1 - DIGEST_BYTES;

const MALFORMED_SCORE: CollectionError = CollectionError::Corrupt("malformed score");
const MISSING_MEMBER: CollectionError = CollectionError::Corrupt("an indexed member is missing");
const MISSING_ENTRY: CollectionError = CollectionError::Corrupt("a member is not in the index");

/// Maps a score to an integer with the same order. Negative zero is treated as zero.
pub(super) fn encode_score(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits }
}

/// Decodes the score at the start of `bytes`.
pub(super) fn decode_score(mut bytes: &[u8]) -> Result<f64> {
    let encoded = bytes.try_get_u64().map_err(|_| MALFORMED_SCORE)?;
    Ok(f64::from_bits(if encoded & SIGN_BIT == 0 { !encoded } else { encoded ^ SIGN_BIT }))
}

/// Returns the byte string by which a member is ordered.
pub(super) fn sort_key(score: f64, member: &[u8]) -> Vec<u8> {
    [&encode_score(score).to_be_bytes(), member].concat()
}

/// Returns the entry for a sort key. `digest` is called only if the member is long.
fn to_entry(sort_key: &[u8], digest: impl FnOnce() -> Digest) -> Bytes {
    if sort_key.len() <= MAX_INLINE_BYTES {
        return Bytes::copy_from_slice(sort_key);
    }
    [&sort_key[..PREFIX_BYTES], &digest()[..]].concat().into()
}

/// The part of an entry that identifies its member.
enum IndexedMember<'e> {
    /// The bytes of a short member.
    Inline(&'e [u8]),
    /// The digest of a long member.
    Digest(&'e Digest),
}

impl IndexedMember<'_> {
    fn of_entry(entry: &[u8]) -> IndexedMember<'_> {
        match entry.last_chunk().filter(|_| entry.len() > MAX_INLINE_BYTES) {
            Some(digest) => IndexedMember::Digest(digest),
            None => IndexedMember::Inline(entry.get(SCORE_BYTES..).unwrap_or_default()),
        }
    }
}

/// Returns the digest of an entry's member in the map whose hash key is `seed`.
pub(super) fn entry_digest(seed: u128, entry: &[u8]) -> Digest {
    match IndexedMember::of_entry(entry) {
        IndexedMember::Inline(member) => member_digest(seed, member),
        IndexedMember::Digest(digest) => *digest,
    }
}

/// A handle to the index of a sorted set.
///
/// Searches read long members from the set's map. While a member is inserted or removed, the map
/// must therefore contain all other members of the index.
#[derive(Debug)]
pub(super) struct ScoreIndex {
    id: CollectionId,
    /// The entries in rank order. Add and remove single members with [`Self::update`].
    pub(super) tree: CountedTree,
}

impl ScoreIndex {
    /// Opens the index of a sorted set. It is empty if the set is new.
    pub(super) fn open(id: CollectionId) -> ScoreIndex {
        ScoreIndex { id, tree: CountedTree::open(id, TREE_NAME) }
    }

    /// Returns the number of members whose sort keys are less than `bound`.
    pub(super) fn count_below(
        &self,
        transaction: &ShardTransaction<'_>,
        bound: &[u8],
    ) -> Result<u64> {
        self.tree.partition_point(transaction, &|entry| self.is_below(transaction, entry, bound))
    }

    /// Returns whether the index has `member` with the encoded `score`.
    pub(super) fn contains(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
        digest: &dyn Fn() -> Digest,
        score: &[u8],
    ) -> Result<bool> {
        let key = [score, member].concat();
        let own = to_entry(&key, digest);
        // A binary search always examines the entry at the rank that it returns.
        let is_found = Cell::new(false);
        self.tree.partition_point(transaction, &|entry| {
            is_found.set(is_found.get() || entry == &own[..]);
            Ok(!is_found.get() && self.is_below(transaction, entry, &key)?)
        })?;
        Ok(is_found.get())
    }

    /// Changes the score of a member from `from` to `to`.
    ///
    /// The member is inserted if `from` is `None`, and removed if `to` is `None`. `digest` computes
    /// the member's digest.
    pub(super) fn update(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        member: &[u8],
        digest: &dyn Fn() -> Digest,
        from: Option<f64>,
        to: Option<f64>,
    ) -> Result<()> {
        if from == to {
            return Ok(());
        }
        if let Some(score) = from {
            let key = sort_key(score, member);
            let own = to_entry(&key, digest);
            // The member may already have been removed from the map, so do not look up its entry.
            let rank = self.tree.partition_point(transaction, &|entry| {
                Ok(entry != &own[..] && self.is_below(transaction, entry, &key)?)
            })?;
            if self.tree.remove_or_hide(transaction, rank)? != own {
                return Err(MISSING_ENTRY);
            }
        }
        if let Some(score) = to {
            let key = sort_key(score, member);
            let rank = self.count_below(transaction, &key)?;
            self.tree.insert(transaction, rank, to_entry(&key, digest))?;
        }
        Ok(())
    }

    /// Returns the member that `entry` refers to. A long member is read from the map.
    pub(super) fn read_member(
        &self,
        transaction: &ShardTransaction<'_>,
        entry: &[u8],
    ) -> Result<Bytes> {
        match IndexedMember::of_entry(entry) {
            IndexedMember::Inline(member) => {
                transaction.charge_work(member.len())?;
                // A slice would keep the whole node in memory.
                Ok(Bytes::copy_from_slice(member))
            }
            IndexedMember::Digest(digest) => {
                let row = transaction.get_element(&digest_key(self.id, digest))?;
                Ok(MapEntry::decode(row.ok_or(MISSING_MEMBER)?)?.member)
            }
        }
    }

    /// Returns whether the sort key of an entry's member is less than `bound`.
    fn is_below(
        &self,
        transaction: &ShardTransaction<'_>,
        entry: &[u8],
        bound: &[u8],
    ) -> Result<bool> {
        if entry.len() <= MAX_INLINE_BYTES {
            return Ok(entry < bound);
        }
        let prefix = &entry[..PREFIX_BYTES];
        if !bound.starts_with(prefix) {
            return Ok(prefix < bound);
        }
        Ok(self.read_member(transaction, entry)?[..] < bound[SCORE_BYTES..])
    }
}
