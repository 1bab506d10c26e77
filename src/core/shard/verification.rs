//! Detects corrupt replicas of a Raft group, and decides how to repair them.
//!
//! There are two checks, and both use the [rolling digest](super::digest):
//!
//! * A **scan** sums the digests of the replica's stored rows and compares the sum with the rolling
//!   digest. It finds rows that the storage engine lost or reverted, and needs no other replica.
//! * A **comparison** collects a [`ReplicaReport`] from the other voters and compares their rolling
//!   digests at the same log index. It finds replicas that applied an entry differently.
//!
//! Neither check appends to the Raft log or pauses the group. [`judge_replica`] turns their results
//! into a [`Verdict`]. See `docs/internals/rollbacks.md`.
//!
//! # Scanning under concurrent writes
//!
//! A scan reads the user keys and then the elements of collections, each in key order. It maintains
//! one invariant: its sum is the digest of the current rows up to its cursor. Each page extends the
//! cursor and adds the page's current rows. Each write to a key at or before the cursor changes the
//! sum as it changes the rolling digest. When the cursor reaches the end, both describe the same log
//! index. The scan needs constant memory.
//!
//! # Verifying a copy
//!
//! A backup reads all rows anyway, so it is a scan of its own ([`CopyScan`]).
//!
//! # Finding a common log index
//!
//! The replicas of a busy group are rarely at the same index. Each therefore keeps the digests at
//! the last two multiples of every power of two. Replicas that are `d` entries apart then have a
//! sample in common that is at most about `4 * d` entries old.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::collection::store::rows::Table;
use crate::plant;
use crate::raft::membership::Membership;
use crate::shard::digest::StateDigest;
use crate::types::{Key, KeyspaceId, LogIndex, ReplicaId, Row};

/// Digests are sampled at multiples of the powers of two up to this exponent.
const MAX_SAMPLE_LEVEL: u32 = 20;

/// What a replica knows about its own stored rows. The discriminants are part of the peer protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RowCondition {
    /// No scan has finished since the replica started, installed a snapshot, or was required to
    /// pass a new scan.
    #[default]
    Unverified = 1,
    /// The rows matched the digest in the last scan.
    Intact = 2,
    /// The rows do not match the digest, or some are unreadable.
    Corrupt = 3,
    /// The replica is waiting for a snapshot or installing one.
    Installing = 4,
}

impl RowCondition {
    /// Every variant, in the order of the discriminants.
    pub const ALL: [RowCondition; 4] =
        [Self::Unverified, Self::Intact, Self::Corrupt, Self::Installing];
}

/// A replica's rolling digest after it applied the entry at `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestSample {
    /// The log index of the entry.
    pub index: LogIndex,
    /// The digest after the entry.
    pub digest: StateDigest,
}

/// The information that replicas exchange in a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The reporting replica.
    pub replica: ReplicaId,
    /// The result of the replica's last scan.
    pub condition: RowCondition,
    /// The current digest and some earlier ones. Empty if the replica is suspect.
    pub samples: Vec<DigestSample>,
}

impl ReplicaReport {
    /// Returns whether the replica is [suspect](Verification::is_suspect). If it is also intact, it
    /// has all values, but may lack tombstones.
    pub fn is_suspect(&self) -> bool {
        self.samples.is_empty()
    }

    fn digest_at(&self, index: LogIndex) -> Option<StateDigest> {
        self.samples.iter().find(|sample| sample.index == index).map(|sample| sample.digest)
    }
}

/// The digests of the rows in the next key range of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DigestPage {
    /// The digest of each row, or `None` if the row is unreadable.
    pub rows: BTreeMap<Key, Option<StateDigest>>,
    /// The last key of the range, or `None` if the range extends to the end of the table.
    pub last: Option<Key>,
}

/// The result of a scan that found corruption. If a request finds an unreadable row first, it
/// counts as a scan that found only that row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanMismatch {
    /// The rolling digest minus the digest of the stored rows. Later writes do not change it.
    pub difference: StateDigest,
    /// The number of rows that failed their checksum.
    pub unreadable_rows: u64,
}

/// A scan in progress.
#[derive(Clone, Debug, Default)]
struct Scan {
    /// Whether `sum` covers all user keys, so that `cursor` refers to the elements.
    has_read_keys: bool,
    /// The last key that `sum` covers, or `None` before the first page of a table.
    cursor: Option<Key>,
    sum: StateDigest,
    unreadable_rows: u64,
}

impl Scan {
    fn table(&self) -> Table {
        if self.has_read_keys { Table::Elements } else { Table::Keys }
    }

    fn has_passed(&self, keyspace: KeyspaceId, key: &Key) -> bool {
        let table = if keyspace == KeyspaceId::ELEMENTS { Table::Elements } else { Table::Keys };
        (table, Some(key)) <= (self.table(), self.cursor.as_ref())
    }

    /// Adds the next page, and returns whether it was the last one.
    fn add_page(&mut self, page: DigestPage) -> bool {
        self.sum += page.rows.values().flatten().copied().sum::<StateDigest>();
        self.unreadable_rows += page.rows.values().filter(|row| row.is_none()).count() as u64;
        let is_complete = self.has_read_keys && page.last.is_none();
        self.has_read_keys |= page.last.is_none();
        self.cursor = page.last;
        is_complete
    }

    fn mismatch(&self, expected: StateDigest) -> Option<ScanMismatch> {
        plant!(ScanMismatchIgnored, return None);
        let Scan { sum, unreadable_rows, .. } = *self;
        let is_intact = sum == expected && unreadable_rows == 0;
        (!is_intact).then_some(ScanMismatch { difference: expected - sum, unreadable_rows })
    }
}

/// Tracks a copy of the replica's rows, which reads all pages and then the rows that have changed.
///
/// Invariant: the sum is the digest of the rows that the copy has read and need not read again.
/// Once no changed rows remain, it must therefore equal the rolling digest.
#[derive(Clone, Debug, Default)]
pub struct CopyScan {
    scan: Scan,
    has_read_all_pages: bool,
    changed: BTreeSet<(KeyspaceId, Key)>,
}

impl CopyScan {
    /// Adds the next page, which has rows of `keyspace`. It may have been read at any time since the
    /// copy started.
    pub fn add_page(&mut self, keyspace: KeyspaceId, mut page: DigestPage) {
        debug_assert!(!self.has_read_all_pages, "invariant: a copy reads each page once");
        page.rows.retain(|key, _| !self.changed.contains(&(keyspace, key.clone())));
        self.has_read_all_pages = self.scan.add_page(page);
    }

    /// Returns the keys of the rows that must be read again after the last page.
    pub fn changed_keys(&self) -> &BTreeSet<(KeyspaceId, Key)> {
        &self.changed
    }

    /// Adds the current version of a changed row.
    pub fn add_changed_row(&mut self, row: &Row) {
        debug_assert!(self.has_read_all_pages, "invariant: changed rows follow the last page");
        self.changed.remove(&(row.keyspace, row.key.clone()));
        self.scan.sum += StateDigest::of_record(row.keyspace, &row.key, &row.record);
    }

    fn on_row_changed(&mut self, row: &Row, replaced: StateDigest) {
        let was_read = self.has_read_all_pages || self.scan.has_passed(row.keyspace, &row.key);
        if self.changed.insert((row.keyspace, row.key.clone())) && was_read {
            self.scan.sum -= replaced;
        }
    }
}

/// The verification state of one replica. It is held in memory and is not replicated.
#[derive(Clone, Debug, Default)]
pub struct Verification {
    condition: RowCondition,
    mismatch: Option<ScanMismatch>,
    pub(super) is_suspect: bool,
    scan: Scan,
    /// The copies in progress, by ID.
    copies: BTreeMap<u64, CopyScan>,
    /// The latest sample for each number of trailing zero bits in the log index.
    samples: BTreeMap<u32, DigestSample>,
}

/// State machines are equal if their replicated state is, so this state is ignored.
impl PartialEq for Verification {
    fn eq(&self, _: &Verification) -> bool {
        true
    }
}

impl Eq for Verification {}

impl Verification {
    /// Returns the state of a replica that starts with the rolling digest `digest`.
    pub(super) fn new(digest: StateDigest) -> Verification {
        let is_lost = digest == StateDigest::LOST;
        let condition = if is_lost { RowCondition::Corrupt } else { RowCondition::Unverified };
        Verification { condition, ..Verification::default() }
    }

    /// Returns the result of the last scan.
    pub fn condition(&self) -> RowCondition {
        self.condition
    }

    /// Returns whether the storage engine may have lost rows, and the remaining ones have not been
    /// approved. Such a replica must not serve requests or apply entries.
    pub fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    /// Lets a suspect replica resume, if its last scan succeeded.
    pub(super) fn resume_if_intact(&mut self) {
        self.is_suspect &= self.condition != RowCondition::Intact;
    }

    /// Marks a suspect replica as corrupt, because it cannot resume without the tombstones that it
    /// may have lost. It is then rebuilt, or waits until an operator accepts the loss.
    pub fn assume_tombstones_lost(&mut self) {
        if self.is_suspect && self.condition == RowCondition::Intact {
            self.condition = RowCondition::Corrupt;
            self.mismatch =
                Some(ScanMismatch { difference: StateDigest::default(), unreadable_rows: 0 });
        }
    }

    /// Returns the details of the last scan, if it found corruption.
    pub fn mismatch(&self) -> Option<ScanMismatch> {
        self.mismatch
    }

    /// Returns the table from which the next page of the scan is read.
    pub fn scan_table(&self) -> Table {
        self.scan.table()
    }

    /// Returns the key after which the next page of the scan starts, or `None` for the first page
    /// of a table.
    pub fn scan_cursor(&self) -> Option<&Key> {
        self.scan.cursor.as_ref()
    }

    /// Returns the earlier digests that a [`ReplicaReport`] includes.
    pub fn samples(&self) -> impl Iterator<Item = DigestSample> + '_ {
        self.samples.values().copied()
    }

    /// Makes the next page of the verification scan the first one.
    pub fn restart_scan(&mut self) {
        self.scan = Scan::default();
    }

    /// Discards the result of the last scan if it found no corruption, and restarts the scan. The
    /// replica reports itself as unverified until the new scan has finished.
    pub fn require_new_scan(&mut self) {
        if self.condition == RowCondition::Intact {
            self.condition = RowCondition::Unverified;
            self.restart_scan();
        }
    }

    /// Marks the replica as corrupt, because a command or a read needed a row that failed its
    /// checksum. The replica is then repaired as if a scan had found the row.
    pub fn on_unreadable_row(&mut self) {
        self.mark_corrupt(ScanMismatch { difference: StateDigest::default(), unreadable_rows: 1 });
    }

    fn mark_corrupt(&mut self, mismatch: ScanMismatch) {
        if self.condition == RowCondition::Corrupt {
            return;
        }
        self.condition = RowCondition::Corrupt;
        self.mismatch = Some(mismatch);
        // A scan in progress may have passed the rows while they were still intact.
        self.restart_scan();
    }

    /// Starts tracking a copy. Its pages may lack the current rows of the keys in `changed`.
    pub fn start_copy(&mut self, id: u64, changed: BTreeSet<(KeyspaceId, Key)>) {
        self.copies.insert(id, CopyScan { changed, ..CopyScan::default() });
    }

    /// Returns a copy in progress. Accepting a loss ends all copies.
    pub fn copy(&self, id: u64) -> Option<&CopyScan> {
        self.copies.get(&id)
    }

    /// Like [`Self::copy`], for modification.
    pub fn copy_mut(&mut self, id: u64) -> Option<&mut CopyScan> {
        self.copies.get_mut(&id)
    }

    /// Stops tracking a copy.
    pub fn end_copy(&mut self, id: u64) {
        self.copies.remove(&id);
    }

    /// Returns whether a complete copy has the digest `expected`. If not, the replica is corrupt.
    pub(super) fn verify_copy(&mut self, id: u64, expected: StateDigest) -> bool {
        plant!(BackupNotVerified, return true);
        let Some(copy) = self.copies.get(&id) else { return false };
        let Some(mismatch) = copy.scan.mismatch(expected) else { return true };
        self.mark_corrupt(mismatch);
        false
    }

    /// Records that an entry wrote `row`, which changed its digest from `replaced` by `change`.
    pub(super) fn on_row_changed(&mut self, row: &Row, replaced: StateDigest, change: StateDigest) {
        for copy in self.copies.values_mut() {
            copy.on_row_changed(row, replaced);
        }
        plant!(ScanIgnoresConcurrentWrites, return);
        if self.scan.has_passed(row.keyspace, &row.key) {
            self.scan.sum += change;
        }
    }

    /// Records the digest after an entry.
    pub(super) fn on_entry_applied(&mut self, sample: DigestSample) {
        let level = sample.index.0.trailing_zeros().min(MAX_SAMPLE_LEVEL);
        self.samples.insert(level, sample);
    }

    /// Adds a page to the scan, and returns whether the scan is complete. `expected` is the current
    /// rolling digest without the sessions.
    pub(super) fn add_page(&mut self, page: DigestPage, expected: StateDigest) -> bool {
        if !self.scan.add_page(page) {
            return false;
        }
        self.mismatch = std::mem::take(&mut self.scan).mismatch(expected);
        self.condition = self.mismatch.map_or(RowCondition::Intact, |_| RowCondition::Corrupt);
        true
    }

    /// Declares the stored rows intact, and returns the amount to subtract from the rolling digest.
    /// Returns `None` unless the last scan found a mismatch and could read every row.
    pub(super) fn accept_stored_rows(&mut self) -> Option<StateDigest> {
        let mismatch = self.mismatch.filter(|mismatch| mismatch.unreadable_rows == 0)?;
        *self = Verification { condition: RowCondition::Intact, ..Verification::default() };
        Some(mismatch.difference)
    }
}

/// The result of verifying the local replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The replica is intact, and had the same digest as a majority of the voters at `index`.
    Healthy {
        /// The log index at which the digests were compared.
        index: LogIndex,
        /// Whether every voter took part and had the same digest.
        is_unanimous: bool,
    },
    /// The replica is corrupt or differs from the majority.
    Rebuild {
        /// The intact voters from which the replica may be rebuilt. Never empty.
        sources: BTreeSet<ReplicaId>,
    },
    /// The replica is corrupt, and no intact voter is known. Its rows must be kept.
    NoIntactReplica,
    /// The replica is intact but differs from another intact voter, and neither is in a majority.
    NoMajority,
    /// Too few replicas are verified or have a log index in common. A later attempt may succeed.
    Undecided,
}

/// Decides whether the local replica must be rebuilt. `peers` are the reports of the other replicas
/// that responded.
///
/// Only voters whose own scan succeeded count, as evidence and as sources of a rebuild.
pub fn judge_replica(
    local: &ReplicaReport,
    peers: &[ReplicaReport],
    membership: &Membership,
) -> Verdict {
    let is_intact_voter = |peer: &&ReplicaReport| {
        plant!(RebuiltFromCorruptReplica, return peer.condition != RowCondition::Installing);
        peer.condition == RowCondition::Intact && membership.is_voter(peer.replica)
    };
    let intact: Vec<&ReplicaReport> = peers.iter().filter(is_intact_voter).collect();
    match local.condition {
        RowCondition::Unverified | RowCondition::Installing => Verdict::Undecided,
        RowCondition::Corrupt if intact.is_empty() => Verdict::NoIntactReplica,
        RowCondition::Corrupt => {
            Verdict::Rebuild { sources: intact.iter().map(|peer| peer.replica).collect() }
        }
        RowCondition::Intact => compare_digests(local, &intact, membership),
    }
}

/// Returns whether the follower `local` should keep its rows until another voter has been rebuilt.
///
/// A rebuild drops the replica's rows first, so concurrent rebuilds could leave the leader with the
/// only copy. Among the voters that need a rebuild or may need one, the lowest ID goes first.
pub fn should_defer_rebuild(local: ReplicaId, peers: &[ReplicaReport]) -> bool {
    peers.iter().any(|peer| match peer.condition {
        RowCondition::Installing => true,
        RowCondition::Corrupt | RowCondition::Unverified => peer.replica < local,
        RowCondition::Intact => false,
    })
}

/// Like [`should_defer_rebuild`], for a follower that has all values but may lack tombstones.
///
/// Its rows are still a useful copy, so it also waits until two of the `other_voters` are intact.
pub fn should_keep_values(local: ReplicaId, peers: &[ReplicaReport], other_voters: usize) -> bool {
    let intact = peers.iter().filter(|peer| peer.condition == RowCondition::Intact).count();
    intact < other_voters.min(2)
        || peers.iter().any(|peer| peer.is_suspect() && peer.replica < local)
        || should_defer_rebuild(local, peers)
}

/// Returns whether a group can shrink to the voters `retained` without losing its last intact
/// copy. `reports` are from the voters that responded, including the local one.
///
/// A group without any intact replica may shrink, because waiting would not repair it.
pub fn is_shrink_safe(reports: &[ReplicaReport], retained: &BTreeSet<ReplicaId>) -> bool {
    let is_retained = |report: &ReplicaReport| retained.contains(&report.replica);
    let may_be_intact = |report: &ReplicaReport| {
        matches!(report.condition, RowCondition::Intact | RowCondition::Unverified)
    };
    reports.iter().any(|report| is_retained(report) && report.condition == RowCondition::Intact)
        || !reports.iter().any(|report| !is_retained(report) && may_be_intact(report))
}

/// Compares intact replicas at the highest log index for which all of them have a digest. With one
/// index for all, at most one digest has a majority.
fn compare_digests(
    local: &ReplicaReport,
    peers: &[&ReplicaReport],
    membership: &Membership,
) -> Verdict {
    let is_common =
        |sample: &&DigestSample| peers.iter().all(|peer| peer.digest_at(sample.index).is_some());
    let common = local.samples.iter().filter(is_common).max_by_key(|sample| sample.index);
    let Some(&DigestSample { index, digest }) = common else { return Verdict::Undecided };
    let replicas_with = |digest: Option<StateDigest>| -> BTreeSet<ReplicaId> {
        plant!(ReplicaDigestsNotCompared, return membership.replicas());
        let all = peers.iter().copied().chain([local]);
        all.filter(|report| report.digest_at(index) == digest).map(|it| it.replica).collect()
    };
    let is_majority = |replicas: &BTreeSet<ReplicaId>| {
        !membership.voters.is_empty() && membership.has_quorum(|voter| replicas.contains(&voter))
    };
    let agreeing = replicas_with(Some(digest));
    if is_majority(&agreeing) {
        return Verdict::Healthy { index, is_unanimous: membership.voters.is_subset(&agreeing) };
    }
    let mut others = peers.iter().map(|peer| replicas_with(peer.digest_at(index)));
    match others.find(is_majority) {
        Some(sources) => Verdict::Rebuild { sources },
        None if peers.iter().all(|peer| agreeing.contains(&peer.replica)) => Verdict::Undecided,
        None => Verdict::NoMajority,
    }
}
