"""Numbers the writes to strong keyspaces, so that a shard can deduplicate retries.

The client acknowledges a sequence number once that write and all earlier writes in the session
have finished. A session allows only `SESSION_WINDOW` unacknowledged writes, so the client has
separate sessions for each shard, and opens another one when all of them are full. The number of
sessions is therefore bounded by the application's concurrency.

See Ongaro 2014, section 6.3. This module performs no I/O.
"""

import os
import secrets
import threading
import time
from dataclasses import dataclass, field

from coterie._routing import Shard
from coterie.v1.transaction_pb2 import Session

# The maximum number of unacknowledged writes that a node accepts in one session.
SESSION_WINDOW = 64


@dataclass
class SequenceWindow:
    """The sequence numbers of one session."""

    started_ms: int
    client: str = field(default_factory=lambda: secrets.token_hex(8))
    next_sequence: int = 1
    in_flight: set[int] = field(default_factory=set)

    def acknowledged(self) -> int:
        return min(self.in_flight, default=self.next_sequence) - 1

    def has_space(self) -> bool:
        return self.next_sequence <= self.acknowledged() + SESSION_WINDOW


class Sessions:
    """A client's sessions. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: dict[Shard, list[SequenceWindow]] = {}
        self._clock_offset_ms = 0
        self._process_id = os.getpid()

    def begin(self, shard: Shard) -> Session:
        """Allocates a sequence number for a write. The caller must pass it to `finish`."""
        with self._lock:
            # A forked process must not continue its parent's sessions. If both sent the same write
            # with the same number, the shard would discard one of them as a duplicate.
            if self._process_id != os.getpid():
                self._process_id = os.getpid()
                self._windows.clear()
            windows = self._windows.setdefault(shard, [])
            window = next((window for window in windows if window.has_space()), None)
            if window is None:
                window = SequenceWindow(max(1, wall_clock_ms() + self._clock_offset_ms))
                windows.append(window)
            session = Session(
                client=window.client,
                started_ms=window.started_ms,
                sequence=window.next_sequence,
                acknowledged_sequence=window.acknowledged(),
            )
            window.in_flight.add(session.sequence)
            window.next_sequence += 1
            return session

    def finish(self, shard: Shard, session: Session) -> None:
        """Records that a write will not be retried, so that later writes acknowledge it."""
        with self._lock:
            for window in self._windows.get(shard, []):
                if window.client == session.client:
                    window.in_flight.discard(session.sequence)

    def abandon(self, shard: Shard, session: Session, suggested_start_ms: int | None) -> None:
        """Discards a session that the shard rejected, and corrects the clock for new sessions.

        The shard's other sessions are discarded too, because they have probably expired as well.
        """
        with self._lock:
            if suggested_start_ms is not None:
                self._clock_offset_ms = suggested_start_ms - wall_clock_ms()
            # Another write may already have replaced the session.
            if any(window.client == session.client for window in self._windows.get(shard, [])):
                del self._windows[shard]


def wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000
