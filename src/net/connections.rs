//! Connection tracking, limits and eviction for the client and peer ports.
//!
//! * A connection is closed if it sends nothing for 10 seconds after connecting, has no request for
//!   5 minutes, or leaves a response unread for 30 to 60 seconds.
//! * At the connection limit, the oldest idle connections are evicted, starting with those that
//!   never sent a request.
//! * If no connection is idle, a few spare connections are accepted above the limit. They serve
//!   only operator requests and health checks: for any other request, the handler first checks
//!   [`ConnectionState::is_within_connection_limit`].
//! * While the node is draining, a connection that has had a request is closed as soon as it is
//!   idle.
//!
//! Timeouts are measured with a counter that the accept loop increments once per second, so that
//! requests never have to read the system clock.

pub mod port;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::budget::{ByteBudget, ByteReservation};
use crate::tls::peer_certificate::PeerCertificate;

/// How long a connection may be idle, in seconds.
const MAX_IDLE_SECONDS: u64 = 300;
/// How long a client may leave a response unread, in seconds. The check runs only once per period
/// of this length, so the connection is closed after between one and two such periods.
const MAX_UNREAD_SECONDS: u64 = 30;
/// Determines how many extra idle connections are evicted when a port reaches its connection limit:
/// `limit / EVICTION_BATCH_DIVISOR`. Each eviction scans all connections, so evicting in batches
/// avoids one scan per new connection during a flood.
const EVICTION_BATCH_DIVISOR: usize = 64;

/// Tracks the open connections of one listening port, and enforces its connection limit and
/// timeouts.
#[derive(Debug)]
pub struct PortConnections {
    /// The maximum number of connections on this port, not counting the spare ones for operators
    /// and health checks.
    pub max: usize,
    /// The limit on the memory used by partially received requests and by responses that clients
    /// have not read yet.
    pub pending: Arc<ByteBudget>,
    /// The port's open connections, by sequence number. A connection is removed as soon as it is
    /// evicted, even if its socket has not closed yet.
    open: Mutex<ConnectionMap>,
    /// The number of connections accepted so far, which is also the next sequence number.
    accepted: AtomicU64,
    /// The number of connections that this node has closed because of eviction, a timeout or
    /// draining.
    closed: AtomicU64,
    /// Seconds since the port was opened.
    seconds: AtomicU64,
    /// Whether the node is draining. If it is, connections are closed once they are idle, so that
    /// clients move to other nodes.
    pub draining: AtomicBool,
}

/// The open connections of a port, by sequence number.
type ConnectionMap = BTreeMap<u64, Arc<ConnectionState>>;

/// The state of one connection, shared between its task and the accept loop.
#[derive(Debug)]
pub struct ConnectionState {
    /// The connection's sequence number on its port.
    pub number: u64,
    connections: Arc<PortConnections>,
    /// Whether the connection is within the port's connection limit, as opposed to being a spare
    /// connection above it.
    admitted: AtomicBool,
    /// Whether the connection has ever had a request.
    had_request: AtomicBool,
    /// The number of requests in flight on this connection.
    requests: AtomicUsize,
    /// When a request last started or finished on this connection, in seconds since the port was
    /// opened.
    last_active: AtomicU64,
    /// The number of response chunks that have not been written to the socket yet. Time is divided
    /// into periods of `MAX_UNREAD_SECONDS`: index 0 counts the chunks produced in even periods,
    /// and index 1 those produced in odd periods.
    unread: [AtomicUsize; 2],
    close_requested: Notify,
    is_closing: AtomicBool,
    peer: OnceLock<RemoteIdentity>,
}

/// The address and certificate of the remote end of a connection.
pub type RemoteIdentity = (Option<SocketAddr>, PeerCertificate);

impl PortConnections {
    /// Creates the connection tracker for a port, with no open connections.
    ///
    /// `max` limits the number of connections, not counting the spare ones for operators and health
    /// checks. `pending` limits the memory for partially received requests and unread responses.
    pub fn new(max: usize, pending: Arc<ByteBudget>) -> Arc<PortConnections> {
        Arc::new(PortConnections {
            max,
            pending,
            open: Mutex::default(),
            accepted: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            seconds: AtomicU64::new(0),
            draining: AtomicBool::new(false),
        })
    }

    /// Returns the number of open connections and the number of idle ones.
    pub fn open_and_idle_counts(&self) -> (usize, usize) {
        let open = self.open.lock();
        (open.len(), open.values().filter(|state| state.is_idle()).count())
    }

    /// Returns the number of connections that this node has closed because of eviction, a timeout
    /// or draining.
    pub fn closed_connection_count(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }

    /// Registers a new connection, evicting idle ones if the port is at its limit.
    fn register(self: &Arc<Self>) -> ConnectionGuard {
        let mut open = self.open.lock();
        if open.len() >= self.max {
            let excess = open.len() - self.max;
            self.evict_idle(&mut open, excess + 1 + self.max / EVICTION_BATCH_DIVISOR);
        }
        let admitted = open.len() < self.max;
        let number = self.accepted.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnectionState {
            number,
            connections: Arc::clone(self),
            admitted: AtomicBool::new(admitted),
            had_request: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
            last_active: AtomicU64::new(self.seconds.load(Ordering::Relaxed)),
            unread: Default::default(),
            close_requested: Notify::new(),
            is_closing: AtomicBool::new(false),
            peer: OnceLock::new(),
        });
        open.insert(number, Arc::clone(&state));
        ConnectionGuard(state)
    }

    /// Closes up to `count` of the oldest idle connections, starting with those that never sent a
    /// request.
    fn evict_idle(&self, open: &mut ConnectionMap, count: usize) {
        let age = |state: &Arc<ConnectionState>| {
            let had_request = state.had_request.load(Ordering::Relaxed);
            (had_request, state.last_active.load(Ordering::Relaxed), state.number)
        };
        let mut idle: Vec<_> = open.values().filter(|state| state.is_idle()).map(age).collect();
        if count < idle.len() {
            idle.select_nth_unstable(count);
        }
        let oldest = idle.iter().take(count);
        oldest.filter_map(|(.., number)| open.remove(number)).for_each(|state| state.close());
    }

    /// Advances the port's count of elapsed seconds by one, and closes the connections that have
    /// timed out.
    fn tick(&self) {
        let mut open = self.open.lock();
        let now = self.seconds.load(Ordering::Relaxed) + 1;
        let period_starts = now.is_multiple_of(MAX_UNREAD_SECONDS);
        let draining = self.draining.load(Ordering::Relaxed);
        open.retain(|_, state| {
            let idle_since = state.last_active.load(Ordering::Relaxed);
            // While the node is draining, close an idle connection only if it has already had a
            // request. A new connection stays open, because its first request must get a response.
            let is_expired = now.saturating_sub(idle_since) >= MAX_IDLE_SECONDS
                || (draining && state.had_request.load(Ordering::Relaxed));
            let idle = state.is_idle() && is_expired;
            // Detect clients that do not read their responses. Time is divided into periods of
            // `MAX_UNREAD_SECONDS`, which use two counters in turn. A response chunk increments
            // the current counter when it is queued, and decrements the same counter when the
            // client reads it. If a counter is not zero when its next period starts, a chunk has
            // been unread for at least one full period.
            let unread = state.unread[unread_counter_index(now)].load(Ordering::Relaxed) > 0;
            let should_close = idle || (period_starts && unread);
            if should_close {
                state.close();
            }
            !should_close
        });
        let excess = open.len().saturating_sub(self.max);
        if excess > 0 {
            self.evict_idle(&mut open, excess);
        }
        self.seconds.store(now, Ordering::Relaxed);
    }
}

/// Returns which of the two counters in [`ConnectionState::unread`] counts the response chunks
/// produced at `second`. The counters alternate every [`MAX_UNREAD_SECONDS`].
fn unread_counter_index(second: u64) -> usize {
    usize::from(!(second / MAX_UNREAD_SECONDS).is_multiple_of(2))
}

impl ConnectionState {
    /// Returns whether this connection is within the port's connection limit. A connection that was
    /// accepted above the limit serves only operator requests and health checks. It counts as
    /// within the limit once enough other connections have closed.
    pub fn is_within_connection_limit(&self) -> bool {
        if !self.admitted.load(Ordering::Relaxed) {
            let has_capacity = self.connections.open.lock().len() <= self.connections.max;
            self.admitted.store(has_capacity, Ordering::Relaxed);
        }
        self.admitted.load(Ordering::Relaxed)
    }

    /// Returns the remote address and certificate, if known.
    pub fn remote_identity(&self) -> RemoteIdentity {
        self.peer.get().cloned().unwrap_or_default()
    }

    /// Returns whether the connection has been asked to close.
    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Returns whether the connection has no requests in flight and no unread response chunks.
    fn is_idle(&self) -> bool {
        let counts = [&self.requests, &self.unread[0], &self.unread[1]];
        counts.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }

    /// Asks the connection's task to close the connection. Does not wait for it to close.
    fn close(&self) {
        self.connections.closed.fetch_add(1, Ordering::Relaxed);
        self.is_closing.store(true, Ordering::Relaxed);
        self.close_requested.notify_one();
    }

    fn record_activity(&self) {
        self.last_active.store(self.connections.seconds.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// A guard that unregisters a connection on drop.
struct ConnectionGuard(Arc<ConnectionState>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.connections.open.lock().remove(&self.0.number);
    }
}

/// A guard for an in-flight request. The connection is not idle while it exists.
#[derive(Debug)]
pub struct RequestGuard(Arc<ConnectionState>);

impl RequestGuard {
    /// Records the start of a request on `connection`. The request counts as in flight until the
    /// guard is dropped.
    pub fn new(connection: &Arc<ConnectionState>) -> RequestGuard {
        connection.had_request.store(true, Ordering::Relaxed);
        connection.requests.fetch_add(1, Ordering::Relaxed);
        connection.record_activity();
        RequestGuard(Arc::clone(connection))
    }

    /// Wraps a chunk of a response body to track it. The chunk is charged to `budget` and counts as
    /// unread on this connection until hyper has written or dropped it.
    pub fn track_response_chunk(&self, chunk: Bytes, budget: &Arc<ByteBudget>) -> Bytes {
        let connection = Arc::clone(&self.0);
        let period = unread_counter_index(connection.connections.seconds.load(Ordering::Relaxed));
        connection.unread[period].fetch_add(1, Ordering::Relaxed);
        let mut reservation = budget.new_reservation();
        reservation.force_grow(chunk.len());
        Bytes::from_owner(UnreadResponseChunk {
            chunk,
            connection,
            period,
            _reservation: reservation,
        })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.record_activity();
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A chunk of a response body that has not been written to the socket yet. It counts against the
/// memory budget and keeps its connection from being idle.
struct UnreadResponseChunk {
    chunk: Bytes,
    connection: Arc<ConnectionState>,
    /// The index of the counter in `connection.unread` that this chunk incremented.
    period: usize,
    _reservation: ByteReservation,
}

impl AsRef<[u8]> for UnreadResponseChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for UnreadResponseChunk {
    fn drop(&mut self) {
        self.connection.unread[self.period].fetch_sub(1, Ordering::Relaxed);
    }
}
