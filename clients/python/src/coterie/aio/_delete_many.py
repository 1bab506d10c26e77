"""Deletes a list of keys with concurrent calls."""

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable

from coterie._errors import CoterieError, Outcome, UnavailableError
from coterie._model import Receipt
from coterie._routing import Shard
from coterie.aio._core import KeyspaceInfo
from coterie.aio._runtime import Task, run_to_completion

# The maximum number of deletes in flight. In the synchronous client, each needs a thread.
MAX_CONCURRENT_DELETES = 16
# The maximum number of keys that one transaction deletes.
MAX_GROUP_KEYS = 250


def group_by_shard(keys: list[bytes], keyspace: KeyspaceInfo) -> list[list[int]]:
    """Returns the indexes of the keys for each request. A quorum keyspace needs one per key."""
    if not keyspace.shard_count:
        return [[index] for index in range(len(keys))]
    shards: dict[Shard | None, list[int]] = defaultdict(list)
    for index, key in enumerate(keys):
        shards[keyspace.shard_of(key)].append(index)
    return [
        indexes[start : start + MAX_GROUP_KEYS]
        for indexes in shards.values()
        for start in range(0, len(indexes), MAX_GROUP_KEYS)
    ]


async def delete_concurrently(
    delete: Callable[[list[bytes]], Awaitable[Receipt]], keys: list[bytes], keyspace: KeyspaceInfo
) -> list[Receipt]:
    """Calls `delete` for each group of keys, until one fails. No call outlives this function."""
    waiting = deque(group_by_shard(keys, keyspace))
    receipts: dict[int, Receipt] = {}
    errors: list[Exception] = []
    tasks: list[Task] = []
    is_stopped = False

    async def delete_waiting() -> None:
        while not errors and not is_stopped:
            try:
                group = waiting.popleft()
            except IndexError:
                return
            try:
                receipt = await delete([keys[index] for index in group])
            except Exception as error:
                if len(group) > 1 and is_rejection(error):
                    # Single deletes may be within the limits and the user's permissions.
                    waiting.extend([index] for index in group)
                else:
                    errors.append(error)
            else:
                receipts.update(dict.fromkeys(group, receipt))

    async def join_tasks() -> None:
        for task in tasks:
            await task.join()

    try:
        tasks.extend(Task(delete_waiting) for _ in range(min(len(waiting), MAX_CONCURRENT_DELETES)))
        await join_tasks()
    except BaseException:
        # A delete that kept retrying could take a new stamp, and remove the caller's next write.
        is_stopped = True
        for task in tasks:
            task.cancel()
        await run_to_completion(join_tasks)
        raise
    if not errors:
        return [receipts[index] for index in range(len(keys))]
    first = errors[0]
    if isinstance(first, CoterieError):
        outcomes = [each.outcome for each in errors if isinstance(each, CoterieError)]
        if receipts or Outcome.UNKNOWN in outcomes:
            first.outcome = Outcome.UNKNOWN
        first.args = (f"{len(receipts)} of {len(keys)} keys were deleted, and one failed: {first}",)
    raise first


def is_rejection(error: Exception) -> bool:
    """Returns whether a request has failed permanently and without effect."""
    if not isinstance(error, CoterieError) or isinstance(error, UnavailableError):
        return False
    return error.outcome is not Outcome.UNKNOWN
