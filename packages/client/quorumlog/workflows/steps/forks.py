"""The concurrent branches of `Run.gather` and `Run.as_finished`, and the logic that joins them."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from ..replay.scopes import Scope
from ..runtime.completion_order import CLOCK, CompletionQueue
from ..serialization.refusals import reason_to_roll_back
from ..signals import Cancelled, Gone, Halted
from .branches import Branch


class Fork[Result]:
    """The branches of one `gather` or `as_finished`. If one fails, the others execute no further steps."""

    def __init__[Function: Callable[..., object]](
        self,
        parent: Branch,
        functions: Sequence[Function],
        call: Callable[[Function, Branch], Awaitable[Result]],
    ) -> None:
        """Start a branch for each of the user's `functions`, through `call`."""
        execution = self._execution = parent.execution
        ids = [parent.next_id() for _ in functions]
        try:
            for branch_id in ids:
                execution.replay.check_unused(branch_id, "concurrent branches begin", may_be_branch=True)
        except Halted as error:
            execution.fail(error)
        self._scope = Scope(f"{ids[0]}.", parent.scope, tuple(f"{name}." for name in ids))
        self.finished = CompletionQueue(len(functions))
        """The indexes of the branches, in order of completion."""
        self.tasks: list[asyncio.Task[Result]] = []
        for index, (function, branch_id) in enumerate(zip(functions, ids, strict=True)):
            branch = Branch(execution, self._scope, f"{branch_id}.", parent)
            self.tasks.append(execution.spawn(self._run(index, partial(call, function), branch)))

    async def _run(
        self, index: int, function: Callable[[Branch], Awaitable[Result]], branch: Branch
    ) -> Result:
        if not self._execution.replay.turns.take():
            await self._execution.replay.wait_for_turn()
            if self._execution.is_terminated:
                raise Gone
        self.finished.clocks[index].start()
        try:
            return await branch.run(lambda: function(branch))
        except Exception, BaseExceptionGroup:
            if not self._execution.is_terminated:
                self._execution.replay.close(self._scope, index)
            raise
        finally:
            self.finished.put(index)

    def leave(self) -> None:
        """Prevent the branches from executing further steps. Running steps are allowed to finish."""
        if not (self._scope.is_exited or self._execution.is_terminated):
            self._scope.is_exited = True
            self._execution.replay.close(self._scope)

    async def join(self, failed: int = -1) -> tuple[Result, ...]:
        """Wait for all branches, and return their results.

        Raises the error of the first branch to fail, unless that is a refusal and another branch has a bug.
        `as_finished` records its own order, so it passes the index of its first failure as `failed`.
        """
        await self.wait()
        errors = [asyncio.CancelledError() if task.cancelled() else task.exception() for task in self.tasks]
        first = [errors[index] for index in (failed, self._scope.cause) if 0 <= index < len(errors)]
        if raised := [error for error in (*first, *errors) if error is not None]:
            raise min(
                raised,
                key=lambda error: (isinstance(error, Cancelled), reason_to_roll_back(error) is not None),
            )
        return tuple(task.result() for task in self.tasks)

    async def wait(self) -> None:
        clock = CLOCK.get()
        try:
            with clock.joining(self.finished.clocks) if clock else nullcontext():
                await asyncio.wait(self.tasks)
        except asyncio.CancelledError:
            self.cancel()
            raise
        self._scope.is_exited = True
        self._scope.forget()

    def cancel(self) -> None:
        for task in self.tasks:
            task.cancel()


class Race[Result](AsyncGenerator[tuple[int, Result]]):
    """The result of `Run.as_finished`: an async generator that detects when its loop is exited."""

    def __init__(
        self,
        start: Callable[[], Fork[Result]] | None,
        next_index: Callable[[Fork[Result], set[int]], Awaitable[int]],
    ) -> None:
        """Create a race. `start` is None if there are no branches. `next_index` picks the next to finish."""
        self._start = start
        self._next_index = next_index
        self._fork: Fork[Result] | None = None
        self._remaining: set[int] = set()
        self._loop = asyncio.get_running_loop()
        self._is_closed = False

    def __aiter__(self) -> Any:
        return _RaceIterator(self)

    async def asend(self, value: None) -> tuple[int, Result]:
        if self._is_closed or self._start is None:
            if self._remaining:
                raise RuntimeError("the as_finished loop was already exited, which stopped its branches")
            raise StopAsyncIteration
        if self._fork is None:
            self._fork = self._start()
            self._remaining = {*range(len(self._fork.tasks))}
        fork = self._fork
        if not self._remaining:
            await self.aclose()
            raise StopAsyncIteration
        try:
            index = await self._next_index(fork, self._remaining)
            self._remaining.remove(index)
            task = fork.tasks[index]
            if not task.done():  # in a replay
                await asyncio.wait([task])
            if task.cancelled() or task.exception() is not None:
                self._is_closed, self._remaining = True, set()
                await fork.join(index)
            return index, task.result()
        except asyncio.CancelledError:
            self._is_closed = True
            fork.cancel()
            raise

    async def athrow(self, typ: Any, val: Any = None, tb: Any = None) -> Any:
        await self.aclose()
        raise typ

    async def aclose(self) -> None:
        """Leave the race, and wait for the steps that are running."""
        self.leave()
        self._remaining = set()
        if self._fork is not None:
            await self._fork.wait()

    def leave(self) -> None:
        self._is_closed = True
        with suppress(RuntimeError):  # the garbage collector may call this in any thread
            if self._fork is not None and self._remaining and asyncio.get_running_loop() is self._loop:
                self._fork.leave()

    def __del__(self) -> None:
        self.leave()


class _RaceIterator[Result](AsyncIterator[tuple[int, Result]]):
    """The iterator of a `Race`. Only `async for` refers to it, so it is finalized when the loop ends."""

    def __init__(self, race: Race[Result]) -> None:
        self._race = race

    def __anext__(self) -> Awaitable[tuple[int, Result]]:
        return self._race.asend(None)

    def __del__(self) -> None:
        self._race.leave()
