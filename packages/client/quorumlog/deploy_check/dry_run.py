"""Replays one workflow with the real engine, up to the point at which a worker would act or wait.

No step or compensation is executed, and journal writes are discarded. A workflow function only sees results
that it reads back from the journal, so it cannot run past the last entry. It is then *frozen*: it is never
scheduled again, but is not cancelled either, because that would run its `finally` blocks.
"""

import asyncio
import gc
import os
import selectors
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextvars import ContextVar
from itertools import chain
from threading import Event, Thread
from typing import Any, Final, NoReturn

from .._protocol.entries import Entry
from .._protocol.redaction import redact
from ..cancellation import shield
from ..workflows.determinism.fingerprints import Inputs
from ..workflows.execution.execution import Execution
from ..workflows.introspection.lines import Location, Stack, error_stack, find_user_line
from ..workflows.journal.connection import Answer, Connection
from ..workflows.replay.scopes import Operation
from ..workflows.serialization.exceptions import text_of
from ..workflows.serialization.refusals import describe_bug
from ..workflows.signals import Gone, Halted
from ..workflows.worker.suspension import find_external_waiters
from ..workflows.worker.worker import Settings, run_workflow
from . import tracebacks
from .verdicts import Kind, Verdict

CURRENT: Final[ContextVar[DryRun | None]] = ContextVar("dry_run", default=None)
"""The replay to which the running code belongs."""

_CHANGED_DATA: Final = (
    "step {id}, {name}, now receives data that differs from the journal. The workflow halts if the new value"
    " reaches a later step, a child or the result"
)
_RENAMED: Final = (
    "step {id}, {name}, now receives a renamed field with another value. The workflow halts at its next use,"
    " or goes on without the old value. Let the field accept its old name too"
)


class Freezer:
    """Freezes all tasks, timers and callbacks that inherit it through the `FREEZER` context variable."""

    def __init__(self) -> None:
        self.is_frozen = False

    def freeze(self) -> None:
        self.is_frozen = True
        gc.freeze()  # otherwise the garbage collector would close the unreachable coroutines


FREEZER: Final[ContextVar[Freezer | None]] = ContextVar("freezer", default=None)
_FROZEN_CALLBACKS: Final[list[object]] = []
"""The callbacks of frozen code, kept because they may hold the last reference to a task."""


def _call_unless_frozen(callback: Callable[..., object], *args: object) -> None:
    freezer = FREEZER.get()
    if freezer is not None and freezer.is_frozen:
        _FROZEN_CALLBACKS.append((callback, args))
    else:
        callback(*args)


async def block_forever() -> NoReturn:
    await asyncio.Event().wait()
    raise AssertionError


class _Selector(selectors.DefaultSelector):
    """A selector that reports when its loop is idle."""

    on_idle: Callable[[], None] | None = None

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout != 0 and self.on_idle is not None:
            self.on_idle()
        return super().select(timeout)


class FreezingLoop(asyncio.SelectorEventLoop):
    """An event loop in its own thread, on which a `Freezer` stops a workflow without unwinding it."""

    def __init__(self) -> None:
        self._idle_selector = _Selector()
        super().__init__(self._idle_selector)
        self._start_thread()

    def when_idle(self, callback: Callable[[], None] | None) -> None:
        """Call `callback` whenever no task is ready. The callback must not make a task ready."""
        self._idle_selector.on_idle = callback

    def park(self) -> NoReturn:
        """Freeze the running code by blocking its thread forever. A new thread takes over the event loop."""
        if task := asyncio.current_task():
            asyncio._leave_task(self, task)
        self._thread_id = None  # mark the loop as stopped, so that the new thread can run it
        self._start_thread()
        Event().wait()
        raise AssertionError

    def _start_thread(self) -> None:
        self.thread = Thread(target=self._run, daemon=True, name="replays")
        self.thread.start()

    def _run(self) -> None:
        try:
            self.run_forever()
        except BaseException:  # e.g. `sys.exit` in a workflow, which would also terminate a worker
            traceback.print_exc()
        finally:
            os._exit(1)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        return super().call_soon(_call_unless_frozen, callback, *args, context=context)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        return super().call_soon_threadsafe(_call_unless_frozen, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when, _call_unless_frozen, callback, *args, context=context)


class DryConnection(Connection):
    """Acknowledges appends without sending them, and returns no entries."""

    def command(
        self, gid: str, command: Mapping[str, Any], *, is_read: bool = False
    ) -> asyncio.Future[Answer]:
        if command["do"] != "append":
            return super().command(gid, command, is_read=True)
        answer = asyncio.get_running_loop().create_future()
        answer.set_result({"is": "appended", "entries": [], "length": command["seen"]})
        return answer


class _NoEffects:
    """An `Environment` that blocks forever instead of calling a step function or a service."""

    async def listen[Result](self, thread: Future[Result]) -> Result:
        return await shield(asyncio.wrap_future(thread))

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def call(self, *_: object) -> NoReturn:
        await block_forever()

    async def post(self, *_: object) -> NoReturn:
        await block_forever()

    def stop_steps(self) -> None: ...

    async def close(self) -> None: ...


class DryRun(Execution):
    """An execution that replays a journal, reports a `Verdict`, and is then frozen."""

    loop: FreezingLoop

    def __init__(self, workflow: Answer, connection: DryConnection, settings: Settings) -> None:
        """Prepare to replay `workflow`, the coordinator's response including the full journal."""
        super().__init__(workflow["gid"], _fake_claim(workflow), connection, _NoEffects(), sys.maxsize)
        self.cluster, self._settings = settings.cluster, settings
        self.verdict: Future[Verdict] = Future()
        self.reads = 0
        """The number of the function's pending requests to the coordinator."""
        self._freezer = Freezer()
        self._is_rolling_back = False
        self._raised_at = Location()
        self._blocked: Verdict | None = None
        """The verdict to report if the replay cannot continue without a call stopped by `block_call`."""
        self._call_sites: dict[str, Location] = {}
        """The call site of each step whose data changed or whose undo was removed."""

    @property
    def position(self) -> int:
        return self.replay.position if self._is_open else 0

    async def evaluate(self) -> None:
        """Run the replay, which resolves `verdict`."""
        FREEZER.set(self._freezer)
        CURRENT.set(self)
        try:
            await self.open()
        except Gone:
            self.give_up("the coordinator did not send its history from before it had a journal")
        except Exception as error:
            self.give_up(f"its journal cannot be read: {describe_bug(error)}")
        else:
            self.loop.when_idle(self._on_idle)
            await run_workflow(self, self._settings, lambda _: block_forever())

    def give_up(self, cause: str) -> None:
        self._conclude("unchecked", cause, self._locate([tracebacks.caller_stack()]))

    def timed_out(self, seconds: float) -> Verdict:
        """Return the verdict for a stalled replay. Called from another thread."""
        cause = f"its code outside steps made no progress for {seconds:g} s"
        stacks = chain(tracebacks.busy_thread_stacks(self.loop.thread), self._task_stacks())
        return self._blocked or Verdict("unchecked", cause, *self._locate(stacks))

    async def block_call(self, call: str) -> NoReturn:
        """Block forever instead of making a call to another workflow that is not in the journal."""
        cause = f"to replay its journal, a worker would {call}, which the check does not do"
        stacks = chain([tracebacks.caller_stack()], self._task_stacks())
        self._blocked = self._blocked or Verdict("unchecked", cause, *self._locate(stacks))
        await block_forever()

    # --- overrides that suppress side effects ---------------------------------------------------------------

    def attempt(self, attempts: Any, action: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        return block_forever()

    async def perform(self, operation: Operation, inputs: Inputs | None = None) -> Entry:
        outcome = await super().perform(operation, inputs)
        if self._has_changed_data(operation) or self._has_lost_undo(operation):
            self._call_sites[operation.id] = self._locate([tracebacks.caller_stack()])
        return outcome

    async def _begin_rollback(self, function: asyncio.Task[Any], reason: str) -> None:
        self._is_rolling_back = True
        if function.done() and not function.cancelled() and (error := function.exception()):
            self._raised_at = self._locate([error_stack(error)])
        await block_forever()

    async def _rewind(self) -> None:
        await block_forever()

    # --- overrides that turn a halt into a verdict ----------------------------------------------------------

    def halt(self, error: Halted) -> None:
        raised = error.__context__ or error  # the function may have skipped a recorded step by raising
        location = self._locate([tracebacks.caller_stack(), error_stack(raised)])
        self._conclude("would_halt", text_of(error), location)
        super().halt(error)

    def fail(self, error: Halted) -> NoReturn:
        self.halt(error)
        self.loop.park()

    async def _halt(self, error: Exception) -> NoReturn:
        cause = text_of(error) if isinstance(error, Halted) else describe_bug(error)
        self._conclude("would_halt", cause, self._locate([error_stack(error)]))
        await block_forever()

    # --- the verdict ----------------------------------------------------------------------------------------

    def _on_idle(self) -> None:
        """Report a verdict if the function has reached the end of its journal or cannot make progress."""
        replay = self.replay
        if self.activity.computing or self.reads:
            return
        if replay.is_caught_up:
            is_waiting = any(not step.result.done() for step in replay.operations.values())
            if is_waiting or self._blocked or not self.tasks:
                self._conclude(*self._predict_remainder())
        elif self._blocked:
            self._conclude("unchecked", self._blocked.cause, Location(self._blocked.file, self._blocked.line))
        elif (step := replay.blocker) and not find_external_waiters([self]):
            cause = (
                f"nondeterminism: its replay would wait forever for the function to come to step {step.id}"
                + (f", {step.type} {redact(step.name)}" if step.type else "")
            )
            self._conclude("would_halt", cause, self._locate(self._task_stacks()))

    def _predict_remainder(self) -> tuple[Kind, str, Location]:
        """Predict what could happen after the journal's end: a rollback, or the use of changed data."""
        is_undoing = self._is_rolling_back or self.replay.has_rollback
        if is_undoing or self.actions.rewind:
            if problem := self._check_compensations(only_later=not is_undoing):
                return "would_halt", *problem
            if not (self.replay.has_rollback or self.actions.rewind):
                return "at_risk", self._describe_rollback(), self._raised_at
        elif not self.replay.is_irreversible and (problem := self._check_compensations(only_later=False)):
            if self.tasks:  # without tasks, the workflow has already succeeded
                return "would_halt", f"{problem[0]} (only if the workflow is rolled back)", problem[1]
        elif self.tasks and (divergence := self.comparison.divergence):
            changed = [*filter(self._has_changed_data, self.replay.operations.values())]
            renamed = [step for step in changed if divergence.has_renamed_field(step.id)]
            for step in renamed or changed:
                cause = (_RENAMED if renamed else _CHANGED_DATA).format(
                    id=step.id, name=redact(step.entry.name)
                )
                return "would_halt" if renamed else "at_risk", cause, self._call_site(step)
        return "passed", "", Location()

    def _describe_rollback(self) -> str:
        """Describe a rollback that the journal does not have yet, as if a deploy removes a handler."""
        failed = [entry.id for _, entry in self.replay.outcomes.values() if entry.kind != "done"]
        advice = self.rerun_advice(failed[-1]) if failed else ""
        return "it would be rolled back, since its function raises" + (advice and f". {advice}")

    def _check_compensations(self, *, only_later: bool) -> tuple[str, Location] | None:
        """Return the cause and location if a rollback would halt. `only_later` checks a rewind instead."""
        rollback = self._new_rollback()
        step = next(filter(self._has_lost_undo, self.replay.operations.values()), None)
        try:
            for step, data, is_done in rollback.compensations():
                if not only_later or self._is_after_rewind_point(step):
                    rollback.check(step, data, is_done=is_done)
        except Halted as error:
            return text_of(error), self._call_site(step)
        return None

    def _has_changed_data(self, step: Operation) -> bool:
        divergence = self.comparison.divergence
        return divergence is not None and divergence.has_changed(step.id)

    def _has_lost_undo(self, step: Operation) -> bool:
        return bool(self.replay.recorded.get(step.id, step.entry).undo) and not step.entry.undo

    def _conclude(self, kind: Kind, cause: str, location: Location) -> None:
        if not self._freezer.is_frozen:
            self._freezer.freeze()
            self.loop.when_idle(None)
            self.verdict.set_result(Verdict(kind, self._hide_values(cause), *location))

    def _locate(self, stacks: Iterable[Stack]) -> Location:
        return find_user_line(self.function, stacks)

    def _call_site(self, step: Operation | None) -> Location:
        return self._call_sites.get(step.id if step else "") or self._locate([])

    def _task_stacks(self) -> Iterable[Stack]:
        return map(tracebacks.task_stack, [*self.tasks][::-1])


def _fake_claim(workflow: Answer) -> Answer:
    """Simulate the response to a claim. Timers, holds and health are omitted: they don't depend on code."""
    claim = workflow["claim"] + 1
    entries = [*workflow["entries"], Entry("claim", start=claim).to_json()]
    kept = {name: value for name, value in workflow.items() if name not in ("timer_ms", "holds")}
    return kept | {"claim": claim, "entries": entries, "length": len(entries), "attention": "", "expiries": 0}
