"""The exceptions that the client raises."""

from enum import StrEnum


class Outcome(StrEnum):
    """The effect of a failed call, as far as it is known."""

    NOT_ATTEMPTED = "not-attempted"
    """Nothing was sent to any replica."""
    FAILED = "failed"
    """The call had no effect."""
    UNKNOWN = "unknown"
    """The write may have been applied, or may still be applied later."""


class CoterieError(Exception):
    """A failed call. This is the base class of the client's other exceptions.

    Attributes:
        code: A stable error code, such as `permission_denied`. The client adds `unreachable` (no
            connection), `no_answer` (no response), `closed` and the codes of the subclasses.
        outcome: Whether any attempt of the call may have taken effect. Never `UNKNOWN` for a read.
    """

    def __init__(self, message: str, code: str = "", outcome: Outcome = Outcome.FAILED) -> None:
        super().__init__(message)
        self.code = code
        self.outcome = outcome


class UnavailableError(CoterieError):
    """A temporary failure: the call timed out, or a retry would not have been safe.

    Check `outcome` before you send a write again.
    """


class ConditionFailedError(CoterieError):
    """A condition or the bound of an increment did not hold. Nothing was changed.

    Attributes:
        operation_index: The index of the failed operation in a transaction, otherwise 0.
        version: The key's current version, or `None` if the key has no value.
        value: The key's current value. `None` if it is missing, empty or larger than 4,096 bytes,
            and possibly if the call was retried.
    """

    def __init__(
        self,
        message: str,
        operation_index: int = 0,
        version: str | None = None,
        value: bytes | None = None,
    ) -> None:
        super().__init__(message, "condition_failed")
        self.operation_index = operation_index
        self.version = version
        self.value = value


class BatchError(CoterieError):
    """Some writes of `put_many` failed. All others were applied.

    Attributes:
        errors: The error of each key that failed, with its own `code` and `outcome`.
    """

    def __init__(self, message: str, errors: dict[str | bytes, CoterieError] | None = None) -> None:
        super().__init__(message, "batch_failed", Outcome.UNKNOWN)
        self.errors = errors or {}


class WatchLostError(CoterieError):
    """The changes after the token of a watch, or all within `since`, are no longer retained."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "watch_lost")


class LockTimeoutError(CoterieError):
    """Another client still held the lock when the wait time ended."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "lock_timeout")


class LockLostError(CoterieError):
    """A lock or lease expired, or another client deleted it."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "lock_lost")
