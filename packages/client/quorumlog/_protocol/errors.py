"""Errors with which the protocol rejects a request. Server errors are in `coordinator.errors`."""

from typing import Final, Literal

Applied = Literal["yes", "no", "unknown"]
"""Whether the request changed anything."""


class CoordinatorError(Exception):
    """Base class for coordinator errors. The message explains what the caller can do."""

    applied: Applied = "no"
    is_retryable = False


class BadRequest(CoordinatorError):
    """The request is invalid and will always be rejected."""


class NotFound(CoordinatorError):
    """There is no such transaction, or it was removed."""


class Conflict(CoordinatorError):
    """The request contradicts an earlier decision (e.g. a submit after an abort) or reuses an id."""


class Replaced(CoordinatorError):
    """The worker's claim is no longer valid: another worker owns the workflow, or it has finished."""


class IdTaken(Conflict):
    """Another transaction with different content has this id."""

    @classmethod
    def of(cls, gid: str, difference: str = "other arguments") -> IdTaken:
        """Return the error for a workflow start that reuses an id."""
        return cls(f"there is another transaction with the id {gid}: another function, or {difference}")


HTTP_STATUSES: Final[dict[type[CoordinatorError], int]] = {
    BadRequest: 400,
    NotFound: 404,
    Conflict: 409,
    IdTaken: 409,
    Replaced: 410,
}
