"""Delivers the outcome of a proposal or read to its waiter: a future or a future-like object.

A future wakes its caller in the next event loop iteration. Any other waiter runs its own code, so a server
can respond in the same turn that produces the result. That code may re-enter the node, or raise:

* Results are delivered synchronously, so the code that delivers one must finish its own bookkeeping first.
* Errors are delivered in the next iteration, because they arise while the node is iterating over its queues.

An exception in that code is treated like one in any callback of the event loop. It does not stop the node.
"""

import asyncio
from typing import Any, Protocol


class Waiter[T](Protocol):
    """Receives the outcome of one call, at most once. An asyncio.Future is a waiter."""

    def done(self) -> bool:
        """Return whether the caller has stopped waiting. The node then drops the call if it still can. Must
        not raise."""

    def set_result(self, result: T, /) -> None: ...

    def set_exception(self, exception: Exception, /) -> None: ...


def succeed(waiter: Waiter[Any], result: object) -> None:
    """Deliver a result to a waiter that is not done."""
    try:
        waiter.set_result(result)
    except (Exception, asyncio.CancelledError) as error:
        context = {"message": f"Exception in {type(waiter).__name__}.set_result", "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)


def fail(waiter: Waiter[Any], error: Exception) -> None:
    if not waiter.done():
        as_future(waiter).set_exception(error)


def as_future(waiter: Waiter[Any]) -> asyncio.Future[Any]:
    """Return a future that forwards its outcome to `waiter`."""
    if isinstance(waiter, asyncio.Future):
        return waiter

    def relay(completed: asyncio.Future[Any]) -> None:
        error = completed.exception()
        if waiter.done():
            return
        if isinstance(error, Exception):
            waiter.set_exception(error)
        else:
            waiter.set_result(completed.result())

    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    future.add_done_callback(relay)
    return future
