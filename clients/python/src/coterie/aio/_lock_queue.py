"""Queues the callers of one client that wait for the same lock, so that only one sends requests.

A queue only saves work: the lock's key alone decides who holds the lock.
"""

import contextlib
import os
import threading
import weakref
from collections import deque
from collections.abc import Iterator

from coterie._retry import Deadline
from coterie.aio._runtime import Event

# The first waiter waits this many seconds for a holder in the same client, and then tries to
# acquire the lock anyway. That holder's key may have been deleted.
HANDOVER_TIME = 0.02


class LockQueue:
    """The waiters for one lock, in the order of their arrival."""

    def __init__(self) -> None:
        # Set once the latest holder in this client has released the lock.
        self.released: Event | None = None
        self._lock = threading.Lock()
        self._turns: deque[Event] = deque()

    @contextlib.contextmanager
    def join(self) -> Iterator[Event]:
        """Keeps a place in the queue. Yields an event that is set when that place is the first."""
        turn = Event()
        try:
            with self._lock:
                self._turns.append(turn)
                self._turns[0].set()
            yield turn
        finally:
            with self._lock, contextlib.suppress(ValueError):
                self._turns.remove(turn)
                if self._turns:
                    self._turns[0].set()

    async def wait_for(self, turn: Event, deadline: Deadline) -> None:
        """Waits until the caller should try to acquire the lock, but not beyond `deadline`."""
        timeout = deadline.remaining()
        if await turn.wait(timeout if timeout < threading.TIMEOUT_MAX else None) and self.released:
            await self.released.wait(min(HANDOVER_TIME, deadline.remaining()))


class LockQueues:
    """The queues of a client. Each exists for as long as it is referenced."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queues = weakref.WeakValueDictionary[tuple[int, str, bytes], LockQueue]()

    def get(self, keyspace: str, key: bytes) -> LockQueue:
        with self._lock:
            # A forked process must not wait behind the threads of its parent.
            return self._queues.setdefault((os.getpid(), keyspace, key), LockQueue())
