"""Runs the main coroutine of a server process on uvloop."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Coroutine
from typing import Any

import uvloop


def run_to_end(main: Coroutine[Any, Any, None]) -> None:
    """Run `main` on uvloop. Unlike with `asyncio.run`, its outcome counts even if no file descriptor is left.

    uvloop needs two descriptors each time it starts, so also for the cleanup. Without them it raises OSError,
    counts as running for ever, and cannot be closed. The process is about to exit, and does without.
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
