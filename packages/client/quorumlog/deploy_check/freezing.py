"""An event loop on which a workflow can be stopped for good, without a cancellation that would unwind it."""

from __future__ import annotations

import asyncio
import gc
import os
import selectors
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from threading import Event, Thread
from typing import Any, Final, NoReturn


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
    """Runs in a thread of its own until the process ends, and obeys each `Freezer`."""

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
