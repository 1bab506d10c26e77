//! Offloads a Raft replica's disk reads, so that they do not block its driver.
//!
//! Many groups share one driver task, and a read from the storage engine can block for the duration
//! of a segment flush ([`crate::context::blocking_reads`]). Whenever engine reads may block,
//! data is fetched on the blocking pool unless the memtables can serve it. This applies to rows for
//! commands and for client reads. The pages of listings and snapshots are always fetched there. The
//! driver keeps running during a fetch. A group waits only if its next command needs a row that has
//! not been fetched yet.
//!
//! If a group changes rows during a fetch, the changed rows stay in its overlay (the in-memory map
//! of recently applied rows) until the fetch completes. The overlay and the fetched rows together
//! therefore always give the current state, no matter when the store was read.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::collection::ValueKind;
use coterie_core::listing::ListRange;
use coterie_core::message::ListPage;
use coterie_core::shard::machine::MAX_TXN_READ_BYTES;
use coterie_core::shard::rewrites::ValueSizes;
use coterie_core::shard::stored::StoredValue;
use coterie_core::shard::watch::WatchPage;
use coterie_core::types::{
    GroupId, Key, KeyspaceId, KeyspacePartition, ReplicaId, Revision, RowData, cost_bytes,
};
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_storage::store::{Store, StoreError};

use crate::context::memory::{MemoryBudget, reserve_within_limit};
use crate::machine::feed::FeedRead;
use crate::machine::pending::{PendingRead, ReadTarget, Requester};
use crate::machine::range_fetch::{FetchedRange, RangeToFetch};
use crate::machine::rewrites::fetch_sizes;
use crate::machine::set_read::read_member_rows;
use crate::replica::group_rows::GroupError;

/// A row read from the store. An error means that the row is corrupt.
type FetchedRow = Result<Option<RowData>, StoreError>;

/// Maximum total size of the values that are kept in memory when rows are fetched from disk for
/// unapplied Raft commands.
pub(crate) const MAX_FETCHED_BYTES: usize = 256 << 10;

/// The distinct keys whose rows must be read from disk for committed but unapplied Raft commands,
/// in command order.
#[derive(Default)]
pub(crate) struct KeysToFetch {
    /// The keys that the next command to be applied needs.
    pub(crate) next: Vec<(KeyspaceId, Key)>,
    /// The keys that the commands after the next one need. Their rows are prefetched as far as the
    /// size limit allows.
    pub(crate) later: Vec<(KeyspaceId, Key)>,
    /// The range that the next command deletes, if it is a range delete.
    pub(crate) range: Option<Box<RangeToFetch>>,
    /// The group's time at the next command, if it is a transaction. The values that are unexpired
    /// at that time count toward [`MAX_TXN_READ_BYTES`].
    pub(crate) transaction_time_ms: Option<u64>,
}

/// The rows that were fetched for unapplied commands.
#[derive(Debug, Default)]
pub(crate) struct FetchedRows {
    /// The map is never iterated, so its random order cannot affect a simulation.
    rows: foldhash::HashMap<(KeyspaceId, Key), FetchedRow>,
    /// Whether some rows that the next command needs were discarded, because `MAX_FETCHED_BYTES`
    /// was reached or the node's pool for fetched rows was full.
    ///
    /// The discarded rows were still read, which loaded them into the storage engine's cache, so
    /// the command can read them again from there. The size limit bounds memory use when many
    /// groups hold fetched rows at the same time.
    is_truncated: bool,
    reservations: Vec<ByteReservation>,
    range: Option<Box<FetchedRange>>,
}

/// A disk read to run on the blocking pool for one replica.
pub(crate) struct RowFetch {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) request: FetchRequest,
}

/// Describes which rows a Raft replica needs from disk.
pub(crate) enum FetchRequest {
    /// The rows that the next commands need.
    Rows(FetchStartState, KeysToFetch),
    /// The key or range of a client read.
    Read(FetchStartState, PendingRead),
    /// A page of the change feed, for a watch.
    Feed(FetchStartState, FeedRead),
    /// The sizes of the values that parked proposals rewrite. Each list has one proposal's keys.
    Sizes(FetchStartState, Vec<Vec<Key>>),
}

/// The state of a Raft replica at the time when it started reading rows from disk in the
/// background.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetchStartState {
    /// The number of snapshots that the replica had installed when the disk read started. If the
    /// number has changed by the time the read completes, its result is obsolete.
    pub(crate) snapshots_installed: u64,
    /// The highest revision whose row changes were in the store when the disk read started. The
    /// read may miss rows with higher revisions.
    pub(crate) stored_revision: Revision,
}

/// The result of a [`RowFetch`].
pub(crate) struct FetchResult {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) data: FetchedData,
}

/// The data that a background disk read returned, for Raft commands, a client read or a watch.
pub(crate) enum FetchedData {
    Rows(FetchStartState, Result<FetchedRows, StoreError>),
    Read(FetchStartState, PendingRead, Result<FetchedRead, GroupError>),
    Feed(FetchStartState, Requester, Result<WatchPage, StoreError>),
    Sizes(FetchStartState, ValueSizes),
}

/// The rows that were read from disk for a client read.
pub(crate) struct FetchedRead {
    /// The record of the key that was read.
    pub(crate) record: Option<RowData>,
    /// The rows of the range, the set or the hash that was read.
    pub(crate) page: ListPage,
    /// The memory reserved for a read of a set or a hash. It covers the fetched rows at first, and later the
    /// members in the response.
    pub(crate) reservation: Option<ByteReservation>,
}

impl RowFetch {
    /// Performs the read. Blocks on the disk.
    pub(crate) fn run(self, store: &Store, values: &MemoryBudget) -> FetchResult {
        let RowFetch { group, replica, request } = self;
        let data = match request {
            FetchRequest::Rows(start, keys) => FetchedData::Rows(
                start,
                keys.read_rows_from_store(store, group, &values.fetched_rows),
            ),
            FetchRequest::Sizes(start, keys) => {
                FetchedData::Sizes(start, fetch_sizes(store, group, &keys))
            }
            FetchRequest::Feed(start, read) => {
                let page = read.read_page(group, store);
                FetchedData::Feed(start, read.requester, page)
            }
            FetchRequest::Read(start, mut read) => {
                let fetched = read_for_client(store, group, &mut read, values);
                FetchedData::Read(start, read, fetched)
            }
        };
        FetchResult { group, replica, data }
    }
}

fn read_for_client(
    store: &Store,
    group: GroupId,
    read: &mut PendingRead,
    values: &MemoryBudget,
) -> Result<FetchedRead, GroupError> {
    let location = group.location_of(read.keyspace);
    let record = match &read.target {
        ReadTarget::Key(key) | ReadTarget::Set(key, _) | ReadTarget::Hash(key, _) => {
            store.read_monotonic(location, key)?
        }
        ReadTarget::Keys(_) | ReadTarget::Range(_) => None,
    };
    let record = values.track_group_record(group, record)?;
    let page = match &mut read.target {
        ReadTarget::Key(_) => ListPage { rows: Vec::new(), reached: None },
        ReadTarget::Keys(keys) => {
            keys.fetch(store, group, values);
            ListPage { rows: Vec::new(), reached: None }
        }
        ReadTarget::Set(_, id) => read_member_rows(store, group, *id, record.as_ref())?,
        ReadTarget::Hash(_, hash) => hash.read_rows(store, group, record.as_ref())?,
        ReadTarget::Range(range) => read_page(store, location, range)?,
    };
    let reservation = match read.target {
        ReadTarget::Set(..) | ReadTarget::Hash(..) => {
            values.reserve(page.rows.iter().map(|(key, record)| cost_bytes(key, record)).sum())?
        }
        ReadTarget::Key(_) | ReadTarget::Keys(_) | ReadTarget::Range(_) => None,
    };
    Ok(FetchedRead { record, page, reservation })
}

impl KeysToFetch {
    fn read_rows_from_store(
        self,
        store: &Store,
        group: GroupId,
        pool: &Arc<ByteBudget>,
    ) -> Result<FetchedRows, StoreError> {
        let range = self.range.map(|range| range.read(store, group).map(Box::new)).transpose()?;
        let mut fetched = FetchedRows { range, ..FetchedRows::default() };
        let mut bytes = 0;
        let mut live_bytes = 0;
        let required = self.next.len();
        // Read the keys of the next command, and prefetch for later commands until the size limit
        // is reached.
        for (index, (keyspace, key)) in self.next.into_iter().chain(self.later).enumerate() {
            let is_full = bytes >= MAX_FETCHED_BYTES;
            if is_full && index >= required {
                break;
            }
            // The transaction will be rejected before it needs this row. Truncation also lets it
            // read any missing row directly, so it never waits for another fetch.
            if live_bytes > MAX_TXN_READ_BYTES {
                fetched.is_truncated = true;
                break;
            }
            let row = match store.read_monotonic(group.location_of(keyspace), &key) {
                Err(error) if !error.is_corruption() => return Err(error),
                // Keep a corruption error, so that it surfaces in the command that needs the row.
                row => row,
            };
            if (keyspace == group.keyspace || keyspace == KeyspaceId::ELEMENTS)
                && let Some(time_ms) = self.transaction_time_ms
                && let Ok(Some(record)) = &row
                && let Ok(stored) = StoredValue::from_record(record)
                && stored.is_live_at(time_ms)
            {
                live_bytes += stored.value.map_or(0, |value| value.len() as u64);
            }
            fetched.is_truncated = is_full;
            if !is_full {
                let value = row.as_ref().ok().and_then(|row| row.as_ref()?.value.as_ref());
                let value_bytes = value.map_or(0, |value| value.len());
                let Ok(reservation) = reserve_within_limit(pool, pool.max_bytes, value_bytes)
                else {
                    fetched.is_truncated = index < required;
                    bytes = MAX_FETCHED_BYTES;
                    continue;
                };
                fetched.reservations.extend(reservation);
                bytes += value_bytes;
                fetched.rows.insert((keyspace, key), row);
            }
        }
        Ok(fetched)
    }
}

/// Tracks a Raft replica's background disk reads (fetches), and holds the rows fetched for the
/// replica's next commands.
///
/// Invariant: if a row was not yet in the store when a fetch started, the replica keeps that row in
/// its overlay of recently applied rows. It does so for as long as the fetch is in flight or the
/// fetched rows are held.
#[derive(Debug, Default)]
pub(crate) struct FetchTracker {
    snapshots_installed: u64,
    /// The number of background disk reads in flight, including those whose results are obsolete
    /// because a snapshot was installed.
    in_flight: usize,
    /// Reference counts that keep rows in the overlay (the in-memory map of recently applied rows).
    /// For each start state, this map counts the active fetches that began in that state. A fetch
    /// is active as long as it is in flight or its rows are held.
    pins: BTreeMap<FetchStartState, usize>,
    /// Whether a fetch for the next commands is in flight.
    command_fetch_in_flight: bool,
    fetched: Option<(FetchStartState, FetchedRows)>,
}

impl FetchTracker {
    /// Registers the start of a background disk read. `stored_revision` is the highest revision
    /// whose row changes are in the store.
    pub(crate) fn start_fetch(&mut self, stored_revision: Revision) -> FetchStartState {
        let start =
            FetchStartState { snapshots_installed: self.snapshots_installed, stored_revision };
        self.in_flight += 1;
        *self.pins.entry(start).or_default() += 1;
        start
    }

    /// Registers the start of a background disk read of the rows that the next commands need.
    /// Returns `None` if such a read is already in flight.
    pub(crate) fn start_command_fetch(
        &mut self,
        stored_revision: Revision,
    ) -> Option<FetchStartState> {
        (!std::mem::replace(&mut self.command_fetch_in_flight, true))
            .then(|| self.start_fetch(stored_revision))
    }

    /// Registers the end of a fetch. Returns `false` if a snapshot has made its result obsolete.
    pub(crate) fn finish_fetch(&mut self, start: FetchStartState) -> bool {
        self.in_flight -= 1;
        self.unpin_revision(start);
        start.snapshots_installed == self.snapshots_installed
    }

    /// Registers the end of a fetch for the next commands, and holds its rows until
    /// [`FetchTracker::clear_fetched_rows`]. `fetched` is `None` if the read failed or its result
    /// is unusable.
    pub(crate) fn finish_command_fetch(
        &mut self,
        start: FetchStartState,
        fetched: Option<FetchedRows>,
    ) {
        self.in_flight -= 1;
        let is_current = start.snapshots_installed == self.snapshots_installed;
        if is_current {
            self.command_fetch_in_flight = false;
        }
        match fetched.filter(|_| is_current) {
            Some(fetched) => self.fetched = Some((start, fetched)),
            None => self.unpin_revision(start),
        }
    }

    /// Marks all fetches in flight as obsolete, because a snapshot has replaced the replica's rows.
    pub(crate) fn on_snapshot_installed(&mut self) {
        let snapshots_installed = self.snapshots_installed + 1;
        let in_flight = self.in_flight;
        *self = FetchTracker { snapshots_installed, in_flight, ..FetchTracker::default() };
    }

    pub(crate) fn fetched_row(&self, keyspace: KeyspaceId, key: &Key) -> Option<&FetchedRow> {
        self.fetched.as_ref()?.1.rows.get(&(keyspace, key.clone()))
    }

    /// Returns the batch that was fetched for the next command, if it is a range delete.
    pub(crate) fn fetched_range(&self) -> Option<&FetchedRange> {
        self.fetched.as_ref()?.1.range.as_deref()
    }

    /// Returns whether the last fetch discarded rows that the next command needs, because of the
    /// size limit. If so, the command must read the missing rows directly from the store.
    pub(crate) fn is_last_fetch_truncated(&self) -> bool {
        self.fetched.as_ref().is_some_and(|(_, fetched)| fetched.is_truncated)
    }

    pub(crate) fn clear_fetched_rows(&mut self) {
        if let Some((start, _)) = self.fetched.take() {
            self.unpin_revision(start);
        }
    }

    fn unpin_revision(&mut self, start: FetchStartState) {
        if let Some(count) = self.pins.get_mut(&start) {
            *count -= 1;
            if *count == 0 {
                self.pins.remove(&start);
            }
        }
    }

    /// Returns the highest revision that was in the store when the oldest active fetch started, or
    /// `None` if no fetch is in flight and no fetched rows are held.
    ///
    /// That fetch may have missed rows with higher revisions, so the overlay of recently applied
    /// rows must keep them.
    pub(crate) fn oldest_pinned_revision(&self) -> Option<Revision> {
        self.pins.keys().next().map(|start| start.stored_revision)
    }

    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight
    }
}

/// Reads one page of a list request from the store.
fn read_page(
    store: &Store,
    location: KeyspacePartition,
    range: &ListRange,
) -> Result<ListPage, StoreError> {
    let max_bytes = range.max_bytes.min(MAX_PAGE_BYTES);
    let bounded =
        ListRange { max_rows: range.max_rows.min(MAX_PAGE_ROWS), max_bytes, ..range.clone() };
    let mut page = store.list_shard_values(location, &bounded)?;
    if !range.keys_only {
        return Ok(page);
    }
    // A listing without values still reports the type and the length from a collection's header. If
    // the row has changed in the meantime, the overlay replaces it.
    let mut header_bytes = 0;
    for (index, (key, record)) in page.rows.iter_mut().enumerate() {
        if StoredValue::from_record(record).is_ok_and(|it| it.kind == ValueKind::Collection)
            && let Some(whole) = store.read_monotonic(location, key)?
        {
            header_bytes += whole.value_len();
            *record = whole;
            if header_bytes >= max_bytes as usize {
                page.reached = Some(key.clone());
                page.rows.truncate(index + 1);
                break;
            }
        }
    }
    Ok(page)
}

/// The limits on a page of a list request. The driver merges the page with the overlay, and its
/// other groups wait in the meantime.
const MAX_PAGE_ROWS: u32 = 4096;
const MAX_PAGE_BYTES: u32 = 256 << 10;
