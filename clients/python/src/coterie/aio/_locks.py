"""Locks and leases: values with a TTL that the client renews in the background.

The client measures the TTL on its own monotonic clock, starting before it sends a request. It
therefore considers a lock or lease lost before the cluster does, provided that their clocks run at
about the same rate. The keys and values are the same as those of the Rust client.

The rate of a waiter's requests does not depend on how often the lock changes hands. Within a
client, only the first waiter of a `LockQueue` sends any. It watches the key only while one holder
keeps the lock, and backs off whenever it finds a new holder.

A write that is abandoned in flight may still take effect, and nothing would then delete its key. A
cancellation or `KeyboardInterrupt` therefore waits for the write, and then for the deletion.
"""

import itertools
import random
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Self

from coterie import op
from coterie._arguments import checked_methods
from coterie._errors import (
    ConditionFailedError,
    CoterieError,
    LockLostError,
    LockTimeoutError,
    Outcome,
    UnavailableError,
)
from coterie._model import Condition, Key, TransactionResult, Value, to_bytes
from coterie._retry import Deadline, backoff_after
from coterie._routing import hashed_part
from coterie.aio._core import ClientCore, logger
from coterie.aio._lock_queue import LockQueue
from coterie.aio._runtime import Event, Mutex, Task, run_to_completion, sleep

if TYPE_CHECKING:
    from coterie.aio._keyspace import Keyspace

# With three renewals per TTL, a lock or lease survives one failed renewal.
RENEWALS_PER_TTL = 3
# A node truncates both the TTL and its start time to milliseconds.
TTL_ROUNDING = 0.002
# The maximum timeout of one write, in seconds. A write that hangs must leave time for another one.
MAX_WRITE_TIMEOUT = 5.0
# The write of a lease is retried for longer, because an unknown outcome can end the lease.
MAX_LEASE_WRITE_TIMEOUT = 30.0
# A client that waits for a lock watches its key. It also reads the key at this interval, in case
# the watch is not available.
POLL_INTERVAL = 2.0
# The maximum backoff of a waiter, and thus the time for which a lock with waiters can stay free.
MAX_WAITER_BACKOFF = 0.15
# A waiter backs off for this multiple of its request's latency, which grows with the contention.
BACKOFF_PER_LATENCY = 10
# Every node accepts a transaction up to this size, whatever its settings.
MAX_UNTESTED_BYTES = 4 << 20
# An upper bound of the size of a key's operations in a renewal, without the key and its value.
KEY_OVERHEAD_BYTES = 128


@checked_methods
class Renewable(ABC):
    """The acquisition, renewal and release of a lock or lease. Each is acquired only once."""

    def __init__(self, keyspace: "Keyspace", description: str, ttl: float) -> None:
        if not ttl > TTL_ROUNDING:
            raise ValueError(f"ttl must be more than {TTL_ROUNDING} seconds, not {ttl}")
        self._keyspace = keyspace
        self._description = description
        self._ttl = ttl
        self._valid_until = Deadline(0)
        # Set when the lock or lease is released or lost.
        self._ended = Event()
        self._renewal: Task | None = None

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, exception_type: object, *exception: object) -> None:
        # The block may have called `release` itself.
        if self._renewal is None:
            return
        was_held = self.is_held
        try:
            was_held = await self.release()
        except CoterieError as error:
            self._warn_not_released(error)
        if not was_held and exception_type is None:
            raise self._lost_error()

    @property
    def is_held(self) -> bool:
        """Whether it is still held, according to the local clock and the last renewal."""
        return not self._ended.is_set() and self._valid_until.remaining() > 0

    async def acquire(self) -> None:
        """Acquires it and starts the renewals. Prefer a `with` block."""
        if self._renewal is not None or self._ended.is_set():
            raise RuntimeError(f"{self._description} was already acquired; create a new one")
        try:
            await self._create()
            self._renewal = Task(self._renew_until_ended)
        except BaseException:
            # The key has been written if the interruption arrived during the write.
            if self.is_held:
                try:
                    await run_to_completion(self._stop_and_delete)
                except CoterieError as error:
                    self._warn_not_released(error)
            raise

    async def release(self) -> bool:
        """Deletes its keys, and returns whether it was still held.

        After an error, the keys expire with the TTL.
        """
        return self._renewal is not None and await run_to_completion(self._stop_and_delete)

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until it is lost or released. Returns `False` if `timeout` seconds pass first."""
        return await self._ended.wait(timeout)

    def _require_acquired(self) -> None:
        if self._renewal is None and not self._ended.is_set():
            raise RuntimeError(
                f"{self._description} has not been acquired; use a `with` block or call `acquire`"
            )

    async def _stop_and_delete(self) -> bool:
        was_held = self.is_held
        renewal = self._renewal
        self._ended.set()
        self._renewal = None
        if renewal is not None:
            await renewal.join()
        # The keys still exist if the renewals have only ended because their task was canceled.
        return self._valid_until.remaining() > 0 and await self._delete() and was_held

    def _warn_not_released(self, error: CoterieError) -> None:
        logger.warning("cannot release %s, so it will expire: %s", self._description, error)

    async def _renew_until_ended(self) -> None:
        try:
            while self.is_held:
                # A slow request may have used up most of the TTL.
                delay = min(self._ttl / RENEWALS_PER_TTL, self._valid_until.remaining() / 2)
                if await self._ended.wait(delay):
                    return
                try:
                    await self._renew()
                except (ConditionFailedError, LockLostError):
                    return
                except CoterieError as error:
                    logger.warning("cannot renew %s: %s", self._description, error)
        finally:
            self._ended.set()

    def _start_ttl(self) -> Deadline:
        """Returns the time until which a write that is sent now can be relied on."""
        return Deadline(self._ttl - TTL_ROUNDING)

    def _keyspace_until(self, deadline: Deadline, max_timeout: float) -> "Keyspace":
        """Returns a handle whose calls end by `deadline`, after which a response is useless."""
        remaining = deadline.remaining()
        if not remaining:
            raise self._lost_error()
        return self._keyspace.with_timeout(min(remaining, max_timeout))

    def _lost_error(self) -> LockLostError:
        return LockLostError(f"{self._description} has expired or was deleted")

    @abstractmethod
    async def _create(self) -> None:
        """Writes the key and sets `_valid_until`."""

    @abstractmethod
    async def _renew(self) -> None:
        """Extends the TTL and `_valid_until`."""

    @abstractmethod
    async def _delete(self) -> bool:
        """Deletes the keys, and returns whether they still belonged to this holder."""


class Lock(Renewable):
    """A distributed lock, returned by `Keyspace.lock`.

    Entering its `with` block raises `LockTimeoutError` if another client holds the lock for longer
    than the wait time. Leaving the block raises `LockLostError` if the lock was lost meanwhile.

    A paused process can lose its lock without noticing. Protect writes to the same keyspace with
    `check`, and send `token` with requests to other systems.

    Attributes:
        token: The fencing token, which increases with every new holder. The protected system should
            reject any token that is lower than the highest one it has seen.
    """

    def __init__(
        self,
        keyspace: "Keyspace",
        queue: LockQueue,
        key: bytes,
        ttl: float,
        wait: float,
        holder: str,
    ) -> None:
        super().__init__(keyspace, f'lock "{key.decode(errors="replace")}"', ttl)
        self.token = 0
        self._queue = queue
        self._released = Event()
        self._key = key
        self._wait = wait
        self._holder = holder
        self._value = ""

    def check(self) -> op.Operation:
        """Returns an operation that aborts a transaction unless this lock is still held."""
        self._require_acquired()
        return op.check(self._key, Condition.equals(self._value))

    async def _create(self) -> None:
        deadline = Deadline(self._wait)
        with self._queue.join() as turn:
            # A waiter whose time ends in the queue still tries once.
            await self._queue.wait_for(turn, deadline)
            await self._write_when_free(deadline)
            self._queue.released = self._released

    async def _write_when_free(self, deadline: Deadline) -> None:
        holder = None
        for failures in itertools.count(1):
            previous_holder = holder
            started_at = time.monotonic()
            # Each try has its own value. A try with an unknown outcome may leave the key locked
            # until its TTL expires, but is never mistaken for the one that succeeded.
            self._value = f"{self._holder}#{secrets.token_hex(8)}"
            try:
                version = await run_to_completion(self._write_if_absent)
            except ConditionFailedError as error:
                holder = (error.value or b"another client").decode(errors="replace")
                if not deadline.remaining():
                    raise LockTimeoutError(f"{self._description} is held by {holder}") from None
            except UnavailableError as error:
                if not deadline.remaining():
                    raise
                logger.warning("cannot acquire %s yet: %s", self._description, error)
            else:
                if not self.is_held:
                    problem = f"{self._description} expired before it was acquired"
                    raise LockLostError(f"{problem}; use a longer TTL")
                # A version starts with the shard's revision in hexadecimal.
                self.token = int(version.partition("-")[0], 16)
                return
            if holder == previous_holder:
                await self._wait_for_release(deadline)
            else:
                slowdown = min(
                    (time.monotonic() - started_at) * BACKOFF_PER_LATENCY, MAX_WAITER_BACKOFF
                )
                delay = max(
                    backoff_after(failures, MAX_WAITER_BACKOFF), slowdown * random.uniform(0.5, 1)
                )
                await sleep(min(delay, deadline.remaining()))

    async def _wait_for_release(self, deadline: Deadline) -> None:
        watch = self._keyspace.watch(key=self._key)
        keyspace = self._keyspace.with_timeout(POLL_INTERVAL)
        try:
            # The first batch confirms the watch, so no release after the first read is missed.
            while deadline.remaining():
                batch = await watch.next_batch(min(POLL_INTERVAL, deadline.remaining()))
                is_deleted = batch and any(event.deleted for event in batch.events)
                if is_deleted or not await keyspace.exists(self._key):
                    return
        except CoterieError:
            # The next try to acquire the lock reports the error if it is permanent.
            await sleep(min(POLL_INTERVAL, deadline.remaining()))
        finally:
            watch.close()

    async def _write(self, condition: Condition, deadline: Deadline) -> str:
        keyspace = self._keyspace_until(deadline, MAX_WRITE_TIMEOUT)
        valid_until = self._start_ttl()
        receipt = await keyspace.put(self._key, self._value, ttl=self._ttl, condition=condition)
        self._valid_until = valid_until
        return receipt.version

    async def _write_if_absent(self) -> str:
        return await self._write(Condition.absent(), self._start_ttl())

    async def _renew(self) -> None:
        await self._write(Condition.equals(self._value), self._valid_until)

    async def _delete(self) -> bool:
        try:
            await self._keyspace.delete(self._key, condition=Condition.equals(self._value))
        except ConditionFailedError:
            return False
        finally:
            self._released.set()
        return True


class Member(NamedTuple):
    """One key of a lease."""

    # The version of the lease's last confirmed write of the key. Only the version identifies a key
    # as this lease's, because another client can write the same value.
    version: str
    # The key's contribution to the size of a renewal, in bytes.
    size: int


@checked_methods
class Lease(Renewable):
    """A group of keys that expire together, returned by `Keyspace.lease`.

    Leaving its `with` block deletes the keys, or raises `LockLostError` if the lease was lost.

    The cluster stores only the keys that `put` writes. A key that another client overwrites or
    deletes leaves the lease. The lease is lost with its last key, and then cannot write again.
    """

    def __init__(self, keyspace: "Keyspace", core: ClientCore, name: str, ttl: float) -> None:
        super().__init__(keyspace, f'lease "{name}"', ttl)
        self._core = core
        self._name = to_bytes(name)
        # Held during each write. Protects the following attributes.
        self._mutex = Mutex()
        self._members: dict[bytes, Member] = {}
        # The expiry time of all keys. If it is unknown, the next put renews them.
        self._expires_at_ms: int | None = None
        # The number of keys for which a renewal is known to be within the limit on operations.
        self._capacity = 0
        # An upper bound of the total size of the members.
        self._size = 0
        # The key of a put whose outcome is unknown.
        self._unconfirmed: bytes | None = None

    async def put(self, key: Key, value: Value) -> None:
        """Writes a value that expires with the lease.

        After an unknown outcome, call this again. It adds the key, or reports a lost lease.

        Raises:
            LockLostError: The lease has expired. Nothing was written.
        """
        self._require_acquired()
        key = to_bytes(key)
        info = await self._core.lookup_keyspace(self._keyspace.name, Deadline(MAX_WRITE_TIMEOUT))
        # A transaction across shards has no single version for the next one to check.
        if info.shard_count != 1 and hashed_part(key) != hashed_part(self._name):
            raise ValueError(
                f"key {key!r} must have the same hash tag as {self._description}; put the same "
                'text in braces in both, as in "web:{7}:address" and "web:{7}"'
            )
        data = to_bytes(value)

        async def write() -> None:
            async with self._mutex:
                if not self.is_held:
                    raise self._lost_error()
                unconfirmed = self._unconfirmed
                if key == unconfirmed and key not in self._members:
                    # This put replaces whatever the earlier one has written.
                    self._unconfirmed = None
                try:
                    await self._put(key, data)
                except CoterieError as error:
                    is_unknown = error.outcome is Outcome.UNKNOWN
                    self._unconfirmed = unconfirmed or (key if is_unknown else None)
                    if is_unknown and key != self._unconfirmed and not self._members:
                        # No version of a member could reveal that this put was applied.
                        self._valid_until = Deadline(0)
                        self._ended.set()
                    raise

        await run_to_completion(write)

    async def _put(self, key: bytes, value: bytes) -> None:
        size = 2 * len(key) + len(value) + KEY_OVERHEAD_BYTES
        # A put that could make the lease too large to renew includes a renewal, so that it is the
        # put that fails. A put also takes over an overdue renewal, which it would otherwise delay.
        fits = len(self._members) < self._capacity and self._size + size <= MAX_UNTESTED_BYTES
        if fits and self._expires_at_ms and self._valid_until.remaining() > self._ttl / 2:
            operations = [op.put(key, value), op.expire_at(key, self._expires_at_ms)]
            version = (await self._transact(None, operations)).receipt.version
        else:
            version = await self._put_and_renew(key, value)
        self._members[key] = Member(version, size)
        self._size += size

    async def _put_and_renew(self, key: bytes, value: bytes) -> str:
        # Padding tests the limit on operations for twice as many keys, or else for fewer.
        spare_keys = len(self._members) if len(self._members) >= self._capacity else 0
        expire = op.expire(key, self._ttl)
        while True:
            padding = [expire] * (2 * spare_keys + 1)
            try:
                version = await self._renew_all([*padding, op.put(key, value), expire])
            except CoterieError as error:
                is_over_limit = error.code in ("invalid_argument", "too_large")
                if not (spare_keys and is_over_limit) or error.outcome is Outcome.UNKNOWN:
                    raise
                spare_keys //= 2
            else:
                self._capacity = max(self._capacity, len(self._members) + 1 + spare_keys)
                return version

    async def _create(self) -> None:
        name = self._keyspace.name
        info = await self._core.lookup_keyspace(name, Deadline(MAX_WRITE_TIMEOUT))
        if not info.shard_count:
            message = f'a lease requires a strong keyspace; "{name}" is not one'
            raise CoterieError(message, "not_available", Outcome.NOT_ATTEMPTED)
        self._valid_until = self._start_ttl()

    async def _renew(self) -> None:
        async def write() -> None:
            async with self._mutex:
                if self._members:
                    await self._renew_all([])
                    return
                if self._unconfirmed:
                    await self._transact(None, [])
                    self._unconfirmed = None
                if self._valid_until.remaining():
                    self._valid_until = self._start_ttl()

        # The deletion needs the version of this write.
        await run_to_completion(write)

    async def _delete(self) -> bool:
        async with self._mutex:
            try:
                if self._members or self._unconfirmed:
                    await self._transact(op.delete, [])
            except LockLostError:
                return False
        return True

    async def _renew_all(self, extra: list[op.Operation]) -> str:
        """Renews all keys, and then applies `extra`. Returns the version of the write."""
        valid_until = self._start_ttl()
        result = await self._transact(lambda key: op.expire(key, self._ttl), extra)
        version = result.receipt.version
        self._members = {key: Member(version, each.size) for key, each in self._members.items()}
        self._size = sum(each.size for each in self._members.values())
        self._expires_at_ms = result.results[-1].expires_at_ms if result.results else None
        self._unconfirmed = None
        self._valid_until = valid_until
        return version

    async def _transact(
        self, change: Callable[[bytes], op.Operation] | None, extra: list[op.Operation]
    ) -> TransactionResult:
        """Checks and changes each key, and then applies `extra`. The caller holds the mutex.

        Without a `change`, it checks only one key, which shows that the lease is not lost.
        """
        while True:
            keyspace = self._keyspace_until(self._valid_until, MAX_LEASE_WRITE_TIMEOUT)
            operations = []
            for key, member in self._members.items():
                operations.append(op.check(key, Condition.version(member.version)))
                if not change:
                    break
                operations.append(change(key))
            if self._unconfirmed and self._unconfirmed not in self._members:
                # If that put was applied, its key must not expire before the others.
                operations.append(op.check(self._unconfirmed, Condition.absent()))
            try:
                return await keyspace.transact(*operations, *extra)
            except ConditionFailedError as error:
                # The key has expired or changed, so it leaves the lease.
                key = [*self._members, self._unconfirmed or b""][error.operation_index // 2]
                self._members.pop(key, None)
                # If the lease's own put has changed the key, it must not expire before the others.
                if not self._members or key == self._unconfirmed:
                    self._valid_until = Deadline(0)
                    self._ended.set()
                    raise self._lost_error() from None
            except CoterieError as error:
                if error.outcome is Outcome.UNKNOWN:
                    # The next write then changes all versions, so this one cannot follow it.
                    self._expires_at_ms = None
                raise
