//! Read access to sets. A set is stored as a [`Map`] with empty values.

use bytes::Bytes;

use crate::collection::header::{CollectionHeader, CollectionType, Result};
use crate::collection::map::{MAX_SMALL_MAP_LEN, Map, MapEntry};
use crate::collection::store::rows::Value;
use crate::collection::store::transaction::ShardTransaction;
use crate::types::Key;

/// The maximum number of set members that a get can return. Larger sets must be read in pages.
pub const MAX_INLINE_MEMBERS: usize = 10_000;

/// The maximum total size in bytes of the set members that a get can return.
pub const MAX_INLINE_BYTES: usize = 1 << 20;

/// The set stored at a key. The default value is the empty set and represents a missing key.
#[derive(Clone, Debug, Default)]
pub struct Set {
    map: Option<Map>,
}

impl Set {
    /// Opens the set that `value` holds.
    ///
    /// # Errors
    /// Fails if the value is not a set.
    pub fn from_value(value: &Value) -> Result<Set> {
        let header = CollectionHeader::expect_type(value, CollectionType::Set)?;
        Ok(Set { map: Some(Map::from_header(header)?) })
    }

    /// Opens the set at `key`. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or holds another type.
    pub fn load(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Set> {
        Ok(Set { map: Map::load(transaction, key, CollectionType::Set)? })
    }

    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        self.map.as_ref().map_or(0, Map::len)
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the set contains `member`.
    ///
    /// # Errors
    /// Fails if the row cannot be read.
    pub fn contains(&self, transaction: &ShardTransaction<'_>, member: &[u8]) -> Result<bool> {
        let Some(map) = &self.map else {
            // A command can look up every member of a large set in thousands of empty ones.
            transaction.charge_work(member.len())?;
            return Ok(false);
        };
        Ok(map.get(transaction, member)?.is_some())
    }

    /// Iterates over the members in no particular order.
    pub fn iter<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'_>,
    ) -> Box<dyn Iterator<Item = Result<Bytes>> + 't> {
        match &self.map {
            None => Box::new(std::iter::empty()),
            Some(map) => Box::new(map.iter(transaction).map(|entry| Ok(entry?.member))),
        }
    }

    /// Returns all members. A small set of integers is [sorted](sort_small_integer_set).
    ///
    /// # Errors
    /// Fails if the members cannot be read, or are too large to collect.
    pub fn members(&self, transaction: &ShardTransaction<'_>) -> Result<Vec<Bytes>> {
        let Some(map) = &self.map else { return Ok(Vec::new()) };
        let mut members = into_members(map.entries(transaction)?);
        sort_small_integer_set(&mut members);
        Ok(members)
    }
}

/// Returns the members of `entries`.
pub fn into_members(entries: Vec<MapEntry>) -> Vec<Bytes> {
    entries.into_iter().map(|entry| entry.member).collect()
}

/// Encodes all members of a set as an [inline set](crate::collection::ValueKind::InlineSet).
/// Returns `None` if they exceed the limits of a get, or if one of them is not UTF-8.
pub fn encode_inline_set(members: &[Bytes]) -> Option<Bytes> {
    let bytes: usize = members.iter().map(Bytes::len).sum();
    if members.len() > MAX_INLINE_MEMBERS || bytes > MAX_INLINE_BYTES {
        return None;
    }
    let texts = members.iter().map(|member| str::from_utf8(member).ok());
    let mut texts: Vec<&str> = texts.collect::<Option<_>>()?;
    texts.sort_unstable();
    serde_json::to_vec(&texts).ok().map(Bytes::from)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_set_is_sorted_text_within_the_limits() {
        let members = ["b", "\"", "a"].map(Bytes::from);
        assert_eq!(encode_inline_set(&members).unwrap(), r#"["\"","a","b"]"#);
        assert_eq!(encode_inline_set(&[Bytes::from_static(b"\xff")]), None);
        for (excess, fits) in [(0, true), (1, false)] {
            let many = vec![Bytes::new(); MAX_INLINE_MEMBERS + excess];
            let large = [Bytes::from(vec![b'x'; MAX_INLINE_BYTES + excess])];
            assert_eq!(encode_inline_set(&many).is_some(), fits);
            assert_eq!(encode_inline_set(&large).is_some(), fits);
        }
    }
}
