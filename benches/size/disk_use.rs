//! Samples the size of the nodes' data directories, to find the peaks during compactions.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, spawn_blocking};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Reclaiming counts as finished after this long without progress. An engine learns about a drop in
/// its next flush, so this exceeds `--max-memtable-age`.
const RECLAIM_QUIET_TIME: Duration = Duration::from_secs(60);

/// The size of the largest data directory.
pub(super) struct DiskUse {
    pub(super) peak_bytes: u64,
    pub(super) current_bytes: u64,
}

/// Samples the subdirectories of a directory until it is dropped.
pub(super) struct DiskSampler {
    parent: PathBuf,
    peak_bytes: Arc<AtomicU64>,
    task: JoinSet<()>,
}

impl DiskSampler {
    pub(super) fn start(parent: &Path) -> DiskSampler {
        let mut sampler = DiskSampler {
            parent: parent.to_owned(),
            peak_bytes: Arc::default(),
            task: JoinSet::new(),
        };
        sampler.task.spawn(track_peak(parent.to_owned(), Arc::clone(&sampler.peak_bytes)));
        sampler
    }

    /// Waits until the total size has stopped reaching new lows.
    pub(super) async fn wait_until_reclaimed(&self) {
        let mut lowest_bytes = u64::MAX;
        let mut lowest_at = Instant::now();
        while lowest_at.elapsed() < RECLAIM_QUIET_TIME {
            let parent = self.parent.clone();
            let Ok(bytes) = spawn_blocking(move || disk_usage(&parent)).await else { return };
            if bytes < lowest_bytes {
                lowest_bytes = bytes;
                lowest_at = Instant::now();
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns the current size, and the peak since the last call.
    pub(super) fn take(&self) -> DiskUse {
        let current_bytes = max_entry_bytes(&self.parent);
        let peak_bytes = self.peak_bytes.swap(current_bytes, Ordering::Relaxed).max(current_bytes);
        DiskUse { peak_bytes, current_bytes }
    }
}

async fn track_peak(parent: PathBuf, peak_bytes: Arc<AtomicU64>) {
    loop {
        let parent = parent.clone();
        let Ok(bytes) = spawn_blocking(move || max_entry_bytes(&parent)).await else { return };
        peak_bytes.fetch_max(bytes, Ordering::Relaxed);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

fn max_entry_bytes(parent: &Path) -> u64 {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.map(|entry| disk_usage(&entry.path())).max().unwrap_or(0)
}

/// Returns the bytes allocated to a directory tree. Files that are deleted meanwhile count as empty.
fn disk_usage(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_usage(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}
