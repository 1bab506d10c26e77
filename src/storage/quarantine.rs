//! The directories in which salvage has left a corrupt engine or WAL.

use std::io;

use crate::engine_dir::QUARANTINE_PREFIX;
use crate::files::Files;
use crate::wal::QUARANTINE_DIR;

/// The node may delete a directory that contains a file of this name, once it has recovered from the
/// corruption. Any other directory may hold the only copy of some rows.
const MARKER_FILE: &str = "EXPENDABLE";

/// Marks the quarantined directories that are not in `earlier` as expendable.
///
/// # Errors
/// Fails if a marker cannot be written.
pub fn mark_new(files: &dyn Files, earlier: &[String]) -> io::Result<()> {
    for dir in list(files)?.iter().filter(|dir| !earlier.contains(dir)) {
        files.create(&format!("{dir}/{MARKER_FILE}"))?;
    }
    Ok(())
}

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
///
/// # Errors
/// Fails if the data directory cannot be listed.
pub fn list(files: &dyn Files) -> io::Result<Vec<String>> {
    let has_number = |dir: &str| {
        dir.strip_prefix(QUARANTINE_PREFIX).is_some_and(|number| number.parse::<u64>().is_ok())
    };
    let mut dirs = files.list_dirs()?;
    dirs.retain(|dir| dir == QUARANTINE_DIR || has_number(dir));
    Ok(dirs)
}
