"""A lock for objects that a program creates at import, before a server forks or gevent patches it."""

import os
import threading
from contextlib import AbstractContextManager


class ProcessLock:
    """A reentrant lock that is created on first use, and again after a fork or gevent's monkey-patching.

    A forked child lacks the thread that may have held the old lock. And a lock from before the patch blocks
    the whole process, including the greenlet that holds it.
    """

    def __init__(self) -> None:
        self._locks: dict[object, AbstractContextManager[object]] = {}

    def get(self) -> AbstractContextManager[object]:
        """Return the lock, for a `with` statement."""
        key = os.getpid(), threading.Lock  # gevent replaces `Lock`
        return self._locks.get(key) or self._locks.setdefault(key, threading.RLock())
