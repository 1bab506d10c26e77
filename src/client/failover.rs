//! Decides when a request is overdue, a node is avoided, a hedge is affordable, and a connection is
//! replaced.
//!
//! Gossip needs seconds to declare a node down, so the client judges nodes by its own requests.
//! These types do no I/O and read no clock. `docs/concepts/retries.md` describes failover as users
//! see it. `clients/python/src/coterie/_health.py` lists how the Python client differs.
//!
//! The overdue threshold applies to small reads and writes of single keys. A listing in a quorum
//! keyspace, the client's lookups of members and keyspaces, and a request that a node forwards to a
//! leader are overdue after a fixed second. A request above 128 KiB gets the whole timeout, and its
//! node is probed every second. Watches, transactions, batches, range deletes, listings in strong
//! keyspaces and admin calls are never overdue; if they are safe to retry, they leave a frozen node
//! after half of their timeout.
//!
//! A node is also suspended if a connection fails, an attempt times out, or it responds with
//! `not_serving`. A hedge never goes to a suspended node.
//!
//! A replacement connection resolves the name again and starts at a random one of its addresses,
//! while requests in flight finish on the old one. A strict client, which most CLI commands use,
//! hedges only among the nodes that it was given, and does not replace connections.

use std::time::{Duration, Instant};

use coterie_primitives::backoff::BackoffPolicy;

/// Lower bound of the overdue threshold, so that scheduling delays do not look like a failure.
const MIN_OVERDUE_THRESHOLD: Duration = Duration::from_millis(50);
/// The overdue threshold before any latency has been measured.
const INITIAL_OVERDUE_THRESHOLD: Duration = Duration::from_secs(1);
/// The inverse of the weight that one sample has in the moving averages.
const SMOOTHING: u32 = 16;
/// How many deviations the overdue threshold allows for.
const DEVIATIONS: u32 = 4;

/// Number of consecutive overdue attempts that suspend a node which still sends responses.
const MAX_OVERDUE_STREAK: u32 = 3;
/// The delay before each probe of a suspended node.
const PROBE_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(100), Duration::from_secs(4));
/// Time in which a recovering node returns to its full share of the requests.
const RECOVERY_TIME: Duration = Duration::from_secs(1);
/// Number of equal steps in which the share of a recovering node grows.
const RECOVERY_STEPS: u32 = 8;

/// Number of requests that earn one hedge.
const REQUESTS_PER_HEDGE: u32 = 50;
/// Maximum number of hedges that can be saved up.
const MAX_SAVED_HEDGES: u32 = 10;

/// Minimum number of failures before a connection is replaced.
const MIN_FAILURES_TO_RECONNECT: u32 = 3;
/// How long a connection must have been failing before it is replaced.
const RECONNECT_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(500), Duration::from_secs(4));
/// Time without a failure after which the earlier failures of an address are forgotten.
const FAILURE_MEMORY: Duration = Duration::from_secs(30);

/// A kind of request whose latency is estimated separately. `StrongWrite` must stay last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyClass {
    /// A list of members, keyspaces or keys, or a request that the node forwards to a leader. Its
    /// latency varies too much for an estimate, so it keeps the initial threshold.
    List,
    /// A read of a quorum keyspace at a level that may be local to the region.
    LocalRead,
    LocalWrite,
    /// A read of a quorum keyspace at a level that may need other regions.
    QuorumRead,
    QuorumWrite,
    /// A read of a strong keyspace that any replica can serve.
    StaleRead,
    StrongRead,
    StrongWrite,
}

const LATENCY_CLASSES: usize = LatencyClass::StrongWrite as usize + 1;

/// The latency estimates of a client.
///
/// They cover all nodes together. With an estimate for each node, a slow node would only be
/// compared with itself.
#[derive(Debug, Default)]
pub(crate) struct Latencies([LatencyEstimate; LATENCY_CLASSES]);

/// Moving averages of the latency and of its deviation, as for TCP's retransmission timer (RFC
/// 6298, section 2).
#[derive(Clone, Copy, Debug)]
struct LatencyEstimate {
    mean: Duration,
    deviation: Duration,
}

impl Default for LatencyEstimate {
    fn default() -> LatencyEstimate {
        LatencyEstimate { mean: Duration::ZERO, deviation: INITIAL_OVERDUE_THRESHOLD / DEVIATIONS }
    }
}

impl Latencies {
    /// Returns the time after which an attempt is overdue.
    pub(crate) fn overdue_threshold(&self, class: LatencyClass) -> Duration {
        let LatencyEstimate { mean, deviation } = self.0[class as usize];
        (mean * 2 + deviation * DEVIATIONS).max(MIN_OVERDUE_THRESHOLD)
    }

    /// Records the latency of a response.
    pub(crate) fn record(&mut self, class: LatencyClass, latency: Duration) {
        if class == LatencyClass::List {
            return;
        }
        // Without this cap, the responses of a node that thaws would hide the next failure.
        let sample = latency.min(self.overdue_threshold(class));
        let smooth =
            |average: Duration, sample: Duration| (average * (SMOOTHING - 1) + sample) / SMOOTHING;
        let estimate = &mut self.0[class as usize];
        estimate.deviation = smooth(estimate.deviation, sample.abs_diff(estimate.mean));
        estimate.mean = smooth(estimate.mean, sample);
    }
}

/// Whether the client sends requests to a node.
#[derive(Clone, Copy, Debug, Default)]
enum NodeState {
    /// The node has never been suspended.
    #[default]
    Available,
    /// The node gets only probes, unless no other node is left.
    Suspended { next_probe_at: Instant },
    /// The node's share of the requests grows, and is complete [`RECOVERY_TIME`] after `since`.
    Resumed { since: Instant },
}

/// The client's judgment of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealth {
    state: NodeState,
    /// Number of probes since the node last had its full share.
    probes: u32,
    /// Number of times that an attempt was found overdue since the last timely response. Each class
    /// has its own count, because a node with a slow disk may still respond to reads in time.
    overdue_streaks: [u32; LATENCY_CLASSES],
    last_suspended_at: Option<Instant>,
    last_response_at: Option<Instant>,
}

impl NodeHealth {
    pub(crate) fn is_suspended(&self) -> bool {
        matches!(self.state, NodeState::Suspended { .. })
    }

    pub(crate) fn last_response_at(&self) -> Option<Instant> {
        self.last_response_at
    }

    /// Returns whether a recovering node is passed over, so that it gets only part of its share.
    /// `turn` counts the client's choices of a node.
    pub(crate) fn skips_turn(&self, turn: u32, now: Instant) -> bool {
        let NodeState::Resumed { since } = self.state else { return false };
        now < since + RECOVERY_TIME / RECOVERY_STEPS * (turn % RECOVERY_STEPS)
    }

    /// Returns whether the node has sent no response for half of the overdue `threshold`.
    ///
    /// The whole threshold would be too long: a node that freezes may still have responded to other
    /// requests just after the overdue one was sent.
    pub(crate) fn is_silent(&self, threshold: Duration, now: Instant) -> bool {
        self.last_response_at.is_none_or(|at| now >= at + threshold / 2)
    }

    /// Records a response that arrived after its attempt was overdue.
    pub(crate) fn on_late_response(&mut self, now: Instant) {
        self.last_response_at = Some(now);
    }

    /// Records a response that arrived in time. It ends a suspension, unless its request was already
    /// in flight when the node was suspended.
    pub(crate) fn on_response(
        &mut self,
        class: Option<LatencyClass>,
        sent_at: Instant,
        now: Instant,
    ) {
        self.last_response_at = Some(now);
        if let Some(class) = class {
            self.overdue_streaks[class as usize] = 0;
        }
        if self.is_suspended() && self.last_suspended_at.is_some_and(|at| sent_at >= at) {
            self.state = NodeState::Resumed { since: now };
        }
    }

    /// Records that an attempt has waited for another `threshold`. A single slow request does not
    /// suspend a node that responds to others.
    pub(crate) fn on_overdue(&mut self, class: LatencyClass, threshold: Duration, now: Instant) {
        let streak = self.overdue_streaks[class as usize].saturating_add(1);
        self.overdue_streaks[class as usize] = streak;
        if streak >= MAX_OVERDUE_STREAK || self.is_silent(threshold, now) {
            self.suspend(now);
        }
    }

    /// Suspends the node. The failures of other attempts that were in flight change nothing.
    pub(crate) fn suspend(&mut self, now: Instant) {
        match self.state {
            NodeState::Suspended { .. } => return,
            // The node failed again while it was recovering, so the backoff keeps growing.
            NodeState::Resumed { since } if now < since + RECOVERY_TIME => {}
            NodeState::Resumed { .. } | NodeState::Available => self.probes = 0,
        }
        self.last_suspended_at = Some(now);
        self.schedule_probe(now);
    }

    /// Returns whether a probe is due. If so, the caller must send it, and the next is scheduled.
    pub(crate) fn take_probe(&mut self, now: Instant) -> bool {
        let is_due =
            matches!(self.state, NodeState::Suspended { next_probe_at } if now >= next_probe_at);
        if is_due {
            self.probes = self.probes.saturating_add(1);
            self.schedule_probe(now);
        }
        is_due
    }

    fn schedule_probe(&mut self, now: Instant) {
        self.state = NodeState::Suspended { next_probe_at: now + PROBE_BACKOFF.delay(self.probes) };
    }
}

/// A token bucket that limits hedges to a small share of the requests. It starts full.
///
/// The bucket can be overdrawn, so that all requests that are stuck on a frozen node can move. The
/// debt delays later hedges, until they are so rare that the requests pay for them.
#[derive(Debug, Default)]
pub(crate) struct HedgeBudget {
    /// Number of requests that are needed to fill the bucket again.
    deficit: u32,
}

impl HedgeBudget {
    /// Records a request that could be hedged.
    pub(crate) fn on_request(&mut self) {
        self.deficit = self.deficit.saturating_sub(1);
    }

    pub(crate) fn on_hedge(&mut self) {
        self.deficit = self.deficit.saturating_add(REQUESTS_PER_HEDGE);
    }

    /// Returns how many overdue thresholds a request waits before it is hedged: one, and another for
    /// each hedge that the budget lacks.
    pub(crate) fn thresholds_before_hedge(&self) -> u32 {
        let spent = self.deficit.div_ceil(REQUESTS_PER_HEDGE);
        1 + (spent + 1).saturating_sub(MAX_SAVED_HEDGES)
    }
}

/// Decides when to replace the connection to an address, which may lead to other nodes too.
///
/// Successes do not reset it, because a node that is cut off from its peers still serves some
/// requests, such as status requests.
#[derive(Debug, Default)]
pub(crate) struct ReconnectTimer {
    /// Number of failures on the current connection.
    failures: u32,
    first_failure_at: Option<Instant>,
    last_failure_at: Option<Instant>,
    reconnects: u32,
}

impl ReconnectTimer {
    /// Records a failure on the current connection. Returns whether the caller must replace it.
    pub(crate) fn on_failure(&mut self, now: Instant) -> bool {
        if self.last_failure_at.is_some_and(|at| now >= at + FAILURE_MEMORY) {
            *self = ReconnectTimer::default();
        }
        self.last_failure_at = Some(now);
        self.failures = self.failures.saturating_add(1);
        let first_failure_at = *self.first_failure_at.get_or_insert(now);
        let is_due = self.failures >= MIN_FAILURES_TO_RECONNECT
            && now >= first_failure_at + RECONNECT_BACKOFF.delay(self.reconnects);
        if is_due {
            self.failures = 0;
            self.first_failure_at = None;
            self.reconnects = self.reconnects.saturating_add(1);
        }
        is_due
    }
}

#[cfg(test)]
mod tests;
