//! Rounds: reads a peer's journal from this node's cursors, and fetches the rows that it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::SyncMark;
use coterie_core::message::ReplicaRejection;
use coterie_core::plant;
use coterie_core::quorum::anti_entropy::cursor::RoundStart;
use coterie_core::quorum::anti_entropy::{
    LogEnd, SyncQuery, SyncReply, entries_to_check, lacks_row,
};
use coterie_core::quorum::feed::log::LogPosition;
use coterie_core::types::{Key, KeyspaceId, NodeId, RowData, Timestamp};
use coterie_storage::store::StoreError;
use futures_util::stream::{self, StreamExt};

use super::outcome::{AntiEntropyError, AntiEntropyStats};
use super::rows::CopyDirection;
use super::{AntiEntropy, PeerSignals};
use crate::context::env::run_blocking;
use crate::context::progress::record_error;
use crate::replica::LocalNode;
use crate::replica::committer::recent_rows::RowHash;
use crate::topology::Topology;

/// The longest pause between two rounds with a peer. It bounds the lag of an idle cluster.
const IDLE_PAUSE: Duration = Duration::from_secs(5);

/// The pause after a round that found entries or failed. It is short, so that the rows of the next
/// entries are still in a memtable.
const BUSY_PAUSE: Duration = Duration::from_millis(500);

/// A missing row that is younger than this may be a write in flight to this node.
const IN_FLIGHT_AGE_MS: u64 = 2_000;

/// How long a round waits for writes in flight before it fetches their rows.
const IN_FLIGHT_WAIT: Duration = Duration::from_millis(100);

/// The maximum number of keyspaces whose logs a round reads concurrently.
const MAX_CONCURRENT_LOGS: usize = 8;

/// The result of a round that the peer has accepted.
#[derive(Default)]
struct RoundResult {
    /// Whether any of the peer's logs had grown.
    has_changes: bool,
    /// The keyspaces whose logs could not be read to their ends.
    failures: BTreeMap<KeyspaceId, AntiEntropyError>,
}

impl AntiEntropy {
    /// Runs rounds with `peer` until the task is cancelled.
    pub(super) async fn run_rounds(&self, peer: NodeId, signals: &PeerSignals) {
        let env = &self.ownership.env;
        let mut since = None;
        loop {
            let mut pause = IDLE_PAUSE;
            let requested = self.runs.lock().pairs_awaiting_round(peer);
            if self.is_enabled() || !requested.is_empty() {
                let only = BTreeSet::from_iter(requested.iter().map(|(_, pair)| pair.keyspace));
                let only = (!self.is_enabled()).then_some(only);
                let epoch = self.ownership.topology.load().epoch;
                let result = self.run_round(peer, &mut since, only).await;
                let first_error = match &result {
                    Ok(round) => round.failures.values().next(),
                    Err(error) => Some(error),
                };
                if let Some(&error) = first_error
                    && self.is_overtaken_by_ring(error, epoch).await
                {
                    continue;
                }
                if let Some(error) = first_error {
                    record_error(error);
                }
                let is_busy = match &result {
                    Ok(round) => round.has_changes || !round.failures.is_empty(),
                    Err(error) => *error != AntiEntropyError::NotConnected,
                };
                for (run, pair) in requested {
                    let error = match &result {
                        Ok(round) => round.failures.get(&pair.keyspace).copied(),
                        Err(error) => Some(*error),
                    };
                    // An uncovered partition waits for its comparison, and then for another round.
                    if error.is_some() || !self.cursors.synced_rounds([pair].into_iter()).is_empty()
                    {
                        self.runs.lock().on_attempt_finished(run, pair, error);
                    }
                }
                pause = if is_busy { BUSY_PAUSE } else { IDLE_PAUSE };
                signals.comparisons.notify_one();
            }
            if self.is_enabled() {
                pause = pause.min(self.ownership.replica.live.anti_entropy_interval.get());
            }
            tokio::select! { biased;
                () = signals.round.notified() => {}
                () = env.sleep_until(env.now() + pause) => {}
            }
        }
    }

    /// Runs one round, for all keyspaces or `only` some. `since` is a position that all cursors for
    /// `peer` have reached, if one is known.
    async fn run_round(
        &self,
        peer: NodeId,
        since: &mut Option<LogPosition>,
        only: Option<BTreeSet<KeyspaceId>>,
    ) -> Result<RoundResult, AntiEntropyError> {
        let env = &self.ownership.env;
        self.check_can_sync_with(peer)?;
        let local_fence = self.confirm_fence().await;
        let epoch = self.cursors.refresh().await.epoch;
        let at = env.now();
        let wall_ms = env.wall_ms();
        let mut keyspaces = self.start_round(peer, since);
        keyspaces.retain(|keyspace| only.as_ref().is_none_or(|only| only.contains(keyspace)));
        if keyspaces.is_empty() {
            return Ok(RoundResult::default());
        }
        let reply = self.query(peer, epoch, SyncQuery::Ends { since: *since }).await;
        let SyncReply::Ends { fence, ends } = reply.inspect_err(|it| self.on_failure(peer, *it))?
        else {
            return Err(AntiEntropyError::InvalidResponse);
        };
        let start =
            RoundStart { mark: SyncMark { at: local_fence.min(fence), epoch }, at, wall_ms };
        let lists_all_logs = since.is_none();
        let logs = &ends.logs;
        let read_log = |keyspace| async move {
            let result = match logs.get(&keyspace) {
                Some(end) => self.read_log(peer, keyspace, *end).await,
                // The peer does not know the keyspace yet.
                None if lists_all_logs => Err(ReplicaRejection::NotServing.into()),
                None => Ok(false),
            };
            let mut start = start;
            if result == Ok(true) && start.mark.at > Timestamp::default() {
                start.mark.at = start.mark.at.min(self.query_fence(peer, ends.all).await);
            }
            match result {
                Ok(_) => _ = self.cursors.with(keyspace, |it| it.complete_round(peer, start)),
                Err(error) => self.on_failure(peer, error),
            }
            result.err().map(|error| (keyspace, error))
        };
        let errors = stream::iter(keyspaces).map(read_log).buffer_unordered(MAX_CONCURRENT_LOGS);
        let failures = BTreeMap::from_iter(errors.collect::<Vec<_>>().await.into_iter().flatten());
        if failures.is_empty() {
            self.ownership.replica.metrics.anti_entropy_rounds.inc();
            *since = only.is_none().then_some(ends.all);
        }
        Ok(RoundResult { has_changes: !logs.is_empty(), failures })
    }

    /// Returns the peer's current fence. It is zero if the peer has lost rows since the round started,
    /// in which case a fetch may have returned an older row than that of its entry.
    async fn query_fence(&self, peer: NodeId, since: LogPosition) -> Timestamp {
        let epoch = self.cursors.refresh().await.epoch;
        match self.query(peer, epoch, SyncQuery::Ends { since: Some(since) }).await {
            Ok(SyncReply::Ends { fence, .. }) => fence,
            _ => Timestamp::default(),
        }
    }

    /// Returns the keyspaces that this node shares with `peer`. Resets `since` if one has no cursor.
    fn start_round(&self, peer: NodeId, since: &mut Option<LogPosition>) -> Vec<KeyspaceId> {
        let mut state = self.cursors.lock();
        let mut keyspaces = Vec::new();
        for (keyspace, cursors) in state.keyspaces.iter_mut().filter(|(_, it)| it.has_peer(peer)) {
            cursors.start_round(peer);
            keyspaces.push(*keyspace);
            if cursors.cursor(peer).is_none() {
                *since = None;
            }
        }
        keyspaces
    }

    /// Advances a cursor to `end`, or beyond. Returns whether any row had to be fetched.
    async fn read_log(
        &self,
        peer: NodeId,
        keyspace: KeyspaceId,
        end: LogEnd,
    ) -> Result<bool, AntiEntropyError> {
        let position = self.cursors.with(keyspace, |cursors| {
            cursors.ensure_cursor(peer, end);
            cursors.cursor(peer).map(|cursor| cursor.position())
        });
        let mut after = position.flatten().ok_or(AntiEntropyError::Moving)?;
        plant!(RoundEndsEarly, return Ok(false));
        let mut has_fetched = false;
        // A position beyond the end is from a history that was rolled back. The peer reports a gap.
        while after != end.position {
            let topology = self.cursors.refresh().await;
            let query = SyncQuery::Entries { keyspace, after };
            let SyncReply::Entries(page) = self.query(peer, topology.epoch, query).await? else {
                return Err(AntiEntropyError::InvalidResponse);
            };
            if page.has_gap {
                tracing::info!(%peer, keyspace = keyspace.0,
                    "a peer's journal does not reach this node's cursor; comparing all partitions");
                self.cursors.with(keyspace, |cursors| cursors.skip_gap(peer, end.position));
                return Ok(has_fetched);
            }
            if page.position <= after {
                return Err(AntiEntropyError::InvalidResponse);
            }
            let fetched = self.fetch_missing_rows(peer, keyspace, &topology, page.entries).await;
            plant!(FailedFetchSkipped, let fetched = fetched.or(Ok::<_, AntiEntropyError>(false)));
            has_fetched |= fetched?;
            self.cursors.with(keyspace, |cursors| cursors.advance(peer, page.position));
            after = page.position.min(end.position);
        }
        Ok(has_fetched)
    }

    /// Fetches the current rows for the entries that this node lacks. Returns whether there were any.
    async fn fetch_missing_rows(
        &self,
        peer: NodeId,
        keyspace: KeyspaceId,
        topology: &Arc<Topology>,
        entries: Vec<(Key, RowData)>,
    ) -> Result<bool, AntiEntropyError> {
        let env = &self.ownership.env;
        let mut missing = self.find_missing(keyspace, topology, entries).await?;
        let now_ms = self.ownership.replica.clock.corrected_wall_ms();
        let may_be_in_flight = |entry: &RowData| {
            entry.latest_timestamp().wall_ms().abs_diff(now_ms) < IN_FLIGHT_AGE_MS
        };
        if missing.iter().any(|(_, entry)| may_be_in_flight(entry)) {
            env.sleep_until(env.now() + IN_FLIGHT_WAIT).await;
            missing = self.find_missing(keyspace, topology, missing).await?;
        }
        let keys = Vec::from_iter(BTreeSet::from_iter(missing.into_iter().map(|(key, _)| key)));
        let copied =
            self.copier.copy(peer, keyspace, topology, CopyDirection::Fetch, &keys).await?;
        // A row that cannot be copied must not hold up the other partitions.
        for partition in copied.failures.into_keys() {
            self.cursors.with(keyspace, |cursors| cursors.uncover(peer, partition));
        }
        let stats = AntiEntropyStats { differing: copied.rows, sent: 0, fetched: copied.rows };
        self.runs.lock().add_stats(peer, keyspace, stats);
        Ok(!keys.is_empty())
    }

    async fn find_missing(
        &self,
        keyspace: KeyspaceId,
        topology: &Arc<Topology>,
        entries: Vec<(Key, RowData)>,
    ) -> Result<Vec<(Key, RowData)>, ReplicaRejection> {
        if entries.is_empty() {
            return Ok(entries);
        }
        let replica = &self.ownership.replica;
        let local = Arc::clone(replica);
        let topology = Arc::clone(topology);
        let find = move || missing_entries(&local, &topology, keyspace, &entries);
        let missing = run_blocking(&*self.ownership.env, find).await;
        missing.map_err(|error| replica.rejection_for_store_error(&error))
    }

    pub(super) fn on_failure(&self, peer: NodeId, error: AntiEntropyError) {
        self.ownership.replica.metrics.anti_entropy_failures.inc();
        tracing::debug!(%peer, %error, "anti-entropy with a peer failed; will retry");
    }
}

/// Returns the entries whose writes the store may lack. Blocks on the disk.
///
/// Reaped rows are hidden by the floors of `topology`, which the peer also has. The store may learn
/// them later, and a reaped tombstone must not make this node skip a row that 0.1.0 has restored.
fn missing_entries(
    local: &LocalNode,
    topology: &Topology,
    keyspace: KeyspaceId,
    entries: &[(Key, RowData)],
) -> Result<Vec<(Key, RowData)>, StoreError> {
    let merge = keyspace.merge_strategy();
    let mut missing = Vec::new();
    let mut entries = entries_to_check(merge, entries);
    remove_recently_stored(local, topology, keyspace, &mut entries);
    for (key, entry) in entries {
        let partition = topology.ring.partition_of(key);
        let floor = topology.reap_floor(partition);
        if floor.can_purge_record(entry) {
            continue;
        }
        let own = match local.store.read((keyspace, partition), key) {
            Err(error) if error.is_corruption() => None,
            read => read?.filter(|record| !floor.can_purge_record(record)),
        };
        if lacks_row(merge, own.map(|record| record.row_version()), entry.row_version()) {
            missing.push((key.clone(), entry.clone()));
        }
    }
    // A second check must see the entries in the order of the log.
    missing.reverse();
    Ok(missing)
}

/// Removes the entries whose rows this node has recently stored, and therefore still has.
fn remove_recently_stored(
    local: &LocalNode,
    topology: &Topology,
    keyspace: KeyspaceId,
    entries: &mut Vec<&(Key, RowData)>,
) {
    // A row at or below a floor may have been reaped since this node stored it.
    let floors = topology.state.reap_state().floors();
    let highest_floor = floors.map(|(_, floor)| floor.at).max().unwrap_or_default();
    let hash = |(key, entry): &&(Key, RowData)| {
        (entry.version.timestamp > highest_floor).then(|| RowHash::new(keyspace, key, entry))
    };
    let mut hashes = Vec::from_iter(entries.iter().map(hash)).into_iter();
    let recent = local.committer.recent_rows.lock();
    let loss_count = local.store.loss_count();
    entries.retain(|_| !hashes.next().flatten().is_some_and(|it| recent.contains(it, loss_count)));
}
