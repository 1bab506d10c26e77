"""Deletes a list of keys with concurrent calls."""

from collections import deque
from collections.abc import Awaitable, Callable

from coterie._errors import CoterieError, Outcome
from coterie._model import Receipt
from coterie.aio._runtime import Task, run_to_completion

# The maximum number of deletes in flight. In the synchronous client, each needs a thread.
MAX_CONCURRENT_DELETES = 16


async def delete_concurrently(
    delete: Callable[[bytes], Awaitable[Receipt]], keys: list[bytes]
) -> list[Receipt]:
    """Calls `delete` for each key, until one fails. No call outlives this function."""
    waiting = deque(enumerate(keys))
    receipts: dict[int, Receipt] = {}
    errors: list[Exception] = []
    tasks: list[Task] = []

    async def delete_waiting() -> None:
        while not errors:
            try:
                index, key = waiting.popleft()
            except IndexError:
                return
            try:
                receipts[index] = await delete(key)
            except Exception as error:
                errors.append(error)

    async def join_tasks() -> None:
        for task in tasks:
            await task.join()

    try:
        tasks.extend(Task(delete_waiting) for _ in keys[:MAX_CONCURRENT_DELETES])
        await join_tasks()
    except BaseException:
        # A delete that kept retrying could take a new stamp, and remove the caller's next write.
        waiting.clear()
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
