//! Serves one client's watch on a quorum keyspace.
//!
//! The watch long-polls the change log of every node that owns or is receiving a watched partition,
//! and delivers one page in each message. A [`FeedTracker`] holds its positions and decides whether
//! it is lost. An initial snapshot lists the rows of each node before the polls start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::{Reply, RequestError, RequestOptions};
use coterie_core::load::shares::UserId;
use coterie_core::quorum::feed::tracker::{Coverage, FeedOrigin, FeedTracker};
use coterie_core::quorum::feed::{ChangedRow, FeedQuery, FeedRequest};
use coterie_core::shard::watch::WATCH_WAIT;
use coterie_core::types::{Key, Moment, NodeId, PartitionId, Record, RowVersion, Timestamp};
use coterie_net::budget::{ByteBudget, ByteReservation};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use super::{
    MIN_PAGE_BYTES, PROGRESS_INTERVAL, RESPONSE_GRACE, RETRY_BACKOFF, WatchContext, WatchLoss,
    WatchUpdate,
};
use crate::quorum::feed::{FeedResult, FeedService, MAX_PAGE_BYTES};
use crate::replica::value_budget::ValueBudget;
use crate::service::cluster::DRAINED_REASON;
use crate::service::requests::AdmittedStream;
use crate::topology::{Topology, WriteRings};

/// Target for the total size of the pages that one watch buffers. It is divided among the nodes.
const TOTAL_PAGE_BYTES: usize = 1 << 20;

/// The memory that a watch reserves, for its pages and its recently delivered versions.
const WATCH_MEMORY_BYTES: usize = 2 << 20;

/// The memory for all watches, as a multiple of `--max-pending-bytes`. Most watches use much less
/// than they reserve.
const MEMORY_FACTOR: usize = 2;

/// How long a snapshot waits for a page before it continues without that node.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a node is polled again after a failure.
const POLL_BACKOFF: Duration = Duration::from_millis(500);

/// The minimum time between two progress messages that report a higher mark.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a key on one replica of a quorum keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumEvent {
    /// The key.
    pub key: Key,
    /// The version. A consumer keeps the highest version of each key.
    pub version: RowVersion,
    /// The replica's row, or `None` if the key was deleted or had expired, and has been reaped.
    pub record: Option<Record>,
    /// The content of the row as a client would read it.
    pub reply: Reply,
    /// Whether the event is part of the initial snapshot.
    pub is_snapshot: bool,
}

/// The progress of a watch in a quorum keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumProgress {
    /// No later event brings back a key that was deleted before this timestamp.
    pub mark: Timestamp,
    /// The number of watched partitions that no reachable owner is known to cover.
    pub stalled_partitions: u32,
}

/// The memory budget of a node's watches in quorum keyspaces. It is separate from the budget of
/// requests, which idle watches would otherwise exhaust.
pub(super) struct WatchMemory {
    budget: ValueBudget,
    max_pending_bytes: usize,
}

impl WatchMemory {
    pub(super) fn new(max_pending_bytes: usize) -> WatchMemory {
        let budget = ValueBudget(ByteBudget::new(max_pending_bytes.saturating_mul(MEMORY_FACTOR)));
        WatchMemory { budget, max_pending_bytes }
    }

    /// Reserves the buffers of one watch from the share of `user`.
    pub(super) fn reserve(&self, user: UserId) -> Result<Option<ByteReservation>, RequestError> {
        let max = self.max_pending_bytes;
        let reserved = self.budget.reserve_for_user(user, WATCH_MEMORY_BYTES, false);
        reserved.map_err(|_| RequestError::Overloaded { limit: "--max-pending-bytes", max })
    }
}

/// The state that a watch shares with the request that opened it.
pub(super) struct QuorumWatchSetup {
    pub(super) context: Arc<WatchContext>,
    pub(super) feeds: Arc<FeedService>,
    pub(super) origin: FeedOrigin,
    pub(super) stream: AdmittedStream,
    pub(super) options: RequestOptions,
    pub(super) closing: watch::Receiver<bool>,
}

/// An open watch on a quorum keyspace.
pub(super) struct QuorumWatch {
    setup: QuorumWatchSetup,
    tracker: FeedTracker,
    /// The nodes that remain to be listed. `None` if the snapshot is complete or was not requested.
    snapshot: Option<BTreeMap<NodeId, NodeListing>>,
    polls: FuturesUnordered<BoxFuture<'static, (NodeId, FeedResult)>>,
    /// The nodes with a poll in flight, each with the lowest mark when the poll was created.
    polled: BTreeMap<NodeId, Timestamp>,
    /// The nodes whose last poll failed.
    failed: BTreeSet<NodeId>,
    reported_mark: Timestamp,
    last_progress_at: Moment,
}

/// The part of one node's rows that a snapshot has not read.
struct NodeListing {
    partitions: Vec<PartitionId>,
    after: Option<Key>,
}

impl QuorumWatch {
    pub(super) fn new(setup: QuorumWatchSetup, tracker: FeedTracker) -> QuorumWatch {
        QuorumWatch {
            last_progress_at: setup.feeds.ownership.env.now(),
            setup,
            tracker,
            snapshot: None,
            polls: FuturesUnordered::new(),
            polled: BTreeMap::new(),
            failed: BTreeSet::new(),
            reported_mark: Timestamp::default(),
        }
    }

    /// Positions a new watch at the end of each reachable owner's log.
    ///
    /// # Errors
    /// Fails if, at `deadline`, a partition has no reachable owner with all of its rows.
    pub(super) async fn start(
        &mut self,
        has_snapshot: bool,
        deadline: Moment,
    ) -> Result<(), RequestError> {
        let feeds = Arc::clone(&self.setup.feeds);
        let env = &feeds.ownership.env;
        let partitions: Vec<PartitionId> = self.tracker.marks().keys().copied().collect();
        loop {
            self.tracker = FeedTracker::new(&partitions);
            let topology = feeds.ownership.topology.load();
            let nodes = &self.all_owners(&topology) & &topology.up;
            let timeout = (deadline.since(env.now()) / 2).min(RESPONSE_GRACE);
            let mut calls = Vec::new();
            for node in &nodes {
                let request = self.build_request(&topology, *node, FeedQuery::Start, 0);
                calls.push(feeds.call(*node, request, timeout));
            }
            let mut listings = BTreeMap::new();
            for (node, result) in nodes.iter().zip(join_all(calls).await) {
                let Ok(page) = result else { continue };
                let partitions = page.holdings.keys().copied().collect();
                listings.insert(*node, NodeListing { partitions, after: None });
                self.tracker.on_started(*node, page);
            }
            let Some(partition) = self.tracker.first_uncovered_partition() else {
                self.snapshot = has_snapshot.then_some(listings);
                return Ok(());
            };
            if env.now() + RETRY_BACKOFF >= deadline {
                return Err(no_replica_error(partition));
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Returns the resume token, which is empty until the snapshot is complete.
    pub(super) fn resume_token(&self) -> String {
        match self.snapshot {
            Some(_) => String::new(),
            None => self.tracker.to_token(&self.setup.context.watched, self.setup.origin),
        }
    }

    /// Waits for the next update.
    pub(super) async fn next_update(&mut self) -> WatchUpdate {
        loop {
            let step = match self.final_update() {
                Some(last) => return last,
                None if self.snapshot.is_some() => self.read_snapshot_page().await,
                None => self.poll_logs().await,
            };
            if let Some(update) = step {
                // The caller may have lost its permission while the watch was waiting.
                return match self.check_may_continue() {
                    Ok(()) => update,
                    Err(error) => WatchUpdate::Ended(error),
                };
            }
        }
    }

    fn check_may_continue(&self) -> Result<(), RequestError> {
        self.setup.context.check_keyspace_and_permission(&self.setup.feeds.ownership.replica)
    }

    /// Returns the update that ends the watch, if the node or the keyspace no longer allows it.
    fn final_update(&self) -> Option<WatchUpdate> {
        let QuorumWatchSetup { context, origin, closing, .. } = &self.setup;
        if *closing.borrow() {
            return Some(WatchUpdate::Ended(RequestError::not_serving(DRAINED_REASON)));
        }
        if let Err(error) = self.check_may_continue() {
            return Some(WatchUpdate::Ended(error));
        }
        let state = context.client.gateway.durable_system_state()?;
        let feed = state.keyspace(context.watched.keyspace)?.feed;
        let was_disabled = feed.retention.is_none() || feed.disabled_in != origin.disabled_in;
        (was_disabled || context.has_restore_started())
            .then_some(WatchUpdate::Lost(WatchLoss::OtherOrigin))
    }

    /// Lists the next page of the node that is furthest behind. The replicas of a key are thus read
    /// close together, which lets the tracker remove the duplicates.
    async fn read_snapshot_page(&mut self) -> Option<WatchUpdate> {
        let feeds = Arc::clone(&self.setup.feeds);
        let env = &feeds.ownership.env;
        if env.now() >= self.last_progress_at + PROGRESS_INTERVAL {
            return Some(self.report_progress(Timestamp::default(), 0));
        }
        let listings = self.snapshot.as_ref()?;
        let Some((&node, listing)) = listings.iter().min_by(|a, b| a.1.after.cmp(&b.1.after))
        else {
            if let Some(partition) = self.tracker.first_uncovered_partition() {
                return Some(WatchUpdate::Ended(no_replica_error(partition)));
            }
            self.snapshot = None;
            return Some(WatchUpdate::SnapshotComplete);
        };
        let partitions = listing.partitions.clone();
        let query = FeedQuery::List { partitions, after: listing.after.clone() };
        if self.setup.stream.admit_page(&self.setup.options).is_err() {
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
            return None;
        }
        let topology = feeds.ownership.topology.load();
        let request = self.build_request(&topology, node, query, MAX_PAGE_BYTES);
        let result = feeds.call(node, request, LIST_TIMEOUT).await;
        let listings = self.snapshot.as_mut()?;
        let listing = listings.remove(&node)?;
        let Ok(page) = result else {
            self.tracker.on_listing_failed(node);
            return None;
        };
        if page.reached.is_some() {
            listings.insert(node, NodeListing { after: page.reached, ..listing });
        }
        let records = page.rows.iter().filter_map(|row| row.record.as_ref());
        self.setup.stream.charge_page_bytes(records.map(Record::value_len).sum());
        let rows = self.tracker.remove_duplicates(page.rows);
        self.to_update(rows, true)
    }

    /// Starts the missing polls, and waits for a page or for another reason to send a message.
    async fn poll_logs(&mut self) -> Option<WatchUpdate> {
        let feeds = Arc::clone(&self.setup.feeds);
        let env = &feeds.ownership.env;
        let topology = feeds.ownership.topology.load();
        self.tracker.remove_nodes(topology.state.removed_nodes());
        let mut stalled_partitions = 0;
        for partition in self.tracker.marks().keys().copied() {
            match self.tracker.coverage(partition, &self.owners(&topology, partition)) {
                Coverage::Covered => {}
                Coverage::Stalled => stalled_partitions += 1,
                Coverage::Lost => return Some(WatchUpdate::Lost(WatchLoss::NotCovered(partition))),
            }
        }
        self.start_polls(&topology);

        // A page in flight may have been read before its node knew a higher mark.
        let mark = self.polled.values().copied().fold(self.tracker.lowest_mark(), Timestamp::min);
        let interval = if mark > self.reported_mark { MARK_INTERVAL } else { PROGRESS_INTERVAL };
        let progress_deadline = self.last_progress_at + interval;
        if env.now() >= progress_deadline {
            return Some(self.report_progress(mark, stalled_partitions));
        }
        let has_new_state = |current: &Topology| !Arc::ptr_eq(&current.state, &topology.state);
        let (node, result) = tokio::select! { biased;
            // `wait_for` also returns if the node has been dropped.
            _ = self.setup.closing.wait_for(|closing| *closing) => {
                return Some(WatchUpdate::Ended(RequestError::not_serving(DRAINED_REASON)));
            }
            () = feeds.ownership.topology.wait_until(has_new_state) => return None,
            Some(polled) = self.polls.next() => polled,
            () = env.sleep_until(progress_deadline) => return None,
        };
        self.polled.remove(&node);
        let Ok(page) = result else {
            self.failed.insert(node);
            self.tracker.on_poll_failed(node);
            return None;
        };
        self.failed.remove(&node);
        let rows = self.tracker.on_polled(node, page);
        self.to_update(rows, false)
    }

    /// Starts a poll of each owner that has none in flight.
    fn start_polls(&mut self, topology: &Topology) {
        let nodes = self.all_owners(topology);
        self.failed.retain(|node| nodes.contains(node));
        let share = TOTAL_PAGE_BYTES / nodes.len().max(1);
        let max_bytes = share.max(MIN_PAGE_BYTES) as u32;
        for node in nodes {
            if self.polled.contains_key(&node) {
                continue;
            }
            self.polled.insert(node, self.tracker.lowest_mark());
            let request =
                self.build_request(topology, node, self.tracker.next_poll(node), max_bytes);
            let feeds = Arc::clone(&self.setup.feeds);
            let has_failed = self.failed.contains(&node);
            self.polls.push(Box::pin(async move {
                if has_failed {
                    let env = &feeds.ownership.env;
                    env.sleep_until(env.now() + POLL_BACKOFF).await;
                }
                (node, feeds.call(node, request, WATCH_WAIT + RESPONSE_GRACE).await)
            }));
        }
    }

    fn build_request(
        &self,
        topology: &Topology,
        node: NodeId,
        query: FeedQuery,
        max_bytes: u32,
    ) -> FeedRequest {
        let target = self.setup.context.watched.clone();
        let marks = self.tracker.marks().clone();
        let agreed = marks.keys().map(|it| topology.floor_agreed_by(node, (target.keyspace, *it)));
        let floor = agreed.max().unwrap_or_default();
        let disabled_in = self.setup.origin.disabled_in;
        let user = self.setup.context.user;
        FeedRequest { target, disabled_in, marks, floor, max_bytes, user, query }
    }

    /// Returns the nodes that own or are receiving `partition`, possibly with duplicates.
    fn owners(&self, topology: &Topology, partition: PartitionId) -> Vec<NodeId> {
        let Some(placement) = topology.placement(self.setup.context.watched.keyspace) else {
            return Vec::new();
        };
        let WriteRings { current, next } = placement.rings_for_writes(partition);
        let rings = std::iter::once(current).chain(next);
        rings.flat_map(|ring| ring.primaries(partition)).copied().collect()
    }

    /// Returns the nodes that own or are receiving a watched partition, except for removed ones.
    fn all_owners(&self, topology: &Topology) -> BTreeSet<NodeId> {
        let partitions = self.tracker.marks().keys();
        let owners = partitions.flat_map(|partition| self.owners(topology, *partition));
        owners.filter(|node| !topology.state.removed_nodes().contains(node)).collect()
    }

    fn report_progress(&mut self, mark: Timestamp, stalled_partitions: u32) -> WatchUpdate {
        self.reported_mark = mark;
        self.last_progress_at = self.setup.feeds.ownership.env.now();
        WatchUpdate::QuorumProgress(QuorumProgress { mark, stalled_partitions })
    }

    /// Returns the update that delivers `rows`, or `None` if there are none.
    fn to_update(&self, rows: Vec<ChangedRow>, is_snapshot: bool) -> Option<WatchUpdate> {
        let to_event = |row: ChangedRow| {
            let reply = self.setup.feeds.reply_for(self.setup.context.watched.keyspace, &row);
            let ChangedRow { key, version, record } = row;
            QuorumEvent { key, version, record, reply, is_snapshot }
        };
        let events: Vec<QuorumEvent> = rows.into_iter().map(to_event).collect();
        (!events.is_empty()).then_some(WatchUpdate::Rows(events))
    }
}

fn no_replica_error(partition: PartitionId) -> RequestError {
    RequestError::not_serving(format!(
        "the watch cannot start because no reachable replica has all rows of partition {}; retry \
         when a replica is available",
        partition.0
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_are_rejected_until_memory_is_released() {
        let memory = WatchMemory::new(WATCH_MEMORY_BYTES);
        let reserve = || memory.reserve(UserId::ANONYMOUS);
        let open = [(); MEMORY_FACTOR].map(|()| reserve().unwrap());
        assert!(matches!(reserve(), Err(RequestError::Overloaded { .. })));
        drop(open);
        assert!(reserve().is_ok());
    }
}
