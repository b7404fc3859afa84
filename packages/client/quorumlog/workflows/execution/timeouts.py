"""The timeout of one attempt of a step. Unlike `asyncio.timeout`, it does not wait for the attempt to end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from ..introspection.tasks import start_task

Result = TypeVar("Result")


class Timeout:
    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._expired = self._loop.create_future()
        self._timer = self._start_timer()

    def _start_timer(self) -> asyncio.TimerHandle:
        return self._loop.call_later(self._seconds, self._expired.cancel)

    async def run(
        self, attempt: Coroutine[Any, Any, Result], on_overdue: Callable[[asyncio.Task[Result]], None]
    ) -> Result:
        """Return the result of an attempt, or cancel it and raise TimeoutError.

        A thread cannot be cancelled, so `on_overdue` then gets the task, which ends when the attempt does.
        A cancellation is passed on to the attempt, and waits for it until the timeout.
        """
        task, cancellation = start_task(attempt), None
        try:
            while not (task.done() or self._expired.done()):
                try:
                    await asyncio.wait([task, self._expired], return_when=asyncio.FIRST_COMPLETED)
                except asyncio.CancelledError as error:
                    task.cancel()
                    cancellation = error
        finally:
            self._timer.cancel()
            self._expired.cancel()
        if task.done():
            return task.result()
        if cancellation is None:  # a second one would abandon its thread
            task.cancel()
        on_overdue(task)
        raise cancellation or TimeoutError(f"no result within {self._seconds:g} s")

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Stop the timer during the block, and start it anew afterwards."""
        self._timer.cancel()
        try:
            yield
        finally:
            if not self._expired.done():
                self._timer = self._start_timer()
