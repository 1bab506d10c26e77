//! An ordered map from 128-bit keys to a few numbers, on top of a [`CountedTree`].
//!
//! An entry of the tree is the key (16 bytes) followed by the numbers (8 bytes each), all
//! big-endian. The size is fixed, so a removal need not make a node larger, and can run on a full
//! disk.

use std::cell::Cell;
use std::ops::{Range, RangeInclusive};

use bytes::{Buf, BufMut, Bytes};

use crate::collection::counted_tree::CountedTree;
use crate::collection::discarded::Payload;
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::Direction;
use crate::load::disk_space::DiskSpace;
use crate::load::quota::QuotaSpace;

const KEY_BYTES: usize = size_of::<u128>();
const NUMBER_BYTES: usize = size_of::<u64>();

/// A key of an [`Index`] and its value.
pub(super) type Slot<const N: usize> = (u128, [u64; N]);

/// A handle to a map whose values are `N` numbers. After changing the map, call
/// [`flush`](Self::flush).
#[derive(Debug)]
pub(super) struct Index<const N: usize>(CountedTree);

impl<const N: usize> Index<N> {
    /// Opens the map whose row keys start with `id` and `prefix`.
    pub(super) fn open(id: CollectionId, prefix: &[u8]) -> Self {
        Index(CountedTree::open(id, prefix))
    }

    pub(super) fn len(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        self.0.len(transaction)
    }

    /// Returns the number of keys that are less than `key`.
    pub(super) fn count_below(&self, transaction: &ShardTransaction<'_>, key: u128) -> Result<u64> {
        if key == 0 {
            return Ok(0);
        }
        let key = key.to_be_bytes();
        self.0.partition_point(transaction, &|entry| Ok(entry < &key[..]))
    }

    /// Iterates over the slots whose keys are in the range.
    pub(super) fn range<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
        keys: RangeInclusive<u128>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<Slot<N>>> + use<'t, N>> {
        let start = self.count_below(transaction, *keys.start())?;
        let end = match keys.end().checked_add(1) {
            Some(after) => self.count_below(transaction, after)?,
            None => self.len(transaction)?,
        };
        let entries = self.0.iter(transaction, start..end.max(start), direction);
        Ok(entries.map(|entry| Self::decode(&entry?)))
    }

    /// Returns the slot at `rank`, which must be below the length.
    pub(super) fn slot_at(&self, transaction: &ShardTransaction<'_>, rank: u64) -> Result<Slot<N>> {
        let (_, entry) = self.0.cursor(transaction).seek(rank)?;
        Self::decode(&entry)
    }

    /// Returns the first key in `direction`.
    pub(super) fn first_key(
        &self,
        transaction: &ShardTransaction<'_>,
        direction: Direction,
    ) -> Result<Option<u128>> {
        let first = self.range(transaction, 0..=u128::MAX, direction)?.next().transpose()?;
        Ok(first.map(|(key, _)| key))
    }

    pub(super) fn get(
        &self,
        transaction: &ShardTransaction<'_>,
        key: u128,
    ) -> Result<Option<[u64; N]>> {
        Ok(self.search(transaction, key)?.1)
    }

    /// Adds a key that is greater than all `len` keys of the map.
    pub(super) fn push(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        len: u64,
        key: u128,
        value: [u64; N],
    ) -> Result<()> {
        self.0.insert(transaction, len, Self::encode(key, value))
    }

    /// Sets the value of a key, and returns its previous value.
    pub(super) fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        key: u128,
        value: [u64; N],
    ) -> Result<Option<[u64; N]>> {
        let (rank, previous) = self.search(transaction, key)?;
        if previous.is_some() {
            self.0.remove(transaction, rank..rank + 1)?;
        }
        self.0.insert(transaction, rank, Self::encode(key, value))?;
        Ok(previous)
    }

    /// Removes a key, and returns its value.
    pub(super) fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        key: u128,
    ) -> Result<Option<[u64; N]>> {
        let (rank, value) = self.search(transaction, key)?;
        if value.is_none() {
            return Ok(None);
        }
        // Hiding lets one call remove many scattered keys, but it makes a branch larger.
        let environment = transaction.environment();
        let may_grow = environment.disk_space() == DiskSpace::Available
            && environment.quota_space() == QuotaSpace::Available;
        if may_grow {
            self.0.remove_or_hide(transaction, rank)?;
        } else {
            self.0.remove(transaction, rank..rank + 1)?;
        }
        Ok(value)
    }

    /// Removes any number of keys with a logarithmic number of writes. If `row_prefix` is given,
    /// the row that consists of this prefix and the first number of each value is removed too.
    pub(super) fn discard(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
        row_prefix: Option<&'static [u8]>,
    ) -> Result<()> {
        let payload = row_prefix.map(|prefix| Payload {
            prefix: Bytes::from_static(prefix),
            skip: KEY_BYTES as u8,
            len: NUMBER_BYTES as u8,
        });
        self.0.discard(transaction, ranks, payload)
    }

    /// Writes the changes to the transaction.
    pub(super) fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<()> {
        self.0.flush(transaction)
    }

    /// Returns the rank that `key` has or would have, and its value.
    fn search(
        &self,
        transaction: &ShardTransaction<'_>,
        key: u128,
    ) -> Result<(u64, Option<[u64; N]>)> {
        // A binary search must examine the last entry that satisfies its predicate, so it finds the
        // key without a second descent.
        let found = Cell::new(None);
        let end = self.0.partition_point(transaction, &|entry| {
            let (other, value) = Self::decode(entry)?;
            if other == key {
                found.set(Some(value));
            }
            Ok(other <= key)
        })?;
        Ok((end.saturating_sub(found.get().is_some().into()), found.get()))
    }

    fn encode(key: u128, value: [u64; N]) -> Bytes {
        let mut entry = Vec::with_capacity(KEY_BYTES + N * NUMBER_BYTES);
        entry.put_u128(key);
        value.into_iter().for_each(|number| entry.put_u64(number));
        entry.into()
    }

    fn decode(mut entry: &[u8]) -> Result<Slot<N>> {
        if entry.len() != KEY_BYTES + N * NUMBER_BYTES {
            return Err(CollectionError::Corrupt("malformed stream index"));
        }
        Ok((entry.get_u128(), std::array::from_fn(|_| entry.get_u64())))
    }
}
