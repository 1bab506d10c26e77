//! Order-independent digests of rows, and the hash function that they use.
//!
//! Two sets of rows with the same keys and versions have the same digest on every node.

use coterie_primitives::placement::murmur3;

use crate::types::{Key, Version};

/// The XOR of the hashes of each row's key and version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest(u64);

impl Digest {
    /// Adds a row to the digest. Because hashes are combined with XOR, adding the same row a second
    /// time removes it.
    pub fn toggle_row(&mut self, key: &Key, version: Version) {
        let mut bytes = Vec::with_capacity(key.as_bytes().len() + 16);
        bytes.extend_from_slice(&version.timestamp.0.to_be_bytes());
        bytes.extend_from_slice(&version.incarnation.0.to_be_bytes());
        bytes.extend_from_slice(key.as_bytes());
        self.0 ^= murmur3_64(&bytes);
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
    use crate::types::{Incarnation, Timestamp};

    fn digest_of(rows: &[(&str, u64)]) -> u64 {
        let mut digest = Digest::default();
        for (key, timestamp) in rows {
            let version = Version { timestamp: Timestamp(*timestamp), incarnation: Incarnation(1) };
            digest.toggle_row(&Key::from(*key), version);
        }
        digest.value()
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
