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
//! `docs/internals/storage.md`.
//!
//! A corrupt engine is *salvaged* in the same way: its intact rows are copied into new files. The
//! LSM engine replaces only the directories of its corrupt trees, one at a time.
//!
//! The estimate of sled's size after a compaction allows for twice the size of the rows, plus 24 to
//! 64 MiB. Only a graceful stop makes recent deletes reach the engine first. Encrypted rows stay
//! encrypted in a rewrite.

mod copy;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::copy::{EngineCopy, MIN_FREE_BYTES, plan_space};
use crate::disk::{sync_dir, sync_parent_dir};
use crate::engine::guard::ErrorContext;
use crate::engine::markers::{Checkpoint, recorded_corruption};
use crate::engine::{Engine, EngineError, EngineStats, RowChange, for_each_row};
use crate::lsm::{self, LsmEngine};
use crate::partition_set::PartitionSet;
use crate::sled::{self, SledEngine};
use crate::store::unknown_watermark_row;
use crate::{EngineKind, StorageOptions, quarantine};

/// The name of the subdirectory of the data directory that holds the storage engine's files.
pub const DIR_NAME: &str = "engine";

/// The extension of a copy that is being written.
const PARTIAL: &str = "partial";

/// The extension of a verified copy, which supersedes the original directory.
const COMPLETE: &str = "complete";

/// Like [`COMPLETE`], for a copy that lacks user data. The original is quarantined.
const SALVAGED: &str = "salvaged";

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
        for path in [&engine_dir.path].into_iter().chain(&lsm::tree_subdirs(&engine_dir.path)) {
            engine_dir.finish_rewrite(path).with_operation_context("finishing a rewrite")?;
        }
        Ok(engine_dir)
    }

    /// Returns the kind of engine whose files are in the directory, if any.
    pub fn detect_engine_kind(&self) -> Option<EngineKind> {
        let is_sled = ["db", "conf"].iter().any(|name| self.path.join(name).exists());
        let lsm = LsmEngine::exists_in(&self.path).then_some(EngineKind::Lsm);
        lsm.or(is_sled.then_some(EngineKind::Sled)).or_else(|| {
            // The marker identifies an engine that has lost all of its trees. If it is unreadable,
            // opening either engine reports that.
            let checkpoint = Checkpoint::load(&self.path).ok().flatten()?;
            (!checkpoint.trees.is_empty()).then_some(EngineKind::Lsm)
        })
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

    /// Returns the parts to salvage, after [`Self::open`] has reported corruption.
    ///
    /// # Errors
    /// Returns `EngineError::Failed` if the directory cannot be used.
    pub fn find_corrupt_parts(&self) -> Result<Vec<CorruptPart>, EngineError> {
        if self.engine_kind() == EngineKind::Sled {
            return Ok(vec![CorruptPart { tree: None }]);
        }
        let trees = lsm::find_corrupt_trees(&self.path, self.quarantine_path(1).exists())?;
        Ok(trees.into_iter().map(|tree| CorruptPart { tree: Some(tree) }).collect())
    }

    /// Copies the intact rows of a corrupt part into new files. The part itself is unchanged until
    /// [`SalvagedPart::install`] is called.
    ///
    /// # Errors
    /// Fails if the copy cannot be written, for example because it does not fit on the disk.
    pub fn salvage(&self, part: &CorruptPart) -> Result<SalvagedPart<'_>, RewriteError> {
        let mut salvaged = SalvagedPart {
            dir: self,
            path: part.tree.as_ref().map_or(&self.path, |tree| &tree.dir).clone(),
            lost: PartitionSet::default(),
            copied_files: Vec::new(),
        };
        let checkpoint = Checkpoint::load(&self.path)?;
        let partial = self.create_partial_dir(&salvaged.path)?;
        if let Some(tree) = &part.tree {
            let report = tree.copy_to(&partial, checkpoint.as_ref())?;
            sync_dir(&partial)?;
            salvaged.lost = report.lost;
            salvaged.copied_files = report.copied_files;
        } else {
            salvaged.lost = self.salvage_sled(&partial, checkpoint)?;
        }
        Ok(salvaged)
    }

    fn salvage_sled(
        &self,
        target: &Path,
        checkpoint: Option<Checkpoint>,
    ) -> Result<PartitionSet, RewriteError> {
        let has_digests = checkpoint.is_some();
        let checkpoint = checkpoint.unwrap_or_default();
        let mut copy = EngineCopy::create(target, EngineKind::Sled, self.options, MIN_FREE_BYTES)?;
        let watermark = unknown_watermark_row();
        let mut add_row = |row: RowChange| match row.keyspace == watermark.keyspace {
            true => Ok(()),
            false => copy.add_row(row),
        };
        let lost = sled::salvage(&self.path, &checkpoint, &mut add_row)?;
        copy.add_row(watermark)?;
        copy.finish(checkpoint.lsn)?;
        Ok(if has_digests { lost } else { PartitionSet::all() })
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
            if let Err(error) = discard_copy(&self.path) {
                tracing::warn!(%error, "cannot remove {DIR_NAME}.{PARTIAL} from the data directory");
            }
            self.reset_attempts();
            return Ok((engine, Some(reason)));
        }
        drop(engine);
        fs::rename(self.path.with_extension(PARTIAL), self.path.with_extension(COMPLETE))
            .and_then(|()| self.finish_rewrite(&self.path))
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

    fn create_partial_dir(&self, original: &Path) -> Result<PathBuf, RewriteError> {
        let current = self.path.symlink_metadata()?;
        if current.is_symlink() || current.dev() != self.path.join("..").metadata()?.dev() {
            return Err(RewriteError::NotReplaceable);
        }
        let partial = original.with_extension(PARTIAL);
        fs::create_dir(&partial)?;
        Ok(partial)
    }

    /// Writes a durable and verified copy of `source` to `engine.partial`.
    fn write_copy(&self, source: &dyn Engine, kind: EngineKind) -> Result<(), RewriteError> {
        let partial = self.create_partial_dir(&self.path)?;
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

    /// Replaces the engine or tree at `path` with its verified copy if there is one, and removes any
    /// unfinished copy.
    fn finish_rewrite(&self, path: &Path) -> io::Result<()> {
        for extension in [COMPLETE, SALVAGED] {
            let copy = path.with_extension(extension);
            if !copy.try_exists()? {
                continue;
            }
            // The commit must be durable before the first file of the original is removed.
            sync_parent_dir(&copy)?;
            if extension == SALVAGED && path.try_exists()? {
                File::create(path.join(quarantine::MARKER_FILE))?.sync_all()?;
                fs::rename(path, self.next_quarantine_path())?;
                sync_parent_dir(&self.path)?;
            }
            remove_dir_if_present(path)?;
            fs::rename(copy, path)?;
            sync_parent_dir(path)?;
        }
        discard_copy(path)
    }

    fn quarantine_path(&self, number: u64) -> PathBuf {
        self.path.with_file_name(format!("{}{number}", quarantine::QUARANTINE_PREFIX))
    }

    fn next_quarantine_path(&self) -> PathBuf {
        let mut paths = (1..).map(|number| self.quarantine_path(number));
        paths.find(|path| !path.exists()).expect("invariant: the sequence is endless")
    }
}

/// The unit of salvage: one tree of the LSM engine, or all of sled.
#[derive(Debug)]
pub struct CorruptPart {
    tree: Option<lsm::CorruptTree>,
}

/// The intact rows of a [`CorruptPart`]. Dropping this value discards them.
#[derive(Debug)]
pub struct SalvagedPart<'a> {
    dir: &'a EngineDir,
    path: PathBuf,
    /// The partitions in which rows may be missing, or may have reverted to an earlier version.
    pub lost: PartitionSet,
    /// The files in `path` that need no quarantine.
    copied_files: Vec<PathBuf>,
}

impl SalvagedPart<'_> {
    /// Replaces the corrupt part. The caller must have durably recorded the loss.
    ///
    /// If user data is lost, the corrupt files are kept, and their new path is returned.
    ///
    /// # Errors
    /// Fails if a directory cannot be renamed or removed.
    pub fn install(self) -> io::Result<Option<PathBuf>> {
        let quarantine = self.lost.has_user_data().then(|| self.dir.next_quarantine_path());
        let extension = if quarantine.is_some() { SALVAGED } else { COMPLETE };
        // A missing tree leaves an empty quarantine.
        fs::create_dir_all(&self.path)?;
        fs::rename(self.path.with_extension(PARTIAL), self.path.with_extension(extension))?;
        sync_parent_dir(&self.path)?;
        // The repair and the next corrupt tree need this space. Any leftover is deleted later.
        for name in &self.copied_files {
            let _best_effort = fs::remove_file(self.path.join(name));
        }
        self.dir.finish_rewrite(&self.path)?;
        Ok(quarantine)
    }
}

impl Drop for SalvagedPart<'_> {
    fn drop(&mut self) {
        // If this fails, the next start removes the copy.
        let _best_effort = discard_copy(&self.path);
    }
}

fn discard_copy(original: &Path) -> io::Result<()> {
    let partial = original.with_extension(PARTIAL);
    // A failed sled engine never closes its file, so removal alone would not free the space.
    let _best_effort = File::options().write(true).truncate(true).open(partial.join("db"));
    remove_dir_if_present(&partial)
}

fn open_engine(
    path: &Path,
    kind: EngineKind,
    options: &StorageOptions,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine_cache_bytes = options.engine_cache_bytes - options.key_index_bytes();
    let options = &StorageOptions { engine_cache_bytes, ..*options };
    Ok(match kind {
        EngineKind::Sled => Arc::new(SledEngine::open(path, options.engine_cache_bytes)?),
        EngineKind::Lsm => Arc::new(LsmEngine::open(path, options)?),
    })
}

fn remove_dir_if_present(path: &Path) -> io::Result<()> {
    if path.try_exists()? { fs::remove_dir_all(path) } else { Ok(()) }
}

#[cfg(test)]
mod salvage_tests;
#[cfg(test)]
mod tests;
