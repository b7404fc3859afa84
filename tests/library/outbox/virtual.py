"""A real relay with a table in SQLite, on virtual time. A function stands in for its destinations."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial
from random import Random

from quorumlog import outbox
from quorumlog._protocol import backoff
from quorumlog.http import HttpClient
from tests.library.outbox.simulation.threads import simulate_threads_and_clocks
from tests.support.outbox_producer import Producer, connect_fast

URL = "http://stock.example/take"


class Relaying:
    def __init__(self, patches, path, answer) -> None:
        """`answer` gets the payload of a call, and returns its `Reply`."""
        self.answer = answer
        self.calls: list[tuple[float, object]] = []
        simulate_threads_and_clocks(patches)
        patches.setattr(backoff, "random", Random(1))
        patches.setattr(HttpClient, "request", staticmethod(self._request))
        self.producer = Producer(partial(connect_fast, path))
        self.in_flight = self.in_flight_max = 0

    async def _request(self, method, url, *, body, **_):
        self.calls.append((asyncio.get_running_loop().time(), payload := json.loads(body or "null")))
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        await asyncio.sleep(0.01)
        self.in_flight -= 1
        return self.answer(payload)

    @asynccontextmanager
    async def running(self):
        async with outbox.Relay(self.producer.connect), asyncio.timeout(3_600):
            yield

    async def until_waiting(self, count: int = 0) -> float:
        """Wait until at most `count` messages are pending, and return how long that took."""
        began = asyncio.get_running_loop().time()
        while len(self.producer.select("SELECT 1 FROM quorumlog_outbox WHERE is_open = 1")) > count:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        return asyncio.get_running_loop().time() - began

    async def calls_within(self, seconds: float) -> int:
        before = len(self.calls)
        await asyncio.sleep(seconds)
        return len(self.calls) - before
