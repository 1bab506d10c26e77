//! Rows that were applied and are not in the store yet: their outcome is on its way to the log.
//!
//! A command must see what those before it did, and a client's read what was answered; neither
//! waits for the outcome's sync, since the commands themselves are durable on a quorum.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::raft::fetching::Fetching;
use crate::node::replica::group_rows::GroupError;
use crate::protocol::group::StoredError;
use crate::protocol::group::stored::{Rows, Stored};
use crate::protocol::message::{ListPage, ListRange, Told};
use crate::storage::store::{Store, StoreError};
use crate::types::{Key, KeyspaceId, PartitionId, Record, Revision, Row};

/// The newest rows of one group.
///
/// Invariant: the store has every row of the group up to `published`, and the overlay every one
/// above `trimmed`, which is not newer than that.
#[derive(Debug)]
pub(crate) struct Overlay {
    rows: BTreeMap<(KeyspaceId, Key), Record>,
    pub(super) published: Revision,
    trimmed: Revision,
}

impl Overlay {
    /// Nothing, over a store that has all rows up to that revision.
    pub(crate) fn new(published: Revision) -> Overlay {
        Overlay { rows: BTreeMap::new(), published, trimmed: published }
    }

    pub(crate) fn add(&mut self, rows: &[Row]) {
        for row in rows {
            self.rows.insert((row.keyspace, row.key.clone()), row.record.clone());
        }
    }

    /// Lets go of what the store has, but for rows above a revision that somebody still needs.
    pub(crate) fn trim(&mut self, needed_above: Option<Revision>) {
        let through = needed_above.map_or(self.published, |it| it.min(self.published));
        if through > self.trimmed {
            self.trimmed = through;
            self.rows.retain(|_, record| record.version > through.into());
        }
    }

    pub(crate) fn keys(&self) -> BTreeSet<(KeyspaceId, Key)> {
        self.rows.keys().cloned().collect()
    }

    /// A page of the keys that have a value at a revision, given what the store has of it.
    ///
    /// It is put together between two passes of the driver, so it is the state at one moment, with
    /// nothing that a command did in part. Other groups wait meanwhile, also for what is read of
    /// the store where that needs no disk: a page is kept small.
    pub(super) fn list(
        &self,
        keyspace: KeyspaceId,
        range: &ListRange,
        stored: ListPage,
        revision: Revision,
    ) -> Result<Told, StoredError> {
        let ListPage { rows, reached } = stored;
        let mut rows: BTreeMap<Key, Record> = rows.into_iter().collect();
        let within = |key: &Key| range.contains(key) && reached.as_ref().is_none_or(|it| key <= it);
        let from = self.rows.range((keyspace, Key::default())..);
        let newer = from.take_while(|((of, _), _)| *of == keyspace);
        let newer = newer.filter(|((_, key), _)| within(key));
        rows.extend(newer.map(|((_, key), record)| (key.clone(), record.clone())));
        let mut page = ListPage { rows: Vec::new(), reached };
        let mut sets = Vec::new();
        for (key, record) in rows {
            let stored = Stored::from_record(&record)?;
            if stored.is_alive(revision) {
                sets.extend(stored.is_set.then(|| key.clone()));
                let record = Record { value: stored.value, ..record };
                page.rows.push((key, range.shown(record)));
            }
        }
        Ok(Told::Listed { page, sets })
    }

    pub(super) fn get(&self, keyspace: KeyspaceId, key: &Key) -> Option<&Record> {
        self.rows.get(&(keyspace, key.clone()))
    }
}

/// A group's rows, wherever they lie.
pub(crate) struct GroupRows<'a> {
    pub(crate) store: &'a Store,
    pub(crate) overlay: &'a Overlay,
    /// The rows that were fetched from the store for the next commands.
    pub(crate) fetching: &'a Fetching,
    pub(crate) partition: PartitionId,
}

impl GroupRows<'_> {
    /// The record of a key, tombstones included. May wait for the disk.
    pub(crate) fn record(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<Record>, StoreError> {
        match self.overlay.get(keyspace, key) {
            Some(record) => Ok(Some(record.clone())),
            None => self.store.read_rising((keyspace, self.partition), key),
        }
    }

    /// The record of a key, tombstones included; `None` where reading it may wait for the disk.
    pub(crate) fn record_at_once(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<Option<Record>>, GroupError> {
        if let Some(record) = self.overlay.get(keyspace, key) {
            return Ok(Some(Some(record.clone())));
        }
        match self.fetching.found(keyspace, key) {
            Some(Ok(record)) => Ok(Some(record.clone())),
            Some(Err(_)) => Err(GroupError::Damaged { keyspace, key: key.clone() }),
            None if self.fetching.is_cut_short() => Ok(Some(self.record(keyspace, key)?)),
            None => Ok(self.store.read_rising_at_once((keyspace, self.partition), key)?),
        }
    }
}

impl Rows for GroupRows<'_> {
    type Error = GroupError;

    fn stored(&self, keyspace: KeyspaceId, key: &Key) -> Result<Option<Stored>, GroupError> {
        let record = self.record_at_once(keyspace, key)?.ok_or(GroupError::Behind)?;
        Ok(record.as_ref().map(Stored::from_record).transpose()?)
    }
}
