//! One replica of one group: its Raft core, its state machine, and who waits for what.
//!
//! [`Group::pass`] does the driver's duties in the order that the core prescribes: what may leave
//! leaves, what must be durable goes into the batch, what is committed is applied, and those who
//! waited are answered.

mod applying;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::config::GroupOptions;
use crate::node::context::observer::Observed;
use crate::node::raft::batch::{Batch, Outcome};
use crate::node::raft::fetching::{Fetching, RowFetch};
use crate::node::raft::incoming::{Incoming, Verdict};
use crate::node::raft::machine::GroupMachine;
use crate::node::raft::overlay::{GroupRows, Overlay};
use crate::node::raft::report::GroupStatus;
use crate::node::raft::timers::ticks;
use crate::node::raft::waiting::{Answer, Asker, ReadWaiting, Waiting};
use crate::node::replica::group_rows::GroupError;
use crate::node::replica::held_values::HeldValues;
use crate::protocol::consistency::Consistency;
use crate::protocol::group::ends::Ends;
use crate::protocol::group::stored::AppliedState;
use crate::protocol::message::{ForwardRefusal, GroupMessage, SnapshotChunk, SnapshotRefusal};
use crate::protocol::raft::entry::{Entry, HardState, LogPosition, LogStart, Restored};
use crate::protocol::raft::message::{Body, Message as RaftMessage};
use crate::protocol::raft::{Options, OrderError, Raft, Ready, Write};
use crate::storage::store::Store;
use crate::storage::wal::{GroupChange, GroupRecord, LogRecord};
use crate::types::{GroupId, LogIndex, NodeId, ReplicaId, Row, Term};

pub(crate) const UNCOMMITTED_BYTES_MAX: usize = 16 << 20;

/// Bytes of applied entries that a log keeps. All logs of a node lie in its memory, and are written
/// anew at each checkpoint.
const KEPT_BYTES: usize = 128 << 10;

/// Bytes of applied entries that a leader keeps for a follower that lacks them.
const KEPT_FOR_FOLLOWERS_BYTES: usize = 4 << 20;

/// Replicas whose nodes are remembered beside those of the membership: more than a group ever has.
const HEARD_MAX: usize = 64;

/// The work that a pass wants done.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) record_bytes_max: usize,
    /// Counts the values in answers.
    pub(crate) values: HeldValues,
    /// Bytes of rows that entries may still change. `None` for any number.
    pub(crate) room_bytes: Option<usize>,
    /// Whether the last group has left entries unapplied for want of that room.
    pub(crate) is_held_back: bool,
    pub(crate) messages: Vec<(NodeId, GroupMessage)>,
    pub(crate) batch: Batch,
    pub(crate) answers: Vec<(Asker, Answer)>,
    /// Replicas that need a snapshot of their group.
    pub(crate) snapshots: Vec<(GroupId, ReplicaId)>,
    /// Groups that were led by another replica, or by none, before.
    pub(crate) leaders_changed: Vec<GroupId>,
    /// The entries that a group has applied, kept only for an observer.
    pub(crate) observed: Option<Vec<Observed>>,
    /// The rows that each applied entry has changed, for those who watch and snapshots under way.
    pub(crate) applied: Vec<(GroupId, LogIndex, Vec<Row>)>,
    pub(crate) errands: Vec<RowFetch>,
    /// Groups that cannot go on here, and why.
    pub(crate) stopped: Vec<(GroupId, String)>,
}

pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) raft: Raft,
    pub(crate) machine: GroupMachine,
    /// Rows that were applied and are not in the table yet.
    pub(super) overlay: Overlay,
    /// The values that its leader ends next.
    pub(super) ends: Ends,
    /// Committed and not applied yet: rows that they act on are being fetched, or the store failed
    /// when it was their turn.
    backlog: Backlog,
    fetching: Fetching,
    pub(super) waiting: Waiting,
    /// Where replicas run that the membership here does not name yet.
    heard: BTreeMap<ReplicaId, NodeId>,
    /// The last entry whose outcome is on its way to the log, or there.
    logged: LogIndex,
    /// The last entry whose outcome is durable.
    durable: LogIndex,
    /// Bytes of entries up to `durable` that have come since the log was last cut by its bytes.
    unweighed_bytes: usize,
    leader_before: (Term, Option<ReplicaId>),
    /// The table is of no single moment, for a snapshot's rows are on their way into it: nothing is
    /// applied meanwhile.
    pub(super) installing: bool,
    pub(super) incoming: Option<Incoming>,
    /// A row that is needed here cannot be read, for the stored bytes are no row.
    damaged: bool,
    /// True while the end of a snapshot is on its way to the log: what the core wants written now
    /// would follow the log that the snapshot replaces.
    pub(super) sealed: bool,
}

pub(crate) struct Beginning {
    pub(crate) id: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) restored: Restored,
    pub(crate) machine: GroupMachine,
    pub(crate) overlay: Overlay,
    pub(crate) ends: Ends,
    /// True when its rows are of no single moment: it waits for a snapshot.
    pub(crate) installing: bool,
}

impl Group {
    pub(crate) fn new(beginning: Beginning, options: Options, seed: u64, now: u64) -> Group {
        let Beginning { id, replica, restored, machine, overlay, ends, installing } = beginning;
        let durable = restored.applied;
        Group {
            id,
            replica,
            raft: Raft::new(replica, options, restored, seed, now),
            machine,
            overlay,
            ends,
            backlog: Backlog::default(),
            fetching: Fetching::default(),
            waiting: Waiting::default(),
            heard: BTreeMap::new(),
            logged: durable,
            durable,
            unweighed_bytes: KEPT_BYTES,
            leader_before: (Term::default(), None),
            installing,
            incoming: None,
            damaged: false,
            sealed: false,
        }
    }

    /// Takes a message of another replica; false for one that no replica sends.
    pub(crate) fn on_message(&mut self, from: NodeId, message: RaftMessage) -> bool {
        if !self.raft.is_sound(&message) {
            return false;
        }
        // Entries that are passed over come again, as lost ones do.
        let is_too_much = matches!(message.body, Body::Append(_)) && self.backlog.is_full();
        if message.to == self.replica && !is_too_much {
            if self.heard.len() >= HEARD_MAX && !self.heard.contains_key(&message.from) {
                self.heard.pop_first();
            }
            self.heard.insert(message.from, from);
            self.raft.step(message);
        }
        true
    }

    /// Proposes a command; the asker hears once it was applied here, or that it never will be.
    pub(crate) fn propose(&mut self, command: Bytes, asker: Asker) -> Option<(Asker, Answer)> {
        if self.backlog.is_full() {
            return Some((asker, Err(ForwardRefusal::Overloaded)));
        }
        match self.raft.propose(command) {
            Ok(position) => {
                self.waiting.proposals.insert(position, asker);
                None
            }
            Err(error) => Some((asker, Err(self.refusal(&error)))),
        }
    }

    /// Serves a read as consistently as was asked, and never less; at tick `now`.
    pub(crate) fn read(
        &mut self,
        read: ReadWaiting,
        consistency: Consistency,
        now: u64,
    ) -> Option<(Asker, Answer)> {
        if !self.waiting.has_room_for_read(self.fetching.len()) {
            return Some((read.asker, Err(ForwardRefusal::Overloaded)));
        }
        if self.installing {
            // Others have the rows.
            let leader = self.leader_node().filter(|_| !self.raft.is_leader());
            return Some((read.asker, Err(ForwardRefusal::NotLeader { leader })));
        }
        let index = match consistency {
            Consistency::Linearizable => None,
            Consistency::Lease => self.raft.lease_holds(now).then(|| self.raft.commit()),
            Consistency::Stale { max_staleness } => {
                let oldest = now.saturating_sub(ticks(max_staleness));
                let fresh = self.raft.freshness().filter(|fresh| fresh.tick >= oldest);
                fresh.map(|fresh| fresh.commit)
            }
        };
        if let Some(index) = index {
            self.waiting.ripens(index, read);
            return None;
        }
        let token = self.waiting.token();
        match self.raft.read_index(token) {
            Ok(()) => {
                self.waiting.reads.insert(token, read);
                None
            }
            Err(error) => Some((read.asker, Err(self.refusal(&error)))),
        }
    }

    /// Does what the Raft core wants done. To be called whenever anything happened to the group.
    /// After an error a later pass applies the entries that are left.
    pub(crate) fn pass(&mut self, store: &Store, effects: &mut Effects) -> Result<(), GroupError> {
        if self.sealed {
            return Ok(());
        }
        while self.raft.has_ready() {
            let Ready { messages, write, committed, reads, reads_lost, snapshots_wanted } =
                self.raft.ready();
            for message in messages {
                // A replica whose node nobody has named is one that was removed: it needs no word.
                if let Some(node) = self.node_of(message.to) {
                    effects.messages.push((node, GroupMessage { group: self.id, message }));
                }
            }
            if let Some(write) = write {
                self.write(write, effects);
            }
            self.backlog.extend(committed);
            for read in reads {
                self.waiting.read_index_known(read.token, read.index);
            }
            let refusal = ForwardRefusal::NotLeader { leader: self.leader_node() };
            effects.answers.extend(self.waiting.reads_lost(&reads_lost, refusal));
            let wanted = snapshots_wanted.into_iter();
            effects.snapshots.extend(wanted.map(|(replica, _)| (self.id, replica)));
        }
        // Proposals of another term are answered by what took their place.
        let leader = (self.raft.term(), self.raft.leader());
        if std::mem::replace(&mut self.leader_before, leader) != leader {
            effects.leaders_changed.push(self.id);
        }
        if self.installing {
            return Ok(());
        }
        self.apply(store, effects)?;
        self.answer_reads(store, effects)
    }

    /// The outcome of what was applied is durable and in the store.
    pub(crate) fn on_outcome(&mut self, outcome: &Outcome) {
        self.overlay.published = self.overlay.published.max(outcome.revision);
        self.trim();
        let entries = self.raft.log().entries_from(self.durable.next()).iter();
        let applied = entries.take_while(|entry| entry.index <= outcome.applied);
        self.unweighed_bytes += applied.map(|entry| entry.cost_bytes()).sum::<usize>();
        self.durable = self.durable.max(outcome.applied);
    }

    /// Cuts the log where it has grown long or large, and returns the record of its new start.
    ///
    /// Not while the end of a snapshot is on its way to the log, which then begins further on.
    pub(crate) fn compact(&mut self, limits: GroupOptions) -> Option<LogRecord> {
        if self.sealed {
            return None;
        }
        let log = self.raft.log();
        let mut cut = log.start().index;
        if self.durable.0 >= cut.0 + limits.log_entries_max {
            cut = LogIndex(self.durable.0 - limits.log_entries_kept);
        }
        if self.unweighed_bytes >= KEPT_BYTES / 2 {
            self.unweighed_bytes = 0;
            let matched = self.raft.progress().map(|(_, follower)| follower.matched);
            let unneeded = matched.fold(log.cut_keeping(self.durable, KEPT_BYTES), LogIndex::min);
            cut = cut.max(unneeded).max(log.cut_keeping(self.durable, KEPT_FOR_FOLLOWERS_BYTES));
        }
        let start = (cut > log.start().index).then(|| log.start_at(cut))??;
        self.raft.compact(start.position.index);
        Some(self.start_record(start))
    }

    /// The node that leads, as far as this replica knows.
    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.raft.leader().and_then(|leader| self.node_of(leader))
    }

    /// Where a replica of the group runs.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let known = self.raft.log().membership().node(replica);
        known.or_else(|| self.heard.get(&replica).copied())
    }

    /// The group's rows, those applied a moment ago included.
    pub(crate) fn rows<'a>(&'a self, store: &'a Store) -> GroupRows<'a> {
        let overlay = &self.overlay;
        let fetching = &self.fetching;
        GroupRows { store, overlay, fetching, partition: self.id.partition() }
    }

    /// Whether a row that is needed here is damaged, so that another replica's rows are.
    pub(crate) fn needs_other_rows(&self) -> bool {
        let mut voters = self.raft.log().membership().voters.iter();
        let has_others = voters.any(|replica| *replica != self.replica);
        self.damaged && has_others && !self.installing && !self.sealed
    }

    pub(crate) fn judge(&mut self, chunk: &SnapshotChunk, now: u64) -> Verdict {
        let unwanted = Verdict::Reply(Err(SnapshotRefusal::Unwanted));
        if !chunk.start.as_ref().map_or(!chunk.last, |start| self.may_begin_at(start)) {
            return unwanted;
        }
        let incoming = match &mut self.incoming {
            Some(incoming) if incoming.is_of(chunk) => incoming,
            // Another snapshot is as good as in place; the sender asks again.
            _ if self.sealed => return Verdict::Wait,
            _ => match Incoming::begin(chunk, now).filter(|_| self.wants_snapshot(chunk)) {
                Some(begun) => self.incoming.insert(begun),
                None => return unwanted,
            },
        };
        incoming.judge(chunk, now)
    }

    /// Whether a snapshot that begins with this chunk may be taken in: from nobody but the leader,
    /// and only by a replica that the log cannot bring up to date, or whose table is of no single
    /// moment. A chunk that comes late, or twice, would undo what is there; a leader that is
    /// refused asks whether the log will do.
    fn wants_snapshot(&self, chunk: &SnapshotChunk) -> bool {
        let from_leader = self.raft.leader().is_none_or(|leader| leader == chunk.from);
        let behind = self.installing || self.raft.commit() < chunk.log_start;
        from_leader && behind && !self.raft.is_leader()
    }

    /// Whether the log may begin where a snapshot ends: it can't where it is gone already, nor in a
    /// term that no elections can have led to.
    fn may_begin_at(&self, start: &LogStart) -> bool {
        let LogPosition { index, term } = start.position;
        index >= self.raft.log().start().index && self.raft.is_plausible(term)
    }

    /// A snapshot's end is in the log of this node, and so the group's log begins there.
    ///
    /// Returns the answers to those whose proposals it may or may not hold.
    pub(crate) fn restore(&mut self, start: LogStart) -> Vec<(Asker, Answer)> {
        let through = start.position.index;
        self.sealed = false;
        self.backlog.pass_over(through);
        // If the core has handed out as much already, it goes on with that.
        self.raft.restore(start);
        self.waiting.passed_over(through)
    }

    /// A snapshot's rows are in place: the machine goes on from there.
    pub(crate) fn install(&mut self, machine: GroupMachine) {
        self.durable = self.durable.max(machine.applied().position.index);
        self.logged = self.durable;
        self.overlay = Overlay::new(machine.applied().revision);
        self.machine = machine;
        self.ends = Ends::default();
        self.fetching.note_installed();
        (self.installing, self.damaged) = (false, false);
    }

    /// The start of another replica of the group, which takes this one's place here. Its log begins
    /// behind the last entry that this replica had applied, as after a snapshot.
    pub(crate) fn succeeded_by(self, replica: ReplicaId) -> Beginning {
        let Group { id, machine, overlay, ends, installing, .. } = self;
        let restored = without_log(machine.applied());
        Beginning { id, replica, restored, machine, overlay, ends, installing }
    }

    pub(crate) fn waiting_len(&self) -> usize {
        self.waiting.len() + self.fetching.len()
    }

    /// How much of the log a replica is known to have; of a leader.
    pub(crate) fn matched(&self, replica: ReplicaId) -> Option<LogIndex> {
        let mut all = self.raft.progress();
        all.find(|(other, _)| *other == replica).map(|(_, progress)| progress.matched)
    }

    /// The record that makes the log begin there.
    pub(crate) fn start_record(&self, start: LogStart) -> LogRecord {
        let group = self.id;
        let replica = self.replica;
        LogRecord::Group(GroupRecord { group, replica, change: GroupChange::Start(start) })
    }

    /// How the group is; the caller knows which replicas are there, on their nodes.
    pub(super) fn status(&self, is_there: impl Fn(ReplicaId, NodeId) -> bool) -> GroupStatus {
        let log = self.raft.log();
        let commit = self.raft.commit();
        let membership = log.membership();
        let agrees = |id| membership.node(id).is_some_and(|node| is_there(id, node));
        let replica = |id: ReplicaId| (id, self.node_of(id), membership.is_voter(id));
        // Else the membership is one that an earlier replica has left here.
        let is_named = self.id == GroupId::SYSTEM || membership.contains(self.replica);
        GroupStatus {
            group: self.id,
            replica: self.replica,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.leader_node(),
            commit,
            applied: self.machine.applied().position.index,
            log: (log.first_index(), log.last_index()),
            last_term: log.last().term,
            has_majority: is_named && membership.has_quorum(agrees),
            replicas: membership.replicas().into_iter().map(replica).collect(),
            replicas_decided: !membership.is_joint() && log.membership_index() <= commit,
            matched: self.raft.progress().map(|(id, other)| (id, other.matched)).collect(),
            waiting: self.waiting_len(),
            installing: self.installing,
        }
    }

    fn write(&self, write: Write, effects: &mut Effects) {
        let group = self.id;
        let replica = self.replica;
        let record = |change| LogRecord::Group(GroupRecord { group, replica, change });
        let records = &mut effects.batch.records;
        if let Some(hard_state) = write.hard_state {
            records.push(record(GroupChange::HardState(hard_state)));
        }
        for entries in GroupRecord::cut(write.entries, effects.record_bytes_max) {
            records.push(record(GroupChange::Entries(entries)));
        }
        effects.batch.writers.push((group, replica));
    }

    fn refusal(&self, error: &OrderError) -> ForwardRefusal {
        match error {
            OrderError::TooMuchUncommitted { .. } => ForwardRefusal::Overloaded,
            _ => ForwardRefusal::NotLeader { leader: self.leader_node() },
        }
    }
}

/// The memory of a replica that has nothing but what was applied.
pub(crate) fn without_log(applied: &AppliedState) -> Restored {
    let hard_state = HardState::default();
    let entries = Vec::new();
    Restored { hard_state, start: start_of(applied), entries, applied: applied.position.index }
}

/// The log's beginning that fits what was applied.
pub(crate) fn start_of(applied: &AppliedState) -> LogStart {
    LogStart {
        position: applied.position,
        membership: applied.membership.clone(),
        membership_index: applied.membership_index,
    }
}

/// Entries that are committed and not applied yet, in order.
#[derive(Debug, Default)]
struct Backlog {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Backlog {
    fn extend(&mut self, committed: Vec<Entry>) {
        self.bytes += committed.iter().map(Entry::cost_bytes).sum::<usize>();
        self.entries.extend(committed);
    }

    /// Whether there is so much to apply that nothing more should be committed here for now: as
    /// much as may wait to be committed.
    fn is_full(&self) -> bool {
        self.bytes >= UNCOMMITTED_BYTES_MAX
    }

    /// The first has been applied.
    fn pop(&mut self) {
        let applied = self.entries.pop_front();
        self.bytes -= applied.as_ref().map_or(0, Entry::cost_bytes);
    }

    /// A snapshot has brought what entries up to this one came to.
    fn pass_over(&mut self, through: LogIndex) {
        while self.entries.front().is_some_and(|entry| entry.index <= through) {
            self.pop();
        }
    }
}
