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

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::message::VersionRank;
use coterie_core::plant;
use coterie_core::types::{Key, KeyspaceId, PartitionId, Row, Version};
use coterie_storage::store::{Store, SupersededRow};

use crate::replica::committer::queue::{RowMeta, RowOrigin};

/// How long a replica remembers a recently written version, in milliseconds. This is longer than
/// clients wait for a write. Versions are forgotten in bulk, so a version may be kept for about
/// twice this long.
const VERSION_RETENTION_MS: u64 = 60_000;

/// The maximum number of versions in each of the two sets (current and previous) of
/// `RecentVersions`.
const MAX_RECENT_VERSIONS: usize = 100_000;

/// A committed row for which the replica must determine whether it is the newest version of its
/// key.
#[derive(Debug)]
pub(super) struct RankCandidate {
    /// The row's index among the rows that this commit adds to the store.
    index: usize,
    origin: RowOrigin,
    reply: usize,
    partition_key: (KeyspaceId, PartitionId),
    key: Key,
    version: Version,
}

/// Selects the committed rows that need a rank check, which determines whether a row is the newest
/// version of its key.
///
/// All client writes are selected. A row copied from another replica is selected only if it is so
/// recent that the original write request may still arrive at this replica.
pub(super) fn select_rank_candidates(rows: &[(RowMeta, Row)], now_ms: u64) -> Vec<RankCandidate> {
    let numbered = rows.iter().enumerate();
    let selected = numbered.filter(|(_, (meta, row))| match meta.origin {
        RowOrigin::ClientWrite => true,
        RowOrigin::ReadRepair | RowOrigin::Copy => {
            may_write_be_in_flight(row.record.version, now_ms)
        }
        RowOrigin::Other => false,
    });
    selected
        .map(|(index, (meta, row))| RankCandidate {
            index,
            origin: meta.origin,
            reply: meta.reply,
            partition_key: (row.keyspace, meta.partition),
            key: row.key.clone(),
            version: row.record.version,
        })
        .collect()
}

/// Returns true if the write request for this version may still be in flight.
fn may_write_be_in_flight(version: Version, now_ms: u64) -> bool {
    version.timestamp.wall_ms() + VERSION_RETENTION_MS > now_ms
}

/// Determines, from the memtable alone, which candidates are the newest version of their key.
/// `superseded` lists the rows for which a newer version exists or may exist.
///
/// Returns two lists: the candidates that still need a storage engine lookup, and the decided
/// candidates, each with its result.
pub(super) fn rank_versions_using_memtable(
    candidates: Vec<RankCandidate>,
    superseded: Vec<(usize, SupersededRow)>,
) -> (Vec<RankCandidate>, Vec<(RankCandidate, VersionRank)>) {
    let superseded: BTreeMap<usize, SupersededRow> = superseded.into_iter().collect();
    let mut unresolved = Vec::new();
    let mut ranked = Vec::with_capacity(candidates.len());
    for candidate in candidates {
        match superseded.get(&candidate.index) {
            None => ranked.push((candidate, VersionRank::Newest)),
            Some(SupersededRow::By(newer)) => {
                ranked.push((candidate, VersionRank::SupersededBy(*newer)))
            }
            Some(SupersededRow::Possibly) => {
                plant!(EngineLookupSkipped, {
                    ranked.push((candidate, VersionRank::Newest));
                    continue;
                });
                unresolved.push(candidate);
            }
        }
    }
    (unresolved, ranked)
}

/// Determines whether each candidate is the newest version of its key by reading the key from the
/// store. May block on the disk.
pub(super) fn rank_versions_using_store(
    store: &Store,
    unresolved: Vec<RankCandidate>,
) -> Vec<(RankCandidate, VersionRank)> {
    let ranked = unresolved.into_iter().map(|candidate| {
        let (keyspace, partition) = candidate.partition_key;
        let rank = match store.read((keyspace, partition), &candidate.key) {
            Ok(Some(stored)) if stored.version > candidate.version => {
                VersionRank::SupersededBy(stored.version)
            }
            Ok(_) => VersionRank::Newest,
            // The stored version is unreadable and may be newer.
            Err(_) => VersionRank::Unknown,
        };
        (candidate, rank)
    });
    ranked.collect()
}

/// Versions that were recently the newest of their key on this replica. To bound memory, they are
/// kept in two sets. When `current` is full or too old, it replaces `previous` and a new `current`
/// set is started.
#[derive(Debug, Default)]
pub(super) struct RecentVersions {
    current: BTreeSet<Version>,
    previous: BTreeSet<Version>,
    /// When the `current` set was started, in Unix milliseconds.
    since_ms: u64,
}

impl RecentVersions {
    /// For each write without a conflict, remembers the version that the client had read before
    /// writing.
    ///
    /// If a client has read a version, the write that created the version has taken effect. The
    /// request for that earlier write may still arrive at this replica late. The replica must not
    /// report it as superseded, or the coordinator would retry it.
    pub(super) fn remember_versions_seen_by_clients(
        &mut self,
        metas: &[RowMeta],
        conflicts: &BTreeMap<usize, Version>,
        now_ms: u64,
    ) {
        let all_seen = metas.iter().filter(|entry| !conflicts.contains_key(&entry.reply));
        for version in all_seen
            .filter_map(|entry| entry.seen)
            .filter(|entry| may_write_be_in_flight(*entry, now_ms))
        {
            self.remember(version, now_ms);
        }
    }

    /// Returns the ranks to report for the client writes and read repairs whose rank is superseded
    /// or unknown. Each rank is keyed by its write's index in the batch's `replies`. If a row is
    /// the newest version of its key, its rank is not returned, and its version is added to the
    /// recent versions.
    ///
    /// If `is_refilling` is set, the replica is still copying its rows back from other replicas
    /// after data loss. A newer version may not have been copied yet, so the replica reports
    /// `Unknown` instead of `Newest`.
    pub(super) fn resolve_version_ranks(
        &mut self,
        ranked: Vec<(RankCandidate, VersionRank)>,
        is_refilling: bool,
        now_ms: u64,
    ) -> BTreeMap<usize, VersionRank> {
        let mut ranks = BTreeMap::new();
        for (candidate, rank) in ranked {
            let rank = if is_refilling && rank == VersionRank::Newest {
                VersionRank::Unknown
            } else {
                rank
            };
            match candidate.origin {
                _ if rank == VersionRank::Newest => self.remember(candidate.version, now_ms),
                // If the version is in the set of recent versions, it was the newest of its key
                // earlier. Its write has taken effect and must not be retried, so do not report it
                // as superseded.
                RowOrigin::ClientWrite | RowOrigin::ReadRepair
                    if !self.contains(candidate.version) =>
                {
                    ranks.insert(candidate.reply, rank);
                }
                _ => {}
            }
        }
        ranks
    }

    fn contains(&self, version: Version) -> bool {
        self.current.contains(&version) || self.previous.contains(&version)
    }

    fn remember(&mut self, version: Version, now_ms: u64) {
        if self.current.len() >= MAX_RECENT_VERSIONS
            || self.since_ms + VERSION_RETENTION_MS < now_ms
        {
            self.previous = std::mem::take(&mut self.current);
            self.since_ms = now_ms;
        }
        self.current.insert(version);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coterie_core::types::{Incarnation, Lsn, Moment, Record, Timestamp};
    use coterie_storage::memory::{MemoryDisk, MemoryEngine};

    use super::*;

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
            replica.commit_and_rank_row("old", old_ms, RowOrigin::Other, false);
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
            origin: RowOrigin,
            is_refilling: bool,
        ) -> VersionRank {
            let record = Record::new(version_at_offset_ms(ms), None);
            let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(key), record };
            let partition = PARTITION;
            let reply = 7;
            let seen = None;
            let update = None;
            let rows = vec![(RowMeta { partition, origin, reply, seen, update }, row)];
            let selected = select_rank_candidates(&rows, NOW_MS);
            self.commits += 1;
            let rows = rows.into_iter().map(|(meta, row)| (meta.partition, row));
            let superseded = self.store.publish_rows(Lsn(self.commits), rows, Moment(0));
            let (unresolved, mut ranked) = rank_versions_using_memtable(selected, superseded);
            ranked.extend(rank_versions_using_store(&self.store, unresolved));
            let ranks = self.recent_versions.resolve_version_ranks(ranked, is_refilling, NOW_MS);
            ranks.get(&7).copied().unwrap_or_default()
        }
    }

    const WRITER: RowOrigin = RowOrigin::ClientWrite;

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
    fn replica_recovering_its_data_cannot_tell_whether_write_is_newest() {
        let mut replica = RankingTestReplica::with_flushed_row(50);
        assert_eq!(replica.commit_and_rank_row("new", 60, WRITER, true), VersionRank::Unknown);
        assert_eq!(
            replica.commit_and_rank_row("new", 55, WRITER, true),
            VersionRank::SupersededBy(version_at_offset_ms(60))
        );
    }

    #[test]
    fn late_write_counts_as_newest_if_its_copy_arrived_earlier() {
        let mut replica = RankingTestReplica::with_flushed_row(1);
        assert_eq!(
            replica.commit_and_rank_row("k", 20, RowOrigin::Copy, false),
            VersionRank::Newest
        );
        assert_eq!(replica.commit_and_rank_row("k", 30, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("k", 20, RowOrigin::ReadRepair, false),
            VersionRank::Newest
        );
        assert_eq!(
            replica.commit_and_rank_row("k", 15, RowOrigin::ReadRepair, false),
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
        let meta_with_context = |seen, reply| {
            let partition = PARTITION;
            let origin = WRITER;
            let seen = Some(seen);
            let update = None;
            RowMeta { partition, origin, reply, seen, update }
        };
        let conflicts = BTreeMap::from([(2, version_at_offset_ms(25))]);
        let all = [
            meta_with_context(version_at_offset_ms(20), 1),
            meta_with_context(version_at_offset_ms(15), 2),
        ];
        replica.recent_versions.remember_versions_seen_by_clients(&all, &conflicts, NOW_MS);
        replica.commit_and_rank_row("k", 30, WRITER, false);
        assert_eq!(replica.commit_and_rank_row("k", 20, WRITER, false), VersionRank::Newest);
        assert_eq!(
            replica.commit_and_rank_row("k", 15, WRITER, false),
            VersionRank::SupersededBy(version_at_offset_ms(30))
        );
    }
}
