//! Writes and trims this node's [change logs](coterie_core::quorum::feed::log), one for each quorum
//! keyspace that has a change feed.
//!
//! Only commits change a log. Each commit first brings the logs up to date with the current
//! topology, so a row is logged under settings at least as new as those under which it was accepted.
//! The log's records precede the rows in the WAL, so a crash cannot keep a row without its entry.
//! Readers stop at [`ChangeLog::end`], which advances only once the rows are visible.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::cluster::system::feed::FeedRetention;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::plant;
use coterie_core::quorum::feed::PartitionFloors;
use coterie_core::quorum::feed::log::{LogHeader, LogPosition, LogRow, log_location};
use coterie_core::ring::partition_ids;
use coterie_core::types::{Incarnation, Key, KeyspaceId, NodeId, PartitionId, Row, RowData};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::identity::IdentityStore;
use crate::topology::{Topology, TopologyCell};

/// The maximum number of entries in one row of a log. A larger commit adds several rows.
const MAX_ROW_ENTRIES: usize = 256;

/// The size of the rows that are deleted at a time. Memtable flushes wait in the meantime.
const TRIM_PAGE_BYTES: usize = 64 << 10;

/// The maximum number of pages that one call of [`ChangeLogs::trim`] deletes from each log.
const MAX_TRIM_PAGES: usize = 1024;

/// The change logs of a node.
#[derive(Default)]
pub(crate) struct ChangeLogs {
    /// Set when the node is attached to its cluster, which precedes its first commit.
    writer: OnceLock<LogWriter>,
    /// The logs as of the last commit.
    committed: Mutex<Option<LogSet>>,
    /// The last key that was trimmed from each log. Skipping deleted rows is slow in an LSM tree.
    trimmed_through: Mutex<BTreeMap<KeyspaceId, Key>>,
    /// Notified after each commit that changes a log.
    pub(crate) changed: Notify,
}

/// The logs, and the topology with which their headers are up to date.
#[derive(Clone)]
struct LogSet {
    topology: Arc<Topology>,
    logs: BTreeMap<KeyspaceId, ChangeLog>,
}

/// The logs as of a commit that is not visible yet.
#[derive(Default)]
pub(super) struct StagedLogs {
    set: Option<LogSet>,
    /// The topology that the commit must apply. Applying it reads the store.
    pub(super) new_topology: Option<Arc<Topology>>,
    is_changed: bool,
}

/// The state of one log.
#[derive(Clone)]
pub(crate) struct ChangeLog {
    pub(crate) header: Arc<LogHeader>,
    /// The position of the last entry, or the header's start if there is none.
    pub(crate) end: LogPosition,
    /// The total size of all rows that were ever added.
    end_offset: u64,
}

/// Creates the records of this process.
struct LogWriter {
    topology: Arc<TopologyCell>,
    node: NodeId,
    incarnation: Incarnation,
    run: u64,
    last_sequence: AtomicU64,
}

impl ChangeLogs {
    /// Makes the logs follow the keyspaces in `topology`.
    pub(crate) fn attach(&self, topology: &Arc<TopologyCell>, identity: &IdentityStore) {
        self.writer.get_or_init(|| LogWriter {
            topology: Arc::clone(topology),
            node: identity.node_id(),
            incarnation: identity.incarnation(),
            run: identity.startup_count(),
            last_sequence: AtomicU64::new(0),
        });
    }

    /// Returns a keyspace's log, and the topology with which it is up to date.
    pub(crate) fn get(&self, keyspace: KeyspaceId) -> Option<(ChangeLog, Arc<Topology>)> {
        let committed = self.committed.lock();
        let set = committed.as_ref()?;
        Some((set.logs.get(&keyspace)?.clone(), Arc::clone(&set.topology)))
    }

    /// Returns whether the node has no log.
    pub(crate) fn is_empty(&self) -> bool {
        self.committed.lock().as_ref().is_none_or(|set| set.logs.is_empty())
    }

    /// Returns whether the logs are up to date with `topology`. If not, any commit updates them,
    /// even an empty one.
    pub(crate) fn is_up_to_date_with(&self, topology: &Topology) -> bool {
        let committed = self.committed.lock();
        committed.as_ref().is_some_and(|set| Arc::ptr_eq(&set.topology.state, &topology.state))
    }

    /// Returns whether a keyspace has or had a change feed, and no commit has applied the current
    /// topology to the logs.
    pub(crate) fn needs_commit(&self) -> bool {
        let Some(writer) = self.writer.get() else { return false };
        let topology = writer.topology.load();
        let has_feed_settings = keyspaces_with_feed_settings(&topology).next().is_some();
        has_feed_settings && !self.is_up_to_date_with(&topology)
    }

    /// Returns the current topology if the next commit must apply it to the logs. Only the commit
    /// task may call this.
    fn unapplied_topology(&self) -> Option<Arc<Topology>> {
        let topology = self.writer.get()?.topology.load();
        if self.is_up_to_date_with(&topology) {
            return None;
        }
        if keyspaces_with_feed_settings(&topology).next().is_some() {
            return Some(topology);
        }
        *self.committed.lock() = Some(LogSet { topology, logs: BTreeMap::new() });
        None
    }

    /// Returns the logs that a commit continues, once it has taken its rows from the queue.
    /// `previous` belongs to the commit that is durable but not yet visible, if there is one.
    pub(super) fn start_commit(&self, previous: Option<&StagedLogs>) -> StagedLogs {
        let new_topology = self.unapplied_topology();
        plant!(ChangeLogForked, let previous = None);
        let set = match previous.filter(|previous| previous.is_changed) {
            Some(previous) => previous.set.clone(),
            None => self.committed.lock().clone(),
        };
        StagedLogs { set, new_topology, is_changed: false }
    }

    /// Adds the `rows` of a commit to its logs, and returns the WAL records that must precede the
    /// rows. May block on the disk.
    pub(super) fn prepare_commit<'r>(
        &self,
        commit: &mut StagedLogs,
        store: &Store,
        rows: impl Iterator<Item = &'r Row>,
        time_ms: impl Fn() -> u64,
    ) -> Vec<WalRecord> {
        let mut records = Vec::new();
        let Some(writer) = self.writer.get() else { return records };
        if let Some(topology) = commit.new_topology.take() {
            let logs = commit.set.take().map(|set| set.logs).unwrap_or_default();
            commit.set = Some(writer.apply_topology(logs, topology, store, &mut records));
            commit.is_changed = true;
        }
        let staged = commit.set.as_mut().filter(|set| !set.logs.is_empty());
        let Some(staged) = staged else { return records };

        let mut entries: BTreeMap<KeyspaceId, Vec<(Key, RowData)>> = BTreeMap::new();
        for row in rows.filter(|row| staged.logs.contains_key(&row.keyspace)) {
            entries.entry(row.keyspace).or_default().push(LogRow::entry_for(row));
        }
        for (keyspace, log) in &mut staged.logs {
            for chunk in
                entries.get(keyspace).into_iter().flat_map(|all| all.chunks(MAX_ROW_ENTRIES))
            {
                let row = LogRow {
                    previous: log.end,
                    last: writer.allocate_positions(chunk.len()),
                    offset: log.end_offset,
                    time_ms: time_ms(),
                    entries: chunk.to_vec(),
                };
                log.end = row.last;
                log.end_offset = row.end_offset();
                records.push(to_wal_record(row.to_row(*keyspace)));
            }
        }
        commit.is_changed |= !records.is_empty();
        records
    }

    /// Publishes a commit's changes to readers, once its rows are visible.
    pub(super) fn finish_commit(&self, commit: StagedLogs) {
        if commit.is_changed {
            *self.committed.lock() = commit.set;
            self.changed.notify_waiters();
        }
    }

    /// Deletes the flushed rows that exceed their retention at the Unix time `now_ms`. Returns the
    /// remaining size of each log. Skips a log that is too corrupt to scan. Blocks on the disk.
    ///
    /// `max_bytes` is a further limit on the size of each log.
    pub(crate) fn trim(
        &self,
        store: &Store,
        now_ms: u64,
        max_bytes: u64,
    ) -> Result<Vec<u64>, StoreError> {
        let committed = self.committed.lock().clone();
        let Some((LogSet { logs, .. }, writer)) = committed.zip(self.writer.get()) else {
            return Ok(Vec::new());
        };
        // The retention must be current even if commits fail because the disk is full.
        let topology = writer.topology.load();
        let mut cursors = self.trimmed_through.lock();
        cursors.retain(|keyspace, _| logs.contains_key(keyspace));
        let mut sizes = Vec::new();
        for keyspace in topology.state.keyspaces() {
            if let Some((log, retention)) = logs.get(&keyspace.id).zip(keyspace.feed.retention) {
                let cursor = cursors.entry(keyspace.id).or_insert(LogPosition::ORIGIN.key());
                let max_bytes = retention.max_bytes.min(max_bytes);
                let retention = FeedRetention { max_bytes, ..retention };
                match log.trim(store, keyspace.id, retention, now_ms, cursor) {
                    Err(error) if error.is_corruption() => {
                        let keyspace = &keyspace.name;
                        tracing::error!(%keyspace, %error, "cannot trim the change log; will retry");
                    }
                    remaining => sizes.push(remaining?),
                }
            }
        }
        Ok(sizes)
    }
}

impl ChangeLog {
    /// Reads the state of the stored log. Returns `None` if its last row is unreadable.
    fn load(store: &Store, keyspace: KeyspaceId, header: LogHeader) -> Option<ChangeLog> {
        let range = ListRange {
            keys: KeyRange::above(Some(&LogPosition::ORIGIN.key())),
            direction: Direction::Reverse,
            max_rows: 1,
            max_bytes: 1,
            keys_only: false,
        };
        let page = store.list_monotonic(log_location(keyspace), &range).ok()?;
        let mut log = ChangeLog { end: header.start, header: Arc::new(header), end_offset: 0 };
        if let Some((_, record)) = page.rows.first() {
            let last = LogRow::decode(record)?;
            log.end = last.last;
            log.end_offset = last.end_offset();
        }
        Some(log)
    }

    /// Deletes the rows after `cursor` that exceed `retention`, and returns the size of the others.
    /// The last row is always kept, because a restart reads the end of the log from it.
    fn trim(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        retention: FeedRetention,
        now_ms: u64,
        cursor: &mut Key,
    ) -> Result<u64, StoreError> {
        let location = log_location(keyspace);
        let bytes_from = |row: &LogRow| self.end_offset.saturating_sub(row.offset);
        let is_retained = |row: &LogRow| {
            now_ms.saturating_sub(row.time_ms) <= retention.max_age_ms
                && bytes_from(row) <= retention.max_bytes
        };
        // Usually no row is due, so the first page has only the oldest row.
        let mut page_bytes = 1;
        let mut bytes = 0;
        for _ in 0..MAX_TRIM_PAGES {
            let page = store.scan(location, Some(&*cursor), page_bytes)?;
            let rows = || page.rows.iter().filter_map(|(_, record)| LogRow::decode(record));
            let kept =
                rows().find(is_retained).map_or(self.end, |row| row.last.min(self.end)).key();
            let keys = page.rows.iter().map(|(key, _)| key).chain(&page.corrupt_keys);
            let mut due: Vec<Key> = keys.filter(|key| **key < kept).cloned().collect();
            due.sort_unstable();
            let deleted =
                if due.is_empty() { 0 } else { store.purge_flushed_rows(location, &due)? };
            if let Some(last) = due[..deleted].last() {
                cursor.clone_from(last);
            }
            if let Some(oldest) = rows().find(|row| row.last.key() > *cursor) {
                return Ok(bytes_from(&oldest));
            }
            bytes = rows().next_back().as_ref().map_or(0, bytes_from);
            if deleted == 0 {
                break;
            }
            page_bytes = TRIM_PAGE_BYTES;
        }
        Ok(bytes)
    }
}

impl LogWriter {
    /// Returns the last of `count` unused, consecutive positions.
    fn allocate_positions(&self, count: usize) -> LogPosition {
        let count = count as u64;
        let sequence = self.last_sequence.fetch_add(count, Ordering::Relaxed) + count;
        LogPosition { run: self.run, sequence }
    }

    /// Opens, starts or deletes logs and updates their headers, so that they match `topology`.
    /// Appends the changes to `records`.
    fn apply_topology(
        &self,
        mut previous: BTreeMap<KeyspaceId, ChangeLog>,
        topology: Arc<Topology>,
        store: &Store,
        records: &mut Vec<WalRecord>,
    ) -> LogSet {
        let mut logs = BTreeMap::new();
        for keyspace in keyspaces_with_feed_settings(&topology) {
            let id = keyspace.id;
            let open = previous.remove(&id).filter(|log| self.is_current(&log.header, keyspace));
            let mut log = open.or_else(|| self.reopen_log(keyspace, store, records));
            let is_new = log.is_none();
            if is_new && keyspace.feed.retention.is_some() {
                log = Some(self.start_log(keyspace, &topology, store));
            }
            let Some(mut log) = log else { continue };
            let acquired = self.acquired_floors(&log.header.acquired, id, &topology);
            if is_new || acquired != log.header.acquired {
                Arc::make_mut(&mut log.header).acquired = acquired;
                records.push(to_wal_record(log.header.to_row(id, self.allocate_positions(1))));
            }
            logs.insert(id, log);
        }
        LogSet { topology, logs }
    }

    /// Returns whether a log belongs to this incarnation and to the keyspace's current change feed.
    fn is_current(&self, header: &LogHeader, keyspace: &Keyspace) -> bool {
        header.incarnation == self.incarnation && header.disabled_in == keyspace.feed.disabled_in
    }

    /// Returns the stored log if it can be continued. Otherwise deletes it, if there is one.
    fn reopen_log(
        &self,
        keyspace: &Keyspace,
        store: &Store,
        records: &mut Vec<WalRecord>,
    ) -> Option<ChangeLog> {
        let location = log_location(keyspace.id);
        let stored = store.read_monotonic(location, &LogPosition::ORIGIN.key());
        let header = stored.ok().flatten().as_ref().and_then(LogHeader::decode);
        let header = header.filter(|header| self.is_current(header, keyspace));
        let log = header.and_then(|header| ChangeLog::load(store, keyspace.id, header));
        if log.is_none() && may_have_rows(store, keyspace.id, location.1) {
            records.push(WalRecord::DropPartition(keyspace.id, location.1));
        }
        log
    }

    /// Returns an empty log. It starts with a gap if the node already has rows.
    fn start_log(&self, keyspace: &Keyspace, topology: &Topology, store: &Store) -> ChangeLog {
        let mut partitions = partition_ids(topology.ring.partition_count());
        let start = match partitions.any(|partition| may_have_rows(store, keyspace.id, partition)) {
            true => self.allocate_positions(1),
            false => LogPosition::ORIGIN,
        };
        let header = LogHeader {
            incarnation: self.incarnation,
            disabled_in: keyspace.feed.disabled_in,
            start,
            acquired: PartitionFloors::new(),
        };
        ChangeLog { header: Arc::new(header), end: start, end_offset: 0 }
    }

    /// Returns the partitions that this node holds. Those that are not in `previous` get their
    /// current floor, which cannot rise until the node has copied them.
    ///
    /// A partition cannot leave and return unnoticed across a rise of its floor, because the node
    /// [commits](crate::quorum::cleanup) before it accepts the partition again.
    fn acquired_floors(
        &self,
        previous: &PartitionFloors,
        keyspace: KeyspaceId,
        topology: &Topology,
    ) -> PartitionFloors {
        // Floors can rise without this incarnation until it is registered.
        let placement = topology.placement(keyspace).filter(|_| topology.is_registered);
        let is_held = |partition: &PartitionId| {
            placement.is_some_and(|placement| placement.is_partition_owner(self.node, *partition))
        };
        let held = partition_ids(topology.ring.partition_count()).filter(is_held);
        held.map(|partition| {
            let floor = previous.get(&partition).copied();
            (partition, floor.unwrap_or(topology.reap_floor(partition).at))
        })
        .collect()
    }
}

/// Returns the quorum keyspaces that have or had a change feed.
fn keyspaces_with_feed_settings(topology: &Topology) -> impl Iterator<Item = &Keyspace> {
    let keyspaces = topology.state.keyspaces();
    keyspaces.filter(|keyspace| keyspace.mode == Mode::Quorum && !keyspace.feed.is_unset())
}

fn may_have_rows(store: &Store, keyspace: KeyspaceId, partition: PartitionId) -> bool {
    let first = store.scan((keyspace, partition), None, 1);
    !first.is_ok_and(|page| page.rows.is_empty() && page.corrupt_keys.is_empty())
}

fn to_wal_record(row: Row) -> WalRecord {
    WalRecord::Rows(vec![(log_location(row.keyspace).1, row)])
}
