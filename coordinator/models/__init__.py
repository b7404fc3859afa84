"""The models of distributed transactions, and their common interface.

A model consists of pure functions of a transaction and the time. They determine its status and which calls
come next. The executor makes these calls, records their outcomes in the transaction
(`coordinator.execution.outcomes`), and asks again.
"""

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from coordinator.clashes import Clash
from coordinator.models import message, saga, two_phase, workflow
from coordinator.transaction import ROLLBACK_OPS, CallKey, Effects, Transaction
from quorumlog._protocol.refusals import Refusal


class Model(Protocol):
    """The interface of a model module. Call `advance` first, then the other functions with the same `now`."""

    @property
    def REFUSABLE_OPS(self) -> frozenset[str]:
        """The operations that a participant may refuse. Refusing any other operation counts as a failure, and
        the call is retried."""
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
        """Return the time at which `advance` or `next_calls` changes its result without any event; None if
        never."""
        ...

    def effects(self, transaction: Transaction) -> Effects:
        """Return the effects that remain after a rollback. NONE only if every call that may have had an
        effect was refused or compensated."""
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
    """Return the effects that remain under a failed transaction's id."""
    if failed.is_stopped or Refusal.parse(failed.rollback_reason).work_may_stand:
        return Effects.UNEXPECTED
    # Work that was done by hand too may have been done twice, and was compensated once.
    clashes = {call.clash for key, call in failed.calls.items() if call.clash and key.op not in ROLLBACK_OPS}
    if Clash.DUPLICATE in clashes:
        return Effects.UNEXPECTED
    effects = failed.effects or MODELS[failed.model].effects(failed)
    return Effects.POSSIBLE if clashes and effects is Effects.NONE else effects
