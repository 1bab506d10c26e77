//! A replica's table: what is acknowledged, wherever it lies.
//!
//! A row is published once the log holds it durably. It lies in the **active** memtable; when that
//! is frozen, in the **frozen** one, which is fed to the engine slice by slice in key order; and
//! then in the engine. Reads merge all three by version, so they never notice.
//!
//! Two numbers tie the tables together.
//!
//! * *LSN.* One task publishes, in log order, and freezing waits for a call of `publish` to end. So
//!   each table covers the log up to its highest LSN, together with the tables before it. The
//!   engine is told that LSN only with the last slice; until then a crash replays the lot.
//! * *Floor.* No row that is older than a table bears a stamp above the table's floor. A row
//!   stamped above it wins without the engine being asked, by reads and by feeding alike, which
//!   spares nearly every write a read. The floor that feeding raises is stored in the engine,
//!   ahead of the rows, so that it holds after a restart: see `feed`.
//!
//! A keyspace that is dropped is gone for readers at once, and no row of it is taken in any more.
//! The table that is active at that moment notes the drop; the engine drops the keyspace when that
//! table has been fed, and so before the log lets go of the record that says so. Rows of it that
//! lie in memory are passed over by feeding.
//!
//! A partition that has moved away is dropped in the same way, but for the rows that come later:
//! the table that is active notes that everything older is void, forgets its own rows, and has the
//! engine delete its rows before it is fed.
//!
//! Tombstones and expired values that a reap floor covers read as absent from the moment that the
//! store is told of the floor; their room is freed later: see `reap`.
//!
//! Invariants:
//! * Rows reach the engine through a store only.
//! * No keyspace that the engine lacks makes reading or feeding fail: it reads as empty, and
//!   feeding makes it. So a row that was acknowledged comes back from the log whatever the engine
//!   forgot, and no peer can end this node's promises by naming a keyspace. Whose rows are to be
//!   accepted is for the replica to say.

mod feed;
mod reap;
mod scan;
mod trees;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

pub use self::feed::Fed;
use self::feed::Feeding;
pub use self::reap::Reaped;
pub use self::trees::{Hashed, Pass};
use self::trees::{Trees, mark_of};
use crate::protocol::reaping::ReapFloor;
use crate::protocol::version::lww::merge_options;
use crate::storage::engine::{Engine, EngineError, EngineStats};
use crate::storage::memtable::Memtable;
pub use crate::storage::memtable::Outranked;
use crate::storage::record_codec::{self, CorruptRecord};
use crate::types::{Key, KeyspaceId, Lsn, Moment, PartitionId, Place, Record, Row};

/// Why the store did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine's bytes for a key are not a record, and no memtable has one that would win
    /// whatever they were.
    #[error("the stored record of {key:?} in keyspace {} is corrupt", keyspace.0)]
    Corrupt {
        /// The keyspace of the key.
        keyspace: KeyspaceId,
        /// The key.
        key: Key,
        /// The fault in the bytes.
        source: CorruptRecord,
    },
    /// So many rows of a partition are corrupt that they are not told one by one.
    #[error("more than a thousand records about {key:?} in keyspace {} are corrupt", keyspace.0)]
    TooManyCorrupt {
        /// The keyspace of the rows.
        keyspace: KeyspaceId,
        /// The key of one of them.
        key: Key,
    },
}

impl StoreError {
    /// Whether rows are damaged, and the store goes on.
    pub fn is_damage(&self) -> bool {
        matches!(self, StoreError::Corrupt { .. } | StoreError::TooManyCorrupt { .. })
    }
}

/// The rows of a node.
pub struct Store {
    engine: Arc<dyn Engine>,
    tables: RwLock<Tables>,
    feeding: Mutex<Feeding>,
    corrupt_rows: AtomicU64,
    trees: Trees,
    floors: RwLock<BTreeMap<Place, ReapFloor>>,
}

impl Store {
    /// A store over an engine, with nothing in memory; the log's tail is to be published next.
    pub fn new(engine: Arc<dyn Engine>) -> Result<Self, StoreError> {
        let stored = feed::load_watermark(&*engine)?;
        let tables = Tables {
            active: Arc::new(Memtable::new(stored)),
            frozen: None,
            made: engine.keyspaces(),
            dropped: BTreeSet::new(),
        };
        Ok(Store {
            engine,
            tables: RwLock::new(tables),
            feeding: Mutex::new(Feeding::idle(stored)),
            corrupt_rows: AtomicU64::new(0),
            trees: Trees::default(),
            floors: RwLock::default(),
        })
    }

    /// Makes a keyspace; making one that exists, or that this store has dropped, does nothing.
    pub fn create_keyspace(&self, keyspace: KeyspaceId) -> Result<(), StoreError> {
        let is_settled =
            |tables: &Tables| tables.made.contains(&keyspace) || tables.dropped.contains(&keyspace);
        if is_settled(&self.tables.read()) {
            return Ok(());
        }
        self.engine.create_keyspace(keyspace)?;
        let mut tables = self.tables.write();
        if !tables.dropped.contains(&keyspace) {
            tables.made.insert(keyspace);
        }
        Ok(())
    }

    /// Drops a keyspace for good, as its id is never used again: it reads as empty from now on, and
    /// the engine drops it when what is in memory now has been fed. Dropping one that does not
    /// exist is no error.
    ///
    /// To be called by the task that publishes, in log order, before the call of `publish` that
    /// covers the log's record of it.
    pub fn drop_keyspace(&self, keyspace: KeyspaceId, now: Moment) {
        let mut tables = self.tables.write();
        tables.made.remove(&keyspace);
        tables.dropped.insert(keyspace);
        tables.active.note_dropped(keyspace, now);
        drop(tables);
        self.trees.forget_keyspace(keyspace);
    }

    /// Drops the rows of a partition that were published so far; later ones are taken in as ever.
    /// It reads as empty from now on, and the engine drops the rows when what is in memory now has
    /// been fed.
    ///
    /// To be called by the task that publishes, in log order, before the call of `publish` that
    /// covers the log's record of it.
    pub fn drop_partition(&self, place: Place, now: Moment) {
        self.tables.write().active.clear(place, now);
        self.trees.forget(place);
    }

    /// The keyspaces that were made and not dropped, internal ones among them.
    pub fn keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.tables.read().made.clone()
    }

    /// The keyspaces that may have rows of a partition: those that were made, and those that have
    /// rows in memory and are made when these are fed.
    pub fn keyspaces_in(&self, partition: PartitionId) -> BTreeSet<KeyspaceId> {
        let tables = self.tables.read();
        let in_memory = std::iter::once(&tables.active).chain(&tables.frozen);
        let in_memory = in_memory.flat_map(|table| table.keyspaces_in(partition));
        let all = in_memory.chain(tables.made.iter().copied());
        all.filter(|keyspace| !tables.dropped.contains(keyspace)).collect()
    }

    /// Whether a keyspace was made and not dropped.
    pub fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.tables.read().made.contains(&keyspace)
    }

    /// Whether a keyspace was dropped since this store was opened, or by the log that it was opened
    /// with.
    pub fn is_dropped(&self, keyspace: KeyspaceId) -> bool {
        self.tables.read().dropped.contains(&keyspace)
    }

    /// The record of a key: a value, a tombstone, or `None` if there never was either.
    pub fn read(&self, place: Place, key: &Key) -> Result<Option<Record>, StoreError> {
        let seen = self.tables.read().look_up(place, key);
        self.complete(seen, place, key)
    }

    /// As [`Store::read`], where it can be told at once; `None` where telling it may wait for the
    /// disk.
    pub fn read_at_once(
        &self,
        place: Place,
        key: &Key,
    ) -> Result<Option<Option<Record>>, StoreError> {
        let seen = self.tables.read().look_up(place, key);
        if seen.1 && self.engine.may_wait(place, key) {
            return Ok(None);
        }
        self.complete(seen, place, key).map(Some)
    }

    /// The record of a key as far as it lies in memory, whatever the engine has.
    pub fn in_memory(&self, place: Place, key: &Key) -> Option<Record> {
        let (found, _) = self.tables.read().look_up(place, key);
        found.filter(|record| !self.is_reaped(place, record))
    }

    /// Takes over rows that the log holds durably up to `last_lsn`; they are visible on return.
    /// To be called by one task, in log order; rows that were published before change nothing, nor
    /// do those of a keyspace that was dropped. Tells which rows, counted from 0, may not be the
    /// newest of their keys.
    pub fn publish(
        &self,
        last_lsn: Lsn,
        rows: impl Iterator<Item = (PartitionId, Row)>,
        now: Moment,
    ) -> Vec<(usize, Outranked)> {
        // The guard keeps `freeze` from cutting a call in two: rows up to `last_lsn` would lie in
        // the active table while the frozen one claimed to cover it.
        let tables = self.tables.read();
        let rows = rows.enumerate().map(|(number, (partition, row))| (number, partition, row));
        let rows = rows.filter(|(_, _, row)| !tables.dropped.contains(&row.keyspace));
        let mut marks = Vec::new();
        let rows = rows.inspect(|(_, partition, row)| marks.extend(mark_of(*partition, row)));
        let outranked = tables.active.publish(last_lsn, rows, now);
        drop(tables);
        self.trees.mark(marks);
        outranked
    }

    /// As [`Store::read`], of a key whose versions only rise, as those of Raft groups do: what
    /// memory has of it is newer than whatever lies damaged in the engine, and stands for it.
    pub fn read_rising(&self, place: Place, key: &Key) -> Result<Option<Record>, StoreError> {
        let read = self.read(place, key);
        read.or_else(|error| self.stand_in(place, key, error).map(Some))
    }

    /// As [`Store::read_at_once`], of such a key.
    pub fn read_rising_at_once(
        &self,
        place: Place,
        key: &Key,
    ) -> Result<Option<Option<Record>>, StoreError> {
        let read = self.read_at_once(place, key);
        read.or_else(|error| self.stand_in(place, key, error).map(Some).map(Some))
    }

    fn stand_in(&self, place: Place, key: &Key, error: StoreError) -> Result<Record, StoreError> {
        let held = if error.is_damage() { self.in_memory(place, key) } else { None };
        held.ok_or(error)
    }

    /// Freezes the active table, if nothing is frozen and it covers anything; true if it did.
    /// Waits for a call of `publish` to end.
    pub fn freeze(&self) -> bool {
        let mut tables = self.tables.write();
        let totals = tables.active.totals();
        if tables.frozen.is_some() || totals.highest_lsn.is_none() {
            return false;
        }
        let floor = tables.active.floor.max(totals.highest_stamp);
        tables.frozen = Some(std::mem::replace(&mut tables.active, Arc::new(Memtable::new(floor))));
        true
    }

    /// Whether the engine has changes that are not durable yet.
    pub fn is_unsettled(&self) -> bool {
        self.engine.is_unsettled()
    }

    /// Makes durable what was fed to the engine. Log records up to the LSN that is returned are
    /// not needed any more. Blocks.
    ///
    /// # Errors
    /// [`StoreError::Engine`]: nothing may be dropped from the log, and this process must not go
    /// on acknowledging writes.
    pub fn checkpoint(&self) -> Result<Lsn, StoreError> {
        let covered = self.engine.applied_lsn();
        self.engine.checkpoint()?;
        Ok(covered)
    }

    /// Log records up to this one are in the engine already.
    pub fn applied_lsn(&self) -> Lsn {
        self.engine.applied_lsn()
    }

    /// Bytes that the active table's rows cost, as [`Row::cost_bytes`] counts.
    pub fn active_bytes(&self) -> usize {
        self.tables.read().active.totals().bytes
    }

    /// Bytes that the frozen table's rows cost, fed to the engine or not.
    pub fn frozen_bytes(&self) -> usize {
        self.tables.read().frozen.as_ref().map_or(0, |frozen| frozen.totals().bytes)
    }

    /// When the oldest row in memory was published.
    pub fn oldest(&self) -> Option<Moment> {
        let tables = self.tables.read();
        let frozen = tables.frozen.as_ref().and_then(|frozen| frozen.totals().first_at);
        frozen.or_else(|| tables.active.totals().first_at)
    }

    /// The engine's own sizes and counts.
    pub fn engine_stats(&self) -> EngineStats {
        self.engine.stats()
    }

    /// How often a row of the engine failed its checksum since the store was made; a row that is
    /// read twice counts twice.
    pub fn corrupt_rows(&self) -> u64 {
        self.corrupt_rows.load(Ordering::Relaxed)
    }
}

/// The tables in memory, newest first, and the keyspaces.
struct Tables {
    active: Arc<Memtable>,
    frozen: Option<Arc<Memtable>>,
    /// Those of the engine, but for the dropped ones that it still holds.
    made: BTreeSet<KeyspaceId>,
    dropped: BTreeSet<KeyspaceId>,
}

impl Tables {
    /// The record that the tables in memory have of a key, and whether the engine may hold a newer
    /// one.
    fn look_up(&self, place: Place, key: &Key) -> (Option<Record>, bool) {
        if self.dropped.contains(&place.0) {
            return (None, false);
        }
        // Whether nothing older than a table matters.
        let settles = |table: &Memtable, record: Option<&Record>| {
            record.is_some_and(|it| table.dominates(it)) || table.is_cleared(place)
        };
        let active = self.active.get(place, key);
        if settles(&self.active, active.as_ref()) {
            return (active, false);
        }
        let Some(frozen) = &self.frozen else { return (active, true) };
        // The frozen table's own rows may be in the engine already; its record of this key, if any,
        // is merged here.
        let record = merge_options(active, frozen.get(place, key));
        let asks_engine = !settles(frozen, record.as_ref());
        (record, asks_engine)
    }
}

impl Store {
    /// Finds the record of a key, given what [`Tables::look_up`] has seen of it.
    fn complete(
        &self,
        (record, asks_engine): (Option<Record>, bool),
        place: Place,
        key: &Key,
    ) -> Result<Option<Record>, StoreError> {
        let stored = if asks_engine { self.stored(place, key)? } else { None };
        let found = merge_options(record, stored);
        Ok(found.filter(|record| !self.is_reaped(place, record)))
    }

    fn stored(&self, place: Place, key: &Key) -> Result<Option<Record>, StoreError> {
        let Some(bytes) = self.engine.get(place, key)? else { return Ok(None) };
        let record = record_codec::decode(key, &bytes);
        record.map(Some).map_err(|source| self.corrupt(place.0, key, source))
    }

    fn corrupt(&self, keyspace: KeyspaceId, key: &Key, source: CorruptRecord) -> StoreError {
        self.corrupt_rows.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(keyspace = keyspace.0, %key, error = %source, "stored record is corrupt");
        StoreError::Corrupt { keyspace, key: key.clone(), source }
    }
}

#[cfg(test)]
mod tests;
