"""Runs an event loop in a background thread, for programs without asyncio. The only module aware of gevent.

gevent's monkey-patching turns threads into greenlets on one OS thread, and asyncio records the running loop
per OS thread. Every greenlet would thus appear to run inside our loop, and Django would reject all queries. A
real thread does not help, since the service's pooled connections belong to gevent's hub and fail in other
threads. Instead, the loop stays a greenlet and is marked as running only while that greenlet runs.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from importlib import import_module
from threading import Thread
from typing import Any, Final

CANCEL_ROUNDS_MAX: Final = 5
CANCEL_ROUND_S: Final = 0.2
"""A stopped loop cancels its tasks repeatedly, since their cleanup may hang or start further tasks."""


def start_loop(name: str) -> tuple[asyncio.AbstractEventLoop, Thread]:
    """Start an event loop in a daemon thread. When it is stopped, it cancels its tasks and closes."""
    monkey = sys.modules.get("gevent.monkey")
    is_greenlet = monkey is not None and monkey.is_module_patched("threading")
    if is_greenlet:  # any other selector, or uvloop, would block all greenlets
        selector = import_module("gevent.selectors").GeventSelector()
        loop: asyncio.AbstractEventLoop = asyncio.SelectorEventLoop(selector)
    else:
        loop = asyncio.new_event_loop()

    def run() -> None:
        with closing(loop), _hidden_from_other_greenlets(loop) if is_greenlet else nullcontext():
            loop.run_forever()
            _cancel_tasks(loop)

    thread = Thread(target=run, daemon=True, name=name)
    thread.start()
    return loop, thread


def _cancel_tasks(loop: asyncio.AbstractEventLoop) -> None:
    for _ in range(CANCEL_ROUNDS_MAX):
        if tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks, timeout=CANCEL_ROUND_S))


@contextmanager
def _hidden_from_other_greenlets(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Unset the running loop whenever its greenlet yields to gevent's hub, until that greenlet resumes."""
    greenlet, hub = import_module("greenlet"), import_module("gevent").get_hub()
    suspended = None

    def trace(event: str, switch: tuple[Any, Any]) -> None:
        nonlocal suspended
        if previous is not None:
            previous(event, switch)
        origin, target = switch
        if target is hub and asyncio._get_running_loop() is loop:
            suspended = origin
            asyncio._set_running_loop(None)
        elif target is suspended:
            suspended = None
            asyncio._set_running_loop(loop)

    previous: Callable[[str, tuple[Any, Any]], None] | None = greenlet.settrace(trace)
    try:
        yield
    finally:
        if greenlet.gettrace() is trace:  # a tracer installed later chains to this one, so leave both
            greenlet.settrace(previous)
