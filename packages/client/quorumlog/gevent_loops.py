"""Event loops that run in gevent's greenlets. Only a process that gevent has patched imports this module.

gevent's monkey-patching turns threads into greenlets on one OS thread, and asyncio records the running loop
per OS thread. Every greenlet would thus appear to run inside our loop, and Django would reject all queries. A
real thread does not help, since the service's pooled connections belong to gevent's hub and fail in other
threads. Instead, the loop stays a greenlet, and asyncio's state is swapped whenever that yields or resumes.
"""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from typing import Any, Final, NamedTuple

gevent, greenlet = import_module("gevent"), import_module("greenlet")
_GeventSelector: Final[Any] = import_module("gevent.selectors").GeventSelector


@contextmanager
def open_gevent_loop(*, halts_on_fork: bool) -> Iterator[asyncio.AbstractEventLoop]:
    """Create a loop for the current greenlet, which other greenlets neither see nor wait for."""
    hub = gevent.get_hub()
    tracer = _TRACERS.get(hub) or _Tracer(hub)
    selector = _HaltingSelector if halts_on_fork else _GeventSelector  # any other would block all greenlets
    with tracer.isolating(), closing(asyncio.SelectorEventLoop(selector())) as loop:
        yield loop


class _HaltingSelector(_GeventSelector):  # type: ignore[misc]
    """A selector that never returns in a forked child, and so halts its loop there."""

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def select(self, timeout: float | None = None) -> Any:
        events = super().select(timeout)
        if os.getpid() != self._pid:
            self.close()
            gevent.get_hub().switch()  # nothing switches back. An exception would run the tasks' cleanup
        return events


class _State(NamedTuple):
    """What asyncio records per OS thread."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    """A task yields in the middle of a step if it blocks, for example to start a thread."""
    generator_hooks: tuple[Any, ...] = (None, None)


def _swap(state: _State) -> _State:
    """Make `state` the current state, and return the previous one."""
    loop = asyncio._get_running_loop()
    previous = _State(loop, asyncio.current_task() if loop else None, sys.get_asyncgen_hooks())
    if previous.loop and previous.task:
        asyncio._leave_task(previous.loop, previous.task)
    asyncio._set_running_loop(state.loop)
    if state.loop and state.task:
        asyncio._enter_task(state.loop, state.task)
    sys.set_asyncgen_hooks(*state.generator_hooks)
    return previous


class _Tracer:
    """The greenlet trace function that swaps asyncio's state for all our loops on one hub."""

    def __init__(self, hub: object) -> None:
        self._hub = hub
        self._suspended: dict[object, _State] = {}
        """The states of the loops that have yielded to the hub, by the greenlet that will resume."""
        self._outside: _State | None = None
        """While one of our loops runs: the state of all other greenlets."""
        self._previous = greenlet.settrace(self)
        _TRACERS[hub] = self

    def __call__(self, event: str, switch: tuple[object, object]) -> None:
        if self._previous is not None:
            self._previous(event, switch)
        origin, target = switch
        if target is self._hub and self._outside is not None:
            self._suspended[origin], self._outside = _swap(self._outside), None
        elif target in self._suspended:
            self._outside = _swap(self._suspended.pop(target))

    @contextmanager
    def isolating(self) -> Iterator[None]:
        """Give the current greenlet a state of its own. The last one to finish removes this tracer."""
        self._outside = _swap(_State())
        try:
            yield
        finally:
            if self._outside is not None:  # it is None if the interpreter discards a suspended greenlet
                _swap(self._outside)
                self._outside = None
            if not self._suspended and greenlet.gettrace() is self:  # a later tracer would chain to this one
                greenlet.settrace(self._previous)
                del _TRACERS[self._hub]


_TRACERS: Final[dict[object, _Tracer]] = {}
"""The installed tracers, by hub. One for each loop would slow down every switch."""
