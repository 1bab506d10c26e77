//! The `engine` subdirectory of a data directory: detects the engine, opens it, and rewrites it.
//!
//! A rewrite copies all rows into new files at startup, to convert them to another engine, to
//! compact sled's files, or to divide the single LSM tree of version 0.1.0-rc.1.
//! It writes the copy to `engine.partial`, verifies it, and renames it to
//! `engine.complete`. That rename is the commit point. If the process crashes before the rename,
//! the node keeps its old engine. If it crashes after the rename, the next start replaces the old
//! engine with the new one.
//!
//! A rewrite is optional work, so a failure before the commit point does not stop the node. See
//! decision 0033 in `docs/decisions`.
//!
//! A corrupt engine is *salvaged* in the same way: its intact rows are copied into new files.

mod copy;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::copy::{EngineCopy, MIN_FREE_BYTES, plan_space};
use crate::disk::sync_parent_dir;
use crate::engine::guard::ErrorContext;
use crate::engine::markers::{Checkpoint, recorded_corruption};
use crate::engine::{Engine, EngineError, EngineStats, RowChange, for_each_row};
use crate::lsm::{self, LsmEngine};
use crate::partition_set::PartitionSet;
use crate::sled::{self, SledEngine};
use crate::store::unknown_watermark_row;
use crate::{EngineKind, StorageOptions};

/// The name of the subdirectory of the data directory that holds the storage engine's files.
pub const DIR_NAME: &str = "engine";

/// A copy that is being written.
const PARTIAL_DIR: &str = "engine.partial";

/// A verified copy, which supersedes the engine.
const COMPLETE_DIR: &str = "engine.complete";

/// Like [`COMPLETE_DIR`], for a copy that lacks user data. The old engine is quarantined.
const SALVAGED_DIR: &str = "engine.salvaged";

/// The name of a quarantined engine, without its number.
pub(crate) const QUARANTINE_PREFIX: &str = "engine.quarantined-";

/// A file whose length is the number of consecutive rewrites that started and never ended.
const ATTEMPTS_FILE: &str = "engine.attempts";

/// After this many interrupted rewrites, the node starts once without a rewrite. Otherwise, a
/// supervisor with a short start timeout would keep it down forever.
const MAX_ATTEMPTS: u64 = 3;

/// A file in sled's directory with the reusable bytes that it reported right after a rewrite.
/// Another rewrite would not reclaim them.
const OVERHEAD_FILE: &str = "rewrite-overhead";

/// Compaction must be expected to reclaim more than 1/`MIN_GAIN_DIVISOR` of the files.
const MIN_GAIN_DIVISOR: u64 = 3;

/// The reason why a rewrite was abandoned. The old engine remains in use.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// The disk cannot hold both engines.
    #[error(
        "the copy needs about {} MiB of free disk space, but {} MiB are free; add or free disk \
         space",
        .needed_bytes.div_ceil(1 << 20),
        .free_bytes >> 20
    )]
    NoSpace {
        /// An estimate of the free space that the rewrite needs.
        needed_bytes: u64,
        /// The free space before the rewrite.
        free_bytes: u64,
    },
    /// The process ended during each of the previous attempts.
    #[error(
        "the node was stopped during the last {MAX_ATTEMPTS} attempts; raise the start timeout or \
         the memory limit of its service or container"
    )]
    Interrupted,
    /// A rename cannot replace the engine's directory.
    #[error(
        "the `engine` subdirectory is a symlink or a mount point; replace it with a regular \
         directory"
    )]
    NotReplaceable,
    /// The copy failed verification.
    #[error("the copy differs from the original; check the disk")]
    Mismatch,
    /// One of the two engines failed.
    #[error("{0}; check the disk")]
    Engine(#[from] EngineError),
    /// A file operation failed.
    #[error("{0}; check the disk")]
    Io(#[from] io::Error),
}

/// The `engine` subdirectory of a data directory. This process must have locked the data directory.
#[derive(Debug)]
pub struct EngineDir {
    path: PathBuf,
    options: StorageOptions,
}

impl EngineDir {
    /// Locates the engine directory and completes or rolls back an interrupted rewrite.
    ///
    /// # Errors
    /// Returns `EngineError::Failed` if a directory cannot be renamed or removed.
    pub fn new(data_dir: &Path, options: StorageOptions) -> Result<Self, EngineError> {
        let engine_dir = EngineDir { path: data_dir.join(DIR_NAME), options };
        engine_dir.finish_rewrite().with_operation_context("finishing a rewrite")?;
        Ok(engine_dir)
    }

    /// Returns the kind of engine whose files are in the directory, if any.
    pub fn detect_engine_kind(&self) -> Option<EngineKind> {
        let is_sled = ["db", "conf"].iter().any(|name| self.path.join(name).exists());
        let lsm = LsmEngine::exists_in(&self.path).then_some(EngineKind::Lsm);
        lsm.or(is_sled.then_some(EngineKind::Sled))
    }

    /// Opens the existing engine, whatever its kind, or creates the configured one.
    ///
    /// # Errors
    /// Returns `EngineError::Corrupt` if the engine must be [salvaged](Self::salvage), and
    /// `EngineError::Failed` if the directory cannot be used.
    pub fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        open_engine(&self.path, self.engine_kind(), &self.options)
    }

    fn engine_kind(&self) -> EngineKind {
        self.detect_engine_kind().or(self.options.engine).unwrap_or(EngineKind::Sled)
    }

    /// Returns whether the engine has found corruption after it was opened.
    pub fn has_found_corruption(&self) -> bool {
        recorded_corruption(&self.path).is_some()
    }

    /// Copies the intact rows of a corrupt engine into new files. The engine itself is unchanged
    /// until [`SalvagedEngine::install`] is called.
    ///
    /// # Errors
    /// Fails if the copy cannot be written, for example because it does not fit on the disk.
    pub fn salvage(&self) -> Result<SalvagedEngine<'_>, RewriteError> {
        let mut salvaged = SalvagedEngine { dir: self, lost: PartitionSet::default() };
        let checkpoint = Checkpoint::load(&self.path)?.unwrap_or_else(|| {
            salvaged.lost = PartitionSet::all();
            Checkpoint::default()
        });
        let kind = self.engine_kind();
        let partial = self.create_partial_dir()?;
        let mut copy = EngineCopy::create(&partial, kind, self.options, MIN_FREE_BYTES)?;
        let watermark = unknown_watermark_row();
        let mut add_row = |row: RowChange| match row.keyspace == watermark.keyspace {
            true => Ok(()),
            false => copy.add_row(row),
        };
        salvaged.lost.insert_all(&match kind {
            EngineKind::Sled => sled::salvage(&self.path, &checkpoint, &mut add_row)?,
            EngineKind::Lsm => lsm::salvage(&self.path, &checkpoint, &mut add_row)?,
        });
        copy.add_row(watermark)?;
        copy.finish(checkpoint.lsn)?;
        Ok(salvaged)
    }

    /// Converts or compacts `engine` if the options call for it. `engine` must be the only handle
    /// to the result of [`Self::open`].
    ///
    /// Returns the engine to use. If the rewrite was abandoned, that is the old engine, together
    /// with the reason.
    ///
    /// # Errors
    /// Returns an error if a complete copy cannot be put in place. The old engine may already be
    /// superseded then, so the node must not write to it.
    pub fn rewrite_if_needed(
        &self,
        engine: Arc<dyn Engine>,
    ) -> Result<(Arc<dyn Engine>, Option<RewriteError>), EngineError> {
        let before = engine.stats();
        let Some(kind) = self.rewrite_target(&before) else {
            self.reset_attempts();
            return Ok((engine, None));
        };
        if let Err(reason) = self.write_copy(&*engine, kind) {
            if let Err(error) = self.discard_copy() {
                tracing::warn!(%error, "cannot remove {PARTIAL_DIR} from the data directory");
            }
            self.reset_attempts();
            return Ok((engine, Some(reason)));
        }
        drop(engine);
        fs::rename(self.path.with_file_name(PARTIAL_DIR), self.path.with_file_name(COMPLETE_DIR))
            .and_then(|()| self.finish_rewrite())
            .with_operation_context("finishing a rewrite")?;
        self.reset_attempts();
        let engine = open_engine(&self.path, kind, &self.options)?;
        let new_bytes = engine.stats().disk_bytes;
        let old_bytes = before.disk_bytes;
        tracing::info!(%kind, old_bytes, new_bytes, "rewrote the storage engine");
        Ok((engine, None))
    }

    /// Returns the kind of engine to copy the rows into, or `None` if no rewrite is needed.
    fn rewrite_target(&self, stats: &EngineStats) -> Option<EngineKind> {
        if self.options.engine.is_some() && self.options.engine != stats.kind {
            return self.options.engine;
        }
        if LsmEngine::needs_conversion(&self.path) {
            return Some(EngineKind::Lsm);
        }
        if !self.options.compact_engine {
            return None;
        }
        // The LSM engine compacts itself while it runs, and reports no reusable space.
        let overhead = fs::read_to_string(self.path.join(OVERHEAD_FILE)).unwrap_or_default();
        let gain_bytes = stats.reusable_bytes.saturating_sub(overhead.parse().unwrap_or(0));
        if gain_bytes <= stats.disk_bytes / MIN_GAIN_DIVISOR {
            tracing::info!(gain_bytes, "skipping --compact-engine: too little space to reclaim");
            return None;
        }
        stats.kind
    }

    fn create_partial_dir(&self) -> Result<PathBuf, RewriteError> {
        let partial = self.path.with_file_name(PARTIAL_DIR);
        fs::create_dir(&partial)?;
        let current = self.path.symlink_metadata()?;
        if current.is_symlink() || current.dev() != partial.metadata()?.dev() {
            return Err(RewriteError::NotReplaceable);
        }
        Ok(partial)
    }

    /// Writes a durable and verified copy of `source` to [`PARTIAL_DIR`].
    fn write_copy(&self, source: &dyn Engine, kind: EngineKind) -> Result<(), RewriteError> {
        let partial = self.create_partial_dir()?;
        let min_free_bytes = plan_space(&source.stats(), &partial, kind, &self.options)?;
        self.count_attempt()?;
        tracing::info!(%kind, "rewriting the storage engine; the node starts when this is done");
        // The copy would hide a misplaced block behind new checksums.
        let mut below = u64::MAX;
        while let Some(file) = source.verify_file(below)? {
            below = file.number;
        }
        let mut copy = EngineCopy::create(&partial, kind, self.options, min_free_bytes)?;
        source.keyspaces().into_iter().try_for_each(|id| copy.engine.create_keyspace(id))?;
        for_each_row(source, &mut |row| copy.add_row(row))?;
        let overhead = copy.finish(source.applied_lsn())?.reusable_bytes;
        if overhead > 0 {
            fs::write(partial.join(OVERHEAD_FILE), overhead.to_string())?;
        }
        Ok(())
    }

    /// Records the start of an attempt. The count only has to survive the end of the process, so it
    /// is not synced.
    fn count_attempt(&self) -> Result<(), RewriteError> {
        let path = self.path.with_file_name(ATTEMPTS_FILE);
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        let attempts = file.metadata()?.len();
        if attempts >= MAX_ATTEMPTS {
            return Err(RewriteError::Interrupted);
        }
        Ok(file.set_len(attempts + 1)?)
    }

    fn reset_attempts(&self) {
        // The file rarely exists, and a stale count can only make the node skip a rewrite.
        let _best_effort = fs::remove_file(self.path.with_file_name(ATTEMPTS_FILE));
    }

    /// Replaces the engine with the verified copy if there is one, and removes any unfinished copy.
    fn finish_rewrite(&self) -> io::Result<()> {
        for name in [COMPLETE_DIR, SALVAGED_DIR] {
            let copy = self.path.with_file_name(name);
            if !copy.try_exists()? {
                continue;
            }
            // The commit must be durable before the first file of the old engine is removed.
            sync_parent_dir(&copy)?;
            if name == SALVAGED_DIR && self.path.try_exists()? {
                fs::rename(&self.path, self.next_quarantine_path())?;
            }
            remove_dir_if_present(&self.path)?;
            fs::rename(copy, &self.path)?;
            sync_parent_dir(&self.path)?;
        }
        self.discard_copy()
    }

    fn next_quarantine_path(&self) -> PathBuf {
        let mut paths =
            (1_u64..).map(|n| self.path.with_file_name(format!("{QUARANTINE_PREFIX}{n}")));
        paths.find(|path| !path.exists()).expect("invariant: the sequence is endless")
    }

    fn discard_copy(&self) -> io::Result<()> {
        let partial = self.path.with_file_name(PARTIAL_DIR);
        // A failed sled engine never closes its file, so removal alone would not free the space.
        let _best_effort = File::options().write(true).truncate(true).open(partial.join("db"));
        remove_dir_if_present(&partial)
    }
}

/// The intact rows of a corrupt engine. Dropping this value discards them.
#[derive(Debug)]
pub struct SalvagedEngine<'a> {
    dir: &'a EngineDir,
    /// The partitions in which rows may be missing, or may have reverted to an earlier version.
    pub lost: PartitionSet,
}

impl SalvagedEngine<'_> {
    /// Replaces the corrupt engine. The caller must have durably recorded the loss.
    ///
    /// If user data is lost, the old files are kept, and their new path is returned.
    ///
    /// # Errors
    /// Fails if a directory cannot be renamed or removed.
    pub fn install(self) -> io::Result<Option<PathBuf>> {
        let path = &self.dir.path;
        let quarantine = self.lost.has_user_data().then(|| self.dir.next_quarantine_path());
        let name = if quarantine.is_some() { SALVAGED_DIR } else { COMPLETE_DIR };
        fs::rename(path.with_file_name(PARTIAL_DIR), path.with_file_name(name))?;
        self.dir.finish_rewrite()?;
        Ok(quarantine)
    }
}

impl Drop for SalvagedEngine<'_> {
    fn drop(&mut self) {
        // If this fails, the next start removes the copy.
        let _best_effort = self.dir.discard_copy();
    }
}

fn open_engine(
    path: &Path,
    kind: EngineKind,
    options: &StorageOptions,
) -> Result<Arc<dyn Engine>, EngineError> {
    Ok(match kind {
        EngineKind::Sled => Arc::new(SledEngine::open(path, options.engine_cache_bytes)?),
        EngineKind::Lsm => Arc::new(LsmEngine::open(path, options)?),
    })
}

fn remove_dir_if_present(path: &Path) -> io::Result<()> {
    if path.try_exists()? { fs::remove_dir_all(path) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
