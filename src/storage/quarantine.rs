//! The directories in which salvage has left a corrupt engine, LSM tree or WAL.
//!
//! A directory is deleted once its partitions are repaired, unless the operator has deleted its
//! `EXPENDABLE` marker. It is kept if a partition had no other replica, or another incomplete or
//! removed one during its repair, and after `--salvage`, `--accept-loss` or a forced recovery.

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

/// Stores the ID of the `latest` forced Raft recovery in each new marker, and removes the markers that
/// have another ID. A later recovery may have discarded entries that are still in their directories.
///
/// # Errors
/// Fails if a marker cannot be read, written or removed.
pub fn track_recoveries(files: &dyn Files, latest: u64) -> io::Result<()> {
    for dir in list_expendable(files)? {
        let marker = files.open(&format!("{dir}/{MARKER_FILE}"))?;
        let stored = marker.read_all()?;
        if stored.is_empty() {
            marker.write_at(0, &latest.to_be_bytes())?;
            marker.sync_data()?;
        } else if stored != latest.to_be_bytes() {
            keep(files, &dir)?;
        }
    }
    Ok(())
}

/// Durably removes all markers.
///
/// # Errors
/// Fails if a marker cannot be removed.
pub fn keep_all(files: &dyn Files) -> io::Result<()> {
    list_expendable(files)?.iter().try_for_each(|dir| keep(files, dir))
}

fn keep(files: &dyn Files, dir: &str) -> io::Result<()> {
    tracing::warn!(dir, "keeping quarantined files, which may have the only copy of some writes");
    files.remove(&format!("{dir}/{MARKER_FILE}"))?;
    files.sync_dir(dir)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::DiskFiles;

    #[test]
    fn only_a_recovery_after_the_salvage_keeps_the_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(dir.path()).unwrap();
        files.create(&format!("{QUARANTINE_DIR}/{MARKER_FILE}")).unwrap();
        for (latest, expendable) in [(7, 1), (7, 1), (9, 0)] {
            track_recoveries(&files, latest).unwrap();
            assert_eq!(list_expendable(&files).unwrap().len(), expendable);
        }
    }
}
