"""Chooses the node for a request: the shard's leader if it is known, otherwise a nearby node.

The nearest nodes are used in turn: those in the client's zone, then those in its region, then all
others. A request at a local level never leaves the region, because the coordinator's region
determines which replicas form its quorum.

The routing table learns from member lists, from the leaders that responses name, and from the
result and latency of each attempt. This module performs no I/O.
"""

import ipaddress
import math
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

import mmh3
from grpc import StatusCode

from coterie._errors import Outcome
from coterie._health import (
    INITIAL_OVERDUE_THRESHOLD,
    HedgeBudget,
    LatencyEstimate,
    NodeHealth,
    RequestKind,
)
from coterie._retry import AttemptError, Idempotency, RetryState
from coterie.v1 import status_pb2

# Only this many attempts of a call can be hedged, so that a slow request eventually completes.
MAX_HEDGES_PER_CALL = 2
# A later attempt moves only if its node has not even responded to a probe for this many seconds.
MAX_SILENCE = 1.0
# A write moves only after this many seconds. Its outcome can be unknown if its attempt is canceled
# and another client writes the key, so a brief stall must not move it.
MIN_WRITE_PATIENCE = 0.2
# While a request that cannot be overdue waits, its node is probed after this many silent seconds.
SILENCE_BEFORE_PROBE = 0.1
# The node has at least this many seconds to respond, because that request may keep it busy.
MIN_PROBE_PATIENCE = 0.25
# The age in seconds at which the member list is refreshed. The minimum applies after a sign that
# the list is out of date: a node has failed, or a response has named an unknown leader.
MIN_MEMBERS_AGE = 2.0
MAX_MEMBERS_AGE = 30.0
# The leader cache is cleared at this size, because it may hold the shards of dropped keyspaces.
MAX_CACHED_LEADERS = 65_536
# Like every error with the outcome `failed`, these errors show that the leader is working.
LEADER_ERRORS = ("not_found", "transaction_conflict")
# These errors take as long as a success, so they are samples of the latency.
COMPLETED_ERRORS = ("not_found", "condition_failed")


class Shard(NamedTuple):
    """Identifies a shard of a strong keyspace."""

    keyspace_id: int
    number: int


def hashed_part(key: bytes) -> bytes:
    """Returns the part of a key that determines its shard: its `{tag}`, or else the whole key."""
    tag, closing_brace, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and closing_brace else key


def shard_number(key: bytes, shard_count: int) -> int:
    """Returns the shard of a key: the high bits of the hash of its `{tag}`, or of the whole key."""
    return mmh3.hash128(hashed_part(key), signed=False) * shard_count >> 128


@dataclass(frozen=True)
class Locality:
    """The configured location of a client. See `Client`."""

    region: str | None = None
    zone: str | None = None
    region_failover: bool = False


class Proximity(IntEnum):
    """How near a node is to the client, nearest first."""

    SAME_ZONE = 0
    SAME_REGION = 1
    # The node is, or may be, in another region.
    REMOTE = 2


class Lane(Enum):
    """One of a client's connections to a node. Each is opened on first use."""

    MAIN = auto()
    # Probes, which must not wait behind a large message, and small writes that can move to another
    # node. All these calls are safe to retry, so they may be canceled together.
    EXPRESS = auto()
    # Watches have no timeout, so they need pings to detect a frozen node. On this connection, a
    # ping does not wait behind an upload.
    WATCH = auto()


@dataclass
class Attempt:
    """An attempt in flight.

    A read is normally hedged by giving it a short timeout, which costs nothing. A write must not
    move merely because it is overdue, and its node needs the timeout to reach slow replicas. It is
    watched instead, and so is a read that has no node to move to when it starts.

    The duration of a lookup, a list, a batch or a forwarded request says nothing about the node.
    Such an attempt is watched too, and moves only if its node does not respond to a probe either.
    """

    address: str
    shard: Shard | None
    kind: RequestKind | None
    is_local: bool
    started_at: float
    timeout: float
    # The time after which the attempt is overdue. Infinite if it cannot be overdue.
    threshold: float = math.inf
    # Whether `timeout` was shortened, so that the call can move to another node.
    is_hedged: bool = False
    # Whether the caller must call `should_move` each time that `watch_interval` elapses.
    is_watched: bool = False
    lane: Lane = Lane.MAIN
    # From this time on, a watched attempt leaves a suspended node.
    may_move_at: float = math.inf
    # Whether `should_move` has counted the attempt as overdue.
    was_overdue: bool = False
    has_moved: bool = False

    @property
    def can_be_overdue(self) -> bool:
        return self.threshold < math.inf

    @property
    def watch_interval(self) -> float:
        return self.threshold if self.can_be_overdue else SILENCE_BEFORE_PROBE


class RoutingTable:
    """The known nodes and shard leaders. Thread-safe."""

    def __init__(
        self,
        seeds: list[str],
        discovery: bool,
        locality: Locality,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._seeds = seeds
        self._discovery = discovery
        self._nodes = {address: NodeHealth() for address in seeds}
        self._leaders: dict[Shard, str] = {}
        self._latencies: dict[RequestKind | None, LatencyEstimate] = defaultdict(LatencyEstimate)
        self._budget = HedgeBudget()
        self._locality = locality
        # The configured region, or else that of the first seed that responds.
        self._region = locality.region
        self._has_members = False
        self._proximities: dict[str, Proximity] = {}
        # The proximity of nodes that cannot be matched to a member, such as seeds with host names.
        self._unmatched_proximity = Proximity.REMOTE if locality.region else Proximity.SAME_REGION
        # Start at a random node, so that short-lived clients spread their load.
        self._turn = random.randrange(len(seeds))
        self._refreshed_at = -math.inf
        self._max_members_age = MAX_MEMBERS_AGE
        self._update_candidates()

    @property
    def region(self) -> str | None:
        return self._region

    def addresses(self, is_local: bool = False) -> list[str]:
        """Returns the nodes that may receive a request, which may be at a local level."""
        with self._lock:
            return list(self._candidates(is_local))

    def _candidates(self, is_local: bool) -> list[str]:
        return self._local_addresses if is_local else self._addresses

    def _update_candidates(self) -> None:
        self._addresses = list(self._nodes)
        self._local_addresses = [
            address
            for address in self._nodes
            if self._locality.region_failover or self._proximity(address) < Proximity.REMOTE
        ]

    def _proximity(self, address: str) -> Proximity:
        return self._proximities.get(address, self._unmatched_proximity)

    def choose_node(
        self, shard: Shard | None, attempts: Counter[str], is_local: bool = False
    ) -> str | None:
        """Returns the node for the next attempt of a call that has made `attempts` so far.

        Returns `None` if the call must stay in the client's region, and no known node is in it.
        """
        now = self._clock()
        with self._lock:
            leader = self._leaders.get(shard) if shard else None
            if leader in self._nodes and not self._nodes[leader].is_suspended(now):
                return leader
            ranks = {node: self._rank(node, attempts, now) for node in self._candidates(is_local)}
            if not ranks:
                # No attempt is made, so no failure would prompt a search for new nodes.
                self._max_members_age = MIN_MEMBERS_AGE
                return None
            best_rank = min(ranks.values())
            best = [node for node, rank in ranks.items() if rank == best_rank]
            # Until the members are known, the seeds are tried in the configured order, which makes
            # the default region predictable.
            if self._discovery and not self._has_members:
                return best[0]
            self._turn += 1
            return best[self._turn % len(best)]

    def _rank(self, address: str, attempts: Counter[str], now: float) -> tuple[float, ...]:
        """Returns the sort key of a node. The lowest is the best."""
        node = self._nodes[address]
        skips_turn = random.random() >= node.share(now)
        is_suspended = node.is_suspended(now)
        # If all nodes are suspended, the one that responded last is the least likely to be frozen.
        silence = now - node.last_response_at if is_suspended else 0
        return is_suspended, attempts.get(address, 0), silence, skips_turn, self._proximity(address)

    def needs_members(self) -> bool:
        """Returns whether the client has a region, but does not know which nodes are in it."""
        return self._locality.region is not None and not self._has_members

    def claim_refresh(self) -> bool:
        """Returns whether the caller should fetch the member list. Only one caller gets `True`."""
        now = self._clock()
        with self._lock:
            if not self._discovery or now < self._refreshed_at + self._max_members_age:
                return False
            self._refreshed_at = now
            # Refresh again soon, unless this refresh succeeds.
            self._max_members_age = MIN_MEMBERS_AGE
            return True

    def update_members(self, report: status_pb2.NodeReport) -> None:
        """Replaces the discovered nodes. The seeds are always kept."""
        advertised = [member.client_address for member in report.members]
        addresses = self._seeds + [address for address in advertised if is_connectable(address)]
        with self._lock:
            self._nodes = {address: self._nodes.get(address, NodeHealth()) for address in addresses}
            self._max_members_age = MAX_MEMBERS_AGE
            self._update_proximities(report)
            self._update_candidates()
            self._has_members = True

    def _update_proximities(self, report: status_pb2.NodeReport) -> None:
        regions = {member.node_id: member.region for member in report.members}
        # A default region is kept while it has members, even if they are all down.
        if self._locality.region is None and self._region not in regions.values():
            self._region = regions.get(report.node_id, "")
        is_only_region = all(region == self._region for region in regions.values())
        self._unmatched_proximity = Proximity.SAME_REGION if is_only_region else Proximity.REMOTE
        self._proximities = {
            member.client_address: self._proximity_of_member(member) for member in report.members
        }

    def _proximity_of_member(self, member: status_pb2.Member) -> Proximity:
        if member.region != self._region:
            return Proximity.REMOTE
        return Proximity.SAME_ZONE if member.zone == self._locality.zone else Proximity.SAME_REGION

    def begin_attempt(
        self, address: str, retry: RetryState, shard: Shard | None = None, is_local: bool = False
    ) -> Attempt:
        """Chooses the timeout of an attempt. Report its end to `on_success` or `on_failure`."""
        now = self._clock()
        kind = retry.kind
        attempt = Attempt(address, shard, kind, is_local, now, retry.attempt_timeout())
        with self._lock:
            has_other_node = len(self._candidates(is_local)) > 1
            # If the node must forward the request, a delay may be the leader's.
            is_forwarded = shard is not None and self._leaders.get(shard) != address
            if kind is None or not kind.is_small or is_forwarded:
                attempt.is_watched = may_leave_silent_node(retry) and has_other_node
            else:
                attempt.threshold = self._latencies[kind].threshold()
                self._health(address).on_request(now + attempt.threshold)
                if retry.idempotency is not Idempotency.NON_IDEMPOTENT and has_other_node:
                    self._plan_hedge(attempt, retry)
        if attempt.is_watched and kind and not kind.is_read and not kind.is_bulky:
            attempt.lane = Lane.EXPRESS
        return attempt

    def _plan_hedge(self, attempt: Attempt, retry: RetryState) -> None:
        attempts = retry.attempts_by_node
        if not attempts:
            self._budget.earn()
        if not attempts or attempts.total() < MAX_HEDGES_PER_CALL:
            delay = self._budget.hedge_delay(attempt.threshold)
            if retry.idempotency is not Idempotency.READ_ONLY:
                delay = max(delay, MIN_WRITE_PATIENCE)
            elif not set(self._alternatives(attempt, attempt.started_at)) <= attempts.keys():
                attempt.is_hedged = delay < attempt.timeout
                attempt.timeout = min(delay, attempt.timeout)
                return
            attempt.may_move_at = attempt.started_at + delay
        attempt.is_watched = True

    def _alternatives(self, attempt: Attempt, now: float) -> list[str]:
        """Returns the nodes to which the call of `attempt` could move."""
        return [
            other
            for other in self._candidates(attempt.is_local)
            if other != attempt.address and not self._nodes[other].is_suspended(now)
        ]

    def should_move(self, attempt: Attempt) -> bool:
        """Records that an attempt has waited another interval. Returns whether to cancel it."""
        now = self._clock()
        with self._lock:
            node = self._health(attempt.address)
            if attempt.can_be_overdue:
                attempt.was_overdue = True
                node.on_overdue(attempt.kind, now)
                # The node may have frozen just after it responded to another request.
                node.on_request(now + attempt.threshold)
                silence = now - max(node.last_response_at, attempt.started_at)
                # A node that is sending a large response over a slow link only seems silent.
                if silence >= MAX_SILENCE / 2:
                    node.request_extra_probe()
                is_due = now >= attempt.may_move_at or silence >= MAX_SILENCE
            else:
                patience = self._probe_patience()
                if now - node.last_response_at >= SILENCE_BEFORE_PROBE:
                    node.request_probe(now + patience)
                is_due = now - max(node.last_response_at, attempt.started_at) >= patience
            can_move = is_due and node.is_suspended(now)
            attempt.has_moved = can_move and bool(self._alternatives(attempt, now))
            return attempt.has_moved

    def _probe_patience(self) -> float:
        """Returns the time in which a working node responds to a probe."""
        thresholds = [estimate.threshold() for estimate in self._latencies.values()]
        return max(min(thresholds, default=INITIAL_OVERDUE_THRESHOLD), MIN_PROBE_PATIENCE)

    def _health(self, address: str) -> NodeHealth:
        # The node may have left the cluster since it was chosen.
        return self._nodes.get(address) or NodeHealth()

    def on_success(self, attempt: Attempt) -> None:
        now = self._clock()
        with self._lock:
            self._record_completion(attempt, now)

    def _record_completion(self, attempt: Attempt, now: float) -> None:
        node = self._health(attempt.address)
        node.connection.on_success(attempt.kind)
        if attempt.can_be_overdue:
            self._latencies[attempt.kind].record(now - attempt.started_at)
        self._record_response(attempt, now)

    def _record_response(self, attempt: Attempt, now: float) -> None:
        node = self._health(attempt.address)
        if now < attempt.started_at + attempt.threshold:
            node.on_response(attempt.kind, attempt.started_at, now)
        else:
            node.on_late_response(now)
            if not attempt.was_overdue:
                node.on_overdue(attempt.kind, now)

    def on_failure(self, attempt: Attempt, error: AttemptError) -> None:
        now = self._clock()
        shard = attempt.shard
        with self._lock:
            # Unless a working leader rejected the request, the leader may have changed.
            leader_works = error.outcome is Outcome.FAILED or error.code in LEADER_ERRORS
            if shard and not leader_works and self._leaders.get(shard) == attempt.address:
                del self._leaders[shard]
            node = self._health(attempt.address)
            has_moved_overdue = attempt.has_moved and attempt.can_be_overdue
            is_hedge = has_moved_overdue or (error.is_timeout and attempt.is_hedged)
            if error.is_timeout or error.status is StatusCode.UNAVAILABLE:
                has_responded = error.is_from_node or node.last_response_at > attempt.started_at
                is_silent = error.is_timeout and not is_hedge and not has_responded
                node.connection.on_failure(attempt.kind, attempt.started_at, now, is_silent)
            if error.code in COMPLETED_ERRORS:
                self._record_completion(attempt, now)
            elif is_hedge:
                self._budget.charge()
                self._latencies[attempt.kind].record(now - attempt.started_at)
                if error.is_from_node:
                    node.on_late_response(now)
                if not attempt.was_overdue:
                    node.on_overdue(attempt.kind, now)
            elif error.is_from_node and error.code != "not_serving":
                self._record_response(attempt, now)
            else:
                # The probes of a node that stays down are no sign that the members have changed.
                if attempt.kind is not None or not node.is_suspended(now):
                    self._max_members_age = MIN_MEMBERS_AGE
                node.suspend(now)
        if error.code != "not_serving":
            self.on_leader(shard, error.leader)

    def on_leader(self, shard: Shard | None, leader: str | None) -> None:
        """Records the leader that a response has named, if any."""
        if shard and leader:
            with self._lock:
                if len(self._leaders) >= MAX_CACHED_LEADERS:
                    self._leaders.clear()
                self._leaders[shard] = leader
                if leader not in self._nodes:
                    self._max_members_age = MIN_MEMBERS_AGE

    def claim_probes(self) -> list[str]:
        """Returns the silent or suspended nodes that the caller should probe."""
        now = self._clock()
        with self._lock:
            # An only node receives all requests anyway.
            if len(self._nodes) == 1:
                return []
            return [address for address, node in self._nodes.items() if node.claim_probe(now)]

    def claim_reconnect(self, address: str) -> bool:
        """Returns whether the caller should replace the connection, which keeps failing."""
        now = self._clock()
        with self._lock:
            # The address of a member leads to that member, however often the client connects.
            is_member = address in self._proximities
            return not is_member and self._health(address).connection.claim_reconnect(now)


def may_leave_silent_node(retry: RetryState) -> bool:
    """Returns whether the next attempt of a call that cannot be overdue may be abandoned early."""
    # On a link with a long queue, a large message can delay every probe, and must still arrive.
    if retry.lost_attempts >= MAX_HEDGES_PER_CALL:
        return False
    if retry.idempotency is Idempotency.IDEMPOTENT:
        # Only the user of a quorum keyspace has accepted late attempts.
        return retry.kind is not None and not retry.kind.is_strong
    return retry.idempotency is not Idempotency.NON_IDEMPOTENT


def parse_ip(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return None


def is_connectable(address: str) -> bool:
    """Returns whether a client can connect to the address that a member advertises."""
    ip = parse_ip(address)
    return ip is not None and not ip.is_unspecified and not address.endswith(":0")


def is_loopback(address: str) -> bool:
    ip = parse_ip(address)
    return address.rpartition(":")[0] == "localhost" if ip is None else ip.is_loopback
