//! Makes sled's flush durable across a power loss.
//!
//! On Linux, sled 0.34.7 ends each log write with `sync_file_range`, which neither persists the
//! file size nor flushes the disk cache. Under simulated power loss, sled lost thousands of flushed
//! rows. This module therefore defines its own `sync_file_range`, which calls `fdatasync`. The
//! linker binds sled's call to this override instead of to libc. Calls to the override are counted,
//! and [`check_sync_override_called_since`] rejects an engine whose first flush did not call it. A
//! binary in which the override is not in effect therefore fails to start.
//!
//! On other platforms, sled calls `File::sync_all` and nothing is overridden.
//!
//! sled also does not sync new directory entries, so [`sync_dir_and_entries`] syncs them.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::disk::{sync_dir, sync_parent_dir};
use crate::storage::engine::EngineError;

static OVERRIDE_CALLS: AtomicU64 = AtomicU64::new(0);

/// Returns how often the `sync_file_range` override has been called in this process.
pub(super) fn sync_override_call_count() -> u64 {
    OVERRIDE_CALLS.load(Ordering::Relaxed)
}

/// Checks that sled has called the `sync_file_range` override, by comparing the current call count
/// with the earlier count `calls_before`. If the count is unchanged, sled's flushes are not
/// durable, and this returns an error. Always succeeds on platforms other than Linux.
pub(super) fn check_sync_override_called_since(calls_before: u64) -> Result<(), EngineError> {
    if cfg!(target_os = "linux") && sync_override_call_count() == calls_before {
        return Err(EngineError::Failed {
            during: "verifying that flushes are durable",
            detail:
                "this binary is linked incorrectly and would lose data on power loss (sled's flush \
                 bypassed Coterie's replacement for sync_file_range); use the lsm engine or a \
                 different build"
                    .to_owned(),
        });
    }
    Ok(())
}

/// Syncs every entry in `dir`, the directory itself and its parent.
pub(super) fn sync_dir_and_entries(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        File::open(entry?.path())?.sync_all()?;
    }
    sync_dir(dir)?;
    sync_parent_dir(dir)
}

/// Fault injection for tests: syncs of this file descriptor fail.
#[cfg(all(test, target_os = "linux"))]
pub(super) static FAILING_FD: std::sync::atomic::AtomicI32 = std::sync::atomic::AtomicI32::new(-1);

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "this module overrides a C symbol and calls fdatasync")]
mod linux {
    use std::sync::atomic::Ordering;

    use libc::{c_int, c_uint, off64_t};

    /// Overrides libc's `sync_file_range` with `fdatasync` of the whole file, ignoring the range
    /// and flags. Sets `errno` as `fdatasync` does.
    // SAFETY: no other object file in the binary defines this symbol. libc's definition is in a
    // shared library, so this one takes precedence, and the signatures match.
    #[unsafe(no_mangle)]
    extern "C" fn sync_file_range(
        fd: c_int,
        _offset: off64_t,
        _bytes: off64_t,
        _flags: c_uint,
    ) -> c_int {
        super::OVERRIDE_CALLS.fetch_add(1, Ordering::Relaxed);
        #[cfg(test)]
        let fd = if super::FAILING_FD.load(Ordering::Relaxed) == fd { -1 } else { fd };
        // SAFETY: `fdatasync` accepts any integer and returns EBADF for an invalid descriptor.
        unsafe { libc::fdatasync(fd) }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    #[allow(unsafe_code, reason = "the test calls the C symbol as sled does")]
    fn sync_file_range_is_overridden() {
        let file = tempfile::tempfile().unwrap();
        let before = sync_override_call_count();
        // SAFETY: the file is open, and the range and flags are those that sled passes.
        let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 4096, 7) };
        assert_eq!(result, 0);
        assert!(
            sync_override_call_count() > before,
            "libc's sync_file_range was called instead of the override"
        );
    }

    #[test]
    fn sync_file_range_override_propagates_fdatasync_errors() {
        let before = sync_override_call_count();
        // SAFETY: -1 is never a valid descriptor, so the call only returns an error.
        #[allow(unsafe_code, reason = "the test calls the C symbol as sled does")]
        let result = unsafe { libc::sync_file_range(-1, 0, 0, 0) };
        assert_eq!(result, -1);
        assert_eq!(io::Error::last_os_error().raw_os_error(), Some(libc::EBADF));
        assert!(check_sync_override_called_since(before).is_ok());
    }

    /// `check_sync_override_called_since` must fail if the `sync_file_range` override was not
    /// called. The call counter is process-wide, so a concurrent test that flushes can make the
    /// check pass by accident. The test therefore retries until the check fails.
    #[test]
    fn flush_that_bypasses_sync_file_range_override_is_rejected() {
        let error = (0..1000)
            .find_map(|_| check_sync_override_called_since(sync_override_call_count()).err())
            .unwrap();
        assert!(error.to_string().contains("verifying that flushes are durable"), "{error}");
    }
}
