//! One replica of one Raft group: its Raft core, its state machine, and its pending requests.
//!
//! [`GroupReplica::handle_ready`] processes the core's output in the required order. It sends the
//! messages that are ready, applies committed entries, and responds to the pending requests.
//! [`GroupReplica::add_write_to_batch`] takes what must be persisted when a WAL batch is submitted.

mod apply;
mod rewrites;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupMessage, SnapshotChunk, SnapshotRejection};
use coterie_core::raft::entry::{Entry, HardState, LogPosition, LogStart, RestoredState};
use coterie_core::raft::message::{Body, Message as RaftMessage};
use coterie_core::raft::retention::LogRetention;
use coterie_core::raft::{
    ArchiveRead, LeaderRequestError, Raft, RaftOptions, Ready, RollbackEvidence, Witness,
};
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::apply_batch::EntryRows;
use coterie_core::shard::cross_shard::TransactionRole;
use coterie_core::shard::expiry::ExpiryIndex;
use coterie_core::shard::verification::RowCondition;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, LogIndex, NodeId, ReplicaId, Term};
use coterie_storage::store::Store;
use coterie_storage::wal::{GroupChange, GroupRecord, WalRecord};

use crate::context::memory::MemoryBudget;
use crate::context::observer::AppliedEntry;
use crate::context::ticks::duration_to_ticks;
use crate::machine::calls::{HeldProposal, LeaderCalls};
use crate::machine::fetch::{FetchTracker, RowFetch};
use crate::machine::overlay::{GroupRows, RowOverlay};
use crate::machine::pending::{
    MAX_UNCOMMITTED_BYTES, MIN_PROPOSAL_SHARE_BYTES, PendingRead, PendingRequests, Requester,
    Response,
};
use crate::machine::reservations::Reservations;
use crate::machine::rewrites::{
    ParkReason, ProposalTicket, RewriteAdmission, RewriteBudget, RewriteDecision,
};
use crate::machine::settings::ShardSettings;
use crate::machine::state::GroupStateMachine;
use crate::raft::log::batch::{AppliedChanges, WalBatch};
use crate::raft::log::in_flight::InFlightEstimate;
use crate::raft::report::GroupStatus;
use crate::raft::snapshot::incoming::{ChunkAction, IncomingSnapshot};
use crate::replica::group_rows::{GroupError, log_start_of};

/// Maximum number of replica-to-node mappings that a replica remembers from incoming messages. It
/// exceeds the size of any real group, and only guards against unbounded growth.
const MAX_LEARNED_REPLICAS: usize = 64;

/// The output of processing Raft group events, such as messages to send, WAL records to write and
/// responses to deliver. The driver carries out this work.
#[derive(Default)]
pub(crate) struct StepEffects {
    pub(crate) max_record_bytes: usize,
    /// The memory budget to which the values in responses are charged.
    pub(crate) values: Arc<MemoryBudget>,
    /// The remaining budget, in bytes, for row changes made by applying committed entries. `None`
    /// means unlimited.
    pub(crate) apply_budget_bytes: Option<usize>,
    /// Whether the most recently processed group left committed entries unapplied because
    /// `apply_budget_bytes` ran out.
    pub(crate) is_throttled: bool,
    /// Whether parked range deletes must stay out of the log. See `crate::driver::write_pause`.
    pub(crate) is_write_paused: bool,
    pub(crate) messages: Vec<(NodeId, GroupMessage)>,
    pub(crate) batch: WalBatch,
    pub(crate) responses: Vec<Response>,
    /// The replicas that need a snapshot.
    pub(crate) snapshots: Vec<(GroupId, ReplicaId)>,
    /// The compacted entries that followers need.
    pub(crate) archive_reads: Vec<(GroupId, ArchiveRead)>,
    /// The groups whose term or leader has changed.
    pub(crate) leaders_changed: Vec<GroupId>,
    /// The applied entries. Collected only if a simulation observer is attached.
    pub(crate) observed: Option<Vec<AppliedEntry>>,
    /// The rows changed by each applied entry, for watches and for snapshots in progress.
    pub(crate) applied: Vec<(GroupId, LogIndex, EntryRows)>,
    pub(crate) fetches: Vec<RowFetch>,
    /// The groups whose calls need attention, for example because a turn can start.
    pub(crate) calls_due: Vec<GroupId>,
    /// The groups that stopped because of a fatal error, with the reason.
    pub(crate) stopped: Vec<(GroupId, String)>,
    pub(crate) rollback_evidence: Vec<(GroupId, RollbackEvidence)>,
    /// Empty buffers, which all groups reuse for the output of their Raft core.
    pub(crate) ready: Ready,
}

/// The local replica of a Raft group.
pub(crate) struct GroupReplica {
    pub(crate) id: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) raft: Raft,
    pub(crate) machine: GroupStateMachine,
    /// Rows that were applied but are not in the store yet.
    pub(crate) overlay: RowOverlay,
    /// An index of the group's values that will expire next. The leader uses it to propose their
    /// removal.
    pub(crate) expiry_index: ExpiryIndex,
    /// Entries that are committed but not applied, because their rows are being fetched or a read
    /// of the store failed.
    backlog: ApplyBacklog,
    pub(crate) fetches: FetchTracker,
    pub(crate) pending: PendingRequests,
    /// The calls to procedures. `None` unless this replica has received one as the leader.
    pub(crate) calls: Option<Box<LeaderCalls>>,
    pub(crate) reservations: Reservations,
    pub(crate) rewrites: RewriteAdmission,
    /// Maps each replica from which this replica has received a message to the node that hosts it.
    /// The map is used to reply to replicas that are not in the local Raft membership yet.
    learned_nodes: BTreeMap<ReplicaId, NodeId>,
    /// The index of the last applied entry whose row changes have been added to a WAL batch.
    logged: LogIndex,
    /// The index of the last applied entry whose row changes are durable.
    pub(crate) durable: LogIndex,
    /// The size of the log entries up to `durable`, which a compaction may remove.
    pub(crate) applied_log_bytes: usize,
    /// The term and leader as of the last call to `handle_ready`, used to detect a change of
    /// either.
    previous_leader: (Term, Option<ReplicaId>),
    pub(crate) published_witness: Option<Witness>,
    /// Whether the local rows are inconsistent because a snapshot is being installed. No entries
    /// are applied in the meantime.
    pub(crate) installing: bool,
    pub(crate) incoming: Option<IncomingSnapshot>,
    /// Whether the next committed entry cannot be applied because it needs a corrupt row.
    is_apply_blocked: bool,
    /// Whether the last chunk of a snapshot is being written. The Raft core's output is not
    /// processed in the meantime. Processing it could persist entries, and so extend the log just
    /// before the snapshot replaces that log.
    pub(crate) finishing_snapshot: bool,
    /// The number of times that a replica with corrupt or incomplete rows has requested a snapshot
    /// from this one.
    pub(crate) snapshot_requests: u64,
    /// Whether a forced recovery is about to discard the log, which even a suspect replica must
    /// apply first.
    pub(crate) is_being_recovered: bool,
    /// Whether this suspect replica may have to lead, or has deferred its rebuild. It then applies
    /// entries in order to catch up, and does not transfer its leadership.
    pub(crate) is_resuming: bool,
    pub(crate) shrink: Option<PendingShrink>,
    /// The settings that this replica last proposed, and the term in which it did.
    pub(crate) proposed_settings: Option<(Term, ShardSettings)>,
    pub(crate) in_flight_estimate: InFlightEstimate,
}

/// The state from which a replica starts.
pub(crate) struct ReplicaInitialState {
    pub(crate) id: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) restored: RestoredState,
    pub(crate) machine: GroupStateMachine,
    pub(crate) overlay: RowOverlay,
    pub(crate) expiry_index: ExpiryIndex,
    /// Whether the local rows are inconsistent, so that the replica needs a snapshot.
    pub(crate) installing: bool,
}

impl GroupReplica {
    pub(crate) fn new(
        init: ReplicaInitialState,
        options: RaftOptions,
        rewrite_budget: Arc<RewriteBudget>,
        seed: u64,
        now: u64,
    ) -> GroupReplica {
        let restored = init.restored;
        let durable = restored.applied;
        let applied_log_bytes = size_of_entries_through(&restored.entries, durable);
        GroupReplica {
            id: init.id,
            replica: init.replica,
            raft: Raft::new(init.replica, options, restored, seed, now),
            machine: init.machine,
            overlay: init.overlay,
            expiry_index: init.expiry_index,
            backlog: ApplyBacklog::default(),
            fetches: FetchTracker::default(),
            pending: PendingRequests::default(),
            calls: None,
            reservations: Reservations::default(),
            rewrites: RewriteAdmission::new(rewrite_budget),
            learned_nodes: BTreeMap::new(),
            logged: durable,
            durable,
            applied_log_bytes,
            previous_leader: (Term::default(), None),
            published_witness: None,
            installing: init.installing,
            incoming: None,
            is_apply_blocked: false,
            finishing_snapshot: false,
            snapshot_requests: 0,
            is_being_recovered: false,
            is_resuming: false,
            shrink: None,
            proposed_settings: None,
            in_flight_estimate: InFlightEstimate::default(),
        }
    }

    /// Handles a message from another replica. Returns `false` if it violates the protocol.
    pub(crate) fn on_message(&mut self, from: NodeId, message: RaftMessage) -> bool {
        if !self.raft.is_valid_message(&message) {
            return false;
        }
        // Drop append messages while the backlog of committed but unapplied entries is full. The
        // leader retransmits them as if the network had lost them.
        let is_overloaded = matches!(message.body, Body::Append(_)) && self.backlog.is_full();
        if message.to == self.replica && !is_overloaded {
            if self.learned_nodes.len() >= MAX_LEARNED_REPLICAS
                && !self.learned_nodes.contains_key(&message.from)
            {
                self.learned_nodes.pop_first();
            }
            self.learned_nodes.insert(message.from, from);
            self.raft.step(message);
        }
        true
    }

    /// Proposes a command to the Raft group. The requester gets a response once the entry is
    /// applied locally or is known to be lost. If the proposal is rejected immediately, this method
    /// returns the requester and the rejection instead.
    ///
    /// If calls are waiting for a turn, the command enters the log after that turn.
    pub(crate) fn propose(
        &mut self,
        command: Bytes,
        user: UserId,
        requester: Requester,
    ) -> Option<Response> {
        let mut share = None;
        // A former leader must redirect the request, even if it still has pending proposals.
        if user != UserId::ANONYMOUS && self.raft.is_leader() {
            let bytes = command.len().max(MIN_PROPOSAL_SHARE_BYTES);
            let shares = self.pending.proposal_shares.get_or_insert_default();
            share = shares.acquire_many(user, bytes, MAX_UNCOMMITTED_BYTES);
            if share.is_none() {
                return Some((requester, Err(ForwardRejection::Overloaded)));
            }
        }
        self.hold_or_append_proposal(command, requester, ProposalTicket::new(user, share))
    }

    /// Like [`GroupReplica::propose`], for a command that is already charged to its user.
    pub(crate) fn hold_or_append_proposal(
        &mut self,
        command: Bytes,
        requester: Requester,
        ticket: ProposalTicket,
    ) -> Option<Response> {
        match self.calls_holding_proposals() {
            Some(calls) => calls.hold(HeldProposal::Request(command, requester, ticket)),
            None => self.append_proposal(command, requester, ticket),
        }
    }

    /// Returns the calls of this replica, which must be the leader.
    pub(crate) fn leader_calls(&mut self) -> &mut LeaderCalls {
        self.calls.get_or_insert_with(|| Box::new(LeaderCalls::new(self.raft.term())))
    }

    /// Returns the group's calls if other proposals must be held for their next turn.
    pub(crate) fn calls_holding_proposals(&mut self) -> Option<&mut LeaderCalls> {
        self.calls.as_deref_mut().filter(|calls| calls.scheduler.is_holding_proposals())
    }

    /// Returns whether the group's calls need attention at tick `now`.
    pub(crate) fn has_calls_due(&self, now: u64) -> bool {
        self.calls.as_ref().is_some_and(|calls| {
            let applied = self.machine.applied_state().position;
            let last = self.raft.log().last_position();
            let allows_turn =
                !self.installing && calls.scheduler.unapplied.allows_turn(applied, last);
            !calls.is_current(&self.raft)
                || calls.scheduler.has_work(now, allows_turn)
                || !self.installing && calls.is_eviction_due(self.machine.applied_state())
        })
    }

    /// Like [`GroupReplica::propose`], but does not hold the command for a turn.
    pub(crate) fn append_proposal(
        &mut self,
        command: Bytes,
        requester: Requester,
        ticket: ProposalTicket,
    ) -> Option<Response> {
        if self.backlog.is_full() {
            return Some((requester, Err(ForwardRejection::Overloaded)));
        }
        let decision = self.admit_rewrites(&command, &ticket);
        let is_range_delete = matches!(decision, RewriteDecision::RangeDelete);
        let charge = match decision {
            RewriteDecision::Admit(charge) => charge,
            RewriteDecision::Park(keys) => {
                return self.rewrites.park(command, requester, ticket, ParkReason::Sizes(keys));
            }
            RewriteDecision::RangeDelete if self.rewrites.unapplied_range_delete.is_some() => {
                return self.rewrites.park(command, requester, ticket, ParkReason::RangeDelete);
            }
            RewriteDecision::RangeDelete => Vec::new(),
            RewriteDecision::Reject => return Some((requester, Err(ForwardRejection::Overloaded))),
        };
        match self.raft.propose(command) {
            Ok(position) => {
                self.rewrites.on_appended(position.index, charge);
                if is_range_delete {
                    self.rewrites.unapplied_range_delete = Some(position.index);
                }
                self.pending.add_proposal(position, requester, ticket.share);
                None
            }
            Err(error) => Some((requester, Err(self.to_forward_rejection(&error)))),
        }
    }

    /// Queues a read with at least the requested consistency. `now` is the current tick. If the
    /// read is rejected immediately, returns the requester and the rejection.
    pub(crate) fn queue_read(
        &mut self,
        read: PendingRead,
        consistency: Consistency,
        witness: Option<Witness>,
        now: u64,
    ) -> Option<Response> {
        if !self.pending.can_accept_read(self.fetches.in_flight_count()) {
            return Some((read.requester, Err(ForwardRejection::Overloaded)));
        }
        if self.installing || (self.has_failed_verification() && !self.raft.is_leader()) {
            // The local rows are inconsistent, so redirect the read to another replica. A corrupt
            // leader keeps serving, because it transfers its leadership if any replica is intact.
            let leader = self.leader_node().filter(|_| !self.raft.is_leader());
            return Some((read.requester, Err(ForwardRejection::NotLeader { leader })));
        }
        // A read needs no heartbeats if it may use a valid lease or a recent enough commit index, or
        // if its witness confirms the leadership.
        let index = match consistency {
            Consistency::Linearizable => None,
            Consistency::Lease => self.raft.has_lease(now).then(|| self.raft.commit_index()),
            Consistency::Stale { max_staleness } => {
                let oldest = now.saturating_sub(duration_to_ticks(max_staleness));
                let fresh = self.raft.staleness_bound().filter(|fresh| fresh.tick >= oldest);
                fresh.map(|fresh| fresh.commit)
            }
        };
        if let Some(index) = index.or_else(|| self.raft.read_index_with_witness(witness?)) {
            self.pending.queue_read_until_applied(index, read);
            return None;
        }
        let token = self.pending.next_read_token();
        match self.raft.request_read_index(token) {
            Ok(()) => {
                self.pending.add_read(token, read);
                None
            }
            Err(error) => Some((read.requester, Err(self.to_forward_rejection(&error)))),
        }
    }

    /// Processes all output of the Raft core, except for the state to persist. Must be called after
    /// every event for the group.
    ///
    /// If applying a committed entry fails, that entry and the ones after it stay queued, and a
    /// later call retries them.
    pub(crate) fn handle_ready(
        &mut self,
        store: &Store,
        effects: &mut StepEffects,
    ) -> Result<(), GroupError> {
        if self.finishing_snapshot {
            return Ok(());
        }
        self.advance_rewrites(effects);
        while self.raft.has_ready_without_write() {
            let mut ready = std::mem::take(&mut effects.ready);
            self.raft.ready_without_write(&mut ready);
            for message in ready.messages.drain(..) {
                // A replica with no known node has been removed and needs no messages.
                if let Some(node) = self.node_of(message.to) {
                    effects.messages.push((node, GroupMessage { group: self.id, message }));
                }
            }
            self.backlog.append(&mut ready.committed);
            for read in ready.reads.drain(..) {
                let applied = self.machine.applied_state().position;
                self.pending.on_read_index(read.token, read.index, applied, &mut effects.responses);
            }
            if !ready.reads_lost.is_empty() {
                let rejection = self.not_leader();
                effects.responses.extend(self.pending.fail_reads(&ready.reads_lost, rejection));
            }
            let requested_snapshots = ready.snapshot_requests.drain(..);
            effects.snapshots.extend(requested_snapshots.map(|(replica, _)| (self.id, replica)));
            let archive_reads = ready.archive_reads.drain(..);
            effects.archive_reads.extend(archive_reads.map(|read| (self.id, read)));
            ready.clear();
            effects.ready = ready;
        }
        let evidence = self.raft.take_rollback_evidence();
        effects.rollback_evidence.extend(evidence.map(|evidence| (self.id, evidence)));
        // Do not fail pending proposals when the term changes, because they may still commit. Each
        // is resolved when the entry at its log position is applied.
        let leader = (self.raft.term(), self.raft.leader());
        if std::mem::replace(&mut self.previous_leader, leader) != leader {
            effects.leaders_changed.push(self.id);
        }
        if self.installing || (self.is_suspect() && !self.is_being_recovered && !self.is_resuming) {
            return Ok(());
        }
        self.apply_committed_entries(store, effects)?;
        self.serve_reads(store, effects)?;
        if !effects.is_write_paused
            && self.calls_holding_proposals().is_none()
            && self.append_parked_range_delete(&mut effects.responses)
        {
            // Replicate the new entry in this step. It is not committed yet, so the nested call
            // appends no other one.
            return self.handle_ready(store, effects);
        }
        Ok(())
    }

    /// Records that applied changes are durable and visible in the store.
    pub(crate) fn on_changes_durable(&mut self, changes: &AppliedChanges) {
        self.overlay.published = self.overlay.published.max(changes.revision);
        self.trim_overlay();
        let entries = self.raft.log().entries_from(self.durable.next());
        self.applied_log_bytes += size_of_entries_through(entries, changes.applied);
        self.durable = self.durable.max(changes.applied);
    }

    /// Compacts the Raft log if it has too many entries or bytes, and returns the WAL record that
    /// persists the log's new starting point.
    ///
    /// Does nothing while the last chunk of a snapshot is being written, because the snapshot will
    /// truncate the log even further.
    pub(crate) fn compact_log(
        &mut self,
        retention: &LogRetention,
        up_nodes: &BTreeSet<NodeId>,
    ) -> Option<WalRecord> {
        if self.finishing_snapshot {
            return None;
        }
        let is_up = |replica| self.node_of(replica).is_some_and(|node| up_nodes.contains(&node));
        let log = self.raft.log();
        // A follower that catches up from the archive finds the following entries there too.
        let followers = self.raft.follower_progress().filter(|(replica, follower)| {
            is_up(*replica) && (follower.next >= log.first_index() || follower.needs_snapshot)
        });
        let slowest = followers.map(|(_, follower)| follower.matched).min();
        let through =
            retention.compaction_index(log, self.durable, self.applied_log_bytes, slowest);
        let start = log.log_start_at(through?)?;
        self.raft.compact(start.position.index);
        self.recount_applied_log_bytes();
        Some(self.log_start_wal_record(start))
    }

    /// Returns the size of the log entries that have not been applied yet.
    pub(crate) fn unapplied_log_bytes(&self) -> usize {
        let applied = self.machine.applied_state().position.index;
        self.raft.log().entries_from(applied.next()).iter().map(Entry::size_bytes).sum()
    }

    fn recount_applied_log_bytes(&mut self) {
        let log = self.raft.log();
        let entries = log.entries_from(log.first_index());
        self.applied_log_bytes = size_of_entries_through(entries, self.durable);
    }

    /// Returns the node of the current leader, if this replica knows it.
    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.raft.leader().and_then(|leader| self.node_of(leader))
    }

    /// Returns the rejection that redirects a request to the leader, if one is known.
    pub(crate) fn not_leader(&self) -> ForwardRejection {
        ForwardRejection::NotLeader { leader: self.leader_node() }
    }

    /// Returns the node on which a replica of this group runs.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let known = self.raft.log().membership().node_hosting(replica);
        known.or_else(|| self.learned_nodes.get(&replica).copied())
    }

    /// Returns a view of the group's rows. The view combines the store with the applied rows that
    /// are not in the store yet.
    pub(crate) fn row_view<'a>(&'a self, store: &'a Store) -> GroupRows<'a> {
        GroupRows { store, overlay: &self.overlay, fetches: &self.fetches, group: self.id }
    }

    /// Returns whether the rows were salvaged, and must not be used until they have been verified.
    pub(crate) fn is_suspect(&self) -> bool {
        matches!(&self.machine, GroupStateMachine::Strong(it) if it.verification().is_suspect())
    }

    /// Returns whether this replica can apply no more entries until it has installed a snapshot.
    pub(crate) fn needs_snapshot_to_apply(&self) -> bool {
        self.installing || self.is_apply_blocked
    }

    /// Decides how to handle an incoming snapshot chunk, and starts a new transfer if appropriate.
    pub(crate) fn check_snapshot_chunk(
        &mut self,
        chunk: &SnapshotChunk,
        is_overloaded: bool,
        now: u64,
    ) -> ChunkAction {
        let unwanted = ChunkAction::Reply(Err(SnapshotRejection::NotNeeded));
        if !chunk.start.as_ref().map_or(!chunk.last, |start| self.is_valid_log_start(start)) {
            return unwanted;
        }
        let incoming = match &mut self.incoming {
            // A snapshot is about to complete. The sender of another one will retry.
            _ if self.finishing_snapshot => return ChunkAction::Wait,
            Some(incoming) if incoming.is_continued_by(chunk) => incoming,
            _ => match IncomingSnapshot::start(chunk, now).filter(|_| self.wants_snapshot(chunk)) {
                Some(started) => self.incoming.insert(started),
                None => return unwanted,
            },
        };
        incoming.check_chunk(chunk, is_overloaded, now)
    }

    /// Returns whether to accept a snapshot that starts with this chunk.
    ///
    /// The snapshot must come from the leader, and the replica must either be too far behind to
    /// catch up from the log or have inconsistent rows. Without these checks, a delayed or
    /// duplicate chunk could destroy usable rows. If the snapshot is rejected, the leader probes
    /// whether the replica can catch up from the log instead.
    fn wants_snapshot(&self, chunk: &SnapshotChunk) -> bool {
        let from_leader = self.raft.leader().map_or(self.installing, |leader| leader == chunk.from);
        let behind = self.installing || self.raft.commit_index() < chunk.log_start;
        from_leader && behind && !self.raft.is_leader() && !self.raft.is_frozen()
    }

    /// Returns whether the Raft log may restart at `start`, the position of the last entry in a
    /// snapshot. That position must precede neither the log's current start nor the last applied
    /// entry, and its term must pass [`Raft::is_plausible_term`].
    fn is_valid_log_start(&self, start: &LogStart) -> bool {
        let LogPosition { index, term } = start.position;
        let applied = self.machine.applied_state().position.index;
        index >= self.raft.log().start_position().index.max(applied)
            && self.raft.is_plausible_term(term)
    }

    /// Resets the Raft log to continue after the last index of a snapshot that is now durable.
    ///
    /// Returns responses for the pending proposals whose log positions the snapshot covers. The
    /// responses report an unknown outcome, because the snapshot does not show which entries were
    /// committed at those positions.
    pub(crate) fn restart_log_after_snapshot(&mut self, start: LogStart) -> Vec<Response> {
        let through = start.position.index;
        self.finishing_snapshot = false;
        self.backlog.discard_through(through);
        // If Raft has already committed entries past the snapshot's position, this call leaves the
        // log unchanged.
        self.raft.restore_from_snapshot(start);
        self.pending.fail_proposals_replaced_by_snapshot(through)
    }

    /// Replaces the state machine after all rows of a snapshot have been written.
    pub(crate) fn install_snapshot_state(&mut self, machine: GroupStateMachine) {
        self.durable = self.durable.max(machine.applied_state().position.index);
        self.logged = self.durable;
        self.recount_applied_log_bytes();
        self.overlay = RowOverlay::new(machine.applied_state().revision);
        self.machine = machine;
        self.expiry_index = ExpiryIndex::for_stored_rows(self.machine.applied_state().digest);
        self.fetches.on_snapshot_installed();
        self.installing = false;
        self.is_apply_blocked = false;
    }

    /// Returns the initial state of a new replica that replaces this one on the same node. As after
    /// a snapshot, its log starts after the last applied entry.
    pub(crate) fn into_replacement_state(self, replica: ReplicaId) -> ReplicaInitialState {
        let GroupReplica { id, machine, overlay, expiry_index, installing, .. } = self;
        let restored = raft_state_from_applied(machine.applied_state());
        ReplicaInitialState { id, replica, restored, machine, overlay, expiry_index, installing }
    }

    pub(crate) fn pending_request_count(&self) -> usize {
        let calls = self.calls.as_ref().map_or(0, |calls| calls.scheduler.active_count());
        self.pending.len() + self.fetches.in_flight_count() + calls
    }

    /// Returns a follower's match index, or `None` if this replica is not the leader or `replica`
    /// is not one of its followers.
    pub(crate) fn match_index_of(&self, replica: ReplicaId) -> Option<LogIndex> {
        let mut all = self.raft.follower_progress();
        all.find(|(other, _)| *other == replica).map(|(_, progress)| progress.matched)
    }

    /// Returns the WAL record that truncates the Raft log to begin at `start`.
    pub(crate) fn log_start_wal_record(&self, start: LogStart) -> WalRecord {
        let group = self.id;
        let replica = self.replica;
        WalRecord::Group(GroupRecord { group, replica, change: GroupChange::Start(start) })
    }

    /// Returns the status of the group. `is_alive` reports whether the given replica is running on
    /// the given node.
    pub(crate) fn status(&self, is_alive: impl Fn(ReplicaId, NodeId) -> bool) -> GroupStatus {
        let log = self.raft.log();
        let commit = self.raft.commit_index();
        let membership = log.membership();
        let can_vote = |id| {
            let is_frozen = id == self.replica && self.raft.is_frozen();
            !is_frozen && membership.node_hosting(id).is_some_and(|node| is_alive(id, node))
        };
        let replica = |id: ReplicaId| (id, self.node_of(id), membership.is_voter(id));
        // When a new replica replaces an earlier one on this node, it starts with the earlier
        // replica's Raft membership. That membership does not list the new replica, which counts as
        // a member only once it has been added to the group.
        let is_member = self.id == GroupId::SYSTEM || membership.contains(self.replica);
        let mut prepared_by_home = BTreeMap::new();
        let mut committed_by_participant = BTreeMap::new();
        for pending in self.machine.pending_transactions().iter().flat_map(|table| table.pending())
        {
            match pending.role {
                TransactionRole::Prepared { home } => {
                    *prepared_by_home.entry(home).or_default() += 1
                }
                TransactionRole::Decided { participants } => {
                    for participant in participants {
                        *committed_by_participant.entry(participant.shard).or_default() += 1;
                    }
                }
            }
        }
        GroupStatus {
            group: self.id,
            replica: self.replica,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.leader_node(),
            commit,
            applied: self.machine.applied_state().position.index,
            log: (log.first_index(), log.last_index()),
            last_term: log.last_position().term,
            has_majority: is_member && membership.has_quorum(can_vote),
            replicas: membership.replicas().into_iter().map(replica).collect(),
            membership_committed: !membership.is_joint() && log.membership_index() <= commit,
            matched: self.raft.follower_progress().map(|(id, other)| (id, other.matched)).collect(),
            waiting: self.pending_request_count(),
            installing: self.installing,
            corrupt: self.has_failed_verification(),
            prepared_by_home,
            committed_by_participant,
        }
    }

    /// Returns whether the replica has hard state or log entries for the next WAL batch.
    pub(crate) fn has_write(&self) -> bool {
        !self.finishing_snapshot && self.raft.has_write()
    }

    /// Adds the hard state and the new log entries that Raft needs persisted to the WAL batch.
    pub(crate) fn add_write_to_batch(&mut self, batch: &mut WalBatch, max_record_bytes: usize) {
        if self.finishing_snapshot {
            return;
        }
        let Some(write) = self.raft.take_write() else { return };
        let group = self.id;
        let replica = self.replica;
        let record = |change| WalRecord::Group(GroupRecord { group, replica, change });
        let records = &mut batch.records;
        if let Some(hard_state) = write.hard_state {
            records.push(record(GroupChange::HardState(hard_state)));
        }
        for entries in GroupRecord::split_entries(group, replica, write.entries, max_record_bytes) {
            records.push(record(GroupChange::Entries(entries)));
        }
        batch.writers.push((group, replica));
    }

    pub(crate) fn to_forward_rejection(&self, error: &LeaderRequestError) -> ForwardRejection {
        match error {
            LeaderRequestError::TooMuchUncommitted { .. } => ForwardRejection::Overloaded,
            _ => self.not_leader(),
        }
    }

    /// Returns whether the replica has work that is retried whenever the group is stepped, such as
    /// applying an entry after a storage error.
    pub(crate) fn has_unfinished_work(&self) -> bool {
        self.machine.applied_state().position.index < self.raft.commit_index()
            || self.pending_request_count() > 0
            || self.installing
            || self.finishing_snapshot
    }

    /// Returns what this replica knows about the integrity of its rows.
    pub(crate) fn row_condition(&self) -> RowCondition {
        match &self.machine {
            _ if self.installing => RowCondition::Installing,
            GroupStateMachine::Strong(machine) => machine.verification().condition(),
            GroupStateMachine::System(_) => RowCondition::Unverified,
        }
    }

    /// Returns whether verification has found that rows are missing, outdated or unreadable.
    pub(crate) fn has_failed_verification(&self) -> bool {
        self.row_condition() == RowCondition::Corrupt
    }
}

/// Returns the total size of those `entries` whose index is at most `through`.
fn size_of_entries_through(entries: &[Entry], through: LogIndex) -> usize {
    entries.iter().take_while(|entry| entry.index <= through).map(Entry::size_bytes).sum()
}

/// Returns the Raft state of a replica that has applied state but no log entries or votes.
pub(crate) fn raft_state_from_applied(applied: &AppliedState) -> RestoredState {
    RestoredState {
        hard_state: HardState::default(),
        start: log_start_of(applied),
        entries: Vec::new(),
        applied: applied.position.index,
    }
}

/// Entries that are committed but not yet applied, in log order.
#[derive(Debug, Default)]
struct ApplyBacklog {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl ApplyBacklog {
    /// Moves all entries of `committed` to the end of the backlog.
    fn append(&mut self, committed: &mut Vec<Entry>) {
        self.bytes += committed.iter().map(Entry::size_bytes).sum::<usize>();
        self.entries.extend(committed.drain(..));
    }

    /// Returns whether the backlog is so large that the replica should accept no more entries for
    /// now.
    fn is_full(&self) -> bool {
        self.bytes >= MAX_UNCOMMITTED_BYTES
    }

    /// Removes the first entry after it has been applied.
    fn pop(&mut self) {
        let applied = self.entries.pop_front();
        self.bytes -= applied.as_ref().map_or(0, Entry::size_bytes);
    }

    /// Discards the entries up to `through`, which a snapshot has superseded.
    fn discard_through(&mut self, through: LogIndex) {
        while self.entries.front().is_some_and(|entry| entry.index <= through) {
            self.pop();
        }
    }
}

/// A membership change that only removes voters, and that has not been proposed yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingShrink {
    /// The generation of the placement that requires the change.
    pub(crate) generation: u64,
    /// The tick at which the change no longer needs approval.
    pub(crate) deadline: u64,
    pub(crate) is_approved: bool,
}
