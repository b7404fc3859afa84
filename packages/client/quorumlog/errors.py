"""The library's exceptions. All are picklable, so they can pass through process pools and task queues.

A participant raises `Refused`, and gets `NotVerified` for a call without a valid signature. The initiator of
a transaction gets a `TransactionError`:

    TransactionError      will the work be done?   what to do
      Rejected            no                       correct the request: a retry is rejected again
        WorkflowNotFound  no                       check the id, or wait if its start is still in an outbox
        AlreadyCommitted  yes, by an earlier call  treat it as success
      Unavailable         no                       retry later
      RolledBack          no, it is compensated    inform your customer; `reason` says why
        RollingBack       no                       the same, but some compensations are still running
        Stopped           partly                   alert an operator: nothing is compensated automatically
      OutcomeUnknown      unknown                  retry with the same id, or call `Coordinator.find`
        PolicyUnmet       unless a zone is lost    the same: it is stored, but on too few members
      NeedsAttention      unknown                  alert an operator: a workflow is blocked

Before you do the work again under a new id, check that the error's `may_be_committed` is false.
"""

from collections.abc import Callable
from typing import Any

from ._protocol.refusals import Refusal


class Refused(Exception):
    """A terminal error: a participant or a step rejects the work, and a retry would not change that.

    Raise it with the reason, such as `Refused("not enough money")`. The local database transaction is rolled
    back, the coordinator gets status 409 with the reason, and it rolls the distributed transaction back. Any
    other exception counts as transient, and the call is retried.
    """


def find_refusals(
    error: BaseException, also: Callable[[BaseException], bool] = lambda _: False
) -> list[BaseException]:
    """Internal: return the refusals that an error from user code consists of, or [] if it is a failure.

    A refusal is a `Refused`, or an error that `also` accepts. A task group wraps the errors of its tasks in
    an exception group, which is a refusal only if all its members are.
    """
    if isinstance(error, BaseExceptionGroup):
        members = [find_refusals(member, also) for member in error.exceptions]
        return [refusal for member in members for refusal in member] if all(members) else []
    return [error] if isinstance(error, Refused) or also(error) else []


class InvalidPayload(Refused):
    """Internal: a payload failed validation. This counts as a refusal, except that messages are retried."""


class UnclearAnswer(ConnectionError):
    """Internal: a participant's response is ambiguous, and could mean either success or refusal."""


class NotVerified(Exception):
    """A participant could not verify the signature of a call. The message says why, and contains no secret.

    Respond with 401 and the message. The call had no effect, and the coordinator retries it.
    """


class StepFailed(Exception):
    """A workflow step failed or timed out on the last attempt that its `Retry` allows, or with a final error.

    Unlike with `Refused`, the step may have taken effect. The workflow may catch this exception. Otherwise
    the workflow is rolled back, and the failed step is compensated too. `__cause__` is the last error as
    recorded in the journal: its class, its message, and its numbers, ids, short strings and inner errors.
    """

    def __init__(self, step: str, attempts: int, cause: str) -> None:
        super().__init__(step, attempts, cause)
        self.step = step
        """The name of the step."""
        self.attempts = attempts
        self.cause = cause
        """The last error, such as "TimeoutError: no result within 5 s"."""

    def __str__(self) -> str:
        attempts = "1 attempt" if self.attempts == 1 else f"{self.attempts} attempts"
        return f"{self.step} has failed after {attempts}: {self.cause}"


class TransactionError(Exception):
    """Base class for errors raised to the initiator of a transaction or workflow."""

    may_be_committed = True
    """Whether work under this id may be committed, by this attempt or an earlier one. If so, a new id could
    do the work twice. It is false only if every step that may have had an effect was refused or
    compensated."""

    def __init__(self, gid: str, text: str) -> None:
        super().__init__(f"transaction {gid}: {text}" if gid else text)
        self.gid = gid
        """The id of the transaction, or "" if the error is not specific to one."""

    def __reduce__(self) -> tuple[Any, ...]:
        # The default would call the class with `args`, which holds the formatted message instead.
        return Exception.__new__, (type(self), *self.args), self.__dict__


class Rejected(TransactionError):
    """The request is invalid or not authorized, and had no effect. A retry is rejected again."""


class WorkflowNotFound(Rejected):
    """The service has no workflow with this id: it has not started yet, or the cluster has forgotten it.

    After `start_in_transaction`, this is raised until a relay delivers the start.
    """


class AlreadyCommitted(Rejected):
    """An earlier attempt with this id committed the transaction, and the coordinator will complete it.

    Despite the base class, this means success: only the repeat is rejected. Do not redo the work under
    another id. Catch it before `Rejected` to distinguish it from other rejections.
    """


class Unavailable(TransactionError):
    """No coordinator node could accept the request, and it had no effect. It is safe to retry."""

    is_rolled_back = False
    """Whether this error ended a TCC or XA block, which is rolled back. A retry then needs a new id."""


class RolledBack(TransactionError):
    """The transaction failed, and its compensations have run.

    Check `may_be_committed` to see whether any work may remain. The subclasses `RollingBack` and `Stopped`
    give weaker guarantees, so catch them first to handle them separately.
    """

    _STATE = "rolled back"
    _refusal = ""
    """For a child workflow of the same service: the class of the refusal that has rolled it back, encoded."""

    def __init__(self, gid: str, reason: str) -> None:
        super().__init__(gid, f"{self._STATE}: {reason}")
        self.reason = reason
        """Why it failed, such as the text of a participant's `Refused`."""
        self.may_be_committed = self._may_be_committed(Refusal.parse(reason))

    @staticmethod
    def _may_be_committed(refusal: Refusal) -> bool:
        """Infer `may_be_committed` from the reason alone, as is necessary for DTM or an old journal."""
        return refusal.work_may_stand


class RollingBack(RolledBack):
    """The transaction failed, and some compensations have not finished. The coordinator retries them."""

    _STATE = "being rolled back"

    @staticmethod
    def _may_be_committed(refusal: Refusal) -> bool:
        return refusal.work_stands or not refusal.no_work_stands  # a compensation may still find earlier work


class Stopped(RolledBack):
    """An operator stopped the transaction. Despite the base class, its finished steps are not compensated."""

    _STATE = "ended as it was"

    @staticmethod
    def _may_be_committed(refusal: Refusal) -> bool:
        return True


class NeedsAttention(TransactionError):
    """A workflow is blocked until its code is corrected or an operator intervenes. The message says why."""


class OutcomeUnknown(TransactionError):
    """No definite answer arrived in time. If the coordinator accepted the transaction, it will finish it.

    Requests are idempotent, so it is safe to retry with the same id.
    """


class OnlyPrepared(OutcomeUnknown, Unavailable):
    """Internal: the ack policy is unmet, so no work was started. The transaction is stored, and may time out.

    It subclasses Unavailable so that programs that catch Unavailable retry it.
    """


class PolicyUnmet(OutcomeUnknown):
    """The request is stored on a majority of the cluster, but its ack policy requires more members.

    The coordinator executes the request unless the members that store it are permanently lost first. Retrying
    with the same id is harmless, and succeeds once the policy is met.
    """
