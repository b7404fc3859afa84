"""A branch of a workflow: the sequence of steps in one task, and their ids."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from hashlib import sha256
from typing import Any, Final, TypeVar

from .._protocol.entries import ELSEWHERE, Entry
from .children import CALLER
from .execution import Execution
from .scopes import Place, Scope
from .signals import Continued, Halted

Result = TypeVar("Result")

_AS_COMPLETED: Final = (
    "asyncio.as_completed starts its tasks in a random order, so a replay would swap the results of their"
    " steps. Use run.as_finished, asyncio.gather, or asyncio.wait with tasks"
)


class Branch:
    """A sequence of steps in one task. Their ids count from 01, after the id of the branch itself."""

    is_undo: Final = False
    has_ended: Final = False

    def __init__(
        self, execution: Execution, scope: Scope, prefix: str = "", parent: Branch | None = None
    ) -> None:
        self.execution = execution
        self.is_root = parent is None
        self.scope = scope
        self._prefix = prefix
        self._count = 0
        self._children: Counter[str] = Counter()
        self._task: asyncio.Task[Any] | None = None
        origin = parent._current()[0] if parent else None
        self._patches: dict[str, bool] = dict(origin._patches) if origin else {}
        self._outer: tuple[Place, ...] = (origin._next_place, *origin._outer) if origin else ()
        """Where the branches around this one go on."""

    @property
    def _next_place(self) -> Place:
        return Place(self._prefix, self._count + 1)

    def peek(self, ahead: int = 1) -> str:
        """Return the id that a later step will have."""
        return f"{self._prefix}{self._count + ahead:02}"

    def next_id(self) -> str:
        """Return the id of the next step.

        A task of the user, as `asyncio.gather` creates them, takes one id from the branch that has created
        it. Its further steps count on their own, so their ids do not depend on how the tasks interleave.
        """
        branch, is_new_task = self._current()
        step_id = branch.peek()
        branch._count += 1
        if is_new_task:
            if _is_in_as_completed(asyncio.current_task()):
                self.execution.fail(Halted(_AS_COMPLETED))
            self.execution.replay.task_ids.add(step_id)
            self._begin_task(step_id)
        return step_id

    def patched(self, name: str) -> bool:
        """Return whether this branch takes the new path of a patch. That holds for the rest of it."""
        branch, _ = self._current()
        replay = self.execution.replay
        if name not in branch._patches:
            branch._patches[name] = replay.was_patched(name, branch._next_place, branch._outer)
            replay.patches[name] = replay.patches.get(name) or branch._patches[name]
        return branch._patches[name]

    @property
    def patches(self) -> str:
        """The patches that the next step records."""
        if not (patches := self.execution.replay.patches):
            return ""
        own, taken = self._current()[0]._patches, (name for name, is_new in patches.items() if is_new)
        return " ".join(name if own.get(name) else ELSEWHERE + name for name in taken)

    def note_child(self, gid: str) -> Entry:
        """Implements `children.Caller`. A task that begins by awaiting a child derives its ids from that.

        The journal does not say in which order children end, so ids that are taken afterwards would vary.
        """
        branch, is_new_task = self._current()
        entry = Entry("child", branch.peek(), name=gid, seen=self.execution.replay.seen, patches=self.patches)
        if is_new_task:
            name = sha256(gid.encode(errors="replace")).hexdigest()[:8]
            branch._children[name] += 1
            self._begin_task(f"{branch._prefix}{name}{branch._children[name]:02}")
        return entry

    def _current(self) -> tuple[Branch, bool]:
        """Return the sequence of ids that the current task uses, and whether it is still another task's."""
        owner, inherited = _OF_TASK.get()
        branch = inherited if owner is self and inherited is not None else self
        return branch, asyncio.current_task() is not branch._task and not self.execution.replay.legacy.has_run

    def _begin_task(self, name: str) -> None:
        own = Branch(self.execution, self.scope, f"{name}-", self)
        own._task = asyncio.current_task()
        _OF_TASK.set((self, own))

    async def run(self, function: Callable[[], Awaitable[Result]]) -> Result:
        """Run the branch's function in the current task, and check that it leaves out no recorded step."""
        self._task = asyncio.current_task()
        CALLER.set(self)
        try:
            result = await function()
        except Continued:
            self._check_end("it continues as new")
            raise
        except Exception as error:
            self._check_end(f"its function raises {type(error).__name__}: {error}")
            raise
        finally:
            self._task = None  # its context refers to this branch
        self._check_end("its function returns")
        return result

    def _check_end(self, instead: str) -> None:
        if not self.execution.is_over:
            try:
                self.execution.replay.check_unused(self.peek(), instead)
            except Halted as error:
                self.execution.fail(error)

    async def wait_for_child(self, waiting: Awaitable[Result]) -> Result:
        """Implements `children.Caller`."""
        self.execution.awaited_children += 1
        self.execution.progressed()
        try:
            return await self.scope.unless_closed(waiting)
        finally:
            self.execution.awaited_children -= 1


_OF_TASK: Final[ContextVar[tuple[Branch | None, Branch | None]]] = ContextVar("branch", default=(None, None))
"""For a task of the user: the branch whose `Run` it uses, and its own sequence of ids."""


def _is_in_as_completed(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `asyncio.as_completed` waits for a task. Only the task's callbacks reveal that."""
    names = (getattr(callback, "__qualname__", "") for callback, _ in getattr(task, "_callbacks", None) or ())
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)
