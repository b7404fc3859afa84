"""Tracks *lost steps*: steps that a workflow's databases record but a restore removed from its journal.

A barrier is the table in a service's database that records which steps have run there. After a restore, each
call first asks the barrier to *list* this workflow's rows from before the restore (`_protocol/step_rows.py`).
While any lost step is known, the workflow needs attention. If it is *held*, it halts until an operator acts:

    if the function                     then                            unless an operator has run
    ----------------------------------  ------------------------------  --------------------------
    reaches a lost step                 it gets the recorded outcome
    reaches a step without a barrier    it is held                      `tx release`, once
    reaches any other step              it is held                      `tx accept`, for that step
    ends, or is to be rolled back       it is held                      `tx accept`

With `tx done`, an operator declares that the step at which the workflow is held is one of the lost steps.
"""

import re
from collections.abc import Awaitable, Callable, Iterable
from math import inf
from typing import Any, Final, Protocol

from ..._protocol import holds, step_rows
from ..._protocol.entries import OUTCOME_KINDS, Entry
from ..._protocol.hints import tx_command
from ..._protocol.state import ROLLBACK
from ..._protocol.step_rows import StepRow
from ...errors import Refused
from ..journal.connection import Answer
from ..journal.journal import Journal
from ..replay.identity import describe_step, step_name
from ..replay.replay import Replay
from ..replay.scopes import Operation
from ..signals import Held
from .health import Health
from .operator_actions import OperatorActions, release_command
from .redeliveries import WITH_BARRIER, WITHOUT_BARRIER

LISTED_STEPS_MAX: Final = 12
"""The maximum number of lost steps named in a "needs attention" message. The rest are only counted."""

_RUN_SUFFIX: Final = re.compile(r"(?:-r(\d+))?(?:=[0-9a-f]+)?$")
"""Matches a branch id's suffixes: `-rN` marks a rerun, and `=TAG` avoids a clash with another step's id."""


class _Execution(Protocol):
    gid: str
    claimed: Answer
    replay: Replay
    journal: Journal
    health: Health
    actions: OperatorActions

    @property
    def is_terminated(self) -> bool: ...


class LostSteps:
    """Tracks the barrier rows that one execution has discovered for its workflow."""

    def __init__(self, execution: _Execution, before_unix_s: int) -> None:
        """Create the tracker. `before_unix_s` is 0 unless a restore may have lost steps."""
        self._execution = execution
        self._before_unix_s = before_unix_s
        self._rows: dict[tuple[str, str], StepRow] = {}
        """All listed rows, by branch id and tag."""
        self._matched: set[StepRow] = set()
        """The listed rows that are in the journal."""
        self._list_parameters: dict[str, dict[str, str]] = {}
        """The query parameters of the steps whose current call requests a listing."""
        self._branch_ids: dict[str, str] = {}
        self._is_reported = False
        self._started_ids: set[str] = set()
        self._finished_ids: set[str] = set()
        self._accepted_ids: set[str] = set()
        """The steps covered by a `tx accept`: all those that had started when the operator ran it."""
        self._may_repeat = self._may_end = False

    def receive(self, entries: Iterable[Entry]) -> None:
        """Record what operators have allowed since the last restore."""
        for entry in entries if self._before_unix_s else ():
            if entry.kind in ("begun", "call"):
                self._started_ids.add(entry.id)
            elif entry.kind in OUTCOME_KINDS:
                self._finished_ids.add(entry.id)
            elif (entry.kind, entry.data) == ("retry", str(self._before_unix_s)):
                self._accepted_ids |= self._started_ids if entry.type == holds.ACCEPT_STEP else set()
                self._may_repeat |= entry.type == holds.RESENT
                self._may_end |= (entry.type, entry.name) == (ROLLBACK, holds.ACCEPT_END)

    # --- calls ----------------------------------------------------------------------------------------------

    def parameters(self, entry: Entry) -> dict[str, str]:
        """Return the query parameters to add to or override in a step's call."""
        step = self._execution.replay.operations.get(entry.id)
        parameters = {step_rows.STEP_PARAMETER: self._label((step.twin or step.entry) if step else entry)}
        if entry.id in self._branch_ids:
            parameters["branch_id"] = self._branch_ids[entry.id]
        return parameters | self._list_parameters.get(entry.id, {})

    async def attempt(self, step: Operation, call: Callable[[], Awaitable[Any]], *, is_undo: bool) -> Any:
        """Make one attempt of a step or its compensation, unless that could repeat an effect. Raises Held."""
        if not self._before_unix_s:
            return await call()
        if step.entry.type in WITH_BARRIER:
            return await self._call_barrier(step, call, is_undo=is_undo)
        if step.entry.type in WITHOUT_BARRIER and not is_undo:
            if any(_row_step_id(row) == step.id for row in self._lost_rows()):
                self._check_step(step)
            self._check_repeat(step)
        return await call()

    async def look_up(self, step: Operation, call: Callable[[], Awaitable[Any]]) -> None:
        """Make a side-effect-free call to discover the rows of a step's barrier."""
        await (self._call_barrier(step, call, is_lookup=True) if self._before_unix_s else call())

    async def _call_barrier(
        self,
        step: Operation,
        call: Callable[[], Awaitable[Any]],
        *,
        is_undo: bool = False,
        is_lookup: bool = False,
    ) -> Any:
        """Call a step that has a barrier, and ask the barrier for its rows from before the restore.

        If it has any, the barrier refuses the call and lists them. We check them, and then repeat the call.
        """
        if step.entry.earlier_digest:  # only a lookup of work done with other arguments (`redeliveries.py`)
            return await call()
        is_action = not (is_undo or is_lookup)
        listing = {step_rows.LIST_PARAMETER: str(self._before_unix_s)}
        if is_action and self._lost_rows() and not self._find_own_row(step, self._rows.values()):
            listing[step_rows.ONLY_LIST_PARAMETER] = "1"
            if step.entry.type == "post":  # a service without a barrier would run the step anyway
                self._check_repeat(step)
        self._list_parameters[step.id] = listing
        try:
            return await call()
        except Refused as refusal:  # any other refusal will recur below
            rows = [*filter(self._may_be_lost, step_rows.parse_listing(str(refusal)))]
        finally:
            del self._list_parameters[step.id]
        self._rows |= {(row.branch_id, row.tag): row for row in rows}
        self._assign_branch_id(step, rows)
        self.report()
        if is_action and not self._find_own_row(step, rows):
            self._check_step(step)
        elif is_undo and self._execution.replay.rollback is not None:
            self.check_rollback()
        return await call()

    def _may_be_lost(self, row: StepRow) -> bool:
        """Return whether the restore may have lost a row's step. A row without a tag cannot be matched to a
        step, so it is ignored if it predates the backup, and the barrier's ordinary rules apply."""
        since_s: int = self._execution.claimed.get(step_rows.LOST_SINCE_FIELD, 0)
        return bool(row.tag) or not row.created_unix_s.isdecimal() or int(row.created_unix_s) >= since_s

    def _find_own_row(self, step: Operation, rows: Iterable[StepRow]) -> StepRow | None:
        """Return the row from an earlier run of this step, unless an operator requested a rerun since."""
        tag, actions = self._tag(step.entry), self._execution.actions
        is_rerun = any(_step_label(run).startswith(tag) for run in actions.earlier_runs(step.id))
        wanted = actions.branch_id(step.entry) if is_rerun else step.id
        return next(
            (
                row
                for row in rows
                if row.tag == tag and wanted in (row.branch_id, row.branch_id.split("=")[0])
            ),
            None,
        )

    def _assign_branch_id(self, step: Operation, rows: list[StepRow]) -> None:
        """Use the branch id of the step's own row, or a new id if another step's row has the default id."""
        if step.twin:
            return
        tag, default_id = self._tag(step.entry), self._execution.actions.branch_id(step.entry)
        if own_row := self._find_own_row(step, rows):
            self._branch_ids[step.id] = own_row.branch_id
        elif any(row.branch_id == default_id and row.tag for row in rows):
            self._branch_ids[step.id] = f"{default_id}={tag}"

    def _label(self, step: Entry) -> str:
        """Return the label of a step's recorded entry, since a replay may pass slightly different data."""
        return _step_label(self._execution.replay.recorded.get(step.id, step))

    def _tag(self, step: Entry) -> str:
        return self._label(step).partition(":")[0]

    # --- which steps are lost -------------------------------------------------------------------------------

    def _lost_rows(self) -> list[StepRow]:
        """Return the listed rows for which the journal has no step."""
        self._matched |= {row for row in {*self._rows.values()} - self._matched if self._is_in_journal(row)}
        lost = sorted({*self._rows.values()} - self._matched, key=lambda row: (row.branch_id, row.tag))
        operations = self._execution.replay.operations
        for step_id, op in self._execution.actions.completions if lost else ():
            if op == "action" and step_id in operations:
                tag, done = self._tag(operations[step_id].entry), [row for row in lost if row.state == "done"]
                matches = [row for row in done if row.tag == tag] or [
                    r for r in done if _row_step_id(r) == step_id
                ]
                own_row = self._find_own_row(operations[step_id], self._rows.values())
                if matches and not (own_row and own_row.state == "done"):  # its undo adds an undone row
                    lost.remove(matches[0])
        return lost

    def _is_in_journal(self, row: StepRow) -> bool:
        execution, step_id = self._execution, _row_step_id(row)
        runs = [*execution.actions.earlier_runs(step_id)]
        if _rerun_number(row) > len(runs):
            return False
        step = execution.replay.operations.get(step_id)
        if step and step.is_recorded and step.entry.type in WITH_BARRIER:
            if not row.tag and (step_id in self._finished_ids or step_id in self._accepted_ids):
                return True
            runs.append(execution.replay.recorded.get(step_id, step.entry))
        return any(_step_label(run).startswith(row.tag) if row.tag else run.kind != "begun" for run in runs)

    @property
    def has_lost_steps(self) -> bool:
        return bool(self._lost_rows())

    def describe(self) -> str:
        """Return a sentence that lists the lost steps, with a leading space, or "" if there are none."""
        lost = self._lost_rows()
        named = [" ".join(filter(None, (row.branch_id, row.name, f"({row.state})"))) for row in lost]
        more = f", and {len(lost) - LISTED_STEPS_MAX} more" if len(lost) > LISTED_STEPS_MAX else ""
        return f" Its journal lacks the steps {', '.join(named[:LISTED_STEPS_MAX])}{more}." if lost else ""

    def report(self) -> None:
        """Flag the workflow while it has lost steps, so that later owners also query its barriers."""
        execution = self._execution
        if not self._rows or execution.is_terminated:
            return
        lost = "" if self._may_end else self.describe()
        if bool(lost) != self._is_reported:
            self._is_reported = bool(lost)
            execution.journal.report_checked(has_lost_steps=bool(lost))
        advice = "Send it the events and messages that it had got, with `quorumlog tx send`"
        execution.health.flag(holds.WENT_ON, lost and f"{holds.WENT_ON}.{lost} {advice}{self._stop_hint()}")

    # --- holds ----------------------------------------------------------------------------------------------

    def _check_repeat(self, step: Operation) -> None:
        if not (self._may_repeat or step.id in self._accepted_ids) and (lost := self.describe()):
            self._execution.replay.record_start(step)  # for `tx done`
            release = release_command(self._execution.gid)
            raise Held(
                f"{holds.MAY_REPEAT}: {describe_step(step.entry)}.{lost} `{release}` lets it"
                f" go on, and steps without a barrier may then repeat{self._stop_hint()}"
            )

    def _check_step(self, step: Operation) -> None:
        if step.id not in self._accepted_ids and (lost := self.describe()):
            self._execution.replay.record_start(step)
            gid = self._execution.gid
            raise Held(
                f"{holds.OTHER_STEP}: {describe_step(step.entry)}.{lost} If it is one of them, run"
                f" `{tx_command('done', gid, step.id, options='--reason TEXT')}`. If it is new and"
                f" should run, use `{tx_command('accept', gid, options='--reason TEXT')}`{self._stop_hint()}"
            )

    def check_end(self, *, continues: bool = False) -> None:
        """Raise Held if the function ended without reaching its lost steps.

        If it `continues` as new, it may still reach the lost steps of later generations.
        """
        next_generation = self._execution.claimed.get("generation", 0) + 1 if continues else inf
        generations = (step_rows.generation_of(row.branch_id) for row in self._lost_rows())
        if not self._may_end and min(generations, default=inf) < next_generation:
            raise self._end_hold_error("it would end without them")

    def check_rollback(self) -> None:
        """Raise Held if a rollback would keep the work of lost steps but undo what that work relies on."""
        if not self._may_end and any(row.state == "done" for row in self._lost_rows()):
            raise self._end_hold_error("its rollback would not undo them")

    def _end_hold_error(self, consequence: str) -> Held:
        execution, advice = self._execution, ""
        if execution.replay.rollback is None:
            advice = (
                " Send it the events and messages that it had got with `quorumlog tx send`, and then run"
                " `tx rerun --from` with the step that waited for them."
            )
        return Held(
            f"{holds.OTHER_END}: {consequence}.{self.describe()}{advice} To leave everything as it is, run"
            f" `{self._stop_command()}`"
        )

    def _stop_hint(self) -> str:
        return f". If it had ended, run `{self._stop_command()}`"

    def _stop_command(self) -> str:
        return tx_command("stop", self._execution.gid, options="--reason TEXT")


def _step_label(step: Entry) -> str:
    return step_rows.label_of(step.type, step_name(step), step.arguments)


def _row_step_id(row: StepRow) -> str:
    return _RUN_SUFFIX.sub("", row.branch_id, count=1)


def _rerun_number(row: StepRow) -> int:
    match = _RUN_SUFFIX.search(row.branch_id)
    return int(match[1]) if match and match[1] else 0
