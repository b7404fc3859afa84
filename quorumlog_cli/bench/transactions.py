"""A client for two-step transactions, and the closed loop that keeps a number of them in flight.

All requests are prebuilt; only the transaction id changes.
"""

import asyncio
import json
import time
from asyncio import FIRST_EXCEPTION
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.http1 import Connection, post, status

GID = b"0" * 16
"""A stand-in for the transaction id in the prebuilt requests. Real ids have the same length."""
SCATTER = 0x9E3779B97F4A7C15
"""A multiplier that spreads ids as evenly as UUIDs, since scattered ids cost a large store more than
ascending ones. The multiplier is odd, so the ids stay unique."""

TOO_EARLY = 425
"""The HTTP status if the transaction is still running after a few seconds' wait. The client retries."""

FAILURE_BACKOFF_S = 0.01
"""The backoff after a failure. Without it, refused connections would cause a busy loop."""

DRAIN_TIMEOUT_S = 60
"""The time allowed for transactions to finish after a load ends. If a node dies, another takes over its
transactions, but retries their calls only after they time out."""


class Request(NamedTuple):
    is_for_participant: bool
    message: bytes


def dtm_request(operation: str, body: dict[str, Any]) -> Request:
    body = {"gid": GID.decode(), **body}
    return Request(False, post(f"/api/dtmsvr/{operation}", json.dumps(body).encode()))


def saga(participant: str) -> list[Request]:
    step = {"action": f"{participant}/do", "compensate": f"{participant}/undo"}
    body = {"trans_type": "saga", "steps": [step] * 2, "payloads": ["{}"] * 2, "wait_result": True}
    return [dtm_request("submit", body)]


class Failed(Exception):
    """A transaction did not succeed."""


class Client:
    """Sends transactions to coordinators. Connections are spread across them and used round-robin."""

    def __init__(self, requests: Sequence[Request]) -> None:
        """Prepare to send `requests` for each transaction."""
        self._requests = requests
        self._idle: deque[tuple[Connection, Connection]] = deque()
        """Connections to a coordinator and to the participant."""

    async def connect(self, coordinators: Sequence[int], participant: int, in_flight: int) -> None:
        """Connect to the servers on these local ports, for `in_flight` concurrent transactions."""
        for number in range(max(in_flight, len(coordinators))):
            ports = coordinators[number % len(coordinators)], participant
            self._idle.append((await Connection.open(ports[0]), await Connection.open(ports[1])))

    async def run(self, number: int) -> None:
        """Run the transaction with this number. Raises Failed, ConnectionError."""
        gid = b"%016x" % (number * SCATTER % 2**64)
        pair = self._idle.popleft()
        try:
            for request in self._requests:
                message = request.message.replace(GID, gid)
                while status(response := await pair[request.is_for_participant].exchange(message)) != 200:
                    if status(response) != TOO_EARLY:
                        _, _, text = response.decode(errors="replace").partition("\r\n\r\n")
                        raise Failed(f"HTTP {status(response)}: {text[:100]}")
        finally:
            self._idle.append(pair)

    def close(self) -> None:
        for pair in self._idle:
            for connection in pair:
                connection.close()


@dataclass(slots=True)
class Outcome:
    """The results of a run of `keep_in_flight`."""

    seconds: float = 0.0
    """The time from the start of the first transaction to the end of the last."""
    latencies: Histogram = field(default_factory=Histogram)
    """The durations of successful transactions."""
    errors: Counter[str] = field(default_factory=Counter)

    def summary(self) -> dict[str, Any]:
        done = self.latencies.count
        return {
            "seconds": round(self.seconds, 3),
            "ok": done,
            "throughput_per_s": round(done / self.seconds, 1) if self.seconds else 0.0,
            "latency_us": self.latencies.summary(),
            "errors": dict(self.errors),
        }


async def keep_in_flight(
    in_flight: int,
    work: Callable[[int], Awaitable[None]],
    numbers: Iterator[int],
    seconds: float,
    now_s: Callable[[], float] = time.perf_counter,
) -> Outcome:
    """Call `work` with each of the numbers, keeping `in_flight` calls running. Start no new call after
    `seconds`."""
    outcome = Outcome()
    start_s = now_s()

    async def keep_one_in_flight() -> None:
        while (call_start_s := now_s()) < start_s + seconds and (number := next(numbers, None)) is not None:
            try:
                await work(number)
            except (Failed, OSError) as error:
                outcome.errors[str(error)] += 1
                await asyncio.sleep(FAILURE_BACKOFF_S)
            else:
                outcome.latencies.record(round((now_s() - call_start_s) * 1e6))

    tasks = [asyncio.create_task(keep_one_in_flight()) for _ in range(in_flight)]
    done, pending = await asyncio.wait(tasks, timeout=seconds + DRAIN_TIMEOUT_S, return_when=FIRST_EXCEPTION)
    for task in pending:
        task.cancel()
    for task in done:
        task.result()
    if pending:
        outcome.errors[f"still in flight {DRAIN_TIMEOUT_S} s after the end"] = len(pending)
    outcome.seconds = now_s() - start_s
    return outcome
