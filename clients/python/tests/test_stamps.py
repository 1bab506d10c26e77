"""Puts and deletes in last-write-wins keyspaces take effect once and in order."""

import asyncio
import copy
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import ServicerContext, StatusCode

from cluster import TIMEOUT, Cluster, Fault, Proxy, lose_response, reject
from coterie import Client, CoterieError, Keyspace, Outcome, aio
from coterie._stamps import (
    CONTENTION_TIME,
    COUNTER_BITS,
    MAX_CLOCK_AGE,
    MAX_REMEMBERED_KEYS,
    StampResult,
    Stamps,
)
from coterie.v1.kv_pb2 import PutRequest
from coterie.v1.stamp_pb2 import PrepareWriteResponse, Stamp

SUPERSEDED = reject(StatusCode.FAILED_PRECONDITION, "superseded", "unknown")
INVALID = reject(StatusCode.FAILED_PRECONDITION, "invalid_stamp", "not-attempted")
DENIED = reject(StatusCode.PERMISSION_DENIED, "permission_denied", "not-attempted")
KEY = "default", b"key"
NODE_TIME_MS = 1_800_000_000_000


def sent_stamps(proxy: Proxy) -> list[Stamp]:
    return [PutRequest.FromString(request).stamp for request in proxy.kv_requests]


def text_of(keyspace: Keyspace, key: str) -> str | None:
    entry = keyspace.get(key)
    return entry.text if entry else None


def deliver_late(cluster: Cluster, request: bytes) -> None:
    """Sends a put again, as a node does that was frozen."""
    with grpc.insecure_channel(cluster.addresses[1]) as channel:
        send: Any = channel.unary_unary("/coterie.v1.Kv/Put")
        try:
            send(request, timeout=TIMEOUT)
        except grpc.RpcError as error:
            assert error.code() is StatusCode.FAILED_PRECONDITION


def advance_stamp(milliseconds: int) -> Fault:
    """Returns a fault of `PrepareWrite` that acts as if the key's version were in the future."""

    def fault(forward: Callable[[], bytes], context: ServicerContext) -> bytes:
        response = PrepareWriteResponse.FromString(forward())
        # Count from the node's time, because an earlier test may have advanced its logical clock.
        future = (response.node_time_ms + milliseconds) << COUNTER_BITS
        response.stamp.timestamp = max(response.stamp.timestamp, future)
        return response.SerializeToString()

    return fault


def test_retries_have_the_same_stamp_and_a_late_one_changes_nothing(
    cluster: Cluster, proxy: Proxy, proxied: Client
) -> None:
    keyspace = proxied.keyspace()
    proxy.faults = [lose_response, lose_response]
    keyspace.put("stamps/late", "1")
    assert len(proxy.kv_requests) >= 3
    assert len(set(proxy.kv_requests)) == 1
    proxy.faults = [lose_response]
    keyspace.delete("stamps/late")
    deliver_late(cluster, proxy.kv_requests[0])
    assert keyspace.get("stamps/late") is None


def test_write_to_an_uncontended_key_is_not_prepared(proxy: Proxy, proxied: Client) -> None:
    for number in range(10):
        proxied.keyspace().put(f"stamps/uncontended/{number}", "1")
    assert proxy.prepare_count == 1


def test_large_write_is_always_prepared(proxy: Proxy, proxied: Client) -> None:
    for number in range(3):
        proxied.keyspace().put(f"stamps/large/{number}", bytes(100_000))
    assert proxy.prepare_count >= 3


def test_superseded_write_gets_a_new_stamp(proxy: Proxy, proxied: Client) -> None:
    keyspace = proxied.keyspace()
    proxy.faults = [SUPERSEDED]
    keyspace.put("stamps/superseded", "1")
    first, *_, last = sent_stamps(proxy)
    assert first != last
    assert text_of(keyspace, "stamps/superseded") == "1"


def test_write_with_a_lost_attempt_never_gets_a_new_stamp(proxy: Proxy, proxied: Client) -> None:
    proxy.faults = [lose_response, SUPERSEDED]
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace().put("stamps/lost", "1")
    assert raised.value.outcome is Outcome.UNKNOWN
    assert len(set(proxy.kv_requests)) == 1


@pytest.mark.parametrize("rejection", [SUPERSEDED, INVALID], ids=["superseded", "invalid"])
def test_idempotent_write_gets_a_higher_stamp_even_after_a_lost_attempt(
    proxy: Proxy, proxied: Client, rejection: Fault
) -> None:
    keyspace = proxied.keyspace(idempotent=True)
    proxy.prepare_faults = [advance_stamp(300)]
    proxy.faults = [reject(StatusCode.UNAVAILABLE, "timeout", "unknown"), rejection]
    keyspace.put("stamps/idempotent", "1")
    first, *_, last = sent_stamps(proxy)
    assert first.timestamp < last.timestamp
    assert text_of(keyspace, "stamps/idempotent") == "1"


def test_invalid_stamp_is_replaced_only_if_no_attempt_was_lost(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.faults = [lose_response, INVALID, INVALID]
    proxied.keyspace().put("stamps/invalid", "1")
    assert len(set(proxy.kv_requests)) == 1
    proxy.kv_requests.clear()
    proxy.faults = [INVALID] * 6
    proxied.keyspace().put("stamps/invalid", "2")
    assert len(set(proxy.kv_requests)) >= 7
    assert text_of(proxied.keyspace(), "stamps/invalid") == "2"


def test_invalid_stamps_are_replaced_until_the_timeout(proxy: Proxy, proxied: Client) -> None:
    proxy.faults = [INVALID] * 100
    with pytest.raises(CoterieError):
        proxied.keyspace(timeout=0.3).put("stamps/rejected", "1")
    assert proxy.faults, "the client backs off"


def test_outcome_is_unknown_only_if_an_attempt_had_that_outcome(
    proxy: Proxy, proxied: Client
) -> None:
    proxy.prepare_faults = [lose_response, DENIED]
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace().put("stamps/denied", "1")
    assert raised.value.outcome is Outcome.NOT_ATTEMPTED
    proxy.faults = [SUPERSEDED, DENIED]
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace().put("stamps/denied", "1")
    assert (raised.value.code, raised.value.outcome) == ("permission_denied", Outcome.UNKNOWN)


def test_writers_of_one_key_get_no_errors(cluster: Cluster) -> None:
    def write(writer: int) -> None:
        with Client(cluster.addresses[writer % 3], timeout=TIMEOUT, discovery=False) as client:
            for number in range(25):
                client.keyspace().put("stamps/contended", f"{writer} {number}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(4)))


def test_abandoned_write_does_not_overwrite_the_next_one(
    cluster: Cluster, proxy: Proxy, proxied: Client
) -> None:
    keyspace = proxied.keyspace()
    proxy.prepare_faults = [advance_stamp(300)]
    proxy.faults = [reject(StatusCode.UNAVAILABLE, "timeout", "unknown"), DENIED]
    with pytest.raises(CoterieError):
        keyspace.put("stamps/abandoned", "1")
    keyspace.put("stamps/abandoned", "2")
    deliver_late(cluster, proxy.kv_requests[0])
    assert text_of(keyspace, "stamps/abandoned") == "2"


def test_canceled_write_does_not_overwrite_the_next_one(
    cluster: Cluster, proxy: Proxy, quorum: Keyspace
) -> None:
    has_arrived = threading.Event()

    def hang(forward: Callable[[], bytes], context: ServicerContext) -> bytes:
        has_ended = threading.Event()
        context.add_callback(has_ended.set)
        has_arrived.set()
        has_ended.wait(TIMEOUT)
        return b""

    async def main() -> None:
        async with aio.Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
            first = asyncio.create_task(client.keyspace().put("stamps/canceled", "1"))
            assert await asyncio.to_thread(has_arrived.wait, TIMEOUT)
            # The next write starts before the task has noticed its cancellation.
            first.cancel()
            await client.keyspace().put("stamps/canceled", "2")
            assert first.cancelled()

    proxy.prepare_faults = [advance_stamp(300)]
    proxy.faults = [hang]
    asyncio.run(main())
    deliver_late(cluster, proxy.kv_requests[0])
    assert text_of(quorum, "stamps/canceled") == "2"


def test_canceled_delete_many_does_not_delete_the_next_write(proxy: Proxy) -> None:
    has_arrived = threading.Event()
    has_written = threading.Event()

    def delay(forward: Callable[[], bytes], context: ServicerContext) -> bytes:
        has_arrived.set()
        has_written.wait(TIMEOUT)
        return forward()

    async def main() -> None:
        async with aio.Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
            keyspace = client.keyspace()
            deleting = asyncio.create_task(keyspace.delete_many(["stamps/many"]))
            assert await asyncio.to_thread(has_arrived.wait, TIMEOUT)
            deleting.cancel()
            await asyncio.wait([deleting])
            await keyspace.put("stamps/many", "kept")
            has_written.set()
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            assert await keyspace.exists("stamps/many")

    proxy.prepare_faults = [delay]
    asyncio.run(main())


@pytest.mark.parametrize("offset", [-3600, 3600])
def test_wall_clock_does_not_affect_stamps(
    proxy: Proxy, proxied: Client, monkeypatch: pytest.MonkeyPatch, offset: int
) -> None:
    started_at = time.time()
    real_time_ns = time.time_ns
    with monkeypatch.context() as patch:
        # gRPC computes its deadlines from `time.time`, and compares them with the real clock.
        patch.setattr("grpc._channel._deadline", lambda timeout: started_at + TIMEOUT)
        patch.setattr(time, "time_ns", lambda: real_time_ns() + offset * 10**9)
        patch.setattr(time, "time", lambda: time.time_ns() / 10**9)
        for number in range(3):
            proxied.keyspace().put(f"stamps/clock/{offset}/{number}", "1")
    for stamp in sent_stamps(proxy):
        assert abs((stamp.timestamp >> COUNTER_BITS) / 1000 - started_at) < TIMEOUT
    assert proxy.prepare_count == 1


def test_writes_continue_in_a_keyspace_that_was_dropped_and_created_again(
    proxy: Proxy, proxied: Client
) -> None:
    # Both clients use the same node, so the writer meets each new keyspace at once.
    with Client(proxy.address, timeout=TIMEOUT, discovery=False) as administrator:
        settings: list[dict[str, Any]] = [{}, {}, {"merge": "siblings"}, {"mode": "strong"}]
        for number, options in enumerate(settings):
            shards = 1 if "mode" in options else None
            keyspace = administrator.create_keyspace("recreated", shards=shards, **options)
            proxied.keyspace("recreated").put("key", str(number))
            assert text_of(keyspace, "key") == str(number)
            administrator.drop_keyspace("recreated", purge=True)


def test_node_without_prepare_write_gets_plain_writes(proxy: Proxy, proxied: Client) -> None:
    def unimplemented(forward: Callable[[], bytes], context: ServicerContext) -> bytes:
        context.abort(StatusCode.UNIMPLEMENTED, "")

    proxy.prepare_faults = [unimplemented] * 2
    proxied.keyspace().put("stamps/old", "1")
    proxy.faults = [lose_response]
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace().put("stamps/old", "2")
    assert raised.value.outcome is Outcome.UNKNOWN
    assert not any(stamp.timestamp for stamp in sent_stamps(proxy))


def test_register_driver_prints_one_line_for_each_command(cluster: Cluster) -> None:
    command = [sys.executable, str(Path(__file__).with_name("register_driver.py"))]
    script = "put driver a b\nget driver\ndelete driver\nget driver\nput  empty-key\n"
    output = subprocess.check_output(
        [*command, *cluster.addresses], input=script, text=True, timeout=TIMEOUT
    )
    assert output.splitlines() == ["ok", "value a b", "ok", "absent", "failed"]


class VirtualClient:
    """The stamps of a client that has learned the nodes' time, on a virtual clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.stamps = Stamps(lambda: self.now)
        self.finish_prepared(("default", b"other"), NODE_TIME_MS, StampResult.APPLIED)

    def finish_prepared(self, key: tuple[str, bytes], time_ms: int, result: StampResult) -> None:
        stamp = Stamp(timestamp=time_ms << COUNTER_BITS, keyspace_id=1)
        self.stamps.begin_prepared(key, stamp, NODE_TIME_MS)
        self.stamps.finish(key, stamp.timestamp, result)

    def write(self, result: StampResult = StampResult.APPLIED) -> Stamp | None:
        """Returns the client's own stamp, or `None` if the write must be prepared."""
        stamp = Stamp()
        if not self.stamps.begin(KEY, stamp):
            return None
        self.stamps.finish(KEY, stamp.timestamp, result)
        return stamp


def test_own_stamps_increase_and_stay_behind_the_nodes_time() -> None:
    client = VirtualClient()
    first, second = client.write(), client.write()
    assert first and second and first.timestamp < second.timestamp
    client.now += MAX_CLOCK_AGE - 1
    later = client.write()
    assert later
    assert 58_900 < (later.timestamp >> COUNTER_BITS) - NODE_TIME_MS < 59_000
    client.now += 2
    assert client.write() is None


def test_contended_key_is_prepared_for_a_while() -> None:
    client = VirtualClient()
    client.write(StampResult.SUPERSEDED)
    assert client.write() is None
    client.now += CONTENTION_TIME
    assert client.write()


@pytest.mark.parametrize("result", [StampResult.APPLIED, StampResult.ABANDONED])
def test_stamp_ahead_of_the_clock_is_remembered_among_many_keys(result: StampResult) -> None:
    client = VirtualClient()
    client.finish_prepared(KEY, NODE_TIME_MS + 400, result)
    for number in range(3 * MAX_REMEMBERED_KEYS):
        client.finish_prepared(("default", b"%d" % number), NODE_TIME_MS, StampResult.ABANDONED)
    assert len(client.stamps._histories) <= MAX_REMEMBERED_KEYS
    assert client.write() is None
    assert client.stamps.floor(KEY) == NODE_TIME_MS + 400 << COUNTER_BITS
    client.now += 0.5
    assert client.write()


def test_forked_process_does_not_repeat_its_parents_stamps() -> None:
    client = VirtualClient()
    clock = copy.copy(client.stamps._clock)
    parent = client.write()
    client.stamps._clock = clock
    child = client.write()
    assert parent and child and parent.timestamp == child.timestamp
    assert parent.writer != child.writer
