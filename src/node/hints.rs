//! Keeps writes for absent primaries and delivers them once they are back.
//!
//! The rules in [`crate::protocol::hints`] decide what to keep and how fast to deliver; this driver
//! owns one delivery per target and one task for all of them. Keeping a hint costs a request one
//! append in memory: the task writes and syncs the hints that have gathered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::units::about_size;
use crate::net::transport::Transport;
use crate::node::context::env::run_blocking;
use crate::node::context::status::Activity;
use crate::node::context::tasks::Stop;
use crate::node::peers::pending::{NUMBERS, Owner, first_number};
use crate::node::replica::committer::{Committed, Completions, ReplyTo};
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::members::Members;
use crate::protocol::exchange::Pair;
use crate::protocol::hints::delivery::FetchedHint;
use crate::protocol::hints::{Delivery, DeliveryEffect, DeliverySetup, HintPolicy, NotAdmitted};
use crate::protocol::message::{Class, Message, Refusal, Write};
use crate::protocol::planted::{Planted, planted};
use crate::storage::hint_log::{Hint, HintLog, HintLogError};
use crate::types::{Moment, NodeId, Row};

/// How long hints gather in memory before they are written: a crash of this node within that time
/// loses hints, which repair makes good.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// Hints that could not be written may gather up to this many bytes; then no more are kept.
const UNWRITTEN_BYTES_MAX: usize = 16 << 20;

/// How long a target may take to answer one hint, as the message says.
const HINT_TIME_LEFT: Duration = Duration::from_secs(5);

/// Pairs that are remembered until they are looked at. Beyond, the ordinary turn has to do.
const LOST_MAX: usize = 16 << 10;

/// One target: its delivery, and the rows that it has fetched.
struct Lane {
    delivery: Delivery,
    rows: BTreeMap<u64, Row>,
}

impl Lane {
    /// A hint has reached its target, or has become pointless.
    fn finish(&mut self, id: u64, now: Moment) {
        self.rows.remove(&id);
        self.delivery.on_ack(id, now);
    }
}

/// Work of a lane on the disk. Where its target does not own a key any more, the present owners get
/// the row.
enum DiskWork {
    Fetch { after: u64, bytes_max: u64 },
    Acknowledge { up_to: u64 },
    Redirect { id: u64, row: Row, owners: Vec<NodeId> },
}

pub(crate) struct HintedHandoff {
    log: Arc<HintLog>,
    /// Partitions of targets that a hint was lost for.
    pub(crate) lost: Mutex<BTreeSet<Pair>>,
    /// Told when another hint was lost.
    pub(crate) lost_noted: Notify,
    transport: Arc<dyn Transport>,
    members: Arc<Members>,
    gate: Arc<OwnershipCheck>,
    /// The offset from a hint's position to the number of its message. Positions that a crash took
    /// back are given again, and a reply to the hint that stood there must not finish another.
    first_number: u64,
    lanes: Mutex<BTreeMap<NodeId, Lane>>,
    /// Requests to keep a hint that are answered once their hints are durable.
    waiting: Mutex<Vec<ReplyTo>>,
    /// Told when there may be something to write or to deliver.
    pub(crate) woken: Notify,
}

impl HintedHandoff {
    pub(crate) fn new(
        transport: &Arc<dyn Transport>,
        members: &Arc<Members>,
        gate: &Arc<OwnershipCheck>,
    ) -> Arc<HintedHandoff> {
        let handoff = HintedHandoff {
            first_number: first_number(gate.env.random()),
            log: Arc::clone(&gate.replica.hint_log),
            lost: Mutex::default(),
            lost_noted: Notify::new(),
            transport: Arc::clone(transport),
            members: Arc::clone(members),
            gate: Arc::clone(gate),
            lanes: Mutex::new(BTreeMap::new()),
            waiting: Mutex::new(Vec::new()),
            woken: Notify::new(),
        };
        for kept in handoff.log.targets() {
            handoff.with_lane(kept.target, Delivery::on_queued);
        }
        Arc::new(handoff)
    }

    fn policy(&self) -> HintPolicy {
        let live = &self.gate.replica.live;
        let bytes_per_target_max = live.hint_bytes_per_target_max.get();
        HintPolicy { window: live.hint_window.get(), bytes_per_target_max }
    }

    fn bytes_per_second(&self) -> u64 {
        self.gate.replica.live.hint_replay_bytes_per_second.get()
    }

    /// Has the target's rows compared soon, as it may lack this one for good.
    fn note_lost(&self, target: NodeId, row: &Row) {
        let partition = self.gate.topology.load().ring.partition_of(&row.key);
        let mut lost = self.lost.lock();
        let pair = Pair { keyspace: row.keyspace, partition, peer: target };
        if lost.len() < LOST_MAX && lost.insert(pair) {
            self.lost_noted.notify_one();
        }
    }

    /// Keeps a row for an absent primary; false when it is not admitted.
    pub(crate) fn keep(&self, target: NodeId, row: Row) -> bool {
        if let Err(reason) = self.admit(target, &row) {
            tracing::debug!(%target, %reason, "no hint is kept");
            self.gate.replica.metrics.hints_refused.inc();
            self.note_lost(target, &row);
            return false;
        }
        self.append(target, row);
        true
    }

    /// Keeps a row for an absent primary in whose stead this node, a fallback, counts; `waiter` is
    /// acknowledged once it is durable.
    ///
    /// # Errors
    /// [`Refusal::HintNotAdmitted`], or that this node takes no writes at all; the waiter then
    /// hears nothing from here.
    pub(crate) fn keep_durably(
        &self,
        target: NodeId,
        row: Row,
        waiter: ReplyTo,
    ) -> Result<(), Refusal> {
        self.gate.replica.health.check_writable()?;
        if !self.keep(target, row) {
            return Err(Refusal::HintNotAdmitted);
        }
        self.waiting.lock().push(waiter);
        self.woken.notify_one();
        Ok(())
    }

    pub(crate) fn on_reply(&self, from: NodeId, number: u64, outcome: Result<(), Refusal>) {
        let id = number.wrapping_sub(self.first_number) & (NUMBERS - 1);
        let now = self.gate.env.now();
        let mut lanes = self.lanes.lock();
        let Some(lane) = lanes.get_mut(&from) else { return };
        match outcome {
            Ok(()) => {
                lane.finish(id, now);
                self.gate.replica.metrics.hints_delivered.inc();
            }
            // Nobody will ever take it.
            Err(Refusal::KeyspaceDropped | Refusal::Corrupt | Refusal::ClockOffset) => {
                lane.finish(id, now);
                self.gate.replica.metrics.hints_expired.inc();
            }
            Err(_) => lane.delivery.on_failure(id, now),
        }
        self.woken.notify_one();
    }

    pub(crate) fn on_reachable(&self, peer: NodeId) {
        if let Some(lane) = self.lanes.lock().get_mut(&peer) {
            lane.delivery.on_target_up(self.gate.env.now());
            self.woken.notify_one();
        }
    }

    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        if let Some(lane) = self.lanes.lock().get_mut(&peer) {
            lane.delivery.on_target_down(self.gate.env.now());
        }
    }

    /// Writes and delivers until asked to stop.
    pub(crate) async fn run(self: Arc<Self>, completions: Arc<dyn Completions>, mut stop: Stop) {
        let mut flushed_at = self.gate.env.now();
        while !stop.is_requested() {
            let overdue = self.gate.env.now().since(flushed_at) >= FLUSH_INTERVAL;
            let gathered = overdue && self.log.buffered_bytes() > 0;
            if gathered || !self.waiting.lock().is_empty() {
                self.flush(&*completions).await;
                flushed_at = self.gate.env.now();
            }
            let work = self.poll();
            let worked = !work.is_empty();
            for (target, item) in work {
                self.work(target, item).await;
            }
            if worked {
                continue;
            }
            let next = self.next_deadline(flushed_at);
            let timer = self.gate.env.sleep_until(next.unwrap_or_default());
            tokio::select! { biased;
                () = stop.requested() => {}
                () = self.woken.notified() => {}
                () = timer, if next.is_some() => {
                    let now = self.gate.env.now();
                    self.lanes.lock().values_mut().for_each(|lane| lane.delivery.on_tick(now));
                }
            }
        }
    }

    /// Writes and syncs what has gathered, and acknowledges those who wait for it.
    pub(crate) async fn flush(&self, completions: &dyn Completions) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let log = Arc::clone(&self.log);
        let flushed = run_blocking(&*self.gate.env, move || log.flush()).await;
        if let Err(error) = &flushed {
            tracing::error!(%error, "hints could not be written; they are kept in memory");
        }
        // What stays in memory may yet be written, and delivered.
        let outcome = flushed.map(|()| Committed::default()).map_err(|_| Refusal::InDoubt);
        for waiter in waiting {
            completions.on_committed(waiter, outcome.clone());
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        let targets = self.log.targets();
        let hints: u64 = targets.iter().map(|kept| kept.hints).sum();
        let bytes = about_size(targets.iter().map(|kept| kept.bytes).sum());
        let sendable = targets.iter().any(|kept| self.transport.is_connected(kept.target));
        let state = match (hints, sendable) {
            (0, _) => "idle",
            (_, true) => "busy",
            (_, false) => "waiting",
        };
        let delivered = self.gate.replica.metrics.hints_delivered.get();
        let detail =
            format!("{hints} hints ({bytes}) for {} nodes, {delivered} delivered", targets.len());
        Activity { name: "hinted handoff", state, detail }
    }

    fn admit(&self, target: NodeId, row: &Row) -> Result<(), NotAdmitted> {
        let is_stuck = self.log.buffered_bytes() > UNWRITTEN_BYTES_MAX;
        if is_stuck || self.gate.replica.health.check_writable().is_err() {
            return Err(NotAdmitted::NotWritable);
        }
        if !self.members.is_member(target) {
            return Err(NotAdmitted::UnknownTarget);
        }
        let down_for = self.members.down_for(target);
        let queued_bytes = self.log.bytes(target);
        self.policy().admit(down_for, queued_bytes, row.cost_bytes() as u64)
    }

    fn append(&self, target: NodeId, row: Row) {
        self.log.append(target, row, self.gate.replica.clock.time_ms());
        self.gate.replica.metrics.hints_kept.inc();
        self.with_lane(target, Delivery::on_queued);
        self.woken.notify_one();
    }

    fn with_lane(&self, target: NodeId, event: impl FnOnce(&mut Delivery, Moment)) {
        let now = self.gate.env.now();
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(target).or_insert_with(|| {
            let setup = DeliverySetup::at_rate(self.bytes_per_second());
            let mut delivery = Delivery::new(setup, self.gate.env.random(), now);
            if self.transport.is_connected(target) {
                delivery.on_target_up(now);
            }
            Lane { delivery, rows: BTreeMap::new() }
        });
        event(&mut lane.delivery, now);
    }

    fn next_deadline(&self, flushed_at: Moment) -> Option<Moment> {
        let flush = (self.log.buffered_bytes() > 0).then(|| flushed_at + FLUSH_INTERVAL);
        let lanes = self.lanes.lock();
        lanes.values().filter_map(|lane| lane.delivery.next_deadline()).chain(flush).min()
    }

    /// Hears every delivery out: sends at once, returns what needs the disk.
    fn poll(&self) -> Vec<(NodeId, DiskWork)> {
        let mut work = Vec::new();
        let now = self.gate.env.now();
        let mut lanes = self.lanes.lock();
        let targets = self.log.targets();
        lanes.retain(|target, lane| {
            if !self.members.is_forgotten(*target) {
                return true;
            }
            if targets.iter().all(|kept| kept.target != *target) {
                work.push((*target, DiskWork::Acknowledge { up_to: u64::MAX }));
                return false;
            }
            // Nobody waits for it any more: its hints are given to others as if it were there.
            if !lane.delivery.is_target_up() {
                lane.delivery.on_target_up(now);
            }
            true
        });
        for (target, lane) in lanes.iter_mut() {
            if lane.delivery.is_target_up() && !lane.rows.is_empty() {
                lane.delivery.on_pace(self.gate.replica.admission.pacing.pace());
            }
            lane.delivery.on_rate(self.bytes_per_second(), now);
            while let Some(effect) = lane.delivery.poll() {
                match effect {
                    DeliveryEffect::Send { id } => {
                        let redirected = self.send(*target, lane, id, now);
                        work.extend(redirected.map(|it| (*target, it)));
                    }
                    DeliveryEffect::Fetch { after, bytes_max, .. } => {
                        work.push((*target, DiskWork::Fetch { after, bytes_max }));
                    }
                    DeliveryEffect::Acknowledge { up_to } => {
                        lane.rows = lane.rows.split_off(&(up_to + 1));
                        work.push((*target, DiskWork::Acknowledge { up_to }));
                    }
                }
            }
        }
        work
    }

    fn send(&self, target: NodeId, lane: &mut Lane, id: u64, now: Moment) -> Option<DiskWork> {
        let row = lane.rows.get(&id)?;
        let topology = self.gate.topology.load();
        if topology.is_dropped(row.keyspace) {
            lane.finish(id, now);
            self.gate.replica.metrics.hints_expired.inc();
            return None;
        }
        if !self.gate.replica.admission.admits(Class::Hint) {
            lane.delivery.on_failure(id, now);
            return None;
        }
        let partition = topology.ring.partition_of(&row.key);
        let placement = topology.placement(row.keyspace);
        let mut owners = placement.map_or_else(Vec::new, |it| it.keepers(partition));
        if !owners.contains(&target) {
            owners.retain(|owner| !self.members.is_forgotten(*owner));
            if !owners.is_empty() {
                return Some(DiskWork::Redirect { id, row: row.clone(), owners });
            }
        }
        let gives_up = placement.is_some_and(|it| it.is_given_up_by(target, partition));
        if gives_up || self.members.is_forgotten(target) {
            // Its partition has not arrived yet where others will own it: what it gets now, those
            // who take the partition over may have gone past.
            lane.delivery.on_failure(id, now);
            return None;
        }
        let epoch = topology.epoch;
        let request = Owner::Hint.request(self.first_number.wrapping_add(id));
        let row = row.clone();
        let class = Class::Hint;
        let time_left = HINT_TIME_LEFT;
        let write = Write { request, row, epoch, hint_for: None, seen: None, class, time_left };
        if self.transport.send(target, Class::Hint, Message::Write(write)).is_err() {
            lane.delivery.on_failure(id, now);
        }
        None
    }

    async fn work(&self, target: NodeId, item: DiskWork) {
        let log = Arc::clone(&self.log);
        let env = &*self.gate.env;
        let done: Result<(), HintLogError> = match item {
            DiskWork::Fetch { after, bytes_max } => {
                let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
                let fetched = run_blocking(env, move || log.read(target, after, bytes_max)).await;
                fetched.map(|hints| self.fetched(target, hints)).inspect_err(|_| {
                    self.with_lane(target, Delivery::on_fetch_failed);
                })
            }
            DiskWork::Acknowledge { up_to } => {
                run_blocking(env, move || log.acknowledge(target, up_to)).await
            }
            DiskWork::Redirect { id, row, owners } => self.redirect(target, id, &row, owners).await,
        };
        if let Err(error) = done {
            tracing::error!(%error, "the hint log failed");
        }
    }

    /// Gives a hint to those who own its key now, and lets go of it once that is durable.
    async fn redirect(
        &self,
        target: NodeId,
        id: u64,
        row: &Row,
        owners: Vec<NodeId>,
    ) -> Result<(), HintLogError> {
        if !planted(Planted::HintOfFormerOwnerDropped) {
            for owner in owners {
                if owner != self.gate.own {
                    self.append(owner, row.clone());
                } else if let Err(error) = self.take_here(row).await {
                    tracing::debug!(%error, "a hint stays: its row cannot be taken now");
                    self.with_lane(target, |delivery, now| delivery.on_failure(id, now));
                    return Ok(());
                }
            }
            let log = Arc::clone(&self.log);
            run_blocking(&*self.gate.env, move || log.flush()).await?;
        }
        let now = self.gate.env.now();
        if let Some(lane) = self.lanes.lock().get_mut(&target) {
            lane.finish(id, now);
        }
        self.gate.replica.metrics.hints_redirected.inc();
        Ok(())
    }

    async fn take_here(&self, row: &Row) -> Result<(), Refusal> {
        let topology = self.gate.topology.load();
        let partition = topology.ring.partition_of(&row.key);
        let epoch = topology.epoch;
        let urgency = (Class::Hint, HINT_TIME_LEFT);
        let durable = self.gate.copy(row.clone(), partition, epoch, urgency)?;
        durable.await.unwrap_or(Err(Refusal::NotServing))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.log.buffered_bytes() == 0 && self.log.targets().is_empty()
    }

    fn fetched(&self, target: NodeId, hints: Vec<Hint>) {
        let now = self.gate.env.now();
        let wall_ms = self.gate.replica.clock.time_ms();
        let mut lanes = self.lanes.lock();
        let Some(lane) = lanes.get_mut(&target) else { return };
        let mut fetched = Vec::with_capacity(hints.len());
        for Hint { sequence, row, created_wall_ms } in hints {
            let time_left = self.policy().time_left(created_wall_ms, wall_ms);
            if time_left.is_none() {
                self.gate.replica.metrics.hints_expired.inc();
                self.note_lost(target, &row);
            }
            let bytes = row.cost_bytes() as u64;
            fetched.push(FetchedHint { id: sequence, bytes, time_left });
            lane.rows.insert(sequence, row);
        }
        lane.delivery.on_fetched(&fetched, fetched.is_empty(), now);
    }
}
