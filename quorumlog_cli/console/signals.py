"""Lets a long-running command clean up on a termination signal."""

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from quorumlog_cli.console.exits import Exit, complain


def on_interrupt(callback: Callable[[], object]) -> None:
    """Call `callback` in the running event loop on Ctrl-C, on SIGTERM, and when the terminal closes.

    SIGINT is handled explicitly, because Python ignores it in a shell's background job.
    """
    loop = asyncio.get_running_loop()
    for number in _termination_signals():
        loop.add_signal_handler(number, callback)


async def interruptible[T](work: Awaitable[T]) -> T:
    """Await `work`. The signals of `on_interrupt` cancel the current task, so that it can clean up."""
    task = asyncio.current_task()
    assert task is not None
    on_interrupt(task.cancel)
    return await work


@contextmanager
def exit_on_interrupt(command: str, clean_up: Callable[[], object]) -> Iterator[None]:
    """Within the block, handle the signals of `on_interrupt` by calling `clean_up` and exiting immediately.

    A KeyboardInterrupt can arrive after a lock is acquired but before the block that releases it. Closing a
    store would then hang forever.
    """

    def handle(*_: object) -> None:
        for number in old_handlers:
            signal.signal(number, signal.SIG_IGN)
        try:
            clean_up()
            complain(command, "interrupted")
        finally:
            os._exit(Exit.INTERRUPTED)

    is_main = threading.current_thread() is threading.main_thread()  # other threads cannot set handlers
    old_handlers = {number: signal.getsignal(number) for number in _termination_signals() if is_main}
    for number in old_handlers:
        signal.signal(number, handle)
    try:
        yield
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def _termination_signals() -> list[signal.Signals]:
    is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([] if is_under_nohup else [signal.SIGHUP])]
