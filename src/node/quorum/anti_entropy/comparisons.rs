//! Full comparisons: compares a partition with a peer, one range of keys at a time.
//!
//! Each range uses the ring epoch in which it starts, so a comparison survives a rising reap floor.
//! A row that was read before the floor rose carries the old epoch, and is rejected.
//!
//! A comparison of an uncovered partition copies rows only to this node, and is rate-limited unless
//! a repair waits for it. `repair --full` and the scrub copy in both directions, and only the scrub
//! is rate-limited. The scrub resumes after a restart, and skips an unreachable peer until its next
//! pass.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::listing::{Direction, KeyRange};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{ReplicaRejection, VersionPage};
use coterie_core::plant;
use coterie_core::quorum::anti_entropy::{RangeDifferences, SyncQuery, SyncReply, range_digest};
use coterie_core::quorum::gate::{Operation, Origin, Request};
use coterie_core::types::{Key, KeyspacePartition, Moment, NodeId, ReplicaPair};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use super::digests::{fetch_digests, read_digests};
use super::outcome::{AntiEntropyError, AntiEntropyStats};
use super::rows::CopyDirection;
use super::runs::MAX_ATTEMPTS;
use super::{AntiEntropy, PeerSignals};
use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error};
use crate::topology::Topology;

/// The maximum number of partitions that are compared with one peer concurrently.
const MAX_CONCURRENT_COMPARISONS: usize = 8;

/// The number of partitions after which the comparisons with a peer check for new repairs.
const BATCH_PARTITIONS: usize = 256;

/// The delay before a range is compared again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The longest pause after comparisons that have all failed. It doubles from [`RETRY_DELAY`].
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// After a comparison that has read a partition but could not copy one of its rows, that partition
/// is paused for this multiple of the duration, up to [`MAX_ROW_FAILURE_PAUSE`]. Such a row may remain
/// for long.
const ROW_FAILURE_PAUSE_FACTOR: u32 = 20;
const MAX_ROW_FAILURE_PAUSE: Duration = Duration::from_secs(3600);

/// Why a partition is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// This node's cursor does not cover it. The peer has its own cursor, so no rows are sent.
    Cover,
    /// The operator has requested a full repair with this number.
    Repair(u64),
    /// The scrub is due.
    Scrub,
}

/// The result of comparing one range of keys.
struct ComparedRange {
    /// The last key of the range, or `None` at the end of the partition.
    reached: Option<Key>,
    /// Why one of its rows could not be copied.
    failure: Option<ReplicaRejection>,
}

/// The partitions that are not compared for now, because one of their rows cannot be copied.
#[derive(Default)]
struct RowFailurePauses {
    resume_at: BTreeMap<ReplicaPair, Moment>,
}

impl RowFailurePauses {
    /// Records the result of a comparison that ran from `started` until `now`.
    fn record(
        &mut self,
        pair: ReplicaPair,
        result: Result<(), AntiEntropyError>,
        started: Moment,
        now: Moment,
    ) {
        self.resume_at.retain(|other, resume_at| *other != pair && *resume_at > now);
        if result.is_err_and(AntiEntropyError::is_row_failure) {
            let pause = now.since(started) * ROW_FAILURE_PAUSE_FACTOR;
            self.resume_at.insert(pair, now + pause.min(MAX_ROW_FAILURE_PAUSE));
        }
    }

    fn is_paused(&self, pair: ReplicaPair, now: Moment) -> bool {
        self.resume_at.get(&pair).is_some_and(|resume_at| now < *resume_at)
    }
}

impl AntiEntropy {
    /// Runs the full comparisons with `peer` until the task is cancelled. Every round wakes it.
    pub(super) async fn run_comparisons(&self, peer: NodeId, signals: &PeerSignals) {
        let env = &self.ownership.env;
        let mut backoff = Duration::ZERO;
        let mut resume_at = env.now();
        let pauses = Mutex::new(RowFailurePauses::default());
        loop {
            idle(signals.comparisons.notified()).await;
            let mut due = self.due_comparisons(peer, env.now() >= resume_at, &pauses);
            let has_equal_partitions = self.finish_equal_partitions(peer, &mut due).await;
            let due = stream::iter(due)
                .map(|(pair, purpose)| self.run_comparison(pair, purpose, &pauses));
            let results: Vec<_> = due.buffer_unordered(MAX_CONCURRENT_COMPARISONS).collect().await;
            if has_equal_partitions || results.contains(&Ok(())) {
                backoff = Duration::ZERO;
                signals.round.notify_one();
                signals.comparisons.notify_one();
            } else if !results.is_empty() {
                backoff = (2 * backoff).clamp(RETRY_DELAY, MAX_BACKOFF);
                resume_at = env.now() + backoff;
            }
        }
    }

    /// Returns the comparisons that repairs wait for, and with `includes_others` also a batch of the
    /// other partitions that are neither covered nor paused.
    fn due_comparisons(
        &self,
        peer: NodeId,
        includes_others: bool,
        pauses: &Mutex<RowFailurePauses>,
    ) -> Vec<(ReplicaPair, Purpose)> {
        let runs = self.runs.lock();
        let repairs = runs.pairs_awaiting_comparison(peer).into_iter();
        let mut due = Vec::from_iter(repairs.map(|(run, pair)| (pair, Purpose::Repair(run))));
        if self.check_can_sync_with(peer).is_err() {
            return due;
        }
        let state = self.cursors.lock();
        let uncovered = state.keyspaces.iter().flat_map(|(keyspace, cursors)| {
            let keyspace = *keyspace;
            cursors.uncovered(peer).map(move |partition| ReplicaPair { keyspace, partition, peer })
        });
        let (requested, mut others): (Vec<_>, Vec<_>) = uncovered.partition(|it| runs.awaits(*it));
        if !(includes_others && self.is_enabled()) {
            others.clear();
        }
        let now = self.ownership.env.now();
        others.retain(|pair| !pauses.lock().is_paused(*pair, now));
        // A random start keeps the partitions that always fail from starving the others.
        if others.len() > BATCH_PARTITIONS {
            let start = self.ownership.env.random() % others.len() as u64;
            others.rotate_left(start as usize);
            others.truncate(BATCH_PARTITIONS);
        }
        due.extend(requested.into_iter().chain(others).map(|pair| (pair, Purpose::Cover)));
        due
    }

    /// Finishes and removes the comparisons of the partitions that have the same digest on `peer`.
    /// Returns whether there were any.
    async fn finish_equal_partitions(
        &self,
        peer: NodeId,
        due: &mut Vec<(ReplicaPair, Purpose)>,
    ) -> bool {
        if due.is_empty() || self.check_can_sync_with(peer).is_err() {
            return false;
        }
        let is_paced = {
            let runs = self.runs.lock();
            !due.iter().any(|(pair, _)| runs.awaits(*pair))
        };
        self.cursors.refresh().await;
        for (pair, _) in due.iter().filter(|(_, purpose)| *purpose == Purpose::Cover) {
            self.cursors.with(pair.keyspace, |it| it.next_range(peer, pair.partition));
        }
        let locations = Vec::from_iter(due.iter().map(|(pair, _)| (pair.keyspace, pair.partition)));
        let equal = self.find_equal_partitions(peer, &locations, is_paced).await;
        self.cursors.refresh().await;
        let is_equal =
            |(pair, _): &mut (ReplicaPair, _)| equal.contains(&(pair.keyspace, pair.partition));
        for (pair, purpose) in due.extract_if(.., is_equal) {
            match purpose {
                Purpose::Repair(run) => self.runs.lock().finish_pair(run, pair, None),
                _ => {
                    _ = self
                        .cursors
                        .with(pair.keyspace, |it| it.finish_range(peer, pair.partition, None))
                }
            }
            self.ownership.replica.metrics.anti_entropy_comparisons.inc();
        }
        !equal.is_empty()
    }

    /// Returns those of `locations` that are small, and have the same rows on `peer`.
    async fn find_equal_partitions(
        &self,
        peer: NodeId,
        locations: &[KeyspacePartition],
        is_paced: bool,
    ) -> BTreeSet<KeyspacePartition> {
        if is_paced {
            self.read_rate.wait_until_ready().await;
        }
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
        let remote = fetch_digests(&self.ownership, &self.calls, peer, locations).await;
        let candidates = Vec::from_iter(remote.keys().copied());
        let mut rest = candidates.as_slice();
        let mut equal = BTreeSet::new();
        while !rest.is_empty() {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = idle(self.scan_permits.acquire()).await;
            let local = read_digests(&self.ownership, self.ownership.topology.load(), rest).await;
            if is_paced {
                self.read_rate.charge(2 * local.bytes);
            }
            let compared = rest.iter().zip(&local.digests);
            let same = compared.filter(|(location, digest)| **digest == Some(remote[*location]));
            equal.extend(same.map(|(location, _)| *location));
            rest = &rest[local.digests.len()..];
        }
        equal
    }

    /// Compares a partition, and reports the result to the repairs that wait for it.
    async fn run_comparison(
        &self,
        pair: ReplicaPair,
        purpose: Purpose,
        pauses: &Mutex<RowFailurePauses>,
    ) -> Result<(), AntiEntropyError> {
        let env = &self.ownership.env;
        let started = env.now();
        let result = self.compare_partition(pair, purpose).await;
        if let Err(error) = result {
            record_error(error);
        }
        pauses.lock().record(pair, result, started, env.now());
        match (purpose, result) {
            (Purpose::Repair(run), _) => self.runs.lock().finish_pair(run, pair, result.err()),
            (_, Err(error)) => self.runs.lock().fail_rounds_for(pair, error),
            (_, Ok(())) => {}
        }
        result
    }

    /// Compares a partition, and retries a range a few times after a transient error.
    ///
    /// A row that cannot be copied fails the comparison, but only after the later ranges have been
    /// repaired. They do not count toward covering the partition.
    pub(super) async fn compare_partition(
        &self,
        pair: ReplicaPair,
        purpose: Purpose,
    ) -> Result<(), AntiEntropyError> {
        let ReplicaPair { keyspace, partition, peer } = pair;
        let env = &self.ownership.env;
        let mut after = None;
        let mut attempts = 0;
        let mut failure: Option<ReplicaRejection> = None;
        loop {
            if purpose == Purpose::Cover && failure.is_none() {
                let next = self.cursors.with(keyspace, |it| it.next_range(peer, partition));
                after = next.flatten().ok_or(AntiEntropyError::Moving)?;
            }
            let epoch = self.ownership.topology.load().epoch;
            let compared = self.compare_range(pair, after.clone(), purpose).await;
            if let Err(error) = compared
                && self.is_overtaken_by_ring(error, epoch).await
            {
                continue;
            }
            attempts += 1;
            match compared {
                Ok(range) => {
                    after = range.reached;
                    failure = failure.or(range.failure);
                }
                Err(error) if error.is_transient() && attempts < MAX_ATTEMPTS => {
                    env.sleep_until(env.now() + RETRY_DELAY).await;
                    continue;
                }
                Err(error) => {
                    self.on_failure(peer, error);
                    return Err(error);
                }
            }
            attempts = 0;
            if purpose == Purpose::Cover && failure.is_none() {
                self.cursors.with(keyspace, |it| it.finish_range(peer, partition, after.clone()));
            }
            if after.is_none() {
                break;
            }
        }
        if let Some(error) = failure.map(AntiEntropyError::Rejected) {
            self.on_failure(peer, error);
            return Err(error);
        }
        self.ownership.replica.metrics.anti_entropy_comparisons.inc();
        Ok(())
    }

    /// Compares the next range after the key `after`, and copies the rows that differ.
    async fn compare_range(
        &self,
        pair: ReplicaPair,
        after: Option<Key>,
        purpose: Purpose,
    ) -> Result<ComparedRange, AntiEntropyError> {
        let ReplicaPair { keyspace, partition, peer } = pair;
        let location = (keyspace, partition);
        plant!(CoveredWithoutComparison if purpose == Purpose::Cover,
            return Ok(ComparedRange { reached: None, failure: None }));
        self.check_can_sync_with(peer)?;
        let is_paced = !self.runs.lock().awaits(pair);
        if is_paced {
            self.read_rate.wait_until_ready().await;
        }
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
        let topology = self.cursors.refresh().await;
        let (local, bytes) = self.scan_versions(&topology, location, after.as_ref(), None).await?;
        if is_paced {
            // The peer reads the range too, without waiting for its own limit.
            self.read_rate.charge(2 * bytes);
        }
        let through = local.reached.clone();
        let digest = range_digest(&local.rows);
        let query = SyncQuery::Range { location, after: after.clone(), through, digest };
        let remote = match self.query(peer, topology.epoch, query).await? {
            SyncReply::SameRange => {
                return Ok(ComparedRange { reached: local.reached, failure: None });
            }
            SyncReply::Versions(page) if page.reached.is_none() || page.reached > after => page,
            _ => return Err(AntiEntropyError::InvalidResponse),
        };
        let mut differences = RangeDifferences::find(keyspace.merge_strategy(), local, remote);
        if purpose == Purpose::Cover {
            differences.send.clear();
            differences.count = differences.fetch.len() as u64;
        }
        let copy = |direction, keys| self.copier.copy(peer, keyspace, &topology, direction, keys);
        let sent = copy(CopyDirection::Send, &differences.send).await?;
        let fetched = copy(CopyDirection::Fetch, &differences.fetch).await?;
        let failure = sent.failures.values().chain(fetched.failures.values()).next().copied();
        let sent = sent.rows;
        let fetched = fetched.rows;
        if differences.count > 0 && purpose != Purpose::Cover && failure.is_none() {
            tracing::info!(keyspace = keyspace.0, partition = partition.0, %peer, sent, fetched,
                "repaired differences between replicas");
        }
        let stats = AntiEntropyStats { differing: differences.count, sent, fetched };
        self.runs.lock().add_stats(peer, keyspace, stats);
        Ok(ComparedRange { reached: differences.reached, failure })
    }

    /// Reads the first versions in a range of a local partition, and returns them with the size
    /// of their rows. The range starts after the key `after`, and includes the key `through`.
    pub(super) async fn scan_versions(
        &self,
        topology: &Topology,
        location: KeyspacePartition,
        after: Option<&Key>,
        through: Option<&Key>,
    ) -> Result<(VersionPage, u64), ReplicaRejection> {
        let request =
            Request::new(Operation::Compare, Origin::AntiEntropy, location, topology.epoch);
        let mut keys = KeyRange::above(after);
        if let Some(through) = through {
            keys = keys.through(through, Direction::Forward);
        }
        let floor = topology.reap_floor(location.1);
        let ownership = Arc::clone(&self.ownership);
        // Acquiring cannot fail, because the semaphore is never closed.
        let _permit = idle(self.scan_permits.acquire()).await;
        let scan = move || {
            ownership.read_blocking(&request, |it, permit| it.scan_versions(permit, keys, floor))
        };
        let (page, bytes) = run_blocking(&*self.ownership.env, scan).await?;
        self.ownership.replica.metrics.anti_entropy_rows_hashed.inc_by(page.rows.len() as u64);
        Ok((page, bytes))
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{KeyspaceId, PartitionId};

    use super::*;

    #[test]
    fn row_failure_pauses_only_its_own_partition() {
        let pair = |keyspace, partition| ReplicaPair {
            keyspace: KeyspaceId(keyspace),
            partition: PartitionId(partition),
            peer: NodeId(1),
        };
        let at = |seconds| Moment(0) + Duration::from_secs(seconds);
        let corrupt = Err(AntiEntropyError::Rejected(ReplicaRejection::Corrupt));
        let mut pauses = RowFailurePauses::default();
        pauses.record(pair(1, 1), corrupt, at(0), at(10));
        pauses.record(pair(1, 2), Err(AntiEntropyError::NotConnected), at(0), at(10));
        pauses.record(pair(2, 1), Ok(()), at(0), at(10));
        let pairs = [pair(1, 1), pair(1, 2), pair(2, 1)];
        assert_eq!(pairs.map(|pair| pauses.is_paused(pair, at(209))), [true, false, false]);
        assert!(!pauses.is_paused(pair(1, 1), at(210)));

        pauses.record(pair(1, 1), corrupt, at(0), at(1000));
        assert!(pauses.is_paused(pair(1, 1), at(4599)));
        assert!(!pauses.is_paused(pair(1, 1), at(4600)), "the pause is limited");
        pauses.record(pair(1, 1), Ok(()), at(1000), at(1001));
        assert!(!pauses.is_paused(pair(1, 1), at(1001)), "a repair has succeeded");
    }
}
