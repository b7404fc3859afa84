"""An event loop with virtual time: when all tasks are waiting, the clock jumps to the next timer."""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any


class _Selector(selectors.SelectSelector):
    """Advances the virtual clock instead of blocking."""

    def __init__(self, now_s: float) -> None:
        super().__init__()
        self.now_s = now_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise RuntimeError("deadlock: all tasks are waiting, and no timer is set")
        self.now_s += max(0.0, timeout)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock starts at `now_s`, and never waits in real time."""

    def __init__(self, now_s: float = 0.0) -> None:
        self._virtual = _Selector(now_s)
        super().__init__(self._virtual)
        # A float keeps this precision for a century. With a finer resolution, a due timer might never fire.
        self._clock_resolution = 1e-6

    def time(self) -> float:
        return self._virtual.now_s

    def set_time(self, now_s: float) -> None:
        self._virtual.now_s = now_s

    def run_in_executor[*Arguments, T](
        self, executor: Any, func: Callable[[*Arguments], T], *args: *Arguments
    ) -> asyncio.Future[T]:
        """Call `func` directly in this thread, so that no virtual time passes and runs are deterministic."""
        result: asyncio.Future[T] = self.create_future()
        try:
            result.set_result(func(*args))
        except Exception as error:
            result.set_exception(error)
        return result


def run_virtually[T](main: Coroutine[Any, Any, T], now_s: float = 0.0) -> T:
    """Run a coroutine on a `VirtualLoop` whose clock starts at `now_s`."""
    with asyncio.Runner(loop_factory=partial(VirtualLoop, now_s)) as runner:
        return runner.run(main)
