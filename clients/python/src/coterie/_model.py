"""Keys, values, conditions and results, and their conversion to and from protobuf messages."""

import enum
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from coterie._arguments import checked
from coterie._errors import CoterieError, Outcome
from coterie.v1 import (
    batch_pb2,
    collection_pb2,
    kv_pb2,
    receipt_pb2,
    record_pb2,
    transaction_pb2,
    watch_pb2,
)

Key = str | bytes
"""A key. Text is encoded as UTF-8."""
Value = str | bytes
"""A value. Text is encoded as UTF-8."""
Level = Literal["one", "quorum", "all", "local_one", "local_quorum", "each_quorum"]
"""Which replicas must respond in a quorum keyspace. "Local" refers to the client's region."""
Consistency = Literal["linearizable", "lease", "stale"]
"""The freshness of a read in a strong keyspace."""
FieldValue = bytes | int | set[str]
"""The content of a field of a record: a value, a counter or a set."""

ReadResponse = kv_pb2.GetResponse | batch_pb2.BatchGetResult
StoredKey = ReadResponse | kv_pb2.ListedRow | watch_pb2.WatchEvent
AnyKeyValue = TypeVar("AnyKeyValue", bound="KeyValue")


@dataclass(frozen=True)
class Receipt:
    """How a request was served. The gRPC message `Receipt` describes the fields."""

    version: str
    required: int
    replicas: int
    acknowledged: Sequence[str]
    hinted: Sequence[str]
    fallbacks: Sequence[str]
    repaired: Sequence[str]
    under_replicated: bool
    consistency: Consistency | None
    leader: str
    expires_at_ms: int
    unseen: Sequence[str]
    siblings: int
    context: str
    level: Level | None
    region: str

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Decodes the fields that `receipt_from_message` has left out."""
            if name not in self.__dataclass_fields__:
                raise AttributeError(f"'Receipt' object has no attribute {name!r}")
            for each, value in receipt_fields(self._encoded).items():
                self.__dict__.setdefault(each, value)
            return self.__dict__[name]


def receipt_from_message(message: receipt_pb2.Receipt) -> Receipt:
    """Returns a receipt that is decoded on first use, because few callers read one."""
    receipt = object.__new__(Receipt)
    attributes = receipt.__dict__
    attributes["version"] = message.version
    # The message itself would keep the whole response in memory.
    attributes["_encoded"] = message.SerializeToString()
    return receipt


def receipt_fields(encoded: bytes) -> dict[str, Any]:
    message = receipt_pb2.Receipt.FromString(encoded)
    values = {name: getattr(message, name) for name in Receipt.__dataclass_fields__}
    for name in "acknowledged", "hinted", "fallbacks", "repaired", "unseen":
        values[name] = list(values[name])
    values["consistency"] = CONSISTENCY_NAMES.get(message.consistency)
    values["level"] = LEVEL_NAMES.get(message.level)
    return values


def short_names(prefix: str, values: Iterable[tuple[str, int]]) -> dict[int, str]:
    """Maps the numbers of an enum to names, such as `one` for `LEVEL_ONE`."""
    return {number: name.removeprefix(prefix).lower() for name, number in values if number}


COLLECTION_NAMES = short_names("COLLECTION_TYPE_", collection_pb2.CollectionType.items())
CONSISTENCY_NAMES = short_names("CONSISTENCY_", receipt_pb2.Consistency.items())
LEVEL_NAMES = short_names("LEVEL_", receipt_pb2.Level.items())


class NoTtl(enum.Enum):
    """The type of `NO_TTL`."""

    NO_TTL = enum.auto()


NO_TTL: Final = NoTtl.NO_TTL
"""The TTL of a key that never expires. It overrides the keyspace's default TTL."""
Ttl = float | timedelta | NoTtl
"""A TTL in seconds or as a `timedelta`, or `NO_TTL`."""


def enum_name(prefix: str, name: str | None) -> str | None:
    """Returns the protobuf name of an enum value, such as `LEVEL_ONE` for `one`."""
    return name and f"{prefix}_{name.upper()}"


def to_bytes(data: str | bytes) -> bytes:
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if isinstance(data, bytes):
        return data
    raise TypeError(f"keys and values must be str or bytes, not {type(data).__name__}")


def to_seconds(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_milliseconds(duration: float | timedelta | None) -> int | None:
    if duration is None:
        return None
    seconds = to_seconds(duration)
    if seconds < 0:
        raise ValueError(f"a duration must not be negative, but is {seconds} seconds")
    # In some fields 0 turns a feature off, so no other duration is rounded to it.
    return max(1, round(seconds * 1000)) if seconds else 0


def ttl_fields(ttl: Ttl | None) -> dict[str, Any]:
    """Returns the fields that specify a TTL in a write request."""
    if ttl is None:
        return {}
    return {"no_ttl": True} if isinstance(ttl, NoTtl) else {"ttl_ms": to_milliseconds(ttl)}


@dataclass(frozen=True)
class Condition:
    """A condition on a key in a strong keyspace. Create one with the static methods.

    With `field`, it applies to that field of a hash. In the numeric comparisons, a missing key or
    field counts as 0, and a value that is not an integer fails with the code `wrong_value`.
    """

    message: transaction_pb2.Condition

    @staticmethod
    @checked
    def absent(*, field: str | None = None) -> "Condition":
        """The key or field has no value."""
        return condition_on(field, absent=True)

    @staticmethod
    @checked
    def present(*, field: str | None = None) -> "Condition":
        """The key or field has a value."""
        return condition_on(field, present=True)

    @staticmethod
    @checked
    def version(version: str) -> "Condition":
        """The key was last modified at this version, taken from an `Entry` or a `Receipt`."""
        return Condition(transaction_pb2.Condition(version=version))

    @staticmethod
    @checked
    def equals(value: Value, *, field: str | None = None) -> "Condition":
        """The key or field has exactly this value."""
        return condition_on(field, value_bytes=to_bytes(value))

    @staticmethod
    @checked
    def less_than(number: int, *, field: str | None = None) -> "Condition":
        """The value is an integer below `number`."""
        return condition_on(field, less_than=number)

    @staticmethod
    @checked
    def at_most(number: int, *, field: str | None = None) -> "Condition":
        """The value is an integer below or equal to `number`."""
        return condition_on(field, at_most=number)

    @staticmethod
    @checked
    def greater_than(number: int, *, field: str | None = None) -> "Condition":
        """The value is an integer above `number`."""
        return condition_on(field, greater_than=number)

    @staticmethod
    @checked
    def at_least(number: int, *, field: str | None = None) -> "Condition":
        """The value is an integer above or equal to `number`."""
        return condition_on(field, at_least=number)


def condition_on(field: str | None, **expected: Any) -> Condition:
    """Returns a condition on a field, or on the key if `field` is `None`."""
    if field is None:
        return Condition(transaction_pb2.Condition(**expected))
    on_field = transaction_pb2.FieldCondition(field=field, **expected)
    return Condition(transaction_pb2.Condition(on_field=on_field))


@dataclass(frozen=True)
class Collection:
    """A hash, list, set, sorted set or stream in a strong keyspace. See `Keyspace.elements`."""

    type: str
    """One of "hash", "list", "set", "zset" and "stream"."""
    length: int
    """The number of elements."""


@dataclass(frozen=True)
class Element:
    """One element of a collection. The parts that its type does not have are `None` or empty."""

    member: bytes | None = None
    """The field name in a hash, or the member of a set or a sorted set."""
    value: bytes | None = None
    """The value of a field in a hash, or the item of a list."""
    score: float | None = None
    """The score of a member of a sorted set."""
    id: str = ""
    """The ID of an entry of a stream."""
    fields: dict[str, bytes] = field(default_factory=dict, hash=False)
    """The fields of an entry of a stream. If a name is repeated, the last one wins."""


@dataclass(frozen=True)
class KeyValue:
    """The fields that entries and watch events share."""

    key_bytes: bytes
    _value: bytes | None
    version: str
    collection: Collection | None = field(default=None, kw_only=True)
    """The type and the length, if the key holds a collection."""
    fields: dict[str, FieldValue] = field(default_factory=dict, hash=False, kw_only=True)
    """The named fields, if the key holds a record."""
    siblings: tuple[bytes, ...] = field(default=(), kw_only=True)
    """All values, if the key has several concurrent ones in a siblings keyspace."""

    @property
    def key(self) -> str:
        """The key as text. Invalid UTF-8 is escaped, so the result is always usable as a key."""
        return self.key_bytes.decode(errors="surrogateescape")

    @property
    def value(self) -> bytes:
        """The only value of the key. Raises `CoterieError` if there is not exactly one.

        The code is `several_siblings` for siblings, `wrong_value` for a record or a collection, and
        `no_value` for a deleted key or in a scan with `keys_only`.
        """
        if self.siblings:
            problem = f"key {self.key!r} has {len(self.siblings)} siblings"
            remedy = "merge `siblings`, and write the result with their context"
            raise CoterieError(f"{problem}; {remedy}", "several_siblings")
        if self.fields:
            raise CoterieError(f"key {self.key!r} holds a record; use `fields`", "wrong_value")
        if self.collection:
            raise collection_error(f"key {self.key!r}", self.collection)
        if self._value is None:
            message = f"key {self.key!r} was deleted, or was scanned with keys_only"
            raise CoterieError(message, "no_value")
        return self._value

    @property
    def text(self) -> str:
        """`value`, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parses `value` as JSON. A counter is a number, and a set is a list.

        A record is a dictionary of its fields, whose values are decoded like `key`.
        """
        if self.fields:
            return {name: field_to_json(value) for name, value in self.fields.items()}
        return json.loads(self.value)


@dataclass(frozen=True)
class Entry(KeyValue):
    """A key and its value."""

    expires_at_ms: int | None = None
    """The expiry time in Unix milliseconds, if the value has a TTL."""
    receipt: Receipt | None = None
    """How `get` was served, and the causal `context`. In a scan, only siblings have one."""


@dataclass(frozen=True)
class UpdateResult:
    """The result of `Keyspace.update`. In a record keyspace, it may omit concurrent updates.

    In a strong keyspace, `counts` is empty after a retry if the response was too large to cache.
    """

    counts: dict[str, int]
    """The new total of each incremented counter, and the new size of each changed set."""
    receipt: Receipt
    """How the update was served, and the expiry time of the record."""


@dataclass(frozen=True)
class WatchEvent(KeyValue):
    """A change to one key."""

    deleted: bool
    """Whether the key was deleted or has expired."""
    expired: bool
    """Whether the key was removed because its TTL expired."""
    snapshot: bool
    """Whether the value was written before the watch started."""
    expires_at_ms: int | None = None
    """The expiry time in Unix milliseconds. Quorum keyspaces only, where expiry causes no event."""
    context: str | None = None
    """The causal context for a write that replaces this state, in a siblings or record keyspace."""
    time_ms: int = 0
    """When the change was made, in Unix milliseconds of the cluster's time."""


@dataclass(frozen=True)
class ChangeBatch:
    """The changes that a watch has received since its previous batch."""

    events: list[WatchEvent]
    """The changes. Empty if only the position of the watch has advanced."""
    token: str
    """Pass this as `resume_from` to continue after this batch. Empty during a quorum snapshot."""
    snapshot_complete: bool
    """Whether the events so far add up to the current data. True once in a snapshot watch."""
    partial: bool
    """Whether the events so far include only a part of a transaction whose changes exceed 1 MiB."""
    mark: str | None = None
    """A version below which deleted keys can be forgotten. Only in quorum progress reports."""
    stalled_partitions: int = 0
    """The number of partitions that are waiting for an unreachable replica. Set with `mark`."""


@dataclass(frozen=True)
class OperationResult:
    """The result of one operation in a transaction."""

    existed: bool
    """Whether the key had a value before the operation."""
    _value: bytes | None
    count: int
    """The total after `increment`, or the number of elements that `update_set` changed."""
    collection: Collection | None = None
    """The type and the length, if `get` found a collection."""
    _is_read: bool = field(default=True, repr=False, compare=False)
    counts: dict[str, int] = field(default_factory=dict, hash=False, kw_only=True)
    """The new total of each counter that `update` incremented."""
    expires_at_ms: int | None = field(default=None, compare=False, kw_only=True)
    """The key's expiry time after the operation, in Unix milliseconds."""

    @property
    def value(self) -> bytes | None:
        """The value that the operation read, or `None` if the key had none or was only written.

        Raises `CoterieError` with the code `wrong_value` for a collection, and with `no_value` if
        the operation was applied, but the response to a retry omitted a large value.
        """
        if self.collection:
            raise collection_error("the key", self.collection)
        if self._is_read and self.existed and self._value is None:
            message = "the operation was applied, but the response omits the key's previous value"
            raise CoterieError(message, "no_value", Outcome.UNKNOWN)
        return self._value


@dataclass(frozen=True)
class TransactionResult:
    """The result of a transaction."""

    results: list[OperationResult]
    """One result per operation. Empty after a retry if the response was too large to cache."""
    receipt: Receipt
    """The receipt, which has no version if the transaction spanned several shards."""


def value_of(
    message: collection_pb2.EntryField | receipt_pb2.Sibling | kv_pb2.PutResponse,
) -> bytes:
    return message.value_bytes or message.value.encode()


def collection_error(subject: str, collection: Collection) -> CoterieError:
    message = f"{subject} holds a {collection.type}; read it with `Keyspace.elements`"
    return CoterieError(message, "wrong_value")


def collection_of(message: StoredKey | transaction_pb2.OperationResult) -> Collection | None:
    if not message.HasField("collection"):
        return None
    return Collection(COLLECTION_NAMES.get(message.collection.type, ""), message.collection.length)


def element_from_message(element: collection_pb2.Element) -> Element:
    fields = {
        each.name or each.name_bytes.decode(errors="surrogateescape"): value_of(each)
        for each in element.fields
    }
    return Element(
        element.member if element.HasField("member") else None,
        element.value_bytes if element.HasField("value_bytes") else None,
        element.score if element.HasField("score") else None,
        element.id,
        fields,
    )


@checked
def element_to_message(
    member: bytes | None,
    value: bytes | None,
    score: float | None,
    id: str,
    fields: Mapping[Key, bytes],
) -> collection_pb2.Element:
    message = collection_pb2.Element(member=member, value_bytes=value, score=score, id=id or None)
    for name, data in fields.items():
        message.fields.add(name_bytes=to_bytes(name), value_bytes=data)
    return message


def field_value(message: record_pb2.Field) -> FieldValue:
    if message.HasField("counter"):
        return message.counter
    if message.HasField("set"):
        return set(message.set.elements)
    return message.value_bytes or message.value.encode()


def field_to_json(value: FieldValue) -> str | int | list[str]:
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    return sorted(value) if isinstance(value, set) else value


def new_key_value(
    cls: type[AnyKeyValue], key: bytes, version: str, message: StoredKey
) -> AnyKeyValue:
    """Creates an entry or an event. The caller adds the other fields to its `__dict__`.

    The constructor of a frozen dataclass would take longer than the node needs to read a key.
    """
    result = object.__new__(cls)
    attributes = result.__dict__
    attributes["key_bytes"] = key
    attributes["version"] = version
    value = message.value_bytes or message.value.encode()
    if value or message.HasField("data"):
        attributes["_value"] = value
        attributes["fields"] = {}
    else:
        fields = message.fields
        attributes["_value"] = None
        attributes["fields"] = {name: field_value(fields[name]) for name in sorted(fields)}
        attributes["collection"] = collection_of(message)
    return result


def entry_from_get(key: bytes, response: ReadResponse) -> Entry:
    message = response.receipt
    receipt = receipt_from_message(message)
    entry = new_key_value(Entry, key, receipt.version, response)
    attributes = entry.__dict__
    attributes["expires_at_ms"] = message.expires_at_ms or None
    attributes["receipt"] = receipt
    if response.values:
        attributes["siblings"] = tuple(map(value_of, response.values))
        if response.values_context:
            receipt.__dict__["context"] = response.values_context
    return entry


def entry_from_row(row: kv_pb2.ListedRow) -> Entry:
    entry = new_key_value(Entry, row.key_bytes or row.key.encode(), row.version, row)
    entry.__dict__["expires_at_ms"] = row.expires_at_ms or None
    return entry


def event_from_message(message: watch_pb2.WatchEvent) -> WatchEvent:
    key = message.key_bytes or message.key.encode()
    event = new_key_value(WatchEvent, key, message.version, message)
    attributes = event.__dict__
    attributes["deleted"] = event._value is None and not (event.collection or event.fields)
    attributes["expired"] = message.expired
    attributes["snapshot"] = message.snapshot
    attributes["expires_at_ms"] = message.expires_at_ms or None
    attributes["context"] = message.values_context or message.context or None
    attributes["time_ms"] = message.time_ms
    if message.values:
        attributes["siblings"] = tuple(map(value_of, message.values))
    return event


def batch_from_response(response: watch_pb2.WatchResponse) -> ChangeBatch:
    events = list(map(event_from_message, response.changes.events))
    snapshot_complete = response.HasField("snapshot_complete")
    return ChangeBatch(
        events,
        response.token,
        snapshot_complete,
        response.partial,
        response.progress.mark or None,
        response.progress.stalled_partitions,
    )


def transaction_result(
    request: kv_pb2.TransactRequest, response: kv_pb2.TransactResponse, origins: list[int]
) -> TransactionResult:
    """Returns the first result of each operation. `origins` has the operation of each message."""
    results: list[OperationResult] = []
    # The response to a retry may have no results.
    for origin, message, result in zip(origins, request.operations, response.results, strict=False):
        if origin == len(results):
            results.append(operation_result(message, result))
        # A later message of an operation sets its TTL.
        results[-1].__dict__["expires_at_ms"] = result.expires_at_ms or None
    return TransactionResult(results, receipt_from_message(response.receipt))


def operation_result(
    operation: transaction_pb2.Operation, result: transaction_pb2.OperationResult
) -> OperationResult:
    action = operation.WhichOneof("action")
    is_update = action == "update"
    return OperationResult(
        result.existed,
        result.previous if result.HasField("previous") else None,
        result.count,
        collection_of(result),
        action in ("read", "get_and_delete"),
        counts=field_counts(operation.update.operations, result.field_results) if is_update else {},
    )


def field_operations(
    values: Mapping[str, Value],
    increments: Mapping[str, int],
    additions: Mapping[str, Iterable[str]],
    removals: Mapping[str, Iterable[str]],
    removed_fields: Iterable[str],
) -> list[record_pb2.FieldOperation]:
    """Returns the operations of an update, with the removals first."""
    operation = record_pb2.FieldOperation

    def to_set(elements: Iterable[str]) -> record_pb2.FieldElements:
        return record_pb2.FieldElements(elements=set_elements(elements))

    return [
        *(operation(field=name, remove=True) for name in removed_fields),
        *(operation(field=name, remove_elements=to_set(each)) for name, each in removals.items()),
        *(operation(field=name, set_bytes=to_bytes(value)) for name, value in values.items()),
        *(operation(field=name, increment=by) for name, by in increments.items()),
        *(operation(field=name, add_elements=to_set(each)) for name, each in additions.items()),
    ]


def update_result(request: kv_pb2.UpdateRequest, response: kv_pb2.UpdateResponse) -> UpdateResult:
    counts = field_counts(request.operations, response.results)
    return UpdateResult(counts, receipt_from_message(response.receipt))


def field_counts(
    operations: Iterable[record_pb2.FieldOperation], results: Iterable[record_pb2.FieldResult]
) -> dict[str, int]:
    """Returns the total of each incremented counter, and the size of each changed set."""
    # The response to a retry may have no results.
    return {
        operation.field: result.count
        for operation, result in zip(operations, results, strict=False)
        if operation.WhichOneof("action") in ("increment", "add_elements", "remove_elements")
    }


def set_elements(elements: Iterable[str]) -> list[str]:
    return sorted(set(elements))
