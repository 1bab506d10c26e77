"""The asyncio client. Conditions, operations, results and errors are in `coterie`.

    async with coterie.aio.Client("127.0.0.1:7400") as client:
        await client.keyspace().put("color", "green")

A client belongs to the event loop in which it is first used. If a task is canceled during a write,
the write may still be applied.
"""

from coterie.aio._client import Client
from coterie.aio._keyspace import Keyspace
from coterie.aio._locks import Lease, Lock
from coterie.aio._watch import Watch

__all__ = ["Client", "Keyspace", "Lease", "Lock", "Watch"]
