"""Rewind planning: pure functions that determine from a journal what to undo and what to keep.

A rewind returns a workflow to the position at which its function requested a given step. Everything requested
since then (the *later* steps) is compensated, and its entries are *voided*, so that a replay ignores them.
See design/workflows.md.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from .entries import OUTCOME_KINDS, REQUESTED_KINDS, Entry, kinds
from .errors import Conflict, NotFound

_STEP_KINDS: Final = REQUESTED_KINDS | kinds(
    "attempt", "undone", "fired", "granted", "unlock", "complete", "child", "request", "ended", "applied"
)
_REQUESTS: Final = kinds("call", "request")
_VOID: Final = Entry("void")
_WITH_EFFECTS: Final = ("step", "transaction", "post")
_WORKFLOW_ORIGIN: Final = "workflow"
"""The origin of a step that is a method of another workflow, such as `pack.start`."""


class Rewound(NamedTuple):
    """The changes to apply when a rewind completes."""

    void: str
    """The voided position ranges as JSON, for the `rewound` entry."""
    kept: frozenset[str]
    """The ids of the earlier steps."""
    keeps_lock: bool
    deadlines: dict[str, int]
    """The Unix deadlines of earlier timers to restore, since a voided entry may have cancelled them."""


def split_void(journal: Sequence[Entry]) -> tuple[list[Entry], list[list[Entry]]]:
    """Return a journal without its voided entries, and the entries voided by each rewind.

    Voided entries are replaced with `void` placeholders, so positions are preserved.
    """
    entries, by_rewind = [*journal], []
    for rewound in (entry for entry in journal if entry.kind == "rewound"):
        void: list[Entry] = []
        for start, end in json.loads(rewound.data):
            void += entries[start:end]
            entries[start:end] = [_VOID] * len(entries[start:end])
        by_rewind.append(void)
    return entries, by_rewind


def without_void(journal: Sequence[Entry]) -> list[Entry]:
    """Return a journal with a `void` stand-in for each entry voided by a rewind."""
    return split_void(journal)[0]


class Rewind:
    """The plan for rewinding a workflow to one of its steps."""

    def __init__(self, journal: Sequence[Entry], step: str) -> None:
        """Plan a rewind to `step`: an id or a unique step name. Raises NotFound or Conflict."""
        self._entries = without_void(journal)
        self._first_entries: dict[str, Entry] = {}
        for entry in self._entries:
            if entry.kind == "converted" and entry.start:
                raise Conflict("it was started by a release that kept no journal")
            if entry.kind in REQUESTED_KINDS:
                self._first_entries.setdefault(entry.id, entry)
        self.step = find_step(self._first_entries.values(), step)
        timeout = self._first_entries.get(self.step.timer, self.step)  # a wait begins with its timer
        self.position = timeout.seen
        self._kept_ids = frozenset(
            step_id for step_id, entry in self._first_entries.items() if entry.seen < self.position
        )

    def check(self) -> None:
        """Raise Conflict if the rewind would not be safe."""
        for position, entry in enumerate(self._entries):
            kind = entry.kind
            if kind == "rollback":
                raise Conflict("it is being rolled back")
            if kind == "child" and self._is_void(position, entry):
                raise Conflict(
                    f"it has since run workflow {entry.name}, whose id cannot be reused."
                    " Choose a later step, or roll the workflow back"
                )
        void = [self._entries[position] for position in self._void_positions()]
        for entry in void:
            is_request = entry.kind in _REQUESTS and entry.type != "result"
            if (is_request and not entry.undo) or entry.origin == _WORKFLOW_ORIGIN:
                raise Conflict(
                    f"step {entry.id}, {entry.name}, is a request to another workflow, which would"
                    " treat it as a duplicate. Choose a later step, or roll the workflow back"
                )
            if entry.kind == "pivot":
                raise Conflict("it has since passed its point of no return. Choose a later step")
        reopened = {entry.id for entry in void if entry.kind == "closed"}
        for entry in self._entries:
            if entry.kind == "unlock" and entry.id in self._kept_ids and entry.name in reopened:
                raise Conflict(f"it has since released the lock taken in step {entry.id}. Choose that step")

    def to_undo(self) -> list[Entry]:
        """Return the later steps that still need compensating, in compensation order."""
        undone = {
            entry.id
            for entry in self._entries
            if entry.kind == "undone" or (entry.kind == "complete" and entry.type == "compensate")
        }
        pending = [entry for entry in self._later_steps() if entry.undo and entry.id not in undone]
        return sorted(pending, key=lambda entry: entry.kind not in OUTCOME_KINDS)[::-1]

    def without_undo(self) -> list[Entry]:
        """Return the later steps whose effects will remain."""
        return [
            entry
            for entry in self._later_steps()
            if entry.type in _WITH_EFFECTS and not entry.undo and (entry.kind != "refused" or entry.unsure)
        ]

    @property
    def releases_lock(self) -> bool:
        return any(entry.kind == "lock" for entry in self._later_steps())

    def end(self) -> Rewound:
        """Return the changes to apply once the later steps are compensated."""
        void = [*self._void_positions()]
        may_have_dropped = any(
            entry.kind == "closed" or entry.timer in self._kept_ids
            for entry in map(self._entries.__getitem__, void)
        )
        unfired = self._kept_ids - {entry.id for entry in self._entries if entry.kind == "fired"}
        deadlines = {
            step_id: entry.began + entry.after_ms
            for step_id, entry in self._first_entries.items()
            if may_have_dropped and entry.kind == "timer" and step_id in unfired
        }
        return Rewound(json.dumps(_ranges(void)), self._kept_ids, not self.releases_lock, deadlines)

    def _later_steps(self) -> list[Entry]:
        """Return the last entry of each later step (its outcome, if it has one), in journal order."""
        last: dict[str, Entry] = {}
        for entry in self._entries:
            if entry.kind in REQUESTED_KINDS and entry.id not in self._kept_ids:
                last.pop(entry.id, None)
                last[entry.id] = entry
        return [*last.values()]

    def _void_positions(self) -> Iterator[int]:
        """Yield the positions of the entries that become void.

        A `closed` entry, which ends a scope, may have the same position as the target step. It is kept if it
        precedes all later steps, because closing that scope is what led to the target step.
        """
        any_voided = False
        for position, entry in enumerate(self._entries):
            if entry.kind == "closed":
                step_id, seen = entry.id, entry.seen
                is_later_step = step_id in self._first_entries and step_id not in self._kept_ids
                is_void = seen > self.position or (seen == self.position and (any_voided or is_later_step))
            else:
                is_void = self._is_void(position, entry)
            if is_void:
                any_voided |= entry.kind == "closed" or entry.kind in REQUESTED_KINDS
                yield position

    def _is_void(self, position: int, entry: Entry) -> bool:
        """Return whether an entry is voided. A race's result is voided too, as it depends on later steps."""
        if position < self.position or entry.kind not in _STEP_KINDS or not entry.id:
            return False
        return entry.id not in self._kept_ids or (entry.kind == "done" and entry.type == "order")


def find_step(steps: Iterable[Entry], wanted: str) -> Entry:
    """Return the step with the given id, or else with that unique name. Raises NotFound or Conflict."""
    named = []
    for step in steps:
        if step.id == wanted:
            return step
        if step.name == wanted:
            named.append(step)
    if len(named) > 1:
        raise Conflict(f"{len(named)} steps are named {wanted}. Pass an id, such as {named[-1].id}")
    if not named:
        raise NotFound(f"its journal has no step {wanted}")
    return named[0]


def _ranges(positions: Iterable[int]) -> list[list[int]]:
    """Collapse ascending positions into half-open ranges."""
    ranges: list[list[int]] = []
    for position in positions:
        if ranges and ranges[-1][1] == position:
            ranges[-1][1] += 1
        else:
            ranges.append([position, position + 1])
    return ranges
