"""The errors with which the coordinator rejects requests."""

from coordinator.clashes import Clash
from coordinator.transaction import CallKey, Transaction, TransactionOutcome
from quorumlog._protocol.errors import Applied as Applied
from quorumlog._protocol.errors import BadRequest as BadRequest
from quorumlog._protocol.errors import Conflict as Conflict
from quorumlog._protocol.errors import CoordinatorError as CoordinatorError
from quorumlog._protocol.errors import IdTaken as IdTaken
from quorumlog._protocol.errors import NotFound as NotFound
from quorumlog._protocol.errors import Replaced as Replaced
from quorumlog._protocol.missing_records import Question


class Denied(CoordinatorError):
    """The caller is not authorized. The audit log records the request."""


class Unauthenticated(Denied):
    """The request has no token, or an unknown one."""


class NoTokenFile(Unauthenticated):
    """The store would reject the client, and this node has no tokens to authenticate it with."""


class Forbidden(Denied):
    """The request is never allowed, or its token has the wrong role or is bound to another service."""


class AlreadyDecided(Conflict):
    """The request contradicts an earlier decision. Carries the transaction's outcome."""

    def __init__(self, text: str, outcome: TransactionOutcome) -> None:
        super().__init__(text)
        self.outcome = outcome


class Clashed(Conflict):
    """A call cannot be marked as done by hand any more. The timeline records the claim and the clash."""

    def __init__(self, key: CallKey, clash: Clash, name: str = "") -> None:
        super().__init__(clash.describe(f"{key} ({name})" if name else key))
        self.key = key
        self.clash = clash


class UndecidedAttempt(CoordinatorError):
    """A message with the same fingerprint but different payloads is prepared, and that attempt may still
    commit."""

    is_retryable = True


class TooMany(CoordinatorError):
    """A limit is reached. The request may succeed later."""

    is_retryable = True


class Paused(CoordinatorError):
    """The state was restored from a backup. No transaction runs until an operator resumes the coordinator."""


class TooNew(CoordinatorError):
    """A newer version wrote the transaction. Another node may understand it."""

    is_retryable = True


class IncompatibleNode(CoordinatorError):
    """Another coordinator on this store runs an incompatible release."""

    is_retryable = True


class PolicyUnmet(CoordinatorError):
    """The request is stored on a majority, but the ack policy requires more members. A retry changes nothing,
    and reports the policy again."""

    applied = "yes"
    is_retryable = True


class Unreadable(CoordinatorError):
    """A record that the request needs is corrupt. An operator must repair or delete it."""

    def __init__(self, key: str, problem: str, revision: int) -> None:
        super().__init__(
            f"the record {key} cannot be read: {problem}. An operator must repair it: see `quorumlog doctor`"
        )
        self.revision = revision


class Unavailable(CoordinatorError):
    """The request cannot be carried out now. Retry it: with the same id it is idempotent."""

    is_retryable = True

    def __init__(self, text: str, applied: Applied) -> None:
        super().__init__(text)
        self.applied = applied


class StoreUnavailable(Unavailable):
    """The store did not respond in time, for example because it has no leader. The client's connection is
    closed, so that a load balancer can route the retry to another node."""


def finished(transaction: Transaction) -> Conflict:
    """Return the refusal to change a transaction that has ended."""
    status = transaction.shown_status(needs_attention=False)
    return Conflict(f"transaction {transaction.gid} is finished: {status}")


def check_question(transaction: Transaction, question: Question) -> None:
    """Raise NotFound unless a transaction waits for the answer to this question."""
    if question not in (questions := transaction.questions()):
        others = "".join(f". {each.step}/compensate has asked {each.id}" for each in questions)
        raise NotFound(f"{question.step}/compensate has no open question {question.id}{others}")
