"""Lets a node open its files while the process is at its limit of file descriptors.

A node shares the limit with its application, whose connections may exhaust it temporarily. The process
therefore holds spare descriptors while a node runs, and closes one when an open fails. If no spare is left,
the call waits for a free descriptor. Unlike a failed write or sync, a failed open is safe to retry.
"""

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

logger = logging.getLogger(__name__)


SPARES: Final = 12
LOOP_SPARES: Final = 4
"""The spares that are reserved for the event loop, which cannot close connections while it waits."""

WORKER_WAIT_S_MAX: Final = 15.0
"""How long a worker waits for a descriptor. A longer wait would look like a hung disk, and block shutdown."""
LOOP_WAIT_S_MAX: Final = 2.0
RETRY_S: Final = 0.01

# Threads share these lists without a lock: `append` and `pop` are atomic, and the counts need not be exact.
_spares: list[int] = []
_loop_threads: list[int] = []
"""The thread of each running node's event loop."""


def hold_spares() -> Callable[[], None]:
    """Hold the spare descriptors until the returned function is called. Call this on the event loop."""
    process, thread = os.getpid(), threading.get_ident()
    _loop_threads.append(thread)
    refill_spares()

    def release() -> None:
        if os.getpid() != process:
            return
        _loop_threads.remove(thread)
        if not _loop_threads:
            _close_spares()

    return release


def refill_spares() -> None:
    """Replace the spare descriptors that were used, up to the process's limit."""
    with suppress(OSError):
        while _loop_threads and len(_spares) < SPARES:
            _spares.append(os.open(os.devnull, os.O_RDONLY))


def with_descriptor[T](call: Callable[[str], T], path: str) -> T:
    """Return `call(path)`, which opens one file. While a node runs, retry it if no descriptor is free."""
    is_loop = threading.get_ident() in _loop_threads
    kept, wait_s_max = (0, LOOP_WAIT_S_MAX) if is_loop else (LOOP_SPARES, WORKER_WAIT_S_MAX)
    end_s, has_waited = time.monotonic() + wait_s_max, False
    while True:
        try:
            result = call(path)
        except OSError as error:
            is_at_limit = error.errno in (errno.EMFILE, errno.ENFILE)
            if not (is_at_limit and _loop_threads and time.monotonic() < end_s):
                raise
            if len(_spares) > kept:
                _close_spare()
                continue
            if not has_waited:
                logger.warning("waiting for a free file descriptor to open %s: %s", path, error.strerror)
            time.sleep(RETRY_S)
            has_waited = True
        else:
            refill_spares()
            return result


def _close_spare() -> None:
    with suppress(IndexError):  # another thread has taken the last one
        os.close(_spares.pop())


def _close_spares() -> None:
    while _spares:
        _close_spare()


def _reset_in_child() -> None:
    """A forked child runs none of its parent's nodes. It may close all descriptors and reuse the numbers."""
    _loop_threads.clear()
    _close_spares()


os.register_at_fork(after_in_child=_reset_in_child)
