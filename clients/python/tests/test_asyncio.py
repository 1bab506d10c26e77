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


async def open_pipelines(client: aio.Client) -> None:
    """Sends concurrent calls until every channel for single keys has an open pipeline."""
    keyspace = client.keyspace("strong")
    async with asyncio.timeout(TIMEOUT):
        while True:
            await asyncio.gather(*(keyspace.get("aio/piped") for _ in range(10)))
            await asyncio.gather(*(keyspace.increment("aio/warm") for _ in range(10)))
            channels = client._core._channels.values()
            if all(each._pipeline and each._pipeline.is_open for each in channels):
                return


def test_pipelined_calls_have_the_results_of_unary_ones(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.aio._pipeline.IDLE_TIME", TIMEOUT)

    async def main() -> None:
        async with aio.Client(cluster.addresses[0], timeout=TIMEOUT, discovery=False) as client:
            await open_pipelines(client)
            monkeypatch.delattr("coterie.aio._runtime.Channel._call_unary")
            keyspace = client.keyspace("strong")
            assert await keyspace.get("aio/piped") is None
            totals = await asyncio.gather(*(keyspace.increment("aio/piped") for _ in range(300)))
            assert sorted(totals) == list(range(1, 301))
            with pytest.raises(ConditionFailedError) as raised:
                await keyspace.put("aio/piped", "2", condition=Condition.absent())
            assert raised.value.value == b"300"
            # The task is canceled after it has queued its call, and before the call is sent.
            canceled = asyncio.create_task(keyspace.increment("aio/piped"))
            await asyncio.sleep(0)
            canceled.cancel()
            assert await keyspace.increment("aio/piped") == 301
        # gRPC's own task for a canceled stream cannot be awaited, and may end after the channel.
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            assert "_AioCall." in repr(task)
            await asyncio.wait([task], timeout=TIMEOUT)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


@pytest.mark.usefixtures("disposable_nodes")
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_pipelined_writes_apply_once_when_their_node_fails(cluster: Cluster, fault: str) -> None:
    key = f"aio/{fault}"
    leader = cluster.leader_of("strong", key)

    async def main(faults: contextlib.ExitStack) -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace("strong")

            async def count() -> None:
                for _ in range(30):
                    if await keyspace.increment(key) != 300:
                        continue
                    if fault == "kill":
                        leader.kill()
                    else:
                        faults.enter_context(leader.frozen())

            await asyncio.gather(*(count() for _ in range(20)))
            assert await keyspace.increment(key, 0) == 600

    with contextlib.ExitStack() as faults:
        asyncio.run(main(faults))


def test_concurrent_calls_work_without_a_pipeline(cluster: Cluster) -> None:
    async def main(proxy: Proxy) -> None:
        async with aio.Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
            keyspace = client.keyspace("strong")
            for _ in range(3):
                await asyncio.gather(*(keyspace.increment("aio/unary") for _ in range(10)))
            assert await keyspace.increment("aio/unary", 0) == 30

    with contextlib.closing(Proxy(cluster.addresses[0])) as proxy:
        asyncio.run(main(proxy))
