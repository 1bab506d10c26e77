//! The rows of one write: a single row, an atomic batch, or a [chunk](crate::kv::chunk).

use coterie_primitives::placement::hash_tag;

use crate::types::{Key, PartitionId, Row};

/// The rows of one write, which a replica stores completely or not at all.
///
/// The rows are in one keyspace and sorted by key. Only those of a chunk can be in several partitions.
/// A single row needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRows {
    /// The first row, which determines the keyspace of all rows.
    pub first: Row,
    /// The other rows of a batch.
    pub rest: Vec<Row>,
}

impl From<Row> for WriteRows {
    fn from(first: Row) -> WriteRows {
        WriteRows { first, rest: Vec::new() }
    }
}

impl WriteRows {
    /// Collects rows, or returns `None` if there are none.
    pub fn from_rows(rows: impl IntoIterator<Item = Row>) -> Option<WriteRows> {
        let mut rows = rows.into_iter();
        Some(WriteRows { first: rows.next()?, rest: rows.collect() })
    }

    /// Iterates over the rows.
    pub fn iter(&self) -> impl Iterator<Item = &Row> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// Converts the write into its rows.
    pub fn into_rows(self) -> impl Iterator<Item = Row> {
        std::iter::once(self.first).chain(self.rest)
    }

    /// Splits the write into runs of consecutive rows that are in the same partition.
    pub fn split_by_partition(
        self,
        partition_of: impl Fn(&Key) -> PartitionId,
    ) -> impl Iterator<Item = WriteRows> {
        let mut rows = self.into_rows().peekable();
        std::iter::from_fn(move || {
            let first = rows.next()?;
            let partition = partition_of(&first.key);
            let rest =
                std::iter::from_fn(|| rows.next_if(|row| partition_of(&row.key) == partition));
            Some(WriteRows { first, rest: rest.collect() })
        })
    }

    /// Returns the number of bytes that the rows count toward size limits and memory budgets.
    pub fn cost_bytes(&self) -> usize {
        self.iter().map(Row::cost_bytes).sum()
    }

    /// Returns whether a coordinator could have sent these keys in one write that is not a chunk.
    pub fn has_valid_keys(&self, partition_of: impl Fn(&Key) -> PartitionId) -> bool {
        let mut pairs = self.iter().zip(&self.rest);
        self.has_ascending_keys()
            && pairs.all(|(a, b)| partition_of(&a.key) == partition_of(&b.key))
    }

    /// Returns whether a coordinator could have sent these keys as a chunk.
    pub fn is_valid_chunk(&self) -> bool {
        !self.first.keyspace.merge_strategy().is_crdt() && self.has_ascending_keys()
    }

    fn has_ascending_keys(&self) -> bool {
        let mut pairs = self.iter().zip(&self.rest);
        !self.first.key.as_bytes().is_empty()
            && pairs.all(|(a, b)| a.keyspace == b.keyspace && a.key < b.key)
    }
}

/// Returns whether both keys have a hash tag, and it is the same.
pub fn share_hash_tag(a: &Key, b: &Key) -> bool {
    hash_tag(a.as_bytes()).is_some_and(|tag| hash_tag(b.as_bytes()) == Some(tag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{KeyspaceId, RowData, Version};

    #[test]
    fn batch_has_ascending_keys_in_one_partition() {
        let is_valid = |keys: &[&str]| {
            let rows = keys.iter().map(|key| {
                let record = RowData::new(Version::NONE, None);
                Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(*key), record }
            });
            let by_length = |key: &Key| PartitionId(key.as_bytes().len() as u16);
            WriteRows::from_rows(rows).is_some_and(|rows| rows.has_valid_keys(by_length))
        };
        assert!(is_valid(&["a"]) && is_valid(&["a", "b", "c"]));
        for keys in [["a", "a"], ["b", "a"], ["a", "bb"]] {
            assert!(!is_valid(&keys), "{keys:?}");
        }
        assert!(!is_valid(&[""]));
    }
}
