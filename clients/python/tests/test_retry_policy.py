"""The published gRPC retry policy with idempotency keys, using plain grpcio channels."""

import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from cluster import REPOSITORY, Cluster, Proxy, eventually, lose_response, reject
from coterie import Keyspace
from coterie.v1.kv_pb2 import DESCRIPTOR, IncrementRequest, IncrementResponse

POLICY = (REPOSITORY / "proto/service_config.json").read_text()


def connect(*addresses: str) -> grpc.Channel:
    # A list of addresses is not a valid HTTP/2 authority.
    options = [("grpc.service_config", POLICY), ("grpc.default_authority", addresses[0])]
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
    assert covered == methods - {"Pipeline", "Scan", "Watch"}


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


@pytest.mark.usefixtures("strong", "disposable_nodes")
def test_total_is_exact_when_the_leader_is_killed(cluster: Cluster) -> None:
    leader = cluster.leader_of("strong", "policy-kill")
    with connect(*cluster.addresses) as channel, ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(increment, channel, "policy-kill", new_key()) for _ in range(200)]
        eventually(calls[10].done)
        leader.kill()
        assert sorted(call.result() for call in calls) == list(range(1, 201))
