//! The pending requests of one group: proposals that wait for their entry to be applied, and reads
//! that wait for their read index.

use std::collections::BTreeMap;

use coterie_core::message::{
    ForwardRejection, ForwardReply, GroupResponse, ListRange, Message, RequestId, TrafficClass,
};
use coterie_core::raft::entry::LogPosition;
use coterie_core::types::{Key, KeyspaceId, LogIndex, NodeId, Term};
use coterie_net::transport::{SendError, Transport};
use tokio::sync::oneshot;

/// The result of a request to a Raft group.
pub(crate) type GroupResult = Result<GroupResponse, ForwardRejection>;

/// The origin of a request, to which the response is sent.
#[derive(Debug)]
pub(crate) enum Requester {
    /// A task on this node.
    Local(oneshot::Sender<GroupResult>),
    /// A peer, on behalf of its client.
    Peer(NodeId, RequestId),
}

impl Requester {
    /// Sends the response to the requester. If a local requester has stopped waiting, the response
    /// is discarded.
    pub(crate) fn respond(
        self,
        result: GroupResult,
        transport: &dyn Transport,
    ) -> Result<(), SendError> {
        match self {
            Requester::Local(waiter) => {
                let _ignore_closed = waiter.send(result);
                Ok(())
            }
            Requester::Peer(node, request) => {
                let reply = Message::ForwardReply(ForwardReply { request, outcome: result });
                transport.send(node, TrafficClass::Client, reply)
            }
        }
    }

    /// Returns whether the requester is known to have stopped waiting.
    pub(crate) fn has_stopped_waiting(&self) -> bool {
        matches!(self, Requester::Local(waiter) if waiter.is_closed())
    }
}

/// A read that has not been served yet.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) target: ReadTarget,
    pub(crate) requester: Requester,
}

/// The key or key range that a read asks for.
#[derive(Debug)]
pub(crate) enum ReadTarget {
    Key(Key),
    Range(Box<ListRange>),
}

/// Maximum number of pending reads per group. Further reads are rejected.
const MAX_PENDING_READS: usize = 8192;

/// The proposals and reads of one replica that are waiting for a response.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    /// Proposals by their log position.
    pub(super) proposals: BTreeMap<LogPosition, Requester>,
    /// The term of the last applied entry. `proposals` contains no proposal from an earlier term,
    /// because such proposals can no longer commit, and their requesters have already received an
    /// error.
    term: Term,
    /// Reads whose read index is not known yet, keyed by the token that identifies each read to the
    /// Raft core.
    pub(super) reads: BTreeMap<u64, PendingRead>,
    /// Reads that are waiting until the log has been applied up to their read index. The key is a
    /// pair of the read index and a unique token, which distinguishes reads with the same index.
    awaiting_apply: BTreeMap<(LogIndex, u64), PendingRead>,
    next_token: u64,
}

impl PendingRequests {
    pub(crate) fn next_read_token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    /// Returns whether another read can be queued. `fetches` is the number of background store
    /// reads in flight, which count toward the same limit.
    pub(crate) fn can_accept_read(&self, fetches: usize) -> bool {
        self.reads.len() + self.awaiting_apply.len() + fetches < MAX_PENDING_READS
    }

    pub(crate) fn on_read_index(&mut self, token: u64, index: LogIndex) {
        if let Some(read) = self.reads.remove(&token) {
            self.awaiting_apply.insert((index, token), read);
        }
    }

    /// Queues a read to be served once `index` is applied.
    pub(crate) fn queue_read_until_applied(&mut self, index: LogIndex, read: PendingRead) {
        let token = self.next_read_token();
        self.awaiting_apply.insert((index, token), read);
    }

    /// Rejects the reads for which this replica will never get a read index.
    pub(crate) fn fail_reads(
        &mut self,
        tokens: &[u64],
        rejection: ForwardRejection,
    ) -> Vec<(Requester, GroupResult)> {
        let lost = tokens.iter().filter_map(|token| self.reads.remove(token));
        lost.map(|read| (read.requester, Err(rejection))).collect()
    }

    /// Removes and returns the reads whose index has been applied.
    pub(crate) fn take_ready_reads(&mut self, applied: LogIndex) -> Vec<PendingRead> {
        let later = self.awaiting_apply.split_off(&(applied.next(), 0));
        std::mem::replace(&mut self.awaiting_apply, later).into_values().collect()
    }

    /// Resolves proposals after the entry at `position` was applied: responds to its proposer, and
    /// fails the proposals that can no longer commit.
    ///
    /// Entries are applied in order and terms never decrease. Any other proposal at or below the
    /// applied index, or from an earlier term, must therefore have been overwritten in the log.
    pub(crate) fn on_entry_applied(
        &mut self,
        position: LogPosition,
        response: GroupResult,
    ) -> Vec<(Requester, GroupResult)> {
        let proposer = self.proposals.remove(&position);
        let mut responses: Vec<_> =
            proposer.map(|requester| (requester, response)).into_iter().collect();
        while let Some(first) = self.proposals.first_entry()
            && first.key().index <= position.index
        {
            responses.push((first.remove(), Err(ForwardRejection::Lost)));
        }
        // Fail the proposals from terms before the applied entry's term. New proposals always have
        // the current term, so this full scan is needed only when the applied term increases.
        if position.term > self.term {
            self.term = position.term;
            let proposals = std::mem::take(&mut self.proposals).into_iter();
            let (still_pending, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
                proposals.partition(|(proposed_at, _)| proposed_at.term >= position.term);
            self.proposals = still_pending;
            responses.extend(
                lost.into_values().map(|requester| (requester, Err(ForwardRejection::Lost))),
            );
        }
        responses
    }

    /// Fails the proposals with an index up to `through`, after a snapshot has replaced that part
    /// of the log. Their outcome is unknown, because a snapshot contains only the resulting state
    /// and does not show whether these proposals were among the committed entries.
    pub(crate) fn fail_proposals_replaced_by_snapshot(
        &mut self,
        through: LogIndex,
    ) -> Vec<(Requester, GroupResult)> {
        let index = through.next();
        let term = Term::default();
        let later = self.proposals.split_off(&LogPosition { index, term });
        let covered = std::mem::replace(&mut self.proposals, later).into_values();
        covered.map(|requester| (requester, Err(ForwardRejection::Unknown))).collect()
    }

    /// Fails all pending requests because the local replica is being removed.
    pub(crate) fn fail_all(&mut self) -> Vec<(Requester, GroupResult)> {
        let PendingRequests { proposals, reads, awaiting_apply, .. } = std::mem::take(self);
        let reads = reads.into_values().chain(awaiting_apply.into_values());
        let reads = reads.map(|read| (read.requester, Err(ForwardRejection::NotReplica)));
        // Report an unknown outcome for proposals, because they are already in the log and the
        // other replicas may still commit them.
        let proposals =
            proposals.into_values().map(|requester| (requester, Err(ForwardRejection::Unknown)));
        proposals.chain(reads).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.awaiting_apply.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn sample_pending_read(requester: Requester) -> PendingRead {
        PendingRead { keyspace: KeyspaceId(1), target: ReadTarget::Key(Key::from("k")), requester }
    }

    #[test]
    fn pending_reads_are_bounded() {
        let mut pending = PendingRequests::default();
        for number in 0..MAX_PENDING_READS as u64 - 1 {
            assert!(pending.can_accept_read(1), "{number}");
            let read = sample_pending_read(Requester::Peer(NodeId(1), RequestId(number)));
            match number % 2 {
                0 => pending.queue_read_until_applied(LogIndex(number), read),
                _ => drop(pending.reads.insert(number, read)),
            }
        }
        assert!(!pending.can_accept_read(1));
        assert_eq!(pending.take_ready_reads(LogIndex(0)).len(), 1);
        assert!(pending.can_accept_read(1));
    }

    #[test]
    fn proposal_fails_when_conflicting_entry_or_later_term_is_applied() {
        let at = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
        let mut pending = PendingRequests::default();
        for (number, proposed_at) in (0..).zip([at(2, 1), at(3, 1), at(5, 1), at(4, 2), at(5, 2)]) {
            pending.proposals.insert(proposed_at, Requester::Peer(NodeId(1), RequestId(number)));
        }
        let mut apply = |position| -> Vec<(u64, bool)> {
            let results = pending
                .on_entry_applied(position, Ok(GroupResponse::Proposed(Bytes::new())))
                .into_iter();
            let responses = results.map(|(requester, response)| match requester {
                Requester::Peer(_, RequestId(number)) => (number, response.is_ok()),
                Requester::Local(_) => panic!("all requesters in this test are peers"),
            });
            responses.collect()
        };
        assert_eq!(apply(at(1, 1)), []);
        assert_eq!(apply(at(2, 1)), [(0, true)]);
        assert_eq!(apply(at(3, 2)), [(1, false), (2, false)]);
        assert_eq!(apply(at(4, 2)), [(3, true)]);
        assert_eq!(apply(at(5, 3)), [(4, false)]);
    }
}
