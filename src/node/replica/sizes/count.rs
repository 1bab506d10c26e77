//! Counts the rows of one partition, and predicts when time alone will make that count outdated.

use std::collections::BTreeMap;

use coterie_core::codec::codec_structs;
use coterie_core::types::{
    GroupId, Key, KeyspacePartition, MergeStrategy, ROW_OVERHEAD_BYTES, RowData, cost_bytes,
};
use coterie_core::version::dvv::CrdtRow;

use crate::replica::wide_tags::{TagSize, TagSketch};

/// A count is outdated once one in this many of its bytes has changed or expired.
pub(super) const RECOUNT_DIVISOR: u64 = 8;

/// Remaining TTLs that agree in this many leading bits share a bucket.
const TTL_BUCKET_BITS: u32 = 5;

/// The number of live keys, the total size of those keys with their values and elements, and the
/// number of tombstones and expired values that have not been removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataSize {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) tombstones: u64,
}

impl DataSize {
    /// Returns the bytes that count toward a [quota](coterie_core::load::quota).
    pub(super) fn usage(self) -> u64 {
        self.bytes + self.keys * ROW_OVERHEAD_BYTES as u64
    }
}

/// The result of scanning a partition. Times are Unix times.
#[derive(Clone, Debug, Default)]
pub(super) struct PartitionCount {
    pub(super) size: DataSize,
    /// The size of the tombstones and expired values.
    pub(super) dead_bytes: u64,
    /// A reap floor above this time removes all of the tombstones and expired values.
    pub(super) reaped_at_ms: u64,
    /// When the first of the live values expires.
    pub(super) first_expiry_ms: Option<u64>,
    /// When so many values will have expired that the count is outdated.
    pub(super) outdated_at_ms: Option<u64>,
    pub(super) wide_tag: Option<TagSize>,
}

codec_structs! {
    DataSize { keys, bytes, tombstones }
    PartitionCount { size, dead_bytes, reaped_at_ms, first_expiry_ms, outdated_at_ms, wide_tag }
}

/// A scan of a partition that is in progress.
#[derive(Clone)]
pub(super) struct PartitionScan {
    pub(super) location: KeyspacePartition,
    /// The last key that was counted.
    pub(super) after: Option<Key>,
    pub(super) count: PartitionCount,
    /// The size of the partition's changes between the starts of the previous scan and this one.
    pub(super) changed_bytes: u64,
    tags: TagSketch,
    started_at_ms: u64,
    /// A histogram of the live values by their TTL at the start of the scan.
    expiring: BTreeMap<u64, ExpiringValues>,
}

#[derive(Clone, Copy, Default)]
struct ExpiringValues {
    bytes: u64,
    last_expiry_ms: u64,
}

impl PartitionScan {
    pub(super) fn new(location: KeyspacePartition, now_ms: u64) -> PartitionScan {
        PartitionScan {
            location,
            after: None,
            count: PartitionCount::default(),
            changed_bytes: 0,
            tags: TagSketch::default(),
            started_at_ms: now_ms,
            expiring: BTreeMap::new(),
        }
    }

    pub(super) fn add_row(&mut self, key: &Key, record: &RowData, now_ms: u64) {
        if !holds_elements(self.location) {
            self.tags.add_row(key);
        }
        let count = &mut self.count;
        let bytes = cost_bytes(key, record) as u64;
        let expiry_ms = record.expires_at.map(|expiry| expiry.0);
        if !has_live_value(record, self.location.0.merge_strategy(), now_ms) {
            count.size.tombstones += 1;
            count.dead_bytes += bytes;
            let reaped_at_ms = record.latest_timestamp().wall_ms().max(expiry_ms.unwrap_or(0));
            count.reaped_at_ms = count.reaped_at_ms.max(reaped_at_ms);
            return;
        }
        count.size.keys += 1;
        count.size.bytes += (key.0.len() + record.value_len()) as u64;
        if let Some(expiry_ms) = expiry_ms {
            count.first_expiry_ms = Some(count.first_expiry_ms.unwrap_or(u64::MAX).min(expiry_ms));
            let ttl_ms = expiry_ms.saturating_sub(self.started_at_ms);
            let low_bits = (u64::BITS - ttl_ms.leading_zeros()).saturating_sub(TTL_BUCKET_BITS);
            let bucket = self.expiring.entry((ttl_ms >> low_bits) << low_bits).or_default();
            bucket.bytes += bytes;
            bucket.last_expiry_ms = bucket.last_expiry_ms.max(expiry_ms);
        }
    }

    pub(super) fn finish(self) -> PartitionCount {
        let mut count = self.count;
        count.wide_tag = self.tags.into_wide_tag();
        let mut expired_bytes = 0;
        for bucket in self.expiring.values() {
            expired_bytes += bucket.bytes;
            if expired_bytes * RECOUNT_DIVISOR >= count.size.usage() {
                count.outdated_at_ms = Some(bucket.last_expiry_ms);
                break;
            }
        }
        count
    }
}

/// Returns whether `location` holds the collection elements of a shard.
pub(super) fn holds_elements(location: KeyspacePartition) -> bool {
    GroupId::from_location(location).elements_location() == location
}

fn has_live_value(record: &RowData, merge: MergeStrategy, now_ms: u64) -> bool {
    let has_value = || match merge.is_crdt() {
        true => CrdtRow::from_record(record).is_ok_and(|row| !row.is_empty()),
        false => record.value.is_some(),
    };
    !record.is_expired(now_ms) && has_value()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::types::{Expiry, KeyspaceId, PartitionId, Version};

    use super::*;

    #[test]
    fn count_is_outdated_when_an_eighth_has_expired() {
        let count = |expiring: u64| {
            let mut scan = PartitionScan::new((KeyspaceId::DEFAULT, PartitionId(0)), 0);
            for number in 1..=80 {
                let expiry = (number <= expiring).then_some(Expiry(number * 1000));
                let record = RowData::new(Version::NONE, Some(Bytes::new())).with_expiry(expiry);
                scan.add_row(&Key::from("k"), &record, 0);
            }
            let count = scan.finish();
            (count.first_expiry_ms, count.outdated_at_ms)
        };
        assert_eq!(count(0), (None, None));
        assert_eq!(count(9), (Some(1000), None));
        assert_eq!(count(80), (Some(1000), Some(10_000)));
    }
}
