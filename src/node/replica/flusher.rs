//! Behind the acknowledged path: feeds the engine, checkpoints it, lets go of the log, and keeps an
//! eye on the room that is left on the disk.

use std::sync::Arc;
use std::time::Duration;

use crate::node::context::env::run_blocking;
use crate::node::context::health::Room;
use crate::node::context::tasks::Stop;
use crate::node::replica::Replica;
use crate::protocol::pace::Pace;
use crate::storage::group_log::{self, CommitError};
use crate::storage::identity::IdentityError;
use crate::storage::store::StoreError;
use crate::storage::wal::WalError;
use crate::types::Moment;

/// Rows fed per turn of a blocking thread: some milliseconds, after which others have their turn.
pub(super) const SLICE_ROWS: usize = 32;

/// The longest rest after a turn: what the next table needs is looked at again then.
const REST_MAX: Duration = Duration::from_millis(100);

/// How often the table's age and the disk's room are looked at.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long the engine may have changes that are not durable and that nothing follows.
const SETTLE_AFTER: Duration = Duration::from_secs(5);

const NOT_FED: &str = "the engine could not be fed";

#[derive(Debug, thiserror::Error)]
enum FeedError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] CommitError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl Replica {
    /// Feeds the engine whenever the table in memory is large or old enough, until asked to stop.
    pub(crate) async fn feed_engine(self: Arc<Self>, mut stop: Stop) {
        let mut unsettled_since = None;
        while !stop.is_requested() {
            if self.is_feeding_due() && self.look_at_disk() {
                self.feed_and_checkpoint(Some(stop.clone())).await;
            }
            self.checkpoint_unsettled(&mut unsettled_since).await;
            let next_look = self.env.now() + WATCH_INTERVAL;
            tokio::select! { biased;
                () = stop.requested() => {}
                () = self.committer.table_full.notified() => {}
                () = self.env.sleep_until(next_look) => {
                    self.look_at_disk();
                }
            }
        }
    }

    /// Prepares log segments ahead of their use, until asked to stop.
    pub(crate) async fn prepare_segments(self: Arc<Self>, mut stop: Stop) {
        while !stop.is_requested() {
            let (preparer, wanted) = {
                let wal = self.committer.wal.lock();
                (wal.preparer(), wal.wants_segment())
            };
            if wanted {
                let prepared = run_blocking(&*self.env, move || preparer.prepare()).await;
                let prepared = prepared.map_err(|error| FeedError::Log(error.into()));
                self.judge("no log segment could be prepared", prepared);
            }
            // After a failure for want of room the next try comes with the next look at the disk.
            let retry = self.env.now() + WATCH_INTERVAL;
            let still_wanted = self.committer.wal.lock().wants_segment();
            tokio::select! { biased;
                () = stop.requested() => {}
                () = self.committer.segment_wanted.notified(), if !still_wanted => {}
                () = self.env.sleep_until(retry), if still_wanted => {}
            }
        }
    }

    /// Feeds everything and closes the log: what a clean stop does last.
    pub(crate) async fn close(&self) {
        if self.health.is_failed() {
            return;
        }
        if self.store.active_bytes() + self.store.frozen_bytes() > 0 {
            self.feed_and_checkpoint(None).await;
            self.feed_and_checkpoint(None).await;
        }
        let wal = Arc::clone(&self.committer.wal);
        if let Err(error) = run_blocking(&*self.env, move || wal.lock().close()).await {
            tracing::warn!(%error, "the log was not closed; the next start recovers it");
        }
    }

    /// Whether the table has reached its limits or its age, or the log has segments in clear: these
    /// go once the engine has all that they hold.
    fn is_feeding_due(&self) -> bool {
        let aged = self.store.oldest().is_some_and(|oldest| {
            self.env.now().since(oldest) >= self.committer.options.memtable_age_max
        });
        let large = self.store.active_bytes() >= self.committer.options.memtable_bytes_max;
        let is_log_clear = || self.has_old_data() && self.committer.wal.lock().is_partly_clear();
        let is_due = aged || large || self.store.frozen_bytes() > 0 || is_log_clear();
        is_due && !self.health.is_failed()
    }

    /// Notes how much room the disk has, and the engine within its files; true when there is enough
    /// to feed the engine.
    pub(super) fn look_at_disk(&self) -> bool {
        match self.files.free_bytes() {
            Ok(free) => {
                self.metrics.disk_free_bytes.set(free);
                let engine = self.store.engine_stats();
                let reserve = self.live.disk_reserve_bytes.get().max(engine.reserve_bytes_min);
                // What was acknowledged and waits to be fed will take its room yet.
                let waiting = (self.store.active_bytes() + self.store.frozen_bytes()) as u64;
                let room = room(free, engine.reusable_bytes, waiting, reserve);
                self.health.set_room(room);
                room != Room::None
            }
            Err(error) => {
                tracing::warn!(%error, "cannot tell how much room the disk has");
                true
            }
        }
    }

    /// Makes a checkpoint for what was done to the engine beside feeding it, such as reaping: until
    /// it is durable, reads may have to wait.
    async fn checkpoint_unsettled(&self, unsettled_since: &mut Option<Moment>) {
        if !self.store.is_unsettled() || self.health.is_failed() || self.store.frozen_bytes() > 0 {
            *unsettled_since = None;
            return;
        }
        let now = self.env.now();
        if now.since(*unsettled_since.get_or_insert(now)) >= SETTLE_AFTER {
            *unsettled_since = None;
            self.judge(NOT_FED, self.checkpoint().await);
        }
    }

    async fn feed_and_checkpoint(&self, paced_until: Option<Stop>) {
        self.judge(NOT_FED, self.try_feed_and_checkpoint(paced_until).await);
    }

    /// Has the node go on after a failure that passes; any other ends its promises.
    fn judge(&self, failed: &str, outcome: Result<(), FeedError>) {
        match outcome {
            Ok(()) => {}
            // Nothing is lost: the log keeps its segments, and the next checkpoint tries again.
            Err(FeedError::Identity(error)) => {
                tracing::warn!(%error, "the clock's floor could not be kept; the log stays whole");
            }
            Err(FeedError::Log(CommitError::Wal(WalError::DiskFull))) => {
                self.health.set_room(Room::None);
            }
            Err(FeedError::Log(CommitError::Wal(error @ WalError::NoFileLeft))) => {
                tracing::warn!(%error);
            }
            Err(error) => self.health.fail(format!("{failed}: {error}")),
        }
    }

    /// At the node's pace until it stops, and at once from then on.
    async fn try_feed_and_checkpoint(
        &self,
        mut paced_until: Option<Stop>,
    ) -> Result<(), FeedError> {
        self.store.freeze();
        loop {
            let store = Arc::clone(&self.store);
            let began = self.env.now();
            let fed = run_blocking(&*self.env, move || store.feed(SLICE_ROWS)).await?;
            self.metrics.engine_rows_fed.inc_by(fed.rows as u64);
            if fed.done {
                break;
            }
            if !self.look_at_disk() {
                return Ok(());
            }
            if let Some(stop) = &mut paced_until {
                stop.or(self.rest_after(self.env.now().since(began))).await;
            }
        }
        self.checkpoint().await
    }

    /// Leaves the processor to others for a while after a turn: the longer, the less time the node
    /// has, and not at all once the next table is half full.
    pub(super) async fn rest_after(&self, turn: Duration) {
        let needed =
            Pace::of(self.store.active_bytes(), self.committer.options.memtable_bytes_max / 2);
        let rest = self.admission.pacing.pace().max(needed).rest_after(turn).min(REST_MAX);
        if !rest.is_zero() {
            self.env.sleep_until(self.env.now() + rest).await;
        }
    }

    async fn checkpoint(&self) -> Result<(), FeedError> {
        let committer = Arc::clone(&self.committer);
        let identity = Arc::clone(&self.identity);
        let floor = self.clock.last();
        let dropped = run_blocking(&*self.env, move || -> Result<_, FeedError> {
            let through = committer.store.checkpoint()?;
            // The log's stamps go with its segments; the clock must stay above them.
            identity.change(|it| it.clock_floor = it.clock_floor.max(floor))?;
            let wal = &committer.wal;
            let group_logs = &committer.group_logs;
            Ok((through, group_log::drop_through(wal, group_logs, through)?))
        });
        let (through, segments) = dropped.await?;
        if self.committer.wal.lock().wants_segment() {
            self.committer.segment_wanted.notify_one();
        }
        self.metrics.engine_checkpoints.inc();
        tracing::debug!(through = through.0, segments, "checkpoint");
        Ok(())
    }
}

/// Judges a disk by its free bytes, the room that the engine has within its files, and the bytes
/// that wait to be fed to it.
///
/// A reserve is kept from writes, and half of it from deletes and from the engine, which may not
/// meet a full disk. Rows take up to twice their bytes there. An engine with much room within its
/// files hardly grows and may use more of the reserve, but it finds less of that room than it seems
/// to have.
fn room(free: u64, reusable: u64, waiting: u64, reserve: u64) -> Room {
    let has_some = reusable > 2 * waiting;
    let has_much = reusable >= reserve.saturating_add(2 * waiting);
    let for_deletes = if has_some { waiting.max(reserve / 8) } else { reserve / 2 };
    let for_writes = match has_much {
        true => reserve / 4 + waiting,
        false => (reserve / 2).max(reserve.saturating_sub(reusable)).saturating_add(2 * waiting),
    };
    match free {
        _ if free < for_deletes => Room::None,
        _ if free < for_writes => Room::ForDeletes,
        _ => Room::Enough,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_kept_for_deletes_and_for_what_waits_to_be_fed() {
        // Of a reserve of 100: free, within the engine's files, waiting.
        let cases = [
            ((100, 0, 0), Room::Enough),
            ((99, 0, 0), Room::ForDeletes),
            ((119, 0, 10), Room::ForDeletes),
            ((49, 0, 0), Room::None),
            ((49, 15, 10), Room::None),
            ((49, 25, 10), Room::ForDeletes),
            ((60, 50, 0), Room::Enough),
            ((30, 200, 5), Room::Enough),
            ((29, 200, 5), Room::ForDeletes),
            ((19, 200, 20), Room::None),
        ];
        for ((free, reusable, waiting), expected) in cases {
            assert_eq!(room(free, reusable, waiting, 100), expected, "{free} {reusable} {waiting}");
        }
        assert_eq!(room(100, 0, 10, u64::MAX), Room::None, "an operator may set any reserve");
    }
}
