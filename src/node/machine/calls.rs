//! The calls to procedures that wait at a shard's leader, and the proposals held for their turn.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::KeyPermissions;
use coterie_core::collection::garbage::WrittenElements;
use coterie_core::collection::store::rows::Table;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupResponse, RequestId};
use coterie_core::plant;
use coterie_core::raft::Raft;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::eviction::EvictionReply;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{Call, CallResponse, MAX_CALL_WAIT};
use coterie_core::shard::procedure::scheduler::{CallScheduler, ExecutedCall, PendingCall};
use coterie_core::shard::procedure::tombstone_runs::TombstoneRuns;
use coterie_core::types::{GroupId, Key, KeyspaceId, LogIndex, NodeId, Row, Term};

use crate::context::ticks::duration_to_ticks;
use crate::machine::evictor::Evictor;
use crate::machine::pending::{Requester, Response};
use crate::machine::rewrites::ProposalTicket;
use crate::machine::turn_memory::TurnGrant;

/// The sender of a call.
#[derive(Debug)]
pub(crate) enum CallOrigin {
    /// A client or a background task that is waiting for the response.
    Request(Requester),
    /// The leader itself, which reclaims garbage or evicts keys with this procedure.
    Reclaimer(ProcedureId),
}

impl CallOrigin {
    pub(crate) fn requester(&self) -> Option<&Requester> {
        match self {
            CallOrigin::Request(requester) => Some(requester),
            CallOrigin::Reclaimer(_) => None,
        }
    }

    pub(crate) fn into_requester(self) -> Option<Requester> {
        match self {
            CallOrigin::Request(requester) => Some(requester),
            CallOrigin::Reclaimer(_) => None,
        }
    }
}

/// A proposal that enters the log after the next turn.
#[derive(Debug)]
pub(crate) enum HeldProposal {
    /// A command whose requester waits for the reply.
    Request(Bytes, Requester, ProposalTicket),
    /// A command from housekeeping.
    Maintenance(Bytes),
    /// The removal of the values that have expired by this confirmed time.
    ExpiredValues { now_ms: u64 },
}

impl HeldProposal {
    pub(crate) fn into_requester(self) -> Option<Requester> {
        match self {
            HeldProposal::Request(_, requester, _) => Some(requester),
            HeldProposal::Maintenance(_) | HeldProposal::ExpiredValues { .. } => None,
        }
    }
}

/// Cached ranges of consecutive tombstones among the keys and the elements of a shard.
#[derive(Debug, Default)]
pub(crate) struct ShardTombstoneRuns {
    keys: TombstoneRuns,
    elements: TombstoneRuns,
}

impl ShardTombstoneRuns {
    pub(crate) fn table_mut(&mut self, table: Table) -> &mut TombstoneRuns {
        match table {
            Table::Keys => &mut self.keys,
            Table::Elements => &mut self.elements,
        }
    }
}

/// The calls of one shard, and the proposals that are held for them.
#[derive(Debug, Default)]
pub(crate) struct LeaderCalls {
    pub(crate) term: Term,
    pub(crate) scheduler: CallScheduler<CallOrigin, HeldProposal>,
    /// A running turn takes these, and returns them unless it is discarded.
    pub(crate) tombstone_runs: ShardTombstoneRuns,
    /// The rows that applied entries have written during the running turn. When the turn finishes
    /// and returns the tombstone runs, these rows are removed from the runs. The limit on unapplied
    /// turns bounds this list.
    pub(crate) written_during_turn: Vec<(Table, Key)>,
    /// Whether a call that reclaims garbage or evicts keys is queued or running.
    pub(crate) is_reclaiming: bool,
    /// The writes since the last batch of garbage was queued.
    pub(crate) written_elements: WrittenElements,
    pub(crate) evictor: Evictor,
    /// The memory grant of each unapplied turn, with the index of the turn's last entry.
    pub(crate) unapplied_grants: VecDeque<(LogIndex, Arc<TurnGrant>)>,
}

impl LeaderCalls {
    pub(crate) fn new(term: Term) -> LeaderCalls {
        LeaderCalls { term, ..LeaderCalls::default() }
    }

    /// Returns whether the replica still leads in the term of these calls.
    pub(crate) fn is_current(&self, raft: &Raft) -> bool {
        raft.is_leader() && raft.term() == self.term
    }

    /// Queues a call that arrives at tick `now`.
    pub(crate) fn submit(&mut self, call: Call, requester: CallOrigin, now: u64) {
        // Part of the current tick has passed, so one more keeps a deadline from being early.
        let after = |duration| now.saturating_add(duration_to_ticks(duration)).saturating_add(1);
        let wait_until = match call.max_wait {
            Duration::ZERO => now,
            max_wait => after(max_wait.min(MAX_CALL_WAIT)),
        };
        let expires_at = after(call.time_left).saturating_add(1);
        let call = Arc::new(call);
        self.scheduler.submit(PendingCall { call, requester, wait_until, expires_at });
    }

    /// Returns whether the shard is a cache that must start to evict a batch of keys.
    pub(crate) fn is_eviction_due(&self, applied: &AppliedState) -> bool {
        !self.is_reclaiming && self.evictor.is_due(applied)
    }

    /// Handles the reply of the leader's own call, if it is among the calls of a turn.
    pub(crate) fn finish_reclaiming(
        &mut self,
        executed: &[ExecutedCall<CallOrigin>],
    ) -> Option<AppendedTurn> {
        let call = executed.iter().find(|call| call.requester.requester().is_none())?;
        self.is_reclaiming = false;
        let CallResponse::Replied { reply, .. } = &call.response else { return None };
        if matches!(call.requester, CallOrigin::Reclaimer(ProcedureId::RECLAIM_GARBAGE)) {
            return Some(AppendedTurn { has_more_garbage: !reply.is_empty(), evicted_keys: 0 });
        }
        let Some(reply) = EvictionReply::decode(reply) else {
            return Some(AppendedTurn::default());
        };
        let EvictionReply { has_more_garbage, evicted_keys, .. } = reply;
        self.evictor.on_reply(reply);
        Some(AppendedTurn { has_more_garbage, evicted_keys })
    }

    /// Queues a call that removes one batch of garbage, or evicts one batch of keys.
    pub(crate) fn start_reclaiming(&mut self, procedure: ProcedureId, input: Bytes, now: u64) {
        let call = Call {
            procedure,
            input,
            permissions: KeyPermissions::All,
            user: UserId::ANONYMOUS,
            session: None,
            is_retry: false,
            max_wait: Duration::ZERO,
            time_left: Duration::MAX,
        };
        self.is_reclaiming = true;
        self.submit(call, CallOrigin::Reclaimer(procedure), now);
    }

    /// Returns the responses that need not wait for the log.
    pub(crate) fn take_responses(&mut self) -> Vec<Response> {
        let results = self.scheduler.take_results().into_iter();
        let responses = results.filter_map(|(origin, result)| {
            // After a failure, housekeeping starts to reclaim garbage again.
            self.is_reclaiming &= origin.requester().is_some();
            Some((origin.into_requester()?, result.map(GroupResponse::Called)))
        });
        responses.collect()
    }

    /// Holds a proposal until the end of the next turn. Returns the rejection to send if too many
    /// are held. Housekeeping repeats its own proposals.
    pub(crate) fn hold(&mut self, proposal: HeldProposal) -> Option<Response> {
        let bytes = match &proposal {
            HeldProposal::Request(command, ..) | HeldProposal::Maintenance(command) => {
                command.len()
            }
            HeldProposal::ExpiredValues { .. } => 0,
        };
        let rejected = self.scheduler.hold(proposal, bytes).err()?;
        Some((rejected.into_requester()?, Err(ForwardRejection::Overloaded)))
    }

    /// Cancels a peer's call or held proposal, unless it is already in the Raft log.
    pub(crate) fn cancel_request(&mut self, node: NodeId, request: RequestId) {
        plant!(CancelledCallExecuted, return);
        let is_cancelled = |it: &Requester| it.peer_request() == Some((node, request));
        self.scheduler.cancel(|pending| pending.requester.requester().is_some_and(is_cancelled));
        for proposal in self.scheduler.take_held_proposals() {
            if !matches!(&proposal, HeldProposal::Request(_, requester, _) if is_cancelled(requester))
            {
                let rejection = self.hold(proposal);
                debug_assert!(
                    rejection.is_none(),
                    "invariant: fewer proposals are held than before"
                );
            }
        }
    }

    /// Stops the calls of a node that has disconnected, and so cannot receive their replies.
    pub(crate) fn cancel_calls_from(&mut self, node: NodeId) {
        self.scheduler.cancel(|pending| {
            matches!(pending.requester.requester(), Some(Requester::Peer(from, _)) if *from == node)
        });
    }

    /// Returns the next tick after `now` at which a call's wait or timeout ends.
    pub(crate) fn next_deadline(&self, now: u64) -> Option<u64> {
        self.scheduler.next_deadline().map(|deadline| deadline.max(now + 1))
    }

    /// Handles the rows that an applied entry has changed.
    pub(crate) fn on_rows_applied(&mut self, group: GroupId, index: LogIndex, rows: &[Row]) {
        if self.unapplied_grants.front().is_some_and(|(last_index, _)| *last_index <= index) {
            self.unapplied_grants.pop_front();
        }
        let keys = rows.iter().filter(|row| row.keyspace == group.keyspace);
        self.scheduler
            .on_entry_applied(index, keys.map(|row| (&row.key, row.record.value.is_some())));
        for row in rows {
            let Some(value) = &row.record.value else { continue };
            let table = match row.keyspace {
                keyspace if keyspace == group.keyspace => Table::Keys,
                KeyspaceId::ELEMENTS => Table::Elements,
                _ => continue,
            };
            if table == Table::Elements {
                self.written_elements.record(value.len());
            }
            if self.scheduler.is_turn_running() {
                self.written_during_turn.push((table, row.key.clone()));
            } else {
                self.tombstone_runs.table_mut(table).on_value_written(&row.key);
            }
        }
    }

    /// Rejects all calls and held proposals. None of them is in the log.
    pub(crate) fn fail_all(self, rejection: ForwardRejection) -> Vec<Response> {
        let (callers, held) = self.scheduler.into_unfinished();
        let proposers = held.into_iter().filter_map(HeldProposal::into_requester);
        let callers = callers.into_iter().filter_map(CallOrigin::into_requester);
        callers.chain(proposers).map(|requester| (requester, Err(rejection))).collect()
    }
}

/// A turn whose entries have been appended.
#[derive(Clone, Copy, Default)]
pub(crate) struct AppendedTurn {
    /// Whether the turn removes a full batch of garbage, so that there is probably more.
    pub(crate) has_more_garbage: bool,
    pub(crate) evicted_keys: u64,
}
