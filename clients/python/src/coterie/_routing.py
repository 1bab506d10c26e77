"""Chooses the node for a request: the shard's leader if it is known, otherwise each node in turn.

The routing table learns from member lists, from the leaders that responses name, and from nodes
that do not respond. This module performs no I/O.
"""

import ipaddress
import math
import random
import threading
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import mmh3

from coterie._errors import Outcome
from coterie._retry import AttemptError

# An unresponsive node is avoided for this many seconds, which doubles with each further failure.
MIN_NODE_BACKOFF = 0.5
MAX_NODE_BACKOFF = 32.0
# The age in seconds at which the member list is refreshed. The minimum applies after a sign that
# the list is out of date: a node has failed, or a response has named an unknown leader.
MIN_MEMBERS_AGE = 2.0
MAX_MEMBERS_AGE = 30.0
# The leader cache is cleared at this size, because it may hold the shards of dropped keyspaces.
MAX_CACHED_LEADERS = 65_536
# Like every error with the outcome `failed`, these errors show that the leader is working.
LEADER_ERRORS = ("not_found", "transaction_conflict")


class Shard(NamedTuple):
    """Identifies a shard of a strong keyspace."""

    keyspace_id: int
    number: int


def shard_number(key: bytes, shard_count: int) -> int:
    """Returns the shard of a key: the high bits of the hash of its `{tag}`, or of the whole key."""
    tag, closing_brace, _ = key.partition(b"{")[2].partition(b"}")
    hashed = tag if tag and closing_brace else key
    return mmh3.hash128(hashed, signed=False) * shard_count >> 128


@dataclass
class NodeHealth:
    backoff: float = 0
    avoid_until: float = -math.inf


class RoutingTable:
    """The known nodes and shard leaders. Thread-safe."""

    def __init__(self, seeds: list[str], discovery: bool) -> None:
        self._lock = threading.Lock()
        self._seeds = seeds
        self._discovery = discovery
        self._nodes = {address: NodeHealth() for address in seeds}
        self._leaders: dict[Shard, str] = {}
        # Start at a random node, so that short-lived clients spread their load.
        self._turn = random.randrange(len(seeds))
        self._refreshed_at = -math.inf
        self._max_members_age = MAX_MEMBERS_AGE

    def addresses(self) -> list[str]:
        with self._lock:
            return list(self._nodes)

    def choose_node(self, shard: Shard | None, attempts: Counter[str]) -> str:
        """Returns the node for the next attempt of a call that has made `attempts` so far."""
        now = time.monotonic()
        with self._lock:
            leader = self._leaders.get(shard) if shard else None
            if leader in self._nodes and self._nodes[leader].avoid_until <= now:
                return leader
            addresses = list(self._nodes)
            self._turn = (self._turn + 1) % len(addresses)
            return min(
                addresses[self._turn :] + addresses[: self._turn],
                key=lambda address: (self._nodes[address].avoid_until > now, attempts[address]),
            )

    def claim_refresh(self) -> bool:
        """Returns whether the caller should fetch the member list. Only one caller gets `True`."""
        now = time.monotonic()
        with self._lock:
            if not self._discovery or now < self._refreshed_at + self._max_members_age:
                return False
            self._refreshed_at = now
            # Refresh again soon, unless this refresh succeeds.
            self._max_members_age = MIN_MEMBERS_AGE
            return True

    def update_members(self, members: Iterable[str]) -> None:
        """Replaces the discovered nodes. The seeds are always kept."""
        addresses = self._seeds + [address for address in members if is_connectable(address)]
        with self._lock:
            self._nodes = {address: self._nodes.get(address, NodeHealth()) for address in addresses}
            self._max_members_age = MAX_MEMBERS_AGE

    def on_response(self, address: str, shard: Shard | None, leader: str | None) -> None:
        with self._lock:
            if address in self._nodes:
                self._nodes[address] = NodeHealth()
            if shard and leader:
                if len(self._leaders) >= MAX_CACHED_LEADERS:
                    self._leaders.clear()
                self._leaders[shard] = leader
                if leader not in self._nodes:
                    self._max_members_age = MIN_MEMBERS_AGE

    def on_failure(self, address: str, shard: Shard | None, error: AttemptError) -> None:
        with self._lock:
            # Unless a working leader rejected the request, the leader may have changed.
            leader_works = error.outcome is Outcome.FAILED or error.code in LEADER_ERRORS
            if shard and not leader_works and self._leaders.get(shard) == address:
                del self._leaders[shard]
        if error.is_from_node and error.code != "not_serving":
            self.on_response(address, shard, error.leader)
        else:
            self.avoid(address)

    def avoid(self, address: str) -> None:
        """Prefers the other nodes for an exponentially growing period."""
        now = time.monotonic()
        with self._lock:
            self._max_members_age = MIN_MEMBERS_AGE
            node = self._nodes.get(address)
            # Concurrent calls that fail together count as one failure.
            if node is not None and node.avoid_until <= now:
                node.backoff = min(max(node.backoff * 2, MIN_NODE_BACKOFF), MAX_NODE_BACKOFF)
                node.avoid_until = now + node.backoff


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
