"""Executes one workflow under one claim, until it ends or this worker cannot go on.

the function                       then
---------------------------------  -------------------------------------------------------------------
returns                            the workflow has succeeded, unless a cancel came first
raises Refused or StepFailed,      running steps end, children are cancelled, steps are compensated in
or is cancelled                    reverse order, and it has failed
continues as new                   running steps end, and any worker begins it again, with a new journal
is rewound by an operator          running steps end, later ones are compensated, and it is replayed
only waits, for long               it is suspended (`suspension.py`), and replayed when the wait is over
raises anything else, or diverges  it halts, and waits for a worker with other code or for an operator
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from typing import Any, Final, NoReturn, TypeAlias, TypeVar
from weakref import proxy

from ..._protocol import payload_digests
from ..._protocol.entries import FINGERPRINT_NEEDED, Entry
from ..._protocol.holds import ACCEPT, UNCHECKED
from ..._protocol.limits import AWAITED_MAX
from ..._protocol.redaction import redact
from ..._protocol.state import BARRIERS
from ...errors import NeedsAttention
from ...values import InvalidValue, NotStorable, from_json_strict, to_stored
from ..determinism.ambiguous_steps import AmbiguousSteps
from ..determinism.child_ids import ChildIds
from ..determinism.divergence import Divergence
from ..determinism.fingerprints import Inputs, JournalValues
from ..determinism.mutations import Activity
from ..determinism.unusable_results import Withheld
from ..introspection.tasks import start_task
from ..journal.connection import Answer, Connection, Home
from ..journal.journal import Ended, Journal
from ..migrations.legacy import Legacy
from ..migrations.legacy_replay import LegacyReplay
from ..migrations.old_steps import OldWorkers
from ..options import Definition
from ..replay.identity import is_call_of_workflow, workflow_method
from ..replay.replay import Replay
from ..replay.scopes import Lock, Operation, Work
from ..runtime.environment import World
from ..serialization.refusals import describe_bug, reason_to_roll_back, text_of
from ..signals import Cancelled, Continued, Gone, Halted, Held, ResultLost
from .attempts import Attempts, uncancelled
from .children import Children
from .failures import failure_entry
from .health import Health
from .operator_actions import Actions
from .redeliveries import Redelivery
from .restores import check_barriers, check_rollback

Result = TypeVar("Result")
CancelChild: TypeAlias = Callable[[str], Coroutine[Any, Any, Ended]]

DATA_BYTES_MAX: Final = 400_000
"""The limit of one result. The coordinator accepts requests of 1 MiB, and escaping may double it."""
ALL_DATA_BYTES_MAX: Final = 6 << 20
STEPS_MAX: Final = 10_000
STALL_S: Final = 10.0
"""A replay that waits this long for its function needs attention. It goes on waiting."""
UNWIND_S: Final = 5.0
"""How long a cancelled function has to end, before its steps are compensated all the same."""

_CLEARING_KINDS: Final = frozenset(("cancel", "retry", "complete", "rewind"))
"""With these entries, the coordinator clears the reason for attention."""
_OVERDUE: Final = (
    "it waits for the step {name}, which has timed out but is still running. A thread cannot be"
    " stopped: end what it waits for, or restart the worker"
)

_IRREVERSIBLE: Final = (
    "it has failed after its point of no return, and cannot be rolled back. Let the function handle this, run"
    " it again from a later step, or stop it. The reason: {reason}"
)
_DROPPED: Final = "workflow %s had returned when a task asked for its %s %s, which never ran. Await all tasks"

logger = logging.getLogger("quorumlog.workflows")


class _Rewind(BaseException):
    """Interrupts an execution, wherever it waits for its function or for its end."""


class Execution:
    """Connects a workflow's function, its `Replay` and its `Journal`.

    Once it is over, it is in no reference cycle. An idle worker never runs the garbage collector, and so
    would keep the memory of the workflows that it has suspended.
    """

    replay: Replay
    legacy: Legacy

    def __init__(
        self, gid: str, claimed: Answer, connection: Connection, world: World, attempts_max: int
    ) -> None:
        """After `attempts_max` failures of a step, the workflow needs attention. Retries continue."""
        self.gid = gid
        self.claimed = claimed
        self.payload_digest: str = claimed.get(payload_digests.FIELD, "")
        """Identifies the request that started it, for barriers. "" if it was stored without one."""
        self.world = world
        self.loop = asyncio.get_running_loop()
        self.began_s = self.loop.time()
        self.attempts_max = attempts_max
        self.journal = Journal(connection, gid, claimed, proxy(self))
        self.health = Health(self.journal, claimed["attention"], claimed["expiries"])
        self.actions = Actions()
        self.redelivery = Redelivery(gid, claimed)
        self.holds: set[str] = {*claimed.get("holds", ())}
        """What it must wait for after a restore from a backup."""
        self.home: Home = None
        """Identifies the cluster. Only a workflow with the same one can be its child."""
        self.function: Callable[..., Any] | None = None
        """The workflow's function."""
        self.arguments: Sequence[object] = ()
        """Those with which the function was called."""
        self.withheld = Withheld(gid)
        self.running: dict[str, Attempts] = {}
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks of the function and of its branches."""
        self.activity = Activity(self.tasks)
        self.awaited_children = 0
        """How many workflows its function is waiting for outside steps."""
        self.children = Children(proxy(self))
        self.overdue: dict[asyncio.Task[Any], str] = {}
        """The attempts that have timed out but not ended, each with the name of its step."""
        self.lock: Lock | None = None
        self.hides_values = False
        """Whether to keep the messages of exceptions out of the reason why it needs attention."""
        self.may_suspend = True
        """False once the function has done something that a replay could not repeat."""
        self.definition: Definition | None = None
        self.replay_doubt = ""
        """Why a replay may not behave like this execution, although nothing rules it out; "" if it will."""
        self.is_suspending = False
        """Whether it has asked to be suspended, and that has not been declined."""
        self.on_progress: Callable[[Execution], None] = lambda _: None
        self.is_leaving = False
        self.has_ended = False
        """Whether the function has ended, or gets no further step because of a cancel or a rewind."""
        self.is_draining = False
        """Whether it waits for its steps before it ends. They then wait for no other workflow."""
        self._is_open = self._has_begun = False
        self._must_rewind = False
        self._halted: Exception | None = None
        self.divergence: Divergence | None = None
        self.child_ids: ChildIds | None = None
        """Both only if there is a journal to replay."""
        self.journal_values = JournalValues(gid, claimed.get("arguments", "[[], {}]"))
        self._ambiguous_steps: AmbiguousSteps | None = AmbiguousSteps()
        """None once an operator has accepted a difference."""
        self._old_workers = OldWorkers()
        self._undone: set[str] = set()
        self._bytes = 0
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._stall_check: asyncio.TimerHandle | None = None

    @property
    def is_over(self) -> bool:
        """Whether the function gets no further result."""
        return self.journal.is_closed or self._halted is not None

    @property
    def is_busy(self) -> bool:
        """Whether a step or a write is in flight, which a graceful shutdown waits for."""
        is_writing = not (self.journal.is_idle or self.journal.is_closed)
        return is_writing or bool(self.overdue) or any(each.is_working for each in self.running.values())

    @property
    def steps(self) -> list[asyncio.Task[Any]]:
        """The tasks that execute its steps, also those that have timed out."""
        return [*(each.task for each in self.running.values()), *self.overdue]

    @property
    def is_waiting(self) -> bool:
        """Whether its function has begun, and only waits: for a timer, a message, a child or a backoff."""
        return self._has_begun and self._only_waits()

    @property
    def is_between_steps(self) -> bool:
        """Whether a function that does not wait for the engine computes, or awaits something else."""
        return self._has_begun and not self.running and self.journal.is_idle

    @property
    def can_suspend(self) -> bool:
        """Whether a replay would bring a waiting workflow to where it is, as far as the engine can tell."""
        if not self.may_suspend or self.is_leaving or self.replay.is_paused or self.replay.rollback:
            return False
        awaited = self.children.awaited
        if self.overdue or self.health.is_flagged or "" in awaited or len(awaited) > AWAITED_MAX:
            return False
        return self.journal.is_idle and all(
            each.only_waits or each.only_awaits_child for each in self.running.values()
        )

    # --- the life of an execution ---------------------------------------------------------------------------

    async def open(self) -> None:
        """Read the journal. Raises Gone."""
        legacy, recorded = await self.journal.open()
        self.redelivery.receive(recorded)
        recorded = recorded and self.withheld.open(self.actions.open(recorded))
        if recorded:
            self.children.receive(recorded)
            self.divergence = Divergence(recorded)
            if any((entry.kind, entry.type) == ("retry", ACCEPT) for entry in recorded):
                self._ambiguous_steps = None
            self.child_ids = ChildIds(recorded, self.gid)
        for entry in (*legacy.entries, *recorded):
            if entry.kind == "done":
                self._bytes += len(entry.data)
            elif entry.kind == "undone":
                self._undone.add(entry.id)
        if legacy.entries or legacy.has_run:
            self.replay = LegacyReplay(legacy, recorded, proxy(self))
        else:
            self.replay = Replay(recorded, proxy(self))
        self.legacy, self._is_open = legacy, True
        self.replay.is_paused = self.is_leaving or BARRIERS in self.holds
        self.progressed()

    async def run(
        self, function: Callable[[], Awaitable[Any]], returns: Any, cancel_child: CancelChild
    ) -> Ended:
        """Run a function whose result is annotated as `returns`, and store how it ended.

        Raises Gone, or whatever has halted the workflow.
        """
        try:
            try:
                return await self._run(function, returns, cancel_child)
            except Exception as error:
                await self._halt(error)
        except Gone:
            if self.journal.ended is not None:  # an operator has stopped it
                return self.journal.ended
            raise
        finally:
            self._stop_function()
            self.journal.close()

    async def _run(
        self, function: Callable[[], Awaitable[Any]], returns: Any, cancel_child: CancelChild
    ) -> Ended:
        replay = self.replay
        await self.until(lambda: True)
        task, self._has_begun = self.spawn(uncancelled(function)), True
        replay.schedule()
        if replay.is_replaying:
            self._check_for_stall(-1)
        if self.actions.rewind is not None and not replay.has_rollback:
            self._begin_rewind()
        try:
            await self._end(task, returns, cancel_child)
        except _Rewind:
            await self._rewind()
            await self._end(task, returns, cancel_child)

    async def _check_barriers(self) -> None:
        """Replay a restored journal, and start no step until its barriers agree with it. Raises Held."""
        await self.until(lambda: self.replay.is_caught_up)
        check = start_task(check_barriers(self, self._undone))
        check.add_done_callback(lambda _: self.progressed())
        try:
            await self.until(lambda: check.done() or BARRIERS not in self.holds)
        finally:
            check.cancel()
        if BARRIERS in self.holds:
            check.result()
            self.holds.remove(BARRIERS)
            self.journal.report_checked()
        self.health.flag(UNCHECKED, "")
        self.replay.is_paused = self.is_leaving or self.has_ended
        self.replay.schedule()

    async def _end(self, task: asyncio.Task[Any], returns: Any, cancel_child: CancelChild) -> NoReturn:
        """Wait for the function or for a cancel, and end the workflow. Raises Gone once that is stored."""
        replay = self.replay
        if BARRIERS in self.holds:
            await self._check_barriers()
        await self.until(lambda: task.done() or replay.rollback is not None)
        await self._begin_unawaited_steps(task)
        self.has_ended = replay.is_paused = True
        await self.until(lambda: replay.is_caught_up)
        if replay.rollback is not None:
            reason = replay.rollback.data
        elif error := (RuntimeError("its task was cancelled") if task.cancelled() else task.exception()):
            request = _request_to_continue(error)
            reason_or_none = await self._continue(request) if request else reason_to_roll_back(error)
            if reason_or_none is None:
                raise error if isinstance(error, Exception) else RuntimeError(f"it has raised {error!r}")
            reason = reason_or_none
            if replay.is_irreversible and replay.rollback is None:
                raise Halted(_IRREVERSIBLE.format(reason=reason))
        else:
            result = self.encode(task.result(), "the result of the workflow", returns)
            self.check_output(result, "its result")
            await self._end_steps_under_lock()
            self.journal.set_status("succeed", result)
            await self.until(lambda: replay.rollback is not None)  # raises Gone once it has ended
            reason = ""
        check_rollback(self, replay.rollback.data if replay.rollback else reason)
        await self._end_steps(task, reason)
        await self._undo_all(cancel_child)
        self.journal.set_status("failed", reason)
        await self.until(lambda: False)
        raise AssertionError

    async def _begin_unawaited_steps(self, function: asyncio.Task[Any]) -> None:
        """Begin the steps that its tasks have asked for, if the function has returned or continues as new.

        Such a step may be the loser of a race, which can take any time, so nothing waits for its outcome.
        """
        replay = self.replay
        if not function.done() or function.cancelled():
            return
        if (error := function.exception()) and not _request_to_continue(error):
            return
        steps = [each for each in replay.root.unfinished() if each.work and not each.work.only_waits]
        if steps:
            await self.until(lambda: all(each.is_running for each in steps if each.id in each.scope.waiting))
            replay.is_paused = True
            await self.until(lambda: self.journal.is_idle)  # an attempt may have to be recorded first

    async def _continue(self, request: Continued) -> str:
        """Begin a new journal. Raises Gone once that is stored, and returns "" if a cancel came first."""
        if self.redelivery.earlier_digest:  # the new journal would not say so
            raise self.redelivery.held("it cannot continue as new")
        self.check_output(request.arguments, "continue_as_new")
        replay = self.replay
        self._drain()  # the losers of a race
        await self._end_steps_under_lock()
        await self.until(
            lambda: (
                replay.rollback is not None
                or (not self.running and self.journal.is_written and replay.is_caught_up)
            )
        )
        if replay.rollback is None:
            for entry in self.children.to_hand_on():
                self.journal.append(entry)
            self.journal.continue_as_new(request.arguments, replay.inbox)
            await self.until(lambda: replay.rollback is not None)
        return ""

    async def _end_steps_under_lock(self) -> None:
        """Keep a lock until no step runs: neither the loser of a race, nor one that has timed out."""
        if self.lock is not None:
            self._drain()
            await self.until(lambda: not self.running or self.replay.rollback is not None)
            await self._wait_for_overdue()

    def _drain(self) -> None:
        """Let running steps end, but not wait for other workflows, which may take any time."""
        self.is_draining = True
        for attempts in self.running.values():
            attempts.stop(interrupt=attempts.awaited_children > 0)

    def suspend(self) -> None:
        """Ask to give up a workflow that only waits. No step starts until the coordinator has answered."""
        self.is_suspending = self.replay.is_paused = True
        self.journal.suspend([*self.children.awaited])

    async def _halt(self, error: Exception) -> NoReturn:
        """Give the workflow up, after its running steps have ended. Raises what its callers get."""
        self._halted = error
        is_bug = not isinstance(error, Halted)
        text = describe_bug(error) if is_bug else text_of(error)
        logger.error(
            "workflow %s stops, and needs attention: %s", self.gid, text, exc_info=error if is_bug else None
        )
        self._stop_function()
        for attempts in self.running.values():
            attempts.stop(interrupt=attempts.awaited_children > 0 or not attempts.operation.undo_needs_result)
        if is_bug:
            now = self.world.unix_ms()
            self.journal.append(failure_entry(error)._replace(began=now, ended=now))
        self.journal.flag(self._for_operators(text))
        with suppress(Gone):
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_S):  # a later rollback needs their results
                    await self.until(lambda: not self.running, unless_halted=False)
            self._stop_steps(interrupt=True)
            await self.until(lambda: not (self.running or self.overdue), unless_halted=False)
            self.journal.flag(self._for_operators(text))
            self.journal.release("everywhere" if isinstance(error, ResultLost | Held) else "here")
            await self.until(lambda: False, unless_halted=False)
        if is_bug:
            raise error
        raise NeedsAttention(self.gid, text) from error.__cause__

    def _for_operators(self, text: str) -> str:
        """Cut an error's text if values are hidden. It quotes them only after its first colon."""
        summary = text.partition(":")[0]
        return summary if self.hides_values and summary != "nondeterminism" else text

    def leave(self) -> None:
        """Start no further step, because the worker is shutting down."""
        self.is_leaving = True
        self._pause()

    def _pause(self) -> None:
        """Start no further step or attempt."""
        if self._is_open:
            self.replay.is_paused = True
            for each in self.replay.operations.values():
                if not (each.may_have_run or each.result.done() or each.id in self.replay.recorded):
                    self.withdraw_attempt(each, 1)
        self._stop_steps(interrupt=False)

    def abandon(self) -> None:
        """Stop at once, because the claim is over. Steps that outlive a successful workflow may finish."""
        ended = self.journal.ended
        if ended is not None and ended.succeeded and self._is_open and not self.journal.is_closed:
            for operation in self.replay.root.unfinished():
                self._warn_if_dropped(operation)
        self.journal.close()
        self._stop_steps(interrupt=ended is None or not ended.succeeded)
        self._stop_function()
        if self._is_open:
            self.replay.discard()
            self._ambiguous_steps = None
            if self.divergence:
                self.divergence.discard()
        self.progressed()

    def _warn_if_dropped(self, operation: Operation) -> None:
        """Log a step that a task has asked for too late. The loser of a race does so too."""
        if operation.work and not (operation.is_running or operation.work.only_waits):
            step = operation.entry
            logger.warning(_DROPPED, self.gid, step.type, redact(step.name))

    def halt(self, error: Halted) -> None:
        self._halted = self._halted or error
        if self._is_open:
            self.replay.is_paused = True
        self.progressed()

    def _stop_function(self) -> None:
        self.activity.pause_watches()
        if self._stall_check is not None:
            self._stall_check.cancel()
        if self._is_open:
            self.replay.is_paused = True
            for operation in self.replay.root.close():
                operation.result.cancel()
        for task in self.tasks:
            task.cancel()

    def _stop_steps(self, *, interrupt: bool) -> None:
        for attempts in self.running.values():
            attempts.stop(interrupt=interrupt)

    # --- the rollback ---------------------------------------------------------------------------------------

    async def _end_steps(self, function: asyncio.Task[Any], reason: str) -> None:
        """Store the decision to roll back, and wait until no step runs and the function has ended."""
        replay = self.replay
        if replay.rollback is None:
            is_busy = self.running or self.overdue or self.children.ids or not self.journal.is_idle
            if not (is_busy or self._compensations()):
                return
            replay.record_closures()
            self.journal.append(Entry("rollback", data=reason))
            self.journal.set_status("aborting", reason)
            await self.until(lambda: replay.rollback is not None)
        assert replay.rollback is not None
        for attempts in self.running.values():
            attempts.stop(interrupt=replay.rollback.kind == "cancel" or attempts.awaited_children > 0)
        await self.until(lambda: not self.running and self.journal.is_idle and replay.is_caught_up)
        with suppress(TimeoutError):
            async with asyncio.timeout(UNWIND_S):
                await self.until(lambda: not self.tasks)
        self._stop_function()
        await self._wait_for_overdue()

    async def _undo_all(self, cancel_child: CancelChild) -> None:
        """Roll the children back, compensate the steps, and report what the journal does not show of that."""
        children = [*self.children.ids]
        ended = await self._unless_over(asyncio.gather(*map(cancel_child, children)))
        ends = dict(zip(children, ended, strict=True))
        succeeded = {gid for gid, end in ends.items() if end.succeeded}
        without_result = {gid for gid, end in ends.items() if end.is_rolled_back or end.is_missing}
        for operation, data, is_done in self._compensations():
            if not is_done and self._only_awaited(operation, without_result):
                continue  # the child has never begun, or its own compensations have run
            late = None if is_done else await self._late_result(operation, succeeded)
            await self._compensate(operation, late or data, is_done=is_done or late is not None)
        if any(end.is_stopped for end in (*ended, *self.children.cancelled)):
            self.journal.mark_stopped()
        has_left_work = self._may_have_run_unrecorded() or self.children.may_be_committed(ends, self._undone)
        self.journal.report_effects(may_be_committed=has_left_work or bool(self.withheld.changed))

    def _may_have_run_unrecorded(self) -> bool:
        """Return whether any worker may have begun a step that has no entry: only its end is recorded."""
        is_resumed = self.claimed["claim"] > 1
        return any(
            step.entry.type == "step" and not step.entry.undo and (step.may_have_run or is_resumed)
            for step in self.replay.operations.values()
            if not (step.is_begun or step.id in self.replay.outcomes)
        )

    async def _wait_for_overdue(self) -> None:
        """Wait for the threads of attempts that have timed out. They could overtake their compensation."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_S):
                await self.until(lambda: not self.overdue)
        if self.overdue:
            self.health.flag("overdue", _OVERDUE.format(name=next(iter(self.overdue.values()))))
            await self.until(lambda: not self.overdue)
            self.health.flag("overdue", "")

    def _compensations(self) -> list[tuple[Operation, str, bool]]:
        """Return the steps to compensate, in order, each with its result and whether it has succeeded.

        A step that has begun and has no outcome may have had its effect at any time, so it comes first.
        """
        found = []
        for number, operation in enumerate(self.replay.operations.values()):
            position, outcome = self.replay.outcomes.get(operation.id, (inf, None))
            is_unsure = outcome is None or outcome.kind == "failed"
            if is_unsure and operation.entry.undo and (result := self._given_result(operation, "action")):
                outcome = Entry("done", data=result)
            is_done = outcome is not None and outcome.kind == "done"
            if operation.id in self._undone or not (
                is_done or (outcome.unsure if outcome else operation.may_have_run)
            ):
                continue
            recorded = self.replay.recorded.get(operation.id, operation.entry)
            if operation.entry.undo:
                found.append(
                    ((position, number), operation, outcome.data if outcome and is_done else "null", is_done)
                )
            elif recorded.undo:
                raise Halted(
                    f"nondeterminism: step {operation.id} had the compensation {recorded.undo}, and now it"
                    " has none. A worker with the old code can roll it back"
                )
        return [each[1:] for each in sorted(found, key=lambda each: each[0], reverse=True)]

    def _only_awaited(self, step: Operation, children: set[str]) -> bool:
        """Return whether a step did nothing but wait for one of these children, as `child.run` does.

        That includes a `child.run` that has not got as far as naming its child.
        """
        own, function = self.children.of_step(step.id), step.function
        method = workflow_method(function) if function else ""
        if method == "run" and not self.children.has_run_any(step.entry):
            return True
        return bool(own) and own <= children and method in ("run", "result")

    async def _late_result(self, operation: Operation, succeeded: set[str]) -> str | None:
        """If all children of an unfinished step have succeeded: run it again, for its compensation's sake.

        Without the result, the compensation would take the children for rolled back.
        """
        assert operation.work is not None
        children = self.children.of_step(operation.id)
        may_repeat = operation.work.retry.attempts is None or is_call_of_workflow(operation.entry)
        if not (operation.undo_needs_result and may_repeat and children and children <= succeeded):
            return None
        await self.until(lambda: not self.is_leaving)
        self._track(attempts := Attempts(self, operation, is_late=True))
        await self.until(lambda: operation.id not in self.running)
        await self._wait_for_overdue()
        return attempts.outcome.data if attempts.outcome and attempts.outcome.kind == "done" else None

    async def _compensate(self, operation: Operation, data: str, *, is_done: bool) -> None:
        operations = self.replay.operations.values()
        moved = (each for each in operations if each.twin and each.twin.id == operation.id)
        asked = next(moved, operation) if operation.twin else operation
        work = asked.work
        assert work is not None
        undo = work.undo
        assert undo is not None

        def compensate() -> Awaitable[Any]:
            if self.divergence:
                self.divergence.check_compensation(operation.entry)
            self.withheld.check_undo(operation, data, is_done=is_done)
            return undo(data, is_done)

        await self.until(lambda: not self.is_leaving)
        self._track(Attempts(self, operation, Work(compensate)))
        await self.until(lambda: operation.id in self._undone and self.journal.is_idle)

    # --- what operators ask for -----------------------------------------------------------------------------

    def _begin_rewind(self) -> None:
        self._must_rewind = self.has_ended = True
        self._pause()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _rewind(self) -> None:
        """Compensate the later steps. Raises Gone once that is stored, and returns if a cancel came first."""
        replay, self._must_rewind = self.replay, False
        for attempts in self.running.values():  # an earlier step may have no further attempt
            attempts.stop(interrupt=self._is_later(attempts.operation))
        await self.until(
            lambda: replay.rollback is not None or not any(each.is_working for each in self.running.values())
        )
        self._stop_steps(interrupt=True)
        await self.until(lambda: not self.running and self.journal.is_idle and replay.is_caught_up)
        self._stop_function()
        for operation in replay.operations.values():  # or the function's end would stop their compensations
            replay.give_up(operation)
        await self._wait_for_overdue()
        for operation, data, is_done in self._compensations():
            if replay.rollback is None and self._is_later(operation):
                await self._compensate(operation, data, is_done=is_done)
        self.journal.end_rewind()
        await self.until(lambda: replay.rollback is not None)

    def _is_later(self, operation: Operation) -> bool:
        assert self.actions.rewind is not None
        return self.replay.recorded.get(operation.id, operation.entry).seen >= self.actions.rewind.seen

    def _complete(self, attempts: Attempts) -> None:
        """Stop the attempts of a step if an operator has completed it."""
        if result := self._given_result(attempts.operation, "compensate" if attempts.is_undo else "action"):
            attempts.complete(result)

    def _given_result(self, operation: Operation, op: str) -> str:
        """Return the result with which an operator has completed a step, as JSON; "" if none has.

        One that the function could not use needs attention instead. As an outcome, it would be final.
        """
        request = self.actions.completions.get((operation.id, op))
        if request is None or operation.work is None:
            return ""
        is_known = operation.is_begun or operation.id in self.replay.recorded
        if not is_known and request.name != redact(operation.entry.name):  # new code has another step here
            return ""
        if op == "compensate":
            return "null"
        try:
            value = from_json_strict(request.data, operation.work.returns)
            return self.encode(value, "it", operation.work.returns)
        except (InvalidValue, Halted) as error:
            call = f"{operation.id}/action, {redact(operation.entry.name)}"
            why = self._for_operators(str(error))
            self.health.flag(operation.id, f"{call}: the result that an operator gave was not used: {why}")
            return ""

    # --- what the function asks for -------------------------------------------------------------------------

    def spawn(self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run the function, or a branch of it, in a task."""
        task = start_task(coroutine)
        self.tasks[task] = None
        task.add_done_callback(self._forget_task)
        return task

    def _forget_task(self, task: asyncio.Task[Any]) -> None:
        del self.tasks[task]
        with suppress(asyncio.CancelledError):  # the task drops that now, and with it the function's frames
            task.exception()  # nobody may be left to retrieve it
        self.progressed()

    async def perform(self, operation: Operation, inputs: Inputs | None = None) -> Entry:
        """Return the entry that ends an operation, once the journal has it. Raises Cancelled and Gone."""
        replay = self.replay
        if not self.is_over:
            try:
                if len(replay.operations) - replay.calls >= STEPS_MAX and not replay.has_rollback:
                    raise Halted(
                        f"it has {STEPS_MAX} steps, which is the limit. Split it into several workflows"
                    )
                replay.ask(operation)
                if inputs is not None:
                    self._compare(operation, inputs)
                    inputs = None
            except Halted as error:
                self.halt(error)
        elif self.journal.ended is not None and self.journal.ended.succeeded:
            self._warn_if_dropped(operation)
        if not self.is_over:
            self.activity.note_task()
            try:
                entry = await operation.result
                self.activity.pause_watches(operation.result)
                if entry and not self._is_withheld(entry):
                    self.journal_values.add(entry.data if entry.kind == "done" else "")
                    return entry
            except asyncio.CancelledError:
                if not self.is_over:
                    self.may_suspend = False  # a replay would have to wait for the same timeout again
                    self.replay.abandon(operation)
                raise
        await asyncio.sleep(0)  # a function that catches everything in a loop must not block the event loop
        raise Gone if self.is_over else Cancelled

    def _is_withheld(self, outcome: Entry) -> bool:
        """Halt instead of going on without a step's change. A rollback or a rewind starts no new step."""
        if outcome.id not in self.withheld.changed or self.replay.has_rollback or self.actions.rewind:
            return False
        self.halt(self.withheld.halt_for(outcome))
        return True

    def _compare(self, step: Operation, inputs: Inputs) -> None:
        """Put the fingerprint of a step into its entry, and compare it with the others. Raises Halted."""
        replay, entry, digest = self.replay, step.entry, inputs.digest
        if digest.arguments:
            entry = entry._replace(arguments=digest.text(), fields=digest.fields)
        if inputs.parts.fields:
            fingerprint, values = inputs.fingerprint.encode(), [each.text for each in inputs.parts.values]
            is_concurrent = step.id in replay.task_ids or not step.id.isdecimal()
            if is_concurrent and self._old_workers.would_confuse(entry, digest, fingerprint, values):
                fingerprint, step.is_recorded_at_once = inputs.fingerprint.encode(FINGERPRINT_NEEDED), True
            entry = entry._replace(sibling=fingerprint)
        step.entry = entry
        is_ending = self.divergence is not None and (replay.has_rollback or self.actions.rewind is not None)
        if self.divergence:
            self.divergence.check(step, inputs, replay.patches, is_ending=is_ending)
        if self._ambiguous_steps:
            self._ambiguous_steps.add(entry, inputs, is_new=not (step.is_recorded or is_ending))

    def compare_call(self, call: Entry, recorded: Entry | None, inputs: Inputs, *, is_new: bool) -> None:
        """Compare the data of a call of another workflow, as that of a step. Raises Halted."""
        if self.divergence and not self.replay.has_rollback:
            if is_new:
                self.divergence.check_new_call(call, inputs)
            elif recorded is not None:
                self.divergence.check_call(recorded, inputs)

    def check_output(self, data: str, target: str) -> None:
        """Raise Halted if JSON that leaves the workflow has a value that only this replay has."""
        if self.divergence and not self.replay.has_rollback:
            self.divergence.check_output(data, target)

    def branch_id(self, step: Entry) -> str:
        """Return the id by which a barrier knows a step. Its compensation may be that of its twin."""
        operation = self.replay.operations.get(step.id)
        return self.actions.branch_id((operation and operation.twin) or step)

    def fail(self, error: Halted) -> NoReturn:
        """Halt the workflow from within its function, which must not be able to catch the reason."""
        self.halt(error)
        raise Gone

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""
        self.activity.computing += 1
        try:
            return await self.world.listen(thread)
        finally:
            self.activity.computing -= 1
            self.progressed()

    def set_progress(self, data: str) -> None:
        """Publish the progress, unless an earlier execution has done so, and perhaps a later one."""
        if not (self.is_over or self.replay.has_later_step):
            self.journal.set_progress(data)

    async def record_attempt(self, operation: Operation, number: int) -> None:
        """Store that another attempt of a step begins. Raises Gone."""
        self.append(Entry("attempt", operation.id, attempts=number))
        await self.until(lambda: operation.attempts == number, unless_halted=False)

    def withdraw_attempt(self, operation: Operation, number: int) -> None:
        """Store that a recorded attempt is not made after all, so that it does not count against a limit."""
        if operation.work is not None and operation.work.retry.attempts is not None:
            self.append(Entry("attempt", operation.id, attempts=number - 1))

    def note_overdue(self, attempt: asyncio.Task[Any], name: str) -> None:
        """Keep an attempt that has timed out, until it has ended."""

        def forget(_: object) -> None:
            del self.overdue[attempt]
            if not attempt.cancelled():
                attempt.exception()  # its step has counted it as failed already
            self.progressed()

        self.overdue[attempt] = name
        attempt.add_done_callback(forget)

    def encode(self, value: Any, what: str, annotation: Any) -> str:
        """Return a result in its stored form. Raises Halted if it has none, or is too large."""
        try:
            data = to_stored(value, what, annotation)
        except NotStorable as error:
            raise Halted(str(error)) from None
        if not self.take_room(data):
            raise Halted(
                f"{what} has {len(data)} bytes as JSON. One may have {DATA_BYTES_MAX}, and all together"
                f" {ALL_DATA_BYTES_MAX}. Store it elsewhere, and return a reference"
            )
        return data

    def take_room(self, data: str) -> bool:
        """Return whether the journal has room for a result, and count it then."""
        has_room = len(data) <= DATA_BYTES_MAX and self._bytes + len(data) <= ALL_DATA_BYTES_MAX
        self._bytes += len(data) if has_room else 0
        return has_room

    def attempt(self, attempts: Attempts, action: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Make one attempt of a step. `quorumlog.testing` overrides this to inject faults."""
        return action()

    # --- what the replay and the journal ask for ------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        self.journal.append(entry if entry.kind == "closed" else entry._replace(began=self.world.unix_ms()))

    def drop_timers(self, timers: Sequence[str]) -> None:
        if not self.replay.is_replaying:  # otherwise an earlier worker has done that, or they fire unnoticed
            self.journal.drop_timers(timers)

    def start(self, operation: Operation) -> None:
        self._track(Attempts(self, operation))

    def stop(self, operation: Operation, *, interrupt: bool) -> None:
        if operation.id in self.running:
            self.running[operation.id].stop(interrupt=interrupt)

    def retry_now(self) -> None:
        self.health.reset()
        for attempts in self.running.values():
            attempts.retry_now()

    def receive(self, entries: Sequence[Entry]) -> None:
        self.children.receive(entries)
        if any(entry.kind in _CLEARING_KINDS for entry in entries):
            self.health.note_cleared()
            self._receive_actions(entries)
        elif self.actions.rewind is not None:
            self.actions.receive(entries)
        if self.is_suspending and not self.is_over:  # the coordinator has declined
            self.is_suspending, self.replay.is_paused = False, self.is_leaving or self.has_ended
            self.replay.schedule()
        if entries and not self.is_over:
            self.replay.receive(entries)
        else:
            self.progressed()

    def _receive_actions(self, entries: Sequence[Entry]) -> None:
        self.redelivery.receive(entries)
        self.actions.receive(entries)
        for entry in entries if not self.is_over else ():
            if entry.kind == "rewind" and self._has_begun:
                self._begin_rewind()
            elif entry.kind == "complete" and entry.id in self.running:
                self._complete(self.running[entry.id])
            elif entry.kind == "retry":  # that of `tx release` names a hold
                self.holds.discard(entry.type)

    def _track(self, attempts: Attempts) -> None:
        self.running[attempts.operation.id] = attempts
        attempts.task.add_done_callback(lambda _: self._finish(attempts))
        if self.actions.completions:
            self._complete(attempts)

    def _finish(self, attempts: Attempts) -> None:
        operation, task = attempts.operation, attempts.task
        del self.running[operation.id]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.halt(
                error
                if isinstance(error, Halted)
                else Halted(f"step {operation.id} has raised {type(error).__name__}: {error}")
            )
        elif attempts.is_late or (operation.id in self.replay.outcomes and not attempts.is_undo):
            pass  # the coordinator has recorded the end of its child
        elif entry := attempts.outcome:
            self.journal.append(entry)
            if attempts.is_undo:
                self._undone.add(operation.id)
            if self._halted is None:
                self.health.note_progress()
        elif operation.scope.is_closed and not attempts.is_undo:
            self.replay.give_up(operation)
        if not (self.is_over or self.is_leaving):
            self.health.flag(operation.id, "")
        self.progressed()

    # --- waiting --------------------------------------------------------------------------------------------

    def progressed(self) -> None:
        """Wake those whose condition may hold now."""
        for waiter, condition in self._waiters.items():
            if not waiter.done() and (self.is_over or condition()):
                waiter.set_result(None)
        if self._is_open and not self.is_over:
            self.health.watch(self._only_waits, self._has_steps)
            self.on_progress(self)

    def _only_waits(self) -> bool:
        """Return whether it only waits: for a slot, a timer, an event, a child or the end of a backoff."""
        if self.is_over or self.activity.computing or any(each.is_working for each in self.running.values()):
            return False
        waits = (each for each in self.replay.operations.values() if not (each.work or each.result.done()))
        is_waiting = bool(self.running or self.awaited_children or any(waits))
        return not self._has_begun or (is_waiting and self.replay.is_caught_up)

    def _has_steps(self) -> bool:
        return not self.replay.is_caught_up or any(
            not (each.only_waits or each.awaited_children) for each in self.running.values()
        )

    async def until(self, condition: Callable[[], bool], *, unless_halted: bool = True) -> None:
        """Wait for a condition. Raises Gone once the claim is over, and the error that halts the workflow."""
        while True:
            if self.journal.is_closed:
                raise Gone
            if unless_halted and self._halted is not None:
                raise self._halted
            if unless_halted and self._must_rewind:
                raise _Rewind
            if condition():
                return
            waiter = asyncio.get_running_loop().create_future()
            self._waiters[waiter] = condition
            try:
                await waiter
            finally:
                del self._waiters[waiter]

    async def _unless_over(self, work: asyncio.Future[Result]) -> Result:
        work.add_done_callback(lambda _: self.progressed())
        try:
            await self.until(work.done)
            return work.result()
        finally:
            work.cancel()
            work.add_done_callback(lambda _: work.cancelled() or work.exception())  # or asyncio would log it

    def _check_for_stall(self, last_position: int) -> None:
        """The function may await things that are no steps, so a replay cannot know that it waits in vain."""
        replay, attention = self.replay, ""
        if replay.position == last_position and (blocker := replay.blocker):
            what = "end the wait for step" if blocker.kind == "closed" else "come to step"
            attention = (
                f"its replay waits for the function to {what} {blocker.id}. Either the code has changed, or"
                " it awaits something that is not a step. For long waits, use run.sleep and run.event"
            )
        self.health.flag("replay", attention)
        if replay.is_replaying:
            delay_s = 1.0 if attention else STALL_S
            self._stall_check = asyncio.get_running_loop().call_later(
                delay_s, self._check_for_stall, replay.position
            )


def _request_to_continue(error: BaseException) -> Continued | None:
    """Return the exception of `continue_as_new`. `asyncio.TaskGroup` wraps it in a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error if isinstance(error, Continued) else None
