"""Assigns ids to the steps of a workflow, so that a replay can find each step in the journal.

A *branch* is a sequence of steps in one task: the workflow function, a function of `run.gather`, or a task
created by the user. Steps are numbered within their branch, such as 02, or 03.01 for the first step of
branch 03. Ids therefore do not depend on how concurrent tasks interleave.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from hashlib import sha256
from types import CoroutineType
from typing import Any, Final

from ..._protocol.entries import ELSEWHERE, Entry
from ..execution.execution import Execution
from ..execution.state import CALLER
from ..introspection.tasks import (
    coroutine_in_wait_for,
    has_ended,
    is_in_as_completed,
)
from ..replay.scopes import Operation, Place, Scope, Work
from ..signals import Continued, Halted

CALLS_MAX: Final = 10_000
"""The limit on recorded calls from a workflow function to other workflows. Further calls are not recorded."""


class Branch:
    """A sequence of steps in one task. Their ids count from 01, after the id of the branch itself."""

    is_undo: Final = False

    def __init__(
        self, execution: Execution, scope: Scope, prefix: str = "", parent: Branch | None = None
    ) -> None:
        self.execution = execution
        self.is_root = parent is None
        self.scope = scope
        self._prefix = prefix
        self._count = 0
        self._children: Counter[str] = Counter()
        self._calls: Counter[str] = Counter()
        self._task: asyncio.Task[Any] | None = None
        self._enclosing: Branch | None = None
        """For a task that user code created, the branch that allocated its id."""
        self._coroutine: CoroutineType[Any, Any, Any] | None = None
        """The coroutine in `asyncio.wait_for`, when replaying a journal written on Python 3.11. That version
        ran the coroutine in its own task, so this branch emulates the task to produce the same step ids."""
        origin = parent._current()[0] if parent else None
        self._patches: dict[str, bool] = dict(origin._patches) if origin else {}
        self._outer: tuple[Place, ...] = (origin._next_place, *origin._outer) if origin else ()
        """The next step of each enclosing branch."""

    @property
    def can_call(self) -> bool:
        return self.execution.loop is asyncio.get_running_loop()

    @property
    def _next_place(self) -> Place:
        return Place(self._prefix, self._count + 1)

    def peek(self, ahead: int = 1) -> str:
        """Return the id that a later step will have."""
        return f"{self._prefix}{self._count + ahead:02}"

    @property
    def place_of_call(self) -> str:
        """The `Entry.place` of a call that the current task makes now."""
        return self._current()[0].peek()

    async def wait_for_turn(self) -> str:
        """Before the first step of a user task, wait if many such tasks are starting (`turns.py`).

        Returns the id that is reserved for the step during the wait, or "" if there was none.
        """
        (branch, is_new_task), replay = self._current(), self.execution.replay
        if not is_new_task or replay.turns.take():
            return ""
        reserved = branch._take_id()
        await replay.wait_for_turn()
        return reserved

    def _take_id(self) -> str:
        self._count += 1
        return self.peek(0)

    def next_id(self, matches: Callable[[Entry], bool] | None = None, reserved: str = "") -> str:
        """Return the id of the next step. `matches` recognizes its first entry in the journal.

        A user task, such as one created by `asyncio.gather`, takes one id from the branch that created it.
        Its later steps are numbered separately, so their ids do not depend on how the tasks interleave.
        """
        branch, is_new_task = self._current()
        replay, step_id = self.execution.replay, reserved or branch._take_id()
        if is_new_task:
            if is_in_as_completed(asyncio.current_task()):
                self.execution.replay_risk = "asyncio.as_completed may start its tasks in a different order"
            step_id = replay.id_for_task(step_id, matches)
            self._begin_task(step_id)
        elif replay.recorded and replay.has(f"{step_id}-01"):
            # Python 3.11 ran this step in the task created by `wait_for`.
            if (coroutine := coroutine_in_wait_for()) not in (None, branch._coroutine):
                self._begin_task(step_id)._coroutine = coroutine
        return step_id

    def call(self, entry: Entry, key: str, work: Work) -> Operation | None:
        """Return the operation for a call to another workflow, or None if it should not be recorded.

        The call's id is derived from its key (`child_ids.py`).
        """
        execution, branch = self.execution, self._current()[0]
        self._calls[key] += 1
        call_id, replay = f"{self._prefix}@{key}{self._calls[key]:02}", execution.replay
        if call_id not in replay.recorded:
            is_past = replay.has_passed_call(entry.name, branch._next_place, branch._outer, self.scope)
            if is_past or replay.calls >= CALLS_MAX:
                return None
        if execution.is_terminated or (execution.has_ended and call_id not in replay.recorded):
            return None
        return Operation(
            entry._replace(id=call_id, place=branch.peek(), patches=self.patches), self.scope, work
        )

    def patched(self, name: str) -> bool:
        """Return whether this branch takes the new path of a patch. The result is fixed for the branch."""
        branch, _ = self._current()
        replay = self.execution.replay
        if name not in branch._patches:
            branch._patches[name] = replay.was_patched(name, branch._next_place, branch._outer)
            replay.patches[name] = replay.patches.get(name) or branch._patches[name]
        return branch._patches[name]

    @property
    def patches(self) -> str:
        """The value of `Entry.patches` for the next step."""
        if not (patches := self.execution.replay.patches):
            return ""
        decided, taken = self._current()[0]._patches, (name for name, is_new in patches.items() if is_new)
        return " ".join(name if decided.get(name) else ELSEWHERE + name for name in taken)

    def note_child(self, gid: str) -> Entry:
        """Return the entry that records a wait for a child.

        If this wait is a task's first action, the task's step ids are derived from the child's id. Ids in
        order of arrival could differ on replay, since the journal does not show when an unrecorded call
        ended.
        """
        branch, is_new_task = self._current()
        entry = Entry("child", branch.peek(), name=gid, seen=self.execution.replay.seen, patches=self.patches)
        if is_new_task:
            name = sha256(gid.encode(errors="replace")).hexdigest()[:8]
            branch._children[name] += 1
            self._begin_task(f"{branch._prefix}{name}{branch._children[name]:02}")
        return entry

    def _current(self) -> tuple[Branch, bool]:
        """Return the current task's branch, and whether the task is new and has no branch of its own yet."""
        owner, inherited = _TASK_BRANCH.get()
        branch = inherited if owner is self and inherited is not None else self
        task = asyncio.current_task()
        while (enclosing := branch._enclosing) is not None and branch._has_left_wait_for():
            branch = enclosing
        return branch, task is not branch._task and not self.execution.legacy.has_run

    def _has_left_wait_for(self) -> bool:
        return self._coroutine is not None and has_ended(self._coroutine)

    def _begin_task(self, name: str) -> Branch:
        branch = Branch(self.execution, self.scope, f"{name}-", self)
        branch._task, branch._enclosing = asyncio.current_task(), self._current()[0]
        _TASK_BRANCH.set((self, branch))
        return branch

    async def run[Result](self, function: Callable[[], Awaitable[Result]]) -> Result:
        """Run the branch's function in the current task, and check that it skips no recorded step."""
        self._task = asyncio.current_task()
        CALLER.set(self)
        try:
            result = await function()
        except Continued:
            self._check_no_step_left("it continues as new")
            raise
        except Exception as error:
            text = "" if self.execution.hides_values else f": {error}"
            self._check_no_step_left(f"its function raises {type(error).__name__}{text}")
            raise
        finally:
            self._task = None  # its context refers to this branch
        self._check_no_step_left("its function returns")
        return result

    def _check_no_step_left(self, actual: str) -> None:
        if not self.execution.is_terminated:
            try:
                self.execution.replay.check_unused(self.peek(), actual)
            except Halted as error:
                self.execution.fail(error)

    async def wait_for_child[Result](self, waiting: Awaitable[Result]) -> Result:
        self.execution.awaited_children += 1
        self.execution.notify_progress()
        try:
            return await self.scope.unless_closed(waiting)
        finally:
            self.execution.awaited_children -= 1


_TASK_BRANCH: Final[ContextVar[tuple[Branch | None, Branch | None]]] = ContextVar(
    "branch", default=(None, None)
)
"""For a user task, the branch whose `Run` it uses and the branch that numbers its own steps."""
