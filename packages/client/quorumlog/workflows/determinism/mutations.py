"""Tells the changes that a step makes to a workflow's objects from those that the function makes meanwhile.

A change is the step's if no task of the function has run since the objects were last seen unchanged. So they
are also compared just before a concurrent branch gets a result, and again once the function waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextvars import Context
from typing import Any, Final, TypeAlias
from weakref import WeakSet

from ..introspection.snapshots import Snapshot
from ..introspection.tasks import awaited_by

PAUSE_S: Final = 0.002
PAUSE_FACTOR: Final = 4
"""A watch pauses when the function runs, and longer each time. So many branches cause few comparisons."""

Waits: TypeAlias = dict[asyncio.Future[Any], object]
"""What each task of a function waits for. A task that has run since waits for something else."""


class TaskActivity:
    """The tasks of one workflow's function, and the watches that they interrupt."""

    def __init__(self, tasks: Collection[asyncio.Task[Any]]) -> None:
        """`tasks` are those that the engine creates. The user's become known when they ask for a step."""
        self.computing = 0
        """The number of threads whose workflow functions are between two steps."""
        self.watches: dict[MutationWatch, None] = {}
        self._tasks = tasks
        self._user_tasks: WeakSet[asyncio.Task[Any]] | None = None
        self._waits: list[Waits | None] = []
        """The answer of `waits` in this iteration of the event loop, in which many steps may begin."""

    @property
    def has_one_task(self) -> bool:
        """Whether the calling task is the function's only one, so that nothing runs while it waits."""
        is_own = len(self._tasks) == 1 and asyncio.current_task() in self._tasks
        return is_own and all(task.done() for task in self._user_tasks or ())

    def note_task(self) -> None:
        if (task := asyncio.current_task()) and task not in self._tasks:
            self._user_tasks = self._user_tasks or WeakSet()
            self._user_tasks.add(task)

    def pause_watches(self, result: object = None) -> None:
        """Note that the function is about to run: to go on with the future `result`, or to be cancelled."""
        for watch in [*self.watches]:
            watch.pause(result)

    def waits(self) -> Waits | None:
        """Return what the function waits for; None if a part of it is running, or is about to."""
        if not self._waits:
            self._waits.append(None if self.computing else self._find_waits())
            asyncio.get_running_loop().call_soon(self._waits.clear, context=Context())
        return self._waits[0]

    def _find_waits(self) -> Waits | None:
        found: Waits = {}
        pending: list[asyncio.Future[Any]] = [*self._tasks, *(self._user_tasks or ())]
        while pending:
            task = pending.pop()
            if isinstance(task, asyncio.Task) and not (task.done() or task in found):
                if (waiter := awaited_by(task)) is None or waiter.done():
                    return None
                found[task] = waiter
                pending += getattr(waiter, "_children", ())  # of `asyncio.gather`
        return found


class MutationWatch:
    """Compares the objects that one attempt can reach, from its creation until `end`."""

    def __init__(
        self,
        activity: TaskActivity,
        record: Callable[[], Sequence[Snapshot]],
        report: Callable[[Snapshot, dict[int, object], bool], None],
    ) -> None:
        """`report` gets a snapshot, its changed objects, and whether only steps can have changed them."""
        self._activity, self._record, self._report = activity, record, report
        self._snapshots = record()
        self._waits: Waits | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._pause_s = PAUSE_S
        self._begin()

    def pause(self, result: object) -> None:
        self._compare(result)
        del self._activity.watches[self]
        self._resume_later()

    def end(self) -> None:
        self._activity.watches.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
        self._compare(is_last=True)

    def _begin(self) -> None:
        self._waits = self._activity.waits()
        if self._waits is None:
            self._resume_later()
        else:
            self._activity.watches[self] = None

    def _resume_later(self) -> None:
        self._waits, self._pause_s = None, (pause_s := self._pause_s) * PAUSE_FACTOR
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._resume, context=Context())

    def _resume(self) -> None:
        self._compare()
        self._begin()

    def _compare(self, result: object = None, *, is_last: bool = False) -> None:
        """`result` has woken the current task, which has run no code of the function since."""
        changes = [(each, changed) for each in self._snapshots if (changed := each.changed())]
        if changes:
            is_certain = self._waits is not None and all(
                waiter is result or waiter is awaited_by(task) for task, waiter in self._waits.items()
            )
            for snapshot, changed in changes:
                self._report(snapshot, changed, is_certain)
            self._snapshots = () if is_last else self._record()
