"""Multiplexes the concurrent calls of the asyncio client over one `Kv/Pipeline` stream.

gRPC's cost is per message, and one message carries all calls that have started since the previous
one. A call that the stream certainly did not execute is left to the caller, which sends it as a
unary call and so gets the exact error.
"""

import asyncio
import contextlib
import itertools
import math

import grpc

from coterie._errors import Outcome
from coterie._retry import AttemptError, Deadline, Watchdog
from coterie._transport import CLUSTER_ID_HEADER, LEADER_HEADER, TransportSettings
from coterie.v1.kv_pb2 import PipelinedResult, PipelineRequest, PipelineResponse

# The field of `AnyRequest` and `AnyResponse` for each method that is pipelined.
FIELDS = {
    f"/coterie.v1.Kv/{name}": name.lower()
    for name in ("Append", "Delete", "Expire", "Get", "Increment", "Put", "Transact", "Update")
}
# Together, these limits keep a message below the 4 MiB that a node accepts.
MAX_REQUEST_BYTES = 16 * 1024
MAX_CALLS_PER_MESSAGE = 128
# While most calls are at the node, a new one waits up to this many seconds for others to join it.
MAX_SEND_DELAY = 0.001
# The stream is closed after this many seconds without a new call.
IDLE_TIME = 5.0
# The seconds before a closed stream is replaced. A proxy may reject every stream.
REOPEN_DELAY = 0.2

TIMED_OUT = "timed out"
STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}


def can_pipeline(method: str, request: bytes) -> bool:
    return method in FIELDS and len(request) <= MAX_REQUEST_BYTES


class PendingCall:
    """A call that waits for its result, its timeout or its watchdog."""

    def __init__(
        self, field: str, request: bytes, timeout: float, watchdog: Watchdog | None
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._watchdog = watchdog
        self.field = field
        self.request = request
        # On the clock of the event loop.
        self.deadline = self._loop.time() + timeout
        # The node's result, the reason why there is none, or `None` if the call was not executed.
        self.result: asyncio.Future[PipelinedResult | str | None] = self._loop.create_future()
        self._start_timer(timeout)

    def finish(self, result: PipelinedResult | str | None) -> None:
        if not self.result.done():
            self.result.set_result(result)

    def _start_timer(self, remaining: float) -> None:
        if self._watchdog and self._watchdog.interval < remaining:
            self.timer = self._loop.call_later(self._watchdog.interval, self._check, self._watchdog)
        else:
            self.timer = self._loop.call_at(self.deadline, self.finish, TIMED_OUT)

    def _check(self, watchdog: Watchdog) -> None:
        if not self.result.done() and watchdog.should_cancel():
            self.finish("the request is overdue")
        self._start_timer(self.deadline - self._loop.time())


class Pipeline:
    """One stream. It accepts calls from when the node has confirmed it until it starts to close."""

    def __init__(
        self, channel: grpc.aio.Channel, address: str, settings: TransportSettings
    ) -> None:
        self.is_open = False
        # When another stream may replace this one.
        self.replace_at = Deadline(math.inf)
        self._address = address
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        # A call leaves these tables when its caller stops waiting.
        self._unsent: dict[int, PendingCall] = {}
        self._sent: dict[int, PendingCall] = {}
        self._wake_sender = asyncio.Event()
        self._delay: asyncio.TimerHandle | None = None
        method: grpc.aio.StreamStreamMultiCallable[bytes, bytes]
        method = channel.stream_stream("/coterie.v1.Kv/Pipeline")
        self._stream = method(metadata=settings.metadata(address))
        self.task = asyncio.create_task(self._run())

    async def call(
        self, method: str, request: bytes, timeout: float, watchdog: Watchdog | None
    ) -> tuple[bytes, str | None] | None:
        """Like `Channel.call`, on an open stream. Returns `None` if the call was not executed."""
        number = next(self._numbers)
        call = PendingCall(FIELDS[method], request, timeout, watchdog)
        self._unsent[number] = call
        # Without the delay, each result would lead to a message with only one call.
        if len(self._unsent) >= len(self._sent):
            self._wake_sender.set()
        elif self._delay is None:
            self._delay = self._loop.call_later(MAX_SEND_DELAY, self._wake_sender.set)
        try:
            result = await call.result
        finally:
            call.timer.cancel()
            self._unsent.pop(number, None)
            self._sent.pop(number, None)
        if result is None:
            return None
        if isinstance(result, str):
            raise AttemptError.no_response(self._address, result, result == TIMED_OUT)
        if result.HasField("error"):
            error = result.error
            status = STATUS_CODES.get(error.grpc_code, grpc.StatusCode.UNKNOWN)
            trailers: dict[str, str | bytes] = dict(result.metadata)
            trailers["grpc-status-details-bin"] = error.details
            raise AttemptError.from_status(self._address, status, error.message, trailers)
        response = getattr(result.response, call.field).SerializeToString()
        return response, result.metadata.get(LEADER_HEADER)

    async def _run(self) -> None:
        # Unless the node states otherwise, it may have executed the calls that have no result.
        unanswered: str | None = "the stream ended"
        sender = None
        try:
            headers = await self._stream.initial_metadata()
            # A node sends at least `date`. The headers are empty if the stream has failed.
            if len(headers):
                self._settings.check_cluster(self._address, headers.get(CLUSTER_ID_HEADER))
                self.is_open = True
                sender = asyncio.create_task(self._send())
            while isinstance(message := await self._stream.read(), bytes):
                self._dispatch(PipelineResponse.FromString(message))
        except grpc.aio.AioRpcError as error:
            trailers = dict(tuple(error.trailing_metadata() or ()))
            was_executed = trailers.get("coterie-outcome") != Outcome.NOT_ATTEMPTED
            unanswered = (error.details() or unanswered) if was_executed else None
        except (AttemptError, grpc.aio.UsageError):
            pass
        finally:
            self._close()
            self._stream.cancel()
            for call in self._sent.values():
                call.finish(unanswered)
            if sender:
                sender.cancel()
                await asyncio.wait([sender])

    def _dispatch(self, response: PipelineResponse) -> None:
        for result in response.results:
            if call := self._sent.get(result.number):
                call.finish(result)
        if response.closing:
            self._close()

    def _close(self) -> None:
        """Stops sending. The calls that have been sent still get their results."""
        self.is_open = False
        self.replace_at = Deadline(REOPEN_DELAY)
        for call in self._unsent.values():
            call.finish(None)
        self._wake_sender.set()

    async def _send(self) -> None:
        # The receiver gets the same error.
        with contextlib.suppress(grpc.aio.BaseError, asyncio.InvalidStateError):
            while self.is_open:
                idle_timer = self._loop.call_later(IDLE_TIME, self._close)
                try:
                    await self._wake_sender.wait()
                finally:
                    idle_timer.cancel()
                if self.is_open and (message := self._take_unsent()).calls:
                    await self._stream.write(message.SerializeToString())
            await self._stream.done_writing()

    def _take_unsent(self) -> PipelineRequest:
        message = PipelineRequest(unordered=True)
        now = self._loop.time()
        for number in list(itertools.islice(self._unsent, MAX_CALLS_PER_MESSAGE)):
            call = self._unsent.pop(number)
            # The caller may have been canceled, and not have run since.
            if not call.result.done():
                self._sent[number] = call
                timeout_ms = max(1, round((call.deadline - now) * 1000))
                encoded = message.calls.add(number=number, timeout_ms=timeout_ms)
                getattr(encoded.request, call.field).MergeFromString(call.request)
        if not self._unsent:
            self._wake_sender.clear()
        if self._delay:
            self._delay.cancel()
            self._delay = None
        return message
