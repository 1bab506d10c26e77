"""The Python operations of the benchmark part `breadth`.

Usage: workloads.py CLIENT WORKLOAD SERVERS KEYSPACE PREFIX SIZE

Each line of the input is a prefix for new keys. For each, the script runs the workload once,
verifies its result, and prints its duration in seconds.
"""

import asyncio
import functools
import itertools
import random
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeVar

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

import coterie
import coterie.aio
from coterie.v1 import batch_pb2, kv_pb2

T = TypeVar("T")

CLIENT, WORKLOAD, SERVER_LIST, KEYSPACE, PREFIX, SIZE_TEXT = sys.argv[1:]
SERVERS = SERVER_LIST.split(",")
SIZE = int(SIZE_TEXT)
VALUE = b"v" * 100
TTL_SECONDS = 60
# Enough to connect to every server before the first sample.
WARM_UP_CALLS = 12
ASYNC_CALLERS = 32
CALLS_PER_CALLER = 5
ACQUISITIONS_PER_THREAD = 3
CHANNEL_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]

# The fields of etcd's messages that are used here, with their published numbers. A type that starts
# with a capital letter is a repeated message.
ETCD_MESSAGES = {
    "Range": [("key", 1, "string"), ("range_end", 2, "string")],
    "RangeResponse": [("kvs", 2, "KeyValue")],
    "KeyValue": [("key", 1, "string"), ("value", 5, "bytes")],
    "Put": [("key", 1, "string"), ("value", 2, "bytes"), ("lease", 3, "int64")],
    "Operation": [("put", 2, "Put"), ("delete", 3, "Range")],
    "Txn": [("success", 2, "Operation")],
    "Grant": [("ttl", 1, "int64")],
    "GrantResponse": [("id", 2, "int64")],
    "Revoke": [("id", 1, "int64")],
    "Lock": [("name", 1, "string"), ("lease", 2, "int64")],
    "LockResponse": [("key", 2, "string")],
    "Unlock": [("key", 1, "string")],
    "Empty": [],
}


def make_keys(prefix: str) -> list[str]:
    return [f"{prefix}{index:08}" for index in range(SIZE)]


def random_key() -> str:
    return f"{PREFIX}{random.randrange(SIZE):08}"


def timed(work: Callable[[], T]) -> tuple[float, T]:
    started = time.perf_counter()
    result = work()
    return time.perf_counter() - started, result


def verify(values: list[bytes], count: int) -> None:
    if [len(value) for value in values] != [len(VALUE)] * count:
        raise ValueError(f"got {len(values)} of {count} values, or a wrong value")


class Client:
    """Coterie's client."""

    def __init__(self) -> None:
        self.keyspace = coterie.Client(SERVERS).keyspace(KEYSPACE)
        for index in range(WARM_UP_CALLS):
            self.keyspace.delete(f"warm-up-{index}")

    def get(self, key: str) -> bytes:
        entry = self.keyspace.get(key)
        return entry.value if entry else b""

    def get_many(self, keys: list[str]) -> list[bytes]:
        return [entry.value for entry in self.keyspace.get_many(keys) if entry]

    def scan(self, prefix: str) -> list[bytes]:
        return [entry.value for entry in self.keyspace.scan(prefix)]

    def put(self, key: str) -> None:
        self.keyspace.put(key, VALUE)

    def put_many(self, keys: list[str]) -> None:
        self.keyspace.put_many(dict.fromkeys(keys, VALUE))

    def delete_many(self, keys: list[str]) -> None:
        if not hasattr(self.keyspace, "delete_many"):
            raise NotImplementedError("the client has no delete_many")
        self.keyspace.delete_many(keys)

    @contextmanager
    def lease(self, name: str) -> Iterator[Callable[[str], object]]:
        with self.keyspace.lease(name, ttl=TTL_SECONDS) as lease:
            yield lambda key: lease.put(key, VALUE)

    @contextmanager
    def contender(self, name: str) -> Iterator[Callable[[], AbstractContextManager[object]]]:
        yield lambda: self.keyspace.lock(name)

    async def connect_async(self) -> Callable[[str], Awaitable[bytes]]:
        keyspace = coterie.aio.Client(SERVERS).keyspace(KEYSPACE)

        async def get(key: str) -> bytes:
            entry = await keyspace.get(key)
            return entry.value if entry else b""

        return get


class Stub:
    """Bare gRPC calls to Coterie's nodes, in turn."""

    def __init__(self) -> None:
        channels = [grpc.insecure_channel(server, CHANNEL_OPTIONS) for server in SERVERS]
        calls: list[Any] = [channel.unary_unary("/coterie.v1.Kv/BatchGet") for channel in channels]
        self.batch_get: Iterator[Any] = itertools.cycle(calls)
        for _ in range(WARM_UP_CALLS):
            self.get_many(["warm-up"])

    def get_many(self, keys: list[str]) -> list[bytes]:
        request = batch_pb2.BatchGetRequest(keyspace=KEYSPACE, keys=keys).SerializeToString()
        response = batch_pb2.BatchGetResponse.FromString(next(self.batch_get)(request))
        return [result.value.encode() for result in response.results]

    async def connect_async(self) -> Callable[[str], Awaitable[bytes]]:
        channels = [grpc.aio.insecure_channel(server, CHANNEL_OPTIONS) for server in SERVERS]
        calls: Iterator[Any] = itertools.cycle(
            [channel.unary_unary("/coterie.v1.Kv/Get") for channel in channels]
        )

        async def get(key: str) -> bytes:
            request = kv_pb2.GetRequest(keyspace=KEYSPACE, key=key).SerializeToString()
            return kv_pb2.GetResponse.FromString(await next(calls)(request)).value.encode()

        return get


def define_etcd_messages() -> dict[str, Any]:
    file: Any = descriptor_pb2.FileDescriptorProto(name="etcd.proto", syntax="proto3")
    for name, fields in ETCD_MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            if kind[0].isupper():
                message.field.add(name=field, number=number, type_name=kind, label="LABEL_REPEATED")
            else:
                message.field.add(name=field, number=number, type=f"TYPE_{kind.upper()}")
    return message_factory.GetMessages([file], descriptor_pool.DescriptorPool())


class Etcd:
    """Bare gRPC calls to etcd's members, in turn."""

    def __init__(self) -> None:
        self.messages = define_etcd_messages()
        channels = [grpc.insecure_channel(server, CHANNEL_OPTIONS) for server in SERVERS]
        # Creating a method is part of a stub's setup, and not of each call.
        stubs = [functools.cache(channel.unary_unary) for channel in channels]
        self.stubs: Iterator[Any] = itertools.cycle(stubs)
        for _ in range(WARM_UP_CALLS):
            self.range(key="warm-up")

    def call(self, method: str, request: str, **fields: object) -> Any:
        response = self.messages.get(f"{request}Response", self.messages["Empty"])
        message = self.messages[request](**fields).SerializeToString()
        return response.FromString(next(self.stubs)(method)(message))

    def range(self, **fields: str) -> list[bytes]:
        return [kv.value for kv in self.call("/etcdserverpb.KV/Range", "Range", **fields).kvs]

    def get(self, key: str) -> bytes:
        return self.range(key=key)[0]

    def scan(self, prefix: str) -> list[bytes]:
        return self.range(key=prefix, range_end=prefix[:-1] + chr(ord(prefix[-1]) + 1))

    def put(self, key: str, lease: int = 0) -> None:
        self.call("/etcdserverpb.KV/Put", "Put", key=key, value=VALUE, lease=lease)

    def put_many(self, keys: list[str]) -> None:
        puts = [{"put": [{"key": key, "value": VALUE}]} for key in keys]
        self.call("/etcdserverpb.KV/Txn", "Txn", success=puts)

    def delete_many(self, keys: list[str]) -> None:
        deletes = [{"delete": [{"key": key}]} for key in keys]
        self.call("/etcdserverpb.KV/Txn", "Txn", success=deletes)

    @contextmanager
    def grant(self) -> Iterator[int]:
        lease = self.call("/etcdserverpb.Lease/LeaseGrant", "Grant", ttl=TTL_SECONDS).id
        yield lease
        self.call("/etcdserverpb.Lease/LeaseRevoke", "Revoke", id=lease)

    @contextmanager
    def lease(self, name: str) -> Iterator[Callable[[str], object]]:
        with self.grant() as lease:
            yield lambda key: self.put(key, lease)

    @contextmanager
    def lock(self, name: str, lease: int) -> Iterator[None]:
        key = self.call("/v3lockpb.Lock/Lock", "Lock", name=name, lease=lease).key
        yield
        self.call("/v3lockpb.Lock/Unlock", "Unlock", key=key)

    @contextmanager
    def contender(self, name: str) -> Iterator[Callable[[], AbstractContextManager[object]]]:
        with self.grant() as lease:
            yield lambda: self.lock(name, lease)


def get(store: Client | Etcd, new_prefix: str) -> float:
    seconds, value = timed(lambda: store.get(random_key()))
    verify([value], 1)
    return seconds


def put(store: Client | Etcd, new_prefix: str) -> float:
    seconds, _ = timed(lambda: store.put(new_prefix))
    verify([store.get(new_prefix)], 1)
    return seconds


def get_many(store: Client | Stub, new_prefix: str) -> float:
    seconds, values = timed(functools.partial(store.get_many, make_keys(PREFIX)))
    verify(values, SIZE)
    return seconds


def put_many(store: Client | Etcd, new_prefix: str) -> float:
    seconds, _ = timed(functools.partial(store.put_many, make_keys(new_prefix)))
    verify(store.scan(new_prefix), SIZE)
    return seconds


def scan(store: Client | Etcd, new_prefix: str) -> float:
    seconds, values = timed(lambda: store.scan(PREFIX))
    verify(values, SIZE)
    return seconds


def delete_many(store: Client | Etcd, new_prefix: str) -> float:
    keys = make_keys(new_prefix)
    store.put_many(keys)
    seconds, _ = timed(lambda: store.delete_many(keys))
    verify(store.scan(new_prefix), 0)
    return seconds


def lease_keys(store: Client | Etcd, new_prefix: str) -> float:
    tag = f"{{{new_prefix}}}"
    with store.lease(f"lease{tag}") as add:
        seconds, _ = timed(lambda: [add(key) for key in make_keys(tag)])
        verify(store.scan(tag), SIZE)
    return seconds


def lock(store: Client | Etcd, new_prefix: str) -> float:
    """Times a number of acquisitions, during which all of `SIZE` threads contend."""
    total = SIZE * ACQUISITIONS_PER_THREAD
    times: list[float] = []
    start = threading.Barrier(SIZE, lambda: times.append(time.perf_counter()), TTL_SECONDS)
    holder = threading.Lock()

    def contend(_: int) -> None:
        with store.contender(new_prefix) as acquire:
            start.wait()
            while len(times) <= total:
                with acquire():
                    if not holder.acquire(blocking=False):
                        raise ValueError("two threads hold the lock")
                    times.append(time.perf_counter())
                    # Gives another thread the chance to enter.
                    time.sleep(0)
                    holder.release()

    with ThreadPoolExecutor(SIZE) as threads:
        list(threads.map(contend, range(SIZE)))
    return times[total] - times[0]


@functools.cache
def connect_async(store: Client | Stub) -> tuple[asyncio.Runner, Callable[[str], Awaitable[bytes]]]:
    runner = asyncio.Runner()
    return runner, runner.run(store.connect_async())


def async_gets(store: Client | Stub, new_prefix: str) -> float:
    runner, read = connect_async(store)

    async def call_repeatedly() -> None:
        verify([await read(random_key()) for _ in range(CALLS_PER_CALLER)], CALLS_PER_CALLER)

    async def call_concurrently() -> None:
        await asyncio.gather(*(call_repeatedly() for _ in range(ASYNC_CALLERS)))

    return timed(lambda: runner.run(call_concurrently()))[0]


def main() -> None:
    store = {"client": Client, "stub": Stub, "etcd": Etcd}[CLIENT]()
    workload = globals()[WORKLOAD]
    for line in sys.stdin:
        print(workload(store, line.strip()), flush=True)


main()
