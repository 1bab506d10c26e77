//! The encoding of a stream's rows, and the directories that find groups and consumers by name.

use bytes::Bytes;

use crate::codec::{Codec, Format, Reader};
use crate::collection::header::{CollectionError, CollectionId, Result};
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::index::Index;
use crate::listing::Direction;
use crate::types::{Key, Sha256};

/// The format of the header state, and of all rows other than tree nodes.
pub(super) const FORMAT: Format = Format { name: "a row of a stream", version: 1 };

/// The maximum length of the name of a group or consumer. Each delivery rewrites both names.
const MAX_NAME_BYTES: usize = 1024;

pub(super) fn decode_record<T: Codec>(row: &Bytes) -> Result<T> {
    FORMAT.decode(Reader::sharing(row)).or(Err(CollectionError::Corrupt("malformed stream row")))
}

/// Reads a row that must exist.
pub(super) fn read_record<T: Codec>(transaction: &ShardTransaction<'_>, key: &Key) -> Result<T> {
    let row = transaction.get_element(key)?;
    decode_record(&row.ok_or(CollectionError::Corrupt("a stream row is missing"))?)
}

/// A map from names to the numbers that represent them in row keys. Changes are written at once.
///
/// It is ordered by a hash of the name. The hash needs no secret, because it occurs only in values.
#[derive(Debug)]
pub(super) struct Directory(Index<1>);

impl Directory {
    pub(super) fn open(id: CollectionId, prefix: &[u8]) -> Directory {
        Directory(Index::open(id, prefix))
    }

    pub(super) fn len(&self, transaction: &ShardTransaction<'_>) -> Result<u64> {
        self.0.len(transaction)
    }

    pub(super) fn get(
        &self,
        transaction: &ShardTransaction<'_>,
        name: &[u8],
    ) -> Result<Option<u64>> {
        Ok(self.0.get(transaction, hash_name(name))?.map(|[number]| number))
    }

    /// Iterates over all numbers, in no particular order.
    pub(super) fn numbers<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
    ) -> Result<impl Iterator<Item = Result<u64>> + use<'t>> {
        Ok(self.numbers_from(transaction, 0)?.map(|slot| slot.map(|(_, number)| number)))
    }

    /// Iterates over the hashes from `first_hash` on, each with its number.
    pub(super) fn numbers_from<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
        first_hash: u128,
    ) -> Result<impl Iterator<Item = Result<(u128, u64)>> + use<'t>> {
        let slots = self.0.range(transaction, first_hash..=u128::MAX, Direction::Forward)?;
        Ok(slots.map(|slot| slot.map(|(hash, [number])| (hash, number))))
    }

    pub(super) fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
        number: u64,
    ) -> Result<()> {
        if name.len() > MAX_NAME_BYTES {
            return Err(CollectionError::NameTooLong {
                bytes: name.len(),
                max_bytes: MAX_NAME_BYTES,
            });
        }
        self.0.insert(transaction, hash_name(name), [number])?;
        self.0.flush(transaction)
    }

    pub(super) fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        name: &[u8],
    ) -> Result<Option<u64>> {
        let removed = self.0.remove(transaction, hash_name(name))?;
        self.0.flush(transaction)?;
        Ok(removed.map(|[number]| number))
    }
}

fn hash_name(name: &[u8]) -> u128 {
    let hash = Sha256::digest(name);
    u128::from_be_bytes(std::array::from_fn(|index| hash.0[index]))
}
