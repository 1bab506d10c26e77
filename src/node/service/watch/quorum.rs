//! Serves one client's watch on a quorum keyspace.
//!
//! The watch follows the journal of every node that owns or is receiving a watched partition,
//! and delivers one page in each message. A [`FeedTracker`] holds its positions and decides whether
//! it is lost. An initial snapshot lists the rows of each node first.
//!
//! The pages come from the keyspace's hub. The watch reads from a node itself if it is behind those
//! pages or its marks rule one out. It also does so once in each generation of the node's poller,
//! because only the node can check that the watch's position is still in its log.
//!
//! Before each progress message, the watch checks which of those nodes respond.
//!
//! If a token does not fit the settings or the last restore that this node knows, the watch is lost
//! only once the system group confirms that state. A node that misses a page of the snapshot loses
//! its position, so its log is read from the start. An isolated node cannot tell that it is the
//! last survivor, so it then serves no watch either.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::kv::{Reply, RequestError, RequestOptions};
use coterie_core::load::shares::UserId;
use coterie_core::plant;
use coterie_core::quorum::feed::log::LogPosition;
use coterie_core::quorum::feed::snapshot::{Listing, SnapshotPlan};
use coterie_core::quorum::feed::tracker::{Coverage, FeedOrigin, FeedTracker, Holdings};
use coterie_core::quorum::feed::{ChangedRow, FeedPage, FeedQuery, FeedRequest};
use coterie_core::ring::partition_ids;
use coterie_core::shard::watch::WATCH_WAIT;
use coterie_core::types::{
    Epoch, Key, Moment, NodeId, PartitionId, RowData, RowVersion, Timestamp,
};
use coterie_net::budget::ByteReservation;
use futures_util::future::{FutureExt, join_all};

use super::confirmation::{
    CONFIRMATION_TIMEOUT, Confirmations, Round, unconfirmed_error, wait_for_round,
};
use super::hub::{HubTask, NextStep, Subscription};
use super::memory::{Cached, PendingRead, ReadClass, wait_for_read};
use super::pollers::{
    NodeHead, NodePage, POLL_BACKOFF, RESPONSE_GRACE, RETRY_BACKOFF, call_node, observe_ring,
    poll_node, rows_size_bytes,
};
use super::send_gate::SendGate;
use super::{
    MAX_SILENCE, MAX_SNAPSHOT_READS, PROGRESS_INTERVAL, StepResult, WatchContext, WatchEnd,
    WatchLoss, WatchUpdate,
};
use crate::context::ordered_watch;
use crate::quorum::feed::{FeedResult, FeedService, MAX_PAGE_BYTES};
use crate::service::requests::AdmittedStream;
use crate::topology::{Topology, WriteRings};

/// The size of the delivered versions that a watch may remember even if their budget is used up.
const MIN_VERSION_BYTES: usize = 1 << 10;

/// How long a snapshot waits for a page before it continues without that node.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub record: Option<RowData>,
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
    /// The number of watched partitions that no reachable owner is known to cover, or of whose
    /// owners at least half have not responded.
    pub stalled_partitions: u32,
}

/// The state that a watch shares with the request that opened it.
pub(super) struct QuorumWatchSetup {
    pub(super) subscription: Subscription<NodePage>,
    pub(super) confirmations: Arc<Confirmations<NodeId, ()>>,
    pub(super) partition_count: u32,
    pub(super) context: Arc<WatchContext>,
    pub(super) feeds: Arc<FeedService>,
    pub(super) origin: FeedOrigin,
    pub(super) stream: AdmittedStream,
    pub(super) options: RequestOptions,
    pub(super) closing: ordered_watch::Receiver<bool>,
}

/// An open watch on a quorum keyspace.
pub(super) struct QuorumWatch {
    setup: QuorumWatchSetup,
    tracker: FeedTracker,
    /// `None` if the snapshot is complete or was not requested.
    snapshot: Option<Box<Snapshot>>,
    /// The logs of the nodes that own or are receiving a watched partition.
    logs: BTreeMap<NodeId, FollowedLog>,
    /// The log that was served last. Logs take turns, so that a busy one cannot starve others.
    last_served: Option<NodeId>,
    read: Option<LogRead>,
    /// The system state for which `logs` and `uncovered` were computed. It is reset when
    /// the tracker's coverage may have changed.
    checked_state: Weak<SystemState>,
    /// The partitions that no reachable owner is known to cover.
    uncovered: BTreeSet<PartitionId>,
    versions: ByteReservation,
    pub(super) gate: SendGate,
    reported_mark: Timestamp,
    last_progress_at: Moment,
    /// When the consumer, which is waiting for a message, is sent an empty one.
    silence_ends_at: Moment,
    /// The requests that the next progress message waits for.
    round: Option<Round<NodeId, ()>>,
}

/// A watch's state for the log of one node.
#[derive(Default)]
struct FollowedLog {
    /// The generation of the poller in which the node last checked the watch's position.
    generation: Option<u64>,
    /// The epoch of the node's last response to this watch. Shared pages must not be older.
    epoch: Option<Epoch>,
    /// Holdings that would not change the tracker if they were applied again.
    applied: Option<Arc<Holdings>>,
    has_failed: bool,
    /// The hub's head, if the watch must read from the node itself.
    needs_read: Option<NodeHead>,
    /// When the node may be read. The node that has been due for longest is read first.
    due_at: Moment,
}

/// A read from one node, until its page has been delivered.
struct LogRead {
    node: NodeId,
    /// The hub's head when the read was created.
    head: NodeHead,
    /// The lowest mark when the read was created.
    mark: Timestamp,
    pending: Option<PendingRead<FeedResult>>,
    result: Option<Cached<FeedResult>>,
}

/// The part of a snapshot that has not been delivered.
struct Snapshot {
    plan: SnapshotPlan,
    /// The listings that have been sent, oldest first.
    reads: VecDeque<(Listing, PendingRead<FeedResult>)>,
}

impl QuorumWatch {
    pub(super) fn new(setup: QuorumWatchSetup, tracker: FeedTracker) -> QuorumWatch {
        setup.subscription.ensure_task(HubTask::RingObserver, |hub| {
            observe_ring(hub, Arc::clone(&setup.feeds)).boxed()
        });
        QuorumWatch {
            versions: setup.context.memory.versions.for_user(setup.context.user).new_reservation(),
            last_progress_at: setup.feeds.ownership.env.now(),
            gate: SendGate::new(&setup.context.responses, setup.subscription.id),
            setup,
            tracker,
            snapshot: None,
            logs: BTreeMap::new(),
            last_served: None,
            read: None,
            checked_state: Weak::new(),
            uncovered: BTreeSet::new(),
            silence_ends_at: Moment::default(),
            round: None,
            reported_mark: Timestamp::default(),
        }
    }

    /// Positions a new watch in each reachable owner's log: at the Unix time `start_ms`, or at the end.
    ///
    /// # Errors
    /// Fails if this node is cut off, if the logs do not reach back to `start_ms`, or if, at
    /// `deadline`, a partition has no reachable owner with all of its rows.
    pub(super) async fn start(
        &mut self,
        has_snapshot: bool,
        start_ms: Option<u64>,
        deadline: Moment,
    ) -> Result<(), WatchEnd> {
        let query = start_ms.map_or(FeedQuery::Start, |time_ms| FeedQuery::Seek { time_ms });
        let feeds = Arc::clone(&self.setup.feeds);
        let env = &feeds.ownership.env;
        self.check_not_cut_off(&BTreeSet::new())?;
        let partitions: Vec<PartitionId> = self.tracker.marks().keys().copied().collect();
        loop {
            self.tracker = FeedTracker::new(&partitions);
            let topology = feeds.ownership.topology.load();
            let nodes = &self.all_owners(&topology) & &topology.up;
            let timeout = (deadline.since(env.now()) / 2).min(RESPONSE_GRACE);
            let mut calls = Vec::new();
            for node in &nodes {
                let request = self.build_request(query.clone());
                calls.push(call_node(Arc::clone(&feeds), *node, request, timeout));
            }
            let mut holdings = Vec::new();
            for (node, result) in nodes.iter().zip(join_all(calls).await) {
                let Ok(mut page) = result else {
                    self.logs.entry(*node).or_default().due_at = env.now() + POLL_BACKOFF;
                    continue;
                };
                let is_at_origin = start_ms.is_some() && page.position == LogPosition::ORIGIN;
                if is_at_origin && self.setup.context.is_restored() {
                    page.gap.get_or_insert_default();
                }
                holdings.push((*node, Vec::from_iter(page.holdings.keys().copied())));
                self.tracker.on_started(*node, page);
            }
            if let Some(time_ms) = start_ms {
                self.tracker.on_seek_finished(time_ms);
            }
            let Some(partition) = self.tracker.first_uncovered_partition() else {
                let distances = feeds.ownership.topology.distances();
                holdings.sort_by_key(|(node, _)| {
                    (*node != feeds.ownership.local_id, distances.to(*node).sort_key())
                });
                let plan = SnapshotPlan::new(holdings);
                self.snapshot =
                    has_snapshot.then(|| Box::new(Snapshot { plan, reads: VecDeque::new() }));
                return Ok(());
            };
            let mut owners = self.owners(&topology, partition);
            // An owner that is up but has not responded is unknown, so the attempt is repeated.
            owners.retain(|node| nodes.contains(node));
            if start_ms.is_some() && self.tracker.coverage(partition, &owners) == Coverage::Lost {
                return Err(WatchEnd::Lost(WatchLoss::FeedTooShort(partition)));
            }
            if env.now() + RETRY_BACKOFF >= deadline {
                return Err(no_replica_error(partition).into());
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Fails if this node is cut off, unless its own log has changes to deliver.
    pub(super) async fn check_may_resume(&mut self) -> Result<(), RequestError> {
        let Err(error) = self.check_not_cut_off(&BTreeSet::new()) else { return Ok(()) };
        let feeds = Arc::clone(&self.setup.feeds);
        let local = feeds.ownership.local_id;
        let query = FeedQuery::Poll { after: self.tracker.position(local), epoch: None };
        let request = self.build_request(query);
        let page = call_node(feeds, local, request, RESPONSE_GRACE).await;
        if page.is_ok_and(|page| !page.rows.is_empty()) { Ok(()) } else { Err(error) }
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
        self.silence_ends_at = self.setup.feeds.ownership.env.now() + MAX_SILENCE;
        loop {
            let step = self.step().await;
            self.reserve_versions();
            if let Some(result) = step.transpose() {
                return result.unwrap_or_else(WatchEnd::into_update);
            }
            if self.setup.feeds.ownership.env.now() >= self.silence_ends_at {
                return WatchUpdate::Rows(Vec::new());
            }
        }
    }

    async fn step(&mut self) -> StepResult {
        self.check_may_continue()?;
        if let Some(delay) = self.gate.next_delay() {
            let env = &self.setup.feeds.ownership.env;
            env.sleep_until(self.silence_ends_at.min(env.now() + delay)).await;
            return Ok(None);
        }
        match self.snapshot {
            Some(_) => self.read_snapshot_page().await,
            None => self.follow_logs().await,
        }
    }

    /// Charges the delivered versions to their budget, or forgets them if they do not fit.
    fn reserve_versions(&mut self) {
        self.versions.release_all();
        let bytes = self.tracker.delivered_bytes();
        if bytes > MIN_VERSION_BYTES && !self.versions.try_grow(bytes) {
            self.tracker.forget_delivered();
        }
    }

    /// Fails if the node, the keyspace or the caller's permissions no longer allow the watch.
    fn check_may_continue(&self) -> Result<(), WatchEnd> {
        let QuorumWatchSetup { context, feeds, origin, closing, .. } = &self.setup;
        if *closing.borrow() {
            return Err(WatchEnd::drained());
        }
        context.check_may_continue(&feeds.ownership.replica)?;
        let Some(state) = context.client.gateway.durable_system_state() else { return Ok(()) };
        let was_disabled = state.keyspace(context.watched.keyspace).is_some_and(|keyspace| {
            keyspace.feed.retention.is_none() || keyspace.feed.disabled_in != origin.disabled_in
        });
        if was_disabled {
            return Err(WatchEnd::Lost(WatchLoss::OtherOrigin));
        }
        Ok(())
    }

    /// Delivers the oldest page of the snapshot that has been requested.
    async fn read_snapshot_page(&mut self) -> StepResult {
        let is_rate_limited = !self.start_listings();
        let Some(snapshot) = &mut self.snapshot else { return Ok(None) };
        let Some((_, read)) = snapshot.reads.front_mut() else {
            if is_rate_limited {
                let env = &self.setup.feeds.ownership.env;
                env.sleep_until(env.now() + RETRY_BACKOFF).await;
                return Ok(None);
            }
            if let Some(partition) = self.tracker.first_uncovered_partition() {
                return Err(no_replica_error(partition).into());
            }
            self.snapshot = None;
            return Ok(Some(WatchUpdate::SnapshotComplete));
        };
        let cached = read.await.map_err(|_| WatchEnd::drained())?;
        let Some((listing, _)) = snapshot.reads.pop_front() else { return Ok(None) };
        // The caller may have lost its permission while the watch was waiting.
        self.check_may_continue()?;
        let result =
            cached.take().filter(|result| result.iter().all(|page| self.may_send(&page.rows)));
        let Some(snapshot) = &mut self.snapshot else { return Ok(None) };
        let mut page = match result {
            Some(Ok(page)) => page,
            Some(Err(_)) => {
                self.tracker.on_listing_failed(listing.node);
                snapshot.plan.on_failed(listing);
                return Ok(None);
            }
            None => {
                snapshot.plan.on_postponed(listing);
                return Ok(None);
            }
        };
        let records = page.rows.iter().filter_map(|row| row.record.as_ref());
        self.setup.stream.charge_page_bytes(records.map(RowData::value_len).sum());
        snapshot.plan.on_listed(listing, &mut page.rows, page.reached);
        // The next pages are read while this one is delivered.
        self.start_listings();
        let rows = self.tracker.remove_duplicates(page.rows);
        Ok(self.to_update(rows, true))
    }

    /// Requests further pages of the snapshot. Returns false if a rate limit has prevented that.
    fn start_listings(&mut self) -> bool {
        let Some(mut snapshot) = self.snapshot.take() else { return true };
        let version = self.setup.feeds.ownership.topology.load().state.version();
        let mut is_admitted = true;
        while snapshot.reads.len() < MAX_SNAPSHOT_READS
            && let Some(listing) = snapshot.plan.next_listing()
        {
            is_admitted = self.setup.stream.admit_page(&self.setup.options).is_ok();
            if !is_admitted {
                snapshot.plan.on_postponed(listing);
                break;
            }
            let mut request =
                self.build_request(listing.query(version >= FeedQuery::DIGEST_VERSION));
            request
                .marks
                .retain(|partition, _| listing.partitions.binary_search(partition).is_ok());
            let read = self.read_page(listing.node, request, LIST_TIMEOUT);
            snapshot.reads.push_back((listing, read));
        }
        self.snapshot = Some(snapshot);
        is_admitted
    }

    /// Returns the next page or progress message, or waits until there may be one.
    async fn follow_logs(&mut self) -> StepResult {
        let feeds = Arc::clone(&self.setup.feeds);
        let env = &feeds.ownership.env;
        let now = env.now();
        self.check_coverage()?;

        // A page in flight may have been read before its node knew a higher mark.
        let mark = self.read.as_ref().map_or_else(|| self.tracker.lowest_mark(), |read| read.mark);
        let interval = if mark > self.reported_mark { MARK_INTERVAL } else { PROGRESS_INTERVAL };
        let progress_at = self.last_progress_at + interval;
        let mut continue_at = self.silence_ends_at;
        if now < progress_at {
            continue_at = continue_at.min(progress_at);
        } else if let Some(stalled_partitions) = self.confirm(now)? {
            self.reported_mark = mark;
            self.last_progress_at = now;
            let progress = QuorumProgress { mark, stalled_partitions };
            return Ok(Some(WatchUpdate::QuorumProgress(progress)));
        }
        // Reads are handled first, so that a log that always has changes cannot delay them.
        let pending = self.read.as_mut().and_then(|read| read.pending.as_mut());
        if let Some(result) = wait_for_read(pending).now_or_never() {
            self.store_result(result)?;
        }
        self.start_read(now);
        let mut nodes: Vec<NodeId> = self.logs.keys().copied().collect();
        let served = nodes.partition_point(|node| Some(*node) <= self.last_served);
        nodes.rotate_left(served);
        for node in nodes {
            let rows = match &self.read {
                Some(read) if read.node == node => self.take_own_rows(now, &mut continue_at),
                _ => self.take_shared_rows(node, now, &mut continue_at),
            };
            if !rows.is_empty() {
                self.last_served = Some(node);
                return Ok(self.to_update(rows, false));
            }
        }
        if let Some((due_at, _)) = self.next_read() {
            continue_at = continue_at.min(due_at);
        }
        if continue_at <= now {
            tokio::task::yield_now().await;
            return Ok(None);
        }
        let pending = self.read.as_mut().and_then(|read| read.pending.as_mut());
        let result = tokio::select! { biased;
            // `wait_for` also returns if the node has been dropped.
            _ = self.setup.closing.wait_for(|closing| *closing) => None,
            result = wait_for_read(pending) => result,
            () = wait_for_round(self.round.as_mut()) => return Ok(None),
            () = self.setup.subscription.woken.notified() => return Ok(None),
            () = env.sleep_until(continue_at) => return Ok(None),
        };
        self.store_result(result)?;
        Ok(None)
    }

    /// Checks which of the followed nodes respond. Returns the number of stalled partitions once
    /// that is known.
    fn confirm(&mut self, now: Moment) -> Result<Option<u32>, RequestError> {
        plant!(WatchProgressUnconfirmed, return Ok(Some(self.uncovered.len() as u32)));
        let current = self.round.take().filter(|round| !round.is_outdated(now));
        let mut round = current.unwrap_or_else(|| self.start_round());
        if !round.is_complete() {
            self.round = Some(round);
            return Ok(None);
        }
        let failed = round.results.iter().filter(|(_, result)| result.is_err());
        let failed: BTreeSet<NodeId> = failed.map(|(node, _)| *node).collect();
        self.check_not_cut_off(&failed)?;
        let topology = self.setup.feeds.ownership.topology.load();
        let is_stalled = |partition: &&PartitionId| {
            self.uncovered.contains(*partition)
                || self.lacks_majority(&topology, **partition, &failed)
        };
        Ok(Some(self.tracker.marks().keys().filter(is_stalled).count() as u32))
    }

    fn start_round(&self) -> Round<NodeId, ()> {
        let QuorumWatchSetup { confirmations, context, feeds, .. } = &self.setup;
        let scope = (context.watched.keyspace, context.user);
        confirmations.start_round(
            context.client.env.now(),
            scope,
            self.logs.keys().copied(),
            |node| {
                let request =
                    FeedRequest { marks: BTreeMap::new(), ..self.build_request(FeedQuery::Start) };
                let call = call_node(Arc::clone(feeds), node, request, CONFIRMATION_TIMEOUT);
                call.map(|result| result.map(drop).map_err(|_| unconfirmed_error("no response")))
                    .boxed()
            },
        )
    }

    /// Fails if the watch can miss writes here that it would probably receive on another node.
    /// `failed` adds to the nodes that are known to be unreachable.
    ///
    /// A region that is cut off as a whole keeps its watches, because it still accepts local writes.
    fn check_not_cut_off(&self, failed: &BTreeSet<NodeId>) -> Result<(), RequestError> {
        let ownership = &self.setup.feeds.ownership;
        let topology = ownership.topology.load();
        let client = &self.setup.context.client;
        let unreachable = topology.members.iter().filter(|node| !client.is_reachable(**node));
        let unreachable: BTreeSet<NodeId> = unreachable.chain(failed).copied().collect();
        let region = topology.region_of(ownership.local_id);
        let neighbors = topology.members.iter().filter(|node| topology.region_of(**node) == region);
        let neighbors: BTreeSet<NodeId> = neighbors.copied().collect();
        let missing = neighbors.intersection(&unreachable).count();
        let is_affected = |partition| self.lacks_majority(&topology, partition, &unreachable);
        // With exactly half of its region, the rest of the cluster decides.
        let is_isolated = 2 * missing > neighbors.len()
            || (2 * missing == neighbors.len() && 2 * unreachable.len() > topology.members.len());
        if is_isolated && self.tracker.marks().keys().copied().any(is_affected) {
            let count = neighbors.len();
            let cause = format!("it cannot reach {missing} of the {count} nodes in its region");
            return Err(unconfirmed_error(cause));
        }
        Ok(())
    }

    /// Returns whether at least half of the owners of `partition` are `unreachable`.
    fn lacks_majority(
        &self,
        topology: &Topology,
        partition: PartitionId,
        unreachable: &BTreeSet<NodeId>,
    ) -> bool {
        if unreachable.is_empty() {
            return false;
        }
        let owners = BTreeSet::from_iter(self.owners(topology, partition));
        2 * owners.intersection(unreachable).count() >= owners.len()
    }

    /// Updates the followed logs and the uncovered partitions, if they may have changed.
    fn check_coverage(&mut self) -> Result<(), WatchEnd> {
        let topology = self.setup.feeds.ownership.topology.load();
        let state = Arc::downgrade(&topology.state);
        if self.checked_state.ptr_eq(&state) {
            return Ok(());
        }
        self.checked_state = state;
        self.tracker.remove_nodes(topology.state.removed_nodes());
        self.uncovered.clear();
        for partition in self.tracker.marks().keys().copied() {
            match self.tracker.coverage(partition, &self.owners(&topology, partition)) {
                Coverage::Covered => {}
                Coverage::Stalled => {
                    self.uncovered.insert(partition);
                }
                Coverage::Lost => return Err(WatchEnd::Lost(WatchLoss::NotCovered(partition))),
            }
        }
        let nodes = self.all_owners(&topology);
        self.logs.retain(|node, _| nodes.contains(node));
        self.read.take_if(|read| !nodes.contains(&read.node));
        for node in nodes {
            self.logs.entry(node).or_default();
            self.setup.subscription.ensure_task(HubTask::Poller(node), |hub| {
                let partitions = partition_ids(self.setup.partition_count);
                let template = FeedRequest {
                    marks: partitions.map(|partition| (partition, Timestamp(0))).collect(),
                    user: UserId::ANONYMOUS,
                    ..self.build_request(FeedQuery::Start)
                };
                poll_node(hub, Arc::clone(&self.setup.feeds), node, template).boxed()
            });
        }
        Ok(())
    }

    /// Advances in the log of `node` by at most one of the hub's pages, and returns the rows to
    /// deliver. Lowers `continue_at` if the watch has more to do.
    fn take_shared_rows(
        &mut self,
        node: NodeId,
        now: Moment,
        continue_at: &mut Moment,
    ) -> Vec<ChangedRow> {
        let log = self.logs.entry(node).or_default();
        let (incarnation, position) = self.tracker.position(node).unzip();
        let mut position = position.unwrap_or(LogPosition::ORIGIN);
        let step = self.setup.subscription.next_step(node, &mut position, |head| {
            log.generation == Some(head.generation) && incarnation == Some(head.incarnation)
        });
        self.tracker.advance(node, position);
        log.needs_read = None;
        let epoch = log.epoch;
        match step {
            NextStep::Unavailable => self.on_failure(node),
            NextStep::Read(head) => log.needs_read = Some(head),
            NextStep::Parked(head) => {
                if head.position == position
                    && Some(head.epoch) >= epoch
                    && self.apply_head(node, &head)
                {
                    *continue_at = now;
                }
            }
            NextStep::Deliver(page) => {
                let rows = self.select_rows(&page).filter(|_| Some(page.head.epoch) >= epoch);
                let Some(rows) = rows else {
                    self.logs.entry(node).or_default().needs_read = Some(page.head.clone());
                    return Vec::new();
                };
                *continue_at = now;
                if self.may_send(&rows) {
                    self.apply_head(node, &page.head);
                    return self.tracker.remove_duplicates(rows);
                }
            }
        }
        Vec::new()
    }

    /// Returns the watched rows of a shared page, or `None` if the node might not have returned one
    /// of them to this watch: a reaped delete, or a row that it read before it knew the watch's mark.
    fn select_rows(&self, page: &NodePage) -> Option<Vec<ChangedRow>> {
        let topology = self.setup.feeds.ownership.topology.load();
        let selection = &self.setup.context.watched.selection;
        let check = |row: &ChangedRow| {
            let partition = topology.ring.partition_of(&row.key);
            let floor = page.head.holdings.get(&partition)?.floor;
            let mark = *self.tracker.marks().get(&partition)?;
            (row.record.is_some() && floor >= mark).then(|| row.clone())
        };
        page.rows.iter().filter(|row| selection.contains(&row.key)).map(check).collect()
    }

    /// Advances the tracker to a head of the hub. Returns whether the coverage must be checked now.
    fn apply_head(&mut self, node: NodeId, head: &NodeHead) -> bool {
        let NodeHead { incarnation, epoch, end, position, .. } = *head;
        let log = self.logs.entry(node).or_default();
        if log.applied.as_ref().is_some_and(|applied| Arc::ptr_eq(applied, &head.holdings)) {
            self.tracker.advance(node, position);
            return false;
        }
        let watched = self.tracker.marks().keys();
        let holdings = watched.filter_map(|it| Some((*it, *head.holdings.get(it)?))).collect();
        let rows = Vec::new();
        let page = FeedPage {
            incarnation,
            epoch,
            holdings,
            end,
            position,
            gap: None,
            rows,
            reached: None,
        };
        self.apply_page(node, page, head);
        // The marks rise to the floors only at the end of the log.
        let is_at_end = position >= end;
        self.logs.entry(node).or_default().applied = is_at_end.then(|| Arc::clone(&head.holdings));
        is_at_end
    }

    /// Applies a page to the tracker, and returns the rows to deliver.
    fn apply_page(&mut self, node: NodeId, page: FeedPage, head: &NodeHead) -> Vec<ChangedRow> {
        let log = self.logs.entry(node).or_default();
        log.epoch = Some(page.epoch);
        log.applied = None;
        log.has_failed = false;
        let marks = self.tracker.marks().clone();
        let rows = self.tracker.on_polled(node, page);
        self.tracker.share_holdings(node, &head.holdings);
        if marks != *self.tracker.marks() {
            // With higher marks, other nodes may cover more partitions.
            self.logs.values_mut().for_each(|log| log.applied = None);
        }
        self.checked_state = Weak::new();
        rows
    }

    fn on_failure(&mut self, node: NodeId) {
        let log = self.logs.entry(node).or_default();
        if !log.has_failed {
            log.has_failed = true;
            log.applied = None;
            self.tracker.on_poll_failed(node);
            self.checked_state = Weak::new();
        }
    }

    fn may_send(&mut self, rows: &[ChangedRow]) -> bool {
        rows.is_empty() || self.gate.admit(rows_size_bytes(rows))
    }

    /// Returns when the next read is due, and its node.
    fn next_read(&self) -> Option<(Moment, NodeId)> {
        let lagging = self.logs.iter().filter(|(_, log)| log.needs_read.is_some());
        lagging.map(|(node, log)| (log.due_at, *node)).min().filter(|_| self.read.is_none())
    }

    /// Starts the next read if it is due.
    fn start_read(&mut self, now: Moment) {
        let Some((_, node)) = self.next_read().filter(|(due_at, _)| *due_at <= now) else { return };
        let Some(head) = self.logs.entry(node).or_default().needs_read.take() else { return };
        // Without an epoch, the node responds without waiting for changes.
        let query = FeedQuery::Poll { after: self.tracker.position(node), epoch: None };
        // The reads of other nodes wait for this one, so only a retry gets the time for a slow link.
        let has_failed = self.logs.get(&node).is_some_and(|log| log.has_failed);
        let timeout = if has_failed { WATCH_WAIT } else { RESPONSE_GRACE };
        let pending = Some(self.read_page(node, self.build_request(query), timeout));
        let mark = self.tracker.lowest_mark();
        self.read = Some(LogRead { node, head, mark, pending, result: None });
    }

    fn store_result(&mut self, result: Option<Cached<FeedResult>>) -> Result<(), WatchEnd> {
        let result = result.ok_or_else(WatchEnd::drained)?;
        if let Some(read) = &mut self.read {
            read.pending = None;
            read.result = Some(result);
        }
        Ok(())
    }

    /// Applies the watch's own read if it has finished, and returns the rows to deliver.
    fn take_own_rows(&mut self, now: Moment, continue_at: &mut Moment) -> Vec<ChangedRow> {
        let Some(cached) = self.read.as_ref().and_then(|read| read.result.as_ref()) else {
            return Vec::new();
        };
        *continue_at = now;
        if let Some(Ok(page)) = cached.get().as_deref()
            && !self.may_send(&page.rows)
        {
            return Vec::new();
        }
        let Some(LogRead { node, head, result, .. }) = self.read.take() else {
            return Vec::new();
        };
        let Some(result) = result.and_then(Cached::take) else { return Vec::new() };
        let log = self.logs.entry(node).or_default();
        let Ok(page) = result else {
            log.due_at = now + POLL_BACKOFF;
            self.on_failure(node);
            return Vec::new();
        };
        // A node makes no progress until it knows the floors of the watch's marks.
        let is_unchanged = self.tracker.position(node) == Some((page.incarnation, page.position));
        let is_stuck = is_unchanged && log.generation == Some(head.generation);
        // A position after a gap is only known to be in the log once the node has moved it.
        let is_in_log = page.gap.is_none() || !is_unchanged;
        log.generation = is_in_log.then_some(head.generation);
        log.due_at = if is_stuck || !is_in_log { now + POLL_BACKOFF } else { now };
        self.apply_page(node, page, &head)
    }

    fn read_page(
        &self,
        node: NodeId,
        request: FeedRequest,
        timeout: Duration,
    ) -> PendingRead<FeedResult> {
        let context = &self.setup.context;
        let feeds = Arc::clone(&self.setup.feeds);
        let class = ReadClass { user: context.user, node: Some(node) };
        let start = move || call_node(feeds, node, request, timeout).boxed();
        context.memory.read(class, context.max_page_bytes, start)
    }

    /// Builds a request for [`call_node`], which sets its floor.
    fn build_request(&self, query: FeedQuery) -> FeedRequest {
        FeedRequest {
            target: self.setup.context.watched.clone(),
            disabled_in: self.setup.origin.disabled_in,
            marks: self.tracker.marks().clone(),
            floor: Timestamp::default(),
            max_bytes: MAX_PAGE_BYTES,
            user: self.setup.context.user,
            query,
        }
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
