//! The rolling digest of a Raft group's values, collection elements, client sessions and access state.
//!
//! A [`StateDigest`] is the sum of one hash per row, so it does not depend on the order of the rows
//! and a write updates it in constant time: the state machine subtracts the row that it read, and
//! adds the row that it writes. Tombstones are excluded, because each replica removes them at a
//! different time.
//!
//! If the storage engine loses a row, the state machine never reads that row again and so never
//! subtracts it. The difference between the digest and the stored rows therefore persists, even
//! after the key has been overwritten, until [verification](super::verification) finds it.
//!
//! The elements of collections are included. Their garbage markers are not, because the state
//! machine writes a marker without reading it first.
//!
//! Digests are stored, so the hash function is part of the storage format.

use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub, SubAssign};

use crate::codec::codec_structs;
use crate::collection::ValueKind;
use crate::collection::header::CollectionId;
use crate::shard::stored::StoredValue;
use crate::types::digest::murmur3_64;
use crate::types::{Key, KeyspaceId, ROW_OVERHEAD_BYTES, Revision, RowData};

/// The digest of a set of rows, or the difference between two such digests. Arithmetic wraps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateDigest {
    /// The sum of the rows' hashes.
    pub hash: u64,
    /// The number of rows.
    pub rows: u64,
    /// The number of those rows that are the values of user keys.
    pub keys: u64,
    /// The number of those values that have an expiry time.
    pub expiring: u64,
    /// The [usage](crate::load::quota) of the user keys and the elements among the rows.
    pub bytes: u64,
}

codec_structs! { StateDigest { hash, rows, keys, expiring, bytes } }

/// Returns how much a row with a value of `value_bytes` counts toward a quota.
pub(super) fn row_usage_bytes(key: &Key, value_bytes: usize) -> u64 {
    (key.as_bytes().len() + value_bytes + ROW_OVERHEAD_BYTES) as u64
}

impl StateDigest {
    /// The digest of a replica whose stored digest was lost. It matches no set of rows. Its number
    /// of expiring values is unknown, so it starts too high to be counted down to zero.
    pub const LOST: StateDigest =
        StateDigest { hash: 0x9e37_79b9_7f4a_7c15, rows: 0, keys: 0, expiring: 1 << 63, bytes: 0 };

    /// Returns the digest of the value of a user key, which is empty for a tombstone.
    pub fn of_value(key: &Key, stored: &StoredValue) -> StateDigest {
        let Some(value) = &stored.value else { return StateDigest::default() };
        // Values can be large, so they are reduced with CRC32C, which processors accelerate.
        let digest = StateDigest::of_fields([
            murmur3_64(key.as_bytes()),
            stored.created.0,
            stored.modified.0,
            stored.expires_at.map_or(0, |expiry| expiry.0.wrapping_add(1)),
            u64::from(stored.kind == ValueKind::Collection) << 63
                | (value.len() as u64) << 33
                | u64::from(stored.kind == ValueKind::InlineSet) << 32
                | u64::from(crc32c::crc32c(value)),
        ]);
        let bytes = row_usage_bytes(key, value.len());
        StateDigest { keys: 1, expiring: u64::from(stored.expires_at.is_some()), bytes, ..digest }
    }

    /// Returns the digest of a value in `keyspace`, which may be internal.
    pub(super) fn of_value_in(keyspace: KeyspaceId, key: &Key, stored: &StoredValue) -> Self {
        if keyspace == KeyspaceId::ELEMENTS && CollectionId::of_garbage_key(key).is_some() {
            return StateDigest::default();
        }
        let digest = StateDigest::of_value(key, stored);
        if !keyspace.is_internal() {
            return digest;
        }
        let bytes = if keyspace == KeyspaceId::ELEMENTS { digest.bytes } else { 0 };
        StateDigest { keys: 0, expiring: 0, bytes, ..digest }
    }

    /// Returns the digest of the value in a record. It is empty for a tombstone, and for a record
    /// that the state machine cannot have written, which thus counts as missing.
    pub fn of_record(keyspace: KeyspaceId, key: &Key, record: &RowData) -> StateDigest {
        let stored = StoredValue::from_record(record);
        stored.map(|stored| StateDigest::of_value_in(keyspace, key, &stored)).unwrap_or_default()
    }

    /// Returns the digest of a client session. Every change to a session advances `last_used`, so
    /// the cached replies need not be hashed.
    pub(super) fn of_session(client: u64, user: u64, last_used: Revision) -> StateDigest {
        StateDigest::of_fields([client, user, last_used.0])
    }

    pub(super) fn of_fields<const N: usize>(fields: [u64; N]) -> StateDigest {
        let hash = murmur3_64(fields.map(u64::to_le_bytes).as_flattened());
        StateDigest { hash, rows: 1, ..StateDigest::default() }
    }
}

impl Add for StateDigest {
    type Output = StateDigest;

    fn add(self, other: StateDigest) -> StateDigest {
        let hash = self.hash.wrapping_add(other.hash);
        let rows = self.rows.wrapping_add(other.rows);
        let keys = self.keys.wrapping_add(other.keys);
        let expiring = self.expiring.wrapping_add(other.expiring);
        StateDigest { hash, rows, keys, expiring, bytes: self.bytes.wrapping_add(other.bytes) }
    }
}

impl Sub for StateDigest {
    type Output = StateDigest;

    fn sub(self, other: StateDigest) -> StateDigest {
        let hash = self.hash.wrapping_sub(other.hash);
        let rows = self.rows.wrapping_sub(other.rows);
        let keys = self.keys.wrapping_sub(other.keys);
        let expiring = self.expiring.wrapping_sub(other.expiring);
        StateDigest { hash, rows, keys, expiring, bytes: self.bytes.wrapping_sub(other.bytes) }
    }
}

impl AddAssign for StateDigest {
    fn add_assign(&mut self, other: StateDigest) {
        *self = *self + other;
    }
}

impl SubAssign for StateDigest {
    fn sub_assign(&mut self, other: StateDigest) {
        *self = *self - other;
    }
}

impl Sum for StateDigest {
    fn sum<I: Iterator<Item = StateDigest>>(digests: I) -> StateDigest {
        digests.fold(StateDigest::default(), Add::add)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::Expiry;

    #[test]
    fn digest_covers_every_field_of_a_value() {
        let key = Key::from("key");
        let value = StoredValue {
            created: Revision(1),
            modified: Revision(3),
            value: Some(Bytes::from_static(b"value")),
            ..StoredValue::default()
        };
        let digest = StateDigest::of_value(&key, &value);
        assert_eq!(StateDigest::of_record(KeyspaceId(1), &key, &value.to_record()), digest);
        assert_ne!(StateDigest::of_value(&Key::from("other"), &value), digest);
        for other in [
            StoredValue { created: Revision(2), ..value.clone() },
            StoredValue { modified: Revision(2), ..value.clone() },
            StoredValue { value: Some(Bytes::from_static(b"valuf")), ..value.clone() },
            StoredValue { kind: ValueKind::InlineSet, ..value.clone() },
            StoredValue { kind: ValueKind::Collection, ..value.clone() },
            StoredValue { expires_at: Some(Expiry(0)), ..value.clone() },
        ] {
            assert_ne!(StateDigest::of_value(&key, &other), digest, "{other:?}");
        }
        let tombstone = StoredValue { value: None, ..value };
        assert_eq!(StateDigest::of_value(&key, &tombstone), StateDigest::default());
    }

    #[test]
    fn digest_counts_the_user_values_that_expire() {
        let key = Key::from("key");
        let permanent = StoredValue { value: Some(Bytes::new()), ..StoredValue::default() };
        let expiring = StoredValue { expires_at: Some(Expiry(5)), ..permanent.clone() };
        let expired = StoredValue { value: None, ..expiring.clone() };
        let digests = [&permanent, &expiring, &expired].map(|it| StateDigest::of_value(&key, it));
        assert_eq!(digests.map(|digest| digest.expiring), [0, 1, 0]);
        let sum: StateDigest = digests.into_iter().sum();
        assert_eq!([sum.expiring, (sum - digests[1]).expiring], [1, 0]);
    }
}
