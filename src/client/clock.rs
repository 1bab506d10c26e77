//! The client's sources of time and randomness, and call deadlines.

use std::time::{Duration, Instant, SystemTime};

#[allow(clippy::disallowed_methods, reason = "the client runs outside a node, so it has no Env")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[allow(clippy::disallowed_methods, reason = "the client runs outside a node, so it has no Env")]
pub(crate) fn random_u64() -> u64 {
    rand::random()
}

/// Returns the wall clock time in Unix milliseconds, or 0 if the clock is set before 1970.
#[allow(clippy::disallowed_methods, reason = "the client runs outside a node, so it has no Env")]
pub(crate) fn wall_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// How long the client waits for a response to a request that carries no timeout.
///
/// The node applies its own timeout to such a request. This value is longer than the node's default
/// `max_request_timeout`, so that the node normally times out before the client does.
pub const NODE_TIMEOUT_BACKSTOP: Duration = Duration::from_secs(70);

/// Upper bound on any timeout, so that adding it to an `Instant` cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The time by which a call must complete.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    /// Whether requests carry a timeout that is derived from this deadline. If not, the node
    /// applies its own timeout.
    pub(crate) is_sent_to_node: bool,
}

impl Deadline {
    /// Returns a deadline that is `timeout` from now. Requests with this deadline pass their
    /// timeout to the node.
    pub(crate) fn after(timeout: Duration) -> Deadline {
        Deadline { at: now() + timeout.min(MAX_TIMEOUT), is_sent_to_node: true }
    }

    /// Returns a deadline for requests that carry no timeout. The node applies its own timeout to
    /// such requests. The client stops waiting after [`NODE_TIMEOUT_BACKSTOP`].
    pub(crate) fn for_node_default_timeout() -> Deadline {
        Deadline { at: now() + NODE_TIMEOUT_BACKSTOP, is_sent_to_node: false }
    }

    /// Returns the earlier of this deadline and `timeout` from now.
    pub(crate) fn capped_at(self, timeout: Duration) -> Deadline {
        Deadline { at: self.at.min(now() + timeout), ..self }
    }

    /// Returns the time until the deadline, or zero if it has passed.
    pub(crate) fn remaining(self) -> Duration {
        self.at.saturating_duration_since(now())
    }
}
