//! Copies the rows of a stopped node into a new storage engine, of the other kind or the same.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::config::{EngineKind, StorageOptions};
use crate::node::context::start_error::StartError;
use crate::storage::disk::DiskFiles;
pub(crate) use crate::storage::engine_folder::Tally;
use crate::storage::engine_folder::{self, EngineFolder};

/// Has a data directory use the engine `to`, and tells what was copied; `None` if it has that
/// engine already. Without `to`, the rows go into new files of the engine that it has. `progress`
/// hears what has been copied so far.
///
/// # Errors
/// When a node runs on the directory, when it has no engine, or when an engine fails.
pub(crate) fn migrate(
    data_dir: &Path,
    to: Option<EngineKind>,
    progress: impl FnMut(Tally),
) -> Result<Option<Tally>, StartError> {
    let what = format!("cannot {} {}", to.map_or("compact", |_| "migrate"), data_dir.display());
    let no_engine = || StartError::because(&what, "it is no data directory of a node".to_owned());
    let folder = data_dir.join(engine_folder::NAME);
    let found = [folder.clone(), folder.with_extension("migrated")].map(|it| it.try_exists());
    if found.iter().all(|found| matches!(found, Ok(false))) {
        return Err(no_engine());
    }
    check_replaceable(data_dir, &folder).map_err(|error| StartError::new(&what, &error))?;
    let _locked = DiskFiles::open(data_dir).map_err(|error| StartError::new(&what, &error))?;
    let folder = EngineFolder::of(data_dir, StorageOptions::default());
    let folder = folder.map_err(|error| StartError::new(&what, &error))?;
    let from = folder.kind().ok_or_else(no_engine)?;
    let copied = (Some(from) != to).then(|| folder.migrate((from, to.unwrap_or(from)), progress));
    copied.transpose().map_err(|error| StartError::new(&what, &error))
}

/// Checks that a new folder of this process can take the place of the engine's.
#[allow(unsafe_code, reason = "the user of this process is asked through C")]
fn check_replaceable(data_dir: &Path, folder: &Path) -> io::Result<()> {
    let directory = data_dir.metadata()?;
    // SAFETY: the call takes nothing, and cannot fail.
    if directory.uid() != unsafe { libc::geteuid() } {
        let owner = directory.uid();
        return Err(io::Error::other(format!("run this as its owner, the user with id {owner}")));
    }
    match folder.symlink_metadata() {
        Ok(folder) if folder.is_symlink() || folder.dev() != directory.dev() => {
            Err(io::Error::other("its folder `engine` is a link or a mount; make it a plain one"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_lies_elsewhere_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("engine")).unwrap();
        let error = migrate(dir.path(), Some(EngineKind::Fjall), |_| {}).unwrap_err();
        assert!(error.to_string().contains("is a link or a mount"), "{error}");
    }
}
