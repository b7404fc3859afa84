"""The entries of a workflow's journal. docs/internals/workflows.md lists their kinds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple


class Entry(NamedTuple):
    """One entry. Each kind uses only some of the fields."""

    kind: str
    id: str = ""
    """The id of the step, such as 02, or 03.01 in a concurrent branch. For a message: its number."""
    type: str = ""
    """The type of the step, usually the method of `Run` that asked for it."""
    name: str = ""
    """The name of the step's function, its URL, or the name of an event."""
    origin: str = ""
    """Where the function is defined, which tells apart two of the same name (`identity.py`)."""
    undo: str = ""
    """The name of the step's compensation, if it has one."""
    seen: int = 0
    """How many entries the function had been given when it asked for the step, or closed the scope."""
    data: str = ""
    """A result or an event as JSON, or the reason for a refusal or a rollback. In the beginning of a task's
    first step: a digest of the arguments."""
    error: str = ""
    """The class and attributes of a refusal, if it is a subclass of `Refused`, or the class of the error
    with which a step has failed (`refusals.py`)."""
    unsure: int = 0
    """1 if the step did not succeed, but an attempt may have had an effect."""
    timer: str = ""
    """For a wait with a timeout: the id of its timer."""
    after_ms: int = 0
    """For a timer: its duration, from which the coordinator computes the deadline."""
    deadline: int = 0
    """Instead of that, for a timer from before the workflow had a journal: the deadline in Unix time."""
    began: int = 0
    """For operators, like `ended` and `attempts`: when the last attempt began, in Unix time."""
    ended: int = 0
    attempts: int = 0
    patches: str = ""
    """The names for which `Run.patched` was true in the step's branch, separated by spaces. Those for which
    it was true only in other branches follow, each behind `ELSEWHERE`."""
    traceback: str = ""
    """In the report of a failed attempt (`failures.py`)."""

    def to_json(self) -> dict[str, Any]:
        return {"id": self.id} | {
            name: value for name, value in zip(self._fields, self, strict=True) if value
        }

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Entry:
        return cls(**{name: value for name, value in fields.items() if name in _FIELDS})


_FIELDS: Final = frozenset(Entry._fields)

ELSEWHERE: Final = "~"
"""In `Entry.patches`, marks a patch whose new path only other branches have taken."""

OUTCOME_KINDS: Final = frozenset(("done", "refused", "failed"))
ASKED_KINDS: Final = OUTCOME_KINDS | {"begun", "timer", "wait", "lock"}
"""The kinds that record that the function has asked for a step."""
