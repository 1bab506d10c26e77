//! Frees the space of dropped keyspaces and partitions in the background.
//!
//! Nothing else may be able to free a full disk, so this work can use most of the disk reserve.

use std::sync::Arc;
use std::time::Duration;

use crate::context::env::run_blocking;
use crate::context::tasks::StopSignal;
use crate::replica::LocalNode;
use crate::replica::flusher::{CHECK_INTERVAL, FLUSH_SLICE_ROWS, FlushError, MAX_FLUSH_PAUSE};

/// The number of rows in a slice when the disk is almost out of space. For each deleted row, sled
/// may rewrite several pages.
const LOW_SPACE_SLICE_ROWS: usize = 8;

/// During a flush, the pause after a slice is this many times as long as the slice.
const FLUSH_PRIORITY: u32 = 15;

/// The free space that any engine needs to record drops.
const MIN_FREE_BYTES: u64 = 1 << 20;

impl LocalNode {
    /// Deletes dropped rows until shutdown.
    pub(crate) async fn run_reclaimer(self: Arc<Self>, mut stop: StopSignal) {
        while !stop.is_stop_requested() {
            let started = self.env.now();
            let pause = match self.reclaim_slice().await {
                true => {
                    self.pause_after_reclaim(self.env.now().since(started)).min(MAX_FLUSH_PAUSE)
                }
                false => CHECK_INTERVAL,
            };
            if !pause.is_zero() {
                stop.run_until_stopped(self.env.sleep_until(self.env.now() + pause)).await;
            }
        }
    }

    /// Returns how long to pause after a slice that took `elapsed`.
    fn pause_after_reclaim(&self, elapsed: Duration) -> Duration {
        if self.is_short_of_space() {
            Duration::ZERO
        } else if self.store.frozen_memtable_bytes() > 0 {
            elapsed * FLUSH_PRIORITY
        } else {
            self.admission.pacing.throttle_factor().sleep_time_after_work(elapsed)
        }
    }

    /// Does one slice of work. Returns `false` if there is none, or no space for it.
    async fn reclaim_slice(&self) -> bool {
        let drops_early = self.is_short_of_space() && self.store.has_pending_drops();
        if self.health.is_failed() || !(drops_early || self.store.needs_reclaim()) {
            return false;
        }
        let free = self.files.free_bytes().unwrap_or(u64::MAX);
        let min_reserve = self.store.engine_stats().min_reserve_bytes;
        if free <= MIN_FREE_BYTES.max(min_reserve / 8) {
            return false;
        }
        // The free space does not reflect what the engine has buffered, which is up to a quarter of
        // its minimum reserve.
        let is_almost_out_of_space = free < min_reserve / 2;
        let rows = if is_almost_out_of_space { LOW_SPACE_SLICE_ROWS } else { FLUSH_SLICE_ROWS };
        let store = Arc::clone(&self.store);
        let reclaimed = run_blocking(&*self.env, move || -> Result<(), FlushError> {
            if drops_early {
                store.drop_early()?;
            }
            store.reclaim(rows)?;
            if drops_early || is_almost_out_of_space {
                store.checkpoint()?;
            }
            Ok(())
        });
        self.handle_background_result("cannot delete dropped rows", reclaimed.await);
        true
    }
}
