"""The retry loop of a call, and the state that all handles of a client share."""

import contextlib
import functools
import logging
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from google.protobuf.message import Message

from coterie._errors import CoterieError, Outcome
from coterie._retry import AttemptError, Deadline, Failure, Idempotency, RetryState, Watchdog
from coterie._routing import Attempt, Lane, RoutingTable, Shard, shard_number
from coterie._session import Sessions
from coterie._stamps import Stamps
from coterie._transport import TransportSettings
from coterie.aio._lock_queue import LockQueues
from coterie.aio._runtime import Channel, EventLoopBinding, Task, run_to_completion, sleep
from coterie.v1 import keyspace_pb2, status_pb2

# The maximum time that a call spends on refreshing the member list, in seconds.
REFRESH_TIMEOUT = 2.0
# The timeout of a probe of a suspended node, in seconds.
PROBE_TIMEOUT = 1.0
# All nodes are expected to learn of a new keyspace within this many seconds.
KEYSPACE_PROPAGATION_TIME = 5.0
# The number of nodes to query before reporting that a keyspace does not exist.
MAX_KEYSPACE_LOOKUPS = 3

T = TypeVar("T")
Response = TypeVar("Response", bound=Message)

logger = logging.getLogger("coterie")


@dataclass(frozen=True)
class KeyspaceInfo:
    """The properties of a keyspace that determine how its requests are routed and retried."""

    id: int
    # 0 in a quorum keyspace.
    shard_count: int
    known_everywhere_at: Deadline

    def shard_of(self, key: bytes) -> Shard | None:
        return Shard(self.id, shard_number(key, self.shard_count)) if self.shard_count else None

    def is_new(self) -> bool:
        return self.known_everywhere_at.remaining() > 0


class ChannelKey(NamedTuple):
    address: str
    lane: Lane


class ClientCore:
    """The connections, routing table, sessions, stamps and keyspace cache of a client."""

    def __init__(self, routing: RoutingTable, settings: TransportSettings) -> None:
        self.routing = routing
        self.stamps = Stamps()
        self.lock_queues = LockQueues()
        self.event_loop = EventLoopBinding()
        self._settings = settings
        self._sessions = Sessions()
        self._keyspaces: dict[str, KeyspaceInfo] = {}
        # Protects the following attributes. It is never held during I/O.
        self._lock = threading.Lock()
        self._channels: dict[ChannelKey, Channel] = {}
        # Channels that were replaced. Each stays open until its attempts and streams have ended.
        self._replaced_channels: list[Channel] = []
        self._attempts_in_flight: dict[Channel, int] = {}
        # The latest probe of each node.
        self._probes: dict[str, Task] = {}
        self._is_closed = False

    async def close(self) -> None:
        await run_to_completion(self._close_channels)

    async def _close_channels(self) -> None:
        with self._lock:
            self._is_closed = True
            channels = [*self._channels.values(), *self._replaced_channels]
            self._channels.clear()
            self._replaced_channels.clear()
        for channel in channels:
            await channel.close()
        for probe in self._probes.values():
            await probe.join()

    async def call(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        retry: RetryState,
        shard: Shard | None = None,
        is_local: bool = False,
    ) -> Response:
        """Sends a unary call with retries. `method` has the form `Service/Method`.

        A call that `is_local` goes only to nodes in the client's region.
        """
        # Every attempt has the same sequence number, so that the shard can discard duplicates.
        session_shard = shard if retry.idempotency is Idempotency.SESSION else None
        session = self._sessions.begin(session_shard) if session_shard else None

        async def send(channel: Channel, attempt: Attempt) -> Response:
            nonlocal session
            if session_shard:
                session = session or self._sessions.begin(session_shard)
                getattr(request, "session").CopyFrom(session)  # noqa: B009
            path = f"/coterie.v1.{method}"
            try:
                response, leader = await channel.call(
                    path, request.SerializeToString(), attempt.timeout, self._watchdog(attempt)
                )
            except AttemptError as error:
                failure = retry.classify(error)
                is_rejected = failure in (Failure.SESSION_EXPIRED, Failure.SESSION_INVALID)
                if session_shard and session and is_rejected:
                    # `RetryState` allows another attempt, which then starts a new session, only if
                    # no attempt in this session can have been applied.
                    self._sessions.abandon(session_shard, session, error.session_start_ms)
                    session = None
                raise
            self.routing.on_leader(shard, leader)
            return response_type.FromString(response)

        try:
            return await self.with_retries(send, retry, shard, is_local)
        finally:
            if session_shard and session:
                self._sessions.finish(session_shard, session)

    def _watchdog(self, attempt: Attempt) -> Watchdog | None:
        if not attempt.is_watched:
            return None

        def should_cancel() -> bool:
            should_move = self.routing.should_move(attempt)
            # If all callers are waiting, no new attempt would start the probes that are due.
            self._start_probes()
            return should_move

        return Watchdog(attempt.watch_interval, should_cancel, attempt.lane is Lane.EXPRESS)

    async def with_retries(
        self,
        send: Callable[[Channel, Attempt], Awaitable[T]],
        retry: RetryState,
        shard: Shard | None = None,
        is_local: bool = False,
        lane: Lane | None = None,
    ) -> T:
        """Calls `send` for each attempt, until it succeeds or `retry` gives up."""
        self.event_loop.check()
        if self.routing.claim_refresh():
            await self._refresh_members(min(REFRESH_TIMEOUT, retry.attempt_timeout() / 2))
        # A local call cannot be routed without the members, so it does not rely on another call to
        # fetch them. A seed that has not joined the cluster reports none, so each seed gets a turn.
        if is_local and self.routing.needs_members():
            for _ in self.routing.addresses():
                if self.routing.needs_members():
                    await self._refresh_members(retry.attempt_timeout() / 2)
        while True:
            self._start_probes()
            address = self.routing.choose_node(shard, retry.attempts_by_node, is_local)
            if address is None:
                message = (
                    f'no known node is in region "{self.routing.region}"; check that the cluster '
                    "is reachable and has this region, or set region_failover"
                )
                raise CoterieError(message, "unreachable", retry.outcome())
            attempt = self.routing.begin_attempt(address, retry, shard, is_local)
            attempt.lane = lane or attempt.lane
            try:
                return await self._attempt(send, attempt, retry)
            except AttemptError as error:
                delay = retry.on_failure(address, error, len(self.routing.addresses(is_local)))
            await sleep(delay)

    async def _attempt(
        self, send: Callable[[Channel, Attempt], Awaitable[T]], attempt: Attempt, retry: RetryState
    ) -> T:
        """Makes one attempt, and reports its result to the routing table."""
        address = attempt.address
        channel = self._acquire_channel(ChannelKey(address, attempt.lane))
        if channel is None:
            raise CoterieError("the client is closed", "closed", retry.outcome())
        try:
            result = await send(channel, attempt)
        except AttemptError as error:
            logger.debug("attempt on %s failed: %s", address, error.message)
            self.routing.on_failure(attempt, error)
            if self.routing.claim_reconnect(address):
                self._replace_channels(address)
            raise
        else:
            self.routing.on_success(attempt)
            return result
        finally:
            for unused in self._release_channel(channel):
                await unused.close()

    def _acquire_channel(self, key: ChannelKey) -> Channel | None:
        """Returns the channel to a node for one attempt, or `None` if the client is closed."""
        with self._lock:
            if self._is_closed:
                return None
            channel = self._channels.get(key)
            if channel is None:
                channel = self._channels[key] = Channel(key.address, self._settings, key.lane)
            self._attempts_in_flight[channel] = self._attempts_in_flight.get(channel, 0) + 1
            return channel

    def _release_channel(self, channel: Channel) -> list[Channel]:
        """Ends an attempt, and returns the replaced channels that the caller must close."""
        with self._lock:
            self._attempts_in_flight[channel] -= 1
            if not self._attempts_in_flight[channel]:
                del self._attempts_in_flight[channel]
            unused = [
                replaced
                for replaced in self._replaced_channels
                if replaced not in self._attempts_in_flight and not replaced.has_open_streams()
            ]
            for replaced in unused:
                self._replaced_channels.remove(replaced)
            return unused

    def _replace_channels(self, address: str) -> None:
        """Makes the next attempt resolve `address` and connect again."""
        logger.debug("reconnecting to %s after repeated failures", address)
        with self._lock:
            for lane in Lane:
                if channel := self._channels.pop(ChannelKey(address, lane), None):
                    self._replaced_channels.append(channel)

    def _start_probes(self) -> None:
        for address in self.routing.claim_probes():
            with self._lock:
                previous = self._probes.get(address)
                if not self._is_closed and (previous is None or previous.is_done()):
                    self._probes[address] = Task(functools.partial(self._probe, address))

    async def _probe(self, address: str) -> None:
        """Sends a status request to a silent or suspended node. A response ends a suspension."""

        async def send(channel: Channel, attempt: Attempt) -> None:
            request = status_pb2.StatusRequest().SerializeToString()
            await channel.call("/coterie.v1.Admin/Status", request, attempt.timeout)

        retry = RetryState(Idempotency.READ_ONLY, Deadline(PROBE_TIMEOUT))
        attempt = self.routing.begin_attempt(address, retry)
        attempt.lane = Lane.EXPRESS
        with contextlib.suppress(AttemptError, CoterieError):
            await self._attempt(send, attempt, retry)

    async def _refresh_members(self, timeout: float) -> None:
        retry = RetryState(Idempotency.READ_ONLY, Deadline(timeout))
        request = status_pb2.StatusRequest()
        # The known nodes remain usable after a failure, and a later call tries again.
        with contextlib.suppress(CoterieError):
            report = await self.call("Admin/Status", request, status_pb2.NodeReport, retry)
            # A node that has not joined a cluster yet has no ring, and knows no other members.
            if report.ring.partitions:
                self.routing.update_members(report)

    async def lookup_keyspace(self, name: str, deadline: Deadline) -> KeyspaceInfo:
        """Returns a keyspace from the cache, or fetches the list of keyspaces."""
        if info := self._keyspaces.get(name):
            return info
        for _ in range(MAX_KEYSPACE_LOOKUPS):
            retry = RetryState(Idempotency.READ_ONLY, deadline)
            request = keyspace_pb2.ListKeyspacesRequest()
            try:
                response = await self.call(
                    "Admin/ListKeyspaces", request, keyspace_pb2.ListKeyspacesResponse, retry
                )
            except CoterieError as error:
                # The caller's own request has not been sent.
                error.outcome = Outcome.NOT_ATTEMPTED
                raise
            for keyspace in response.keyspaces:
                if keyspace.name == name:
                    return self.cache_keyspace(keyspace)
        message = f'keyspace "{name}" does not exist'
        raise CoterieError(message, "unknown_keyspace", Outcome.NOT_ATTEMPTED)

    def cache_keyspace(self, keyspace: keyspace_pb2.Keyspace) -> KeyspaceInfo:
        info = KeyspaceInfo(
            keyspace.keyspace_id, keyspace.shards, Deadline(KEYSPACE_PROPAGATION_TIME)
        )
        self._keyspaces[keyspace.name] = info
        return info

    def evict_keyspace(self, name: str) -> None:
        self._keyspaces.pop(name, None)
