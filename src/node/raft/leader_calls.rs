//! The state that a shard's leader keeps for calls to procedures during one term.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::KeyPermissions;
use coterie_core::message::GroupResponse;
use coterie_core::raft::Raft;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::SessionTag;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::{Call, MAX_CALL_WAIT};
use coterie_core::shard::procedure::rows::Table;
use coterie_core::shard::procedure::scheduler::{CallScheduler, PendingCall};
use coterie_core::shard::procedure::tombstone_runs::TombstoneRuns;
use coterie_core::types::{GroupId, KeyspaceId, NodeId, Row, Term};

use crate::raft::pending::{GroupResult, Requester};
use crate::raft::timers::duration_to_ticks;

/// The sender of a call.
#[derive(Debug)]
pub(super) enum CallOrigin {
    /// A client or a task, which waits for the response.
    Request(Requester),
    /// The leader itself, which reclaims garbage.
    Reclaimer,
}

impl CallOrigin {
    pub(super) fn requester(&self) -> Option<&Requester> {
        match self {
            CallOrigin::Request(requester) => Some(requester),
            CallOrigin::Reclaimer => None,
        }
    }

    pub(super) fn into_requester(self) -> Option<Requester> {
        match self {
            CallOrigin::Request(requester) => Some(requester),
            CallOrigin::Reclaimer => None,
        }
    }
}

/// A proposal that enters the log after the next turn.
#[derive(Debug)]
pub(super) enum HeldProposal {
    /// A command whose requester waits for the reply.
    Request(Bytes, Requester),
    /// A command from housekeeping.
    Maintenance(Bytes),
    /// The removal of the values that have expired by this confirmed time.
    ExpiredValues { now_ms: u64 },
}

impl HeldProposal {
    fn into_requester(self) -> Option<Requester> {
        match self {
            HeldProposal::Request(_, requester) => Some(requester),
            HeldProposal::Maintenance(_) | HeldProposal::ExpiredValues { .. } => None,
        }
    }
}

/// The known runs of tombstones in both tables of a shard.
#[derive(Debug, Default)]
pub(super) struct ShardTombstoneRuns {
    keys: TombstoneRuns,
    elements: TombstoneRuns,
}

impl ShardTombstoneRuns {
    pub(super) fn table_mut(&mut self, table: Table) -> &mut TombstoneRuns {
        match table {
            Table::Keys => &mut self.keys,
            Table::Elements => &mut self.elements,
        }
    }
}

/// The calls of one shard, and the proposals that are held for them.
#[derive(Debug)]
pub(super) struct LeaderCalls {
    pub(super) term: Term,
    pub(super) scheduler: CallScheduler<CallOrigin, HeldProposal>,
    /// A running turn takes these, and returns them unless it is discarded.
    pub(super) tombstone_runs: ShardTombstoneRuns,
    /// Whether a call that reclaims garbage is queued or running.
    pub(super) is_reclaiming: bool,
}

impl LeaderCalls {
    pub(super) fn new(term: Term) -> LeaderCalls {
        LeaderCalls {
            term,
            scheduler: CallScheduler::default(),
            tombstone_runs: ShardTombstoneRuns::default(),
            is_reclaiming: false,
        }
    }

    /// Returns whether the replica still leads in the term of these calls.
    pub(super) fn is_current(&self, raft: &Raft) -> bool {
        raft.is_leader() && raft.term() == self.term
    }

    /// Queues a call that arrives at tick `now`.
    pub(super) fn submit(&mut self, call: Call, requester: CallOrigin, now: u64) {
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

    /// Queues a call that removes one batch of the elements of deleted collections.
    pub(super) fn submit_garbage_batch(&mut self, now: u64) {
        let call = Call {
            procedure: ProcedureId::RECLAIM_GARBAGE,
            input: Bytes::new(),
            permissions: KeyPermissions::All,
            session: None,
            is_retry: false,
            max_wait: Duration::ZERO,
            time_left: Duration::MAX,
        };
        self.is_reclaiming = true;
        self.submit(call, CallOrigin::Reclaimer, now);
    }

    /// Returns the responses that need not wait for the log.
    pub(super) fn take_responses(&mut self) -> Vec<(Requester, GroupResult)> {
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
    pub(super) fn hold(&mut self, proposal: HeldProposal) -> Option<(Requester, GroupResult)> {
        let bytes = match &proposal {
            HeldProposal::Request(command, _) | HeldProposal::Maintenance(command) => command.len(),
            HeldProposal::ExpiredValues { .. } => 0,
        };
        let rejected = self.scheduler.hold(proposal, bytes).err()?;
        Some((rejected.into_requester()?, Err(ForwardRejection::Overloaded)))
    }

    /// Stops the call with this tag, unless it has been executed.
    pub(super) fn cancel_call(&mut self, tag: SessionTag) {
        self.scheduler.cancel(|pending| pending.call.session == Some(tag));
    }

    /// Stops the calls of a node that has disconnected, and so cannot receive their replies.
    pub(super) fn cancel_calls_from(&mut self, node: NodeId) {
        self.scheduler.cancel(|pending| {
            matches!(pending.requester.requester(), Some(Requester::Peer(from, _)) if *from == node)
        });
    }

    /// Returns the next tick after `now` at which a call's wait or timeout ends.
    pub(super) fn next_deadline(&self, now: u64) -> Option<u64> {
        self.scheduler.next_deadline().map(|deadline| deadline.max(now + 1))
    }

    /// Handles the rows that an applied entry has changed.
    pub(super) fn on_rows_applied(&mut self, group: GroupId, rows: &[Row]) {
        for row in rows.iter().filter(|row| row.record.value.is_some()) {
            if row.keyspace == group.keyspace {
                self.scheduler.on_key_written(&row.key);
                self.tombstone_runs.keys.on_value_written(&row.key);
            } else if row.keyspace == KeyspaceId::ELEMENTS {
                self.tombstone_runs.elements.on_value_written(&row.key);
            }
        }
    }

    /// Rejects all calls and held proposals. None of them is in the log.
    pub(super) fn fail_all(self, rejection: ForwardRejection) -> Vec<(Requester, GroupResult)> {
        let (callers, held) = self.scheduler.into_unfinished();
        let proposers = held.into_iter().filter_map(HeldProposal::into_requester);
        let callers = callers.into_iter().filter_map(CallOrigin::into_requester);
        callers.chain(proposers).map(|requester| (requester, Err(rejection))).collect()
    }
}
