"""The block `LocalCluster.without_faults`, for `with` and `async with`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import ContextDecorator
from contextvars import ContextVar
from typing import Any, Final

from quorumlog_cli.testing.exchanges import Interceptor

DEPTH: Final = ContextVar("without_faults", default=0)
"""How many such blocks enclose the running code. That tells a block's own calls from those of a worker."""


class WithoutFaults(ContextDecorator):
    def __init__(
        self, interceptor: Interceptor, submit: Callable[[Coroutine[Any, Any, None]], Future[None]]
    ) -> None:
        """`submit` runs a coroutine on the cluster's event loop."""
        self._interceptor = interceptor
        self._submit = submit

    def __enter__(self) -> None:
        self._submit(self._interceptor.pause(blocks_loop=_is_on_loop())).result()
        DEPTH.set(DEPTH.get() + 1)

    def __exit__(self, *_: object) -> None:
        DEPTH.set(DEPTH.get() - 1)
        self._submit(self._interceptor.resume()).result()

    async def __aenter__(self) -> None:
        await asyncio.wrap_future(self._submit(self._interceptor.pause(blocks_loop=False)))
        DEPTH.set(DEPTH.get() + 1)

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


def _is_on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
