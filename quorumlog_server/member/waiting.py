"""The pauses of a member that waits for a place in its cluster, and what it says meanwhile."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorumlog_server.service_manager import notify

logger = logging.getLogger("quorumlog.serve")

RETRY_INTERVAL_S: Final = 0.5
LOG_INTERVAL_S: Final = 10.0
"""The same reason for waiting is logged again after this time."""


class Waiting:
    """One wait, which is over once `ended` is set."""

    def __init__(self, ended: asyncio.Event, on_wait: Callable[[str], None]) -> None:
        """`on_wait` gets each reason, to tell probes."""
        self.ended = ended
        self._on_wait = on_wait
        self._logged = ""
        self._logged_s = 0.0

    async def pause(self, reason: str, level: int = logging.INFO) -> None:
        """Report `reason`, unless it is empty, and return when the next attempt is due."""
        now_s = asyncio.get_running_loop().time()
        if reason and (reason != self._logged or now_s >= self._logged_s + LOG_INTERVAL_S):
            self._logged, self._logged_s = reason, now_s
            self._on_wait(reason)
            logger.log(level, "%s", reason)
            notify(f"STATUS={' '.join(reason.split())}")  # a line break from a peer would begin another field
        with suppress(TimeoutError):
            await asyncio.wait_for(self.ended.wait(), RETRY_INTERVAL_S)
