//! Reap floors, and freeing the room of what they have reaped.
//!
//! Reaped rows are hidden at once, by comparison alone. So it does not matter when their room is
//! freed, or whether a crash brings them back: they stay hidden. Freeing needs no log record.
//!
//! A row may come after a newer one of its key has gone to the engine. It then lies in memory until
//! it is fed, and the newer row that hides it must stay as long.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Store, StoreError};
use crate::protocol::reaping::ReapFloor;
use crate::storage::engine::Change;
use crate::storage::record_codec;
use crate::types::{Key, Moment, Place, ROW_OVERHEAD_BYTES, Record, Timestamp};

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
    /// All rows that were accepted before the floor was known must have been published.
    pub fn reap(
        &self,
        place: Place,
        after: Option<&Key>,
        rows_max: usize,
    ) -> Result<Reaped, StoreError> {
        let (keyspace, partition) = place;
        // Nobody else changes the engine meanwhile.
        let _feeding = self.feeding.lock();
        let page = self.engine.scan(place, after, rows_max)?;
        let cost = |(key, bytes): &(Key, Bytes)| key.0.len() + bytes.len() + ROW_OVERHEAD_BYTES;
        let read_bytes = page.rows.iter().map(cost).sum::<usize>() as u64;
        let floor = self.floor(place);
        let tables = self.tables.read();
        let is_reaped = |(key, bytes): &(Key, Bytes)| {
            record_codec::decode(key, bytes).is_ok_and(|record| floor.reaps(&record))
                && tables.look_up(place, key).0.is_none()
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
    use crate::storage::memory::{MemoryDisk, MemoryEngine};
    use crate::types::{Epoch, Incarnation, KeyspaceId, Lsn, PartitionId, Row, Version};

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
