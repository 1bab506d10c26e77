//! Admits commands by the existing data that they store again, as an append to a large value does.
//!
//! The leader charges a command's [`Rewrites`] to its user until the entry is applied, and rejects
//! the command if the user's share of the node's budget is used up. This happens just before the
//! command enters the log, so that the sizes of the values can account for all earlier entries.
//!
//! The values that a command with several keys only reads are charged in the same way. They have
//! their own limit, which does not depend on the write pressure.
//!
//! A value that cannot be read without blocking counts as a value of the maximum size while the
//! budget has ample capacity. Otherwise the proposal is *parked* until the size has been fetched.
//! Other proposals may overtake a parked one. That is safe, because requests that are in flight
//! together have no defined order: a pipeline starts a write only when the previous write of the
//! key has finished. See decision 0034.
//!
//! The rewrites of a transaction across shards are all charged to its commit, so that only one
//! leader has to admit them. Its prepares count as reads. See decision 0069.
//!
//! The work of a range delete is unknown until it is applied, and all later entries wait for it. A
//! leader therefore has at most one unapplied range delete, and parks the others in a second queue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::rate_limiter::KeyedRateLimiter;
use coterie_core::load::shares::UserId;
use coterie_core::message::RequestId;
use coterie_core::plant;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{CrossShardCommand, Participant};
use coterie_core::shard::machine::StateMachine;
use coterie_core::shard::rewrites::{Rewrites, ValueGrowth, ValueSizes};
use coterie_core::types::{GroupId, Key, KeyspacePartition, LogIndex, Moment, NodeId, RowData};
use coterie_storage::store::Store;
use parking_lot::Mutex;

use crate::context::slots::{Slot, Slots};
use crate::machine::fetch::{FetchRequest, RowFetch};
use crate::machine::pending::{GroupResult, Requester};
use crate::machine::state::GroupStateMachine;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::group::{
    GroupReplica, MAX_UNCOMMITTED_BYTES, MIN_PROPOSAL_SHARE_BYTES, StepEffects,
};
use crate::raft::host::GroupHost;

/// The limit on the data that unapplied entries rewrite, in all shards that a node leads. It is not
/// per shard, because the shards share the node's storage.
const MAX_REWRITE_BYTES: usize = 16 << 20;

/// A command that rewrites at most this much is not charged, so that it is served even while large
/// rewrites of the same user are rejected.
const MAX_UNCHARGED_BYTES: usize = 4 << 10;

/// The limit on the data that unapplied entries only read, in all shards that a node leads. A fetch
/// stops reading a command's values at this size, because a larger command is charged no more.
const MAX_READ_BYTES: usize = 16 << 20;

/// A command that reads at most this much is not charged. A command with one key can read as much.
const MAX_UNCHARGED_READ_BYTES: usize = 1 << 20;

/// The driver reads the values of a command from the storage engine only until they reach this
/// size. The rest is left to a fetch.
const MAX_MEASURED_BYTES: usize = 1 << 20;

/// Maximum number of parked proposals whose sizes are fetched together.
const MAX_PROPOSALS_PER_FETCH: usize = 256;

/// The rate at which each user may rewrite data while storage is far behind. It equals the rate of
/// a paced queue at a write pressure of 0.8.
const MIN_REWRITE_BYTES_PER_SECOND: u64 = 128 << 10;

/// How far a user may run ahead of [`MIN_REWRITE_BYTES_PER_SECOND`].
const MAX_REWRITE_BURST: Duration = Duration::from_secs(1);

/// Returns the current size of the node's budget for the rewrites of group `id`.
///
/// Write pacing charges a command by its own size, so sustained rewrites would raise the write
/// pressure until the writes of all users stop. The budget therefore shrinks with the free capacity
/// of the memtables. It is 0 if the group cannot commit without a node that is far behind.
/// Only [`RewriteBudget::is_within_rate`] then admits rewrites.
pub(crate) fn rewrite_limit(deps: &RaftDriverDependencies, host: &GroupHost, id: GroupId) -> usize {
    plant!(RewritesNotCharged, return MAX_REWRITE_BYTES);
    let behind = deps.write_pacer.nodes_far_behind();
    if !behind.is_empty()
        && let Some(group) = host.group(id)
    {
        let topology = deps.topology.load();
        let membership = group.raft.log().membership();
        let keeps_up = |replica| {
            let node = membership.node_hosting(replica);
            node.is_some_and(|node| topology.up.contains(&node) && !behind.contains(&node))
        };
        if behind.contains(&deps.local_id) || !membership.has_quorum(keeps_up) {
            return 0;
        }
    }
    // Each byte that joins the backlog adds up to two bytes to the projection.
    let free = (host.flush_backlog.max / 4 * 3).saturating_sub(host.projected_memtable_bytes) / 2;
    free.min(MAX_REWRITE_BYTES)
}

/// Returns the [`rewrite_limit`] for `command`. It is also 0 for the commit of a transaction that a
/// participant cannot apply without a node that is far behind.
pub(crate) fn rewrite_limit_for_command(
    deps: &RaftDriverDependencies,
    host: &GroupHost,
    id: GroupId,
    command: &Bytes,
) -> usize {
    let behind = deps.write_pacer.nodes_far_behind();
    if !behind.is_empty()
        && id != GroupId::SYSTEM
        && let Ok(Command { operation: Operation::CrossShard(step), .. }) =
            Command::decode_shared(command)
        && let CrossShardCommand::Commit { participants, .. } = &*step
    {
        // This node may have no replica of a participant, so it relies on the shard's placement.
        let topology = deps.topology.load();
        let keeps_up = |node: &&NodeId| topology.up.contains(*node) && !behind.contains(*node);
        let is_behind = |participant: &Participant| {
            let group = GroupId::new(id.keyspace, participant.shard);
            topology.state.groups().get(&group).is_some_and(|placement| {
                let replicas = &placement.replicas;
                behind.contains(&placement.preferred_leader)
                    || replicas.values().filter(keeps_up).count() <= replicas.len() / 2
            })
        };
        if participants.iter().any(is_behind) {
            return 0;
        }
    }
    rewrite_limit(deps, host, id)
}

/// The work that a command is charged for. An amount is `None` if it is too small to be charged.
#[derive(Clone, Copy)]
struct Cost {
    rewritten_bytes: Option<usize>,
    read_bytes: Option<usize>,
}

/// The budget for rewrites, which all groups of a node share.
pub(crate) struct RewriteBudget {
    store: Arc<Store>,
    rewritten_bytes: Slots,
    read_bytes: Slots,
    /// Limits the rate of each user's rewrites while storage is far behind. Plain writes can keep the
    /// pressure high indefinitely, so rejecting all rewrites would starve them.
    rate: Mutex<KeyedRateLimiter<UserId>>,
    /// The size of the commands of parked proposals.
    parked_bytes: Slots,
}

impl RewriteBudget {
    pub(crate) fn new(store: &Arc<Store>) -> Arc<RewriteBudget> {
        Arc::new(RewriteBudget {
            store: Arc::clone(store),
            rewritten_bytes: Slots::default(),
            read_bytes: Slots::default(),
            rate: Mutex::new(KeyedRateLimiter::new(
                MIN_REWRITE_BYTES_PER_SECOND,
                MAX_REWRITE_BURST,
            )),
            parked_bytes: Slots::default(),
        })
    }

    pub(crate) fn is_within_rate(&self, user: UserId, now: Moment) -> bool {
        self.rate.lock().for_key(user, now).is_ready(now)
    }

    pub(crate) fn charge_to_rate(&self, user: UserId, bytes: usize, now: Moment) {
        // The size of a command with many keys can be a large overestimate.
        self.rate.lock().for_key(user, now).charge(bytes.min(MAX_REWRITE_BYTES) as u64, now);
    }

    /// Charges `cost` to `user`, or returns `None` if a share that it needs is used up. `limit` is
    /// the [`rewrite_limit`].
    fn acquire(&self, user: UserId, cost: Cost, limit: usize, now: Moment) -> Option<Vec<Slot>> {
        let mut charge = Vec::new();
        if let Some(bytes) = cost.read_bytes {
            charge.push(self.read_bytes.acquire_with_overdraft(user, bytes, MAX_READ_BYTES)?);
        }
        if let Some(bytes) = cost.rewritten_bytes {
            let slot = match limit {
                0 if !self.is_within_rate(user, now) => None,
                0 => self
                    .rewritten_bytes
                    .acquire_with_overdraft(user, bytes, MAX_REWRITE_BYTES)
                    .inspect(|_| self.charge_to_rate(user, bytes, now)),
                _ => self.rewritten_bytes.acquire_with_overdraft(user, bytes, limit),
            };
            charge.push(slot?);
        }
        Some(charge)
    }

    /// Returns whether `cost` leaves the budget at most half full. That is below a user's share, so
    /// overestimates alone cause no rejection.
    fn has_ample_capacity(&self, cost: Cost, limit: usize) -> bool {
        cost.rewritten_bytes.is_none_or(|bytes| self.rewritten_bytes.used() + bytes <= limit / 2)
            && cost
                .read_bytes
                .is_none_or(|bytes| self.read_bytes.used() + bytes <= MAX_READ_BYTES / 2)
    }
}

/// The admission state of a proposal that is not in the log yet.
#[derive(Debug)]
pub(crate) struct ProposalTicket {
    user: UserId,
    /// Charges the command to its user's share of pending proposals.
    pub(crate) share: Option<Slot>,
    /// The sizes of the values that the command rewrites, if they have been fetched.
    fetched_sizes: Option<ValueSizes>,
}

impl ProposalTicket {
    pub(crate) fn new(user: UserId, share: Option<Slot>) -> ProposalTicket {
        ProposalTicket { user, share, fetched_sizes: None }
    }
}

/// Whether a command may enter the log.
pub(crate) enum RewriteDecision {
    /// The command is admitted. Its charge, if any, must be held until the entry is applied.
    Admit(Vec<Slot>),
    /// The proposal must be parked until the sizes of these keys' values have been fetched.
    Park(Vec<Key>),
    /// The command is a range delete. It must be parked while another one is unapplied.
    RangeDelete,
    Reject,
}

/// What a parked proposal waits for.
pub(crate) enum ParkReason {
    /// The sizes of the values of these keys.
    Sizes(Vec<Key>),
    /// The shard's earlier range deletes.
    RangeDelete,
}

/// A proposal that waits outside the log.
struct ParkedProposal {
    command: Bytes,
    requester: Requester,
    ticket: ProposalTicket,
    keys: Vec<Key>,
    is_fetch_started: bool,
    _memory: Slot,
}

/// The rewrites that one replica has admitted or is about to admit as the leader.
pub(crate) struct RewriteAdmission {
    budget: Arc<RewriteBudget>,
    /// The [`rewrite_limit`] when the latest proposal arrived.
    pub(crate) limit: usize,
    /// The time at which the latest proposal arrived.
    pub(crate) last_arrival: Moment,
    /// The charges of the unapplied entries.
    charges: BTreeMap<LogIndex, Vec<Slot>>,
    growth: ValueGrowth,
    /// The proposals that wait for sizes, in arrival order.
    parked: VecDeque<ParkedProposal>,
    is_fetching: bool,
    /// The index of the range delete that this leader has appended and not applied yet.
    pub(crate) unapplied_range_delete: Option<LogIndex>,
    /// The range deletes that wait for `unapplied_range_delete`, in arrival order.
    parked_range_deletes: VecDeque<ParkedProposal>,
}

impl RewriteAdmission {
    pub(crate) fn new(budget: Arc<RewriteBudget>) -> RewriteAdmission {
        RewriteAdmission {
            budget,
            limit: MAX_REWRITE_BYTES,
            last_arrival: Moment::default(),
            charges: BTreeMap::new(),
            growth: ValueGrowth::default(),
            parked: VecDeque::new(),
            is_fetching: false,
            unapplied_range_delete: None,
            parked_range_deletes: VecDeque::new(),
        }
    }

    /// Returns the node's budget for rewrites.
    pub(crate) fn budget(&self) -> &RewriteBudget {
        &self.budget
    }

    /// Holds `charge` until the entry at `index` is applied.
    pub(crate) fn on_appended(&mut self, index: LogIndex, charge: Vec<Slot>) {
        if !charge.is_empty() {
            self.charges.insert(index, charge);
        }
    }

    /// Releases the charges of the entries up to `applied`.
    pub(crate) fn on_applied(&mut self, applied: LogIndex) {
        while let Some(charge) = self.charges.first_entry().filter(|it| *it.key() <= applied) {
            charge.remove();
        }
        self.growth.on_applied(applied);
        self.unapplied_range_delete = self.unapplied_range_delete.filter(|index| *index > applied);
    }

    /// Parks a proposal. Returns the rejection to send if too many are parked.
    pub(crate) fn park(
        &mut self,
        command: Bytes,
        requester: Requester,
        ticket: ProposalTicket,
        reason: ParkReason,
    ) -> Option<(Requester, GroupResult)> {
        let bytes = command.len().max(MIN_PROPOSAL_SHARE_BYTES);
        let slots = &self.budget.parked_bytes;
        let Some(memory) = slots.acquire_many(ticket.user, bytes, MAX_UNCOMMITTED_BYTES) else {
            return Some((requester, Err(ForwardRejection::Overloaded)));
        };
        let (queue, keys) = match reason {
            ParkReason::Sizes(keys) => (&mut self.parked, keys),
            ParkReason::RangeDelete => (&mut self.parked_range_deletes, Vec::new()),
        };
        queue.push_back(ParkedProposal {
            command,
            requester,
            ticket,
            keys,
            is_fetch_started: false,
            _memory: memory,
        });
        None
    }

    pub(crate) fn has_parked_range_deletes(&self) -> bool {
        !self.parked_range_deletes.is_empty()
    }

    /// Discards a peer's proposal if it is parked.
    pub(crate) fn cancel_request(&mut self, node: NodeId, request: RequestId) {
        let is_other = |parked: &ParkedProposal| match parked.requester {
            Requester::Peer(from, id) => from != node || id != request,
            Requester::Local(_) => true,
        };
        self.parked.retain(is_other);
        self.parked_range_deletes.retain(is_other);
    }

    /// Rejects all parked proposals. None of them is in the log.
    pub(crate) fn fail_all(
        &mut self,
        rejection: ForwardRejection,
    ) -> Vec<(Requester, GroupResult)> {
        let proposals = self.parked.drain(..).chain(self.parked_range_deletes.drain(..));
        proposals.map(|parked| (parked.requester, Err(rejection))).collect()
    }

    /// Returns the total charge in the node's budget.
    #[cfg(test)]
    pub(crate) fn charged_bytes(&self) -> usize {
        self.budget.rewritten_bytes.used()
    }

    /// Frees the unused capacity of the queues of parked proposals.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.parked.shrink_to_fit();
        self.parked_range_deletes.shrink_to_fit();
    }
}

impl GroupReplica {
    /// Decides whether `command` may become the next entry of the log, and charges its rewrites.
    pub(crate) fn admit_rewrites(
        &mut self,
        command: &Bytes,
        ticket: &ProposalTicket,
    ) -> RewriteDecision {
        plant!(RewritesNotCharged, return RewriteDecision::Admit(Vec::new()));
        let Some((command, machine)) = self.decode_as_leader(command) else {
            return RewriteDecision::Admit(Vec::new());
        };
        if matches!(command.operation, Operation::DeleteRange { .. }) {
            return RewriteDecision::RangeDelete;
        }
        let rewrites = Rewrites::new(&command, machine);
        let keys = rewrites.keys();
        let store = &self.rewrites.budget.store;
        let mut sizes = self.sizes_in_overlay(&keys);
        read_sizes(store, self.id, &keys, MAX_MEASURED_BYTES, &mut sizes, |location, key| {
            store.read_monotonic_nonblocking(location, key).ok().flatten()
        });
        for (key, size) in ticket.fetched_sizes.iter().flatten() {
            sizes.entry(key.clone()).or_insert(*size);
        }
        self.add_growth_to(&mut sizes);
        let cost = Cost {
            rewritten_bytes: Some(rewrites.bytes(&sizes)).filter(|it| *it > MAX_UNCHARGED_BYTES),
            read_bytes: Some(rewrites.read_bytes(&sizes))
                .filter(|it| *it > MAX_UNCHARGED_READ_BYTES),
        };
        if cost.rewritten_bytes.is_none() && cost.read_bytes.is_none() {
            return RewriteDecision::Admit(Vec::new());
        }
        let budget = &self.rewrites.budget;
        let can_fetch = sizes.len() < keys.len() && ticket.fetched_sizes.is_none();
        let limit = self.rewrites.limit;
        if can_fetch && !budget.has_ample_capacity(cost, limit) {
            return RewriteDecision::Park(keys);
        }
        let user = rewrites.charged_user(ticket.user);
        let charge = budget.acquire(user, cost, limit, self.rewrites.last_arrival);
        charge.map_or(RewriteDecision::Reject, RewriteDecision::Admit)
    }

    /// Returns the decoded `command` and the state machine that will apply it, or `None` if this
    /// replica does not lead a shard or the command is malformed.
    fn decode_as_leader(&self, command: &Bytes) -> Option<(Command, &StateMachine)> {
        match &self.machine {
            GroupStateMachine::Strong(machine) if self.raft.is_leader() => {
                Some((Command::decode_shared(command).ok()?, &**machine))
            }
            _ => None,
        }
    }

    /// Returns the sizes for those `keys` whose latest rows may not be in the store yet.
    fn sizes_in_overlay(&self, keys: &[Key]) -> ValueSizes {
        let size_of = |key: &Key| {
            self.overlay.get(self.id.keyspace, key).map(|record| (key.clone(), record.value_len()))
        };
        keys.iter().filter_map(size_of).collect()
    }

    /// Raises the `sizes` of applied values by the growth that unapplied entries can cause.
    fn add_growth_to(&mut self, sizes: &mut ValueSizes) {
        if !sizes.is_empty()
            && let GroupStateMachine::Strong(machine) = &self.machine
        {
            let applied = machine.applied_state().position.index;
            self.rewrites.growth.add_entries(self.raft.log().entries_from(applied.next()));
            self.rewrites.growth.add_to(sizes, machine.transactions());
        }
    }

    /// Proposes the parked commands whose sizes have arrived, and starts a fetch for the next ones.
    pub(crate) fn advance_rewrites(&mut self, effects: &mut StepEffects) {
        // A former leader, or a replica that waits for a snapshot, may apply nothing for a long
        // time. Release its charges, because the node's other shards need the budget.
        if !self.raft.is_leader() || self.needs_snapshot_to_apply() {
            self.rewrites.charges.clear();
            self.rewrites.growth = ValueGrowth::default();
        }
        if !self.raft.is_leader() {
            self.rewrites.unapplied_range_delete = None;
        }
        while self.rewrites.parked.front().is_some_and(|it| it.ticket.fetched_sizes.is_some())
            && let Some(parked) = self.rewrites.parked.pop_front()
        {
            let ParkedProposal { command, requester, ticket, .. } = parked;
            if !requester.has_stopped_waiting() {
                effects.responses.extend(self.hold_or_append_proposal(command, requester, ticket));
            }
        }
        if self.rewrites.is_fetching || self.rewrites.parked.is_empty() {
            return;
        }
        self.rewrites.is_fetching = true;
        let mut keys = Vec::new();
        for parked in self.rewrites.parked.iter_mut().take(MAX_PROPOSALS_PER_FETCH) {
            parked.is_fetch_started = true;
            keys.push(parked.keys.clone());
        }
        let request = FetchRequest::Sizes(self.fetches.start_fetch(self.overlay.published), keys);
        effects.fetches.push(RowFetch { group: self.id, replica: self.replica, request });
    }

    /// Appends the oldest parked range delete that still has a requester, unless another one is
    /// unapplied. Returns whether it has appended one. A former leader redirects all of them.
    ///
    /// Must not be called while proposals are held for a turn.
    pub(crate) fn append_parked_range_delete(
        &mut self,
        responses: &mut Vec<(Requester, GroupResult)>,
    ) -> bool {
        while self.rewrites.unapplied_range_delete.is_none()
            && let Some(parked) = self.rewrites.parked_range_deletes.pop_front()
        {
            let ParkedProposal { command, requester, ticket, .. } = parked;
            if requester.has_stopped_waiting() {
                continue;
            }
            match self.append_proposal(command, requester, ticket) {
                Some(rejection) => responses.push(rejection),
                None => return true,
            }
        }
        false
    }

    /// Passes fetched sizes to the parked proposals. The overlay must still have the rows that were
    /// applied during the fetch.
    pub(crate) fn on_sizes_fetched(&mut self, fetched: &ValueSizes) {
        self.rewrites.is_fetching = false;
        let mut proposals = std::mem::take(&mut self.rewrites.parked);
        for parked in proposals.iter_mut().take_while(|parked| parked.is_fetch_started) {
            let mut sizes = self.sizes_in_overlay(&parked.keys);
            for (key, size) in parked.keys.iter().filter_map(|key| fetched.get_key_value(key)) {
                sizes.entry(key.clone()).or_insert(*size);
            }
            // The proposal may be held for a turn while these entries are applied and flushed.
            self.add_growth_to(&mut sizes);
            parked.ticket.fetched_sizes = Some(sizes);
        }
        self.rewrites.parked = proposals;
    }
}

/// Reads the sizes of the values that each of several commands rewrites. Blocks on the disk.
///
/// A row that cannot be read is omitted. The error surfaces when the command is applied.
pub(crate) fn fetch_sizes(store: &Store, group: GroupId, commands: &[Vec<Key>]) -> ValueSizes {
    let mut sizes = ValueSizes::new();
    for keys in commands {
        read_sizes(store, group, keys, MAX_READ_BYTES, &mut sizes, |location, key| {
            store.read_monotonic(location, key).ok()
        });
    }
    sizes
}

/// Adds the missing sizes for the `keys` of one command to `sizes`. Calls `read` only until the
/// values reach `max_bytes`. `read` returns `None` if the row is not available.
fn read_sizes(
    store: &Store,
    group: GroupId,
    keys: &[Key],
    max_bytes: usize,
    sizes: &mut ValueSizes,
    read: impl Fn(KeyspacePartition, &Key) -> Option<Option<RowData>>,
) {
    let mut total = 0;
    for key in keys {
        if !sizes.contains_key(key) {
            let location = group.location_of(group.keyspace);
            let row = match total < max_bytes {
                true => read(location, key),
                false => store.read_from_memtables(location, key).map(Some),
            };
            let Some(record) = row else { continue };
            sizes.insert(key.clone(), record.map_or(0, |record| record.value_len()));
        }
        total += sizes[key];
    }
}
