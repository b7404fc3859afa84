"""Replays one workflow with the real engine, up to the point at which a worker would act or wait.

No attempt of a step or a compensation begins. What the engine appends is dropped, and since a function gets
only what comes back from the journal, it never gets beyond the journal's end.
"""

from __future__ import annotations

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
from ..workflows.determinism.fingerprints import Inputs
from ..workflows.execution.execution import Execution
from ..workflows.journal.connection import Answer, Connection
from ..workflows.replay.scopes import Operation
from ..workflows.runtime.environment import RealEnvironment
from ..workflows.serialization.refusals import describe_bug, text_of
from ..workflows.signals import Gone, Halted
from ..workflows.worker.suspension import with_external_waits
from ..workflows.worker.worker import Settings, run_workflow
from . import tracebacks
from .tracebacks import Stack
from .verdicts import Kind, Place, Verdict

CURRENT: Final[ContextVar[DryRun | None]] = ContextVar("dry_run", default=None)
"""The replay to which the running code belongs."""

_OTHER_DATA: Final = (
    "step {id}, {name}, now gets other data than the journal has. The workflow halts if the new value reaches"
    " a later step, a child or the result"
)


class Freezer:
    """Stops the tasks, timers and callbacks that descend from the context in which it was set."""

    def __init__(self) -> None:
        self.is_frozen = False

    def freeze(self) -> None:
        self.is_frozen = True
        gc.freeze()  # the collector would close a coroutine that nothing can wake


FREEZER: Final[ContextVar[Freezer | None]] = ContextVar("freezer", default=None)
_WITHHELD: Final[list[object]] = []
"""The callbacks of frozen code. One may be the last reference to a task."""


def _unless_frozen(callback: Callable[..., object], *args: object) -> None:
    freezer = FREEZER.get()
    if freezer is not None and freezer.is_frozen:
        _WITHHELD.append((callback, args))
    else:
        callback(*args)


async def forever() -> NoReturn:
    await asyncio.Event().wait()
    raise AssertionError


class _Selector(selectors.DefaultSelector):
    """Tells when its loop has nothing to do but wait."""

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
        """From now on, call `callback` whenever no task is ready. It must not make one ready."""
        self._idle_selector.on_idle = callback

    def park(self) -> NoReturn:
        """Never return, so that even running code can be frozen. A new thread takes the loop over."""
        if task := asyncio.current_task():
            asyncio._leave_task(self, task)
        self._thread_id = None  # or the loop would count as running
        self._start_thread()
        Event().wait()
        raise AssertionError

    def _start_thread(self) -> None:
        self.thread = Thread(target=self._run, daemon=True, name="replays")
        self.thread.start()

    def _run(self) -> None:
        try:
            self.run_forever()
        except BaseException:  # as after `sys.exit` in a workflow, which would end a worker too
            traceback.print_exc()
        finally:
            os._exit(1)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        return super().call_soon(_unless_frozen, callback, *args, context=context)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        return super().call_soon_threadsafe(_unless_frozen, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when, _unless_frozen, callback, *args, context=context)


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
    """An `Environment` that calls neither a function nor a service."""

    listen = RealEnvironment.listen

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def call(self, *_: object) -> NoReturn:
        await forever()

    async def post(self, *_: object) -> NoReturn:
        await forever()

    def stop_steps(self) -> None: ...

    async def close(self) -> None: ...


class DryRun(Execution):
    """An execution that ends with a verdict, and is frozen from then on."""

    loop: FreezingLoop

    def __init__(self, workflow: Answer, connection: DryConnection, settings: Settings) -> None:
        """Prepare to replay `workflow`, which comes from the coordinator with its whole journal."""
        super().__init__(workflow["gid"], _as_claimed(workflow), connection, _NoEffects(), sys.maxsize)
        self.cluster, self._settings = settings.cluster, settings
        self.verdict: Future[Verdict] = Future()
        self.reads = 0
        """How many requests of the function wait for the coordinator."""
        self._freezer = Freezer()
        self._rolls_back = False
        self._unsent: Verdict | None = None
        """The verdict if the replay cannot go on without a call that the check does not make."""
        self._changed: dict[str, Place] = {}
        """Where the function has asked for each step that has other data, or has lost its undo."""

    @property
    def position(self) -> int:
        """How far the replay has come."""
        return self.replay.position if self._is_open else 0

    async def judge(self) -> None:
        """Replay the workflow, and set `verdict`."""
        FREEZER.set(self._freezer)
        CURRENT.set(self)
        try:
            await self.open()
        except Gone:
            self.give_up("the coordinator has not sent what it stored before it had a journal")
        except Exception as error:
            self.give_up(f"its journal cannot be read: {describe_bug(error)}")
        else:
            self.loop.when_idle(self._on_idle)
            await run_workflow(self, self._settings, lambda _: forever())

    def give_up(self, cause: str) -> None:
        """End without a judgement."""
        self._conclude("unchecked", cause, self._place([tracebacks.of_caller()]))

    def timed_out(self, seconds: float) -> Verdict:
        """Return the verdict on a replay that has made no progress. This is for another thread."""
        cause = f"its code outside steps has computed or waited for {seconds:g} s"
        stacks = chain(tracebacks.of_busy_threads(self.loop.thread), self._stacks_of_tasks())
        return self._unsent or Verdict("unchecked", cause, *self._place(stacks))

    async def withhold(self, call: str) -> NoReturn:
        """Wait in place of a call of another workflow that is not in the journal."""
        cause = f"to replay its journal, a worker would {call}, which the check does not do"
        stacks = chain([tracebacks.of_caller()], self._stacks_of_tasks())
        self._unsent = self._unsent or Verdict("unchecked", cause, *self._place(stacks))
        await forever()

    # --- where a worker would act ---------------------------------------------------------------------------

    def attempt(self, attempts: Any, action: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        return forever()

    async def perform(self, operation: Operation, inputs: Inputs | None = None) -> Entry:
        outcome = await super().perform(operation, inputs)
        if self._has_other_data(operation) or self._has_lost_undo(operation):
            self._changed[operation.id] = self._place([tracebacks.of_caller()])
        return outcome

    async def _end_steps(self, function: asyncio.Task[Any], reason: str) -> None:
        self._rolls_back = True
        await forever()

    async def _rewind(self) -> None:
        await forever()

    # --- where a worker would halt --------------------------------------------------------------------------

    def halt(self, error: Halted) -> None:
        raised = error.__context__ or error  # the function may have left a recorded step out by raising
        place = self._place([tracebacks.of_caller(), tracebacks.of_error(raised)])
        self._conclude("would_halt", text_of(error), place)
        super().halt(error)

    def fail(self, error: Halted) -> NoReturn:
        self.halt(error)
        self.loop.park()

    async def _halt(self, error: Exception) -> NoReturn:
        cause = text_of(error) if isinstance(error, Halted) else describe_bug(error)
        self._conclude("would_halt", cause, self._place([tracebacks.of_error(error)]))
        await forever()

    # --- the verdict ----------------------------------------------------------------------------------------

    def _on_idle(self) -> None:
        """Conclude if the function has gone as far as its journal takes it."""
        replay = self.replay
        if self.activity.computing or self.reads:
            return
        if replay.is_caught_up:
            is_waiting = any(not each.result.done() for each in replay.operations.values())
            if is_waiting or self._unsent or not self.tasks:
                self._conclude(*self._judge_the_rest())
        elif self._unsent:
            self._conclude("unchecked", self._unsent.cause, Place(self._unsent.file, self._unsent.line))
        elif (step := replay.blocker) and not with_external_waits([self]):
            cause = (
                f"nondeterminism: its replay would wait forever for the function to come to step {step.id}"
                + (f", {step.type} {redact(step.name)}" if step.type else "")
            )
            self._conclude("would_halt", cause, self._place(self._stacks_of_tasks()))

    def _judge_the_rest(self) -> tuple[Kind, str, Place]:
        """Judge what lies behind the journal's end: a rollback, and the use of data that has changed."""
        is_undoing = self._rolls_back or self.replay.has_rollback
        if is_undoing or self.actions.rewind:
            if problem := self._check_compensations(only_later=not is_undoing):
                return "would_halt", *problem
        elif not self.replay.is_irreversible and (problem := self._check_compensations(only_later=False)):
            if self.tasks:  # otherwise it has succeeded
                return "at_risk", f"{problem[0]} (only if the workflow is rolled back)", problem[1]
        elif self.tasks and (
            step := next(filter(self._has_other_data, self.replay.operations.values()), None)
        ):
            cause = _OTHER_DATA.format(id=step.id, name=redact(step.entry.name))
            return "at_risk", cause, self._place_of(step)
        return "passed", "", Place()

    def _check_compensations(self, *, only_later: bool) -> tuple[str, Place] | None:
        """Return why and where a rollback would halt, or with `only_later` a rewind."""
        rollback = self._rollback()
        step = next(filter(self._has_lost_undo, self.replay.operations.values()), None)
        try:
            for step, data, is_done in rollback.compensations():
                if not only_later or self._is_later(step):
                    rollback.check(step, data, is_done=is_done)
        except Halted as error:
            return text_of(error), self._place_of(step)
        return None

    def _has_other_data(self, step: Operation) -> bool:
        divergence = self.comparison.divergence
        return divergence is not None and divergence.has_changed(step.id)

    def _has_lost_undo(self, step: Operation) -> bool:
        return bool(self.replay.recorded.get(step.id, step.entry).undo) and not step.entry.undo

    def _conclude(self, kind: Kind, cause: str, place: Place) -> None:
        if not self._freezer.is_frozen:
            self._freezer.freeze()
            self.loop.when_idle(None)
            self.verdict.set_result(Verdict(kind, self._for_operators(cause), *place))

    def _place(self, stacks: Iterable[Stack]) -> Place:
        return tracebacks.place_in(self.function, stacks)

    def _place_of(self, step: Operation | None) -> Place:
        return self._changed.get(step.id if step else "") or self._place([])

    def _stacks_of_tasks(self) -> Iterable[Stack]:
        return map(tracebacks.of_task, [*self.tasks][::-1])


def _as_claimed(workflow: Answer) -> Answer:
    """Return the answer to a claim, without what does not depend on the code: timers, holds and health."""
    claim = workflow["claim"] + 1
    entries = [*workflow["entries"], Entry("claim", start=claim).to_json()]
    kept = {name: value for name, value in workflow.items() if name not in ("timer_ms", "holds")}
    return kept | {"claim": claim, "entries": entries, "length": len(entries), "attention": "", "expiries": 0}
