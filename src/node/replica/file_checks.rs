//! Background checks of the files in a real data directory. See `docs/internals/disk-faults.md`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_storage::group_log::CommitError;
use coterie_storage::wal::{Wal, WalError};

use crate::context::env::run_blocking;
use crate::context::progress::idle;
use crate::replica::LocalNode;
use crate::replica::flusher::{CHECK_INTERVAL, FlushError};

impl LocalNode {
    /// Checks the node's files periodically until the node [has failed](Self::has_failed).
    pub async fn wait_for_failure(self: &Arc<Self>) {
        let pause = || self.env.sleep_until(self.env.now() + CHECK_INTERVAL);
        let lost = async {
            while !self.has_lost_files().await {
                pause().await;
            }
        };
        // This loop is separate, because the other one can hang on the disk.
        let failed = async {
            while !self.has_failed() {
                pause().await;
            }
        };
        tokio::select! { biased;
            () = lost => {}
            () = failed => {}
        }
        // A checkpoint may have found the loss first. Unlike later checks, this one has no timeout.
        if self.store.engine_failure().is_some() {
            let store = Arc::clone(&self.store);
            let lost = run_blocking(&*self.env, move || store.find_lost_file()).await;
            self.has_unsaved_files.fetch_or(lost.is_some(), Ordering::AcqRel);
        }
    }

    /// Returns whether a file was deleted, moved, replaced or overwritten. If so, the node fails.
    pub async fn has_lost_files(self: &Arc<Self>) -> bool {
        // A node that was removed from its cluster, for example, may be wiped while it runs.
        if self.health.disabled_reason().is_some() {
            return false;
        }
        // A known loss must not depend on the disk, because the process ends if this call times out.
        if self.has_unsaved_files.load(Ordering::Acquire) {
            return true;
        }
        let node = Arc::clone(self);
        let find = move || node.files.find_lost_file().or_else(|| node.store.find_lost_file());
        let cause = if let Some(path) = run_blocking(&*self.env, find).await {
            format!("{} was deleted, moved or replaced", path.display())
        } else if let Some(segment) = self.find_overwritten_segment().await {
            format!("{segment} was truncated or overwritten")
        } else {
            // Truncated rows cannot be saved. The engine records its failure, and will be salvaged.
            let store = Arc::clone(&self.store);
            let _recorded = run_blocking(&*self.env, move || store.check_truncation()).await;
            return false;
        };
        self.has_unsaved_files.store(true, Ordering::Release);
        self.health.mark_failed(cause);
        true
    }

    async fn find_overwritten_segment(&self) -> Option<String> {
        let wal = Arc::clone(&self.committer.wal);
        run_blocking(&*self.env, move || Wal::find_overwritten_segment(&wal)).await
    }

    /// Writes the contents of the lost files back to the data directory. The node must have stopped.
    ///
    /// # Errors
    /// After an error, this process still has the only copy, and the call can be retried.
    pub async fn save_lost_files(self: &Arc<Self>) -> io::Result<()> {
        let replaced = match self.find_overwritten_segment().await {
            Some(_) => self.replace_wal_segments().await,
            None => Ok(()),
        };
        if let Err(FlushError::Log(CommitError::Wal(
            error @ (WalError::DiskFull | WalError::TooManyOpenFiles),
        ))) = replaced
        {
            return Err(io::Error::other(error));
        }
        let node = Arc::clone(self);
        let restore = move || {
            node.committer.wal.lock().reject_writes();
            node.files.restore_lost_files()?;
            node.store.restore_lost_files().map(|()| node.store.find_lost_file())
        };
        if let Some(path) = run_blocking(&*self.env, restore).await? {
            tracing::error!("cannot restore {}; the engine will be salvaged", path.display());
        } else if let Err(error) = replaced {
            tracing::error!(%error, "cannot replace the overwritten WAL; recent writes may be lost");
        } else {
            tracing::warn!("saved the node's data from its open files and memory");
        }
        self.has_unsaved_files.store(false, Ordering::Release);
        Ok(())
    }

    /// Verifies the checksums of the engine's files now, and then once per `interval`. Zero disables
    /// that. A scrub of the rows cannot detect a valid block in the wrong place.
    pub(crate) async fn scrub_engine_files(self: Arc<Self>, interval: Duration) {
        let mut below = u64::MAX;
        while !interval.is_zero() {
            self.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
            let store = Arc::clone(&self.store);
            let verified = run_blocking(&*self.env, move || store.verify_engine_file(below)).await;
            let pause = match verified {
                Ok(Some(file)) => {
                    below = file.number;
                    let rate = self.live.anti_entropy_read_bytes_per_second.get().max(1);
                    Duration::from_millis(file.bytes.saturating_mul(1000) / rate)
                }
                Ok(None) => {
                    below = u64::MAX;
                    interval
                }
                Err(error) => return self.health.mark_failed(error.to_string()),
            };
            idle(self.env.sleep_until(self.env.now() + pause)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_test_support::ports::free_address;
    use futures_util::FutureExt;

    use crate::config::Config;
    use crate::launch::launch_node;

    #[tokio::test]
    async fn known_loss_is_reported_without_waiting_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            name: "n".to_owned(),
            data_dir: dir.path().to_owned(),
            listen: free_address(),
            peer_listen: free_address(),
            ..Config::default()
        };
        let node = launch_node(config).await.unwrap();
        node.stop().await;
        std::fs::remove_dir_all(dir.path().join("wal")).unwrap();
        assert!(node.local.has_lost_files().await);
        assert_eq!(node.local.has_lost_files().now_or_never(), Some(true));
        node.local.save_lost_files().await.unwrap();
        assert!(!node.local.has_lost_files().await);
    }
}
