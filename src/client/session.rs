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
//! session, with a random ID, for each shard. If that session's window is full, the client opens
//! more sessions for the shard, up to [`MAX_SESSIONS_PER_SHARD`].
//!
//! Each session also has a start time, which lets a Raft group reject a retry after it has
//! forgotten the session. If a group does not accept the start time, it suggests another one. The
//! client then corrects its clock by the difference, so a wrong clock costs only one round trip.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_primitives::SESSION_WINDOW;
use coterie_proto::v1;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clock::{random_u64, wall_ms};
use crate::routing::ShardId;

/// Maximum number of sessions per shard. It allows 1,024 writes in flight to one shard, which is as
/// many as one pipeline stream carries.
const MAX_SESSIONS_PER_SHARD: usize = 16;

/// The ID of a session. It is random and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientId(u64);

/// Identifies one write in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionTag {
    pub(crate) client: ClientId,
    /// The start time of the session, in Unix milliseconds.
    pub(crate) started_ms: u64,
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
    started_ms: u64,
    next_sequence: u64,
    /// Sequence numbers of unfinished writes.
    in_flight: BTreeSet<u64>,
}

impl SequenceWindow {
    fn new(client: ClientId, started_ms: u64) -> SequenceWindow {
        SequenceWindow { client, started_ms, next_sequence: 1, in_flight: BTreeSet::new() }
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
        Some(SessionTag { client, started_ms: self.started_ms, sequence, acknowledged })
    }

    /// Marks a write as finished. Writes from another session are ignored.
    fn mark_finished(&mut self, sequence_id: SessionTag) {
        if sequence_id.client == self.client {
            self.in_flight.remove(&sequence_id.sequence);
        }
    }
}

/// The client's sessions for one shard. Tasks wait on `space_available` while all possible sessions
/// have the maximum number of unacknowledged writes.
#[derive(Debug, Default)]
struct ShardSessions {
    windows: Mutex<Vec<SequenceWindow>>,
    space_available: Notify,
}

impl ShardSessions {
    /// Applies `modify` to the windows, and wakes one task that is waiting for space in them.
    fn update_windows(&self, modify: impl FnOnce(&mut Vec<SequenceWindow>)) {
        modify(&mut self.windows.lock());
        self.space_available.notify_one();
    }

    /// Allocates a sequence number in the oldest session that has space, or in a new session that
    /// starts at `started_ms()`. Returns `None` if neither is possible.
    fn try_allocate_sequence_number(&self, started_ms: impl Fn() -> u64) -> Option<SessionTag> {
        let mut windows = self.windows.lock();
        let allocated = windows.iter_mut().find_map(SequenceWindow::try_allocate_sequence_number);
        if allocated.is_some() || windows.len() == MAX_SESSIONS_PER_SHARD {
            return allocated;
        }
        windows.push(SequenceWindow::new(ClientId(random_u64()), started_ms()));
        windows.last_mut()?.try_allocate_sequence_number()
    }

    /// Waits until there is space for another unacknowledged write, and allocates a sequence number
    /// for that write.
    async fn allocate_sequence_number(&self, started_ms: impl Fn() -> u64) -> SessionTag {
        if let Some(sequence_id) = self.try_allocate_sequence_number(&started_ms) {
            return sequence_id;
        }
        loop {
            self.space_available.notified().await;
            if let Some(sequence_id) = self.try_allocate_sequence_number(&started_ms) {
                // Each notification wakes only one task, but there may be space for more.
                self.space_available.notify_one();
                return sequence_id;
            }
        }
    }
}

/// A client's sessions, by shard.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// The correction that is added to the wall clock to get a start time. The addition wraps, so
    /// that the correction can be negative.
    clock_offset_ms: AtomicU64,
    sessions: Mutex<BTreeMap<ShardId, Arc<ShardSessions>>>,
}

impl Sessions {
    /// Allocates a sequence number for a write to `shard`. Waits while that shard has the maximum
    /// number of unacknowledged writes.
    pub(crate) async fn acquire_ticket(&self, shard: ShardId) -> SessionTicket {
        let session = Arc::clone(self.sessions.lock().entry(shard).or_default());
        let sequence_id = session.allocate_sequence_number(|| self.start_time_ms()).await;
        SessionTicket { session, sequence_id }
    }

    /// Abandons the session that issued `ticket`, so that later writes to the same shard start a
    /// new session with a new ID. `suggested_start_ms` is a start time that the shard accepts.
    ///
    /// The shard's other sessions are abandoned too. They are used less often, so they have
    /// probably expired as well, and a call that tried them one by one could run out of renewals.
    pub(crate) fn abandon(&self, ticket: SessionTicket, suggested_start_ms: Option<u64>) {
        if let Some(start_ms) = suggested_start_ms {
            self.clock_offset_ms.store(start_ms.wrapping_sub(wall_ms()), Ordering::Relaxed);
        }
        let started_ms = suggested_start_ms.unwrap_or_else(|| self.start_time_ms());
        ticket.session.update_windows(|windows| {
            // Another write may already have replaced the session.
            if windows.iter().any(|window| window.client == ticket.sequence_id.client) {
                *windows = vec![SequenceWindow::new(ClientId(random_u64()), started_ms)];
            }
        });
    }

    /// Returns the start time for a session that starts now. It is never 0, which means "unset".
    fn start_time_ms(&self) -> u64 {
        wall_ms().wrapping_add(self.clock_offset_ms.load(Ordering::Relaxed)).max(1)
    }
}

/// Holds the sequence number of an in-flight write. Dropping the ticket marks the write as
/// finished, so that the client can acknowledge its sequence number to the Raft group.
#[derive(Debug)]
pub(crate) struct SessionTicket {
    session: Arc<ShardSessions>,
    pub(crate) sequence_id: SessionTag,
}

impl SessionTicket {
    pub(crate) fn to_proto(&self) -> v1::Session {
        let SessionTag { client, started_ms, sequence, acknowledged } = self.sequence_id;
        let client = format!("{:016x}", client.0);
        v1::Session { client, started_ms, sequence, acknowledged_sequence: acknowledged }
    }
}

impl Drop for SessionTicket {
    fn drop(&mut self) {
        self.session.update_windows(|windows| {
            windows.iter_mut().for_each(|window| window.mark_finished(self.sequence_id));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use futures_util::FutureExt;

    use super::*;

    const SHARD: ShardId = ShardId { keyspace: 1, number: 7 };
    const A: ClientId = ClientId(1);

    fn acquire(sessions: &Sessions) -> SessionTicket {
        sessions.acquire_ticket(SHARD).now_or_never().expect("a session has space")
    }

    /// Returns the client ID, the sequence number and the highest acknowledged sequence number of a
    /// tag.
    fn session_tag_fields(sequence_id: Option<SessionTag>) -> Option<(u64, u64, u64)> {
        sequence_id.map(|sequence_id| {
            (sequence_id.client.0, sequence_id.sequence, sequence_id.acknowledged)
        })
    }

    #[test]
    fn sequence_numbers_stay_within_window() {
        let mut session = SequenceWindow::new(A, 10);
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
        let sessions = Sessions::default();
        let [first, second, third] = [(); 3].map(|()| acquire(&sessions));
        let old = first.sequence_id.client;
        sessions.abandon(first, Some(20));
        let renewed = [(); 3].map(|()| acquire(&sessions));
        sessions.abandon(second, Some(30));
        drop(third);
        let client = renewed[0].sequence_id.client;
        assert_ne!(client, old);
        let expected = SessionTag { client, started_ms: 20, sequence: 4, acknowledged: 0 };
        assert_eq!(acquire(&sessions).sequence_id, expected);
    }

    #[test]
    fn second_session_is_used_only_while_the_first_is_full() {
        let sessions = Sessions::default();
        let mut held: Vec<_> = (0..SESSION_WINDOW).map(|_| acquire(&sessions)).collect();
        let first = held[0].sequence_id.client;
        assert!(held.iter().all(|ticket| ticket.sequence_id.client == first));
        let overflow = acquire(&sessions).sequence_id;
        assert_ne!(overflow.client, first);
        assert_eq!(overflow.sequence, 1);
        held.remove(0);
        assert_eq!(acquire(&sessions).sequence_id.client, first);
    }

    #[test]
    fn writes_waiting_for_window_space_proceed_when_earlier_writes_finish() {
        let sessions = Sessions::default();
        let mut cx = Context::from_waker(Waker::noop());
        let max_writes = SESSION_WINDOW as usize * MAX_SESSIONS_PER_SHARD;
        let mut held: Vec<SessionTicket> = (0..max_writes).map(|_| acquire(&sessions)).collect();
        let mut waiting =
            [Box::pin(sessions.acquire_ticket(SHARD)), Box::pin(sessions.acquire_ticket(SHARD))];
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
