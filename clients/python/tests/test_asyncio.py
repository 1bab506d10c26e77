"""The parts of the asyncio client that it does not share with the synchronous one."""

import asyncio
import contextlib

import pytest

from cluster import TIMEOUT, Cluster, Proxy, lose_response
from coterie import Condition, ConditionFailedError, aio, op

pytestmark = pytest.mark.usefixtures("strong")


def test_more_concurrent_writes_than_one_session_allows(cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace("strong")
            totals = await asyncio.gather(*(keyspace.increment("aio/total") for _ in range(200)))
            assert sorted(totals) == list(range(1, 201))

    asyncio.run(main())


def test_errors_are_decoded_and_retried(proxy: Proxy) -> None:
    async def main() -> None:
        async with aio.Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
            keyspace = client.keyspace("strong")
            assert await keyspace.get("aio/once") is None
            proxy.faults = [lose_response]
            assert await keyspace.increment("aio/once") == 1
            proxy.faults = [lose_response]
            entry_id = await keyspace.append_entry("aio/stream", {"n": "1"})
            assert [entry.id async for entry in keyspace.elements("aio/stream")] == [entry_id]
            with pytest.raises(ConditionFailedError) as raised:
                await keyspace.put("aio/once", "2", condition=Condition.absent())
            assert raised.value.value == b"1"
            assert [entry.text async for entry in keyspace.scan("aio/once")] == ["1"]

    asyncio.run(main())


def test_watch_survives_timeouts_and_cancellation_until_it_is_closed(cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace("strong")
            async with keyspace.watch(key="aio/watched") as watch:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.05)
                while await watch.next_batch(timeout=0.05):
                    pass
                await keyspace.put("aio/watched", "1")
                events = (event async for batch in watch for event in batch.events)
                assert (await anext(events)).text == "1"
                asyncio.get_running_loop().call_soon(watch.close)
                assert [event async for event in events] == []

    asyncio.run(main())


def test_many_keys_are_deleted(cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace("strong")
            keys = [f"aio/many/{number}" for number in range(40)]
            await keyspace.put_many(dict.fromkeys(keys, "v"))
            assert len(await keyspace.delete_many(keys)) == 40
            assert await keyspace.count("aio/many/") == 0

    asyncio.run(main())


def test_client_rejects_a_second_event_loop(cluster: Cluster) -> None:
    client = aio.Client(cluster.addresses, timeout=TIMEOUT)
    keyspace = client.keyspace("strong")
    with asyncio.Runner() as first:
        first.run(keyspace.put("aio/loop", "1"))
        for call in keyspace.put("aio/loop", "2"), keyspace.watch().next_batch():
            with pytest.raises(RuntimeError, match="another event loop"):
                asyncio.run(call)
        assert first.run(keyspace.increment("aio/loop")) == 2
        first.run(client.close())


def test_canceled_task_releases_its_lock_and_lease(cluster: Cluster) -> None:
    async def hold(keyspace: aio.Keyspace, acquired: asyncio.Event) -> None:
        async with (
            keyspace.lock("{aio}lock", ttl=TIMEOUT) as lock,
            keyspace.lease("{aio}", ttl=TIMEOUT) as lease,
        ):
            await lease.put("{aio}address", "here")
            await keyspace.transact(lock.check(), op.get("{aio}address"))
            acquired.set()
            await lock.wait_lost()

    async def main() -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace("strong")
            acquired = asyncio.Event()
            holder = asyncio.create_task(hold(keyspace, acquired))
            await asyncio.wait_for(acquired.wait(), TIMEOUT)
            holder.cancel()
            with pytest.raises(asyncio.CancelledError):
                await holder
            assert not await keyspace.exists("{aio}lock")
            assert not await keyspace.exists("{aio}address")

    asyncio.run(main())
