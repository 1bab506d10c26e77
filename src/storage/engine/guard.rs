//! Care that every engine on files takes, whatever library keeps its rows.
//!
//! * A panic of the library becomes an error of the one call that met it.
//! * After one failed change, all later ones are refused.
//! * Damage is noted for the next opening, which sets the directory aside.
//! * Changes are counted, to tell whether all of them are durable.
//! * Reads of single rows are timed, to tell whether they wait for the disk.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::notes::Notes;
use super::{EngineError, Quarantine};
use crate::storage::disk::sync_parent;
use crate::types::Lsn;

/// A read of one row that takes longer than this has most likely waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(150);

/// A slow read adds this much to the score of slowness, and a fast one takes 1 off. So the score
/// rises where more than a fifth of the reads are slow, and a thread that was preempted once does
/// not count.
const SLOW_SCORE: u64 = 4;

/// From half of this score on, reads are expected to wait.
const SLOW_SCORE_MAX: u64 = 128;

/// Stands between an engine and the calls of its library.
#[derive(Debug)]
pub(crate) struct Guard {
    notes: Notes,
    /// The first failure of a change. Nothing written since is known to be on disk, or whole.
    failure: OnceLock<String>,
    /// Counts beginnings and ends of changes.
    changes: AtomicU64,
    /// How many had been counted when the last checkpoint that has ended began. A change that went
    /// on then is counted once more at its end.
    changes_settled: AtomicU64,
    checkpoints: AtomicU64,
    slow_score: AtomicU64,
}

impl Guard {
    /// Begins to guard a directory, which need not exist yet.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] if damage was noted there.
    pub(crate) fn of(dir: &Path) -> Result<Self, EngineError> {
        let notes = Notes::in_dir(dir);
        if let Some(noted) = notes.damage().during("looked for a note of damage")? {
            return Err(EngineError::Damaged { detail: format!("found while it ran: {noted}") });
        }
        let (changes, changes_settled, checkpoints, slow_score, failure) = Default::default();
        Ok(Guard { notes, failure, changes, changes_settled, checkpoints, slow_score })
    }

    /// Refuses an engine that has opened with less than a checkpoint had made durable.
    pub(crate) fn check_whole(&self, applied: Lsn) -> Result<(), EngineError> {
        let durable = self.notes.checkpoint().during("read its checkpoint mark")?;
        let held = applied.0;
        let durable = durable.unwrap_or_default().0;
        if held >= durable {
            return Ok(());
        }
        let detail = format!("it holds rows up to LSN {held}, but {durable} had been made durable");
        Err(EngineError::Damaged { detail })
    }

    /// Notes that everything up to an LSN is durable.
    pub(crate) fn note_durable(&self, lsn: Lsn) -> Result<(), EngineError> {
        self.notes.note_checkpoint(lsn).during("wrote its checkpoint mark")
    }

    /// Does work that only reads. Damage that it meets is noted for the next opening.
    pub(crate) fn reading<T>(
        &self,
        during: &'static str,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let outcome = guarded(during, work);
        if let Err(EngineError::Damaged { detail }) = &outcome {
            self.notes.note_damage(detail);
        }
        outcome
    }

    /// As [`Guard::reading`], of a read of one row.
    #[allow(clippy::disallowed_methods, reason = "times a disk that no simulation has")]
    pub(crate) fn reading_a_row<T>(
        &self,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let began = Instant::now();
        let outcome = self.reading("read a row", work);
        self.note_read(began.elapsed());
        outcome
    }

    /// Notes how long a read of one row took.
    pub(crate) fn note_read(&self, took: Duration) {
        // Readers may undo each other's notes, which the next reads make up for.
        let score = self.slow_score.load(Ordering::Relaxed);
        if took > SLOW_READ {
            self.slow_score.store((score + SLOW_SCORE).min(SLOW_SCORE_MAX), Ordering::Relaxed);
        } else if score > 0 {
            self.slow_score.store(score - 1, Ordering::Relaxed);
        }
    }

    /// Whether many of the latest reads have waited for the disk.
    pub(crate) fn are_reads_slow(&self) -> bool {
        self.slow_score.load(Ordering::Relaxed) >= SLOW_SCORE_MAX / 2
    }

    /// Does work that writes files; after one failure all further such work is refused.
    pub(crate) fn writing<T>(
        &self,
        during: &'static str,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Some(failure) = self.failure.get() {
            let detail = format!("an earlier write or checkpoint failed: {failure}");
            return Err(EngineError::Failed { during, detail });
        }
        let outcome = self.reading(during, work);
        match &outcome {
            Ok(_) | Err(EngineError::UnknownKeyspace { .. }) => {}
            Err(error) => drop(self.failure.set(error.to_string())),
        }
        outcome
    }

    /// As [`Guard::writing`], of work that only a later checkpoint makes durable.
    pub(crate) fn changing<T>(
        &self,
        during: &'static str,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.changes.fetch_add(1, Ordering::AcqRel);
        let outcome = self.writing(during, work);
        self.changes.fetch_add(1, Ordering::AcqRel);
        outcome
    }

    /// Makes a checkpoint. `flush` makes all earlier changes durable, which reach up to `covered`.
    pub(crate) fn checkpoint(
        &self,
        covered: Lsn,
        flush: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let changes = self.changes.load(Ordering::Acquire);
        self.writing("made a checkpoint", || {
            flush()?;
            self.changes_settled.store(changes, Ordering::Release);
            // The mark may only follow what it vouches for.
            self.note_durable(covered)?;
            self.checkpoints.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Whether there are changes that no checkpoint has made durable.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.changes_settled.load(Ordering::Acquire) != self.changes.load(Ordering::Acquire)
    }

    /// Whether a change has failed.
    pub(crate) fn is_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Checkpoints since the opening.
    pub(crate) fn checkpoints(&self) -> u64 {
        self.checkpoints.load(Ordering::Relaxed)
    }
}

/// Opens a directory by `open`. If that finds damage, the directory is set aside and made anew.
pub(crate) fn open_or_set_aside<E>(
    dir: &Path,
    open: impl Fn() -> Result<E, EngineError>,
) -> Result<(E, Option<Quarantine>), EngineError> {
    let reason = match open() {
        Err(EngineError::Damaged { detail }) => detail,
        opened => return Ok((opened?, None)),
    };
    let path = set_aside(dir).during("set its damaged directory aside")?;
    tracing::error!(
        dir = %dir.display(), quarantine = %path.display(), reason,
        "engine is damaged and was set aside; starting with an empty one",
    );
    Ok((open()?, Some(Quarantine { path, reason })))
}

/// Renames a directory to `<dir>.quarantined-<n>`, with the first number that is free.
fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let named = |number: u32| dir.with_extension(format!("quarantined-{number}"));
    let mut number = 1;
    while named(number).exists() {
        number += 1;
    }
    std::fs::rename(dir, named(number))?;
    sync_parent(dir)?;
    Ok(named(number))
}

/// Does `work`, and turns a panic in it into [`EngineError::Damaged`]: libraries panic on much of
/// what they find damaged. The panic's message is printed as always.
pub(crate) fn guarded<T>(
    during: &'static str,
    work: impl FnOnce() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let detail = format!("it panicked while it {during}: {}", words_of(&*panic));
        Err(EngineError::Damaged { detail })
    })
}

fn words_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// Gives an operation's errors a name and the right kind.
pub(crate) trait During<T> {
    /// `during` is what was being done, as a verb in the past tense.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] when what is on disk contradicts itself, otherwise
    /// [`EngineError::Failed`].
    fn during(self, during: &'static str) -> Result<T, EngineError>;
}

impl<T> During<T> for io::Result<T> {
    fn during(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| EngineError::Failed { during, detail: error.to_string() })
    }
}

/// A lock held by another process, a full disk or missing rights say nothing of the data. Files
/// that are missing or too short are damage.
pub(crate) fn says_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::NotFound
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_damage_with_its_words() {
        let outcome: Result<(), _> = guarded("read a row", || panic!("page {} is gone", 7));
        let error = outcome.unwrap_err();
        assert!(matches!(error, EngineError::Damaged { .. }));
        assert!(error.to_string().contains("read a row: page 7 is gone"), "{error}");
    }

    #[test]
    fn later_changes_are_refused_with_the_words_of_the_first_failure() {
        let dir = tempfile::tempdir().unwrap();
        let guard = Guard::of(dir.path()).unwrap();
        let full = || Err::<(), _>(io::Error::other("no room")).during("merged tables");
        assert!(guard.writing("merged tables", full).is_err());
        let refusal = guard.checkpoint(Lsn(1), || Ok(())).unwrap_err().to_string();
        assert!(refusal.contains("merged tables: no room"), "{refusal}");
    }

    #[test]
    fn reads_count_as_slow_while_many_of_them_are() {
        let dir = tempfile::tempdir().unwrap();
        let guard = Guard::of(dir.path()).unwrap();
        for (one_in, is_slow) in [(10, false), (3, true), (1, true), (100, false)] {
            for read in 1..=1000 {
                guard.note_read(if read % one_in == 0 { 100 * SLOW_READ } else { SLOW_READ / 10 });
            }
            assert_eq!(guard.are_reads_slow(), is_slow, "one in {one_in}");
        }
    }
}
