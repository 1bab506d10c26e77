//! Applies [set updates](crate::shard::command::Action::UpdateSet) in the state machine.
//!
//! A set is a [`Map`] with empty values, regardless of the protocol that created it. Redis commands
//! change the set's rows in a procedure at the leader. In contrast, every replica evaluates a set
//! update, so that the update can be part of any transaction. An update must therefore be
//! deterministic, and may read only rows whose keys can be derived from the set's header. See
//! decision 0079 in `docs/decisions`.

use std::collections::{BTreeMap, BTreeSet, btree_map};

use bytes::Bytes;

use crate::collection::ValueKind;
use crate::collection::header::{CollectionHeader, CollectionId, CollectionType};
use crate::collection::map::{Map, MapEntry};
use crate::shard::command::SetUpdate;
use crate::shard::rejection::ValueError;
use crate::shard::replaced::ReplacedValue;
use crate::shard::row_source::RowSource;
use crate::shard::stored::StoredValue;
use crate::shard::value::ActionOutcome;
use crate::types::{Key, KeyspaceId, Revision, Row};

/// Returns the keys of the element rows that `update` reads if its key holds `stored`.
pub(super) fn member_keys(update: &SetUpdate, stored: &StoredValue) -> Vec<Key> {
    let Ok(map) = open_set(stored) else { return Vec::new() };
    update.add.union(&update.remove).map(|member| map.entry_key(member)).collect()
}

fn open_set(stored: &StoredValue) -> Result<Map, ValueError> {
    let header = stored.set_header().ok_or(ValueError::NotASet)?;
    Map::from_header(header).map_err(|_| ValueError::CorruptSet)
}

/// The row of a member, before and during a transaction.
#[derive(Default)]
struct MemberRow {
    stored: StoredValue,
    /// The row's content after the operations applied so far, or `None` if the member is not in the
    /// set.
    entry: Option<Bytes>,
}

impl MemberRow {
    fn holds(&self, member: &Bytes) -> Result<bool, ValueError> {
        match self.entry.clone().map(MapEntry::decode) {
            None => Ok(false),
            Some(Ok(entry)) if entry.member == *member => Ok(true),
            Some(_) => Err(ValueError::CorruptSet),
        }
    }
}

/// The element rows that the set updates of one transaction have read and changed.
#[derive(Default)]
pub(super) struct MemberRows(BTreeMap<Key, MemberRow>);

impl MemberRows {
    /// Reads the rows that `update` needs. `current` is the value of its key.
    pub(super) fn load<R: RowSource>(
        &mut self,
        update: &SetUpdate,
        current: &StoredValue,
        revision: Revision,
        rows: &R,
    ) -> Result<(), R::Error> {
        // A set created by this transaction has no stored rows. Its rows could not have been
        // prefetched either, because its header is not stored.
        if current.collection_id().is_some_and(|id| id.is_created_at(revision)) {
            return Ok(());
        }
        for key in member_keys(update, current) {
            if let btree_map::Entry::Vacant(slot) = self.0.entry(key) {
                let stored =
                    rows.stored_value(KeyspaceId::ELEMENTS, slot.key())?.unwrap_or_default();
                slot.insert(MemberRow { entry: stored.value.clone(), stored });
            }
        }
        Ok(())
    }

    /// Applies an update whose rows have been [loaded](Self::load), and returns the set's new
    /// header. If the key has no value, the update creates a set with the ID `new_id`.
    pub(super) fn apply(
        &mut self,
        update: &SetUpdate,
        current: Option<&StoredValue>,
        new_id: CollectionId,
    ) -> Result<ActionOutcome, ValueError> {
        let mut map = match current {
            Some(current) => open_set(current)?,
            None => {
                Map::with_seed(CollectionHeader::with_id(CollectionType::Set, new_id), update.seed)
            }
        };
        let mut count = 0;
        for member in update.add.union(&update.remove) {
            let row = self.0.entry(map.entry_key(member)).or_default();
            match (row.holds(member)?, update.add.contains(member)) {
                (false, true) => {
                    row.entry = Some(map.encode_next_entry(member, &[]));
                    map.count_insertion();
                }
                (true, false) => {
                    row.entry = None;
                    map.count_removal();
                }
                _ => continue,
            }
            count += 1;
        }
        Ok(ActionOutcome {
            value: (!map.is_empty()).then(|| map.to_header().to_value().bytes),
            kind: ValueKind::Collection,
            expires_at: current.and_then(|current| current.expires_at),
            count,
            elements: u32::try_from(map.len()).unwrap_or(u32::MAX),
        })
    }

    /// Returns the changed rows with their previous values. `written` yields the final values of
    /// the transaction's keys.
    ///
    /// Omits the rows of sets that are not in `written`. If such a set was stored, its garbage
    /// marker reclaims its rows. If its header was never stored, it has no marker, and any rows
    /// written for it would leak.
    pub(super) fn into_changed_rows<'a>(
        self,
        written: impl Iterator<Item = &'a StoredValue>,
        revision: Revision,
    ) -> Vec<(Row, ReplacedValue)> {
        let remaining: BTreeSet<_> = written.filter_map(StoredValue::collection_id).collect();
        let mut changed = Vec::new();
        for (key, MemberRow { stored, entry }) in self.0 {
            let id = CollectionId::of_element_key(&key);
            if entry == stored.value || !id.is_some_and(|id| remaining.contains(&id)) {
                continue;
            }
            let replaced = ReplacedValue::of_element(&key, &stored);
            let after = StoredValue::written_at(revision, entry);
            let row = Row { keyspace: KeyspaceId::ELEMENTS, key, record: after.to_record() };
            changed.push((row, replaced));
        }
        changed
    }
}
