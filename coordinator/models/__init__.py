"""The models of distributed transactions, and their common interface.

A model consists of pure functions of a transaction and the time. They determine its status and which calls
come next. The executor makes these calls, records their outcomes in the transaction
(`coordinator.execution.outcomes`), and asks again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from coordinator.models import message, saga, two_phase, workflow
from coordinator.transaction import CallKey, Effects, Transaction
from quorumlog._protocol.refusals import Refusal


class Model(Protocol):
    """The interface of each module in this package. Call `advance` first, then the others with the same
    `now`."""

    @property
    def REFUSABLE_OPS(self) -> frozenset[str]:
        """The operations that a participant may refuse. If it refuses any other, that is a failure, and the
        call is retried."""
        ...

    def advance(self, transaction: Transaction, now: int) -> None:
        """Update the status according to the outcomes of the calls and the time. A call with an empty URL
        is done as soon as its dependencies are."""
        ...

    def next_calls(self, transaction: Transaction, now: int) -> Sequence[CallKey]:
        """Return the unfinished calls whose dependencies are done, including those in flight or in backoff.
        After `advance` none of them has an empty URL."""
        ...

    def deadline(self, transaction: Transaction, now: int) -> int | None:
        """Return when the passing of time alone will change the result of `advance` or `next_calls`; None
        if it never will."""
        ...

    def effects(self, transaction: Transaction) -> Effects:
        """Return what a finished rollback has left. That is NONE only if every call that may have had an
        effect was refused, or its compensation has run."""
        ...


MODELS: Final[Mapping[str, Model]] = {
    "saga": saga,
    "tcc": two_phase,
    "xa": two_phase,
    "msg": message,
    "workflow": workflow,
}
"""The models by DTM's `trans_type`."""


def effects_of(failed: Transaction) -> Effects:
    """Return what is left of the work under the id of a transaction that has failed."""
    if failed.is_stopped or Refusal.parse(failed.rollback_reason).work_may_stand:
        return Effects.UNEXPECTED
    return failed.effects or MODELS[failed.model].effects(failed)
