//! Makes sled's flush durable across a power loss.
//!
//! On Linux, sled 0.34.7 ends each log write with `sync_file_range`, which neither persists the
//! file size nor flushes the disk cache. Under simulated power loss, sled lost thousands of flushed
//! rows. This module therefore defines its own `sync_file_range`, which calls `fdatasync`. The
//! linker binds sled's call to this override instead of to libc.

#![allow(unsafe_code, reason = "overrides one C symbol and calls another")]

use libc::{c_int, c_uint, off64_t};

/// Overrides libc's `sync_file_range` with `fdatasync` of the whole file, ignoring the range and
/// flags. Sets `errno` as `fdatasync` does.
// SAFETY: no other object file in the binary defines this symbol. libc's definition is in a shared
// library, so this one takes precedence, and the signatures match.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(
    fd: c_int,
    _offset: off64_t,
    _bytes: off64_t,
    _flags: c_uint,
) -> c_int {
    #[cfg(any(test, feature = "testing"))]
    let fd = crate::testing::intercept_sync(fd);
    // SAFETY: `fdatasync` accepts any integer and returns EBADF for an invalid descriptor.
    unsafe { libc::fdatasync(fd) }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::fd::AsRawFd;

    use crate::testing::sync_count;

    #[test]
    fn sync_file_range_is_overridden() {
        let file = tempfile::tempfile().unwrap();
        let before = sync_count();
        // SAFETY: the file is open, and the range and flags are those that sled passes.
        let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 4096, 7) };
        assert_eq!(result, 0);
        assert!(sync_count() > before, "libc's sync_file_range was called instead of the override");
    }

    #[test]
    fn sync_file_range_override_propagates_fdatasync_errors() {
        let before = sync_count();
        // SAFETY: -1 is never a valid descriptor, so the call only returns an error.
        let result = unsafe { libc::sync_file_range(-1, 0, 0, 0) };
        assert_eq!(result, -1);
        assert_eq!(io::Error::last_os_error().raw_os_error(), Some(libc::EBADF));
        assert!(sync_count() > before);
    }
}
