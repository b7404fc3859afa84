"""Runs an event loop in a background thread, for programs without asyncio.

All blocking clients, workers and relays start their loops here, so that they work under gevent, and beside
each other. gevent may patch the process after these modules were imported, as with `gunicorn --preload`. So
their code looks up what gevent replaces when it needs it: `queue.SimpleQueue()`, not `from queue import ...`.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from typing import Final

CANCEL_ROUNDS_MAX: Final = 5
CANCEL_ROUND_S: Final = 0.2
"""A stopped loop cancels its tasks repeatedly, since their cleanup may hang or start further tasks."""

type Loop = asyncio.AbstractEventLoop


def start_loop(
    name: str,
    main: Callable[[], Awaitable[None]] | None = None,
    *,
    new_loop: Callable[[], Loop] | None = None,
    halts_on_fork: bool = False,
) -> tuple[Loop, threading.Thread]:
    """Start an event loop in a daemon thread. It runs until `main` returns, or without `main` until it is
    stopped. Then it cancels its tasks and closes.

    `new_loop` creates it, unless threads are greenlets, which a loop such as uvloop would all block.

    Unlike a thread, a greenlet goes on in a forked child. A caller that starts a new loop there sets
    `halts_on_fork`, or the old one would read from the parent's sockets, and repeat the parent's work.
    """
    started: Future[Loop] = Future()
    starter_id = threading.get_native_id()

    def open_native_loop() -> AbstractContextManager[Loop]:
        is_greenlet = threading.get_native_id() == starter_id  # of a library other than gevent
        return closing(new_loop() if new_loop and not is_greenlet else asyncio.new_event_loop())

    open_loop: Callable[[], AbstractContextManager[Loop]] = open_native_loop
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        from .gevent_loops import open_gevent_loop

        open_loop = partial(open_gevent_loop, halts_on_fork=halts_on_fork)

    def run() -> None:
        with ExitStack() as stack:
            try:
                loop = stack.enter_context(open_loop())
            except Exception as error:  # such as a lack of file descriptors
                started.set_exception(error)
                return
            started.set_result(loop)
            try:
                if main is None:
                    loop.run_forever()
                else:
                    loop.run_until_complete(main())
            finally:
                _clean_up(loop)

    thread = threading.Thread(target=run, daemon=True, name=name)
    thread.start()
    return started.result(), thread


def _clean_up(loop: Loop) -> None:
    """Cancel a stopped loop's tasks, and close its asynchronous generators."""
    for _ in range(CANCEL_ROUNDS_MAX):
        if tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks, timeout=CANCEL_ROUND_S))
    closing_generators = loop.create_task(loop.shutdown_asyncgens())
    loop.run_until_complete(asyncio.wait([closing_generators], timeout=CANCEL_ROUND_S))
