"""Atomic batches."""

import asyncio

import pytest

from cluster import TIMEOUT, Cluster
from coterie import Client, CoterieError, Keyspace, aio, op


def test_batch_writes_all_keys(keyspace: Keyspace) -> None:
    keyspace.put("{batch}cart", "tea")
    keyspace.write_batch([op.put("{batch}order", b"\xff", ttl=3600), op.delete("{batch}cart")])
    [entry] = keyspace.scan("{batch}")
    assert entry.value == b"\xff" and entry.expires_at_ms


def test_failed_update_leaves_nothing(client: Client) -> None:
    records = client.create_keyspace("records", merge="record", default_ttl=3600, exist_ok=True)
    order = op.update("{batch}order", set={"state": "new"}, increment={"lines": 1})
    records.write_batch([order, op.increment("{batch}total", 5)])
    with pytest.raises(CoterieError) as raised:
        records.write_batch([order, op.update("{batch}total", set={"a": "b"})])
    assert raised.value.code == "wrong_value"
    assert records.get_fields("{batch}order") == {"state": b"new", "lines": 1}


def test_operation_of_the_other_request_is_rejected(strong: Keyspace) -> None:
    for operations in ([], [op.get("k")], [op.increment("k", min=0)]):
        with pytest.raises(ValueError):
            strong.write_batch(operations)
    with pytest.raises(ValueError):
        strong.transact(op.put("k", "v", context="c"))


def test_asyncio_batch_uses_its_level(cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(cluster.addresses, timeout=TIMEOUT) as client:
            keyspace = client.keyspace()
            writes = [op.put("{aio-batch}a", "1"), op.put("{aio-batch}b", "2")]
            assert (await keyspace.write_batch(writes, level="one")).required == 1

    asyncio.run(main())
