"""Reads the messages of a watch in the background, so that a slow consumer gets larger batches."""

import math
from collections import deque
from dataclasses import replace

from coterie._retry import AttemptError, Deadline
from coterie.aio._runtime import Event, Stream, Task
from coterie.v1.watch_pb2 import WatchResponse

# Reading pauses once the waiting messages have this size.
MAX_WAITING_BYTES = 1 << 20


class ReadAhead:
    """The messages that have arrived on a stream. It has one consumer, and anyone may cancel it."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._waiting: deque[WatchResponse] = deque()
        self._error: AttemptError | None = None
        self._changed = Event()
        # Only the reader writes the first number, and only the consumer the second.
        self._received_bytes = 0
        self._taken_bytes = 0
        self._is_reading = False
        self._resume()

    def cancel(self) -> None:
        """Ends the stream, and with it the reader."""
        self._stream.cancel()

    async def take(self, deadline: Deadline) -> WatchResponse | None:
        """Returns the next message, or `None` at the deadline. Consecutive changes are merged.

        Raises:
            AttemptError: The stream has ended, and all its messages have been taken.
        """
        while True:
            self._changed.clear()
            # The reader stores its error last, so this order cannot skip a message.
            error = self._error
            if self._waiting:
                return self._merge_waiting()
            if error:
                raise replace(error)
            self._resume()
            timeout = deadline.remaining()
            if not await self._changed.wait(timeout if timeout < math.inf else None):
                return None

    def _merge_waiting(self) -> WatchResponse:
        merged = self._waiting.popleft()
        self._taken_bytes += merged.ByteSize()
        # The count is fixed, because the reader may keep adding messages.
        for _ in range(len(self._waiting)):
            if not (merged.HasField("changes") and self._waiting[0].HasField("changes")):
                break
            message = self._waiting.popleft()
            self._taken_bytes += message.ByteSize()
            merged.changes.events.extend(message.changes.events)
            merged.token = message.token
            merged.partial = message.partial
        self._resume()
        return merged

    def _resume(self) -> None:
        if not self._is_reading and not self._error:
            self._is_reading = True
            self._reader = Task(self._read)

    async def _read(self) -> None:
        try:
            while self._received_bytes - self._taken_bytes < MAX_WAITING_BYTES:
                message = WatchResponse.FromString(await self._stream.read(math.inf))
                # Without events, the node only keeps the stream open, which is not progress.
                if message.changes.events or not message.HasField("changes"):
                    self._received_bytes += message.ByteSize()
                    self._waiting.append(message)
                    self._changed.set()
        except AttemptError as error:
            # The copy has no traceback, which would form a reference cycle with the gRPC call.
            self._error = replace(error)
        finally:
            self._is_reading = False
            self._changed.set()
