"""The I/O and concurrency primitives of the asyncio client.

`coterie._sync._runtime` implements the same interface with threads.
"""

import asyncio
import contextlib
import math
import weakref
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

import grpc

from coterie._retry import AttemptError, Deadline, Watchdog
from coterie._routing import Lane
from coterie._transport import CLUSTER_ID_HEADER, LEADER_HEADER, Metadata, TransportSettings
from coterie.aio._pipeline import Pipeline, can_pipeline

# A channel opens a pipeline once it has this many unary calls in flight.
MIN_CALLS_FOR_PIPELINE = 4

T = TypeVar("T")

Mutex = asyncio.Lock
sleep = asyncio.sleep


class Event:
    """A flag that tasks can wait for."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def clear(self) -> None:
        self._event.clear()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float | None) -> bool:
        """Waits up to `timeout` seconds, and returns whether the flag is set."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._event.wait()
        return self._event.is_set()


class EventLoopBinding:
    """Ties a client to the event loop of its first call, because gRPC's channels need that loop."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None

    def check(self) -> None:
        """Raises `RuntimeError` if an earlier call ran on another event loop."""
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            raise RuntimeError(
                "this client belongs to another event loop; create one client for each loop, such "
                "as for each asyncio.run, or use the synchronous coterie.Client"
            )


class Task:
    """Runs a function in the background."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._task = asyncio.create_task(function())

    def is_done(self) -> bool:
        return self._task.done()

    def cancel(self) -> None:
        self._task.cancel()

    async def join(self) -> None:
        """Waits until the function has ended, which includes its cancellation."""
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.result()


class UncancelableTask(asyncio.Task[T]):
    """A task that also survives the cancellation of all tasks at the end of `asyncio.run`."""

    def cancel(self, msg: object = None) -> bool:
        return False


async def run_to_completion(function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Calls `function`, and delays a cancellation of the calling task until it has returned.

    The function must end in bounded time. It cannot use `asyncio.timeout`.
    """
    task = UncancelableTask(function())
    cancellation = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from task.exception()
    return task.result()


class Stream:
    """The responses of a streaming call."""

    def __init__(
        self,
        address: str,
        settings: TransportSettings,
        call: "grpc.aio.UnaryStreamCall[bytes, bytes]",
    ) -> None:
        self._address = address
        self._settings = settings
        self._call = call

    async def read(self, timeout: float) -> bytes:
        """Returns the next message. Any error, including a timeout, ends the stream."""
        with attempt_errors(self._address):
            async with asyncio.timeout(timeout if timeout < math.inf else None):
                message = await self._call.read()
                headers = await self._call.initial_metadata()
        if not isinstance(message, bytes):
            raise AttemptError.no_response(self._address, "the stream ended")
        self._settings.check_cluster(self._address, headers.get(CLUSTER_ID_HEADER))
        return message

    def is_open(self) -> bool:
        return not self._call.done()

    def cancel(self) -> None:
        self._call.cancel()


class WatchdogTimer:
    """Consults a watchdog at its interval, and cancels the call if the watchdog decides so."""

    def __init__(self, call: "grpc.aio.UnaryUnaryCall[bytes, bytes]", watchdog: Watchdog) -> None:
        self._call = call
        self._watchdog = watchdog
        self._schedule()

    def stop(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._watchdog.interval, self._check)

    def _check(self) -> None:
        if self._call.done():
            return
        if self._watchdog.should_cancel():
            self._call.cancel()
        else:
            self._schedule()


class Channel:
    """The connection to one node. Failed calls raise `AttemptError`."""

    def __init__(self, address: str, settings: TransportSettings, lane: Lane = Lane.MAIN) -> None:
        self.address = address
        self._settings = settings
        options = settings.options(lane)
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        self._unary_calls = 0
        self._pipeline: Pipeline | None = None
        # Includes the tasks of earlier pipelines, which may still be receiving results.
        self._pipeline_tasks: set[asyncio.Task[None]] = set()
        if settings.credentials is None:
            self._channel = grpc.aio.insecure_channel(address, options)
        else:
            self._channel = grpc.aio.secure_channel(address, settings.credentials, options)

    async def call(
        self, method: str, request: bytes, timeout: float, watchdog: Watchdog | None = None
    ) -> tuple[bytes, str | None]:
        """Returns the response, and the address of the shard's leader if the node reported it."""
        if can_pipeline(method, request) and (pipeline := self._open_pipeline()):
            deadline = Deadline(timeout)
            if reply := await pipeline.call(method, request, timeout, watchdog):
                return reply
            timeout = deadline.remaining()
        self._unary_calls += 1
        try:
            return await self._call_unary(method, request, timeout, watchdog)
        finally:
            self._unary_calls -= 1

    def _open_pipeline(self) -> Pipeline | None:
        """Returns the pipeline if it is open. Starts one for later calls if the channel is busy."""
        pipeline = self._pipeline
        if pipeline and pipeline.is_open:
            return pipeline
        is_busy = self._unary_calls >= MIN_CALLS_FOR_PIPELINE
        if is_busy and not (pipeline and pipeline.replace_at.remaining()):
            with attempt_errors(self.address):
                self._pipeline = Pipeline(self._channel, self.address, self._settings)
            self._pipeline_tasks.add(self._pipeline.task)
            self._pipeline.task.add_done_callback(self._pipeline_tasks.discard)
        return None

    async def _call_unary(
        self, method: str, request: bytes, timeout: float, watchdog: Watchdog | None
    ) -> tuple[bytes, str | None]:
        send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(method)
        with attempt_errors(self.address):
            call = send(request, timeout=timeout, metadata=self._metadata())
            timer = WatchdogTimer(call, watchdog) if watchdog else None
            try:
                response = await call
            finally:
                if timer:
                    timer.stop()
            headers = await call.initial_metadata()
        self._settings.check_cluster(self.address, headers.get(CLUSTER_ID_HEADER))
        leader = headers.get(LEADER_HEADER)
        return response, leader if isinstance(leader, str) else None

    def open_stream(self, method: str, request: bytes) -> Stream:
        send: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(method)
        with attempt_errors(self.address):
            stream = Stream(self.address, self._settings, send(request, metadata=self._metadata()))
        self._streams.add(stream)
        return stream

    def has_open_streams(self) -> bool:
        return any(stream.is_open() for stream in self._streams)

    async def close(self) -> None:
        await self._channel.close(None)
        for task in list(self._pipeline_tasks):
            task.cancel()
            await asyncio.wait([task])

    def _metadata(self) -> Metadata:
        return self._settings.metadata(self.address)


@contextlib.contextmanager
def attempt_errors(address: str) -> Iterator[None]:
    """Converts gRPC's exceptions to `AttemptError`."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        trailers = {name: value for name, value in tuple(error.trailing_metadata() or ())}
        message = error.details() or ""
        raise AttemptError.from_status(address, error.code(), message, trailers) from None
    except TimeoutError:
        raise AttemptError.no_response(address, "timed out") from None
    except grpc.aio.UsageError as error:
        raise AttemptError.no_response(address, str(error)) from None
    except asyncio.CancelledError:
        # gRPC also raises this in a task that was not canceled, if its call or channel was closed.
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise AttemptError.no_response(address, "the call was canceled") from None
