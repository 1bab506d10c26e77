//! Read access to a set in either of its two formats.
//!
//! A set is normally a [`Map`] with empty values. The gRPC and HTTP APIs create
//! [inline sets](ValueKind::InlineSet), which procedures read as they are and convert to a map on
//! the first write.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::shard::collection::header::{CollectionError, CollectionHeader, CollectionType};
use crate::shard::collection::map::{MAX_SMALL_MAP_LEN, Map, MapEntry};
use crate::shard::collection::reader::ReadBudget;
use crate::shard::procedure::rows::Value;
use crate::shard::procedure::transaction::ShardTransaction;
use crate::shard::stored::ValueKind;
use crate::shard::value::decode_set_elements;
use crate::types::{Expiry, Key};

/// A stored set.
#[derive(Clone, Debug)]
pub enum Set {
    /// A set that is stored as one value.
    Inline {
        /// The members.
        members: BTreeSet<Bytes>,
        /// The expiry time of the set.
        expires_at: Option<Expiry>,
    },
    /// A set with one row for each member.
    Map(Map),
}

impl Default for Set {
    /// Returns an empty set.
    fn default() -> Set {
        Set::Inline { members: BTreeSet::new(), expires_at: None }
    }
}

impl Set {
    /// Opens the set that `value` holds.
    ///
    /// # Errors
    /// Fails if the value is not a set.
    pub fn from_value(value: &Value) -> Result<Set, CollectionError> {
        if value.kind == ValueKind::InlineSet {
            let members = decode_set_elements(&value.bytes);
            let members = members.map(|member| Bytes::from(member.into_owned())).collect();
            return Ok(Set::Inline { members, expires_at: value.expires_at });
        }
        Map::from_header(CollectionHeader::expect_type(value, CollectionType::Set)?).map(Set::Map)
    }

    /// Opens the set at `key`, if there is one. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<Set>, CollectionError> {
        transaction.get(key)?.as_ref().map(Set::from_value).transpose()
    }

    /// Like [`load`](Self::load), but requires the write permission instead.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load_for_write(
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<Set>, CollectionError> {
        transaction.get_for_write(key)?.as_ref().map(Set::from_value).transpose()
    }

    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        match self {
            Set::Inline { members, .. } => members.len() as u64,
            Set::Map(map) => map.len(),
        }
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the expiry time, or `None` if the set has no TTL.
    pub fn expires_at(&self) -> Option<Expiry> {
        match self {
            Set::Inline { expires_at, .. } => *expires_at,
            Set::Map(map) => map.to_header().expires_at,
        }
    }

    /// Charges the members that this value holds in memory to `budget`. A caller that keeps many
    /// sets open must do so for each.
    ///
    /// # Errors
    /// Fails if the budget is exceeded.
    pub fn charge_loaded_members(&self, budget: &mut ReadBudget) -> Result<(), CollectionError> {
        let Set::Inline { members, .. } = self else { return Ok(()) };
        members.iter().try_for_each(|member| budget.charge(member.len()))
    }

    /// Returns whether the set contains `member`.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn contains(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<bool, CollectionError> {
        match self {
            Set::Inline { members, .. } => {
                transaction.charge_work(member.len())?;
                Ok(members.contains(member))
            }
            Set::Map(map) => Ok(map.get(transaction, member)?.is_some()),
        }
    }

    /// Iterates over the members in no particular order.
    pub fn iter<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
    ) -> Box<dyn Iterator<Item = Result<Bytes, CollectionError>> + 't> {
        match self {
            Set::Inline { members, .. } => Box::new(members.iter().cloned().map(Ok)),
            Set::Map(map) => Box::new(map.iter(transaction).map(|entry| Ok(entry?.member))),
        }
    }

    /// Returns all members. A small set of integers is [sorted](sort_small_integer_set).
    ///
    /// # Errors
    /// Fails if the members cannot be read, or are too large to collect.
    pub fn members(
        &self,
        transaction: &ShardTransaction<'_>,
    ) -> Result<Vec<Bytes>, CollectionError> {
        let mut members: Vec<Bytes> = match self {
            Set::Inline { members, .. } => members.iter().cloned().collect(),
            Set::Map(map) => map.entries(transaction)?.into_iter().map(into_member).collect(),
        };
        sort_small_integer_set(&mut members);
        Ok(members)
    }

    /// Returns `count` distinct random members, or all members if the set has no more than that.
    ///
    /// # Errors
    /// Fails if the members cannot be read, or are too large to collect.
    pub fn sample(
        &self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
    ) -> Result<Vec<Bytes>, CollectionError> {
        if let Set::Map(map) = self
            && count < map.len()
        {
            return Ok(map.sample(transaction, count)?.into_iter().map(into_member).collect());
        }
        let mut members = self.members(transaction)?;
        while members.len() as u64 > count {
            members.swap_remove(transaction.rng().random_below(members.len() as u64) as usize);
        }
        Ok(members)
    }

    /// Returns `count` independent random members, or none if the set is empty.
    ///
    /// # Errors
    /// Fails if the members cannot be read, or are too large to collect.
    pub fn sample_with_repeats(
        &self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
    ) -> Result<Vec<Bytes>, CollectionError> {
        if let Set::Map(map) = self {
            let entries = map.sample_with_repeats(transaction, count)?;
            return Ok(entries.into_iter().map(into_member).collect());
        }
        let members = self.members(transaction)?;
        if members.is_empty() {
            return Ok(members);
        }
        let budget = ReadBudget::new(transaction);
        budget.check_count(count)?;
        let indexes = (0..count).map(|_| transaction.rng().random_below(self.len()) as usize);
        budget.collect(indexes.map(|index| Ok(members[index].clone())), Bytes::len)
    }

    /// Returns the set as a map that can be modified. An inline set is converted, so the caller
    /// must store the map.
    ///
    /// # Errors
    /// Fails if the rows cannot be written.
    pub fn into_map(self, transaction: &mut ShardTransaction<'_>) -> Result<Map, CollectionError> {
        match self {
            Set::Map(map) => Ok(map),
            Set::Inline { members, expires_at } => {
                Set::build_map(transaction, &members, expires_at)
            }
        }
    }

    /// Writes the rows of a new set, and returns its map, which the caller must store.
    ///
    /// # Errors
    /// Fails if the rows cannot be written.
    pub fn build_map<'m>(
        transaction: &mut ShardTransaction<'_>,
        members: impl IntoIterator<Item = &'m Bytes>,
        expires_at: Option<Expiry>,
    ) -> Result<Map, CollectionError> {
        let header = Map::new(transaction, CollectionType::Set).to_header();
        let mut map = Map::from_header(CollectionHeader { expires_at, ..header })?;
        for member in members {
            map.insert(transaction, member, &[])?;
        }
        Ok(map)
    }
}

fn into_member(entry: MapEntry) -> Bytes {
    entry.member
}

/// Sorts `members` by value if there are few of them and all are decimal integers. Applications
/// that were written for Redis often rely on this order, although Redis does not promise it.
pub fn sort_small_integer_set(members: &mut [Bytes]) {
    let parse = |member: &Bytes| str::from_utf8(member).ok()?.parse::<i64>().ok();
    if members.len() as u64 <= MAX_SMALL_MAP_LEN
        && members.iter().all(|member| parse(member).is_some())
    {
        members.sort_by_cached_key(parse);
    }
}
