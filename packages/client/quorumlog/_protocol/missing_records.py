"""The question that a barrier asks if a compensation finds no record of an action that has succeeded.

The action's work may be in another database, may have been skipped, or may have been lost in a failover. The
compensation is right in the first case and wrong in the others, and the barrier cannot tell them apart. So
unless its program gives the answer, the barrier stores a *question* and refuses the call with its id. The
transaction needs attention, and the caller sends the operator's answer with the next attempt (ADR 0061).

A handler may use several barriers, so an id is random, and its answer applies only where it is stored.
"""

import re
import secrets
from typing import Final, Literal, NamedTuple, get_args

IfNoRecord = Literal["ask", "run", "skip"]
"""What a program tells its barrier to do with such a compensation."""
ANSWERS: Final[tuple[IfNoRecord, ...]] = ("run", "skip")

PARAMETER: Final = "quorumlog_no_record"
"""Accompanies `action_done` if the participant itself has reported the action as done, and not an operator.
Its value is `ASK`, or the result of `answer_to`."""
ASK: Final = "ask"
ENTRY_TYPE: Final = "answer"
"""The type of the `retry` entry that has an answer in a workflow's journal. Its `id` is the step's, its
`name` the question's, and its `data` the answer."""

_REFUSAL: Final = re.compile(r"unrecorded action \(question ([0-9a-z-]{1,32})\)")


class Question(NamedTuple):
    """A question that waits for an operator."""

    step: str
    """The id of the saga's branch, or of the workflow's step."""
    id: str

    @property
    def reason(self) -> str:
        """The reason for attention. The part before the colon is stored and parsed, so it must not change."""
        return (
            f"{self.step}/compensate has found no record of its action (question {self.id}): the action has"
            f" succeeded, but not through use {self.id.partition('-')[0]} of this barrier. Its work may be in"
            " another database, skipped, or lost in a failover. An operator decides with `quorumlog tx"
            " answer`, or the program with `if_no_record`"
        )

    def describe(self, answer: str) -> str:
        """Return the name of an operator's answer in the timeline."""
        return f"answer {self.step}/compensate {self.id}: {answer}"


def check(if_no_record: str) -> None:
    """Raise ValueError unless this is a valid value of the parameter `if_no_record`."""
    if if_no_record not in get_args(IfNoRecord):
        raise ValueError(f'if_no_record must be "ask", "run" or "skip", not {if_no_record!r}')


def new_refusal(barrier_id: str) -> str:
    """Return the message with which this use of a barrier asks a new question."""
    return f"unrecorded action (question {barrier_id}-{secrets.token_hex(4)})"


def question_in(refusal: str) -> str:
    """Return the id of the question that a refusal asks; "" if it asks none."""
    found = _REFUSAL.search(refusal)
    return found[1] if found else ""


def answer_to(question: str, answer: str) -> str:
    """Return the value of `PARAMETER` that gives one of `ANSWERS` to the question with this id."""
    return f"{answer}-{question}"


def answer_in(parameter: str, question: str) -> IfNoRecord | None:
    """Return the answer that a value of `PARAMETER` gives to the question with this id, if any."""
    return next((answer for answer in ANSWERS if parameter == answer_to(question, answer)), None)
