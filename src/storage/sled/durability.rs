//! Checks that sled's flush is durable across a power loss.
//!
//! On Linux, sled 0.34.7 ends each log write with `sync_file_range`, which neither persists the
//! file size nor flushes the disk cache. The `coterie-libc-overrides` crate replaces that function
//! with `fdatasync`. A replacement affects the whole process, so this library leaves it to the
//! binary to link that crate, and [`check_sync_override_is_linked`] prevents a binary without it
//! from opening a sled engine.
//!
//! On other platforms, sled calls `File::sync_all` and nothing is overridden.
//!
//! sled also does not sync new directory entries, so [`sync_dir_and_entries`] syncs them.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::disk::{sync_dir, sync_parent_dir};
use crate::engine::EngineError;

/// Returns an error if `sync_file_range` is libc's version, in which case sled's flushes are not
/// durable. Always succeeds on platforms other than Linux.
pub(super) fn check_sync_override_is_linked() -> Result<(), EngineError> {
    let failed =
        |detail| EngineError::Failed { during: "verifying that flushes are durable", detail };
    match is_sync_file_range_safe() {
        Ok(true) => Ok(()),
        Ok(false) => Err(failed(String::from(
            "this binary is linked incorrectly and would lose data on power loss (it lacks \
             Coterie's replacement for sync_file_range); use the lsm engine or a different build",
        ))),
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Calls `sync_file_range` on a pipe, and identifies the implementation by its error: the system
/// call fails with `ESPIPE`, and `fdatasync` fails with `EINVAL`. The linker binds this call and
/// sled's calls to the same symbol.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "calls the C function that sled calls")]
fn is_sync_file_range_safe() -> io::Result<bool> {
    use std::os::fd::AsRawFd;

    let (_reader, writer) = io::pipe()?;
    // SAFETY: the descriptor is open, and the function takes no pointers.
    let result = unsafe { libc::sync_file_range(writer.as_raw_fd(), 0, 0, 0) };
    Ok(result == -1 && io::Error::last_os_error().raw_os_error() == Some(libc::EINVAL))
}

#[cfg(not(target_os = "linux"))]
fn is_sync_file_range_safe() -> io::Result<bool> {
    Ok(true)
}

/// Syncs every entry in `dir`, the directory itself and its parent.
pub(super) fn sync_dir_and_entries(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        File::open(entry?.path())?.sync_all()?;
    }
    sync_dir(dir)?;
    sync_parent_dir(dir)
}
