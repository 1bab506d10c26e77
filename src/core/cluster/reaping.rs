//! Garbage collection (reaping) of tombstones and expired values.
//!
//! A tombstone must be kept as long as an older write may still arrive. A partition's *reap floor*
//! is a timestamp up to which all owners have the same rows, and at or below which no new write is
//! accepted. Tombstones at or below the floor, and values that had expired by then, are treated as
//! absent on every owner, and their space is reclaimed in the background.
//! `docs/internals/consistency.md` has the proof.
//!
//! A floor is established in three steps:
//!
//! 1. Each owner durably promises to accept no new write or hint at or below a timestamp called its
//!    *reap fence* ([`write_cutoff_timestamp_at`]). The fence trails the clock by `--reap-after`,
//!    so it is older than any in-flight request and any stored hint.
//! 2. Each owner completes an anti-entropy round with each other owner. A round that started after
//!    both had made their promises proves that the first has the other's rows up to the lower of
//!    their two fences ([`SyncMark`]).
//! 3. Once all owners have reported such a result for all of their pairs, the system group raises
//!    the floor in a new ring epoch.
//!
//! From then on, a row at or below the floor is accepted only from a node that read the row in that
//! epoch or later ([`ReapFloor::may_resurrect_key`]).
//!
//! Every owner's fence is at least as high as the floor, unless its disk was rolled back. Until a
//! node has ruled that out, each request to it or from it compares its fence with the floor that
//! the other node knows ([`UnverifiedSender`]).
//!
//! A floor shows that the owners have received the *deletes* up to it. It does not show that a row
//! which an owner lacks was deleted, because version 0.1.0 has restored rows below the floor.
//!
//! Invariants of the system group's [`ReapState`]:
//!
//! * A floor never decreases. It rises only when every owner, in its current incarnation, has
//!   reported rounds that started after the partition's last move completed.
//! * Any change of a partition's owners, and any loss of rows on an owner, invalidates earlier
//!   reports.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::plant;
use crate::types::{Epoch, KeyspaceId, NodeId, PartitionId, ReplicaPair, RowData, Timestamp};

/// The [reap fence](self) advances in this many steps per `--reap-after` period. It moves in steps
/// because each new value has to be persisted.
pub const FENCE_STEPS: u32 = 16;

/// A partition's [reap floor](self).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReapFloor {
    /// The highest timestamp at which tombstones may be reaped. Zero if nothing may be reaped yet.
    pub at: Timestamp,
    /// The ring epoch in which this floor was set.
    pub epoch: Epoch,
}

impl ReapFloor {
    /// Returns whether a key's stored value or tombstone can be purged.
    ///
    /// The record's timestamp must be at or below the reap floor. If the record is a value, it must
    /// also have expired by the floor's timestamp, so that no node's clock can still consider it
    /// live. The same applies to its expiry version, because an owner that has missed a shortened
    /// TTL would bring the value back.
    pub fn can_purge_record(&self, record: &RowData) -> bool {
        let had_expired = record.is_expired(self.at.wall_ms());
        let changed_at = record.latest_timestamp();
        plant!(ReapIgnoresExpiryVersion, let changed_at = record.version.timestamp);
        changed_at <= self.at && (record.value.is_none() || had_expired)
    }

    /// Returns whether the record's timestamp is at or below this reap floor.
    pub fn is_at_or_above_record(&self, record: &RowData) -> bool {
        record.version.timestamp <= self.at
    }

    /// Returns whether storing `record` could resurrect a deleted key.
    ///
    /// `epoch` is the ring epoch in which the sender read or wrote the record. If that was before
    /// this reap floor was set, and the record is at or below the floor, then the tombstone that
    /// superseded the record may already have been purged. A later expiry version makes no
    /// difference, because the tombstone superseded that too.
    pub fn may_resurrect_key(&self, record: &RowData, epoch: Epoch) -> bool {
        plant!(ExpireBypassesFloor if record.has_expiry_version(), return false);
        self.is_at_or_above_record(record) && epoch < self.epoch
    }

    /// Returns whether `sender` may have used rows whose deletion this floor covers, because it had
    /// neither raised its fence to the floor nor checked its rows against it.
    pub fn is_missed_by(&self, sender: UnverifiedSender) -> bool {
        sender.fence < self.at && sender.epoch < self.epoch
    }
}

/// The sender of a request, if it has not yet verified that its data directory was not rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnverifiedSender {
    /// The sender's reap fence, which is still the one that it found on its disk.
    pub fence: Timestamp,
    /// The ring epoch with whose floors the sender checks the replicas from which it gets rows. For
    /// a write, this is the epoch in which it got the row, even if it retries with a newer ring.
    pub epoch: Epoch,
}

/// Returns the node's [reap fence](self) for the wall-clock time `wall_ms`.
///
/// The fence is `wall_ms` minus `reap_after`, rounded down to a multiple of one sixteenth of
/// `reap_after`. If reaping is disabled, the fence is zero, which is below the timestamp of every
/// write.
pub fn write_cutoff_timestamp_at(wall_ms: u64, reap_after: Duration) -> Timestamp {
    let after_ms = u64::try_from(reap_after.as_millis()).unwrap_or(u64::MAX);
    let step_ms = after_ms / u64::from(FENCE_STEPS);
    match wall_ms.saturating_sub(after_ms).checked_div(step_ms) {
        Some(steps) => Timestamp::from_wall_ms(steps * step_ms),
        None => Timestamp::default(),
    }
}

/// The smallest advance of the reap fence that counts as a jump of the clock.
const MIN_FENCE_JUMP: Duration = Duration::from_secs(600);

/// Returns the next reap fence, given the `current` one and the time since that was last raised or
/// the node started.
///
/// The fence normally follows `wall_ms`. After a jump, it advances at only twice the speed of the
/// monotonic clock, because the node cannot distinguish a long downtime from clocks that are all
/// far ahead, and a fence in the future would permanently reject writes. Clocks that are corrected
/// within `reap_after` therefore do no harm, once the node has a fence.
pub fn next_fence(
    current: Timestamp,
    elapsed: Duration,
    wall_ms: u64,
    reap_after: Duration,
) -> Timestamp {
    let target = write_cutoff_timestamp_at(wall_ms, reap_after);
    let advance = Duration::from_millis(target.wall_ms().saturating_sub(current.wall_ms()));
    let is_jump = advance > MIN_FENCE_JUMP.max(reap_after / FENCE_STEPS * 2);
    if !is_jump {
        return target;
    }
    if current == Timestamp::default() {
        // There is no earlier fence to compare the clock with. Wait for one step, so that a brief
        // start with a wrong clock does not set the first fence.
        return if elapsed >= reap_after / FENCE_STEPS { target } else { current };
    }
    let lead_ms = u64::try_from(reap_after.saturating_add(elapsed * 2).as_millis());
    let limit_ms = current.wall_ms().saturating_add(lead_ms.unwrap_or(u64::MAX));
    write_cutoff_timestamp_at(limit_ms.min(wall_ms), reap_after)
}

/// The result of an anti-entropy round: the timestamp up to which the replicas are known to have
/// the same rows, and the ring epoch in which the round started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncMark {
    /// Rows with timestamps up to and including this one are in sync.
    pub at: Timestamp,
    /// The ring epoch in which the anti-entropy round started.
    pub epoch: Epoch,
}

impl SyncMark {
    /// Returns the lower timestamp and the lower epoch of the two marks.
    fn fieldwise_min(self, other: SyncMark) -> SyncMark {
        SyncMark { at: self.at.min(other.at), epoch: self.epoch.min(other.epoch) }
    }
}

/// Returns, for each of `partitions`, the timestamp up to which this node can report having the
/// rows of the other owners.
///
/// `pairs` lists all other owners, and `marks` holds the result of the last complete round with
/// each. `local` is this node's own mark, which no result may exceed. A partition is omitted if any
/// of its pairs has no entry in `marks`.
pub fn partition_sync_marks(
    marks: &BTreeMap<ReplicaPair, SyncMark>,
    partitions: impl IntoIterator<Item = PartitionId>,
    pairs: impl IntoIterator<Item = ReplicaPair>,
    local: SyncMark,
) -> BTreeMap<PartitionId, SyncMark> {
    let mut result: BTreeMap<PartitionId, SyncMark> =
        partitions.into_iter().map(|item| (item, local)).collect();
    for pair in pairs {
        match (result.get_mut(&pair.partition), marks.get(&pair)) {
            (Some(entry), Some(with_peer)) => *entry = entry.fieldwise_min(*with_peer),
            _ => drop(result.remove(&pair.partition)),
        }
    }
    result
}

/// The cluster-wide state of tombstone reaping. For each partition, it holds the [`ReapFloor`], and
/// how far each owner has reported being in sync with the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReapState {
    partitions: BTreeMap<PartitionId, PartitionReapState>,
    /// An owner's sync report is ignored if its anti-entropy round started before this ring
    /// epoch. Applies to all partitions.
    pub(crate) since: Epoch,
    /// The ring epoch in which each quorum keyspace was created. Keyspaces that are older than the
    /// first reap floor have no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    creation_epochs: BTreeMap<KeyspaceId, Epoch>,
}

/// The state of tombstone reaping for one partition: its [`ReapFloor`], and how far each owner has
/// reported being in sync with the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PartitionReapState {
    floor: ReapFloor,
    /// An owner's sync report is ignored if its anti-entropy round started before this ring
    /// epoch. Applies to this partition only.
    since: Epoch,
    /// The highest timestamp that each owner has reported as in sync.
    reported: BTreeMap<NodeId, Timestamp>,
}

impl ReapState {
    /// Returns each partition's reap floor. Partitions whose floor is still zero are omitted.
    pub fn floors(&self) -> impl Iterator<Item = (PartitionId, ReapFloor)> + '_ {
        let floors = self.partitions.iter().map(|(partition, entry)| (*partition, entry.floor));
        floors.filter(|(_, floor)| floor.at > Timestamp::default())
    }

    /// Returns a partition's reap floor, which is zero if none has been committed yet.
    pub fn partition_reap_floor(&self, partition: PartitionId) -> ReapFloor {
        self.partitions.get(&partition).map(|entry| entry.floor).unwrap_or_default()
    }

    /// Returns whether `floor` was committed before `keyspace` was created.
    ///
    /// A new keyspace gets its owners without a transfer, even if they are down. Their reap fences
    /// may therefore be below such a floor.
    pub fn floor_predates_keyspace(&self, floor: ReapFloor, keyspace: KeyspaceId) -> bool {
        self.creation_epochs.get(&keyspace).is_some_and(|created| floor.epoch <= *created)
    }

    /// Records that a quorum keyspace was created in ring epoch `epoch`.
    pub(crate) fn add_keyspace(&mut self, keyspace: KeyspaceId, epoch: Epoch) {
        if self.floors().next().is_some() {
            self.creation_epochs.insert(keyspace, epoch);
        }
    }

    /// Discards the creation epoch of a dropped keyspace.
    pub(crate) fn remove_keyspace(&mut self, keyspace: KeyspaceId) {
        self.creation_epochs.remove(&keyspace);
    }

    /// Records the timestamp up to which the owner `node` is in sync with the partition's other
    /// owners.
    ///
    /// Once all owners have reported a timestamp above the partition's reap floor, the floor rises
    /// to the lowest reported timestamp. The new floor takes effect in ring epoch `next_epoch`.
    /// Returns whether the floor rose.
    pub(crate) fn record_sync_mark(
        &mut self,
        partition: PartitionId,
        owners: &BTreeSet<NodeId>,
        node: NodeId,
        mark: SyncMark,
        next_epoch: Epoch,
    ) -> bool {
        let entry = self.partitions.entry(partition).or_default();
        if mark.epoch < entry.since.max(self.since) || !owners.contains(&node) {
            return false;
        }
        let reported = entry.reported.entry(node).or_default();
        *reported = mark.at.max(*reported);
        // `None` is less than any `Some`, so the minimum is `None` until every owner has reported.
        let min_reported =
            owners.iter().map(|owner| entry.reported.get(owner).copied()).min().flatten();
        match min_reported.filter(|at| *at > entry.floor.at) {
            Some(at) => entry.floor = ReapFloor { at, epoch: next_epoch },
            None => return false,
        }
        true
    }

    /// Discards the sync reports that the owners of `partitions` have made so far. Later reports
    /// are ignored too if their anti-entropy round started before ring epoch `epoch`.
    pub(crate) fn discard_sync_reports(
        &mut self,
        partitions: &BTreeSet<PartitionId>,
        epoch: Epoch,
    ) {
        for partition in partitions {
            let entry = self.partitions.entry(*partition).or_default();
            entry.reported.clear();
            entry.since = epoch;
        }
    }

    /// Discards the sync reports of `node`, so that no floor of its partitions rises before it
    /// reports again.
    pub(crate) fn discard_sync_reports_of(&mut self, node: NodeId) {
        for entry in self.partitions.values_mut() {
            entry.reported.remove(&node);
        }
    }

    /// Discards the sync reports of every partition. Later reports are ignored
    /// too if their anti-entropy round started before ring epoch `epoch`.
    pub(crate) fn discard_all_sync_reports(&mut self, epoch: Epoch) {
        self.since = epoch;
        self.partitions.values_mut().for_each(|entry| entry.reported.clear());
    }
}
