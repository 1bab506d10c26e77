//! Reads of the disk for a replica, while the disk may keep its reader waiting.
//!
//! Many groups share one task, and a read of the engine may take as long as a segment takes to
//! flush ([`crate::node::context::blocking_reads`]). So another thread then fetches all that the
//! tables in memory do not answer: the rows that commands act on, the rows that clients read and
//! list, and the pages of snapshots. The task goes on meanwhile; only a group whose next command
//! lacks a row waits.
//!
//! Rows that a group applies during a fetch stay in its overlay until the fetch has ended. So the
//! overlay and the fetched rows together are the rows as they are then, however late the store was
//! read.

use std::collections::BTreeMap;

use crate::node::raft::waiting::{ReadWaiting, Sought};
use crate::node::replica::group_rows::GroupError;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::message::{ListPage, ListRange};
use crate::storage::store::{Store, StoreError};
use crate::types::{GroupId, Key, KeyspaceId, PartitionId, Place, Record, ReplicaId, Revision};

/// A row as the store had it; the error is of bytes that are no record.
type FoundRow = Result<Option<Record>, StoreError>;

/// Bytes of values from which on a fetch for commands keeps no further rows.
pub(super) const FOUND_BYTES_MAX: usize = 256 << 10;

/// The keys whose rows commands act on, in the order of the commands. Each is named once.
#[derive(Default)]
pub(crate) struct Wanted {
    pub(crate) next: Vec<(KeyspaceId, Key)>,
    /// Those of the commands behind the next one.
    pub(crate) later: Vec<(KeyspaceId, Key)>,
}

/// Rows that were fetched for commands.
#[derive(Debug, Default)]
pub(crate) struct Found {
    rows: BTreeMap<(KeyspaceId, Key), FoundRow>,
    /// Whether the next command acts on more rows than were kept. The others were read too, so the
    /// command finds them in a cache. Otherwise each group could hold all its rows at once.
    is_cut_short: bool,
}

pub(crate) struct RowFetch {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) need: Need,
}

pub(crate) enum Need {
    /// Rows that the next commands act on.
    Rows(Since, Wanted),
    /// The key or the range that a client asks for.
    Read(Since, ReadWaiting),
}

/// The state of a replica when something was begun to be fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Since {
    /// How many snapshots it had taken in.
    pub(crate) installed: u64,
    /// The store had all rows up to this one.
    pub(crate) published: Revision,
}

pub(crate) struct Fetched {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) catch: Catch,
}

pub(crate) enum Catch {
    Rows(Since, Result<Found, StoreError>),
    /// The rows that a client asks for; of a key, one at most.
    Read(Since, ReadWaiting, Result<ListPage, GroupError>),
}

impl RowFetch {
    /// Fetches it. Waits for the disk.
    pub(crate) fn run(self, store: &Store, values: &HeldValues) -> Fetched {
        let RowFetch { group, replica, need } = self;
        let partition = group.partition();
        let catch = match need {
            Need::Rows(since, wanted) => Catch::Rows(since, wanted.fetch(store, partition)),
            Need::Read(since, read) => {
                let place = (read.keyspace, partition);
                let page = || match &read.sought {
                    Sought::Key(key) => {
                        let record = store.read_rising(place, key)?;
                        let record = record.map(|it| values.hold_record(it)).transpose()?;
                        let row = record.map(|record| (key.clone(), record));
                        Ok(ListPage { rows: row.into_iter().collect(), reached: None })
                    }
                    Sought::Range(range) => Ok(stored(store, place, range)?),
                };
                let page = page();
                Catch::Read(since, read, page)
            }
        };
        Fetched { group, replica, catch }
    }
}

impl Wanted {
    fn fetch(self, store: &Store, partition: PartitionId) -> Result<Found, StoreError> {
        let mut found = Found::default();
        let mut bytes = 0;
        let needed = self.next.len();
        for (number, (keyspace, key)) in self.next.into_iter().chain(self.later).enumerate() {
            let is_full = bytes >= FOUND_BYTES_MAX;
            if is_full && number >= needed {
                break;
            }
            let row = match store.read_rising((keyspace, partition), &key) {
                Err(error) if !error.is_damage() => return Err(error),
                // One that is damaged is for the command that needs it to meet.
                row => row,
            };
            found.is_cut_short = is_full;
            if !is_full {
                let value = row.as_ref().ok().and_then(|row| row.as_ref()?.value.as_ref());
                bytes += value.map_or(0, |value| value.len());
                found.rows.insert((keyspace, key), row);
            }
        }
        Ok(found)
    }
}

/// The fetches under way for a replica's commands and clients, and the rows found for commands.
///
/// Invariant: for each fetch under way, and for the rows found, the overlay keeps every row that is
/// newer than the store was when the fetch began.
#[derive(Debug, Default)]
pub(crate) struct Fetching {
    installed: u64,
    /// How many have not come yet, those of rows that are gone among them.
    awaited: usize,
    /// How many the overlay keeps rows for, by when they were begun.
    needed: BTreeMap<Since, usize>,
    /// Whether rows for the next commands are under way.
    rows: bool,
    found: Option<(Since, Found)>,
}

impl Fetching {
    /// Notes that a client's read is begun.
    pub(super) fn begin(&mut self, published: Revision) -> Since {
        let since = Since { installed: self.installed, published };
        self.awaited += 1;
        *self.needed.entry(since).or_default() += 1;
        since
    }

    /// Notes that a fetch of rows for the next commands is begun; `None` while one is under way.
    pub(super) fn begin_rows(&mut self, published: Revision) -> Option<Since> {
        (!std::mem::replace(&mut self.rows, true)).then(|| self.begin(published))
    }

    /// Notes that something has come; whether it is of the rows that the replica still has.
    pub(super) fn end(&mut self, since: Since) -> bool {
        self.awaited -= 1;
        self.release(since);
        since.installed == self.installed
    }

    /// Rows for the next commands have come: they are good until they are
    /// [forgotten](Fetching::forget_found). `None` where they could not be had, or are of no use.
    pub(super) fn end_rows(&mut self, since: Since, found: Option<Found>) {
        self.awaited -= 1;
        let is_present = since.installed == self.installed;
        if is_present {
            self.rows = false;
        }
        match found.filter(|_| is_present) {
            Some(found) => self.found = Some((since, found)),
            None => self.release(since),
        }
    }

    /// Nothing that is under way is of the rows that follow.
    pub(super) fn note_installed(&mut self) {
        let installed = self.installed + 1;
        let awaited = self.awaited;
        *self = Fetching { installed, awaited, ..Fetching::default() };
    }

    pub(super) fn found(&self, keyspace: KeyspaceId, key: &Key) -> Option<&FoundRow> {
        self.found.as_ref()?.1.rows.get(&(keyspace, key.clone()))
    }

    /// Whether the next command is to read the rows itself that were not found.
    pub(super) fn is_cut_short(&self) -> bool {
        self.found.as_ref().is_some_and(|(_, found)| found.is_cut_short)
    }

    pub(super) fn forget_found(&mut self) {
        if let Some((since, _)) = self.found.take() {
            self.release(since);
        }
    }

    fn release(&mut self, since: Since) {
        if let Some(count) = self.needed.get_mut(&since) {
            *count -= 1;
            if *count == 0 {
                self.needed.remove(&since);
            }
        }
    }

    /// Rows of the overlay above this revision are needed.
    pub(super) fn needed_above(&self) -> Option<Revision> {
        self.needed.keys().next().map(|since| since.published)
    }

    pub(super) fn len(&self) -> usize {
        self.awaited
    }
}

/// Reads the rows for one page of a listing from the store.
pub(super) fn stored(
    store: &Store,
    place: Place,
    range: &ListRange,
) -> Result<ListPage, StoreError> {
    // The value says when a row was changed, and so is read even if it is not shown.
    let bounded = ListRange {
        rows_max: range.rows_max.min(ROWS_MAX),
        bytes_max: range.bytes_max.min(BYTES_MAX),
        keys_only: false,
        ..range.clone()
    };
    store.list_rising(place, &bounded)
}

/// Rows of one page: about a millisecond's reading.
const ROWS_MAX: u32 = 256;

const BYTES_MAX: u32 = 64 << 10;
