"""Sends a put or a delete to a quorum keyspace, with a stamp if the keyspace has them."""

import dataclasses
from typing import Generic

from coterie._errors import CoterieError, Outcome
from coterie._health import RequestKind
from coterie._retry import Deadline, Idempotency, RetryState, backoff_after
from coterie._stamps import StampResult
from coterie.aio._core import ClientCore, KeyspaceInfo, Response
from coterie.aio._runtime import sleep
from coterie.v1.kv_pb2 import DeleteRequest, PutRequest
from coterie.v1.stamp_pb2 import PrepareWriteRequest, PrepareWriteResponse


@dataclasses.dataclass
class StampedWrite(Generic[Response]):
    """One call of `put` or `delete`."""

    core: ClientCore
    method: str
    request: PutRequest | DeleteRequest
    response_type: type[Response]
    keyspace: KeyspaceInfo
    kind: RequestKind
    deadline: Deadline
    is_local: bool

    async def send(self, declared: Idempotency) -> Response:
        """Sends the write. It gets a new stamp only if no read can return the previous one.

        A caller that has `declared` the write idempotent accepts that it takes effect twice. It
        then also gets a new stamp if the previous one is rejected, and is retried without one.
        """
        stamps = self.core.stamps
        name = self.request.keyspace
        key = name, self.request.key_bytes
        if stamps.is_unstamped(name):
            return await self._call(self._retry_state(declared))
        is_idempotent = declared is Idempotency.IDEMPOTENT
        rejections = 0
        may_be_applied = False
        while True:
            retry = self._retry_state(
                Idempotency.RESTAMPABLE if is_idempotent else Idempotency.STAMPED
            )
            try:
                # Nodes accept the client's own stamp only for a minute, which an upload can exceed.
                needs_preparation = rejections > 0 or self.kind.is_bulky
                has_own_stamp = not needs_preparation and stamps.begin(key, self.request.stamp)
                if has_own_stamp or await self._prepare():
                    return await self._call_with_stamp(retry)
                stamps.on_unstamped(name)
                self.request.ClearField("stamp")
                return await self._call(self._retry_state(declared))
            except CoterieError as error:
                may_be_applied |= error.outcome is Outcome.UNKNOWN
                if may_be_applied:
                    error.outcome = Outcome.UNKNOWN
                # The first rejection is routine, because the client's own stamp is only a guess.
                # Later ones can mean that the node's clock has yet to reach an abandoned stamp.
                delay = backoff_after(rejections) if rejections else 0
                may_repeat = is_idempotent and error.code in ("superseded", "invalid_stamp")
                may_restamp = retry.allows_new_stamp or may_repeat
                if not may_restamp or delay >= self.deadline.remaining():
                    raise
            rejections += 1
            await sleep(delay)

    async def _prepare(self) -> bool:
        """Gives the request a stamp from a node. Returns `False` if the keyspace has none."""
        stamps = self.core.stamps
        write = self.request
        key = write.keyspace, write.key_bytes
        request = PrepareWriteRequest(
            keyspace=write.keyspace,
            key_bytes=write.key_bytes,
            level=write.level,
            write_quorum=write.write_quorum,
            context=write.context,
            above=stamps.floor(key),
        )
        kind = self.kind._replace(is_read=True, is_small=True, is_bulky=False)
        retry = RetryState(Idempotency.READ_ONLY, self.deadline, self.keyspace.is_new(), kind)
        try:
            response = await self.core.call(
                "Kv/PrepareWrite", request, PrepareWriteResponse, retry, None, self.is_local
            )
        except CoterieError as error:
            # A node of version 0.1.0 does not have the method.
            if error.code == "unimplemented":
                return False
            error.outcome = Outcome.NOT_ATTEMPTED
            raise
        if not response.HasField("stamp"):
            return False
        write.stamp.CopyFrom(response.stamp)
        stamps.begin_prepared(key, response.stamp, response.node_time_ms)
        return True

    async def _call_with_stamp(self, retry: RetryState) -> Response:
        stamps = self.core.stamps
        name = self.request.keyspace
        result = StampResult.ABANDONED
        node_time_ms = 0
        try:
            response = await self._call(retry)
            result = StampResult.APPLIED
            node_time_ms = getattr(response, "node_time_ms")  # noqa: B009
            return response
        except CoterieError as error:
            if error.code == "superseded" and retry.allows_new_stamp:
                result = StampResult.SUPERSEDED
            elif error.outcome is not Outcome.UNKNOWN:
                result = StampResult.NO_EFFECT
            if error.code == "invalid_stamp":
                stamps.forget_time()
                self.core.evict_keyspace(name)
            raise
        finally:
            key = name, self.request.key_bytes
            stamps.finish(key, self.request.stamp.timestamp, result, node_time_ms)

    async def _call(self, retry: RetryState) -> Response:
        return await self.core.call(
            self.method, self.request, self.response_type, retry, None, self.is_local
        )

    def _retry_state(self, idempotency: Idempotency) -> RetryState:
        return RetryState(idempotency, self.deadline, self.keyspace.is_new(), self.kind)
