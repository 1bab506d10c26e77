//! Lets tests observe the `sync_file_range` override and inject failures into it.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

static SYNC_COUNT: AtomicU64 = AtomicU64::new(0);
static FAILING_FD: AtomicI32 = AtomicI32::new(-1);

/// Returns how often the `sync_file_range` override has been called in this process.
pub fn sync_count() -> u64 {
    SYNC_COUNT.load(Ordering::Relaxed)
}

/// Makes all further calls of `sync_file_range` for this file descriptor fail.
pub fn fail_syncs_of(fd: RawFd) {
    FAILING_FD.store(fd, Ordering::Relaxed);
}

/// Counts a call, and returns an invalid descriptor in place of `fd` if the call must fail.
#[cfg(target_os = "linux")]
pub(crate) fn intercept_sync(fd: RawFd) -> RawFd {
    SYNC_COUNT.fetch_add(1, Ordering::Relaxed);
    if FAILING_FD.load(Ordering::Relaxed) == fd { -1 } else { fd }
}
