"""The I/O and concurrency primitives of the synchronous client.

`coterie.aio._runtime` implements the same interface with asyncio.
"""

import contextlib
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent import futures
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from coterie._retry import AttemptError, Watchdog
from coterie._routing import Lane
from coterie._transport import CLUSTER_ID_HEADER, LEADER_HEADER, Metadata, TransportSettings

# How often the watchdog thread looks at the calls in flight, in seconds.
WATCHDOG_TICK = 0.025
# The thread ends after this many seconds without a call.
WATCHDOG_IDLE_TIME = 1.0

T = TypeVar("T")

Event = threading.Event
Mutex = threading.Lock
sleep = time.sleep


class EventLoopBinding:
    """The synchronous client has no event loop, so any thread may use it."""

    def check(self) -> None:
        pass


class Task:
    """Runs a function in the background."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=function, name="coterie", daemon=True)
        self._thread.start()

    def is_done(self) -> bool:
        return not self._thread.is_alive()

    def cancel(self) -> None:
        """Does nothing, because a thread cannot be interrupted. The function runs to its end."""

    def join(self) -> None:
        self._thread.join()


def run_to_completion(function: Callable[[], T]) -> T:
    """Calls `function`, and delays an exception from a signal handler until it has returned.

    A second such exception is raised immediately, so that pressing Ctrl-C twice ends the wait.
    """
    # Signal handlers run only in the main thread.
    if threading.current_thread() is not threading.main_thread():
        return function()
    future: futures.Future[T] = futures.Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

    try:
        Task(run)
        futures.wait([future])
    except BaseException:
        if future.cancel():
            # The thread has not called the function, and may not even exist.
            with contextlib.suppress(Exception):
                function()
        else:
            futures.wait([future])
        raise
    return future.result()


class Stream:
    """The responses of a streaming call."""

    def __init__(self, address: str, settings: TransportSettings, call: Any) -> None:
        self._address = address
        self._settings = settings
        self._call = call

    def read(self, timeout: float) -> bytes:
        """Returns the next message. Any error, including a timeout, ends the stream."""
        # gRPC has no timeout for a single message, so a timer cancels the whole call.
        timer = threading.Timer(timeout, self.cancel)
        timer.daemon = True
        if timeout < math.inf:
            timer.start()
        try:
            with attempt_errors(self._address):
                message: bytes | None = next(self._call, None)
        finally:
            timer.cancel()
        if message is None:
            raise AttemptError.no_response(self._address, "the stream ended")
        headers = dict(self._call.initial_metadata())
        self._settings.check_cluster(self._address, headers.get(CLUSTER_ID_HEADER))
        return message

    def is_open(self) -> bool:
        return not self._call.done()

    def cancel(self) -> None:
        self._call.cancel()


@dataclass(eq=False)
class WatchedCall:
    watchdog: Watchdog
    cancel: Callable[[], None]
    check_at: float


class WatchdogThread:
    """Consults the watchdogs of the blocking calls of all clients. It runs only while needed."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._calls: set[WatchedCall] = set()
        self._last_added_at = 0.0
        self._task: Task | None = None

    def add(self, watchdog: Watchdog, cancel: Callable[[], None]) -> WatchedCall:
        """Starts to watch a call. The caller must pass the result to `remove`."""
        with self._lock:
            if self._task is None or self._task.is_done():
                self._task = Task(self._run)
            self._last_added_at = time.monotonic()
            call = WatchedCall(watchdog, cancel, self._last_added_at + watchdog.interval)
            self._calls.add(call)
            return call

    def remove(self, call: WatchedCall) -> None:
        with self._lock:
            self._calls.discard(call)

    def _run(self) -> None:
        while True:
            sleep(WATCHDOG_TICK)
            with self._lock:
                now = time.monotonic()
                if not self._calls and now >= self._last_added_at + WATCHDOG_IDLE_TIME:
                    self._task = None
                    return
                due = [call for call in self._calls if call.check_at <= now]
            for call in due:
                call.check_at = now + call.watchdog.interval
                if call.watchdog.should_cancel():
                    self.remove(call)
                    call.cancel()


WATCHDOG_THREAD = WatchdogThread()


class Channel:
    """The connection to one node. Failed calls raise `AttemptError`."""

    def __init__(self, address: str, settings: TransportSettings, lane: Lane = Lane.MAIN) -> None:
        self.address = address
        self._settings = settings
        self._options = settings.options(lane)
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        # Protects the replacement of `_channel`.
        self._lock = threading.Lock()
        self._is_closed = False
        self._channel = self._open()

    def _open(self) -> grpc.Channel:
        settings = self._settings
        if settings.credentials is None:
            return grpc.insecure_channel(self.address, self._options)
        return grpc.secure_channel(self.address, settings.credentials, self._options)

    def call(
        self, method: str, request: bytes, timeout: float, watchdog: Watchdog | None = None
    ) -> tuple[bytes, str | None]:
        """Returns the response, and the address of the shard's leader if the node reported it."""
        channel = self._channel
        with attempt_errors(self.address):
            send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(method)
            metadata = self._metadata()
            call: Any
            if watchdog is None:
                response, call = send.with_call(request, timeout=timeout, metadata=metadata)
            elif watchdog.may_close_channel:
                # Only closing its channel interrupts a blocking call. A future can be canceled on
                # its own, but gRPC starts a thread for it, which adds a quarter to the CPU time.
                watched = WATCHDOG_THREAD.add(watchdog, lambda: self._reopen(channel))
                try:
                    response, call = send.with_call(request, timeout=timeout, metadata=metadata)
                finally:
                    WATCHDOG_THREAD.remove(watched)
            else:
                call = send.future(request, timeout=timeout, metadata=metadata)
                response = self._watch(call, watchdog)
        headers = dict(call.initial_metadata())
        self._settings.check_cluster(self.address, headers.get(CLUSTER_ID_HEADER))
        leader = headers.get(LEADER_HEADER)
        return response, leader if isinstance(leader, str) else None

    def _watch(self, call: "grpc.Future[bytes]", watchdog: Watchdog) -> bytes:
        """Returns the response of `call`, or cancels it and raises `AttemptError`."""
        try:
            while True:
                with contextlib.suppress(grpc.FutureTimeoutError):
                    return call.result(watchdog.interval)
                if watchdog.should_cancel() and not call.done():
                    raise AttemptError.no_response(self.address, "the request is overdue")
        finally:
            call.cancel()

    def _reopen(self, channel: grpc.Channel) -> None:
        """Cancels all calls on `channel`. Later calls use a new connection."""
        with self._lock:
            if self._is_closed or self._channel is not channel:
                return
            self._channel = self._open()
        channel.close()

    def open_stream(self, method: str, request: bytes) -> Stream:
        with attempt_errors(self.address):
            send: grpc.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(method)
            stream = Stream(self.address, self._settings, send(request, metadata=self._metadata()))
        self._streams.add(stream)
        return stream

    def has_open_streams(self) -> bool:
        return any(stream.is_open() for stream in self._streams)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        self._channel.close()

    def _metadata(self) -> Metadata:
        return self._settings.metadata(self.address)


@contextlib.contextmanager
def attempt_errors(address: str) -> Iterator[None]:
    """Converts gRPC's exceptions to `AttemptError`."""
    try:
        yield
    except grpc.RpcError as error:
        trailers: Any = error.trailing_metadata() or ()
        message = error.details() or ""
        raise AttemptError.from_status(address, error.code(), message, dict(trailers)) from None
    except ValueError as error:
        # gRPC raises this if another thread has closed the channel.
        raise AttemptError.no_response(address, str(error)) from None
