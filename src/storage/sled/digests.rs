//! Digests of the partitions, which reveal rows that sled has lost or reverted.
//!
//! A partition's digest is the XOR of the hashes of its rows. The checkpoint marker stores all
//! digests outside sled. After a crash, sled also has some prefix of the later writes. Each group
//! of writes is therefore preceded, in sled's own log, by an *intent*: the list of digests that the
//! partition will pass through. A partition is intact if it has the digest in the marker, or one in
//! an intent that is newer than the marker. A newer drop makes the digest in the marker 0.

use std::collections::BTreeMap;

use ::sled::Tree;
use bytes::Buf;
use coterie_core::types::{KeyspaceId, KeyspacePartition, Lsn, PartitionId};

use super::generations::Generations;
use crate::engine::EngineError;
use crate::engine::guard::ErrorContext;
use crate::engine::markers::{Checkpoint, DropScope};

/// The tree that holds the latest intent of each partition.
pub(super) const INTENTS_TREE: &str = "intents";

/// The maximum number of writes that one intent covers, which bounds its size.
pub(super) const MAX_INTENT_ROWS: usize = 256;

/// The digests that a partition can have while a group of writes is in progress.
pub(super) struct Intent {
    pub(super) location: KeyspacePartition,
    /// The number of the last checkpoint that started before the writes.
    pub(super) checkpoint: u64,
    pub(super) digests: Vec<u64>,
}

impl Intent {
    pub(super) fn decode(mut key: &[u8], mut value: &[u8]) -> Option<Intent> {
        let location = (KeyspaceId(key.try_get_u32().ok()?), PartitionId(key.try_get_u16().ok()?));
        let checkpoint = value.try_get_u64().ok()?;
        let digests = value.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
        Some(Intent { location, checkpoint, digests })
    }
}

fn intent_key((keyspace, partition): KeyspacePartition) -> Vec<u8> {
    [&keyspace.0.to_be_bytes()[..], &partition.0.to_be_bytes()].concat()
}

/// The state of a partition that has rows or an intent.
#[derive(Clone, Copy, Default)]
pub(super) struct PartitionState {
    pub(super) digest: u64,
    /// The [`Intent::checkpoint`] of the partition's intent.
    pub(super) changed_after: u64,
}

/// The current digests. No checkpoint may start between an intent and the last of its writes.
pub(super) struct Digests {
    pub(super) intents: Tree,
    /// The number of the last checkpoint that has started.
    pub(super) checkpoint: u64,
    pub(super) partitions: BTreeMap<KeyspacePartition, PartitionState>,
}

impl Digests {
    /// Logs an intent. `changes` has the XOR of the old and the new hash of each row, in the order
    /// in which the caller will write the rows.
    pub(super) fn prepare_writes(
        &mut self,
        location: KeyspacePartition,
        changes: impl Iterator<Item = u64>,
    ) -> Result<(), EngineError> {
        let state = self.partitions.entry(location).or_default();
        state.changed_after = self.checkpoint;
        let mut intent = [self.checkpoint.to_be_bytes(), state.digest.to_be_bytes()].concat();
        for change in changes {
            state.digest ^= change;
            intent.extend(state.digest.to_be_bytes());
        }
        let inserted = self.intents.insert(intent_key(location), intent);
        inserted.map(drop).with_operation_context("writing a digest")
    }

    /// Resets the digests of dropped partitions. The record of the drop serves as their intent.
    pub(super) fn clear(&mut self, (keyspace, partition): DropScope) {
        let first = (keyspace, partition.unwrap_or(PartitionId(0)));
        let last = (keyspace, partition.unwrap_or(PartitionId(u16::MAX)));
        for (_, state) in self.partitions.range_mut(first..=last) {
            state.digest = 0;
        }
    }

    /// Removes the intents of partitions that were already empty at the last checkpoint, which must
    /// be complete.
    pub(super) fn forget_empty_partitions(&mut self) -> Result<(), EngineError> {
        let obsolete = (self.partitions.iter())
            .filter(|(_, state)| state.digest == 0 && state.changed_after < self.checkpoint);
        for location in Vec::from_iter(obsolete.map(|(location, _)| *location)) {
            self.partitions.remove(&location);
            self.intents
                .remove(intent_key(location))
                .with_operation_context("removing a digest")?;
        }
        Ok(())
    }

    /// Returns the marker to store once all previous writes are durable.
    pub(super) fn start_checkpoint(&mut self, lsn: Lsn, generations: &Generations) -> Checkpoint {
        self.checkpoint += 1;
        let digests = self.partitions.iter().map(|(location, state)| (*location, state.digest));
        let digests = digests.filter(|(_, digest)| *digest != 0).collect();
        let generations = generations.0.clone();
        Checkpoint { lsn, number: self.checkpoint, digests, generations, ..Checkpoint::default() }
    }
}
