//! Queues the requests that wait for locks at a shard's leader, using a [`LockQueue`].
//!
//! The queue needs no timer. A waiting request has its own timeout, and expired reservations are
//! removed whenever the queue is used.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::GroupResponse;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{CrossShardCommand, LockQueue, Priority, Reservation};
use coterie_core::shard::reply::CommandReply;
use coterie_core::shard::{ForwardRejection, WriteRejection};

use crate::machine::pending::{GroupResult, Requester};
use crate::machine::state::GroupStateMachine;
use crate::raft::group::GroupReplica;
use crate::raft::timers::duration_to_ticks;

/// How long a reservation lasts unless it is renewed or released. The TTL must cover one lock wait
/// and the following attempt. It also bounds the delay that a failed coordinator causes.
const RESERVATION_TTL: Duration = Duration::from_secs(2);

/// The key reservations of one replica. Empty unless the replica leads a shard.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    queue: LockQueue<Requester>,
}

impl Reservations {
    /// Returns a conflict response if `command` is a prepare that must yield to an older request.
    pub(crate) fn reject_prepare(&mut self, command: &Bytes, now: u64) -> Option<GroupResponse> {
        if self.queue.is_empty() {
            return None;
        }
        let Operation::CrossShard(step) = Command::decode_shared(command).ok()?.operation else {
            return None;
        };
        let CrossShardCommand::Prepare { priority, ops, .. } = &*step else { return None };
        self.queue.remove_expired(now);
        let conflict = CommandReply::Rejected(WriteRejection::Conflict);
        self.queue.holds_back(*priority, ops).then(|| GroupResponse::Proposed(conflict.encode()))
    }

    /// Discards all reservations, and returns a rejection for each request that is still waiting.
    pub(crate) fn fail_all(
        &mut self,
        rejection: ForwardRejection,
    ) -> Vec<(Requester, GroupResult)> {
        let requesters = std::mem::take(&mut self.queue).into_requesters();
        requesters.into_iter().map(|requester| (requester, Err(rejection))).collect()
    }
}

impl GroupReplica {
    /// Queues a reservation at tick `now`. If it is rejected, returns the requester and the
    /// rejection.
    pub(crate) fn reserve_keys(
        &mut self,
        reservation: Reservation,
        requester: Requester,
        now: u64,
    ) -> Option<(Requester, GroupResult)> {
        if !self.raft.is_leader() {
            let rejection = ForwardRejection::NotLeader { leader: self.leader_node() };
            return Some((requester, Err(rejection)));
        }
        let expires_at = now + duration_to_ticks(RESERVATION_TTL);
        self.reservations.queue.reserve(reservation, requester, expires_at);
        None
    }

    /// Releases the reservation of the finished request that has this `priority`.
    pub(crate) fn release_keys(&mut self, priority: Priority) -> GroupResult {
        if !self.raft.is_leader() {
            return Err(ForwardRejection::NotLeader { leader: self.leader_node() });
        }
        self.reservations.queue.release(priority);
        Ok(GroupResponse::Done)
    }

    /// Responds to the requests that no longer need to wait for locks.
    ///
    /// A replica that has lost its leadership redirects all waiting requests, so that they reserve
    /// their keys at the new leader.
    pub(crate) fn wake_lock_waiters(
        &mut self,
        now: u64,
        responses: &mut Vec<(Requester, GroupResult)>,
    ) {
        if self.reservations.queue.is_empty() {
            return;
        }
        if let GroupStateMachine::Strong(machine) = &self.machine
            && self.raft.is_leader()
        {
            let queue = &mut self.reservations.queue;
            queue.remove_expired(now);
            let woken = queue.take_woken(machine.transactions(), machine.applied_state().time_ms);
            responses.extend(woken.into_iter().map(|to| (to, Ok(GroupResponse::Done))));
        } else {
            let rejection = ForwardRejection::NotLeader { leader: self.leader_node() };
            responses.extend(self.reservations.fail_all(rejection));
        }
    }
}
