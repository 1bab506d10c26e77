//! A random number generator with stable output, so that recorded seeds reproduce the same run
//! after a dependency upgrade.
//!
//! SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014).

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub struct SimRng {
    state: u64,
}

impl SimRng {
    /// Creates a generator whose output is determined by `seed`.
    pub fn new(seed: u64) -> Self {
        SimRng { state: seed }
    }

    /// Derives an independent generator from `label`, without advancing this one.
    pub fn fork(&self, label: &str) -> SimRng {
        let mut child = SimRng::new(self.state);
        for byte in label.bytes() {
            child.state = child.state.wrapping_mul(0x0000_0100_0000_01b3) ^ u64::from(byte);
            child.next();
        }
        child
    }

    /// Returns a random `u64`.
    #[allow(clippy::should_implement_trait, reason = "the sequence never ends")]
    pub fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "between({low}, {high}) is empty");
        low + self.next() % (high - low + 1)
    }

    /// Returns an index in `0..len`.
    pub fn random_index(&mut self, len: usize) -> usize {
        usize::try_from(self.between(0, len as u64 - 1)).expect("index fits in usize")
    }

    /// Returns `len` bytes, which cannot be compressed.
    pub fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        let words: Vec<[u8; 8]> = (0..len.div_ceil(8)).map(|_| self.next().to_le_bytes()).collect();
        let mut bytes = words.into_flattened();
        bytes.truncate(len);
        bytes
    }

    /// Returns true with probability `per_mille / 1000`.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.between(0, 999) < per_mille
    }

    /// Returns a random element of `choices`.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random_index(choices.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_reference_values() {
        // These are the published first outputs of SplitMix64 for seed 0. If they changed, the
        // recorded seeds in `seeds.txt` would no longer reproduce their runs.
        let mut rng = SimRng::new(0);
        assert_eq!(rng.next(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(rng.next(), 0x6e78_9e6a_a1b9_65f4);
    }

    #[test]
    fn forked_generators_are_independent() {
        let mut parent = SimRng::new(7);
        let before = parent.clone().next();
        assert_ne!(parent.fork("network").next(), parent.fork("disk").next());
        assert_eq!(parent.next(), before);
    }

    #[test]
    fn between_includes_both_bounds() {
        let mut rng = SimRng::new(1);
        let drawn: Vec<u64> = (0..200).map(|_| rng.between(3, 6)).collect();
        assert_eq!((drawn.iter().min(), drawn.iter().max()), (Some(&3), Some(&6)));
        assert!((0..100).all(|_| rng.chance(1000) && !rng.chance(0)));
    }
}
