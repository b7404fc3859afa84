"""Runs what the library gives to its threads in greenlets, which sleep on the event loop's virtual clock."""

import asyncio
import time
from collections import deque
from concurrent.futures import Future
from functools import partial

from greenlet import getcurrent, greenlet

from quorumlog.io import DaemonThread

EPOCH_S = 1_800_000_000


def sleep(seconds):
    """Block the current greenlet."""
    asyncio.get_running_loop().call_later(seconds, getcurrent().switch)
    getcurrent().parent.switch()


async def in_thread(function, *arguments):
    return await asyncio.wrap_future(DaemonThread("service").submit(function, *arguments))


def _submit(thread, function, *arguments):
    def work():
        while thread.calls:
            future, call = thread.calls[0]
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except Exception as error:
                    future.set_exception(error)
            thread.calls.popleft()

    thread.calls.append((future := Future(), partial(function, *arguments)))
    if len(thread.calls) == 1:
        asyncio.get_running_loop().call_soon(lambda: greenlet(work).switch())
    return future


def simulate_threads_and_clocks(patches):
    loop = asyncio.get_running_loop()
    now = loop.time
    patches.setattr(loop, "run_in_executor", partial(asyncio.BaseEventLoop.run_in_executor, loop))
    patches.setattr(DaemonThread, "__init__", lambda thread, name: setattr(thread, "calls", deque()))
    patches.setattr(DaemonThread, "submit", _submit)
    patches.setattr(DaemonThread, "shutdown", lambda thread: None)
    patches.setattr(time, "sleep", sleep)
    patches.setattr(time, "monotonic", now)
    patches.setattr(time, "time", lambda: EPOCH_S + now())
    patches.setattr(time, "time_ns", lambda: int((EPOCH_S + now()) * 1e9))
