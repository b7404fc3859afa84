"""Tells a process that is only a worker when to shut down."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def on_stop_signal(callback: Callable[[], object]) -> Iterator[None]:
    """Call `callback` as the handler of SIGINT and SIGTERM during the block. Only for the main thread."""
    previous = {each: signal.signal(each, lambda *_: callback()) for each in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
