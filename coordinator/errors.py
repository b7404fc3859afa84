"""The reasons why the coordinator does not carry out a request."""

from __future__ import annotations

from typing import Literal, TypeAlias

Applied: TypeAlias = Literal["yes", "no", "unknown"]
"""Whether the request changed anything."""


class CoordinatorError(Exception):
    """The base of these errors. The text says what the caller can do."""

    applied: Applied = "no"
    is_retryable = False


class BadRequest(CoordinatorError):
    """The request is invalid, and will always be refused."""


class Denied(CoordinatorError):
    """The caller has no right to this request. The audit log records it."""


class Unauthenticated(Denied):
    """The request has no token, or an unknown one."""


class Forbidden(Denied):
    """The request is never allowed, or its token has the wrong role or is bound to another service."""


class NotFound(CoordinatorError):
    """There is no such transaction, or it was removed."""


class Conflict(CoordinatorError):
    """The request contradicts an earlier decision, e.g. a submit after an abort, or reuses an id for other
    content."""


class AlreadyDecided(Conflict):
    """The transaction was decided otherwise. Carries its status, and the reason if it was rolled back."""

    def __init__(self, text: str, status: str, rollback_reason: str, *, is_stopped: bool) -> None:
        """`is_stopped` means that an operator ended it, so its completed steps were not compensated."""
        super().__init__(text)
        self.status = status
        self.rollback_reason = rollback_reason
        self.is_stopped = is_stopped


class Replaced(CoordinatorError):
    """The worker's claim on a workflow is no longer valid: another worker has it, or it has finished."""


class IdTaken(Conflict):
    """Another transaction with different content has this id."""


class TooMany(CoordinatorError):
    """A limit is reached. The request may succeed later."""

    is_retryable = True


class Paused(CoordinatorError):
    """The state was restored from a backup. No transaction runs until an operator resumes the coordinator."""


class TooNew(CoordinatorError):
    """A newer version wrote the transaction. Another node may understand it."""

    is_retryable = True


class PolicyUnmet(CoordinatorError):
    """The request is stored on a majority, but the ack policy requires more members. A retry changes nothing,
    and reports the policy again."""

    applied = "yes"
    is_retryable = True


class Unreadable(CoordinatorError):
    """A record that the request needs is damaged. An operator must repair or delete it."""

    def __init__(self, key: str, problem: str, revision: int) -> None:
        super().__init__(
            f"the record {key} cannot be read: {problem}. An operator must repair it: see `quorumlog doctor`"
        )
        self.revision = revision


class Unavailable(CoordinatorError):
    """The store did not answer in time. Retry the request: with the same id it is idempotent."""

    is_retryable = True

    def __init__(self, text: str, applied: Applied) -> None:
        super().__init__(text)
        self.applied = applied
