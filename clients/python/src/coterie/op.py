"""The operations of a transaction. Pass them to `Keyspace.transact`.

Each operation sees the effects of the ones before it.
"""

from collections.abc import Iterable

from coterie._model import Condition, Key, Value, set_elements, to_bytes, to_milliseconds
from coterie.v1.transaction_pb2 import Operation, SetChange

__all__ = [
    "Operation",
    "append",
    "check",
    "delete",
    "expire",
    "get",
    "get_and_delete",
    "increment",
    "put",
    "update_set",
]


def check(key: Key, condition: Condition) -> Operation:
    """Aborts the transaction unless `condition` holds."""
    return Operation(key_bytes=to_bytes(key), check=condition.message)


def get(key: Key) -> Operation:
    """Returns the value in `OperationResult.value`."""
    return Operation(key_bytes=to_bytes(key), read=True)


def put(key: Key, value: Value) -> Operation:
    """Sets the value, and removes any TTL."""
    return Operation(key_bytes=to_bytes(key), put=to_bytes(value))


def expire(key: Key, ttl: float) -> Operation:
    """Sets the TTL of an existing value, in seconds."""
    return Operation(key_bytes=to_bytes(key), ttl_ms=to_milliseconds(ttl))


def append(key: Key, value: Value) -> Operation:
    """Appends to the value. A missing value counts as empty."""
    return Operation(key_bytes=to_bytes(key), append=to_bytes(value))


def delete(key: Key) -> Operation:
    """Deletes the key."""
    return Operation(key_bytes=to_bytes(key), delete=True)


def get_and_delete(key: Key) -> Operation:
    """Deletes the key, and returns its value in `OperationResult.value`."""
    return Operation(key_bytes=to_bytes(key), get_and_delete=True)


def increment(
    key: Key, by: int = 1, *, min: int | None = None, max: int | None = None
) -> Operation:
    """Adds to an integer. Aborts the transaction if the total would be outside `min` to `max`."""
    return Operation(key_bytes=to_bytes(key), add=by, min=min, max=max)


def update_set(key: Key, *, add: Iterable[str] = (), remove: Iterable[str] = ()) -> Operation:
    """Adds and removes set elements."""
    change = SetChange(add=set_elements(add), remove=set_elements(remove))
    return Operation(key_bytes=to_bytes(key), change_set=change)
