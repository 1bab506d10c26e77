//! The rows of one write: a single row, or an atomic batch.

use coterie_primitives::placement::hash_tag;

use crate::types::{Key, PartitionId, Row};

/// The rows of one write, which a replica stores completely or not at all.
///
/// The rows of a batch are in one partition of one keyspace, and are sorted by key. A single row
/// needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRows {
    /// The first row, which determines the keyspace and the partition of all rows.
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

    /// Returns the number of bytes that the rows count toward size limits and memory budgets.
    pub fn cost_bytes(&self) -> usize {
        self.iter().map(Row::cost_bytes).sum()
    }

    /// Returns whether a coordinator could have sent these keys in one write.
    pub fn has_valid_keys(&self, partition_of: impl Fn(&Key) -> PartitionId) -> bool {
        let fits_batch = |(previous, row): (&Row, &Row)| {
            row.keyspace == previous.keyspace
                && previous.key < row.key
                && partition_of(&previous.key) == partition_of(&row.key)
        };
        !self.first.key.as_bytes().is_empty() && self.iter().zip(&self.rest).all(fits_batch)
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
