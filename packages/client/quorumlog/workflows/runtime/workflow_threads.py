"""Runs a blocking workflow function as a coroutine: it has its own thread, and a task awaits on its behalf.

    the thread                                  the task that runs it
    ------------------------------------------  ---------------------------------------------------------
    computes                                    waits for a message
    `wait(coroutine)`: sends it, and blocks     awaits the coroutine, and replies with its result or error
    returns                                     returns the same result

The engine thus always runs on the event loop, for both kinds of workflow function. The task mirrors the
thread's context variables, so that steps and branches inherit them as they would from an async function.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import Context, ContextVar, Token, copy_context
from threading import Thread, current_thread
from typing import Any, NamedTuple

from ...contexts import adopt_context


class ThreadMessage(NamedTuple):
    """A message from the thread: an awaitable, or None once the thread has put its result in `answer`."""

    awaitable: Awaitable[Any] | None
    answer: Future[Any]
    context: Context
    next: Future[ThreadMessage]


class Channel:
    """The thread's end of the channel to the event loop."""

    def __init__(self, first: Future[ThreadMessage]) -> None:
        self._next = first

    def wait[Result](self, awaitable: Awaitable[Result]) -> Result:
        """Have the event loop await something, and block until its result is ready."""
        answer: Future[Result] = Future()
        self.send(awaitable, answer)
        return answer.result()

    def send(self, awaitable: Awaitable[Any] | None, answer: Future[Any]) -> None:
        message, self._next = self._next, Future()
        message.set_result(ThreadMessage(awaitable, answer, copy_context(), self._next))


class _WorkflowThread(Thread):
    """A thread with its channel. All greenlets would share a `threading.local` from before gevent's patch."""

    channel: Channel


def current_channel() -> Channel | None:
    """Return the current thread's channel, if the thread runs a workflow function."""
    thread = current_thread()
    return thread.channel if isinstance(thread, _WorkflowThread) else None


class _ContextMirror:
    """Copies a thread's context variable changes to the current task."""

    def __init__(self) -> None:
        self._last = copy_context()
        self._added: dict[ContextVar[Any], Token[Any]] = {}

    def update(self, context: Context) -> None:
        for variable, value in context.items():
            if variable not in self._last:
                self._added[variable] = variable.set(value)
            elif value is not self._last[variable]:
                variable.set(value)
        for variable in [added for added in self._added if added not in context]:
            variable.reset(self._added.pop(variable))
        self._last = context


async def in_thread[Result](
    function: Callable[[Channel], Result], listen: Callable[[Future[ThreadMessage]], Awaitable[ThreadMessage]]
) -> Result:
    """Run a blocking function in a new thread, and return its result. `listen` awaits its next message."""
    first: Future[ThreadMessage] = Future()
    channel, mirror = Channel(first), _ContextMirror()

    def run() -> None:
        ended: Future[Result] = Future()
        try:
            adopt_context()
            ended.set_result(function(channel))
        except SystemExit as error:  # would end the event loop
            ended.set_exception(RuntimeError(f"a workflow must not call sys.exit({error.code!r})"))
        except BaseException as error:
            ended.set_exception(error)
        channel.send(None, ended)

    # The program may exit while workflows are waiting. The next worker resumes them.
    thread = _WorkflowThread(target=copy_context().run, args=[run], daemon=True, name="workflow")
    thread.channel = channel
    thread.start()
    next_message = first
    while True:
        try:
            message = await listen(next_message)
        except BaseException:  # this task is cancelled, so cancel whatever the thread does next
            next_message.add_done_callback(_cancel_remaining)
            raise
        next_message = message.next
        if message.awaitable is None:
            result: Result = message.answer.result()
            return result
        mirror.update(message.context)
        try:
            message.answer.set_result(await message.awaitable)
        except BaseException as error:
            message.answer.set_exception(error)


def _cancel_remaining(future: Future[ThreadMessage]) -> None:
    """Answer every further message with CancelledError, so that an abandoned thread exits."""
    message = future.result()
    if message.awaitable is not None:
        message.next.add_done_callback(_cancel_remaining)
        if asyncio.iscoroutine(message.awaitable):
            message.awaitable.close()
        message.answer.set_exception(asyncio.CancelledError())
