"""Lets a long command clean up when it is told to end."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable


def on_interrupt(callback: Callable[[], object]) -> None:
    """Call `callback` in the running event loop on Ctrl-C, on SIGTERM, and when the terminal closes.

    SIGINT is handled explicitly, because Python ignores it in a background job of a shell.
    """
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, callback)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as it is under nohup
        loop.add_signal_handler(signal.SIGHUP, callback)
