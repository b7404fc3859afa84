"""The queues in which the retries of `run.post` wait while their service is down (`quorumlog.outages`)."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from math import inf

from ..._protocol.turns import TIMER_S_MIN
from ...outages import Permit, Route

type Start = Callable[[Permit], None]


class RetryQueue(Route[Start]):
    """A route, with the steps whose backoff is over. They start as its breaker and its limit allow."""

    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(now)
        self._timer: asyncio.TimerHandle | None = None

    def enter(self, start: Start, url: str, failures: int) -> None:
        """Call `start` with a permit once there is one."""
        self.join(start, url, self._now(), failures)
        self.serve()

    def serve(self) -> None:
        """Start the steps that may start. Call this after recording a result."""
        # Read first: if the breaker became half-open after the last `take`, nothing would start the probe.
        half_open_in_s = self.breaker.open_for_s() or inf
        for start, permit in iter(self.take, None):
            start(permit)
        if self._timer is not None:
            self._timer.cancel()
        if self.turns and (pause_s := min(half_open_in_s, self.overdue_in_s())) < inf:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(pause_s, TIMER_S_MIN), self.serve, context=Context())
