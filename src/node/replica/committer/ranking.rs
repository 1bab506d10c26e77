//! Determines the rank of each committed row: whether the row is the newest version of its key on
//! this replica, or is superseded by a newer one. The coordinator uses the rank to learn whether a
//! write took effect, or must be retried with a later timestamp.
//!
//! If a row's timestamp is later than that of every flushed row, the memtable alone shows whether a
//! newer version exists. Only rows with earlier timestamps, such as those from nodes whose clocks
//! are behind, need a storage engine lookup.
//!
//! A write request can arrive late. By then, its row may already have reached this replica through
//! a repair, been read, and been overwritten. A request can also arrive twice if the ring changes.
//! Reporting such a write as superseded would make the coordinator retry a write that has already
//! taken effect, and the retry would overwrite newer writes.
//!
//! To prevent such retries, the replica remembers each version that was the newest on arrival or
//! that a client has seen, and never reports those versions as superseded. It remembers them for
//! longer than a request can be in flight.

use std::collections::HashMap;

use coterie_core::message::VersionRank;
use coterie_core::plant;
use coterie_core::quorum::gate::Origin;
use coterie_core::types::{KeyspacePartition, Version};
use coterie_storage::store::{Store, SupersededRow};

use crate::replica::committer::queue::{QueueEntry, QueuedRow};

/// How long a replica remembers a recently written version, in milliseconds. This is longer than
/// clients wait for a write. Versions are forgotten in bulk, so a version may be kept for about
/// twice this long.
const VERSION_RETENTION_MS: u64 = 60_000;

/// The maximum number of versions in each of the two sets (current and previous) of
/// a `VersionWindow`.
const MAX_RECENT_VERSIONS: usize = 100_000;

/// Returns whether the replica must determine if a committed row is the newest version of its key.
///
/// That applies to all client writes and read repairs. It applies to any other row copied from
/// another replica only if the row is so recent that the original write request may still arrive.
fn needs_rank(queued: &QueuedRow, now_ms: u64) -> bool {
    queued.is_accepted()
        && !queued.is_crdt()
        && match queued.origin {
            Origin::Client | Origin::ReadRepair => true,
            // The write of a fill is never retried with another version.
            Origin::Fill => false,
            Origin::Hint | Origin::AntiEntropy | Origin::Transfer | Origin::Internal => {
                may_write_be_in_flight(queued.row.record.version, now_ms)
            }
        }
}

/// Returns true if the write request for this version may still be in flight.
fn may_write_be_in_flight(version: Version, now_ms: u64) -> bool {
    version.timestamp.wall_ms() + VERSION_RETENTION_MS > now_ms
}

/// Sets the ranks that the memtable alone determines, and sets the others to `Unknown`. Returns
/// whether there are any others, which need [`rank_versions_using_store`].
///
/// `superseded` lists the rows for which a newer version exists or may exist, by their index among
/// the accepted rows of `batch`, in increasing order.
pub(super) fn rank_versions_using_memtable(
    batch: &mut [QueueEntry],
    superseded: Vec<(usize, SupersededRow)>,
    now_ms: u64,
) -> bool {
    let mut superseded = superseded.into_iter().peekable();
    let mut needs_lookup = false;
    let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
    for (index, queued) in rows.filter(|queued| queued.is_accepted()).enumerate() {
        match superseded.next_if(|(next, _)| *next == index) {
            None => {}
            Some(_) if !needs_rank(queued, now_ms) => {}
            Some((_, SupersededRow::By(newer))) => {
                queued.ack.rank = VersionRank::SupersededBy(newer);
            }
            Some((_, SupersededRow::Possibly)) => {
                plant!(EngineLookupSkipped, continue);
                queued.ack.rank = VersionRank::Unknown;
                needs_lookup = true;
            }
        }
    }
    needs_lookup
}

/// Determines the ranks that are still `Unknown` by reading their keys from the store. May block on
/// the disk.
pub(super) fn rank_versions_using_store(store: &Store, batch: &mut [QueueEntry]) {
    let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
    for queued in rows.filter(|queued| queued.ack.rank == VersionRank::Unknown) {
        queued.ack.rank = match store.read(queued.location(), &queued.row.key) {
            Ok(Some(stored)) if stored.version > queued.row.record.version => {
                VersionRank::SupersededBy(stored.version)
            }
            Ok(_) => VersionRank::Newest,
            // The stored version is unreadable and may be newer.
            Err(_) => VersionRank::Unknown,
        };
    }
}

/// Versions that were recently the newest of their key on this replica, and so may have been read.
#[derive(Debug, Default)]
pub(super) struct RecentVersions {
    /// The versions that arrived with their write request, or in the context of a later write.
    written: VersionWindow,
    /// The versions that arrived as a repair or a copy, possibly ahead of their write request. They
    /// are kept separately so that a high write rate does not evict them.
    copied: VersionWindow,
}

/// Recent versions, each with the rank that it had on arrival. To bound memory, they are kept in
/// two sets. When `current` is full or too old, it replaces `previous` and a new `current` set is
/// started. The sets are never iterated, so their random order cannot affect a simulation.
#[derive(Debug, Default)]
struct VersionWindow {
    current: HashMap<Version, ArrivalRank>,
    previous: HashMap<Version, ArrivalRank>,
    /// When the `current` set was started, in Unix milliseconds.
    since_ms: u64,
}

/// The rank of a version that reads could see when it arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrivalRank {
    Newest,
    /// The replica was refilling, so it may have lacked a newer version.
    Unknown,
}

impl VersionWindow {
    fn get(&self, version: Version) -> Option<ArrivalRank> {
        self.current.get(&version).or_else(|| self.previous.get(&version)).copied()
    }

    fn insert(&mut self, version: Version, rank: ArrivalRank, now_ms: u64) {
        if self.current.len() >= MAX_RECENT_VERSIONS
            || self.since_ms + VERSION_RETENTION_MS < now_ms
        {
            // Reuse the older set, with as much capacity as the latest period needed.
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.clear();
            self.current.shrink_to(self.previous.len());
            self.since_ms = now_ms;
        }
        self.current.insert(version, rank);
    }
}

impl RecentVersions {
    /// For each write without a conflict, remembers the version that the client had read before
    /// writing.
    ///
    /// If a client has read a version, the write that created the version has taken effect. The
    /// request for that earlier write may still arrive at this replica late. The replica must not
    /// report it as superseded, or the coordinator would retry it.
    pub(super) fn remember_versions_seen_by_clients(&mut self, batch: &[QueueEntry], now_ms: u64) {
        let rows = batch.iter().filter_map(QueueEntry::as_row);
        for version in rows
            .filter(|queued| queued.ack.conflict.is_none())
            .filter_map(QueuedRow::version_seen_by_client)
            .filter(|seen| may_write_be_in_flight(*seen, now_ms))
        {
            self.written.insert(version, ArrivalRank::Newest, now_ms);
        }
    }

    /// Replaces the rank of each row with the rank to report. Only client writes and read repairs
    /// are reported as superseded or unknown. If a row is the newest version of its key, its
    /// version is added to the recent versions.
    ///
    /// `is_incomplete` selects the partitions that the replica is still copying back from others
    /// after data loss. A newer version may not have been copied yet, so the replica reports
    /// `Unknown` instead of `Newest`.
    pub(super) fn resolve_version_ranks(
        &mut self,
        batch: &mut [QueueEntry],
        is_incomplete: impl Fn(KeyspacePartition) -> bool,
        now_ms: u64,
    ) {
        let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
        for queued in rows.filter(|queued| needs_rank(queued, now_ms)) {
            let version = queued.row.record.version;
            let rank = queued.ack.rank;
            let is_refilling = is_incomplete((queued.row.keyspace, queued.partition));
            // A version that was the newest earlier may have been read. Its write must not be
            // retried, so report the rank that it had then.
            let arrival_rank = (rank == VersionRank::Newest && !is_refilling)
                .then_some(ArrivalRank::Newest)
                .or_else(|| self.written.get(version))
                .or_else(|| self.copied.get(version))
                .or((rank == VersionRank::Newest).then_some(ArrivalRank::Unknown));
            let is_write = queued.origin == Origin::Client;
            if let Some(arrival_rank) = arrival_rank.filter(|_| rank == VersionRank::Newest) {
                let window = if is_write { &mut self.written } else { &mut self.copied };
                window.insert(version, arrival_rank, now_ms);
            }
            queued.ack.rank = match arrival_rank {
                _ if !is_write && queued.origin != Origin::ReadRepair => VersionRank::Newest,
                Some(ArrivalRank::Newest) => VersionRank::Newest,
                Some(ArrivalRank::Unknown) => VersionRank::Unknown,
                None => rank,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coterie_core::types::{
        Incarnation, Key, KeyspaceId, Lsn, Moment, PartitionId, Row, RowData, Timestamp,
    };
    use coterie_storage::memory::{MemoryDisk, MemoryEngine};

    use super::*;
    use crate::replica::committer::queue::RowStatus;

    const PARTITION: PartitionId = PartitionId(3);
    const NOW_MS: u64 = 1_000_000;

    struct RankingTestReplica {
        store: Store,
        recent_versions: RecentVersions,
        commits: u64,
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
                recent_versions: RecentVersions::default(),
                commits: 0,
            };
            replica.commit_and_rank_row("old", old_ms, Origin::Fill, false);
            assert!(replica.store.freeze_memtable());
            while !replica.store.flush_batch(10).unwrap().done {}
            replica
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
            self.recent_versions.resolve_version_ranks(&mut batch, |_| is_refilling, NOW_MS);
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
        for ms in 0..=2 * MAX_RECENT_VERSIONS as u64 {
            let version = version_at_offset_ms(100 + ms);
            replica.recent_versions.written.insert(version, ArrivalRank::Newest, NOW_MS);
        }
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Newest);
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
