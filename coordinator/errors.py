"""The reasons why the coordinator does not carry out a request."""

from __future__ import annotations

from coordinator.transaction import TransactionOutcome
from quorumlog._protocol.errors import Applied as Applied
from quorumlog._protocol.errors import BadRequest as BadRequest
from quorumlog._protocol.errors import Conflict as Conflict
from quorumlog._protocol.errors import CoordinatorError as CoordinatorError
from quorumlog._protocol.errors import IdTaken as IdTaken
from quorumlog._protocol.errors import NotFound as NotFound
from quorumlog._protocol.errors import Replaced as Replaced


class Denied(CoordinatorError):
    """The caller has no right to this request. The audit log records it."""


class Unauthenticated(Denied):
    """The request has no token, or an unknown one."""


class NoTokenFile(Unauthenticated):
    """The store would refuse the client, and this node has no tokens by which it could admit it."""


class Forbidden(Denied):
    """The request is never allowed, or its token has the wrong role or is bound to another service."""


class AlreadyDecided(Conflict):
    """The transaction was decided otherwise. Carries its outcome."""

    def __init__(self, text: str, outcome: TransactionOutcome) -> None:
        super().__init__(text)
        self.outcome = outcome


class UndecidedAttempt(CoordinatorError):
    """A message is prepared with the same fingerprint and other payloads, which may be those that commit."""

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
    """Another coordinator on this store runs a release that is too far from this one."""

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
    """The request cannot be carried out now. Retry it: with the same id it is idempotent."""

    is_retryable = True

    def __init__(self, text: str, applied: Applied) -> None:
        super().__init__(text)
        self.applied = applied


class StoreUnavailable(Unavailable):
    """The store did not answer this node in time, as when it has no leader. Another node may fare better, so
    the client's connection is ended: a load balancer chooses a node only for a new one."""
