//! Queues the requests that wait for locks at a shard's leader, using a [`LockQueue`].
//!
//! The queue needs no timer. A waiting request has its own timeout, and expired reservations are
//! removed whenever the queue is used.

use bytes::Bytes;
use coterie_core::message::GroupResponse;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::cross_shard::{CrossShardCommand, LockQueue};
use coterie_core::shard::reply::CommandReply;
use coterie_core::shard::{ForwardRejection, WriteRejection};

use crate::machine::pending::{Requester, Response};

/// The key reservations of one replica. Empty unless the replica leads a shard.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    pub(crate) queue: LockQueue<Requester>,
}

impl Reservations {
    /// Inspects a command before it is proposed. Returns a conflict response if it is a prepare that
    /// must yield to an older request.
    pub(crate) fn on_proposal(&mut self, command: &Bytes, now: u64) -> Option<GroupResponse> {
        if self.queue.is_empty() {
            return None;
        }
        let Operation::CrossShard(step) = Command::decode_shared(command).ok()?.operation else {
            return None;
        };
        // An entry may stop before the second of several resolutions.
        if let CrossShardCommand::Resolve(resolutions) = &*step
            && let Some(first) = resolutions.first()
        {
            self.queue.on_resolution_proposed(first.id);
        }
        let CrossShardCommand::Prepare { priority, ops, .. } = &*step else { return None };
        self.queue.remove_expired(now);
        let conflict = CommandReply::Rejected(WriteRejection::Conflict);
        self.queue.holds_back(*priority, ops).then(|| GroupResponse::Proposed(conflict.encode()))
    }

    /// Discards all reservations, and returns a rejection for each request that is still waiting.
    pub(crate) fn fail_all(&mut self, rejection: ForwardRejection) -> Vec<Response> {
        let requesters = std::mem::take(&mut self.queue).into_requesters();
        requesters.into_iter().map(|requester| (requester, Err(rejection))).collect()
    }
}
