//! Serves hash tree and row queries for anti-entropy, both for local exchanges and for peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    Message, ReplicaRejection, RequestId, TreeQuery, TreeReply, TreeRequest, TreeResult,
};
use coterie_core::types::{KeyspacePartition, Moment, NodeId, Timestamp};
use coterie_storage::store::RefreshMode;
use parking_lot::Mutex;

use crate::context::env::run_blocking;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::topology::AccessKind;

/// The maximum number of peer queries that are served concurrently. Further ones are rejected and
/// retried.
const MAX_CONCURRENT_QUERIES: usize = 32;

/// The maximum number of concurrent scans that list row versions, for this node and its peers
/// together. Each holds a blocking thread and a batch of rows.
pub(super) const MAX_CONCURRENT_LISTINGS: usize = 2;

/// How long a peer's query waits for this node to receive the newer ring that the peer already has.
const RING_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time from a node's start to the first scrub of its unreplicated partitions. With a
/// whole interval, a node that is restarted regularly might never scrub them.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(3600);

impl AntiEntropy {
    /// Serves a peer's query in a background task. Rejects the query if this node does not own the
    /// partition or is overloaded.
    ///
    /// If the peer has a newer ring, the query waits briefly for this node to receive that ring.
    /// Otherwise a repair that is started right after a ring change would fail.
    pub(crate) fn serve_tree_request(self: &Arc<Self>, from: NodeId, tree_request: TreeRequest) {
        let is_admitted =
            self.ownership.replica.admission.may_start_work(TrafficClass::AntiEntropy);
        let request = tree_request.request;
        let reject = move |rejection| rejection_reply(request, rejection);
        let started = self.peer_queries.lock().start(from, request, is_admitted);
        match started {
            Ok(true) => {}
            Ok(false) => return,
            Err(rejection) => return self.send_tree_reply(from, reject(rejection)),
        }
        let this = Arc::clone(self);
        self.ownership.tasks.spawn(async move {
            let reply = this.build_reply(tree_request).await;
            this.send_tree_reply(from, reply.unwrap_or_else(reject));
            this.peer_queries.lock().finish(from, request);
        });
    }

    async fn build_reply(&self, tree_request: TreeRequest) -> Result<TreeReply, ReplicaRejection> {
        let TreeRequest { request, keyspace, partition, epoch, query } = tree_request;
        let ownership = &self.ownership;
        let env = &self.ownership.env;
        tokio::select! { biased;
            () = ownership.topology.wait_until(|topology| topology.epoch >= epoch) => {}
            () = env.sleep_until(env.now() + RING_WAIT_TIMEOUT) => {}
        }
        let partition_key = (keyspace, partition);
        let topology = ownership.topology.load();
        let local_id = ownership.local_id;
        topology.check_can_serve_request(local_id, AccessKind::Read, partition_key, epoch)?;
        if epoch < topology.reap_floor(partition).epoch {
            // The peer's ring epoch predates the last rise of the reap floor (the timestamp up to
            // which tombstones may be purged). The peer's hash tree could include tombstones that
            // this node has already purged, so reject the query.
            return Err(ReplicaRejection::StaleRing);
        }
        if epoch > topology.epoch {
            return Err(ReplicaRejection::NotServing);
        }
        let complete = ownership.replica.has_all_data();
        // Raise the reap fence before reading the hash tree. Writes at or below the fence are
        // rejected from then on, so the tree reflects a fixed set of writes up to that timestamp.
        let fence = self.raise_reap_fence_if_root_query(partition_key, &query).await?;
        // The peer discards the result of a replica that is refilling, so skip the scan.
        let outcome = Ok(match complete {
            true => self.query_local_tree(partition_key, query).await?,
            false => TreeResult::Hashes(Vec::new()),
        });
        Ok(TreeReply { request, outcome, complete, fence })
    }

    /// If `query` is the root query, which starts an exchange, raises this node's reap fence and
    /// returns it. Returns a zero timestamp for other queries.
    ///
    /// The reap fence is a timestamp at or below which this node rejects new writes, so that the
    /// exchange compares a fixed set of writes up to that timestamp.
    ///
    /// Until its rollback check, a node keeps its fence and returns zero, so the exchange repairs
    /// rows but lets no tombstone be purged. Both sides of an exchange know the same reap floor, so
    /// this node's own floor reveals whether it may have rows whose tombstones the peer has purged.
    pub(super) async fn raise_reap_fence_if_root_query(
        &self,
        location: KeyspacePartition,
        query: &TreeQuery,
    ) -> Result<Timestamp, ReplicaRejection> {
        let topology = self.ownership.topology.load();
        self.ownership.check_rows_are_current(&topology, location, Timestamp::default())?;
        match query {
            TreeQuery::Root if self.ownership.fence.may_be_raised() => {
                self.ownership.fence.raise().await
            }
            _ => Ok(Timestamp::default()),
        }
    }

    /// Runs a query on the local replica.
    pub(super) async fn query_local_tree(
        &self,
        partition_key: KeyspacePartition,
        query: TreeQuery,
    ) -> Result<TreeResult, ReplicaRejection> {
        let env = &self.ownership.env;
        let queued_at = env.now();
        let permits = match query {
            TreeQuery::Rows { .. } => &self.listing_permits,
            _ => &self.hashing_permit,
        };
        // Acquiring cannot fail, because the semaphores are never closed.
        let _permit = permits.acquire().await;
        // A shutdown waits for the queries of peers, so skip the scans that are still queued.
        if self.ownership.tasks.stop_signal().is_stop_requested() {
            return Err(ReplicaRejection::NotServing);
        }
        let started_at = env.now();
        let pass = self.scrubs.refresh_mode_for(partition_key, &query, started_at);
        let pass = self.refreshes.lock().skip_if_redundant(partition_key, pass, queued_at);
        let replica = Arc::clone(&self.ownership.replica);
        let (keyspace, partition) = partition_key;
        let serve = move || replica.serve_tree_query(keyspace, partition, &query, pass);
        let result = run_blocking(&**env, serve).await?;
        self.refreshes.lock().record(partition_key, pass, started_at);
        Ok(result)
    }

    /// Periodically scrubs the partitions that have no other owner, and therefore no exchanges.
    pub(crate) async fn scrub_unreplicated_partitions(self: Arc<Self>) {
        let env = &self.ownership.env;
        let replica = &self.ownership.replica;
        let mut delay = self.scrubs.interval.min(FIRST_SCRUB_DELAY);
        while !delay.is_zero() {
            env.sleep_until(env.now() + delay).await;
            delay = self.scrubs.interval;
            for location in self.unreplicated_partitions() {
                replica.admission.wait_until_admitted(TrafficClass::AntiEntropy).await;
                let before = replica.store.anti_entropy_bytes_read();
                // The replica itself reports any corruption that the query finds.
                _ = self.query_local_tree(location, TreeQuery::Root).await;
                env.sleep_until(env.now() + self.cost_of_reads_since(before)).await;
            }
        }
    }

    fn unreplicated_partitions(&self) -> Vec<KeyspacePartition> {
        let topology = self.ownership.topology.load();
        let owned = topology.partitions_owned_by(self.ownership.local_id);
        owned.filter(|(_, owners, _)| owners.len() == 1).map(|(location, ..)| location).collect()
    }

    fn send_tree_reply(&self, to: NodeId, reply: TreeReply) {
        self.calls.send_reply(to, TrafficClass::AntiEntropy, Message::TreeReply(reply));
    }
}

pub(crate) fn rejection_reply(request: RequestId, rejection: ReplicaRejection) -> TreeReply {
    TreeReply { request, outcome: Err(rejection), complete: false, fence: Timestamp::default() }
}

/// The queries of peers that are in progress on this node.
#[derive(Default)]
pub(super) struct PeerQueries(Vec<(NodeId, RequestId)>);

impl PeerQueries {
    /// Registers a query. Returns false if it is already in progress. Such a duplicate is never
    /// rejected, because the peer would take the rejection for the response to the original.
    fn start(
        &mut self,
        from: NodeId,
        request: RequestId,
        is_admitted: bool,
    ) -> Result<bool, ReplicaRejection> {
        if self.0.contains(&(from, request)) {
            return Ok(false);
        }
        if !is_admitted || self.0.len() >= MAX_CONCURRENT_QUERIES {
            return Err(ReplicaRejection::Overloaded);
        }
        self.0.push((from, request));
        Ok(true)
    }

    fn finish(&mut self, from: NodeId, request: RequestId) {
        self.0.retain(|query| *query != (from, request));
    }
}

/// When the last successful refresh of each hash tree started. A repair queries a partition's root
/// twice for each other replica, and the queries that are queued together share one scan.
#[derive(Default)]
pub(super) struct RefreshTimes(BTreeMap<KeyspacePartition, Moment>);

impl RefreshTimes {
    fn record(&mut self, location: KeyspacePartition, mode: RefreshMode, started_at: Moment) {
        if mode != RefreshMode::Cached {
            self.0.insert(location, started_at);
        }
    }

    /// Returns the mode for a query that has waited since `queued_at`. A refresh that started later
    /// has seen every write that precedes the query, including those up to its reap fence.
    fn skip_if_redundant(
        &self,
        location: KeyspacePartition,
        mode: RefreshMode,
        queued_at: Moment,
    ) -> RefreshMode {
        let is_current = self.0.get(&location).is_some_and(|started_at| *started_at > queued_at);
        if is_current && mode == RefreshMode::Stale { RefreshMode::Cached } else { mode }
    }
}

/// Tracks when each partition was last scrubbed. A scrub rehashes all rows of a partition,
/// including those that have not been written since they were last hashed.
///
/// A scrub runs at the start of an exchange, so that the exchange repairs any corrupt rows that the
/// scrub finds.
pub(super) struct ScrubSchedule {
    /// The scrub interval. Zero disables scrubbing.
    interval: Duration,
    last: Mutex<BTreeMap<KeyspacePartition, Moment>>,
}

impl ScrubSchedule {
    pub(super) fn new(interval: Duration) -> ScrubSchedule {
        ScrubSchedule { interval, last: Mutex::default() }
    }

    /// Returns how much of the partition's hash tree to recompute before running `query`. All rows
    /// are rehashed if a scrub is due.
    ///
    /// A partition's first query counts as a scrub, because building its tree reads all rows.
    fn refresh_mode_for(
        &self,
        partition_key: KeyspacePartition,
        query: &TreeQuery,
        now: Moment,
    ) -> RefreshMode {
        // Every exchange starts with a root query, which refreshes the hash tree. Later queries
        // reuse that tree, because under continuous writes each refresh would cost another scan.
        if *query != TreeQuery::Root {
            return RefreshMode::Cached;
        }
        let interval = self.interval;
        if interval.is_zero() {
            return RefreshMode::Stale;
        }
        let mut last = self.last.lock();
        let last = last.entry(partition_key).or_insert(now);
        if now.since(*last) < interval {
            return RefreshMode::Stale;
        }
        *last = now;
        RefreshMode::All
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{KeyspaceId, PartitionId};

    use super::*;

    const PARTITION_KEY: KeyspacePartition = (KeyspaceId::DEFAULT, PartitionId(1));

    #[test]
    fn resent_query_is_ignored_until_the_original_finishes() {
        let mut queries = PeerQueries::default();
        let peer = NodeId(1);
        for request in 0..MAX_CONCURRENT_QUERIES as u64 {
            assert_eq!(queries.start(peer, RequestId(request), true), Ok(true));
        }
        let overloaded = Err(ReplicaRejection::Overloaded);
        assert_eq!(queries.start(peer, RequestId(0), false), Ok(false));
        assert_eq!(queries.start(NodeId(2), RequestId(0), true), overloaded);
        queries.finish(peer, RequestId(0));
        assert_eq!(queries.start(peer, RequestId(0), false), overloaded);
        assert_eq!(queries.start(peer, RequestId(0), true), Ok(true));
    }

    #[test]
    fn query_shares_only_a_refresh_that_started_after_it() {
        let mut refreshes = RefreshTimes::default();
        refreshes.record(PARTITION_KEY, RefreshMode::Stale, Moment(5));
        refreshes.record(PARTITION_KEY, RefreshMode::Cached, Moment(9));
        let mode_for = |mode, at| refreshes.skip_if_redundant(PARTITION_KEY, mode, Moment(at));
        assert_eq!(mode_for(RefreshMode::Stale, 4), RefreshMode::Cached);
        assert_eq!(mode_for(RefreshMode::Stale, 5), RefreshMode::Stale);
        assert_eq!(mode_for(RefreshMode::All, 4), RefreshMode::All);
    }

    #[test]
    fn only_tree_root_query_triggers_full_rehash() {
        let scrubs = ScrubSchedule::new(Duration::from_secs(1));
        let pass = |query, seconds: u64| {
            scrubs.refresh_mode_for(PARTITION_KEY, &query, Moment(seconds * 1_000_000))
        };
        assert_eq!(pass(TreeQuery::Root, 5), RefreshMode::Stale, "a new tree needs no scrub");
        assert_eq!(pass(TreeQuery::Branches, 6), RefreshMode::Cached);
        assert_eq!(pass(TreeQuery::Root, 6), RefreshMode::All);
        assert_eq!(pass(TreeQuery::Root, 6), RefreshMode::Stale);
    }

    #[test]
    fn zero_interval_disables_scrubs() {
        let scrubs = ScrubSchedule::new(Duration::ZERO);
        for seconds in 0..2 {
            let now = Moment(seconds * 1_000_000);
            assert_eq!(
                scrubs.refresh_mode_for(PARTITION_KEY, &TreeQuery::Root, now),
                RefreshMode::Stale
            );
        }
    }
}
