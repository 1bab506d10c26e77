"""The I/O and concurrency primitives of the synchronous client.

`coterie.aio._runtime` implements the same interface with asyncio.
"""

import contextlib
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, TypeVar

import grpc

from coterie._retry import AttemptError, Watchdog
from coterie._transport import CLUSTER_ID_HEADER, Metadata, TransportSettings

T = TypeVar("T")

Event = threading.Event
Mutex = threading.Lock
sleep = time.sleep


class Task:
    """Runs a function in the background."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=function, name="coterie", daemon=True)
        self._thread.start()

    def is_done(self) -> bool:
        return not self._thread.is_alive()

    def join(self) -> None:
        self._thread.join()


def run_to_completion(function: Callable[[], T]) -> T:
    """Calls `function`, and delays an exception from a signal handler until it has returned.

    A second such exception is raised immediately, so that pressing Ctrl-C twice ends the wait.
    """
    future: futures.Future[T] = futures.Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

    try:
        # Signal handlers run only in the main thread.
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


class Channel:
    """The connection to one node. Failed calls raise `AttemptError`."""

    def __init__(self, address: str, settings: TransportSettings) -> None:
        self.address = address
        self._settings = settings
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        if settings.credentials is None:
            self._channel = grpc.insecure_channel(address, settings.options)
        else:
            self._channel = grpc.secure_channel(address, settings.credentials, settings.options)

    def call(
        self, method: str, request: bytes, timeout: float, watchdog: Watchdog | None = None
    ) -> tuple[bytes, str | None]:
        """Returns the response, and the address of the shard's leader if the node reported it."""
        with attempt_errors(self.address):
            send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(method)
            metadata = self._metadata()
            call: Any
            if watchdog:
                call = send.future(request, timeout=timeout, metadata=metadata)
                response = self._watch(call, watchdog)
            else:
                response, call = send.with_call(request, timeout=timeout, metadata=metadata)
        headers = dict(call.initial_metadata())
        self._settings.check_cluster(self.address, headers.get(CLUSTER_ID_HEADER))
        leader = headers.get("coterie-leader")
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

    def open_stream(self, method: str, request: bytes) -> Stream:
        with attempt_errors(self.address):
            send: grpc.UnaryStreamMultiCallable[bytes, bytes] = self._channel.unary_stream(method)
            stream = Stream(self.address, self._settings, send(request, metadata=self._metadata()))
        self._streams.add(stream)
        return stream

    def has_open_streams(self) -> bool:
        return any(stream.is_open() for stream in self._streams)

    def close(self) -> None:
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
