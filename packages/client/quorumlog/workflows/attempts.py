"""Executes one step or compensation, and retries it until its outcome is definite."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ..backoff import backoff_s
from ..databases import WrongUse
from ..errors import Refused, RolledBack
from ..hints import tx_command
from ..redaction import redact
from ..values import NotStorable
from .children import CALLER
from .entries import Entry
from .refusals import encode_class, text_of
from .scopes import Operation, Work
from .signals import Gone, Halted, ResultLost

if TYPE_CHECKING:
    from .execution import Execution

Result = TypeVar("Result")

BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 60.0

logger = logging.getLogger("quorumlog.workflows")


class Attempts:
    """The task that executes a step. Its result is the entry to append, or None if it was stopped first."""

    def __init__(self, execution: Execution, operation: Operation, undo: Work | None = None) -> None:
        """With `undo`, it executes that as the step's compensation."""
        work = undo or operation.work
        assert work is not None
        self.execution = execution
        self.operation = operation
        self.is_undo = undo is not None
        self.awaited_children = 0
        self.only_waits = work.only_waits
        self._work = work
        self._name = operation.entry.undo if undo else operation.entry.name
        self._failures = 0
        self._is_stopped = self._is_interrupted = False
        self._backoff: asyncio.Event | None = None
        context = operation.context or Context()
        self.task = asyncio.create_task(self._run(), context=context.copy())

    @property
    def is_working(self) -> bool:
        """Whether the user's code is running, and does more than wait for a child workflow."""
        return not (self.only_waits or self._backoff or self.awaited_children)

    @property
    def has_ended(self) -> bool:
        return self.task.done()

    def stop(self, *, interrupt: bool = False) -> None:
        """Begin no further attempt. `interrupt` also cancels an async one, but not one in a thread."""
        self._is_stopped = True
        if (interrupt or self.only_waits or self._backoff) and not self._is_interrupted:
            self._is_interrupted = True
            self.task.cancel()

    def retry_now(self) -> None:
        self._failures = 0
        if self._backoff is not None:
            self._backoff.set()

    async def wait_for_child(self, waiting: Awaitable[Result]) -> Result:
        """Implements `children.Caller`."""
        self.awaited_children += 1
        if self.execution.replay.rollback is not None and not self.is_undo:
            self.stop(interrupt=True)
        self.execution.progressed()
        try:
            return await waiting
        finally:
            self.awaited_children -= 1

    async def _run(self) -> Entry | None:
        CALLER.set(self)
        operation, world, attempts = self.operation, self.execution.world, 0
        while not self._is_stopped:
            is_unsure, operation.may_have_run = operation.may_have_run, True
            attempts, began = attempts + 1, world.unix_ms()
            try:
                fields = await self._attempt(is_unsure=is_unsure)
            except Gone:  # the threads have closed
                return None
            except Halted:
                raise
            except Exception as error:
                if not self._is_stopped:
                    await self._back_off(error)
            else:
                entry = Entry("undone", operation.id, "undo", self._name) if self.is_undo else operation.entry
                return entry._replace(began=began, ended=world.unix_ms(), attempts=attempts, **fields)
        return None

    async def _attempt(self, *, is_unsure: bool) -> dict[str, Any]:
        """Return the fields of the outcome. Raises Halted, or the error for which to retry."""
        step = f"{self.operation.entry.type} {self._name}"
        try:
            result = await uncancelled(lambda: self.execution.attempt(self, self._work.action))
        except (Refused, RolledBack) as error:
            if self.is_undo:
                raise
            is_unsure |= self._is_interrupted
            undo = self.operation.entry.undo * is_unsure
            return {
                "kind": "refused",
                "data": text_of(error),
                "error": encode_class(error),
                "unsure": int(is_unsure),
                "undo": undo,
            }
        except (NotStorable, WrongUse) as error:  # of a transaction, which was rolled back
            raise Halted(f"{step} in step {self.operation.id}: {error}") from error
        if self.is_undo:
            return {}
        try:
            return {
                "kind": "done",
                "data": self.execution.encode(result, f"the result of {step}", self._work.returns),
            }
        except Halted as error:
            raise ResultLost(
                f"{error}. Step {self.operation.id} was executed, and a retry executes it again: fix the"
                f" code, then run `{tx_command('retry', self.execution.gid)}` if that does no harm, or"
                " `tx rollback`"
            ) from None

    async def _back_off(self, error: Exception) -> None:
        """Log a failed attempt, flag the workflow after too many, and wait."""
        self._failures += 1
        call = f"{self.operation.id}/{'compensate' if self.is_undo else 'action'}, {self._name}"
        text = f"{type(error).__name__}: {redact(text_of(error))}"
        gid = self.execution.gid
        logger.warning(
            "workflow %s: %s, has failed %d times: %s", gid, call, self._failures, text, exc_info=error
        )
        if self._failures == self.execution.attempts_max:
            attention = f"{call}: {self._failures} failures in a row, the last one: {text}"
            self.execution.health.flag(self.operation.id, attention)
        self._backoff = asyncio.Event()
        self.execution.progressed()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    backoff_s(self._failures - 1, first_s=BACKOFF_S_MIN, max_s=BACKOFF_S_MAX)
                ):
                    await self._backoff.wait()
        finally:
            self._backoff = None


async def uncancelled(function: Callable[[], Awaitable[Result]]) -> Result:
    """Await user code. A cancellation that is not this task's own becomes a RuntimeError."""
    try:
        return await function()
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("what it awaited was cancelled") from error
