"""The results that a function must not go on with: their step has changed its objects, or they were lost.

A replay skips the step, and so lacks the change. Therefore the journal has its result behind `MARK`. That is
no JSON, so a worker of an earlier release halts there too. For a result that cannot be stored, it has an
`attempt` with the error `LOST`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import ACCEPT, DIFFERS
from ..._protocol.redaction import redact
from ..replay.scopes import Operation
from ..signals import Held

MARK: Final = "withheld: "
LOST: Final = "lost"

_CHANGED: Final = (
    "step {id}, {name}, has changed {what} of the workflow, and a replay would lack that change. Let the step"
    " return the new value, which its undo gets as `result`, or let it change a copy."
)
_DONE: Final = (
    " The step was executed, and its result is stored. With the corrected code, run `{rerun}`. Or use"
    " `tx accept` to go on without the change, or `tx rollback`"
)
_UNFINISHED: Final = " The attempt may have had its effect. With the corrected code, run `{retry}`"
_UNDO: Final = (
    " Its undo would get neither the change nor a result, and was not called. Run `{accept}` to call it all"
    " the same, or undo the step by hand and use `tx done`"
)
_UNDO_WITHOUT_RESULT: Final = (
    "step {id}, {name}, was executed, but its result could not be stored. Its undo needs that, and was not"
    " called. Undo the step by hand, and run `{done}`"
)


class UnusableResults:
    """The steps of one workflow whose results are withheld, by their ids."""

    def __init__(self, gid: str) -> None:
        self._gid = gid
        self.changed: set[str] = set()
        """Those that have changed an object of the workflow, unless an operator has accepted that."""
        self.lost: set[str] = set()

    def open(self, journal: Sequence[Entry]) -> list[Entry]:
        """Read a whole journal, and return it without the marks."""
        entries = [*journal]
        for position, entry in enumerate(journal):
            if entry.kind == "done" and entry.data.startswith(MARK):
                self.changed.add(entry.id)
                entries[position] = entry._replace(data=entry.data.removeprefix(MARK))
            elif entry.kind == "attempt" and entry.error == LOST:
                self.lost.add(entry.id)
            elif entry.kind == "retry" and entry.type == ACCEPT:
                self.changed.clear()
        return entries

    def to_store(self, outcome: Entry) -> Entry | None:
        """Return the entry for an outcome. After a change, only a success is final."""
        if outcome.id not in self.changed or outcome.kind == "undone":
            return outcome
        return outcome._replace(data=MARK + outcome.data) if outcome.kind == "done" else None

    def halt_for(self, step: Entry, what: str = "an object", *, is_done: bool = True) -> Held:
        """Return the error for a step that has changed `what`."""
        if is_done:
            rerun = tx_command("rerun", self._gid, options=f"--from {step.id} --reason TEXT")
            return Held(f"{DIFFERS}: {_describe(step, what)}{_DONE.format(rerun=rerun)}")
        return Held(_describe(step, what) + _UNFINISHED.format(retry=tx_command("retry", self._gid)))

    def check_undo(self, operation: Operation, data: str, *, is_done: bool) -> None:
        """Raise Held if an undo could not know what its step has done. `data` is the result as JSON."""
        step, takes_result = operation.entry, operation.undo_needs_result
        if step.id in self.changed and not (takes_result and data != "null"):
            accept = tx_command("accept", self._gid, options="--reason TEXT")
            raise Held(f"{DIFFERS}: {_describe(step, 'an object')}{_UNDO.format(accept=accept)}")
        if (
            step.id in self.lost and takes_result and not is_done and step.type == "step"
        ):  # or a barrier has it
            done = tx_command("done", self._gid, f"{step.id}/compensate", options="--reason TEXT")
            raise Held(_UNDO_WITHOUT_RESULT.format(id=step.id, name=redact(step.name), done=done))


def _describe(step: Entry, what: str) -> str:
    return _CHANGED.format(id=step.id, name=redact(step.name), what=what)
