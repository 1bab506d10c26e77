//! Copies the rows of a stopped node into a new storage engine, of the same or a different kind.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use coterie_storage::EngineKind;
use coterie_storage::StorageOptions;
use coterie_storage::disk::DiskFiles;
pub use coterie_storage::engine_dir::RowTotals;
use coterie_storage::engine_dir::{self, EngineDir};
use coterie_storage::prerelease;

use crate::context::start_error::StartError;

/// Migrates a data directory to the storage engine `to`, and returns the amount of data copied.
///
/// Returns `None` if the directory already uses that engine. If `to` is `None`, compacts the
/// current engine by copying its rows into new files. `progress` is called with the running totals.
///
/// # Errors
/// Fails if a node is using the directory, if the directory has no engine, or on an engine error.
pub fn migrate(
    data_dir: &Path,
    to: Option<EngineKind>,
    progress: impl FnMut(RowTotals),
) -> Result<Option<RowTotals>, StartError> {
    let context = format!("cannot {} {}", to.map_or("compact", |_| "migrate"), data_dir.display());
    let no_engine = || StartError::with_message(&context, "not a Coterie data directory");
    let engine_dir = data_dir.join(engine_dir::DIR_NAME);
    let exists =
        [engine_dir.clone(), engine_dir.with_extension("migrated")].map(|path| path.try_exists());
    if exists.iter().all(|exists| matches!(exists, Ok(false))) {
        return Err(no_engine());
    }
    check_engine_dir_replaceable(data_dir, &engine_dir)
        .map_err(|error| StartError::new(&context, &error))?;
    let locked = DiskFiles::open(data_dir).map_err(|error| StartError::new(&context, &error))?;
    prerelease::check_data_dir(&locked).map_err(|error| StartError::new(&context, &error))?;
    let engine_dir = EngineDir::new(data_dir, StorageOptions::default());
    let engine_dir = engine_dir.map_err(|error| StartError::new(&context, &error))?;
    let from = engine_dir.detect_engine_kind().ok_or_else(no_engine)?;
    let copied = (Some(from) != to).then(|| engine_dir.migrate(from, to.unwrap_or(from), progress));
    copied.transpose().map_err(|error| StartError::new(&context, &error))
}

/// Checks that this process can replace the engine directory with a new one.
#[allow(unsafe_code, reason = "std has no wrapper for geteuid")]
fn check_engine_dir_replaceable(data_dir: &Path, engine_dir: &Path) -> io::Result<()> {
    let directory = data_dir.metadata()?;
    // SAFETY: `geteuid` takes no arguments and cannot fail.
    if directory.uid() != unsafe { libc::geteuid() } {
        let owner = directory.uid();
        return Err(io::Error::other(format!(
            "cannot migrate a data directory that belongs to another user; run this command as \
             the directory's owner (uid {owner})"
        )));
    }
    match engine_dir.symlink_metadata() {
        Ok(engine_dir) if engine_dir.is_symlink() || engine_dir.dev() != directory.dev() => {
            Err(io::Error::other(
                "the `engine` subdirectory is a symlink or a mount point; replace it with a \
                 regular directory",
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinked_engine_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("engine")).unwrap();
        let error = migrate(dir.path(), Some(EngineKind::Lsm), |_| {}).unwrap_err();
        assert!(error.to_string().contains("is a symlink or a mount point"), "{error}");
    }
}
