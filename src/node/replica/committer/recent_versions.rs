//! Remembers which versions were recently the newest of their key, and so may have been read.
//!
//! A write request can arrive late or twice. By then, its row may already have reached this replica
//! through a repair, been read, and been overwritten. If the replica reported the write as superseded,
//! the write would get a later version, and take effect again.
//!
//! A replica therefore reports the rank that a version had when it first arrived. Its memory is bounded
//! and does not survive a restart, so it also tracks what it may have forgotten.
//!
//! Invariant: a version is reported as superseded only if it has not arrived as the newest of its key
//! within [`REPLICA_MEMORY`].

use std::hash::BuildHasher;
use std::time::Duration;

use coterie_core::message::VersionRank;
use coterie_core::plant;
use coterie_core::quorum::gate::Origin;
use coterie_core::quorum::write::REPLICA_MEMORY;
use coterie_core::types::{KeyspacePartition, Moment, Row, Timestamp, Version};

use crate::replica::committer::queue::QueueEntry;
use crate::replica::committer::ranking::{may_write_be_in_flight, needs_rank};

/// How long a generation of versions grows. Clients rarely retry a write for longer.
const MAX_GENERATION_AGE: Duration = Duration::from_secs(60);

/// The maximum number of versions in a generation.
const MAX_GENERATION_VERSIONS: usize = 100_000;

/// The versions that were recently the newest of their key on this replica.
#[derive(Debug)]
pub(super) struct RecentVersions {
    /// Hashes a key with a version. Its seed is random, so clients cannot construct collisions.
    hasher: foldhash::quality::RandomState,
    /// The versions that arrived with their write request, or in the context of a later write.
    written: VersionWindow,
    /// The versions that arrived as a repair or a copy, possibly ahead of their write request. They
    /// are kept separately so that a high write rate does not evict them.
    copied: VersionWindow,
    forgotten: Forgotten,
}

/// Two generations of versions. When `current` is full or too old, it replaces `previous`.
#[derive(Debug, Default)]
struct VersionWindow {
    current: Generation,
    previous: Generation,
    current_since: Moment,
}

#[derive(Debug, Default)]
struct Generation {
    /// The map is never iterated, so its random order cannot affect a simulation.
    ranks: foldhash::HashMap<u64, ArrivalRank>,
    highest: Timestamp,
}

/// The rank of a version that reads could see when it arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrivalRank {
    Newest,
    /// The replica was refilling, or could not read its own version.
    Unknown,
}

/// A bound on the versions that may recently have been the newest, but are not remembered.
#[derive(Clone, Copy, Debug, Default)]
struct Forgotten {
    highest: Timestamp,
    /// The time from which all of them are older than [`REPLICA_MEMORY`].
    until: Moment,
}

impl Forgotten {
    fn add(&mut self, highest: Timestamp, now: Moment) {
        self.highest = if now < self.until { self.highest.max(highest) } else { highest };
        self.until = now + REPLICA_MEMORY;
    }

    fn may_include(self, version: Version, now: Moment) -> bool {
        plant!(ForgetfulReplicaVouches, return false);
        now < self.until && version.timestamp <= self.highest
    }
}

impl VersionWindow {
    fn get(&self, id: u64) -> Option<ArrivalRank> {
        self.current.ranks.get(&id).or_else(|| self.previous.ranks.get(&id)).copied()
    }

    /// Drops the older generation if the current one is complete.
    fn rotate_if_due(&mut self, forgotten: &mut Forgotten, now: Moment) {
        if self.current.ranks.len() < MAX_GENERATION_VERSIONS
            && now < self.current_since + MAX_GENERATION_AGE
        {
            return;
        }
        forgotten.add(self.previous.highest, now);
        // Reuse the older map, with as much capacity as the latest period needed.
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.ranks.clear();
        self.current.ranks.shrink_to(self.previous.ranks.len());
        self.current.highest = Timestamp::default();
        self.current_since = now;
    }

    fn insert(&mut self, id: u64, version: Version, rank: ArrivalRank) {
        self.current.ranks.insert(id, rank);
        self.current.highest = self.current.highest.max(version.timestamp);
    }
}

impl RecentVersions {
    /// Creates the memory of a node that starts at `now`. Its previous run had no version above
    /// `highest`.
    pub(super) fn new(highest: Timestamp, now: Moment) -> RecentVersions {
        RecentVersions {
            hasher: Default::default(),
            written: VersionWindow::default(),
            copied: VersionWindow::default(),
            forgotten: Forgotten { highest, until: now + REPLICA_MEMORY },
        }
    }

    /// Identifies a version of the key of `row`. Different keys can have the same version.
    fn id_of(&self, row: &Row, version: Version) -> u64 {
        self.hasher.hash_one((row.keyspace.0, &row.key, version))
    }

    /// For each write without a conflict, remembers the version that the client had read before
    /// writing. That version has taken effect, although its request may still arrive here.
    pub(super) fn remember_versions_seen_by_clients(&mut self, batch: &[QueueEntry], now_ms: u64) {
        let rows = batch.iter().filter_map(QueueEntry::as_row);
        for queued in rows.filter(|queued| queued.ack.conflict.is_none()) {
            if let Some(seen) = queued.version_seen_by_client()
                && may_write_be_in_flight(seen, now_ms)
            {
                self.written.insert(self.id_of(&queued.row, seen), seen, ArrivalRank::Newest);
            }
        }
    }

    /// Replaces the rank of each row with the rank to report, and remembers the rows that reads can
    /// see. Only client writes and read repairs are reported as superseded or unknown.
    ///
    /// `is_incomplete` selects the partitions that the replica is still copying back from others
    /// after data loss. A newer version may not have been copied yet, so the replica reports
    /// `Unknown` instead of `Newest`.
    pub(super) fn resolve_version_ranks(
        &mut self,
        batch: &mut [QueueEntry],
        is_incomplete: impl Fn(KeyspacePartition) -> bool,
        now: Moment,
        now_ms: u64,
    ) {
        self.written.rotate_if_due(&mut self.forgotten, now);
        self.copied.rotate_if_due(&mut self.forgotten, now);
        let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
        for queued in rows.filter(|queued| queued.is_accepted() && !queued.is_crdt()) {
            let version = queued.row.record.version;
            if !needs_rank(queued, now_ms) {
                self.forgotten.add(version.timestamp, now);
                continue;
            }
            let id = self.id_of(&queued.row, version);
            let is_write = queued.origin == Origin::Client;
            let rank = queued.ack.rank;
            let is_newest = rank == VersionRank::Newest
                && !is_incomplete((queued.row.keyspace, queued.partition));
            let may_be_read = !matches!(rank, VersionRank::SupersededBy(_));
            let arrival_rank = is_newest
                .then_some(ArrivalRank::Newest)
                .or_else(|| self.written.get(id))
                .or_else(|| self.copied.get(id))
                .or(may_be_read.then_some(ArrivalRank::Unknown));
            if let Some(arrival_rank) = arrival_rank.filter(|_| may_be_read) {
                let window = if is_write { &mut self.written } else { &mut self.copied };
                window.insert(id, version, arrival_rank);
            }
            queued.ack.rank = match arrival_rank {
                _ if !is_write && queued.origin != Origin::ReadRepair => VersionRank::Newest,
                Some(ArrivalRank::Newest) => VersionRank::Newest,
                Some(ArrivalRank::Unknown) => VersionRank::Unknown,
                // A read only moves on to the newer version, which is always safe.
                None if is_write && self.forgotten.may_include(version, now) => {
                    VersionRank::Unknown
                }
                None => rank,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coterie_core::planted::PlantedBug;
    use coterie_core::types::{Incarnation, Key, KeyspaceId, Lsn, PartitionId, RowData};
    use coterie_storage::memory::{MemoryDisk, MemoryEngine};
    use coterie_storage::store::{Store, SupersededRow};

    use super::*;
    use crate::replica::committer::queue::{QueuedRow, RowStatus};
    use crate::replica::committer::ranking::{
        rank_versions_using_memtable, rank_versions_using_store,
    };

    const PARTITION: PartitionId = PartitionId(3);
    const NOW_MS: u64 = 1_000_000;

    struct RankingTestReplica {
        store: Store,
        recent_versions: RecentVersions,
        commits: u64,
        now: Moment,
    }

    fn version_at_offset_ms(ms: u64) -> Version {
        Version { timestamp: Timestamp::from_wall_ms(NOW_MS + ms), incarnation: Incarnation(1) }
    }

    fn row_at_offset_ms(key: &str, ms: u64) -> Row {
        let record = RowData::new(version_at_offset_ms(ms), None);
        Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record }
    }

    impl RankingTestReplica {
        /// Creates a replica whose storage engine contains a flushed row with the key `old`,
        /// timestamped `old_ms` milliseconds after `NOW_MS`.
        fn with_flushed_row(old_ms: u64) -> RankingTestReplica {
            let store = Store::new(Arc::new(MemoryEngine::open(MemoryDisk::new()))).unwrap();
            store.create_keyspace(KeyspaceId::DEFAULT).unwrap();
            let mut replica = RankingTestReplica {
                store,
                recent_versions: RecentVersions::new(Timestamp::default(), Moment(0)),
                commits: 0,
                now: Moment(0),
            };
            replica.commit_and_rank_row("old", old_ms, Origin::Fill, false);
            assert!(replica.store.freeze_memtable());
            while !replica.store.flush_batch(10).unwrap().done {}
            replica.now = replica.now + REPLICA_MEMORY;
            replica
        }

        /// Writes so many other versions that the earlier ones are evicted.
        fn forget_written_versions(&mut self) {
            let RecentVersions { written, forgotten, .. } = &mut self.recent_versions;
            for id in 0..=2 * MAX_GENERATION_VERSIONS as u64 {
                written.insert(id, version_at_offset_ms(0), ArrivalRank::Newest);
                written.rotate_if_due(forgotten, self.now);
            }
        }

        /// Commits a row and returns its rank: whether the replica reports it as the newest version
        /// of its key.
        fn commit_and_rank_row(
            &mut self,
            key: &str,
            ms: u64,
            origin: Origin,
            is_refilling: bool,
        ) -> VersionRank {
            let row = row_at_offset_ms(key, ms);
            self.commits += 1;
            let rows = std::iter::once((PARTITION, &row));
            let superseded = self.store.publish_rows(Lsn(self.commits), rows, Moment(0));
            let queued = QueuedRow { origin, ..QueuedRow::for_test(PARTITION, row, None) };
            let mut batch = [QueueEntry::Row(queued)];
            if rank_versions_using_memtable(&mut batch, superseded, NOW_MS) {
                rank_versions_using_store(&self.store, &mut batch);
            }
            self.recent_versions.resolve_version_ranks(
                &mut batch,
                |_| is_refilling,
                self.now,
                NOW_MS,
            );
            batch[0].as_row().unwrap().ack.rank
        }
    }

    const WRITER: Origin = Origin::Client;

    #[test]
    fn newest_version_check_consults_memtable_and_engine() {
        let mut replica = RankingTestReplica::with_flushed_row(50);
        assert_eq!(
            replica.commit_and_rank_row("old", 40, WRITER, false),
            VersionRank::SupersededBy(version_at_offset_ms(50))
        );
        assert_eq!(replica.commit_and_rank_row("new", 40, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("new", 30, WRITER, false),
            VersionRank::SupersededBy(version_at_offset_ms(40))
        );
        assert_eq!(
            replica.commit_and_rank_row("new", 40, WRITER, false),
            VersionRank::Newest,
            "a duplicate is still the newest"
        );
        assert_eq!(replica.commit_and_rank_row("old", 60, WRITER, false), VersionRank::Newest);
        assert_eq!(replica.commit_and_rank_row("new", 50, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("new", 40, WRITER, false),
            VersionRank::Newest,
            "a duplicate of an overwritten write is still reported as the newest"
        );
    }

    #[test]
    fn superseded_rows_are_numbered_among_the_accepted_rows() {
        let write = |status| {
            let queued = QueuedRow::for_test(PARTITION, row_at_offset_ms("k", 1), None);
            QueueEntry::Row(QueuedRow { origin: WRITER, status, ..queued })
        };
        let mut batch = [RowStatus::Skipped, RowStatus::Accepted, RowStatus::Accepted].map(write);
        let newer = version_at_offset_ms(2);
        // Index 2 is past the accepted rows, and so belongs to a row of a Raft group.
        let superseded = vec![(1, SupersededRow::By(newer)), (2, SupersededRow::Possibly)];
        assert!(!rank_versions_using_memtable(&mut batch, superseded, NOW_MS));
        assert_eq!(
            batch.map(|entry| entry.as_row().unwrap().ack.rank),
            [VersionRank::Newest, VersionRank::Newest, VersionRank::SupersededBy(newer)]
        );
    }

    #[test]
    fn replica_recovering_its_data_cannot_tell_whether_write_is_newest() {
        let mut replica = RankingTestReplica::with_flushed_row(50);
        assert_eq!(replica.commit_and_rank_row("new", 60, WRITER, true), VersionRank::Unknown);
        assert_eq!(
            replica.commit_and_rank_row("new", 55, WRITER, true),
            VersionRank::SupersededBy(version_at_offset_ms(60))
        );
    }

    #[test]
    fn version_that_was_readable_during_refill_is_not_reported_as_superseded() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        replica.commit_and_rank_row("k", 20, Origin::ReadRepair, true);
        replica.commit_and_rank_row("k", 30, WRITER, true);
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Unknown);
    }

    #[test]
    fn client_writes_do_not_evict_repaired_versions() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        replica.commit_and_rank_row("k", 20, Origin::ReadRepair, false);
        replica.commit_and_rank_row("k", 30, WRITER, false);
        replica.forget_written_versions();
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Newest);
    }

    #[test]
    fn version_of_one_key_says_nothing_about_another() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        replica.commit_and_rank_row("other", 20, WRITER, false);
        replica.commit_and_rank_row("k", 30, WRITER, false);
        let superseded = VersionRank::SupersededBy(version_at_offset_ms(30));
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), superseded);
    }

    #[test]
    fn replica_does_not_vouch_for_a_version_that_it_may_have_forgotten() {
        let evict = RankingTestReplica::forget_written_versions;
        let restart = |replica: &mut RankingTestReplica| {
            let highest = replica.store.highest_timestamp();
            replica.recent_versions = RecentVersions::new(highest, replica.now);
        };
        let losses: [fn(&mut RankingTestReplica); 2] = [evict, restart];
        for forget in losses {
            let mut replica = RankingTestReplica::with_flushed_row(1);
            replica.commit_and_rank_row("k", 20, WRITER, false);
            replica.commit_and_rank_row("k", 30, WRITER, false);
            forget(&mut replica);
            assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Unknown);
            replica.commit_and_rank_row("k", 50, WRITER, false);
            let superseded = VersionRank::SupersededBy(version_at_offset_ms(50));
            assert_eq!(replica.commit_and_rank_row("k", 40, WRITER, false), superseded);
            replica.now = replica.now + REPLICA_MEMORY;
            assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), superseded);
        }
    }

    #[test]
    fn replica_does_not_vouch_for_a_copy_that_it_has_not_ranked() {
        for bug in [Some(PlantedBug::ForgetfulReplicaVouches), None] {
            PlantedBug::set(bug);
            let mut replica = RankingTestReplica::with_flushed_row(1);
            replica.commit_and_rank_row("k", 20, Origin::Fill, false);
            replica.commit_and_rank_row("k", 30, WRITER, false);
            let rank = replica.commit_and_rank_row("k", 20, WRITER, false);
            assert_eq!(rank == VersionRank::Unknown, bug.is_none());
        }
    }

    #[test]
    fn late_write_counts_as_newest_if_its_copy_arrived_earlier() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        assert_eq!(replica.commit_and_rank_row("k", 20, Origin::Hint, false), VersionRank::Newest);
        assert_eq!(replica.commit_and_rank_row("k", 30, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("k", 20, Origin::ReadRepair, false),
            VersionRank::Newest
        );
        assert_eq!(
            replica.commit_and_rank_row("k", 15, Origin::ReadRepair, false),
            VersionRank::SupersededBy(version_at_offset_ms(30))
        );
        assert_eq!(
            replica.commit_and_rank_row("k", 20, WRITER, false),
            VersionRank::Newest,
            "the write was the newest before it was overwritten"
        );
        assert_eq!(
            replica.commit_and_rank_row("k", 10, WRITER, false),
            VersionRank::SupersededBy(version_at_offset_ms(30))
        );
    }

    #[test]
    fn write_already_read_by_another_client_counts_as_newest() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        let write_with_context = |seen_ms, conflict| {
            let seen = Some(version_at_offset_ms(seen_ms));
            let mut queued = QueuedRow::for_test(PARTITION, row_at_offset_ms("k", 30), seen);
            queued.ack.conflict = conflict;
            QueueEntry::Row(queued)
        };
        let batch =
            [write_with_context(20, None), write_with_context(15, Some(version_at_offset_ms(25)))];
        replica.recent_versions.remember_versions_seen_by_clients(&batch, NOW_MS);
        replica.commit_and_rank_row("k", 30, WRITER, false);
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("k", 15, WRITER, false),
            VersionRank::SupersededBy(version_at_offset_ms(30))
        );
    }
}
