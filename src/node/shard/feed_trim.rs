//! Deletes the rows of this node's [change feeds](coterie_core::shard::feed) that exceed their
//! retention.
//!
//! Each replica trims its own rows, oldest first. That needs neither a Raft command nor a WAL
//! record, so it wakes no idle group and works without a leader and on a full disk. If a crash
//! brings some rows back, they are deleted again. A disabled change feed is dropped as a whole.
//!
//! The newest row that exceeds the age limit is kept. Its time shows that the feed has every later
//! change, which a watch that starts in the past must know.
//!
//! The change feeds of quorum keyspaces are in the journal. All feeds share the space of a full disk,
//! so each pass also runs the [`JournalTrimmer`].
//!
//! Rows beyond the retention remain until their memtable is flushed, so a watch can sometimes
//! resume beyond it. An append records the whole new value, and a feed roughly doubles a strong
//! keyspace's disk writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::feed::{FeedRetention, FeedSettings};
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::shares::max_min_fair_share;
use coterie_core::shard::feed::FeedRow;
use coterie_core::types::{GroupId, Key, LogIndex, RowData};
use coterie_storage::store::{Store, StoreError};

use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::raft::gateway::RaftGateway;
use crate::replica::LocalNode;
use crate::replica::group_rows::read_applied_state;
use crate::replica::journal::trim::JournalTrimmer;
use crate::replica::spare_space::SpacePressure;

/// How often the feeds are trimmed.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// How often a feed is scanned from its start. Other scans start after the last deleted row,
/// because skipping deleted rows is slow in an LSM tree. They miss older rows that a Raft snapshot
/// has brought back.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(600);

/// The size of the rows that are deleted at a time. Memtable flushes wait in the meantime.
const PAGE_BYTES: usize = 64 << 10;

/// The size that a change feed retains even on a full disk, so that
/// consumers that keep up are not interrupted.
const MIN_FEED_BYTES: u64 = 4 << 20;

/// The change feed of one local replica.
#[derive(Clone, Debug)]
struct ShardFeed {
    group: GroupId,
    /// The keyspace's settings, with the size limit reduced to this shard's share.
    settings: FeedSettings,
    /// The key of the last deleted row.
    trimmed_through: Option<Key>,
    /// The size of the rows that were left after the last deletion.
    bytes: u64,
}

/// Trims the feeds, one at a time, until the storage engine fails.
pub(crate) async fn run(local: Arc<LocalNode>, gateway: Arc<RaftGateway>, max_journal_bytes: u64) {
    let env = &local.env;
    let mut cursors = BTreeMap::new();
    // The sizes from before the disk ran short of space. The engine reclaims deleted rows late, so
    // subtracting the missing space from the current sizes would delete it again in every round.
    let mut full_sizes: Vec<u64> = Vec::new();
    let mut journal = JournalTrimmer::new(max_journal_bytes);
    let mut last_full_scan = env.now();
    loop {
        env.sleep_until(env.now() + POLL_INTERVAL).await;
        let mut previous = std::mem::take(&mut cursors);
        if env.now().since(last_full_scan) >= FULL_SCAN_INTERVAL {
            last_full_scan = env.now();
            previous.clear();
        }
        let is_short = *local.space_pressure.lock() == SpacePressure::Severe;
        // Deleting rows needs space before it frees any.
        let can_delete_rows = local.health.disk_space().allows(DiskSpace::DeletesOnly);
        let max_bytes = match is_short && can_delete_rows {
            true => {
                let budget = full_sizes.iter().sum::<u64>().saturating_sub(local.missing_bytes());
                max_min_fair_share(&mut full_sizes, budget).max(MIN_FEED_BYTES)
            }
            false => u64::MAX,
        };
        let mut sizes = Vec::new();
        for (group, settings) in local_feeds(&local, &gateway, max_bytes) {
            let trimmed_through = previous.remove(&group);
            match trim(&local, ShardFeed { group, settings, trimmed_through, bytes: 0 }).await {
                Ok(feed) => {
                    sizes.push(feed.bytes);
                    cursors.extend(feed.trimmed_through.map(|key| (group, key)));
                }
                Err(error) if error.is_corruption() => {
                    record_error(&error);
                    tracing::error!(%group, %error, "cannot trim the change feed; will retry");
                }
                Err(error) => {
                    return local.health.mark_failed(format!("the storage engine failed: {error}"));
                }
            }
        }
        match journal.trim(&local, max_bytes).await {
            Ok(feed_sizes) => sizes.extend(feed_sizes),
            Err(error) => {
                return local.health.mark_failed(format!("the storage engine failed: {error}"));
            }
        }
        local.metrics.feed_bytes.set(sizes.iter().sum());
        if max_bytes == u64::MAX {
            full_sizes = sizes;
        }
    }
}

/// Returns the local replicas that have or had a feed, each with the settings for its shard.
fn local_feeds(
    local: &LocalNode,
    gateway: &RaftGateway,
    max_bytes: u64,
) -> Vec<(GroupId, FeedSettings)> {
    let Some(state) = gateway.durable_system_state() else { return Vec::new() };
    let mut feeds = Vec::new();
    for keyspace in state.keyspaces().filter(|keyspace| !keyspace.feed.is_unset()) {
        let shards = u64::from(keyspace.shards.unwrap_or(1));
        let share = |all: FeedRetention| FeedRetention {
            max_bytes: max_bytes.min(all.max_bytes / shards),
            ..all
        };
        let retention = keyspace.feed.retention.map(share);
        let settings = FeedSettings { retention, ..keyspace.feed };
        let logs = local.committer.group_logs.lock();
        let groups = keyspace.groups().filter(|group| logs.get(*group).is_some());
        feeds.extend(groups.map(|group| (group, settings)));
    }
    feeds
}

/// Deletes all flushed rows of a feed that exceed its retention.
async fn trim(local: &LocalNode, mut feed: ShardFeed) -> Result<ShardFeed, StoreError> {
    // Without a confirmed time, this is 0 and only the size limit applies. One wrong clock therefore
    // cannot delete rows early.
    let now_ms = local.clock.confirmed_reached_ms();
    // Usually no row is due, so the first page has only the oldest row.
    let mut page_bytes = 1;
    loop {
        let store = Arc::clone(&local.store);
        let trim_page = move || (feed.trim_page(&store, page_bytes, now_ms), feed);
        let has_more;
        (has_more, feed) = run_blocking(&*local.env, trim_page).await;
        if !has_more? {
            return Ok(feed);
        }
        page_bytes = PAGE_BYTES;
    }
}

impl ShardFeed {
    /// Deletes the rows of the next page that exceed the retention at the Unix time `now_ms`.
    /// Returns whether the following page may have such rows too. Blocks on disk I/O.
    fn trim_page(
        &mut self,
        store: &Store,
        page_bytes: usize,
        now_ms: u64,
    ) -> Result<bool, StoreError> {
        let location = self.group.feed_location();
        if self.settings.retention.is_none() {
            store.purge_flushed_partition(location, &|| {
                let applied = read_applied_state(self.group, store).ok().flatten();
                applied.is_some_and(|applied| self.settings.generation >= applied.feed.generation)
            })?;
        }
        let page = store.scan(location, self.trimmed_through.as_ref(), page_bytes)?;
        // The state is read after the rows, so that it is at least as new. If it is unreadable, the
        // group itself reports the error.
        let Ok(Some(applied)) = read_applied_state(self.group, store) else { return Ok(false) };
        let bytes_from = |row: &FeedRow| applied.feed.recorded_bytes.saturating_sub(row.offset);
        // The shard may have newer settings than this node, with a longer retention.
        let are_settings_outdated = self.settings.generation < applied.feed.generation;
        let retention = self.settings.retention;
        let is_old = |row: &FeedRow| {
            retention.is_none_or(|limits| now_ms.saturating_sub(row.time_ms) > limits.max_age_ms)
        };
        let rows = decode_rows(&page.rows);
        // The rows before this index are too old, and are followed by one that is too.
        let mut newest_old = rows.iter().take_while(|row| is_old(row)).last().map(|row| row.index);
        if let Some(last) = rows.last().filter(|last| Some(last.index) == newest_old) {
            let next = store.scan(location, Some(&FeedRow::key_for(last.index)), 1)?;
            if !next.corrupt_keys.is_empty() || decode_rows(&next.rows).iter().any(is_old) {
                newest_old = Some(LogIndex(u64::MAX));
            }
        }
        let is_retained = |row: &&FeedRow| {
            let fits = retention.is_some_and(|limits| bytes_from(row) <= limits.max_bytes);
            are_settings_outdated || (fits && Some(row.index) >= newest_old)
        };
        let end = rows.iter().find(is_retained).map(|row| FeedRow::key_for(row.index));
        let keys = page.rows.iter().map(|(key, _)| key).chain(&page.corrupt_keys);
        let is_due = |key: &&Key| end.as_ref().is_none_or(|end| *key < end);
        let mut due: Vec<Key> = keys.filter(is_due).cloned().collect();
        due.sort_unstable();
        let deleted = if due.is_empty() { 0 } else { store.purge_flushed_rows(location, &due)? };
        if let Some(last) = due[..deleted].last() {
            self.trimmed_through = Some(last.clone());
        }
        let is_left = |row: &&FeedRow| Some(FeedRow::key_for(row.index)) > self.trimmed_through;
        self.bytes = rows.iter().find(is_left).map_or(0, bytes_from);
        Ok(deleted == due.len() && end.is_none() && !page.done)
    }
}

fn decode_rows(rows: &[(Key, RowData)]) -> Vec<FeedRow> {
    rows.iter().filter_map(|(key, record)| FeedRow::decode(key, record)).collect()
}
