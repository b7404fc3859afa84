"""The reasons for which the protocol refuses a request. `coordinator.errors` has those of the server."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

Applied: TypeAlias = Literal["yes", "no", "unknown"]
"""Whether the request changed anything."""


class CoordinatorError(Exception):
    """The base of these errors. The text says what the caller can do."""

    applied: Applied = "no"
    is_retryable = False


class BadRequest(CoordinatorError):
    """The request is invalid, and will always be refused."""


class NotFound(CoordinatorError):
    """There is no such transaction, or it was removed."""


class Conflict(CoordinatorError):
    """The request contradicts an earlier decision, e.g. a submit after an abort, or reuses an id for other
    content."""


class Replaced(CoordinatorError):
    """The worker's claim on a workflow is no longer valid: another worker has it, or it has finished."""


class IdTaken(Conflict):
    """Another transaction with different content has this id."""

    @classmethod
    def of(cls, gid: str, difference: str = "other arguments") -> IdTaken:
        """Return the error for the start of a workflow."""
        return cls(f"there is another transaction with the id {gid}: another function, or {difference}")


HTTP_STATUSES: Final[dict[type[CoordinatorError], int]] = {
    BadRequest: 400,
    NotFound: 404,
    Conflict: 409,
    IdTaken: 409,
    Replaced: 410,
}
