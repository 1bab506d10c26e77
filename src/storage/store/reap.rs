//! Reap floors, and freeing the room of what they have reaped.
//!
//! Reaped rows are hidden at once, by comparison alone. So it does not matter when their room is
//! freed, or whether a crash brings them back: they stay hidden. Freeing needs no log record.
//!
//! A row may come after a newer one of its key has gone to the engine. It then lies in memory until
//! it is fed, and the newer row that hides it must stay as long.
//!
//! Floors rise all the time, and most partitions have nothing to free. [`Dues`] tells which, so
//! that their rows are not read for it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Store, StoreError};
use crate::protocol::reaping::ReapFloor;
use crate::storage::engine::Change;
use crate::storage::record_codec;
use crate::types::{Key, KeyspaceId, Moment, Place, ROW_OVERHEAD_BYTES, Record, Timestamp};

/// The result of one call of [`Store::reap`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reaped {
    /// Rows that were removed.
    pub rows: u64,
    /// Bytes of the rows that were looked at.
    pub read_bytes: u64,
    /// The last row that was looked at; `None` when that was the partition's last.
    pub after: Option<Key>,
}

/// For each partition, the earliest floor that may reap one of its rows in the engine.
#[derive(Debug)]
pub(super) struct Dues {
    places: BTreeMap<Place, Due>,
    /// Whether the engine had no rows at the start, so that all its rows were noted.
    began_empty: bool,
}

#[derive(Debug)]
struct Due {
    /// Milliseconds since 1970.
    at_ms: u64,
    /// False until all rows of the partition were noted.
    is_known: bool,
}

impl Dues {
    pub(super) fn new(began_empty: bool) -> Self {
        Dues { places: BTreeMap::new(), began_empty }
    }

    fn of(&mut self, place: Place) -> &mut Due {
        self.places.entry(place).or_insert(Due { at_ms: u64::MAX, is_known: self.began_empty })
    }

    /// Notes a row that the engine gets, or keeps.
    pub(super) fn note(&mut self, place: Place, record: &Record) {
        let end_ms =
            if record.value.is_none() { Some(0) } else { record.expires_at.map(|it| it.0) };
        if let Some(end_ms) = end_ms {
            let due = self.of(place);
            due.at_ms = due.at_ms.min(end_ms.max(record.version.timestamp.wall_ms()));
        }
    }

    pub(super) fn forget(&mut self, keyspace: KeyspaceId) {
        self.places.retain(|(of, _), _| *of != keyspace);
    }
}

impl Store {
    /// Takes over the reap floors that hold from now on; places that are not named have none.
    pub fn set_floors(&self, floors: BTreeMap<Place, ReapFloor>) {
        let before = std::mem::replace(&mut *self.floors.write(), floors.clone());
        let risen = floors.into_iter().filter(|(place, floor)| before.get(place) != Some(floor));
        // Rows have gone from these without a mark.
        risen.for_each(|(place, _)| self.trees.forget(place));
    }

    pub(super) fn floor(&self, place: Place) -> ReapFloor {
        self.floors.read().get(&place).copied().unwrap_or_default()
    }

    /// Whether a record is hidden. Most have a value that stays, and cost nothing.
    pub(super) fn is_reaped(&self, place: Place, record: &Record) -> bool {
        let may_go = record.value.is_none() || record.expires_at.is_some();
        may_go && self.floor(place).reaps(record)
    }

    /// Frees the room of what is reaped among the next `rows_max` (at least one) rows of a
    /// partition that lie in the engine, but for keys of which memory has a row. Blocks.
    ///
    /// All rows that were accepted before the floor was known must have been published. `after` is
    /// `None`, or what the last call for this partition has returned.
    pub fn reap(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Reaped, StoreError> {
        let (keyspace, partition) = place;
        // Nobody else changes the engine meanwhile.
        let dues = &mut self.feeding.lock().dues;
        let floor = self.floor(place);
        if after.is_none() {
            let due = dues.of(place);
            if due.is_known && floor.at.wall_ms() < due.at_ms {
                return Ok(Reaped::default());
            }
            *due = Due { at_ms: u64::MAX, is_known: false };
        }
        let page = self.engine.scan(place, after, rows_max)?;
        let cost = |(key, bytes): &(Key, Bytes)| key.0.len() + bytes.len() + ROW_OVERHEAD_BYTES;
        let read_bytes = page.rows.iter().map(cost).sum::<usize>() as u64;
        let tables = self.tables.read();
        let is_reaped = |(key, bytes): &(Key, Bytes)| {
            let Ok(record) = record_codec::decode(key, bytes) else { return false };
            let goes = floor.reaps(&record) && tables.look_up(place, key).0.is_none();
            if !goes {
                dues.note(place, &record);
            }
            goes
        };
        let gone: Vec<Change> = page
            .rows
            .into_iter()
            .filter(is_reaped)
            .map(|(key, _)| Change { keyspace, partition, key, value: None })
            .collect();
        drop(tables);
        let rows = gone.len() as u64;
        if rows > 0 {
            self.engine.apply(&gone, self.engine.applied_lsn())?;
        }
        dues.of(place).is_known = page.reached.is_none();
        Ok(Reaped { rows, read_bytes, after: page.reached })
    }

    /// Drops the rows in memory with stamps up to this one. To be called after the log was
    /// replayed without the engine that it belongs to: a row that came late lies in the log, and
    /// the newer one that it lost against does not.
    pub fn forget_up_to(&self, at: Timestamp, now: Moment) {
        self.tables.read().active.forget_up_to(at, now);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::storage::engine::Engine;
    use crate::storage::memory::{MemoryDisk, MemoryEngine};
    use crate::types::{Epoch, Expiry, Incarnation, Lsn, PartitionId, Row, Version};

    const PLACE: Place = (KeyspaceId::DEFAULT, PartitionId(3));

    fn publish(store: &Store, lsn: u64, stamp: u64, value: Option<&'static [u8]>) {
        let version = Version { timestamp: Timestamp(stamp), incarnation: Incarnation(1) };
        let record = Record::new(version, value.map(Bytes::from_static));
        let row = Row { keyspace: PLACE.0, key: Key::from("k"), record };
        store.publish(Lsn(lsn), std::iter::once((PLACE.1, row)), Moment(0));
    }

    fn feed(store: &Store) {
        assert!(store.freeze());
        while !store.feed(10).expect("the engine works").done {}
    }

    /// Raises the floor and frees row by row. Tells the rows that went, and whether any were read.
    fn sweep(store: &Store, floor_ms: u64) -> (u64, bool) {
        let floor = ReapFloor { at: Timestamp::from_wall_ms(floor_ms), epoch: Epoch(1) };
        store.set_floors(BTreeMap::from([(PLACE, floor)]));
        let mut rows = 0;
        let mut read_bytes = 0;
        let mut after = None;
        loop {
            let turn = store.reap(PLACE, after.as_ref(), 1).expect("the engine works");
            (rows, read_bytes, after) =
                (rows + turn.rows, read_bytes + turn.read_bytes, turn.after);
            if after.is_none() {
                return (rows, read_bytes > 0);
            }
        }
    }

    /// Each rise of the floor used to read all rows, so a large node read its disk for ever.
    #[test]
    fn rows_are_read_only_when_one_may_be_freed_and_once_after_a_start() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(Arc::clone(&engine)).expect("the engine works");
        let write = |store: &Store, key: &str, at_ms, value: Option<Bytes>, end_ms: Option<u64>| {
            let timestamp = Timestamp::from_wall_ms(at_ms);
            let record = Record::new(Version { timestamp, incarnation: Incarnation(1) }, value);
            let record = Record { expires_at: end_ms.map(Expiry), ..record };
            let row = Row { keyspace: PLACE.0, key: Key::from(key), record };
            store.publish(Lsn(at_ms), std::iter::once((PLACE.1, row)), Moment(0));
            feed(store);
        };
        write(&store, "stays", 1, Some("v".into()), None);
        assert_eq!(sweep(&store, 5), (0, false));
        write(&store, "ends", 10, Some("v".into()), Some(40));
        write(&store, "deleted", 20, None, None);
        write(&store, "deleted later", 60, None, None);
        let swept = [19, 20, 39, 40, 50].map(|floor_ms| sweep(&store, floor_ms));
        assert_eq!(swept, [(0, false), (1, true), (0, false), (1, true), (0, false)]);

        let store = Store::new(engine).expect("the engine works");
        write(&store, "deleted last", 90, None, None);
        // A sweep that is broken off has not seen all rows.
        assert!(store.reap(PLACE, None, 1).expect("the engine works").after.is_some());
        let swept = [51, 59, 60, 90, 100].map(|floor_ms| sweep(&store, floor_ms));
        assert_eq!(swept, [(0, true), (0, false), (1, true), (1, true), (0, false)]);
    }

    #[test]
    fn a_tombstone_stays_while_memory_has_what_it_hides() {
        let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store = Store::new(engine).expect("the engine works");
        publish(&store, 1, 20, None);
        feed(&store);
        publish(&store, 2, 10, Some(b"deleted"));
        let floor = ReapFloor { at: Timestamp(30), epoch: Epoch(1) };
        store.set_floors(BTreeMap::from([(PLACE, floor)]));
        for freed in [0, 1] {
            assert_eq!(store.reap(PLACE, None, 10).expect("the engine works").rows, freed);
            assert_eq!(store.read(PLACE, &Key::from("k")).expect("it is sound"), None);
            if freed == 0 {
                feed(&store);
            }
        }
    }
}
