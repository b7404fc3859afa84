"""Paces an outgoing snapshot, so that it neither holds the event loop nor starves.

A timer takes two iterations of the loop, which are long on a busy member. So after a burst of chunks the
sender yields for one iteration, and sleeps only if that was too short.
"""

from __future__ import annotations

import asyncio
from typing import Final

BURST_WORK_S: Final = 0.004
BURST_CHUNKS_MAX: Final = 8
"""Limits the time for writing to the network, which is not measured as work."""
AHEAD_S_MAX: Final = 0.02
"""How far a burst may get ahead of the rate limit."""


class Pacer:
    """Keeps one transfer below a rate, and its work below half of the loop's time."""

    def __init__(self, bytes_per_s_max: int) -> None:
        self._bytes_per_s_max = bytes_per_s_max
        self._clock = asyncio.get_running_loop().time
        self._begin_burst()

    def _begin_burst(self) -> None:
        self._began_s = self._clock()
        self._worked_s = self._due_s = 0.0
        self._chunks = 0

    async def after_chunk(self, size_bytes: int, worked_s: float) -> None:
        """Count a chunk that took `worked_s` to produce, and sleep if it ends a burst."""
        self._chunks += 1
        self._worked_s += worked_s
        self._due_s += size_bytes / self._bytes_per_s_max
        if self._chunks >= BURST_CHUNKS_MAX or self._worked_s >= BURST_WORK_S or self._due_s >= AHEAD_S_MAX:
            await asyncio.sleep(0)
            if (left_s := self._began_s + max(2 * self._worked_s, self._due_s) - self._clock()) > 0:
                await asyncio.sleep(left_s)
            self._begin_burst()
