"""Locks and leases whose owner is canceled or interrupted while a write is in flight."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable

import grpc
import pytest

from cluster import TIMEOUT, Cluster, Proxy
from coterie import Client, Keyspace, aio

# Longer than any test, so that an expiry cannot hide a key that was left behind.
TTL = 10 * TIMEOUT

# The writes of the block that each test runs, in order.
WRITES = ["acquire", "put", "delete lease", "release"]


def interrupt_write(proxy: Proxy, write: str, interrupt: Callable[[], object]) -> threading.Event:
    """Calls `interrupt` during `write`. Returns an event that is set when the write has ended.

    If the client abandons the write, the proxy chooses the outcome that leaves a key behind.
    """
    has_ended = threading.Event()

    def fault(forward: Callable[[], bytes], context: grpc.ServicerContext) -> bytes:
        try:
            interrupt()
            time.sleep(0.1)
            is_lost = write in ("delete lease", "release") and not context.is_active()
            return b"" if is_lost else forward()
        finally:
            has_ended.set()

    proxy.faults = [lambda forward, _: forward() for _ in range(WRITES.index(write))]
    proxy.faults.append(fault)
    return has_ended


@pytest.mark.parametrize("write", WRITES)
def test_canceled_task_leaves_no_key(proxy: Proxy, strong: Keyspace, write: str) -> None:
    tag = f"{{canceled {write}}}"

    async def hold(keyspace: aio.Keyspace) -> None:
        async with keyspace.lock(f"{tag}lock", ttl=TTL), keyspace.lease(tag, ttl=TTL) as lease:
            await lease.put(f"{tag}address", "here")

    async def main() -> None:
        async with aio.Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
            holder = asyncio.create_task(hold(client.keyspace("strong")))
            loop = asyncio.get_running_loop()

            def cancel_twice() -> None:
                holder.cancel()
                loop.call_later(0.01, holder.cancel)

            ended = interrupt_write(proxy, write, lambda: loop.call_soon_threadsafe(cancel_twice))
            with pytest.raises(asyncio.CancelledError):
                await holder
            assert await asyncio.to_thread(ended.wait, TIMEOUT)

    asyncio.run(main())
    assert list(strong.scan(tag)) == []


@pytest.mark.parametrize("write", WRITES)
def test_keyboard_interrupt_leaves_no_key(
    proxy: Proxy, proxied: Client, strong: Keyspace, write: str
) -> None:
    tag = f"{{interrupted {write}}}"
    keyspace = proxied.keyspace("strong")
    main_thread = threading.get_ident()
    ended = interrupt_write(proxy, write, lambda: signal.pthread_kill(main_thread, signal.SIGINT))
    # A process that was started in the background ignores the signal by default.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with (
            pytest.raises(KeyboardInterrupt),
            keyspace.lock(f"{tag}lock", ttl=TTL),
            keyspace.lease(tag, ttl=TTL) as lease,
        ):
            lease.put(f"{tag}address", "here")
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    assert ended.wait(TIMEOUT)
    assert list(strong.scan(tag)) == []


def test_lock_is_released_when_all_tasks_are_canceled(cluster: Cluster, strong: Keyspace) -> None:
    async def hold(acquired: asyncio.Event) -> None:
        async with (
            aio.Client(cluster.addresses, timeout=TIMEOUT) as client,
            client.keyspace("strong").lock("shutdown/lock", ttl=TTL),
        ):
            acquired.set()
            await asyncio.sleep(TTL)

    async def main() -> "asyncio.Task[None]":
        acquired = asyncio.Event()
        holder = asyncio.create_task(hold(acquired))
        await asyncio.wait_for(acquired.wait(), TIMEOUT)
        return holder

    # After `main` has returned, this cancels the holder and the task that renews its lock.
    assert asyncio.run(main()).cancelled()
    assert not strong.exists("shutdown/lock")
