"""Judges nodes by the client's own requests: which are overdue, and which nodes to avoid.

`src/client/failover.rs` describes the algorithm. This module performs no I/O, reads no
clock, and is not thread-safe. All times are in seconds.

The Python client differs from the Rust client in these ways. A call has one attempt in flight at a
time, so a hedge cancels the first attempt, and a write waits at least 200 ms before it moves. After
two attempts, a call moves only from a node that has sent no response, not even to a probe, for a
second. A write that cannot be retried counts as overdue only once, when it ends.

Listings, lookups and requests above 16 KiB are never overdue. While such a request waits and is
retryable, its node is probed after each 100 ms of silence; if the node does not respond within the
lowest threshold, but at least 250 ms, it is suspended and the request moves, at most twice. This
does not apply to watches.

An attempt with a request above 16 KiB gets the whole timeout, and any other retryable attempt half
of it. Probes and small retryable writes use a second connection, and watches a third. The
synchronous client cancels such a write by closing its connection, and retries the other writes on
it. `idempotent` covers every write to a quorum keyspace that has no increment, including batches.
The connection to an address that a member advertises is never replaced.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

# The weight of each response in the moving averages of the latency.
LATENCY_WEIGHT = 1 / 16
INITIAL_OVERDUE_THRESHOLD = 1.0
MIN_OVERDUE_THRESHOLD = 0.05
# A node that is not silent is suspended after this many overdue requests of one kind in a row.
MAX_OVERDUE_IN_A_ROW = 3

# The delay before a suspended node is probed, which doubles with each probe.
MIN_PROBE_DELAY = 0.1
MAX_PROBE_DELAY = 4.0
# After a suspension, a node's share of the requests grows from `MIN_SHARE` to 1 in `RAMP_TIME`.
MIN_SHARE = 1 / 8
RAMP_TIME = 1.0

REQUESTS_PER_HEDGE = 50
MAX_SAVED_HEDGES = 10
# While the budget is spent, a request is hedged only after this multiple of the threshold.
SPENT_BUDGET_FACTOR = 10

# A connection is replaced after this many failures that span at least the reconnect delay.
MAX_CONNECTION_FAILURES = 3
MIN_RECONNECT_DELAY = 0.5
MAX_RECONNECT_DELAY = 4.0
# The failures of a connection are forgotten after this long without another one.
FAILURE_RETENTION = 30.0


class RequestKind(NamedTuple):
    """The properties that determine the latency of a request, and which replicas it needs."""

    is_read: bool
    is_strong: bool
    level: str | None
    # Whether the cost of the request is small and predictable. Only then can it be overdue.
    is_small: bool
    # Whether the request has so many bytes that sending it can take long on a slow link.
    is_bulky: bool = False


class LatencyEstimate:
    """The moving averages of the latency of one kind of request, and of its deviation."""

    def __init__(self) -> None:
        self._average = 0.0
        self._deviation = INITIAL_OVERDUE_THRESHOLD / 4

    def threshold(self) -> float:
        """Returns the time after which a request is overdue."""
        return max(2 * self._average + 4 * self._deviation, MIN_OVERDUE_THRESHOLD)

    def record(self, latency: float) -> None:
        # The cap keeps one stalled request from hiding the next stall.
        error = min(latency, self.threshold()) - self._average
        self._average += LATENCY_WEIGHT * error
        self._deviation += LATENCY_WEIGHT * (abs(error) - self._deviation)


class HedgeBudget:
    """Limits hedges to a fraction of the requests that can be hedged.

    The delay of a hedge is chosen before the attempt starts, and the budget is charged only if the
    request moves. All requests that are stuck on a frozen node can thus move, and later requests
    repay the debt.
    """

    def __init__(self) -> None:
        # Counted in requests.
        self._balance = MAX_SAVED_HEDGES * REQUESTS_PER_HEDGE

    def earn(self) -> None:
        self._balance = min(self._balance + 1, MAX_SAVED_HEDGES * REQUESTS_PER_HEDGE)

    def charge(self) -> None:
        self._balance -= REQUESTS_PER_HEDGE

    def hedge_delay(self, threshold: float) -> float:
        """Returns how long an attempt may take before the request moves to another node."""
        has_hedge = self._balance >= REQUESTS_PER_HEDGE
        return threshold if has_hedge else threshold * SPENT_BUDGET_FACTOR


@dataclass
class FailureStreak:
    started_at: float
    count: int = 0


class ConnectionHealth:
    """Decides when to replace the connection to an address that may lead to several nodes."""

    def __init__(self) -> None:
        # A node that is cut off from its peers still serves some kinds of requests, so a success
        # ends only the streak of its own kind.
        self._streaks: dict[RequestKind | None, FailureStreak] = {}
        self._last_failure_at = -math.inf
        self._replaced_at = -math.inf
        self._delay = MIN_RECONNECT_DELAY

    def on_success(self, kind: RequestKind | None) -> None:
        self._streaks.pop(kind, None)

    def on_failure(
        self, kind: RequestKind | None, sent_at: float, now: float, is_silent: bool
    ) -> None:
        """Records a failure. `is_silent` means a timeout during which the node sent no response."""
        # A failure on a connection that has been replaced says nothing about its successor.
        if sent_at < self._replaced_at:
            return
        if now - self._last_failure_at >= FAILURE_RETENTION:
            self._streaks.clear()
            self._delay = MIN_RECONNECT_DELAY
        self._last_failure_at = now
        # A call has no time to wait for several timeouts on a frozen node, so one is enough.
        streak = self._streaks.setdefault(kind, FailureStreak(sent_at if is_silent else now))
        streak.count += MAX_CONNECTION_FAILURES if is_silent else 1

    def claim_reconnect(self, now: float) -> bool:
        """Returns whether the caller should replace the connection."""
        for streak in self._streaks.values():
            duration = self._last_failure_at - streak.started_at
            if streak.count >= MAX_CONNECTION_FAILURES and duration >= self._delay:
                self._streaks.clear()
                self._replaced_at = now
                self._delay = min(self._delay * 2, MAX_RECONNECT_DELAY)
                return True
        return False


class NodeHealth:
    """Whether a node is suspended, when to probe it, and its share of the requests."""

    def __init__(self) -> None:
        self.connection = ConnectionHealth()
        self.last_response_at = -math.inf
        self._is_suspended = False
        self._suspended_at = -math.inf
        self._resumed_at = -math.inf
        self._probe_delay = MIN_PROBE_DELAY
        self._probe_at = math.inf
        self._is_probe_requested = False
        # Counted for each kind, because a node with a slow disk may still respond to reads in time.
        self._overdue_in_a_row: Counter[RequestKind | None] = Counter()
        # When the first of the requests that were sent since the last response becomes overdue.
        self._silent_at = math.inf

    def is_suspended(self, now: float) -> bool:
        # No timer watches the requests in flight. Their delay is noticed by the next caller.
        if self._silent_at <= now:
            self.suspend(now)
        return self._is_suspended

    def share(self, now: float) -> float:
        """Returns the fraction of its turns that a node gets while it is not suspended."""
        return min(MIN_SHARE + (1 - MIN_SHARE) * (now - self._resumed_at) / RAMP_TIME, 1)

    def on_request(self, overdue_at: float) -> None:
        self._silent_at = min(self._silent_at, overdue_at)

    def request_probe(self, overdue_at: float) -> None:
        """Asks for one probe. The node is suspended unless it responds before `overdue_at`."""
        if not self._is_suspended and self._silent_at == math.inf:
            self._is_probe_requested = True
            self._silent_at = overdue_at

    def request_extra_probe(self) -> None:
        """Asks for one probe, even if the node is suspended and its next probe is not due."""
        self._is_probe_requested = True

    def on_late_response(self, now: float) -> None:
        self.last_response_at = now
        self._silent_at = math.inf

    def on_response(self, kind: RequestKind | None, sent_at: float, now: float) -> None:
        """Records a timely response. It ends a suspension that began before its request."""
        self.last_response_at = now
        self._silent_at = math.inf
        self._overdue_in_a_row.pop(kind, None)
        if self._is_suspended and sent_at >= self._suspended_at:
            self._is_suspended = False
            self._resumed_at = now

    def on_overdue(self, kind: RequestKind | None, now: float) -> None:
        self._overdue_in_a_row[kind] += 1
        if self._overdue_in_a_row[kind] >= MAX_OVERDUE_IN_A_ROW:
            self.suspend(now)

    def suspend(self, now: float) -> None:
        self._silent_at = math.inf
        # Concurrent calls that fail together count as one failure.
        if self._is_suspended:
            return
        self._is_suspended = True
        self._suspended_at = now
        if now - self._resumed_at >= RAMP_TIME:
            self._probe_delay = MIN_PROBE_DELAY
        self._schedule_probe(now)

    def claim_probe(self, now: float) -> bool:
        """Returns whether the caller should probe the node."""
        if self._is_probe_requested:
            self._is_probe_requested = False
            return True
        if not self.is_suspended(now) or now < self._probe_at:
            return False
        self._schedule_probe(now)
        return True

    def _schedule_probe(self, now: float) -> None:
        self._probe_at = now + self._probe_delay
        self._probe_delay = min(self._probe_delay * 2, MAX_PROBE_DELAY)
