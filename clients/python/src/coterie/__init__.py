"""A client for Coterie, a replicated key-value store.

    with coterie.Client("127.0.0.1:7400") as client:
        keyspace = client.keyspace()
        keyspace.put("color", "green")
        entry = keyspace.get("color")

`coterie.aio` has the same classes for asyncio. All durations are in seconds.
"""

from coterie import op
from coterie._errors import (
    BatchError,
    ConditionFailedError,
    CoterieError,
    LockLostError,
    LockTimeoutError,
    Outcome,
    UnavailableError,
    WatchLostError,
)
from coterie._model import (
    NO_TTL,
    ChangeBatch,
    Collection,
    Condition,
    Element,
    Entry,
    FieldValue,
    OperationResult,
    Receipt,
    TransactionResult,
    Ttl,
    UpdateResult,
    WatchEvent,
)
from coterie._sync._client import Client
from coterie._sync._keyspace import Keyspace
from coterie._sync._locks import Lease, Lock
from coterie._sync._watch import Watch

__all__ = [
    "NO_TTL",
    "BatchError",
    "ChangeBatch",
    "Client",
    "Collection",
    "Condition",
    "ConditionFailedError",
    "CoterieError",
    "Element",
    "Entry",
    "FieldValue",
    "Keyspace",
    "Lease",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "OperationResult",
    "Outcome",
    "Receipt",
    "TransactionResult",
    "Ttl",
    "UnavailableError",
    "UpdateResult",
    "Watch",
    "WatchEvent",
    "WatchLostError",
    "op",
]
