//! How the rows of a commit stand beside others of their keys: what a writer has to know before its
//! write can be said to replace what was there.
//!
//! A row that is stamped above all that has left the table in memory needs no look-up: the table
//! tells whether it holds something newer. Only rows with earlier stamps, of nodes whose clocks
//! are behind, are looked up in the engine.
//!
//! A write's own message may come after others have copied its row here, read it, and replaced it;
//! and it comes twice if the ring changes meanwhile. Then the write was the newest here at its
//! time, and must not be made again on top of those who have replaced it. So rows that were the
//! newest when they came, and versions that writers had seen, are remembered for longer than a
//! message is on its way.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::replica::committer::queue::{Origin, Placed};
use crate::protocol::message::Rank;
use crate::protocol::planted::{Planted, planted};
use crate::storage::store::{Outranked, Store};
use crate::types::{Key, KeyspaceId, PartitionId, Row, Version};

/// Versions are remembered for one to two times as long, in milliseconds: longer than clients wait.
const MEMORY_MS: u64 = 60_000;

/// Versions that are remembered at most, twice.
const MEMORY_MAX: usize = 100_000;

/// A row of which it matters how it stands.
#[derive(Debug)]
pub(super) struct Contender {
    /// Its number among the rows that are published together.
    number: usize,
    origin: Origin,
    reply: usize,
    place: (KeyspaceId, PartitionId),
    key: Key,
    version: Version,
}

pub(super) fn contenders(rows: &[(Placed, Row)], now_ms: u64) -> Vec<Contender> {
    let numbered = rows.iter().enumerate();
    let contending = numbered.filter(|(_, (placed, row))| match placed.origin {
        Origin::Writer => true,
        Origin::Reader | Origin::Copy => is_recent(row.record.version, now_ms),
        Origin::Other => false,
    });
    contending
        .map(|(number, (placed, row))| Contender {
            number,
            origin: placed.origin,
            reply: placed.reply,
            place: (row.keyspace, placed.partition),
            key: row.key.clone(),
            version: row.record.version,
        })
        .collect()
}

/// Whether the version's own message may still be on its way.
fn is_recent(version: Version, now_ms: u64) -> bool {
    version.timestamp.wall_ms() + MEMORY_MS > now_ms
}

/// Splits off those that the engine has to be asked about, and says how each of the others stands.
pub(super) fn rank(
    contenders: Vec<Contender>,
    outranked: Vec<(usize, Outranked)>,
) -> (Vec<Contender>, Vec<(Contender, Rank)>) {
    let outranked: BTreeMap<usize, Outranked> = outranked.into_iter().collect();
    let mut doubtful = Vec::new();
    let mut ranked = Vec::with_capacity(contenders.len());
    for contender in contenders {
        match outranked.get(&contender.number) {
            None => ranked.push((contender, Rank::Newest)),
            Some(Outranked::By(newer)) => ranked.push((contender, Rank::Below(*newer))),
            Some(Outranked::Perhaps) if planted(Planted::EngineUnasked) => {
                ranked.push((contender, Rank::Newest));
            }
            Some(Outranked::Perhaps) => doubtful.push(contender),
        }
    }
    (doubtful, ranked)
}

/// Looks rows up that were published a moment ago. Blocks.
pub(super) fn look_up(store: &Store, doubtful: Vec<Contender>) -> Vec<(Contender, Rank)> {
    let ranked = doubtful.into_iter().map(|contender| {
        let (keyspace, partition) = contender.place;
        let rank = match store.read((keyspace, partition), &contender.key) {
            Ok(Some(held)) if held.version > contender.version => Rank::Below(held.version),
            Ok(_) => Rank::Newest,
            // What it was cannot be told any more.
            Err(_) => Rank::Unknown,
        };
        (contender, rank)
    });
    ranked.collect()
}

/// Versions that were the newest of their keys here once.
#[derive(Debug, Default)]
pub(super) struct Forerunners {
    now: BTreeSet<Version>,
    before: BTreeSet<Version>,
    since_ms: u64,
}

impl Forerunners {
    /// Notes what the writers of rows had seen, where the rows met nothing beyond that.
    pub(super) fn note_seen(
        &mut self,
        placed: &[Placed],
        met: &BTreeMap<usize, Version>,
        now_ms: u64,
    ) {
        let all_seen = placed.iter().filter(|it| !met.contains_key(&it.reply));
        for version in all_seen.filter_map(|it| it.seen).filter(|it| is_recent(*it, now_ms)) {
            self.note(version, now_ms);
        }
    }

    /// How the rows of writers and readers stand, by reply, where they are not the newest. Notes
    /// the newest. While the replica refills, what it lacks may come back on top of what is the
    /// newest now.
    pub(super) fn settle(
        &mut self,
        ranked: Vec<(Contender, Rank)>,
        refills: bool,
        now_ms: u64,
    ) -> BTreeMap<usize, Rank> {
        let mut ranks = BTreeMap::new();
        for (contender, rank) in ranked {
            let rank = if refills && rank == Rank::Newest { Rank::Unknown } else { rank };
            match contender.origin {
                _ if rank == Rank::Newest => self.note(contender.version, now_ms),
                Origin::Writer | Origin::Reader if !self.knows(contender.version) => {
                    ranks.insert(contender.reply, rank);
                }
                _ => {}
            }
        }
        ranks
    }

    fn knows(&self, version: Version) -> bool {
        self.now.contains(&version) || self.before.contains(&version)
    }

    fn note(&mut self, version: Version, now_ms: u64) {
        if self.now.len() >= MEMORY_MAX || self.since_ms + MEMORY_MS < now_ms {
            self.before = std::mem::take(&mut self.now);
            self.since_ms = now_ms;
        }
        self.now.insert(version);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::storage::memory::{MemoryDisk, MemoryEngine};
    use crate::types::{Incarnation, Lsn, Moment, Record, Timestamp};

    const PARTITION: PartitionId = PartitionId(3);
    const NOW_MS: u64 = 1_000_000;

    struct Replica {
        store: Store,
        forerunners: Forerunners,
        commits: u64,
    }

    fn version(ms: u64) -> Version {
        Version { timestamp: Timestamp::from_wall_ms(NOW_MS + ms), incarnation: Incarnation(1) }
    }

    impl Replica {
        /// A replica whose engine has a row of key `old` with this stamp.
        fn with(old_ms: u64) -> Replica {
            let store = Store::new(Arc::new(MemoryEngine::open(MemoryDisk::new()))).unwrap();
            store.create_keyspace(KeyspaceId::DEFAULT).unwrap();
            let mut replica = Replica { store, forerunners: Forerunners::default(), commits: 0 };
            replica.take("old", old_ms, Origin::Other, false);
            assert!(replica.store.freeze());
            while !replica.store.feed(10).unwrap().done {}
            replica
        }

        /// Commits a row, and returns the rank that its writer is told, or would be told.
        fn take(&mut self, key: &str, ms: u64, origin: Origin, refills: bool) -> Rank {
            let record = Record::new(version(ms), None);
            let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record };
            let partition = PARTITION;
            let reply = 7;
            let seen = None;
            let mint = None;
            let rows = vec![(Placed { partition, origin, reply, seen, mint }, row)];
            let contending = contenders(&rows, NOW_MS);
            self.commits += 1;
            let rows = rows.into_iter().map(|(placed, row)| (placed.partition, row));
            let outranked = self.store.publish(Lsn(self.commits), rows, Moment(0));
            let (doubtful, mut ranked) = rank(contending, outranked);
            ranked.extend(look_up(&self.store, doubtful));
            let ranks = self.forerunners.settle(ranked, refills, NOW_MS);
            ranks.get(&7).copied().unwrap_or_default()
        }
    }

    const WRITER: Origin = Origin::Writer;

    #[test]
    fn a_row_is_compared_with_memory_and_with_the_engine() {
        let mut replica = Replica::with(50);
        assert_eq!(replica.take("old", 40, WRITER, false), Rank::Below(version(50)));
        assert_eq!(replica.take("new", 40, WRITER, false), Rank::Newest);
        assert_eq!(replica.take("new", 30, WRITER, false), Rank::Below(version(40)));
        assert_eq!(replica.take("new", 40, WRITER, false), Rank::Newest, "its own repetition");
        assert_eq!(replica.take("old", 60, WRITER, false), Rank::Newest);
        assert_eq!(replica.take("new", 50, WRITER, false), Rank::Newest);
        assert_eq!(
            replica.take("new", 40, WRITER, false),
            Rank::Newest,
            "sent again when replaced"
        );
    }

    #[test]
    fn a_replica_that_refills_cannot_tell_that_a_row_is_the_newest() {
        let mut replica = Replica::with(50);
        assert_eq!(replica.take("new", 60, WRITER, true), Rank::Unknown);
        assert_eq!(replica.take("new", 55, WRITER, true), Rank::Below(version(60)));
    }

    #[test]
    fn a_write_that_was_copied_and_replaced_before_its_message_came_was_the_newest() {
        let mut replica = Replica::with(1);
        assert_eq!(replica.take("k", 20, Origin::Copy, false), Rank::Newest);
        assert_eq!(replica.take("k", 30, WRITER, false), Rank::Newest);
        assert_eq!(replica.take("k", 20, Origin::Reader, false), Rank::Newest);
        assert_eq!(replica.take("k", 15, Origin::Reader, false), Rank::Below(version(30)));
        assert_eq!(replica.take("k", 20, WRITER, false), Rank::Newest, "it was replaced since");
        assert_eq!(replica.take("k", 10, WRITER, false), Rank::Below(version(30)));
    }

    #[test]
    fn a_write_that_another_writer_had_seen_was_the_newest() {
        let mut replica = Replica::with(1);
        let meeting = |seen, reply| {
            let partition = PARTITION;
            let origin = WRITER;
            let seen = Some(seen);
            let mint = None;
            Placed { partition, origin, reply, seen, mint }
        };
        let met = BTreeMap::from([(2, version(25))]);
        let all = [meeting(version(20), 1), meeting(version(15), 2)];
        replica.forerunners.note_seen(&all, &met, NOW_MS);
        replica.take("k", 30, WRITER, false);
        assert_eq!(replica.take("k", 20, WRITER, false), Rank::Newest);
        assert_eq!(replica.take("k", 15, WRITER, false), Rank::Below(version(30)));
    }
}
