"""Runs the main coroutine of a server process on uvloop."""

import asyncio
import warnings
from collections.abc import Coroutine
from typing import Any

import uvloop


def run_to_end(main: Coroutine[Any, Any, None]) -> None:
    """Run `main` on uvloop. Unlike `asyncio.run`, keep its outcome even if file descriptors run out.

    uvloop needs two descriptors each time it starts, including for cleanup. Without them it raises OSError,
    stays marked as running, and cannot be closed. The process is about to exit, so cleanup is skipped.
    """
    runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    loop = runner.get_loop()
    try:
        runner.run(main)
    finally:
        try:
            runner.close()
        except RuntimeError:
            if not loop.is_running():
                raise
            # Reports of abandoned tasks would bury the reason for the exit.
            loop.set_exception_handler(lambda *_: None)
            warnings.filterwarnings("ignore", "coroutine .* was never awaited")
