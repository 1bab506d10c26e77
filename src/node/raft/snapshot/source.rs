//! Produces the rows of a snapshot while its group continues to apply commands.
//!
//! A scan reads the shard page by page, and the rows that change in the meantime are sent too.
//!
//! Under sustained writes there are always changed rows, so a snapshot does not wait until none is
//! left. It *holds* their values in memory, up to a limit. Beyond the limit it keeps only the keys,
//! and reads them again later. As soon as the scan has ended and no such key remains, it makes a
//! *cut*: it notes the last applied entry, and stops tracking changes. All chunks together are then
//! exactly the state at that entry, and the receiver gets the later entries from the log.
//!
//! Rows of the change feed never change once they are written. They are therefore never held, and
//! can still be read after the cut.
//!
//! The cut is reached if either the frequently written rows fit in the limit, or the network carries
//! rows faster than they change. The feed does not count toward either.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coterie_core::message::ScanPage;
use coterie_core::plant;
use coterie_core::raft::entry::LogStart;
use coterie_core::raft::window::MessageSize;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::types::{GroupId, Key, KeyspaceId, ROW_OVERHEAD_BYTES, Row, RowData, cost_bytes};
use coterie_storage::store::{Store, StoreError};

use crate::raft::events::{FetchedRows, RowKey};
use crate::raft::group::GroupReplica;
use crate::replica::group_rows::{GroupError, log_start_of};

/// The maximum number of changed rows that one fetch reads.
const MAX_FETCHED_KEYS: usize = 2048;

/// Above this size of the unread keys, every third fetch reads changed rows although the scan has
/// not ended. The scan keeps the larger share, so that it overtakes a writer that appends keys.
const MANY_UNREAD_BYTES: usize = MAX_UNREAD_BYTES / 32;

/// Above this size of the unread keys, the snapshot is canceled. That happens only if the receiver is
/// far slower than the writes.
const MAX_UNREAD_BYTES: usize = 64 << 20;

// Unread keys are fetched in order, and those of the feed must not hold up the others.
const _: () = assert!(
    KeyspaceId::FEED.0 > KeyspaceId::SESSIONS.0 && KeyspaceId::FEED.0 > KeyspaceId::ELEMENTS.0
);

/// A set of keys that tracks its size in memory.
#[derive(Default)]
struct KeySet {
    keys: BTreeSet<RowKey>,
    bytes: usize,
}

impl KeySet {
    fn insert(&mut self, key: RowKey) {
        let bytes = KeySet::bytes_of(&key);
        if self.keys.insert(key) {
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, key: &RowKey) {
        if self.keys.remove(key) {
            self.bytes -= KeySet::bytes_of(key);
        }
    }

    fn bytes_of((_, key): &RowKey) -> usize {
        key.0.len() + ROW_OVERHEAD_BYTES
    }
}

/// The sizes that bound the memory of one outgoing snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotLimits {
    /// The target size of a chunk on a fast link.
    pub(crate) chunk_bytes: usize,
    /// The maximum size of the held rows. Unacknowledged chunks may take half as much again.
    pub(crate) max_held_bytes: usize,
}

/// A read of the store, which runs in the background.
pub(crate) enum SnapshotFetch {
    /// Scans a page of the keyspace, starting after the given key.
    Page(KeyspaceId, Option<Key>),
    /// Reads changed rows. Those that may not be in the store yet come with their record.
    Changed(Vec<(RowKey, Option<RowData>)>),
}

impl SnapshotFetch {
    /// Reads about `max_bytes` of rows. Blocks on disk I/O.
    pub(crate) fn run(
        self,
        store: &Store,
        group: GroupId,
        max_bytes: usize,
    ) -> Result<FetchedRows, StoreError> {
        let mut keys = match self {
            SnapshotFetch::Page(keyspace, after) => {
                let page = store.scan(group.location_of(keyspace), after.as_ref(), max_bytes);
                return page.map(FetchedRows::Page);
            }
            SnapshotFetch::Changed(keys) => keys.into_iter(),
        };
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes
            && let Some(((keyspace, key), known)) = keys.next()
        {
            let record = match known {
                Some(record) => Some(record),
                None => store.read_monotonic(group.location_of(keyspace), &key)?,
            };
            bytes += record.as_ref().map_or(0, |record| cost_bytes(&key, record));
            rows.push(((keyspace, key), record));
        }
        Ok(FetchedRows::Changed { rows, rest: keys.map(|(key, _)| key).collect() })
    }
}

/// The rows of one chunk.
pub(crate) struct ChunkContents {
    pub(crate) rows: Vec<Row>,
    /// The position of the snapshot. Set only for the final chunk.
    pub(crate) start: Option<LogStart>,
}

/// The rows that a snapshot still has to send.
///
/// Invariant: until the cut, a row that has changed since it was last read is in either `held` or
/// `unread`.
///
/// Invariant: the revisions that are sent for one key never decrease, which the receiver's store
/// relies on. The rows of a chunk are therefore selected only after those of the previous one.
pub(crate) struct SnapshotSource {
    pub(crate) limits: SnapshotLimits,
    pub(crate) chunk_size: MessageSize,
    /// The keyspaces that remain to be scanned.
    keyspaces: VecDeque<KeyspaceId>,
    /// The last key scanned in the current keyspace. The next page starts after this key.
    after: Option<Key>,
    is_fetching: bool,
    fetch_count: u64,
    /// The rows of the next chunk.
    next_rows: Vec<Row>,
    /// The changed rows whose current value is in memory.
    held: BTreeMap<RowKey, RowData>,
    held_bytes: usize,
    /// The keys of the other changed rows.
    unread: KeySet,
    /// Whether a chunk of held rows has been selected since the last fetch.
    has_sent_held: bool,
    is_cut: bool,
    /// What the final chunk adds to the held rows. Set at the cut, and taken for that chunk.
    ending: Option<ChunkContents>,
}

impl SnapshotSource {
    /// Starts a snapshot of the rows that `group` has in `keyspaces`, and of its metadata.
    pub(crate) fn new(
        group: &GroupReplica,
        keyspaces: VecDeque<KeyspaceId>,
        limits: SnapshotLimits,
    ) -> SnapshotSource {
        let mut source = SnapshotSource {
            limits,
            chunk_size: MessageSize::new(limits.chunk_bytes),
            keyspaces,
            after: None,
            is_fetching: false,
            fetch_count: 0,
            next_rows: Vec::new(),
            held: BTreeMap::new(),
            held_bytes: 0,
            unread: KeySet::default(),
            has_sent_held: false,
            is_cut: false,
            ending: None,
        };
        // Some applied rows are not in the store yet, so the scan would miss them. Treat them as
        // already changed. The system group has no rows besides its metadata.
        if group.id != GroupId::SYSTEM {
            for key in group.overlay.keys() {
                if let Some(record) = group.overlay.get(key.0, &key.1) {
                    source.record_change(key, record);
                }
            }
        }
        source
    }

    /// Records the rows that an applied entry has changed, unless the entry follows the cut.
    pub(crate) fn record_changes(&mut self, rows: &[Row]) {
        let is_cut = self.is_cut;
        plant!(SnapshotIncludesLaterChanges, let is_cut = false);
        if !is_cut {
            for row in rows {
                self.record_change((row.keyspace, row.key.clone()), &row.record);
            }
        }
    }

    fn record_change(&mut self, key: RowKey, record: &RowData) {
        if let Some(earlier) = self.held.remove(&key) {
            self.held_bytes -= cost_bytes(&key.1, &earlier);
        }
        let bytes = cost_bytes(&key.1, record);
        if key.0 != KeyspaceId::FEED && self.held_bytes + bytes <= self.limits.max_held_bytes {
            self.held_bytes += bytes;
            self.unread.remove(&key);
            self.held.insert(key, record.clone());
        } else {
            self.unread.insert(key);
        }
    }

    fn is_changed(&self, key: &RowKey) -> bool {
        self.held.contains_key(key) || self.unread.keys.contains(key)
    }

    /// Returns whether the snapshot must be canceled to bound its memory.
    pub(crate) fn has_too_many_changes(&self) -> bool {
        self.unread.bytes > MAX_UNREAD_BYTES
    }

    /// Makes the cut if that is possible, and returns the next fetch if one is due.
    pub(crate) fn advance(&mut self, group: &GroupReplica) -> Option<SnapshotFetch> {
        if self.is_fetching {
            return None;
        }
        let is_scanning = !self.keyspaces.is_empty();
        let may_unread_rows_change =
            self.unread.keys.first().is_some_and(|it| it.0 != KeyspaceId::FEED);
        if !self.is_cut && !is_scanning && !may_unread_rows_change {
            self.is_cut = true;
            let start = Some(log_start_of(group.machine.applied_state()));
            self.ending = Some(ChunkContents { rows: group.machine.metadata_rows(), start });
        }
        if !self.next_rows.is_empty() || (self.is_cut && self.unread.keys.is_empty()) {
            return None;
        }
        // While memory is short, every other chunk after the scan frees some, because new changes
        // would otherwise refill `unread` and prevent the cut.
        let is_short_of_memory = self.held_bytes > self.limits.max_held_bytes / 2;
        self.has_sent_held = !is_scanning && is_short_of_memory && !self.has_sent_held;
        if self.has_sent_held {
            self.next_rows = self.take_held_rows();
            return None;
        }
        self.is_fetching = true;
        self.fetch_count += 1;
        let is_turn_of_changes =
            self.unread.bytes > MANY_UNREAD_BYTES && self.fetch_count.is_multiple_of(3);
        if let Some(&keyspace) = self.keyspaces.front().filter(|_| !is_turn_of_changes) {
            return Some(SnapshotFetch::Page(keyspace, self.after.clone()));
        }
        // A row that is not in the store yet must wait for the end of the scan, which could still
        // find an older revision.
        let keys: Vec<_> = (self.unread.keys.iter())
            .map(|key| (key.clone(), group.overlay.get(key.0, &key.1).cloned()))
            .filter(|(_, known)| !is_scanning || known.is_none())
            .take(MAX_FETCHED_KEYS)
            .collect();
        for (key, _) in &keys {
            self.unread.remove(key);
        }
        Some(SnapshotFetch::Changed(keys))
    }

    /// Adds the result of the fetch that [`SnapshotSource::advance`] has returned. `applied` is the
    /// group's current state.
    ///
    /// Rows that are known to have changed are skipped, because they are sent later anyway. The scan
    /// therefore overtakes a writer that appends keys, however slow the network is.
    pub(crate) fn add_fetched(
        &mut self,
        fetched: FetchedRows,
        applied: &AppliedState,
    ) -> Result<(), GroupError> {
        self.is_fetching = false;
        let rows = match fetched {
            FetchedRows::Page(page) => self.advance_scan(page)?,
            FetchedRows::Changed { rows, rest } => {
                for key in rest.into_iter().filter(|key| !self.held.contains_key(key)) {
                    self.unread.insert(key);
                }
                rows
            }
        };
        for (key, record) in rows {
            if !self.is_changed(&key) {
                self.next_rows.extend(changed_row(applied, key.0, key.1, record));
            }
        }
        Ok(())
    }

    /// Moves the scan past `page`, and returns the page's rows.
    fn advance_scan(
        &mut self,
        page: ScanPage,
    ) -> Result<Vec<(RowKey, Option<RowData>)>, GroupError> {
        let keyspace = *self.keyspaces.front().expect("invariant: a page belongs to a keyspace");
        // A corrupt row of the change feed is omitted, which leaves a gap that readers detect.
        if keyspace != KeyspaceId::FEED
            && let Some(key) = page.first_corrupt_key_without_row().cloned()
        {
            return Err(GroupError::Corrupt { keyspace, key });
        }
        self.after = page.rows.last().map(|(key, _)| key.clone());
        if page.done {
            self.keyspaces.pop_front();
            self.after = None;
        }
        Ok(page.rows.into_iter().map(|(key, record)| ((keyspace, key), Some(record))).collect())
    }

    /// Returns the contents of the next chunk. Returns `None` while waiting for a fetch, and after
    /// the final chunk.
    pub(crate) fn next_contents(&mut self) -> Option<ChunkContents> {
        if !self.next_rows.is_empty() {
            return Some(ChunkContents { rows: std::mem::take(&mut self.next_rows), start: None });
        }
        if self.ending.is_none() || self.is_fetching || !self.unread.keys.is_empty() {
            return None;
        }
        let mut rows = self.take_held_rows();
        let Some(ending) = self.ending.take_if(|_| self.held.is_empty()) else {
            return Some(ChunkContents { rows, start: None });
        };
        rows.extend(ending.rows);
        Some(ChunkContents { rows, start: ending.start })
    }

    /// Removes up to one chunk of held rows.
    fn take_held_rows(&mut self) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < self.chunk_size.bytes()
            && let Some(((keyspace, key), record)) = self.held.pop_first()
        {
            bytes += cost_bytes(&key, &record);
            rows.push(Row { keyspace, key, record });
        }
        self.held_bytes -= bytes;
        rows
    }
}

/// Returns the row to copy for a key whose current record is `record`, or `None` if none is needed.
fn changed_row(
    applied: &AppliedState,
    keyspace: KeyspaceId,
    key: Key,
    record: Option<RowData>,
) -> Option<Row> {
    if record.is_none() && keyspace == KeyspaceId::FEED {
        // The row has already exceeded the retention of the change feed.
        return None;
    }
    plant!(RemovedTombstoneNotSent if record.is_none(), return None);
    // A changed key has no row if it was deleted and its tombstone has been removed already. Its
    // earlier value may have been sent, so send an equivalent tombstone.
    let tombstone = || RowData::new(applied.tombstone_watermark(keyspace).into(), None);
    Some(Row { keyspace, key, record: record.unwrap_or_else(tombstone) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_of_unread_keys_includes_their_length() {
        let key = |length| (KeyspaceId::DEFAULT, Key::from("k".repeat(length)));
        let mut unread = KeySet::default();
        for length in [2048, 2048, 1] {
            unread.insert(key(length));
        }
        assert_eq!(unread.bytes, 2049 + 2 * ROW_OVERHEAD_BYTES);
        for length in [2048, 2048, 7] {
            unread.remove(&key(length));
        }
        assert_eq!(unread.bytes, 1 + ROW_OVERHEAD_BYTES);
    }
}
