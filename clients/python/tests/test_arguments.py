"""An argument of the wrong type, or an empty one, never gets another meaning."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coterie
from coterie import Client, Condition, CoterieError, Element, Keyspace, aio, op

CLASSES = ["Client", "Keyspace", "Lease", "Lock", "Watch"]


def public_functions() -> Iterator[Any]:
    classes = [getattr(module, name) for module in (coterie, aio) for name in CLASSES]
    for owner in [*classes, Condition]:
        members = inspect.getmembers(owner, inspect.isfunction)
        yield from (function for name, function in members if not name.startswith("_"))
    yield from (getattr(op, name) for name in op.__all__ if name != "Operation")
    yield from (Client.__init__, aio.Client.__init__)


def test_every_argument_rejects_another_type() -> None:
    for function in public_functions():
        for name, parameter in inspect.signature(function).parameters.items():
            if name == "self":
                continue
            is_flag = parameter.annotation in (bool, bool | None)
            for wrong in ["false", 0] if is_flag else [False, True]:
                # The types are checked first, so the other arguments can be missing.
                with pytest.raises(TypeError, match=f"argument '{name}' of"):
                    if parameter.kind is parameter.VAR_POSITIONAL:
                        keys = ["key"] if function.__name__ == "get_fields" else []
                        result = function(None, *keys, wrong)
                    else:
                        result = function(**{name: wrong})
                    asyncio.run(result)


def test_wrong_arguments_change_nothing(client: Client, keyspace: Keyspace) -> None:
    key = "arguments"
    version = keyspace.put(key, "1").version
    untyped: Any = keyspace
    ops: Any = op
    element: Any = Element
    wrong_types: list[Callable[[], object]] = [
        lambda: untyped.put(key, "2", condition=False),
        lambda: untyped.put(key, "2", condition=""),
        lambda: untyped.put(key, "2", ttl=True),
        lambda: untyped.delete(key, condition=0),
        lambda: untyped.delete_range(key, dry_run=None),
        lambda: untyped.expire(key, None),
        lambda: untyped.get_many(key),
        lambda: untyped.delete_many(key),
        lambda: untyped.delete_many(iter([key, 1])),
        lambda: untyped.update_set(key, add=b""),
        lambda: untyped.update(key, increment={"n": True}),
        lambda: untyped.update(key, add={"roles": "admin"}),
        lambda: untyped.put_many([]),
        lambda: untyped.put_elements(key, "zset", [element(member=b"a", score=True)]),
        lambda: untyped.transact([ops.delete(key)]),
    ]
    for call in wrong_types:
        with pytest.raises(TypeError):
            call()
    wrong_values: list[Callable[[], object]] = [
        lambda: keyspace.put(key, "2", ttl=0),
        lambda: keyspace.put(key, "2", ttl=-0.0001),
        lambda: keyspace.put(key, "2", condition=Condition.version("")),
        lambda: keyspace.put(key, "2", condition=Condition.present(field="")),
        lambda: keyspace.expire(key, 0),
        lambda: keyspace.delete(key, context=""),
        lambda: keyspace.delete_range(""),
        lambda: keyspace.append_entry("arguments-stream", {"a": "b"}, max_length=0),
        lambda: keyspace.write_batch([op.delete(key, context="")]),
        lambda: keyspace.write_batch([op.put(key, "2", ttl=0)]),
        lambda: untyped.write_batch([op.delete(key)], level=""),
        lambda: keyspace.transact(op.expire(key, 0)),
        lambda: keyspace.transact(op.expire_at(key, 0)),
        lambda: keyspace.put_elements(key, "list", [Element(value=b"a")], expires_at_ms=0),
        lambda: keyspace.watch(resume_from=""),
        lambda: keyspace.watch(since=-1),
        lambda: keyspace.watch(key="").next_batch(1),
        lambda: client.create_keyspace("arguments", replication_factor=0),
        lambda: client.create_keyspace("arguments", mode="strong", shards=0),
        lambda: client.alter_keyspace(keyspace.name, read_quorum=0, quota_bytes=0),
        lambda: client.alter_keyspace("", quota_bytes=0),
        lambda: client.drop_keyspace(""),
    ]
    for call in wrong_values:
        with pytest.raises((ValueError, CoterieError)):
            call()
    entry = keyspace.get(key)
    assert entry and (entry.version, entry.expires_at_ms) == (version, None)
