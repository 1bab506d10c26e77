"""Both clients under load while a node fails, and behind a load balancer."""

import asyncio
import contextlib
import itertools
import threading
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from grpc import ServicerContext, StatusCode

import coterie
from cluster import TIMEOUT, Cluster, LoadBalancer, Proxy, SlowLink, eventually, reject
from coterie import aio, op

WORKERS = 4
COUNTERS = 24
# So long that a test fails before an attempt times out, unless the client moves the request.
CALL_TIMEOUT = 4 * TIMEOUT
UNAVAILABLE = reject(StatusCode.UNAVAILABLE, "unavailable", "not-attempted")

pytestmark = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "asyncio"])


class Application:
    """Runs the calls of either client from a coroutine."""

    def __init__(self, client: coterie.Client | aio.Client) -> None:
        self.client = client
        self.keyspace = client.keyspace()
        self._values = itertools.count()

    async def call(self, method: Callable[..., Any], *arguments: object) -> Any:
        if isinstance(self.client, aio.Client):
            return await method(*arguments)
        return await asyncio.to_thread(method, *arguments)

    async def write_and_read(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            value = str(next(self._values))
            key = f"failover/{id(self)}/{value}"
            await self.call(self.keyspace.put, key, value)
            assert (await self.call(self.keyspace.get, key)).text == value

    async def run_workers(self, rounds: int) -> None:
        await asyncio.gather(*(self.write_and_read(rounds) for _ in range(WORKERS)))

    def is_suspended(self, address: str) -> bool:
        return self.client._core.routing._nodes[address]._is_suspended


@contextlib.asynccontextmanager
async def connect(is_async: bool, nodes: list[str]) -> AsyncIterator[Application]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * COUNTERS))
    client_type = aio.Client if is_async else coterie.Client
    application = Application(client_type(nodes, timeout=CALL_TIMEOUT, discovery=False))
    try:
        async with asyncio.timeout(TIMEOUT):
            yield application
    finally:
        await application.call(application.client.close)


@pytest.mark.usefixtures("disposable_nodes")
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_failed_node_fails_no_read_or_write(cluster: Cluster, is_async: bool, fault: str) -> None:
    victim = cluster.nodes[2]

    async def run() -> None:
        async with connect(is_async, cluster.addresses) as application:
            await application.run_workers(15)
            load = asyncio.create_task(application.run_workers(15))
            await application.write_and_read()
            with victim.frozen():
                if fault == "kill":
                    victim.kill()
                await load
                while not application.is_suspended(victim.address):
                    await application.write_and_read()
            victim.start()
            while application.is_suspended(victim.address):
                await application.write_and_read()

    asyncio.run(run())


class Counters:
    """Keys that each have one writer, which counts upward."""

    def __init__(self, application: Application, keyspace: str) -> None:
        self._application = application
        self._keyspace = application.client.keyspace(keyspace)
        self._values = {f"counter/{uuid.uuid4()}": 0 for _ in range(COUNTERS)}

    async def count(self, rounds: int) -> None:
        async def write(key: str) -> None:
            for _ in range(rounds):
                self._values[key] += 1
                await self._application.call(self._keyspace.put, key, str(self._values[key]))

        await asyncio.gather(*map(write, self._values))

    async def check(self) -> None:
        for key, value in self._values.items():
            assert (await self._application.call(self._keyspace.get, key)).json() == value


@pytest.mark.usefixtures("disposable_nodes", "strong")
@pytest.mark.parametrize("keyspace_name", ["default", "strong"])
def test_frozen_node_fails_no_write_and_reverts_no_key(
    cluster: Cluster, is_async: bool, keyspace_name: str
) -> None:
    victim = cluster.leader_of("strong", "any")

    async def run() -> None:
        async with connect(is_async, cluster.addresses) as application:
            counters = Counters(application, keyspace_name)
            await counters.count(5)
            with victim.frozen():
                await counters.count(5)
                await counters.check()
            # The node has read the abandoned attempts by the time that it serves the client again.
            while application.is_suspended(victim.address):
                await counters.check()
            await counters.check()

    asyncio.run(run())


def test_large_put_over_a_slow_line_is_not_moved(
    cluster: Cluster, is_async: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 1_000_000
    # The upload takes three times as long. A busy machine can delay a probe beyond the default.
    monkeypatch.setattr("coterie._routing.MIN_PROBE_PATIENCE", 1.0)

    async def run(lines: list[SlowLink]) -> None:
        async with connect(is_async, [line.address for line in lines]) as application:
            await application.write_and_read(15)
            await application.call(application.keyspace.put, "slow line", bytes(size))

    with contextlib.ExitStack() as stack:
        lines = [SlowLink(address, size / 3) for address in cluster.addresses[:2]]
        for line in lines:
            stack.callback(line.close)
        asyncio.run(run(lines))
    assert sum(line.copied_bytes for line in lines) < 1.2 * size


@pytest.mark.parametrize(
    ("method", "argument"),
    [
        pytest.param("count", "frozen/", id="count"),
        pytest.param("get_many", ["frozen/a"], id="get_many"),
        pytest.param("put_many", {"frozen/a": "1"}, id="put_many"),
        pytest.param("write_batch", [op.put("frozen/a", "1")], id="write_batch"),
    ],
)
def test_lists_and_batches_leave_a_frozen_node(
    cluster: Cluster, is_async: bool, method: str, argument: object
) -> None:
    victim = cluster.nodes[2]

    async def run() -> None:
        async with connect(is_async, cluster.addresses) as application:
            await application.write_and_read(15)
            keyspace = application.client.keyspace(idempotent=True)
            with victim.frozen():
                while not application.is_suspended(victim.address):
                    await application.call(getattr(keyspace, method), argument)

    asyncio.run(run())


def test_keyspace_lookup_leaves_a_frozen_node(cluster: Cluster, is_async: bool) -> None:
    victim = cluster.nodes[2]

    async def run() -> None:
        async with connect(is_async, cluster.addresses) as application:
            await application.write_and_read(15)
            with victim.frozen():
                while not application.is_suspended(victim.address):
                    with pytest.raises(coterie.CoterieError, match="does not exist"):
                        await application.call(application.client.keyspace("absent").get, "key")

    asyncio.run(run())


def test_overdue_read_and_write_move_to_another_node(
    cluster: Cluster, proxy: Proxy, is_async: bool
) -> None:
    def hang(forward: Callable[[], bytes], context: ServicerContext) -> bytes:
        ended = threading.Event()
        if context.add_callback(ended.set):
            ended.wait()
        return b""

    async def run(method: str, *arguments: str) -> None:
        async with connect(is_async, [proxy.address, cluster.addresses[1]]) as application:
            proxy.faults = [hang]
            while proxy.faults:
                assert await application.call(getattr(application.keyspace, method), *arguments)

    asyncio.run(run("put", "moved", "1"))
    asyncio.run(run("get", "moved"))


def test_client_leaves_a_useless_node_behind_a_load_balancer(
    cluster: Cluster, proxy: Proxy, is_async: bool
) -> None:
    healthy = cluster.addresses[1]

    async def run(balancer: LoadBalancer) -> None:
        async with connect(is_async, [balancer.address]) as application:
            await application.write_and_read()
            # Like a node that is cut off from its peers, the proxy keeps its connection open.
            proxy.faults = [UNAVAILABLE] * 100_000
            balancer.target = healthy
            await application.run_workers(2)
            await asyncio.to_thread(eventually, lambda: balancer.connections == [healthy])

    with contextlib.closing(LoadBalancer(proxy.address)) as balancer:
        asyncio.run(run(balancer))
