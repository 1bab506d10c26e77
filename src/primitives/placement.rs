//! The mapping of keys to partitions.
//!
//! A key hashes to a 64-bit token, and the token space is divided into equal ranges called
//! partitions. Changing any function here changes the partition of stored keys.

/// The maximum number of partitions: half the range of a 16-bit partition ID.
pub const MAX_PARTITIONS: u32 = 1 << 15;

/// Returns the `murmur3_x64_128` hash of `bytes` with seed 0. The upper 64 bits are the algorithm's
/// second output word. The result is the same on every platform.
#[inline]
pub fn murmur3(bytes: &[u8]) -> u128 {
    murmur3::murmur3_x64_128_of_slice(bytes, 0)
}

/// Returns the ring position of a key: the upper 64 bits of the hash of its [hash tag](hash_tag), or
/// of the entire key if it has none.
#[inline]
pub fn token_of(key: &[u8]) -> u64 {
    (murmur3(hash_tag(key).unwrap_or(key)) >> 64) as u64
}

/// Returns the hash tag of a key: the bytes between the first `{` and the next `}`, unless there
/// are none.
#[inline]
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let opening = key.iter().position(|byte| *byte == b'{')?;
    let rest = &key[opening + 1..];
    let length = rest.iter().position(|byte| *byte == b'}')?;
    (length > 0).then(|| &rest[..length])
}

/// The number of partitions of a cluster: a power of two up to [`MAX_PARTITIONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionCount {
    bits: u32,
}

impl PartitionCount {
    /// Returns `None` unless `partitions` is a power of two up to [`MAX_PARTITIONS`].
    pub fn new(partitions: u32) -> Option<PartitionCount> {
        let is_valid = partitions.is_power_of_two() && partitions <= MAX_PARTITIONS;
        is_valid.then(|| PartitionCount { bits: partitions.trailing_zeros() })
    }

    /// Returns the number of partitions.
    pub fn get(self) -> u32 {
        1 << self.bits
    }

    /// Returns the partition that contains a token. The token's high bits determine the partition.
    pub fn partition_for_token(self, token: u64) -> u16 {
        token.checked_shr(u64::BITS - self.bits).unwrap_or(0) as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_tag_determines_token() {
        let cases = [
            ("plain", "plain"),
            ("cart:{42}:items", "42"),
            ("{42}{43}", "42"),
            ("{}{42}", "{}{42}"),
            ("{42", "{42"),
            ("}{42}", "42"),
        ];
        for (key, hashed) in cases {
            let expected = (murmur3(hashed.as_bytes()) >> 64) as u64;
            assert_eq!(token_of(key.as_bytes()), expected, "{key}");
        }
    }
}
