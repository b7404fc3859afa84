"""The cluster of job_cluster.py on virtual time, with the default timeouts and a round trip of 40 ms."""

import asyncio
import inspect
import random
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any

import raft
from raft.core.messages import Message
from raft.runtime.factories import NodeFactories
from raft.transport.memory_network import DROP
from tests.raft.runtime.job_cluster import Jobs
from tests.support.raft.cluster import steady
from tests.support.raft.loop_worker import LoopWorker
from tests.support.virtual_loop import run_virtually

ONE_WAY_S = 0.02


class VirtualJobs(Jobs):
    def __init__(self, path: Path, *, disk_s: float = 0.0, **settings: Any) -> None:
        super().__init__(path, **{"tick_interval_s": 0.05, "election_timeout_ticks": 20, **settings})
        self.drops: Callable[[Message], bool] = lambda _: False
        self.network.fault = self._delay_s
        self._random = random.Random(0)
        self._arrival_s = 0.0
        self._disk_s = disk_s

    @classmethod
    def scenario(cls, **settings: Any) -> Callable:
        """Decorate an async test to be run by such a cluster, which is its first argument."""

        def decorate(case):
            @wraps(case)
            def test(tmp_path, **others):
                cls(tmp_path, **settings).run(partial(case, **others))

            first, *rest = inspect.signature(case).parameters.values()
            test.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *rest])
            return test

        return decorate

    def run(self, scenario: Callable[[VirtualJobs], Awaitable[None]]) -> None:
        """Run a scenario, which begins with member 1 as the leader."""

        async def main() -> None:
            async with self, asyncio.timeout(40):
                await self.lead(1)
                await scenario(self)

        run_virtually(main())

    async def start(self, node_id: int) -> raft.Node:
        self.machines[node_id] = self.make_machine(node_id)
        clock_s = asyncio.get_running_loop().time
        self.nodes[node_id] = await raft.Node.start(
            self.config(node_id),
            self.machines[node_id],
            transport=self.network.transport(node_id),
            make_worker=lambda _: LoopWorker(self._disk_s),
            factories=NodeFactories(random_bits=self._random.getrandbits, clock_s=clock_s),
        )
        return steady(self.nodes[node_id])

    def _delay_s(self, message: Message) -> float:
        now_s = asyncio.get_running_loop().time()
        self._arrival_s = max(now_s + ONE_WAY_S, self._arrival_s + 1e-5)  # nothing overtakes
        return DROP if self.drops(message) else self._arrival_s - now_s
