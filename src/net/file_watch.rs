//! Change detection for files that a node reloads while it runs, such as TLS certificates.
//!
//! Changes are detected by polling. A caller remembers the [`file_version`] of each file, awaits
//! [`wait_for_next_check`] in a loop, and reloads a file when its version differs. Polling follows
//! symbolic links on every check, so it also detects a file that is replaced by a rename or by
//! changing a link. An operator can send SIGHUP to trigger a check immediately.
//!
//! A change that preserves both the modification time and the length is not detected.

use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How often the files named in settings are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A file's modification time and length, used to detect changes. `None` if they cannot be read.
pub type FileVersion = Option<(SystemTime, u64)>;

/// Returns the current version of the file at `path`. Blocks on disk I/O.
pub fn file_version(path: &Path) -> FileVersion {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Waits until it is time to check the watched files for changes again. The wait ends after two
/// seconds, or earlier if the process receives SIGHUP.
pub async fn wait_for_next_check() {
    let mut hangup = signal(SignalKind::hangup()).ok();
    tokio::select! {
        () = tokio::time::sleep(POLL_INTERVAL) => {}
        Some(Some(())) = OptionFuture::from(hangup.as_mut().map(Signal::recv)) => {}
    }
}
