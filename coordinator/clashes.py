"""How work that an operator has done by hand can clash with what else has happened to a call.

"Done by hand" states a fact, so it is never just refused. Either it is recorded and no further attempt
begins, or the operator and the transaction's history are told of a clash. With an attempt in flight, both can
happen.
"""

from enum import StrEnum
from typing import Final


class Clash(StrEnum):
    """The values are stored, with the call and in the timeline."""

    PENDING = "pending"
    """Not known until an attempt in flight has ended, or a worker has read the request."""
    DUPLICATE = "duplicate"
    POSSIBLE = "possible duplicate"
    SECOND_OPERATOR = "already done by hand"
    TOO_LATE = "too late"
    TOO_EARLY = "too early"

    def describe(self, call: object) -> str:
        return _SENTENCES[self].format(call)

    def note(self, call: object) -> str:
        """Return the name of the timeline's entry for this clash."""
        return f"done {call}: {self}"

    @classmethod
    def from_note(cls, name: str) -> tuple[str, Clash] | None:
        """Return the call and the clash of an entry in the timeline; None if it is no such entry."""
        call, _, clash = name.rpartition(": ")
        return (call.removeprefix("done "), cls(clash)) if call.startswith("done ") and clash in cls else None


_SENTENCES: Final = {
    Clash.PENDING: "{} may be a duplicate: an attempt may still be in flight. Look again when it has ended",
    Clash.DUPLICATE: "{} has meanwhile succeeded by itself, so any work done by hand is now a duplicate",
    Clash.POSSIBLE: (
        "{} may be a duplicate: an attempt with an unknown outcome may have done the work too. Check the"
        " service's data"
    ),
    Clash.SECOND_OPERATOR: "{} was already done by hand. If its work was done twice, undo the duplicate",
    Clash.TOO_EARLY: (
        "{} is not known to have begun, so it is not marked as done. If it runs, the work done by hand is a"
        " duplicate"
    ),
    Clash.TOO_LATE: (
        "{} was given up before it was done by hand. That work may be a duplicate, and a rollback may not"
        " undo it. Check the service's data"
    ),
}
