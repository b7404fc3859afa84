"""Open-loop load, which avoids the coordinated omission of a closed loop (`quorumlog_cli.bench.loops`).

Requests are scheduled at fixed times, regardless of the server's responses. Latency is measured from a
request's *scheduled* time, not from when it was sent. A one-second stall therefore adds a second to a request
scheduled at its start, half a second to one scheduled in its middle, and so on. At most `outstanding_max`
requests are outstanding. Further requests are queued, and the wait counts towards their latency. A request
that could not be sent within the timeout after the end of the window counts as an error.
"""

import asyncio
import time
from collections.abc import Callable

from quorumlog_cli.bench.loops import FOREVER_NS, NS_PER_S, Clock, RequestFailed, Send, Tally
from quorumlog_cli.bench.workload import Request

BURST_MAX = 64
"""The most requests that an open loop sends in one iteration of the event loop."""


async def run_open(
    next_request: Callable[[], Request],
    sends: list[Send],
    tally: Tally,
    *,
    rate_per_s: float,
    outstanding_max: int,
    warmup_s: float,
    duration_s: float,
    timeout_s: float,
    count: int = 0,
    phase: float = 0.0,
    now_ns: Clock = time.perf_counter_ns,
) -> float:
    """Send requests on schedule, round-robin over `sends`. Return the measured duration in seconds.

    `phase`, from 0 to 1, shifts the schedule within one interval, so that several processes interleave.
    """
    interval_ns = NS_PER_S / rate_per_s
    warmups = round(rate_per_s * warmup_s)
    total = warmups + (count or max(1, round(rate_per_s * duration_s)))
    first_ns = now_ns() + round(phase * interval_ns)
    tally.begin_ns = first_ns + round(warmups * interval_ns)
    window_end_ns = first_ns + round(total * interval_ns)
    tally.end_ns = FOREVER_NS if count else window_end_ns
    give_up_ns = window_end_ns + round(timeout_s * NS_PER_S)
    slot_free = asyncio.Event()
    outstanding = number = burst = 0

    async def send_and_record(send: Send, request: Request, due_ns: int) -> None:
        nonlocal outstanding
        try:
            await send(request)
        except RequestFailed as failure:
            tally.record_failure(failure, now_ns())
        else:
            tally.record_success(request.op, due_ns, now_ns())
        outstanding -= 1
        slot_free.set()

    async with asyncio.TaskGroup() as group:  # waits for all requests at its end
        while number < total:
            due_ns = first_ns + round(number * interval_ns)
            at_ns = now_ns()
            if at_ns < due_ns or burst >= BURST_MAX:
                burst = 0
                await asyncio.sleep(max(0, due_ns - at_ns) / NS_PER_S)
            elif outstanding >= outstanding_max:
                slot_free.clear()
                try:
                    await asyncio.wait_for(slot_free.wait(), max(0, give_up_ns - at_ns) / NS_PER_S)
                except TimeoutError:
                    break
            else:
                if due_ns >= tally.begin_ns:
                    tally.lag.record((at_ns - due_ns) // 1000)
                outstanding += 1
                group.create_task(send_and_record(sends[number % len(sends)], next_request(), due_ns))
                number += 1
                burst += 1
        if number < total:
            reason = f"not sent within {timeout_s:g} s of the end, with {outstanding_max} outstanding"
            tally.errors[reason] += total - max(number, warmups)
    window_s = (window_end_ns - tally.begin_ns) / NS_PER_S
    return max(window_s, (tally.last_end_ns - tally.begin_ns) / NS_PER_S) if count else window_s
