//! This node's journal, which lists the keys that it has recently stored in quorum keyspaces.
//!
//! The journal has one [log](coterie_core::quorum::feed::log) for each keyspace. Anti-entropy, change
//! feeds and incremental backups read it, and [`trim`] limits its size.
//!
//! Only commits change a log. Each commit first brings the logs up to date with the current
//! topology, so a row is logged under settings at least as new as those under which it was accepted.
//! The log's records precede the rows in the WAL, so a crash cannot keep a row without its entry.
//! Readers stop at [`KeyspaceLog::end`], which advances only once the rows are visible.

pub(crate) mod trim;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::plant;
use coterie_core::quorum::anti_entropy::{JournalEnds, LogEnd};
use coterie_core::quorum::feed::PartitionFloors;
use coterie_core::quorum::feed::log::{LogHeader, LogPage, LogPosition, LogRow, log_location};
use coterie_core::ring::partition_ids;
use coterie_core::shard::watch::search::{NextChange, TimeSearch};
use coterie_core::types::{Incarnation, KeyspaceId, NodeId, PartitionId, Row};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::MAX_CLOCK_OFFSET;
use crate::context::identity::IdentityStore;
use crate::topology::{Topology, TopologyCell};

/// The maximum number of entries in one row of a log. A larger commit adds several rows.
const MAX_ROW_ENTRIES: usize = 256;

/// The size of the log rows that a change feed reads at a time.
const FEED_PAGE_BYTES: usize = 64 << 10;

/// The size of the log rows in a [`LogPage`]. A peer reads one page per round trip, and must keep up
/// with the writes of a saturated node.
const ENTRIES_PAGE_BYTES: usize = 128 << 10;

/// The journal of a node.
#[derive(Default)]
pub(crate) struct Journal {
    /// Set when the node is attached to its cluster, which precedes its first commit.
    writer: OnceLock<LogWriter>,
    /// The logs as of the last commit.
    committed: Mutex<Option<LogSet>>,
    /// Notified after each commit that changes the log of a change feed, or applies a topology.
    pub(crate) changed: Notify,
}

/// The logs, and the topology with which their headers are up to date.
struct LogSet {
    topology: Arc<Topology>,
    logs: BTreeMap<KeyspaceId, KeyspaceLog>,
}

/// The changes of a commit that is not visible yet.
#[derive(Default)]
pub(super) struct StagedLogs {
    /// The topology that the commit must apply. Applying it reads the store.
    pub(super) new_topology: Option<Arc<Topology>>,
    /// All logs, if the commit has applied a topology.
    replaced: Option<LogSet>,
    /// The logs that the previous commit has extended, if that is not visible yet either.
    inherited: BTreeMap<KeyspaceId, KeyspaceLog>,
    /// The logs that this commit has extended.
    extended: BTreeMap<KeyspaceId, KeyspaceLog>,
}

/// The state of one log.
#[derive(Clone)]
pub(crate) struct KeyspaceLog {
    pub(crate) header: Arc<LogHeader>,
    /// The position of the last entry, or the header's start if there is none.
    pub(crate) end: LogPosition,
    /// The total size of all rows that were ever added.
    end_offset: u64,
    /// Whether the keyspace has a change feed.
    pub(crate) has_feed: bool,
}

/// Creates the records of this process.
struct LogWriter {
    topology: Arc<TopologyCell>,
    node: NodeId,
    incarnation: Incarnation,
    run: u64,
    last_sequence: AtomicU64,
}

impl Journal {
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
    pub(crate) fn get(&self, keyspace: KeyspaceId) -> Option<(KeyspaceLog, Arc<Topology>)> {
        let committed = self.committed.lock();
        let set = committed.as_ref()?;
        Some((set.logs.get(&keyspace)?.clone(), Arc::clone(&set.topology)))
    }

    /// Returns the ends of the logs that have grown since an earlier call returned `since`. Returns
    /// all logs if that call was to another process, and `None` before the first commit.
    pub(crate) fn ends(&self, since: Option<LogPosition>) -> Option<JournalEnds> {
        let committed = self.committed.lock();
        let (set, writer) = committed.as_ref().zip(self.writer.get())?;
        let since = since.filter(|since| since.run == writer.run);
        let mut all = LogPosition { run: writer.run, sequence: 0 };
        let mut logs = BTreeMap::new();
        for (keyspace, log) in &set.logs {
            all = all.max(log.end);
            if since.is_none_or(|since| log.end > since) {
                logs.insert(*keyspace, LogEnd { position: log.end, bytes: log.end_offset });
            }
        }
        Some(JournalEnds { all, logs })
    }

    /// Returns whether the logs are up to date with `topology`. If not, any commit updates them,
    /// even an empty one.
    pub(crate) fn is_up_to_date_with(&self, topology: &Topology) -> bool {
        let committed = self.committed.lock();
        committed.as_ref().is_some_and(|set| Arc::ptr_eq(&set.topology.state, &topology.state))
    }

    /// Returns the active protocol version, or the oldest one if the node is not attached yet.
    pub(super) fn protocol_version(&self) -> ProtocolVersion {
        let active = self.writer.get().map(|writer| writer.topology.load().state.version());
        active.unwrap_or(ProtocolVersion::OLDEST)
    }

    /// Returns the current topology if the next commit must apply it to the logs.
    pub(super) fn unapplied_topology(&self) -> Option<Arc<Topology>> {
        let topology = self.writer.get()?.topology.load();
        (!self.is_up_to_date_with(&topology)).then_some(topology)
    }

    /// Returns the logs that a commit continues, once it has taken its rows from the queue.
    /// `previous` belongs to the commit that is durable but not yet visible, if there is one.
    pub(super) fn start_commit(&self, previous: Option<&StagedLogs>) -> StagedLogs {
        plant!(JournalForked, let previous = previous.filter(|_| false));
        let inherited = previous.map(|previous| previous.extended.clone()).unwrap_or_default();
        StagedLogs { new_topology: self.unapplied_topology(), inherited, ..StagedLogs::default() }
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
            let logs = self.committed.lock().as_ref().map(|set| set.logs.clone());
            let mut logs = logs.unwrap_or_default();
            logs.append(&mut commit.inherited);
            commit.replaced = Some(writer.apply_topology(logs, topology, store, &mut records));
        }
        let mut rows: Vec<&Row> = rows.collect();
        rows.sort_by_key(|row| row.keyspace);
        for rows in rows.chunk_by(|left, right| left.keyspace == right.keyspace) {
            let keyspace = rows[0].keyspace;
            let log = match (&commit.replaced, commit.inherited.get(&keyspace)) {
                (Some(set), _) => set.logs.get(&keyspace).cloned(),
                (None, Some(log)) => Some(log.clone()),
                (None, None) => self.get(keyspace).map(|(log, _)| log),
            };
            let Some(mut log) = log else { continue };
            for chunk in rows.chunks(MAX_ROW_ENTRIES) {
                let row = LogRow {
                    previous: log.end,
                    last: writer.allocate_positions(chunk.len()),
                    offset: log.end_offset,
                    time_ms: time_ms(),
                    entries: chunk.iter().copied().map(LogRow::entry_for).collect(),
                };
                log.end = row.last;
                log.end_offset = row.end_offset();
                records.push(to_wal_record(row.to_row(keyspace)));
            }
            commit.extended.insert(keyspace, log);
        }
        records
    }

    /// Publishes a commit's changes to readers, once its rows are visible.
    pub(super) fn finish_commit(&self, commit: StagedLogs) {
        let StagedLogs { replaced, extended, .. } = commit;
        let concerns_feeds = replaced.is_some() || extended.values().any(|log| log.has_feed);
        let mut committed = self.committed.lock();
        *committed = replaced.or_else(|| committed.take());
        if let Some(set) = committed.as_mut() {
            set.logs.extend(extended);
        }
        drop(committed);
        if concerns_feeds {
            self.changed.notify_waiters();
        }
    }
}

impl KeyspaceLog {
    /// Returns the next intact rows after the position `after`, up to the end. Blocks on the disk.
    pub(crate) fn rows_after(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        after: LogPosition,
    ) -> Result<Vec<LogRow>, StoreError> {
        self.read_rows(store, keyspace, after, FEED_PAGE_BYTES)
    }

    /// Returns a position that precedes the entries of all changes since the Unix time `time_ms`.
    /// If the log no longer has all of them, a read from there finds a gap. Blocks on the disk.
    pub(crate) fn position_before(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        time_ms: u64,
    ) -> Result<LogPosition, StoreError> {
        // The timestamp of a change can be ahead of the clock of the node that stores it.
        let time_ms = time_ms.saturating_sub(MAX_CLOCK_OFFSET.as_millis() as u64);
        let mut search = TimeSearch::new(self.end.to_number());
        while let Some(probe) = search.next_probe() {
            let rows = self.read_rows(store, keyspace, LogPosition::from_number(probe), 1)?;
            let earlier = rows.first().filter(|row| row.latest_time_ms() < time_ms);
            let next =
                earlier.map_or(NextChange::Later, |row| NextChange::Earlier(row.last.to_number()));
            search.on_probed(probe, next);
        }
        Ok(search.position().map_or(LogPosition::ORIGIN, LogPosition::from_number))
    }

    fn read_rows(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        after: LogPosition,
        max_bytes: usize,
    ) -> Result<Vec<LogRow>, StoreError> {
        if after >= self.end {
            return Ok(Vec::new());
        }
        let page = match store.scan(log_location(keyspace), Some(&after.key()), max_bytes) {
            Err(error) if error.is_corruption() => return Ok(Vec::new()),
            scanned => scanned?,
        };
        let rows = page.rows.iter().filter_map(|(_, record)| LogRow::decode(record));
        Ok(rows.take_while(|row| row.last <= self.end).collect())
    }

    /// Returns the next entries after the position `after`, up to the end. Blocks on the disk.
    pub(crate) fn read_after(
        &self,
        store: &Store,
        keyspace: KeyspaceId,
        after: LogPosition,
    ) -> Result<LogPage, StoreError> {
        let rows = self.read_rows(store, keyspace, after, ENTRIES_PAGE_BYTES)?;
        if rows.is_empty() {
            return Ok(LogPage {
                entries: Vec::new(),
                position: self.end,
                has_gap: after != self.end,
            });
        }
        let entries = Vec::with_capacity(rows.iter().map(|row| row.entries.len()).sum());
        let mut page = LogPage { entries, position: after, has_gap: false };
        for row in rows {
            page.has_gap |= !row.continues_from(page.position);
            let already_read = row.entries.len() - row.entries_after(page.position).count();
            page.entries.extend(row.entries.into_iter().skip(already_read));
            page.position = row.last;
        }
        Ok(page)
    }

    fn new(header: LogHeader) -> KeyspaceLog {
        KeyspaceLog { end: header.start, header: Arc::new(header), end_offset: 0, has_feed: false }
    }

    /// Reads the state of the stored log. Returns `None` if its last row is unreadable.
    fn load(store: &Store, keyspace: KeyspaceId, header: LogHeader) -> Option<KeyspaceLog> {
        let range = ListRange {
            keys: KeyRange::above(Some(&LogPosition::ORIGIN.key())),
            direction: Direction::Reverse,
            max_rows: 1,
            max_bytes: 1,
            keys_only: false,
        };
        let page = store.list_monotonic(log_location(keyspace), &range).ok()?;
        let mut log = KeyspaceLog::new(header);
        if let Some((_, record)) = page.rows.first() {
            let last = LogRow::decode(record)?;
            log.end = last.last;
            log.end_offset = last.end_offset();
        }
        Some(log)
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
        mut previous: BTreeMap<KeyspaceId, KeyspaceLog>,
        topology: Arc<Topology>,
        store: &Store,
        records: &mut Vec<WalRecord>,
    ) -> LogSet {
        let mut logs = BTreeMap::new();
        for keyspace in topology.state.keyspaces().filter(|it| it.mode == Mode::Quorum) {
            let id = keyspace.id;
            let open = previous.remove(&id).or_else(|| self.reopen_log(keyspace, store, records));
            let is_new = open.is_none();
            let mut log = open.unwrap_or_else(|| self.start_log(keyspace, &topology, store));
            log.has_feed = keyspace.feed.retention.is_some();
            let mut header = LogHeader::clone(&log.header);
            if !log.has_feed || header.disabled_in != keyspace.feed.disabled_in {
                header.disabled_in = keyspace.feed.disabled_in;
                header.acquired.clear();
            }
            if log.has_feed {
                header.acquired = self.acquired_floors(&header.acquired, id, &topology);
            }
            if is_new || header != *log.header {
                records.push(to_wal_record(header.to_row(id, self.allocate_positions(1))));
                log.header = Arc::new(header);
            }
            logs.insert(id, log);
        }
        LogSet { topology, logs }
    }

    /// Returns the stored log if it can be continued. Otherwise deletes it, if there is one.
    fn reopen_log(
        &self,
        keyspace: &Keyspace,
        store: &Store,
        records: &mut Vec<WalRecord>,
    ) -> Option<KeyspaceLog> {
        let location = log_location(keyspace.id);
        let stored = store.read_monotonic(location, &LogPosition::ORIGIN.key());
        let header = stored.ok().flatten().as_ref().and_then(LogHeader::decode);
        let header = header.filter(|header| header.incarnation == self.incarnation);
        let log = header.and_then(|header| KeyspaceLog::load(store, keyspace.id, header));
        if log.is_none() && !store.partitions_with_rows([location]).is_empty() {
            records.push(WalRecord::DropPartition(keyspace.id, location.1));
        }
        log
    }

    /// Returns an empty log. It starts with a gap if the node already has rows.
    fn start_log(&self, keyspace: &Keyspace, topology: &Topology, store: &Store) -> KeyspaceLog {
        let partitions = partition_ids(topology.ring.partition_count());
        let locations = partitions.map(|partition| (keyspace.id, partition));
        let start = match store.partitions_with_rows(locations).is_empty() {
            true => LogPosition::ORIGIN,
            false => self.allocate_positions(1),
        };
        let header = LogHeader {
            incarnation: self.incarnation,
            disabled_in: keyspace.feed.disabled_in,
            start,
            acquired: PartitionFloors::new(),
        };
        KeyspaceLog::new(header)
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

fn to_wal_record(row: Row) -> WalRecord {
    WalRecord::Rows(vec![(log_location(row.keyspace).1, row)])
}
