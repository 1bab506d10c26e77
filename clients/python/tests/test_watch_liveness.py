"""Watches of both clients on a node that cannot confirm their progress, or lacks a feature."""

import asyncio
import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import coterie
from cluster import TIMEOUT
from coterie import ChangeBatch, aio
from coterie.v1.keyspace_pb2 import Keyspace, ListKeyspacesResponse
from coterie.v1.watch_pb2 import WatchChanges, WatchCreated, WatchEvent, WatchRequest, WatchResponse


class FakeCluster:
    """Cuts off the first node that receives a watch. The others deliver one change."""

    def __init__(self) -> None:
        self._cut_off: int | None = None
        self.resumed_from: list[str] = []

    def watch(self, node: int, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        if self._cut_off is None:
            self._cut_off = node
            yield WatchResponse(created=WatchCreated(), token="start").SerializeToString()
            yield WatchResponse(changes=WatchChanges(), token="start").SerializeToString()
        if node == self._cut_off:
            trailers = (("coterie-code", "not_serving"), ("coterie-outcome", "not-attempted"))
            context.set_trailing_metadata(trailers)
            context.abort(grpc.StatusCode.UNAVAILABLE, "cut off")
        self.resumed_from.append(getattr(WatchRequest.FromString(request), "from"))
        yield WatchResponse(created=WatchCreated(), token="start").SerializeToString()
        changes = WatchChanges(events=[WatchEvent(key="k", value="v", version="1")])
        yield WatchResponse(changes=changes, token="end").SerializeToString()

    @contextlib.contextmanager
    def run_node(self, node: int) -> Iterator[str]:
        keyspaces = ListKeyspacesResponse(keyspaces=[Keyspace(name="watched")]).SerializeToString()
        watch: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_stream_rpc_method_handler(
            lambda request, context: self.watch(node, request, context)
        )
        lookup: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(
            lambda request, context: keyspaces
        )
        handlers = [
            grpc.method_handlers_generic_handler("coterie.v1.Kv", {"Watch": watch}),
            grpc.method_handlers_generic_handler("coterie.v1.Admin", {"ListKeyspaces": lookup}),
        ]
        server = grpc.server(ThreadPoolExecutor(2), handlers)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None).wait()


def first_batch(nodes: list[str]) -> ChangeBatch | None:
    with (
        coterie.Client(nodes, timeout=TIMEOUT, discovery=False) as client,
        client.keyspace("watched").watch() as watch,
    ):
        return watch.next_batch(TIMEOUT)


async def first_batch_async(nodes: list[str]) -> ChangeBatch | None:
    async with (
        aio.Client(nodes, timeout=TIMEOUT, discovery=False) as client,
        client.keyspace("watched").watch() as watch,
    ):
        return await watch.next_batch(TIMEOUT)


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "asyncio"])
def test_watch_resumes_on_another_node_without_reporting_progress(is_async: bool) -> None:
    cluster = FakeCluster()
    with cluster.run_node(0) as first, cluster.run_node(1) as second:
        nodes = [first, second]
        batch = asyncio.run(first_batch_async(nodes)) if is_async else first_batch(nodes)
    assert batch
    assert [event.key for event in batch.events] == ["k"]
    assert cluster.resumed_from == ["start"]


def test_node_that_ignores_since_is_reported() -> None:
    with (
        FakeCluster().run_node(0) as node,
        coterie.Client(node, timeout=TIMEOUT, discovery=False) as client,
        pytest.raises(coterie.CoterieError) as raised,
    ):
        client.keyspace("watched").watch(since=60).next_batch(TIMEOUT)
    assert raised.value.code == "not_available"
