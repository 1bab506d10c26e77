"""The calls on a keyspace."""

import dataclasses
import functools
import math
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import timedelta
from typing import Any, Literal, TypeGuard, TypeVar, get_args

from google.protobuf.message import Message

from coterie._arguments import checked_methods, require_delete_context, require_positive
from coterie._errors import BatchError, ConditionFailedError, CoterieError, Outcome
from coterie._health import RequestKind
from coterie._model import (
    Condition,
    Consistency,
    Element,
    Entry,
    FieldValue,
    Key,
    Level,
    NoTtl,
    OperationResult,
    Receipt,
    TransactionResult,
    Ttl,
    UpdateResult,
    Value,
    element_from_message,
    element_to_message,
    entry_from_get,
    entry_from_row,
    enum_name,
    field_operations,
    receipt_from_message,
    set_elements,
    to_bytes,
    to_milliseconds,
    to_seconds,
    transaction_result,
    ttl_fields,
    update_result,
    value_of,
)
from coterie._retry import Deadline, Idempotency, RetryState
from coterie.aio._core import ClientCore, Response
from coterie.aio._delete_many import delete_concurrently
from coterie.aio._locks import Lease, Lock
from coterie.aio._stamped_write import StampedWrite
from coterie.aio._watch import Watch
from coterie.op import Operation
from coterie.v1 import batch_pb2, collection_pb2, kv_pb2, receipt_pb2, watch_pb2, write_batch_pb2

# The largest page that a node returns.
MAX_PAGE_ROWS = 1000
# Only these calls on a single key can be overdue, and only if the request is not bulky.
SMALL_METHODS = {"Append", "Delete", "Expire", "Get", "Increment", "Put", "Update"}
# A larger request is bulky. On a link of 500 kbit/s, this size takes a quarter of a second.
MAX_SMALL_REQUEST_BYTES = 16 * 1024
# These errors suggest that the keyspace was dropped, or recreated with another mode or shard count.
STALE_KEYSPACE_ERRORS = ("unknown_keyspace", "not_available", "session_window_exceeded")
OUTCOMES = {
    receipt_pb2.OUTCOME_NOT_ATTEMPTED: Outcome.NOT_ATTEMPTED,
    receipt_pb2.OUTCOME_FAILED: Outcome.FAILED,
}

AnyKey = TypeVar("AnyKey", bound=Key)


@dataclasses.dataclass(frozen=True)
class KeyspaceOptions:
    """The options of a handle. See `Client.keyspace`."""

    timeout: float
    level: Level | None = None
    idempotent: bool = False
    consistency: Consistency | None = None
    max_staleness: float | timedelta | None = None
    read_quorum: int | None = None
    write_quorum: int | None = None
    sloppy: bool | None = None

    def __post_init__(self) -> None:
        if not 0 < self.timeout < math.inf:
            raise ValueError(f"timeout must be a positive number of seconds, not {self.timeout}")
        if self.level not in (None, *get_args(Level)):
            levels = ", ".join(get_args(Level))
            raise ValueError(f"invalid level {self.level!r}; use one of {levels}")
        if self.consistency not in (None, *get_args(Consistency)):
            problem = f"invalid consistency {self.consistency!r}"
            raise ValueError(f"{problem}; use linearizable, lease or stale")
        require_positive(read_quorum=self.read_quorum, write_quorum=self.write_quorum)

    def may_be_local(self) -> bool:
        """Returns whether the level is local, or is the keyspace's default, which may be local."""
        return self.level in (None, "local_one", "local_quorum")

    def level_name(self) -> str | None:
        return enum_name("LEVEL", self.level)

    @functools.cached_property
    def read_fields(self) -> dict[str, Any]:
        """The fields that all read requests share."""
        return {
            "level": self.level_name(),
            "read_quorum": self.read_quorum,
            "consistency": enum_name("CONSISTENCY", self.consistency),
            "max_staleness_ms": to_milliseconds(self.max_staleness),
        }

    def strict_write_fields(self) -> dict[str, Any]:
        """Returns the fields that select the quorum of a write that cannot use fallback nodes."""
        return {"level": self.level_name(), "write_quorum": self.write_quorum}

    @functools.cached_property
    def write_fields(self) -> dict[str, Any]:
        """The fields that select the quorum of a write."""
        return {**self.strict_write_fields(), "sloppy": self.sloppy}


@checked_methods
class Keyspace:
    """A handle to a keyspace, returned by `Client.keyspace`.

    A write to a strong keyspace, and a `put` or `delete` in a last-write-wins keyspace, takes
    effect at most once, however often the client retries it. Every call can raise `CoterieError`,
    whose `outcome` reports whether a write may have been applied.

    These arguments have the same meaning in all methods:

    * `condition`: the write raises `ConditionFailedError` unless it holds. Strong keyspaces only.
    * `context`: the `version` or `context` of an earlier receipt for the key. A read returns
      nothing older, and a write supersedes what the context covers. Quorum keyspaces only.
    * `ttl`: the key expires after that many seconds, or never if it is `NO_TTL`. Without it, a
      write that creates or replaces the key uses the keyspace's default TTL, and any other write
      keeps the key's expiry.
    * `prefix`, `start` and `end`: a range contains the keys that have the prefix, are at least
      `start`, and are below `end`.
    """

    def __init__(self, core: ClientCore, name: str, options: KeyspaceOptions) -> None:
        self.name = name
        self._core = core
        self._options = options

    def with_timeout(self, timeout: float) -> "Keyspace":
        """Returns a copy of this handle whose calls time out after `timeout` seconds."""
        return Keyspace(self._core, self.name, dataclasses.replace(self._options, timeout=timeout))

    async def get(self, key: Key, *, context: str | None = None) -> Entry | None:
        """Returns the entry of a key, or `None` if the key has no value."""
        return await self._get(key, (), context)

    async def get_many(self, keys: Iterable[Key]) -> list[Entry | None]:
        """Reads up to 1,000 keys in one request, and returns their entries in the same order.

        The result is not a snapshot. A key whose read fails is retried with `get`, which has its
        own timeout. In a strong keyspace, the request always uses linearizable reads.
        """
        keys_bytes = list(map(to_bytes, keys))
        request = batch_pb2.BatchGetRequest(
            keyspace=self.name,
            keys_bytes=keys_bytes,
            level=self._options.level_name(),
            read_quorum=self._options.read_quorum,
        )
        if not keys_bytes:
            return []
        response = await self._read("BatchGet", request, batch_pb2.BatchGetResponse)
        entries: list[Entry | None] = []
        for key, result in zip(keys_bytes, response.results, strict=True):
            if result.found:
                entries.append(entry_from_get(key, result))
            else:
                entries.append(await self.get(key) if result.HasField("error") else None)
        return entries

    async def get_fields(
        self, key: Key, *names: str, context: str | None = None
    ) -> dict[str, FieldValue]:
        """Returns the fields of a record or a hash that have these names, or all without names.

        Missing fields are omitted, and a missing key has no fields. A key that holds anything else
        raises a `CoterieError` with the code `wrong_value`. In a strong keyspace, every field is
        `bytes`, and a counter is a decimal number.
        """
        entry = await self._get(key, names, context, all_fields=not names)
        # A node of version 0.1.0 ignores `all_fields`, and returns any value.
        if entry and not names and not entry.fields:
            message = f"key {entry.key!r} has no named fields; read it with get"
            raise CoterieError(message, "wrong_value", Outcome.FAILED)
        return entry.fields if entry else {}

    async def _get(
        self,
        key: Key,
        names: Iterable[str],
        context: str | None,
        *,
        omit_value: bool = False,
        all_fields: bool = False,
    ) -> Entry | None:
        request = kv_pb2.GetRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            field_names=names,
            all_fields=all_fields,
            omit_value=omit_value,
            context=context,
            **self._options.read_fields,
        )
        try:
            response = await self._read("Get", request, kv_pb2.GetResponse, request.key_bytes)
        except CoterieError as error:
            if error.code == "not_found":
                return None
            raise
        return entry_from_get(request.key_bytes, response)

    async def exists(self, key: Key) -> bool:
        """Returns whether a key has a value."""
        return await self._get(key, (), None, omit_value=True) is not None

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        context: str | None = None,
    ) -> Receipt:
        """Sets the value of a key."""
        request = kv_pb2.PutRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            value_bytes=to_bytes(value),
            condition=condition.message if condition else None,
            context=context,
            **self._options.write_fields,
            **ttl_fields(ttl),
        )
        response = await self._write("Put", request, kv_pb2.PutResponse, request.key_bytes)
        return receipt_from_message(response.receipt)

    async def put_many(
        self, values: Mapping[AnyKey, Value], *, ttl: Ttl | None = None
    ) -> list[Receipt]:
        """Writes up to 1,000 keys in one request, and returns their receipts in the same order.

        Unlike in `write_batch`, the keys need no hash tag, and each write can fail on its own. The
        request is retried after an unknown outcome only on an `idempotent` handle to a quorum
        keyspace.

        Raises:
            BatchError: Some of the writes failed.
        """
        if not values:
            return []
        request = batch_pb2.BatchPutRequest(keyspace=self.name, **self._options.write_fields)
        add_item = functools.partial(request.items.add, **ttl_fields(ttl))
        for key, value in values.items():
            add_item(key_bytes=to_bytes(key), value_bytes=to_bytes(value))
        keys = list(values)
        response = await self._write("BatchPut", request, batch_pb2.BatchPutResponse)
        errors: dict[Key, CoterieError] = {
            key: CoterieError(
                result.error.message,
                result.error.code,
                OUTCOMES.get(result.error.outcome, Outcome.UNKNOWN),
            )
            for key, result in zip(keys, response.results, strict=True)
            if result.HasField("error")
        }
        if errors:
            first = next(iter(errors))
            message = f"{len(errors)} of {len(keys)} writes failed; key {first!r}: {errors[first]}"
            raise BatchError(message, errors)
        return [receipt_from_message(result.receipt) for result in response.results]

    async def get_and_set(
        self, key: Key, value: Value, *, ttl: Ttl | None = None, condition: Condition | None = None
    ) -> OperationResult:
        """Sets a value, and returns the previous one in `value`. Strong keyspaces only."""
        request = kv_pb2.PutRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            value_bytes=to_bytes(value),
            condition=condition.message if condition else None,
            return_previous=True,
            **ttl_fields(ttl),
        )
        response = await self._write("Put", request, kv_pb2.PutResponse, request.key_bytes)
        previous = value_of(response) if response.HasField("data") else None
        return OperationResult(response.existed, previous, 0)

    async def delete(
        self, key: Key, *, condition: Condition | None = None, context: str | None = None
    ) -> Receipt:
        """Deletes a key. Deleting a key that has no value succeeds."""
        require_delete_context(context)
        request = kv_pb2.DeleteRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            condition=condition.message if condition else None,
            context=context,
            **self._options.write_fields,
        )
        response = await self._write("Delete", request, kv_pb2.DeleteResponse, request.key_bytes)
        return receipt_from_message(response.receipt)

    async def delete_many(self, keys: Iterable[Key]) -> list[Receipt]:
        """Deletes any number of keys concurrently, and returns their receipts in the same order.

        Each request has its own timeout and retries, and deletes one key, or several in a shard of
        a strong keyspace. The call is not atomic. It stops at the first error, whose outcome is
        `UNKNOWN` if any key may have been deleted. Call it again to finish.
        """
        keys_bytes = list(map(to_bytes, keys))
        if not keys_bytes:
            return []
        info = await self._core.lookup_keyspace(self.name, Deadline(self._options.timeout))
        return await delete_concurrently(self._delete_group, keys_bytes, info)

    async def _delete_group(self, keys: list[bytes]) -> Receipt:
        if len(keys) == 1:
            return await self.delete(keys[0])
        request = kv_pb2.TransactRequest(keyspace=self.name)
        for key in keys:
            request.operations.add(key_bytes=key, delete=True)
        response = await self._write("Transact", request, kv_pb2.TransactResponse, keys[0])
        return receipt_from_message(response.receipt)

    async def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
    ) -> int:
        """Adds to an integer and returns the total. Requires a record or strong keyspace.

        A missing key counts as 0. In a strong keyspace, the call raises `ConditionFailedError` if
        the total would be below `min` or above `max`.

        Exact counts need a strong keyspace. In a record keyspace, an increment is never retried
        after an unknown outcome, so the caller cannot know whether it was counted.
        """
        request = kv_pb2.IncrementRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            by=by,
            min=min,
            max=max,
            condition=condition.message if condition else None,
            **self._options.write_fields,
            **ttl_fields(ttl),
        )
        response = await self._write(
            "Increment", request, kv_pb2.IncrementResponse, request.key_bytes, increments=True
        )
        return response.total

    async def update_set(
        self,
        key: Key,
        *,
        add: Iterable[str] = (),
        remove: Iterable[str] = (),
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        context: str | None = None,
    ) -> int:
        """Changes a set and returns its new size. Requires a record or strong keyspace."""
        request = kv_pb2.UpdateRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            add=set_elements(add),
            remove=set_elements(remove),
            condition=condition.message if condition else None,
            context=context,
            **self._options.write_fields,
            **ttl_fields(ttl),
        )
        key = request.key_bytes
        return (await self._write("Update", request, kv_pb2.UpdateResponse, key)).size

    async def update(
        self,
        key: Key,
        *,
        set: Mapping[str, Value] | None = None,
        increment: Mapping[str, int] | None = None,
        add: Mapping[str, Iterable[str]] | None = None,
        remove_elements: Mapping[str, Iterable[str]] | None = None,
        remove: Iterable[str] = (),
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        context: str | None = None,
    ) -> UpdateResult:
        """Changes fields atomically, and creates the key if needed. Record and strong keyspaces.

        The changes are applied in this order: `remove` removes whole fields, `remove_elements`
        removes from sets, `set` replaces fields with values, `increment` adds to counters, and
        `add` adds to sets.

        In a strong keyspace, the key is a hash, whose fields cannot be sets. In a record keyspace,
        an update with `increment` is never retried after an unknown outcome.
        """
        operations = field_operations(
            set or {}, increment or {}, add or {}, remove_elements or {}, remove
        )
        request = kv_pb2.UpdateRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            operations=operations,
            condition=condition.message if condition else None,
            context=context,
            **self._options.write_fields,
            **ttl_fields(ttl),
        )
        response = await self._write(
            "Update", request, kv_pb2.UpdateResponse, request.key_bytes, increments=bool(increment)
        )
        return update_result(request, response)

    async def expire(
        self, key: Key, ttl: Ttl, *, condition: Condition | None = None, context: str | None = None
    ) -> bool:
        """Changes the TTL of a key. Returns `False`, and changes nothing, if the key is missing."""
        request = kv_pb2.ExpireRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            condition=condition.message if condition else None,
            context=context,
            **self._options.strict_write_fields(),
            **ttl_fields(ttl),
        )
        response = await self._write("Expire", request, kv_pb2.ExpireResponse, request.key_bytes)
        return response.existed

    async def append(
        self, key: Key, value: Value, *, ttl: Ttl | None = None, condition: Condition | None = None
    ) -> int:
        """Appends to a value and returns its new size in bytes. Strong keyspaces only."""
        request = kv_pb2.AppendRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            value_bytes=to_bytes(value),
            condition=condition.message if condition else None,
            **ttl_fields(ttl),
        )
        response = await self._write("Append", request, kv_pb2.AppendResponse, request.key_bytes)
        return response.size_bytes

    async def append_entry(
        self,
        key: Key,
        fields: Mapping[str, Value],
        *,
        max_length: int | None = None,
        ttl: Ttl | None = None,
    ) -> str:
        """Appends an entry to a stream and returns its ID. Strong keyspaces only.

        The ID is above all earlier ones. A missing stream is created. With `max_length`, the oldest
        entries are removed, so that at most that many remain. `elements` reads the entries.
        """
        request = kv_pb2.AppendEntryRequest(
            keyspace=self.name, key_bytes=to_bytes(key), max_length=max_length, **ttl_fields(ttl)
        )
        for name, value in fields.items():
            request.fields.add(name_bytes=to_bytes(name), value_bytes=to_bytes(value))
        response = await self._write(
            "AppendEntry", request, kv_pb2.AppendEntryResponse, request.key_bytes
        )
        return response.id

    async def write_batch(
        self, operations: Iterable[Operation], *, level: Level | None = None
    ) -> Receipt:
        """Applies up to 1,000 writes from `coterie.op` atomically, in any keyspace.

        All keys must have the same hash tag, and a key may appear only once. `level` overrides the
        quorum of this handle. In a quorum keyspace, a reader can see a part of the batch until all
        replicas have it, and a batch with an increment is never retried after an unknown outcome.
        """
        writes = [each.to_batch_message() for each in operations]
        if not writes:
            raise ValueError("an atomic batch must have at least one write")
        options = self._options
        if level is not None:
            options = dataclasses.replace(options, level=level, write_quorum=None)
        request = write_batch_pb2.WriteBatchRequest(
            keyspace=self.name, writes=writes, **options.write_fields
        )
        response = await Keyspace(self._core, self.name, options)._write(
            "WriteBatch",
            request,
            write_batch_pb2.WriteBatchResponse,
            writes[0].key_bytes,
            increments=any(map(has_increment, writes)),
        )
        return receipt_from_message(response.receipt)

    async def transact(self, *operations: Operation) -> TransactionResult:
        """Applies operations from `coterie.op` atomically and in order. Strong keyspaces only.

        A transaction can use up to 100 keys in any shards. The shard of the first operation takes
        no locks, so start with the most contended key. The client retries conflicts.

        Raises:
            ConditionFailedError: A check or the bound of an increment did not hold.
        """
        if not operations:
            raise ValueError("a transaction must have at least one operation")
        groups = [each.to_transaction_messages() for each in operations]
        messages = [message for group in groups for message in group]
        origins = [index for index, group in enumerate(groups) for _ in group]
        request = kv_pb2.TransactRequest(keyspace=self.name, operations=messages)
        # A transaction that only reads needs no session. A retry then reads again, instead of
        # receiving a cached response that may omit large values.
        only_reads = all(each.WhichOneof("action") in ("read", "check") for each in messages)
        idempotency = Idempotency.READ_ONLY if only_reads else Idempotency.NON_IDEMPOTENT
        key = messages[0].key_bytes
        try:
            response = await self._call(
                "Transact", request, kv_pb2.TransactResponse, idempotency, key
            )
        except ConditionFailedError as error:
            error.operation_index = origins[error.operation_index]
            raise
        return transaction_result(request, response, origins)

    async def scan(
        self,
        prefix: Key = "",
        *,
        start: Key = "",
        end: Key = "",
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
    ) -> AsyncIterator[Entry]:
        """Yields up to `limit` entries of a range, in bytewise key order or in reverse.

        Pages are fetched as needed, and the timeout applies to each page. A scan is not a snapshot,
        but a key that exists throughout it appears exactly once. With `keys_only`, the entries
        have no values.
        """
        if limit is not None and limit < 0:
            raise ValueError(f"limit must not be negative, but is {limit}")
        request = self._list_request(prefix, start, end)
        request.reverse = reverse
        request.keys_only = keys_only
        remaining = math.inf if limit is None else limit
        while remaining > 0:
            request.limit = int(min(remaining, MAX_PAGE_ROWS))
            page = await self._read("List", request, kv_pb2.ListResponse)
            for row in page.rows:
                entry: Entry | None = entry_from_row(row)
                if row.siblings > 1 and not keys_only:
                    # A page has only one of the siblings.
                    entry = await self.get(row.key_bytes or row.key)
                if entry:
                    remaining -= 1
                    yield entry
            if not page.cursor:
                return
            request.cursor = page.cursor

    async def elements(
        self,
        key: Key,
        *,
        from_id: str = "",
        after_id: str = "",
        to_id: str = "",
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterator[Element]:
        """Yields up to `limit` elements of a hash, list, set, sorted set or stream.

        A list is in order from front to back, a stream in the order of its IDs, and the other types
        are in no particular order. Pages are fetched as needed, and together they are not a
        snapshot. The iteration ends early if the collection is deleted or replaced, and is empty
        for a missing key. Any other value raises a `CoterieError` with the code `wrong_value`.

        Only a stream supports `reverse` and the bounds. `from_id` and `to_id` are inclusive, and
        `after_id` is exclusive. Each is an ID or a time in Unix milliseconds.
        """
        if limit is not None and limit < 0:
            raise ValueError(f"limit must not be negative, but is {limit}")
        request = collection_pb2.ListElementsRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            from_id=from_id,
            after_id=after_id,
            to_id=to_id,
            reverse=reverse,
        )
        remaining = math.inf if limit is None else limit
        while remaining > 0:
            request.limit = int(min(remaining, MAX_PAGE_ROWS))
            page = await self._read(
                "ListElements", request, collection_pb2.ListElementsResponse, request.key_bytes
            )
            for element in page.elements:
                yield element_from_message(element)
            if not page.cursor:
                return
            request.cursor = page.cursor
            remaining -= len(page.elements)

    async def put_elements(
        self,
        key: Key,
        type: Literal["hash", "list", "set", "zset", "stream"],
        elements: Iterable[Element],
        *,
        offset: int = 0,
        expires_at_ms: int | NoTtl | None = None,
        last_id: str | None = None,
    ) -> None:
        """Replaces a key with a collection of up to 1,000 elements. Strong keyspaces only.

        To load more, call it again with the number of elements sent so far as `offset`.
        `expires_at_ms` is a Unix time or `NO_TTL`; without it, the keyspace's default TTL applies.
        `last_id` raises the last ID of a stream. The call has no session, so a retry can overwrite
        another client's write.
        """
        if not isinstance(expires_at_ms, NoTtl):
            require_positive(expires_at_ms=expires_at_ms)
        request = collection_pb2.PutElementsRequest(
            keyspace=self.name,
            key_bytes=to_bytes(key),
            type=enum_name("COLLECTION_TYPE", type),
            elements=(element_to_message(**vars(element)) for element in elements),
            offset=offset,
            expires_at_ms=None if isinstance(expires_at_ms, NoTtl) else expires_at_ms,
            no_ttl=isinstance(expires_at_ms, NoTtl),
            last_id=last_id,
        )
        await self._call(
            "PutElements", request, collection_pb2.PutElementsResponse, Idempotency.IDEMPOTENT, None
        )

    async def count(self, prefix: Key = "", *, start: Key = "", end: Key = "") -> int:
        """Returns the number of keys in a range. Like a scan, a count is not a snapshot."""
        request = self._list_request(prefix, start, end)
        request.count_only = True
        total = 0
        while True:
            page = await self._read("List", request, kv_pb2.ListResponse)
            total += page.count
            if not page.cursor:
                return total
            request.cursor = page.cursor

    async def delete_range(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        all: bool = False,
        atomic: bool = False,
        dry_run: bool = False,
    ) -> int:
        """Deletes the keys in a range in batches, and returns their number.

        After an error, some batches may have been deleted; call the method again to finish. With
        `atomic`, the call deletes the whole range or nothing, and fails unless the range is in one
        shard of a strong keyspace and fits in one batch.

        The call needs a `prefix`, or both `start` and `end`, or `all`. An empty bound is rejected.
        With `dry_run`, it only counts the keys.
        """
        request = kv_pb2.DeleteRangeRequest(
            keyspace=self.name,
            prefix_bytes=None if prefix is None else to_bytes(prefix),
            start_bytes=None if start is None else to_bytes(start),
            end_bytes=None if end is None else to_bytes(end),
            all=all,
            atomic=atomic,
            dry_run=dry_run,
            **self._options.strict_write_fields(),
        )
        total = 0
        while True:
            try:
                batch = await self._write("DeleteRange", request, kv_pb2.DeleteRangeResponse)
            except CoterieError as error:
                if total and not dry_run:
                    error.outcome = Outcome.UNKNOWN
                    error.args = (f"{total} keys were deleted, but the next batch failed: {error}",)
                raise
            total += batch.deleted
            if not batch.cursor:
                return total
            request.cursor = batch.cursor

    def watch(
        self,
        prefix: Key = "",
        *,
        key: Key | None = None,
        resume_from: str | None = None,
        snapshot: bool = False,
        since: float | timedelta | None = None,
    ) -> Watch:
        """Returns a watch on the keys with a prefix, or on one key.

        A quorum keyspace must have a change feed.

        Args:
            prefix: The prefix of the keys. By default, all keys are watched.
            key: The only key to watch.
            resume_from: The token of an earlier watch on the same keys. The watch continues there.
            snapshot: Delivers the current values first. Ignored if `resume_from` is set.
            since: Starts this many seconds before the cluster's current time. The keyspace needs a
                change feed, and the iteration raises `WatchLostError` if that does not reach back
                so far. Ignored if `resume_from` is set, and not valid with `snapshot`.
        """
        if key is not None and prefix:
            raise ValueError("a watch has either a key or a prefix, not both")
        if resume_from == "" and not snapshot:
            raise ValueError("resume_from is empty, so the watch would skip changes; set snapshot")
        request = watch_pb2.WatchRequest(
            keyspace=self.name, snapshot=snapshot, since_ms=to_milliseconds(since)
        )
        if key is not None:
            request.key_bytes = to_bytes(key)
        elif prefix:
            request.prefix_bytes = to_bytes(prefix)
        return Watch(self._core, request, resume_from or "", self._options.timeout)

    def lock(
        self, key: Key, *, ttl: float | timedelta = 10, wait: float | None = 60, holder: str = ""
    ) -> Lock:
        """Returns a lock, which its `with` block acquires and releases. Strong keyspaces only.

        Args:
            key: The key of the lock. It must not be used for anything else.
            ttl: How many seconds the lock remains held if this process dies or is cut off.
            wait: How many seconds to wait for the lock, or `None` to wait indefinitely.
            holder: A name for other clients to see.
        """
        wait = math.inf if wait is None else wait
        key = to_bytes(key)
        queue = self._core.lock_queues.get(self.name, key)
        return Lock(self, queue, key, to_seconds(ttl), wait, holder)

    def lease(self, name: str, *, ttl: float | timedelta = 10) -> Lease:
        """Returns a lease, which its `with` block creates and revokes. Strong keyspaces only.

        The keys of a lease must have the same hash tag as its `name`, such as `web:{7}:address` and
        `web:{7}`. They expire `ttl` seconds after this process dies or is cut off.
        """
        return Lease(self, self._core, name, to_seconds(ttl))

    def _list_request(self, prefix: Key, start: Key, end: Key) -> kv_pb2.ListRequest:
        return kv_pb2.ListRequest(
            keyspace=self.name,
            prefix_bytes=to_bytes(prefix),
            start_bytes=to_bytes(start),
            end_bytes=to_bytes(end),
            **self._options.read_fields,
        )

    async def _read(
        self, method: str, request: Message, response_type: type[Response], key: bytes | None = None
    ) -> Response:
        # Any replica can serve a stale read, so it is not routed to the leader.
        key = None if self._options.consistency == "stale" else key
        return await self._call(method, request, response_type, Idempotency.READ_ONLY, key)

    async def _write(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        key: bytes | None = None,
        increments: bool = False,
    ) -> Response:
        # Without a session, a retry could count twice even on an `idempotent` handle.
        is_idempotent = self._options.idempotent and not increments
        idempotency = Idempotency.IDEMPOTENT if is_idempotent else Idempotency.NON_IDEMPOTENT
        return await self._call(method, request, response_type, idempotency, key)

    async def _call(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        idempotency: Idempotency,
        key: bytes | None,
    ) -> Response:
        """Sends a call. In a strong keyspace, `key` selects the leader and a write's session."""
        deadline = Deadline(self._options.timeout)
        info = await self._core.lookup_keyspace(self.name, deadline)
        shard = None if key is None else info.shard_of(key)
        if shard and idempotency is not Idempotency.READ_ONLY:
            idempotency = Idempotency.SESSION
        elif info.shard_count and method == "BatchPut":
            # It has no session, and a strong keyspace applies a write at most once.
            idempotency = Idempotency.NON_IDEMPOTENT
        is_bulky = request.ByteSize() > MAX_SMALL_REQUEST_BYTES
        kind = RequestKind(
            is_read=idempotency is Idempotency.READ_ONLY,
            is_strong=info.shard_count > 0,
            level=self._options.level,
            is_small=method in SMALL_METHODS and not is_bulky,
            is_bulky=is_bulky,
        )
        is_local = not info.shard_count and self._options.may_be_local()
        path = f"Kv/{method}"
        try:
            if not info.shard_count and can_have_stamp(request):
                write = StampedWrite(
                    self._core, path, request, response_type, info, kind, deadline, is_local
                )
                return await write.send(idempotency)
            retry = RetryState(idempotency, deadline, info.is_new(), kind)
            response = await self._core.call(path, request, response_type, retry, shard, is_local)
        except CoterieError as error:
            if error.code in STALE_KEYSPACE_ERRORS:
                self._core.evict_keyspace(self.name)
            raise
        if retry.outcome() is Outcome.UNKNOWN:
            forget_outcomes_of_keys(response)
        return response


def can_have_stamp(request: Message) -> TypeGuard[kv_pb2.PutRequest | kv_pb2.DeleteRequest]:
    """Returns whether a request is a put or a delete without the options of strong keyspaces."""
    if isinstance(request, kv_pb2.PutRequest):
        return not request.HasField("condition") and not request.return_previous
    return isinstance(request, kv_pb2.DeleteRequest) and not request.HasField("condition")


def forget_outcomes_of_keys(response: Message) -> None:
    """Makes each failed key's outcome unknown, because an earlier attempt may have written it."""
    if isinstance(response, batch_pb2.BatchPutResponse):
        for result in response.results:
            if result.HasField("error"):
                result.error.ClearField("outcome")


def has_increment(write: write_batch_pb2.BatchWrite) -> bool:
    changes = write.update.operations
    return write.HasField("increment") or any(each.HasField("increment") for each in changes)
