//! Admits commands by the existing data that they store again, as an append to a large value does.
//!
//! The leader charges a command's `Rewrites` to its user until the entry is applied, and rejects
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
//! key has finished. See `docs/internals/overload.md`.
//!
//! The rewrites of a transaction across shards are all charged to its commit, so that only one
//! leader has to admit them. Its prepares count as reads. See `docs/internals/transactions.md`.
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
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::rewrites::{ValueGrowth, ValueSizes};
use coterie_core::types::{GroupId, Key, KeyspacePartition, LogIndex, Moment, NodeId, RowData};
use coterie_storage::store::Store;
use parking_lot::Mutex;

use crate::context::slots::{Slot, Slots};
use crate::machine::pending::{
    MAX_UNCOMMITTED_BYTES, MIN_PROPOSAL_SHARE_BYTES, Requester, Response,
};

/// The limit on the data that unapplied entries rewrite, in all shards that a node leads. It is not
/// per shard, because the shards share the node's storage.
pub(crate) const MAX_REWRITE_BYTES: usize = 16 << 20;

/// The limit on the data that unapplied entries only read, in all shards that a node leads. A fetch
/// stops reading a command's values at this size, because a larger command is charged no more.
const MAX_READ_BYTES: usize = 16 << 20;

/// The rate at which each user may rewrite data while storage is far behind. It equals the rate of
/// a paced queue at a write pressure of 0.8.
const MIN_REWRITE_BYTES_PER_SECOND: u64 = 128 << 10;

/// How far a user may run ahead of [`MIN_REWRITE_BYTES_PER_SECOND`].
const MAX_REWRITE_BURST: Duration = Duration::from_secs(1);

/// The work that a command is charged for. An amount is `None` if it is too small to be charged.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    pub(crate) rewritten_bytes: Option<usize>,
    pub(crate) read_bytes: Option<usize>,
}

/// The budget for rewrites, which all groups of a node share.
pub(crate) struct RewriteBudget {
    pub(crate) store: Arc<Store>,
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
    /// the `rewrite_limit`.
    pub(crate) fn acquire(
        &self,
        user: UserId,
        cost: Cost,
        limit: usize,
        now: Moment,
    ) -> Option<Vec<Slot>> {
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
    pub(crate) fn has_ample_capacity(&self, cost: Cost, limit: usize) -> bool {
        cost.rewritten_bytes.is_none_or(|bytes| self.rewritten_bytes.used() + bytes <= limit / 2)
            && cost
                .read_bytes
                .is_none_or(|bytes| self.read_bytes.used() + bytes <= MAX_READ_BYTES / 2)
    }
}

/// The admission state of a proposal that is not in the log yet.
#[derive(Debug)]
pub(crate) struct ProposalTicket {
    pub(crate) user: UserId,
    /// Charges the command to its user's share of pending proposals.
    pub(crate) share: Option<Slot>,
    /// The sizes of the values that the command rewrites, if they have been fetched.
    pub(crate) fetched_sizes: Option<ValueSizes>,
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
pub(crate) struct ParkedProposal {
    pub(crate) command: Bytes,
    pub(crate) requester: Requester,
    pub(crate) ticket: ProposalTicket,
    pub(crate) keys: Vec<Key>,
    pub(crate) is_fetch_started: bool,
    _memory: Slot,
}

/// The rewrites that one replica has admitted or is about to admit as the leader.
pub(crate) struct RewriteAdmission {
    pub(crate) budget: Arc<RewriteBudget>,
    /// The `rewrite_limit` when the latest proposal arrived.
    pub(crate) limit: usize,
    /// The time at which the latest proposal arrived.
    pub(crate) last_arrival: Moment,
    /// The charges of the unapplied entries.
    pub(crate) charges: BTreeMap<LogIndex, Vec<Slot>>,
    pub(crate) growth: ValueGrowth,
    /// The proposals that wait for sizes, in arrival order.
    pub(crate) parked: VecDeque<ParkedProposal>,
    pub(crate) is_fetching: bool,
    /// The index of the range delete that this leader has appended and not applied yet.
    pub(crate) unapplied_range_delete: Option<LogIndex>,
    /// The range deletes that wait for `unapplied_range_delete`, in arrival order.
    pub(crate) parked_range_deletes: VecDeque<ParkedProposal>,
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
    ) -> Option<Response> {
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
        let is_other =
            |parked: &ParkedProposal| parked.requester.peer_request() != Some((node, request));
        self.parked.retain(is_other);
        self.parked_range_deletes.retain(is_other);
    }

    /// Rejects all parked proposals. None of them is in the log.
    pub(crate) fn fail_all(&mut self, rejection: ForwardRejection) -> Vec<Response> {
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
pub(crate) fn read_sizes(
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
