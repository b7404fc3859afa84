"""Distributed locks for blocking code.

Such code cannot be cancelled when it loses its lock, so it has to poll: `check` and `sleep` raise LeaseLost,
and so does leaving the `with` block.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from types import TracebackType

from kvstore.client.errors import ClientError
from kvstore.client.lease import LeaseLost
from kvstore.client.lock import Lock
from kvstore.client.loop_thread import BlockingContext, LoopThread


class SyncLock:
    """A distributed lock that is acquired on entering the `with` block, and released on leaving it.

    If the lock is lost meanwhile, leaving the block raises LeaseLost, unless the block has raised another
    error. Until then the client does not remove the lock's key from the servers; it expires with its lease.
    """

    def __init__(self, thread: Callable[[], LoopThread], lock: Lock) -> None:
        """`thread` returns the client's event loop thread."""
        self._thread = thread
        self._lock = lock
        self._blocking: BlockingContext[Lock] | None = None

    @property
    def key(self) -> bytes:
        """The key that exists while the lock is held. A transaction can compare its create revision with
        `token`."""
        return self._lock.key

    @property
    def token(self) -> int:
        """The fencing token: larger than that of every earlier holder."""
        return self._lock.token

    @property
    def is_held(self) -> bool:
        """False once the lock is released, or lost: it was not renewed in time, or its key was deleted."""
        return self._lock.is_held and self._blocking is not None and not self._blocking.is_ending.is_set()

    def check(self) -> None:
        """Raise LeaseLost unless the lock is held. Call this before each step that needs mutual exclusion."""
        if not self.is_held:
            raise LeaseLost(self._lock.lease_id)

    def sleep(self, seconds: float) -> None:
        """Sleep, and raise LeaseLost as soon as the lock is lost."""
        if self._blocking is not None:
            self._blocking.is_ending.wait(seconds)
        self.check()

    def __enter__(self) -> SyncLock:
        blocking = BlockingContext(self._thread(), self._lock, self._lock.abandon)
        blocking.enter()
        self._blocking = blocking
        return self

    def __exit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        was_held = self.is_held
        assert self._blocking is not None
        with suppress(ClientError, CancelledError):  # these say again that it is lost, or the client closed
            self._blocking.leave()
        if exception is None and not was_held:
            raise LeaseLost(self._lock.lease_id)
