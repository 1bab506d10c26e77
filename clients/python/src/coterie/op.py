"""The operations of `Keyspace.transact` and `Keyspace.write_batch`.

A transaction accepts all of them, and each operation sees the effects of the ones before it. An
atomic batch accepts `put`, `delete`, `increment`, `update_set` and `update`.

`Keyspace` describes the arguments `ttl` and `context`. Only a batch accepts `context`. An operation
with a `ttl` counts as two toward the limits of a transaction.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from coterie._arguments import checked, require_delete_context, require_positive
from coterie._model import (
    Condition,
    Key,
    NoTtl,
    Ttl,
    Value,
    field_operations,
    set_elements,
    to_bytes,
    to_milliseconds,
    ttl_fields,
)
from coterie.v1 import transaction_pb2
from coterie.v1.record_pb2 import FieldOperations
from coterie.v1.transaction_pb2 import SetChange
from coterie.v1.write_batch_pb2 import BatchWrite

__all__ = [
    "Operation",
    "append",
    "check",
    "delete",
    "expire",
    "expire_at",
    "get",
    "get_and_delete",
    "increment",
    "put",
    "replace",
    "update",
    "update_set",
]


@dataclass(frozen=True)
class Operation:
    """An operation on one key. Create one with the functions of this module."""

    _key: Key
    # The fields of the message for each kind of request. A batch lacks some operations.
    _transaction: dict[str, Any]
    _batch: dict[str, Any] | None = None
    _ttl: Ttl | None = None
    _context: str | None = None

    def to_transaction_messages(self) -> list[transaction_pb2.Operation]:
        """Returns the operation as a part of a transaction, or raises `ValueError`."""
        if self._context is not None:
            raise ValueError(
                f"the operation on key {self._key!r} requires write_batch; a transaction has no "
                "context"
            )
        messages = [transaction_pb2.Operation(key_bytes=to_bytes(self._key), **self._transaction)]
        if self._ttl is not None:
            messages += expire(self._key, self._ttl).to_transaction_messages()
        return messages

    def to_batch_message(self) -> BatchWrite:
        """Returns the operation as a part of an atomic batch, or raises `ValueError`."""
        if self._batch is None:
            raise ValueError(
                f"the operation on key {self._key!r} requires transact; a batch has only put, "
                "delete, update, update_set, and increment without min and max"
            )
        return BatchWrite(
            key_bytes=to_bytes(self._key),
            context=self._context,
            **self._batch,
            **ttl_fields(self._ttl),
        )


@checked
def check(key: Key, condition: Condition) -> Operation:
    """Aborts the transaction unless `condition` holds."""
    return Operation(key, {"check": condition.message})


@checked
def get(key: Key) -> Operation:
    """Returns the value in `OperationResult.value`."""
    return Operation(key, {"read": True})


@checked
def put(key: Key, value: Value, *, ttl: Ttl | None = None, context: str | None = None) -> Operation:
    """Sets the value, and replaces any TTL."""
    data = to_bytes(value)
    return Operation(key, {"put_bytes": data}, {"put_bytes": data}, ttl, context)


@checked
def replace(key: Key, value: Value) -> Operation:
    """Sets the value, and keeps the key's expiry."""
    return Operation(key, {"replace_bytes": to_bytes(value)})


@checked
def expire_at(key: Key, expires_at_ms: int) -> Operation:
    """Sets the expiry time of an existing value, in Unix milliseconds."""
    require_positive(expires_at_ms=expires_at_ms)
    return Operation(key, {"expires_at_ms": expires_at_ms})


@checked
def expire(key: Key, ttl: Ttl) -> Operation:
    """Sets the TTL of an existing value in seconds, or removes it with `NO_TTL`."""
    if isinstance(ttl, NoTtl):
        return Operation(key, {"expires_at_ms": 0})
    return Operation(key, {"ttl_ms": to_milliseconds(ttl)})


@checked
def append(key: Key, value: Value) -> Operation:
    """Appends to the value. A missing value counts as empty."""
    return Operation(key, {"append_bytes": to_bytes(value)})


@checked
def delete(key: Key, *, context: str | None = None) -> Operation:
    """Deletes the key."""
    require_delete_context(context)
    return Operation(key, {"delete": True}, {"delete": True}, None, context)


@checked
def get_and_delete(key: Key) -> Operation:
    """Deletes the key, and returns its value in `OperationResult.value`."""
    return Operation(key, {"get_and_delete": True})


@checked
def increment(
    key: Key, by: int = 1, *, min: int | None = None, max: int | None = None, ttl: Ttl | None = None
) -> Operation:
    """Adds to an integer. Aborts the transaction if the total would be outside `min` to `max`."""
    batch = {"increment": by} if min is None and max is None else None
    return Operation(key, {"add": by, "min": min, "max": max}, batch, ttl)


@checked
def update_set(
    key: Key,
    *,
    add: Iterable[str] = (),
    remove: Iterable[str] = (),
    ttl: Ttl | None = None,
    context: str | None = None,
) -> Operation:
    """Adds and removes set elements."""
    fields = {"change_set": SetChange(add=set_elements(add), remove=set_elements(remove))}
    return Operation(key, fields, fields, ttl, context)


@checked
def update(
    key: Key,
    *,
    set: Mapping[str, Value] | None = None,
    increment: Mapping[str, int] | None = None,
    add: Mapping[str, Iterable[str]] | None = None,
    remove_elements: Mapping[str, Iterable[str]] | None = None,
    remove: Iterable[str] = (),
    ttl: Ttl | None = None,
    context: str | None = None,
) -> Operation:
    """Changes fields like `Keyspace.update`. A transaction returns `OperationResult.counts`."""
    changes = field_operations(set or {}, increment or {}, add or {}, remove_elements or {}, remove)
    fields = {"update": FieldOperations(operations=changes)}
    return Operation(key, fields, fields, ttl, context)
