//! All groups of a driver: events come in, effects go out, and only groups that something happened
//! to are touched.
//!
//! At most one batch is on its way to the log. What groups want written meanwhile gathers in the
//! next, which makes one sync serve many groups. Invariant: batches become durable in the order in
//! which they were made, since one that fails for want of room is tried again before any other.
//! Outcomes for which nobody waits go alone at most once a tick.
//!
//! A small command may change large rows, as an append does. So groups apply entries only while few
//! changed rows wait for the log and for the engine. Those that were held back go on first.
//!
//! A group that cannot go on stops alone: its replica says nothing more until the node starts
//! again, as what it has promised may be in memory only.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::config::GroupOptions;
use crate::node::context::observer::{Observing, Sight};
use crate::node::raft::batch::Batch;
use crate::node::raft::fetching::{Catch, Fetched};
use crate::node::raft::group::{Beginning, Effects, Group};
use crate::node::raft::machine::GroupMachine;
use crate::node::raft::timers::{Timers, ticks};
use crate::node::raft::waiting::{Answer, Asker, ReadWaiting, Sought};
use crate::node::raft::watches::Watches;
use crate::node::replica::group_rows::GroupError;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::admission::Share;
use crate::protocol::message::{Ask, ForwardRefusal, GroupMessage, SnapshotChunk};
use crate::protocol::raft::Options;
use crate::protocol::raft::message::Body;
use crate::protocol::system::SystemState;
use crate::storage::store::Store;
use crate::storage::wal::LogRecord;
use crate::types::{GroupId, NodeId, ReplicaId};

/// Bytes of changed rows on their way to the log from which on no entry is applied.
const UNWRITTEN_BYTES_MAX: usize = 8 << 20;

/// A group that has been held back for this long takes no commands until it has caught up.
const HELD_BACK_MAX: Duration = Duration::from_millis(500);

pub(crate) struct Host {
    options: Options,
    pub(super) limits: GroupOptions,
    pub(super) groups: BTreeMap<GroupId, Group>,
    pub(super) timers: Timers,
    pub(super) watches: Watches,
    pub(super) values: HeldValues,
    /// Bytes of rows that wait for the engine.
    pub(super) backlog: Share,
    touched: BTreeSet<GroupId>,
    /// Groups that wait for room to apply their entries, and the tick since which each does.
    held_back: BTreeMap<GroupId, u64>,
    /// The batch that is on its way to the log.
    pub(super) in_flight: Option<Batch>,
    /// The batch that follows it.
    pub(super) gathering: Batch,
    /// The tick in which the last batch was taken.
    taken_at: u64,
    pub(super) now: u64,
    seed: u64,
    /// The simulation's observer, which is shown every pass.
    pub(super) observing: Option<Observing>,
    /// Groups whose replica here cannot go on.
    stopped: BTreeSet<GroupId>,
    /// Those of which nobody has heard yet, with the reason.
    stopped_now: Vec<(GroupId, String)>,
    /// Answers to those who waited for them.
    dismissed: Vec<(Asker, Answer)>,
}

impl Host {
    pub(crate) fn new(options: Options, limits: GroupOptions, seed: u64, now: u64) -> Host {
        Host {
            options,
            limits,
            groups: BTreeMap::new(),
            timers: Timers::default(),
            watches: Watches::new(limits.watch_history),
            values: HeldValues::default(),
            backlog: Share { used: 0, max: usize::MAX },
            held_back: BTreeMap::new(),
            touched: BTreeSet::new(),
            gathering: Batch::default(),
            in_flight: None,
            taken_at: now,
            now,
            seed,
            observing: None,
            stopped: BTreeSet::new(),
            stopped_now: Vec::new(),
            dismissed: Vec::new(),
        }
    }

    pub(crate) fn host(&mut self, beginning: Beginning) {
        let id = beginning.id;
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let group = Group::new(beginning, self.options.clone(), self.seed, self.now);
        self.groups.insert(id, group);
        self.touched.insert(id);
    }

    /// Ceases to host a group; those who waited for it are to be told.
    pub(crate) fn drop_group(&mut self, id: GroupId) -> Option<(Group, Vec<(Asker, Answer)>)> {
        self.timers.remove(id);
        self.touched.remove(&id);
        self.held_back.remove(&id);
        let mut group = self.groups.remove(&id)?;
        let mut answers = group.waiting.dismiss();
        answers.extend(self.watches.dismiss(id));
        Some((group, answers))
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.get(&id)
    }

    /// A group to which something happens: the next pass looks at it.
    pub(crate) fn group_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        let group = self.groups.get_mut(&id)?;
        self.touched.insert(id);
        group.raft.tick(self.now);
        Some(group)
    }

    pub(super) fn groups_where(&self, is_so: impl Fn(&Group) -> bool) -> Vec<GroupId> {
        self.groups.values().filter(|group| is_so(group)).map(|group| group.id).collect()
    }

    /// The state of the system group, as far as its replica here has applied the log.
    pub(crate) fn system_state(&self) -> Option<&Arc<SystemState>> {
        match &self.group(GroupId::SYSTEM)?.machine {
            GroupMachine::System(machine) => machine.state.as_ref(),
            GroupMachine::Strong(_) => None,
        }
    }

    pub(crate) fn replica(&self, id: GroupId) -> Option<ReplicaId> {
        self.groups.get(&id).map(|group| group.replica)
    }

    /// Whether this node's replica of the group cannot go on. No other takes its place before the
    /// node starts again, and least of all one of the same number that remembers nothing.
    pub(crate) fn is_stopped(&self, id: GroupId) -> bool {
        self.stopped.contains(&id)
    }

    /// Lets a group act, and has the next pass look at it. One that panics, as it met what cannot
    /// be, stops; `None` then. Under an observer, which looks for such things, the panic goes on.
    fn with<R>(&mut self, id: GroupId, act: impl FnOnce(&mut Group) -> R) -> Option<R> {
        let group = self.groups.get_mut(&id)?;
        self.touched.insert(id);
        if self.observing.is_some() {
            return Some(act(group));
        }
        let acted = catch_unwind(AssertUnwindSafe(|| act(group)));
        acted.map_err(|panic| self.stop(id, text_of(&*panic))).ok()
    }

    fn stop(&mut self, id: GroupId, reason: String) {
        let Some((_, answers)) = self.drop_group(id) else { return };
        self.stopped.insert(id);
        self.stopped_now.push((id, reason));
        self.dismissed.extend(answers);
    }

    pub(crate) fn tick(&mut self, now: u64) {
        self.now = now;
        for id in self.timers.take_due(now) {
            self.with(id, |group| group.raft.tick(now));
        }
    }

    /// Takes another replica's message; false for one that no replica sends.
    pub(crate) fn on_message(&mut self, from: NodeId, message: GroupMessage) -> bool {
        let now = self.now;
        let GroupMessage { group: id, message } = message;
        // Entries that are passed over come again.
        let is_append = matches!(message.body, Body::Append(_));
        if is_append && id != GroupId::SYSTEM && self.is_engine_far_behind() {
            return true;
        }
        let taken = self.with(id, |group| {
            group.raft.tick(now);
            group.on_message(from, message)
        });
        taken.unwrap_or(true)
    }

    /// A stream to a node broke: what was under way to its replicas may be lost.
    pub(crate) fn on_disconnected(&mut self, node: NodeId) {
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| group.raft.is_leader()) {
            for (replica, place) in group.raft.log().membership().nodes.clone() {
                if place == node {
                    group.raft.on_unreachable(replica);
                    self.touched.insert(*id);
                }
            }
        }
    }

    /// Whether so many rows wait for the engine that a group is to take no commands or snapshots.
    pub(super) fn is_engine_behind(&self, id: GroupId) -> bool {
        id != GroupId::SYSTEM && self.backlog.used > self.backlog.max
    }

    /// Whether groups are to take no entries, and to apply none. Commands are refused before that,
    /// so that clients slow down before a replica is left behind.
    fn is_engine_far_behind(&self) -> bool {
        self.backlog.used / 3 > self.backlog.max / 2
    }

    /// Bytes of rows that entries may change now.
    fn room_bytes(&self) -> usize {
        let batches = self.in_flight.iter().chain([&self.gathering]);
        let unwritten: usize = batches.map(|batch| batch.outcome_bytes).sum();
        if self.is_engine_far_behind() { 0 } else { UNWRITTEN_BYTES_MAX.saturating_sub(unwritten) }
    }

    /// The groups that a pass looks at, in their order.
    fn take_turns(&mut self) -> Vec<GroupId> {
        let has_room = self.room_bytes() > 0;
        let mut turns: Vec<GroupId> = self.held_back.keys().copied().filter(|_| has_room).collect();
        turns.sort_by_key(|id| self.held_back[id]);
        let touched = std::mem::take(&mut self.touched).into_iter();
        turns.extend(touched.filter(|id| !(has_room && self.held_back.contains_key(id))));
        turns
    }

    /// Takes a client's question; the answer may come at once.
    pub(crate) fn ask(&mut self, id: GroupId, ask: Ask, asker: Asker) -> Option<(Asker, Answer)> {
        let now = self.now;
        let is_late = self.held_back.get(&id).is_some_and(|at| at + ticks(HELD_BACK_MAX) < now);
        let is_behind = is_late || self.is_engine_behind(id);
        let Some(group) = self.group_mut(id) else {
            return Some((asker, Err(ForwardRefusal::NotReplica)));
        };
        let (keyspace, sought, consistency) = match ask {
            Ask::Propose(_) if is_behind && group.raft.is_leader() => {
                return Some((asker, Err(ForwardRefusal::Overloaded)));
            }
            Ask::Propose(command) => return group.propose(command, asker),
            Ask::Read { keyspace, key, consistency } => (keyspace, Sought::Key(key), consistency),
            Ask::List { keyspace, range, consistency } => {
                (keyspace, Sought::Range(range), consistency)
            }
            // It is answered by the pass that follows, if there is anything to tell.
            Ask::Watch(ask) => return self.watches.wait(id, *ask, asker, now),
        };
        group.read(ReadWaiting { keyspace, sought, asker }, consistency, now)
    }

    /// Takes what was fetched for a group; answers the client that it was for, if it was for one.
    pub(crate) fn on_fetched(&mut self, fetched: Fetched) -> Option<(Asker, Answer)> {
        let Fetched { group: id, replica, catch } = fetched;
        let is_in_vain = matches!(catch, Catch::Rows(_, Err(_)));
        let Some(group) = self.hosted(id, replica) else {
            let Catch::Read(_, read, _) = catch else { return None };
            return Some((read.asker, Err(ForwardRefusal::NotReplica)));
        };
        let answer = group.on_fetched(catch);
        // What cannot be read is tried again when something else happens, not over and over.
        if !is_in_vain {
            self.touched.insert(id);
        }
        answer
    }

    /// Lets every group that something happened to do what it wants.
    pub(crate) fn pass(&mut self, store: &Store) -> Effects {
        let turns = self.take_turns();
        let mut effects = Effects {
            room_bytes: Some(self.room_bytes()),
            record_bytes_max: self.limits.record_bytes_max,
            values: self.values.clone(),
            batch: std::mem::take(&mut self.gathering),
            observed: self.observing.as_ref().map(|_| Vec::new()),
            ..Effects::default()
        };
        for id in turns {
            let Some(group) = self.groups.get(&id) else {
                self.held_back.remove(&id);
                continue;
            };
            self.watches.follow(group);
            let now = self.now;
            let sent_before = effects.messages.len();
            let applied_before = effects.applied.len();
            let passed = self.with(id, |group| {
                group.raft.tick(now);
                group.pass(store, &mut effects)
            });
            // It has had its turn.
            self.touched.remove(&id);
            match std::mem::take(&mut effects.is_held_back) {
                true => _ = self.held_back.entry(id).or_insert(now),
                false => _ = self.held_back.remove(&id),
            }
            match passed {
                Some(Err(GroupError::Entry { detail })) => self.stop(id, detail),
                Some(Err(error)) => {
                    tracing::error!(group = %id, %error, "a group cannot apply what is committed");
                }
                _ => {}
            }
            let Some(group) = self.groups.get(&id) else { continue };
            if let Some(observing) = &self.observing {
                show(observing, group, &mut effects, sent_before);
            }
            let applied = &effects.applied[applied_before..];
            effects.answers.extend(self.watches.serve(group, applied, self.now));
            let deadline = group.raft.deadline().min(self.watches.deadline(id));
            self.timers.look_by(id, deadline);
        }
        self.gathering = std::mem::take(&mut effects.batch);
        effects.answers.append(&mut self.dismissed);
        effects.stopped = std::mem::take(&mut self.stopped_now);
        effects
    }

    /// Takes the next batch for the log, unless one is on its way, or nobody waits for it yet.
    pub(crate) fn take_batch(&mut self) -> Option<&Batch> {
        let is_due = self.outcomes_due().is_some_and(|due| due <= self.now);
        if self.in_flight.is_some() || !(is_due || self.gathering.is_awaited()) {
            return None;
        }
        self.taken_at = self.now;
        let mut batch = std::mem::take(&mut self.gathering);
        batch.close();
        Some(self.in_flight.insert(batch))
    }

    /// The tick in which outcomes go to the log though nobody waits for them; `None` while there
    /// are none, or a batch is on its way.
    pub(crate) fn outcomes_due(&self) -> Option<u64> {
        let wait = self.in_flight.is_none() && !self.gathering.outcomes.is_empty();
        wait.then_some(self.taken_at + 1)
    }

    pub(crate) fn step_down(&mut self) {
        for id in self.groups_where(|group| group.raft.is_leader()) {
            self.with(id, |group| group.raft.step_down());
        }
    }

    /// The batch on its way is durable, and its outcomes are in the store.
    /// Returns the chunks of snapshots that were among it, and the nodes that sent them.
    pub(crate) fn on_written(&mut self) -> Vec<(NodeId, SnapshotChunk)> {
        let Some(batch) = self.in_flight.take() else { return Vec::new() };
        let limits = self.limits;
        for outcome in batch.outcomes.values() {
            // A replica that has taken the place of another goes on with its rows.
            if let Some(group) = self.groups.get_mut(&outcome.group) {
                group.on_outcome(outcome);
                let cut = group.compact(limits);
                self.gathering.records.extend(cut);
            }
        }
        for (id, replica) in batch.writers {
            if self.hosted(id, replica).is_some() {
                self.with(id, |group| group.raft.advance());
            }
        }
        batch.chunks
    }

    /// Adds records that nobody waits for to the next batch.
    pub(crate) fn write(&mut self, records: Vec<LogRecord>) {
        self.gathering.records.extend(records);
    }

    /// Whether the store has all rows of a group that were ever to be written here.
    pub(super) fn is_written(&self, id: GroupId) -> bool {
        let mut batches = self.in_flight.iter().chain([&self.gathering]);
        !batches.any(|batch| batch.has_rows_of(id))
    }

    /// A group, if this is its replica here.
    pub(super) fn hosted(&mut self, id: GroupId, replica: ReplicaId) -> Option<&mut Group> {
        self.groups.get_mut(&id).filter(|group| group.replica == replica)
    }

    /// True when a pass would do something.
    pub(crate) fn is_touched(&self) -> bool {
        let may_go_on = !self.held_back.is_empty() && self.room_bytes() > 0;
        !self.touched.is_empty() || !self.stopped_now.is_empty() || may_go_on
    }
}

fn text_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked").to_owned()
}

/// Shows an observer what a group has done in a pass.
fn show(observing: &Observing, group: &Group, effects: &mut Effects, sent_before: usize) {
    let entries = effects.observed.as_mut().map(std::mem::take).unwrap_or_default();
    observing.observer.on_pass(&Sight {
        node: observing.node,
        group: group.id,
        replica: group.replica,
        core: &group.raft,
        applied: group.machine.applied().position,
        messages: &effects.messages[sent_before..],
        entries: &entries,
        logs: &observing.logs,
    });
}

#[cfg(test)]
mod tests;
