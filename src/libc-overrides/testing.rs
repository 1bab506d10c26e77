//! Lets tests observe the `sync_file_range` override and inject failures into it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

static SYNC_COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns how often the `sync_file_range` override has been called in this process.
pub fn sync_count() -> u64 {
    SYNC_COUNT.load(Ordering::Relaxed)
}

/// Makes all further calls of `sync_file_range` fail for the file at this canonical path, through
/// any file descriptor.
pub fn fail_syncs_of(path: PathBuf) {
    failing_paths().push(path);
}

fn failing_paths() -> MutexGuard<'static, Vec<PathBuf>> {
    static PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
    PATHS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts a call, and returns an invalid descriptor in place of `fd` if the call must fail.
#[cfg(target_os = "linux")]
pub(crate) fn intercept_sync(fd: std::os::fd::RawFd) -> std::os::fd::RawFd {
    SYNC_COUNT.fetch_add(1, Ordering::Relaxed);
    let is_failing = |path: &PathBuf| {
        std::fs::read_link(format!("/proc/self/fd/{fd}")).is_ok_and(|target| target == *path)
    };
    if failing_paths().iter().any(is_failing) { -1 } else { fd }
}
