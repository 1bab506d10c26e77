//! Numbers writes to strong keyspaces, so that a partition's group tells a repeated one from a new
//! one (Ongaro 2014, section 6.3).
//!
//! A session would do for all keys. But no more than [`WINDOW`] numbers above the acknowledged ones
//! may be in use at once, so each partition has a session of its own, with an id drawn at random. A
//! write is acknowledged when its caller has its answer, or has given it up: the group then never
//! executes it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::client::clock::random;
use crate::protocol::group::command::{SessionStamp, WINDOW};
use crate::types::{ClientId, PartitionId};

#[derive(Clone, Debug, PartialEq, Eq)]
struct Numbers {
    client: ClientId,
    next: u64,
    /// Numbers of writes that have not ended.
    in_flight: BTreeSet<u64>,
}

impl Numbers {
    fn new(client: ClientId) -> Numbers {
        Numbers { client, next: 1, in_flight: BTreeSet::new() }
    }

    fn acknowledged(&self) -> u64 {
        self.in_flight.first().unwrap_or(&self.next) - 1
    }

    fn has_room(&self) -> bool {
        self.next <= self.acknowledged() + WINDOW
    }

    fn take(&mut self) -> Option<SessionStamp> {
        let sequence = self.has_room().then_some(self.next)?;
        self.next += 1;
        self.in_flight.insert(sequence);
        let client = self.client;
        let acknowledged = self.acknowledged();
        Some(SessionStamp { client, sequence, acknowledged, opens: true, request: None })
    }

    /// Ends a write; what belongs to a former session is nothing to this one.
    fn end(&mut self, stamp: SessionStamp) {
        if stamp.client == self.client {
            self.in_flight.remove(&stamp.sequence);
        }
    }

    /// Takes up a new session, unless that was done since.
    fn renew(&mut self, old: ClientId, new: ClientId) {
        if self.client == old {
            *self = Numbers::new(new);
        }
    }
}

/// A partition's session, and who waits for room in it.
#[derive(Debug)]
struct Lane {
    numbers: Mutex<Numbers>,
    room: Notify,
}

impl Lane {
    fn new() -> Lane {
        Lane { numbers: Mutex::new(Numbers::new(ClientId(random()))), room: Notify::new() }
    }

    fn change(&self, change: impl FnOnce(&mut Numbers)) {
        change(&mut self.numbers.lock());
        self.room.notify_one();
    }

    /// Waits until there is room.
    async fn take(&self) -> SessionStamp {
        loop {
            let room = self.room.notified();
            let (taken, more) = {
                let mut numbers = self.numbers.lock();
                (numbers.take(), numbers.has_room())
            };
            if more {
                // Passed on from one who waits to the next, while there is room.
                self.room.notify_one();
            }
            match taken {
                Some(stamp) => return stamp,
                None => room.await,
            }
        }
    }
}

/// The sessions of a client: at most one for each partition.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    lanes: Mutex<BTreeMap<PartitionId, Arc<Lane>>>,
}

impl Sessions {
    /// A number for a write to this partition, once there is room for it.
    pub(crate) async fn enter(&self, partition: PartitionId) -> Ticket {
        let lane = self.lanes.lock().entry(partition).or_insert_with(|| Lane::new().into()).clone();
        let stamp = lane.take().await;
        Ticket { lane, stamp }
    }
}

/// A write's place in its session, given back when dropped.
#[derive(Debug)]
pub(crate) struct Ticket {
    lane: Arc<Lane>,
    pub(crate) stamp: SessionStamp,
}

impl Ticket {
    /// The session is of no use any more; later writes get another.
    pub(crate) fn end_session(self) {
        self.lane.change(|numbers| numbers.renew(self.stamp.client, ClientId(random())));
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.lane.change(|numbers| numbers.end(self.stamp));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);

    fn numbers(stamp: Option<SessionStamp>) -> Option<(u64, u64, u64)> {
        stamp.map(|stamp| (stamp.client.0, stamp.sequence, stamp.acknowledged))
    }

    #[test]
    fn no_number_is_further_above_the_acknowledged_ones_than_the_window() {
        let mut session = Numbers::new(A);
        let taken: Vec<SessionStamp> = std::iter::from_fn(|| session.take()).collect();
        assert_eq!(taken.len() as u64, WINDOW);
        session.end(taken[1]);
        assert_eq!(session.take(), None, "the oldest has not ended");
        session.end(taken[0]);
        assert_eq!(numbers(session.take()), Some((1, WINDOW + 1, 2)));
        assert_eq!(numbers(session.take()), Some((1, WINDOW + 2, 2)));
        assert_eq!(session.take(), None);
    }

    #[test]
    fn a_session_is_renewed_once_and_ignores_what_belongs_to_the_former() {
        let mut session = Numbers::new(A);
        let old = session.take().unwrap();
        session.renew(A, B);
        session.renew(A, ClientId(3));
        session.end(old);
        assert_eq!(session, Numbers::new(B));
    }

    #[test]
    fn who_waits_is_let_in_when_a_write_ends() {
        let sessions = Sessions::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut enter = || match pin!(sessions.enter(PartitionId(7))).poll(&mut cx) {
            Poll::Ready(ticket) => ticket,
            Poll::Pending => panic!("there is room"),
        };
        let mut held: Vec<Ticket> = (0..WINDOW).map(|_| enter()).collect();
        let mut waiting =
            [Box::pin(sessions.enter(PartitionId(7))), Box::pin(sessions.enter(PartitionId(7)))];
        assert!(waiting.iter_mut().all(|waiting| waiting.as_mut().poll(&mut cx).is_pending()));
        held.drain(..2);
        let tickets: Vec<Ticket> = waiting
            .iter_mut()
            .filter_map(|waiting| match waiting.as_mut().poll(&mut cx) {
                Poll::Ready(ticket) => Some(ticket),
                Poll::Pending => None,
            })
            .collect();
        let sequences: Vec<u64> = tickets.iter().map(|ticket| ticket.stamp.sequence).collect();
        assert_eq!(sequences, [WINDOW + 1, WINDOW + 2]);
    }
}
