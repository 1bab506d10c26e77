"""Retries, sessions, discovery and failover."""

import asyncio
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Literal

import pytest
from grpc import StatusCode

from cluster import BASE_PORT, TIMEOUT, Cluster, Node, Proxy, eventually, lose_response, reject
from coterie import BatchError, Client, CoterieError, Keyspace, Outcome, UnavailableError, op
from coterie._health import NodeHealth
from coterie._retry import AttemptError, Deadline, Idempotency, RetryState
from coterie._routing import Shard
from coterie._session import SESSION_WINDOW, Sessions
from coterie._sync import _runtime as sync_runtime
from coterie._transport import CLUSTER_ID_HEADER, TransportSettings
from coterie.aio import _runtime as aio_runtime
from coterie.v1.kv_pb2 import IncrementRequest, TransactRequest
from coterie.v1.watch_pb2 import WatchRequest

SESSION_UNKNOWN = reject(StatusCode.FAILED_PRECONDITION, "session_unknown", "failed")
NO_LEADER = reject(StatusCode.UNAVAILABLE, "no_leader", "not-attempted")
SHARD = Shard(1, 0)


def test_strong_write_is_applied_once_if_responses_are_lost(proxy: Proxy, proxied: Client) -> None:
    proxy.faults = [lose_response, lose_response]
    assert proxied.keyspace("strong").increment("once") == 1
    assert not proxy.faults
    assert proxied.keyspace("strong").increment("once") == 2


def test_transaction_across_shards_is_applied_once_if_its_response_is_lost(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.faults = [lose_response]
    keys = [f"once/{number}" for number in range(8)]
    proxied.keyspace("strong").transact(*(op.increment(key, max=1) for key in keys))
    results = proxied.keyspace("strong").transact(*map(op.get, keys)).results
    assert [result.value for result in results] == [b"1"] * 8


def test_conflict_is_retried_with_the_same_sequence_number(proxy: Proxy, proxied: Client) -> None:
    proxy.faults = [reject(StatusCode.ABORTED, "transaction_conflict", "not-attempted")] * 2
    proxied.keyspace("strong").transact(op.put("conflict", "1"))
    assert len(proxy.kv_requests) >= 3
    assert len(set(proxy.kv_requests)) == 1
    assert TransactRequest.FromString(proxy.kv_requests[0]).session.sequence == 1


@pytest.mark.parametrize("merge", ["siblings", "record"])
def test_write_without_a_stamp_is_retried_only_if_that_is_safe(
    proxy: Proxy, proxied: Client, merge: Literal["siblings", "record"]
) -> None:
    name = f"unstamped-{merge}"
    keyspace = proxied.create_keyspace(name, merge=merge)
    proxy.faults = [NO_LEADER, lose_response]
    with pytest.raises(UnavailableError) as raised:
        keyspace.put("unsafe", "1") if merge == "siblings" else keyspace.delete("unsafe")
    assert raised.value.outcome is Outcome.UNKNOWN
    assert not proxy.faults

    proxy.faults = [lose_response]
    proxied.keyspace(name, idempotent=True).delete("unsafe")
    assert not proxy.faults


def test_increment_in_a_record_keyspace_is_never_retried_after_an_unknown_outcome(
    proxy: Proxy, proxied: Client
) -> None:
    proxied.create_keyspace("counters", merge="record", exist_ok=True)
    proxy.faults = [lose_response]
    with pytest.raises(UnavailableError) as raised:
        proxied.keyspace("counters", idempotent=True).increment("views")
    assert raised.value.outcome is Outcome.UNKNOWN
    assert len(proxy.kv_requests) == 1

    proxy.faults = [lose_response]
    with pytest.raises(UnavailableError) as raised:
        proxied.keyspace("counters", idempotent=True).update("page", increment={"views": 1})
    assert raised.value.outcome is Outcome.UNKNOWN
    assert len(proxy.kv_requests) == 2


def test_idempotent_batches_and_updates_are_retried_unless_they_increment(
    proxy: Proxy, proxied: Client
) -> None:
    proxied.create_keyspace("counters", merge="record", exist_ok=True)
    records = proxied.keyspace("counters", idempotent=True)
    proxy.faults = [lose_response]
    records.update("{again}a", set={"name": "Ada"})
    proxy.faults = [lose_response]
    records.write_batch([op.update("{again}b", set={"name": "Ada"}), op.delete("{again}c")])

    for increment in op.increment("{again}d"), op.update("{again}e", increment={"views": 1}):
        proxy.faults = [lose_response]
        with pytest.raises(UnavailableError):
            records.write_batch([op.delete("{again}c"), increment])


def test_put_many_is_retried_only_if_idempotent_in_a_quorum_keyspace(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.faults = [lose_response]
    proxied.keyspace(idempotent=True).put_many({"again": "1"})
    for keyspace in proxied.keyspace(), proxied.keyspace("strong", idempotent=True):
        proxy.faults = [lose_response]
        with pytest.raises(UnavailableError):
            keyspace.put_many({"again": "1"})


def test_key_that_fails_in_a_repeated_put_many_has_an_unknown_outcome(
    proxy: Proxy, proxied: Client
) -> None:
    for is_repeated in False, True:
        proxy.faults = [lose_response] if is_repeated else []
        with pytest.raises(BatchError) as raised:
            proxied.keyspace(idempotent=True).put_many({"again": "1", "": "2"})
        assert (raised.value.errors[""].outcome is Outcome.UNKNOWN) == is_repeated


def test_expired_session_is_replaced_if_the_write_was_not_applied(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.faults = [SESSION_UNKNOWN]
    assert proxied.keyspace("strong").increment("renewed") == 1
    sessions = [IncrementRequest.FromString(request).session for request in proxy.kv_requests]
    assert sessions[0].client != sessions[1].client


def test_expired_session_is_an_error_if_the_write_may_have_been_applied(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.faults = [lose_response, SESSION_UNKNOWN]
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace("strong").increment("ambiguous")
    assert (raised.value.code, raised.value.outcome) == ("session_unknown", Outcome.UNKNOWN)
    assert len(proxy.kv_requests) == 2


def test_wrong_clock_is_corrected_by_the_shard(
    proxy: Proxy, proxied: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._session.wall_clock_ms", lambda: int(time.time() + 3600) * 1000)
    assert proxied.keyspace("strong").increment("clock") == 1
    sessions = [IncrementRequest.FromString(request).session for request in proxy.kv_requests]
    assert sessions[-1].started_ms < sessions[0].started_ms


@pytest.mark.parametrize(
    ("idempotency", "outcome"),
    [(Idempotency.SESSION, Outcome.UNKNOWN), (Idempotency.READ_ONLY, Outcome.FAILED)],
)
def test_later_rejection_does_not_hide_an_unknown_outcome(
    idempotency: Idempotency, outcome: Outcome
) -> None:
    retry = RetryState(idempotency, Deadline(TIMEOUT))
    retry.on_failure("node", AttemptError.no_response("node", "timed out"), 1)
    denied = AttemptError(
        StatusCode.PERMISSION_DENIED, "", "permission_denied", Outcome.NOT_ATTEMPTED
    )
    with pytest.raises(CoterieError) as raised:
        retry.on_failure("node", denied, 1)
    assert raised.value.outcome is outcome


def test_requested_retry_delay_is_respected() -> None:
    trailers: dict[str, str | bytes] = {"coterie-code": "rate_limited", "retry-after-ms": "2000"}
    trailers["coterie-outcome"] = "not-attempted"
    error = AttemptError.from_status("node", StatusCode.RESOURCE_EXHAUSTED, "", trailers)
    retry = RetryState(Idempotency.NON_IDEMPOTENT, Deadline(TIMEOUT))
    assert 2 <= retry.on_failure("node", error, 3) <= 3


def test_unfinished_write_is_not_acknowledged_and_does_not_block_others() -> None:
    sessions = Sessions()
    slow = sessions.begin(SHARD)
    for _ in range(SESSION_WINDOW - 1):
        fast = sessions.begin(SHARD)
        assert (fast.client, fast.acknowledged_sequence) == (slow.client, 0)
        sessions.finish(SHARD, fast)
    assert sessions.begin(SHARD).client != slow.client
    sessions.finish(SHARD, slow)
    resumed = sessions.begin(SHARD)
    assert (resumed.client, resumed.acknowledged_sequence) == (slow.client, SESSION_WINDOW)


def test_forked_process_starts_its_own_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = Sessions()
    parent = sessions.begin(SHARD)
    child_id = os.getpid() + 1
    monkeypatch.setattr("os.getpid", lambda: child_id)
    assert sessions.begin(SHARD).client != parent.client


def test_write_fails_over_from_a_node_that_refuses_connections(cluster: Cluster) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        nodes = [f"127.0.0.1:{unused.getsockname()[1]}", cluster.addresses[0]]
        # A batch is not idempotent, so it fails over only if it was certainly not sent.
        with Client(nodes, timeout=TIMEOUT, discovery=False) as client:
            client.keyspace().exists("refused")
            for _ in nodes:
                # End the suspension, so that one of the writes is sent to the unreachable node.
                client._core.routing._nodes[nodes[0]] = NodeHealth()
                client.keyspace().put_many({"refused": "1"})


def test_closed_client_rejects_calls(cluster: Cluster) -> None:
    client = Client(cluster.addresses)
    client.close()
    with pytest.raises(CoterieError) as raised:
        client.keyspace().get("key")
    assert raised.value.code == "closed"


@pytest.mark.usefixtures("disposable_nodes")
def test_writes_and_watches_continue_when_the_only_configured_node_is_killed(
    cluster: Cluster, strong: Keyspace
) -> None:
    leader = cluster.leader_of("strong", "failover")
    with Client(leader.address, timeout=TIMEOUT) as client:
        keyspace = client.keyspace("strong")
        eventually(lambda: not keyspace.exists("failover") and len(client.nodes) == 3)

        def increment(_: int) -> int:
            total = keyspace.increment("failover")
            if total == 20:
                leader.kill()
            return total

        with keyspace.watch(key="failover") as watch, ThreadPoolExecutor(8) as pool:
            assert sorted(pool.map(increment, range(100))) == list(range(1, 101))
            events = (event for batch in watch for event in batch.events)
            assert [next(events).json() for _ in range(100)] == list(range(1, 101))


@pytest.mark.usefixtures("disposable_nodes")
@pytest.mark.parametrize("discovery", [True, False])
def test_writes_do_not_follow_a_reused_address_into_another_cluster(
    cluster: Cluster, tmp_path: Path, discovery: bool
) -> None:
    stopped, survivor, _ = cluster.nodes
    # At the peer address of a member, the other members would keep it from forming a cluster.
    outsider = Node(tmp_path, BASE_PORT, peer_offset=2)
    assert outsider.address == stopped.address
    with Client(cluster.addresses, timeout=TIMEOUT, discovery=discovery) as client:
        keyspace = client.keyspace()
        keyspace.put("reused", "before")
        stopped.kill()
        outsider.start()
        try:
            eventually(lambda: outsider.cli("put", "ready", "yes"))
            keys = [f"reused/{discovery}/{number}" for number in range(12)]
            for key in keys:
                keyspace.put(key, "value")
            assert not any(outsider.cli("get", key) for key in keys)
            assert all(survivor.cli("get", key) for key in keys)
        finally:
            outsider.kill()


def test_configured_cluster_id_is_enforced(cluster: Cluster) -> None:
    with pytest.raises(ValueError, match="cluster_id"):
        Client(cluster.addresses, cluster_id="production")
    with Client(cluster.addresses, timeout=1, cluster_id="0" * 16) as client:
        with pytest.raises(UnavailableError) as error:
            client.keyspace().put("foreign", "value")
        assert error.value.outcome is Outcome.NOT_ATTEMPTED


def test_streams_learn_and_check_the_cluster_id(cluster: Cluster, strong: Keyspace) -> None:
    address = cluster.addresses[0]
    request = WatchRequest(keyspace="strong", key="k").SerializeToString()

    def read(settings: TransportSettings, other_id: str | None) -> None:
        with closing(sync_runtime.Channel(address, settings)) as channel:
            stream = channel.open_stream("/coterie.v1.Kv/Watch", request)
            settings.check_cluster(address, other_id)
            stream.read(TIMEOUT)

    def read_async(settings: TransportSettings, other_id: str | None) -> None:
        async def run() -> None:
            channel = aio_runtime.Channel(address, settings)
            try:
                stream = channel.open_stream("/coterie.v1.Kv/Watch", request)
                settings.check_cluster(address, other_id)
                await stream.read(TIMEOUT)
            finally:
                await channel.close()

        asyncio.run(run())

    for read_first_message in (read, read_async):
        settings = TransportSettings(None, None, None, None)
        read_first_message(settings, None)
        assert CLUSTER_ID_HEADER in dict(settings.metadata(address))
        # Another call learns a different ID while the stream is being opened.
        with pytest.raises(AttemptError, match="another cluster"):
            read_first_message(TransportSettings(None, None, None, None), "0" * 16)


def test_range_delete_that_fails_partway_has_an_unknown_outcome(
    proxy: Proxy, proxied: Client, strong: Keyspace
) -> None:
    strong.put_many({f"{{partway}}{number}": "v" for number in range(1000)})
    strong.put("{partway}last", "v")
    denial = reject(StatusCode.PERMISSION_DENIED, "permission_denied", "not-attempted")
    proxy.faults = [lambda forward, _: forward(), denial]
    with pytest.raises(CoterieError, match="1000 keys were deleted") as raised:
        proxied.keyspace("strong").delete_range("{partway}")
    assert raised.value.outcome == Outcome.UNKNOWN
