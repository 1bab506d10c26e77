//! Requests that wait for one group: proposals for their entry, reads for their index.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::net::transport::{SendError, Transport};
use crate::protocol::message::{
    Class, ForwardRefusal, ForwardReply, ListRange, Message, RequestId, Told,
};
use crate::protocol::raft::entry::LogPosition;
use crate::types::{Key, KeyspaceId, LogIndex, NodeId, Term};

pub(crate) type Answer = Result<Told, ForwardRefusal>;

/// The sender of a request, who gets the answer.
#[derive(Debug)]
pub(crate) enum Asker {
    /// A task of this node.
    Own(oneshot::Sender<Answer>),
    /// A peer, on behalf of its client.
    Peer(NodeId, RequestId),
}

impl Asker {
    /// Hands the answer over. A client that went away does not need to hear.
    pub(crate) fn answer(self, outcome: Answer, by: &dyn Transport) -> Result<(), SendError> {
        match self {
            Asker::Own(waiter) => {
                let _gone = waiter.send(outcome);
                Ok(())
            }
            Asker::Peer(node, request) => {
                let reply = Message::ForwardReply(ForwardReply { request, outcome });
                by.send(node, Class::Client, reply)
            }
        }
    }

    /// Whether it is known that nobody waits for the answer any more.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Asker::Own(waiter) if waiter.is_closed())
    }
}

#[derive(Debug)]
pub(crate) struct ReadWaiting {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) sought: Sought,
    pub(crate) asker: Asker,
}

#[derive(Debug)]
pub(crate) enum Sought {
    Key(Key),
    Range(Box<ListRange>),
}

/// Reads that may wait for one group; beyond that they are refused.
const READS_MAX: usize = 8192;

#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// Proposals by the position that each was given.
    pub(super) proposals: BTreeMap<LogPosition, Asker>,
    /// The term of the last entry that was applied. No proposal of an earlier one is left.
    term: Term,
    /// Reads whose index is not known yet, by token.
    pub(super) reads: BTreeMap<u64, ReadWaiting>,
    /// Reads that wait until an index is applied; the number keeps those of one index apart.
    ripening: BTreeMap<(LogIndex, u64), ReadWaiting>,
    next_token: u64,
}

impl Waiting {
    pub(crate) fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    /// Whether one more read may wait, beside those that are being fetched.
    pub(crate) fn has_room_for_read(&self, fetched: usize) -> bool {
        self.reads.len() + self.ripening.len() + fetched < READS_MAX
    }

    pub(crate) fn read_index_known(&mut self, token: u64, index: LogIndex) {
        if let Some(read) = self.reads.remove(&token) {
            self.ripening.insert((index, token), read);
        }
    }

    /// A read may be answered once `index` is applied.
    pub(crate) fn ripens(&mut self, index: LogIndex, read: ReadWaiting) {
        let token = self.token();
        self.ripening.insert((index, token), read);
    }

    /// Reads that this replica will not learn an index for.
    pub(crate) fn reads_lost(
        &mut self,
        tokens: &[u64],
        refusal: ForwardRefusal,
    ) -> Vec<(Asker, Answer)> {
        let lost = tokens.iter().filter_map(|token| self.reads.remove(token));
        lost.map(|read| (read.asker, Err(refusal))).collect()
    }

    /// Takes the reads that what is applied suffices for.
    pub(crate) fn ripe(&mut self, applied: LogIndex) -> Vec<ReadWaiting> {
        let later = self.ripening.split_off(&(applied.next(), 0));
        std::mem::replace(&mut self.ripening, later).into_values().collect()
    }

    /// An entry was applied: its proposer is answered, and those whose entries it, or an earlier
    /// one of its term, took the place of: they will never be applied. Entries apply in order and
    /// terms never fall, so whatever was proposed at or below this index, or in an earlier term
    /// above it, is lost.
    pub(crate) fn applied(
        &mut self,
        position: LogPosition,
        answer: Answer,
    ) -> Vec<(Asker, Answer)> {
        let proposer = self.proposals.remove(&position);
        let mut told: Vec<_> = proposer.map(|asker| (asker, answer)).into_iter().collect();
        while let Some(first) = self.proposals.first_entry()
            && first.key().index <= position.index
        {
            told.push((first.remove(), Err(ForwardRefusal::Lost)));
        }
        // Proposals are made in the present term, so that only a later one leaves any behind.
        if position.term > self.term {
            self.term = position.term;
            let proposals = std::mem::take(&mut self.proposals).into_iter();
            let (left, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
                proposals.partition(|(place, _)| place.term >= position.term);
            self.proposals = left;
            told.extend(lost.into_values().map(|asker| (asker, Err(ForwardRefusal::Lost))));
        }
        told
    }

    /// A snapshot has brought entries up to this index without saying which they were: whether
    /// those proposed there are among them is not known.
    pub(crate) fn passed_over(&mut self, through: LogIndex) -> Vec<(Asker, Answer)> {
        let index = through.next();
        let term = Term::default();
        let later = self.proposals.split_off(&LogPosition { index, term });
        let passed = std::mem::replace(&mut self.proposals, later).into_values();
        passed.map(|asker| (asker, Err(ForwardRefusal::Unknown))).collect()
    }

    /// Everyone, to be told that the group is gone from here.
    pub(crate) fn dismiss(&mut self) -> Vec<(Asker, Answer)> {
        let Waiting { proposals, reads, ripening, .. } = std::mem::take(self);
        let reads = reads.into_values().chain(ripening.into_values());
        let reads = reads.map(|read| (read.asker, Err(ForwardRefusal::NotReplica)));
        // A proposal that was given a position may yet be committed by others.
        let proposals = proposals.into_values().map(|asker| (asker, Err(ForwardRefusal::Unknown)));
        proposals.chain(reads).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.ripening.len()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn read(asker: Asker) -> ReadWaiting {
        ReadWaiting { keyspace: KeyspaceId(1), sought: Sought::Key(Key::from("k")), asker }
    }

    #[test]
    fn there_is_room_for_reads_up_to_a_bound_and_again_once_some_are_taken() {
        let mut waiting = Waiting::default();
        for number in 0..READS_MAX as u64 - 1 {
            assert!(waiting.has_room_for_read(1), "{number}");
            let read = read(Asker::Peer(NodeId(1), RequestId(number)));
            match number % 2 {
                0 => waiting.ripens(LogIndex(number), read),
                _ => drop(waiting.reads.insert(number, read)),
            }
        }
        assert!(!waiting.has_room_for_read(1));
        assert_eq!(waiting.ripe(LogIndex(0)).len(), 1);
        assert!(waiting.has_room_for_read(1));
    }

    #[test]
    fn a_proposal_is_lost_to_another_entry_in_its_place_and_to_one_of_a_later_term() {
        let at = |index, term| LogPosition { index: LogIndex(index), term: Term(term) };
        let mut waiting = Waiting::default();
        for (number, place) in (0..).zip([at(2, 1), at(3, 1), at(5, 1), at(4, 2), at(5, 2)]) {
            waiting.proposals.insert(place, Asker::Peer(NodeId(1), RequestId(number)));
        }
        let mut told = |position| -> Vec<(u64, bool)> {
            let answers = waiting.applied(position, Ok(Told::Proposed(Bytes::new()))).into_iter();
            let told = answers.map(|(asker, answer)| match asker {
                Asker::Peer(_, RequestId(number)) => (number, answer.is_ok()),
                Asker::Own(_) => panic!("no task of this node has asked"),
            });
            told.collect()
        };
        assert_eq!(told(at(1, 1)), []);
        assert_eq!(told(at(2, 1)), [(0, true)]);
        assert_eq!(told(at(3, 2)), [(1, false), (2, false)]);
        assert_eq!(told(at(4, 2)), [(3, true)]);
        assert_eq!(told(at(5, 3)), [(4, false)]);
    }
}
