"""Both clients on a link where the response to a ping waits for many seconds behind other data."""

import asyncio
import contextlib

import coterie
from cluster import TIMEOUT, Cluster, SlowLink
from coterie import aio

BYTES_PER_SECOND = 62_500
# Takes about six seconds on the link.
VALUE = "x" * 400_000


def transfer(address: str, name: str, action: str) -> None:
    with coterie.Client(address, timeout=TIMEOUT, discovery=False) as client:
        keyspace = client.keyspace(name)
        if action == "put":
            keyspace.put("slow/sync", VALUE)
        elif action == "get":
            assert keyspace.get("slow/stored") is not None
        else:
            with keyspace.watch(key="slow/stored", snapshot=True) as watch:
                batch = watch.next_batch(TIMEOUT)
                assert batch
                assert batch.events[0].text == VALUE


async def transfer_async(address: str, name: str, action: str) -> None:
    async with aio.Client(address, timeout=TIMEOUT, discovery=False) as client:
        keyspace = client.keyspace(name)
        if action == "put":
            await keyspace.put("slow/asyncio", VALUE)
        elif action == "get":
            assert await keyspace.get("slow/stored") is not None
        else:
            async with keyspace.watch(key="slow/stored", snapshot=True) as watch:
                batch = await watch.next_batch(TIMEOUT)
                assert batch
                assert batch.events[0].text == VALUE


def test_large_values_cross_a_slow_link(
    cluster: Cluster, quorum: coterie.Keyspace, strong: coterie.Keyspace
) -> None:
    for keyspace in quorum, strong:
        keyspace.put("slow/stored", VALUE)
    cases = [(name, action) for name in ("default", "strong") for action in ("put", "get")]
    cases.append(("strong", "watch"))

    async def run(address: str) -> None:
        await asyncio.gather(
            *(asyncio.to_thread(transfer, address, *case) for case in cases),
            *(transfer_async(address, *case) for case in cases),
        )

    with contextlib.closing(SlowLink(cluster.addresses[0], BYTES_PER_SECOND)) as link:
        asyncio.run(run(link.address))
    for keyspace in quorum, strong:
        for key in "slow/sync", "slow/asyncio":
            entry = keyspace.get(key)
            assert entry
            assert entry.text == VALUE
