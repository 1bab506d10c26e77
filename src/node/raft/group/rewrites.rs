//! Charges or parks a proposal before it enters the log. See [`crate::machine::rewrites`].

use bytes::Bytes;
use coterie_core::plant;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::machine::StateMachine;
use coterie_core::shard::rewrites::{Rewrites, ValueGrowth, ValueSizes};
use coterie_core::types::Key;

use crate::machine::fetch::{FetchRequest, RowFetch};
use crate::machine::pending::Response;
use crate::machine::rewrites::{Cost, ParkedProposal, ProposalTicket, RewriteDecision, read_sizes};
use crate::machine::state::GroupStateMachine;
use crate::raft::group::{GroupReplica, StepEffects};

/// A command that rewrites at most this much is not charged, so that it is served even while large
/// rewrites of the same user are rejected.
const MAX_UNCHARGED_BYTES: usize = 4 << 10;

/// A command that reads at most this much is not charged. A command with one key can read as much.
const MAX_UNCHARGED_READ_BYTES: usize = 1 << 20;

/// The driver reads the values of a command from the storage engine only until they reach this
/// size. The rest is left to a fetch.
const MAX_MEASURED_BYTES: usize = 1 << 20;

/// Maximum number of parked proposals whose sizes are fetched together.
const MAX_PROPOSALS_PER_FETCH: usize = 256;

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
        let machine = self.machine.as_strong().filter(|_| self.raft.is_leader())?;
        Some((Command::decode_shared(command).ok()?, machine))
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
    pub(crate) fn append_parked_range_delete(&mut self, responses: &mut Vec<Response>) -> bool {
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
