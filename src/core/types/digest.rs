//! Order-independent digests of rows, and the hash function that they use.
//!
//! Two sets of rows with the same keys and versions have the same digest on every node.

use coterie_primitives::placement::murmur3;
use smallvec::SmallVec;

use crate::types::{Key, RowVersion};

/// The XOR of the hashes of each row's key and version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(u64);

impl Digest {
    /// Adds a row to the digest. Because hashes are combined with XOR, adding the same row a second
    /// time removes it.
    pub fn toggle_row(&mut self, key: &Key, row: RowVersion) {
        let version = row.version;
        let mut bytes = SmallVec::<u8, 128>::with_capacity(key.as_bytes().len() + 16);
        bytes.extend_from_slice_copy(&version.timestamp.0.to_be_bytes());
        bytes.extend_from_slice_copy(&version.incarnation.0.to_be_bytes());
        bytes.extend_from_slice_copy(key.as_bytes());
        let mut hash = murmur3_64(&bytes);
        if let Some((expiry_version, expiry)) = row.expiry_change() {
            hash =
                murmur3_64([hash, expiry_version.0, expiry.0].map(u64::to_be_bytes).as_flattened());
        }
        self.0 ^= hash;
    }

    /// Returns the digest as an integer for comparison between replicas. An empty digest is 0.
    pub fn value(self) -> u64 {
        self.0
    }
}

/// Returns the lower 64 bits of `murmur3_x64_128` with seed 0.
pub(crate) fn murmur3_64(bytes: &[u8]) -> u64 {
    murmur3(bytes) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Expiry, Incarnation, RowData, Timestamp, Version};

    fn digest_of(rows: &[(&str, u64)]) -> u64 {
        let mut digest = Digest::default();
        for (key, timestamp) in rows {
            let version = Version { timestamp: Timestamp(*timestamp), incarnation: Incarnation(1) };
            digest.toggle_row(&Key::from(*key), version.into());
        }
        digest.value()
    }

    #[test]
    fn digest_depends_on_changes_of_the_ttl() {
        let changes = [(None, 0), (None, 5), (None, 6), (Some(Expiry(9)), 6), (Some(Expiry(8)), 6)];
        let digests = changes.map(|(expiry, timestamp)| {
            let record = RowData::new(Version::NONE, Some("v".into()));
            let record = record.with_changed_expiry(expiry, Timestamp(timestamp));
            let mut digest = Digest::default();
            digest.toggle_row(&Key::from("k"), record.row_version());
            digest
        });
        for (index, digest) in digests.iter().enumerate() {
            assert!(!digests[index + 1..].contains(digest));
        }
    }

    #[test]
    fn digest_depends_on_rows_but_not_order() {
        assert_eq!(digest_of(&[("a", 1), ("b", 2)]), digest_of(&[("b", 2), ("a", 1)]));
        let different = [
            digest_of(&[]),
            digest_of(&[("a", 1)]),
            digest_of(&[("a", 2)]),
            digest_of(&[("b", 1)]),
        ];
        for (index, digest) in different.iter().enumerate() {
            assert!(!different[index + 1..].contains(digest));
        }
        assert_eq!(digest_of(&[("a", 1), ("b", 2), ("b", 2)]), digest_of(&[("a", 1)]));
    }
}
