//! A task that owns some of a node's groups: takes what has come in, lets the cores step, carries
//! out what they want, and has one batch at a time made durable.
//!
//! Batches of two drivers reach the log in any order. So a driver goes by decisions of the system
//! group only once they are durable, unless it has that group itself: a replica that was begun by a
//! decision that a crash undoes would be taken for one that is over, and then begin anew without
//! its votes. The driver of the system group does what is to be done once for the whole node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::oneshot;

use crate::net::transport::Transport;
use crate::node::context::blocking_reads::BlockingReads;
use crate::node::context::env::run_blocking;
use crate::node::context::tasks::Stop;
use crate::node::raft::gateway::{Event, Gateway, driver_of};
use crate::node::raft::group::{Effects, Group};
use crate::node::raft::host::Host;
use crate::node::raft::outgoing::{Noted, Outgoing};
use crate::node::raft::report::{Census, Leaderless};
use crate::node::raft::timers::{HELD, HandedOver, TICK_US, TRIED};
use crate::node::raft::waiting::{Answer, Asker};
use crate::node::replica::Replica;
use crate::node::replica::committer::ReplyTo;
use crate::node::replica::committer::gathering::{ENOUGH_WRITES, Gathering};
use crate::node::topology::TopologyCell;
use crate::protocol::message::{Class, Message, Refusal};
use crate::protocol::raft::message::Body;
use crate::protocol::system::SystemState;
use crate::storage::store::Store;
use crate::types::{Epoch, GroupId, Incarnation, KeyspaceId, Moment, NodeId, ReplicaId};

/// How long the driver waits before it tries again what failed for want of room.
const RETRY: Duration = Duration::from_millis(200);

/// How often the driver looks at what nothing announces.
const HOUSEKEEPING_TICKS: u64 = 10;

#[derive(Clone)]
pub(crate) struct Seams {
    pub(crate) own: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) local: Arc<Replica>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) aside: Arc<BlockingReads>,
}

pub(crate) struct Driver {
    pub(super) seams: Seams,
    pub(super) gateway: Arc<Gateway>,
    number: usize,
    pub(super) host: Host,
    pub(super) outgoing: BTreeMap<(GroupId, ReplicaId), Outgoing>,
    /// Copies of rows that tasks of this node make, by their numbers.
    pub(super) copies: BTreeMap<u64, Noted>,
    /// The epoch of the ring by which all groups are known to be placed.
    pub(super) ring_epoch_settled: Option<Epoch>,
    /// The newest state that the system group has decided, until it is durable here.
    pub(super) decided: Option<Arc<SystemState>>,
    /// The state in `decided` when the batch on its way was taken.
    pub(super) in_batch: Option<Arc<SystemState>>,
    /// Keyspaces of which the log is being told that they are gone.
    pub(super) dropping: BTreeSet<KeyspaceId>,
    /// For how many rounds of housekeeping each node has been up.
    pub(super) settled: BTreeMap<NodeId, u32>,
    pub(super) handed_over: HandedOver,
    pub(super) leaderless: Leaderless,
    /// Whether the system group is to go on with what this node has.
    pub(super) recovers_system: bool,
    /// The amounts that this driver has added to the node's metrics.
    counted: [u64; 7],
    writing: Option<oneshot::Receiver<Result<(), Refusal>>>,
    retry_at: Option<Moment>,
    gathering: Gathering,
    /// Until when the next batch waits for more entries.
    gathers_until: Option<Moment>,
    next_housekeeping: u64,
}

impl Driver {
    pub(crate) fn new(seams: Seams, gateway: Arc<Gateway>, number: usize, host: Host) -> Driver {
        Driver {
            seams,
            gateway,
            number,
            host,
            outgoing: BTreeMap::new(),
            copies: BTreeMap::new(),
            ring_epoch_settled: None,
            decided: None,
            in_batch: None,
            dropping: BTreeSet::new(),
            settled: BTreeMap::new(),
            handed_over: HandedOver::default(),
            leaderless: Leaderless::default(),
            recovers_system: false,
            counted: [0; 7],
            writing: None,
            retry_at: None,
            gathering: Gathering::default(),
            gathers_until: None,
            next_housekeeping: 0,
        }
    }

    /// Whether this driver is the one for a group, hosted or not.
    pub(super) fn drives(&self, group: GroupId) -> bool {
        driver_of(group, self.gateway.drivers()) == self.number
    }

    /// This driver's share of what the whole node may do at once, at least one.
    pub(super) fn share(&self, max: usize) -> usize {
        max.div_ceil(self.gateway.drivers())
    }

    /// Drives until asked to stop, or until the log fails: a node that can promise nothing leaves
    /// its groups to the others.
    pub(crate) async fn run(mut self, mut stop: Stop) {
        while !stop.is_requested() && !self.seams.local.health.is_failed() {
            // What has come first, then the time: nothing may be dated before it came, however
            // long the process stood still in between.
            let events = self.gateway.inbox(self.number).take();
            self.tick();
            self.host.backlog = self.seams.local.committer.group_backlog();
            for event in events {
                self.on_event(event);
            }
            while self.host.is_touched() {
                let effects = self.host.pass(&self.seams.local.store);
                self.carry_out(effects);
            }
            self.submit();
            self.wait(&mut stop).await;
        }
    }

    async fn wait(&mut self, stop: &mut Stop) {
        // A batch that waits for more takes the outcomes along, however long they are due.
        let outcomes_due = self.host.outcomes_due().filter(|_| self.gathers_until.is_none());
        let next = [self.host.timers.next(), outcomes_due].into_iter().flatten();
        let next = next.fold(self.next_housekeeping, u64::min);
        let tick_at = Moment(next.saturating_mul(TICK_US));
        let wake_at = [self.retry_at, self.gathers_until].into_iter().flatten();
        let wake_at = wake_at.fold(tick_at, Moment::min);
        tokio::select! { biased;
            () = stop.requested() => {}
            Some(outcome) = OptionFuture::from(self.writing.as_mut()) => {
                self.tick();
                // The committer goes without an answer only when the node stops.
                self.on_written(outcome.unwrap_or(Err(Refusal::NotServing)));
            }
            () = self.gateway.inbox(self.number).wake.notified() => {}
            () = self.seams.local.env.sleep_until(wake_at) => {}
        }
    }

    fn tick(&mut self) {
        let now = self.seams.local.env.now().0 / TICK_US;
        self.host.tick(now);
        if now >= self.next_housekeeping {
            self.next_housekeeping = now + HOUSEKEEPING_TICKS;
            self.keep_house();
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Message(from, message) => {
                // Its leader hands the group to this node.
                if let Body::TimeoutNow { ordered } = message.message.body {
                    let held = if ordered { HELD } else { TRIED };
                    self.handed_over.hold(message.group, self.host.now, held);
                }
                let group = message.group;
                if !self.host.on_message(from, message) {
                    let what = format!("a message of group {group}");
                    self.seams.local.health.note_unsound(from, &what);
                }
            }
            Event::Snapshot(from, chunk) => self.on_chunk(from, chunk),
            Event::SnapshotReply(reply) => self.on_chunk_reply(&reply),
            Event::Ask(group, ask, asker) => {
                let answer = self.host.ask(group, ask, asker);
                self.answer(answer);
            }
            Event::Disconnected(node) => self.host.on_disconnected(node),
            // Its rows come with a snapshot.
            Event::HostSystem(replica) => self.begin(GroupId::SYSTEM, replica, &BTreeMap::new()),
            Event::SystemDecided => {
                if let Some(state) = self.newest_system() {
                    self.follow_state(&state);
                }
            }
            Event::Fetched(fetched) => {
                let answer = self.host.on_fetched(*fetched);
                self.answer(answer);
            }
            Event::Page(place, transfer, page) => self.on_page(place, transfer, page),
            Event::RecoverSystem => self.recovers_system = true,
            // Whoever asked may have gone.
            Event::BeginCopy(group, keyspace, reply) => {
                _ = reply.send(self.begin_copy(group, keyspace));
            }
            Event::TakeChanges(group, copy, reply) => {
                _ = reply.send(self.take_changes(group, copy));
            }
            Event::Transfer(group, to, reply) => _ = reply.send(self.transfer(group, to, true)),
            Event::Drain(reply) => _ = reply.send(self.drain()),
            Event::Ends(group, news) => {
                if let Some(group) = self.host.groups.get_mut(&group) {
                    group.ends.learn(news);
                }
            }
            Event::Report(reply) => _ = reply.send(self.report()),
        }
    }

    fn carry_out(&mut self, effects: Effects) {
        for (node, message) in effects.messages {
            self.send(node, Class::Client, Message::Group(message));
        }
        self.answer(effects.answers);
        for (group, _, rows) in effects.applied {
            self.note_changed(group, &rows);
        }
        for errand in effects.errands {
            let values = effects.values.clone();
            self.fetch(move |store| Event::Fetched(Box::new(errand.run(store, &values))));
        }
        for (group, replica) in effects.snapshots {
            self.begin_snapshot(group, replica);
        }
        for group in effects.leaders_changed {
            self.publish_leader(group);
        }
        for (group, reason) in effects.stopped {
            self.publish_leader(group);
            self.seams.local.metrics.groups_stopped.inc();
            self.seams.local.health.notice(format!(
                "group {group} cannot go on here and has stopped: {reason}; the other groups serve \
                 on, and so do its other replicas; start this node again, and if the group stops \
                 again, with an empty data directory"
            ));
        }
        self.note_system();
    }

    /// Sends a message. One that is lost is sent again in time, as Raft is made for lost messages.
    pub(super) fn send(&self, to: NodeId, class: Class, message: Message) {
        if let Err(error) = self.seams.transport.send(to, class, message) {
            tracing::trace!(%error, "a message of a group was not sent");
        }
    }

    pub(super) fn answer(&self, answers: impl IntoIterator<Item = (Asker, Answer)>) {
        for (asker, outcome) in answers {
            if let Err(error) = asker.answer(outcome, &*self.seams.transport) {
                tracing::debug!(%error, "an answer was not sent");
            }
        }
    }

    /// Has another thread fetch what a group needs.
    pub(super) fn fetch(&self, read: impl FnOnce(&Store) -> Event + Send + 'static) {
        let local = Arc::clone(&self.seams.local);
        let gateway = Arc::clone(&self.gateway);
        // There is one at most for each read that waits, group, and snapshot.
        self.seams.aside.take_turn(None, async move {
            let store = Arc::clone(&local.store);
            let fetched = run_blocking(&*local.env, move || read(&store)).await;
            // A driver that is gone has nobody who waits.
            let _gone = gateway.offer(fetched);
        });
    }

    /// Hands the next batch to the log. While entries come in numbers, it first waits for more of
    /// them here, where they can still join it.
    fn submit(&mut self) {
        self.gathers_until = None;
        if self.writing.is_some() {
            return;
        }
        let batch = match self.retry_at {
            Some(retry_at) if self.seams.local.env.now() < retry_at => return,
            Some(_) => self.host.in_flight.as_ref(),
            None => {
                let next = &self.host.gathering;
                if next.is_awaited() && next.writers.len() < ENOUGH_WRITES {
                    self.gathers_until = self.seams.local.committer.gathers_until(&self.gathering);
                }
                if self.gathers_until.is_some() {
                    return;
                }
                self.in_batch = self.decided.clone();
                self.host.take_batch()
            }
        };
        let Some(batch) = batch else {
            // What was decided was written before, with a snapshot.
            return self.publish_system();
        };
        self.gathering.note_commit(batch.writers.len(), self.seams.local.env.now());
        let (sender, receiver) = oneshot::channel();
        let records = batch.records.clone();
        match self.seams.local.committer.submit_group(records, ReplyTo::Waiter(sender)) {
            Ok(()) => {
                self.writing = Some(receiver);
                self.retry_at = None;
            }
            Err(refusal) => self.on_refused(refusal),
        }
    }

    fn on_written(&mut self, outcome: Result<(), Refusal>) {
        self.writing = None;
        match outcome {
            Ok(()) => {
                self.publish_system();
                let chunks = self.host.on_written();
                self.on_chunks_written(chunks);
            }
            Err(refusal) => self.on_refused(refusal),
        }
    }

    /// Nothing of the batch was written. A full disk passes, and until then others lead the groups;
    /// everything else ends the driver's loop, since the node's health has failed.
    fn on_refused(&mut self, refusal: Refusal) {
        if refusal == Refusal::DiskFull {
            self.host.step_down();
        }
        tracing::debug!(%refusal, "a batch of the groups was not written; it is tried again");
        self.retry_at = Some(self.seams.local.env.now() + RETRY);
    }

    pub(super) fn take_census(&mut self) {
        let metrics = &self.seams.local.metrics;
        let groups = &self.host.groups;
        let count = |is: fn(&Group) -> bool| groups.values().filter(|it| is(it)).count();
        let without = self.host.groups_where(|group| group.raft.leader().is_none());
        let waiting = groups.values().map(Group::waiting_len).sum::<usize>();
        let watches = &self.host.watches;
        let readings = [
            (&metrics.groups, groups.len()),
            (&metrics.groups_led, count(|group| group.raft.is_leader())),
            (&metrics.group_requests_waiting, waiting),
            (&metrics.groups_leaderless, without.len()),
            (&metrics.watches_waiting, watches.waiting),
            (&metrics.watch_history_events, watches.history.events()),
            (&metrics.watch_history_bytes, watches.history.bytes()),
        ];
        for ((reading, now), counted) in readings.into_iter().zip(&mut self.counted) {
            // Other drivers add theirs. The sum wraps, so that less can be added, too.
            let before = std::mem::replace(counted, now as u64);
            reading.inc_by(counted.wrapping_sub(before));
        }
        let installing = count(|group| group.installing) as u64;
        let leaderless_long = self.leaderless.update(self.host.now, &without);
        let system = self.host.group(GroupId::SYSTEM).map(|group| &group.raft);
        let leads_system = system.is_some_and(|it| it.is_leader() && it.freshness().is_some());
        let now_ms = self.seams.local.clock.time_ms();
        let ends_unsearched = self.host.groups_where(|it| {
            let is_led = it.id != GroupId::SYSTEM && it.raft.is_leader() && !it.installing;
            is_led && it.ends.wants_search(now_ms)
        });
        *self.gateway.inbox(self.number).census.write() =
            Census { leaderless_long, installing, leads_system, ends_unsearched };
    }

    fn publish_leader(&self, id: GroupId) {
        let leader = self.host.group(id).and_then(Group::leader_node);
        self.gateway.publish_leader(id, leader, self.seams.own);
    }
}

/// Closes the driver's door however the driver ends: nobody may wait for one that is gone.
impl Drop for Driver {
    fn drop(&mut self) {
        self.gateway.inbox(self.number).close();
        if std::thread::panicking() {
            self.seams.local.health.fail("a driver of the Raft groups panicked".to_owned());
        }
    }
}
