//! Compares this node's rows with those of other replicas, and has both end with the newest.
//!
//! A few exchanges at a time, as each may have to pause: [`crate::protocol::exchange`] says which
//! partition is compared with whom, what is asked, and what is to be copied. Of two replicas the
//! one with the lower id begins, once an interval; on demand, and when a hint for the other was
//! lost, whoever is told to.
//!
//! Only owners are compared whose partition does not move and who have all their rows: a move, or a
//! refill, copies what there is anyway.

pub(crate) mod answering;
mod findings;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use self::answering::{ANSWERS_AT_ONCE_MAX, Scrubs};
use self::findings::Findings;
pub use self::runs::RepairProgress;
pub(crate) use self::runs::RepairWish;
use self::runs::Runs;
use crate::node::context::pacing::PacedRate;
use crate::node::hints::HintedHandoff;
use crate::node::peers::calls::PeerCalls;
use crate::node::replica::Lookup;
use crate::node::replica::ownership_check::{OwnershipCheck, Turned};
use crate::node::topology::Topology;
use crate::protocol::exchange::{Effect, Exchange, Misfit, PAUSE, Pair, Schedule};
use crate::protocol::message::{
    Answer, Class, Found, Holding, Message, Question, Read, Refusal, TreeAsk, TreeReply, Want,
    Write,
};
use crate::protocol::reaping::Share;
use crate::protocol::version::merging::is_sound;
use crate::types::{Epoch, Key, Moment, NodeId, Record, Row, Timestamp};

/// Exchanges at once: most of the time of one that finds something is its pause.
const EXCHANGES_AT_ONCE: usize = 16;

/// How long a peer may take to answer a question, for which it may have to go through a partition.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// Rows on their way at once.
const ROWS_AT_ONCE: usize = 16;

/// How long one of them may take.
const COPY_TIME: Duration = Duration::from_secs(5);

/// How often it is looked whether a pair is due when nothing else wakes this up.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Why an exchange did not come to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Broken {
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error("a replica has not got all its rows back yet")]
    Incomplete,
    #[error("{0}")]
    Misfit(#[from] Misfit),
    #[error("there is no connection to the other replica")]
    Unconnected,
    /// The partition is on its way to other owners, and is copied for that.
    #[error(
        "their partitions move; repair again once coterie cluster transfers says that all rest"
    )]
    Moving,
}

impl Broken {
    /// Whether the next attempt may succeed without anybody's doing: the ring has changed meanwhile
    /// (every reap floor that rises changes it), or one of the two has more urgent things to do.
    fn passes(self) -> bool {
        let passing = [Refusal::StaleRing, Refusal::NotServing, Refusal::Overloaded];
        matches!(self, Broken::Refused(refusal) if passing.contains(&refusal))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Outcome {
    differing: u64,
    /// Rows that were copied to the peer.
    sent: u64,
    /// Rows that were copied from the peer.
    fetched: u64,
}

pub(crate) struct AntiEntropy {
    gate: Arc<OwnershipCheck>,
    calls: Arc<PeerCalls>,
    /// Slots for questions of peers that are answered at once.
    answers: Arc<Semaphore>,
    handoff: Arc<HintedHandoff>,
    scrubs: Scrubs,
    rate: PacedRate,
    /// Partitions that exchanges found equal, until the system group is told.
    pub(super) shares: Mutex<BTreeMap<Pair, Share>>,
    schedule: Mutex<Schedule>,
    findings: Mutex<Findings>,
    runs: Mutex<Runs>,
    woken: Notify,
}

impl AntiEntropy {
    pub(crate) fn new(
        calls: &Arc<PeerCalls>,
        gate: &Arc<OwnershipCheck>,
        handoff: &Arc<HintedHandoff>,
    ) -> Arc<AntiEntropy> {
        let live = &gate.replica.live;
        Arc::new(AntiEntropy {
            gate: Arc::clone(gate),
            calls: Arc::clone(calls),
            answers: Arc::new(Semaphore::new(ANSWERS_AT_ONCE_MAX)),
            handoff: Arc::clone(handoff),
            scrubs: Scrubs::new(live.scrub_interval.clone()),
            rate: PacedRate::new(
                &gate.replica.admission.pacing,
                &live.anti_entropy_bytes_per_second,
            ),
            shares: Mutex::default(),
            schedule: Mutex::new(Schedule::new(gate.own, interval(gate))),
            findings: Mutex::default(),
            runs: Mutex::default(),
            woken: Notify::new(),
        })
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let mut seen = None;
        loop {
            self.schedule.lock().set_interval(interval(&self.gate), self.gate.env.now());
            self.look_at_ring(&mut seen);
            let lost = std::mem::take(&mut *self.handoff.lost.lock());
            if !lost.is_empty() {
                self.schedule.lock().hurry(|pair| lost.contains(pair), self.gate.env.now());
            }
            let due = match self.gate.replica.is_complete() {
                true => self.schedule.lock().due(EXCHANGES_AT_ONCE, self.gate.env.now()),
                false => Vec::new(),
            };
            if !due.is_empty() {
                self.attend_all(due).await;
                continue;
            }
            let wake_at = self.wake_at();
            tokio::select! { biased;
                () = self.woken.notified() => {}
                () = self.handoff.lost_noted.notified() => {}
                () = self.gate.env.sleep_until(wake_at) => {}
            }
        }
    }

    /// Compares what is wished for before anything else, and counts how far it is.
    pub(crate) fn begin_run(&self, wish: &RepairWish) -> RepairProgress {
        let now = self.gate.env.now();
        let mut schedule = self.schedule.lock();
        let topology = self.gate.topology.load();
        schedule.set_pairs(&pairs(&topology, self.gate.own, false), now);
        let at_rest = schedule.hurry(|pair| wish.names(pair), now);
        let moving = pairs(&topology, self.gate.own, true);
        let moving = moving.into_iter().filter(|pair| wish.names(pair)).collect();
        let progress = self.runs.lock().begin(at_rest, moving);
        drop(schedule);
        self.woken.notify_one();
        progress
    }

    /// How far a run is; `None` if there is none of that number any more.
    pub(crate) fn progress(&self, run: u64) -> Option<RepairProgress> {
        self.runs.lock().progress(run)
    }

    /// The comparisons that the repairs under way have left, and all of theirs.
    pub(crate) fn repairs_left(&self) -> (u64, u64) {
        self.runs.lock().left()
    }

    /// When to look again, if nothing is due: what is due waits until this node is whole.
    fn wake_at(&self) -> Moment {
        let latest = self.gate.env.now() + WATCH_INTERVAL;
        let due = self.schedule.lock().next_deadline().filter(|due| *due > self.gate.env.now());
        due.map_or(latest, |due| due.min(latest))
    }

    /// Notes which partitions are to be compared with whom, if the ring has changed.
    fn look_at_ring(&self, seen: &mut Option<Arc<Topology>>) {
        let mut schedule = self.schedule.lock();
        let topology = self.gate.topology.load();
        if seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, &topology)) {
            return;
        }
        let pairs = pairs(&topology, self.gate.own, false);
        *seen = Some(topology);
        schedule.set_pairs(&pairs, self.gate.env.now());
        self.runs.lock().retain(&pairs);
        drop(schedule);
        self.findings.lock().retain(&pairs);
    }

    /// Compares pairs at once, and has the schedule rest for the rows that were read meanwhile.
    async fn attend_all(&self, pairs: Vec<Pair>) {
        let replica = &self.gate.replica;
        let began = self.gate.env.now();
        let before = replica.store.compared_bytes();
        join_all(pairs.iter().map(|pair| self.attend(*pair))).await;
        let read = replica.store.compared_bytes() - before;
        let rate = replica.live.anti_entropy_read_bytes_per_second.get().max(1);
        let cost = Duration::from_millis(read.saturating_mul(1000) / rate);
        self.schedule.lock().on_read(pairs.len(), began, cost);
    }

    /// Compares a pair and takes down what came of it.
    async fn attend(&self, pair: Pair) {
        let outcome = self.exchange(pair).await;
        let metrics = &self.gate.replica.metrics;
        let now = self.gate.env.now();
        let keyspace = pair.keyspace.0;
        let partition = pair.partition.0;
        self.runs.lock().on_attended(pair, outcome);
        match outcome {
            Ok(Outcome { differing, sent, fetched }) => {
                metrics.anti_entropy_exchanges.inc();
                self.schedule.lock().on_compared(pair, now);
                let differ = self.findings.lock().note(pair, differing, now);
                metrics.note_divergence(pair.partition, differ);
                if differing > 0 {
                    tracing::info!(keyspace, partition, peer = %pair.peer, differing, sent, fetched,
                        "replicas differed and were repaired");
                }
            }
            Err(broken) => {
                metrics.anti_entropy_failures.inc();
                self.schedule.lock().on_failed(pair, now);
                tracing::debug!(keyspace, partition, peer = %pair.peer, %broken, "exchange");
            }
        }
    }

    async fn exchange(&self, pair: Pair) -> Result<Outcome, Broken> {
        if !self.calls.transport.is_connected(pair.peer) {
            return Err(Broken::Unconnected);
        }
        let epoch = self.gate.topology.load().epoch;
        let time_ms = self.gate.replica.clock.time_ms();
        let arrived = Timestamp::from_wall_ms(time_ms.saturating_sub(PAUSE.as_millis() as u64));
        let mut exchange = Exchange::new(pair.keyspace.merge(), arrived);
        let mut outcome = Outcome::default();
        let mut fence = Timestamp::default();
        loop {
            match exchange.poll(self.gate.env.now()) {
                Effect::Ask(question) => {
                    self.gate.replica.admission.wait(Class::AntiEntropy).await;
                    let (here, there, fences) = self.ask_both(pair, epoch, question).await?;
                    // Only the first question raises them.
                    fence = fence.max(fences);
                    exchange.on_answers(here, there, self.gate.env.now())?;
                }
                Effect::Wait(until) => self.gate.env.sleep_until(until).await,
                // What one that fails leaves undone, the next exchange finds.
                Effect::Repair(repairs) => {
                    for keys in repairs.send.chunks(ROWS_AT_ONCE) {
                        outcome.sent += self.send_rows(pair, epoch, keys).await?;
                    }
                    for keys in repairs.fetch.chunks(ROWS_AT_ONCE) {
                        outcome.fetched += self.fetch_rows(pair, epoch, keys).await?;
                    }
                    exchange.on_repaired();
                }
                Effect::Done(summary) => {
                    if summary.unconfirmed == 0 {
                        self.shares.lock().insert(pair, Share { at: fence, epoch });
                    }
                    return Ok(Outcome { differing: summary.differing, ..outcome });
                }
            }
        }
    }

    /// Puts a question to the peer and to this node; up to where both take nothing new, too, if it
    /// is the first.
    async fn ask_both(
        &self,
        pair: Pair,
        epoch: Epoch,
        question: Question,
    ) -> Result<(Answer, Answer, Timestamp), Broken> {
        let Pair { keyspace, partition, peer } = pair;
        let own = self.fence(&question).await?;
        let wording = question.clone();
        let call = self.calls.send(peer, Class::AntiEntropy, |request| {
            Message::TreeAsk(TreeAsk { request, keyspace, partition, epoch, question: wording })
        })?;
        let here = self.answer((keyspace, partition), question).await?;
        let (there, theirs) = match self.calls.reply(call, ANSWER_TIME).await? {
            Message::TreeReply(TreeReply { complete: false, outcome: Ok(_), .. }) => {
                return Err(Broken::Incomplete);
            }
            Message::TreeReply(TreeReply { outcome, fence, .. }) => (outcome?, fence),
            _ => return Err(Broken::Misfit(Misfit)),
        };
        let bytes = cost_bytes(&here) + cost_bytes(&there);
        self.gate.replica.metrics.anti_entropy_tree_bytes.inc_by(bytes);
        Ok((here, there, own.min(theirs)))
    }

    /// Waits until clients and the rate allow more rows.
    async fn make_way(&self) {
        self.gate.replica.admission.wait(Class::AntiEntropy).await;
        self.rate.ready().await;
    }

    async fn own_row(&self, pair: Pair, epoch: Epoch, key: &Key) -> Result<Option<Row>, Refusal> {
        let Pair { keyspace, partition, .. } = pair;
        let want = Want::Value;
        let deadline = self.gate.env.now() + COPY_TIME;
        let lookup = Lookup { keyspace, partition, key: key.clone(), want, epoch, deadline };
        let found = self.gate.read_aside(lookup).await.map_err(Turned::refusal)?;
        Ok(record(found).map(|record| Row { keyspace, key: key.clone(), record }))
    }

    /// Resolves once the peer has the rows durably, with their number. Each is on its way while the
    /// next is read, and has its time from when the one before was taken: large ones share a slow
    /// stream.
    async fn send_rows(&self, pair: Pair, epoch: Epoch, keys: &[Key]) -> Result<u64, Broken> {
        self.make_way().await;
        let class = Class::AntiEntropy;
        let time_left = COPY_TIME;
        let mut calls = Vec::with_capacity(keys.len());
        for key in keys {
            let Some(row) = self.own_row(pair, epoch, key).await? else { continue };
            self.pay_for(&row);
            let call = self.calls.send(pair.peer, class, |request| {
                let hint_for = None;
                let seen = None;
                Message::Write(Write { request, row, epoch, hint_for, seen, class, time_left })
            })?;
            calls.push(call);
        }
        let sent = calls.len() as u64;
        for call in calls {
            let Message::WriteReply(reply) = self.calls.reply(call, COPY_TIME).await? else {
                return Err(Broken::Misfit(Misfit));
            };
            reply.outcome?;
            self.gate.replica.metrics.anti_entropy_rows_sent.inc();
        }
        Ok(sent)
    }

    fn pay_for(&self, row: &Row) {
        self.rate.pay(row.cost_bytes() as u64);
        self.gate.replica.metrics.anti_entropy_row_bytes.inc_by(row.cost_bytes() as u64);
    }

    /// Resolves once this node has the peer's rows durably, as far as there are any to be had, with
    /// their number.
    async fn fetch_rows(&self, pair: Pair, epoch: Epoch, keys: &[Key]) -> Result<u64, Broken> {
        self.make_way().await;
        let Pair { keyspace, partition, peer } = pair;
        let class = Class::AntiEntropy;
        let want = Want::Value;
        let time_left = COPY_TIME;
        let mut calls = Vec::with_capacity(keys.len());
        for key in keys {
            let call = self.calls.send(peer, class, |request| {
                let key = key.clone();
                Message::Read(Read { request, keyspace, key, want, epoch, time_left })
            })?;
            calls.push((key, call));
        }
        let mut copies = Vec::with_capacity(calls.len());
        for (key, call) in calls {
            let Message::ReadReply(reply) = self.calls.reply(call, COPY_TIME).await? else {
                return Err(Broken::Misfit(Misfit));
            };
            // One that no sound node has is left to reads, which see the other copies as well.
            let sound = |record: &Record| is_sound(keyspace.merge(), record);
            let Some(record) = record(reply.outcome?).filter(sound) else { continue };
            let row = Row { keyspace, key: key.clone(), record };
            self.pay_for(&row);
            copies.push(self.gate.copy(row, partition, epoch, (class, COPY_TIME))?);
        }
        let fetched = copies.len() as u64;
        for durable in copies {
            durable.await.unwrap_or(Err(Refusal::NotServing))?;
            self.gate.replica.metrics.anti_entropy_rows_fetched.inc();
        }
        Ok(fetched)
    }
}

/// How often each pair is compared; `None` for on demand only.
fn interval(gate: &OwnershipCheck) -> Option<Duration> {
    Some(gate.replica.live.anti_entropy_interval.get()).filter(|interval| !interval.is_zero())
}

/// The partitions that this node owns, each paired with every other owner: either all that move, or
/// all that do not.
pub(super) fn pairs(topology: &Topology, own: NodeId, moving: bool) -> BTreeSet<Pair> {
    let places = topology.places_of(own).filter(|(.., moves)| *moves == moving);
    let pairs = places.flat_map(|((keyspace, partition), owners, _)| {
        let peers = owners.iter().copied().filter(move |node| *node != own);
        peers.map(move |peer| Pair { keyspace, partition, peer })
    });
    pairs.collect()
}

/// The approximate size of an answer on the wire, in bytes.
fn cost_bytes(answer: &Answer) -> u64 {
    const VERSION_BYTES: usize = 24;
    match answer {
        Answer::Hashes(hashes) => 8 * hashes.len() as u64,
        Answer::Rows(list) => {
            list.rows.iter().map(|(key, _)| (key.0.len() + VERSION_BYTES) as u64).sum()
        }
    }
}

fn record(found: Found) -> Option<Record> {
    match found.holding {
        Some(Holding::Record(record)) => Some(record),
        _ => None,
    }
}
