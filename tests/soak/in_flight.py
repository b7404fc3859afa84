"""Restarts all nodes while thousands of transactions wait for a participant that is down.

Then the participant returns. All transactions must finish, and the participant must never get more calls
at the same time than allowed.

    python -m tests.soak.in_flight                        10,000 sagas of one step
    python -m tests.soak.in_flight --transactions 1000

Exit status 1 if a check fails.
"""

import argparse
import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from coordinator.participants.admission import CONCURRENT_CALLS_MAX
from quorumlog import Coordinator, Saga
from tests.soak.common import parser_of, run, say
from tests.support.cluster.coordinators import Coordinators
from tests.support.ports import free_port

SUBMITTERS = 64
WORK_S = 0.01
FINISH_S_MAX = 600.0


class Participant:
    """Counts its calls, and the highest number at the same time."""

    def __init__(self) -> None:
        self.port = free_port()
        self.calls: Counter[str] = Counter()
        """The number of calls by transaction."""
        self.running = 0
        self.running_max = 0

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        app = web.Application()
        app.router.add_post("/", self._work)
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", self.port).start()
            yield
        finally:
            await runner.cleanup()

    async def _work(self, request: web.Request) -> web.Response:
        self.calls[request.query["gid"]] += 1
        self.running += 1
        self.running_max = max(self.running_max, self.running)
        await asyncio.sleep(WORK_S)
        self.running -= 1
        return web.Response()


async def submit(cluster: Coordinators, url: str, transactions: int) -> None:
    """Submit this number of sagas, each with one step that calls `url`."""
    numbers = iter(range(transactions))

    async def submit_some(coordinator: Coordinator) -> None:
        for number in numbers:
            saga = Saga(gid=f"t{number}", retry_interval_s=1)
            await coordinator.submit(saga.step(url))

    async with Coordinator(",".join(cluster.urls)) as coordinator, asyncio.TaskGroup() as tasks:
        for _ in range(SUBMITTERS):
            tasks.create_task(submit_some(coordinator))


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    transactions = arguments.transactions
    participant = Participant()
    with Coordinators(directory) as cluster:
        cluster.start()
        await cluster.wait_healthy()
        await submit(cluster, f"http://127.0.0.1:{participant.port}/", transactions)
        in_flight = await cluster.unfinished()
        assert in_flight == transactions, f"only {in_flight} are in flight"
        say(f"{in_flight} transactions are in flight: all nodes are killed and started again")
        cluster.kill(*cluster.running())
        async with participant.listening():
            cluster.start()
            finished_s = await cluster.finish(FINISH_S_MAX)
    assert len(participant.calls) == transactions, f"{len(participant.calls)} of {transactions} were called"
    assert participant.running_max <= CONCURRENT_CALLS_MAX, f"{participant.running_max} calls at once"
    return {
        "transactions in flight": transactions,
        "s until all were finished": round(finished_s, 1),
        "most calls at once": participant.running_max,
        "repeated calls": participant.calls.total() - transactions,
    }


def main() -> int:
    parser = parser_of("in_flight", __doc__)
    parser.add_argument("--transactions", type=int, default=10_000, help="(%(default)s)")
    arguments = parser.parse_args()
    return run(arguments, "in-flight", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
