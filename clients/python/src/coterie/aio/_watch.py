"""Watches, which resume after a node or connection fails."""

import math
from typing import Self

from coterie._arguments import checked_methods
from coterie._errors import CoterieError, Outcome, UnavailableError, WatchLostError
from coterie._model import ChangeBatch, batch_from_response
from coterie._retry import AttemptError, Deadline, Idempotency, RetryState
from coterie._routing import Attempt, Lane
from coterie.aio._core import ClientCore, logger
from coterie.aio._read_ahead import ReadAhead
from coterie.aio._runtime import Channel, sleep
from coterie.v1.watch_pb2 import WatchRequest, WatchResponse

# The delay before a failed stream is reopened, in seconds.
RECONNECT_DELAY = 0.1

LOST_REMEDY = "discard its events, and start a new watch with snapshot=True and without a token"


@checked_methods
class Watch:
    """An iterator over batches of changes, returned by `Keyspace.watch`.

    Entering its `with` block establishes the watch, so every write that starts inside the block is
    reported. If the connection fails, the watch waits for the cluster indefinitely and then
    resumes. It raises `WatchLostError` if the changes that it has missed are no longer retained,
    or if a failure interrupts the snapshot of a quorum keyspace. Discard its events in that case.

    In a strong keyspace, each change is delivered once, and the changes to one shard are in order.
    In a quorum keyspace, the latest state of each changed key is delivered at least once. Those
    events can repeat or arrive out of order, so keep the highest `version` of each key.

    Attributes:
        token: The position after the batches returned so far. Pass it as `resume_from`.
    """

    def __init__(self, core: ClientCore, request: WatchRequest, token: str, timeout: float) -> None:
        self.token = token
        self._core = core
        self._request = request
        self._timeout = timeout
        self._stream: ReadAhead | None = None
        self._is_closed = False
        self._is_established = False
        self._has_delivered = False

    def __del__(self) -> None:
        # The reader would otherwise keep the stream of an abandoned watch open.
        self._cancel_stream()

    async def __aenter__(self) -> Self:
        # The first message has no events. It only confirms the watch and reports its position.
        self._accept(await self._open(Deadline(self._timeout)))
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ChangeBatch:
        batch = await self.next_batch()
        if batch is None:
            raise StopAsyncIteration
        return batch

    def close(self) -> None:
        """Ends the watch and its iteration. Another thread or task may call this."""
        self._is_closed = True
        self._cancel_stream()

    async def next_batch(self, timeout: float = math.inf) -> ChangeBatch | None:
        """Returns the changes that have arrived, up to about 2 MiB, or waits for the next batch.

        Returns `None` after `timeout` seconds, or if the watch is closed. With a timeout of 0, the
        call waits only if it has to connect.
        """
        self._core.event_loop.check()
        deadline = Deadline(timeout)
        while not self._is_closed:
            try:
                if stream := self._stream:
                    response = await stream.take(deadline)
                    return None if response is None else self._accept(response)
                limit = deadline.remaining() if timeout else math.inf
                first = await self._open(Deadline(min(self._timeout, limit)))
                is_reconnection = self._is_established and first.HasField("created")
                batch = self._accept(first)
                # A reconnection is not progress.
                if not is_reconnection:
                    return batch
                continue
            except AttemptError as error:
                self._cancel_stream()
                # Reopening the stream raises any other permanent error.
                if error.code == "too_large":
                    raise CoterieError(error.message, error.code, Outcome.NOT_ATTEMPTED) from None
            except UnavailableError as error:
                logger.warning("cannot resume the watch on %s: %s", self._request.keyspace, error)
            await sleep(min(RECONNECT_DELAY, deadline.remaining()))
            if not deadline.remaining():
                break
        return None

    async def _open(self, deadline: Deadline) -> WatchResponse:
        """Opens a stream at `token` on any node, and returns its first message."""
        # Another snapshot would not report the keys that have disappeared since this one.
        if self._has_delivered and not self.token:
            raise WatchLostError(f"the snapshot of the watch was interrupted; {LOST_REMEDY}")
        # The name of the field is a Python keyword.
        setattr(self._request, "from", self.token)

        async def send(channel: Channel, attempt: Attempt) -> bytes:
            stream = channel.open_stream("/coterie.v1.Kv/Watch", self._request.SerializeToString())
            try:
                message = await stream.read(attempt.timeout)
            except BaseException:
                stream.cancel()
                raise
            self._stream = ReadAhead(stream)
            if self._is_closed:
                self._cancel_stream()
            return message

        info = await self._core.lookup_keyspace(self._request.keyspace, deadline)
        retry = RetryState(Idempotency.READ_ONLY, deadline, info.is_new())
        return WatchResponse.FromString(await self._core.with_retries(send, retry, lane=Lane.WATCH))

    def _accept(self, response: WatchResponse) -> ChangeBatch:
        if response.HasField("lost"):
            self._cancel_stream()
            raise WatchLostError(f"the watch cannot resume: {response.lost.reason}; {LOST_REMEDY}")
        is_unaware_of_since = response.HasField("created") and not response.created.start_time_ms
        if self._request.since_ms and not self.token and is_unaware_of_since:
            self._cancel_stream()
            message = "the node cannot start a watch in the past; upgrade it"
            raise CoterieError(message, "not_available", Outcome.NOT_ATTEMPTED)
        self.token = response.token
        self._is_established = True
        self._has_delivered |= bool(response.changes.events)
        return batch_from_response(response)

    def _cancel_stream(self) -> None:
        if stream := self._stream:
            self._stream = None
            stream.cancel()
