//! Helpers for detecting file changes. Some settings name files, such as TLS certificates, and the
//! node reloads those files when they change.

use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How often the files named in settings are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A file's modification time and length, used to detect changes. `None` if they cannot be read.
pub(crate) type FileVersion = Option<(SystemTime, u64)>;

pub(crate) fn file_version(path: &Path) -> FileVersion {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Waits until it is time to check the watched files for changes again. The wait ends after two
/// seconds, or earlier if the process receives SIGHUP.
pub(crate) async fn wait_for_next_check() {
    // Installing a handler also stops SIGHUP from terminating the process.
    let mut hangup = signal(SignalKind::hangup()).ok();
    tokio::select! {
        () = tokio::time::sleep(POLL_INTERVAL) => {}
        Some(Some(())) = OptionFuture::from(hangup.as_mut().map(Signal::recv)) => {}
    }
}
