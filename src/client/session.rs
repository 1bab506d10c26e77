//! Assigns a sequence number to each write to a strong keyspace, so that a Raft group can
//! deduplicate retries (Ongaro 2014, section 6.3).
//!
//! The client acknowledges a sequence number once that write and all earlier writes in the session
//! have finished. A write is finished when its caller has received the result or canceled the call.
//! If a request arrives with a sequence number that has already been acknowledged, the Raft group
//! does not apply it.
//!
//! A session can have at most [`SESSION_WINDOW`] unacknowledged sequence numbers. A single session
//! would be correct, but would limit the client's concurrency, so the client uses a separate
//! session, with a random ID, for each partition.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use coterie_primitives::SESSION_WINDOW;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clock::random_u64;
use crate::routing::PartitionId;

/// The ID of a session. It is random and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientId(u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies one write in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionTag {
    pub(crate) client: ClientId,
    /// The write's sequence number, starting at 1.
    pub(crate) sequence: u64,
    /// The highest sequence number whose response the client no longer needs.
    pub(crate) acknowledged: u64,
}

/// The sequence numbers of one client session. At most [`SESSION_WINDOW`] of them can be
/// unacknowledged at a time, which makes them a sliding window.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SequenceWindow {
    /// The ID of the session.
    client: ClientId,
    next_sequence: u64,
    /// Sequence numbers of unfinished writes.
    in_flight: BTreeSet<u64>,
}

impl SequenceWindow {
    fn new(client: ClientId) -> SequenceWindow {
        SequenceWindow { client, next_sequence: 1, in_flight: BTreeSet::new() }
    }

    /// Returns the highest sequence number such that its write and all earlier writes have
    /// finished.
    fn highest_acknowledged(&self) -> u64 {
        self.in_flight.first().unwrap_or(&self.next_sequence) - 1
    }

    fn has_space(&self) -> bool {
        self.next_sequence <= self.highest_acknowledged() + SESSION_WINDOW
    }

    /// Allocates the next sequence number, or returns `None` if the window is full.
    fn try_allocate_sequence_number(&mut self) -> Option<SessionTag> {
        let sequence = self.has_space().then_some(self.next_sequence)?;
        self.next_sequence += 1;
        self.in_flight.insert(sequence);
        let client = self.client;
        let acknowledged = self.highest_acknowledged();
        Some(SessionTag { client, sequence, acknowledged })
    }

    /// Marks a write as finished. Writes from a previous session are ignored.
    fn mark_finished(&mut self, sequence_id: SessionTag) {
        if sequence_id.client == self.client {
            self.in_flight.remove(&sequence_id.sequence);
        }
    }

    /// Replaces the window with an empty one for the session `new`. Does nothing if the current
    /// session is no longer `old`, because another write has already replaced that session.
    fn replace_session(&mut self, old: ClientId, new: ClientId) {
        if self.client == old {
            *self = SequenceWindow::new(new);
        }
    }
}

/// The client's session for one partition. Tasks wait on `space_available` while the session has
/// the maximum number of unacknowledged writes.
#[derive(Debug)]
struct PartitionSession {
    window: Mutex<SequenceWindow>,
    space_available: Notify,
}

impl PartitionSession {
    fn new() -> PartitionSession {
        PartitionSession {
            window: Mutex::new(SequenceWindow::new(ClientId(random_u64()))),
            space_available: Notify::new(),
        }
    }

    /// Applies `modify` to the window, and wakes one task that is waiting for space in it.
    fn update_window(&self, modify: impl FnOnce(&mut SequenceWindow)) {
        modify(&mut self.window.lock());
        self.space_available.notify_one();
    }

    /// Waits until the session's window has space for another unacknowledged write, and allocates a
    /// sequence number for that write.
    async fn allocate_sequence_number(&self) -> SessionTag {
        loop {
            let space_available = self.space_available.notified();
            let (allocated, has_more) = {
                let mut window = self.window.lock();
                (window.try_allocate_sequence_number(), window.has_space())
            };
            if has_more {
                // Each notification wakes only one task. The window still has space, so wake the
                // next task that is waiting for a sequence number.
                self.space_available.notify_one();
            }
            match allocated {
                Some(sequence_id) => return sequence_id,
                None => space_available.await,
            }
        }
    }
}

/// A client's sessions, at most one per partition.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    sessions: Mutex<BTreeMap<PartitionId, Arc<PartitionSession>>>,
}

impl Sessions {
    /// Allocates a sequence number for a write to `partition`. Waits while that partition's session
    /// has the maximum number of unacknowledged writes.
    pub(crate) async fn acquire_ticket(&self, partition: PartitionId) -> SessionTicket {
        let session = self
            .sessions
            .lock()
            .entry(partition)
            .or_insert_with(|| PartitionSession::new().into())
            .clone();
        let sequence_id = session.allocate_sequence_number().await;
        SessionTicket { session, sequence_id }
    }
}

/// Holds the sequence number of an in-flight write. Dropping the ticket marks the write as
/// finished, so that the client can acknowledge its sequence number to the Raft group.
#[derive(Debug)]
pub(crate) struct SessionTicket {
    session: Arc<PartitionSession>,
    pub(crate) sequence_id: SessionTag,
}

impl SessionTicket {
    /// Abandons the session that issued this ticket, so that later writes to the same partition
    /// start a new session with a new ID.
    pub(crate) fn abandon_session(self) {
        self.session.update_window(|window| {
            window.replace_session(self.sequence_id.client, ClientId(random_u64()))
        });
    }
}

impl Drop for SessionTicket {
    fn drop(&mut self) {
        self.session.update_window(|window| window.mark_finished(self.sequence_id));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);

    /// Returns the client ID, the sequence number and the highest acknowledged sequence number of a
    /// tag.
    fn session_tag_fields(sequence_id: Option<SessionTag>) -> Option<(u64, u64, u64)> {
        sequence_id.map(|sequence_id| {
            (sequence_id.client.0, sequence_id.sequence, sequence_id.acknowledged)
        })
    }

    #[test]
    fn sequence_numbers_stay_within_window() {
        let mut session = SequenceWindow::new(A);
        let allocated: Vec<SessionTag> =
            std::iter::from_fn(|| session.try_allocate_sequence_number()).collect();
        assert_eq!(allocated.len() as u64, SESSION_WINDOW);
        session.mark_finished(allocated[1]);
        assert_eq!(
            session.try_allocate_sequence_number(),
            None,
            "the oldest write is still in flight"
        );
        session.mark_finished(allocated[0]);
        assert_eq!(
            session_tag_fields(session.try_allocate_sequence_number()),
            Some((1, SESSION_WINDOW + 1, 2))
        );
        assert_eq!(
            session_tag_fields(session.try_allocate_sequence_number()),
            Some((1, SESSION_WINDOW + 2, 2))
        );
        assert_eq!(session.try_allocate_sequence_number(), None);
    }

    #[test]
    fn session_is_renewed_once_and_ignores_writes_from_old_session() {
        let mut session = SequenceWindow::new(A);
        let old = session.try_allocate_sequence_number().unwrap();
        session.replace_session(A, B);
        session.replace_session(A, ClientId(3));
        session.mark_finished(old);
        assert_eq!(session, SequenceWindow::new(B));
    }

    #[test]
    fn writes_waiting_for_window_space_proceed_when_earlier_writes_finish() {
        let sessions = Sessions::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut acquire = || match pin!(sessions.acquire_ticket(PartitionId(7))).poll(&mut cx) {
            Poll::Ready(ticket) => ticket,
            Poll::Pending => panic!("the window has space"),
        };
        let mut held: Vec<SessionTicket> = (0..SESSION_WINDOW).map(|_| acquire()).collect();
        let mut waiting = [
            Box::pin(sessions.acquire_ticket(PartitionId(7))),
            Box::pin(sessions.acquire_ticket(PartitionId(7))),
        ];
        assert!(waiting.iter_mut().all(|waiting| waiting.as_mut().poll(&mut cx).is_pending()));
        held.drain(..2);
        let tickets: Vec<SessionTicket> = waiting
            .iter_mut()
            .filter_map(|waiting| match waiting.as_mut().poll(&mut cx) {
                Poll::Ready(ticket) => Some(ticket),
                Poll::Pending => None,
            })
            .collect();
        let sequences: Vec<u64> =
            tickets.iter().map(|ticket| ticket.sequence_id.sequence).collect();
        assert_eq!(sequences, [SESSION_WINDOW + 1, SESSION_WINDOW + 2]);
    }
}
