//! The directories in which salvage has left a corrupt engine, LSM tree or WAL.

use std::io;

use crate::files::Files;

/// The name of a quarantined engine or tree, without its number.
pub(crate) const QUARANTINE_PREFIX: &str = "engine.quarantined-";

/// The subdirectory that receives the segments of a corrupt WAL.
pub const QUARANTINE_DIR: &str = "wal.quarantined";

/// The node may delete a directory that contains a file of this name, once it has recovered from the
/// corruption. Any other directory may hold the only copy of some rows.
pub(crate) const MARKER_FILE: &str = "EXPENDABLE";

/// Returns the quarantined directories that are marked as expendable.
///
/// # Errors
/// Fails if a directory cannot be listed.
pub fn list_expendable(files: &dyn Files) -> io::Result<Vec<String>> {
    let mut marked = Vec::new();
    for dir in list(files)? {
        if files.list(&dir)?.iter().any(|name| name == MARKER_FILE) {
            marked.push(dir);
        }
    }
    Ok(marked)
}

/// Durably removes all markers.
///
/// # Errors
/// Fails if a marker cannot be removed.
pub fn keep_all(files: &dyn Files) -> io::Result<()> {
    for dir in list_expendable(files)? {
        files.remove(&format!("{dir}/{MARKER_FILE}"))?;
        files.sync_dir(&dir)?;
    }
    Ok(())
}

/// Returns all quarantined directories.
fn list(files: &dyn Files) -> io::Result<Vec<String>> {
    let has_number = |dir: &str| {
        dir.strip_prefix(QUARANTINE_PREFIX).is_some_and(|number| number.parse::<u64>().is_ok())
    };
    let mut dirs = files.list_dirs()?;
    dirs.retain(|dir| dir == QUARANTINE_DIR || has_number(dir));
    Ok(dirs)
}
