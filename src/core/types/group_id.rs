//! The identity of a Raft group, and where its rows are stored.
//!
//! Each shard of a strong keyspace is one Raft group. A group has five kinds of rows: user rows, the
//! elements of collections, client sessions, the change feed, and its own state, such as the
//! applied position. The state machine and snapshots distinguish them by [`Row::keyspace`], which
//! is the group's keyspace, [`KeyspaceId::ELEMENTS`], [`KeyspaceId::SESSIONS`],
//! [`KeyspaceId::FEED`] or [`KeyspaceId::GROUP`].
//!
//! In the store, all five kinds are in the group's keyspace, in separate partitions. Dropping the
//! keyspace from the store therefore removes every row of its groups.

use std::fmt;
use std::str::FromStr;

use super::{KeyspaceId, KeyspacePartition, PartitionId, Row};

/// The maximum number of shards of a strong keyspace.
pub const MAX_SHARDS: u32 = 1024;

/// The store partition that holds the sessions of shard 0. No ring partition has such a high
/// number.
const FIRST_SESSIONS_PARTITION: u16 = 0x8000;

/// The store partition that holds the change feed of shard 0.
const FIRST_FEED_PARTITION: u16 = 0x9000;

/// The store partition that holds the install marker of shard 0.
const FIRST_MARKER_PARTITION: u16 = 0xa000;

/// The store partition that holds the collection elements of shard 0.
const FIRST_ELEMENTS_PARTITION: u16 = 0xb000;

/// The store partition that holds the state rows of shard 0.
const FIRST_STATE_PARTITION: u16 = 0xc000;

/// Identifies a Raft group: one shard of a strong keyspace, or the system group.
///
/// Keyspace IDs are never reused, so group IDs are not either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupId {
    /// The keyspace that the group replicates.
    pub keyspace: KeyspaceId,
    /// The shard number, below [`MAX_SHARDS`]. The shards are the partitions of a strong keyspace:
    /// they divide the token space into equal ranges, independently of the ring's partitions.
    pub shard: PartitionId,
}

impl GroupId {
    /// The system group, the Raft group that stores cluster metadata such as membership, the ring
    /// and keyspace definitions.
    pub const SYSTEM: GroupId = GroupId::new(KeyspaceId::GROUP, PartitionId(0));

    /// Returns the ID of the group that replicates a shard of a strong keyspace.
    pub const fn new(keyspace: KeyspaceId, shard: PartitionId) -> GroupId {
        GroupId { keyspace, shard }
    }

    /// Returns the ID of a shard of keyspace 1, the first keyspace that a test creates.
    #[cfg(any(test, feature = "testing"))]
    pub const fn for_test(shard: u16) -> GroupId {
        GroupId::new(KeyspaceId(1), PartitionId(shard))
    }

    /// Encodes the ID for the WAL and for peer messages.
    pub fn to_bits(self) -> u64 {
        u64::from(self.keyspace.0) << 16 | u64::from(self.shard.0)
    }

    /// Decodes the result of [`GroupId::to_bits`]. Returns `None` if a field is out of range.
    pub fn from_bits(bits: u64) -> Option<GroupId> {
        let keyspace = KeyspaceId(u32::try_from(bits >> 16).ok()?);
        let shard = bits as u16;
        (u32::from(shard) < MAX_SHARDS).then_some(GroupId::new(keyspace, PartitionId(shard)))
    }

    /// Returns where the group's user rows are stored.
    pub fn data_location(self) -> KeyspacePartition {
        (self.keyspace, self.shard)
    }

    /// Returns where the elements of the group's collections are stored.
    pub fn elements_location(self) -> KeyspacePartition {
        (self.keyspace, PartitionId(FIRST_ELEMENTS_PARTITION + self.shard.0))
    }

    /// Returns where the group's client sessions are stored.
    pub fn sessions_location(self) -> KeyspacePartition {
        (self.keyspace, PartitionId(FIRST_SESSIONS_PARTITION + self.shard.0))
    }

    /// Returns where the group's change feed is stored.
    pub fn feed_location(self) -> KeyspacePartition {
        (self.keyspace, PartitionId(FIRST_FEED_PARTITION + self.shard.0))
    }

    /// Returns whether `location` holds the change feed of a group, or the journal of a quorum
    /// keyspace.
    pub fn is_feed_location(location: KeyspacePartition) -> bool {
        (FIRST_FEED_PARTITION..FIRST_MARKER_PARTITION).contains(&location.1.0)
    }

    /// Returns where the group's own state, such as its applied position, is stored.
    pub fn state_location(self) -> KeyspacePartition {
        (self.keyspace, PartitionId(FIRST_STATE_PARTITION + self.shard.0))
    }

    /// Returns where a replica records that it is installing a snapshot. The marker is apart from
    /// the group's rows, because a snapshot replaces all of those.
    pub fn marker_location(self) -> KeyspacePartition {
        (self.keyspace, PartitionId(FIRST_MARKER_PARTITION + self.shard.0))
    }

    /// Returns where the group's rows whose [`Row::keyspace`] is `keyspace` are stored.
    pub fn location_of(self, keyspace: KeyspaceId) -> KeyspacePartition {
        match keyspace {
            KeyspaceId::GROUP => self.state_location(),
            KeyspaceId::SESSIONS => self.sessions_location(),
            KeyspaceId::FEED => self.feed_location(),
            KeyspaceId::ELEMENTS => self.elements_location(),
            _ => self.data_location(),
        }
    }

    /// Converts a row of the state machine or of a snapshot to the form that the WAL stores.
    pub fn to_stored_row(self, row: Row) -> (PartitionId, Row) {
        let (keyspace, partition) = self.location_of(row.keyspace);
        (partition, Row { keyspace, ..row })
    }

    /// Returns the group that owns the rows at `location`, which must be in a strong keyspace or
    /// belong to the system group.
    pub fn from_location((keyspace, partition): KeyspacePartition) -> GroupId {
        GroupId::new(keyspace, PartitionId(partition.0 % MAX_SHARDS as u16))
    }
}

/// Formats the ID as `system`, or as the keyspace ID and the shard, such as `7/3`. Messages for
/// users should show the keyspace's name instead.
impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            GroupId::SYSTEM => f.write_str("system"),
            GroupId { keyspace, shard } => write!(f, "{}/{}", keyspace.0, shard.0),
        }
    }
}

/// The error from parsing a malformed [`GroupId`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid Raft group ID {0:?}; expected \"system\", or a keyspace ID and a shard, as in 7/3"
)]
pub struct ParseGroupIdError(String);

impl FromStr for GroupId {
    type Err = ParseGroupIdError;

    fn from_str(text: &str) -> Result<GroupId, ParseGroupIdError> {
        if text == "system" {
            return Ok(GroupId::SYSTEM);
        }
        let parsed = text.split_once('/').and_then(|(keyspace, shard)| {
            let shard = shard.parse().ok().filter(|shard| u32::from(*shard) < MAX_SHARDS)?;
            Some(GroupId::new(KeyspaceId(keyspace.parse().ok()?), PartitionId(shard)))
        });
        parsed.ok_or_else(|| ParseGroupIdError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const LAST_SHARD: u16 = MAX_SHARDS as u16 - 1;

    #[test]
    fn id_round_trips_through_bits_and_text() {
        for group in [GroupId::SYSTEM, GroupId::for_test(0), GroupId::for_test(LAST_SHARD)] {
            assert_eq!(GroupId::from_bits(group.to_bits()), Some(group));
            assert_eq!(group.to_string().parse(), Ok(group));
        }
    }

    #[test]
    fn id_out_of_range_is_rejected() {
        assert_eq!(GroupId::from_bits(u64::from(MAX_SHARDS)), None);
        assert_eq!(GroupId::from_bits(1 << 48), None);
        for text in ["", "3", "1/1024", "orders/3"] {
            assert!(text.parse::<GroupId>().is_err(), "{text}");
        }
    }

    /// After data loss, groups are found by probing these partitions in every keyspace.
    #[test]
    fn reserved_partitions_are_above_all_ring_partitions() {
        let group = GroupId::for_test(0);
        let reserved = [group.sessions_location(), group.marker_location(), group.state_location()];
        let optional = [group.feed_location(), group.elements_location()];
        for (_, partition) in reserved.into_iter().chain(optional) {
            assert!(u32::from(partition.0) >= crate::ring::MAX_PARTITIONS, "{partition:?}");
        }
    }

    #[test]
    fn each_location_belongs_to_one_group() {
        let mut seen = BTreeSet::new();
        for group in (0..=LAST_SHARD).map(GroupId::for_test).chain([GroupId::SYSTEM]) {
            let rows = [group.data_location(), group.sessions_location(), group.state_location()];
            let more = [group.marker_location(), group.feed_location(), group.elements_location()];
            for location in rows.into_iter().chain(more) {
                assert!(seen.insert(location), "{location:?}");
                assert_eq!(GroupId::from_location(location), group);
            }
        }
    }
}
