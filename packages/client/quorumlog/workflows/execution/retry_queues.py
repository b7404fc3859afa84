"""The queues in which the retries of `run.post` wait while their service is down (`quorumlog.outages`)."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context

from ...outages import ERRORS_MIN, Permit, Route


class RetryQueue(Route):
    """A route, with the steps whose backoff is over. They start as its breaker and its limit allow."""

    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(now)
        self._waiting = {count: OrderedDict[Callable[[Permit], None], int]() for count in (1, ERRORS_MIN)}
        """The callbacks of the steps in order of arrival, with their failures, by the minimum of those."""
        self._timer: asyncio.TimerHandle | None = None

    def join(self, start: Callable[[Permit], None], failures: int) -> None:
        """Call `start` with a permit once there is one."""
        self._waiting[ERRORS_MIN if failures >= ERRORS_MIN else 1][start] = failures
        self.serve()

    def leave(self, start: Callable[[Permit], None]) -> None:
        for queue in self._waiting.values():
            queue.pop(start, None)

    def serve(self) -> None:
        """Start the steps that may start. Call this after recording a result."""
        for failures, queue in self._waiting.items():
            while queue and self.limit.has_capacity() and not self.holds(failures):
                is_probe = self.needs_probe(failures)
                start = min(reversed(queue), key=queue.__getitem__) if is_probe else next(iter(queue))
                del queue[start]
                start(self.acquire())
        if any(self._waiting.values()) and (open_s := self.breaker.open_for_s()):
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(open_s, self._probe, context=Context())

    def _probe(self) -> None:
        self.breaker.end_backoff()  # a timer may fire early
        self.serve()
