//! Applies updates of sets and hashes, and conditions on fields, in the state machine.
//!
//! Both types are a [`Map`], regardless of the protocol that created them. Redis commands change
//! the rows in a procedure at the leader. In contrast, every replica evaluates these actions, so
//! that they can be part of any transaction. They must therefore be deterministic, and may read
//! only rows whose keys can be derived from the header. See `docs/internals/redis.md`.

use std::collections::{BTreeMap, BTreeSet, btree_map};

use bytes::Bytes;

use crate::collection::ValueKind;
use crate::collection::header::{CollectionHeader, CollectionId, CollectionType};
use crate::collection::map::{Map, MapEntry};
use crate::shard::command::{Action, Precondition, SetUpdate};
use crate::shard::field_preview::{FieldState, Preview};
use crate::shard::fields::{FieldCondition, HashUpdate};
use crate::shard::rejection::{ActionError, ValueError};
use crate::shard::replaced::ReplacedValue;
use crate::shard::row_source::RowSource;
use crate::shard::stored::StoredValue;
use crate::shard::value::ActionOutcome;
use crate::types::{Key, KeyspaceId, Revision, Row};

/// Returns the keys of the element rows that `action` reads if its key holds `stored`.
pub(super) fn member_keys(action: &Action, stored: &StoredValue) -> Vec<Key> {
    let (collection_type, members): (_, Vec<&Bytes>) = match action {
        Action::UpdateSet(update) => {
            (CollectionType::Set, update.add.union(&update.remove).collect())
        }
        Action::UpdateHash(update) => {
            (CollectionType::Hash, update.changes.iter().map(|(name, _)| name).collect())
        }
        Action::Check(Precondition::Field(field)) => (CollectionType::Hash, vec![&field.name]),
        _ => return Vec::new(),
    };
    let Ok(map) = open_map(stored, collection_type) else { return Vec::new() };
    members.into_iter().map(|member| map.entry_key(member)).collect()
}

fn open_map(stored: &StoredValue, collection_type: CollectionType) -> Result<Map, ValueError> {
    let is_set = collection_type == CollectionType::Set;
    let mismatch = if is_set { ValueError::NotASet } else { ValueError::NotARecord };
    let header = stored.header_of(collection_type).ok_or(mismatch)?;
    Map::from_header(header).map_err(|_| ValueError::CorruptCollection)
}

fn open_or_create_map(
    current: Option<&StoredValue>,
    new: CollectionHeader,
    seed: u128,
) -> Result<Map, ValueError> {
    match current {
        Some(current) => open_map(current, new.collection_type),
        None => Ok(Map::with_seed(new, seed)),
    }
}

/// Returns the outcome of an update that has left `map`. An empty map is deleted.
fn map_outcome(map: &Map, current: Option<&StoredValue>, count: i64) -> ActionOutcome {
    ActionOutcome {
        value: (!map.is_empty()).then(|| map.to_header().to_value().bytes),
        kind: ValueKind::Collection,
        expires_at: current.and_then(|current| current.expires_at),
        count,
        elements: u32::try_from(map.len()).unwrap_or(u32::MAX),
        ..ActionOutcome::default()
    }
}

/// The row of a member, before and during a transaction.
#[derive(Default)]
struct MemberRow {
    stored: StoredValue,
    /// The row's content after the operations applied so far, or `None` if the member is not in the
    /// map.
    entry: Option<Bytes>,
}

impl MemberRow {
    fn decode(&self, member: &Bytes) -> Result<Option<MapEntry>, ValueError> {
        match self.entry.clone().map(MapEntry::decode) {
            None => Ok(None),
            Some(Ok(entry)) if entry.member == *member => Ok(Some(entry)),
            Some(_) => Err(ValueError::CorruptCollection),
        }
    }

    /// Gives the member a value, or removes it. `current` is the result of [`Self::decode`].
    fn write(
        &mut self,
        map: &mut Map,
        member: &[u8],
        current: Option<&MapEntry>,
        value: Option<&[u8]>,
    ) {
        self.entry = value.map(|value| match current {
            Some(current) => MapEntry::encode(current.sequence, member, value),
            None => map.encode_next_entry(member, value),
        });
        match (current, value) {
            (None, Some(_)) => map.count_insertion(),
            (Some(_), None) => map.count_removal(),
            _ => {}
        }
    }
}

/// The element rows that the actions of one transaction have read and changed.
#[derive(Default)]
pub(super) struct MemberRows(BTreeMap<Key, MemberRow>);

impl MemberRows {
    /// Reads the rows that `action` needs. `current` is the value of its key.
    ///
    /// Returns the size of the rows of a hash that were read, and stops once that exceeds
    /// `max_bytes`. The rows of a set do not count, because they are no larger than the request.
    pub(super) fn load<R: RowSource>(
        &mut self,
        action: &Action,
        current: &StoredValue,
        revision: Revision,
        rows: &R,
        max_bytes: u64,
    ) -> Result<u64, R::Error> {
        // A map created by this transaction has no stored rows. Its rows could not have been
        // prefetched either, because its header is not stored.
        if current.collection_id().is_some_and(|id| id.is_created_at(revision)) {
            return Ok(0);
        }
        let mut read_bytes = 0;
        for key in member_keys(action, current) {
            if read_bytes > max_bytes {
                break;
            }
            if let btree_map::Entry::Vacant(slot) = self.0.entry(key) {
                let stored =
                    rows.stored_value(KeyspaceId::ELEMENTS, slot.key())?.unwrap_or_default();
                if !matches!(action, Action::UpdateSet(_)) {
                    read_bytes += stored.value.as_ref().map_or(0, |value| value.len() as u64);
                }
                slot.insert(MemberRow { entry: stored.value.clone(), stored });
            }
        }
        Ok(read_bytes)
    }

    /// Applies an update whose rows have been [loaded](Self::load), and returns the set's new
    /// header. If the key has no value, the update creates a set with the ID `new_id`.
    pub(super) fn update_set(
        &mut self,
        update: &SetUpdate,
        current: Option<&StoredValue>,
        new_id: CollectionId,
    ) -> Result<ActionOutcome, ValueError> {
        let new = CollectionHeader::with_id(CollectionType::Set, new_id);
        let mut map = open_or_create_map(current, new, update.seed)?;
        let mut count = 0;
        for member in update.add.union(&update.remove) {
            let row = self.0.entry(map.entry_key(member)).or_default();
            let entry = row.decode(member)?;
            let is_added = update.add.contains(member);
            if entry.is_some() != is_added {
                row.write(&mut map, member, entry.as_ref(), is_added.then_some(&[]));
                count += 1;
            }
        }
        Ok(map_outcome(&map, current, count))
    }

    /// Like [`Self::update_set`], for a hash.
    pub(super) fn update_hash(
        &mut self,
        update: &HashUpdate,
        current: Option<&StoredValue>,
        new_id: CollectionId,
    ) -> Result<ActionOutcome, ActionError> {
        let new = CollectionHeader::with_id(CollectionType::Hash, new_id);
        let mut map = open_or_create_map(current, new, update.seed)?;
        let mut count = 0;
        let mut results = Vec::with_capacity(update.changes.len());
        for (name, change) in &update.changes {
            let row = self.0.entry(map.entry_key(name)).or_default();
            let entry = row.decode(name)?;
            let applied = change.apply(entry.as_ref().map(|entry| &entry.value[..]));
            let (value, result) = applied.map_err(|it| ActionError::for_field(name, it))?;
            row.write(&mut map, name, entry.as_ref(), value.as_deref());
            count += i64::from(entry.is_some() || value.is_some());
            results.push(result);
        }
        Ok(ActionOutcome { fields: results.into(), ..map_outcome(&map, current, count) })
    }

    /// Evaluates a condition whose row has been [loaded](Self::load). Returns the field if the
    /// condition does not hold.
    pub(super) fn find_violation(
        &self,
        FieldCondition { name, expect }: &FieldCondition,
        current: Option<&StoredValue>,
    ) -> Result<Option<FieldState>, ActionError> {
        let map = current.map(|current| open_map(current, CollectionType::Hash)).transpose()?;
        let row = map.and_then(|map| self.0.get(&map.entry_key(name)));
        let entry = row.map(|row| row.decode(name)).transpose()?.flatten();
        let value = entry.as_ref().map(|entry| &entry.value[..]);
        let holds = expect.holds(value).map_err(|it| ActionError::for_field(name, it))?;
        Ok((!holds)
            .then(|| FieldState { name: Preview::new(name), value: value.map(Preview::new) }))
    }

    /// Returns the changed rows with their previous values. `written` yields the final values of
    /// the transaction's keys.
    ///
    /// Omits the rows of maps that are not in `written`. If such a map was stored, its garbage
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
