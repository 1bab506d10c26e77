//! Failure handling shared by all on-disk storage engines.
//!
//! * A panic in the storage library (such as sled) becomes an error returned from the call that
//!   triggered it.
//! * After an operation fails, all later writes are rejected.
//! * Corruption is recorded in a marker file, so that the next start salvages the engine.
//! * A checkpoint fails if a file was deleted or replaced, so that the WAL is not truncated.
//! * Modifications are counted, to track whether a checkpoint has made all of them durable.
//! * Point reads are timed to estimate whether reads are blocking on disk I/O.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::EngineError;
use super::markers::{self, Checkpoint};
use super::read_counter::ReadCounter;
use crate::files::{copy_names, is_bad_block};
use crate::held_files::HeldFiles;

/// A point read that takes longer than this has most likely blocked on disk I/O.
const SLOW_READ_THRESHOLD: Duration = Duration::from_micros(150);

/// The amount that a slow point read adds to `slow_score`, which tracks whether reads are blocking
/// on disk. A fast read subtracts 1, so the score rises over time only if more than a fifth of
/// reads are slow. A single read that is delayed by thread preemption therefore does not matter.
const SLOW_READ_PENALTY: u64 = 4;

/// The maximum of the score that tracks slow point reads. Once the score reaches half of this
/// value, reads are assumed to block on disk I/O.
const MAX_SLOW_SCORE: u64 = 128;

/// Wraps a storage engine's reads and writes with failure handling: it catches panics, records
/// corruption, and rejects writes after one has failed. It also tracks read latency and whether any
/// changes are not durable yet.
#[derive(Debug, Default)]
pub(crate) struct EngineGuard {
    dir: PathBuf,
    /// The files that keep their names for as long as the engine is open.
    held: Mutex<HeldFiles>,
    /// Held during a checkpoint, so that markers are stored in order.
    checkpoint_lock: Mutex<()>,
    /// The error message of the first failure, if any. Once it is set, all further writes are
    /// rejected, because the engine's files may be inconsistent.
    failure: OnceLock<String>,
    /// A counter that is incremented both when a modification of the engine starts and when it
    /// ends. It is compared with `checkpointed_changes` to detect changes that are not durable yet.
    changes: AtomicU64,
    /// The value of `changes` when the last completed checkpoint started. If a modification was in
    /// progress at that time, it increments `changes` again when it ends, so the engine still
    /// counts as dirty.
    checkpointed_changes: AtomicU64,
    checkpoints: AtomicU64,
    slow_score: AtomicU64,
    pub(crate) reads: ReadCounter,
}

impl EngineGuard {
    /// Creates a guard for `dir`, which need not exist yet.
    ///
    /// # Errors
    /// Returns [`EngineError::Corrupt`] if the directory has a corruption marker.
    pub(crate) fn new(dir: &Path) -> Result<Self, EngineError> {
        match markers::recorded_corruption(dir) {
            Some(detail) => Err(EngineError::Corrupt { detail }),
            None => Ok(EngineGuard { dir: dir.to_owned(), ..EngineGuard::default() }),
        }
    }

    /// Returns the last checkpoint that was completed in the engine's directory.
    pub(crate) fn last_checkpoint(&self) -> Result<Checkpoint, EngineError> {
        let loaded = Checkpoint::load(&self.dir);
        Ok(loaded.with_operation_context("reading the checkpoint marker")?.unwrap_or_default())
    }

    /// Holds the checkpoint marker and the named files open, so that they can be restored.
    pub(crate) fn hold_files(&self, names: &[&str]) -> Result<(), EngineError> {
        let markers = copy_names(markers::CHECKPOINT_MARKER_FILE);
        for name in markers.iter().map(String::as_str).chain(names.iter().copied()) {
            self.held
                .lock()
                .open(self.dir.join(name))
                .with_operation_context("opening its files")?;
        }
        Ok(())
    }

    pub(crate) fn find_lost_file(&self) -> Option<PathBuf> {
        self.held.lock().lost_paths().next().cloned()
    }

    /// Waits for a checkpoint in progress, and rejects all later writes.
    pub(crate) fn reject_writes(&self) {
        let _exclusive = self.checkpoint_lock.lock();
        self.failure.get_or_init(|| "the node is restoring lost files".to_owned());
    }

    pub(crate) fn restore_lost_files(&self) -> io::Result<()> {
        self.held.lock().restore(None)
    }

    /// Runs a read-only operation, converting a panic into an error. Records any failure.
    pub(crate) fn run_read_operation<T>(
        &self,
        during: &'static str,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let result = catch_panic(during, operation);
        if let Err(EngineError::Corrupt { detail }) = &result {
            markers::record_corruption(&self.dir, detail);
        }
        match &result {
            // An unknown keyspace is the caller's mistake, and says nothing about the files.
            Ok(_) | Err(EngineError::UnknownKeyspace { .. }) => {}
            Err(error) => self.record_failure(error),
        }
        result
    }

    /// Rejects all further writes. Only the first error is kept.
    pub(crate) fn record_failure(&self, error: &EngineError) {
        self.failure.get_or_init(|| error.to_string());
    }

    /// Like [`EngineGuard::run_read_operation`], but also times the operation as a point read.
    #[allow(
        clippy::disallowed_methods,
        reason = "this function measures real disk latency, which is not simulated"
    )]
    pub(crate) fn run_point_read<T>(
        &self,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let started = Instant::now();
        let result = self.run_read_operation("reading a row", operation);
        self.record_read_latency(started.elapsed());
        result
    }

    /// Updates the score that tracks slow reads with the duration of one point read.
    pub(crate) fn record_read_latency(&self, elapsed: Duration) {
        // The score is not updated atomically, so concurrent readers may overwrite each other's
        // updates. That is acceptable, because later reads correct the score.
        let score = self.slow_score.load(Ordering::Relaxed);
        if elapsed > SLOW_READ_THRESHOLD {
            self.slow_score
                .store((score + SLOW_READ_PENALTY).min(MAX_SLOW_SCORE), Ordering::Relaxed);
        } else if score > 0 {
            self.slow_score.store(score - 1, Ordering::Relaxed);
        }
    }

    /// Returns whether many recent reads have blocked on disk I/O.
    pub(crate) fn are_reads_slow(&self) -> bool {
        self.slow_score.load(Ordering::Relaxed) >= MAX_SLOW_SCORE / 2
    }

    /// Runs an operation that writes files. After one failure, all further writes are rejected.
    pub(crate) fn run_write_operation<T>(
        &self,
        during: &'static str,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Some(failure) = self.failure.get() {
            let detail = format!("an earlier operation failed: {failure}");
            return Err(EngineError::Failed { during, detail });
        }
        self.run_read_operation(during, operation)
    }

    /// Like [`EngineGuard::run_write_operation`], for a change that becomes durable only at the
    /// next checkpoint.
    pub(crate) fn write_and_mark_dirty<T>(
        &self,
        during: &'static str,
        operation: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.changes.fetch_add(1, Ordering::AcqRel);
        let result = self.run_write_operation(during, operation);
        self.changes.fetch_add(1, Ordering::AcqRel);
        result
    }

    /// Performs a checkpoint. `flush` must make all earlier changes durable, and describe them.
    pub(crate) fn checkpoint(
        &self,
        flush: impl FnOnce() -> Result<Checkpoint, EngineError>,
    ) -> Result<(), EngineError> {
        let _exclusive = self.checkpoint_lock.lock();
        // Read the counter before flushing, so that changes made during the flush leave the engine
        // dirty.
        let changes = self.changes.load(Ordering::Acquire);
        self.run_write_operation("writing a checkpoint", || {
            let checkpoint = flush()?;
            self.checkpointed_changes.store(changes, Ordering::Release);
            // Write the checkpoint marker file only after the data is durable. If the marker came
            // first, a crash between the two steps would be mistaken for data loss at the next
            // startup.
            checkpoint.store(&self.dir).with_operation_context("writing the checkpoint marker")?;
            fail_if_lost(self.find_lost_file())?;
            self.checkpoints.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Returns whether there are changes that no checkpoint has made durable yet.
    pub(crate) fn is_dirty(&self) -> bool {
        self.checkpointed_changes.load(Ordering::Acquire) != self.changes.load(Ordering::Acquire)
    }

    /// Returns the error of the first operation that failed.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Returns the number of checkpoints since the engine was opened.
    pub(crate) fn checkpoint_count(&self) -> u64 {
        self.checkpoints.load(Ordering::Relaxed)
    }
}

/// Converts the path of a lost file into an error.
pub(crate) fn fail_if_lost(lost: Option<PathBuf>) -> Result<(), EngineError> {
    let Some(path) = lost else { return Ok(()) };
    let detail = format!("{} was deleted, moved or replaced", path.display());
    Err(EngineError::Failed { during: "checking its files", detail })
}

/// Runs `operation` and converts a panic into [`EngineError::Corrupt`], because the storage engine
/// libraries often panic on corrupt data. The panic hook still prints the message.
pub(crate) fn catch_panic<T>(
    during: &'static str,
    operation: impl FnOnce() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(operation)).unwrap_or_else(|panic| {
        let detail = format!("the engine panicked while {during}: {}", panic_message(&*panic));
        Err(EngineError::Corrupt { detail })
    })
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// Converts a library error into an [`EngineError`] that names the failed operation.
pub(crate) trait ErrorContext<T> {
    /// Attaches the operation, given as a gerund phrase such as "reading a row".
    ///
    /// # Errors
    /// Returns [`EngineError::Corrupt`] if the data on disk is inconsistent, and
    /// [`EngineError::Failed`] otherwise.
    fn with_operation_context(self, during: &'static str) -> Result<T, EngineError>;
}

impl<T> ErrorContext<T> for io::Result<T> {
    fn with_operation_context(self, during: &'static str) -> Result<T, EngineError> {
        self.map_err(|error| EngineError::Failed { during, detail: error.to_string() })
    }
}

/// Returns whether the error of a read indicates corruption.
///
/// Missing, truncated, unreadable and invalid files do. A lock held by another process, a lack of
/// file descriptors or missing permissions do not.
pub(crate) fn is_corruption(error: &io::Error) -> bool {
    is_bad_block(error)
        || matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::NotFound
        )
}

/// Converts the error of a read, during the given operation.
pub(crate) fn classify_read_error(during: &'static str, error: &io::Error) -> EngineError {
    match is_corruption(error) {
        true => EngineError::Corrupt { detail: format!("error while {during}: {error}") },
        false => EngineError::Failed { during, detail: error.to_string() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_corruption_error_with_message() {
        let result: Result<(), _> = catch_panic("reading a row", || panic!("page {} is gone", 7));
        let error = result.unwrap_err();
        assert!(matches!(error, EngineError::Corrupt { .. }));
        assert!(error.to_string().contains("reading a row: page 7 is gone"), "{error}");
    }

    #[test]
    fn later_writes_are_rejected_with_first_error() {
        let dir = tempfile::tempdir().unwrap();
        let guard = EngineGuard::new(dir.path()).unwrap();
        let full =
            || Err::<(), _>(io::Error::other("disk full")).with_operation_context("compacting");
        assert!(guard.run_write_operation("compacting", full).is_err());
        let error = guard.checkpoint(|| Ok(Checkpoint::default())).unwrap_err().to_string();
        assert!(error.contains("compacting: disk full"), "{error}");
    }

    #[test]
    fn reads_count_as_slow_only_if_enough_of_them_block() {
        let dir = tempfile::tempdir().unwrap();
        let guard = EngineGuard::new(dir.path()).unwrap();
        for (one_in, is_slow) in [(10, false), (3, true), (1, true), (100, false)] {
            for read in 1..=1000 {
                guard.record_read_latency(if read % one_in == 0 {
                    100 * SLOW_READ_THRESHOLD
                } else {
                    SLOW_READ_THRESHOLD / 10
                });
            }
            assert_eq!(guard.are_reads_slow(), is_slow, "one in {one_in}");
        }
    }
}
