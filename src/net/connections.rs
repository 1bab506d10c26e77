//! Connection tracking, limits and eviction for the client and peer ports.
//!
//! * A connection is closed if it has no request for 5 minutes. Redis connections have no idle
//!   timeout. Neither do *silent* connections, which have sent nothing or only a TLS handshake,
//!   because they may belong to Redis clients.
//! * A client may read its responses at any pace, unless others need its memory, slot or
//!   connection. It is then closed if it leaves a response unread for 30 to 60 seconds. Flow control
//!   hides the progress of a slow reader for any length of time, so it looks like a stalled one.
//! * At the connection limit, unauthenticated connections are evicted first, even if they are busy.
//!   The oldest idle connections are evicted next.
//! * If a user exceeds its share of the connection limit, that user's idle connections are evicted
//!   instead of those of other users. Its busy connections are closed only to admit another user.
//! * If no connection can be evicted, a few spare connections are accepted above the limit. They serve
//!   only operator requests and health checks: for any other request, the handler first checks
//!   [`ConnectionState::is_within_connection_limit`].
//! * Before the node rejects clients, it can ask them to reconnect. See
//!   [`PortConnections::request_reconnects`].
//! * While the node is draining, a connection that has had a request is closed as soon as it is
//!   idle. A Redis connection must be idle for a second, because a pipeline may still be arriving.
//! * When open HTTP requests approach their memory limit, new requests are rejected on connections
//!   that exceed their fair share. At the limit, the port aborts the connection that uses the most
//!   memory, among those of the user with the highest usage.
//!
//! # Unauthenticated clients
//!
//! A connection is unauthenticated until its handler calls [`ConnectionState::mark_authenticated`].
//! The unauthenticated clients of a port share one budget, whatever their protocol or route:
//!
//! * **Time.** A connection is closed if it has not authenticated within 30 seconds of ending its
//!   silence.
//! * **Streams.** A connection is closed if it has not authenticated within 4,096 HTTP/2 streams.
//! * **Connections.** At most 128 connections stay unauthenticated for more than a few seconds after
//!   their first byte. A connection that has sent no byte has no buffers, and is not counted.
//! * **Memory.** Their input, requests and unread responses may use 8 MiB in total.
//!
//! When the budget is exhausted, the port evicts connections instead of rejecting new requests.
//! Otherwise an attacker who holds the budget would lock out health checks and logins.
//!
//! Timeouts are measured with a counter that the accept loop increments once per second, so that
//! requests never have to read the system clock.
//!
//! # Edge cases
//!
//! A client that leaves a response unread is closed only while the node is *under pressure*: it is
//! draining, is at its limit of connections or watches, or uses half of its memory for responses. A
//! client may pause for a minute within a request, but under pressure it must send the whole
//! request in that time.

mod heartbeat;
mod linger;
pub mod port;
mod protocol;
pub mod stream;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use coterie_core::load::shares::{Shares, UserId};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::budget::ByteBudget;
use crate::tls::peer_certificate::PeerCertificate;

/// How long a connection may be idle, in seconds.
const MAX_IDLE_SECONDS: u64 = 300;
/// How long a Redis connection may be idle while the node is draining, in one-second ticks. Two
/// ticks guarantee at least one full second.
const REDIS_DRAIN_IDLE_SECONDS: u64 = 2;
/// How long an HTTP connection may be idle once its client should reconnect, in seconds. Closing
/// an HTTP/1 connection can race with its next request, so a busy client gets time to send one.
const RECONNECT_IDLE_SECONDS: u64 = 4;
/// How long a client may leave a response unread while resources are scarce, in seconds. The check
/// runs only once per period of this length,
/// so the connection is closed after between one and two such periods.
const MAX_UNREAD_SECONDS: u64 = 30;
/// Determines how many extra idle connections are evicted when a port reaches its connection limit:
/// `limit / EVICTION_BATCH_DIVISOR`. Each eviction scans all connections, so evicting in batches
/// avoids one scan per new connection during a flood.
const EVICTION_BATCH_DIVISOR: usize = 64;
/// How long a connection may stay unauthenticated, in seconds. This leaves time for a TLS handshake
/// and a login or an enrollment on an overloaded node.
const MAX_UNAUTHENTICATED_SECONDS: u64 = 30;
/// Maximum number of HTTP/2 streams that a connection may open before it authenticates.
///
/// This ends a rapid reset flood (CVE-2023-44487). The HTTP/2 library counts only the streams that
/// are reset before they are accepted, and an unauthenticated connection reads too little at a time
/// to reach that limit. All streams count here, because hyper does not report which were reset.
const MAX_UNAUTHENTICATED_STREAMS: usize = 4096;
/// Maximum number of unauthenticated connections per port, not counting new ones.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 128;
/// How long a connection counts as new, in seconds. New connections may use any free capacity of
/// the port, so that a large connection pool can connect all at once.
const NEW_CONNECTION_SECONDS: u64 = 3;
/// Maximum memory per port for the input, requests and responses of unauthenticated clients.
const MAX_UNAUTHENTICATED_BYTES: usize = 8 << 20;
/// A connection's fair share of [`MAX_UNAUTHENTICATED_BYTES`]. It is enough for a health check or a
/// login. Connections that use more are evicted before any others.
const FAIR_SHARE_BYTES: usize = MAX_UNAUTHENTICATED_BYTES / MAX_UNAUTHENTICATED_CONNECTIONS;
/// The fair share of an authenticated connection, for its requests to public endpoints. It is
/// larger, so that a flood does not evict a proxy that has several such requests in flight.
const AUTHENTICATED_FAIR_SHARE_BYTES: usize = 16 * FAIR_SHARE_BYTES;
/// Maximum number of evicted unauthenticated connections that may finish their requests. Others
/// are closed at once, so that they cannot occupy all spare connections.
const MAX_GRACEFUL_EVICTIONS: usize = 16;
/// The memory limit for a port's open HTTP requests, as a multiple of the port's budget for bodies.
const REQUEST_MEMORY_FACTOR: usize = 3;
/// The minimum memory limit for a port's open HTTP requests. It is enough for about 3,000 requests
/// and 5,000 unread rejections.
const MIN_REQUEST_MEMORY_BYTES: usize = 48 << 20;
/// The memory that a connection's open requests may use before new requests can be rejected. It is
/// enough for about 90 requests.
const REQUEST_FAIR_SHARE_BYTES: usize = 1 << 20;

/// Tracks the open connections of one listening port, and enforces its connection limit and
/// timeouts.
#[derive(Debug)]
pub struct PortConnections {
    limit: AtomicUsize,
    /// The limit on the memory used by partially received requests and by responses that clients
    /// have not read yet. Unauthenticated clients have a separate limit.
    pub pending: Arc<ByteBudget>,
    /// The port's open connections, by sequence number. A connection is removed as soon as it is
    /// evicted, even if its socket has not closed yet.
    open: Mutex<ConnectionMap>,
    /// The number of connections accepted so far, which is also the next sequence number.
    accepted: AtomicU64,
    /// The clients of connections with a lower sequence number should reconnect.
    reconnect_below: AtomicU64,
    /// The number of connections that this node has closed because of eviction, a timeout or
    /// draining.
    closed: AtomicU64,
    /// The sum of [`ConnectionState::unauthenticated_bytes`] over all connections, including
    /// evicted ones that have not released their memory yet.
    unauthenticated_bytes: AtomicUsize,
    /// The sum of [`ConnectionState::request_bytes`] over all connections.
    request_bytes: AtomicUsize,
    /// One permit for each evicted unauthenticated connection that is finishing its requests.
    graceful_evictions: Semaphore,
    /// Seconds since the port was opened.
    seconds: AtomicU64,
    /// Whether the node is draining. If it is, connections are closed once they are idle, so that
    /// clients move to other nodes.
    pub draining: AtomicBool,
    /// Whether the node is about to leave the cluster, or has left it. Redis connections are then
    /// closed as in a drain, because their clients cannot be asked to reconnect.
    pub leaving: AtomicBool,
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
    /// When the first byte arrived, in seconds since the port was opened, or `u64::MAX` if none
    /// has. It is set again by the first byte after a TLS handshake.
    started_at: AtomicU64,
    /// Whether the client has sent nothing, or nothing but a complete TLS handshake.
    is_silent: AtomicBool,
    is_authenticated: AtomicBool,
    /// The [`UserId`] whose share of the connection limit this connection uses.
    user: AtomicU64,
    /// The memory that this connection uses of the budget for unauthenticated clients.
    unauthenticated_bytes: AtomicUsize,
    /// The part of `unauthenticated_bytes` that estimates what the protocol library has buffered.
    /// See [`ConnectionState::charge_buffers`].
    buffered_bytes: AtomicUsize,
    /// The number of HTTP/2 streams that the client has opened before it authenticated.
    unauthenticated_streams: AtomicUsize,
    /// The memory of the connection's open HTTP requests, excluding their bodies.
    request_bytes: AtomicUsize,
    /// The number of bytes that the connection's task has read since it last yielded.
    unyielded_bytes: AtomicUsize,
    /// Whether the connection has ever had a request.
    had_request: AtomicBool,
    /// Whether the client uses the Redis protocol. Redis connection pools and subscribers stay idle
    /// for hours, and few Redis clients reconnect transparently.
    is_redis: AtomicBool,
    is_http2: AtomicBool,
    /// Whether the current HTTP/1 request has a body that its handler has not read to the end.
    pub(crate) has_unread_body: AtomicBool,
    /// Whether input has arrived since the last response to a complete HTTP request. If so, the
    /// client may still be sending.
    pub(crate) has_unanswered_input: AtomicBool,
    /// Makes an HTTP/2 connection send `GOAWAY`. Its open streams continue without a time limit.
    goaway_requested: Notify,
    /// The number of requests in flight on this connection.
    requests: AtomicUsize,
    /// When a request last started or finished on this connection, in seconds since the port was
    /// opened.
    last_active: AtomicU64,
    /// The size of the response chunks that have not been written to the socket yet. Time is divided
    /// into periods of `MAX_UNREAD_SECONDS`: index 0 counts the chunks produced in even periods,
    /// and index 1 those produced in odd periods.
    unread: [AtomicUsize; 2],
    /// The budget of the latest streaming response that does not count against the port's budget.
    stream_budget: Mutex<Option<Arc<ByteBudget>>>,
    /// The slot of the latest streaming response whose number is limited.
    stream_slot: Mutex<Option<Weak<dyn StreamSlot>>>,
    /// Whether the connection has had responses whose budget the port does not know.
    has_uncharged_responses: AtomicBool,
    close_requested: Notify,
    is_closing: AtomicBool,
    /// Whether the connection must close without finishing its requests.
    is_aborted: AtomicBool,
    peer: OnceLock<RemoteIdentity>,
}

/// One of a limited number of slots, which a streaming response holds.
pub trait StreamSlot: Send + Sync {
    /// Returns whether the limit rejects further streams of the same user.
    fn is_scarce(&self) -> bool;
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
            limit: AtomicUsize::new(max),
            pending,
            open: Mutex::default(),
            accepted: AtomicU64::new(0),
            reconnect_below: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            unauthenticated_bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            graceful_evictions: Semaphore::new(MAX_GRACEFUL_EVICTIONS),
            seconds: AtomicU64::new(0),
            draining: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
        })
    }

    /// Returns the maximum number of connections on this port, not counting the spare ones for
    /// operators and health checks.
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Changes the connection limit. Within a second, idle and unauthenticated connections above a
    /// lower limit are evicted.
    pub fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Returns whether a request that is arriving may take as long as it makes progress. It may not
    /// if the port needs its connection, or its memory in `budget`.
    pub fn tolerates_slow_upload(&self, budget: &ByteBudget) -> bool {
        !self.needs_connections() && !is_scarce(budget)
    }

    /// Returns whether the port is draining or at its connection limit.
    pub fn needs_connections(&self) -> bool {
        self.draining.load(Ordering::Relaxed) || self.open.lock().len() >= self.limit()
    }

    /// Returns the number of open connections and the number of idle ones.
    pub fn open_and_idle_counts(&self) -> (usize, usize) {
        let open = self.open.lock();
        (open.len(), open.values().filter(|state| state.is_idle()).count())
    }

    /// Returns the number of Redis connections that are in the middle of a pipeline.
    pub fn busy_redis_count(&self) -> usize {
        self.open.lock().values().filter(|state| state.is_redis() && !state.is_idle()).count()
    }

    /// Returns the number of connections that this node has closed because of eviction, a timeout
    /// or draining.
    pub fn closed_connection_count(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }

    /// Asks the HTTP and gRPC clients that are connected now to reconnect, without failing their
    /// requests. A load balancer can then route them to another node.
    ///
    /// HTTP/2 connections send `GOAWAY` within a second. HTTP/1 has no such message, so the handler
    /// checks [`ConnectionState::should_reconnect`]. Redis connections are not affected.
    pub fn request_reconnects(&self) {
        self.reconnect_below.fetch_max(self.accepted.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Registers a new connection, evicting others if the port is at its limit.
    fn register(self: &Arc<Self>) -> ConnectionGuard {
        let mut open = self.open.lock();
        let limit = self.limit();
        if open.len() >= limit {
            let excess = open.len() - limit;
            self.evict(&mut open, excess + 1 + limit / EVICTION_BATCH_DIVISOR);
        }
        let admitted = open.len() < limit;
        let number = self.accepted.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnectionState {
            number,
            connections: Arc::clone(self),
            admitted: AtomicBool::new(admitted),
            started_at: AtomicU64::new(u64::MAX),
            is_silent: AtomicBool::new(true),
            is_authenticated: AtomicBool::new(false),
            user: AtomicU64::new(UserId::ANONYMOUS.0),
            unauthenticated_bytes: AtomicUsize::new(0),
            buffered_bytes: AtomicUsize::new(0),
            unauthenticated_streams: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            unyielded_bytes: AtomicUsize::new(0),
            had_request: AtomicBool::new(false),
            is_redis: AtomicBool::new(false),
            is_http2: AtomicBool::new(false),
            has_unread_body: AtomicBool::new(false),
            has_unanswered_input: AtomicBool::new(true),
            goaway_requested: Notify::new(),
            requests: AtomicUsize::new(0),
            last_active: AtomicU64::new(self.seconds.load(Ordering::Relaxed)),
            unread: Default::default(),
            stream_budget: Mutex::default(),
            stream_slot: Mutex::default(),
            has_uncharged_responses: AtomicBool::new(false),
            close_requested: Notify::new(),
            is_closing: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            peer: OnceLock::new(),
        });
        open.insert(number, Arc::clone(&state));
        ConnectionGuard(state)
    }

    /// Closes up to `count` connections: first the oldest unauthenticated ones, and then those that
    /// have been idle the longest.
    fn evict(&self, open: &mut ConnectionMap, count: usize) {
        if count == 0 {
            return;
        }
        let greedy_user = self.user_above_share(open);
        // The age of an unauthenticated connection ignores its activity, which an attacker
        // controls.
        let rank = |state: &Arc<ConnectionState>| match state.is_authenticated() {
            false => Some((None, state.number)),
            true if state.is_idle() && greedy_user.is_none_or(|user| user == state.user()) => {
                Some((Some(state.last_active.load(Ordering::Relaxed)), state.number))
            }
            true => None,
        };
        let mut candidates: Vec<_> = open.values().filter_map(rank).collect();
        if count < candidates.len() {
            candidates.select_nth_unstable(count);
        }
        let oldest = candidates.iter().take(count);
        oldest.filter_map(|(_, number)| open.remove(number)).for_each(|state| state.close());
    }

    /// Returns the user with the most connections, if that user holds more than its share.
    fn user_above_share(&self, open: &ConnectionMap) -> Option<UserId> {
        let mut shares = Shares::default();
        let admitted = open.values().filter(|state| state.admitted.load(Ordering::Relaxed));
        admitted.for_each(|state| shares.add(state.user(), 1));
        let max_held = |user: UserId| user.max_share(self.limit()).max(1);
        let largest = shares.largest_user().filter(|user| *user != UserId::ANONYMOUS);
        largest.filter(|user| shares.held_by(*user) > max_held(*user))
    }

    /// Tries to bring a spare connection of `user` within the connection limit, and returns whether
    /// it succeeded. If necessary, closes the newest connection of another user that exceeds its
    /// share.
    fn make_space_for(&self, user: UserId) -> bool {
        let mut open = self.open.lock();
        if open.len() <= self.limit() {
            return true;
        }
        if user == UserId::ANONYMOUS {
            return false;
        }
        let Some(greedy_user) = self.user_above_share(&open).filter(|other| *other != user) else {
            return false;
        };
        let is_victim = |state: &&Arc<ConnectionState>| {
            state.user() == greedy_user && state.admitted.load(Ordering::Relaxed)
        };
        let newest = open.values().rfind(is_victim).map(|state| state.number);
        newest.and_then(|number| open.remove(&number)).inspect(|state| state.close()).is_some()
    }

    /// Aborts connections until unauthenticated clients are within their memory budget.
    ///
    /// Connections above their fair share are aborted first, starting with the largest. Then the
    /// oldest ones follow, and authenticated connections come last.
    fn reclaim_unauthenticated_memory(&self) {
        let mut open = self.open.lock();
        let usage = open.values().map(|state| (state, state.unauthenticated_bytes()));
        let mut users: Vec<_> = usage.filter(|(_, bytes)| *bytes > 0).collect();
        // Do not use the port's total, because evicted connections will soon release their part.
        let mut total: usize = users.iter().map(|(_, bytes)| bytes).sum();
        if total <= MAX_UNAUTHENTICATED_BYTES {
            return;
        }
        users.sort_by_cached_key(|(state, bytes)| {
            let fair_share = match state.is_authenticated() {
                true => AUTHENTICATED_FAIR_SHARE_BYTES,
                false => FAIR_SHARE_BYTES,
            };
            let excess = bytes.saturating_sub(fair_share);
            (Reverse(excess), state.is_authenticated(), state.number)
        });
        let mut victims = Vec::new();
        for (state, bytes) in users {
            if total <= MAX_UNAUTHENTICATED_BYTES {
                break;
            }
            total -= bytes;
            victims.push(state.number);
        }
        victims.iter().filter_map(|number| open.remove(number)).for_each(|state| state.abort());
    }

    fn max_request_bytes(&self) -> usize {
        self.pending.max_bytes.saturating_mul(REQUEST_MEMORY_FACTOR).max(MIN_REQUEST_MEMORY_BYTES)
    }

    /// Aborts one connection if open requests exceed their memory limit. The victim is the
    /// connection that uses the most memory, among those of the user with the highest usage.
    ///
    /// Rejecting requests is not enough, because a client can leave the rejections unread too.
    fn reclaim_request_memory(&self) {
        let mut open = self.open.lock();
        let usage = |state: &Arc<ConnectionState>| state.request_bytes.load(Ordering::Relaxed);
        // Do not use the port's total, because evicted connections will soon release their part.
        let mut shares = Shares::default();
        open.values().for_each(|state| shares.add(state.user(), usage(state)));
        if shares.total() <= self.max_request_bytes() {
            return;
        }
        let largest_user = shares.largest_user();
        let candidates = open.values().filter(|state| Some(state.user()) == largest_user);
        let largest = candidates.max_by_key(|state| usage(state)).map(|state| state.number);
        if let Some(state) = largest.and_then(|number| open.remove(&number)) {
            state.abort();
        }
    }

    /// Advances the port's count of elapsed seconds by one, and closes the connections that have
    /// timed out.
    fn tick(&self) {
        let mut open = self.open.lock();
        let now = self.seconds.load(Ordering::Relaxed) + 1;
        let period_starts = now.is_multiple_of(MAX_UNREAD_SECONDS);
        let draining = self.draining.load(Ordering::Relaxed);
        let leaving = self.leaving.load(Ordering::Relaxed);
        let lingering = open.values().filter(|state| {
            !state.is_authenticated() && state.seconds_since_start(now) > NEW_CONNECTION_SECONDS
        });
        let lingering: Vec<u64> = lingering.map(|state| state.number).collect();
        let oldest = lingering.iter().rev().skip(MAX_UNAUTHENTICATED_CONNECTIONS);
        oldest.filter_map(|number| open.remove(number)).for_each(|state| state.close());
        let needs_resources = draining || open.len() >= self.limit() || is_scarce(&self.pending);
        open.retain(|_, state| {
            if state.is_silent.load(Ordering::Acquire) {
                return true;
            }
            if state.should_reconnect() && state.is_http2.load(Ordering::Relaxed) {
                state.goaway_requested.notify_one();
            }
            let max_idle_seconds =
                if state.should_reconnect() { RECONNECT_IDLE_SECONDS } else { MAX_IDLE_SECONDS };
            let idle_seconds = now.saturating_sub(state.last_active.load(Ordering::Relaxed));
            // While the node is draining, close an idle connection only if it has already had a
            // request. A new connection stays open, because its first request must get a response.
            let is_drained = (draining || (leaving && state.is_redis()))
                && state.had_request.load(Ordering::Relaxed);
            let is_expired = match state.is_redis() {
                true => is_drained && idle_seconds >= REDIS_DRAIN_IDLE_SECONDS,
                false => is_drained || idle_seconds >= max_idle_seconds,
            };
            let idle = state.is_idle() && is_expired;
            // Detect clients that do not read their responses. Time is divided into periods of
            // `MAX_UNREAD_SECONDS`, which use two counters in turn. A response chunk increments
            // the current counter when it is queued, and decrements the same counter when the
            // client reads it. If a counter is not zero when its next period starts, a chunk has
            // been unread for at least one full period.
            let unread = state.unread[unread_counter_index(now)].load(Ordering::Relaxed) > 0;
            let missed_login = !state.is_authenticated()
                && state.seconds_since_start(now) > MAX_UNAUTHENTICATED_SECONDS;
            let is_too_slow =
                period_starts && unread && (needs_resources || state.holds_scarce_resources());
            let should_close = idle || missed_login || is_too_slow;
            if should_close {
                state.close();
            }
            !should_close
        });
        let excess = open.len().saturating_sub(self.limit());
        self.evict(&mut open, excess);
        self.seconds.store(now, Ordering::Relaxed);
    }
}

/// Returns whether so much of `budget` is in use that slow clients must release their part.
fn is_scarce(budget: &ByteBudget) -> bool {
    budget.used_bytes() >= budget.max_bytes / 2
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
            let has_capacity = self.connections.make_space_for(self.user());
            self.admitted.store(has_capacity, Ordering::Relaxed);
        }
        self.admitted.load(Ordering::Relaxed)
    }

    /// Records that the client has proved its identity, or does not have to. The connection is then
    /// no longer subject to the time and connection limits for unauthenticated clients.
    pub fn mark_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
        self.release_buffers();
    }

    /// Counts the connection toward the share of `user`.
    pub fn set_user(&self, user: UserId) {
        self.user.store(user.0, Ordering::Relaxed);
    }

    fn user(&self) -> UserId {
        UserId(self.user.load(Ordering::Relaxed))
    }

    /// Returns whether [`Self::mark_authenticated`] has been called. This only selects resource
    /// limits. Each request must still be authorized.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Counts a new HTTP/2 stream, and closes the connection if it has opened more than
    /// [`MAX_UNAUTHENTICATED_STREAMS`] without authenticating.
    fn record_stream(&self) {
        if self.is_authenticated() {
            return;
        }
        let streams = self.unauthenticated_streams.fetch_add(1, Ordering::Relaxed) + 1;
        if streams > MAX_UNAUTHENTICATED_STREAMS {
            self.close();
        }
    }

    /// Returns whether a new HTTP request must be rejected for lack of memory. The last third of
    /// the limit is reserved for rejection responses and for connections within their fair share.
    fn has_too_many_requests(&self) -> bool {
        let port = &self.connections;
        self.request_bytes.load(Ordering::Relaxed) > REQUEST_FAIR_SHARE_BYTES
            && port.request_bytes.load(Ordering::Relaxed) > port.max_request_bytes() / 3 * 2
    }

    fn is_redis(&self) -> bool {
        self.is_redis.load(Ordering::Relaxed)
    }

    /// Records that input has arrived on a silent connection, and starts the connection's timeouts.
    fn end_silence(&self) {
        self.started_at.store(self.connections.seconds.load(Ordering::Relaxed), Ordering::Relaxed);
        self.record_activity();
        self.is_silent.store(false, Ordering::Release);
    }

    fn seconds_since_start(&self, now: u64) -> u64 {
        now.saturating_sub(self.started_at.load(Ordering::Relaxed))
    }

    fn unauthenticated_bytes(&self) -> usize {
        self.unauthenticated_bytes.load(Ordering::Relaxed)
    }

    /// Charges `bytes` to the budget for unauthenticated clients. If that exceeds the budget, some
    /// connections are aborted, possibly including this one.
    fn charge(&self, bytes: usize) {
        let port = &self.connections;
        let total = port.unauthenticated_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let own = self.unauthenticated_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.is_closing() {
            // The port no longer tracks this connection, so it cannot choose to abort it.
            if own > FAIR_SHARE_BYTES && !self.is_authenticated() {
                self.abort();
            }
        } else if total > MAX_UNAUTHENTICATED_BYTES {
            port.reclaim_unauthenticated_memory();
        }
    }

    fn release(&self, bytes: usize) {
        self.unauthenticated_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.connections.unauthenticated_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Charges memory that the protocol library may hold for an unauthenticated connection, such as
    /// unparsed input and unsent headers. The library does not report when it frees that memory, so
    /// the charge lasts until the connection authenticates, closes, or has sent all its responses.
    fn charge_buffers(&self, bytes: usize) {
        if !self.is_authenticated() {
            self.charge(bytes);
            self.buffered_bytes.fetch_add(bytes, Ordering::AcqRel);
        }
    }

    fn release_buffers(&self) {
        self.release(self.buffered_bytes.swap(0, Ordering::AcqRel));
    }

    /// Returns the remote address and certificate, if known.
    pub fn remote_identity(&self) -> RemoteIdentity {
        self.peer.get().cloned().unwrap_or_default()
    }

    /// Returns whether the connection has been asked to close.
    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Returns whether the client should reconnect. An HTTP/1 response must then have the header
    /// `Connection: close`.
    pub fn should_reconnect(&self) -> bool {
        self.number < self.connections.reconnect_below.load(Ordering::Relaxed)
    }

    /// Returns the size of the responses that have not been written to the socket yet.
    pub fn unread_bytes(&self) -> usize {
        self.unread.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// Records that a response counts against `budget` instead of the port's budget.
    pub(crate) fn set_stream_budget(&self, budget: &Arc<ByteBudget>) {
        *self.stream_budget.lock() = Some(Arc::clone(budget));
    }

    /// Records that a streaming response holds `slot`, until that is dropped.
    pub fn set_stream_slot(&self, slot: Weak<dyn StreamSlot>) {
        *self.stream_slot.lock() = Some(slot);
    }

    /// Returns whether the unread responses may hold a scarce slot, or scarce memory outside the port's
    /// budget.
    fn holds_scarce_resources(&self) -> bool {
        let slot = self.stream_slot.lock().as_ref().and_then(Weak::upgrade);
        self.has_uncharged_responses.load(Ordering::Relaxed)
            || self.stream_budget.lock().as_deref().is_some_and(is_scarce)
            || slot.is_some_and(|slot| slot.is_scarce())
    }

    /// Returns whether the connection has no requests in flight and no unread response chunks.
    fn is_idle(&self) -> bool {
        let counts = [&self.requests, &self.unread[0], &self.unread[1]];
        counts.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }

    /// Asks the connection's task to close the connection. Does not wait for it to close.
    pub fn close(&self) {
        if !self.is_closing.swap(true, Ordering::Relaxed) {
            self.connections.closed.fetch_add(1, Ordering::Relaxed);
        }
        self.close_requested.notify_one();
    }

    /// Like [`Self::close`], but requests in flight are not allowed to finish.
    fn abort(&self) {
        self.is_aborted.store(true, Ordering::Relaxed);
        self.close();
    }

    fn is_aborted(&self) -> bool {
        self.is_aborted.load(Ordering::Relaxed)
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

impl Drop for ConnectionState {
    fn drop(&mut self) {
        self.release_buffers();
    }
}

/// Memory that is charged to the budget for unauthenticated clients until this value is dropped.
#[derive(Debug)]
pub(crate) struct UnauthenticatedCharge {
    connection: Arc<ConnectionState>,
    bytes: usize,
}

impl UnauthenticatedCharge {
    pub(crate) fn new(connection: &Arc<ConnectionState>, bytes: usize) -> UnauthenticatedCharge {
        connection.charge(bytes);
        UnauthenticatedCharge { connection: Arc::clone(connection), bytes }
    }
}

impl Drop for UnauthenticatedCharge {
    fn drop(&mut self) {
        self.connection.release(self.bytes);
    }
}

/// A guard that charges the memory of one HTTP request, excluding its bodies, to the port. It is
/// held until the response has been written.
#[derive(Debug)]
pub(crate) struct RequestCharge {
    connection: Arc<ConnectionState>,
    bytes: usize,
}

impl RequestCharge {
    /// Charges `bytes` to `connection` and its port. If the port's limit is exceeded, this may
    /// abort any connection, including `connection`.
    fn new(connection: &Arc<ConnectionState>, bytes: usize) -> RequestCharge {
        let port = &connection.connections;
        connection.request_bytes.fetch_add(bytes, Ordering::Relaxed);
        if port.request_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > port.max_request_bytes()
        {
            port.reclaim_request_memory();
        }
        RequestCharge { connection: Arc::clone(connection), bytes }
    }
}

impl Drop for RequestCharge {
    fn drop(&mut self) {
        self.connection.request_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.connection.connections.request_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A guard for an in-flight request. The connection is not idle while it exists.
#[derive(Debug)]
pub struct RequestGuard {
    pub(crate) connection: Arc<ConnectionState>,
    /// Shared with the chunks of the response, which may outlive the guard.
    pub(crate) charge: Option<Arc<RequestCharge>>,
}

impl RequestGuard {
    /// Records the start of a request on `connection`. The request counts as in flight until the
    /// guard is dropped.
    pub fn new(connection: &Arc<ConnectionState>) -> RequestGuard {
        connection.had_request.store(true, Ordering::Relaxed);
        connection.requests.fetch_add(1, Ordering::Relaxed);
        connection.record_activity();
        RequestGuard { connection: Arc::clone(connection), charge: None }
    }

    /// Wraps a chunk of a response body to track it. The chunk is charged to `budget` and counts as
    /// unread on this connection until hyper has written or dropped it.
    pub fn track_response_chunk(&self, chunk: Bytes, budget: &Arc<ByteBudget>) -> Bytes {
        let mut reservation = budget.new_reservation();
        reservation.force_grow(chunk.len());
        self.track_chunk(chunk, reservation)
    }

    /// Like [`Self::track_response_chunk`], for a chunk whose memory is limited elsewhere.
    pub fn track_uncharged_response_chunk(&self, chunk: Bytes) -> Bytes {
        self.connection.has_uncharged_responses.store(true, Ordering::Relaxed);
        self.track_chunk(chunk, ())
    }

    /// Like [`Self::track_response_chunk`], but charges the budget for unauthenticated clients.
    pub fn track_unauthenticated_response_chunk(&self, chunk: Bytes) -> Bytes {
        let charge = UnauthenticatedCharge::new(&self.connection, chunk.len());
        self.track_chunk(chunk, charge)
    }

    fn track_chunk(&self, chunk: Bytes, charge: impl Send + 'static) -> Bytes {
        let connection = Arc::clone(&self.connection);
        let period = unread_counter_index(connection.connections.seconds.load(Ordering::Relaxed));
        connection.unread[period].fetch_add(chunk.len(), Ordering::Relaxed);
        let _request = self.charge.clone();
        Bytes::from_owner(UnreadResponseChunk {
            chunk,
            connection,
            period,
            _charge: charge,
            _request,
        })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.connection.record_activity();
        self.connection.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A chunk of a response body that has not been written to the socket yet. It counts against the
/// memory budget and keeps its connection from being idle.
struct UnreadResponseChunk<C> {
    chunk: Bytes,
    connection: Arc<ConnectionState>,
    /// The index of the counter in `connection.unread` that this chunk incremented.
    period: usize,
    /// Releases the chunk's share of a memory budget on drop.
    _charge: C,
    _request: Option<Arc<RequestCharge>>,
}

impl<C> AsRef<[u8]> for UnreadResponseChunk<C> {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl<C> Drop for UnreadResponseChunk<C> {
    fn drop(&mut self) {
        self.connection.unread[self.period].fetch_sub(self.chunk.len(), Ordering::Relaxed);
    }
}
