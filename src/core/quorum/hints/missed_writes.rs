//! Tracks the writes that a replica has missed and that no hint will deliver.
//!
//! Only anti-entropy is certain to repair such writes. A replica pair stays listed until an exchange
//! that started after its last missed write has completed. The list determines which pairs are
//! compared early, and is part of the replication lag.

use std::collections::BTreeMap;

use crate::message::MissedWrite;
use crate::types::{NodeId, ReplicaPair};

/// The maximum number of listed pairs. Further pairs are compared on the regular schedule.
pub const MAX_LISTED_PAIRS: usize = 64 << 10;

/// The replica pairs that need an anti-entropy exchange because the peer has missed writes.
#[derive(Clone, Debug, Default)]
pub struct MissedWrites {
    pairs: BTreeMap<ReplicaPair, OldestMisses>,
}

/// The times of a pair's oldest missed writes, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
struct OldestMisses {
    overall: u64,
    /// The oldest write that was recorded after the latest exchange started, and which that
    /// exchange may therefore not repair.
    since_exchange_started: Option<u64>,
}

impl MissedWrites {
    /// Records a missed write.
    pub fn record(&mut self, MissedWrite { pair, since_ms }: MissedWrite) {
        if self.pairs.len() >= MAX_LISTED_PAIRS && !self.pairs.contains_key(&pair) {
            return;
        }
        let first = OldestMisses { overall: since_ms, since_exchange_started: None };
        let oldest = self.pairs.entry(pair).or_insert(first);
        oldest.overall = oldest.overall.min(since_ms);
        let recent = oldest.since_exchange_started.get_or_insert(since_ms);
        *recent = since_ms.min(*recent);
    }

    /// Records that an exchange is starting, which will repair the writes missed so far.
    pub fn on_exchange_started(&mut self, pair: ReplicaPair) {
        if let Some(oldest) = self.pairs.get_mut(&pair) {
            oldest.since_exchange_started = None;
        }
    }

    /// Records that the latest exchange has resolved every difference that it found.
    pub fn on_exchange_completed(&mut self, pair: ReplicaPair) {
        let Some(oldest) = self.pairs.get_mut(&pair) else { return };
        match oldest.since_exchange_started {
            Some(since_ms) => oldest.overall = since_ms,
            None => self.remove(pair),
        }
    }

    /// Removes a pair that this node no longer needs to repair.
    pub fn remove(&mut self, pair: ReplicaPair) {
        self.pairs.remove(&pair);
    }

    /// Returns the time of the oldest write that each peer has missed, in Unix milliseconds.
    pub fn oldest_by_peer(&self) -> BTreeMap<NodeId, u64> {
        let mut oldest = BTreeMap::new();
        for MissedWrite { pair, since_ms } in self.iter() {
            let oldest_ms = oldest.entry(pair.peer).or_insert(since_ms);
            *oldest_ms = since_ms.min(*oldest_ms);
        }
        oldest
    }

    /// Returns the oldest missed write of each pair.
    pub fn iter(&self) -> impl Iterator<Item = MissedWrite> {
        self.pairs
            .iter()
            .map(|(pair, oldest)| MissedWrite { pair: *pair, since_ms: oldest.overall })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{KeyspaceId, NodeId, PartitionId};

    const PAIR: ReplicaPair =
        ReplicaPair { keyspace: KeyspaceId::DEFAULT, partition: PartitionId(1), peer: NodeId(0) };

    fn record(missed: &mut MissedWrites, since_ms: u64) {
        missed.record(MissedWrite { pair: PAIR, since_ms });
    }

    fn oldest(missed: &MissedWrites) -> Option<u64> {
        missed.iter().map(|write| write.since_ms).min()
    }

    #[test]
    fn pair_is_listed_until_an_exchange_completes() {
        let mut missed = MissedWrites::default();
        for since_ms in [20, 10, 30] {
            record(&mut missed, since_ms);
        }
        missed.on_exchange_started(PAIR);
        assert_eq!(oldest(&missed), Some(10));
        missed.on_exchange_completed(PAIR);
        assert_eq!(oldest(&missed), None);
    }

    #[test]
    fn write_missed_during_an_exchange_needs_another_exchange() {
        for earlier in [None, Some(10)] {
            let mut missed = MissedWrites::default();
            earlier.into_iter().for_each(|since_ms| record(&mut missed, since_ms));
            missed.on_exchange_started(PAIR);
            record(&mut missed, 20);
            record(&mut missed, 30);
            missed.on_exchange_completed(PAIR);
            assert_eq!(oldest(&missed), Some(20));
        }
    }

    #[test]
    fn full_list_still_updates_its_pairs() {
        let mut missed = MissedWrites::default();
        for peer in 0..=MAX_LISTED_PAIRS as u64 {
            let pair = ReplicaPair { peer: NodeId(peer), ..PAIR };
            missed.record(MissedWrite { pair, since_ms: 20 });
        }
        record(&mut missed, 10);
        assert_eq!((missed.iter().count(), oldest(&missed)), (MAX_LISTED_PAIRS, Some(10)));
    }
}
