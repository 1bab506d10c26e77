//! Remembers which keys an import has read, in about 9 bytes for each.
//!
//! A key is represented by 78 bits of its hash: 14 select a bucket, and 64 are stored in it. Among a
//! billion distinct keys, two are mistaken for duplicates with a probability below 1 in 500,000.
//! A `HashSet<u64>` would need up to 31 bytes for each key while it grows.

use coterie_core::types::Key;
use xxhash_rust::xxh3::xxh3_128;

/// With this many buckets, an insertion moves little data even among a billion keys.
const BUCKETS: usize = 1 << 14;

/// A full bucket grows by one part in this many, which bounds the unused space.
const GROWTH_DIVISOR: usize = 8;

pub(super) struct SeenKeys {
    /// Each is sorted.
    buckets: Vec<Vec<u64>>,
}

impl Default for SeenKeys {
    fn default() -> Self {
        SeenKeys { buckets: vec![Vec::new(); BUCKETS] }
    }
}

impl SeenKeys {
    /// Records a key, and returns whether it is new.
    pub(super) fn insert(&mut self, key: &Key) -> bool {
        let hash = xxh3_128(key.as_bytes());
        let bucket = &mut self.buckets[(hash >> 64) as usize % BUCKETS];
        let Err(index) = bucket.binary_search(&(hash as u64)) else { return false };
        if bucket.len() == bucket.capacity() {
            bucket.reserve_exact(bucket.len() / GROWTH_DIVISOR + 1);
        }
        bucket.insert(index, hash as u64);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_new_once_and_takes_at_most_nine_bytes() {
        const KEYS: usize = 200_000;
        let key = |number: usize| Key::new(&number.to_be_bytes());
        let mut seen = SeenKeys::default();
        assert!((0..KEYS).all(|number| seen.insert(&key(number))));
        assert!((0..KEYS).step_by(97).all(|number| !seen.insert(&key(number))));
        let slots: usize = seen.buckets.iter().map(Vec::capacity).sum();
        assert!(slots * size_of::<u64>() <= 9 * KEYS, "{slots} slots");
    }
}
