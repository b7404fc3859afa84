"""Operator requests in a workflow's journal: completing a step, answering a barrier, or rewinding.

`Execution` carries them out. See design/workflows.md for the design.
"""

from collections.abc import Iterable, Sequence

from ..._protocol import missing_records
from ..._protocol.entries import OUTCOME_KINDS, Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import ROLLBACK_HELD
from ..._protocol.rewinds import split_void
from ..replay.identity import is_same_step
from ..signals import Held


class OperatorActions:
    """Collects operators' requests from journal entries. The workflow function never sees them."""

    def __init__(self) -> None:
        self.rewind: Entry | None = None
        """The pending rewind request."""
        self.completions: dict[tuple[str, str], Entry] = {}
        """The latest request for each step id and operation."""
        self._answers: dict[str, str] = {}
        """The latest answer to a barrier's question for each step id, in the form that the barrier gets."""
        self.late_children: set[str] = set()
        """The workflows that the function reached after the rewind request. They must not be called."""
        self._earlier_runs: dict[str, list[Entry]] = {}
        """For each step id, the last entry of each earlier run, which a rewind has invalidated."""

    def open(self, journal: Sequence[Entry]) -> list[Entry]:
        """Load a journal, and return it with placeholders for the entries that rewinds have invalidated."""
        entries, by_rewind = split_void(journal)
        for void in by_rewind:
            runs = {entry.id: entry for entry in void if entry.kind == "begun" or entry.kind in OUTCOME_KINDS}
            for entry in runs.values():
                self._earlier_runs.setdefault(entry.id, []).append(entry)
        self.receive(entries)
        return entries

    def receive(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            match entry.kind:
                case "complete":
                    self.completions[entry.id, entry.type] = entry
                case "retry" if entry.type == missing_records.ENTRY_TYPE:
                    self._answers[entry.id] = missing_records.answer_to(entry.name, entry.data)
                case "rewind":
                    self.rewind = entry
                case "child" | "call" | "request" if self.rewind is not None:
                    self.late_children.add(entry.name)
                case "rewound":
                    self.rewind = None
                    self.late_children.clear()
                    self._answers.clear()

    def no_record(self, step_id: str) -> str:
        """Return the value of `missing_records.PARAMETER` for the undo of a step that has succeeded."""
        is_by_hand = (step_id, "action") in self.completions
        return "" if is_by_hand else self._answers.get(step_id, missing_records.ASK)

    def reruns(self, step_id: str) -> int:
        return len(self._earlier_runs.get(step_id, ()))

    def earlier_runs(self, step_id: str) -> Sequence[Entry]:
        """Return the last entry of each run of a step that a rewind has voided."""
        return self._earlier_runs.get(step_id, ())

    def branch_id(self, step: Entry) -> str:
        """Return the id that identifies this run of a step to its barrier.

        A rerun normally gets a new id, so that the barrier lets it through. If the previous run may still
        take effect, the two share an id, so that at most one takes effect.
        """
        runs = self._earlier_runs.get(step.id)
        if runs is None:
            return step.id
        number = len(runs)
        while number and _may_still_take_effect(runs[number - 1]) and is_same_step(runs[number - 1], step):
            number -= 1
        return f"{step.id}-r{number}" if number else step.id


def _may_still_take_effect(last: Entry) -> bool:
    """Return whether a run has an unknown outcome and no compensation to block its late attempts."""
    return last.kind in ("begun", "failed") and not last.undo


def rollback_hold_error(gid: str, detail: str) -> Held:
    """Return the error for a rollback that needs an operator's consent."""
    return Held(
        f"{ROLLBACK_HELD}: it may have progressed after the backup, or even succeeded. If it did not,"
        f" run `{release_command(gid)}`. {detail}"
    )


def release_command(gid: str) -> str:
    return tx_command("release", gid, options="--reason TEXT")
