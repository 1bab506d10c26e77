"""Chooses the stamps of puts and deletes in last-write-wins keyspaces.

A stamp is the version of a write. Every attempt carries the same one, so a duplicate changes
nothing, and a late attempt loses to the client's next write. A client derives stamps from the
nodes' time, never from its wall clock, or else gets one from `PrepareWrite`.

See `docs/internals/writes.md`. This module performs no I/O.
"""

import math
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from coterie.v1.stamp_pb2 import Stamp

# The estimate of the nodes' time advances slightly slower than the monotonic clock, so that drift
# does not take it ahead of them.
CLOCK_RATE = 1 - 1 / 4096
# The estimate is unusable this many seconds after the last response that had a time.
MAX_CLOCK_AGE = 60.0
# After a write has met a newer version, the writes of its key are prepared for this many seconds.
CONTENTION_TIME = 1.0
# The seconds after which the client checks again whether a keyspace has stamps.
UNSTAMPED_TIME = 5.0
# Above this number of keys, the half with the lowest timestamps is forgotten. The clock has usually
# passed those.
MAX_REMEMBERED_KEYS = 4096
# The lower bits of a timestamp order the writes of one millisecond.
COUNTER_BITS = 16

# The name of a keyspace, and a key.
QualifiedKey = tuple[str, bytes]


class StampResult(Enum):
    """How the attempts with one stamp have ended."""

    APPLIED = auto()
    # An attempt may have taken effect, or may still do so.
    ABANDONED = auto()
    NO_EFFECT = auto()
    # The key has a newer version, and no attempt is left.
    SUPERSEDED = auto()


@dataclass
class KeyHistory:
    """What the next write of a key must know about the earlier ones."""

    # A timestamp that the next stamp must exceed.
    floor: int = 0
    contended_until: float = -math.inf


@dataclass
class NodeClock:
    """An estimate of the nodes' time that is not ahead of the fastest of them."""

    # The nodes' time in microseconds when the monotonic clock was at zero.
    origin_us: float = -math.inf
    sampled_at: float = -math.inf
    last_timestamp: int = 0

    def observe(self, node_time_ms: int, now: float) -> None:
        self.origin_us = max(self.origin_us, node_time_ms * 1000 - now * CLOCK_RATE * 1e6)
        self.sampled_at = now

    def timestamp(self, now: float) -> int:
        """Returns the next timestamp, or 0 if the estimate is unusable."""
        if now - self.sampled_at > MAX_CLOCK_AGE:
            return 0
        milliseconds, microseconds = divmod(int(self.origin_us + now * CLOCK_RATE * 1e6), 1000)
        return max(milliseconds << COUNTER_BITS | microseconds, self.last_timestamp + 1)


class Stamps:
    """The state from which a client derives its stamps. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._clock = NodeClock()
        self._keyspace_ids: dict[str, int] = {}
        self._unstamped_until: dict[str, float] = {}
        self._histories: dict[QualifiedKey, KeyHistory] = {}
        # A canceled task may not have noticed it yet when the next write of its key starts.
        self._timestamps_in_flight: dict[QualifiedKey, list[int]] = {}

    def is_unstamped(self, keyspace: str) -> bool:
        """Returns whether the keyspace has recently been found to have no stamps."""
        return self._monotonic() < self._unstamped_until.get(keyspace, -math.inf)

    def on_unstamped(self, keyspace: str) -> None:
        self._unstamped_until[keyspace] = self._monotonic() + UNSTAMPED_TIME

    def floor(self, key: QualifiedKey) -> int:
        """Returns the timestamp that a prepared stamp of a key must exceed."""
        with self._lock:
            # The last timestamp covers the client's own stamps whose keys it has forgotten.
            return max(self._floor(key), self._clock.last_timestamp)

    def _floor(self, key: QualifiedKey) -> int:
        history = self._histories.get(key)
        return max((history.floor if history else 0, *self._timestamps_in_flight.get(key, ())))

    def begin(self, key: QualifiedKey, stamp: Stamp) -> bool:
        """Fills in `stamp`, which the caller must pass to `finish`.

        Returns `False` instead if the write needs a stamp from `PrepareWrite`.
        """
        with self._lock:
            now = self._monotonic()
            keyspace_id = self._keyspace_ids.get(key[0])
            history = self._histories.get(key)
            is_contended = history is not None and now < history.contended_until
            timestamp = self._clock.timestamp(now)
            if keyspace_id is None or is_contended or timestamp <= self._floor(key):
                return False
            self._clock.last_timestamp = timestamp
            self._timestamps_in_flight.setdefault(key, []).append(timestamp)
        stamp.timestamp = timestamp
        # Each stamp has its own writer, because a forked process has a copy of the clock.
        stamp.writer = secrets.randbits(64) or 1
        stamp.keyspace_id = keyspace_id
        return True

    def begin_prepared(self, key: QualifiedKey, stamp: Stamp, node_time_ms: int) -> None:
        """Records a stamp from `PrepareWrite`, which the caller must pass to `finish`."""
        with self._lock:
            self._clock.observe(node_time_ms, self._monotonic())
            name = key[0]
            if self._keyspace_ids.get(name, stamp.keyspace_id) != stamp.keyspace_id:
                histories = self._histories.items()
                self._histories = {each: history for each, history in histories if each[0] != name}
            self._keyspace_ids[name] = stamp.keyspace_id
            self._timestamps_in_flight.setdefault(key, []).append(stamp.timestamp)

    def finish(
        self, key: QualifiedKey, timestamp: int, result: StampResult, node_time_ms: int = 0
    ) -> None:
        """Records that no further attempt will be sent with a stamp."""
        with self._lock:
            now = self._monotonic()
            if node_time_ms:
                self._clock.observe(node_time_ms, now)
            if result is StampResult.SUPERSEDED:
                self._remember(key).contended_until = now + CONTENTION_TIME
            elif result is StampResult.APPLIED and timestamp < self._clock.timestamp(now):
                history = self._histories.get(key)
                if history and history.floor <= timestamp and history.contended_until <= now:
                    del self._histories[key]
            elif result is not StampResult.NO_EFFECT:
                history = self._remember(key)
                history.floor = max(history.floor, timestamp)
            in_flight = self._timestamps_in_flight[key]
            in_flight.remove(timestamp)
            if not in_flight:
                del self._timestamps_in_flight[key]

    def _remember(self, key: QualifiedKey) -> KeyHistory:
        if key not in self._histories and len(self._histories) >= MAX_REMEMBERED_KEYS:
            by_floor = sorted(self._histories.items(), key=lambda item: item[1].floor)
            self._histories = dict(by_floor[MAX_REMEMBERED_KEYS // 2 :])
        return self._histories.setdefault(key, KeyHistory())

    def forget_time(self) -> None:
        """Discards the estimate of the nodes' time, so that the next write is prepared."""
        with self._lock:
            self._clock = NodeClock()
