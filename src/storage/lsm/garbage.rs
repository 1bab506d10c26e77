//! Estimates how many bytes a full compaction would reclaim.
//!
//! Finding out whether a write makes an older row obsolete requires a read, which would double the
//! cost of the write. Only a sample of the writes is therefore checked, and each sample is weighted
//! by the number of writes until the next sample. Right after a flush, every write is sampled. The
//! sampling rate then decreases, so that about 400 of the first 30,000 writes are sampled.

/// Controls how quickly the sampling rate decreases. The interval between two sampled writes grows
/// by one write each time this many writes have been counted.
const WRITES_PER_STEP: u64 = 64;

/// An estimate of how many bytes in the LSM tree belong to overwritten or deleted rows.
#[derive(Debug, Default)]
pub(super) struct GarbageEstimate {
    /// The bytes on disk that are taken by overwritten or deleted rows, and by the LSM tree's
    /// delete markers.
    pub(super) bytes: u64,
    /// The estimated bytes that were made obsolete by writes since the last memtable flush.
    unflushed_bytes: u64,
    writes: u64,
    next_sample: u64,
}

impl GarbageEstimate {
    /// Counts a write. If the write is sampled, calls `measure` to find out how many bytes the
    /// write makes obsolete, and adds the result to the estimate.
    pub(super) fn on_write<E>(
        &mut self,
        measure: impl FnOnce() -> Result<u64, E>,
    ) -> Result<(), E> {
        if self.writes == self.next_sample {
            let weight = 1 + self.writes / WRITES_PER_STEP;
            self.unflushed_bytes += weight * measure()?;
            self.next_sample += weight;
        }
        self.writes += 1;
        Ok(())
    }

    /// Returns the estimated bytes of garbage, including the garbage created by writes that have
    /// not been flushed yet.
    pub(super) fn bytes_including_unflushed(&self) -> u64 {
        self.bytes.saturating_add(self.unflushed_bytes)
    }

    /// Resets sampling for a new memtable and returns the garbage created by the previous one.
    pub(super) fn take_unflushed_garbage_bytes(&mut self) -> u64 {
        std::mem::replace(self, GarbageEstimate::new(self.bytes)).unflushed_bytes
    }

    pub(super) fn new(bytes: u64) -> Self {
        GarbageEstimate { bytes, ..GarbageEstimate::default() }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::rng::SplitMix64;

    use super::*;

    #[test]
    fn garbage_of_many_writes_is_estimated_from_few_samples() {
        for writes in [1, 64, 1000, 30_000, 500_000] {
            let mut garbage = GarbageEstimate::default();
            let mut rng = SplitMix64(1);
            let mut exact = 0;
            let mut samples = 0;
            for _ in 0..writes {
                let shadowed = 1000 * rng.random_below(2);
                exact += shadowed;
                let measure = || Ok::<u64, ()>(shadowed).inspect(|_| samples += 1);
                garbage.on_write(measure).unwrap();
            }
            let estimate = garbage.take_unflushed_garbage_bytes();
            assert!(estimate.abs_diff(exact) <= exact / 5, "estimated {estimate}, actual {exact}");
            assert!(samples < 700, "{samples} samples for {writes} writes");
        }
    }
}
