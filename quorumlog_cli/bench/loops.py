"""The closed-loop load generator, and its tally of results. Both are independent of the transport.

In a closed loop, a fixed number of requests is always in flight, and each reply triggers the next request. It
measures the server's capacity. When the server stalls, however, so does the load: the requests that
independent clients would have sent during the stall are never sent, and the percentiles barely reflect it
(coordinated omission). For the alternative, see bench/open_loop.py in the source tree.

A loop measures a window that follows the warm-up:
* Throughput counts the successes that *completed* in the window. Requests that started during the warm-up
  offset those that completed after the window.
* Latency covers the successes that *started* (open loop: were due) in the window, whenever they completed.
* Failures are requests that started or failed in the window. Warm-up failures are counted separately.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.workload import Request

Clock = Callable[[], int]
Send = Callable[[Request], Awaitable[None]]
"""Sends a request and returns once it succeeds. Raises RequestFailed."""

FAILURE_BACKOFF_S = 0.01
"""The backoff after a failure. Without it, refused connections would cause a busy loop."""


NS_PER_S = 1_000_000_000
FOREVER_NS = 1 << 62


class RequestFailed(Exception):
    """A request failed. `may_have_applied` is true for a write with an unknown outcome."""

    def __init__(self, reason: str, *, may_have_applied: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.may_have_applied = may_have_applied


@dataclass(slots=True)
class Tally:
    """The results of a load. Tallies from several processes can be merged."""

    ok: Counter[str] = field(default_factory=Counter)
    """Successes in the window, by operation."""
    latency: dict[str, Histogram] = field(default_factory=dict)
    """Latencies by operation."""
    errors: Counter[str] = field(default_factory=Counter)
    """Failed requests that were reads or certainly had no effect, by reason."""
    unknown: Counter[str] = field(default_factory=Counter)
    """Writes with an unknown outcome, by reason. They are neither successes nor errors."""
    warmup_failures: Counter[str] = field(default_factory=Counter)
    lag: Histogram = field(default_factory=Histogram)
    """Open loop: the time from when a request was due until it was sent. This part of a latency is caused by
    the driver or `outstanding_max`."""
    begin_ns: int = 0
    """The start of the window, which ends at `end_ns`."""
    end_ns: int = FOREVER_NS
    last_end_ns: int = 0

    def record_success(self, op: str, begun_ns: int, ended_ns: int) -> None:
        if self.begin_ns <= ended_ns < self.end_ns:
            self.ok[op] += 1
        if self.begin_ns <= begun_ns < self.end_ns:
            histogram = self.latency.get(op)
            if histogram is None:
                histogram = self.latency[op] = Histogram()
            histogram.record((ended_ns - begun_ns) // 1000)
        self.last_end_ns = max(self.last_end_ns, ended_ns)

    def record_failure(self, failure: RequestFailed, ended_ns: int) -> None:
        if ended_ns < self.begin_ns:
            self.warmup_failures[failure.reason] += 1
        else:
            (self.unknown if failure.may_have_applied else self.errors)[failure.reason] += 1

    def add(self, other: Tally) -> None:
        self.ok += other.ok
        for op, histogram in other.latency.items():
            self.latency.setdefault(op, Histogram()).add(histogram)
        self.errors += other.errors
        self.unknown += other.unknown
        self.warmup_failures += other.warmup_failures
        self.lag.add(other.lag)

    @property
    def ok_total(self) -> int:
        return self.ok.total()


async def run_closed(
    next_request: Callable[[], Request],
    sends: list[Send],
    tally: Tally,
    *,
    warmup_s: float,
    duration_s: float,
    count: int = 0,
    now_ns: Clock = time.perf_counter_ns,
) -> float:
    """Keep one request in flight for each of `sends`. Return the seconds to divide throughput by.

    With `count`, the window ends after that many requests instead of after `duration_s`.
    """
    if count and warmup_s:
        warmup_tally = Tally()
        await run_closed(next_request, sends, warmup_tally, warmup_s=0.0, duration_s=warmup_s, now_ns=now_ns)
        tally.warmup_failures += warmup_tally.errors + warmup_tally.unknown + warmup_tally.warmup_failures
        warmup_s = 0.0
    tally.begin_ns = now_ns() + round(warmup_s * NS_PER_S)
    tally.end_ns = FOREVER_NS if count else tally.begin_ns + round(duration_s * NS_PER_S)
    remaining = count or FOREVER_NS

    async def keep_one_in_flight(send: Send) -> None:
        nonlocal remaining
        while remaining:
            remaining -= 1
            start_ns = now_ns()
            if start_ns >= tally.end_ns:
                return
            request = next_request()
            try:
                await send(request)
            except RequestFailed as failure:
                tally.record_failure(failure, now_ns())
                await asyncio.sleep(FAILURE_BACKOFF_S)
            else:
                tally.record_success(request.op, start_ns, now_ns())

    async with asyncio.TaskGroup() as group:
        for send in sends:
            group.create_task(keep_one_in_flight(send))
    return (now_ns() - tally.begin_ns) / NS_PER_S if count else duration_s
