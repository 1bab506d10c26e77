//! The HyperLogLog sketch, which estimates the number of distinct elements that were added to it.
//!
//! The low 14 bits of an element's hash select one of 16,384 registers. The element's *rank* is the
//! position of the lowest 1 among the other 50 bits, and a register keeps the highest rank that it
//! has seen. The count is estimated from the histogram of the registers (Ertl, "New cardinality
//! estimation algorithms for HyperLogLog sketches", 2017, algorithm 6).
//!
//! # Format
//!
//! The hash function and the format are compatible with Redis, so `GET` and `SET` can copy a sketch
//! in either direction. The header has `HYLL`, the encoding, three unused bytes, and a cached count
//! as a little-endian `i64`, which is negative if it is stale. The registers follow:
//!
//! * The *dense* encoding packs them into 6 bits each, starting at the least significant bit.
//! * The *sparse* encoding lists runs of equal registers. Each number is stored minus one:
//!
//! | Bits | Run |
//! |---|---|
//! | `00nnnnnn` | Up to 64 zeros |
//! | `01nnnnnn nnnnnnnn` | Up to 16,384 zeros |
//! | `1rrrrrnn` | Up to 4 registers with a rank of up to 32 |

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
const REGISTER_BITS: usize = 6;
const REGISTER_MASK: u16 = (1 << REGISTER_BITS) - 1;

/// The rank of a hash whose bits above the index are all 0.
const MAX_RANK: usize = (u64::BITS - INDEX_BITS) as usize + 1;

/// The size of the registers in the dense encoding.
pub(crate) const DENSE_BYTES: usize = REGISTERS * REGISTER_BITS / 8;

const MAGIC: [u8; 4] = *b"HYLL";
const DENSE_ENCODING: u8 = 0;
const SPARSE_ENCODING: u8 = 1;
const STALE_COUNT: i64 = i64::MIN;

/// A sketch whose runs exceed this size becomes dense.
const MAX_SPARSE_BYTES: usize = 3000;

const LONG_ZERO_RUN_TAG: u8 = 0x40;
const RANK_RUN_TAG: u8 = 0x80;
const MAX_SHORT_ZERO_RUN: usize = 64;
const MAX_RANK_RUN: usize = 4;
const MAX_SPARSE_RANK: u8 = 32;

/// Why a string is not a sketch. The text of each variant is the error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SketchError {
    /// The header or the length is wrong.
    #[error("WRONGTYPE Key is not a valid HyperLogLog string value.")]
    NotASketch,
    /// The runs do not cover every register exactly once.
    #[error("INVALIDOBJ Corrupted HLL object detected")]
    InvalidRuns,
}

/// A decoded sketch.
pub(crate) struct Sketch {
    /// The registers in the dense encoding, and one byte of padding, so that every register can be
    /// accessed as part of a `u16`.
    packed: Vec<u8>,
    /// Whether the sketch was dense when it was decoded. It then stays dense.
    is_dense: bool,
    /// The count that Redis stored in the header, until a register changes.
    cached_count: Option<u64>,
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch { packed: vec![0; DENSE_BYTES + 1], is_dense: false, cached_count: None }
    }
}

impl Sketch {
    /// Decodes a string, which may have any content.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Sketch, SketchError> {
        let Some([encoding, _, _, _, rest @ ..]) = bytes.strip_prefix(&MAGIC) else {
            return Err(SketchError::NotASketch);
        };
        let (count, body) = rest.split_first_chunk().ok_or(SketchError::NotASketch)?;
        let mut sketch = Sketch::default();
        match *encoding {
            DENSE_ENCODING if body.len() == DENSE_BYTES => {
                sketch.packed[..DENSE_BYTES].copy_from_slice(body);
                sketch.is_dense = true;
            }
            SPARSE_ENCODING => sketch.read_runs(body)?,
            _ => return Err(SketchError::NotASketch),
        }
        sketch.cached_count = u64::try_from(i64::from_le_bytes(*count)).ok();
        Ok(sketch)
    }

    fn read_runs(&mut self, runs: &[u8]) -> Result<(), SketchError> {
        let mut bytes = runs.iter().copied();
        let mut start = 0;
        while let Some(byte) = bytes.next() {
            let stored_length = match byte {
                ..LONG_ZERO_RUN_TAG => usize::from(byte),
                LONG_ZERO_RUN_TAG..RANK_RUN_TAG => {
                    let low = bytes.next().ok_or(SketchError::InvalidRuns)?;
                    usize::from(u16::from_be_bytes([byte - LONG_ZERO_RUN_TAG, low]))
                }
                RANK_RUN_TAG.. => usize::from(byte) % MAX_RANK_RUN,
            };
            let end = start + stored_length + 1;
            if end > REGISTERS {
                return Err(SketchError::InvalidRuns);
            }
            if let Some(untagged) = byte.checked_sub(RANK_RUN_TAG) {
                for index in start..end {
                    self.raise(index, (untagged >> 2) + 1);
                }
            }
            start = end;
        }
        if start == REGISTERS { Ok(()) } else { Err(SketchError::InvalidRuns) }
    }

    /// Encodes the sketch, in the sparse encoding while it is small.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let runs = if self.is_dense { None } else { self.to_runs() };
        let encoding = if runs.is_some() { SPARSE_ENCODING } else { DENSE_ENCODING };
        let body = runs.as_deref().unwrap_or(&self.packed[..DENSE_BYTES]);
        [&MAGIC[..], &[encoding, 0, 0, 0], &STALE_COUNT.to_le_bytes(), body].concat()
    }

    /// Returns the registers in the sparse encoding, or `None` if they do not fit.
    fn to_runs(&self) -> Option<Vec<u8>> {
        let mut runs = Vec::new();
        let mut start = 0;
        while start < REGISTERS {
            let rank = self.rank(start);
            let equal = (start..REGISTERS).take_while(|index| self.rank(*index) == rank);
            let length = equal.take(if rank == 0 { REGISTERS } else { MAX_RANK_RUN }).count();
            let [high, low] = (length as u16 - 1).to_be_bytes();
            match rank {
                0 if length <= MAX_SHORT_ZERO_RUN => runs.push(low),
                0 => runs.extend([LONG_ZERO_RUN_TAG | high, low]),
                1..=MAX_SPARSE_RANK => runs.push(RANK_RUN_TAG | ((rank - 1) << 2) | low),
                _ => return None,
            }
            start += length;
        }
        (runs.len() <= MAX_SPARSE_BYTES).then_some(runs)
    }

    /// Adds an element, and returns whether a register changed.
    pub(crate) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_hash_64a(element);
        let rank = ((hash >> INDEX_BITS).trailing_zeros() as usize + 1).min(MAX_RANK);
        self.raise(hash as usize % REGISTERS, rank as u8)
    }

    /// Adds all elements of `other`.
    pub(crate) fn merge(&mut self, other: &Sketch) {
        self.cached_count = None;
        for index in 0..REGISTERS {
            self.raise(index, other.rank(index));
        }
    }

    /// Returns the estimated number of distinct elements.
    pub(crate) fn count(&self) -> u64 {
        self.cached_count.unwrap_or_else(|| self.estimate())
    }

    fn estimate(&self) -> u64 {
        // A forged dense value can have ranks above the maximum.
        let mut histogram = [0_u32; 1 << REGISTER_BITS];
        for index in 0..REGISTERS {
            histogram[usize::from(self.rank(index))] += 1;
        }
        let registers = REGISTERS as f64;
        let share = |rank: usize| f64::from(histogram[rank]) / registers;
        // Sum 2^-rank over the registers with Horner's method. The two extreme ranks are corrected,
        // because they also stand for all ranks beyond the range.
        let mut sum = registers * tau(1.0 - share(MAX_RANK));
        for frequency in histogram[1..MAX_RANK].iter().rev() {
            sum = (sum + f64::from(*frequency)) / 2.0;
        }
        sum += registers * sigma(share(0));
        let alpha = std::f64::consts::LOG2_E / 2.0;
        (alpha * registers * registers / sum).round() as u64
    }

    fn rank(&self, index: usize) -> u8 {
        let bit = index * REGISTER_BITS;
        let word = u16::from_le_bytes([self.packed[bit / 8], self.packed[bit / 8 + 1]]);
        ((word >> (bit % 8)) & REGISTER_MASK) as u8
    }

    /// Raises a register to at least `rank`, and returns whether it changed.
    fn raise(&mut self, index: usize, rank: u8) -> bool {
        let current = self.rank(index);
        if rank <= current {
            return false;
        }
        let bit = index * REGISTER_BITS;
        let [low_flips, high_flips] = (u16::from(current ^ rank) << (bit % 8)).to_le_bytes();
        self.packed[bit / 8] ^= low_flips;
        self.packed[bit / 8 + 1] ^= high_flips;
        self.cached_count = None;
        true
    }
}

/// The number of terms after which the series of [`sigma`] and [`tau`] no longer change an `f64`.
const SERIES_TERMS: i32 = 64;

/// The paper's correction for empty registers: x + Σ x^(2^k) · 2^(k-1), for k ≥ 1. It diverges for an
/// empty sketch, where the partial sum is large enough for a count of 0.
fn sigma(x: f64) -> f64 {
    let mut power = x;
    (1..=SERIES_TERMS).fold(x, |sum, k| {
        power *= power;
        sum + power * 2_f64.powi(k - 1)
    })
}

/// The paper's correction for saturated registers: (1 - x - Σ (1 - x^(2^-k))² · 2^-k) / 3, for k ≥ 1.
fn tau(x: f64) -> f64 {
    let mut root = x;
    let sum = (1..=SERIES_TERMS).fold(1.0 - x, |sum, k| {
        root = root.sqrt();
        sum - (1.0 - root).powi(2) * 2_f64.powi(-k)
    });
    sum / 3.0
}

/// Computes Austin Appleby's MurmurHash64A, with the seed that the format requires.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const MULTIPLIER: u64 = 0xc6a4_a793_5bd1_e995;

    let multiply = |word: u64| word.wrapping_mul(MULTIPLIER);
    let mix = |word: u64| word ^ (word >> 47);
    let mut hash = SEED ^ multiply(bytes.len() as u64);
    for chunk in bytes.chunks(8) {
        let word = chunk.iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte));
        let word = if chunk.len() == 8 { multiply(mix(multiply(word))) } else { word };
        hash = multiply(hash ^ word);
    }
    mix(multiply(mix(hash)))
}

#[cfg(test)]
mod tests {
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;

    use super::*;

    const HEADER_BYTES: usize = 16;

    fn sketch_of(elements: u32) -> Sketch {
        let mut sketch = Sketch::default();
        for number in 0..elements {
            sketch.add(format!("element:{number}").as_bytes());
        }
        sketch
    }

    #[test]
    fn counts_and_sizes_match_those_measured_in_redis() {
        for (elements, count, bytes) in
            [(0, 0, 18), (10, 10, 48), (1000, 997, 1897), (50000, 49716, 12304)]
        {
            let encoded = sketch_of(elements).encode();
            assert_eq!(encoded.len(), bytes);
            assert_eq!(Sketch::decode(&encoded).map(|sketch| sketch.count()), Ok(count));
        }
    }

    #[test]
    fn every_rank_survives_encoding() {
        for rank in 1..=REGISTER_MASK as u8 {
            let mut sketch = Sketch::default();
            for index in [64, 130].into_iter().chain(REGISTERS - 9..REGISTERS) {
                sketch.raise(index, rank);
            }
            let decoded = Sketch::decode(&sketch.encode()).expect("a valid sketch");
            assert!(decoded.packed == sketch.packed, "rank {rank}");
            assert_eq!(decoded.is_dense, rank > MAX_SPARSE_RANK);
            assert_eq!(decoded.count(), 11);
        }
    }

    #[test]
    fn runs_must_cover_all_registers_exactly() {
        let header = &Sketch::default().encode()[..HEADER_BYTES];
        for runs in [&b""[..], b"\x7f", b"\x7f\xfe", b"\x7f\xfe\x81", b"\x7f\xff\x00"] {
            let error = Sketch::decode(&[header, runs].concat()).err();
            assert_eq!(error, Some(SketchError::InvalidRuns), "{runs:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn corrupt_sketch_never_panics(
            sparse in any_tampered_copy(sketch_of(20).encode()),
            dense in any_tampered_copy(sketch_of(3000).encode()),
        ) {
            for mut sketch in [sparse, dense].iter().filter_map(|bytes| Sketch::decode(bytes).ok()) {
                sketch.add(b"new");
                let copy = Sketch::decode(&sketch.encode());
                prop_assert_eq!(copy.map(|copy| copy.count()), Ok(sketch.estimate()));
            }
        }
    }
}
