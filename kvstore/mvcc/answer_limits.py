"""A memory budget for all responses together, while they are built and sent.

Each response has its own limit (`kvstore.mvcc.ranges`), but a few dozen below it would still fill the
machine's memory. So each takes a share of `AnswerMemory` as it grows, and releases it when it is sent. A
request that finds the budget exhausted is refused, and the client may retry. Small responses are not counted
and never refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS

MIB: Final = 1024 * 1024

ANSWERS_BYTES_MAX: Final = 640 * MIB
"""Keys and values: enough for the largest possible answer and a few others beside it. While an answer is
joined to one message it takes twice its size."""

SMALL_BYTES: Final = 256 * 1024
"""What an answer may take without being counted."""


class AnswerMemory:
    """The memory for the answers of one member."""

    __slots__ = ("taken_bytes",)

    def __init__(self) -> None:
        self.taken_bytes = 0


class AnswerShare:
    """What one answer takes of the memory for all."""

    __slots__ = ("_memory", "_size_bytes", "_taken_bytes", "_when_sent")

    def __init__(self, memory: AnswerMemory, when_sent: Callable[[Callable[[], None]], None]) -> None:
        """`when_sent` registers a function to call once the answer is sent, or will never be."""
        self._memory = memory
        self._when_sent = when_sent
        self._size_bytes = 0
        self._taken_bytes = 0

    def grow(self, size_bytes: int) -> None:
        """Take `size_bytes` more. Raises TOO_MANY_REQUESTS if not enough is left."""
        self._size_bytes += size_bytes
        if self._size_bytes <= SMALL_BYTES:
            return
        memory, wanted = self._memory, self._size_bytes - self._taken_bytes
        if memory.taken_bytes + wanted > ANSWERS_BYTES_MAX:
            raise TOO_MANY_REQUESTS.error()
        if not self._taken_bytes:
            self._when_sent(self._give_back)
        memory.taken_bytes += wanted
        self._taken_bytes += wanted

    def _give_back(self) -> None:
        self._memory.taken_bytes -= self._taken_bytes
        self._taken_bytes = 0
