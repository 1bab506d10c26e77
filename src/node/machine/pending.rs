//! The pending requests of one group: proposals that wait for their entry to be applied, and reads
//! that wait for their read index.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use coterie_core::collection::header::CollectionId;
use coterie_core::listing::ListRange;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::{Shares, UserId};
use coterie_core::message::{ForwardReply, GroupResponse, KeyRecord, Message, RequestId};
use coterie_core::raft::entry::LogPosition;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::cross_shard::TransactionTable;
use coterie_core::shard::procedure::call::CallResponse;
use coterie_core::types::{Key, KeyspaceId, LogIndex, NodeId, Revision, RowData, Term};
use coterie_net::transport::{SendError, Transport};
use tokio::sync::oneshot;

use crate::context::slots::{NoSlot, Slot, Slots};

/// Limit on the size of a group's uncommitted entries, and also of its committed but unapplied
/// entries.
pub(crate) const MAX_UNCOMMITTED_BYTES: usize = 16 << 20;

/// The minimum number of bytes that a proposal is charged to its user's share. Without it, one user
/// could reach the limit on the number of held proposals with many small proposals.
pub(crate) const MIN_PROPOSAL_SHARE_BYTES: usize = 2 << 10;

/// The result of a request to a Raft group.
pub(crate) type GroupResult = Result<GroupResponse, ForwardRejection>;

/// The result of a request, with the requester that must receive it.
pub(crate) type Response = (Requester, GroupResult);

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

    /// Returns the sender and the ID of a peer's request, by which the peer can cancel it.
    pub(crate) fn peer_request(&self) -> Option<(NodeId, RequestId)> {
        match self {
            Requester::Peer(node, request) => Some((*node, *request)),
            Requester::Local(_) => None,
        }
    }
}

/// A read that has not been served yet.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) target: ReadTarget,
    pub(crate) requester: Requester,
    /// The read's part of its user's share of the pending reads. Anonymous reads have none.
    pub(crate) share: Option<Slot>,
}

impl PendingRead {
    fn user(&self) -> UserId {
        self.share.as_ref().map_or(UserId::ANONYMOUS, Slot::user)
    }
}

/// The key or key range that a read asks for.
#[derive(Debug)]
pub(crate) enum ReadTarget {
    Key(Key),
    /// A key, and the members of the set with this ID if the key still holds it.
    Set(Key, CollectionId),
    /// A key, and fields of the hash that it holds.
    Hash(Key, Box<HashRead>),
    Keys(Box<KeysRead>),
    Range(Box<ListRange>),
}

/// A read of fields of the hash at a key.
#[derive(Debug)]
pub(crate) struct HashRead {
    /// The fields to read. Empty for all of them.
    pub(crate) names: BTreeSet<Bytes>,
    /// The record by whose header the rows are fetched. Until then, the record in the overlay, if any.
    pub(crate) record: Option<RowData>,
}

/// A read of several keys of a shard.
#[derive(Debug)]
pub(crate) struct KeysRead {
    pub(super) keys: Vec<Key>,
    /// What the last fetch has found in the store.
    pub(super) fetched: Vec<KeyRecord>,
}

impl ReadTarget {
    /// Returns whether the read must wait for a prepared transaction. `ready_at` is the shard's
    /// revision when it had applied the read index, and `time_ms` is the group's current time.
    pub(crate) fn is_blocked_by(
        &self,
        table: &TransactionTable,
        ready_at: Revision,
        time_ms: u64,
    ) -> bool {
        match self {
            ReadTarget::Key(key) | ReadTarget::Set(key, _) | ReadTarget::Hash(key, _) => {
                table.blocks_read(key, ready_at, time_ms)
            }
            // The read leaves out the locked keys instead.
            ReadTarget::Keys(_) => false,
            ReadTarget::Range(range) => {
                table.blocks_scan(|key| range.contains(key), ready_at, time_ms)
            }
        }
    }
}

/// Maximum number of reads per group that wait for prepared transactions. They have their own limit,
/// so that a transaction whose home shard is down does not block reads of other keys.
const MAX_BLOCKED_READS: usize = 1024;

/// Maximum number of pending reads per group. Further reads are rejected.
const MAX_PENDING_READS: usize = 8192;

/// Maximum number of turns per group that wait for confirmed leadership. Further calls are rejected.
const MAX_UNCONFIRMED_TURNS: usize = 8192;

/// A requester that waits for a log entry to be applied.
#[derive(Debug)]
struct Proposer {
    requester: Requester,
    /// The response of a call, which is known in advance. Several calls can wait for one entry.
    call_response: Option<CallResponse>,
    _share: Option<Slot>,
}

/// The responses of a turn without entries, which wait for confirmed leadership.
#[derive(Debug)]
struct UnconfirmedTurn {
    /// The last entry whose effects the turn saw.
    base: LogPosition,
    responses: Vec<(Requester, CallResponse)>,
}

/// The proposals and reads of one replica that are waiting for a response.
///
/// Each queue is sorted by the first field of its elements. Requests normally arrive and complete
/// in that order.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    /// Proposals, with their log position.
    proposals: VecDeque<(LogPosition, Proposer)>,
    /// The turns without entries, with the token that confirms the leadership.
    unconfirmed: VecDeque<(u64, UnconfirmedTurn)>,
    /// The term of the last applied entry. `proposals` contains no proposal from an earlier term,
    /// because such proposals can no longer commit, and their requesters have already received an
    /// error.
    term: Term,
    /// Reads whose read index is not known yet, with the token that identifies each read to the
    /// Raft core.
    reads: VecDeque<(u64, PendingRead)>,
    /// Reads that are waiting until the log has been applied up to their read index.
    awaiting_apply: VecDeque<(LogIndex, PendingRead)>,
    /// Reads that wait for prepared transactions, with the revision at which they were first ready.
    blocked: VecDeque<(Revision, PendingRead)>,
    /// The number of each user's reads in `blocked`.
    blocked_shares: Shares,
    next_token: u64,
    /// The size of each user's held and unapplied proposals, in bytes. Created on first use.
    pub(crate) proposal_shares: Option<Slots>,
    /// The number of each user's reads that have no response yet. Created on first use.
    read_shares: Option<Slots>,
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

    /// Counts a read toward the share of `user`, or fails if that share is used up.
    pub(crate) fn acquire_read_share(&mut self, user: UserId) -> Result<Option<Slot>, NoSlot> {
        if user == UserId::ANONYMOUS {
            return Ok(None);
        }
        self.read_shares.get_or_insert_default().acquire(user, MAX_PENDING_READS).map(Some)
    }

    /// Queues the requester of a proposal that has been appended to the log at `position`. The
    /// proposal keeps `share` until it is resolved.
    pub(crate) fn add_proposal(
        &mut self,
        position: LogPosition,
        requester: Requester,
        share: Option<Slot>,
    ) {
        let proposer = Proposer { requester, call_response: None, _share: share };
        insert_sorted(&mut self.proposals, position, proposer);
    }

    /// Holds the response to a call until the entry at `position` is applied.
    pub(crate) fn add_call(
        &mut self,
        position: LogPosition,
        requester: Requester,
        response: CallResponse,
    ) {
        let proposer = Proposer { requester, call_response: Some(response), _share: None };
        insert_sorted(&mut self.proposals, position, proposer);
    }

    /// Holds the responses to calls until the read index for `token` confirms the leadership, and
    /// the entry at `base` is applied.
    pub(crate) fn add_unconfirmed_calls(
        &mut self,
        token: u64,
        base: LogPosition,
        responses: Vec<(Requester, CallResponse)>,
    ) {
        self.unconfirmed.push_back((token, UnconfirmedTurn { base, responses }));
    }

    /// Returns whether another call can be accepted.
    pub(crate) fn can_accept_call(&self) -> bool {
        self.unconfirmed.len() < MAX_UNCONFIRMED_TURNS
    }

    /// Returns whether a requester waits for the reply to the entry at `position`, which is applied
    /// next.
    pub(crate) fn has_proposal_at(&self, position: LogPosition) -> bool {
        let next = self.proposals.iter().find(|(proposed_at, _)| *proposed_at >= position);
        next.is_some_and(|(at, proposer)| *at == position && proposer.call_response.is_none())
    }

    /// Queues a read for which a read index has been requested with `token`.
    pub(crate) fn add_read(&mut self, token: u64, read: PendingRead) {
        insert_sorted(&mut self.reads, token, read);
    }

    /// Handles a confirmed read index. Responses that waited only for it are added to `responses`.
    /// `applied` is the last applied entry.
    pub(crate) fn on_read_index(
        &mut self,
        token: u64,
        index: LogIndex,
        applied: LogPosition,
        responses: &mut Vec<Response>,
    ) {
        if let Some(turn) = remove_token(&mut self.unconfirmed, token) {
            let is_base_applied =
                applied.term == turn.base.term && applied.index >= turn.base.index;
            for (requester, response) in turn.responses {
                if is_base_applied {
                    responses.push((requester, Ok(GroupResponse::Called(response))));
                } else {
                    self.add_call(turn.base, requester, response);
                }
            }
        } else if let Some(read) = remove_token(&mut self.reads, token) {
            self.queue_read_until_applied(index, read);
        }
    }

    /// Queues a read to be served once `index` is applied.
    pub(crate) fn queue_read_until_applied(&mut self, index: LogIndex, read: PendingRead) {
        insert_sorted(&mut self.awaiting_apply, index, read);
    }

    /// Rejects the reads for which this replica will never get a read index.
    pub(crate) fn fail_reads(
        &mut self,
        tokens: &[u64],
        rejection: ForwardRejection,
    ) -> Vec<Response> {
        let mut lost = Vec::new();
        for token in tokens {
            let turn = remove_token(&mut self.unconfirmed, *token);
            let calls = turn.into_iter().flat_map(|turn| turn.responses);
            lost.extend(calls.map(|(requester, _)| (requester, Err(rejection))));
            let read = remove_token(&mut self.reads, *token);
            lost.extend(read.map(|read| (read.requester, Err(rejection))));
        }
        lost
    }

    /// Holds a read until the transactions that block it are resolved. If too many reads wait,
    /// returns the oldest read of the user who has the most. That read must be rejected.
    pub(crate) fn block_read(
        &mut self,
        ready_at: Revision,
        read: PendingRead,
    ) -> Option<PendingRead> {
        self.blocked_shares.add(read.user(), 1);
        self.blocked.push_back((ready_at, read));
        if self.blocked.len() <= MAX_BLOCKED_READS {
            return None;
        }
        let user = self.blocked_shares.largest_user()?;
        let oldest = self.blocked.iter().position(|(_, read)| read.user() == user)?;
        self.blocked_shares.remove(user, 1);
        self.blocked.remove(oldest).map(|(_, read)| read)
    }

    /// Removes and returns the reads that no transaction in `table` blocks any longer.
    pub(crate) fn take_unblocked_reads(
        &mut self,
        table: Option<&TransactionTable>,
        time_ms: u64,
    ) -> Vec<PendingRead> {
        let mut unblocked = Vec::new();
        for (ready_at, read) in std::mem::take(&mut self.blocked) {
            if !table.is_some_and(|table| read.target.is_blocked_by(table, ready_at, time_ms)) {
                self.blocked_shares.remove(read.user(), 1);
                unblocked.push(read);
            } else if read.requester.has_stopped_waiting() {
                self.blocked_shares.remove(read.user(), 1);
            } else {
                self.blocked.push_back((ready_at, read));
            }
        }
        unblocked
    }

    /// Removes and returns the next read whose index has been applied.
    pub(crate) fn pop_ready_read(&mut self, applied: LogIndex) -> Option<PendingRead> {
        pop_front_if(&mut self.awaiting_apply, |index| index <= applied).map(|(_, read)| read)
    }

    /// Resolves proposals after the entry at `position` was applied: responds to its proposer, and
    /// fails the proposals that can no longer commit. The responses are added to `responses`.
    ///
    /// Entries are applied in order and terms never decrease. Any other proposal at or below the
    /// applied index, or from an earlier term, must therefore have been overwritten in the log.
    pub(crate) fn on_entry_applied(
        &mut self,
        position: LogPosition,
        response: GroupResult,
        responses: &mut Vec<Response>,
    ) {
        let mut response = Some(response);
        while let Some((proposed_at, Proposer { requester, call_response, .. })) =
            pop_front_if(&mut self.proposals, |proposed_at| proposed_at.index <= position.index)
        {
            let response = match call_response {
                _ if proposed_at != position => None,
                Some(call_response) => Some(Ok(GroupResponse::Called(call_response))),
                None => response.take(),
            };
            responses.push((requester, response.unwrap_or(Err(ForwardRejection::Lost))));
        }
        // Fail the proposals from terms before the applied entry's term. New proposals always have
        // the current term, so this full scan is needed only when the applied term increases.
        if position.term > self.term {
            self.term = position.term;
            for (proposed_at, proposer) in std::mem::take(&mut self.proposals) {
                if proposed_at.term < position.term {
                    responses.push((proposer.requester, Err(ForwardRejection::Lost)));
                } else {
                    self.proposals.push_back((proposed_at, proposer));
                }
            }
        }
    }

    /// Fails the proposals with an index up to `through`, after a snapshot has replaced that part
    /// of the log. Their outcome is unknown, because a snapshot contains only the resulting state
    /// and does not show whether these proposals were among the committed entries.
    pub(crate) fn fail_proposals_replaced_by_snapshot(
        &mut self,
        through: LogIndex,
    ) -> Vec<Response> {
        let count = self.proposals.partition_point(|(proposed_at, _)| proposed_at.index <= through);
        let covered = self.proposals.drain(..count);
        covered.map(|(_, proposer)| (proposer.requester, Err(ForwardRejection::Unknown))).collect()
    }

    /// Fails all pending requests because the local replica is being removed.
    pub(crate) fn fail_all(&mut self) -> Vec<Response> {
        let PendingRequests { proposals, unconfirmed, reads, awaiting_apply, blocked, .. } =
            std::mem::take(self);
        let reads = reads.into_iter().map(|(_, read)| read);
        let reads = reads.chain(awaiting_apply.into_iter().map(|(_, read)| read));
        let reads = reads.chain(blocked.into_iter().map(|(_, read)| read));
        let calls = unconfirmed.into_iter().flat_map(|(_, turn)| turn.responses);
        let reads = reads.map(|read| read.requester).chain(calls.map(|(requester, _)| requester));
        let reads = reads.map(|requester| (requester, Err(ForwardRejection::NotReplica)));
        // Report an unknown outcome for proposals, because they are already in the log and the
        // other replicas may still commit them.
        let proposals = proposals
            .into_iter()
            .map(|(_, proposer)| (proposer.requester, Err(ForwardRejection::Unknown)));
        proposals.chain(reads).collect()
    }

    /// Frees the unused capacity of the queues.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.proposals.shrink_to_fit();
        self.reads.shrink_to_fit();
        self.awaiting_apply.shrink_to_fit();
    }

    pub(crate) fn len(&self) -> usize {
        let calls: usize = self.unconfirmed.iter().map(|(_, turn)| turn.responses.len()).sum();
        let reads = self.reads.len() + self.awaiting_apply.len() + self.blocked.len();
        self.proposals.len() + calls + reads
    }
}

/// Inserts an element into a sorted queue, after the elements with the same key.
fn insert_sorted<K: Ord, V>(queue: &mut VecDeque<(K, V)>, key: K, value: V) {
    if queue.back().is_none_or(|(last, _)| *last <= key) {
        queue.push_back((key, value));
    } else {
        let index = queue.partition_point(|(other, _)| *other <= key);
        queue.insert(index, (key, value));
    }
}

/// Removes the first element of a queue if its key satisfies `predicate`.
fn pop_front_if<K: Copy, V>(
    queue: &mut VecDeque<(K, V)>,
    predicate: impl FnOnce(K) -> bool,
) -> Option<(K, V)> {
    if predicate(queue.front()?.0) { queue.pop_front() } else { None }
}

/// Removes the entry with `token`. Raft resolves tokens in order, so it is usually the first one.
fn remove_token<V>(queue: &mut VecDeque<(u64, V)>, token: u64) -> Option<V> {
    let index = queue.iter().position(|(queued, _)| *queued >= token)?;
    if queue[index].0 == token { queue.remove(index).map(|(_, value)| value) } else { None }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn sample_pending_read(requester: Requester) -> PendingRead {
        let target = ReadTarget::Key(Key::from("k"));
        PendingRead { keyspace: KeyspaceId(1), target, requester, share: None }
    }

    #[test]
    fn blocked_reads_are_evicted_from_the_largest_user() {
        let mut pending = PendingRequests::default();
        let mut block = |user, number| {
            let share = pending.acquire_read_share(user).unwrap();
            let requester = Requester::Peer(NodeId(1), RequestId(number));
            let read = PendingRead { share, ..sample_pending_read(requester) };
            pending.block_read(Revision(1), read)
        };
        assert!(block(UserId(1), 0).is_none());
        let limit = MAX_BLOCKED_READS as u64;
        for number in 1..limit {
            assert!(block(UserId(2), number).is_none());
        }
        let evicted = block(UserId(2), limit).expect("the table is full");
        assert!(matches!(evicted.requester, Requester::Peer(_, RequestId(1))), "{evicted:?}");
        assert_eq!(pending.take_unblocked_reads(None, 0).len(), MAX_BLOCKED_READS);
        assert_eq!(pending.blocked_shares, Shares::default());
    }

    #[test]
    fn pending_reads_are_bounded() {
        let mut pending = PendingRequests::default();
        for number in 0..MAX_PENDING_READS as u64 - 1 {
            assert!(pending.can_accept_read(1), "{number}");
            let read = sample_pending_read(Requester::Peer(NodeId(1), RequestId(number)));
            match number % 2 {
                0 => pending.queue_read_until_applied(LogIndex(number), read),
                _ => pending.add_read(number, read),
            }
        }
        assert!(!pending.can_accept_read(1));
        assert!(pending.pop_ready_read(LogIndex(0)).is_some());
        assert!(pending.pop_ready_read(LogIndex(0)).is_none());
        assert!(pending.can_accept_read(1));
    }

    #[test]
    fn read_is_not_blocked_by_earlier_read_with_higher_index() {
        let mut pending = PendingRequests::default();
        for (number, index) in (0..).zip([5, 9, 2, 5]) {
            let read = sample_pending_read(Requester::Peer(NodeId(1), RequestId(number)));
            pending.queue_read_until_applied(LogIndex(index), read);
        }
        let ready = std::iter::from_fn(|| pending.pop_ready_read(LogIndex(5)));
        let numbers = ready.map(|read| match read.requester {
            Requester::Peer(_, RequestId(number)) => number,
            Requester::Local(_) => panic!("all requesters in this test are peers"),
        });
        assert_eq!(numbers.collect::<Vec<_>>(), [2, 0, 3]);
        assert_eq!(pending.len(), 1);
    }

    #[test]
    fn proposal_fails_when_conflicting_entry_or_later_term_is_applied() {
        let at = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
        let mut pending = PendingRequests::default();
        for (number, proposed_at) in (0..).zip([at(2, 1), at(3, 1), at(5, 1), at(4, 2), at(5, 2)]) {
            pending.add_proposal(proposed_at, Requester::Peer(NodeId(1), RequestId(number)), None);
        }
        let mut apply = |position| -> Vec<(u64, bool)> {
            let mut results = Vec::new();
            let response = Ok(GroupResponse::Proposed(Bytes::new()));
            pending.on_entry_applied(position, response, &mut results);
            let responses = results.into_iter().map(|(requester, response)| match requester {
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
