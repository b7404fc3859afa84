"""A memory budget for all responses together, while they are built and sent.

Each response has its own limit (`kvstore.mvcc.ranges`), but a few dozen below it would still fill the
machine's memory. So each takes a share of `AnswerMemory` as it grows, and releases it when it is sent. When
the budget is exhausted, a page in key order ends early. Another read is refused, and the client may retry.
Small responses are not counted and never refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

MIB: Final = 1024 * 1024

ANSWERS_BYTES_MAX: Final = 640 * MIB
"""The budget for keys and values: enough for the largest possible response and a few others. A response takes
twice its size while it is joined into one message."""

SMALL_BYTES: Final = 256 * 1024
"""Responses up to this size are not counted."""

MEDIUM_BYTES: Final = 4 * MIB
HEADROOM_BYTES: Final = 64 * MIB
"""Responses of up to `MEDIUM_BYTES` may exceed the budget by this, since large pages can take all of it."""


class AnswerMemory:
    """The memory that all responses of one member have reserved."""

    __slots__ = ("taken_bytes",)

    def __init__(self) -> None:
        self.taken_bytes = 0


class AnswerShare:
    """One response's reservation in `AnswerMemory`."""

    __slots__ = ("_memory", "_size_bytes", "_taken_bytes", "_when_sent")

    def __init__(self, memory: AnswerMemory, when_sent: Callable[[Callable[[], None]], None]) -> None:
        """`when_sent` registers a function to call once the answer is sent, or will never be."""
        self._memory = memory
        self._when_sent = when_sent
        self._size_bytes = 0
        self._taken_bytes = 0

    def try_grow(self, size_bytes: int) -> bool:
        """Reserve `size_bytes` more. Return False if the budget is exhausted."""
        self._size_bytes += size_bytes
        if self._size_bytes <= SMALL_BYTES:
            return True
        memory, wanted = self._memory, self._size_bytes - self._taken_bytes
        headroom_bytes = HEADROOM_BYTES if self._size_bytes <= MEDIUM_BYTES else 0
        if memory.taken_bytes + wanted > ANSWERS_BYTES_MAX + headroom_bytes:
            return False
        if not self._taken_bytes:
            self._when_sent(self._release)
        memory.taken_bytes += wanted
        self._taken_bytes += wanted
        return True

    def _release(self) -> None:
        self._memory.taken_bytes -= self._taken_bytes
        self._taken_bytes = 0
