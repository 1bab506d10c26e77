//! Serves one client's watch on a strong keyspace.
//!
//! The watch merges the changes of its shards into one stream. It takes them from the keyspace's
//! hub, and reads from a replica only while it is behind the hub's pages, one page at a time.
//!
//! A watch with an initial snapshot has three phases. It reads the snapshot, then delivers the
//! changes that were made during the read, and then reports that the snapshot is complete and
//! continues like any other watch.
//!
//! Every [`PROGRESS_INTERVAL`], the watch reads the current index of each shard from its leader. It
//! reports progress only after it has reached those indexes. If it cannot get them, it keeps
//! delivering changes, and ends only if its node is cut off from the cluster or from that shard,
//! because another node may then do better.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::SystemState;
use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::shard::watch::delivery::{MessageCapacity, UndeliveredPage};
use coterie_core::shard::watch::selector::{ReplicaSelector, WatchAction};
use coterie_core::shard::watch::token::{self, ResumePoint, WatchPositions};
use coterie_core::shard::watch::{WatchEntry, WatchPoll};
use coterie_core::types::{GroupId, Key, LogIndex, Moment, NodeId, PartitionId};
use futures_util::future::FutureExt;

use super::confirmation::{
    CONFIRMATION_TIMEOUT, Confirmations, Round, unconfirmed_error, wait_for_round,
};
use super::hub::{HubTask, NextStep, Subscription};
use super::memory::{Cached, Page, PendingRead, ReadClass, wait_for_read};
use super::pollers::{
    MAX_MESSAGE_BYTES, RETRY_BACKOFF, ShardError, ShardPage, ShardResult, poll_replica, poll_shard,
};
use super::send_gate::SendGate;
use super::shard_reader::{ShardReader, SnapshotPage};
use super::{
    LogEntryChanges, LostWatchPosition, MAX_SILENCE, MAX_SNAPSHOT_READS, PROGRESS_INTERVAL,
    StepResult, WatchContext, WatchEnd, WatchLoss, WatchUpdate,
};
use crate::context::ordered_watch;
use crate::replica::LocalNode;

/// The delay after a round in which a shard did not respond, for example because it is overloaded.
const FAILED_ROUND_BACKOFF: Duration = Duration::from_secs(2);

/// The state that a watch receives from the request that opened it.
pub(super) struct StrongWatchSetup {
    pub(super) subscription: Subscription<ShardPage>,
    pub(super) confirmations: Arc<Confirmations<PartitionId, LogIndex>>,
    pub(super) context: Arc<WatchContext>,
    pub(super) reader: Arc<ShardReader>,
    pub(super) local: Arc<LocalNode>,
    pub(super) closing: ordered_watch::Receiver<bool>,
    /// Notified when the system state changes, which may revoke the caller's permission.
    pub(super) system_changes: ordered_watch::Receiver<Option<Arc<SystemState>>>,
}

/// An open watch on a strong keyspace.
pub(super) struct StrongWatch {
    setup: StrongWatchSetup,
    pub(super) point: ResumePoint,
    /// The pages of the snapshot that have been requested, at most one of each shard.
    snapshot_reads: BTreeMap<PartitionId, PendingRead<Result<SnapshotPage, RequestError>>>,
    /// The positions of the shards after the last page of the snapshot was read. The snapshot is
    /// complete once the watch has reached them. Empty until they are known.
    snapshot_end: WatchPositions,
    /// The shards in the order in which they are served, so that a busy one cannot starve others.
    shards: VecDeque<PartitionId>,
    /// The shards in which the watch is behind the hub.
    lagging: BTreeMap<PartitionId, LaggingShard>,
    read: Option<ShardRead>,
    /// The result of the last read, until it has been delivered.
    undelivered: Option<(PartitionId, Cached<ShardResult>)>,
    pub(super) gate: SendGate,
    last_message_at: Moment,
    /// When the consumer, which is waiting for a message, is sent an empty one.
    silence_ends_at: Moment,
    confirmation: Confirmation,
}

/// The state of the periodic check that the watch misses no changes.
enum Confirmation {
    /// The next check starts at this time, or earlier if a progress message is due.
    Scheduled(Moment),
    /// The last check has failed, and the next one starts at this time.
    Postponed(Moment),
    /// The current indexes of the shards have been requested.
    Requested(Round<PartitionId, LogIndex>),
    /// The watch has yet to reach the indexes, which it received at `since`.
    CatchingUp { round: Round<PartitionId, LogIndex>, since: Moment },
}

#[derive(Default)]
struct LaggingShard {
    selector: ReplicaSelector,
    /// When the shard may be read. The shard that has been due for longest is read first.
    due_at: Moment,
}

struct ShardRead {
    shard: PartitionId,
    node: NodeId,
    result: PendingRead<ShardResult>,
}

/// A message that is being filled.
struct MessageBuilder {
    changes: Vec<LogEntryChanges>,
    capacity: MessageCapacity,
    /// An upper bound of the size of the changes.
    bytes: usize,
    /// When the watch has more to do, even if it is not woken.
    continue_at: Moment,
}

impl StrongWatch {
    pub(super) fn new(setup: StrongWatchSetup, point: ResumePoint) -> StrongWatch {
        for shard in point.positions.keys() {
            let group = GroupId::new(setup.context.watched.keyspace, *shard);
            setup.subscription.ensure_task(HubTask::Poller(*shard), |hub| {
                poll_shard(hub, Arc::clone(&setup.context.client), group).boxed()
            });
        }
        let now = setup.local.env.now();
        StrongWatch {
            last_message_at: now,
            silence_ends_at: now,
            confirmation: Confirmation::Scheduled(now + PROGRESS_INTERVAL),
            shards: point.positions.keys().copied().collect(),
            gate: SendGate::new(&setup.context.responses, setup.subscription.id),
            setup,
            point,
            snapshot_reads: BTreeMap::new(),
            snapshot_end: WatchPositions::new(),
            lagging: BTreeMap::new(),
            read: None,
            undelivered: None,
        }
    }

    /// Fails if this node is cut off, has no changes for the watch, and gets no response from some
    /// leader by `deadline`. A client whose watch has ended here would otherwise resume it here.
    pub(super) async fn check_not_cut_off(&mut self, deadline: Moment) -> Result<(), RequestError> {
        if !self.is_cut_off() {
            return Ok(());
        }
        let env = Arc::clone(&self.setup.local.env);
        let check = async {
            if self.has_local_changes().await {
                return Ok(());
            }
            let mut round = self.start_round();
            round.complete().await;
            self.check_responses(&round)
        };
        let result = tokio::select! { biased;
            result = check => result,
            () = env.sleep_until(deadline) => {
                Err(unconfirmed_error("a shard's leader did not respond in time"))
            }
        };
        match result {
            // The watch waits for the outcome of the restore.
            Err(RequestError::KeyspaceRestoring { .. }) => Ok(()),
            result => result,
        }
    }

    /// Returns whether at least half of the cluster's members do not respond to this node. Otherwise
    /// it finds any leader that others have, because requests are relayed around broken links.
    fn is_cut_off(&self) -> bool {
        let topology = self.setup.context.client.topology.load();
        self.lacks_majority(&Vec::from_iter(topology.members.iter().copied()))
    }

    /// Returns whether at least half of a shard's replicas do not respond to this node. They may
    /// still commit writes, even if they are a minority of the cluster.
    ///
    /// They may also be down, so this does not prevent a watch from resuming here. It then delivers
    /// the changes of the other shards until its next confirmation.
    fn is_cut_off_from(&self, shard: PartitionId) -> bool {
        let context = &self.setup.context;
        let group = GroupId::new(context.watched.keyspace, shard);
        self.lacks_majority(&context.client.candidate_nodes(group))
    }

    fn lacks_majority(&self, nodes: &[NodeId]) -> bool {
        let client = &self.setup.context.client;
        2 * nodes.iter().filter(|node| !client.is_responsive(**node)).count() >= nodes.len()
    }

    /// Returns whether this node's own replicas have changes that the watch can deliver.
    async fn has_local_changes(&mut self) -> bool {
        // A snapshot needs the leaders.
        if self.point.snapshot.is_some() {
            return false;
        }
        for shard in self.shards.clone() {
            let read = self.poll(shard, self.setup.context.client.local_id);
            let Ok(cached) = read.await else { return false };
            if matches!(cached.get().as_deref(), Some(Ok(page)) if !page.entries.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Fails if the errors in a complete round end the watch.
    fn check_responses(&self, round: &Round<PartitionId, LogIndex>) -> Result<(), RequestError> {
        for (shard, result) in &round.results {
            let Err(error) = result else { continue };
            match error {
                RequestError::KeyspaceRestoring { .. } | RequestError::UnknownKeyspace { .. } => {
                    return Err(error.clone());
                }
                _ if self.is_cut_off() || self.is_cut_off_from(*shard) => {
                    return Err(unconfirmed_error(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn resume_token(&self) -> String {
        token::encode(&self.setup.context.watched, self.setup.context.origin, &self.point)
    }

    pub(super) fn is_partial(&self) -> bool {
        !self.point.delivered_events.is_empty()
    }

    /// Waits for the next update.
    pub(super) async fn next_update(&mut self) -> WatchUpdate {
        self.silence_ends_at = self.setup.local.env.now() + MAX_SILENCE;
        loop {
            let step = match self.step().await {
                // The keyspace is sealed. The system state will show whether it is replaced.
                Err(WatchEnd::Failed(RequestError::KeyspaceRestoring { .. })) => {
                    let env = &self.setup.local.env;
                    env.sleep_until(env.now() + RETRY_BACKOFF).await;
                    Ok(None)
                }
                step => step,
            };
            if let Some(result) = step.transpose() {
                self.last_message_at = self.setup.local.env.now();
                return result.unwrap_or_else(WatchEnd::into_update);
            }
            if self.setup.local.env.now() >= self.silence_ends_at {
                return WatchUpdate::Changes(Vec::new());
            }
        }
    }

    async fn step(&mut self) -> StepResult {
        self.check_may_continue()?;
        if let Some(delay) = self.gate.next_delay() {
            let env = &self.setup.local.env;
            env.sleep_until(self.silence_ends_at.min(env.now() + delay)).await;
            return Ok(None);
        }
        match self.point.snapshot.as_ref().map(|progress| progress.pending.keys().next().copied()) {
            Some(Some(shard)) => self.read_snapshot(shard).await,
            Some(None) if self.snapshot_end.is_empty() => {
                let shards = self.point.positions.keys().copied().collect();
                // The future is boxed because it would otherwise enlarge every idle watch.
                let current = Box::pin(self.setup.reader.current_positions(shards)).await?;
                self.snapshot_end =
                    current.into_iter().map(|(shard, (end, _))| (shard, end)).collect();
                Ok(None)
            }
            _ => self.follow_shards().await,
        }
    }

    fn check_may_continue(&self) -> Result<(), WatchEnd> {
        if *self.setup.closing.borrow() {
            return Err(WatchEnd::drained());
        }
        self.setup.context.check_may_continue(&self.setup.local)
    }

    /// Delivers the next page of the initial snapshot, which belongs to `shard`.
    async fn read_snapshot(&mut self, shard: PartitionId) -> StepResult {
        self.start_snapshot_reads();
        let cached = wait_for_read(self.snapshot_reads.get_mut(&shard)).await;
        self.snapshot_reads.remove(&shard);
        let cached = cached.ok_or_else(WatchEnd::drained)?;
        self.check_may_continue()?;
        match cached.take() {
            Some(Ok(page)) if !self.gate.admit(page.size_bytes()) => Ok(None),
            Some(Ok(page)) => {
                if let Some(progress) = &mut self.point.snapshot {
                    if page.reached.is_none() {
                        progress.pending.remove(&shard);
                    }
                    progress.after = page.reached;
                }
                // The next page is read while this one is delivered.
                self.start_snapshot_reads();
                Ok((!page.rows.is_empty()).then_some(WatchUpdate::Snapshot(page.rows)))
            }
            None | Some(Err(RequestError::RateLimited { .. })) => {
                let env = &self.setup.local.env;
                env.sleep_until(env.now() + RETRY_BACKOFF).await;
                Ok(None)
            }
            Some(Err(error)) => Err(error.into()),
        }
    }

    /// Requests the next page of the current shard, and the first pages of the following ones.
    fn start_snapshot_reads(&mut self) {
        let Some(progress) = &self.point.snapshot else { return };
        let context = &self.setup.context;
        let class = ReadClass { user: context.user, node: None };
        let mut next_after = progress.after.clone();
        for (&shard, &start) in progress.pending.iter().take(MAX_SNAPSHOT_READS) {
            let after = next_after.take();
            self.snapshot_reads.entry(shard).or_insert_with(|| {
                let reader = Arc::clone(&self.setup.reader);
                let selection = context.watched.selection.clone();
                context.memory.read(class, context.max_page_bytes, move || {
                    async move { reader.read_snapshot_page(&selection, shard, start, after).await }.boxed()
                })
            });
        }
    }

    /// Returns whether the watch has not yet delivered all changes that were made in a shard while
    /// its snapshot was being read.
    fn is_catching_up(&self, shard: PartitionId) -> bool {
        self.point.positions.get(&shard) < self.snapshot_end.get(&shard)
    }

    fn has_completed_snapshot(&self) -> bool {
        self.point.snapshot.is_some()
            && !self.is_partial()
            && !self.shards.iter().any(|shard| self.is_catching_up(*shard))
    }

    fn start_round(&self) -> Round<PartitionId, LogIndex> {
        let StrongWatchSetup { confirmations, context, reader, .. } = &self.setup;
        let send = |shard| Arc::clone(reader).confirm_index(shard).boxed();
        let scope = (context.watched.keyspace, context.user);
        let shards = self.point.positions.keys().copied();
        confirmations.start_round(context.client.env.now(), scope, shards, send)
    }

    /// Returns since when the watch knows that it is behind the leader of `shard`.
    fn behind_since(&self, shard: PartitionId) -> Option<Moment> {
        plant!(WatchProgressBeforeCatchUp, return None);
        let Confirmation::CatchingUp { round, since } = &self.confirmation else { return None };
        let index = round.results.get(&shard)?.as_ref().ok()?;
        (self.position(shard) < *index).then_some(*since)
    }

    /// Returns whether the watch has reached the indexes of its current round.
    fn has_caught_up(&self) -> bool {
        matches!(self.confirmation, Confirmation::CatchingUp { .. })
            && self.shards.iter().all(|shard| self.behind_since(*shard).is_none())
    }

    /// Advances the confirmation, and returns whether to report progress. Lowers `continue_at` to
    /// the time of its next step.
    fn confirm(&mut self, now: Moment, continue_at: &mut Moment) -> Result<bool, RequestError> {
        let progress_at = self.last_message_at + PROGRESS_INTERVAL;
        if now < progress_at {
            *continue_at = progress_at.min(*continue_at);
        }
        plant!(WatchProgressUnconfirmed, return Ok(now >= progress_at));
        let has_caught_up = self.has_caught_up();
        let mut is_confirmed = false;
        let previous = std::mem::replace(&mut self.confirmation, Confirmation::Scheduled(now));
        let mut wake_at = now;
        self.confirmation = match previous {
            Confirmation::Scheduled(at) if now < at.min(progress_at) => {
                wake_at = at;
                Confirmation::Scheduled(at)
            }
            Confirmation::Postponed(at) if now < at => {
                wake_at = at;
                Confirmation::Postponed(at)
            }
            Confirmation::Scheduled(_) | Confirmation::Postponed(_) => {
                Confirmation::Requested(self.start_round())
            }
            Confirmation::Requested(mut round) => {
                if round.is_complete() {
                    self.check_responses(&round)?;
                    Confirmation::CatchingUp { round, since: now }
                } else {
                    wake_at = *continue_at;
                    Confirmation::Requested(round)
                }
            }
            Confirmation::CatchingUp { round, .. } if has_caught_up => {
                if round.results.values().all(Result::is_ok) {
                    is_confirmed = !round.is_outdated(now);
                    Confirmation::Scheduled(now + PROGRESS_INTERVAL)
                } else {
                    Confirmation::Postponed(now + FAILED_ROUND_BACKOFF)
                }
            }
            Confirmation::CatchingUp { round, since } => {
                let read_at = since + RETRY_BACKOFF;
                wake_at = if now < read_at { read_at } else { *continue_at };
                Confirmation::CatchingUp { round, since }
            }
        };
        *continue_at = wake_at.min(*continue_at);
        Ok(is_confirmed && now >= progress_at)
    }

    fn watches_any(&self, keys: &[Key]) -> bool {
        plant!(WatchSkipsOmittedChange, return false);
        keys.iter().any(|key| self.setup.context.watched.selection.contains(key))
    }

    fn position(&self, shard: PartitionId) -> LogIndex {
        self.point.positions.get(&shard).copied().unwrap_or_default()
    }

    /// Returns the available changes, or waits until there may be some.
    async fn follow_shards(&mut self) -> StepResult {
        if self.has_completed_snapshot() {
            self.point.snapshot = None;
            return Ok(Some(WatchUpdate::SnapshotComplete));
        }
        let now = self.setup.local.env.now();
        let mut message = MessageBuilder {
            changes: Vec::new(),
            capacity: MessageCapacity::new(MAX_MESSAGE_BYTES),
            bytes: 0,
            continue_at: self.silence_ends_at,
        };
        // Everything that can end the watch precedes the first change of a message. The read is
        // checked first, so that a shard that always has changes cannot delay it.
        let pending = self.read.as_mut().map(|read| &mut read.result);
        if let Some(result) = wait_for_read(pending).now_or_never() {
            self.finish_read(result.ok_or_else(WatchEnd::drained)?);
        }
        self.start_read(now)?;
        let has_progress = self.confirm(now, &mut message.continue_at)?;
        self.collect_changes(&mut message, now);
        if !message.changes.is_empty() {
            return Ok(Some(WatchUpdate::Changes(message.changes)));
        }
        if has_progress {
            return Ok(Some(WatchUpdate::Progress));
        }
        let next_read_at = self.next_read().map_or(self.silence_ends_at, |(due_at, _)| due_at);
        let continue_at = message.continue_at.min(next_read_at);
        if continue_at <= now || self.has_completed_snapshot() || self.has_caught_up() {
            tokio::task::yield_now().await;
            return Ok(None);
        }
        let round = match &mut self.confirmation {
            Confirmation::Requested(round) => Some(round),
            Confirmation::Scheduled(_)
            | Confirmation::Postponed(_)
            | Confirmation::CatchingUp { .. } => None,
        };
        let result = tokio::select! { biased;
            // `wait_for` also returns if the node has been dropped.
            _ = self.setup.closing.wait_for(|closing| *closing) => None,
            Ok(()) = self.setup.system_changes.changed() => return Ok(None),
            result = wait_for_read(self.read.as_mut().map(|read| &mut read.result)) => result,
            () = wait_for_round(round) => return Ok(None),
            () = self.setup.subscription.woken.notified() => return Ok(None),
            () = self.setup.local.env.sleep_until(continue_at) => return Ok(None),
        };
        self.finish_read(result.ok_or_else(WatchEnd::drained)?);
        Ok(None)
    }

    /// Fills a message from at most one page of each shard.
    fn collect_changes(&mut self, message: &mut MessageBuilder, now: Moment) {
        for _ in 0..self.shards.len() {
            let shard = self.shards[0];
            let own = self.undelivered.as_ref().filter(|(other, _)| *other == shard);
            if let Some(result) = own.map(|(_, cached)| cached.get()) {
                if let Some(Ok(page)) = result.as_deref()
                    && !self.deliver(shard, page, message)
                {
                    return;
                }
                self.undelivered = None;
            }
            let subscription = &self.setup.subscription;
            let mut through = subscription.skip_unmatched_pages(shard, self.position(shard));
            let step = subscription.next_step(shard, &mut through, |_| true);
            self.deliver(shard, &ShardPage { through, ..ShardPage::default() }, message);
            // The hub does not report entries without watched keys, but a snapshot and a confirmation
            // wait for them. A confirmation gives the hub some time, because it is usually close.
            let is_overdue = |since: Moment| now >= since + RETRY_BACKOFF;
            let must_read = match step {
                NextStep::Read(_) => true,
                NextStep::Parked(_) | NextStep::Unavailable => {
                    self.is_catching_up(shard) || self.behind_since(shard).is_some_and(is_overdue)
                }
                NextStep::Deliver(page) if self.watches_any(&page.omitted) => true,
                NextStep::Deliver(page) => {
                    if !self.deliver(shard, &page, message) {
                        return;
                    }
                    message.continue_at = now;
                    false
                }
            };
            if must_read {
                self.lagging.entry(shard).or_default();
            } else {
                self.lagging.remove(&shard);
                self.read.take_if(|read| read.shard == shard);
            }
            self.shards.rotate_left(1);
        }
    }

    /// Adds the watched changes after the watch's position to a message, and advances the position.
    /// Returns whether the whole page was consumed.
    fn deliver(
        &mut self,
        shard: PartitionId,
        page: &ShardPage,
        message: &mut MessageBuilder,
    ) -> bool {
        let position = self.position(shard);
        if page.through <= position {
            return true;
        }
        let selection = &self.setup.context.watched.selection;
        let mut entries = Vec::new();
        for entry in page.entries.iter().filter(|entry| entry.index > position) {
            let events = entry.events.iter().filter(|event| selection.contains(&event.key));
            let events: Vec<_> = events.cloned().collect();
            if !events.is_empty() {
                entries.push(WatchEntry { index: entry.index, revision: entry.revision, events });
            }
        }
        message.bytes += entries.iter().map(WatchEntry::estimated_size_bytes).sum::<usize>();
        if !entries.is_empty() && !self.gate.admit(message.bytes) {
            message.continue_at = self.setup.local.env.now();
            return false;
        }
        let mut rest = UndeliveredPage::new(shard, entries, page.through, &self.point);
        for entry in rest.take_changes(&mut message.capacity, &mut self.point) {
            message.changes.push(LogEntryChanges { partition: shard, entry });
        }
        rest.is_empty()
    }

    /// Returns when the next read is due, and its shard.
    fn next_read(&self) -> Option<(Moment, PartitionId)> {
        if self.read.is_some() || self.undelivered.is_some() {
            return None;
        }
        self.lagging.iter().map(|(shard, lagging)| (lagging.due_at, *shard)).min()
    }

    /// Starts the next read if it is due. Fails if no replica retains the watch's position, or if
    /// none delivers the changes that the shard's leader has confirmed.
    fn start_read(&mut self, now: Moment) -> Result<(), WatchEnd> {
        let Some((_, shard)) = self.next_read().filter(|(due_at, _)| *due_at <= now) else {
            return Ok(());
        };
        let position = self.position(shard);
        let context = &self.setup.context;
        let client = Arc::clone(&context.client);
        let group = GroupId::new(context.watched.keyspace, shard);
        let replicas = client.candidate_nodes(group);
        let is_overdue =
            self.behind_since(shard).is_some_and(|at| now >= at + CONFIRMATION_TIMEOUT);
        let lagging = self.lagging.entry(shard).or_default();
        let node = match lagging.selector.next_action(&replicas, |node| client.is_responsive(node))
        {
            WatchAction::Poll(node) => node,
            WatchAction::Backoff if is_overdue => {
                let cause = format!("no reachable replica of shard {} is up to date", shard.0);
                return Err(unconfirmed_error(cause).into());
            }
            WatchAction::Backoff => {
                lagging.due_at = now + RETRY_BACKOFF;
                return Ok(());
            }
            WatchAction::Lost { oldest } => {
                let lost = LostWatchPosition { partition: shard, position, oldest };
                return Err(WatchEnd::Lost(WatchLoss::NotRetained(lost)));
            }
        };
        self.read = Some(ShardRead { shard, node, result: self.poll(shard, node) });
        Ok(())
    }

    /// Reads the changes after the watch's position from the replica of `shard` on `node`.
    fn poll(&self, shard: PartitionId, node: NodeId) -> PendingRead<ShardResult> {
        let context = &self.setup.context;
        let client = Arc::clone(&context.client);
        let group = GroupId::new(context.watched.keyspace, shard);
        let poll = WatchPoll {
            target: context.watched.clone(),
            after: self.position(shard),
            max_bytes: MAX_MESSAGE_BYTES as u32,
            wait: Duration::ZERO,
            user: context.user,
            is_shared: false,
        };
        let class = ReadClass { user: context.user, node: Some(node) };
        let start = move || poll_replica(client, node, group, poll).boxed();
        context.memory.read(class, context.max_page_bytes, start)
    }

    fn finish_read(&mut self, cached: Cached<ShardResult>) {
        let Some(ShardRead { shard, node, .. }) = self.read.take() else { return };
        let position = self.position(shard);
        let lagging = self.lagging.entry(shard).or_default();
        lagging.due_at = self.setup.local.env.now();
        let Some(result) = cached.get() else { return };
        match &*result {
            Ok(page) if page.through > position => {
                lagging.selector.on_page_received();
                self.undelivered = Some((shard, cached));
            }
            Err(ShardError::Gone { oldest }) => lagging.selector.on_history_gap(node, *oldest),
            // Later entries exist, so a replica that returns none is lagging.
            Ok(_) | Err(ShardError::Unavailable) => lagging.selector.on_failure(node),
        }
    }
}
