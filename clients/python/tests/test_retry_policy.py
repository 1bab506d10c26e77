"""The published gRPC retry policy with idempotency keys, using plain grpcio channels."""

import json
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from cluster import REPOSITORY, Cluster, Proxy, eventually, lose_response, reject
from coterie import Keyspace
from coterie.v1.kv_pb2 import DESCRIPTOR, IncrementRequest, IncrementResponse, PutRequest

POLICY = (REPOSITORY / "proto/service_config.json").read_text()


def documented_options() -> list[tuple[str, Any]]:
    guide = (REPOSITORY / "docs/concepts/retries.md").read_text()
    (expression,) = re.findall(r"^options = (.*)", guide, re.MULTILINE)
    return list(eval(expression, {"policy": POLICY}))


def connect(*addresses: str) -> grpc.Channel:
    # A list of addresses is not a valid HTTP/2 authority.
    options = [*documented_options(), ("grpc.default_authority", addresses[0])]
    return grpc.insecure_channel("ipv4:" + ",".join(addresses), options)


def new_key() -> str:
    now = f"{time.time_ns() // 1_000_000:012x}"
    return f"{now[:8]}-{now[8:]}-7{str(uuid.uuid4())[15:]}"


def increment(channel: grpc.Channel, key: str, idempotency_key: str) -> int:
    send: Any = channel.unary_unary("/coterie.v1.Kv/Increment")
    request = IncrementRequest(keyspace="strong", key=key).SerializeToString()
    response = send(request, metadata=[("idempotency-key", idempotency_key)])
    return IncrementResponse.FromString(response).total


def test_policy_covers_all_unary_calls_of_strong_keyspaces() -> None:
    covered = {name["method"] for name in json.loads(POLICY)["methodConfig"][0]["name"]}
    methods = set(DESCRIPTOR.services_by_name["Kv"].methods_by_name)
    assert covered == methods - {"Pipeline", "PrepareWrite", "Scan", "Watch"}


def test_lost_responses_are_retried_and_applied_once(proxy: Proxy, strong: Keyspace) -> None:
    strong.increment("policy-lost")
    timeout = reject(grpc.StatusCode.DEADLINE_EXCEEDED, "timeout", "unknown")
    proxy.faults = [lose_response, timeout]
    with connect(proxy.address) as channel:
        used = new_key()
        assert increment(channel, "policy-lost", used) == 2
        assert not proxy.faults
        assert increment(channel, "policy-lost", new_key()) == 3
        with pytest.raises(grpc.RpcError, match="different request"):
            increment(channel, "policy-other", used)


@pytest.mark.usefixtures("strong")
@pytest.mark.parametrize("size", [300_000, 1 << 20])
def test_large_requests_are_retried(proxy: Proxy, size: int) -> None:
    proxy.faults = [lose_response]
    with connect(proxy.address) as channel:
        send: Any = channel.unary_unary("/coterie.v1.Kv/Put")
        request = PutRequest(keyspace="strong", key="policy-large", value_bytes=bytes(size))
        send(request.SerializeToString(), metadata=[("idempotency-key", new_key())])
    assert len(proxy.kv_requests) == 2


def test_request_above_the_highest_limit_is_retried() -> None:
    attempts: list[int] = []

    def fail_once(request: bytes, context: grpc.ServicerContext) -> bytes:
        attempts.append(len(request))
        if len(attempts) == 1:
            context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")
        return b""

    methods: Any = {"Put": grpc.unary_unary_rpc_method_handler(fail_once)}
    handler = grpc.method_handlers_generic_handler("coterie.v1.Kv", methods)
    unlimited = [("grpc.max_receive_message_length", -1)]
    server = grpc.server(ThreadPoolExecutor(1), handlers=[handler], options=unlimited)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    # A node accepts twice the size of a key and a value, which can have at most 16 MiB.
    size = 33 << 20
    try:
        with connect(f"127.0.0.1:{port}") as channel:
            send: Any = channel.unary_unary("/coterie.v1.Kv/Put")
            send(bytes(size))
    finally:
        server.stop(None).wait()
    assert attempts == [size, size]


@pytest.mark.usefixtures("strong", "disposable_nodes")
def test_total_is_exact_when_the_leader_is_killed(cluster: Cluster) -> None:
    leader = cluster.leader_of("strong", "policy-kill")
    with connect(*cluster.addresses) as channel, ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(increment, channel, "policy-kill", new_key()) for _ in range(200)]
        eventually(calls[10].done)
        leader.kill()
        assert sorted(call.result() for call in calls) == list(range(1, 201))
