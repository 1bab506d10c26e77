//! Estimates how many bytes of a tree are garbage.
//!
//! Finding out whether a write makes an older row obsolete requires a read, which would double the
//! cost of the write. Only a sample of each batch is therefore checked. Dropped rows are measured
//! later, from the indexes of the tables.

use std::io;

use coterie_core::rng::SplitMix64;
use lsm_tree::table::Block;
use lsm_tree::table::block::BlockType;
use lsm_tree::{CompressionType, Table};

use super::prefixes::DroppedKeys;
use super::table;
use crate::engine::EngineError;

/// The maximum number of writes that are sampled from one tree's part of a batch.
const MAX_SAMPLES: usize = 24;

/// The approximate bytes that an entry takes in a table in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 8;

/// Estimates the sum of `measure` over all `writes` by stratified sampling.
pub(super) fn estimate_sum<T, E>(
    writes: &[T],
    seed: u64,
    mut measure: impl FnMut(&T) -> Result<u64, E>,
) -> Result<u64, E> {
    let mut rng = SplitMix64(seed);
    let mut sum = 0;
    for stratum in writes.chunks(writes.len().div_ceil(MAX_SAMPLES).max(1)) {
        let weight = stratum.len() as u64;
        sum += weight * measure(&stratum[rng.random_below(weight) as usize])?;
    }
    Ok(sum)
}

/// Estimates the size of an entry on disk. The result is too high for small rows that resemble
/// their neighbors, so their space is reclaimed somewhat early.
pub(super) fn entry_bytes(key: &[u8], value: &[u8]) -> u64 {
    let block = Block::write_into(&mut io::sink(), value, BlockType::Data, CompressionType::Lz4);
    let value_bytes = block.map_or(value.len() as u64, |header| header.data_length.into());
    key.len() as u64 + value_bytes + ENTRY_OVERHEAD_BYTES
}

/// Returns the size of the blocks of a table that end with a dropped key.
pub(super) fn dropped_bytes(of: &Table, dropped: &DroppedKeys) -> Result<u64, EngineError> {
    let keys = &of.metadata.key_range;
    let Some(index) = table::read_index(&of.path, keys.max()) else {
        return table::verify(of).map(|()| 0);
    };
    let blocks = index.iter().filter(|block| dropped.contains(block.end_key()));
    Ok(blocks.map(|block| u64::from(block.size())).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_of_many_writes_is_estimated_from_few_samples() {
        let mut rng = SplitMix64(1);
        for count in [0, 1, 64, 1000, 30_000] {
            let mut exact = 0;
            let mut estimate = 0;
            let mut samples = 0;
            for seed in 0..16 {
                let writes: Vec<u64> = (0..count).map(|_| 1000 * rng.random_below(2)).collect();
                exact += writes.iter().sum::<u64>();
                let measure = |bytes: &u64| Ok::<u64, ()>(*bytes).inspect(|_| samples += 1);
                estimate += estimate_sum(&writes, seed, measure).unwrap();
            }
            assert!(estimate.abs_diff(exact) <= exact / 5, "estimated {estimate}, actual {exact}");
            assert!(samples < 400, "{samples} samples for {count} writes");
        }
    }
}
