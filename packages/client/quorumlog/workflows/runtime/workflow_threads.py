"""Runs a blocking workflow function as a coroutine: it has its own thread, and the event loop awaits for it.

    the thread                                  the task that runs it
    ------------------------------------------  ---------------------------------------------------------
    computes                                    waits for a message
    `wait(coroutine)`: sends that, and blocks   awaits the coroutine, and replies with its result or error
    returns                                     returns the same

So the engine always runs on the event loop, whichever kind of function the workflow is. The task follows the
thread's context variables, so that steps and branches inherit them as from an async function.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import Context, ContextVar, Token, copy_context
from threading import Thread, local
from typing import Any, Final, NamedTuple, TypeVar

Result = TypeVar("Result")


class Said(NamedTuple):
    """A message from the thread: what to await, or None when it has ended and `answer` holds its result."""

    waits_for: Awaitable[Any] | None
    answer: Future[Any]
    context: Context
    next: Future[Said]


class Waiting:
    """The thread's end of the channel to the event loop."""

    def __init__(self, first: Future[Said]) -> None:
        self._next = first

    def wait(self, waits_for: Awaitable[Result]) -> Result:
        """Have the event loop await something, and block until its result is there."""
        answer: Future[Result] = Future()
        self.say(waits_for, answer)
        return answer.result()

    def say(self, waits_for: Awaitable[Any] | None, answer: Future[Any]) -> None:
        said, self._next = self._next, Future()
        said.set_result(Said(waits_for, answer, copy_context(), self._next))


class _Here(local):
    waiting: Waiting | None = None


_HERE: Final = _Here()


def current_waiting() -> Waiting | None:
    """Return the channel of the current thread, if that runs a workflow function."""
    return _HERE.waiting


class _Mirror:
    """Applies the changes that a thread makes to its context variables to those of the current task."""

    def __init__(self) -> None:
        self._last = copy_context()
        self._added: dict[ContextVar[Any], Token[Any]] = {}

    def update(self, context: Context) -> None:
        for variable, value in context.items():
            if variable not in self._last:
                self._added[variable] = variable.set(value)
            elif value is not self._last[variable]:
                variable.set(value)
        for variable in [each for each in self._added if each not in context]:
            variable.reset(self._added.pop(variable))
        self._last = context


async def in_thread(
    function: Callable[[Waiting], Result], listen: Callable[[Future[Said]], Awaitable[Said]]
) -> Result:
    """Run a blocking function in a new thread, and return its result. `listen` awaits its next message."""
    first: Future[Said] = Future()
    waiting, mirror = Waiting(first), _Mirror()

    def run() -> None:
        _HERE.waiting = waiting
        ended: Future[Result] = Future()
        try:
            ended.set_result(function(waiting))
        except SystemExit as error:  # would end the event loop
            ended.set_exception(RuntimeError(f"a workflow must not call sys.exit({error.code!r})"))
        except BaseException as error:
            ended.set_exception(error)
        waiting.say(None, ended)

    # A program may end while workflows wait. The next worker resumes them.
    Thread(target=copy_context().run, args=[run], daemon=True, name="workflow").start()
    next_said = first
    while True:
        try:
            said = await listen(next_said)
        except BaseException:  # this task is cancelled: so is whatever the thread does next
            next_said.add_done_callback(_cancel)
            raise
        next_said = said.next
        if said.waits_for is None:
            result: Result = said.answer.result()
            return result
        mirror.update(said.context)
        try:
            said.answer.set_result(await said.waits_for)
        except BaseException as error:
            said.answer.set_exception(error)


def _cancel(future: Future[Said]) -> None:
    """Answer every further message with CancelledError, so that an abandoned thread ends."""
    said = future.result()
    if said.waits_for is not None:
        said.next.add_done_callback(_cancel)
        if asyncio.iscoroutine(said.waits_for):
            said.waits_for.close()
        said.answer.set_exception(asyncio.CancelledError())
