"""Executes one workflow under one claim, until it ends or this worker cannot continue.

if the function                    then
---------------------------------  -------------------------------------------------------------------
returns                            the workflow succeeds, unless a cancel came first
raises Refused or StepFailed,      running steps end, children are cancelled, steps are compensated in
or is cancelled                    reverse order, and the workflow fails
continues as new                   running steps end, and any worker restarts it with a new journal
is rewound by an operator          running steps end, later ones are compensated, and it is replayed
only waits, for a long time        it is suspended (`suspension.py`), and replayed when the wait ends
raises anything else, or diverges  it halts, and waits for a worker with different code or an operator
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, NoReturn
from weakref import proxy

from ..._protocol.entries import Entry
from ..._protocol.holds import HOLD, RESENT, UNCHECKED
from ..._protocol.limits import AWAITED_MAX
from ..._protocol.redaction import redact
from ..._protocol.state import BARRIERS
from ..._protocol.stored_text import split_stored
from ...errors import NeedsAttention
from ..determinism.comparison import Comparison
from ..determinism.fingerprints import Inputs
from ..introspection.tasks import start_task
from ..journal.connection import Answer, Connection
from ..journal.journal import Journal
from ..migrations.legacy import LegacyReplay
from ..replay.outcomes import Ended
from ..replay.replay import Replay
from ..replay.scopes import Operation
from ..serialization.exceptions import text_of
from ..serialization.refusals import describe_bug, encode_for_parent, reason_to_roll_back
from ..signals import Cancelled, Continued, Gone, Halted, Held, NotRecorded, ResultLost
from .attempts import Attempts, failure_entry, guard_cancellation
from .restores import check_barriers, check_rollback, resent_hold_error
from .rollback import CancelChild, Rollback
from .state import STALL_S, Environment, ExecutionState, Rewind

STEPS_MAX: Final = 10_000
UNWIND_S: Final = 5.0
"""How long a cancelled function has to unwind before its steps are compensated anyway."""

_CLEARING_KINDS: Final = frozenset(("cancel", "retry", "complete", "rewind"))
"""The kinds of entries on which the coordinator clears a workflow's "needs attention" flag."""

_IRREVERSIBLE: Final = (
    "it has failed after its point of no return, and cannot be rolled back. Let the function handle this, run"
    " it again from a later step, or stop it. The reason: {reason}"
)
_DROPPED: Final = "workflow %s returned before a task requested %s %s, which never ran. Await all tasks"

logger = logging.getLogger("quorumlog.workflows")


class Irreversible(Halted):
    """The function failed after its point of no return."""


class Execution(ExecutionState):
    """Connects a workflow's function, its `Replay` and its `Journal`.

    A finished execution is not part of any reference cycle. An idle worker never runs the garbage collector,
    so cycles would keep suspended workflows in memory.
    """

    def __init__(
        self, gid: str, claimed: Answer, connection: Connection, environment: Environment, attempts_max: int
    ) -> None:
        super().__init__(
            gid, claimed, Journal(connection, gid, claimed, proxy(self)), environment, attempts_max
        )
        self._has_begun = False
        self.on_progress: Callable[[Execution], None] = lambda _: None
        self.running: dict[str, Attempts] = {}
        self._stall_check: asyncio.TimerHandle | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a step or a write is in flight, which a graceful shutdown waits for."""
        is_writing = not (self.journal.is_idle or self.journal.is_closed)
        return is_writing or bool(self.overdue) or any(step.is_working for step in self.running.values())

    @property
    def steps(self) -> list[asyncio.Task[Any]]:
        """The tasks that execute steps, including timed-out attempts."""
        return [*(step.task for step in self.running.values()), *self.overdue]

    @property
    def is_waiting(self) -> bool:
        """Whether the function has started and is only waiting for a timer, message, child or backoff."""
        return self._has_begun and self._is_only_waiting()

    @property
    def is_between_steps(self) -> bool:
        """Whether the function is computing, or awaiting something other than the engine."""
        return self._has_begun and not self.running and self.journal.is_idle

    @property
    def can_suspend(self) -> bool:
        """Whether a replay would restore a waiting workflow's state, as far as the engine can determine."""
        if not self.may_suspend or self.is_stopping or self.replay.is_paused or self.replay.rollback:
            return False
        awaited = self.children.awaited
        if self.overdue or self.health.is_flagged or "" in awaited or len(awaited) > AWAITED_MAX:
            return False
        return self.journal.is_idle and all(
            step.only_waits or step.only_awaits_child for step in self.running.values()
        )

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Read the journal. Raises Gone."""
        legacy, recorded = await self.journal.open()
        self.redelivery.receive(recorded)
        self.lost_steps.receive(recorded)
        recorded = recorded and self.unusable_results.open(self.actions.open(recorded))
        if recorded:
            self.children.receive(recorded)
        for entry in (*legacy.entries, *recorded):
            if entry.kind == "done":
                self._result_bytes += len(entry.data)
            elif entry.kind == "undone":
                self.undone.add(entry.id)
        if legacy.entries or legacy.has_run:
            self.replay = LegacyReplay(legacy, recorded, proxy(self))
        else:
            self.replay = Replay(recorded, proxy(self))
        arguments = self.claimed.get("arguments", "[[], {}]")
        self.comparison = Comparison(self.gid, arguments, recorded, self.replay)
        self.legacy, self._is_open = legacy, True
        self.replay.is_paused = self.is_stopping or BARRIERS in self.holds or RESENT in self.holds
        self.notify_progress()

    async def run(
        self, function: Callable[[], Awaitable[Any]], returns: Any, cancel_child: CancelChild
    ) -> Ended:
        """Run a function whose return annotation is `returns`, and store its outcome.

        Raises Gone, or the error that halted the workflow.
        """
        try:
            try:
                return await self._run(function, returns, cancel_child)
            except Exception as error:
                await self._halt(error)
        except Gone:
            if self.journal.ended is not None:  # an operator stopped the workflow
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
        task, self._has_begun = self.spawn(guard_cancellation(function)), True
        replay.schedule()
        if replay.is_replaying:
            self._check_for_stall(-1)
        if self.actions.rewind is not None and not replay.has_rollback:
            self._begin_rewind()
        try:
            await self._run_to_end(task, returns, cancel_child)
        except Rewind:
            await self._rewind()
            await self._run_to_end(task, returns, cancel_child)

    async def _check_barriers(self) -> None:
        """Replay a restored journal, and start no step until its barriers agree with it. Raises Held."""
        await self.until(lambda: self.replay.is_caught_up)
        check = start_task(check_barriers(self, self.undone))
        check.add_done_callback(lambda _: self.notify_progress())
        try:
            await self.until(lambda: check.done() or BARRIERS not in self.holds)
        finally:
            check.cancel()
        if BARRIERS in self.holds:
            check.result()
            self.holds.remove(BARRIERS)
            self.journal.report_checked(has_lost_steps=self.lost_steps.has_lost_steps)
        if RESENT in self.holds and not self.replay.has_rollback:
            raise resent_hold_error(self)
        self.health.flag(UNCHECKED, "")
        self.lost_steps.report()
        self.replay.is_paused = self.is_stopping or self.has_ended
        self.replay.schedule()

    async def _run_to_end(self, task: asyncio.Task[Any], returns: Any, cancel_child: CancelChild) -> NoReturn:
        """Wait for the function or a cancel, and end the workflow. Raises Gone once its outcome is stored."""
        replay = self.replay
        if BARRIERS in self.holds or RESENT in self.holds:
            await self._check_barriers()
        await self.until(lambda: task.done() or replay.rollback is not None)
        await self._begin_unawaited_steps(task)
        self.has_ended = replay.is_paused = True
        await self.until(lambda: replay.is_caught_up)
        if replay.rollback is not None:
            reason = replay.rollback.data
        elif error := (RuntimeError("its task was cancelled") if task.cancelled() else task.exception()):
            request = _find_continue_request(error)
            reason_or_none = await self._continue(request) if request else reason_to_roll_back(error)
            if isinstance(lost := _unwrap(error), NotRecorded):
                raise self.not_recorded_error(lost) from lost
            if reason_or_none is None:
                raise error if isinstance(error, Exception) else RuntimeError(f"it has raised {error!r}")
            reason = reason_or_none
            if replay.is_irreversible and replay.rollback is None:
                raise Irreversible(_IRREVERSIBLE.format(reason=reason))
        else:
            result = self.encode(task.result(), "the result of the workflow", returns, is_final=True)
            self.comparison.check_output(split_stored(result)[0], "its result")
            self.lost_steps.check_end()
            await self._drain_if_locked()
            self.journal.set_status("succeed", result)
            await self.until(lambda: replay.rollback is not None)  # raises Gone once it has ended
            reason = ""
        check_rollback(self, replay.rollback.data if replay.rollback else reason)
        await self._begin_rollback(task, reason)
        await self._new_rollback().run(cancel_child)
        self.journal.set_status("failed", reason)
        await self.until(lambda: False)
        raise AssertionError

    async def _begin_unawaited_steps(self, function: asyncio.Task[Any]) -> None:
        """If the function returned or continued as new, start the steps that its tasks requested.

        Such a step may have lost a race, as in `asyncio.wait`, and could run forever, so it is not awaited.
        """
        replay = self.replay
        if not function.done() or function.cancelled():
            return
        if (error := function.exception()) and not _find_continue_request(error):
            return
        await self.until(lambda: not replay.turns.has_waiters)
        steps = [step for step in replay.root.unfinished() if step.work and not step.work.only_waits]
        if steps:
            await self.until(lambda: all(step.is_running for step in steps if step.id in step.scope.waiting))
            replay.is_paused = True
            await self.until(lambda: self.journal.is_idle)  # an attempt may have to be recorded first

    async def _continue(self, request: Continued) -> str:
        """Start a new journal. Raises Gone once it is stored, or returns "" if a cancel came first."""
        if self.redelivery.earlier_digest:  # a new journal would lose the record that the id was reused
            raise self.redelivery.held("it cannot continue as new")
        self.comparison.check_output(request.arguments, "continue_as_new")
        self.lost_steps.check_end(continues=True)
        replay = self.replay
        self._drain()  # steps that lost a race may still be running
        await self._drain_if_locked()
        await self.until(
            lambda: (
                replay.rollback is not None
                or (not self.running and self.journal.is_written and replay.is_caught_up)
            )
        )
        if replay.rollback is None:
            for entry in self.children.carry_over_entries():
                self.journal.append(entry)
            self.journal.continue_as_new(request.arguments, replay.inbox)
            await self.until(lambda: replay.rollback is not None)
        return ""

    async def _drain_if_locked(self) -> None:
        """If the workflow holds a lock, wait for all steps, including race losers and timed-out attempts."""
        if self.lock is not None:
            self._drain()
            await self.until(lambda: not self.running or self.replay.rollback is not None)
            await self.wait_for_overdue()

    def _drain(self) -> None:
        """Let running steps finish, but interrupt waits for other workflows, which are unbounded."""
        self.is_draining = True
        for attempts in self.running.values():
            attempts.stop(interrupt=attempts.awaited_children > 0)

    def suspend(self) -> None:
        """Request suspension of a waiting workflow. No step starts until the coordinator responds."""
        self.is_suspending = self.replay.is_paused = True
        self.journal.suspend([*self.children.awaited])

    async def _halt(self, error: Exception) -> NoReturn:
        """Release the workflow once its running steps finish, and raise the error for its callers."""
        self._halted = error
        is_bug = not isinstance(error, Halted)
        text = describe_bug(error) if is_bug else text_of(error)
        logger.error(
            "workflow %s halted and needs attention: %s", self.gid, text, exc_info=error if is_bug else None
        )
        self._stop_function()
        for attempts in self.running.values():
            attempts.stop(interrupt=attempts.awaited_children > 0 or not attempts.operation.undo_needs_result)
        if is_bug:
            now = self.environment.unix_ms()
            self.journal.append(failure_entry(error)._replace(began=now, ended=now))
        self.journal.flag(self._hide_values(text))
        with suppress(Gone):
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_S):  # a later rollback needs their results
                    await self.until(lambda: not self.running, unless_halted=False)
            self._stop_steps(interrupt=True)
            await self.until(lambda: not (self.running or self.overdue), unless_halted=False)
            self.journal.flag(self._hide_values(text))
            self.journal.release("everywhere" if isinstance(error, ResultLost | Held) else "here")
            await self.until(lambda: False, unless_halted=False)
        if is_bug:
            raise error
        raise NeedsAttention(self.gid, text) from error.__cause__

    def leave(self) -> None:
        """Stop starting steps, because the worker is shutting down."""
        self.is_stopping = True
        self._pause()

    def _pause(self) -> None:
        if self._is_open:
            self.replay.is_paused = True
            for step in self.replay.operations.values():
                if not (step.may_have_run or step.result.done() or step.id in self.replay.recorded):
                    self.withdraw_attempt(step, 1)
        self._stop_steps(interrupt=False)

    def abandon(self) -> None:
        """Stop immediately because the claim ended. Steps that outlive a successful workflow may finish."""
        ended = self.journal.ended
        if ended is not None and ended.succeeded and self._is_open and not self.journal.is_closed:
            for operation in self.replay.root.unfinished():
                self._warn_if_dropped(operation)
        self.journal.close()
        self._stop_steps(interrupt=ended is None or not ended.succeeded)
        self._stop_function()
        self.snapshots.close()
        if self._is_open:
            self.replay.discard()
            self.comparison.discard()
        self.notify_progress()

    def _warn_if_dropped(self, operation: Operation) -> None:
        """Warn about a step that a task, such as the loser of a race, requested too late to run."""
        if operation.work and not (operation.is_running or operation.work.only_waits):
            step = operation.entry
            logger.warning(_DROPPED, self.gid, step.type, redact(step.name))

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

    def _new_rollback(self) -> Rollback:
        return Rollback(self, self._track, self.running)

    async def _begin_rollback(self, function: asyncio.Task[Any], reason: str) -> None:
        """Store the decision to roll back, and wait until the steps and the function have finished."""
        replay = self.replay
        if replay.rollback is None:
            is_busy = self.running or self.overdue or self.children.ids or not self.journal.is_idle
            error = None if function.cancelled() else function.exception()
            refusal = encode_for_parent(error) if error else ""
            if not (is_busy or refusal or self._new_rollback().compensations()):
                return
            replay.record_closures()
            self.journal.append(Entry("rollback", data=reason, metadata=refusal))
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
        await self.wait_for_overdue()

    # --- operator actions -----------------------------------------------------------------------------------

    def _begin_rewind(self) -> None:
        self._must_rewind = self.has_ended = True
        self._pause()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _rewind(self) -> None:
        """Undo the steps after the rewind point. Raises Gone when done, or returns if a cancel came first."""
        replay, self._must_rewind = self.replay, False
        for attempts in self.running.values():  # an earlier step may have no attempts left
            attempts.stop(interrupt=self._is_after_rewind_point(attempts.operation))
        await self.until(
            lambda: replay.rollback is not None or not any(step.is_working for step in self.running.values())
        )
        self._stop_steps(interrupt=True)
        await self.until(lambda: not self.running and self.journal.is_idle and replay.is_caught_up)
        self._stop_function()
        # Give up on all operations first. Otherwise stopping the function would also stop the undos.
        for operation in replay.operations.values():
            replay.give_up(operation)
        await self.wait_for_overdue()
        rollback = self._new_rollback()
        for operation, data, is_done in rollback.compensations():
            if replay.rollback is None and self._is_after_rewind_point(operation):
                await rollback.compensate(operation, data, is_done=is_done)
        self.journal.end_rewind()
        await self.until(lambda: replay.rollback is not None)

    def _is_after_rewind_point(self, operation: Operation) -> bool:
        assert self.actions.rewind is not None
        return self.replay.recorded.get(operation.id, operation.entry).seen >= self.actions.rewind.seen

    def _apply_operator_result(self, attempts: Attempts) -> None:
        try:
            if result := self.operator_result(
                attempts.operation, "compensate" if attempts.is_undo else "action"
            ):
                attempts.complete(result)
        except Held as error:
            attempts.stop()
            self.halt(error)

    # --- called by the workflow function --------------------------------------------------------------------

    def spawn[Result](self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run the function, or a branch of it, in a task."""
        task = start_task(coroutine)
        self.tasks[task] = None
        task.add_done_callback(self._forget_task)
        return task

    def _forget_task(self, task: asyncio.Task[Any]) -> None:
        del self.tasks[task]
        with suppress(asyncio.CancelledError):  # this makes the task drop the error and the function's frames
            task.exception()  # mark the exception as retrieved
        self.notify_progress()

    async def perform(self, operation: Operation, inputs: Inputs | None = None) -> Entry:
        """Return an operation's outcome once it is in the journal. Raises Cancelled and Gone."""
        replay = self.replay
        if not self.is_terminated:
            try:
                if len(replay.operations) - replay.calls >= STEPS_MAX and not replay.has_rollback:
                    raise Halted(
                        f"it has {STEPS_MAX} steps, which is the limit. Split it into several workflows"
                    )
                replay.register(operation)
                if inputs is not None:
                    self.comparison.check_step(
                        operation, inputs, is_rewinding=self.actions.rewind is not None
                    )
                    inputs = None
            except Halted as error:
                self.halt(error)
        elif self.journal.ended is not None and self.journal.ended.succeeded:
            self._warn_if_dropped(operation)
        if not self.is_terminated:
            self.activity.register_current_task()
            try:
                entry = await operation.result
                self.activity.pause_watches(operation.result)
                if entry and not self._is_unusable(entry):
                    self.comparison.journal_values.add(entry.data if entry.kind == "done" else "")
                    return entry
            except asyncio.CancelledError:
                if not self.is_terminated:
                    self.may_suspend = False  # a replay would have to wait for the same timeout again
                    self.replay.abandon(operation)
                raise
        await asyncio.sleep(0)  # a function that catches everything in a loop must not block the event loop
        raise Gone if self.is_terminated else Cancelled

    def _is_unusable(self, outcome: Entry) -> bool:
        """Halt if a step mutated an object, unless in a rollback or rewind, which start no new steps."""
        if outcome.id not in self.unusable_results.changed or self.replay.has_rollback or self.actions.rewind:
            return False
        self.halt(self.unusable_results.mutation_error(outcome))
        return True

    async def listen[Result](self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""
        self.activity.computing += 1
        try:
            return await self.environment.listen(thread)
        finally:
            self.activity.computing -= 1
            self.notify_progress()

    def set_progress(self, data: str) -> None:
        """Publish progress, unless an earlier execution already published this or a later value."""
        if not (self.is_terminated or self.replay.has_later_step):
            self.journal.set_progress(data)

    # --- callbacks for the replay and the journal -----------------------------------------------------------

    def drop_timers(self, timers: Sequence[str]) -> None:
        # In a replay, an earlier worker has dropped the timers already, or they will fire and be ignored.
        if not self.replay.is_replaying:
            self.journal.drop_timers(timers)

    def start(self, operation: Operation) -> None:
        self._track(Attempts(self, operation))

    def stop(self, operation: Operation, *, interrupt: bool) -> None:
        if operation.id in self.running:
            self.running[operation.id].stop(interrupt=interrupt)

    def retry_now(self) -> None:
        self.health.reset(lasting=self.running)
        self.lost_steps.report()
        for attempts in self.running.values():
            attempts.retry_now()

    def receive(self, entries: Sequence[Entry]) -> None:
        self.children.receive(entries)
        self.lost_steps.receive(entries)
        if any(entry.kind in _CLEARING_KINDS for entry in entries):
            self.health.on_attention_cleared()
            self._receive_actions(entries)
        elif self.actions.rewind is not None:
            self.actions.receive(entries)
        if self.is_suspending and not self.is_terminated:  # the coordinator declined the suspension
            self.is_suspending, self.replay.is_paused = False, self.is_stopping or self.has_ended
            self.replay.schedule()
        if entries and not self.is_terminated:
            self.replay.receive(entries)
        else:
            self.notify_progress()

    def _receive_actions(self, entries: Sequence[Entry]) -> None:
        self.redelivery.receive(entries)
        self.actions.receive(entries)
        for entry in entries if not self.is_terminated else ():
            if entry.kind == "rewind" and self._has_begun:
                self._begin_rewind()
            elif entry.kind == "complete" and entry.id in self.running:
                self._apply_operator_result(self.running[entry.id])
            elif (entry.kind, entry.type) == ("retry", HOLD):
                self.holds.add(RESENT)
                if BARRIERS not in self.holds:  # a pending barrier check halts it afterwards
                    self.halt(resent_hold_error(self))
            elif entry.kind == "retry":  # the entry for `tx release` names a hold
                self.holds.discard(entry.type)

    def _track(self, attempts: Attempts) -> None:
        self.running[attempts.operation.id] = attempts
        attempts.task.add_done_callback(lambda _: self._on_step_done(attempts))
        if self.actions.completions:
            self._apply_operator_result(attempts)

    def _on_step_done(self, attempts: Attempts) -> None:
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
            pass  # the coordinator recorded the child's outcome
        elif entry := attempts.outcome:
            self.journal.append(entry)
            if attempts.is_undo:
                self.undone.add(operation.id)
            if self._halted is None:
                self.health.note_progress()
        elif operation.scope.is_closed and not attempts.is_undo:
            self.replay.give_up(operation)
        if not (self.is_terminated or self.is_stopping):
            self.health.flag(operation.id, "")
            self.lost_steps.report()
        self.notify_progress()

    # --- waiting --------------------------------------------------------------------------------------------

    def notify_progress(self) -> None:
        super().notify_progress()
        if self._is_open and not self.is_terminated:
            self.health.watch(self._is_only_waiting, self._has_active_steps)
            self.on_progress(self)

    def _is_only_waiting(self) -> bool:
        """Return whether the workflow is only waiting for a slot, timer, event, child or backoff."""
        if (
            self.is_terminated
            or self.activity.computing
            or any(step.is_working for step in self.running.values())
        ):
            return False
        operations = self.replay.operations.values()
        waits = (step for step in operations if not (step.work or step.result.done()))
        is_waiting = bool(self.running or self.awaited_children or any(waits))
        return not self._has_begun or (is_waiting and self.replay.is_caught_up)

    def _has_active_steps(self) -> bool:
        return not self.replay.is_caught_up or any(
            not (step.only_waits or step.awaited_children) for step in self.running.values()
        )

    def _check_for_stall(self, last_position: int) -> None:
        """Flag a stalled replay. This is not an error, since the function may await anything."""
        replay, attention = self.replay, ""
        if replay.position == last_position and (blocker := replay.blocker):
            action = "end the wait for step" if blocker.kind == "closed" else "come to step"
            attention = (
                f"its replay waits for the function to {action} {blocker.id}. Either the code has changed, or"
                " it awaits something that is not a step. For long waits, use run.sleep and run.event"
            )
        self.health.flag("replay", attention)
        if replay.is_replaying:
            delay_s = 1.0 if attention else STALL_S
            self._stall_check = asyncio.get_running_loop().call_later(
                delay_s, self._check_for_stall, replay.position
            )


def _find_continue_request(error: BaseException) -> Continued | None:
    """Return the exception raised by `continue_as_new`."""
    return request if isinstance(request := _unwrap(error), Continued) else None


def _unwrap(error: BaseException) -> BaseException:
    """Return an error without the groups that any `asyncio.TaskGroup` has put around it."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
