"""Both clients under load while a node fails, and behind a load balancer."""

import asyncio
import contextlib
import itertools
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from grpc import ServicerContext, StatusCode

import coterie
from cluster import TIMEOUT, Cluster, LoadBalancer, Proxy, eventually, reject
from coterie import aio, op
from coterie._transport import CHANNEL_OPTIONS

WORKERS = 4
# So long that a test fails before an attempt times out, unless the client moves the request.
CALL_TIMEOUT = 4 * TIMEOUT
UNAVAILABLE = reject(StatusCode.UNAVAILABLE, "unavailable", "not-attempted")

pytestmark = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "asyncio"])


class Application:
    """Runs the calls of either client from a coroutine."""

    def __init__(self, client: coterie.Client | aio.Client) -> None:
        self.client = client
        self.keyspace = client.keyspace(idempotent=True)
        self._values = itertools.count()

    async def call(self, method: Callable[..., Any], *arguments: object) -> Any:
        if isinstance(self.client, aio.Client):
            return await method(*arguments)
        return await asyncio.to_thread(method, *arguments)

    async def write_and_read(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            # Each key is written once, because a late attempt could overwrite a second value.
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
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * WORKERS))
    client_type = aio.Client if is_async else coterie.Client
    application = Application(client_type(nodes, timeout=CALL_TIMEOUT, discovery=False))
    try:
        async with asyncio.timeout(TIMEOUT):
            yield application
    finally:
        await application.call(application.client.close)


@pytest.fixture
def patient_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps gRPC's pings from ending the attempts on a frozen node after a few seconds."""
    for option in "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms":
        monkeypatch.setitem(CHANNEL_OPTIONS, option, CALL_TIMEOUT * 1000)


@pytest.mark.usefixtures("disposable_nodes", "patient_pings")
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_failed_node_fails_no_read_or_idempotent_write(
    cluster: Cluster, is_async: bool, fault: str
) -> None:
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


@pytest.mark.usefixtures("patient_pings")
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
            with victim.frozen():
                while not application.is_suspended(victim.address):
                    await application.call(getattr(application.keyspace, method), argument)

    asyncio.run(run())


@pytest.mark.usefixtures("patient_pings")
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


def test_overdue_read_and_idempotent_write_move_to_another_node(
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
