//! Deletes the oldest rows of the journal, so that it stays within its share of the disk.
//!
//! Trimming needs no WAL record, so it works while commits fail. If a crash brings some rows back,
//! they are deleted again.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::load::shares::max_min_fair_share;
use coterie_core::quorum::feed::log::{LogPosition, LogRow, log_location};
use coterie_core::types::{Key, KeyspaceId};
use coterie_storage::store::{Store, StoreError};

use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::replica::LocalNode;
use crate::replica::journal::{Journal, KeyspaceLog};
use crate::replica::spare_space::SpacePressure;

/// The journal keeps one part in this many of the stored data. A peer that is further behind needs
/// a full comparison, whose cost is then proportional to what it has missed.
const JOURNAL_SHARE_DIVISOR: u64 = 10;

/// The size that the journal keeps on a node with little data.
const MIN_JOURNAL_BYTES: u64 = 8 << 20;

/// The size that the journal keeps while the disk is short of space.
const SHORT_JOURNAL_BYTES: u64 = 1 << 20;

/// The size of the rows that are deleted at a time. Memtable flushes wait in the meantime.
const TRIM_PAGE_BYTES: usize = 64 << 10;

/// The maximum number of pages that one call of [`Journal::trim`] deletes from each log.
const MAX_TRIM_PAGES: usize = 1024;

/// How long healthy peers have to read a row. A burst of writes on a node with little data would
/// otherwise fill the journal between two rounds, and cause a full comparison.
const RECENT_AGE_MS: u64 = 30_000;

/// Trims the journal, and remembers the sizes and the starts of its logs between passes.
pub(crate) struct JournalTrimmer {
    /// The value of `--max-journal-size`.
    max_bytes: u64,
    log_sizes: Vec<u64>,
    states: BTreeMap<KeyspaceId, TrimState>,
}

impl JournalTrimmer {
    pub(crate) fn new(max_bytes: u64) -> JournalTrimmer {
        JournalTrimmer { max_bytes, log_sizes: Vec::new(), states: BTreeMap::new() }
    }

    /// Trims each log, which keeps at most `feed_bytes` for its change feed. Returns the remaining
    /// sizes of the logs that have a change feed.
    pub(crate) async fn trim(
        &mut self,
        local: &LocalNode,
        feed_bytes: u64,
    ) -> Result<Vec<u64>, StoreError> {
        let limits = self.limits(local, feed_bytes);
        if let Err(rejection) = local.update_journal().await {
            record_error(format!("cannot update the journal: {rejection}"));
        }
        let now_ms = local.clock.confirmed_reached_ms();
        let committer = Arc::clone(&local.committer);
        let store = Arc::clone(&local.store);
        let mut states = std::mem::take(&mut self.states);
        let trim = move || (committer.journal.trim(&store, now_ms, limits, &mut states), states);
        let (logs, states) = run_blocking(&*local.env, trim).await;
        self.states = states;
        let logs = logs?;
        self.log_sizes = logs.iter().map(|log| log.bytes).collect();
        local.metrics.journal_bytes.set(self.log_sizes.iter().sum());
        Ok(logs.iter().filter(|log| log.has_feed).map(|log| log.bytes).collect())
    }

    fn limits(&mut self, local: &LocalNode, feed_bytes: u64) -> TrimLimits {
        let budget = journal_budget(local).min(self.max_bytes);
        // A log that grows is cut to the whole budget at first, and to its share in the next pass.
        let mut share_of =
            |budget: u64| max_min_fair_share(&mut self.log_sizes, budget).min(budget);
        // Deleting rows needs space before it frees any.
        let can_delete_rows = local.health.disk_space().allows(DiskSpace::DeletesOnly);
        let has_space = *local.space_pressure.lock() == SpacePressure::None;
        TrimLimits {
            journal_bytes: if can_delete_rows { share_of(budget) } else { u64::MAX },
            recent_bytes: if has_space { share_of(self.max_bytes) } else { 0 },
            wall_ms: local.env.wall_ms(),
            feed_bytes,
        }
    }
}

/// Returns the total size that the logs keep for anti-entropy and backups.
fn journal_budget(local: &LocalNode) -> u64 {
    if *local.space_pressure.lock() > SpacePressure::None {
        return SHORT_JOURNAL_BYTES;
    }
    let engine = local.store.engine_stats();
    (engine.stored_bytes.unwrap_or(engine.disk_bytes) / JOURNAL_SHARE_DIVISOR)
        .max(MIN_JOURNAL_BYTES)
}

/// What is known about the start of a log.
struct TrimState {
    /// The last key that was trimmed. Skipping deleted rows is slow in an LSM tree.
    trimmed_through: Key,
    /// The oldest remaining row, without its entries, or `None` if the log must be scanned for it.
    oldest: Option<LogRow>,
}

/// The size limits for [`Journal::trim`].
#[derive(Clone, Copy)]
struct TrimLimits {
    /// The size that each log keeps for anti-entropy and backups.
    journal_bytes: u64,
    /// The size up to which each log also keeps the rows that are at most [`RECENT_AGE_MS`] old.
    recent_bytes: u64,
    /// The current Unix time on the clock that dates the rows, in milliseconds.
    wall_ms: u64,
    /// A limit on the size that each log keeps for its change feed, in addition to its retention.
    feed_bytes: u64,
}

impl TrimLimits {
    /// Returns whether the journal keeps a row of `time_ms`, which has `bytes` with all later rows.
    fn keeps(&self, time_ms: u64, bytes: u64) -> bool {
        let is_recent = self.wall_ms.abs_diff(time_ms) <= RECENT_AGE_MS;
        bytes <= self.journal_bytes || (is_recent && bytes <= self.recent_bytes)
    }
}

/// The size of a log after it was trimmed.
struct LogSize {
    bytes: u64,
    has_feed: bool,
}

impl Journal {
    /// Deletes the flushed rows that exceed both the journal's limit and the retention of their
    /// change feed at the Unix time `now_ms`. Returns the remaining size of each log. Skips a log that
    /// is too corrupt to scan. Blocks on the disk.
    fn trim(
        &self,
        store: &Store,
        now_ms: u64,
        limits: TrimLimits,
        states: &mut BTreeMap<KeyspaceId, TrimState>,
    ) -> Result<Vec<LogSize>, StoreError> {
        let logs = self.committed.lock().as_ref().map(|set| set.logs.clone());
        let Some((logs, writer)) = logs.zip(self.writer.get()) else { return Ok(Vec::new()) };
        // The retention must be current even if commits fail because the disk is full.
        let topology = writer.topology.load();
        states.retain(|keyspace, _| logs.contains_key(keyspace));
        let mut sizes = Vec::new();
        for keyspace in topology.state.keyspaces() {
            let Some(log) = logs.get(&keyspace.id).filter(|log| log.end_offset > 0) else {
                continue;
            };
            // A change feed also keeps the row before its oldest change, whose time shows that no
            // later change is missing.
            let is_retained = |row: &LogRow, next: Option<&LogRow>| {
                let bytes = log.bytes_from(row);
                let time_ms = next.map_or(row.time_ms, |next| next.time_ms.max(row.time_ms));
                limits.keeps(row.time_ms, bytes)
                    || keyspace.feed.retention.is_some_and(|feed| {
                        now_ms.saturating_sub(time_ms) <= feed.max_age_ms
                            && bytes <= feed.max_bytes.min(limits.feed_bytes)
                    })
            };
            let trimmed_through = LogPosition::ORIGIN.key();
            let state =
                states.entry(keyspace.id).or_insert(TrimState { trimmed_through, oldest: None });
            match log.trim(store, keyspace.id, &is_retained, state) {
                Err(error) if error.is_corruption() => {
                    let keyspace = &keyspace.name;
                    tracing::error!(%keyspace, %error, "cannot trim the journal; will retry");
                }
                bytes => sizes.push(LogSize { bytes: bytes?, has_feed: log.has_feed }),
            }
        }
        Ok(sizes)
    }
}

impl KeyspaceLog {
    /// Returns the size of `row` and of all later rows.
    fn bytes_from(&self, row: &LogRow) -> u64 {
        self.end_offset.saturating_sub(row.offset)
    }

    /// Deletes the oldest rows that are not retained, and returns the size of the others.
    /// The last row is always kept, because a restart reads the end of the log from it.
    /// `is_retained` receives a row and, if that is known, the next one.
    fn trim(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        is_retained: &dyn Fn(&LogRow, Option<&LogRow>) -> bool,
        state: &mut TrimState,
    ) -> Result<u64, StoreError> {
        if let Some(oldest) =
            state.oldest.as_ref().filter(|it| it.last == self.end || is_retained(it, None))
        {
            return Ok(self.bytes_from(oldest));
        }
        state.oldest = None;
        let location = log_location(keyspace);
        let cursor = &mut state.trimmed_through;
        // Usually no row is due, so the first page has only the oldest row.
        let mut page_bytes = 1;
        let mut bytes = 0;
        for _ in 0..MAX_TRIM_PAGES {
            let page = store.scan(location, Some(&*cursor), page_bytes)?;
            let rows: Vec<LogRow> =
                page.rows.iter().filter_map(|(_, record)| LogRow::decode(record)).collect();
            let following = match rows.last().filter(|_| self.has_feed) {
                Some(last) => self.read_rows(store, keyspace, last.last, 1)?,
                None => Vec::new(),
            };
            let next_rows = rows.iter().skip(1).map(Some).chain([following.first()]);
            let retained = rows.iter().zip(next_rows).find(|(row, next)| is_retained(row, *next));
            let kept = retained.map_or(self.end, |(row, _)| row.last.min(self.end)).key();
            let keys = page.rows.iter().map(|(key, _)| key).chain(&page.corrupt_keys);
            let mut due: Vec<Key> = keys.filter(|key| **key < kept).cloned().collect();
            due.sort_unstable();
            let deleted =
                if due.is_empty() { 0 } else { store.purge_flushed_rows(location, &due)? };
            if let Some(last) = due[..deleted].last() {
                cursor.clone_from(last);
            }
            if let Some(oldest) = rows.iter().find(|row| row.last.key() > *cursor) {
                let bytes = self.bytes_from(oldest);
                state.oldest = Some(LogRow { entries: Vec::new(), ..*oldest });
                return Ok(bytes);
            }
            bytes = rows.last().map_or(0, |row| self.bytes_from(row));
            if deleted == 0 {
                break;
            }
            page_bytes = TRIM_PAGE_BYTES;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_rows_are_kept_beyond_the_budget_of_the_journal() {
        let now = 10 * RECENT_AGE_MS;
        let limits =
            TrimLimits { journal_bytes: 10, recent_bytes: 100, wall_ms: now, feed_bytes: 0 };
        assert!(limits.keeps(0, 10));
        assert!(limits.keeps(now - RECENT_AGE_MS, 100));
        assert!(!limits.keeps(now - RECENT_AGE_MS - 1, 11));
        assert!(!limits.keeps(now, 101));
        assert!(!limits.keeps(2 * now, 11), "a wrong clock must not hold rows back");
    }
}
