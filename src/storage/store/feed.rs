//! Feeding the frozen table to the engine, a slice at a time, in the order in which engines keep
//! rows; and writing rows anew that the engine holds.

use std::collections::BTreeSet;

use super::reap::Dues;
use super::{Store, StoreError};
use crate::protocol::version::lww::supersedes;
use crate::storage::engine::{Change, Engine, EngineError};
use crate::storage::memtable::Memtable;
use crate::storage::record_codec;
use crate::types::{
    Incarnation, Key, KeyspaceId, Lsn, PartitionId, Place, Record, Timestamp, Version,
};

/// Bytes of values from which on a slice gets no further row. Each is copied for the engine.
const SLICE_BYTES_MAX: usize = 1 << 20;

/// The result of one call of [`Store::feed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fed {
    /// Rows of the frozen table that were dealt with; not all need be written, as the engine may
    /// hold newer ones.
    pub rows: usize,
    /// True when nothing is frozen any more.
    pub done: bool,
}

/// How far feeding has come; its lock keeps two feeders from each other's way.
#[derive(Debug)]
pub(super) struct Feeding {
    watermark: Timestamp,
    cursor: Option<Cursor>,
    pub(super) dues: Dues,
}

impl Feeding {
    pub(super) fn idle(watermark: Timestamp) -> Self {
        Feeding { watermark, cursor: None, dues: Dues::new(watermark == Timestamp(0)) }
    }
}

impl Store {
    /// Feeds the next rows of the frozen table to the engine, at most `rows_max` (at least one),
    /// and drops the table after the last. After an error the same rows come again at the next
    /// call. Blocks.
    pub fn feed(&self, rows_max: usize) -> Result<Fed, StoreError> {
        let rows_max = rows_max.max(1);
        let mut feeding = self.feeding.lock();
        let Some(frozen) = self.tables.read().frozen.clone() else {
            return Ok(Fed { rows: 0, done: true });
        };
        let mut cursor = match feeding.cursor.take() {
            Some(cursor) => cursor,
            None => begin(self, &mut feeding, &frozen)?,
        };
        // On an error the cursor stays taken, and feeding begins anew: the engine does not mind.
        if cursor.clear_next(self, rows_max)? {
            feeding.cursor = Some(cursor);
            return Ok(Fed { rows: 0, done: false });
        }
        let rows = cursor.slice(&frozen, rows_max);
        let changes = changes_of(self, &frozen, &rows)?;
        rows.iter().for_each(|(place, _, record)| feeding.dues.note(*place, record));
        let done = cursor.at == cursor.places.len();
        let covered = frozen.totals().highest_lsn.filter(|_| done);
        if done {
            // Before the engine claims to have applied the log's records of it.
            for keyspace in frozen.dropped() {
                self.engine.drop_keyspace(keyspace)?;
                feeding.dues.forget(keyspace);
            }
        }
        self.engine.apply(&changes, covered.unwrap_or_else(|| self.engine.applied_lsn()))?;
        if done {
            let emptied = self.tables.write().frozen.take();
            // Freed after the lock is, as it takes milliseconds.
            drop(emptied);
        } else {
            feeding.cursor = Some(cursor);
        }
        Ok(Fed { rows: rows.len(), done })
    }
}

impl Store {
    /// Has the engine store the next `rows_max` (at least one) rows of a partition anew, as it now
    /// stores rows. Returns the last of them, or `None` once there are no more. Blocks.
    pub fn rewrite(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Option<Key>, StoreError> {
        // Nobody else changes the engine meanwhile.
        let _feeding = self.feeding.lock();
        let page = self.engine.scan(place, after, rows_max)?;
        let (keyspace, partition) = place;
        let rows = page.rows.into_iter();
        let rows = rows.map(|(key, value)| Change { keyspace, partition, key, value: Some(value) });
        let rows: Vec<Change> = rows.collect();
        if !rows.is_empty() {
            self.engine.apply(&rows, self.engine.applied_lsn())?;
        }
        Ok(page.reached)
    }
}

/// The first row that is still to be fed.
#[derive(Debug)]
struct Cursor {
    /// Partitions of which the engine has to delete the rows before any row is fed.
    clearing: Vec<Place>,
    places: Vec<Place>,
    /// Index into `places`.
    at: usize,
    /// The last row of that place that was fed.
    after: Option<Key>,
}

fn begin(store: &Store, feeding: &mut Feeding, frozen: &Memtable) -> Result<Cursor, StoreError> {
    let watermark = feeding.watermark.max(frozen.totals().highest_stamp);
    if watermark > feeding.watermark {
        store_watermark(&*store.engine, watermark)?;
        feeding.watermark = watermark;
    }
    let places = frozen.places();
    // Rows may come from a group, or come back from the log, before this node has heard that their
    // keyspace exists.
    let keyspaces: BTreeSet<KeyspaceId> = places.iter().map(|(keyspace, _)| *keyspace).collect();
    keyspaces.into_iter().try_for_each(|keyspace| store.create_keyspace(keyspace))?;
    let clearing = frozen.cleared().into_iter().collect();
    Ok(Cursor { clearing, places, at: 0, after: None })
}

impl Cursor {
    /// Has the engine delete up to `rows_max` rows of a partition whose older rows are void; false
    /// when there is no such partition.
    fn clear_next(&mut self, store: &Store, rows_max: usize) -> Result<bool, StoreError> {
        let Some(place) = self.clearing.last().copied() else { return Ok(false) };
        if store.engine.delete_partition(place, rows_max)? {
            self.clearing.pop();
        }
        Ok(true)
    }

    fn slice(&mut self, frozen: &Memtable, rows_max: usize) -> Vec<(Place, Key, Record)> {
        let mut rows = Vec::with_capacity(rows_max.min(frozen.totals().rows));
        let mut bytes = 0;
        while rows.len() < rows_max
            && let Some(&place) = self.places.get(self.at)
        {
            let page = frozen.page(place, self.after.as_ref(), rows_max - rows.len());
            for (key, record) in page.rows {
                if bytes >= SLICE_BYTES_MAX {
                    return rows;
                }
                bytes += record.value.as_ref().map_or(0, |value| value.len());
                self.after = Some(key.clone());
                rows.push((place, key, record));
            }
            self.at += usize::from(page.reached.is_none());
            self.after = page.reached;
        }
        rows
    }
}

/// The changes that the rows make in the engine; rows of dropped keyspaces make none.
fn changes_of(
    store: &Store,
    frozen: &Memtable,
    rows: &[(Place, Key, Record)],
) -> Result<Vec<Change>, StoreError> {
    let mut changes = Vec::with_capacity(rows.len());
    let dropped = store.tables.read().dropped.clone();
    for (place, key, record) in rows.iter().filter(|(place, ..)| !dropped.contains(&place.0)) {
        let is_newer = frozen.dominates(record)
            || match store.stored(*place, key) {
                // It counts as absent, and is overwritten.
                Err(StoreError::Corrupt { .. }) => true,
                stored => stored?.is_none_or(|stored| supersedes(record, &stored)),
            };
        if is_newer {
            let value = Some(record_codec::encode(key, record));
            let (keyspace, partition) = *place;
            changes.push(Change { keyspace, partition, key: key.clone(), value });
        }
    }
    Ok(changes)
}

/// Where the watermark lies: in a keyspace of the store's own. Those of users are numbered from 0
/// up.
const WATERMARK: (Place, &str) = ((KeyspaceId(u32::MAX), PartitionId(0)), "watermark");

/// Reads the highest stamp that any row of the engine may bear. It is one row in the engine itself,
/// written ahead of the rows that it bounds. Engines keep a prefix of what they were fed, so
/// whenever a row survives a crash, so does a watermark at or above its stamp.
pub(super) fn load_watermark(engine: &dyn Engine) -> Result<Timestamp, EngineError> {
    let place = WATERMARK.0;
    let key = Key::from(WATERMARK.1);
    engine.create_keyspace(place.0)?;
    let decoded = match engine.get(place, &key)? {
        Some(bytes) => record_codec::decode(&key, &bytes).ok(),
        None if engine.applied_lsn() == Lsn(0) => return Ok(Timestamp(0)),
        None => None,
    };
    // Without one, nothing may be taken for newer than what the engine holds: every write is
    // compared from now on, which is slow and right.
    let Some(record) = decoded else {
        tracing::warn!("engine's watermark is lost; every write will be compared with it");
        return Ok(Timestamp(u64::MAX));
    };
    Ok(record.version.timestamp)
}

/// Notes that rows with stamps up to `watermark` are about to be fed.
pub(super) fn store_watermark(
    engine: &dyn Engine,
    watermark: Timestamp,
) -> Result<(), EngineError> {
    let version = Version { timestamp: watermark, incarnation: Incarnation(0) };
    let (keyspace, partition) = WATERMARK.0;
    let key = Key::from(WATERMARK.1);
    let value = Some(record_codec::encode(&key, &Record::new(version, None)));
    engine.apply(&[Change { keyspace, partition, key, value }], engine.applied_lsn())
}
