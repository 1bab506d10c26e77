//! Estimates how many bytes of the tables a full merge would free.
//!
//! A write does not know whether it hides an older row, and looking would double its cost. So only
//! some writes look, and each stands for the writes that follow it. The first ones after a flush
//! all look, later ones ever more rarely: of 30,000 writes, 400 do.

/// After each so many writes, one more is passed over between two that look.
const WRITES_PER_STEP: u64 = 64;

/// The estimate.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// Bytes that rows in files hide, or that deletes take.
    pub(super) bytes: u64,
    /// Bytes of garbage that the writes since the last flush make.
    unflushed_bytes: u64,
    writes: u64,
    next_look: u64,
}

impl Garbage {
    /// Counts a write. `look` tells how many bytes this write turns into garbage.
    pub(super) fn on_write<E>(&mut self, look: impl FnOnce() -> Result<u64, E>) -> Result<(), E> {
        if self.writes == self.next_look {
            let stands_for = 1 + self.writes / WRITES_PER_STEP;
            self.unflushed_bytes += stands_for * look()?;
            self.next_look += stands_for;
        }
        self.writes += 1;
        Ok(())
    }

    /// The estimate as it will be after the next flush.
    pub(super) fn with_unflushed(&self) -> u64 {
        self.bytes.saturating_add(self.unflushed_bytes)
    }

    /// Begins to count for a new table in memory. Returns the garbage that the former one makes.
    pub(super) fn take_unflushed(&mut self) -> u64 {
        std::mem::replace(self, Garbage::of(self.bytes)).unflushed_bytes
    }

    pub(super) fn of(bytes: u64) -> Self {
        Garbage { bytes, ..Garbage::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::pace::Dice;

    #[test]
    fn few_looks_tell_the_garbage_of_many_writes() {
        for writes in [1, 64, 1000, 30_000, 500_000] {
            let mut garbage = Garbage::default();
            let mut dice = Dice(1);
            let mut exact = 0;
            let mut looks = 0;
            for _ in 0..writes {
                let hidden = 1000 * dice.roll(2);
                exact += hidden;
                let look = || Ok::<u64, ()>(hidden).inspect(|_| looks += 1);
                garbage.on_write(look).unwrap();
            }
            let estimate = garbage.take_unflushed();
            assert!(estimate.abs_diff(exact) <= exact / 5, "{estimate} for {exact}");
            assert!(looks < 700, "{looks} looks for {writes} writes");
        }
    }
}
