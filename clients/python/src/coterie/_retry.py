"""Decides whether and when to retry a failed attempt.

* A request that was certainly not applied is retried, unless the error is permanent.
* A request that may have been applied is retried only if that is harmless (`Idempotency`).
* If a shard no longer knows the client's session, the request is retried in a new session, but
  only if it was certainly not applied in the old one.
* A write whose stamp was rejected may get a new one, but only if all its attempts have ended.

The rules are those of the Rust client. This module performs no I/O.
"""

import random
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from grpc import StatusCode

from coterie._errors import ConditionFailedError, CoterieError, Outcome, UnavailableError
from coterie._health import RequestKind
from coterie.v1.transaction_pb2 import ConditionFailed

# The bounds of the exponential backoff between attempts, in seconds.
MIN_BACKOFF = 0.01
MAX_BACKOFF = 0.5
# An attempt gets at least this many seconds, unless the call has less time left.
MIN_ATTEMPT_TIMEOUT = 1.0
# After this many attempts in a row, the client backs off even if it could try another node. Two
# nodes that each report the other as the leader would otherwise cause a busy loop.
MAX_IMMEDIATE_ATTEMPTS = 4
# The maximum number of times that one call switches to a new session.
MAX_SESSION_RENEWALS = 3

# gRPC reports every transport error as UNAVAILABLE, and only the message shows that no connection
# existed. If a version of gRPC changes these messages, the attempt counts as possibly applied,
# which is the safe assumption.
CONNECT_ERRORS = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")
# The status codes that, without an outcome from a node, do not rule out that a request was applied.
AMBIGUOUS_STATUSES = {
    StatusCode.ABORTED,
    StatusCode.CANCELLED,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.INTERNAL,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.UNAVAILABLE,
    StatusCode.UNKNOWN,
}
# The number of the field `details` in `google.rpc.Status`.
STATUS_DETAILS_FIELD = 3


class Deadline:
    """A point in time on the monotonic clock."""

    def __init__(self, timeout: float) -> None:
        self._at = time.monotonic() + timeout

    def remaining(self) -> float:
        """Returns the seconds until the deadline, or 0 if it has passed."""
        return max(0.0, self._at - time.monotonic())


@dataclass(frozen=True)
class Watchdog:
    """Decides every `interval` seconds whether to cancel an attempt that is still in flight."""

    interval: float
    should_cancel: Callable[[], bool]
    # Whether all other calls on the channel may be canceled too.
    may_close_channel: bool = False


class Idempotency(Enum):
    """Whether a call is safe to execute more than once."""

    READ_ONLY = auto()
    # The shard discards duplicates by their session and sequence number.
    SESSION = auto()
    # Every attempt writes the same version.
    STAMPED = auto()
    # Like `STAMPED`, but the write may get a new stamp after a lost attempt, and take effect twice.
    RESTAMPABLE = auto()
    IDEMPOTENT = auto()
    NON_IDEMPOTENT = auto()


WITH_STAMP = (Idempotency.STAMPED, Idempotency.RESTAMPABLE)


@dataclass
class AttemptError(Exception):
    """The failure of a single attempt."""

    status: StatusCode
    message: str
    # A node's error code, `unreachable`, `no_answer`, `unimplemented`, or empty.
    code: str = ""
    outcome: Outcome | None = None
    # The client address of the shard's leader.
    leader: str | None = None
    # The delay that the node requested, in seconds.
    retry_after: float | None = None
    # A start time that the shard accepts for a new session.
    session_start_ms: int | None = None
    # An encoded `google.rpc.Status`.
    details: bytes = b""
    # Whether the timeout of the attempt elapsed, at the node or at the client.
    is_timeout: bool = False

    @classmethod
    def from_status(
        cls, address: str, status: StatusCode, message: str, trailers: dict[str, str | bytes]
    ) -> "AttemptError":
        """Converts the status of a failed gRPC call to the node at `address`."""
        text = {name: value for name, value in trailers.items() if isinstance(value, str)}
        is_timeout = status is StatusCode.DEADLINE_EXCEEDED
        if "coterie-code" not in text and "coterie-outcome" not in text:
            if status is StatusCode.UNAVAILABLE and message.startswith(CONNECT_ERRORS):
                message = f"cannot reach {address}: {message}"
                return cls(status, message, "unreachable", Outcome.NOT_ATTEMPTED)
            if status in AMBIGUOUS_STATUSES:
                return cls.no_response(address, message, is_timeout)
            if status is StatusCode.UNIMPLEMENTED:
                return cls(status, message, "unimplemented")
        error = cls(status, message, text.get("coterie-code", ""), is_timeout=is_timeout)
        error.leader = text.get("coterie-leader") or None
        if text.get("coterie-outcome") in list(Outcome):
            error.outcome = Outcome(text["coterie-outcome"])
        if "retry-after-ms" in text:
            error.retry_after = int(text["retry-after-ms"]) / 1000
        if "coterie-session-start" in text:
            error.session_start_ms = int(text["coterie-session-start"])
        if isinstance(details := trailers.get("grpc-status-details-bin"), bytes):
            error.details = details
        return error

    @classmethod
    def no_response(cls, address: str, reason: str, is_timeout: bool = False) -> "AttemptError":
        """Returns the error of an attempt that may have reached the node."""
        message = f"no response from {address}: {reason}"
        return cls(
            StatusCode.UNAVAILABLE, message, "no_answer", Outcome.UNKNOWN, is_timeout=is_timeout
        )

    @property
    def is_from_node(self) -> bool:
        return self.code not in ("unreachable", "no_answer")


class Failure(Enum):
    """The classification of a failed attempt."""

    # The attempt had no effect, and a retry would fail too.
    PERMANENT = auto()
    # The attempt had no effect, and may succeed on another node or later.
    TRANSIENT = auto()
    # The attempt may have been applied.
    AMBIGUOUS = auto()
    # The shard does not know the session, and did not apply this attempt.
    SESSION_EXPIRED = auto()
    # The sequence number is inconsistent with the session, so the outcome cannot be determined.
    SESSION_INVALID = auto()
    # The write cannot succeed with its stamp.
    STAMP_REJECTED = auto()


class RetryState:
    """The retry state of one call.

    If `keyspace_is_new` is set, `unknown_keyspace` is retried, because the node may not have
    learned of the keyspace yet. `kind` is `None` for admin calls and watches.
    """

    def __init__(
        self,
        idempotency: Idempotency,
        deadline: Deadline,
        keyspace_is_new: bool = False,
        kind: RequestKind | None = None,
    ) -> None:
        self.attempts_by_node: Counter[str] = Counter()
        self.idempotency = idempotency
        self.kind = kind
        # The number of attempts that may have reached a node, but got no response.
        self.lost_attempts = 0
        # Whether the call has failed because of its stamp, and no read can return that version.
        self.allows_new_stamp = False
        self._deadline = deadline
        self._keyspace_is_new = keyspace_is_new
        self._session_renewals = 0
        self._may_be_applied = False
        self._was_unauthenticated = False
        # The latest error from a node, which is more informative than a later connection error.
        self._node_error: AttemptError | None = None

    def attempt_timeout(self) -> float:
        """Returns half of the remaining time, which leaves time for a retry.

        An attempt gets all of it if no retry can follow a timeout, or if it may need that long to
        be sent.
        """
        remaining = self._deadline.remaining()
        if self.idempotency is Idempotency.NON_IDEMPOTENT or (self.kind and self.kind.is_bulky):
            return remaining
        return min(max(remaining / 2, MIN_ATTEMPT_TIMEOUT), remaining)

    def classify(self, error: AttemptError) -> Failure:
        match error.code:
            case "session_unknown":
                return Failure.SESSION_EXPIRED
            case "session_acknowledged" | "session_reused" | "session_window_exceeded":
                return Failure.SESSION_INVALID
            case "superseded" | "invalid_stamp" if self.idempotency in WITH_STAMP:
                return Failure.STAMP_REJECTED
        if error.outcome is Outcome.UNKNOWN:
            return Failure.AMBIGUOUS
        if error.outcome is None:
            return Failure.AMBIGUOUS if error.status in AMBIGUOUS_STATUSES else Failure.PERMANENT
        is_busy = error.status in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED)
        is_transient = (
            (is_busy and error.outcome is Outcome.NOT_ATTEMPTED)
            or error.code in ("overloaded", "timeout", "transaction_conflict")
            or (error.code == "unknown_keyspace" and self._keyspace_is_new)
            # A new token may not have been replicated to the first node that was tried.
            or (error.code == "unauthenticated" and not self._was_unauthenticated)
            # A failed read may succeed on another node.
            or (self.idempotency is Idempotency.READ_ONLY and error.status in AMBIGUOUS_STATUSES)
        )
        return Failure.TRANSIENT if is_transient else Failure.PERMANENT

    def on_failure(self, address: str, error: AttemptError, node_count: int) -> float:
        """Records a failed attempt, and returns the seconds to wait before the next one.

        Raises:
            CoterieError: The call must not be retried, or has no time left.
        """
        failure = self.classify(error)
        self.attempts_by_node[address] += 1
        self.lost_attempts += error.code == "no_answer"
        self._was_unauthenticated |= error.code == "unauthenticated"
        self._may_be_applied |= failure in (Failure.AMBIGUOUS, Failure.SESSION_INVALID)
        if error.is_from_node:
            # The copy has no traceback. That would form a reference cycle with the gRPC call, which
            # keeps the connection of a closed asyncio channel open.
            self._node_error = replace(error)

        match failure:
            case Failure.TRANSIENT:
                may_retry = True
            case Failure.AMBIGUOUS:
                may_retry = self.idempotency is not Idempotency.NON_IDEMPOTENT
            case Failure.SESSION_EXPIRED:
                # A new session cannot deduplicate an attempt that was made in the expired one.
                self._session_renewals += 1
                has_renewals_left = self._session_renewals <= MAX_SESSION_RENEWALS
                may_retry = has_renewals_left and not self._may_be_applied
            case Failure.STAMP_REJECTED:
                # After an ambiguous attempt, a read may have returned the version of this stamp.
                self.allows_new_stamp = not self._may_be_applied
                # Another node, or the same one later, may accept a stamp that is too far ahead.
                keeps_stamp = self._may_be_applied and self.idempotency is Idempotency.STAMPED
                may_retry = keeps_stamp and error.code == "invalid_stamp"
            case Failure.PERMANENT | Failure.SESSION_INVALID:
                may_retry = False
        delay = self._delay(error, node_count)
        if may_retry and delay < self._deadline.remaining():
            return delay
        raise self._call_error(error, failure) from None

    def outcome(self, last_attempt: Outcome = Outcome.NOT_ATTEMPTED) -> Outcome:
        """Returns the outcome of the whole call, given that of its last attempt."""
        if not self._may_be_applied:
            return last_attempt
        return Outcome.FAILED if self.idempotency is Idempotency.READ_ONLY else Outcome.UNKNOWN

    def _delay(self, error: AttemptError, node_count: int) -> float:
        attempts = self.attempts_by_node.total()
        backoff = backoff_after(attempts)
        if error.retry_after is not None:
            return max(backoff, error.retry_after * random.uniform(1, 1.5))
        # Another node would be under the same load, or would find the same keys locked.
        if error.code in ("overloaded", "transaction_conflict"):
            return backoff
        has_other_node = error.leader is not None or len(self.attempts_by_node) < node_count
        return 0 if has_other_node and attempts % MAX_IMMEDIATE_ATTEMPTS else backoff

    def _call_error(self, error: AttemptError, failure: Failure) -> CoterieError:
        """Builds the error of the whole call from its last attempt."""
        if error.code == "condition_failed":
            # A shard responds to a duplicate with the result of the original. A failed condition
            # therefore proves that no earlier attempt was applied either.
            return parse_condition_failure(error)
        code = error.code
        message = error.message
        if not error.is_from_node and self._node_error is not None:
            code = self._node_error.code
            message = f"{self._node_error.message}; a retry also failed: {message}"
        error_type = CoterieError if failure is Failure.PERMANENT else UnavailableError
        return error_type(message, code, self.outcome(error.outcome or Outcome.FAILED))


def backoff_after(failures: int, maximum: float = MAX_BACKOFF) -> float:
    """Returns the seconds to wait after a number of failures in a row."""
    # The exponent is capped so that the power cannot overflow in a very long call.
    return min(MIN_BACKOFF * 2.0 ** min(failures - 1, 16), maximum) * random.uniform(0.5, 1)


def parse_condition_failure(error: AttemptError) -> ConditionFailedError:
    failed = ConditionFailed()
    # Read `google.rpc.Status` as unknown fields, which avoids a dependency for one message.
    fields: Any = UnknownFieldSet(Empty.FromString(error.details))
    for field in fields:
        if field.field_number == STATUS_DETAILS_FIELD:
            AnyMessage.FromString(field.data).Unpack(failed)
    return ConditionFailedError(
        error.message, failed.operation_index, failed.version or None, failed.value_bytes or None
    )
