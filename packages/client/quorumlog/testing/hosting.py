"""What changes in a process while a test hosts its applications.

The workers, relays and consumers that an application starts stay idle, since the test runs its own. And
blocking code takes turns with the event loop, also where Starlette and Django would use a thread.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from pkgutil import resolve_name
from typing import Any
from unittest.mock import patch

from ..outbox import Consumer, Relay
from ..workflows import Workflows
from .io_loop import IoLoop


@contextmanager
def hosting(loop: IoLoop) -> Iterator[None]:
    """Apply those changes during the block."""
    thread = threading.get_ident()

    def on_the_loop(target: str, begin: Callable[..., Awaitable[Any]]) -> Any:
        """Patch a function by which blocking code awaits something. It must run the stopped loop itself."""
        original = resolve_name(target)

        def wait(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() != thread or loop.is_running():
                return original(*arguments, **options)
            return loop.run(begin(*arguments, **options))

        return patch(target, wait)

    with ExitStack() as patches:
        patches.enter_context(patch.object(Workflows, "open", _nothing))
        for kind in Relay, Consumer:
            patches.enter_context(patch.object(kind, "run", _until_stopped))
        if "anyio" in sys.modules:
            patches.enter_context(patch("anyio.to_thread.run_sync", in_turn))
            patches.enter_context(on_the_loop("anyio.from_thread.run", lambda call, *args, **_: call(*args)))
        if "asgiref.sync" in sys.modules:
            patches.enter_context(on_the_loop("asgiref.sync.AsyncToSync.__call__", _wrapped_call))
        yield


async def in_turn(function: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
    """Call a blocking function while the event loop has stopped."""
    call = partial(copy_context().run, function, *arguments)
    return await asyncio.get_running_loop().run_in_executor(None, call)


async def _wrapped_call(wrapper: Any, /, *arguments: Any, **options: Any) -> Any:
    return await wrapper.awaitable(*arguments, **options)


async def _nothing(*_: Any, **__: Any) -> None:
    pass


async def _until_stopped(relay: Relay, stopped: asyncio.Event) -> None:
    await stopped.wait()
