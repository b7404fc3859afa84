"""The event loop on virtual time, as tests of all layers use it."""

import asyncio
import functools
import inspect

from quorumlog.testing.virtual_loop import VirtualLoop, run_virtually

__all__ = ["VirtualLoop", "now_ns", "run_virtually", "virtually"]


def now_ns() -> int:
    """Return the running loop's time in nanoseconds."""
    return round(asyncio.get_running_loop().time() * 1e9)


def virtually(test):
    """Run an asynchronous test on virtual time."""

    @functools.wraps(test)
    def run(*args, **kwargs) -> None:
        run_virtually(test(*args, **kwargs))

    run.__signature__ = inspect.signature(test)  # the fixtures of the test
    del run.__wrapped__  # otherwise, pytest-asyncio would run it on its own loop
    return run
