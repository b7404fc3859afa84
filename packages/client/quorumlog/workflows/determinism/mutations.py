"""Detects a step that mutates the workflow's objects, and stops the function from using its result.

Objects are compared with snapshots. A change is attributed to the step only if none of the workflow
function's tasks has run since the previous comparison. The objects are therefore also compared just before a
concurrent branch resumes, and again when all of the function's tasks are waiting.

The result of a mutating step is *unusable*, because a replay skips the step and so misses the change. The
result is stored with the prefix `MARK`. That makes it invalid JSON, so workers of earlier releases also halt
at it. A result that cannot be stored is unusable too, and is recorded as an `attempt` with the error `LOST`.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextvars import Context
from typing import Any, Final
from weakref import WeakSet

from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import ACCEPT, DIFFERS
from ..._protocol.redaction import redact
from ..introspection.snapshots import Snapshot, SnapshotCache
from ..introspection.tasks import are_still_waiting, awaited_by
from ..replay.scopes import Operation
from ..signals import Held, Mutated

PAUSE_S: Final = 0.002
PAUSE_FACTOR: Final = 4
"""A `MutationWatch` pauses whenever the workflow function runs. Each pause is longer by this factor."""

type AwaitedFutures = dict[asyncio.Future[Any], asyncio.Future[Any]]
"""The future that each of the function's tasks is awaiting. If it changes, the task has run since."""

MARK: Final = "withheld: "
LOST: Final = "lost"

_MUTATED_MESSAGE: Final = (
    "step {id}, {name}, has changed {what} of the workflow, and a replay would lack that change. Let the step"
    " return the new value, which its undo gets as `result`, or let it change a copy."
)
_DONE_HINT: Final = (
    " The step was executed, and its result is stored. With the corrected code, run `{rerun}`. Or use"
    " `tx accept` to go on without the change, or `tx rollback`"
)
_UNFINISHED_HINT: Final = " The attempt may have had its effect. With the corrected code, run `{retry}`"
_UNDO_HINT: Final = (
    " Its undo would get neither the change nor a result, and was not called. Run `{accept}` to call it all"
    " the same, or undo the step by hand and use `tx done`"
)
_UNDO_WITHOUT_RESULT: Final = (
    "step {id}, {name}, was executed, but its result could not be stored. Its undo needs that, and was not"
    " called. Undo the step by hand, and run `{done}`"
)


class TaskActivity:
    """Tracks when a workflow function's tasks run, so that a `MutationWatch` can attribute changes."""

    def __init__(self, tasks: Collection[asyncio.Task[Any]], snapshots: SnapshotCache) -> None:
        """Track the engine's `tasks`. User tasks are registered when they request a step."""
        self.computing = 0
        """The number of threads whose workflow functions are between two steps."""
        self.watches: dict[MutationWatch, None] = {}
        self._paused: dict[float, tuple[asyncio.TimerHandle, dict[MutationWatch, None]]] = {}
        """The paused watches by the length of their pause. Those that resume together share comparisons."""
        self._tasks, self._unchanging = tasks, snapshots.unchanging
        self._user_tasks: WeakSet[asyncio.Task[Any]] | None = None
        self._awaited: list[AwaitedFutures | None] = []
        """`awaited_futures`, cached for one event loop iteration, in which many steps may start."""
        self._last_awaited: AwaitedFutures | None = None
        """Its latest value, which is cheaper to confirm than to find again."""

    @property
    def has_one_task(self) -> bool:
        """Whether the calling task is the function's only one, so that nothing runs while it waits."""
        is_sole_engine_task = len(self._tasks) == 1 and asyncio.current_task() in self._tasks
        return is_sole_engine_task and all(task.done() for task in self._user_tasks or ())

    def register_current_task(self) -> None:
        if (task := asyncio.current_task()) and task not in self._tasks:
            self._user_tasks = self._user_tasks or WeakSet()
            self._user_tasks.add(task)
            self._last_awaited = None

    def pause_watches(self, result: object = None) -> None:
        """Pause all watches. Call this before the function is cancelled, or woken by the future `result`."""
        self._last_awaited = None
        if self.watches:
            with self._unchanging:
                for watch in [*self.watches]:
                    watch.pause(result)

    def resume_later(self, watch: MutationWatch) -> None:
        """Resume a watch after its `pause_s` at the latest."""
        if (pause_s := watch.pause_s) not in self._paused:
            timer = asyncio.get_running_loop().call_later(pause_s, self._resume, pause_s, context=Context())
            self._paused[pause_s] = timer, {}
        self._paused[pause_s][1][watch] = None

    def _resume(self, pause_s: float) -> None:
        with self._unchanging:
            for watch in self._paused.pop(pause_s)[1]:
                watch.resume()

    def forget(self, watch: MutationWatch) -> None:
        self.watches.pop(watch, None)
        if watch.pause_s in self._paused:
            timer, watches = self._paused[watch.pause_s]
            watches.pop(watch, None)
            if not watches:
                timer.cancel()
                del self._paused[watch.pause_s]

    def awaited_futures(self) -> AwaitedFutures | None:
        """Return the futures that the function is awaiting, or None if any part of it is running or ready."""
        if not self._awaited:
            last = self._last_awaited
            if not (last and are_still_waiting(last)):  # then no task has run, or has created another
                self._last_awaited = None if self.computing else self._find_awaited()
            self._awaited.append(None if self.computing else self._last_awaited)
            asyncio.get_running_loop().call_soon(self._awaited.clear, context=Context())
        return self._awaited[0]

    def _find_awaited(self) -> AwaitedFutures | None:
        awaited: AwaitedFutures = {}
        pending: list[asyncio.Future[Any]] = [*self._tasks, *(self._user_tasks or ())]
        while pending:
            task = pending.pop()
            if isinstance(task, asyncio.Task) and not (task.done() or task in awaited):
                if (waiter := awaited_by(task)) is None or waiter.done():
                    return None
                awaited[task] = waiter
                pending += getattr(waiter, "_children", ())  # of `asyncio.gather`
        return awaited


class MutationWatch:
    """Watches the objects reachable from one attempt for changes, until `end` is called."""

    def __init__(
        self,
        activity: TaskActivity,
        record: Callable[[], Sequence[Snapshot]],
        report: Callable[[Snapshot, dict[int, object], bool], None],
    ) -> None:
        """Start watching the objects in the snapshots that `record` returns.

        `report` is called with a snapshot, its changed objects, and whether the step is certainly the cause.
        """
        self._activity, self._record, self._report = activity, record, report
        self._snapshots = record()
        self._awaited: AwaitedFutures | None = None
        self.pause_s = 0.0
        """The length of the latest pause."""
        self._begin()

    def pause(self, result: object) -> None:
        self._compare(result)
        del self._activity.watches[self]
        self._resume_later()

    def end(self) -> None:
        self._activity.forget(self)
        self._compare(is_last=True)

    def _begin(self) -> None:
        self._awaited = self._activity.awaited_futures()
        if self._awaited is None:
            self._resume_later()
        else:
            self._activity.watches[self] = None

    def _resume_later(self) -> None:
        self._awaited, self.pause_s = None, self.pause_s * PAUSE_FACTOR or PAUSE_S
        self._activity.resume_later(self)

    def resume(self) -> None:
        self._compare()
        self._begin()

    def _compare(self, result: object = None, *, is_last: bool = False) -> None:
        """Report any changes. `result` is the future that woke this task, if no user code has run since."""
        changes = [(snapshot, changed) for snapshot in self._snapshots if (changed := snapshot.changed())]
        if changes:
            is_certain = self._awaited is not None and all(
                waiter is result or waiter is awaited_by(task) for task, waiter in self._awaited.items()
            )
            for snapshot, changed in changes:
                self._report(snapshot, changed, is_certain)
            self._snapshots = () if is_last else self._record()


class UnusableResults:
    """Tracks the steps whose results the workflow function must not receive."""

    def __init__(self, gid: str) -> None:
        self._gid = gid
        self.changed: set[str] = set()
        """The steps that mutated one of the workflow's objects, unless an operator accepted the change."""
        self.lost: set[str] = set()

    def open(self, journal: Sequence[Entry]) -> list[Entry]:
        """Find the unusable results in a journal, and return its entries with the `MARK` prefixes removed."""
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

    def entry_to_store(self, outcome: Entry) -> Entry | None:
        """Return the entry to store for an outcome, or None for a mutating step that did not succeed."""
        if outcome.id not in self.changed or outcome.kind == "undone":
            return outcome
        return outcome._replace(data=MARK + outcome.data) if outcome.kind == "done" else None

    def mutation_error(self, step: Entry, what: str = "an object", *, is_done: bool = True) -> Held:
        if is_done:
            rerun = tx_command("rerun", self._gid, options=f"--from {step.id} --reason TEXT")
            return Mutated(f"{DIFFERS}: {_describe(step, what)}{_DONE_HINT.format(rerun=rerun)}")
        return Held(_describe(step, what) + _UNFINISHED_HINT.format(retry=tx_command("retry", self._gid)))

    def check_undo(self, operation: Operation, data: str, *, is_done: bool) -> None:
        """Raise Held if an undo could not determine what its step did. `data` is the result as JSON."""
        step, takes_result = operation.entry, operation.undo_needs_result
        if step.id in self.changed and not (takes_result and data != "null"):
            accept = tx_command("accept", self._gid, options="--reason TEXT")
            raise Mutated(f"{DIFFERS}: {_describe(step, 'an object')}{_UNDO_HINT.format(accept=accept)}")
        # All other step types keep their result in the barrier.
        if step.id in self.lost and takes_result and not is_done and step.type == "step":
            done = tx_command("done", self._gid, f"{step.id}/compensate", options="--reason TEXT")
            raise Held(_UNDO_WITHOUT_RESULT.format(id=step.id, name=redact(step.name), done=done))


def _describe(step: Entry, what: str) -> str:
    return _MUTATED_MESSAGE.format(id=step.id, name=redact(step.name), what=what)
