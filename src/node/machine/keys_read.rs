//! Reads the keys of a [chunk](coterie_core::kv::chunk), as of a single revision.
//!
//! A key that cannot be served at once is left out, so that it neither delays nor fails the others.
//! The coordinator reads it on its own. The read ends at a value for which there is no memory.

use coterie_core::kv::chunk::ReturnedBytes;
use coterie_core::message::{GroupResponse, KeyRecord};
use coterie_core::plant;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::types::{GroupId, Key, KeyspaceId, RowData};
use coterie_storage::store::Store;

use crate::context::memory::MemoryBudget;
use crate::machine::overlay::{GroupRows, RowOverlay};
use crate::machine::pending::KeysRead;
use crate::machine::state::GroupStateMachine;
use crate::replica::group_rows::GroupError;

impl KeysRead {
    pub(crate) fn new(keys: Vec<Key>) -> KeysRead {
        KeysRead { keys, fetched: Vec::new() }
    }

    /// Serves the read without blocking.
    ///
    /// # Errors
    /// Returns [`GroupError::NeedsPrefetch`] if a row may have to be read from the disk.
    pub(crate) fn try_serve(
        &self,
        rows: &GroupRows<'_>,
        machine: &GroupStateMachine,
        values: &MemoryBudget,
    ) -> Result<GroupResponse, GroupError> {
        let mut may_block = false;
        let records = self.keys.iter().map_while(|key| {
            let read = rows.try_read_record(rows.group.keyspace, key);
            may_block = matches!(read, Ok(None));
            match read {
                Ok(record) => values.track_group_record(rows.group, record?).ok().map(Some),
                Err(_) => Some(None),
            }
        });
        let response = self.build_response(records, machine);
        if may_block { Err(GroupError::NeedsPrefetch) } else { Ok(response) }
    }

    /// Reads the stored rows. Blocks on the disk.
    pub(crate) fn fetch(&mut self, store: &Store, group: GroupId, values: &MemoryBudget) {
        let read = |key: &Key| match store.read_monotonic(group.data_location(), key) {
            Ok(record) => values.track_group_record(group, record).ok().map(Some),
            Err(_) => Some(None),
        };
        self.fetched = take_while_fitting(self.keys.iter().map_while(read)).collect();
    }

    /// Serves the read after a [fetch](Self::fetch). The rows in the overlay take precedence.
    pub(crate) fn serve_fetched(
        &self,
        overlay: &RowOverlay,
        keyspace: KeyspaceId,
        machine: &GroupStateMachine,
    ) -> GroupResponse {
        let records = self.keys.iter().zip(&self.fetched).map(|(key, fetched)| {
            overlay.get(keyspace, key).map_or_else(|| fetched.clone(), |it| Some(Some(it.clone())))
        });
        self.build_response(records, machine)
    }

    /// Builds the response from the current `records` of the keys.
    fn build_response(
        &self,
        records: impl Iterator<Item = KeyRecord>,
        machine: &GroupStateMachine,
    ) -> GroupResponse {
        let applied = machine.applied_state();
        let locks = machine.pending_transactions();
        plant!(ChunkReadIgnoresLocks, let locks = None);
        let records = self.keys.iter().zip(take_while_fitting(records)).map(|(key, record)| {
            let is_locked =
                locks.is_some_and(|it| it.blocks_read(key, applied.revision, applied.time_ms));
            record.filter(|_| !is_locked).map(|record| visible_record(record, applied))
        });
        GroupResponse::ReadKeys { records: records.collect(), revision: applied.revision }
    }
}

fn take_while_fitting(records: impl Iterator<Item = KeyRecord>) -> impl Iterator<Item = KeyRecord> {
    let mut returned = ReturnedBytes::default();
    records.take_while(move |record| {
        returned.add(record.iter().flatten().map(RowData::value_len).sum())
    })
}

/// Returns a key's record as reads see it. The value is omitted if it has expired according to the
/// group's time. A tombstone behind the watermark is omitted, whether or not it is still stored.
pub(crate) fn visible_record(record: Option<RowData>, state: &AppliedState) -> Option<RowData> {
    let record = record.filter(|record| !state.tombstones.is_removed(record))?;
    let record = match record.is_expired(state.time_ms) {
        // A tombstone's expiry time is only for watches. A reader would try to commit the expiry.
        _ if record.value.is_none() => record.with_expiry(None),
        true => RowData { value: None, ..record },
        false => record,
    };
    Some(state.access.apply_floor_to_record(record))
}
