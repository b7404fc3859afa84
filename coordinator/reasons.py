"""The reason why a transaction needs attention, read into fields.

Workers report a reason as a sentence, which is stored as it is (`Transaction.last_error`). Only this module
reads those sentences. What it matches was stored by earlier releases too, so it must not be reworded:

    a hold or a mismatch   begins with a phrase of `quorumlog._protocol.holds`
    a barrier's question   01/compensate has found no record of its action (question ID)
    a failing step         02/action, NAME: 6 failures in a row, the last one: ERROR: MESSAGE
    an error's lost part   the attribute `NAME` of this ERROR is not in the journal

Any other wording is free, but its first clause names the cause under which workflows are grouped.
"""

import re
from typing import Final, NamedTuple

from quorumlog._protocol import holds
from quorumlog._protocol.machine import worker_reason
from quorumlog._protocol.missing_records import Question
from quorumlog._protocol.redaction import redact
from quorumlog._protocol.refusals import Refusal
from quorumlog._protocol.state import Run

_AFTER_RESTORE: Final = (*holds.REASONS_AFTER_RESTORE, holds.WENT_ON)
_PHRASES: Final = (*_AFTER_RESTORE, holds.DIFFERS, holds.SENT_AGAIN)
_FAILING_STEP: Final = re.compile(
    r"(\S+), (.+?): ([0-9]{1,15}) failures in a row, the last one: (\w+)(?:: )?(?s:(.*))"
)
_QUESTION: Final = re.compile(r"(\S+)/compensate has found no record of its action \(question (\S{1,32})\)")
_LOST_PART: Final = re.compile(r"the (attribute `\w+`|message) of this \w+ is not in the journal")
_FIRST_CLAUSE: Final = re.compile(r"""(?:(?![.,]\s)[^:('"\[{\n])*""")
"""Matches an exception class name, or our own message up to its first quoted value."""
_NUMBER: Final = re.compile(r"\b\d[\d.]*")


class FailingStep(NamedTuple):
    """A workflow's step that keeps failing. Its worker reports that once, and goes on retrying."""

    call: str
    name: str
    """The name or the URL of the step, without credentials."""
    failures: int
    error: str
    """The class of the exception."""
    message: str


class Reason(NamedTuple):
    """A reason for attention. Its `text` is "" if there is none."""

    text: str
    run: Run | None = None
    """The state of the workflow, which says whether the watchdog has put its own reason first."""

    @property
    def phrase(self) -> str:
        """The phrase of `holds` with which a workflow has halted, or ""."""
        reported = worker_reason(self.run, self.text) if self.run else ""
        return next(filter(reported.startswith, _PHRASES), "")

    @property
    def is_held(self) -> bool:
        """Whether a workflow needs attention because of a restore."""
        return self.phrase in _AFTER_RESTORE

    @property
    def failing_step(self) -> FailingStep | None:
        found = _FAILING_STEP.match(self.text)
        return FailingStep(found[1], redact(found[2]), int(found[3]), found[4], found[5]) if found else None

    @property
    def question(self) -> Question | None:
        """The question of a barrier that waits for an answer. That of a child, in an error, is not."""
        found = None if self.failing_step else _QUESTION.search(self.text)
        return Question(found[1], found[2]) if found else None

    @property
    def reads_lost_part(self) -> bool:
        """Whether a workflow has halted because it reads what the journal lacks of a step's error."""
        return bool(self.run and _LOST_PART.match(worker_reason(self.run, self.text)))

    @property
    def refusal(self) -> Refusal:
        """What a barrier has said, if the reason quotes its refusal."""
        return Refusal.parse(self.text)

    @property
    def gist(self) -> str:
        """The first clause without its numbers, which reveals no values."""
        clause = _FIRST_CLAUSE.match(self.text)
        return _NUMBER.sub("N", clause[0].strip() if clause else "")

    def concerns(self, call: str) -> bool:
        """Return whether the coordinator has reported this about a call, such as 01/confirm."""
        return self.text.startswith(f"{call}: ")
