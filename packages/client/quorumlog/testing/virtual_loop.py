"""An event loop on which time passes only while everybody waits, and then at once."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from functools import partial
from math import inf
from typing import Any, TypeVar, TypeVarTuple

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class _Selector(selectors.SelectSelector):
    def __init__(self, now_s: float) -> None:
        super().__init__()
        self.now_s = now_s
        self.turns_left = inf

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise RuntimeError("everybody waits, and nothing will ever happen")
        self.turns_left -= 1
        if self.turns_left < 0:
            self.turns_left = inf
            raise RuntimeError("it waits in a loop for something that never comes")
        self.now_s += max(0.0, timeout)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self, now_s: float = 0.0) -> None:
        self._virtual = _Selector(now_s)
        super().__init__(self._virtual)
        # Within a century, the clock is as exact as that. Else a timer that is due would wait for ever.
        self._clock_resolution = 1e-6

    def time(self) -> float:
        return self._virtual.now_s

    def set_time(self, now_s: float) -> None:
        self._virtual.now_s = now_s

    def limit_turns(self, number: int) -> None:
        """Raise RuntimeError after so many turns from now on."""
        self._virtual.turns_left = number

    def run_in_executor(
        self, executor: Any, func: Callable[[*Arguments], T], *args: *Arguments
    ) -> asyncio.Future[T]:
        """Call it at once, in this thread: time stands still meanwhile, and each run is the same."""
        result: asyncio.Future[T] = self.create_future()
        try:
            result.set_result(func(*args))
        except Exception as error:
            result.set_exception(error)
        return result


def now_ns() -> int:
    return round(asyncio.get_running_loop().time() * 1e9)


def run_virtually(main: Coroutine[Any, Any, T], now_s: float = 0.0) -> T:
    with asyncio.Runner(loop_factory=partial(VirtualLoop, now_s)) as runner:
        return runner.run(main)
